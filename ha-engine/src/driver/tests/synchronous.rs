//! Synchronous modes in the loop: event-driven updates of `/sync` and the server, in the right order.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{ClusterView, FailoverRequest, MemberName, Role};
use serde_json::{Value, json};

use super::{Cluster, Node, is_leader};
use crate::driver::handle::{Command, RestartAnswer};
use crate::types::observation::StandbyMonitor;
use crate::types::restart::RestartRequest;
use crate::types::sync_names::PLACEHOLDER;

pub(super) async fn configure(node: &Node, changes: Value) {
    let mut document = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10}).as_object().cloned().expect("an object");
    document.extend(changes.as_object().cloned().expect("an object"));
    node.handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    node.handle.wake();
}

pub(super) async fn view(reader: &Node) -> ClusterView {
    reader.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded")
}

/// Returns `/sync` formatted as `leader/quorum/standbys`.
pub(super) async fn sync_key(reader: &Node) -> String {
    let record = view(reader).await.sync.record;
    let standbys: Vec<String> = record.standbys.iter().map(ToString::to_string).collect();
    format!("{}/{}/{}", record.leader.map(|leader| leader.to_string()).unwrap_or_default(), record.quorum, standbys.join(""))
}

/// Waits until `/sync` equals `expected`. Returns the elapsed time.
pub(super) async fn until_sync_key(cluster: &Cluster, reader: &Node, limit: Duration, expected: &str) -> Duration {
    let begin = cluster.clock.now();
    loop {
        let found = sync_key(reader).await;
        let waited = cluster.clock.now() - begin;
        if found == expected {
            return waited;
        }
        assert!(waited < limit, "found {found}, expected {expected} after {waited:?}; the servers: {:?}", cluster.world.servers());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts a cluster of three with this `synchronous_mode`. `b` is the synchronous standby, or `b` and `c` are the voters in quorum mode.
pub(super) async fn synchronous_cluster(mode: Value) -> (Cluster, [Node; 3]) {
    let cluster = Cluster::new();
    let nodes = cluster.three_nodes().await;
    let expected = if mode == json!("quorum") { "a/1/bc" } else { "a/0/b" };
    configure(&nodes[0], json!({"synchronous_mode": mode})).await;
    until_sync_key(&cluster, &nodes[0], SHORT_TIMEOUT, expected).await;
    (cluster, nodes)
}

/// Switches from `on` to `quorum` to `off`, which restores the configured `synchronous_standby_names`.
#[tokio::test(start_paused = true)]
async fn mode_changes_update_sync_key_and_standby_names() {
    let (cluster, [a, _b, _c]) = synchronous_cluster(json!(true)).await;
    assert_eq!(cluster.world.server("a").synchronous_names, "b");
    configure(&a, json!({"synchronous_mode": "quorum"})).await;
    until_sync_key(&cluster, &a, SHORT_TIMEOUT, "a/1/bc").await;
    cluster.until(SHORT_TIMEOUT, "the quorum names are set", || cluster.world.server("a").synchronous_names == "ANY 1 (b,c)").await;
    configure(&a, json!({"synchronous_mode": "off"})).await;
    until_sync_key(&cluster, &a, SHORT_TIMEOUT, "/0/").await;
    cluster.until(SHORT_TIMEOUT, "the configured names are restored", || cluster.world.server("a").synchronous_names.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn caught_up_standby_is_listed_before_next_cycle() {
    let (cluster, [a, _b, _c]) = synchronous_cluster(json!(true)).await;
    // The primary has WAL that neither standby has.
    cluster.world.change("a", |server| server.lsn = 2000);
    configure(&a, json!({"synchronous_mode": true, "synchronous_node_count": 2})).await;
    cluster.until(SHORT_TIMEOUT, "commits wait for both standbys", || cluster.world.server("a").synchronous_names == "2 (b,c)").await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(sync_key(&a).await, "a/0/b", "c is behind the barrier");
    cluster.world.change("c", |server| server.lsn = 2000);
    let took = until_sync_key(&cluster, &a, Duration::from_secs(10), "a/0/bc").await;
    assert!(took < SHORT_TIMEOUT, "detected by polling, not after `loop_wait`: {took:?}");
}

/// Must hold: LIV5
#[tokio::test(start_paused = true)]
async fn lost_standby_is_replaced_within_seconds_if_commits_wait() {
    let (cluster, [a, _b, _c]) = synchronous_cluster(json!(true)).await;
    // Just after a cycle, so that the next one is far away.
    a.handle.wake();
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.world.change("b", |server| server.disconnected = true);
    cluster.world.change("a", |server| server.commits_wait = true);
    let took = until_sync_key(&cluster, &a, Duration::from_secs(10), "a/0/c").await;
    assert!(took >= Duration::from_secs(2), "a brief disconnection must not remove the standby: {took:?}");
    assert!(took < Duration::from_secs(10) / 2, "detected by polling, not after `loop_wait`: {took:?}");
    assert_eq!(cluster.world.server("a").synchronous_names, "c");
}

/// Must hold: P17-6, case 64
#[tokio::test(start_paused = true)]
async fn standby_hands_over_sync_role_before_restart() {
    let (cluster, [a, b, _c]) = synchronous_cluster(json!(true)).await;
    let starts = cluster.world.server("b").starts;
    let restart = b.handle.restart(RestartRequest::default());
    // At first the leader cannot see the standby's request.
    a.plan.set_connection(dcs_core::fault::Connection::Silent);
    let released = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!((cluster.world.server("b").starts, sync_key(&b).await.as_str()), (starts, "a/0/b"), "b waits for its release");
        a.plan.set_connection(dcs_core::fault::Connection::Up);
        a.handle.wake();
        until_sync_key(&cluster, &b, Duration::from_secs(15), "a/0/c").await;
    };
    let (response, ()) = tokio::join!(restart, released);
    assert_eq!(response.expect("the engine runs"), RestartAnswer::Restarted);
    assert_eq!(cluster.world.server("b").starts, starts + 1);
    tokio::time::sleep(Duration::from_secs(11)).await;
    let members = view(&a).await.members;
    assert!(members.iter().all(|member| !member.record.tags.nosync()), "b is eligible as a synchronous standby again");
    assert_eq!(sync_key(&a).await, "a/0/c", "c keeps the synchronous role");
}

/// Must hold: X16
#[tokio::test(start_paused = true)]
async fn standby_hands_over_sync_role_before_reinitialize() {
    let (cluster, [a, b, _c]) = synchronous_cluster(json!(true)).await;
    let before = cluster.world.server("b").rebuilt;
    // At first the leader cannot see the standby's request.
    a.plan.set_connection(dcs_core::fault::Connection::Silent);
    assert_eq!(b.handle.reinitialize(false, false).await.expect("the engine runs"), None);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let waiting = cluster.world.server("b");
    assert!(waiting.running && waiting.rebuilt == before, "b waits for its release: {waiting:?}");
    a.plan.set_connection(dcs_core::fault::Connection::Up);
    a.handle.wake();
    until_sync_key(&cluster, &b, Duration::from_secs(15), "a/0/c").await;
    cluster.until(Duration::from_secs(15), "b was reinitialized", || cluster.world.server("b").rebuilt == before + 1).await;
}

/// Only `b` has the last acknowledged commit, and the loss of the leader is not yet detected.
#[tokio::test(start_paused = true)]
async fn unreleased_sync_standby_takes_over_instead_of_reinit() {
    let (cluster, [a, b, _c]) = synchronous_cluster(json!(true)).await;
    let starts = cluster.world.server("b").starts;
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    assert_eq!(b.handle.reinitialize(false, false).await.expect("the engine runs"), None);
    cluster.until(Duration::from_secs(60), "b leads", || cluster.world.writable() == ["b"]).await;
    assert_eq!(cluster.world.server("b").starts, starts, "b was never stopped");
}

/// Two failures within a cycle: `a` dies before it has noticed that `b` has lost its data.
/// Must hold: X27
#[tokio::test(start_paused = true)]
async fn recloned_sync_standby_takes_over_only_on_manual_failover() {
    let (cluster, [a, b, _c]) = synchronous_cluster(json!(true)).await;
    cluster.world.change("a", |server| server.lsn = 5000);
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    cluster.world.change("b", |server| server.copied = true);
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert_eq!((sync_key(&b).await.as_str(), cluster.world.writable()), ("a/0/b", Vec::new()));

    let request = FailoverRequest { leader: None, candidate: Some(MemberName::from("b")), scheduled_at: None };
    b.handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    cluster.until(Duration::from_secs(30), "b leads", || cluster.world.writable() == ["b"]).await;
    assert!(!cluster.world.server("b").copied);
}

#[tokio::test(start_paused = true)]
async fn exiting_standby_is_released_immediately_by_nosync_tag() {
    let (cluster, [a, b, _c]) = synchronous_cluster(json!(true)).await;
    b.handle.send(Command::Shutdown).await.expect("the engine runs");
    let took = until_sync_key(&cluster, &a, SHORT_TIMEOUT, "a/0/c").await;
    assert!(took < Duration::from_millis(500), "{took:?}");
    cluster.until(SHORT_TIMEOUT, "b has stopped", || !cluster.world.server("b").running).await;
}

/// Must hold: case 65
#[tokio::test(start_paused = true)]
async fn unresponsive_leader_does_not_block_standby_shutdown() {
    let (cluster, [a, b, _c]) = synchronous_cluster(json!(true)).await;
    a.plan.set_connection(dcs_core::fault::Connection::Silent);
    b.handle.send(Command::Shutdown).await.expect("the engine runs");
    let took = cluster.until(Duration::from_secs(40), "b has stopped", || !cluster.world.server("b").running).await;
    assert!(took <= Duration::from_secs(21), "at most twice `loop_wait`: {took:?}");
}

/// Twice a `loop_wait` of one second is too short for the leader to react, and commits would wait for a standby that has stopped.
#[tokio::test(start_paused = true)]
async fn standby_waits_seconds_for_release_despite_short_loop_wait() {
    let (cluster, [a, b, _c]) = synchronous_cluster(json!(true)).await;
    configure(&a, json!({"synchronous_mode": true, "loop_wait": 1})).await;
    tokio::time::sleep(Duration::from_secs(12)).await;
    a.plan.set_connection(dcs_core::fault::Connection::Silent);
    b.handle.send(Command::Shutdown).await.expect("the engine runs");
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(cluster.world.server("b").running, "b waits for its release");
    cluster.until(SHORT_TIMEOUT, "b has stopped", || !cluster.world.server("b").running).await;
}

#[tokio::test(start_paused = true)]
async fn restarted_agent_keeps_sync_key_and_standby_names() {
    let (cluster, [a, b, _c]) = synchronous_cluster(json!(true)).await;
    let before = cluster.world.server("a").former_synchronous_names.len();
    a.task.abort();
    let restarted = cluster.node("a").await;
    cluster.until(SHORT_TIMEOUT, "a leads again", || is_leader(&restarted)).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!((sync_key(&b).await.as_str(), cluster.world.server("a").synchronous_names.as_str()), ("a/0/b", "b"));
    let since: Vec<String> = cluster.world.server("a").former_synchronous_names.split_off(before);
    assert!(since.iter().all(|text| text == "b"), "{since:?}");
}

/// Must hold: SAF7
#[tokio::test(start_paused = true)]
async fn only_synchronous_standby_replaces_dead_primary() {
    let (cluster, [a, _b, c]) = synchronous_cluster(json!(true)).await;
    // `c` reports a later position, but was not a synchronous standby.
    cluster.world.change("c", |server| server.lsn = 9000);
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    cluster.until(Duration::from_secs(40), "b leads", || cluster.world.writable() == ["b"]).await;
    until_sync_key(&cluster, &c, Duration::from_secs(30), "b/0/c").await;
}

/// Must hold: X5, case 74
#[tokio::test(start_paused = true)]
async fn quorum_sync_key_names_new_leader_before_promotion() {
    let (cluster, [a, b, c]) = synchronous_cluster(json!("quorum")).await;
    let request = FailoverRequest { leader: Some(MemberName::from("a")), candidate: Some(MemberName::from("b")), scheduled_at: None };
    a.handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    a.handle.wake();
    let is_promoting = |role| matches!(role, Role::Promoted | Role::Primary);
    cluster.until(Duration::from_secs(60), "b is asked to promote", || is_promoting(b.handle.postgres().local().role)).await;
    assert_eq!((sync_key(&c).await.as_str(), cluster.world.writable()), ("b/1/ac", Vec::new()));
    cluster.until(SHORT_TIMEOUT, "b leads", || cluster.world.writable() == ["b"]).await;
    until_sync_key(&cluster, &c, Duration::from_secs(60), "b/1/ac").await;
    cluster.until(SHORT_TIMEOUT, "the quorum names are set", || cluster.world.server("b").synchronous_names == "ANY 1 (a,c)").await;
}

/// Must hold: case 62
#[tokio::test(start_paused = true)]
async fn strict_mode_on_single_node_blocks_until_standby_joins() {
    let cluster = Cluster::new();
    let a = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&a)).await;
    configure(&a, json!({"synchronous_mode": true, "synchronous_mode_strict": true})).await;
    until_sync_key(&cluster, &a, SHORT_TIMEOUT, "a/0/").await;
    cluster.until(SHORT_TIMEOUT, "commits wait for the placeholder", || cluster.world.server("a").synchronous_names == PLACEHOLDER).await;
    let _b = cluster.node("b").await;
    until_sync_key(&cluster, &a, Duration::from_secs(30), "a/0/b").await;
}

/// Must hold: X26
#[tokio::test(start_paused = true)]
async fn standby_votes_only_after_replaying_local_wal() {
    let (_cluster, [_a, b, _c]) = synchronous_cluster(json!("quorum")).await;
    // Wait one `loop_wait`, so that `b` loads the new mode.
    tokio::time::sleep(Duration::from_secs(11)).await;
    let votes = |replays_own_log| b.handle.snapshot().may_vote(&StandbyMonitor { replays_own_log, ..StandbyMonitor::default() });
    assert_eq!([true, false].map(votes), [false, true]);
}

/// Must hold: X33
#[tokio::test(start_paused = true)]
async fn strict_mode_keeps_last_standbys_eligible_for_failover() {
    for (mode, listed, names) in [(json!(true), "a/0/b", "b"), (json!("quorum"), "a/1/bc", "ANY 1 (b,c)")] {
        let (cluster, [a, b, c]) = synchronous_cluster(mode.clone()).await;
        configure(&a, json!({"synchronous_mode": mode, "synchronous_mode_strict": true})).await;
        for name in ["b", "c"] {
            cluster.world.change(name, |server| server.disconnected = true);
        }
        tokio::time::sleep(Duration::from_secs(40)).await;
        assert_eq!((sync_key(&b).await.as_str(), cluster.world.server("a").synchronous_names.as_str()), (listed, names));

        a.task.abort();
        cluster.world.change("a", |server| server.running = false);
        cluster.until(Duration::from_secs(60), "a listed standby leads", || is_leader(&b) || is_leader(&c)).await;
    }
}
