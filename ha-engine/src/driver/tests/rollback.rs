//! A store that is restored from a backup or wiped.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::fault::Connection;
use dcs_core::memory::Backup;
use dcs_core::model::{FailoverRequest, HistoryLine, Lsn, Timeline};
use serde_json::json;

use super::stops::{lock_owner, request_switchover};
use super::synchronous::{synchronous_cluster, until_sync_key};
use super::{Cluster, Node, is_leader};
use crate::decide::journal::Rule;
use crate::driver::handle::Command;
use crate::types::server::DivergenceFacts;

const SECOND: Duration = Duration::from_secs(1);

fn has_journal_entry(node: &Node, rule: Rule, text: &str) -> bool {
    node.handle.snapshot().journal.entries().any(|entry| entry.record.rule == rule && entry.record.what.contains(text))
}

/// Takes a backup while `a` leads and then shuts `a` down. `b` takes over on timeline 2 and commits up to 2000.
async fn back_up_and_replace_the_leader(cluster: &Cluster, [a, b, _]: &[Node; 3]) -> Backup {
    let backup = cluster.store.snapshot();
    cluster.world.change("b", |server| server.keeps_history = true);
    cluster.world.change("c", |server| server.lsn -= 1);
    a.handle.send(Command::Shutdown).await.expect("the engine runs");
    cluster.until(SECOND * 30, "b leads", || is_leader(b) && cluster.world.writable() == ["b"]).await;
    for name in ["b", "c"] {
        cluster.world.change(name, |server| (server.timeline, server.lsn) = (2, 2000));
    }
    tokio::time::sleep(SECOND * 35).await;
    backup
}

fn power_off(cluster: &Cluster, node: &Node) {
    node.task.abort();
    cluster.world.change(node.handle.me.as_str(), |server| server.running = false);
}

/// Asserts for `span` that `name` is the only primary, and that it is not restarted.
async fn stays_primary(cluster: &Cluster, name: &str, span: Duration) {
    let (starts, end) = (cluster.world.server(name).starts, cluster.clock.now() + span);
    while cluster.clock.now() < end {
        assert_eq!((cluster.world.writable(), cluster.world.server(name).starts), (vec![name.to_owned()], starts));
        tokio::time::sleep(SECOND / 50).await;
    }
}

/// Must hold: X30
#[tokio::test(start_paused = true)]
async fn primary_stays_up_when_restored_lock_names_predecessor() {
    for mode in [json!(true), json!("quorum")] {
        let (cluster, nodes) = synchronous_cluster(mode).await;
        let backup = back_up_and_replace_the_leader(&cluster, &nodes).await;
        cluster.store.restore(&backup);
        let _a = cluster.node("a").await;
        stays_primary(&cluster, "b", SECOND * 60).await;
        let [_, b, c] = &nodes;
        assert_eq!(lock_owner(c).await.as_deref(), Some("b"));
        assert!(has_journal_entry(b, Rule::StoreLost, "restored, wiped or rebuilt"));
        assert!(!c.handle.snapshot().tags.0.contains_key("store_rollback"));
    }
}

/// Must hold: X30
#[tokio::test(start_paused = true)]
async fn primary_survives_wipe_and_later_switchover_works() {
    let (cluster, [a, b, _c]) = synchronous_cluster(json!(true)).await;
    cluster.store.wipe();
    stays_primary(&cluster, "a", SECOND * 35).await;
    until_sync_key(&cluster, &a, SECOND, "a/0/b").await;
    request_switchover(&a, Some("b")).await;
    cluster.until(SECOND * 2, "b leads", || is_leader(&b)).await;
}

/// Must hold: X30
#[tokio::test(start_paused = true)]
async fn failover_after_wipe_waits_for_isolated_primarys_lease() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    a.plan.set_connection(Connection::Silent);
    cluster.world.set_reachable("a", false);
    cluster.store.wipe();
    let replaced = || {
        assert!(cluster.world.writable().len() <= 1, "split brain");
        (is_leader(&b) || is_leader(&c)) && cluster.world.writable().len() == 1 && cluster.world.writable() != ["a"]
    };
    cluster.until(SECOND * 60, "a standby leads", replaced).await;
}

