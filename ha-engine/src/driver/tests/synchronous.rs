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

/// `/sync` as `leader/quorum/standbys`.
pub(super) async fn key(reader: &Node) -> String {
    let record = view(reader).await.sync.record;
    let standbys: Vec<String> = record.standbys.iter().map(ToString::to_string).collect();
    format!("{}/{}/{}", record.leader.map(|leader| leader.to_string()).unwrap_or_default(), record.quorum, standbys.join(""))
}

/// Waits until `/sync` is `expected`; how long it took.
pub(super) async fn until_key(cluster: &Cluster, reader: &Node, limit: Duration, expected: &str) -> Duration {
    let begin = cluster.clock.now();
    loop {
        let found = key(reader).await;
        let waited = cluster.clock.now() - begin;
        if found == expected {
            return waited;
        }
        assert!(waited < limit, "{found} and not {expected} after {waited:?}; the servers: {:?}", cluster.world.servers());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

const SOON: Duration = Duration::from_secs(2);

/// A cluster of three in this mode, `b` synchronous if standbys are named.
pub(super) async fn cluster_in(mode: Value) -> (Cluster, [Node; 3]) {
    let cluster = Cluster::new();
    let nodes = cluster.of_three().await;
    let expected = if mode == json!("quorum") { "a/1/bc" } else { "a/0/b" };
    configure(&nodes[0], json!({"synchronous_mode": mode})).await;
    until_key(&cluster, &nodes[0], SOON, expected).await;
    (cluster, nodes)
}

#[tokio::test(start_paused = true)]
async fn the_modes_follow_each_other_and_the_configured_text_comes_back_last() {
    let (cluster, [a, _b, _c]) = cluster_in(json!(true)).await;
    assert_eq!(cluster.world.server("a").names, "b");
    configure(&a, json!({"synchronous_mode": "quorum"})).await;
    until_key(&cluster, &a, SOON, "a/1/bc").await;
    cluster.until(SOON, "the text of a quorum", || cluster.world.server("a").names == "ANY 1 (b,c)").await;
    configure(&a, json!({"synchronous_mode": "off"})).await;
    until_key(&cluster, &a, SOON, "/0/").await;
    cluster.until(SOON, "the configured text", || cluster.world.server("a").names.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_standby_that_catches_up_is_listed_by_event() {
    let (cluster, [a, _b, _c]) = cluster_in(json!(true)).await;
    // The primary has written something that neither has.
    cluster.world.change("a", |server| server.lsn = 2000);
    configure(&a, json!({"synchronous_mode": true, "synchronous_node_count": 2})).await;
    cluster.until(SOON, "both are waited for", || cluster.world.server("a").names == "2 (b,c)").await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(key(&a).await, "a/0/b", "c is behind the barrier");
    cluster.world.change("c", |server| server.lsn = 2000);
    let took = until_key(&cluster, &a, Duration::from_secs(10), "a/0/bc").await;
    assert!(took < SOON, "noticed by a look and not by the period: {took:?}");
}

/// Must hold: LIV5
#[tokio::test(start_paused = true)]
async fn a_standby_that_is_gone_while_commits_wait_is_replaced_within_seconds() {
    let (cluster, [a, _b, _c]) = cluster_in(json!(true)).await;
    // Just after a cycle, so that the next one is far away.
    a.handle.wake();
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.world.change("b", |server| server.disconnected = true);
    cluster.world.change("a", |server| server.commits_wait = true);
    let took = until_key(&cluster, &a, Duration::from_secs(10), "a/0/c").await;
    assert!(took >= Duration::from_secs(2), "a flapping link shrinks nothing: {took:?}");
    assert!(took < Duration::from_secs(10) / 2, "noticed by a look and not by the period: {took:?}");
    assert_eq!(cluster.world.server("a").names, "c");
}

/// Must hold: P17-6
#[tokio::test(start_paused = true)]
async fn hard_case_64_a_restarted_standby_is_released_first_and_its_duty_goes_to_another() {
    let (cluster, [a, b, _c]) = cluster_in(json!(true)).await;
    let starts = cluster.world.server("b").starts;
    let restart = b.handle.restart(RestartRequest::default());
    // The leader does not hear of it at first.
    a.plan.set_connection(dcs_core::fault::Connection::Silent);
    let released = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!((cluster.world.server("b").starts, key(&b).await.as_str()), (starts, "a/0/b"), "it has waited");
        a.plan.set_connection(dcs_core::fault::Connection::Up);
        a.handle.wake();
        until_key(&cluster, &b, Duration::from_secs(15), "a/0/c").await;
    };
    let (answer, ()) = tokio::join!(restart, released);
    assert_eq!(answer.expect("it runs"), RestartAnswer::Restarted);
    assert_eq!(cluster.world.server("b").starts, starts + 1);
    tokio::time::sleep(Duration::from_secs(11)).await;
    let members = view(&a).await.members;
    assert!(members.iter().all(|member| !member.record.tags.nosync()), "it is fit for duty again");
    assert_eq!(key(&a).await, "a/0/c", "who has the duty keeps it");
}

/// Must hold: X16
#[tokio::test(start_paused = true)]
async fn x16_a_synchronous_standby_that_is_built_anew_hands_its_duty_over_first() {
    let (cluster, [a, b, _c]) = cluster_in(json!(true)).await;
    let before = cluster.world.server("b").rebuilt;
    // The leader does not hear of it at first.
    a.plan.set_connection(dcs_core::fault::Connection::Silent);
    assert_eq!(b.handle.reinitialize(false, false).await.expect("it runs"), None);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let waiting = cluster.world.server("b");
    assert!(waiting.running && waiting.rebuilt == before, "it has waited: {waiting:?}");
    a.plan.set_connection(dcs_core::fault::Connection::Up);
    a.handle.wake();
    until_key(&cluster, &b, Duration::from_secs(15), "a/0/c").await;
    cluster.until(Duration::from_secs(15), "b was built anew", || cluster.world.server("b").rebuilt == before + 1).await;
}

/// Only `b` has the last acknowledged commit, and the loss of the leader is not yet detected.
#[tokio::test(start_paused = true)]
async fn a_synchronous_standby_that_nobody_releases_is_not_built_anew_but_takes_over() {
    let (cluster, [a, b, _c]) = cluster_in(json!(true)).await;
    let starts = cluster.world.server("b").starts;
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    assert_eq!(b.handle.reinitialize(false, false).await.expect("it runs"), None);
    cluster.until(Duration::from_secs(60), "b leads", || cluster.world.writable() == ["b"]).await;
    assert_eq!(cluster.world.server("b").starts, starts, "it was not even stopped");
}

/// Two failures within a cycle: `a` dies before it has noticed that `b` has lost its data.
/// Must hold: X27
#[tokio::test(start_paused = true)]
async fn x27_a_synchronous_standby_that_is_a_copy_by_now_takes_over_only_if_an_operator_says_so() {
    let (cluster, [a, b, _c]) = cluster_in(json!(true)).await;
    cluster.world.change("a", |server| server.lsn = 5000);
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    cluster.world.change("b", |server| server.copied = true);
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert_eq!((key(&b).await.as_str(), cluster.world.writable()), ("a/0/b", Vec::new()));

    let request = FailoverRequest { leader: None, candidate: Some(MemberName::from("b")), scheduled_at: None };
    b.handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    cluster.until(Duration::from_secs(30), "b leads", || cluster.world.writable() == ["b"]).await;
    assert!(!cluster.world.server("b").copied);
}

#[tokio::test(start_paused = true)]
async fn a_standby_whose_agent_ends_is_released_by_its_tag_and_not_by_the_period() {
    let (cluster, [a, b, _c]) = cluster_in(json!(true)).await;
    b.handle.send(Command::Shutdown).await.expect("it runs");
    let took = until_key(&cluster, &a, SOON, "a/0/c").await;
    assert!(took < Duration::from_millis(500), "{took:?}");
    cluster.until(SOON, "b has stopped", || !cluster.world.server("b").running).await;
}

#[tokio::test(start_paused = true)]
async fn hard_case_65_a_standby_is_not_kept_from_going_by_a_leader_that_does_not_hear() {
    let (cluster, [a, b, _c]) = cluster_in(json!(true)).await;
    a.plan.set_connection(dcs_core::fault::Connection::Silent);
    b.handle.send(Command::Shutdown).await.expect("it runs");
    let took = cluster.until(Duration::from_secs(40), "b has stopped", || !cluster.world.server("b").running).await;
    assert!(took <= Duration::from_secs(21), "two periods at most: {took:?}");
}

/// Two periods of a second are not much for a leader, and commits waited for a standby that was gone.
#[tokio::test(start_paused = true)]
async fn a_leader_has_some_seconds_to_release_a_standby_however_short_its_period_is() {
    let (cluster, [a, b, _c]) = cluster_in(json!(true)).await;
    configure(&a, json!({"synchronous_mode": true, "loop_wait": 1})).await;
    tokio::time::sleep(Duration::from_secs(12)).await;
    a.plan.set_connection(dcs_core::fault::Connection::Silent);
    b.handle.send(Command::Shutdown).await.expect("it runs");
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(cluster.world.server("b").running, "it has waited");
    cluster.until(SOON, "b has stopped", || !cluster.world.server("b").running).await;
}

#[tokio::test(start_paused = true)]
async fn a_restarted_agent_of_the_primary_leaves_both_places_alone() {
    let (cluster, [a, b, _c]) = cluster_in(json!(true)).await;
    let before = cluster.world.server("a").former_names.len();
    a.task.abort();
    let restarted = cluster.node("a").await;
    cluster.until(SOON, "it leads again", || is_leader(&restarted)).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!((key(&b).await.as_str(), cluster.world.server("a").names.as_str()), ("a/0/b", "b"));
    let since: Vec<String> = cluster.world.server("a").former_names.split_off(before);
    assert!(since.iter().all(|text| text == "b"), "{since:?}");
}

/// Must hold: SAF7
#[tokio::test(start_paused = true)]
async fn when_the_primary_dies_only_its_synchronous_standby_takes_over() {
    let (cluster, [a, _b, c]) = cluster_in(json!(true)).await;
    // `c` reports a later position, but was not a synchronous standby.
    cluster.world.change("c", |server| server.lsn = 9000);
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    cluster.until(Duration::from_secs(40), "b leads", || cluster.world.writable() == ["b"]).await;
    until_key(&cluster, &c, Duration::from_secs(30), "b/0/c").await;
}

/// Must hold: X5
#[tokio::test(start_paused = true)]
async fn hard_case_74_a_quorum_moves_to_the_new_leader_before_that_is_promoted() {
    let (cluster, [a, b, c]) = cluster_in(json!("quorum")).await;
    let request = FailoverRequest { leader: Some(MemberName::from("a")), candidate: Some(MemberName::from("b")), scheduled_at: None };
    a.handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    a.handle.wake();
    let becomes = |role| matches!(role, Role::Promoted | Role::Primary);
    cluster.until(Duration::from_secs(60), "b is asked to promote", || becomes(b.handle.postgres().local().role)).await;
    assert_eq!((key(&c).await.as_str(), cluster.world.writable()), ("b/1/ac", Vec::new()));
    cluster.until(SOON, "b leads", || cluster.world.writable() == ["b"]).await;
    until_key(&cluster, &c, Duration::from_secs(60), "b/1/ac").await;
    cluster.until(SOON, "the text", || cluster.world.server("b").names == "ANY 1 (a,c)").await;
}

#[tokio::test(start_paused = true)]
async fn hard_case_62_strict_mode_on_a_lone_node_waits_for_somebody_to_come() {
    let cluster = Cluster::new();
    let a = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "it leads", || is_leader(&a)).await;
    configure(&a, json!({"synchronous_mode": true, "synchronous_mode_strict": true})).await;
    until_key(&cluster, &a, SOON, "a/0/").await;
    cluster.until(SOON, "it waits for the placeholder", || cluster.world.server("a").names == PLACEHOLDER).await;
    let _b = cluster.node("b").await;
    until_key(&cluster, &a, Duration::from_secs(30), "a/0/b").await;
}

/// Must hold: X26
#[tokio::test(start_paused = true)]
async fn a_standby_votes_only_when_it_has_replayed_what_it_had() {
    let (_cluster, [_a, b, _c]) = cluster_in(json!("quorum")).await;
    // A period of virtual time, in which it hears of the mode.
    tokio::time::sleep(Duration::from_secs(11)).await;
    let votes = |replays_own_log| b.handle.snapshot().may_vote(&StandbyMonitor { replays_own_log, ..StandbyMonitor::default() });
    assert_eq!([true, false].map(votes), [false, true]);
}

/// Must hold: X33
#[tokio::test(start_paused = true)]
async fn strict_mode_keeps_its_last_standbys_listed_so_that_they_can_take_over() {
    for (mode, listed, names) in [(json!(true), "a/0/b", "b"), (json!("quorum"), "a/1/bc", "ANY 1 (b,c)")] {
        let (cluster, [a, b, c]) = cluster_in(mode.clone()).await;
        configure(&a, json!({"synchronous_mode": mode, "synchronous_mode_strict": true})).await;
        for name in ["b", "c"] {
            cluster.world.change(name, |server| server.disconnected = true);
        }
        tokio::time::sleep(Duration::from_secs(40)).await;
        assert_eq!((key(&b).await.as_str(), cluster.world.server("a").names.as_str()), (listed, names));

        a.task.abort();
        cluster.world.change("a", |server| server.running = false);
        cluster.until(Duration::from_secs(60), "a listed standby leads", || is_leader(&b) || is_leader(&c)).await;
    }
}
