//! An embedded agent whose host exits, panics, or drops it without a shutdown.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::agents::workspace_binary;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Node, StoreKind, skip};

async fn hosted(store: StoreKind, members: u8) -> Result<Option<Cluster>> {
    if skip::unless_quorate("it is about our own crate")? {
        return Ok(None);
    }
    Cluster::builder().store(store).members(members).daemon(&workspace_binary("examples/careless_host")?).start().await.map(Some)
}

/// Sends the command `ending` to the host program through a file, and waits until the host has read it.
async fn send_command(node: &Node, ending: &str) -> Result<()> {
    let file = node.file().with_file_name("ending");
    std::fs::write(&file, ending)?;
    poll::until("the host reads its order", WAIT_TIMEOUT, async || {
        ensure!(!file.exists(), "`{ending}` is unread");
        Ok(())
    })
    .await
}

async fn eventually_stopped(node: &Node, ending: &str) -> Result<()> {
    poll::until(&format!("the node stops after `{ending}`"), WAIT_TIMEOUT, async || {
        ensure!(node.postmaster().is_none(), "PostgreSQL is running");
        ensure!(node.get("/liveness").await.is_err(), "the REST API is open");
        Ok(())
    })
    .await
}

#[scenario(ci, safety)]
async fn abrupt_host_exit_fences_primary_without_loss() -> Result<()> {
    let Some(cluster) = hosted(StoreKind::Etcd, 2).await? else { return Ok(()) };
    for ending in ["error", "panic", "exit", "runtime", "background"] {
        let old = cluster.eventually_settled().await?;

        send_command(old, ending).await?;
        let new = cluster.eventually_leader_other_than(old).await?;
        ensure!(old.ask("SELECT 1").await.is_err(), "split brain after `{ending}`");
        eventually_stopped(old, ending).await?;
        if old.is_agent_running() {
            old.kill_agent().await?;
        }
        old.start()?;
        cluster.eventually_follows(old, new).await?;
        cluster.eventually_writes().await?;
    }
    ensure!(cluster.nodes().iter().all(|node| node.read_log().contains("running without a lease guard")), "no warning");
    cluster.finish(Loss::None).await
}

#[scenario(ci, safety)]
async fn host_exit_kills_an_unresponsive_primary() -> Result<()> {
    let Some(cluster) = hosted(StoreKind::Etcd, 1).await? else { return Ok(()) };
    let node = cluster.leader().await?;
    let backend = node.busy_backend(std::time::Duration::from_secs(10)).await?;
    node.signal_postmaster(Signal::SIGSTOP)?;
    send_command(node, "exit").await?;
    node.eventually_ended(WAIT_TIMEOUT).await?;
    ensure!(!backend.await?, "a session has committed after its host exited");
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(ci, safety)]
async fn abrupt_host_exit_spares_standby_and_paused_primary() -> Result<()> {
    let Some(cluster) = hosted(StoreKind::Etcd, 2).await? else { return Ok(()) };
    let leader = cluster.leader().await?;
    let survives = async |node: &Node, ending| {
        let postmaster = node.postmaster();
        send_command(node, ending).await?;
        node.eventually_ended(WAIT_TIMEOUT).await?;
        node.ask("SELECT 1").await?;
        node.start()?;
        cluster.eventually_settled().await?;
        ensure!(node.postmaster() == postmaster, "`{ending}` stopped {}", node.name);
        Ok(())
    };
    survives(cluster.another(leader)?, "exit").await?;
    cluster.patch_config(&json!({"pause": true})).await?;
    poll::until("the leader is paused", WAIT_TIMEOUT, async || {
        ensure!(leader.read_log().contains("PAUSE: no action") && leader.status().await?["pause"] == true);
        Ok(())
    })
    .await?;
    for ending in ["error", "panic", "exit"] {
        survives(leader, ending).await?;
    }
    cluster.finish(Loss::None).await
}

#[scenario(ci, safety)]
async fn dropped_or_cancelled_agent_frees_its_ports() -> Result<()> {
    let Some(cluster) = hosted(StoreKind::Raft, 1).await? else { return Ok(()) };
    let node = cluster.leader().await?;
    for ending in ["drop", "abort", "cancel", "replace"] {
        let postmaster = node.postmaster();
        send_command(node, ending).await?;
        if ending != "replace" {
            eventually_stopped(node, ending).await?;
            send_command(node, "start").await?;
        }
        poll::until("another agent runs on the same ports and files", WAIT_TIMEOUT, async || {
            ensure!(node.postmaster().is_some_and(|new| Some(new) != postmaster), "no new server after `{ending}`");
            Ok(())
        })
        .await?;
        cluster.eventually_leads(node).await?;
    }
    cluster.finish(Loss::None).await
}

#[scenario(ci, safety)]
async fn dropped_agent_keeps_running_while_handle_exists() -> Result<()> {
    let Some(cluster) = hosted(StoreKind::Raft, 3).await? else { return Ok(()) };
    for node in cluster.nodes() {
        send_command(node, "detach").await?;
    }
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    cluster.switchover(old, &old.name, Some(&new.name)).await?;
    cluster.eventually_follows(old, new).await?;
    cluster.finish(Loss::None).await
}
