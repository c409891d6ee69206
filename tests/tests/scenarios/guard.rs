//! Fencing: the lease guard and the watchdog stop PostgreSQL when the agent cannot.

use std::fs::{File, OpenOptions, Permissions};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::fcntl::OFlag;
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::Pid;
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::sandbox::Sandbox;
use tests::settings::Times;
use tests::{Agent, Cluster, Loss, Node, StoreKind, agents, postgres, process, skip};
use tokio::time::Instant;

use crate::pause::eventually_pause_is;

/// Must hold: B2
#[scenario(ci(etcd), extended(raft), safety)]
async fn guard_fences_frozen_agents_primary_before_promotion(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).start().await?;
    let old = cluster.leader().await?;

    old.signal_agent(Signal::SIGSTOP)?;

    let new = cluster.eventually_leader_other_than(old).await?;
    ensure!(old.postmaster().is_none(), "PostgreSQL of {} runs although {} leads", old.name, new.name);
    cluster.eventually_writes().await?;
    old.signal_agent(Signal::SIGCONT)?;
    cluster.eventually_returns(old).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// The agent is killed, and restarts within the `ttl`.
#[scenario(ci(raft), extended(etcd), safety)]
async fn restarted_agent_takes_over_lock_and_guard(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).start().await?;
    let leader = cluster.leader().await?;
    let postmaster = leader.postmaster();
    let former = leader.guards();
    ensure!(former.len() == 1, "{former:?}");

    leader.kill_agent().await?;
    ensure!(leader.guards() == former, "the guard has not survived its agent");
    leader.start()?;

    cluster.eventually_leads(leader).await?;
    poll::until("one guard has taken over from the other", WAIT_TIMEOUT, async || {
        let now = leader.guards();
        ensure!(now.len() == 1 && now != former, "{former:?}, {now:?}");
        Ok(())
    })
    .await?;
    // Waits until the former guard's deadline has passed.
    tokio::time::sleep(cluster.times.ttl + Duration::from_secs(2)).await;
    ensure!(leader.postmaster() == postmaster, "PostgreSQL was stopped");
    ensure!(leader.timeline().await? == 1);
    cluster.finish(Loss::None).await
}

