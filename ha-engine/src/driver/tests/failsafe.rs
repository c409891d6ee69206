//! Failsafe mode: the store is lost, but the agents reach each other.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::fault::{Call, Connection, Fault, Odds};
use dcs_core::model::{FailoverRequest, MemberName};
use serde_json::json;

use super::{Cluster, Node, is_leader};
use crate::types::exclusion::FailsafeCall;

/// A cluster of three in failsafe mode; `a` leads.
async fn of_three(mode: bool) -> (Cluster, [Node; 3]) {
    let cluster = Cluster::new();
    let nodes = cluster.of_three().await;
    let document = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "failsafe_mode": mode});
    let document = document.as_object().cloned().expect("an object");
    nodes[0].handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    // Every member has seen it, and the map is written.
    tokio::time::sleep(Duration::from_secs(21)).await;
    (cluster, nodes)
}

fn cut(nodes: &[Node], connection: Connection) {
    nodes.iter().for_each(|node| node.plan.set_connection(connection));
}

fn is_active(node: &Node) -> bool {
    node.handle.failsafe_is_active()
}
#[tokio::test(start_paused = true)]
async fn hard_case_93_a_primary_that_everybody_agrees_to_outlives_the_store() {
    let (cluster, nodes) = of_three(true).await;
    let [a, b, c] = &nodes;
    let view = a.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded");
    let url = |name: &str| format!("http://{name}:8008/patroni");
    assert_eq!(view.failsafe, Some(json!({"a": url("a"), "b": url("b"), "c": url("c")})));
    let starts = |name: &str| cluster.world.server(name).starts;
    let before = ["a", "b", "c"].map(starts);

    cut(&nodes, Connection::Silent);

    for _ in 0..300 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.world.writable(), ["a"]);
        assert!(is_leader(a), "its lease never ends");
    }
    assert!(is_active(a) && is_active(b) && is_active(c));

    cut(&nodes, Connection::Up);

    cluster.until(Duration::from_secs(30), "the store counts again", || !is_active(a)).await;
    for _ in 0..90 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.world.writable(), ["a"]);
    }
    assert!(!is_active(b) && !is_active(c));
    assert_eq!(["a", "b", "c"].map(starts), before, "nothing was restarted");
}
#[tokio::test(start_paused = true)]
async fn hard_case_93_one_replica_that_does_not_answer_ends_it() {
    let (cluster, nodes) = of_three(true).await;
    cut(&nodes, Connection::Silent);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.world.writable(), ["a"]);

    cluster.world.set_reachable("c", false);

    let took = cluster.until(Duration::from_secs(30), "a has stopped", || cluster.world.writable().is_empty()).await;
    assert!(took <= Duration::from_secs(20), "in the next cycle: {took:?}");
    assert!(!is_active(&nodes[0]));
}

/// Only the leader is partitioned from the store, whose lock expires.
#[tokio::test(start_paused = true)]
async fn hard_case_94_replicas_that_see_the_store_do_not_race_while_the_leader_asks_them() {
    let (cluster, nodes) = of_three(true).await;
    let [a, b, c] = &nodes;
    let timeline = cluster.world.server("a").timeline;
    a.plan.set_connection(Connection::Silent);
    for _ in 0..300 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.world.writable(), ["a"]);
    }
    let view = b.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded");
    assert!(view.is_unlocked(), "the lock has expired");
    for name in ["b", "c"] {
        assert_eq!(cluster.world.server(name).following.as_deref(), Some("a"), "{name} keeps following");
    }
    a.plan.set_connection(Connection::Up);
    cluster.until(Duration::from_secs(30), "a has the lock again", || !is_active(a) && is_leader(a)).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((cluster.world.writable(), cluster.world.server("a").timeline), (vec!["a".to_owned()], timeline));
    assert!(!is_active(b) && !is_active(c));
}

