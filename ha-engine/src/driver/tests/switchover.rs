//! A switchover loses nothing: the candidate has the whole WAL, or the primary stays.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::FailoverRequest;
use serde_json::json;

use super::stops::{ask_for_switchover, owner, watched};
use super::synchronous::{cluster_in, configure, view};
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
    ask_for_switchover(leader, candidate).await;
    cluster.until(SECOND * 5, "a takes no writes", || cluster.world.writable().is_empty()).await;
}

/// Must hold: X31
#[tokio::test(start_paused = true)]
async fn a_switchover_to_a_candidate_that_receives_no_wal_is_refused_without_downtime() {
    for candidate in [Some("b"), None] {
        let cluster = Cluster::new();
        let [a, _b, _c] = cluster.of_three().await;
        let starts = cluster.world.change("a", |server| {
            server.lsn = 2000;
            server.starts
        });
        ask_for_switchover(&a, candidate).await;
        let refused = || {
            assert_eq!(cluster.world.writable(), ["a"]);
            refusal(&a).is_some()
        };
        cluster.until(SECOND * 15, "it is refused", refused).await;
        assert!(refusal(&a).is_some_and(|why| why.contains("received new WAL")));
        tokio::time::sleep(SECOND).await;
        assert!(view(&a).await.failover.is_none() && is_leader(&a));
        assert_eq!(cluster.world.server("a").starts, starts);
    }
}

/// Must hold: X13
#[tokio::test(start_paused = true)]
async fn hard_case_82_a_switchover_waits_until_the_candidate_itself_has_everything() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.of_three().await;
    switch_over_with_late_commits(&cluster, &a, Some("b")).await;
    cluster.world.change("c", |server| server.lsn = 2000);
    // It has the beginning of the last record.
    cluster.world.change("b", |server| server.lsn = 1990);
    for _ in 0..10 {
        tokio::time::sleep(SECOND).await;
        assert_eq!(owner(&c).await.as_deref(), Some("a"), "b lacks the end of the log");
    }
    cluster.world.change("b", |server| server.lsn = 2000);
    let took = cluster.until(SECOND * 5, "b leads", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
    assert!(took < SECOND, "{took:?}");
}

/// Must hold: X31
#[tokio::test(start_paused = true)]
async fn hard_case_83_the_primary_resumes_if_no_candidate_receives_the_shutdown_checkpoint() {
    for (candidate, pause) in [(None, false), (Some("b"), false), (Some("b"), true)] {
        let cluster = Cluster::new();
        let [a, b, c] = cluster.of_three().await;
        configure(&a, json!({"pause": pause})).await;
        tokio::time::sleep(SECOND * 11).await;
        switch_over_with_late_commits(&cluster, &a, candidate).await;
        let resumed = || {
            assert!(!is_leader(&b) && !is_leader(&c));
            cluster.world.writable() == ["a"]
        };
        cluster.until(SECOND * 15, "a takes writes again", resumed).await;
        tokio::time::sleep(SECOND * 30).await;
        assert!(refusal(&a).is_some_and(|why| why.contains("received the shutdown checkpoint")));
        assert!(view(&a).await.failover.is_none() && is_leader(&a));
        assert_eq!((cluster.world.writable(), cluster.world.server("a").timeline), (vec!["a".to_owned()], 1));
    }
}

#[tokio::test(start_paused = true)]
async fn the_watchdog_is_armed_again_before_the_primary_resumes() {
    let (cluster, [a, _b]) = watched().await;
    switch_over_with_late_commits(&cluster, &a, Some("b")).await;
    cluster.until(SECOND * 15, "a takes writes again", || cluster.world.writable() == ["a"]).await;
    assert!(a.watchdog.deeds().last().is_some_and(|deed| deed != "closed"), "{:?}", a.watchdog.deeds());
}

/// Must hold: X31
#[tokio::test(start_paused = true)]
async fn the_primary_takes_the_lock_back_if_the_candidate_dies_and_the_others_lag() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.of_three().await;
    switch_over_with_late_commits(&cluster, &a, Some("b")).await;
    // Its server answers for long enough that the lock is released.
    b.task.abort();
    cluster.world.change("b", |server| server.lsn = 2000);
    cluster.until(SECOND * 5, "the lock is released", || !is_leader(&a)).await;
    cluster.world.change("b", |server| server.running = false);
    cluster.world.change("a", |server| (server.running, server.stopping) = (false, false));
    let resumed = || {
        assert!(!is_leader(&c), "c lacks the last commits");
        cluster.world.writable() == ["a"]
    };
    cluster.until(SECOND * 25, "a takes writes again", resumed).await;
}

#[tokio::test(start_paused = true)]
async fn a_manual_failover_may_lose_what_the_candidate_lacks() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    cluster.world.change("a", |server| server.lsn = 2000);
    let request = FailoverRequest { candidate: Some("b".into()), ..FailoverRequest::default() };
    a.handle.dcs().set_failover(&request, None, Deadline::after(SECOND)).await.expect("written");
    a.handle.wake();
    cluster.until(SECOND * 5, "b leads", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn the_old_primary_yields_briefly_to_the_promotion_unless_commits_may_need_it() {
    for (mode, strict, yields) in [(json!(true), false, true), (json!(true), true, false), (json!("quorum"), false, false)] {
        let (cluster, [a, b, _c]) = cluster_in(mode.clone()).await;
        configure(&a, json!({"synchronous_mode": mode, "synchronous_mode_strict": strict})).await;
        cluster.world.change("b", |server| server.promotion_takes = SECOND * 8);
        ask_for_switchover(&a, Some("b")).await;
        cluster.until(SECOND * 5, "b has the lock, and a has stopped", || is_leader(&b) && !cluster.world.server("a").running).await;
        let took = cluster.until(SECOND * 2, "a follows b", || cluster.world.server("a").following.as_deref() == Some("b")).await;
        assert_eq!(took >= SECOND * 2 / 5, yields, "{mode}, strict {strict}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_panics_fails_and_frees_the_engine() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    cluster.world.change("b", |server| server.pre_promote = PrePromote::Panics);
    ask_for_switchover(&a, Some("b")).await;
    let has_failed = || b.handle.snapshot().journal.entries().any(|entry| entry.record.what == "promote: failed: the task panicked");
    cluster.until(SECOND * 5, "the promotion fails", has_failed).await;
    cluster.until(SECOND * 20, "another member leads", || cluster.world.writable().len() == 1 && !is_leader(&b)).await;
}
