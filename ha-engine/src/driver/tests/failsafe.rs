//! Failsafe mode: the store is lost, but the agents reach each other.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::fault::{Call, Connection, Fault, Odds};
use dcs_core::model::{FailoverRequest, MemberName};
use serde_json::json;

use super::{Cluster, Node, is_leader};
use crate::types::exclusion::FailsafeCall;

/// Starts a cluster of three led by `a`, with the given `failsafe_mode`.
async fn failsafe_cluster(failsafe_mode: bool) -> (Cluster, [Node; 3]) {
    let cluster = Cluster::new();
    let nodes = cluster.three_nodes().await;
    let document = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "failsafe_mode": failsafe_mode});
    let document = document.as_object().cloned().expect("an object");
    nodes[0].handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    // Wait until every member has seen the setting and `/failsafe` is written.
    tokio::time::sleep(Duration::from_secs(21)).await;
    (cluster, nodes)
}

fn set_store_connection(nodes: &[Node], connection: Connection) {
    nodes.iter().for_each(|node| node.plan.set_connection(connection));
}

fn is_active(node: &Node) -> bool {
    node.handle.failsafe_is_active()
}

/// Must hold: case 93
#[tokio::test(start_paused = true)]
async fn primary_survives_store_outage_if_all_members_acknowledge() {
    let (cluster, nodes) = failsafe_cluster(true).await;
    let [a, b, c] = &nodes;
    let view = a.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded");
    let url = |name: &str| format!("http://{name}:8008/patroni");
    assert_eq!(view.failsafe, Some(json!({"a": url("a"), "b": url("b"), "c": url("c")})));
    let starts = |name: &str| cluster.world.server(name).starts;
    let before = ["a", "b", "c"].map(starts);

    set_store_connection(&nodes, Connection::Silent);

    for _ in 0..300 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.world.writable(), ["a"]);
        assert!(is_leader(a), "the lease of a never expires");
    }
    assert!(is_active(a) && is_active(b) && is_active(c));

    set_store_connection(&nodes, Connection::Up);

    cluster.until(Duration::from_secs(30), "a leaves failsafe mode", || !is_active(a)).await;
    for _ in 0..90 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.world.writable(), ["a"]);
    }
    assert!(!is_active(b) && !is_active(c));
    assert_eq!(["a", "b", "c"].map(starts), before, "nothing was restarted");
}

/// Must hold: case 93
#[tokio::test(start_paused = true)]
async fn one_unreachable_replica_stops_failsafe_primary() {
    let (cluster, nodes) = failsafe_cluster(true).await;
    set_store_connection(&nodes, Connection::Silent);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.world.writable(), ["a"]);

    cluster.world.set_reachable("c", false);

    let took = cluster.until(Duration::from_secs(30), "a has stopped", || cluster.world.writable().is_empty()).await;
    assert!(took <= Duration::from_secs(20), "in the next cycle: {took:?}");
    assert!(!is_active(&nodes[0]));
}

/// Only the leader is partitioned from the store, so its lock expires. The replicas still reach the store.
///
/// Must hold: case 94
#[tokio::test(start_paused = true)]
async fn replicas_hold_no_election_during_failsafe_requests() {
    let (cluster, nodes) = failsafe_cluster(true).await;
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
async fn dead_failsafe_leader_is_replaced_after_promises_expire() {
    let (cluster, nodes) = failsafe_cluster(true).await;
    let [a, ..] = &nodes;
    a.plan.set_connection(Connection::Silent);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.world.writable(), ["a"]);
    let lease = a.handle.snapshot().lease.expect("extended");
    a.task.abort();
    // Without its agent nothing would stop this server, so the test lets it crash.
    cluster.world.set_reachable("a", false);
    cluster.world.change("a", |server| server.running = false);
    cluster
        .until(Duration::from_secs(60), "another node leads", || matches!(cluster.world.writable().as_slice(), [name] if name != "a"))
        .await;
    assert!(cluster.clock.now() >= lease.valid_until(), "no node took over while the leader could still rely on the promises");
}

