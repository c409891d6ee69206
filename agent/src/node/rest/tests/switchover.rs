//! Tests of switchover and failover, from the request to the response.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::adapter::KeyValueDcs;
use dcs_core::fault::{Call, Connection, Fault};
use dcs_core::model::{FailoverRequest, MemberName, SyncRecord, Tags, Timeline};
use dcs_core::{Acquisition, Dcs as _};
use ha_engine::decide::observation::{PeerAnswer, PeerStatus};
use serde_json::json;

use crate::config::RestTimeouts;
use crate::node::rest::testing::{Node, TEST_TIMEOUT, deadline, eligible_peer, settings};

/// Starts a cluster in which `a` (this node) is the leader, and `b` and `c` are eligible candidates.
async fn cluster() -> (Node, [Arc<KeyValueDcs>; 3]) {
    let node = Node::start().await;
    let members = [node.publish("a").await, node.publish("b").await, node.publish("c").await];
    assert!(matches!(members[0].attempt_to_acquire_leader(deadline()).await, Ok(Acquisition::Won(_))));
    for name in ["b", "c"] {
        node.peers.set_response(name, PeerAnswer::Status(eligible_peer()));
    }
    (node, members)
}

async fn set_sync(node: &Node, mode: &str, standbys: &[&str]) {
    let config = json!({"synchronous_mode": mode});
    node.dcs.set_config(config.as_object().unwrap(), None, deadline()).await.unwrap();
    let standbys = standbys.iter().map(|&name| MemberName::from(name)).collect();
    let record = SyncRecord { leader: Some("a".into()), standbys, quorum: 0 };
    let seen = node.dcs.load(deadline()).await.unwrap().sync.revision;
    assert!(node.dcs.set_sync(&record, seen.as_ref(), deadline()).await.unwrap().is_applied());
}

/// Waits for the failover key, and then simulates the handover: `leader` releases the lock and `winner` acquires it.
async fn hand_over(node: &Node, leader: &KeyValueDcs, winner: &KeyValueDcs) {
    wait_for_request(node).await;
    leader.release_leader(None, deadline()).await.unwrap();
    assert!(matches!(winner.attempt_to_acquire_leader(deadline()).await, Ok(Acquisition::Won(_))));
    winner.set_failover(&FailoverRequest::default(), None, deadline()).await.unwrap();
}

async fn wait_for_request(node: &Node) {
    let written = async {
        while node.load().await.failover.is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, written).await.expect("the request is written");
}

async fn post(node: &Node, target: &str, body: &str) -> (u16, String) {
    let response = node.send("POST", target, Some(body)).await;
    (response.status, response.body)
}

