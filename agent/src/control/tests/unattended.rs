//! Tests the guarantees for programs that call the client without an operator: ordered effects, bounded waits and exact errors.

use serde_json::Value;

use super::*;

const FROZEN: Duration = secs(86_400);
const CONFIG: (&str, &str) = ("config", r#"{"ttl":30}"#);
const PENDING: &str = r#"{"api_url":"http://pg1:8008/patroni","state":"running","role":"replica","pending_restart":true}"#;
const ACCEPTED: &str = r#"{"rejected":[],"warnings":[],"unchecked":[],"uncatalogued":[]}"#;

fn parameter_patch() -> Value {
    json!({"postgresql": {"parameters": {"max_connections": 200}}})
}

/// Returns the status of a Quorate agent that has applied the configuration at `revision`.
fn applied(revision: impl ToString, is_pending: bool) -> String {
    json!({"state": "running", "pending_restart": is_pending, "quorate": {"config_revision": revision.to_string()}}).to_string()
}

/// Scripts `count` identical status responses. The client polls five times a second.
fn repeat(tool: Tool, count: usize, status: &str) -> Tool {
    (0..count).fold(tool, |tool, _| tool.agent(STATUS, 200, status))
}

/// Returns the revision of the first write to a new [`demo`] with [`CONFIG`].
async fn next_revision() -> String {
    let client = demo(&[CONFIG]).await.client();
    client.patch_config(&client.config().await.unwrap(), &json!({"ttl": 40})).await.unwrap().revision.to_string()
}

#[tokio::test(start_paused = true)]
async fn patch_returns_once_members_apply_and_publish_it() {
    let tool = repeat(demo(&[CONFIG]).await, 10, &applied("old", false)).agent(STATUS, 200, &applied(next_revision().await, true));
    let tool = tool.agent("POST http://pg1:8008/validate", 200, ACCEPTED);
    tool.put_later("members/pg1", PENDING, secs(5));
    let (client, began) = (tool.client(), Instant::now());
    client.patch_config(&client.config().await.unwrap(), &parameter_patch()).await.unwrap();
    assert!(client.topology().await.unwrap().member("pg1").unwrap().pending_restart);
    assert_eq!(began.elapsed().as_secs(), 5, "the unreachable members cause no further wait");
}

/// Patroni applies a configuration at the end of the cycle that has read it, so only the next read proves that it is applied.
#[tokio::test(start_paused = true)]
async fn patch_waits_for_two_store_reads_of_patroni() {
    let status = |seen: u64| json!({"state": "running", "dcs_last_seen": seen}).to_string();
    let tool = repeat(repeat(demo(&[CONFIG]).await, 10, &status(100)), 10, &status(110)).agent(STATUS, 200, &status(120));
    let (client, began) = (tool.client(), Instant::now());
    client.patch_config(&client.config().await.unwrap(), &json!({"ttl": 40})).await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 4);
}

#[tokio::test(start_paused = true)]
async fn patch_error_names_member_that_never_applies_it() {
    let tool = demo(&[CONFIG]).await.agent(STATUS, 200, &applied("old", false));
    let (client, began) = (tool.client(), Instant::now());
    let error = client.patch_config(&client.config().await.unwrap(), &json!({"ttl": 40})).await.unwrap_err();
    assert!(error.kind == ErrorKind::Unfinished && error.message.contains("pg1"), "{error}");
    assert!(began.elapsed() < secs(61) && tool.stored("config").unwrap().contains("40"));
}

#[tokio::test(start_paused = true)]
async fn patch_waits_for_member_after_one_failed_status_request() {
    let tool = repeat(demo(&[CONFIG]).await.agent(STATUS, 502, "Bad Gateway"), 40, &applied("old", false));
    let client = tool.agent(STATUS, 200, &applied(next_revision().await, false)).client();
    let began = Instant::now();
    client.patch_config(&client.config().await.unwrap(), &json!({"ttl": 40})).await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 8);
}

