//! Failover after a crash, a hang or a clean shutdown of the primary.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Agent, Cluster, Loss, Slow, StoreKind};
use tokio::time::Instant;

/// The primary's whole node is killed. Writes resume within twice the `ttl`.
/// Must hold: LIV1, P12-3
#[scenario(ci(raft), extended(etcd, other_stores), safety)]
async fn replica_takes_over_soon_after_lock_expiry(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).start().await?;
    let old = cluster.leader().await?;

    let died = Instant::now();
    old.kill().await?;

    let new = cluster.eventually_leader_other_than(old).await?;
    cluster.eventually_writes().await?;
    let gap = cluster.history()?.longest_gap_since(died);
    // Detection, election and promotion take seconds. Waiting for a second lock to expire would exceed this limit.
    let allowed = cluster.times.ttl * 2;
    ensure!(gap < allowed, "no writes for {gap:?}, {allowed:?} were allowed");
    ensure!(new.timeline().await? == 2);

    old.start()?;
    cluster.eventually_follows(old, new).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Covered in CI by `agent_or_guard_kills_orphaned_backend`.
/// Must hold: case 37, P12-1
#[scenario(extended(etcd, raft, other_stores), safety, slow(etcd))]
async fn primary_recovers_in_place_after_postmaster_crash(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let before = leader.postmaster().context("a postmaster")?;

    leader.signal_postmaster(Signal::SIGKILL)?;

    poll::until("another postmaster runs", WAIT_TIMEOUT, async || {
        let now = leader.postmaster().context("none")?;
        ensure!(now != before, "the same one");
        Ok(())
    })
    .await?;
    cluster.eventually_leads(leader).await?;
    ensure!(leader.timeline().await? == 1, "{} was promoted anew", leader.name);
    cluster.finish(Loss::None).await
}

/// Covered in CI by `restarted_agent_takes_over_lock_and_guard`.
/// Must hold: case 47, P6-2
#[scenario(extended(etcd, raft), safety)]
async fn agent_restart_within_ttl_keeps_primary_running(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let postmaster = leader.postmaster();

    leader.kill_agent().await?;
    leader.start()?;

    cluster.eventually_leads(leader).await?;
    cluster.eventually_settled().await?;
    ensure!(leader.postmaster() == postmaster, "PostgreSQL was restarted");
    ensure!(leader.timeline().await? == 1);
    cluster.finish(Loss::None).await
}

/// The primary's agent stays down until another node leads. The former primary follows once its agent is restarted.
#[scenario(ci(etcd), extended(raft), safety, slow(raft))]
async fn agent_crash_causes_failover_and_former_primary_rejoins(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).start().await?;
    let old = cluster.leader().await?;
    let timeline = old.timeline().await?;

    old.kill_agent().await?;

    cluster.eventually_leader_other_than(old).await?;
    old.start()?;
    cluster.eventually_returns(old).await?;
    finish(cluster, timeline).await
}

/// Covered in CI by `guard_fences_frozen_agents_primary_before_promotion`.
/// Must hold: case 20, B2
#[scenario(extended(etcd, raft, other_stores), safety)]
async fn frozen_agent_causes_failover_and_rejoins_on_resume(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).start().await?;
    let old = cluster.leader().await?;
    let timeline = old.timeline().await?;

    old.signal_agent(Signal::SIGSTOP)?;

    cluster.eventually_leader_other_than(old).await?;
    old.signal_agent(Signal::SIGCONT)?;
    cluster.eventually_returns(old).await?;
    finish(cluster, timeline).await
}

/// Ends a scenario in which an agent was down for longer than the `ttl`. Quorate has a lease guard, and Patroni does not.
async fn finish(cluster: Cluster, timeline: u32) -> Result<()> {
    match cluster.agent {
        Agent::Quorate => cluster.finish(Loss::PRIMARY_CRASH).await,
        Agent::Patroni => cluster.finish_with_unfenced_primary(timeline).await,
    }
}

