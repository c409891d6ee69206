//! Queries each Raft node directly, so that a minority or a leaderless node is visible too.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::{Deadline, chain};
use dcs_raft::cluster::ClusterError;
use dcs_raft::message::{Request, Response};
use dcs_raft::status::{NodeRole, PeerStatus, Status};
use dcs_raft::transport::Address;
use dcs_raft::{Config, RemoteCluster};
use futures::future::join_all;

use crate::config::{LocalConfig, stores};
use crate::control::error::{Error, ErrorKind};

/// The default timeout for a request to one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of discovery rounds for nodes that other nodes report.
const DISCOVERY_ROUNDS: usize = 3;

/// Returns the Raft configuration from the `raft` section.
///
/// # Errors
///
/// The section is missing or invalid.
pub(crate) fn configured(config: &LocalConfig) -> Result<Config, String> {
    let settings = config.raft().map_err(|error| error.to_string())?;
    stores::raft_config(&settings).map_err(|error| error.to_string())
}

/// A client for Raft nodes.
#[derive(Debug)]
pub(crate) struct RaftNodes {
    cluster: RemoteCluster,
    configured_nodes: Vec<Address>,
    node_timeout: Duration,
}

impl RaftNodes {
    /// Creates a client for the nodes in `config`, with `self_addr` first. Sends no request.
    pub(crate) fn new(config: &Config) -> Self {
        let configured_nodes = config.self_addr.iter().chain(&config.partners).cloned().collect();
        Self { cluster: RemoteCluster::new(config), configured_nodes, node_timeout: NODE_TIMEOUT }
    }

    /// Sets the timeout per node.
    #[must_use]
    pub(crate) fn with_timeout(self, node_timeout: Duration) -> Self {
        Self { node_timeout, ..self }
    }

    /// Sends a request to one node.
    ///
    /// # Errors
    ///
    /// The node does not respond.
    pub(crate) async fn ask(&self, node: &Address, request: &Request, deadline: Deadline) -> Result<Response, String> {
        let send = async {
            self.cluster.prepare().await?;
            self.cluster.request_of(node, request, deadline.at_most(self.node_timeout)).await
        };
        send.await.map_err(|error| match error {
            ClusterError::NotTaken(cause) | ClusterError::NoAnswer(cause) | ClusterError::Denied(cause) => chain(&*cause),
            error @ ClusterError::Nonsense => chain(&error),
        })
    }

    /// Fetches the status of the configured nodes and of the nodes that they report.
    pub(crate) async fn look(&self, deadline: Deadline) -> View {
        let mut nodes: Vec<Seen> = Vec::new();
        let mut next = self.configured_nodes.clone();
        for _ in 0..DISCOVERY_ROUNDS {
            nodes.extend(join_all(next.iter().map(|node| self.status_of(node, deadline))).await);
            let peers = nodes.iter().filter_map(|node| node.status.as_ref().ok()).flat_map(|status| &status.peers);
            let mut unqueried: Vec<&str> = peers.filter(|peer| !peer.absent).map(|peer| peer.address.as_str()).collect();
            unqueried.sort_unstable();
            unqueried.dedup();
            unqueried.retain(|address| nodes.iter().all(|node| node.address != *address));
            next = unqueried.into_iter().filter_map(|address| address.parse().ok()).collect();
            if next.is_empty() {
                break;
            }
        }
        View::new(nodes)
    }

    /// Returns the addresses under which `status` lists the node at `address`, which may be spelled differently. There are several if a
    /// host name resolves to several members.
    pub(crate) async fn listed_as<'a>(&self, status: &'a Status, address: &Address, deadline: Deadline) -> Vec<&'a str> {
        let aliases = address.aliases_among(&members(status), deadline.at_most(self.node_timeout)).await;
        if !aliases.is_empty() {
            return aliases;
        }
        // A node may listen on several interfaces, so match it by node ID.
        let Ok(Response::Identity(node)) = self.ask(address, &Request::Discover, deadline).await else { return Vec::new() };
        let own = (status.role != NodeRole::Removed).then_some((status.id, &status.address));
        let listed = status.peers.iter().map(|peer| (peer.id, &peer.address)).chain(own);
        listed.filter(|(id, _)| *id == node.id).map(|(_, address)| address.as_str()).collect()
    }

    /// Fetches the status of one node.
    pub(crate) async fn status_of(&self, node: &Address, deadline: Deadline) -> Seen {
        let status = match self.ask(node, &Request::Status, deadline).await {
            Ok(Response::Status(status)) => Ok(*status),
            Ok(Response::Unknown(problem) | Response::Refused(problem)) | Err(problem) => Err(problem),
            Ok(_) => Err("unexpected response".to_owned()),
        };
        Seen { address: node.to_string(), status }
    }
}

/// The status of one node.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Seen {
    /// The address that was queried.
    pub address: String,
    /// The status, or the error.
    pub status: Result<Status, String>,
}

/// The status of all nodes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct View {
    /// The result for each node.
    pub nodes: Vec<Seen>,
}

impl View {
    /// Keeps one entry for a node that was reached at several addresses, preferably the address that the node itself reports.
    fn new(mut nodes: Vec<Seen>) -> Self {
        let mut names = BTreeMap::new();
        for node in &nodes {
            if let Ok(status) = &node.status
                && (status.address == node.address || !names.contains_key(&status.id))
            {
                names.insert(status.id, node.address.clone());
            }
        }
        nodes.retain(|node| node.status.as_ref().map_or(true, |status| names.get(&status.id) == Some(&node.address)));
        Self { nodes }
    }

    /// Returns the statuses of the nodes that responded.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = &Status> {
        self.nodes.iter().filter_map(|node| node.status.as_ref().ok())
    }

    /// Returns the leader's status, if there is a leader with a quorum.
    pub(crate) fn leader(&self) -> Option<&Status> {
        self.statuses().filter(|status| status.role == NodeRole::Leader && status.has_quorum).max_by_key(|status| status.term)
    }

    /// Returns the most authoritative status: the leader's, or else that of the most advanced node.
    ///
    /// # Errors
    ///
    /// No node responded.
    pub(crate) fn best(&self) -> Result<&Status, Error> {
        let most_advanced = || self.statuses().max_by_key(|status| (status.has_quorum, status.term, status.commit));
        self.leader().or_else(most_advanced).ok_or_else(|| {
            let problem = |node: &Seen| node.status.as_ref().err().map(|problem| format!("{}: {problem}", node.address));
            let problems: Vec<String> = self.nodes.iter().filter_map(problem).collect();
            Error::new(ErrorKind::Unreachable, format!("Cannot reach any node of the Raft cluster: {}", problems.join("; ")))
        })
    }
}

/// Returns the sorted addresses of all members in `status`, including the node's own unless it was removed.
pub(crate) fn members(status: &Status) -> Vec<&str> {
    let own = (status.role != NodeRole::Removed).then_some(status.address.as_str());
    let mut all: Vec<&str> = own.into_iter().chain(status.peers.iter().map(|peer| peer.address.as_str())).collect();
    all.sort_unstable();
    all
}

/// Whether the leader lists the member at `address` as a voter. A member that is about to be replaced does not count.
pub(crate) fn votes(leader: &Status, address: &str) -> bool {
    let matching: Vec<&PeerStatus> = leader.peers.iter().filter(|peer| peer.address == address).collect();
    leader.address == address || (!matching.is_empty() && matching.iter().all(|peer| peer.voter && !peer.absent))
}
