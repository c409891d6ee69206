//! Standby handling is event-driven and does not wait for `loop_wait`.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::fault::Connection;
use dcs_core::model::{Member, ServerState};

use super::{Cluster, Node};

/// Returns the member key of `name`, loaded through `reader`.
async fn published(reader: &Node, name: &str) -> Member {
    let view = reader.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded");
    view.members.into_iter().find(|member| member.name == name).expect("the member key exists")
}

/// Must hold: X17, P22a-5
#[tokio::test(start_paused = true)]
async fn leader_writes_wal_record_as_soon_as_member_is_starting() {
    let cluster = Cluster::new();
    let [_a, b, _c] = cluster.three_nodes().await;
    let before = cluster.world.server("a").wal_records;
    b.handle.postgres().set_state(ServerState::Starting);
    let took = cluster.until(Duration::from_secs(30), "a writes a WAL record", || cluster.world.server("a").wal_records > before).await;
    assert!(took < Duration::from_millis(500), "woken by the member key, not by `loop_wait`: {took:?}");
    assert_eq!(published(&b, "b").await.record.state.as_deref(), Some("starting"));

    b.handle.postgres().set_state(ServerState::Running);
    tokio::time::sleep(Duration::from_secs(30)).await;
    let after = cluster.world.server("a").wal_records;
    assert!(after - before <= 2, "no member is waiting: {} records", after - before);
}

/// Must hold: P22a-2
#[tokio::test(start_paused = true)]
async fn new_standby_starts_only_after_its_slot_exists() {
    let cluster = Cluster::new();
    let a = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || cluster.world.writable() == ["a"]).await;
    tokio::time::sleep(Duration::from_secs(11)).await;
    // The leader does not see the new member for a while.
    a.plan.set_connection(Connection::Silent);
    let _b = cluster.node("b").await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let waiting = cluster.world.server("b");
    assert!(waiting.has_data && !waiting.running, "{waiting:?}");
    a.plan.set_connection(Connection::Up);
    cluster
        .until(Duration::from_secs(30), "b runs", || {
            let slot = cluster.world.server("a").slots.contains("b");
            assert!(slot || !cluster.world.server("b").running, "b was started before its slot existed");
            cluster.world.server("b").running
        })
        .await;
}

/// Must hold: P22a-4
#[tokio::test(start_paused = true)]
async fn disconnected_standby_is_woken_when_upstream_returns() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    let nudges = || cluster.world.server("b").nudges;
    let before = nudges();
    cluster.world.change("b", |server| server.disconnected = true);
    a.handle.postgres().set_state(ServerState::Restarting);
    // Stop in the middle of `loop_wait`, so that no regular cycle is due.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(nudges(), before, "the upstream is not running");
    a.handle.postgres().set_state(ServerState::Running);
    let took = cluster.until(Duration::from_secs(30), "b is woken", || nudges() > before).await;
    assert!(took < Duration::from_millis(500), "woken by the member key, not by `loop_wait`: {took:?}");

    cluster.world.change("b", |server| server.disconnected = false);
    let streaming = nudges();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(nudges() - streaming <= 1, "b is streaming: {} wake-ups", nudges() - streaming);
}