/// Must hold: R6-1, R6-2
#[tokio::test]
async fn invalid_requests_are_rejected_without_writing_the_key() {
    let (node, _members) = cluster().await;
    for (target, body, status, text) in [
        ("/failover", r#"{"foo": "bar"}"#, 400, "Failover could be performed only to a specific candidate"),
        ("/switchover", r#"{"candidate": "b"}"#, 400, "Switchover could be performed only from a specific leader"),
        ("/failover", r#"{"candidate": "b", "scheduled_at": "x"}"#, 400, "Failover can't be scheduled"),
        ("/switchover", r#"{"leader": "a", "candidate": "a"}"#, 400, "Switchover target and source are the same"),
        ("/switchover", r#"{"leader": "b"}"#, 412, "leader name does not match"),
        ("/switchover", r#"{"leader": "a", "candidate": "x"}"#, 412, "candidate does not exists"),
        ("/failover", r#"{"candidate": "x"}"#, 412, "candidate does not exists"),
    ] {
        assert_eq!(post(&node, target, body).await, (status, text.to_owned()), "{body}");
    }
    assert_eq!(node.load().await.failover, None);
    let commands = node.take_commands();
    assert!(commands.iter().all(|command| command == "wake"), "the engine receives only wake-ups from store reads: {commands:?}");
}

#[tokio::test]
async fn paused_switchover_needs_candidate_and_no_schedule() {
    let (node, _members) = cluster().await;
    let config = json!({"pause": true});
    node.dcs.set_config(config.as_object().unwrap(), None, deadline()).await.unwrap();
    let text = "Switchover is possible only to a specific candidate in a paused state";
    assert_eq!(post(&node, "/switchover", r#"{"leader": "a"}"#).await, (400, text.to_owned()));
    let body = r#"{"leader": "a", "scheduled_at": "2030-05-06T07:08Z"}"#;
    let text = "Can't schedule switchover in the paused state";
    assert_eq!(post(&node, "/switchover", body).await, (400, text.to_owned()));
}

#[tokio::test]
async fn synchronous_mode_takes_candidates_from_sync_key() {
    let (node, _members) = cluster().await;
    set_sync(&node, "on", &["b"]).await;
    let text = "candidate name does not match with sync_standby";
    assert_eq!(post(&node, "/switchover", r#"{"leader": "a", "candidate": "x"}"#).await, (412, text.to_owned()));
    set_sync(&node, "on", &[]).await;
    let text = "switchover is not possible: can not find sync_standby";
    assert_eq!(post(&node, "/switchover", r#"{"leader": "a"}"#).await, (412, text.to_owned()));
}

#[tokio::test]
async fn switchover_without_other_members_is_rejected() {
    let node = Node::start().await;
    let a = node.publish("a").await;
    a.attempt_to_acquire_leader(deadline()).await.unwrap();
    let text = "switchover is not possible: cluster does not have members except leader";
    assert_eq!(post(&node, "/switchover", r#"{"leader": "a"}"#).await, (412, text.to_owned()));
}

/// A candidate is ineligible if it is unreachable, is tagged `nofailover`, or cannot use its required watchdog.
/// Must hold: R6-1
#[tokio::test]
async fn switchover_and_failover_need_an_eligible_candidate() {
    let (node, _members) = cluster().await;
    let tagged = PeerStatus { tags: Tags(json!({"nofailover": true}).as_object().unwrap().clone()), ..eligible_peer() };
    node.peers.set_response("b", PeerAnswer::Status(tagged));
    node.peers.set_response("c", PeerAnswer::Status(PeerStatus { watchdog_failed: true, ..eligible_peer() }));
    let not_possible = |action: &str| (412, format!("{action} is not possible: no good candidates have been found"));
    assert_eq!(post(&node, "/switchover", r#"{"leader": "a"}"#).await, not_possible("switchover"));
    node.peers.set_response("b", PeerAnswer::Unreachable);
    assert_eq!(post(&node, "/failover", r#"{"candidate": "b"}"#).await, not_possible("failover"));
    assert_eq!(node.load().await.failover, None);
}

#[tokio::test]
async fn candidate_on_old_timeline_is_checked_by_member_key_tags() {
    let (node, [a, b, _c]) = cluster().await;
    node.dcs.set_history(&json!([[1, 800, "no recovery target specified"]]), deadline()).await.unwrap();
    let on = |timeline| {
        let tags = Tags(json!({"nofailover": true}).as_object().unwrap().clone());
        PeerAnswer::Status(PeerStatus { tags, timeline: Some(Timeline(timeline)), ..eligible_peer() })
    };
    let body = r#"{"leader": "a", "candidate": "b"}"#;
    node.peers.set_response("b", on(2));
    assert_eq!(post(&node, "/switchover", body).await.0, 412, "on the newest timeline, the reported nofailover tag applies");
    node.peers.set_response("b", on(1));
    let ((status, text), ()) = tokio::join!(post(&node, "/switchover", body), hand_over(&node, &a, &b));
    assert_eq!(status, 200, "{text}");
}

/// Must hold: POST /switchover
#[tokio::test]
async fn switchover_response_names_the_new_leader() {
    let (node, [a, b, _c]) = cluster().await;
    let body = r#"{"leader": "a", "candidate": "b"}"#;
    let ((status, text), ()) = tokio::join!(post(&node, "/switchover", body), hand_over(&node, &a, &b));
    assert_eq!((status, text.as_str()), (200, "Successfully switched over to \"b\""));
    // There can be several wake-ups: the waiting request wakes the loop for changes that the loop's own watch no longer sees.
    let commands = node.take_commands();
    assert!(!commands.is_empty() && commands.iter().all(|command| command == "wake"), "{commands:?}");
}

#[tokio::test]
async fn engine_view_completes_request_without_reading_the_store() {
    let (node, [a, b, _c]) = cluster().await;
    let engine = async {
        wait_for_request(&node).await;
        // With the store cut off, the request can learn the new leader only from the engine's view.
        node.plan.set_connection(Connection::Cut);
        hand_over(&node, &a, &b).await;
        loop {
            node.clock.advance(Duration::from_millis(1));
            node.cycle().await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let (status, text) = tokio::select! {
        response = post(&node, "/switchover", r#"{"leader": "a"}"#) => response,
        () = engine => unreachable!("the simulated engine loops forever"),
    };
    assert_eq!(status, 200, "{text}");
}

#[tokio::test]
async fn dead_member_does_not_delay_switchover() {
    let (node, [a, b, _c]) = cluster().await;
    let _dead = node.publish("d").await;
    let ((status, _), ()) = tokio::join!(post(&node, "/switchover", r#"{"leader": "a"}"#), hand_over(&node, &a, &b));
    assert_eq!(status, 200);
    assert!(!node.peers.has_timed_out());
}

/// Must hold: R6-4, POST /failover
#[tokio::test]
async fn response_names_winner_other_than_the_candidate() {
    let (node, [a, _b, c]) = cluster().await;
    let body = r#"{"candidate": "b"}"#;
    let ((status, text), ()) = tokio::join!(post(&node, "/failover", body), hand_over(&node, &a, &c));
    assert_eq!((status, text.as_str()), (200, "Failed over to \"c\" instead of \"b\""));
}

#[tokio::test]
async fn leaderless_failover_succeeds_once_a_leader_is_elected() {
    let (node, [a, b, _c]) = cluster().await;
    a.release_leader(None, deadline()).await.unwrap();
    let winner = async {
        wait_for_request(&node).await;
        b.attempt_to_acquire_leader(deadline()).await.unwrap();
    };
    let ((status, text), ()) = tokio::join!(post(&node, "/failover", r#"{"member": "b"}"#), winner);
    assert_eq!((status, text.as_str()), (200, "Successfully failed over to \"b\""));
}

#[tokio::test]
async fn failover_naming_the_leader_becomes_a_switchover() {
    let (node, [a, b, _c]) = cluster().await;
    let body = r#"{"leader": "a", "candidate": "b"}"#;
    let ((status, text), ()) = tokio::join!(post(&node, "/failover", body), hand_over(&node, &a, &b));
    assert_eq!((status, text.as_str()), (200, "Successfully switched over to \"b\""));
}

#[tokio::test]
async fn request_timeout_does_not_limit_slow_switchover() {
    let (node, [a, b, _c]) = cluster().await;
    let limit = Duration::from_secs(1);
    node.server.reload(&settings(), RestTimeouts { handshake: limit, request: limit }).await.unwrap();
    let slowly = async {
        tokio::time::sleep(2 * limit).await;
        hand_over(&node, &a, &b).await;
    };
    let ((status, text), ()) = tokio::join!(post(&node, "/switchover", r#"{"leader": "a"}"#), slowly);
    assert_eq!(status, 200, "{text}");
}

/// Must hold: LIV8, R6-4
#[tokio::test]
async fn request_discarded_by_the_leader_fails() {
    let (node, [a, _b, _c]) = cluster().await;
    let refuse = async {
        wait_for_request(&node).await;
        a.set_failover(&FailoverRequest::default(), None, deadline()).await.unwrap();
    };
    let ((status, text), ()) = tokio::join!(post(&node, "/switchover", r#"{"leader": "a"}"#), refuse);
    assert_eq!((status, text.as_str()), (503, "Switchover failed"));
}

/// The leader's engine records the reason in the journal, so the response must wait for its next cycle.
#[tokio::test]
async fn leader_reports_failure_only_after_next_engine_cycle() {
    let (node, [a, _b, _c]) = cluster().await;
    node.cycle().await;
    let mut response = std::pin::pin!(post(&node, "/switchover", r#"{"leader": "a"}"#));
    let refuse = async {
        wait_for_request(&node).await;
        a.set_failover(&FailoverRequest::default(), None, deadline()).await.unwrap();
        // One wake-up follows the write of the failover key, and another follows its removal.
        let mut wakes = 0;
        while wakes < 2 {
            wakes += node.take_commands().len();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        early = &mut response => panic!("{early:?}"),
        () = refuse => node.cycle().await,
    }
    assert_eq!(response.await.0, 503);
}

#[tokio::test]
async fn store_errors_during_the_wait_are_tolerated() {
    let (node, [a, b, _c]) = cluster().await;
    let winner = async {
        wait_for_request(&node).await;
        for _ in 0..3 {
            node.plan.next(Some(Call::Read), Fault::Refuse);
        }
        hand_over(&node, &a, &b).await;
    };
    let ((status, _), ()) = tokio::join!(post(&node, "/switchover", r#"{"leader": "a"}"#), winner);
    assert_eq!(status, 200);
}

#[tokio::test]
async fn failed_failover_key_write_returns_503() {
    let (node, _members) = cluster().await;
    node.configure(&json!({"retry_timeout": 3}));
    for _ in 0..100 {
        node.plan.next(Some(Call::Put), Fault::Refuse);
    }
    let (status, text) = post(&node, "/switchover", r#"{"leader": "a"}"#).await;
    assert_eq!((status, text.as_str()), (503, "failed to write failover key into DCS"));
}

/// Must hold: R6-6, POST /switchover, DELETE /switchover
#[tokio::test]
async fn switchover_can_be_scheduled_and_cancelled() {
    let (node, _members) = cluster().await;
    assert_eq!(node.send("DELETE", "/switchover", None).await.status_and_body(), (404, "no switchover is scheduled"));
    let body = r#"{"leader": "x", "candidate": "y", "scheduled_at": "2030-05-06 07:08 +02"}"#;
    assert_eq!(post(&node, "/switchover", body).await, (202, "Switchover scheduled".to_owned()));
    let scheduled = node.load().await.failover.unwrap().request;
    assert_eq!(scheduled.scheduled_at.unwrap().to_string(), "2030-05-06T07:08:00+02:00");
    assert_eq!((scheduled.leader.unwrap().as_str(), scheduled.candidate.unwrap().as_str()), ("x", "y"));
    assert_eq!(node.send("DELETE", "/switchover", None).await.status_and_body(), (200, "scheduled switchover deleted"));
    assert_eq!(node.load().await.failover, None);
    assert_eq!(node.send("DELETE", "/switchover", None).await.status, 404);
}

/// The request has waited in the socket while this agent was frozen, and `c` has taken over.
#[tokio::test]
async fn replaced_leader_rejects_stale_failover_request() {
    let (node, [a, b, c]) = cluster().await;
    node.cycle().await;
    a.release_leader(None, deadline()).await.unwrap();
    assert!(matches!(c.attempt_to_acquire_leader(deadline()).await, Ok(Acquisition::Won(_))));
    let (status, text) = post(&node, "/failover", r#"{"candidate": "b"}"#).await;
    assert!(status == 412 && text.contains("c has taken over") && node.load().await.failover.is_none(), "{text}");

    // Once this agent has seen the new leader, it accepts a request like any other member.
    node.cycle().await;
    let ((status, _), ()) = tokio::join!(post(&node, "/failover", r#"{"candidate": "b"}"#), hand_over(&node, &c, &b));
    assert_eq!(status, 200);
}
