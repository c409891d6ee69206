//! How a primary stops: what it waits for, and what happens when it does not stop.

mod slow;

use std::time::Duration;

use dcs_core::fault::{Call, Connection, Fault};
use dcs_core::model::{FailoverRequest, MemberName};
use dcs_core::{Deadline, InitializeWrite};

use super::{Cluster, Ended, Node, is_leader, settings};
use crate::settings::{WatchdogMode, WatchdogSettings};

const SECOND: Duration = Duration::from_secs(1);

pub(super) async fn request_switchover(leader: &Node, candidate: Option<&str>) {
    let request =
        FailoverRequest { leader: Some(leader.handle.me.clone()), candidate: candidate.map(MemberName::from), scheduled_at: None };
    leader.handle.dcs().set_failover(&request, None, Deadline::after(SECOND * 5)).await.expect("written");
    leader.handle.wake();
}

pub(super) async fn lock_owner(reader: &Node) -> Option<String> {
    let view = reader.handle.dcs().load(Deadline::after(SECOND * 5)).await.expect("loaded");
    view.leader_name().map(ToString::to_string)
}

/// Must hold: case 81
#[tokio::test(start_paused = true)]
async fn switchover_does_not_wait_for_archiver() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.archiver_takes = SECOND * 600);
    request_switchover(&a, Some("b")).await;
    let took = cluster.until(SECOND * 60, "b leads", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
    assert!(took < SECOND * 2, "{took:?}");
    assert!(cluster.world.server("a").running, "the postmaster of a is still running");
}

/// Must hold: P7-3, SAF20, case 98
#[tokio::test(start_paused = true)]
async fn watchdog_stays_armed_until_last_client_disconnects() {
    let (cluster, [a, b]) = cluster_with_watchdogs().await;
    cluster.world.change("a", |server| server.clients_keep_writing = true);
    request_switchover(&a, Some("b")).await;
    for _ in 0..60 {
        tokio::time::sleep(SECOND).await;
        let fed = a.watchdog.last_fed().expect("the watchdog was fed");
        assert!(a.watchdog.calls().last().is_some_and(|call| call == "fed") && cluster.clock.now() - fed <= SECOND * 11);
        assert_eq!(cluster.world.writable(), ["a"]);
    }
    cluster.world.change("a", |server| server.clients_keep_writing = false);
    cluster.until(SECOND * 5, "b leads", || is_leader(&b)).await;
    assert_eq!(a.watchdog.calls().last().map(String::as_str), Some("closed"));
}

/// Must hold: X1, case 105
#[tokio::test(start_paused = true)]
async fn partitioned_primary_disconnects_clients_before_lock_expires() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.clients_keep_writing = true);
    a.plan.set_connection(Connection::Silent);
    let lease = a.handle.snapshot().lease.expect("a leader has a lease");
    cluster.until(SECOND * 40, "a accepts no writes", || cluster.world.writable().is_empty()).await;
    assert!(cluster.clock.now() < lease.valid_until());
}

