//! Partial and complete outages of the store.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind, settings, skip};
use tokio::time::Instant;

use crate::failsafe::eventually_no_primary;

/// The error that etcd returns for invalid credentials.
const WRONG_PASSWORD: &str = "invalid user ID or password";

/// Waits until the agent has kept reading the store for `seconds`, so that it has had time to react to the current state.
pub(crate) async fn eventually_has_read_the_store_for(node: &Node, seconds: u64) -> Result<()> {
    let mut began = None;
    poll::until(&format!("{} has read the store for {seconds} s", node.name), WAIT_TIMEOUT, async || {
        let seen = node.status().await?["dcs_last_seen"].as_u64().filter(|seen| *seen > 0).context("it has not read it yet")?;
        let began = *began.get_or_insert(seen);
        ensure!(seen >= began + seconds, "last at {seen}, began at {began}");
        Ok(())
    })
    .await
}

/// The cluster recovers when the store resumes.
/// Must hold: case 1, SAF2, LIV9, H1
#[scenario(ci(etcd), extended(other_stores), safety)]
async fn store_hang_demotes_primary_before_lock_expiry(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).start().await?;

    cluster.store.signal_all(Signal::SIGSTOP)?;
    let frozen_at = Instant::now();
    eventually_no_primary(&cluster).await?;
    // Uses the send time, because a busy client may process the acknowledgement late.
    let last = cluster.history()?.rows().last().map(|row| row.write.sent);
    let lasted = last.map(|last| last.duration_since(frozen_at)).unwrap_or_default();
    // The last renewal preceded the freeze, so the lock expires less than one `ttl` after the freeze.
    ensure!(lasted < cluster.times.ttl, "a write was accepted {lasted:?} after the store fell silent");

    cluster.store.signal_all(Signal::SIGCONT)?;
    cluster.eventually_settled().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Covered in CI by `store_hang_demotes_primary_before_lock_expiry`.
#[scenario(extended, safety)]
async fn cluster_recovers_after_all_store_servers_restart() -> Result<()> {
    let cluster = Cluster::builder().store_servers(3).start().await?;

    cluster.store.signal_all(Signal::SIGKILL)?;
    eventually_no_primary(&cluster).await?;
    for server in 0..3 {
        cluster.store.restart_killed(server).await?;
    }

    cluster.eventually_settled().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Each of the store's three servers in turn is killed, frozen and restarted.
#[scenario(ci(etcd), extended(other_stores), safety, three_servers)]
async fn single_store_server_faults_change_no_role(store: StoreKind) -> Result<()> {
    const SERVERS: u8 = 3;
    if skip::unless_store_available(store)? {
        return Ok(());
    }
    // A store needs seconds to elect a new leader of its own. On a busy machine, that exceeds the shortest timeouts.
    let times = Times::steady();
    let cluster = Cluster::builder().store(store).store_servers(SERVERS).times(times).start().await?;
    let leader = cluster.leader().await?;
    let postmasters: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    // A leader that cannot renew its lock for this long has stepped down.
    let demotion_seconds = (times.retry_timeout + times.loop_wait * 2).as_secs();

    for server in 0..3 {
        cluster.store.signal(server, Signal::SIGKILL)?;
        eventually_has_read_the_store_for(leader, demotion_seconds).await?;
        cluster.store.restart_killed(server).await?;
        cluster.store.eventually_all_healthy().await?;
        cluster.store.signal(server, Signal::SIGSTOP)?;
        eventually_has_read_the_store_for(leader, demotion_seconds).await?;
        cluster.store.signal(server, Signal::SIGCONT)?;
        cluster.store.eventually_all_healthy().await?;
    }
    // A rolling restart, as in an upgrade: each server restarts as soon as the previous one is healthy.
    for server in 0..3 {
        cluster.store.signal(server, Signal::SIGKILL)?;
        cluster.store.restart_killed(server).await?;
        cluster.store.eventually_all_healthy().await?;
    }

    ensure!(cluster.eventually_settled().await?.name == leader.name, "another node leads");
    ensure!(leader.timeline().await? == 1, "somebody was promoted");
    let after: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    ensure!(after == postmasters, "a PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}

#[scenario(ci, safety)]
async fn reload_applies_a_new_store_password() -> Result<()> {
    let section = |password: &str| json!({"etcd3": {"username": "patroni", "password": password}});
    // The timeouts are long enough for the primary to survive if the new password is configured promptly.
    let times = Times { ttl: Duration::from_secs(60), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(12) };
    let cluster = Cluster::builder().members(1).local(&section("first")).times(times).start().await?;
    cluster.store.etcd()?.enable_auth("patroni", "first").await?;
    let node = cluster.leader().await?;
    eventually_has_read_the_store_for(node, 2 * cluster.times.loop_wait.as_secs()).await?;
    ensure!(!node.read_log().contains(WRONG_PASSWORD), "the first password is not accepted");
    let postmaster = node.postmaster();

    cluster.store.etcd()?.change_password("patroni", "second").await?;
    poll::until("the agent is told that its password is wrong", WAIT_TIMEOUT, async || {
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

/// Covered in CI by `leader_is_elected_within_two_cycles_of_store_recovery`.
#[scenario(extended, safety)]
async fn leader_killed_during_store_outage_is_replaced() -> Result<()> {
    let cluster = Cluster::builder().start().await?;
    let old = cluster.leader().await?;

    cluster.store.signal_all(Signal::SIGSTOP)?;
    old.kill().await?;
    cluster.store.signal_all(Signal::SIGCONT)?;

    cluster.eventually_leader_other_than(old).await?;
    old.start()?;
    cluster.eventually_returns(old).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}
