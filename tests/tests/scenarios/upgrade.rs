//! Upgrades from the released version. `make test-compat` builds it; `make test` uses a Raft directory that it wrote.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::poll::{self, PATIENCE};
use tests::sandbox::Sandbox;
use tests::stores::{Raft, Server, Store};
use tests::{Agent, Cluster, Loss, Node, StoreKind, agents, process, skip, yaml};

use crate::sync::eventually_synchronous;

/// The output of [`write_directory`] with commit df3a144. Never regenerate it: a later release gets a fixture of its own.
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/raft-df3a144.tar.gz");

const KEYS: usize = 150;

fn released_agent() -> Option<PathBuf> {
    let path = std::env::var_os("QUORATE_TEST_RELEASED");
    if path.is_none() {
        skip::report("the released agent, which `make test-compat` builds");
    }
    path.map(PathBuf::from)
}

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
    poll::until("the node leads", PATIENCE, async || raft.leader().await).await?;
    Ok((raft, server))
}

/// Leaves a snapshot and later log entries, without a clean shutdown.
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
    poll::until("the node has exited", PATIENCE, async || {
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

fn tar(action: &str, archive: &Path, sandbox: &Sandbox) -> Result<()> {
    let status =
        Command::new("tar").args([action, "--gzip", "--file"]).arg(archive).arg("-C").arg(sandbox.directory()).arg("raft").status()?;
    ensure!(status.success(), "tar {action} failed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stored_raft_directory_of_the_release_opens_with_all_keys() -> Result<()> {
    let sandbox = Sandbox::create()?;
    tar("--extract", Path::new(FIXTURE), &sandbox)?;
    for file in fs::read_dir(sandbox.make("raft")?)? {
        sandbox.account().own(&file?.path())?;
    }
    verify_directory(&sandbox).await
}

/// These run the released agent.
mod released {
    use super::*;

    /// With `QUORATE_TEST_RECORD=FILE`, also archives the directory as a fixture.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_raft_directory_written_by_the_release_opens_with_all_keys() -> Result<()> {
        let Some(released) = released_agent() else { return Ok(()) };
        let sandbox = Sandbox::create()?;
        write_directory(&sandbox, &released).await?;
        if let Some(archive) = std::env::var_os("QUORATE_TEST_RECORD") {
            tar("--create", Path::new(&archive), &sandbox)?;
        }
        verify_directory(&sandbox).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_raft_cluster_is_upgraded_node_by_node_under_writes() -> Result<()> {
        let Some(released) = released_agent() else { return Ok(()) };
        let builder = Cluster::builder().store(StoreKind::Raft).unhurried().daemon(&released);
        let cluster = builder.dynamic(&json!({"synchronous_mode": true})).start().await?;
        let identity =
            async || anyhow::Ok((cluster.store.raft()?.status(0).await?.cluster, cluster.store.get(&cluster.key("config")).await?));
        let before = identity().await?;

        let old = cluster.leader().await?;
        let report = cluster.converse(&cluster.tool_of(Agent::Quorate)?, &old.file(), &["check"], &[]).await?;
        ensure!(report.stdout.matches("member.unchecked").count() == 3, "the released agent has no probes: {report:?}");
        let postmaster = old.postmaster();
        for replica in cluster.others(old) {
            upgrade(&cluster, replica).await?;
            // Each version replicates the Raft log to the other.
            for raft_leader in [replica, old] {
                cluster.let_lead_raft(raft_leader).await?;
                cluster.eventually_all_vote().await?;
                cluster.eventually_writes().await?;
            }
        }
        ensure!(old.postmaster() == postmaster, "upgrading the replicas restarted the primary");

        eventually_synchronous(&cluster, old, 1).await?;
        let answer = cluster.switchover(old, &old.name, None).await?;
        ensure!(answer.status == 200, "{answer:?}");
        let new = cluster.eventually_leader_other_than(old).await?;
        upgrade(&cluster, old).await?;

        ensure!(new.timeline().await? == 2, "the upgrade took more than one promotion");
        ensure!(identity().await? == before, "the Raft cluster or the configuration changed");
        cluster.finish(Loss::None).await
    }

    async fn upgrade(cluster: &Cluster, node: &Node) -> Result<()> {
        let executable = || node.agent_pid().and_then(|pid| fs::read_link(format!("/proc/{pid}/exe")).ok());
        let before = executable();
        ensure!(node.stop().await? == Some(0), "the released agent of {} did not shut down cleanly", node.name);
        cluster.give_to(node, Agent::Quorate)?;
        node.start()?;
        cluster.eventually_settled().await?;
        ensure!(executable().is_some() && executable() != before, "{} still runs {before:?}", node.name);
        cluster.eventually_all_vote().await?;
        cluster.eventually_writes().await
    }
}
