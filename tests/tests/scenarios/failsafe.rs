//! Failsafe mode: the store is gone, the cluster is not.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tests::poll::{self, PATIENCE};
use tests::settings::Times;
use tests::{Cluster, Link, Loss, Node};
use tokio::time::Instant;

pub(crate) fn failsafe() -> Value {
    json!({"failsafe_mode": true})
}

/// Waits until the leader would ask all members.
pub(crate) async fn eventually_mapped(cluster: &Cluster) -> Result<()> {
    poll::until("every member is in the map", PATIENCE, async || {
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
        poll::until(&format!("failsafe mode on {} is active: {expected}", node.name), PATIENCE, async || {
            ensure!(is_active(node).await? == expected);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Waits until a write was acknowledged so long after `since`.
async fn eventually_writes_for(cluster: &Cluster, since: Instant, long: Duration) -> Result<()> {
    poll::until(&format!("writes go on for {long:?}"), long + PATIENCE, async || {
        let last = cluster.history()?.rows().last().map(|row| row.write.acknowledged).context("no write")?;
        ensure!(last > since + long, "the last one is {:?} after it", last.duration_since(since));
        Ok(())
    })
    .await
}

pub(crate) async fn eventually_nobody_takes_writes(cluster: &Cluster) -> Result<()> {
    poll::until("nobody takes writes", PATIENCE, async || {
        for node in cluster.nodes() {
            // One that does not answer takes none either.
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

/// The store of `cluster` is silent for several lives of the lock, and nobody who writes notices.
pub(crate) async fn outlives_the_store(cluster: &Cluster) -> Result<()> {
    let leader = cluster.leader().await?;
    let (before, timeline) = (postmasters(cluster), leader.timeline().await?);

    let silent = Instant::now();
    cluster.store.signal_all(Signal::SIGSTOP)?;

    eventually_active(cluster.nodes(), true).await?;
    eventually_writes_for(cluster, silent, cluster.times.ttl * 3).await?;
    eventually_active(cluster.nodes(), true).await?;
    for path in ["/primary", "/leader", "/"] {
        ensure!(leader.get(path).await?.status == 200, "{path} of the primary");
    }
    ensure!(cluster.history()?.longest_gap_since(silent) < cluster.times.ttl, "writes stopped");

    cluster.store.signal_all(Signal::SIGCONT)?;

    eventually_active(cluster.nodes(), false).await?;
    ensure!(cluster.eventually_settled().await?.name == leader.name, "another node leads");
    ensure!(leader.timeline().await? == timeline, "somebody was promoted");
    ensure!(postmasters(cluster) == before, "a PostgreSQL was restarted");
    Ok(())
}

/// Must hold: R2-5
#[scenario(ci, safety)]
async fn hard_case_93_in_failsafe_mode_writes_go_on_without_the_store_and_nothing_changes_when_it_is_back() -> Result<()> {
    let cluster = Cluster::builder().times(Times::steady()).dynamic(&failsafe()).start().await?;
    eventually_mapped(&cluster).await?;
    outlives_the_store(&cluster).await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `a_primary_stops_when_somebody_does_not`.
#[scenario(extended, safety)]
async fn hard_case_93_one_replica_that_is_gone_as_well_ends_failsafe_mode() -> Result<()> {
    let cluster = Cluster::builder().times(Times::steady()).dynamic(&failsafe()).start().await?;
    eventually_mapped(&cluster).await?;
    let leader = cluster.leader().await?;
    let replica = cluster.another(leader)?;
    cluster.store.signal_all(Signal::SIGSTOP)?;
    eventually_active([leader], true).await?;

    replica.kill().await?;
    eventually_nobody_takes_writes(&cluster).await?;
    eventually_active([leader], false).await?;

    cluster.store.signal_all(Signal::SIGCONT)?;
    replica.start()?;
    cluster.eventually_settled().await?;
    cluster.finish(Loss::SUDDEN_DEATH).await
}

/// Covered in CI by `hard_case_94_a_view_without_a_leader_is_completed_with_the_one_that_was_promised`.
#[scenario(extended, safety)]
async fn hard_case_94_a_leader_cut_off_from_the_store_alone_stays_and_nobody_races() -> Result<()> {
    let cluster = Cluster::builder().times(Times::steady()).dynamic(&failsafe()).with_links().start().await?;
    eventually_mapped(&cluster).await?;
    let leader = cluster.leader().await?;
    let before = postmasters(&cluster);

    let began = Instant::now();
    cluster.cut(leader, Link::Store)?;

    poll::until("the lock has expired", PATIENCE, async || {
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