/// Must hold: X19, SAF20, case 107
#[tokio::test(start_paused = true)]
async fn failed_stop_keeps_lock_and_watchdog_and_is_retried() {
    let (cluster, [a, b]) = cluster_with_watchdogs().await;
    cluster.world.change("a", |server| server.unstoppable = true);
    request_switchover(&a, Some("b")).await;
    tokio::time::sleep(SECOND).await;
    let view = b.handle.dcs().load(Deadline::after(SECOND * 5)).await.expect("loaded");
    let published = view.member(&"a".into()).and_then(|member| member.record.state.clone());
    assert_eq!(published.as_deref(), Some("stop failed"));
    for _ in 0..60 {
        tokio::time::sleep(SECOND).await;
        assert_eq!(lock_owner(&b).await.as_deref(), Some("a"));
        let fed = a.watchdog.last_fed().expect("the watchdog was fed");
        assert!(a.watchdog.calls().last().is_some_and(|call| call == "fed") && cluster.clock.now() - fed <= SECOND * 11);
    }
    cluster.world.change("a", |server| server.unstoppable = false);
    cluster.until(SECOND * 11, "b leads", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
}

/// A stop also fails when the host's runtime shuts down and cancels it.
#[tokio::test(start_paused = true)]
async fn engine_halts_primary_only_after_failed_shutdown() {
    for fails in [false, true] {
        let cluster = Cluster::new();
        let [a, _b, _c] = cluster.three_nodes().await;
        cluster.world.change("a", |server| server.unstoppable = fails);
        a.handle.send(crate::driver::handle::Command::Shutdown).await.expect("the engine runs");
        assert_eq!(a.task.await.expect("the engine exits"), Ended::Shutdown);
        assert_eq!(cluster.world.server("a").halted, fails);
    }
}

/// Starts a cluster of the leader `a` and the standby `b`, which both require a watchdog.
pub(super) async fn cluster_with_watchdogs() -> (Cluster, [Node; 2]) {
    let cluster = Cluster::new();
    let source = |name| settings(name).with_watchdog(WatchdogSettings { mode: WatchdogMode::Required, ..WatchdogSettings::default() });
    let a = cluster.node_with(source("a"), "a").await;
    cluster.until(SECOND * 30, "a leads", || is_leader(&a) && cluster.world.writable() == ["a"]).await;
    let b = cluster.node_with(source("b"), "b").await;
    cluster.until(SECOND * 60, "b follows", || cluster.world.server("b").following.as_deref() == Some("a")).await;
    tokio::time::sleep(SECOND * 11).await;
    (cluster, [a, b])
}

/// As in Patroni. The server must not keep running as a primary without an agent and a lock.
///
/// Must hold: case 49
#[tokio::test(start_paused = true)]
async fn system_id_mismatch_stops_server_and_agent() {
    let cluster = Cluster::new();
    let a = cluster.node("a").await;
    cluster.until(SECOND * 30, "a leads", || is_leader(&a)).await;
    tokio::time::sleep(SECOND * 11).await;
    let another = "7999999999999999999";
    a.handle.dcs().initialize(InitializeWrite::Overwrite, another, Deadline::after(SECOND * 5)).await.expect("written");
    a.handle.wake();
    let message = format!("system ID mismatch, node a belongs to a different cluster: {another} != 7000000000000000001");
    assert_eq!(a.task.await.expect("the engine exits"), Ended::Fatal(message));
    assert!(!cluster.world.server("a").running);
}

/// The response of `/primary` depends on the lease, so two nodes must never hold one at the same time.
#[tokio::test(start_paused = true)]
async fn leader_drops_lease_before_store_confirms_release() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    a.plan.next(Some(Call::Release), Fault::DropAnswer);
    request_switchover(&a, Some("b")).await;
    cluster.until(SECOND * 60, "b has the lease", || is_leader(&b)).await;
    assert_eq!(a.plan.left(), 0, "the release was sent");
    assert!(!is_leader(&a));
}

#[tokio::test(start_paused = true)]
async fn requested_stop_needs_pause_and_causes_no_failover() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    assert!(matches!(a.handle.stop_postgres().await, Err(crate::StopError::Refused(_))));
    assert_eq!(cluster.world.writable(), ["a"]);

    let paused = serde_json::json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "pause": true});
    a.handle.dcs().set_config(paused.as_object().expect("an object"), None, Deadline::after(SECOND * 5)).await.expect("written");
    cluster.until(SECOND * 30, "all are paused", || [&a, &b, &c].iter().all(|node| node.handle.snapshot().is_paused())).await;
    assert_eq!(tokio::join!(a.handle.stop_postgres(), a.handle.stop_postgres()), (Ok(()), Ok(())));
    assert_eq!(b.handle.stop_postgres().await, Ok(()));
    tokio::time::sleep(SECOND * 60).await;
    assert!(!cluster.world.server("a").running && !cluster.world.server("b").running);
    assert!(cluster.world.writable().is_empty());
    assert_eq!(lock_owner(&c).await, None);
    assert_eq!(a.handle.stop_postgres().await, Ok(()));
}