/// Must hold: X30
#[tokio::test(start_paused = true)]
async fn restored_lock_does_not_promote_node_on_old_timeline() {
    let cluster = Cluster::new();
    let nodes = cluster.three_nodes().await;
    let backup = back_up_and_replace_the_leader(&cluster, &nodes).await;
    power_off(&cluster, &nodes[1]);
    cluster.store.restore(&backup);
    let _a = cluster.node("a").await;
    let replaced = || {
        assert!(!cluster.world.writable().contains(&"a".to_owned()), "a lacks timeline 2");
        cluster.world.writable() == ["c"]
    };
    cluster.until(SECOND * 60, "c leads", replaced).await;
}

/// The former leader may have committed without any standby, and the restored `/sync` does not show that.
///
/// Must hold: X30
#[tokio::test(start_paused = true)]
async fn restored_sync_key_blocks_election_until_all_members_respond() {
    let (cluster, [a, b, c]) = synchronous_cluster(json!(true)).await;
    let backup = cluster.store.snapshot();
    for name in ["b", "c"] {
        cluster.world.change(name, |server| server.disconnected = true);
    }
    until_sync_key(&cluster, &a, SECOND * 21, "a/0/").await;
    cluster.world.change("a", |server| server.lsn = 2000);
    power_off(&cluster, &a);
    cluster.store.restore(&backup);
    tokio::time::sleep(SECOND * 120).await;
    assert!(!is_leader(&b) && !is_leader(&c));
    assert!(has_journal_entry(&b, Rule::RaceNoQuorum, "a does not report its WAL position"));
    let a = cluster.node("a").await;
    cluster.until(SECOND * 30, "a leads again", || is_leader(&a) && cluster.world.writable() == ["a"]).await;
}

/// The backup was taken while a request was pending, and only `a` has the later commits.
///
/// Must hold: X30
#[tokio::test(start_paused = true)]
async fn restored_failover_request_is_ignored_until_repeated() {
    for leader in [None, Some("a".into())] {
        let (cluster, [a, b, c]) = synchronous_cluster(json!(true)).await;
        let request = async |leader| {
            let request = FailoverRequest { leader, candidate: Some("b".into()), scheduled_at: None };
            c.handle.dcs().set_failover(&request, None, Deadline::after(SECOND)).await.expect("written");
        };
        cluster.world.change("a", |server| server.lsn = 2000);
        power_off(&cluster, &a);
        request(leader).await;
        let backup = cluster.store.snapshot();
        c.handle.dcs().set_failover(&FailoverRequest::default(), None, Deadline::after(SECOND)).await.expect("cleared");
        cluster.store.restore(&backup);
        tokio::time::sleep(SECOND * 120).await;
        assert!(!is_leader(&b) && !is_leader(&c));
        request(None).await;
        cluster.until(SECOND * 30, "b leads", || is_leader(&b)).await;
    }
}

/// Elects `a` on timeline 2 after a restore, and returns it. The nodes with the newer timeline are down during the restore, so only their
/// store markers record that timeline. `c` is left down, on the diverged `timeline`.
async fn elect_stale_leader(cluster: &Cluster, nodes: &[Node; 3], timeline: u32) -> Node {
    let backup = back_up_and_replace_the_leader(cluster, nodes).await;
    let switch = |timeline| HistoryLine { timeline, lsn: Lsn(1000), reason: String::new(), timestamp: None, new_leader: None };
    cluster.world.change("b", |server| server.history.extend((2..timeline).map(switch)));
    for name in ["b", "c"] {
        cluster.world.change(name, |server| server.timeline = timeline);
    }
    tokio::time::sleep(SECOND * 35).await;
    nodes[1..].iter().for_each(|node| power_off(cluster, node));
    cluster.store.restore(&backup);
    cluster.world.change("a", |server| server.keeps_history = true);
    let a = cluster.node("a").await;
    cluster.until(SECOND * 60, "a leads", || is_leader(&a) && cluster.world.writable() == ["a"]).await;
    tokio::time::sleep(SECOND * 11).await;

    cluster.world.change("c", |server| {
        server.divergence = Some(DivergenceFacts {
            local_timeline: Timeline(timeline),
            local_lsn: Lsn(2000),
            local_in_recovery: true,
            checkpoint_end: None,
            leader_timeline: Timeline(2),
            leader_history: Some(vec![switch(1)]),
            namesake: (timeline == 2).then_some(crate::types::server::TimelineCollision::BeganOtherwise),
        });
    });
    a
}

