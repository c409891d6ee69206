//! Rolling restarts and agent upgrades, under pgbench through the router.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::pgbench::{self, Load};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::pooler::Pooler;
use tests::settings::{self, Times};
use tests::{Agent, Cluster, Loss, Node, StoreKind, agents};

use super::unless_installed;

#[scenario(extended(etcd, raft))]
async fn rolling_restart_and_agent_upgrade_fail_no_transaction(store: StoreKind) -> Result<()> {
    if unless_installed(&[("pgbouncer", "pgbouncer")]) {
        return Ok(());
    }
    // Generous limits, so that a loaded machine neither times out a drain nor leaves a standby too far behind.
    let dynamic =
        json!({"synchronous_mode": true, "maximum_lag_on_failover": 1 << 30, "quorate": {"drain_timeout": 30, "hold_timeout": 90}});
    let cluster = Cluster::builder().store(store).long_ttl().dynamic(&dynamic).start().await?;
    pgbench::initialize(&cluster, cluster.leader().await?, 1).await?;
    let pooler = Pooler::start(&cluster, 1).await?;
    let load = Load::start(&cluster, pooler.address, 2).await?;
    cluster.ctl(&["upgrade-agent", &cluster.scope, "--force"]).await?.success()?;
    for node in cluster.nodes() {
        pooler.eventually_known_to(node).await?;
    }

    // Raises a parameter, lowers it, and then raises one while lowering another.
    for (connections, workers, switchovers, restarts) in [(60, 8, 1, 2), (40, 8, 0, 3), (45, 6, 0, 5)] {
        let parameters = json!({"max_connections": connections, "max_worker_processes": workers});
        cluster.patch_config(&json!({"postgresql": {"parameters": parameters}})).await?;
        eventually_pending(&cluster).await?;
        let timeline = cluster.leader().await?.timeline().await?;
        let progress = cluster.ctl(&["restart", &cluster.scope, "--rolling", "--force"]).await?.success()?;
        ensure!(progress.matches("Restarting").count() == restarts, "{progress}");
        ensure!(cluster.leader().await?.timeline().await? == timeline + switchovers, "{progress}");
        for node in cluster.nodes() {
            let running = node.ask("SELECT current_setting('max_connections') || ' ' || current_setting('max_worker_processes')").await?;
            ensure!(running == format!("{connections} {workers}"), "{} runs with {running}\n{progress}", node.name);
        }
        load.eventually_progresses().await?;
    }

    let outcome = load.finish().await?;
    ensure!(outcome.failed == 0 && outcome.aborted.is_none(), "{} transactions failed: {:?}", outcome.failed, outcome.aborted);
    let rows = cluster.leader().await?.ask("SELECT count(*) FROM pgbench_history").await?;
    ensure!(rows == outcome.completed.len().to_string(), "{rows} rows after {} transactions", outcome.completed.len());
    cluster.finish(Loss::None).await
}

/// The other nodes reconnect to a restarted voter only after a backoff.
#[scenario(extended)]
async fn agent_upgrade_waits_for_a_restarted_voter() -> Result<()> {
    let mut cluster = Cluster::builder().store(StoreKind::Raft).long_ttl().start_with_first_as_leader().await?;
    cluster.begin_checking().await?;
    let [_, returning, upgraded] = cluster.nodes() else { unreachable!("three nodes") };
    returning.kill_agent().await?;
    crate::usage::check::eventually_finds(&cluster, "store.quorum", None).await?;
    let refusal = upgraded.send("POST", "/upgrade", &json!({})).await?;
    ensure!(refusal.status == 409 && refusal.body.contains("Raft voter"), "{refusal:?}");
    returning.start()?;
    poll::until("the agent responds", WAIT_TIMEOUT, async || returning.status().await).await?;
    let response = upgraded.send("POST", "/upgrade", &json!({})).await?;
    ensure!(response.status == 202, "{response:?}");
    cluster.finish(Loss::None).await
}

async fn eventually_pending(cluster: &Cluster) -> Result<()> {
    poll::until("every member has a pending restart", WAIT_TIMEOUT, async || {
        for node in cluster.nodes() {
            ensure!(node.status().await?["pending_restart"] == true, "{} has none", node.name);
        }
        Ok(())
    })
    .await
}

#[scenario(extended(etcd, raft))]
async fn rolling_restart_stops_at_failure_and_resumes(store: StoreKind) -> Result<()> {
    let mut cluster = Cluster::builder().store(store).long_ttl().start_with_first_as_leader().await?;
    cluster.begin_checking().await?;
    let [leader, first, second] = cluster.nodes() else { unreachable!("three nodes") };
    let roll = async || cluster.ctl(&["restart", &cluster.scope, "--rolling", "--pending", "--force"]).await;
    cluster.patch_config(&json!({"postgresql": {"parameters": {"max_connections": 60}}})).await?;
    eventually_pending(&cluster).await?;
    let before = [leader.postmaster(), first.postmaster()];

    let overrides = second.data_dir.join("postgresql.auto.conf");
    // The hook injects the fault after the preflight checks.
    let hook = format!("sh -c 'echo shared_preload_libraries=missing >{}'", overrides.display());
    let set_hook = async |hook: Option<&str>| {
        second.change_file(|file| settings::merge(file, &json!({"postgresql": {"before_stop": hook}})))?;
        second.send("POST", "/reload", &json!({})).await
    };
    set_hook(Some(&hook)).await?;
    let stopped = roll().await?;
    set_hook(None).await?;
    ensure!(stopped.stderr.contains("could not access file"), "{stopped:?}");
    ensure!(stopped.code == Some(1) && stopped.stderr.contains(&format!("the restart of {} failed", second.name)), "{stopped:?}");
    ensure!(leader.postmaster() == before[0] && first.postmaster() != before[1], "{stopped:?}");

    fs::write(&overrides, "")?;
    cluster.eventually_follows(second, leader).await?;
    let progress = roll().await?.success()?;
    ensure!(progress.contains("Switching over") && !progress.contains("Restarting"), "{progress}");
    let again = roll().await?.success()?;
    ensure!(!again.contains("Switching over") && !again.contains("Restarting"), "{again}");
    cluster.finish(Loss::None).await
}

