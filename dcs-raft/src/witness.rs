//! Distinguishes witnesses, which only vote, from nodes whose processes also register as cluster members.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;

use crate::cluster::{Cluster, ClusterError};
use crate::command::{Operation, Transaction};
use crate::identity::NodeId;

/// A witness stores an empty value under this prefix and its node ID. A cluster's keys begin with a slash, so they cannot collide.
const PREFIX: &str = "witnesses/";
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// For this long after a node's start, a partner without a connection may still be connecting.
const CONNECTING_MS: u64 = 10_000;

fn key(id: NodeId) -> String {
    format!("{PREFIX}{}", id.0)
}

/// Records that node `id` is a witness, retrying until the cluster has a majority.
pub(crate) async fn announce(cluster: Arc<dyn Cluster>, id: NodeId) {
    let put = Transaction { then: vec![Operation::Put { key: key(id), value: Vec::new(), handle: None }], ..Transaction::default() };
    while cluster.propose(put.clone(), Deadline::after(ATTEMPT_TIMEOUT)).await.is_err() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// The number of reachable nodes that are not witnesses.
pub(crate) async fn count_others(cluster: &dyn Cluster, deadline: Deadline) -> Result<usize, ClusterError> {
    let Some(status) = cluster.node_status(deadline).await? else { return Ok(0) };
    let witnesses = cluster.read(PREFIX, deadline).await?.keys;
    let peers = status.peers.iter().filter(|peer| peer.connected || (!peer.absent && status.uptime_ms < CONNECTING_MS));
    Ok(peers.map(|peer| peer.id).chain([status.id]).filter(|id| witnesses.iter().all(|stored| stored.key != key(*id))).count())
}
