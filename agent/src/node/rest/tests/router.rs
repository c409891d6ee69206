//! Tests of `POST /router`.

use serde_json::json;

use crate::node::rest::testing::Node;

#[tokio::test]
async fn router_registers_and_receives_server_state() {
    let node = Node::start().await;
    let first = node.send("POST", "/router", Some(r#"{"name": "r"}"#)).await.json();
    assert!(first["serving"].is_boolean() && first["hold"].is_null(), "{first}");
    let outdated = json!({"name": "r", "seen": {"serving": first["serving"], "hold": {"id": 1, "drain_ms": 0, "remaining_ms": 0}}});
    assert_eq!(node.send("POST", "/router", Some(&outdated.to_string())).await.json(), first);
    for invalid in [json!({"name": ""}), json!({"name": "a\nb"}), json!({"name": "a".repeat(513)}), json!({"name": "r", "drained": -1})] {
        assert_eq!(node.send("POST", "/router", Some(&invalid.to_string())).await.status, 400, "{invalid}");
    }
}