/// Must hold: POST /upgrade
#[scenario(ci(raft), extended(etcd, other_stores))]
async fn agent_upgrade_keeps_server_lock_and_guard(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).start().await?;
    let leader = cluster.leader().await?;
    let directory = cluster.sandbox().make("installed")?;
    let (installed, built) =
        (directory.join("quorate"), agents::runnable_by_all(&Agent::Quorate.daemon()?, &cluster.sandbox().make("bin")?)?);
    symlink(&built, &installed)?;
    leader.kill_agent().await?;
    leader.set_agent(&installed);
    leader.start()?;
    cluster.eventually_leads(leader).await?;
    let other_file = cluster.another(leader)?.file();
    let upgrade = async || cluster.ctl_with(&other_file, &["upgrade-agent", &cluster.scope, &leader.name, "--force"], &[]).await;
    let (started, timeline) = (leader.status().await?["quorate"]["started"].clone(), leader.timeline().await?);
    let (agent, postmaster) = (leader.agent_pid(), leader.postmaster());

    // The old agent keeps running if the new binary cannot run, rejects the configuration, or would have another identity.
    let refused = async |reason: &str| {
        let refusal = upgrade().await?;
        ensure!(refusal.code == Some(1) && refusal.stderr.contains(reason), "{refusal:?}");
        ensure!(leader.status().await?["quorate"]["started"] == started, "{reason}");
        anyhow::Ok(())
    };
    install(&installed, |path| fs::write(path, "not a program"))?;
    refused("cannot take over").await?;
    install(&installed, |path| fs::copy(&built, path).map(drop))?;
    let file = leader.settings();
    for (change, reason) in [
        (json!({"postgresql": {"data_dir": null}}), "data_dir"),
        (json!({"log": {"dir": "/nonexistent"}}), "log file"),
        (json!({"name": "other"}), "\"name\" differs"),
        (json!({"namespace": "other"}), "\"namespace\" differs"),
    ] {
        leader.change_file(|file| settings::merge(file, &change))?;
        refused(reason).await?;
        // The command's preflight may have refused without running the new binary, so this also calls the API directly.
        let response = leader.send("POST", "/upgrade", &json!({})).await?;
        ensure!(response.status == 422 && response.body.contains(reason), "{response:?}");
        leader.change_file(|changed| changed.clone_from(&file))?;
    }
    leader.change_file(|file| settings::replace_store_section(file, "etcd3", json!({"hosts": leader.rest.to_string()})))?;
    refused("\"store\" differs").await?;
    leader.change_file(|changed| changed.clone_from(&file))?;

    let guard = eventually_one_guard(leader).await?;
    // Sends `SIGHUP` continuously throughout the upgrade, and checks that a guard is always running.
    let watch_guards = async {
        while !leader.guards().is_empty() && leader.signal_agent(Signal::SIGHUP).is_ok() {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        upgraded = upgrade() => upgraded?.success()?,
        () = watch_guards => anyhow::bail!("the agent or the last lease guard ended during the upgrade"),
    };
    let program = fs::read_link(format!("/proc/{}/exe", agent.context("an agent")?))?;
    ensure!(program == installed && leader.agent_pid() == agent && leader.postmaster() == postmaster, "{}", program.display());
    poll::until("the new guard has taken over", WAIT_TIMEOUT, async || {
        ensure!(eventually_one_guard(leader).await? != guard);
        Ok(())
    })
    .await?;
    for node in cluster.nodes() {
        let journal = node.get("/journal").await?.json()?;
        let since = |entry: &&serde_json::Value| entry["time"].as_str() > started.as_str();
        let mut entries = journal["entries"].as_array().into_iter().flatten().filter(since);
        ensure!(!entries.any(|entry| entry["rule"].as_str().is_some_and(|rule| rule.starts_with("race."))), "the lock was free: {journal}");
    }

    // The old program spawned the postmaster, and the new one must reap it. PostgreSQL does not restart while the postmaster is a zombie.
    leader.signal_postmaster(Signal::SIGQUIT)?;
    poll::until("PostgreSQL runs again", WAIT_TIMEOUT, async || {
        ensure!(leader.postmaster() != postmaster && leader.timeline().await? >= timeline);
        Ok(())
    })
    .await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Replaces the file at `path` as a package manager does.
fn install(path: &Path, write: impl FnOnce(&Path) -> std::io::Result<()>) -> Result<()> {
    let new = path.with_extension("new");
    write(&new)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755))?;
    Ok(fs::rename(new, path)?)
}

async fn eventually_one_guard(node: &Node) -> Result<nix::unistd::Pid> {
    poll::until("one lease guard runs", WAIT_TIMEOUT, async || match node.guards()[..] {
        [guard] => Ok(guard),
        ref guards => anyhow::bail!("{guards:?}"),
    })
    .await
}
