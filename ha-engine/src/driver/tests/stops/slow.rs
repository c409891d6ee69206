//! A planned stop does its slow work while the primary still accepts writes, and an exiting agent blocks writes only briefly.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{FailoverRequest, Lsn};
use serde_json::json;

use super::{lock_owner, request_switchover};
use crate::driver::handle::Command;
use crate::driver::tests::switchover::refusal;
use crate::driver::tests::synchronous::{configure, synchronous_cluster};
use crate::driver::tests::{Cluster, is_leader};
use crate::ports::{Backlog, WalSender};

const SECOND: Duration = Duration::from_secs(1);

/// Asserts every second that only `a` accepts writes.
async fn assert_a_writable_for(cluster: &Cluster, seconds: u32) {
    for second in 0..seconds {
        tokio::time::sleep(SECOND).await;
        assert_eq!(cluster.world.writable(), ["a"], "after {second} s");
    }
}

/// Gives `a` one logical consumer on the slot `orders`, which has confirmed `confirmed` of 1000 bytes.
fn set_consumer(cluster: &Cluster, confirmed: u64) {
    let sender = WalSender { slot: Some("orders".to_owned()), is_logical: true, confirmed: Lsn(confirmed), ..WalSender::default() };
    cluster.world.change("a", |server| server.backlog = Some(Backlog { flushed: Lsn(1000), senders: vec![sender], ..Backlog::default() }));
}

#[tokio::test(start_paused = true)]
async fn switchover_reports_checkpoint_while_primary_is_writable() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.flush_takes = SECOND * 200);
    request_switchover(&a, Some("b")).await;
    assert_a_writable_for(&cluster, 199).await;
    assert!(a.handle.stop_preparation().is_some_and(|what| what.contains("checkpoint")));
    cluster.until(SECOND * 4, "b leads", || is_leader(&b)).await;
    assert_eq!(a.handle.stop_preparation(), None);
}

#[tokio::test(start_paused = true)]
async fn failed_sync_standby_is_replaced_during_stop_preparation() {
    let (cluster, [a, _b, c]) = synchronous_cluster(json!(true)).await;
    cluster.world.change("a", |server| server.flush_takes = SECOND * 200);
    request_switchover(&a, None).await;
    assert_a_writable_for(&cluster, 5).await;
    cluster.world.change("b", |server| (server.running, server.start_fails) = (false, true));
    cluster.until(SECOND * 30, "commits wait for c", || cluster.world.server("a").synchronous_names == "c").await;
    cluster.until(SECOND * 200, "c leads", || is_leader(&c)).await;
}

#[tokio::test(start_paused = true)]
async fn withdrawn_switchover_cancels_stop_preparation() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.flush_takes = SECOND * 200);
    request_switchover(&a, Some("b")).await;
    assert_a_writable_for(&cluster, 30).await;
    a.handle.dcs().set_failover(&FailoverRequest::default(), None, Deadline::after(SECOND)).await.expect("written");
    assert_a_writable_for(&cluster, 15).await;
    assert!(refusal(&a).is_some_and(|why| why.contains("withdrawn")));
    assert_a_writable_for(&cluster, 200).await;
}

#[tokio::test(start_paused = true)]
async fn switchover_waits_while_candidate_catches_up() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    let end = cluster.world.change("a", |server| {
        server.lsn += 100;
        server.lsn
    });
    request_switchover(&a, Some("b")).await;
    for lsn in end - 99..=end {
        assert_a_writable_for(&cluster, 1).await;
        cluster.world.change("b", |server| server.lsn = lsn);
    }
    cluster.until(SECOND * 4, "b leads", || is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn switchover_waits_while_logical_consumer_catches_up() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    set_consumer(&cluster, 0);
    request_switchover(&a, Some("b")).await;
    for step in 1..=10 {
        assert_a_writable_for(&cluster, 10).await;
        set_consumer(&cluster, step * 100);
    }
    cluster.until(SECOND * 4, "b leads", || is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn stalled_consumer_blocks_switchover_without_stop_timeout() {
    let (cluster, [a, b, _c]) = synchronous_cluster(json!(true)).await;
    set_consumer(&cluster, 0);
    request_switchover(&a, Some("b")).await;
    assert_a_writable_for(&cluster, 70).await;
    assert!(refusal(&a).is_some_and(|why| why.contains("the consumer of slot orders")));

    configure(&a, json!({"synchronous_mode": true, "primary_stop_timeout": 30})).await;
    assert_a_writable_for(&cluster, 15).await;
    request_switchover(&a, Some("b")).await;
    cluster.until(SECOND * 6, "b leads", || is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_preparation_takes_at_most_ttl() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    let ttl = a.handle.snapshot().settings.global.ttl;
    for (flush_takes, expected) in [(SECOND * 7, SECOND * 7), (SECOND * 600, ttl)] {
        cluster.world.change("a", |server| server.flush_takes = flush_takes);
        let began = tokio::time::Instant::now();
        drop(a.handle.prepare_shutdown().await);
        assert_eq!(began.elapsed(), expected);
        assert!(is_leader(&a) && a.handle.stop_preparation().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_releases_lock_early_only_to_caught_up_standby() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    let ttl = a.handle.snapshot().settings.global.ttl;
    cluster.world.change("a", |server| {
        server.stop_takes = SECOND * 600;
        server.flushes_commits = true;
        server.late_lsn = Some(2000);
    });
    a.handle.send(Command::Shutdown).await.expect("the engine runs");
    // The fake reports no progress, so a longer wait would count as a stall.
    tokio::time::sleep(ttl - SECOND * 3).await;
    assert_eq!(lock_owner(&b).await.as_deref(), Some("a"), "no standby has the last commits");
    cluster.world.change("b", |server| server.lsn = 2000);
    cluster.until(SECOND * 2, "b leads", || is_leader(&b)).await;
    assert!(cluster.world.server("a").running, "the shutdown of a is still in progress");
}
