//! Tests of `/restart`, `/reinitialize`, `/reload` and `/sigterm`.

use ha_engine::RestartAnswer;
use serde_json::json;

use crate::node::rest::testing::{Node, deadline};

/// Must hold: POST /restart
#[tokio::test]
async fn each_restart_outcome_has_its_status_and_message() {
    let node = Node::start().await;
    for (outcome, status, text) in [
        (RestartAnswer::Restarted, 200, "restarted successfully"),
        (RestartAnswer::ConditionsNotMet, 503, "restart conditions are not satisfied"),
        (RestartAnswer::Busy("reinitialize".to_owned()), 503, "reinitialize already in progress"),
        (RestartAnswer::StaysOut("reinitialize it"), 503, "reinitialize it"),
        (RestartAnswer::StillStarting, 503, "postgres is still starting"),
        (RestartAnswer::Failed, 503, "restart failed"),
    ] {
        node.script.lock().unwrap().restart = outcome;
        assert_eq!(node.send("POST", "/restart", None).await.status_and_body(), (status, text));
    }
    assert_eq!(node.take_commands().len(), 6);
}

/// Must hold: POST /restart
#[tokio::test]
async fn restart_conditions_reach_the_engine() {
    let node = Node::start().await;
    let body = r#"{"role": "replica", "postgres_version": "15.2", "timeout": "1min", "restart_pending": true}"#;
    assert_eq!(node.send("POST", "/restart", Some(body)).await.status, 200);
    let commands = node.take_commands();
    for part in ["Some(\"replica\")", "Some(150002)", "Some(60s)", "restart_pending: true"] {
        assert!(commands[0].contains(part), "{part}: {commands:?}");
    }
    let bad = node.send("POST", "/restart", Some(r#"{"role": "boss"}"#)).await;
    assert_eq!(bad.status_and_body(), (400, "PostgreSQL role should be either primary, standby_leader, or replica"));
    assert_eq!(node.take_commands(), Vec::<String>::new());
}

/// Must hold: R6-6, POST /restart, DELETE /restart
#[tokio::test]
async fn restart_can_be_scheduled_and_cancelled() {
    let node = Node::start().await;
    let body = r#"{"schedule": "2030-05-06 07:08+02", "role": "replica"}"#;
    assert_eq!(node.send("POST", "/restart", Some(body)).await.status_and_body(), (202, "Restart scheduled"));
    assert_eq!(node.take_commands(), ["restart at 2030-05-06T07:08:00+02:00 {\"role\":\"replica\"}"]);
    node.script.lock().unwrap().schedule_accepted = false;
    let again = node.send("POST", "/restart", Some(body)).await;
    assert_eq!(again.status_and_body(), (409, "Another restart is already scheduled"));
    let past = node.send("POST", "/restart", Some(r#"{"schedule": "2029-01-01T00:00Z"}"#)).await;
    assert_eq!(past.status_and_body(), (422, "Cannot schedule restart in the past"));

    assert_eq!(node.send("DELETE", "/restart", None).await.status_and_body(), (200, "scheduled restart deleted"));
    node.script.lock().unwrap().schedule_deleted = false;
    assert_eq!(node.send("DELETE", "/restart", None).await.status_and_body(), (404, "no restarts are scheduled"));
}

#[tokio::test]
async fn restart_cannot_be_scheduled_in_maintenance_mode() {
    let node = Node::start().await;
    let config = json!({"pause": true});
    node.dcs.set_config(config.as_object().unwrap(), None, deadline()).await.unwrap();
    for body in [r#"{"role": "boss", "schedule": "x"}"#, r#"{"schedule": null}"#] {
        let response = node.send("POST", "/restart", Some(body)).await;
        assert_eq!(response.status_and_body(), (500, "Can't schedule restart in the paused state"));
    }
    assert_eq!(node.send("POST", "/restart", Some("{}")).await.status, 200);
}

/// Must hold: POST /reinitialize
#[tokio::test]
async fn reinitialize_passes_flags_and_reports_refusals() {
    let node = Node::start().await;
    for (body, command) in [
        (None, "reinitialize force=false from_leader=false"),
        (Some("{}"), "reinitialize force=false from_leader=false"),
        (Some(r#"{"force": true}"#), "reinitialize force=true from_leader=false"),
        (Some(r#"{"force": "On", "from_leader": 1}"#), "reinitialize force=true from_leader=true"),
        (Some(r#"{"from-leader": "yes"}"#), "reinitialize force=false from_leader=true"),
        (Some(r#"{"force": "maybe", "from_leader": null}"#), "reinitialize force=false from_leader=false"),
    ] {
        assert_eq!(node.send("POST", "/reinitialize", body).await.status_and_body(), (200, "reinitialize started"));
        assert_eq!(node.take_commands(), [command]);
    }
    for (refusal, text, kind) in [
        (ha_engine::ReinitializeRefusal::NoLeader, "Cluster has no leader, can not reinitialize", "no_leader"),
        (ha_engine::ReinitializeRefusal::Busy("restart".to_owned()), "restart already in progress", "busy"),
        (ha_engine::ReinitializeRefusal::Other("the volume has no leader".to_owned()), "the volume has no leader", "failed"),
    ] {
        node.script.lock().unwrap().reinitialize_refusal = Some(refusal);
        let response = node.send("POST", "/reinitialize", None).await;
        assert_eq!((response.status_and_body(), response.header("x-quorate-error")), ((503, text), Some(kind)));
    }
}

/// Must hold: POST /reload, POST /sigterm
#[tokio::test]
async fn reload_is_scheduled_and_sigterm_is_only_acknowledged() {
    let node = Node::start().await;
    assert_eq!(node.send("POST", "/reload", None).await.status_and_body(), (202, "reload scheduled"));
    assert_eq!(node.send("POST", "/sigterm", None).await.status_and_body(), (202, "shutdown scheduled"));
    assert_eq!(node.take_commands(), ["reload"]);
}
