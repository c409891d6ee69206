//! Trials in which nodes and clients have the wrong password.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_raft::RemoteCluster;
use dcs_raft::cluster::ClusterError;
use dcs_raft::message::Request;
use serde_json::{Map, Value};

use crate::support::load::{put, read_from};
use crate::support::nodes::{Nodes, Options, participates};

const WRONG: &str = "peer authentication failed: `raft.password` differs";

fn protected() -> Options {
    Options { password: Some("secret"), ..Options::quick(3) }
}

fn with_password(nodes: &Nodes, node: usize, password: &str) -> Map<String, Value> {
    nodes.section(node).into_iter().chain([("password".to_owned(), password.into())]).collect()
}

pub(crate) async fn a_new_node_with_another_password_does_not_join() {
    let nodes = Nodes::start(protected()).await;
    put(&nodes, "/a", b"1").await;
    nodes.kill(2);
    nodes.wipe(2);
    nodes.start_node_with(2, &with_password(&nodes, 2, "guess"));
    // Both sides log the failure.
    nodes.wait_for_log(2, WRONG).await;
    for node in 0..2 {
        nodes.wait_for_log(node, WRONG).await;
    }
    put(&nodes, "/a", b"2").await;
    let outsider = RemoteCluster::new(&nodes.client_config_with(Some("guess")));
    // The client reaches only the node with the same wrong password, which has no cluster. The other nodes reject it.
    let at_outsider = outsider.request_of(&address(&nodes, 2), &Request::Discover, deadline()).await;
    assert!(matches!(&at_outsider, Ok(dcs_raft::message::Response::Identity(identity)) if identity.cluster.is_none()), "{at_outsider:?}");
    for node in 0..2 {
        let response = outsider.request_of(&address(&nodes, node), &Request::Discover, deadline()).await;
        assert!(matches!(response, Err(ClusterError::Denied(_))), "{response:?}");
    }
    // Give the client the correct password.
    outsider.reload(&nodes.client_config()).await.expect("a password can be used");
    let response = outsider.request_of(&address(&nodes, 0), &Request::Discover, deadline()).await;
    assert!(matches!(&response, Ok(dcs_raft::message::Response::Identity(identity)) if identity.cluster.is_some()), "{response:?}");
    nodes.kill(2);
    nodes.start_node(2);
    nodes.serve().await;
    assert_eq!(read_from(&nodes, 2, "/a").await.as_deref(), Some(&b"2"[..]));
}

pub(crate) async fn member_with_wrong_password_is_excluded() {
    let nodes = Nodes::start(protected()).await;
    put(&nodes, "/a", b"1").await;
    nodes.kill(2);
    let earlier_logs = [nodes.log(0), nodes.log(1)];
    assert!(earlier_logs.iter().all(|log| !log.contains(WRONG)), "{earlier_logs:?}");
    nodes.start_node_with(2, &with_password(&nodes, 2, "guess"));
    for node in 0..3 {
        nodes.wait_for_log(node, WRONG).await;
    }
    put(&nodes, "/a", b"2").await;
    // The member has its files but no contact with the other nodes, so it must not serve reads.
    let alone = RemoteCluster::new(&nodes.client_config_with(Some("guess")));
    let read = alone.cluster().read("/a", Deadline::after(Duration::from_secs(1))).await;
    assert!(read.is_err(), "{read:?}");
    nodes.kill(2);
    nodes.start_node(2);
    nodes.until("all take part again", |statuses| statuses.iter().all(|status| participates(status, 3))).await;
    assert_eq!(read_from(&nodes, 2, "/a").await.as_deref(), Some(&b"2"[..]));
}

fn address(nodes: &Nodes, node: usize) -> dcs_raft::transport::Address {
    nodes.address(node).to_string().parse().expect("an address")
}

fn deadline() -> Deadline {
    Deadline::after(Duration::from_secs(20))
}
