//! A planned stop does its slow work while the primary serves, and an exiting agent holds the writes only briefly.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{FailoverRequest, Lsn};
use serde_json::json;

use super::{ask_for_switchover, owner};
use crate::driver::handle::Command;
use crate::driver::tests::switchover::refusal;
use crate::driver::tests::synchronous::{cluster_in, configure};
use crate::driver::tests::{Cluster, is_leader};
use crate::ports::{Backlog, WalSender};

const SECOND: Duration = Duration::from_secs(1);

/// Checks every second that only `a` takes writes.
async fn a_serves_for(cluster: &Cluster, seconds: u32) {
    for second in 0..seconds {
        tokio::time::sleep(SECOND).await;
        assert_eq!(cluster.world.writable(), ["a"], "after {second} s");
    }
}

/// One logical consumer of the slot `orders`, which has confirmed this much of 1000 bytes.
fn set_consumer(cluster: &Cluster, confirmed: u64) {
    let sender = WalSender { slot: Some("orders".to_owned()), is_logical: true, confirmed: Lsn(confirmed), ..WalSender::default() };
    cluster.world.change("a", |server| server.backlog = Some(Backlog { flushed: Lsn(1000), senders: vec![sender], ..Backlog::default() }));
}

#[tokio::test(start_paused = true)]
async fn a_switchover_shows_its_checkpoint_while_the_primary_serves() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    cluster.world.change("a", |server| server.flush_takes = SECOND * 200);
    ask_for_switchover(&a, Some("b")).await;
    a_serves_for(&cluster, 199).await;
    assert!(a.handle.stop_preparation().is_some_and(|what| what.contains("checkpoint")));
    cluster.until(SECOND * 4, "b leads", || is_leader(&b)).await;
    assert_eq!(a.handle.stop_preparation(), None);
}

#[tokio::test(start_paused = true)]
async fn a_failed_synchronous_standby_is_replaced_during_the_preparation() {
    let (cluster, [a, _b, c]) = cluster_in(json!(true)).await;
    cluster.world.change("a", |server| server.flush_takes = SECOND * 200);
    ask_for_switchover(&a, None).await;
    a_serves_for(&cluster, 5).await;
    cluster.world.change("b", |server| (server.running, server.broken) = (false, true));
    cluster.until(SECOND * 30, "commits wait for c", || cluster.world.server("a").names == "c").await;
    cluster.until(SECOND * 200, "c leads", || is_leader(&c)).await;
}

#[tokio::test(start_paused = true)]
async fn a_withdrawn_switchover_ends_its_preparation() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.of_three().await;
    cluster.world.change("a", |server| server.flush_takes = SECOND * 200);
    ask_for_switchover(&a, Some("b")).await;
    a_serves_for(&cluster, 30).await;
    a.handle.dcs().set_failover(&FailoverRequest::default(), None, Deadline::after(SECOND)).await.expect("written");
    a_serves_for(&cluster, 15).await;
    assert!(refusal(&a).is_some_and(|why| why.contains("withdrawn")));
    a_serves_for(&cluster, 200).await;
}

#[tokio::test(start_paused = true)]
async fn a_switchover_waits_for_a_candidate_that_catches_up() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    let end = cluster.world.change("a", |server| {
        server.lsn += 100;
        server.lsn
    });
    ask_for_switchover(&a, Some("b")).await;
    for lsn in end - 99..=end {
        a_serves_for(&cluster, 1).await;
        cluster.world.change("b", |server| server.lsn = lsn);
    }
    cluster.until(SECOND * 4, "b leads", || is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn a_switchover_waits_for_a_consumer_that_catches_up() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    set_consumer(&cluster, 0);
    ask_for_switchover(&a, Some("b")).await;
    for step in 1..=10 {
        a_serves_for(&cluster, 10).await;
        set_consumer(&cluster, step * 100);
    }
    cluster.until(SECOND * 4, "b leads", || is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn a_stalled_consumer_refuses_a_switchover_unless_a_stop_timeout_is_set() {
    let (cluster, [a, b, _c]) = cluster_in(json!(true)).await;
    set_consumer(&cluster, 0);
    ask_for_switchover(&a, Some("b")).await;
    a_serves_for(&cluster, 70).await;
    assert!(refusal(&a).is_some_and(|why| why.contains("the consumer of slot orders")));

    configure(&a, json!({"synchronous_mode": true, "primary_stop_timeout": 30})).await;
    a_serves_for(&cluster, 15).await;
    ask_for_switchover(&a, Some("b")).await;
    cluster.until(SECOND * 6, "b leads", || is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn an_exiting_agent_prepares_for_at_most_ttl() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.of_three().await;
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
async fn an_exiting_agent_releases_early_only_to_a_complete_successor() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    let ttl = a.handle.snapshot().settings.global.ttl;
    cluster.world.change("a", |server| {
        server.stop_takes = SECOND * 600;
        server.flushes_commits = true;
        server.late_lsn = Some(2000);
    });
    a.handle.send(Command::Shutdown).await.expect("it runs");
    // The fake's probes show no work, so a longer wait would count as a stall.
    tokio::time::sleep(ttl - SECOND * 3).await;
    assert_eq!(owner(&b).await.as_deref(), Some("a"), "no standby has the last commits");
    cluster.world.change("b", |server| server.lsn = 2000);
    cluster.until(SECOND * 2, "b leads", || is_leader(&b)).await;
    assert!(cluster.world.server("a").running, "the shutdown of a is not over");
}