/// Must hold: X30
#[tokio::test(start_paused = true)]
async fn node_is_not_rewound_to_leader_elected_after_restore() {
    let cluster = Cluster::new();
    let nodes = cluster.three_nodes().await;
    let _a = elect_stale_leader(&cluster, &nodes, 2).await;
    let rebuilt = cluster.world.server("c").rebuilt;
    let c = cluster.node("c").await;
    tokio::time::sleep(SECOND * 120).await;
    let server = cluster.world.server("c");
    assert!(server.rebuilt == rebuilt && server.running && server.following.is_none(), "{server:?}");
    assert!(has_journal_entry(&c, Rule::RewindForbidden, "rolled back"));

    assert_eq!(c.handle.reinitialize(false, false).await.expect("the engine runs"), None);
    cluster.until(SECOND * 30, "c is reinitialized and follows a", || cluster.world.server("c").following.as_deref() == Some("a")).await;
    tokio::time::sleep(SECOND * 11).await;
    let marker = cluster.world.server("c").store_marker.expect("saved");
    assert!(!marker.contains("keeps_wal"), "the new data have no conflict: {marker}");
}

/// `c` has the most WAL, but lacks the commits of `a`. Only the operator may choose between them.
///
/// Must hold: X30
#[tokio::test(start_paused = true)]
async fn rollback_conflict_survives_restart_without_leader() {
    let (cluster, nodes) = synchronous_cluster(json!(true)).await;
    let a = elect_stale_leader(&cluster, &nodes, 4).await;
    cluster.world.change("c", |server| server.lsn = 3000);
    let c = cluster.node("c").await;
    cluster.until(SECOND * 60, "c keeps its WAL", || has_journal_entry(&c, Rule::RewindForbidden, "rolled back")).await;
    tokio::time::sleep(SECOND).await;
    [&a, &c].into_iter().for_each(|node| power_off(&cluster, node));
    tokio::time::sleep(SECOND * 31).await;

    let c = cluster.node("c").await;
    cluster.until(SECOND * 30, "c runs", || cluster.world.server("c").running).await;
    let _others = [cluster.node("a").await, cluster.node("b").await];
    tokio::time::sleep(SECOND * 120).await;
    assert!(!is_leader(&c));

    let request = FailoverRequest { candidate: Some("c".into()), ..FailoverRequest::default() };
    c.handle.dcs().set_failover(&request, None, Deadline::after(SECOND)).await.expect("written");
    cluster.until(SECOND * 60, "a manual failover promotes c", || is_leader(&c)).await;
}

/// Must hold: SAF9
#[tokio::test(start_paused = true)]
async fn manually_promoted_voter_stays_excluded_after_agent_restart() {
    let (cluster, [a, b, c]) = synchronous_cluster(json!("quorum")).await;
    let votes = |node: &Node| node.handle.snapshot().sync_applies;
    cluster.until(SECOND * 30, "b votes", || votes(&b)).await;
    cluster.world.change("b", |server| (server.primary, server.timeline, server.disconnected) = (true, 2, true));
    cluster.until(SECOND * 30, "b is demoted", || cluster.world.writable() == ["a"] && !votes(&b)).await;
    tokio::time::sleep(SECOND).await;
    [&a, &b, &c].into_iter().for_each(|node| power_off(&cluster, node));
    tokio::time::sleep(SECOND * 31).await;
    assert_eq!(lock_owner(&c).await, None);

    let b = cluster.node("b").await;
    cluster
        .until(SECOND * 60, "b is excluded from the election", || {
            has_journal_entry(&b, Rule::RaceOldTimeline, "lacks the leader's later commits")
        })
        .await;
    assert!(!votes(&b));
    assert_eq!(b.handle.snapshot().tags.0.get("stray_timeline"), Some(&json!(true)));

    cluster.world.change("b", |server| server.promotion_takes = SECOND * 5);
    let request = FailoverRequest { candidate: Some("b".into()), ..FailoverRequest::default() };
    b.handle.dcs().set_failover(&request, None, Deadline::after(SECOND)).await.expect("written");
    cluster.until(SECOND * 30, "a manual failover promotes b", || b.handle.snapshot().task.as_deref() == Some("promote")).await;
    let marker = cluster.world.server("b").store_marker.expect("saved");
    assert!(!marker.contains("stray"), "a crash in the promotion would exclude the leader in /sync: {marker}");
    assert!(!marker.contains("follower"), "the next agent would mistake the promotion for a manual one: {marker}");
}
