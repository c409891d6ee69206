//! Promotions that fail, hang or take long.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::fault::Connection;

use super::world::PrePromote;
use super::{Cluster, Node, is_leader};
use crate::decide::journal::Rule;

const SECOND: Duration = Duration::from_secs(1);

fn crash_node(cluster: &Cluster, node: &Node, name: &str) {
    node.task.abort();
    cluster.world.change(name, |server| server.running = false);
}

/// Must hold: P8-1, case 29
#[tokio::test(start_paused = true)]
async fn another_node_leads_after_pre_promote_fails() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    cluster.world.change("b", |server| server.pre_promote = PrePromote::Fails);
    // Only `b` can win until `c` catches up.
    cluster.world.change("b", |server| server.lsn = 1100);
    crash_node(&cluster, &a, "a");
    let has_tried = || b.handle.snapshot().journal.entries().any(|entry| entry.record.rule == Rule::PrePromoteFailed);
    cluster.until(SECOND * 40, "b has tried", has_tried).await;
    cluster.world.change("c", |server| server.lsn = 1100);
    cluster.until(SECOND * 11, "c leads", || cluster.world.writable() == ["c"] && is_leader(&c)).await;

    // The earlier failure does not exclude `b` from a later election.
    cluster.world.change("b", |server| server.pre_promote = PrePromote::Works);
    tokio::time::sleep(SECOND * 31).await;
    crash_node(&cluster, &c, "c");
    cluster.until(SECOND * 60, "b leads", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn node_that_crashes_in_every_promotion_releases_lock() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    // Only `b` can win until `c` catches up.
    cluster.world.change("b", |server| (server.promotion_crashes, server.lsn) = (true, 1100));
    crash_node(&cluster, &a, "a");
    let has_released = || b.handle.snapshot().journal.entries().any(|entry| entry.record.rule == Rule::ReleaseStartFailed);
    cluster.until(SECOND * 70, "b has released the lock", has_released).await;
    cluster.world.change("c", |server| server.lsn = 1100);
    cluster.until(SECOND * 11, "c leads", || cluster.world.writable() == ["c"] && is_leader(&c)).await;

    cluster.world.change("b", |server| server.promotion_crashes = false);
    tokio::time::sleep(SECOND * 31).await;
    crash_node(&cluster, &c, "c");
    cluster.until(SECOND * 60, "b leads", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
}

/// Must hold: case 30
#[tokio::test(start_paused = true)]
async fn hung_pre_promote_is_cancelled_when_lock_is_lost() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    for name in ["b", "c"] {
        cluster.world.change(name, |server| server.pre_promote = PrePromote::Hangs);
    }
    crash_node(&cluster, &a, "a");
    cluster.until(SECOND * 40, "a standby has the lock", || is_leader(&b) || is_leader(&c)).await;
    let (holder, name) = if is_leader(&b) { (&b, "b") } else { (&c, "c") };
    // The holder keeps renewing the lock while its script hangs.
    tokio::time::sleep(SECOND * 60).await;
    assert!(is_leader(holder) && cluster.world.writable().is_empty());

    cluster.store_key("leader", Some(b"somebody")).await;
    holder.handle.wake();
    cluster.until(SECOND * 11, "the holder notices the loss", || !is_leader(holder)).await;
    tokio::time::sleep(SECOND * 60).await;
    assert!(cluster.world.writable().is_empty() && !cluster.world.server(name).primary);
}

/// Must hold: case 31
#[tokio::test(start_paused = true)]
async fn slow_promotion_keeps_lock_and_is_requested_once() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    for name in ["b", "c"] {
        cluster.world.change(name, |server| server.promotion_takes = SECOND * 50);
    }
    crash_node(&cluster, &a, "a");
    cluster.until(SECOND * 40, "a standby has the lock", || is_leader(&b) || is_leader(&c)).await;
    let (holder, name) = if is_leader(&b) { (&b, "b") } else { (&c, "c") };
    while cluster.world.writable().is_empty() {
        assert!(is_leader(holder));
        let view = a.handle.dcs().load(Deadline::after(SECOND * 5)).await.expect("loaded");
        assert_eq!(view.leader_name().map(ToString::to_string).as_deref(), Some(name));
        tokio::time::sleep(SECOND).await;
    }
    tokio::time::sleep(SECOND * 60).await;
    assert_eq!((cluster.world.writable(), cluster.world.server(name).timeline), (vec![name.to_owned()], 2), "promoted once");
}

