//! Promotions that fail, hang or take long.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::fault::Connection;

use super::world::PrePromote;
use super::{Cluster, Node, is_leader};
use crate::decide::journal::Rule;

const SECOND: Duration = Duration::from_secs(1);

fn dies(cluster: &Cluster, node: &Node, name: &str) {
    node.task.abort();
    cluster.world.change(name, |server| server.running = false);
}

/// Must hold: P8-1
#[tokio::test(start_paused = true)]
async fn hard_case_29_after_a_failed_pre_promote_script_another_node_leads() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.of_three().await;
    cluster.world.change("b", |server| server.pre_promote = PrePromote::Fails);
    // Only `b` may win, until `c` has what it has.
    cluster.world.change("b", |server| server.lsn = 1100);
    dies(&cluster, &a, "a");
    let has_tried = || b.handle.snapshot().journal.entries().any(|entry| entry.record.rule == Rule::PrePromoteFailed);
    cluster.until(SECOND * 40, "b has tried", has_tried).await;
    cluster.world.change("c", |server| server.lsn = 1100);
    cluster.until(SECOND * 11, "c leads", || cluster.world.writable() == ["c"] && is_leader(&c)).await;

    // A verdict of then does not count now.
    cluster.world.change("b", |server| server.pre_promote = PrePromote::Works);
    tokio::time::sleep(SECOND * 31).await;
    dies(&cluster, &c, "c");
    cluster.until(SECOND * 60, "b leads", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_crashes_in_every_promotion_releases_the_lock() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.of_three().await;
    // Only `b` may win, until `c` has what it has.
    cluster.world.change("b", |server| (server.promotion_crashes, server.lsn) = (true, 1100));
    dies(&cluster, &a, "a");
    let has_released = || b.handle.snapshot().journal.entries().any(|entry| entry.record.rule == Rule::ReleaseStartFailed);
    cluster.until(SECOND * 70, "b has released the lock", has_released).await;
    cluster.world.change("c", |server| server.lsn = 1100);
    cluster.until(SECOND * 11, "c leads", || cluster.world.writable() == ["c"] && is_leader(&c)).await;

    cluster.world.change("b", |server| server.promotion_crashes = false);
    tokio::time::sleep(SECOND * 31).await;
    dies(&cluster, &c, "c");
    cluster.until(SECOND * 60, "b leads", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn hard_case_30_a_pre_promote_script_that_hangs_is_ended_when_the_lock_is_lost() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.of_three().await;
    for name in ["b", "c"] {
        cluster.world.change(name, |server| server.pre_promote = PrePromote::Hangs);
    }
    dies(&cluster, &a, "a");
    cluster.until(SECOND * 40, "somebody has the lock", || is_leader(&b) || is_leader(&c)).await;
    let (holder, name) = if is_leader(&b) { (&b, "b") } else { (&c, "c") };
    // Its script hangs, and the lock is renewed meanwhile.
    tokio::time::sleep(SECOND * 60).await;
    assert!(is_leader(holder) && cluster.world.writable().is_empty());

    cluster.store_key("leader", Some(b"somebody")).await;
    holder.handle.wake();
    cluster.until(SECOND * 11, "it knows", || !is_leader(holder)).await;
    tokio::time::sleep(SECOND * 60).await;
    assert!(cluster.world.writable().is_empty() && !cluster.world.server(name).primary);
}

#[tokio::test(start_paused = true)]
async fn hard_case_31_a_promotion_that_takes_long_keeps_the_lock_and_is_asked_for_once() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.of_three().await;
    for name in ["b", "c"] {
        cluster.world.change(name, |server| server.promotion_takes = SECOND * 50);
    }
    dies(&cluster, &a, "a");
    cluster.until(SECOND * 40, "somebody has the lock", || is_leader(&b) || is_leader(&c)).await;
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
async fn a_member_that_has_more_wal_after_a_slow_pre_promote_script_takes_over() {
    for (lsn_of_c, winner) in [(1200, "c"), (1100, "b")] {
        let cluster = Cluster::new();
        let [a, b, _c] = cluster.of_three().await;
        cluster.world.change("b", |server| (server.pre_promote, server.lsn) = (PrePromote::Takes(SECOND * 15), 1100));
        dies(&cluster, &a, "a");
        cluster.until(SECOND * 40, "b has the lock", || is_leader(&b)).await;
        cluster.world.change("c", |server| server.lsn = lsn_of_c);
        cluster.until(SECOND * 20, "a node is promoted", || !cluster.world.writable().is_empty()).await;
        assert_eq!(cluster.world.writable(), [winner]);
    }
}

/// A renewal recreates a free lock, so a node that was suspended between a load and a renewal finds its own name in it.
#[tokio::test(start_paused = true)]
async fn an_election_does_not_count_after_its_lease_has_lapsed() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.of_three().await;
    cluster.world.change("b", |server| (server.pre_promote, server.lsn) = (PrePromote::Takes(SECOND * 45), 1100));
    dies(&cluster, &a, "a");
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
async fn a_running_promotion_does_not_continue_with_a_recreated_lock() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.of_three().await;
    cluster.world.change("b", |server| (server.pre_promote, server.lsn) = (PrePromote::Takes(SECOND * 60), 1100));
    dies(&cluster, &a, "a");
    cluster.until(SECOND * 40, "b runs its script", || is_leader(&b) && b.handle.snapshot().task.is_some()).await;
    cluster.world.change("b", |server| server.hangs = true);
    cluster.world.change("c", |server| server.lsn = 1100);
    cluster.until(SECOND * 55, "c is promoted", || cluster.world.writable() == ["c"]).await;

    c.plan.set_connection(Connection::Silent);
    cluster.store_key("leader", Some(b"b")).await;
    cluster.world.change("b", |server| server.hangs = false);
    let has_released = || b.handle.snapshot().journal.entries().any(|entry| entry.record.what.starts_with("releasing"));
    cluster.until(SECOND * 60, "b has decided", || has_released() || cluster.world.server("b").primary).await;
    assert!(!cluster.world.server("b").primary, "b was promoted on the timeline that c has left");
}

#[tokio::test(start_paused = true)]
async fn only_an_accepted_promotion_ends_a_query_that_holds_up_replay() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    cluster.world.change("c", |server| server.blocks_replay = true);
    cluster
        .world
        .change("b", |server| (server.blocks_replay, server.lsn, server.pre_promote) = (true, 1100, PrePromote::Takes(SECOND * 5)));
    dies(&cluster, &a, "a");
    cluster.until(SECOND * 40, "b has the lock", || is_leader(&b)).await;
    tokio::time::sleep(SECOND * 4).await;
    assert!(cluster.world.server("b").blocks_replay, "pre_promote can still call the promotion off");
    cluster.until(SECOND * 2, "b is the primary", || cluster.world.writable() == ["b"]).await;
    tokio::time::sleep(SECOND * 60).await;
    assert!(cluster.world.server("c").blocks_replay);
}
