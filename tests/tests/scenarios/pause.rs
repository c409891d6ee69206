//! Maintenance mode: the agent keeps its hands off.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use tests::poll::{self, PATIENCE};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind};

use crate::store::eventually_has_read_the_store_for;

async fn pause(cluster: &Cluster) -> Result<()> {
    change_mode(cluster, "pause", "paused").await
}

async fn resume(cluster: &Cluster) -> Result<()> {
    change_mode(cluster, "resume", "resumed").await
}

/// Gives the command, and waits until every agent knows.
async fn change_mode(cluster: &Cluster, command: &str, done: &str) -> Result<()> {
    let output = cluster.ctl(&[command, &cluster.scope]).await?.success()?;
    ensure!(output.contains(&format!("Success: cluster management is {done}")), "{output}");
    eventually_known(cluster, command == "pause").await
}

/// Waits until every agent knows whether the cluster is paused. (The `--wait` of the control tools gives them one period.)
pub(crate) async fn eventually_known(cluster: &Cluster, paused: bool) -> Result<()> {
    for node in cluster.nodes() {
        poll::until(&format!("{} knows whether the cluster is paused: {paused}", node.name), PATIENCE, async || {
            let status: Value = node.status().await?;
            ensure!((status["pause"] == true) == paused, "{status}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Covered in CI by `a_stopped_server_is_not_started`.
/// Must hold: SAF18, E4
#[scenario(extended(etcd, raft), safety)]
async fn in_pause_a_dead_postgresql_stays_dead_and_nobody_is_promoted_until_it_is_resumed(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).unhurried().start().await?;
    let leader = cluster.leader().await?;
    pause(&cluster).await?;
    let listed = cluster.ctl(&["list"]).await?.success()?;
    ensure!(listed.contains("Maintenance mode: on"), "{listed}");

    leader.signal_postmaster(Signal::SIGKILL)?;
    // The holder gives its lock up, and then everybody has a free lock before them and may not take it.
    poll::until("the lock is free", PATIENCE, async || {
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
    cluster.finish(Loss::SUDDEN_DEATH).await
}

/// Must hold: P22-2, E4
#[scenario(ci(etcd), extended(raft), safety)]
async fn in_pause_an_agent_comes_and_goes_without_touching_postgresql(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).unhurried().start().await?;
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

/// Covered in CI by `in_pause_a_leader_refuses_a_switchover_without_candidate`.
#[scenario(extended(etcd, raft), safety)]
async fn in_pause_a_switchover_needs_a_candidate(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).unhurried().start().await?;
    let leader = cluster.leader().await?;
    let candidate = cluster.another(leader)?;
    pause(&cluster).await?;

    let refused = cluster.switchover(leader, &leader.name, None).await?;
    let reason = "Switchover is possible only to a specific candidate in a paused state";
    ensure!((refused.status, refused.body.as_str()) == (400, reason), "{refused:?}");

    let answer = cluster.switchover(leader, &leader.name, Some(&candidate.name)).await?;
    ensure!(answer.status == 200, "{answer:?}");
    cluster.eventually_leads(candidate).await?;
    resume(&cluster).await?;
    cluster.eventually_settled().await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `hard_case_87_who_was_promoted_by_hand_leads_and_the_former_primary_is_rewound`.
/// Must hold: E4
#[scenario(extended(etcd), safety)]
async fn in_pause_the_store_may_be_away_and_whoever_was_promoted_by_hand_is_rewound_when_it_ends(store: StoreKind) -> Result<()> {
    let mut cluster = Cluster::builder().store(store).members(2).times(Times::steady()).start_led_by_the_first().await?;
    let [leader, replica] = cluster.nodes() else { anyhow::bail!("two nodes were asked for") };
    let postmaster = leader.postmaster();
    pause(&cluster).await?;

    cluster.store.signal_all(Signal::SIGSTOP)?;
    let silence = cluster.times.ttl + cluster.times.loop_wait;
    poll::until("the store is silent for longer than the lock lives", PATIENCE, async || {
        let seen: i64 = leader.status().await?["dcs_last_seen"].as_i64().unwrap_or_default();
        let ago = leader.ask(&format!("SELECT extract(epoch FROM now())::bigint - {seen}")).await?;
        ensure!(ago.parse::<u64>()? > silence.as_secs(), "{ago} s");
        Ok(())
    })
    .await?;
    cluster.store.signal_all(Signal::SIGCONT)?;
    // Neither a key that is about to expire nor `/primary`, which in pause needs no store, tells that the lock is held again.
    eventually_routine(&cluster, leader).await?;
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

/// Waits until the leader, and then everybody else, has gone through a whole cycle with nothing to do.
pub(crate) async fn eventually_routine(cluster: &Cluster, leader: &Node) -> Result<()> {
    let cycles = |node: &Node| node.read_log().matches("no action. I am").count();
    for nodes in [vec![leader], cluster.others(leader).collect()] {
        let before: Vec<usize> = nodes.iter().copied().map(cycles).collect();
        poll::until("cycles go by without any action", PATIENCE, async || {
            // The first may have begun earlier.
            for (node, before) in nodes.iter().zip(&before) {
                ensure!(cycles(node) > before + 1, "not on {}", node.name);
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}
