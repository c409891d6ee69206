//! How a node rejoins and what it discards, and how an agent shuts down.

mod volumes;
mod without_operator;

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Lsn, Timeline};
use serde_json::json;

use super::{Cluster, Node, is_leader, settings, settings_with};
use crate::decide::journal::Rule;
use crate::driver::handle::{Command, RestartAnswer};
use crate::journal::Entry;
use crate::types::restart::RestartRequest;
use crate::types::server::DivergenceFacts;

async fn keep_wal(node: &Node) {
    let config = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "quorate": {"keep_divergent_wal": "/kept"}});
    let config = config.as_object().cloned().expect("an object");
    node.handle.dcs().set_config(&config, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    tokio::time::sleep(Duration::from_secs(21)).await;
}

fn diverged() -> DivergenceFacts {
    let line = HistoryLine { timeline: 1, lsn: Lsn(900), reason: String::new(), timestamp: None, new_leader: None };
    DivergenceFacts {
        local_timeline: Timeline(1),
        local_lsn: Lsn(1000),
        local_in_recovery: true,
        checkpoint_end: None,
        leader_timeline: Timeline(2),
        leader_history: Some(vec![line]),
        namesake: None,
    }
}

fn entries(node: &Node, rule: Rule) -> Vec<Entry> {
    node.handle.snapshot().journal.entries().filter(|entry| entry.record.rule == rule).cloned().collect()
}

fn fact<'e>(entry: &'e Entry, name: &str) -> Option<&'e str> {
    entry.record.facts.iter().find(|fact| fact.name == name).map(|fact| fact.value.as_str())
}

#[tokio::test(start_paused = true)]
async fn reinitialize_keeps_data_if_wal_cannot_be_saved() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    keep_wal(&a).await;
    let before = cluster.world.change("b", |server| {
        server.disk_full = true;
        server.rebuilt
    });
    assert_eq!(b.handle.reinitialize(false, false).await.expect("the engine runs"), None);
    cluster.until(Duration::from_secs(5), "the journal reports the failure", || !entries(&b, Rule::WalNotKept).is_empty()).await;
    let server = cluster.world.server("b");
    assert!(server.has_data && server.kept_wal.is_empty() && server.rebuilt == before, "{server:?}");

    cluster.until(Duration::from_secs(60), "b runs again", || cluster.world.server("b").running).await;
    cluster.world.change("b", |server| server.disk_full = false);
    assert_eq!(b.handle.reinitialize(true, false).await.expect("the engine runs"), None);
    cluster
        .until(Duration::from_secs(60), "b was reinitialized", || {
            let b = cluster.world.server("b");
            b.running && b.rebuilt > before
        })
        .await;
    assert_eq!(cluster.world.server("b").kept_wal, [None], "no divergence point was known, so all WAL was kept");
    assert_eq!(entries(&b, Rule::WalGivenUp).len(), 1);
}

/// The rewind first reports the WAL that it discards. After it fails, the data directory is not started until it is reinitialized.
///
/// Must hold: case 54
#[tokio::test(start_paused = true)]
async fn failed_rewind_reports_discarded_wal_and_blocks_start() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    keep_wal(&a).await;
    let starts = cluster.world.change("b", |server| {
        server.divergence = Some(diverged());
        server.running = false;
        server.starts
    });
    cluster.until(Duration::from_secs(60), "the rewind has failed", || !entries(&b, Rule::RewindFailed).is_empty()).await;
    assert_eq!(cluster.world.server("b").kept_wal, [Some((Timeline(1), Lsn(900)))]);
    let discarded = entries(&b, Rule::WalGivenUp);
    let [discarded] = discarded.as_slice() else { panic!("expected one entry: {discarded:?}") };
    let reported = ["from", "up_to", "bytes", "kept"].map(|name| fact(discarded, name));
    assert_eq!(reported, [Some("0/384"), Some("0/3E8"), Some("100"), Some("/kept/copy")]);
    let response = b.handle.restart(RestartRequest::default()).await.expect("the engine runs");
    assert!(matches!(response, RestartAnswer::StaysOut(reason) if reason.contains("until it is reinitialized")), "{response:?}");
    tokio::time::sleep(Duration::from_secs(120)).await;
    let server = cluster.world.server("b");
    assert!(!server.running && server.starts == starts && server.has_data, "{server:?}");
    assert_eq!(entries(&b, Rule::RewindFailed).len(), 1, "repeats are merged into one entry");

    assert_eq!(b.handle.reinitialize(false, false).await.expect("the engine runs"), None);
    cluster.until(Duration::from_secs(60), "b follows again", || cluster.world.server("b").following.as_deref() == Some("a")).await;
    cluster.until(Duration::from_secs(60), "b runs again", || cluster.world.server("b").running).await;
}

