//! Upgrades of the agent: the Raft directory of every release, and a running cluster of the last one.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::sandbox::Sandbox;
use tests::stores::{Raft, Server, Store};
use tests::{Agent, Cluster, Loss, Node, StoreKind, agents, process, yaml};

use crate::releases::{self, Release};
use crate::sync::eventually_synchronous;

const KEYS: usize = 150;

fn key(number: usize) -> String {
    format!("/service/demo/{number:03}")
}

/// Key 0 is deleted and key 1 overwritten after the last snapshot.
fn final_value(number: usize) -> Option<String> {
    match number {
        0 => None,
        1 => Some("overwritten".to_owned()),
        _ => Some(value(number)),
    }
}

fn value(number: usize) -> String {
    json!({"number": number, "text": "größe ".repeat(number)}).to_string()
}

/// Starts a Raft cluster of one node, with its data in `raft` below the sandbox.
async fn start_node(sandbox: &Sandbox, agent: &Path) -> Result<(Raft, Server)> {
    let directory = sandbox.directory();
    let raft = Raft::plan(sandbox, &[directory.to_owned()], false).await?;
    let server = raft.witness(0, directory, &agents::runnable_by_all(agent, directory)?, sandbox)?;
    let mut section = raft.section(0, &directory.join("raft"));
    section["snapshot_entries"] = json!(100);
    fs::write(directory.join("raft.yml"), yaml::render(&json!({"raft": section})))?;
    server.start()?;
    poll::until("the node leads", WAIT_TIMEOUT, async || raft.leader().await).await?;
    Ok((raft, server))
}

/// Writes a Raft directory with a snapshot and later log entries, and kills the node without a clean shutdown.
async fn write_directory(sandbox: &Sandbox, agent: &Path) -> Result<()> {
    let (raft, server) = start_node(sandbox, agent).await?;
    for number in 0..KEYS {
        raft.put(&key(number), &value(number)).await?;
    }
    raft.delete_all(&key(0)).await?;
    raft.put(&key(1), "overwritten").await?;
    let status = raft.status(0).await?;
    ensure!(0 < status.snapshot_index && status.snapshot_index + 2 <= status.last_index, "{status:?}");
    let pid = server.pid();
    server.signal(Signal::SIGKILL)?;
    poll::until("the node has exited", WAIT_TIMEOUT, async || {
        ensure!(!pid.is_some_and(process::is_alive));
        Ok(())
    })
    .await
}

async fn verify_directory(sandbox: &Sandbox) -> Result<()> {
    let (raft, _server) = start_node(sandbox, &Agent::Quorate.daemon()?).await?;
    for number in 0..KEYS {
        let found = raft.get(&key(number)).await?;
        ensure!(found == final_value(number), "{} is {found:?}", key(number));
    }
    raft.put(&key(KEYS), "new").await?;
    ensure!(raft.get(&key(KEYS)).await?.as_deref() == Some("new"));
    Ok(())
}

#[scenario(ci, no_cluster)]
async fn raft_fixture_of_each_release_keeps_all_keys() -> Result<()> {
    for release in releases::ALL {
        let sandbox = Sandbox::create()?;
        releases::extract(release, "raft", sandbox.directory())?;
        verify_directory(&sandbox).await.context(release)?;
    }
    Ok(())
}

/// Tests that run the agent of the last release.
mod released {
    use super::*;

    const VERSION: &str = "0.1.3";

    #[scenario(extended, no_cluster)]
    async fn raft_directory_keeps_all_keys() -> Result<()> {
        let Some(release) = Release::built() else { return Ok(()) };
        let sandbox = Sandbox::create()?;
        write_directory(&sandbox, &release.agent).await?;
        release.record("raft", sandbox.directory(), &["raft"])?;
        verify_directory(&sandbox).await
    }