/// Covered in CI by `hung_postmaster_without_sessions_is_replaced`.
#[scenario(extended(etcd, raft), safety)]
async fn frozen_postmaster_never_causes_two_primaries(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).start().await?;
    let leader = cluster.leader().await?;
    let started = Instant::now();

    leader.signal_postmaster(Signal::SIGSTOP)?;
    // Existing sessions continue, and new ones hang. Whatever the agent does, the cluster must stay safe for longer than the `ttl`.
    let span = cluster.times.ttl + Duration::from_secs(4);
    poll::until("a lock's life has passed", span * 2, async || {
        ensure!(started.elapsed() >= span, "{:?} of {span:?}", started.elapsed());
        Ok(())
    })
    .await?;
    if leader.postmaster().is_some() {
        // The agent may have killed the postmaster in the meantime, which is a valid reaction.
        let _ = leader.signal_postmaster(Signal::SIGCONT);
    }

    cluster.eventually_settled().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Must hold: P22-1, P7-4
#[scenario(ci(raft), extended(etcd), safety, slow(etcd))]
async fn agent_shutdown_hands_over_immediately_without_loss(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let old = cluster.leader().await?;
    let created = old.data_created_at()?;
    if cluster.is_in_slow_mode() {
        // No agent could promote a standby before it has replayed its backlog.
        cluster.others(old).try_for_each(|standby| standby.full_speed(Slow::Replay))?;
    }

    let stopped = Instant::now();
    let status = old.stop().await?;

    ensure!(status == Some(0), "the agent ended with status {status:?}");
    ensure!(old.postmaster().is_none(), "the agent left PostgreSQL running");
    let new = cluster.eventually_leader_other_than(old).await?;
    cluster.eventually_writes().await?;
    let gap = cluster.history()?.longest_gap_since(stopped);
    ensure!(gap < cluster.times.ttl, "no writes for {gap:?}: nobody noticed that the lock was given up");

    old.start()?;
    cluster.eventually_follows(old, new).await?;
    ensure!(old.data_created_at()? == created, "{} was copied anew after a clean end", old.name);
    cluster.finish(Loss::None).await
}

/// Needs an external store: the embedded store would lose its majority with the replicas.
/// Covered in CI by `primary_without_standbys_blocks_only_in_strict_mode`.
#[scenario(extended, safety)]
async fn primary_keeps_serving_after_losing_all_replicas() -> Result<()> {
    let cluster = Cluster::builder().store(StoreKind::Etcd).long_ttl().start().await?;
    let leader = cluster.leader().await?;

    for replica in cluster.others(leader) {
        replica.kill().await?;
    }
    cluster.eventually_writes().await?;
    ensure!(cluster.leader().await?.name == leader.name);

    cluster.start_all()?;
    cluster.eventually_settled().await?;
    ensure!(leader.timeline().await? == 1);
    cluster.finish(Loss::None).await
}

#[scenario(ci(raft), extended(etcd, other_stores), safety, slow(raft))]
async fn cluster_recovers_after_all_nodes_are_killed(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).start().await?;

    cluster.kill_all().await?;
    cluster.start_all()?;

    cluster.eventually_settled().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Covered in CI by `synchronous_mode_loses_no_commit_across_failovers`.
#[scenario(extended(etcd, raft), safety)]
async fn cluster_survives_successive_primary_crashes(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).start().await?;
    // Patroni's minimum `ttl` is longer, so it gets two rounds, which cover the same behaviour as three.
    let rounds = if cluster.agent == Agent::Quorate { 3 } else { 2 };
    for _ in 0..rounds {
        let old = cluster.eventually_settled().await?;
        old.kill().await?;
        cluster.eventually_leader_other_than(old).await?;
        old.start()?;
        cluster.eventually_returns(old).await?;
    }
    cluster.finish(Loss::PRIMARY_CRASH).await
}
