//! Tests of `/config`, the dynamic configuration.

use std::time::Duration;

use dcs_core::Dcs as _;
use dcs_core::fault::{Call, Fault};
use serde_json::{Value, json};

use crate::node::rest::testing::{Node, deadline};

impl Node {
    async fn store(&self, config: Value) {
        self.member("observer").set_config(config.as_object().unwrap(), None, deadline()).await.unwrap();
    }

    async fn stored(&self) -> Option<Value> {
        self.load().await.config.map(|config| Value::Object(config.data.unwrap()))
    }

    async fn patch(&self, patch: Value) -> (u16, Value) {
        let response = self.send("PATCH", "/config", Some(&patch.to_string())).await;
        (response.status, serde_json::from_str(&response.body).unwrap_or_default())
    }
}

/// Must hold: GET /config
#[tokio::test]
async fn get_uses_engine_view_until_it_expires() {
    let node = Node::start().await;
    assert_eq!(node.get("/config").await.status, 502);
    node.store(json!({"ttl": 30})).await;
    assert_eq!(node.get("/config").await.status, 502);
    node.cycle().await;
    assert_eq!(node.get("/config").await.json(), json!({"ttl": 30}));
    node.store(json!({"ttl": 40})).await;
    assert_eq!(node.get("/config").await.json(), json!({"ttl": 30}));
    node.clock.advance(Duration::from_secs(30));
    assert_eq!(node.get("/config").await.json(), json!({"ttl": 40}));
}

/// Must hold: R5-1, PATCH /config
#[tokio::test]
async fn patch_changes_named_keys_and_wakes_the_loop() {
    let node = Node::start().await;
    node.store(json!({"ttl": 30, "postgresql": {"parameters": {"max_connections": 100}}})).await;
    let (status, config) = node.patch(json!({"postgresql": {"parameters": {"max_connections": null}}, "loop_wait": 5})).await;
    let expected = json!({"ttl": 30, "postgresql": {"parameters": {}}, "loop_wait": 5});
    assert_eq!((status, &config), (200, &expected));
    assert_eq!(node.stored().await, Some(expected));
    // One wake-up is for the write, and one for reading a configuration that is newer than the engine's view.
    assert_eq!(node.take_commands(), ["wake", "wake"]);
}

#[tokio::test]
async fn patch_without_changes_is_not_written() {
    let node = Node::start().await;
    node.store(json!({"ttl": "30", "pause": "true"})).await;
    let before = node.load().await.config.unwrap().revision;
    assert_eq!(node.patch(json!({"ttl": 30, "absent": null})).await, (200, json!({"ttl": "30", "pause": "true"})));
    assert_eq!(node.load().await.config.unwrap().revision, before);
    assert_eq!(node.patch(json!({"pause": true})).await, (200, json!({"ttl": "30", "pause": true})));
}

#[tokio::test]
async fn patch_without_stored_configuration_returns_503() {
    let node = Node::start().await;
    assert_eq!(node.patch(json!({"ttl": 30})).await.0, 503);
    assert_eq!(node.stored().await, None);
}

/// Must hold: R5-2
#[tokio::test]
async fn concurrent_patches_both_apply_or_one_conflicts() {
    let node = Node::start().await;
    for round in 0..20 {
        node.store(json!({"ttl": 30})).await;
        let (one, other) = tokio::join!(node.patch(json!({"a": round})), node.patch(json!({"b": round})));
        let stored = node.stored().await.unwrap();
        for (key, (status, _)) in [("a", one), ("b", other)] {
            assert!(matches!(status, 200 | 409), "{status}");
            assert_eq!(stored.get(key).is_some(), status == 200, "{stored}");
        }
        node.take_commands();
    }
}

/// Must hold: PUT /config
#[tokio::test]
async fn put_replaces_configuration_unless_unchanged() {
    let node = Node::start().await;
    let put = async |body: &str| node.send("PUT", "/config", Some(body)).await;
    assert_eq!(put(r#"{"ttl": 30}"#).await.status_and_body(), (200, r#"{"ttl": 30}"#));
    assert_eq!(node.stored().await, Some(json!({"ttl": 30})));
    let before = node.load().await.config.unwrap().revision;
    assert_eq!(put(r#"{"ttl": "30"}"#).await.status, 200);
    assert_eq!(node.load().await.config.unwrap().revision, before);
    assert_eq!(put(r#"{"loop_wait": 5, "nothing": null}"#).await.status, 200);
    assert_eq!(node.stored().await, Some(json!({"loop_wait": 5, "nothing": null})));
    assert_eq!(put("{}").await.status, 400);
}

#[tokio::test]
async fn patch_is_retried_after_refused_store_connection() {
    let node = Node::start().await;
    node.store(json!({"ttl": 30})).await;
    node.plan.next(Some(Call::Put), Fault::Refuse);
    assert_eq!(node.patch(json!({"ttl": 40})).await.0, 200);
    assert_eq!(node.stored().await, Some(json!({"ttl": 40})));
}

#[tokio::test]
async fn invalid_value_is_stored_with_a_warning_header() {
    let node = Node::start().await;
    node.store(json!({"ttl": 30})).await;
    let valid = node.send("PATCH", "/config", Some(r#"{"ttl": 40}"#)).await;
    assert_eq!((valid.status, valid.header("warning")), (200, None));
    let response = node.send("PATCH", "/config", Some(r#"{"synchronous_mode": "qo\"u\r\nrum"}"#)).await;
    let warning = "299 - \"`synchronous_mode` is qourum, and must be on, off or quorum: synchronous replication is off\"";
    assert_eq!((response.status, response.header("warning")), (200, Some(warning)));
}

#[tokio::test]
async fn only_newly_invalid_backup_schedule_is_rejected() {
    let node = Node::start().await;
    let before = json!({"quorate": {"backup_schedule": "nightly"}});
    for method in ["PATCH", "PUT"] {
        for (schedule, status) in [("0 25 * * *", 400), ("nightly", 200), ("0 * * * *", 200)] {
            node.store(before.clone()).await;
            let body = json!({"ttl": 40, "quorate": {"backup_schedule": schedule}});
            let response = node.send(method, "/config", Some(&body.to_string())).await;
            let expected = if status == 200 { body } else { before.clone() };
            assert_eq!((response.status, node.stored().await), (status, Some(expected)), "{method} {schedule}");
        }
    }
}

#[tokio::test]
async fn configuration_cannot_exceed_the_value_limit() {
    let node = Node::start().await;
    node.store(json!({"ttl": 30})).await;
    for (key, count, status) in [("a", 2_000_000, 413), ("a", 60_000, 200), ("b", 60_000, 413), ("b", 1, 200)] {
        assert_eq!(node.patch(json!({key: vec![0; count]})).await.0, status, "{key} {count}");
    }
}
