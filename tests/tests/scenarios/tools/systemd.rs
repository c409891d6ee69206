//! The unit in `packaging/systemd`, run by a real systemd.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tests::agents;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::{self, Account, Program};
use tests::{Cluster, Node, StoreKind, settings, skip};

use super::installed;

/// The targets that the unit depends on. The test's minimal machine defines them as empty units.
const TARGETS: [&str; 3] = ["sysinit.target", "basic.target", "shutdown.target"];

/// A systemd instance that runs as PID 1 in its own namespaces.
struct Machine<'a> {
    directory: &'a Path,
    /// The PID of systemd, as seen from the test's namespace.
    manager: Pid,
}

#[scenario(extended(etcd))]
async fn postgresql_survives_agent_crash_but_stops_with_service(store: StoreKind) -> Result<()> {
    if !nix::unistd::Uid::effective().is_root() || !Path::new("/lib/systemd/systemd").exists() {
        skip::report("systemd, installed and not necessarily running, which only root can start");
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).members(1).dynamic(&json!({"quorate": {"lease_guard": "on"}})).assemble().await?;
    let [node] = cluster.nodes() else { anyhow::bail!("one node was asked for") };
    let directory = cluster.sandbox().directory();
    let units = write_units(&cluster, node)?;
    let program = |name: &str| Ok::<_, anyhow::Error>(Program::new(&installed(name)?, directory, &Account::root()?));
    let mut verify = program("systemd-analyze")?.arguments(["verify".into(), units.join("quorate.service")]);
    verify.environment.push(("SYSTEMD_UNIT_PATH".into(), format!("{}:", units.display())));
    let verified = verify.run().await?;
    ensure!(verified.code == Some(0) && !verified.stderr.contains("quorate.service"), "{verified:?}");

    let log = directory.join("systemd.log");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/hosts/machine.sh");
    let mut running = program("sh")?.arguments([script, units]).spawn(&log)?;
    let started = poll::until("systemd is up", WAIT_TIMEOUT, async || {
        if let Some(ended) = running.try_wait()? {
            return Ok(Err(ended));
        }
        let machine = Machine::of(directory)?;
        machine.systemctl(&["show", "--property=Version"]).await?;
        Ok(Ok(machine))
    })
    .await?;
    let machine = match started {
        Ok(machine) => machine,
        Err(ended) => {
            // A container may deny systemd access to control groups.
            skip::report(&format!("systemd does not run here ({ended}): {}", fs::read_to_string(&log)?.trim_end()));
            cluster.finish_unchecked();
            return Ok(());
        }
    };
    let result = exercise_service(&machine, &cluster, node).await;
    kill(machine.manager, Signal::SIGKILL)?;
    // Killing PID 1 kills every process of the machine, and the script then removes the control groups.
    tokio::time::timeout(WAIT_TIMEOUT, running.wait()).await??;
    cluster.finish_unchecked();
    result
}

