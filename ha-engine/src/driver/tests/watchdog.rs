//! The watchdog on a leader and on other nodes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use dcs_core::fault::Connection;
use dcs_core::{Deadline, InitializeWrite};
use serde_json::json;

use super::{Cluster, Node, is_leader, settings};
use crate::driver::handle::Command;
use crate::settings::{WatchdogMode, WatchdogSettings};

const SECOND: Duration = Duration::from_secs(1);

impl Cluster {
    async fn node_with_watchdog(&self, name: &str, mode: WatchdogMode) -> Node {
        self.node_with(settings(name).with_watchdog(WatchdogSettings { mode, ..WatchdogSettings::default() }), name).await
    }

    async fn leader_with_watchdog(&self, mode: WatchdogMode) -> Node {
        let node = self.node_with_watchdog("a", mode).await;
        self.until(SECOND * 30, "a leads", || is_leader(&node) && self.world.writable() == ["a"]).await;
        node
    }

    async fn configure(&self, node: &Node, document: serde_json::Value) {
        let document = document.as_object().cloned().expect("an object");
        node.handle.dcs().set_config(&document, None, Deadline::after(SECOND * 5)).await.expect("written");
        node.handle.wake();
    }
}

/// The leader feeds its watchdog after every renewal. A replica never opens the device.
///
/// Must hold: P20-1, P20-6
#[tokio::test(start_paused = true)]
async fn only_leader_arms_and_feeds_watchdog() {
    let cluster = Cluster::new();
    let leader = cluster.leader_with_watchdog(WatchdogMode::Automatic).await;
    let replica = cluster.node_with_watchdog("b", WatchdogMode::Automatic).await;
    assert_eq!(leader.watchdog.calls()[..2], ["opened", "timeout 25"]);
    for _ in 0..60 {
        tokio::time::sleep(SECOND).await;
        let fed = leader.watchdog.last_fed().expect("the watchdog was fed");
        assert!(cluster.clock.now() - fed <= SECOND * 11, "fed {:?} ago", cluster.clock.now() - fed);
    }
    assert!(cluster.world.server("b").running);
    assert_eq!(replica.watchdog.calls(), [""; 0]);
}

/// Must hold: P20-2, case 15
#[tokio::test(start_paused = true)]
async fn watchdog_timeout_follows_ttl_change_at_next_feed() {
    let cluster = Cluster::new();
    let leader = cluster.leader_with_watchdog(WatchdogMode::Required).await;
    for (ttl, timeout) in [(60, "timeout 55"), (20, "timeout 15")] {
        cluster.configure(&leader, json!({"ttl": ttl, "loop_wait": 5, "retry_timeout": 5})).await;
        let followed = || leader.watchdog.calls().iter().rev().find(|call| call.starts_with("timeout")).is_some_and(|call| call == timeout);
        cluster.until(SECOND * 12, "the watchdog has the new timeout", followed).await;
        assert!(is_leader(&leader));
    }
    assert_eq!(leader.watchdog.calls().iter().filter(|call| *call == "opened").count(), 1, "the device was never reopened");
}

/// Must hold: P20-3
#[tokio::test(start_paused = true)]
async fn watchdog_closes_on_pause_and_reopens_on_resume() {
    let cluster = Cluster::new();
    let leader = cluster.leader_with_watchdog(WatchdogMode::Required).await;
    let last_call_is = |call: &str| leader.watchdog.calls().last().is_some_and(|last| last == call);
    let timings = |pause: bool| json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "pause": pause});
    cluster.configure(&leader, timings(true)).await;
    cluster.until(SECOND * 12, "the watchdog is closed", || last_call_is("closed")).await;
    tokio::time::sleep(SECOND * 60).await;
    assert!(last_call_is("closed"));
    cluster.configure(&leader, timings(false)).await;
    cluster.until(SECOND * 25, "the watchdog is fed again", || last_call_is("fed")).await;
}

/// Must hold: P20-5, case 33
#[tokio::test(start_paused = true)]
async fn node_without_required_watchdog_never_leads() {
    let cluster = Cluster::new();
    let leader = cluster.leader_with_watchdog(WatchdogMode::Automatic).await;
    let standby = cluster.node_with_watchdog("b", WatchdogMode::Required).await;
    standby.watchdog.is_present.store(false, Ordering::Relaxed);
    cluster.until(SECOND * 60, "b follows", || cluster.world.server("b").running).await;
    tokio::time::sleep(SECOND * 11).await;
    assert!(standby.handle.snapshot().watchdog_failed && !leader.handle.snapshot().watchdog_failed);
    leader.task.abort();
    cluster.world.change("a", |server| server.running = false);
    for _ in 0..120 {
        tokio::time::sleep(SECOND).await;
        assert_eq!(cluster.world.writable(), [""; 0]);
    }
    standby.watchdog.is_present.store(true, Ordering::Relaxed);
    cluster.until(SECOND * 30, "b leads now", || cluster.world.writable() == ["b"]).await;
}

