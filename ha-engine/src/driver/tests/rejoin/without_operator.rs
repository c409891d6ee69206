//! An engine that has no operator beside it, in a cluster that is being or has been upgraded or restored.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use serde_json::{Value, json};

use crate::driver::tests::fake::SYSTEM_ID;
use crate::driver::tests::{Cluster, Node, is_leader};
use crate::ports::CutoverMarker;
use crate::types::operation::request::Assessment;

/// Several times the lease of the leader lock.
const LONG: Duration = Duration::from_secs(120);
const OTHER_SYSTEM: &str = "7000000000000000002";

async fn store(node: &Node, record: Value) {
    let (dcs, deadline) = (Arc::clone(node.handle.dcs()), Deadline::after(LONG));
    let (_, key) = dcs.load_with_operation(deadline).await.expect("the store responds");
    let written = dcs.set_operation(&record.to_string(), key.revision.as_ref(), deadline).await.expect("the store responds");
    assert!(written.is_applied());
    // Every engine reads the record in its next cycle.
    tokio::time::sleep(Duration::from_secs(11)).await;
}

fn upgrade_in(phase: &str) -> Value {
    let request = serde_json::to_value(crate::types::operation::request::Request::Upgrade { to: 18, keep: None }).expect("JSON");
    let operation = json!({
        "id": 1, "request": request, "phase": phase, "coordinator": "a", "assessment": Assessment::default(), "acknowledged": false,
        "members": {},
    });
    json!({"format": 1, "operation": operation})
}

fn cutover(former_system_id: &str, system_id: &str, timeline: u32) -> Value {
    let data = json!({"system_id": system_id, "major": 18, "timeline": timeline, "checkpoint": 0});
    let cutover = json!({"id": 1, "former_system_id": former_system_id, "former_major": 17, "data": data, "fates": {}, "restores": []});
    json!({"format": 1, "cutover": cutover})
}

/// Whether a standby is promoted when the primary's machine dies while the store has `record`.
async fn fails_over_with(record: Value) -> bool {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    store(&b, record).await;
    a.task.abort();
    cluster.world.set_reachable("a", false);
    cluster.world.change("a", |server| server.running = false);
    tokio::time::sleep(LONG).await;
    assert_eq!(is_leader(&b) || is_leader(&c), !cluster.world.writable().is_empty());
    !cluster.world.writable().is_empty()
}

#[tokio::test(start_paused = true)]
async fn nothing_is_promoted_while_the_data_is_exchanged() {
    for phase in ["stopping", "converting", "installing", "committed"] {
        assert!(!fails_over_with(upgrade_in(phase)).await, "{phase}");
    }
}

#[tokio::test(start_paused = true)]
async fn operation_in_any_other_phase_does_not_stop_a_failover() {
    for phase in ["preparing", "ready", "confirmed", "done", "rolled_back"] {
        assert!(fails_over_with(upgrade_in(phase)).await, "{phase}");
    }
}

#[tokio::test(start_paused = true)]
async fn data_from_before_an_upgrade_or_restore_is_not_promoted() {
    assert!(!fails_over_with(cutover(SYSTEM_ID, OTHER_SYSTEM, 1)).await, "upgrade");
    assert!(!fails_over_with(cutover(SYSTEM_ID, SYSTEM_ID, 5)).await, "restore");
}

#[tokio::test(start_paused = true)]
async fn data_from_after_an_upgrade_or_restore_is_promoted() {
    assert!(fails_over_with(cutover(OTHER_SYSTEM, SYSTEM_ID, 1)).await, "upgrade");
    assert!(fails_over_with(cutover(SYSTEM_ID, SYSTEM_ID, 1)).await, "restore");
}

#[tokio::test(start_paused = true)]
async fn new_member_joins_an_upgraded_cluster() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    store(&a, cutover(OTHER_SYSTEM, SYSTEM_ID, 1)).await;
    let _d = cluster.node("d").await;
    cluster.until(LONG, "d follows a", || cluster.world.server("d").following.as_deref() == Some("a")).await;
}

#[tokio::test(start_paused = true)]
async fn marker_decides_whether_the_data_is_started() {
    for forbids_start in [true, false] {
        let cluster = Cluster::new();
        let [_a, _b, c] = cluster.three_nodes().await;
        c.task.abort();
        cluster.world.set_reachable("c", false);
        cluster.world.change("c", |server| {
            server.running = false;
            server.cutover_marker = CutoverMarker { applied: 1, forbids_start };
        });
        let _c = cluster.node("c").await;
        tokio::time::sleep(LONG).await;
        assert_eq!(cluster.world.server("c").running, !forbids_start);
    }
}
