//! Trials with deleted files, a full disk, and files that belong to another node or cluster.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_raft::identity::NodeId;
use dcs_raft::message::Request;
use dcs_raft::status::{NodeRole, Status};
use serde_json::{Map, Value};

use crate::support::load::{put, read_from};
use crate::support::nodes::{Nodes, Options, participates, soon};
use crate::support::{TIMEOUT, eventually};

pub(crate) async fn node_resumes_after_disk_space_is_freed() {
    let nodes = Nodes::start(Options::quick(3)).await;
    put(&nodes, "/a", b"1").await;
    // Fill the leader's disk, because its failure affects the cluster most.
    let full = nodes.leader().await;
    // The limit leaves a little room. It also applies to the node's log file, which must always stay below it.
    let size = std::fs::metadata(nodes.data(full).join("raft.db")).expect("its file").len().max(1 << 20);
    nodes.limit_files(full, Some(size));
    let others: Vec<usize> = (0..nodes.len()).filter(|node| *node != full).collect();
    for number in 0..size >> 17 {
        put(&nodes, &format!("/large/{number}"), &vec![b'x'; 1 << 18]).await;
    }
    let statuses = nodes
        .until("the node says that it cannot write, and the others go on", |statuses| {
            let problem = statuses[full].as_ref().and_then(|status| status.storage_problem.as_deref());
            let led = |node: &usize| {
                let leader = statuses[*node].as_ref().filter(|status| status.has_quorum).and_then(|status| status.leader.clone());
                leader.is_some_and(|leader| leader != nodes.address(full).to_string())
            };
            problem.is_some() && others.iter().all(led)
        })
        .await;
    let problem = statuses[full].as_ref().and_then(|status| status.storage_problem.clone()).unwrap_or_default();
    assert!(problem.contains("raft.db") && problem.contains("File too large"), "{problem}");
    nodes.wait_for_log(full, "this node is suspended until it can write again").await;
    put(&nodes, "/a", b"3").await;
    for node in &others {
        assert_eq!(read_from(&nodes, *node, "/a").await.as_deref(), Some(&b"3"[..]));
    }
    // The suspended node must not serve a stale read.
    let stale = nodes.client_of(full).cluster().read("/a", Deadline::after(Duration::from_millis(500))).await;
    assert!(stale.is_err(), "{stale:?}");

    nodes.limit_files(full, None);
    let statuses = nodes.serve().await;
    assert_eq!(statuses[full].as_ref().and_then(|status| status.storage_problem.clone()), None);
    assert_eq!(read_from(&nodes, full, "/a").await.as_deref(), Some(&b"3"[..]));
    // The node counts toward the majority again: with another node down, no write commits without it.
    nodes.kill(others[0]);
    put(&nodes, "/a", b"4").await;
    assert_eq!(read_from(&nodes, full, "/a").await.as_deref(), Some(&b"4"[..]));
}

pub(crate) async fn wiped_node_rejoins_under_a_new_id() {
    let nodes = Nodes::start(Options::quick(3)).await;
    put(&nodes, "/a", b"1").await;
    let mut newest = None;
    for lost in [0, 1, 2, 0] {
        // The rejoining node must respond to a leader whose new id is not in its initial member list.
        if let Some(newest) = newest {
            make_leader(&nodes, newest).await;
        }
        let before = id_of(&nodes, lost).await;
        nodes.kill(lost);
        nodes.wipe(lost);
        nodes.start_node(lost);
        nodes
            .until("three voters, without the one that is gone", |statuses| {
                let without = |status: &Status| status.id != before && status.peers.iter().all(|peer| peer.id != before);
                statuses.iter().all(|status| participates(status, 3) && status.as_ref().is_some_and(without))
            })
            .await;
        assert_eq!(read_from(&nodes, lost, "/a").await.as_deref(), Some(&b"1"[..]));
        newest = Some(lost);
    }
    nodes.assert_no_errors_logged();
}

/// Transfers leadership to `node`.
async fn make_leader(nodes: &Nodes, node: usize) {
    let to = Some(id_of(nodes, node).await);
    eventually("the node leads", TIMEOUT, || async {
        match nodes.status(node).await {
            Some(status) if status.role == NodeRole::Leader => Ok(()),
            seen => {
                let response = nodes.client().request(&Request::Transfer { to }, soon()).await;
                Err(format!("{seen:?}; the leader says {response:?}"))
            }
        }
    })
    .await;
}

async fn id_of(nodes: &Nodes, node: usize) -> NodeId {
    nodes.status(node).await.expect("a running node").id
}

pub(crate) async fn a_node_with_the_files_of_another_cluster_is_refused() {
    let (nodes, others) = (Nodes::start(Options::quick(3)).await, Nodes::start(Options::quick(1)).await);
    put(&nodes, "/a", b"ours").await;
    put(&others, "/a", b"theirs").await;
    let theirs = others.status(0).await.expect("a running node").cluster;
    others.kill(0);
    nodes.kill(2);
    nodes.wipe(2);
    std::fs::rename(others.data(0), nodes.data(2)).expect("its files");
    nodes.start_node(2);
    // The node logs the reason, and so do the peers that connect to it.
    let reason = format!("its files belong to another cluster, {theirs}");
    nodes.wait_for_log(2, &reason).await;
    for node in 0..2 {
        nodes.wait_for_log(node, &reason).await;
    }
    // The node must not serve clients from the wrong cluster's data.
    let response = nodes.client_of(2).cluster().read("/a", Deadline::after(Duration::from_millis(500))).await;
    assert!(response.is_err(), "{response:?}");
    put(&nodes, "/a", b"ours still").await;
    for node in 0..2 {
        let status = nodes.status(node).await.expect("a running node");
        assert!(status.has_quorum && status.cluster != theirs, "{status:?}");
    }
    // After a wipe, the node rejoins.
    nodes.kill(2);
    nodes.wipe(2);
    nodes.start_node(2);
    nodes.serve().await;
    assert_eq!(read_from(&nodes, 2, "/a").await.as_deref(), Some(&b"ours still"[..]));
}

pub(crate) async fn a_second_node_on_the_same_files_does_not_start() {
    let nodes = Nodes::start(Options::quick(1)).await;
    let second = Nodes::prepare(Options::quick(1));
    let data_dir = Value::from(nodes.data(0).display().to_string());
    let section: Map<String, Value> = second.section(0).into_iter().chain([("data_dir".to_owned(), data_dir)]).collect();
    // Nodes may share a directory. The address selects the files in it.
    second.start_node_with(0, &nodes.section(0));
    let status = second.ended(0).await;
    assert_eq!(status.code(), Some(1));
    second.wait_for_log(0, "is in use by another process").await;
    second.wait_for_log(0, "give each node its own `raft.self_addr`, or its own `raft.data_dir`").await;
    put(&nodes, "/a", b"1").await;
    // Killing the first process releases its file lock.
    nodes.kill(0);
    second.start_node_with(0, &section);
    eventually("the second one serves", TIMEOUT, || async {
        let read = second.client().request(&Request::Read { prefix: "/a".to_owned() }, soon()).await;
        match read {
            Ok(dcs_raft::message::Response::Keys { keys, .. }) if keys.len() == 1 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}