async fn exercise_service(machine: &Machine<'_>, cluster: &Cluster, node: &Node) -> Result<()> {
    // `systemctl start` returns once the agent has signalled readiness.
    machine.systemctl(&["start", "quorate"]).await?;
    let unit = machine.systemctl(&["show", "--property=OOMPolicy,After", "quorate"]).await?;
    ensure!(unit.contains("OOMPolicy=continue") && unit.contains("patroni.service"), "{unit}");
    cluster.eventually_leads(node).await?;
    node.change_file(|settings| settings::merge(settings, &json!({"tags": {"tier": "gold"}})))?;
    machine.systemctl(&["reload", "quorate"]).await?;
    poll::until("the agent has read its file again", WAIT_TIMEOUT, async || {
        let tags = node.status().await?["tags"].clone();
        ensure!(tags["tier"] == "gold", "{tags}");
        Ok(())
    })
    .await?;

    let since = node.ask("SELECT pg_postmaster_start_time()").await?;
    machine.systemctl(&["kill", "--kill-who=main", "--signal=KILL", "quorate"]).await?;
    poll::until("systemd has started another agent", WAIT_TIMEOUT, async || {
        let state = machine.systemctl(&["show", "--property=NRestarts,ActiveState", "quorate"]).await?;
        ensure!(!state.contains("NRestarts=0") && state.contains("ActiveState=active"), "{state}");
        Ok(())
    })
    .await?;
    cluster.eventually_leads(node).await?;
    ensure!(node.ask("SELECT pg_postmaster_start_time()").await? == since, "PostgreSQL was restarted");

    machine.systemctl(&["stop", "quorate"]).await?;
    ensure!(!node.data_dir.join("postmaster.pid").exists(), "PostgreSQL goes on without the service");

    // Agent and guard die together, and a broken configuration keeps the next agent from starting.
    machine.systemctl(&["start", "quorate"]).await?;
    cluster.eventually_leads(node).await?;
    fs::write(node.file(), "{")?;
    let agent = machine.systemctl(&["show", "--property=MainPID", "--value", "quorate"]).await?;
    let log = node.read_log();
    let (guard, _) = log
        .rsplit_once("lease guard started")
        .and_then(|(_, rest)| rest.split_once("(pid ")?.1.split_once(')'))
        .context("no guard has started")?;
    for signal in ["STOP", "KILL"] {
        machine.run("sh", &["-c", r#"kill -s "$0" "$@""#, signal, guard, agent.trim()]).await?;
    }
    poll::until("a new guard has stopped PostgreSQL", WAIT_TIMEOUT, async || {
        ensure!(node.ask("SELECT 1").await.is_err(), "it answers");
        Ok(())
    })
    .await?;
    ensure!(node.read_log().contains("started a new lease guard"));
    Ok(())
}

/// Writes the shipped unit with the built binary's path, a drop-in like one from `systemctl edit`, and the targets that the unit needs.
fn write_units(cluster: &Cluster, node: &Node) -> Result<PathBuf> {
    let units = cluster.sandbox().directory().join("units");
    let changes = units.join("quorate.service.d");
    fs::create_dir_all(&changes)?;
    let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/systemd/quorate.service");
    let agent = agents::runnable_by_all(&agents::workspace_binary("quorate")?, cluster.sandbox().directory())?;
    let unit = fs::read_to_string(&shipped).with_context(|| format!("cannot read {}", shipped.display()))?;
    fs::write(units.join("quorate.service"), unit.replace("/usr/bin/quorate", &agent.to_string_lossy()))?;
    for target in TARGETS {
        fs::write(units.join(target), "[Unit]\nDescription=Nothing\n")?;
    }
    let user = &cluster.sandbox().account().name;
    let text = format!(
        "[Service]\nUser={user}\nGroup=\nExecStart=\nExecStart={} {}\nStandardOutput=append:{log}\nStandardError=append:{log}\n",
        agent.display(),
        node.file().display(),
        log = node.log().display()
    );
    fs::write(changes.join("here.conf"), text)?;
    Ok(units)
}

impl<'a> Machine<'a> {
    fn of(directory: &'a Path) -> Result<Self> {
        let is_manager = |pid: &Pid| process::command_line(*pid).first().is_some_and(|program| program == "/lib/systemd/systemd");
        let manager = process::working_in(directory).into_iter().find(is_manager).context("systemd is not there yet")?;
        Ok(Self { directory, manager })
    }

    async fn systemctl(&self, arguments: &[&str]) -> Result<String> {
        self.run("systemctl", arguments).await
    }

    /// Runs a program inside the machine, which has its own PID namespace.
    async fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let target = format!("--target={}", self.manager);
        let inside = Program::new(&installed("nsenter")?, self.directory, &Account::root()?);
        let inside = inside.arguments([target.as_str(), "--pid", "--mount", "--", program]);
        inside.arguments(arguments).run().await?.success().with_context(|| format!("{program} {arguments:?}"))
    }
}