/// The leader is permanently gone: the acknowledgement expires with its lease, and another member takes over.
#[tokio::test(start_paused = true)]
async fn a_leader_that_dies_during_failsafe_is_replaced_once_the_promises_have_ended() {
    let (cluster, nodes) = of_three(true).await;
    let [a, ..] = &nodes;
    a.plan.set_connection(Connection::Silent);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.world.writable(), ["a"]);
    let lease = a.handle.snapshot().lease.expect("extended");
    a.task.abort();
    // Nothing guards this PostgreSQL any more; it happens to die just before it would have to be stopped.
    cluster.world.set_reachable("a", false);
    cluster.world.change("a", |server| server.running = false);
    cluster
        .until(Duration::from_secs(60), "somebody else leads", || matches!(cluster.world.writable().as_slice(), [name] if name != "a"))
        .await;
    assert!(cluster.clock.now() >= lease.valid_until(), "nobody raced while the leader could still count on the promises");
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_is_restarted_after_its_promise_does_not_take_over_from_a_leader_that_it_cannot_reach() {
    let (cluster, nodes) = of_three(true).await;
    let [a, b, _c] = nodes;
    a.plan.set_connection(Connection::Silent);
    tokio::time::sleep(Duration::from_secs(60)).await;
    // No member reaches `a`, but `a` reaches all of them.
    cluster.world.set_reachable("a", false);
    b.task.abort();
    let b = cluster.node("b").await;
    for _ in 0..100 {
        assert_eq!(cluster.world.writable(), ["a"]);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(is_active(&a) && is_active(&b));
}

/// Replaces the agent of `b`, which crashes. The new one finds `promise_file`; with `None` it records nothing, like an earlier release.
async fn replace_agent(cluster: &Cluster, former: &Node, promise_file: Option<Vec<u8>>) -> Node {
    former.task.abort();
    let agent = cluster.agent(super::settings("b"), "b");
    *agent.guard.promise_file.lock().unwrap() = promise_file;
    let node = cluster.run(agent).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    node
}

/// The leader dies 20 s before the last start of `b`, so its lock is free long before a promise of that time would end.
#[tokio::test(start_paused = true)]
async fn record_of_promises_counts_unless_another_agent_has_run_since() {
    for (has_another_agent_run, takes_over) in [(false, true), (true, false)] {
        let (cluster, [a, b, c]) = of_three(true).await;
        let mut b = replace_agent(&cluster, &b, Some(Vec::new())).await;
        tokio::time::sleep(Duration::from_secs(40)).await;
        let record = b.guard.promise_file.lock().unwrap().clone();
        if has_another_agent_run {
            b = replace_agent(&cluster, &b, None).await;
        }
        c.task.abort();
        a.task.abort();
        cluster.world.set_reachable("a", false);
        cluster.world.change("a", |server| server.running = false);
        tokio::time::sleep(Duration::from_secs(18)).await;

        let _b = replace_agent(&cluster, &b, record).await;
        tokio::time::sleep(Duration::from_secs(22)).await;
        assert_eq!(cluster.world.writable() == ["b"], takes_over, "{has_another_agent_run}");
    }
}

#[tokio::test(start_paused = true)]
async fn promise_is_refused_only_if_the_next_agent_could_overlook_it() {
    let (cluster, [_a, b, _c]) = of_three(true).await;
    let call = FailsafeCall { name: "a".into(), conn_url: String::new(), api_url: String::new(), slots: None };
    assert!(b.handle.acknowledge_failsafe(call.clone()).is_ok(), "without a record, the next agent assumes a promise");

    let b = replace_agent(&cluster, &b, Some(Vec::new())).await;
    let before = b.guard.promise_file.lock().unwrap().clone();
    assert!(b.handle.acknowledge_failsafe(call.clone()).is_ok());
    assert_ne!(b.guard.promise_file.lock().unwrap().take(), before);
    assert!(b.handle.acknowledge_failsafe(call).is_err(), "the record cannot be updated");
}

#[tokio::test(start_paused = true)]
async fn hard_case_95_a_switchover_after_failsafe_mode_and_the_new_leader_outlives_the_store_too() {
    let (cluster, nodes) = of_three(true).await;
    let [a, b, _c] = &nodes;
    cut(&nodes, Connection::Silent);
    tokio::time::sleep(Duration::from_secs(60)).await;
    cut(&nodes, Connection::Up);
    cluster.until(Duration::from_secs(30), "the store counts again", || !is_active(a)).await;
    let request = FailoverRequest { leader: Some(MemberName::from("a")), candidate: Some(MemberName::from("b")), scheduled_at: None };
    a.handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    a.handle.wake();
    // The failsafe acknowledgement to `a` has to expire first.
    cluster.until(Duration::from_secs(60), "b leads", || cluster.world.writable() == ["b"] && is_leader(b)).await;

    cut(&nodes, Connection::Silent);

    for _ in 0..120 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.world.writable(), ["b"]);
    }
    assert!(is_active(b));
}

