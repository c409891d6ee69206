use super::*;
use crate::ctl::testing::{Captured, console};
use crate::raft::testing::Nodes;

/// Runs the recovery of a node with `answers` as console input. Returns its output and its result.
async fn recover(nodes: &Nodes, position: usize, force: bool, answers: &[&str]) -> (String, Result<(), String>) {
    let printed = Captured::default();
    let result = run(&nodes.config(position, nodes.addresses.len()), force, &mut console(&printed, answers)).await;
    (printed.text(), result.map_err(|failure| failure.to_string()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_needs_stopped_node_lost_majority_and_typed_id() {
    let mut nodes = Nodes::start(3).await;
    let cluster = nodes.status(0).await.unwrap().cluster;

    let (_, result) = recover(&nodes, 0, true, &[]).await;
    assert!(result.is_err_and(|problem| problem.contains("is in use by another process")), "a running node must be refused");

    nodes.stop_node(0).await;
    nodes.until("the others have a leader", |statuses| statuses.len() == 2 && statuses.iter().all(|status| status.leader.is_some())).await;
    let (printed, result) = recover(&nodes, 0, true, &[]).await;
    assert!(result.is_err_and(|problem| problem.contains("the majority is not lost")), "{printed}");

    nodes.stop_node(1).await;
    // A vote that is still in transit could make the last node the leader for one election timeout.
    let silent = |peer: &dcs_raft::status::PeerStatus| peer.last_contact_ms.is_none_or(|ago| ago > 1_000);
    nodes.until("the last node has lost its peers", |last| last[0].leader.is_none() && last[0].peers.iter().all(silent)).await;
    let (_, result) = recover(&nodes, 0, true, &[]).await;
    let both = format!("This node with {} is a majority of the 3 members", nodes.addresses[2]);
    assert!(result.as_ref().is_err_and(|problem| problem.starts_with(&both)), "{result:?}");

    nodes.stop_node(2).await;
    let (printed, result) = recover(&nodes, 0, false, &["yes"]).await;
    assert!(printed.contains(&cluster.to_string()), "{printed}");
    assert!(result.is_err_and(|problem| problem.ends_with("nothing was changed")));

    let (printed, result) = recover(&nodes, 0, false, &[&cluster.to_string()]).await;
    assert_eq!(result, Ok(()), "{printed}");
    assert!(
        printed.contains("everything after entry") && printed.contains("is the only member of a new Raft cluster; the previous files"),
        "{printed}"
    );

    nodes.start_node(0, 3).await;
    let statuses = nodes.until("the recovered node is the leader", |statuses| statuses.len() == 1 && statuses[0].leader.is_some()).await;
    assert_ne!(statuses[0].cluster, cluster);
    assert!(statuses[0].peers.is_empty() && statuses[0].has_quorum);

    // A later recovery from old files is rejected.
    let (_, result) = recover(&nodes, 1, true, &[]).await;
    assert!(result.is_err_and(|problem| problem.contains("another cluster already exists")));
}

#[tokio::test]
async fn recovery_without_raft_storage_fails() {
    let nodes = Nodes::prepare(1);
    let (_, result) = recover(&nodes, 0, true, &[]).await;
    assert!(result.as_ref().is_err_and(|problem| problem.contains("there is no Raft storage")), "{result:?}");
    assert!(!nodes.data_dir(0).exists(), "the inspection must not create the directory");
}