/// A store whose clock runs 1% faster expires the lock that much earlier. At this `ttl` a fixed margin of one second is too small.
/// Must hold: X1
#[scenario(extended, safety)]
async fn fencing_margin_covers_clock_drift_at_long_ttl() -> Result<()> {
    let times = Times { ttl: Duration::from_secs(200), ..Times::steady() };
    let guarded = json!({"quorate": {"lease_guard": "on"}});
    let cluster = Cluster::builder().members(1).store(StoreKind::Etcd).times(times).dynamic(&guarded).start().await?;
    let node = cluster.leader().await?;
    node.execute("CREATE TABLE drift ()").await?;

    node.signal_agent(Signal::SIGSTOP)?;

    let (frozen, mut last_commit) = (Instant::now(), Instant::now());
    poll::every(Duration::from_millis(50), "the lock expires", times.ttl + WAIT_TIMEOUT, async || {
        if node.execute("INSERT INTO drift DEFAULT VALUES").await.is_ok() {
            last_commit = Instant::now();
        }
        ensure!(cluster.store.get(&cluster.key("leader")).await?.is_none(), "it is held");
        Ok(())
    })
    .await?;
    let margin = last_commit.elapsed();
    ensure!(last_commit > frozen + times.ttl / 2, "the primary stopped early, so the margin says nothing");
    ensure!(margin > times.ttl / 100, "the last commit was only {margin:?} before the lock expired");
    node.signal_agent(Signal::SIGCONT)?;
    cluster.eventually_leads(node).await?;
    cluster.eventually_writes().await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `frozen_leader_is_replaced_and_demotes_on_resume`.
/// Must hold: B1, B2
#[scenario(extended, safety)]
async fn frozen_agents_primary_keeps_running_without_guard() -> Result<()> {
    let cluster = Cluster::builder().store(StoreKind::Etcd).dynamic(&json!({"quorate": {"lease_guard": "off"}})).start().await?;
    let old = cluster.leader().await?;
    let (timeline, postmaster) = (old.timeline().await?, old.postmaster());

    old.signal_agent(Signal::SIGSTOP)?;

    cluster.eventually_leader_other_than(old).await?;
    ensure!(postmaster.is_some() && old.postmaster() == postmaster, "PostgreSQL was stopped");
    old.execute("CREATE TABLE splitbrain ()").await?;
    old.signal_agent(Signal::SIGCONT)?;
    cluster.eventually_returns(old).await?;
    ensure!(old.ask("SELECT to_regclass('splitbrain') IS NULL").await? == "t", "it still has what nobody else has");
    cluster.finish_with_unfenced_primary(timeline).await
}

/// Covered in CI by `adopted_primary_is_stopped_during_store_outage`.
#[scenario(extended, safety)]
async fn agent_started_during_store_outage_demotes_running_primary() -> Result<()> {
    // Without the guard PostgreSQL outlives its agent.
    let unguarded = json!({"quorate": {"lease_guard": "off"}});
    let cluster = Cluster::builder().members(1).store(StoreKind::Etcd).dynamic(&unguarded).start().await?;
    let node = cluster.leader().await?;

    node.kill_agent().await?;
    cluster.store.signal_all(Signal::SIGSTOP)?;
    node.start()?;
    poll::until("PostgreSQL takes no writes", WAIT_TIMEOUT, async || {
        let recovering = node.ask("SELECT pg_is_in_recovery()").await?;
        ensure!(recovering == "t", "it does");
        Ok(())
    })
    .await?;

    cluster.store.signal_all(Signal::SIGCONT)?;
    cluster.eventually_leads(node).await?;
    cluster.eventually_writes().await?;
    cluster.finish(Loss::None).await
}

/// The agent is killed in maintenance mode. Its guard exits, and leaves PostgreSQL running.
#[scenario(ci, safety)]
async fn guard_does_not_fence_in_pause() -> Result<()> {
    let cluster = Cluster::builder().store(StoreKind::Etcd).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let postmaster = leader.postmaster();
    cluster.patch_config(&json!({"pause": true})).await?;
    eventually_pause_is(&cluster, true).await?;

    leader.kill_agent().await?;
    poll::until("its guard has ended", WAIT_TIMEOUT, async || {
        ensure!(leader.guards().is_empty(), "{:?}", leader.guards());
        Ok(())
    })
    .await?;
    ensure!(postmaster.is_some() && leader.postmaster() == postmaster, "PostgreSQL was stopped");

    leader.start()?;
    cluster.eventually_leads(leader).await?;
    cluster.patch_config(&json!({"pause": null})).await?;
    cluster.eventually_settled().await?;
    ensure!(leader.postmaster() == postmaster && leader.timeline().await? == 1);
    cluster.finish(Loss::None).await
}

/// Must hold: X29
#[scenario(ci, safety)]
async fn restarted_agent_recognizes_primary_after_clock_step() -> Result<()> {
    let cluster = Cluster::builder().members(2).store(StoreKind::Etcd).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let postmaster = leader.postmaster();

    leader.shift_start_time(-3600)?;
    leader.kill_agent().await?;
    let logged = leader.read_log().len();
    leader.start()?;

    // The lock outlives the old agent, so holding it proves nothing until the new agent has completed a cycle.
    poll::until("the new agent leads without acting", WAIT_TIMEOUT, async || {
        let idle = format!("no action. I am ({}), the leader with the lock", leader.name);
        ensure!(leader.read_log().get(logged..).is_some_and(|log| log.contains(&idle)), "its log does not say so");
        Ok(())
    })
    .await?;
    cluster.eventually_leads(leader).await?;
    ensure!(leader.postmaster() == postmaster && leader.timeline().await? == 1);
    cluster.finish(Loss::None).await
}

/// The postmaster is killed while a backend is busy. If the agent is dead too, the guard has to kill the backend.
/// Must hold: X29
#[scenario(ci, safety)]
async fn agent_or_guard_kills_orphaned_backend() -> Result<()> {
    orphaned_backends_commit_nothing(Cluster::builder().members(2).store(StoreKind::Etcd).start().await?).await
}

/// The kernel hides the working directory and the mappings of a program that has file capabilities or, as here, is setgid.
///
/// Must hold: X29
#[scenario(ci, safety)]
async fn orphaned_backend_with_hidden_directory_is_killed() -> Result<()> {
    if !nix::unistd::Uid::effective().is_root() {
        skip::report("hidden processes, which only root can find");
        return Ok(());
    }
    let sandbox = Sandbox::on_disk()?;
    let program = sandbox.make("hidden")?.join("postgres");
    std::fs::copy(postgres::bin_dir()?.join("postgres"), &program)?;
    const UNUSED_GROUP: u32 = 65533;
    std::os::unix::fs::chown(&program, None, Some(UNUSED_GROUP))?;
    std::fs::set_permissions(&program, Permissions::from_mode(0o2755))?;
    let builder = Cluster::builder().members(2).store(StoreKind::Etcd).local(&json!({"postgresql": {"bin_name": {"postgres": program}}}));
    let cluster = builder.start().await?;
    let postmaster = cluster.leader().await?.postmaster().context("a postmaster")?;
    ensure!(std::fs::symlink_metadata(format!("/proc/{postmaster}/cwd"))?.uid() == 0, "not hidden: is the file system mounted nosuid?");
    orphaned_backends_commit_nothing(cluster).await
}

async fn orphaned_backends_commit_nothing(cluster: Cluster) -> Result<()> {
    for agent_dies in [false, true] {
        let leader = cluster.eventually_settled().await?;
        let committed = leader.busy_backend(cluster.times.ttl * 3).await?;

        if agent_dies {
            leader.kill_agent().await?;
        }
        leader.signal_postmaster(Signal::SIGKILL)?;

        ensure!(!committed.await?, "the orphaned backend has committed");
        if agent_dies {
            cluster.eventually_leader_other_than(leader).await?;
        }
        cluster.eventually_writes().await?;
    }
    cluster.finish(Loss::PRIMARY_CRASH).await
}

#[scenario(ci, safety)]
async fn killed_guard_is_replaced() -> Result<()> {
    let cluster = Cluster::builder().store(StoreKind::Etcd).start().await?;
    let leader = cluster.leader().await?;
    let former = leader.guards();

    kill(*former.first().context("a guard")?, Signal::SIGKILL)?;

    poll::until("another guard runs", WAIT_TIMEOUT, async || {
        let now = leader.guards();
        ensure!(now.len() == 1 && now != former, "{now:?}");
        Ok(())
    })
    .await?;
    leader.signal_agent(Signal::SIGSTOP)?;
    cluster.eventually_leader_other_than(leader).await?;
    ensure!(leader.postmaster().is_none(), "it guards nothing");
    leader.signal_agent(Signal::SIGCONT)?;
    cluster.eventually_returns(leader).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// The container image runs `quorate` as PID 1, which starts the agent.
///
/// Must hold: SAF1
#[scenario(ci, safety)]
async fn containerized_postgresql_exits_with_agent_and_guard() -> Result<()> {
    let cluster = Cluster::builder().members(1).store(StoreKind::Etcd).long_ttl().assemble().await?;
    let node = cluster.nodes().first().context("a node")?;
    let container = || node.program(Path::new("unshare")).arguments(["--map-current-user", "--pid", "--fork", "--mount-proc"]);
    if container().arguments(["true"]).run().await?.success().is_err() {
        skip::report("unprivileged users cannot create a PID namespace");
        return Ok(());
    }
    let quorate = agents::runnable_by_all(&Agent::Quorate.daemon()?, &cluster.sandbox().make("bin")?)?;
    let mut runtime = container().arguments([quorate, node.file()]).spawn(&node.log())?;
    poll::until("the node leads", WAIT_TIMEOUT, async || {
        ensure!(node.get("/primary").await?.status == 200, "it does not");
        node.execute("CREATE TABLE IF NOT EXISTS t ()").await
    })
    .await?;
    let first_child = |pid: u32| -> Result<u32> {
        let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
        Ok(children.split_whitespace().next().context("no child")?.parse()?)
    };
    let agent = first_child(first_child(runtime.id().context("the container has exited")?)?)?;
    let guard = *node.guards().first().context("a guard")?;
    ensure!(!node.server_processes("checkpointer").is_empty());

    process::signal_all(&[guard, Pid::from_raw(agent.cast_signed())], Signal::SIGKILL);

    tokio::time::timeout(cluster.times.ttl / 2, runtime.wait()).await.context("PID 1 outlives the agent")??;
    ensure!(process::working_in(&node.data_dir).is_empty() && node.execute("SELECT").await.is_err(), "PostgreSQL is still running");
    cluster.finish_unchecked();
    Ok(())
}

/// A named pipe that stands in for a watchdog device, and the text written to it.
struct Device {
    pipe: File,
    written: String,
}

impl Device {
    /// Creates the pipe in the directory of `node`, and configures the node to require it.
    fn create_for(node: &Node) -> Result<Self> {
        let path = node.directory.join("watchdog");
        nix::unistd::mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR)?;
        node.program(&path).account.own(&path)?;
        node.change_file(|settings| settings["watchdog"] = json!({"mode": "required", "driver": "testing", "device": path}))?;
        // Also opened for writing, so that reads never return end of file.
        let pipe = OpenOptions::new().read(true).write(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(&path)?;
        Ok(Self { pipe, written: String::new() })
    }

    /// Drains the pipe, and returns everything written to it so far.
    fn read_all(&mut self) -> &str {
        let mut bytes = [0; 4096];
        while let Ok(count @ 1..) = self.pipe.read(&mut bytes) {
            self.written.push_str(&String::from_utf8_lossy(&bytes[..count]));
        }
        &self.written
    }

    async fn eventually(&mut self, what: &str, holds: impl Fn(&str) -> bool) -> Result<()> {
        poll::until(what, WAIT_TIMEOUT, async || {
            let written = self.read_all();
            ensure!(holds(written), "{written:?}");
            Ok(())
        })
        .await
    }
}

/// The leader disarms the watchdog in maintenance mode, after a demotion and at shutdown. A hung agent leaves it armed.
/// Must hold: P20-2, P20-3, P20-4, P20-6, SAF20
#[scenario(ci, safety)]
async fn watchdog_is_armed_only_on_the_leader() -> Result<()> {
    // Disables the lease guard, to observe the watchdog alone.
    let builder = Cluster::builder().store(StoreKind::Etcd).times(Times::steady());
    let mut cluster = builder.dynamic(&json!({"quorate": {"lease_guard": "off"}})).assemble().await?;
    let mut devices = cluster.nodes().iter().map(|node| Ok((node.name.clone(), Device::create_for(node)?))).collect::<Result<Vec<_>>>()?;
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    let leader = cluster.leader().await?;
    let place = devices.iter().position(|(name, _)| *name == leader.name).context("its device")?;
    let (_, mut device) = devices.swap_remove(place);
    let margin = 5;

    let timeout = format!("Ctimeout={}\n", cluster.times.ttl.as_secs() - margin);
    device.eventually("the device is armed and fed", |written| written.starts_with(&timeout) && written.ends_with("11")).await?;
    for (name, other) in &mut devices {
        ensure!(other.read_all().is_empty(), "{name} is a replica: {:?}", other.read_all());
    }

    cluster.patch_config(&json!({"ttl": cluster.times.ttl.as_secs() + 2})).await?;
    let longer = format!("Ctimeout={}\n", cluster.times.ttl.as_secs() + 2 - margin);
    device.eventually("the device has the new timeout", |written| written.contains(&longer)).await?;

    cluster.patch_config(&json!({"pause": true})).await?;
    device.eventually("the device is let go", |written| written.ends_with('V')).await?;
    cluster.patch_config(&json!({"pause": null})).await?;
    device.eventually("the device is armed again", |written| written.ends_with("11")).await?;

    leader.signal_agent(Signal::SIGSTOP)?;
    let new = cluster.eventually_leader_other_than(leader).await?;
    let while_frozen = device.read_all().to_owned();
    // A real device would have reset the machine by now.
    ensure!(while_frozen.ends_with('1'), "the device would not fire: {while_frozen:?}");
    leader.signal_agent(Signal::SIGCONT)?;
    device.eventually("the former leader has stopped its server, and let its device go", |written| written.ends_with('V')).await?;

    let (_, device) = devices.iter_mut().find(|(name, _)| *name == new.name).context("its device")?;
    device.eventually("the new leader has armed its own", |written| written.ends_with("11")).await?;
    new.stop().await?;
    device.eventually("it was let go at the orderly end", |written| written.ends_with('V')).await?;
    cluster.finish_unchecked();
    Ok(())
}
