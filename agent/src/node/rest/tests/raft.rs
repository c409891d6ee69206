//! Tests of `/raft`, and of the embedded store's metrics.

use dcs_raft::status::NodeRole;
use serde_json::{Value, json};

use crate::node::rest::testing::{Node, settings};
use crate::raft::testing::Nodes;

#[tokio::test]
async fn agent_without_raft_node_returns_404() {
    let node = Node::start().await;
    assert_eq!(node.get("/raft").await.status_and_body(), (404, "this agent is not a node of the embedded store (raft)"));
    assert!(!node.get("/metrics").await.body.contains("quorate_raft"));
}

/// Must hold: GET /raft, quorate_raft_is_leader, quorate_raft_has_quorum, quorate_raft_term, quorate_raft_commit_index
/// Must hold: quorate_raft_applied_index, quorate_raft_log_entries, quorate_raft_peer_connected
/// Must hold: quorate_raft_peer_match_index, quorate_raft_peer_last_contact_seconds
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_node_reports_status_and_metrics() {
    let nodes = Nodes::start(3).await;
    // On a busy machine the leader may change between two polls; then poll again.
    let (leader, status, response, metrics) = loop {
        let leader = nodes.until_complete(3).await;
        let position = nodes.addresses.iter().position(|address| *address == leader).unwrap();
        let api = Node::with_raft(&settings(), Some(nodes.node(position).handle())).await;
        let status = nodes.status(position).await.unwrap();
        let (response, metrics) = (api.get("/raft").await, api.get("/metrics").await.body);
        if nodes.until_complete(3).await == leader && nodes.status(position).await.unwrap().term == status.term {
            break (leader, status, response, metrics);
        }
    };
    assert_eq!(response.status, 200);
    let shown = response.json();
    assert_eq!(shown["id"], Value::String(status.id.to_string()), "the ID is a string, so that no JSON parser rounds it");
    assert_eq!(shown["cluster"], Value::String(format!("{:032x}", status.cluster.0)));
    assert_eq!((&shown["role"], &shown["leader"]), (&json!("leader"), &json!(leader)));
    assert_eq!(shown["has_quorum"], json!(true));
    let peers: Vec<&str> = shown["peers"].as_array().unwrap().iter().map(|peer| peer["address"].as_str().unwrap()).collect();
    assert_eq!(peers.len(), 2);

    for line in [
        "# TYPE quorate_raft_is_leader gauge".to_owned(),
        r#"quorate_raft_is_leader{scope="batman",name="a"} 1"#.to_owned(),
        r#"quorate_raft_has_quorum{scope="batman",name="a"} 1"#.to_owned(),
        format!(r#"quorate_raft_term{{scope="batman",name="a"}} {}"#, status.term),
        format!(r#"quorate_raft_peer_connected{{scope="batman",name="a",peer="{}"}} 1"#, peers[0]),
        format!(r#"quorate_raft_peer_connected{{scope="batman",name="a",peer="{}"}} 1"#, peers[1]),
    ] {
        assert!(metrics.lines().any(|shown| shown == line), "{line} is missing in\n{metrics}");
    }
    for name in ["commit_index", "applied_index", "log_entries", "peer_match_index", "peer_last_contact_seconds"] {
        assert!(
            metrics.contains(&format!("# HELP quorate_raft_{name} ")) && metrics.contains(&format!("\nquorate_raft_{name}{{")),
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_node_without_cluster_returns_503_with_reason() {
    let mut nodes = Nodes::prepare(3);
    nodes.start_node(0, 3).await;
    let api = Node::with_raft(&settings(), Some(nodes.node(0).handle())).await;
    let response = api.get("/raft").await;
    assert_eq!(response.status, 503);
    assert!(response.json()["problem"].is_string(), "{}", response.body);
    let metrics = api.get("/metrics").await.body;
    assert!(metrics.contains("quorate_raft_has_quorum{scope=\"batman\",name=\"a\"} 0\n"), "{metrics}");
    assert!(!metrics.contains("quorate_raft_term"));
    nodes.stop_node(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_raft_node_returns_503_without_blocking() {
    let mut nodes = Nodes::start(1).await;
    assert_eq!(nodes.status(0).await.unwrap().role, NodeRole::Leader);
    let api = Node::with_raft(&settings(), Some(nodes.node(0).handle())).await;
    nodes.stop_node(0).await;
    let response = api.get("/raft").await;
    assert_eq!(response.status, 503);
    assert!(response.json()["problem"].as_str().unwrap().contains("the Raft node stopped"), "{}", response.body);
}
