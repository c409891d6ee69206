//! A leader keeps the leader lock if, and only if, it can serve clients.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tests::incidents::{self, Incident, eventually_has_status, first_commit};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind, postgres, process, skip};
use tokio_postgres::config::TargetSessionAttrs;

use crate::pause::eventually_pause_is;

/// Causes `incident` and expects the next commit on `writer` (if `None`, on any node but `pg1`). Then heals and checks the cluster.
async fn survives(store: StoreKind, incident: Incident, writer: Option<&str>, loss: Loss) -> Result<()> {
    // Disables `wal_sender_timeout`, so that the agent, not PostgreSQL, has to detect an unresponsive standby.
    let dynamic = json!({"postgresql": {"parameters": {"wal_sender_timeout": 0}}});
    let mut cluster = incident.prepare(Cluster::builder().store(store).times(Times::steady()).dynamic(&dynamic)).await?;
    cluster.begin_checking().await?;

    incident.strike(&cluster).await?;

    let found = first_commit(&cluster, WAIT_TIMEOUT).await.context("no node commits")?;
    ensure!(writer.map_or(found.name != "pg1", |writer| found.name == writer), "{} commits", found.name);
    if writer == Some("pg1") {
        eventually_has_status(cluster.node("pg3")?, "/sync", 200).await?;
    }
    ensure!(!cluster.node("pg2")?.read_log().contains("updated by someone else"), "a hand-over wrote /sync from a stale view");
    incident.heal(&cluster).await?;
    cluster.finish(loss).await
}

/// Must hold: LIV11
#[scenario(ci(raft), safety)]
async fn hung_primary_is_replaced(store: StoreKind) -> Result<()> {
    survives(store, Incident::ServerHangs, None, Loss::PRIMARY_CRASH).await
}