/// An interrupted rewind leaves unusable data. If the rewind takes too long, the agent exits and leaves it running.
///
/// Must hold: case 54
#[tokio::test(start_paused = true)]
async fn shutdown_waits_limited_time_for_running_rewind() {
    const SECOND: Duration = Duration::from_secs(1);
    for (takes, ends_after, rewound) in [(30, 25..40, true), (600, 55..70, false)] {
        let cluster = Cluster::new();
        let [_a, b, _c] = cluster.three_nodes().await;
        let before = cluster.world.change("b", |server| {
            (server.divergence, server.rewind_takes, server.running) = (Some(diverged()), SECOND * takes, false);
            server.rebuilt
        });
        let is_rewinding = || b.handle.snapshot().task.as_deref() == Some("running pg_rewind from a");
        cluster.until(SECOND * 60, "b is being rewound", is_rewinding).await;
        let begin = cluster.clock.now();
        b.handle.send(Command::Shutdown).await.expect("the engine runs");
        b.task.await.expect("the engine exits");
        let took = (cluster.clock.now() - begin).as_secs();
        assert!(ends_after.contains(&took), "{took} s for a rewind of {takes} s");
        assert_eq!(cluster.world.server("b").rebuilt > before, rewound);
    }
}

/// Must hold: case 99
#[tokio::test(start_paused = true)]
async fn forced_reinitialize_cancels_running_clone() {
    let cluster = Cluster::new();
    let [_a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("b", |server| server.copy_takes = Duration::from_secs(600));
    assert_eq!(b.handle.reinitialize(false, false).await.expect("the engine runs"), None);
    cluster.until(Duration::from_secs(5), "b is being copied", || !cluster.world.server("b").running).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let refused = b.handle.reinitialize(false, false).await.expect("the engine runs").map(|refusal| refusal.to_string());
    assert_eq!(refused.as_deref(), Some("reinitialize already in progress"));
    cluster.world.change("b", |server| server.copy_takes = Duration::ZERO);
    assert_eq!(b.handle.reinitialize(true, false).await.expect("the engine runs"), None);
    cluster.until(Duration::from_secs(5), "b runs again", || cluster.world.server("b").running).await;
}

/// Must hold: X13
#[tokio::test(start_paused = true)]
async fn slow_stop_keeps_lock_until_second_shutdown_request() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.stop_takes = Duration::from_secs(600));
    a.handle.send(Command::Shutdown).await.expect("the engine runs");
    for _ in 0..120 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!is_leader(&b) && !is_leader(&c), "the lock was lost during the stop");
    }
    a.handle.send(Command::Shutdown).await.expect("the engine runs");
    let took = cluster.until(Duration::from_secs(60), "another node leads", || is_leader(&b) || is_leader(&c)).await;
    assert!(took > Duration::from_secs(5), "the lock is left to expire, not released: {took:?}");
}

/// A second agent with the same name refuses to start if the first one responds.
///
/// Must hold: C2-3, H7, case 16
#[tokio::test(start_paused = true)]
async fn agent_with_duplicate_name_refuses_to_start() {
    let cluster = Cluster::new();
    let [_a, _b, _c] = cluster.three_nodes().await;
    cluster.world.change("b", |server| server.has_duplicate_agent = true);
    let mut second = cluster.agent(settings("b"), "b").engine;
    assert_eq!(second.start().await, Err("Can't start; there is already a node named 'b' running".to_owned()));
    cluster.world.change("b", |server| server.has_duplicate_agent = false);
    let mut again = cluster.agent(settings("b"), "b").engine;
    assert_eq!(again.start().await, Ok(()), "a member key without a responding agent is no duplicate");
}

/// Must hold: X19
#[tokio::test(start_paused = true)]
async fn leader_exits_without_releasing_lock_if_stop_fails() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.unstoppable = true);
    a.handle.send(Command::Shutdown).await.expect("the engine runs");
    a.task.await.expect("the engine exits");
    tokio::time::sleep(Duration::from_secs(10)).await;
    let view = b.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded");
    assert_eq!(view.leader_name().map(ToString::to_string).as_deref(), Some("a"));
    assert!(!is_leader(&b) && !is_leader(&c));
}

/// The running server's timeline was read before its replay crossed the switch point, and its position afterwards.
///
/// Must hold: X32
#[tokio::test(start_paused = true)]
async fn divergence_not_confirmed_after_stop_discards_nothing() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    let rebuilt = cluster.world.change("b", |server| {
        server.divergence = Some(diverged());
        server.divergence_when_stopped = Some(DivergenceFacts { local_timeline: Timeline(2), ..diverged() });
        server.following = None;
        server.rebuilt
    });
    let cancelled = || entries(&b, Rule::TaskEnded).iter().any(|entry| entry.record.what.contains("the divergence was not confirmed"));
    cluster.until(Duration::from_secs(60), "the rewind is cancelled", cancelled).await;
    cluster.world.change("b", |server| server.divergence = server.divergence_when_stopped.take());
    let follows = || cluster.world.server("b").running && cluster.world.server("b").following.as_deref() == Some("a");
    cluster.until(Duration::from_secs(60), "b follows again", follows).await;
    assert!(cluster.world.server("b").rebuilt == rebuilt && is_leader(&a));
}