/// The agent of `b` restarts after its promise, and cannot reach the leader. It must not take over.
#[tokio::test(start_paused = true)]
async fn restarted_agent_keeps_failsafe_promise() {
    let (cluster, nodes) = failsafe_cluster(true).await;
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

/// Crashes and replaces the agent of `b`. The new agent finds `promise_file`; with `None` it records nothing, like an earlier release.
async fn replace_agent(cluster: &Cluster, former: &Node, promise_file: Option<Vec<u8>>) -> Node {
    former.task.abort();
    let agent = cluster.agent(super::settings("b"), "b");
    *agent.guard.promise_file.lock().unwrap() = promise_file;
    let node = cluster.run(agent).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    node
}

/// The leader dies 20 s before the last start of `b`, so its lock is free long before a promise made at that start would expire.
#[tokio::test(start_paused = true)]
async fn promise_record_is_trusted_unless_another_agent_ran_since() {
    for (has_another_agent_run, takes_over) in [(false, true), (true, false)] {
        let (cluster, [a, b, c]) = failsafe_cluster(true).await;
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
async fn promise_is_refused_only_if_existing_record_is_unwritable() {
    let (cluster, [_a, b, _c]) = failsafe_cluster(true).await;
    let call = FailsafeCall { name: "a".into(), conn_url: String::new(), api_url: String::new(), slots: None };
    assert!(b.handle.acknowledge_failsafe(call.clone()).is_ok(), "without a record, the next agent assumes a promise");

    let b = replace_agent(&cluster, &b, Some(Vec::new())).await;
    let before = b.guard.promise_file.lock().unwrap().clone();
    assert!(b.handle.acknowledge_failsafe(call.clone()).is_ok());
    assert_ne!(b.guard.promise_file.lock().unwrap().take(), before);
    assert!(b.handle.acknowledge_failsafe(call).is_err(), "the record cannot be updated");
}

/// After a store outage in failsafe mode, a switchover works, and the new leader survives the next outage.
///
/// Must hold: case 95
#[tokio::test(start_paused = true)]
async fn failsafe_mode_protects_new_leader_after_switchover() {
    let (cluster, nodes) = failsafe_cluster(true).await;
    let [a, b, _c] = &nodes;
    set_store_connection(&nodes, Connection::Silent);
    tokio::time::sleep(Duration::from_secs(60)).await;
    set_store_connection(&nodes, Connection::Up);
    cluster.until(Duration::from_secs(30), "a leaves failsafe mode", || !is_active(a)).await;
    let request = FailoverRequest { leader: Some(MemberName::from("a")), candidate: Some(MemberName::from("b")), scheduled_at: None };
    a.handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    a.handle.wake();
    // The failsafe acknowledgement to `a` has to expire first.
    cluster.until(Duration::from_secs(60), "b leads", || cluster.world.writable() == ["b"] && is_leader(b)).await;

    set_store_connection(&nodes, Connection::Silent);

    for _ in 0..120 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.world.writable(), ["b"]);
    }
    assert!(is_active(b));
}

/// Must hold: X20, case 106
#[tokio::test(start_paused = true)]
async fn promoting_leader_refuses_old_leaders_failsafe_request() {
    let (cluster, nodes) = failsafe_cluster(true).await;
    let [a, b, _c] = &nodes;
    // The old leader is partitioned from all members, and its requests arrive too late.
    for name in ["b", "c"] {
        cluster.world.set_reachable(name, false);
    }
    a.plan.set_connection(Connection::Silent);
    cluster.until(Duration::from_secs(90), "another node has the lock", || nodes[1..].iter().any(is_leader)).await;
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

/// Must hold: case 3
#[tokio::test(start_paused = true)]
async fn renewal_timeout_triggers_failsafe_requests() {
    let (cluster, nodes) = failsafe_cluster(true).await;
    let [a, ..] = &nodes;
    // Every request of the leader to the store times out.
    a.plan.set_connection(Connection::Silent);
    tokio::time::sleep(Duration::from_secs(45)).await;
    assert_eq!(cluster.world.writable(), ["a"]);
    assert!(is_active(a));
}

#[tokio::test(start_paused = true)]
async fn store_outage_stops_primary_without_failsafe_mode() {
    let (cluster, nodes) = failsafe_cluster(false).await;
    set_store_connection(&nodes, Connection::Silent);
    cluster.until(Duration::from_secs(30), "a has stopped", || cluster.world.writable().is_empty()).await;
    let view = nodes[0].handle.snapshot().failsafe.map.clone();
    assert_eq!(view, None, "no map was written");
}

/// The acknowledgement does not depend on the loop, which may be blocked.
#[tokio::test(start_paused = true)]
async fn failsafe_request_is_acknowledged_while_loop_is_blocked() {
    let (cluster, nodes) = failsafe_cluster(true).await;
    let b = &nodes[1];
    b.plan.set_connection(Connection::Silent);
    b.handle.wake();
    // The loop is now in a load that gets no response.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let call = FailsafeCall {
        name: MemberName::from("a"),
        conn_url: "postgres://a:5432/postgres".to_owned(),
        api_url: "http://a:8008/patroni".to_owned(),
        slots: None,
    };
    let before = cluster.clock.now();
    let position = b.handle.acknowledge_failsafe(call).expect("b acknowledges");
    assert_eq!(position.map(|lsn| lsn.0), Some(cluster.world.server("b").lsn));
    assert_eq!(cluster.clock.now(), before);
    assert!(is_active(b));
}

/// Starts a cluster in failsafe mode with the timings of `quorate init`.
async fn with_ttl_10() -> (Cluster, [Node; 3]) {
    let (cluster, nodes) = failsafe_cluster(true).await;
    let document = json!({"ttl": 10, "loop_wait": 2, "retry_timeout": 4, "failsafe_mode": true, "quorate": {"low_ttl": true}});
    let document = document.as_object().cloned().expect("an object");
    nodes[0].handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    tokio::time::sleep(Duration::from_secs(12)).await;
    (cluster, nodes)
}

/// A standby's host, which also leads embedded Raft, fails. The store holds an election, and that member cannot acknowledge.
#[tokio::test(start_paused = true)]
async fn primary_survives_short_store_outage_with_lost_member() {
    for is_frozen in [true, false] {
        let (cluster, nodes) = with_ttl_10().await;
        let starts = cluster.world.server("a").starts;
        if is_frozen {
            cluster.world.change("c", |server| server.failsafe_delay = Duration::from_secs(600));
        } else {
            cluster.world.set_reachable("c", false);
        }
        // Of two outages, at least one covers the start of a cycle.
        for delay in [0, 1] {
            let lease = nodes[0].handle.snapshot().lease;
            cluster.until(Duration::from_secs(5), "a renews", || nodes[0].handle.snapshot().lease != lease).await;
            tokio::time::sleep(Duration::from_secs(delay)).await;
            set_store_connection(&nodes, Connection::Silent);
            tokio::time::sleep(Duration::from_millis(1500)).await;
            set_store_connection(&nodes, Connection::Up);
            for _ in 0..12 {
                tokio::time::sleep(Duration::from_secs(1)).await;
                assert_eq!(cluster.world.writable(), ["a"], "frozen: {is_frozen}, delay: {delay} s");
            }
        }
        assert_eq!(cluster.world.server("a").starts, starts);
    }
}

#[tokio::test(start_paused = true)]
async fn long_outage_with_frozen_member_stops_primary_within_lease() {
    let (cluster, nodes) = with_ttl_10().await;
    let lease = nodes[0].handle.snapshot().lease.expect("a leads");
    cluster.world.change("c", |server| server.failsafe_delay = Duration::from_secs(600));
    set_store_connection(&nodes, Connection::Silent);
    cluster.until(Duration::from_secs(30), "a has stopped", || cluster.world.writable().is_empty()).await;
    assert!(cluster.clock.now() + Duration::from_secs(1) < lease.valid_until());
}

/// Every request is delayed, and the position changes all the time, so each cycle has keys to write. With the longer delays the lock and
/// the member keys expire occasionally.
#[tokio::test(start_paused = true)]
async fn primary_survives_slow_store() {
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
    let lease = || a.handle.snapshot().lease.expect("a leads");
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
