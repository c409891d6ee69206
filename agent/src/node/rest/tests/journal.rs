//! Tests of `GET /journal`, and of the entries that the REST API adds to the journal.

use http::Method;
use serde_json::{Value, json};

use crate::config::{BasicAuth, RestApiSettings};
use crate::node::rest::testing::{Node, TEST_TIMEOUT, settings};
use ha_engine::settings::Secret;

/// Must hold: GET /journal
#[tokio::test]
async fn empty_journal_is_readable_without_password() {
    let protected =
        RestApiSettings { authentication: Some(BasicAuth { username: "admin".to_owned(), password: Secret::new("secret") }), ..settings() };
    let node = Node::with(&protected).await;
    let response = node.get("/journal").await;
    assert_eq!(response.status, 200, "reading needs no password");
    let journal: Value = serde_json::from_str(&response.body).unwrap();
    let health = json!({"status": "healthy", "evidence": []});
    assert_eq!(journal, json!({"name": "a", "scope": "batman", "forgotten": 0, "entries": [], "health": health, "members": {}}));
    assert_eq!(node.send(Method::POST.as_str(), "/journal", None).await.status, 501, "the journal is read-only");
}

/// Must hold: GET /journal
#[tokio::test]
async fn invalid_journal_parameters_are_rejected() {
    let node = Node::start().await;
    for target in ["/journal?since=yesterday", "/journal?since=2030-01-01T00:00:00", "/journal?limit=many"] {
        assert_eq!(node.get(target).await.status, 400, "{target}");
    }
    assert_eq!(node.get("/journal?since=2030-01-01T00:00:00Z&limit=5").await.status, 200);
}

#[tokio::test]
async fn rejected_requests_are_recorded_in_the_journal() {
    let node = Node::start().await;
    node.send("POST", "/switchover", Some(r#"{"leader": "b"}"#)).await;
    node.send("POST", "/failover", Some(r#"{"foo": "bar"}"#)).await;
    // The records pass through the engine's mailbox, so they may arrive after the responses.
    let recorded = async {
        while node.script.lock().unwrap().notes.len() < 2 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, recorded).await.expect("both rejections are recorded");
    let notes = node.script.lock().unwrap().notes.clone();
    assert_eq!(
        notes,
        [
            "request.refused: rejected a switchover request: leader name does not match",
            "request.refused: rejected a failover request: Failover could be performed only to a specific candidate",
        ]
    );
}
