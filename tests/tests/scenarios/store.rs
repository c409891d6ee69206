//! The store goes away, in part or as a whole, and comes back.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::poll::{self, PATIENCE};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind, settings, skip};
use tokio::time::Instant;

use crate::failsafe::eventually_nobody_takes_writes;

/// What etcd says to whom it does not let in.
const WRONG_PASSWORD: &str = "invalid user ID or password";

/// Waits until the agent has read the store often enough after now to have reacted to what is there.
pub(crate) async fn eventually_has_read_the_store_for(node: &Node, seconds: u64) -> Result<()> {
    let mut began = None;
    poll::until(&format!("{} has read the store for {seconds} s", node.name), PATIENCE, async || {
        let seen = node.status().await?["dcs_last_seen"].as_u64().filter(|seen| *seen > 0).context("it has not read it yet")?;
        let began = *began.get_or_insert(seen);
        ensure!(seen >= began + seconds, "last at {seen}, began at {began}");
        Ok(())
    })
    .await
}

/// Must hold: case 1, SAF2, LIV9, H1
#[scenario(ci(etcd), extended(other_stores), safety)]
async fn when_the_whole_store_hangs_the_primary_steps_down_before_its_lock_can_expire_and_comes_back(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).start().await?;

    cluster.store.signal_all(Signal::SIGSTOP)?;
    let silent = Instant::now();
    eventually_nobody_takes_writes(&cluster).await?;
    // When it was sent: a busy client may learn of its acknowledgement late.
    let last = cluster.history()?.rows().last().map(|row| row.write.sent);
    let lasted = last.map(|last| last.duration_since(silent)).unwrap_or_default();
    // The last renewal came before the silence, so the lock's life had begun before it.
    ensure!(lasted < cluster.times.ttl, "a write was accepted {lasted:?} after the store fell silent");

    cluster.store.signal_all(Signal::SIGCONT)?;
    cluster.eventually_settled().await?;
    cluster.finish(Loss::SUDDEN_DEATH).await
}

/// Covered in CI by `when_the_whole_store_hangs_the_primary_steps_down_before_its_lock_can_expire_and_comes_back`.
#[scenario(extended, safety)]
async fn when_every_server_of_the_store_is_killed_and_restarted_the_cluster_comes_back() -> Result<()> {
    let cluster = Cluster::builder().store_servers(3).start().await?;

    cluster.store.signal_all(Signal::SIGKILL)?;
    eventually_nobody_takes_writes(&cluster).await?;
    for server in 0..3 {
        cluster.store.resurrect(server).await?;
    }

    cluster.eventually_settled().await?;
    cluster.finish(Loss::SUDDEN_DEATH).await
}

#[scenario(ci(etcd), extended(other_stores), safety, three_servers)]
async fn each_of_three_servers_dies_hangs_and_restarts_in_turn_and_every_role_stays(store: StoreKind) -> Result<()> {
    const SERVERS: u8 = 3;
    if skip::unless_there(store)? {
        return Ok(());
    }
    // A store that has lost its own leader needs seconds for the next one, and on a busy machine more of them than the shortest times allow.
    let times = Times::steady();
    let cluster = Cluster::builder().store(store).store_servers(SERVERS).times(times).start().await?;
    let leader = cluster.leader().await?;
    let postmasters: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    // Who could not renew the lock for as long as this has given up.
    let patience = (times.retry_timeout + times.loop_wait * 2).as_secs();

    for server in 0..3 {
        cluster.store.signal(server, Signal::SIGKILL)?;
        eventually_has_read_the_store_for(leader, patience).await?;
        cluster.store.resurrect(server).await?;
        cluster.store.eventually_all_healthy().await?;
        cluster.store.signal(server, Signal::SIGSTOP)?;
        eventually_has_read_the_store_for(leader, patience).await?;
        cluster.store.signal(server, Signal::SIGCONT)?;
        cluster.store.eventually_all_healthy().await?;
    }
    // One after the other, each as soon as the one before is back, as an upgrade does.
    for server in 0..3 {
        cluster.store.signal(server, Signal::SIGKILL)?;
        cluster.store.resurrect(server).await?;
        cluster.store.eventually_all_healthy().await?;
    }

    ensure!(cluster.eventually_settled().await?.name == leader.name, "another node leads");
    ensure!(leader.timeline().await? == 1, "somebody was promoted");
    let after: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    ensure!(after == postmasters, "a PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}

#[scenario(ci, safety)]
async fn a_new_password_of_the_store_takes_effect_with_a_reload() -> Result<()> {
    let section = |password: &str| json!({"etcd3": {"username": "patroni", "password": password}});
    // Long enough that whoever is quick with the new password keeps its primary.
    let times = Times { ttl: Duration::from_secs(60), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(12) };
    let cluster = Cluster::builder().members(1).local(&section("first")).times(times).start().await?;
    cluster.store.etcd()?.admit_only("patroni", "first").await?;
    let node = cluster.leader().await?;
    eventually_has_read_the_store_for(node, 2 * cluster.times.loop_wait.as_secs()).await?;
    ensure!(!node.read_log().contains(WRONG_PASSWORD), "the first password is not accepted");
    let postmaster = node.postmaster();

    cluster.store.etcd()?.change_password("patroni", "second").await?;
    poll::until("the agent is told that its password is wrong", PATIENCE, async || {
        ensure!(node.read_log().contains(WRONG_PASSWORD));
        Ok(())
    })
    .await?;
    node.change_file(|settings| settings::merge(settings, &section("second")))?;
    node.signal_agent(Signal::SIGHUP)?;

    eventually_has_read_the_store_for(node, 2 * cluster.times.loop_wait.as_secs()).await?;
    ensure!(node.postmaster() == postmaster, "PostgreSQL was restarted, although the lock was proved all the time");
    cluster.finish(Loss::None).await
}

/// Covered in CI by `somebody_leads_two_periods_after_the_store_is_back`.
#[scenario(extended, safety)]
async fn a_leader_that_dies_while_the_store_is_silent_is_replaced_when_it_speaks_again() -> Result<()> {
    let cluster = Cluster::builder().start().await?;
    let old = cluster.leader().await?;

    cluster.store.signal_all(Signal::SIGSTOP)?;
    old.kill().await?;
    cluster.store.signal_all(Signal::SIGCONT)?;

    cluster.eventually_leader_other_than(old).await?;
    old.start()?;
    cluster.eventually_returns(old).await?;
    cluster.finish(Loss::SUDDEN_DEATH).await
}