#[scenario(ci(etcd), safety)]
async fn hung_postmaster_without_sessions_is_replaced(store: StoreKind) -> Result<()> {
    let mut cluster = Incident::PostmasterHangs.prepare(Cluster::builder().store(store).times(Times::steady())).await?;

    Incident::PostmasterHangs.strike(&cluster).await?;

    ensure!(first_commit(&cluster, WAIT_TIMEOUT).await.is_some_and(|node| node.name != "pg1"));
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `winner_hands_over_when_promotion_fails`.
/// Must hold: LIV11
#[scenario(extended(raft), safety)]
async fn unpromotable_election_winner_hands_over(store: StoreKind) -> Result<()> {
    survives(store, Incident::WinnerCannotPromote, Some("pg3"), Loss::None).await
}

/// The leader's host restarts within the lease, so its server starts in recovery. It then rejects every session.
/// Covered in CI by `unpromoted_leader_that_rejects_sessions_hands_over`.
#[scenario(extended(etcd), safety)]
async fn restarted_leader_that_rejects_sessions_is_replaced(store: StoreKind) -> Result<()> {
    let dynamic = json!({"synchronous_mode": true, "ttl": 60, "quorate": {"hang_timeout": 6}});
    let mut cluster =
        Cluster::builder().store(store).members(2).times(Times::steady()).dynamic(&dynamic).start_with_first_as_leader().await?;
    eventually_has_status(cluster.node("pg2")?, "/sync", 200).await?;
    cluster.begin_checking().await?;
    let old = cluster.node("pg1")?;
    old.kill().await?;
    let settings = old.data_dir.join("postgresql.auto.conf");
    std::fs::write(&settings, "session_preload_libraries = 'missing'\n")?;

    old.start()?;

    cluster.eventually_leads(cluster.node("pg2")?).await?;
    ensure!(old.read_log().contains("handing over the leader lock: PostgreSQL cannot be promoted"));
    old.stop().await?;
    std::fs::write(&settings, "")?;
    old.start()?;
    cluster.eventually_returns(old).await?;
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn stuck_checkpointer_does_not_block_failover(store: StoreKind) -> Result<()> {
    survives(store, Incident::CheckpointerStuck, None, Loss::None).await
}

/// Must hold: LIV5
#[scenario(ci(etcd), safety)]
async fn frozen_synchronous_standby_is_replaced(store: StoreKind) -> Result<()> {
    survives(store, Incident::StandbyFrozen, Some("pg1"), Loss::None).await
}

/// Covered in CI by `frozen_synchronous_standby_is_replaced`.
#[scenario(extended(etcd), safety)]
async fn synchronous_standby_with_packet_loss_is_replaced(store: StoreKind) -> Result<()> {
    survives(store, Incident::StandbyLinkDrops, Some("pg1"), Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn session_defaults_do_not_block_a_failover(store: StoreKind) -> Result<()> {
    let incident = Incident::ReadOnlyDefault;
    let mut cluster = incident.prepare(Cluster::builder().store(store).times(Times::steady())).await?;
    let (first, second) = (cluster.node("pg1")?, cluster.node("pg2")?);
    // A clone counts as synchronous once it has compared its position with the primary's.
    poll::until("pg2 reports its position", WAIT_TIMEOUT, async || {
        ensure!(second.status().await?["xlog"]["replayed_location"].as_u64() > Some(0));
        Ok(())
    })
    .await?;
    first.execute("BEGIN READ WRITE; CREATE TABLE kept AS SELECT 1; COMMIT").await?;
    // A standby refuses every statement of a session with this default.
    first.execute("BEGIN READ WRITE; ALTER ROLE CURRENT_USER SET default_transaction_isolation = serializable; COMMIT").await?;

    first.kill().await?;

    ensure!(first_commit(&cluster, WAIT_TIMEOUT).await.is_some_and(|node| node.name == second.name));
    incident.heal(&cluster).await?;
    eventually_has_status(first, "/replica", 200).await?;
    second.execute("BEGIN READ WRITE; ALTER ROLE CURRENT_USER RESET default_transaction_isolation; COMMIT").await?;
    cluster.eventually_follows(first, second).await?;
    ensure!(first.ask("SELECT count(*) FROM kept").await? == "1");
    incidents::set_read_only(&cluster, "off").await?;
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

/// Waits until the health status of `node` is `status`, with evidence that contains `finding`.
pub(crate) async fn eventually_has_health(node: &Node, status: &str, finding: &str) -> Result<()> {
    poll::until(&format!("{} is {status}", node.name), WAIT_TIMEOUT, async || {
        let health: Value = node.status().await?["quorate"]["health"].clone();
        ensure!(health["status"] == status && health["evidence"].to_string().contains(finding), "{health}");
        Ok(())
    })
    .await
}

/// In maintenance mode the agent reports the hang, but keeps the leader lock until the operator requests a failover.
/// Covered in CI by `tolerable_primary_faults_cause_no_failover`.
/// Must hold: quorate_health, quorate_lease_margin_seconds, quorate_lease_margin_min_seconds
#[scenario(extended(etcd), safety)]
async fn hung_primary_in_pause_requires_manual_failover(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&json!({"quorate": {"hang_timeout": 4}})).start().await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    eventually_has_health(old, "healthy", "[]").await?;
    cluster.patch_config(&json!({"pause": true})).await?;
    eventually_pause_is(&cluster, true).await?;

    incidents::signal_server(old, Signal::SIGSTOP);

    eventually_has_health(old, "failed", "the postmaster does not accept connections").await?;
    for (path, status) in [("/primary", 503), ("/read-write", 503), ("/health", 503), ("/readiness", 503), ("/leader", 200)] {
        ensure!(old.get(path).await?.status == status, "{path}");
    }
    let metrics = old.get("/metrics").await?.body;
    ensure!(metrics.contains("status=\"failed\"} 1") && metrics.contains("\nquorate_lease_margin_seconds{"), "{metrics}");
    let why = cluster.ctl(&["why"]).await?.success()?;
    ensure!(why.contains(&format!("Health of {} now: failed", old.name)) && !why.contains("handing over"), "{why}");

    let response = new.send("POST", "/failover", &json!({"candidate": new.name})).await?;
    cluster.eventually_leads(new).await.with_context(|| format!("{response:?}"))?;
    cluster.patch_config(&json!({"pause": null})).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// All connection slots are taken and the agent's login is refused, for longer than `hang_timeout`.
#[scenario(ci(etcd), safety)]
async fn connection_exhaustion_only_degrades_the_primary(store: StoreKind) -> Result<()> {
    let builder = Cluster::builder().store(store).members(2).long_ttl().dynamic(&json!({"quorate": {"hang_timeout": 4}}));
    let mut cluster = builder.start_with_first_as_leader().await?;
    let (leader, standby) = (cluster.node("pg1")?, cluster.node("pg2")?);
    let (postmaster, connect) = (leader.postmaster(), || postgres::connect(&leader.postgres, TargetSessionAttrs::Any, WAIT_TIMEOUT));
    let session = connect().await?;
    let mut idle_clients = Vec::new();
    while let Ok(client) = connect().await {
        idle_clients.push(client);
    }
    let end_agent_sessions = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'Patroni%'";
    session.batch_execute("ALTER ROLE CURRENT_USER NOLOGIN").await?;
    session.batch_execute(end_agent_sessions).await?;

    eventually_has_health(leader, "degraded", "the agent's query failed").await?;
    let refusals = || leader.read_log().matches("falling back to cached role").count();
    poll::until("the agent has been locked out for more than hang_timeout", WAIT_TIMEOUT, async || {
        ensure!(refusals() > 10);
        Ok(())
    })
    .await?;

    ensure!(leader.get("/primary").await?.status == 200 && leader.postmaster() == postmaster);
    session.batch_execute("ALTER ROLE CURRENT_USER LOGIN").await?;
    drop(idle_clients);
    eventually_has_health(leader, "healthy", "[]").await?;
    cluster.eventually_follows(standby, leader).await?;
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `restart_with_hung_shutdown_keeps_the_primary`.
#[scenario(extended(etcd), safety)]
async fn agent_shutdown_does_not_wait_for_hung_primary(store: StoreKind) -> Result<()> {
    let dynamic = json!({"quorate": {"hang_timeout": 4}});
    let cluster = Cluster::builder().store(store).members(2).long_ttl().dynamic(&dynamic).start().await?;
    let old = cluster.leader().await?;

    process::signal_all(&old.server_processes("checkpointer"), Signal::SIGSTOP);
    old.stop().await?;

    cluster.eventually_leader_other_than(old).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Covered in CI by `full_disk_and_crash_loop_fail_primary_if_configured`.
#[scenario(extended(etcd), safety)]
async fn crash_loop_triggers_handover_if_configured(store: StoreKind) -> Result<()> {
    let dynamic = json!({"quorate": {"max_crashes": 2}});
    let cluster = Cluster::builder().store(store).members(2).times(Times::steady()).dynamic(&dynamic).start().await?;
    let old = cluster.leader().await?;

    eventually_has_health(old, "healthy", "[]").await?;
    process::signal_all(&old.server_processes("walwriter"), Signal::SIGKILL);
    eventually_has_health(old, "degraded", "crashes of the primary in the last 10 minutes: 1").await?;
    old.signal_postmaster(Signal::SIGKILL)?;

    poll::until("the primary hands over", WAIT_TIMEOUT, async || {
        ensure!(old.read_log().contains("handing over the leader lock: PostgreSQL has failed (crashes of the primary"));
        Ok(())
    })
    .await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

#[scenario(ci(etcd), safety)]
async fn full_disk_triggers_handover_if_configured(store: StoreKind) -> Result<()> {
    if !nix::unistd::Uid::effective().is_root() {
        skip::report("a small file system, which only root can mount");
        return Ok(());
    }
    let builder = Cluster::builder().store(store).members(2).times(Times::steady()).volume_of(0, "300m");
    let mut cluster = builder.start_with_first_as_leader().await?;
    let (first, second) = (cluster.node("pg1")?, cluster.node("pg2")?);

    let ballast = first.fill_volume()?;

    eventually_has_health(first, "degraded", "the storage probe failed").await?;
    second.send("PATCH", "/config", &json!({"quorate": {"failover_on_full_disk": true}})).await?;
    cluster.eventually_leads(second).await?;
    std::fs::remove_file(ballast)?;
    cluster.eventually_follows(first, second).await?;
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `leader_stops_only_after_candidate_has_replayed`.
#[scenario(extended(etcd), safety)]
async fn switchover_is_refused_while_replay_is_stalled(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(2).times(Times::steady()).start().await?;
    let leader = cluster.leader().await?;
    let (candidate, postmaster) = (cluster.another(leader)?, leader.postmaster());
    process::signal_all(&candidate.server_processes("startup"), Signal::SIGSTOP);

    let response = cluster.switchover(leader, &leader.name, Some(&candidate.name)).await?;

    ensure!(response.status != 200 && leader.read_log().contains("WAL replay on the candidate is stalled"), "{response:?}");
    ensure!(leader.postmaster() == postmaster);
    process::signal_all(&candidate.server_processes("startup"), Signal::SIGCONT);
    cluster.finish(Loss::None).await
}

#[scenario(ci(raft), safety)]
async fn why_reports_lost_raft_majority(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).start_with_first_as_leader().await?;
    let first = cluster.node("pg1")?;

    for other in cluster.others(first) {
        other.kill().await?;
    }

    eventually_has_status(first, "/primary", 503).await?;
    poll::until("why names the cause", WAIT_TIMEOUT, async || {
        let why = cluster.ctl(&["why"]).await?.success()?;
        ensure!(why.contains("demote.") && why.contains("the Raft majority is lost") && why.contains("1 of 3 voters"), "{why}");
        Ok(())
    })
    .await?;
    cluster.finish_unchecked();
    Ok(())
}

/// ZooKeeper caps the session timeout at 40 s.
#[scenario(extended(zookeeper))]
async fn session_shorter_than_ttl_keeps_the_primary(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(1).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let postmaster = leader.postmaster();

    cluster.patch_config(&json!({"ttl": 150, "loop_wait": 60, "retry_timeout": 45})).await?;

    let session = postgres::connect(&leader.postgres, TargetSessionAttrs::Any, WAIT_TIMEOUT).await?;
    session.batch_execute("SELECT pg_sleep(45)").await.context("a statement that outlasts the ZooKeeper session")?;
    ensure!(leader.read_log().contains("ZooKeeper granted a session timeout shorter") && leader.postmaster() == postmaster);
    cluster.finish(Loss::None).await
}