/// Must hold: X20
#[tokio::test(start_paused = true)]
async fn hard_case_106_a_new_leader_that_is_still_promoting_refuses_the_old_one() {
    let (cluster, nodes) = of_three(true).await;
    let [a, b, _c] = &nodes;
    // The old leader is partitioned from all members, and its requests arrive too late.
    for name in ["b", "c"] {
        cluster.world.set_reachable(name, false);
    }
    a.plan.set_connection(Connection::Silent);
    cluster.until(Duration::from_secs(90), "somebody has the lock", || nodes[1..].iter().any(is_leader)).await;
    let winner = nodes[1..].iter().find(|node| is_leader(node)).unwrap_or(b);
    for name in ["b", "c"] {
        cluster.world.set_reachable(name, true);
    }
    let call = FailsafeCall {
        name: MemberName::from("a"),
        conn_url: "postgres://a:5432/postgres".to_owned(),
        api_url: "http://a:8008/patroni".to_owned(),
        slots: None,
    };
    assert_eq!(winner.handle.acknowledge_failsafe(call), Err(crate::driver::handle::FailsafeRefusal::RunningAsLeader));
}
#[tokio::test(start_paused = true)]
async fn hard_case_3_a_renewal_that_times_out_is_a_lost_store_and_the_others_are_asked() {
    let (cluster, nodes) = of_three(true).await;
    let [a, ..] = &nodes;
    // Everything but the first request of each cycle is lost.
    a.plan.set_connection(Connection::Silent);
    tokio::time::sleep(Duration::from_secs(45)).await;
    assert_eq!(cluster.world.writable(), ["a"]);
    assert!(is_active(a));
}

#[tokio::test(start_paused = true)]
async fn without_the_mode_a_lost_store_stops_the_primary() {
    let (cluster, nodes) = of_three(false).await;
    cut(&nodes, Connection::Silent);
    cluster.until(Duration::from_secs(30), "a has stopped", || cluster.world.writable().is_empty()).await;
    let view = nodes[0].handle.snapshot().failsafe.map.clone();
    assert_eq!(view, None, "no map was written");
}

/// The answer does not wait for the loop, whatever that waits for.
#[tokio::test(start_paused = true)]
async fn a_word_is_given_while_the_loop_waits_for_the_store() {
    let (cluster, nodes) = of_three(true).await;
    let b = &nodes[1];
    b.plan.set_connection(Connection::Silent);
    b.handle.wake();
    // In the middle of a load that gets no response.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let call = FailsafeCall {
        name: MemberName::from("a"),
        conn_url: "postgres://a:5432/postgres".to_owned(),
        api_url: "http://a:8008/patroni".to_owned(),
        slots: None,
    };
    let before = cluster.clock.now();
    let position = b.handle.acknowledge_failsafe(call).expect("it stands back");
    assert_eq!(position.map(|lsn| lsn.0), Some(cluster.world.server("b").lsn));
    assert_eq!(cluster.clock.now(), before);
    assert!(is_active(b));
}

/// A cluster in failsafe mode with the timings of `quorate init`.
async fn with_ttl_10() -> (Cluster, [Node; 3]) {
    let (cluster, nodes) = of_three(true).await;
    let document = json!({"ttl": 10, "loop_wait": 2, "retry_timeout": 4, "failsafe_mode": true, "quorate": {"low_ttl": true}});
    let document = document.as_object().cloned().expect("an object");
    nodes[0].handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    tokio::time::sleep(Duration::from_secs(12)).await;
    (cluster, nodes)
}