/// Must hold: X32
#[tokio::test(start_paused = true)]
async fn refused_rewind_removes_data_only_on_confirmed_divergence() {
    const MINUTE: Duration = Duration::from_secs(60);
    let end_unknown = DivergenceFacts { local_in_recovery: false, local_lsn: Lsn(800), ..diverged() };
    let cases = [("confirmed", Some(diverged()), true), ("the leader is down", None, false), ("end unknown", Some(end_unknown), false)];
    for (what, afterwards, removes) in cases {
        let cluster = Cluster::new();
        let a = cluster.node("a").await;
        cluster.until(MINUTE, "a leads", || is_leader(&a)).await;
        let b = cluster.node_with(settings_with("b", |postgresql| postgresql.remove_data_directory_on_rewind_failure = true), "b").await;
        cluster.until(MINUTE, "b runs", || cluster.world.server("b").running && b.handle.snapshot().task.is_none()).await;
        cluster.world.change("b", |server| {
            (server.divergence, server.running) = (Some(diverged()), false);
            (server.rewind_is_refused, server.rewind_takes) = (true, MINUTE);
        });
        cluster.until(MINUTE, "pg_rewind runs", || !entries(&b, Rule::WalGivenUp).is_empty()).await;

        cluster.world.change("b", |server| server.divergence = afterwards);

        let has_ended = || entries(&b, Rule::TaskEnded).iter().any(|entry| entry.record.what.starts_with("running pg_rewind"));
        cluster.until(MINUTE * 2, "pg_rewind has failed", has_ended).await;
        assert_eq!(!entries(&b, Rule::RewindRemoved).is_empty(), removes, "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn journal_reports_cause_of_failed_clone() {
    let cluster = Cluster::new();
    let [_a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("b", |server| {
        (server.running, server.has_data, server.copy_fails) = (false, false, Some("password authentication failed"));
    });
    let explained =
        || entries(&b, Rule::TaskEnded).iter().any(|entry| entry.record.what.ends_with("failed: password authentication failed"));
    cluster.until(Duration::from_secs(60), "the cause is in the journal", explained).await;
}

const HOUR: Duration = Duration::from_secs(3600);

/// Returns the number of failed clones as counted by the fake, because the journal merges repeated entries.
fn failed_clones(cluster: &Cluster) -> u32 {
    cluster.world.server("b").failed_copies
}

/// Starts a cluster in which `b` has lost its data, and has just failed to clone again after an hour of attempts.
async fn with_failing_clone() -> (Cluster, [Node; 3]) {
    let cluster = Cluster::new();
    let nodes = cluster.three_nodes().await;
    cluster.world.change("b", |server| (server.running, server.has_data, server.copy_fails) = (false, false, Some("no space left")));
    tokio::time::sleep(HOUR).await;
    let before = failed_clones(&cluster);
    cluster.until(Duration::from_secs(311), "b keeps retrying", || failed_clones(&cluster) > before).await;
    (cluster, nodes)
}

#[tokio::test(start_paused = true)]
async fn failed_clones_back_off() {
    let (cluster, _nodes) = with_failing_clone().await;
    assert!(failed_clones(&cluster) < 20, "{} attempts", failed_clones(&cluster));
}

#[tokio::test(start_paused = true)]
async fn reinit_new_settings_or_new_leader_reset_clone_backoff() {
    for change in ["reinit", "settings", "leader"] {
        let (cluster, [a, b, _c]) = with_failing_clone().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.world.change("b", |server| server.copy_fails = None);
        match change {
            "reinit" => assert_eq!(b.handle.reinitialize(false, false).await.expect("the engine runs"), None),
            "settings" => keep_wal(&a).await,
            _ => {
                a.task.abort();
                cluster.world.change("a", |server| server.running = false);
            }
        }
        cluster.until(Duration::from_secs(60), change, || cluster.world.server("b").running).await;
    }
}

/// Each attempt copies the divergent WAL until the disk is full.
#[tokio::test(start_paused = true)]
async fn postponed_rewind_backs_off() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    keep_wal(&a).await;
    cluster.world.change("b", |server| (server.divergence, server.running, server.disk_full) = (Some(diverged()), false, true));
    let waits = || entries(&b, Rule::RewindWaits).iter().any(|entry| entry.record.what.ends_with("retrying with backoff"));
    cluster.until(Duration::from_secs(120), "b backs off", waits).await;
    cluster.world.change("b", |server| server.disk_full = false);
    cluster.until(Duration::from_secs(61), "b retries", || !cluster.world.server("b").kept_wal.is_empty()).await;
}