    #[scenario(extended)]
    async fn upgrade_agent_replaces_release_and_returns_to_it_without_restarting_postgresql() -> Result<()> {
        let Some(release) = Release::built() else { return Ok(()) };
        let package = Sandbox::create()?;
        let installed = package.directory().join("quorate");
        fs::copy(&release.agent, &installed)?;
        let builder = Cluster::builder().store(StoreKind::Raft).long_ttl().bootstrapped().daemon(&installed);
        let cluster = builder.dynamic(&json!({"synchronous_mode": true})).start().await?;
        // The switchover makes the released agent record a second timeline in `/history` and `quorate.store`.
        let leader = switch_over(&cluster, cluster.leader().await?).await?;
        cluster.eventually_settled().await?;
        eventually_synchronous(&cluster, leader, 1).await?;
        cluster.eventually_all_vote().await?;
        let processes = || cluster.nodes().iter().map(|node| (node.agent_pid(), node.postmaster())).collect::<Vec<_>>();
        let keys = async || {
            let mut values = Vec::new();
            for name in ["initialize", "config", "leader", "history"] {
                values.push(cluster.store.get(&cluster.key(name)).await?.context(name)?);
            }
            anyhow::Ok(values)
        };
        let stored = poll::until("the release has written its keys", WAIT_TIMEOUT, keys).await?;
        let running = processes();
        ensure!(leader.status().await?["quorate"]["version"] == VERSION);

        for (program, version) in [(Agent::Quorate.daemon()?, env!("CARGO_PKG_VERSION")), (release.agent, VERSION)] {
            let guards = leader.guards();
            ensure!(!guards.is_empty());
            fs::remove_file(&installed)?;
            fs::copy(program, &installed)?;
            let rows = cluster.history()?.count();
            cluster.ctl(&["upgrade-agent", &cluster.scope, "--force"]).await?.success()?;

            ensure!(cluster.history()?.count() > rows, "no client wrote during the change to {version}");
            for node in cluster.nodes() {
                let status = node.status().await?;
                ensure!(status["quorate"]["version"] == version, "{status}");
                ensure!(node.data_dir.join("quorate.store").exists() && !node.read_log().contains("cannot read `quorate.store`"));
            }
            poll::until("a new lease guard has replaced the former agent's", WAIT_TIMEOUT, async || {
                let now = leader.guards();
                ensure!(matches!(now[..], [guard] if !guards.contains(&guard)), "{now:?}");
                Ok(())
            })
            .await?;
            cluster.eventually_all_vote().await?;
            ensure!(processes() == running, "an agent or a postmaster was restarted for {version}");
            ensure!(keys().await? == stored, "the keys changed from {stored:?}");
        }
        ensure!(switch_over(&cluster, leader).await?.timeline().await? == 3, "the upgrade caused a promotion");
        cluster.finish(Loss::None).await
    }

    async fn switch_over<'a>(cluster: &'a Cluster, old: &Node) -> Result<&'a Node> {
        eventually_synchronous(cluster, old, 1).await?;
        let response = cluster.switchover(old, &old.name, None).await?;
        ensure!(response.status == 200, "{response:?}");
        cluster.eventually_leader_other_than(old).await
    }

    #[scenario(extended)]
    async fn rolling_upgrade_loses_no_write() -> Result<()> {
        let Some(release) = Release::built() else { return Ok(()) };
        let builder = Cluster::builder().store(StoreKind::Raft).long_ttl().bootstrapped().daemon(&release.agent);
        let cluster = builder.dynamic(&json!({"synchronous_mode": true})).start().await?;
        let identity =
            async || anyhow::Ok((cluster.store.raft()?.status(0).await?.cluster, cluster.store.get(&cluster.key("config")).await?));
        let before = identity().await?;

        let old = cluster.leader().await?;
        let report = cluster.run_with_input(&cluster.control_tool_of(Agent::Quorate)?, &old.file(), &["check"], &[]).await?;
        ensure!(!report.stdout.is_empty() && !report.stdout.contains("member.unchecked"), "{report:?}");
        let postmaster = old.postmaster();
        for replica in cluster.others(old) {
            upgrade(&cluster, replica).await?;
            // Each version replicates the Raft log to the other.
            for raft_leader in [replica, old] {
                cluster.transfer_raft_leadership(raft_leader).await?;
                cluster.eventually_all_vote().await?;
                cluster.eventually_writes().await?;
            }
        }
        ensure!(old.postmaster() == postmaster, "upgrading the replicas restarted the primary");

        let new = switch_over(&cluster, old).await?;
        upgrade(&cluster, old).await?;

        ensure!(new.timeline().await? == 2, "the upgrade took more than one promotion");
        ensure!(identity().await? == before, "the Raft cluster or the configuration changed");
        cluster.finish(Loss::None).await
    }

    async fn upgrade(cluster: &Cluster, node: &Node) -> Result<()> {
        let executable = || node.agent_pid().and_then(|pid| fs::read_link(format!("/proc/{pid}/exe")).ok());
        let before = executable();
        ensure!(node.stop().await? == Some(0), "the released agent of {} did not shut down cleanly", node.name);
        cluster.switch_agent(node, Agent::Quorate)?;
        node.start()?;
        cluster.eventually_settled().await?;
        ensure!(executable().is_some() && executable() != before, "{} still runs {before:?}", node.name);
        cluster.eventually_all_vote().await?;
        cluster.eventually_writes().await
    }
}
