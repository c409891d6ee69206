//! A switchover loses no data: either the candidate has all WAL, or the primary keeps its role.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::FailoverRequest;
use serde_json::json;

use super::stops::{cluster_with_watchdogs, lock_owner, request_switchover};
use super::synchronous::{configure, synchronous_cluster, view};
use super::world::PrePromote;
use super::{Cluster, Node, is_leader};
use crate::decide::journal::Rule;

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn refusal(leader: &Node) -> Option<String> {
    let snapshot = leader.handle.snapshot();
    snapshot.journal.entries().find(|entry| entry.record.rule == Rule::RequestImpossible).map(|entry| entry.record.what.clone())
}

/// Starts a switchover in which the primary commits up to 2000 after the candidates have passed the probe.
async fn switch_over_with_late_commits(cluster: &Cluster, leader: &Node, candidate: Option<&str>) {
    cluster.world.change("a", |server| (server.late_lsn, server.archiver_takes) = (Some(2000), SECOND * 600));
    request_switchover(leader, candidate).await;
    cluster.until(SECOND * 5, "a accepts no writes", || cluster.world.writable().is_empty()).await;
}

/// Must hold: X31
#[tokio::test(start_paused = true)]
async fn switchover_to_stalled_candidate_is_refused_without_downtime() {
    for candidate in [Some("b"), None] {
        let cluster = Cluster::new();
        let [a, _b, _c] = cluster.three_nodes().await;
        let starts = cluster.world.change("a", |server| {
            server.lsn = 2000;
            server.starts
        });
        request_switchover(&a, candidate).await;
        let refused = || {
            assert_eq!(cluster.world.writable(), ["a"]);
            refusal(&a).is_some()
        };
        cluster.until(SECOND * 15, "the switchover is refused", refused).await;
        assert!(refusal(&a).is_some_and(|why| why.contains("received new WAL")));
        tokio::time::sleep(SECOND).await;
        assert!(view(&a).await.failover.is_none() && is_leader(&a));
        assert_eq!(cluster.world.server("a").starts, starts);
    }
}

/// Must hold: X13, case 82
#[tokio::test(start_paused = true)]
async fn switchover_waits_until_candidate_has_all_wal() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    switch_over_with_late_commits(&cluster, &a, Some("b")).await;
    cluster.world.change("c", |server| server.lsn = 2000);
    // `b` has only the beginning of the last record.
    cluster.world.change("b", |server| server.lsn = 1990);
    for _ in 0..10 {
        tokio::time::sleep(SECOND).await;
        assert_eq!(lock_owner(&c).await.as_deref(), Some("a"), "b lacks the end of the WAL");
    }
    cluster.world.change("b", |server| server.lsn = 2000);
    let took = cluster.until(SECOND * 5, "b leads", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
    assert!(took < SECOND, "{took:?}");
}

/// Must hold: X31, case 83
#[tokio::test(start_paused = true)]
async fn primary_resumes_if_no_candidate_gets_shutdown_checkpoint() {
    for (candidate, pause) in [(None, false), (Some("b"), false), (Some("b"), true)] {
        let cluster = Cluster::new();
        let [a, b, c] = cluster.three_nodes().await;
        configure(&a, json!({"pause": pause})).await;
        tokio::time::sleep(SECOND * 11).await;
        switch_over_with_late_commits(&cluster, &a, candidate).await;
        let resumed = || {
            assert!(!is_leader(&b) && !is_leader(&c));
            cluster.world.writable() == ["a"]
        };
        cluster.until(SECOND * 15, "a accepts writes again", resumed).await;
        tokio::time::sleep(SECOND * 30).await;
        assert!(refusal(&a).is_some_and(|why| why.contains("received the shutdown checkpoint")));
        assert!(view(&a).await.failover.is_none() && is_leader(&a));
        assert_eq!((cluster.world.writable(), cluster.world.server("a").timeline), (vec!["a".to_owned()], 1));
    }
}

#[tokio::test(start_paused = true)]
async fn watchdog_is_rearmed_before_primary_resumes() {
    let (cluster, [a, _b]) = cluster_with_watchdogs().await;
    switch_over_with_late_commits(&cluster, &a, Some("b")).await;
    cluster.until(SECOND * 15, "a accepts writes again", || cluster.world.writable() == ["a"]).await;
    assert!(a.watchdog.calls().last().is_some_and(|call| call != "closed"), "{:?}", a.watchdog.calls());
}

/// Must hold: X31
#[tokio::test(start_paused = true)]
async fn primary_retakes_lock_if_candidate_dies_and_others_lag() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    switch_over_with_late_commits(&cluster, &a, Some("b")).await;
    // The agent of `b` dies, but `b` still responds to polls until the lock is released.
    b.task.abort();
    cluster.world.change("b", |server| server.lsn = 2000);
    cluster.until(SECOND * 5, "the lock is released", || !is_leader(&a)).await;
    cluster.world.change("b", |server| server.running = false);
    cluster.world.change("a", |server| (server.running, server.stopping) = (false, false));
    let resumed = || {
        assert!(!is_leader(&c), "c lacks the last commits");
        cluster.world.writable() == ["a"]
    };
    cluster.until(SECOND * 25, "a accepts writes again", resumed).await;
}

#[tokio::test(start_paused = true)]
async fn manual_failover_promotes_lagging_candidate() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.lsn = 2000);
    let request = FailoverRequest { candidate: Some("b".into()), ..FailoverRequest::default() };
    a.handle.dcs().set_failover(&request, None, Deadline::after(SECOND)).await.expect("written");
    a.handle.wake();
    cluster.until(SECOND * 5, "b leads", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
}

/// The old primary briefly delays its start in favour of the promotion, unless the new primary's commits may need it as a standby.
#[tokio::test(start_paused = true)]
async fn old_primary_delays_rejoin_unless_commits_need_it() {
    for (mode, strict, yields) in [(json!(true), false, true), (json!(true), true, false), (json!("quorum"), false, false)] {
        let (cluster, [a, b, _c]) = synchronous_cluster(mode.clone()).await;
        configure(&a, json!({"synchronous_mode": mode, "synchronous_mode_strict": strict})).await;
        cluster.world.change("b", |server| server.promotion_takes = SECOND * 8);
        request_switchover(&a, Some("b")).await;
        cluster.until(SECOND * 5, "b has the lock, and a has stopped", || is_leader(&b) && !cluster.world.server("a").running).await;
        let took = cluster.until(SECOND * 2, "a follows b", || cluster.world.server("a").following.as_deref() == Some("b")).await;
        assert_eq!(took >= SECOND * 2 / 5, yields, "{mode}, strict {strict}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn panicking_task_fails_without_blocking_engine() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("b", |server| server.pre_promote = PrePromote::Panics);
    request_switchover(&a, Some("b")).await;
    let has_failed = || b.handle.snapshot().journal.entries().any(|entry| entry.record.what == "promote: failed: the task panicked");
    cluster.until(SECOND * 5, "the promotion fails", has_failed).await;
    cluster.until(SECOND * 20, "another member leads", || cluster.world.writable().len() == 1 && !is_leader(&b)).await;
}
