//! Maintenance mode (pause), in which the agent does not manage PostgreSQL.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind};

use crate::store::eventually_has_read_the_store_for;

async fn pause(cluster: &Cluster) -> Result<()> {
    change_mode(cluster, "pause", "paused").await
}

async fn resume(cluster: &Cluster) -> Result<()> {
    change_mode(cluster, "resume", "resumed").await
}

/// Runs `command`, and waits until every agent reports the new mode.
async fn change_mode(cluster: &Cluster, command: &str, done: &str) -> Result<()> {
    let output = cluster.ctl(&[command, &cluster.scope]).await?.success()?;
    ensure!(output.contains(&format!("Success: cluster management is {done}")), "{output}");
    eventually_pause_is(cluster, command == "pause").await
}

/// Waits until every agent reports the pause state `paused`. The control tools' `--wait` allows only one `loop_wait` for that.
pub(crate) async fn eventually_pause_is(cluster: &Cluster, paused: bool) -> Result<()> {
    for node in cluster.nodes() {
        poll::until(&format!("{} knows whether the cluster is paused: {paused}", node.name), WAIT_TIMEOUT, async || {
            let status: Value = node.status().await?;
            ensure!((status["pause"] == true) == paused, "{status}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// PostgreSQL is not restarted, and no replica is promoted, until the cluster is resumed.
/// Covered in CI by `stopped_server_is_not_started_while_paused`.
/// Must hold: SAF18, E4
#[scenario(extended(etcd, raft), safety)]
async fn crashed_primary_in_pause_causes_no_failover(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    pause(&cluster).await?;
    let listed = cluster.ctl(&["list"]).await?.success()?;
    ensure!(listed.contains("Maintenance mode: on"), "{listed}");

    leader.signal_postmaster(Signal::SIGKILL)?;
    // The leader releases its lock. Every member then sees a free lock, and must not acquire it.
    poll::until("the lock is free", WAIT_TIMEOUT, async || {
        let owner = cluster.store.get(&cluster.key("leader")).await?;
        ensure!(owner.is_none(), "{owner:?} has it");
        Ok(())
    })
    .await?;
    for node in cluster.nodes() {
        eventually_has_read_the_store_for(node, 3 * cluster.times.loop_wait.as_secs()).await?;
    }
    ensure!(leader.postmaster().is_none(), "the agent started PostgreSQL in pause");
    for replica in cluster.others(leader) {
        ensure!(replica.ask("SELECT pg_is_in_recovery()").await? == "t", "{} was promoted in pause", replica.name);
    }

    resume(&cluster).await?;
    cluster.eventually_settled().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Must hold: P22-2, E4
#[scenario(ci(etcd), extended(raft), safety)]
async fn agent_restart_in_pause_leaves_postgresql_running(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let postmaster = leader.postmaster();
    pause(&cluster).await?;

    let status = leader.stop().await?;
    ensure!(status == Some(0), "the agent ended with status {status:?}");
    ensure!(leader.postmaster() == postmaster, "PostgreSQL did not stay");
    cluster.eventually_writes().await?;

    leader.start()?;
    cluster.eventually_leads(leader).await?;
    resume(&cluster).await?;
    cluster.eventually_settled().await?;
    ensure!(leader.postmaster() == postmaster, "PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}

/// Covered in CI by `paused_leader_refuses_switchover_without_candidate`.
#[scenario(extended(etcd, raft), safety)]
async fn switchover_in_pause_requires_a_candidate(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let candidate = cluster.another(leader)?;
    pause(&cluster).await?;

    let refused = cluster.switchover(leader, &leader.name, None).await?;
    let reason = "Switchover is possible only to a specific candidate in a paused state";
    ensure!((refused.status, refused.body.as_str()) == (400, reason), "{refused:?}");

    let response = cluster.switchover(leader, &leader.name, Some(&candidate.name)).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_leads(candidate).await?;
    resume(&cluster).await?;
    cluster.eventually_settled().await?;
    cluster.finish(Loss::None).await
}

/// Before the promotion, the paused primary survives a store outage that is longer than the `ttl`.
/// Covered in CI by `manually_promoted_node_leads_and_former_primary_is_rewound`.
/// Must hold: E4
#[scenario(extended(etcd), safety)]
async fn manually_promoted_replica_is_rewound_after_resume(store: StoreKind) -> Result<()> {
    let mut cluster = Cluster::builder().store(store).members(2).times(Times::steady()).start_with_first_as_leader().await?;
    let [leader, replica] = cluster.nodes() else { anyhow::bail!("two nodes were asked for") };
    let postmaster = leader.postmaster();
    pause(&cluster).await?;

    cluster.store.signal_all(Signal::SIGSTOP)?;
    let silence = cluster.times.ttl + cluster.times.loop_wait;
    poll::until("the store is silent for longer than the lock lives", WAIT_TIMEOUT, async || {
        let seen: i64 = leader.status().await?["dcs_last_seen"].as_i64().unwrap_or_default();
        let ago = leader.ask(&format!("SELECT extract(epoch FROM now())::bigint - {seen}")).await?;
        ensure!(ago.parse::<u64>()? > silence.as_secs(), "{ago} s");
        Ok(())
    })
    .await?;
    cluster.store.signal_all(Signal::SIGCONT)?;
    // Waits for the lock to be held again. The key may be about to expire, and `/primary` ignores the store in pause, so neither proves it.
    eventually_idle(&cluster, leader).await?;
    ensure!(
        leader.postmaster() == postmaster && leader.ask("SELECT pg_is_in_recovery()").await? == "f",
        "the primary was demoted in pause"
    );
    cluster.eventually_leads(leader).await?;

    replica.execute("SELECT pg_promote()").await?;
    replica.execute("CREATE TABLE splitbrain ()").await?;
    ensure!(replica.get("/primary").await?.status == 503, "a primary without the lock gets writes");
    resume(&cluster).await?;
    cluster.eventually_follows(replica, leader).await?;
    ensure!(replica.ask("SELECT to_regclass('splitbrain') IS NULL").await? == "t", "the table is still there");
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

/// Waits until the leader, and then every other member, has completed a full cycle without any action.
pub(crate) async fn eventually_idle(cluster: &Cluster, leader: &Node) -> Result<()> {
    let cycles = |node: &Node| node.read_log().matches("no action. I am").count();
    for nodes in [vec![leader], cluster.others(leader).collect()] {
        let before: Vec<usize> = nodes.iter().copied().map(cycles).collect();
        poll::until("cycles go by without any action", WAIT_TIMEOUT, async || {
            // Requires two cycles, because the first may have begun before this wait.
            for (node, before) in nodes.iter().zip(&before) {
                ensure!(cycles(node) > before + 1, "not on {}", node.name);
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}
