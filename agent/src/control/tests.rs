//! Tests the client on an in-memory store, with scripted agents.

mod unattended;

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use super::*;
use crate::ctl::testing::{DEMO, Tool};

const SWITCHOVER: &str = "POST http://pg0:8008/switchover";
const STATUS: &str = "GET http://pg1:8008/patroni";
const PRIMARY: &str = r#"{"api_url":"http://pg1:8008/patroni","state":"running","role":"primary","timeline":2}"#;

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

async fn demo(more: &[(&'static str, &'static str)]) -> Tool {
    Tool::with(&[&DEMO[..], more].concat()).await
}

fn kind<T: std::fmt::Debug>(outcome: Result<T, Error>) -> ErrorKind {
    outcome.unwrap_err().kind
}

#[tokio::test(start_paused = true)]
async fn catching_up_requires_streaming_same_timeline_and_low_lag() {
    for (record, expected) in [
        (r#"{"state":"running","replication_state":"streaming","timeline":1,"replay_lsn":67171324}"#, true),
        (r#"{"state":"running","replication_state":"streaming","timeline":1,"replay_lsn":67171323,"xlog_location":67171424}"#, false),
        (r#"{"state":"running","replication_state":"streaming","timeline":2,"replay_lsn":67171424}"#, false),
        (r#"{"state":"running","replication_state":"streaming","timeline":1}"#, false),
        (r#"{"state":"running","timeline":1,"replay_lsn":67171424}"#, false),
    ] {
        let topology = demo(&[("members/pg1", record)]).await.client().topology().await.unwrap();
        assert_eq!((topology.has_caught_up("pg1", 100), topology.has_caught_up("pg0", 100)), (expected, false), "{record}");
    }
    assert_eq!(kind(Tool::with(&[]).await.client().topology().await), ErrorKind::NoCluster);
}

#[tokio::test(start_paused = true)]
async fn refusals_have_specific_error_kinds() {
    let client = demo(&[("config", r#"{"synchronous_mode":true}"#), ("sync", r#"{"leader":"pg0","sync_standby":"pg2"}"#)]).await.client();
    assert_eq!(kind(client.switchover(Switchover::to("pg1").if_led_by("pg2")).await), ErrorKind::NotLeader);
    assert_eq!(kind(client.switchover(Switchover::to("pg0")).await), ErrorKind::IsLeader);
    assert_eq!(kind(client.switchover(Switchover::to("pg2")).await), ErrorKind::NoCandidate);
    assert_eq!(kind(client.switchover(Switchover::to_site("west")).await), ErrorKind::NoCandidate);
    assert_eq!(kind(client.switchover(Switchover::to("pg9")).await), ErrorKind::UnknownMember);
    assert_eq!(kind(client.failover("pg1").await), ErrorKind::MayLoseCommits);
    assert_eq!(kind(client.resume().await), ErrorKind::AlreadySet);
    assert_eq!(kind(client.restart("pg9", Restart::default()).await), ErrorKind::UnknownMember);
    assert_eq!(kind(Tool::with(&DEMO[2..]).await.client().switchover(Switchover::default()).await), ErrorKind::NoLeader);
    for (status, text, expected, is_refusal) in [
        (401, "no auth header received", ErrorKind::Unauthorized, true),
        (412, "candidate name does not match with sync_standby", ErrorKind::NoCandidate, true),
        (412, "leader name does not match", ErrorKind::NotLeader, true),
        (400, "Switchover is possible only to a specific candidate in a paused state", ErrorKind::Paused, true),
        (501, "Unsupported method", ErrorKind::Unsupported, true),
        (503, "Switchover failed", ErrorKind::Failed, false),
    ] {
        let tool = demo(&[]).await.agent(SWITCHOVER, status, text);
        let error = tool.client().switchover(Switchover::default()).await.unwrap_err();
        assert_eq!((error.kind, error.status, error.is_refusal(), tool.stored("failover")), (expected, Some(status), is_refusal, None));
    }
}

#[tokio::test(start_paused = true)]
async fn slow_switchover_waits_for_new_leaders_promotion() {
    let tool = demo(&[]).await.agent(SWITCHOVER, 503, "Switchover status unknown").effect(SWITCHOVER, "failover", r#"{"leader":"pg0"}"#);
    tool.put_later("leader", "pg1", secs(60));
    tool.put_later("members/pg1", PRIMARY, secs(90));
    let began = Instant::now();
    assert_eq!(kind(tool.client().with_timeout(secs(5)).switchover(Switchover::default()).await), ErrorKind::Unfinished);
    let client = tool.client();
    let moved = tokio::spawn(async move { client.switchover(Switchover::to("pg1")).await }).await.unwrap().unwrap();
    assert_eq!((moved.old_leader, moved.new_leader, began.elapsed().as_secs()), (Some("pg0".into()), "pg1".into(), 90));
}

#[tokio::test(start_paused = true)]
async fn failover_fails_when_cluster_drops_stored_request() {
    let tool = demo(&[]).await;
    tool.put_later("failover", "{}", secs(30));
    let began = Instant::now();
    assert_eq!((kind(tool.client().failover("pg1").await), began.elapsed().as_secs()), (ErrorKind::Failed, 30));
}

#[tokio::test(start_paused = true)]
async fn reinitialize_waits_for_copy_beyond_client_timeout() {
    let old = r#"{"state":"running","postmaster_start_time":"old"}"#;
    let empty = r#"{"state":"stopped","role":"uninitialized"}"#;
    let started = async || demo(&[]).await.agent("POST http://pg1:8008/reinitialize", 200, "started").agent(STATUS, 200, old);
    let mut tool = started().await.agent(STATUS, 200, old).agent(STATUS, 503, r#"{"state":"stopping"}"#);
    for _ in 0..1000 {
        tool = tool.agent(STATUS, 503, r#"{"state":"creating replica","role":"uninitialized"}"#);
    }
    let (tool, began) =
        (tool.agent(STATUS, 503, empty).agent(STATUS, 200, r#"{"state":"running","postmaster_start_time":"new"}"#), Instant::now());
    tool.client().with_timeout(secs(10)).reinitialize("pg1", Reinitialize::default()).await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 200);
    let failing = started().await.agent(STATUS, 503, empty);
    assert_eq!(kind(failing.client().reinitialize("pg1", Reinitialize::default()).await), ErrorKind::Failed);
}

#[tokio::test(start_paused = true)]
async fn restart_waits_for_server_that_is_still_starting() {
    for (state, expected) in [("running", Ok(())), ("start failed", Err(ErrorKind::Failed)), ("starting", Err(ErrorKind::Unfinished))] {
        let tool = demo(&[]).await.agent("POST http://pg1:8008/restart", 503, "postgres is still starting");
        let tool = tool.agent(STATUS, 503, r#"{"state":"starting"}"#).agent(STATUS, 503, &json!({"state": state}).to_string());
        assert_eq!(tool.client().restart("pg1", Restart::default()).await.map_err(|error| error.kind), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn patch_rejects_stale_base_and_new_invalid_values() {
    // An existing invalid value must not block other changes.
    let tool = demo(&[("config", r#"{"ttl":30,"maximum_lag_on_failover":"much","a":1}"#)]).await;
    let client = tool.client();
    let base = client.config().await.unwrap();
    for patch in [json!({"ttl": "soon"}), json!([])] {
        assert_eq!(kind(client.patch_config(&base, &patch).await), ErrorKind::Invalid);
    }
    let patched = client.patch_config(&base, &json!({"ttl": 40, "a": null})).await.unwrap();
    assert_eq!(kind(client.patch_config(&base, &json!({"ttl": 50})).await), ErrorKind::Conflict);
    assert_eq!(client.config().await.unwrap(), patched);
    assert_eq!(tool.stored("config").unwrap(), r#"{"ttl":40,"maximum_lag_on_failover":"much"}"#);
}

#[tokio::test(start_paused = true)]
async fn busy_consumer_receives_leader_change_with_reason() {
    let journal = |rule: &str| {
        let accepted = json!({"rule": "request.accepted", "last_time": "2", "facts": {"request": "switchover"}});
        json!({"entries": [accepted, {"rule": rule, "last_time": "3"}]}).to_string()
    };
    for (request, last_rule, expected) in [
        (r#"{"leader":"pg0"}"#, None, Reason::Switchover),
        (r#"{"member":"pg1"}"#, None, Reason::ManualFailover),
        ("{}", None, Reason::Failover),
        (r#"{"leader":"pg0","scheduled_at":"2999-01-01T00:00:00+00:00"}"#, None, Reason::Failover),
        // Left over from the change that made pg0 the leader.
        (r#"{"leader":"pg2"}"#, None, Reason::Failover),
        ("{}", Some("follow"), Reason::Switchover),
        ("{}", Some("request.impossible"), Reason::Failover),
    ] {
        let tool = last_rule.into_iter().fold(demo(&[]).await, |tool, rule| tool.agent("GET http://pg0:8008/journal", 200, &journal(rule)));
        let mut changes = tool.client().changes();
        let first = changes.next().await.unwrap().unwrap();
        assert_eq!((first.leader, first.topology.leader), (None, Some("pg0".into())));
        for (at, key, value) in [(1, "failover", request), (2, "leader", "pg1"), (3, "failover", "{}"), (4, "members/pg1", PRIMARY)] {
            tool.put_later(key, value, secs(at));
        }
        sleep(secs(10)).await;
        let change = changes.next().await.unwrap().unwrap();
        assert_eq!(change.leader, Some(LeaderChange { old: Some("pg0".into()), new: "pg1".into(), reason: expected }), "{request}");
        assert!(!change.topology.member("pg1").unwrap().streaming, "the change carries the newest topology");
        assert!(tokio::time::timeout(secs(60), changes.next()).await.is_err(), "nothing else has changed");
    }
}

#[tokio::test(start_paused = true)]
async fn stream_reports_missing_cluster_until_it_exists() {
    let tool = Tool::with(&[]).await;
    let mut changes = tool.client().changes();
    assert_eq!(kind(changes.next().await.unwrap()), ErrorKind::NoCluster);
    tool.put_later("members/pg1", PRIMARY, secs(60));
    let change = changes.next().await.unwrap().unwrap();
    assert!(change.topology.member("pg1").is_some() && change.leader.is_none(), "{change:?}");
}

#[tokio::test(start_paused = true)]
async fn idle_streams_rely_on_watch_and_poll_rarely() {
    let tool = demo(&[("config", r#"{"synchronous_mode":true}"#)]).await;
    let client = tool.client();
    let mut streams = [client.changes(), client.changes()];
    for changes in &mut streams {
        changes.next().await.unwrap().unwrap();
    }
    let before = tool.store_requests();
    sleep(secs(103)).await;
    assert_eq!(tool.store_requests() - before, 2 * 10, "each stream reads once in ten seconds");

    let updates = [("sync", r#"{"leader":"pg0","sync_standby":"pg1"}"#), ("status", r#"{"optime":999999999}"#), ("members/pg1", PRIMARY)];
    for (key, value) in updates {
        tool.put_later(key, value, secs(1));
        for changes in &mut streams {
            tokio::time::timeout(secs(2), changes.next()).await.expect(key).unwrap().unwrap();
        }
    }
}

/// The watch reports neither the client's own write nor a change that another call has already loaded.
#[tokio::test(start_paused = true)]
async fn stream_reports_change_that_another_call_loaded() {
    let client = demo(&[]).await.client();
    let mut changes = client.changes();
    assert!(!changes.next().await.unwrap().unwrap().topology.paused);
    sleep(secs(1)).await;
    client.dcs.set_config(json!({"pause": true}).as_object().unwrap(), None, client.deadline()).await.unwrap();
    client.topology().await.unwrap();
    assert!(tokio::time::timeout(secs(1), changes.next()).await.unwrap().unwrap().unwrap().topology.paused);
}

#[tokio::test(start_paused = true)]
async fn reload_failure_is_reported_by_client_and_quoratectl() {
    for (status, expected, exit) in [(200, Ok(Reloaded::Applied), 0), (202, Ok(Reloaded::Scheduled), 0), (422, Err(ErrorKind::Invalid), 1)]
    {
        let mut tool = demo(&[]).await.agent("POST http://pg1:8008/reload?wait=true", status, "text");
        assert_eq!(tool.client().reload("pg1").await.map_err(|error| error.kind), expected);
        let outcome = tool.run(&["reload", "demo", "pg1", "--force", "--wait"]).await;
        assert_eq!(outcome.failure.map_or(0, |failure| failure.exit_status()), exit);
    }
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn opening_client_reports_unusable_settings() {
    let tls = crate::config::typed::Tls::trusting("/nonexistent/ca.pem");
    for (opened, expected) in [
        (Client::from_url("etcd3://127.0.0.1?protocl=https", "demo").await, "did you mean `protocol`?"),
        (Client::from_url("etcd3://127.0.0.1", "").await, "`scope` is missing"),
        (Client::from_file("/nonexistent/node.yml").await, "/nonexistent/node.yml"),
        (Client::builder("demo").url("etcd3://127.0.0.1").tls(&tls).open().await, "/nonexistent/ca.pem"),
    ] {
        let error = opened.unwrap_err();
        assert!(error.kind == ErrorKind::Settings && error.message.contains(expected), "{error}");
    }
}

/// Applications spawn these futures on a multi-threaded runtime, so they must be `Send`.
#[tokio::test(start_paused = true)]
async fn every_operation_can_be_spawned() {
    let client = demo(&[("config", r#"{"pause":true}"#)]).await.client();
    let outcomes = tokio::spawn(async move {
        let _ = (client.check().await, client.changes().next().await);
        let rolling = client.rolling_restart(Restart::default(), |_| ()).await;
        [kind(rolling), kind(client.pause().await), kind(client.reinitialize("pg1", Reinitialize::default()).await)]
    });
    assert_eq!(outcomes.await.unwrap(), [ErrorKind::Paused, ErrorKind::AlreadySet, ErrorKind::Unreachable]);
}