#[tokio::test(start_paused = true)]
async fn patch_reports_member_that_rejects_or_defers_it() {
    let status = |revision: &str, reason: &str| {
        json!({"state": "running", "quorate": {"config_revision": "old", "unapplied_config": {"revision": revision, "reason": reason}}})
            .to_string()
    };
    let revision = next_revision().await;
    for (reason, expected) in [("rejected", "pg1 has rejected"), ("deferred", "pg1 defers")] {
        let client = demo(&[CONFIG]).await.agent(STATUS, 200, &status(&revision, reason)).client();
        let error = client.patch_config(&client.config().await.unwrap(), &json!({"ttl": 40})).await.unwrap_err();
        assert!(error.kind == ErrorKind::Unfinished && error.message.contains(expected), "{error}");
    }
    // The patch corrects a rejected configuration.
    let tool = repeat(demo(&[CONFIG]).await, 5, &status("earlier", "rejected")).agent(STATUS, 200, &applied(revision, false));
    let client = tool.client();
    client.patch_config(&client.config().await.unwrap(), &json!({"ttl": 40})).await.unwrap();
}

/// Another client has just written the configuration.
#[tokio::test(start_paused = true)]
async fn conditional_restart_waits_until_configuration_is_applied() {
    let tool = demo(&[CONFIG]).await;
    let revision = tool.client().config().await.unwrap().revision;
    tool.put_later("members/pg1", PENDING, secs(2));
    let tool = repeat(tool, 10, &applied("old", false)).agent(STATUS, 200, &applied(revision, true));
    let (tool, began) = (tool.agent("POST http://pg1:8008/restart", 200, "restarted successfully"), Instant::now());
    tool.client().restart("pg1", Restart::default().if_pending()).await.unwrap();
    assert!(began.elapsed() >= secs(2));
}

#[tokio::test(start_paused = true)]
async fn quoratectl_restart_sees_preceding_edit_config() {
    let tool = repeat(demo(&[CONFIG]).await, 10, &applied("old", false)).agent(STATUS, 200, &applied(next_revision().await, true));
    let mut tool = tool.agent("POST http://pg1:8008/validate", 200, ACCEPTED).agent("POST http://pg1:8008/restart", 200, "restarted");
    tool.put_later("members/pg1", PENDING, secs(2));
    tool.run(&["edit-config", "demo", "-p", "max_connections=200", "--force"]).await;
    let outcome = tool.run(&["restart", "demo", "--pending", "--force"]).await;
    assert!(outcome.printed.contains("Success: restart on member pg1"), "{}", outcome.transcript());
}