/// Must hold: SAF6
#[tokio::test(start_paused = true)]
async fn member_with_more_wal_after_slow_pre_promote_takes_over() {
    for (lsn_of_c, winner) in [(1200, "c"), (1100, "b")] {
        let cluster = Cluster::new();
        let [a, b, _c] = cluster.three_nodes().await;
        cluster.world.change("b", |server| (server.pre_promote, server.lsn) = (PrePromote::Takes(SECOND * 15), 1100));
        crash_node(&cluster, &a, "a");
        cluster.until(SECOND * 40, "b has the lock", || is_leader(&b)).await;
        cluster.world.change("c", |server| server.lsn = lsn_of_c);
        cluster.until(SECOND * 20, "a node is promoted", || !cluster.world.writable().is_empty()).await;
        assert_eq!(cluster.world.writable(), [winner]);
    }
}

/// A renewal recreates a free lock, so a node that was suspended between a load and a renewal finds its own name in it.
#[tokio::test(start_paused = true)]
async fn election_win_is_void_after_lease_expires() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    cluster.world.change("b", |server| (server.pre_promote, server.lsn) = (PrePromote::Takes(SECOND * 45), 1100));
    crash_node(&cluster, &a, "a");
    cluster.until(SECOND * 40, "b has the lock", || is_leader(&b)).await;
    b.plan.set_connection(Connection::Silent);
    cluster.world.change("c", |server| server.lsn = 1100);
    cluster.until(SECOND * 45, "c is promoted", || cluster.world.writable() == ["c"]).await;
    cluster.until(SECOND * 90, "the script has ended", || b.handle.snapshot().task.is_none()).await;

    cluster.world.change("b", |server| server.pre_promote = PrePromote::Works);
    c.plan.set_connection(Connection::Silent);
    cluster.store_key("leader", Some(b"b")).await;
    b.plan.set_connection(Connection::Up);
    let has_released = || b.handle.snapshot().journal.entries().any(|entry| entry.record.what.contains("did not win"));
    cluster.until(SECOND * 30, "b has decided", || has_released() || cluster.world.server("b").primary).await;
    assert!(!cluster.world.server("b").primary, "b was promoted on the timeline that c has left");
}

/// Must hold: SAF3
#[tokio::test(start_paused = true)]
async fn running_promotion_does_not_continue_with_recreated_lock() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    cluster.world.change("b", |server| (server.pre_promote, server.lsn) = (PrePromote::Takes(SECOND * 60), 1100));
    crash_node(&cluster, &a, "a");
    cluster.until(SECOND * 40, "b runs its script", || is_leader(&b) && b.handle.snapshot().task.is_some()).await;
    cluster.world.change("b", |server| server.data_dir_hangs = true);
    cluster.world.change("c", |server| server.lsn = 1100);
    cluster.until(SECOND * 55, "c is promoted", || cluster.world.writable() == ["c"]).await;

    c.plan.set_connection(Connection::Silent);
    cluster.store_key("leader", Some(b"b")).await;
    cluster.world.change("b", |server| server.data_dir_hangs = false);
    let has_released = || b.handle.snapshot().journal.entries().any(|entry| entry.record.what.starts_with("releasing"));
    cluster.until(SECOND * 60, "b has decided", || has_released() || cluster.world.server("b").primary).await;
    assert!(!cluster.world.server("b").primary, "b was promoted on the timeline that c has left");
}

#[tokio::test(start_paused = true)]
async fn query_blocking_replay_ends_only_after_pre_promote() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("c", |server| server.blocks_replay = true);
    cluster
        .world
        .change("b", |server| (server.blocks_replay, server.lsn, server.pre_promote) = (true, 1100, PrePromote::Takes(SECOND * 5)));
    crash_node(&cluster, &a, "a");
    cluster.until(SECOND * 40, "b has the lock", || is_leader(&b)).await;
    tokio::time::sleep(SECOND * 4).await;
    assert!(cluster.world.server("b").blocks_replay, "pre_promote can still cancel the promotion");
    cluster.until(SECOND * 2, "b is the primary", || cluster.world.writable() == ["b"]).await;
    tokio::time::sleep(SECOND * 60).await;
    assert!(cluster.world.server("c").blocks_replay);
}
