//! Failsafe mode: the primary keeps running while the store is unavailable.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Link, Loss, Node};
use tokio::time::Instant;

pub(crate) fn failsafe() -> Value {
    json!({"failsafe_mode": true})
}

/// Waits until every node's failsafe topology lists all members.
pub(crate) async fn eventually_failsafe_lists_all(cluster: &Cluster) -> Result<()> {
    poll::until("every member is in the map", WAIT_TIMEOUT, async || {
        for node in cluster.nodes() {
            let map = node.get("/failsafe").await?.json()?;
            ensure!(map.as_object().map(serde_json::Map::len) == Some(cluster.nodes().len()), "{} knows of {map}", node.name);
        }
        Ok(())
    })
    .await
}

async fn is_active(node: &Node) -> Result<bool> {
    Ok(node.status().await?.get("failsafe_mode_is_active") == Some(&json!(true)))
}

async fn eventually_active(nodes: impl IntoIterator<Item = &Node>, expected: bool) -> Result<()> {
    for node in nodes {
        poll::until(&format!("failsafe mode on {} is active: {expected}", node.name), WAIT_TIMEOUT, async || {
            ensure!(is_active(node).await? == expected);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Waits until a write is acknowledged more than `duration` after `since`.
async fn eventually_writes_for(cluster: &Cluster, since: Instant, duration: Duration) -> Result<()> {
    poll::until(&format!("writes go on for {duration:?}"), duration + WAIT_TIMEOUT, async || {
        let last = cluster.history()?.rows().last().map(|row| row.write.acknowledged).context("no write")?;
        ensure!(last > since + duration, "the last one is {:?} after it", last.duration_since(since));
        Ok(())
    })
    .await
}

pub(crate) async fn eventually_no_primary(cluster: &Cluster) -> Result<()> {
    poll::until("nobody takes writes", WAIT_TIMEOUT, async || {
        for node in cluster.nodes() {
            // A server that does not respond accepts no writes either.
            let recovering = node.ask("SELECT pg_is_in_recovery()").await.unwrap_or_else(|_| "t".to_owned());
            ensure!(recovering == "t", "{} does", node.name);
        }
        Ok(())
    })
    .await
}

fn postmasters(cluster: &Cluster) -> Vec<Option<nix::unistd::Pid>> {
    cluster.nodes().iter().map(Node::postmaster).collect()
}

/// Freezes the store of `cluster` for three times the `ttl`, and checks that writes continue and that no role changes.
pub(crate) async fn survive_store_outage(cluster: &Cluster) -> Result<()> {
    let leader = cluster.leader().await?;
    let (before, timeline) = (postmasters(cluster), leader.timeline().await?);

    let frozen_at = Instant::now();
    cluster.store.signal_all(Signal::SIGSTOP)?;

    eventually_active(cluster.nodes(), true).await?;
    eventually_writes_for(cluster, frozen_at, cluster.times.ttl * 3).await?;
    eventually_active(cluster.nodes(), true).await?;
    for path in ["/primary", "/leader", "/"] {
        ensure!(leader.get(path).await?.status == 200, "{path} of the primary");
    }
    ensure!(cluster.history()?.longest_gap_since(frozen_at) < cluster.times.ttl, "writes stopped");

    cluster.store.signal_all(Signal::SIGCONT)?;

    eventually_active(cluster.nodes(), false).await?;
    ensure!(cluster.eventually_settled().await?.name == leader.name, "another node leads");
    ensure!(leader.timeline().await? == timeline, "somebody was promoted");
    ensure!(postmasters(cluster) == before, "a PostgreSQL was restarted");
    Ok(())
}

/// When the store returns, the leader, the timeline and every postmaster are unchanged.
/// Must hold: R2-5, case 93
#[scenario(ci, safety)]
async fn failsafe_mode_keeps_writes_through_store_outage() -> Result<()> {
    let cluster = Cluster::builder().times(Times::steady()).dynamic(&failsafe()).start().await?;
    eventually_failsafe_lists_all(&cluster).await?;
    survive_store_outage(&cluster).await?;

    // An agent that finds no valid record of its predecessor's promises starts a record with a new ID.
    let replica = cluster.another(cluster.leader().await?)?;
    let record = promise_record(&cluster, replica).await?;
    replica.kill_agent().await?;
    replica.start()?;
    cluster.eventually_settled().await?;
    ensure!(promise_record(&cluster, replica).await? == record, "the record of promises did not survive a crash of the agent");
    cluster.finish(Loss::None).await
}

async fn promise_record(cluster: &Cluster, node: &Node) -> Result<Value> {
    poll::until("the member key names a record of promises", WAIT_TIMEOUT, async || {
        let key = cluster.store.get(&cluster.key(&format!("members/{}", node.name))).await?.context("no member key")?;
        serde_json::from_str::<Value>(&key)?.get("promise_record").cloned().context("no record")
    })
    .await
}

/// Covered in CI by `primary_stops_unless_all_members_acknowledge`.
/// Must hold: case 93
#[scenario(extended, safety)]
async fn unreachable_replica_ends_failsafe_mode() -> Result<()> {
    let cluster = Cluster::builder().times(Times::steady()).dynamic(&failsafe()).start().await?;
    eventually_failsafe_lists_all(&cluster).await?;
    let leader = cluster.leader().await?;
    let replica = cluster.another(leader)?;
    cluster.store.signal_all(Signal::SIGSTOP)?;
    eventually_active([leader], true).await?;

    replica.kill().await?;
    eventually_no_primary(&cluster).await?;
    eventually_active([leader], false).await?;

    cluster.store.signal_all(Signal::SIGCONT)?;
    replica.start()?;
    cluster.eventually_settled().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Only the leader loses the store. Its lock expires, but no replica acquires it.
/// Covered in CI by `replica_follows_acknowledged_leader_after_lock_expires`.
/// Must hold: case 94
#[scenario(extended, safety)]
async fn leader_partitioned_from_store_is_not_replaced() -> Result<()> {
    let cluster = Cluster::builder().times(Times::steady()).dynamic(&failsafe()).with_links().start().await?;
    eventually_failsafe_lists_all(&cluster).await?;
    let leader = cluster.leader().await?;
    let before = postmasters(&cluster);

    let began = Instant::now();
    cluster.cut(leader, Link::Store)?;

    poll::until("the lock has expired", WAIT_TIMEOUT, async || {
        ensure!(cluster.store.get(&cluster.key("leader")).await?.is_none());
        Ok(())
    })
    .await?;
    eventually_writes_for(&cluster, began, cluster.times.ttl * 3).await?;
    ensure!(cluster.store.get(&cluster.key("leader")).await?.is_none(), "somebody has taken the lock");

    cluster.heal(leader)?;
    eventually_active([leader], false).await?;
    ensure!(cluster.eventually_settled().await?.name == leader.name, "another node leads");
    ensure!(leader.timeline().await? == 1, "somebody was promoted");
    ensure!(postmasters(&cluster) == before, "a PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}