#[tokio::test(start_paused = true)]
async fn topology_reflects_completed_restart() {
    let tool = demo(&[("members/pg1", PENDING)]).await.agent("POST http://pg1:8008/restart", 200, "restarted successfully");
    let tool = tool.agent(STATUS, 200, r#"{"state":"running"}"#);
    tool.put_later("members/pg1", DEMO[4].1, secs(3));
    tool.client().restart("pg1", Restart::default()).await.unwrap();
    assert!(!tool.client().topology().await.unwrap().member("pg1").unwrap().pending_restart);
}

#[tokio::test(start_paused = true)]
async fn failover_with_frozen_leader_returns_after_promotion() {
    // A promotion at 3 s precedes the client's fallback to the store. A stored request could then cause a second failover.
    for (promoted_at, returned_at, is_stored) in [(22, 22, true), (3, 6, false)] {
        let tool = demo(&[]).await.slow("//pg0:", FROZEN);
        tool.put_later("leader", "pg1", secs(promoted_at));
        tool.put_later("members/pg1", PRIMARY, secs(promoted_at));
        let began = Instant::now();
        assert_eq!(tool.client().failover("pg1").await.unwrap().new_leader, "pg1");
        assert_eq!((began.elapsed().as_secs(), tool.stored("failover").is_some()), (returned_at, is_stored));
    }
}

#[tokio::test(start_paused = true)]
async fn stored_request_is_withdrawn_if_leader_already_changed() {
    let request = dcs_core::model::FailoverRequest { candidate: Some("pg1".into()), ..Default::default() };
    for (leader, expected) in [("pg0", None), ("pg2", Some("pg2".into()))] {
        let tool = demo(&[("leader", leader), ("failover", r#"{"member":"pg1"}"#)]).await;
        assert_eq!(tool.client().withdraw_if_superseded(Some(&"pg0".into()), &request).await, expected);
        assert_eq!(tool.stored("failover").unwrap().contains("pg1"), expected.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn quoratectl_falls_back_to_store_if_leader_is_frozen() {
    let mut tool = demo(&[]).await.slow("//pg0:", FROZEN);
    let outcome = tokio::time::timeout(secs(10), tool.run(&["failover", "demo", "--candidate", "pg1", "--force"])).await.unwrap();
    assert!(outcome.printed.contains("falling back to DCS") && tool.stored("failover").is_some(), "{}", outcome.transcript());
}

#[tokio::test(start_paused = true)]
async fn frozen_agent_is_detected_before_request_timeout() {
    let (client, began) = (demo(&[]).await.slow("//pg1:", FROZEN).client(), Instant::now());
    assert_eq!(kind(client.restart("pg1", Restart::default()).await), ErrorKind::Unreachable);
    assert_eq!(kind(client.reload("pg1").await), ErrorKind::Unreachable);
    assert!(began.elapsed() < secs(40));

    let tool = demo(&[]).await.slow("//pg0:", FROZEN).agent("PATCH http://pg1:8008/config", 401, "no auth header received");
    assert_eq!(kind(tool.client().pause().await), ErrorKind::Unauthorized, "the next member gets the request");
}

#[tokio::test(start_paused = true)]
async fn client_waits_for_slow_request_to_live_agent() {
    // A liveness response of any status counts: Patroni reports 503 during a long cycle.
    let tool = demo(&[]).await.slow("POST", secs(300)).agent("GET http://pg0:8008/liveness", 503, "");
    let tool = tool.agent("POST http://pg0:8008/restart", 200, "restarted successfully").agent(SWITCHOVER, 503, "Switchover failed");
    tool.client().restart("pg0", Restart::default()).await.unwrap();
    assert_eq!((kind(tool.client().switchover(Switchover::default()).await), tool.stored("failover")), (ErrorKind::Failed, None));
}

/// Calls each method that needs the cluster, and returns its name, its error and its duration.
async fn fail_every_method(client: &Client) -> Vec<(&'static str, ErrorKind, Duration)> {
    let base = demo(&[CONFIG]).await.client().config().await.unwrap();
    let request = OperationRequest::upgrade(18, None);
    let mut failures = Vec::new();
    macro_rules! call {
        ($($method:ident($($argument:expr),*);)+) => {$(
            let began = Instant::now();
            let error = client.$method($($argument),*).await.map(drop).expect_err(stringify!($method));
            failures.push((stringify!($method), error.kind, began.elapsed()));
        )+};
    }
    call! {
        topology();
        switchover(Switchover::default());
        failover("pg1");
        force_failover("pg1");
        restart("pg1", Restart::default());
        rolling_restart(Restart::default(), |_| ());
        reinitialize("pg1", Reinitialize::default());
        reload("pg1");
        pause();
        resume();
        config();
        patch_config(&base, &json!({"ttl": 40}));
        patch_config(&base, &parameter_patch());
        backup(|_| ());
        operation();
        check_operation(&request);
        prepare_operation(&request);
    }
    failures
}

#[tokio::test(start_paused = true)]
async fn timeout_applies_to_store_requests_in_every_method() {
    let client = demo(&[]).await.client_without_store().with_timeout(secs(2));
    for (method, kind, took) in fail_every_method(&client).await {
        assert!(kind == ErrorKind::Store && took <= secs(2), "{method}: {kind:?} after {took:?}");
    }
    assert!(tokio::time::timeout(secs(3), client.changes().next()).await.unwrap().unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn timeout_applies_to_status_requests_and_waits() {
    let client = demo(&[CONFIG]).await.slow("GET", FROZEN).agent("PATCH http://pg0:8008/config", 200, "{}").client().with_timeout(secs(1));
    let within = secs(3);
    tokio::time::timeout(within, client.check()).await.unwrap();
    tokio::time::timeout(within, client.reinitialize("pg1", Reinitialize::default())).await.unwrap().unwrap_err();
    assert_eq!(kind(tokio::time::timeout(within, client.pause()).await.unwrap()), ErrorKind::Unfinished);
}

#[tokio::test(start_paused = true)]
async fn every_method_reports_no_cluster_for_wrong_scope() {
    // The second store has a plain leader election with the same name.
    for keys in [&[][..], &[("leader", "alice")]] {
        for (method, kind, _) in fail_every_method(&Tool::with(keys).await.client()).await {
            assert_eq!(kind, ErrorKind::NoCluster, "{method} with {keys:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_without_running_agents_still_exists() {
    let client = Tool::with(&[DEMO[0], CONFIG]).await.client();
    assert!(client.topology().await.unwrap().members.is_empty());
    assert_eq!(kind(client.switchover(Switchover::default()).await), ErrorKind::NoLeader);
    assert_eq!(kind(client.backup(|_| ()).await), ErrorKind::Unreachable);
    client.patch_config(&client.config().await.unwrap(), &parameter_patch()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn patch_is_not_stored_if_validation_is_denied() {
    for (responses, expected) in [
        (&[("pg0", 401, "no auth header received")][..], Err(ErrorKind::Unauthorized)),
        (&[("pg0", 200, ACCEPTED), ("pg1", 403, "Access is denied")], Err(ErrorKind::Unauthorized)),
        // No agent responds, as with a wrong client certificate.
        (&[], Err(ErrorKind::Unreachable)),
        // One member's response is enough, and Patroni does not support validation.
        (&[("pg0", 200, ACCEPTED)], Ok(())),
        (&[("pg0", 501, "Unsupported method")], Ok(())),
    ] {
        let mut tool = demo(&[CONFIG]).await;
        for (member, status, text) in responses {
            tool = tool.agent(&format!("POST http://{member}:8008/validate"), *status, text);
        }
        let client = tool.client();
        let outcome = client.patch_config(&client.config().await.unwrap(), &parameter_patch()).await;
        assert_eq!(outcome.map(drop).map_err(|error| error.kind), expected, "{responses:?}");
        assert_eq!(tool.stored("config").unwrap() != CONFIG.1, expected.is_ok(), "{responses:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn patch_that_agent_cannot_load_is_invalid() {
    let validate = "POST http://pg0:8008/validate";
    let tool = demo(&[CONFIG]).await.agent(validate, 422, "`postgresql.pg_hba` must be a list").agent(validate, 200, ACCEPTED);
    let client = tool.client();
    let error = client.patch_config(&client.config().await.unwrap(), &parameter_patch()).await.unwrap_err();
    assert!(error.kind == ErrorKind::Invalid && error.message.contains("must be a list"), "{error}");
}

#[test]
fn constructed_results_round_trip_through_json() {
    fn round_trip<T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug>(value: &T) -> Value {
        let json = serde_json::to_value(value).unwrap();
        assert_eq!(&serde_json::from_value::<T>(json.clone()).unwrap(), value);
        json
    }
    let mut standby = Member::new("b", Role::SyncStandby);
    standby.state = Some(dcs_core::model::ServerState::StartFailed);
    standby.tags.0.insert("nofailover".to_owned(), true.into());
    let topology = Topology::new([standby, Member::new("a", Role::Leader)]);
    let change = round_trip(&Change::new(topology, Some(LeaderChange::new(None, "a", Reason::ManualFailover))));
    let standby = &change["topology"]["members"][1];
    assert_eq!(json!([standby["role"], standby["state"], standby["tags"]]), json!(["sync_standby", "start failed", {"nofailover": true}]));
    assert_eq!(json!([change["topology"]["leader"], change["leader"]["reason"]]), json!(["a", "manual_failover"]));

    let report = Report::new("demo", [Finding::new(Severity::Warning, "member.lag", "b lags", "wait")]);
    assert_eq!(round_trip(&report)["status"], "warning");
    assert_eq!(round_trip(&Error::new(ErrorKind::NoLeader, "none"))["kind"], "no_leader");
}