#[tokio::test(start_paused = true)]
async fn missing_watchdog_prevents_leading_only_if_required() {
    for (mode, leads) in [(WatchdogMode::Automatic, true), (WatchdogMode::Required, false)] {
        let cluster = Cluster::new();
        let node = cluster.node_with(settings("a").with_watchdog(WatchdogSettings { mode, ..WatchdogSettings::default() }), "a").await;
        node.watchdog.is_present.store(false, Ordering::Relaxed);
        tokio::time::sleep(SECOND * 60).await;
        assert_eq!(is_leader(&node), leads, "{mode:?}");
    }
}

/// Must hold: P7-3, P20-4
#[tokio::test(start_paused = true)]
async fn clean_shutdown_closes_watchdog() {
    let cluster = Cluster::new();
    let leader = cluster.leader_with_watchdog(WatchdogMode::Required).await;
    leader.handle.send(Command::Shutdown).await.expect("the engine runs");
    leader.task.await.expect("the engine exits");
    assert_eq!(leader.watchdog.calls().last().map(String::as_str), Some("closed"));
    assert!(!cluster.world.server("a").running);
}

/// Left open, the device would restart the machine.
#[tokio::test(start_paused = true)]
async fn system_id_mismatch_stops_server_and_closes_watchdog() {
    let cluster = Cluster::new();
    let leader = cluster.leader_with_watchdog(WatchdogMode::Automatic).await;
    let another = leader.handle.dcs().initialize(InitializeWrite::Overwrite, "7999999999999999999", Deadline::after(SECOND * 5));
    another.await.expect("written");
    leader.handle.wake();
    leader.task.await.expect("the engine exits");
    assert!(!cluster.world.server("a").running);
    assert_eq!(leader.watchdog.calls().last().map(String::as_str), Some("closed"));
}

/// Hardening rule X1: only a confirmed renewal feeds the watchdog. The leader closes the device once its server is down.
/// Must hold: X1
#[tokio::test(start_paused = true)]
async fn partitioned_leader_stops_feeding_then_closes_watchdog() {
    let cluster = Cluster::new();
    let leader = cluster.leader_with_watchdog(WatchdogMode::Required).await;
    let lease = leader.handle.snapshot().lease.expect("a leads");
    leader.plan.set_connection(Connection::Silent);
    cluster.until(SECOND * 40, "a has stepped down", || leader.watchdog.calls().last().is_some_and(|call| call == "closed")).await;
    assert!(cluster.world.writable().is_empty());
    let fed = leader.watchdog.last_fed().expect("the watchdog was fed");
    assert!(fed + SECOND * 25 <= lease.valid_until(), "the device would have fired before the lock could expire");
}

/// Must hold: P20-4
#[tokio::test(start_paused = true)]
async fn hung_loop_stops_feeding_watchdog() {
    let cluster = Cluster::new();
    let leader = cluster.leader_with_watchdog(WatchdogMode::Required).await;
    let lease = leader.handle.snapshot().lease.expect("a leads");
    leader.task.abort();
    tokio::time::sleep(SECOND * 60).await;
    let fed = leader.watchdog.last_fed().expect("the watchdog was fed");
    assert!(fed + SECOND * 25 <= lease.valid_until());
    assert_ne!(leader.watchdog.calls().last().map(String::as_str), Some("closed"), "the device stays open and fires");
}

#[tokio::test(start_paused = true)]
async fn new_loop_wait_closes_watchdog_only_if_above_timeout() {
    for (mode, loop_wait, closes, leads) in
        [(WatchdogMode::Automatic, 20, true, true), (WatchdogMode::Required, 20, true, false), (WatchdogMode::Required, 12, false, true)]
    {
        let cluster = Cluster::new();
        let watchdog = WatchdogSettings { mode, safety_margin: -1, ..WatchdogSettings::default() };
        let node = cluster.node_with(settings("a").with_watchdog(watchdog), "a").await;
        cluster.until(SECOND * 30, "a leads", || is_leader(&node) && cluster.world.writable() == ["a"]).await;
        tokio::time::sleep(SECOND * 11).await;
        cluster.configure(&node, json!({"ttl": 30, "loop_wait": loop_wait, "retry_timeout": 3})).await;
        tokio::time::sleep(SECOND * 14).await;
        assert_eq!(node.watchdog.calls().iter().any(|call| call == "closed"), closes, "{mode:?}, {loop_wait}");
        assert_eq!(cluster.world.writable() == ["a"], leads, "{mode:?}, {loop_wait}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_watchdog_is_retried_when_settings_change() {
    let cluster = Cluster::new();
    let node = cluster.node_with_watchdog("a", WatchdogMode::Automatic).await;
    node.watchdog.is_present.store(false, Ordering::Relaxed);
    cluster.until(SECOND * 30, "a leads", || is_leader(&node)).await;
    node.watchdog.is_present.store(true, Ordering::Relaxed);
    tokio::time::sleep(SECOND * 60).await;
    assert_eq!(node.watchdog.calls(), [""; 0]);
    cluster.configure(&node, json!({"ttl": 40, "loop_wait": 10, "retry_timeout": 10})).await;
    cluster.until(SECOND * 25, "the watchdog is fed", || node.watchdog.last_fed().is_some()).await;
}