/// A standby's host that leads embedded Raft fails: the store holds an election, and that member cannot acknowledge.
#[tokio::test(start_paused = true)]
async fn short_store_outage_with_a_lost_member_keeps_the_primary() {
    for is_frozen in [true, false] {
        let (cluster, nodes) = with_ttl_10().await;
        let starts = cluster.world.server("a").starts;
        if is_frozen {
            cluster.world.change("c", |server| server.hesitates = Duration::from_secs(600));
        } else {
            cluster.world.set_reachable("c", false);
        }
        // Of two outages, at least one covers the start of a cycle.
        for delay in [0, 1] {
            let lease = nodes[0].handle.snapshot().lease;
            cluster.until(Duration::from_secs(5), "a renews", || nodes[0].handle.snapshot().lease != lease).await;
            tokio::time::sleep(Duration::from_secs(delay)).await;
            cut(&nodes, Connection::Silent);
            tokio::time::sleep(Duration::from_millis(1500)).await;
            cut(&nodes, Connection::Up);
            for _ in 0..12 {
                tokio::time::sleep(Duration::from_secs(1)).await;
                assert_eq!(cluster.world.writable(), ["a"], "frozen: {is_frozen}, delay: {delay} s");
            }
        }
        assert_eq!(cluster.world.server("a").starts, starts);
    }
}

#[tokio::test(start_paused = true)]
async fn lasting_store_outage_with_a_frozen_member_stops_the_primary_within_its_lease() {
    let (cluster, nodes) = with_ttl_10().await;
    let lease = nodes[0].handle.snapshot().lease.expect("it leads");
    cluster.world.change("c", |server| server.hesitates = Duration::from_secs(600));
    cut(&nodes, Connection::Silent);
    cluster.until(Duration::from_secs(30), "a has stopped", || cluster.world.writable().is_empty()).await;
    assert!(cluster.clock.now() + Duration::from_secs(1) < lease.valid_until());
}

/// Every request is delayed, and the position changes all the time, so each cycle has keys to write. With the longer delays the lock and
/// the member keys expire now and then.
#[tokio::test(start_paused = true)]
async fn slow_store_keeps_the_primary() {
    for (seconds, is_alone) in [(2, false), (3, false), (5, false), (3, true)] {
        let (cluster, nodes) = with_ttl_10().await;
        if is_alone {
            nodes[1..].iter().for_each(|node| node.task.abort());
            tokio::time::sleep(Duration::from_secs(15)).await;
        }
        let starts = cluster.world.server("a").starts;
        let odds = Odds { delay: 1.0, longest: Duration::from_secs(seconds), ..Odds::default() };
        nodes.iter().for_each(|node| node.plan.set_odds(odds));
        for second in 0..400 {
            cluster.world.change("a", |server| server.lsn += 1);
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(cluster.world.writable(), ["a"], "delays up to {seconds} s, alone: {is_alone}, after {second} s");
        }
        assert_eq!(cluster.world.server("a").starts, starts);
    }
}

/// The store confirms one renewal late, and then responds to no write.
#[tokio::test(start_paused = true)]
async fn failsafe_request_waits_for_no_other_write() {
    let (cluster, nodes) = with_ttl_10().await;
    let a = &nodes[0];
    let lease = || a.handle.snapshot().lease.expect("it leads");
    cluster.world.change("a", |server| server.lsn += 1);
    a.plan.next(Some(Call::Renew), Fault::Delay(Duration::from_secs(2)));
    let before = lease();
    cluster.until(Duration::from_secs(5), "a renews", || lease() != before && a.plan.left() == 0).await;
    a.plan.set_connection(Connection::Silent);
    let last = lease();
    cluster.until(Duration::from_secs(10), "the members acknowledge", || is_active(a)).await;
    assert!(cluster.clock.now() < last.sent_at() + Duration::from_secs(5), "{last:?} {:?}", cluster.clock.now());
    assert_eq!(cluster.world.writable(), ["a"]);
}
