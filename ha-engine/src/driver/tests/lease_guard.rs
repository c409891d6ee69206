//! The deadlines that the engine passes to the lease guard.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::fault::Connection;
use serde_json::json;

use super::{Cluster, Node, is_leader};
use crate::driver::handle::Command;

const SECOND: Duration = Duration::from_secs(1);

async fn configure(node: &Node, overrides: serde_json::Value) {
    let mut document = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10}).as_object().cloned().expect("an object");
    document.extend(overrides.as_object().cloned().expect("an object"));
    node.handle.dcs().set_config(&document, None, Deadline::after(SECOND * 5)).await.expect("written");
    node.handle.wake();
}

#[tokio::test(start_paused = true)]
async fn guard_tracks_lease_end_and_postmaster() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    for _ in 0..60 {
        tokio::time::sleep(SECOND).await;
        let (hold, lease) = (a.guard.current_hold().expect("armed"), a.handle.snapshot().lease.expect("a leads"));
        assert_eq!(hold.postmaster, Some((1, 1)));
        assert!(hold.until < lease.valid_until() && hold.until + SECOND >= lease.valid_until());
    }
    assert_eq!((b.guard.current_hold(), c.guard.current_hold()), (None, None), "standbys need no guard");
}

/// Must hold: X1
#[tokio::test(start_paused = true)]
async fn fence_and_guard_tolerate_one_percent_clock_drift() {
    for ttl in [30, 100, 600] {
        let cluster = Cluster::new();
        let [a, _b, _c] = cluster.three_nodes().await;
        configure(&a, json!({"ttl": ttl})).await;
        tokio::time::sleep(SECOND * 25).await;
        cluster.world.change("a", |server| server.data_dir_hangs = true);
        tokio::time::sleep(SECOND * 11).await;
        let lease = a.handle.snapshot().lease.expect("a leads");
        let earliest_expiry = lease.sent_at() + SECOND * ttl * 99 / 100;
        assert!(a.guard.current_hold().expect("armed").until + SECOND / 2 <= earliest_expiry, "ttl {ttl}");
        cluster.until(SECOND * ttl, "the fence stops a", || cluster.world.server("a").immediate_stops > 0).await;
        assert!(cluster.clock.now() + SECOND * 9 / 10 <= earliest_expiry, "ttl {ttl}");
    }
}

#[tokio::test(start_paused = true)]
async fn drift_allowance_spares_leader_with_longest_loop_wait() {
    let cluster = Cluster::new();
    let a = cluster.node("a").await;
    cluster.until(SECOND * 30, "a leads", || is_leader(&a)).await;
    configure(&a, json!({"ttl": 1000, "loop_wait": 994, "retry_timeout": 3})).await;
    tokio::time::sleep(SECOND * 4000).await;
    assert!(is_leader(&a) && cluster.world.server("a").immediate_stops == 0);
}

#[tokio::test(start_paused = true)]
async fn guard_is_armed_only_once_second_member_joins() {
    let cluster = Cluster::new();
    let a = cluster.node("a").await;
    cluster.until(SECOND * 30, "a leads", || is_leader(&a)).await;
    tokio::time::sleep(SECOND * 30).await;
    assert_eq!(a.guard.current_hold(), None);
    let _b = cluster.node("b").await;
    cluster.until(SECOND * 25, "the guard is armed", || a.guard.current_hold().is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn guard_is_disarmed_while_paused_or_switched_off() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    for off in [json!({"pause": true}), json!({"quorate": {"lease_guard": "off"}})] {
        configure(&a, off).await;
        cluster.until(SECOND * 12, "the guard is disarmed", || a.guard.current_hold().is_none()).await;
        tokio::time::sleep(SECOND * 25).await;
        assert_eq!(a.guard.current_hold(), None);
        configure(&a, json!({})).await;
        cluster.until(SECOND * 25, "the guard is armed again", || a.guard.current_hold().is_some()).await;
    }
    assert!(is_leader(&a));
}

#[tokio::test(start_paused = true)]
async fn guard_stays_armed_from_crashed_agent_to_next() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    let last_hold = a.guard.current_hold().expect("armed");
    a.task.abort();
    tokio::time::sleep(SECOND * 5).await;
    assert_eq!(a.guard.current_hold(), Some(last_hold));
    let next = cluster.node("a").await;
    cluster.until(SECOND * 2, "the guard is armed", || next.guard.current_hold().is_some_and(|hold| hold.until > last_hold.until)).await;
}

#[tokio::test(start_paused = true)]
async fn stopping_primary_disarms_guard() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    a.plan.set_connection(Connection::Silent);
    cluster.until(SECOND * 40, "a has stepped down", || !cluster.world.writable().contains(&"a".to_owned())).await;
    cluster.until(SECOND * 2, "the guard is disarmed", || a.guard.current_hold().is_none()).await;

    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    a.handle.send(Command::Shutdown).await.expect("the engine runs");
    a.task.await.expect("the engine exits");
    assert_eq!(a.guard.current_hold(), None);
}
