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
use crate::console::failure::Failure;

/// How long one node may take to answer.
const ANSWER: Duration = Duration::from_secs(3);

/// The number of discovery rounds for nodes that other nodes report.
const ROUNDS: usize = 3;

/// The nodes in the `raft` section.
///
/// # Errors
///
/// The section is missing or invalid.
pub fn configured(config: &LocalConfig) -> Result<Config, String> {
    let settings = config.raft().map_err(|error| error.to_string())?;
    stores::raft_config(&settings).map_err(|error| error.to_string())
}

/// A client for Raft nodes.
#[derive(Debug)]
pub struct RaftNodes {
    cluster: RemoteCluster,
    named: Vec<Address>,
    patience: Duration,
}

impl RaftNodes {
    /// Those that the configuration names, its own first. Nothing is sent yet.
    pub fn new(config: &Config) -> Self {
        let named = config.self_addr.iter().chain(&config.partners).cloned().collect();
        Self { cluster: RemoteCluster::new(config), named, patience: ANSWER }
    }

    /// Sets the timeout per node.
    #[must_use]
    pub fn with_patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Sends a request to one node.
    ///
    /// # Errors
    ///
    /// The node does not respond.
    pub async fn ask(&self, node: &Address, request: &Request, deadline: Deadline) -> Result<Response, String> {
        let ask = async {
            self.cluster.prepare().await?;
            self.cluster.request_of(node, request, deadline.at_most(self.patience)).await
        };
        ask.await.map_err(|error| match error {
            ClusterError::NotTaken(cause) | ClusterError::NoAnswer(cause) | ClusterError::Denied(cause) => chain(&*cause),
            error @ ClusterError::Nonsense => chain(&error),
        })
    }

    /// Fetches the status of the configured nodes and of the nodes that they report.
    pub async fn look(&self, deadline: Deadline) -> View {
        let mut nodes: Vec<Seen> = Vec::new();
        let mut next = self.named.clone();
        for _ in 0..ROUNDS {
            nodes.extend(join_all(next.iter().map(|node| self.status_of(node, deadline))).await);
            let peers = nodes.iter().filter_map(|seen| seen.status.as_ref().ok()).flat_map(|status| &status.peers);
            let mut unasked: Vec<&str> = peers.filter(|peer| !peer.absent).map(|peer| peer.address.as_str()).collect();
            unasked.sort_unstable();
            unasked.dedup();
            unasked.retain(|address| nodes.iter().all(|seen| seen.address != *address));
            next = unasked.into_iter().filter_map(|address| address.parse().ok()).collect();
            if next.is_empty() {
                break;
            }
        }
        View::new(nodes)
    }

    /// The addresses under which `status` lists the node at `address`, which may be spelled differently. There are several
    /// if a name resolves to several members.
    pub(crate) async fn listed_as<'a>(&self, status: &'a Status, address: &Address, deadline: Deadline) -> Vec<&'a str> {
        let aliases = address.aliases_among(&members(status), deadline.at_most(self.patience)).await;
        if !aliases.is_empty() {
            return aliases;
        }
        // A node may answer on several interfaces.
        let Ok(Response::Identity(node)) = self.ask(address, &Request::Discover, deadline).await else { return Vec::new() };
        let own = (status.role != NodeRole::Removed).then_some((status.id, &status.address));
        let listed = status.peers.iter().map(|peer| (peer.id, &peer.address)).chain(own);
        listed.filter(|(id, _)| *id == node.id).map(|(_, address)| address.as_str()).collect()
    }

    /// Fetches the status of one node.
    pub async fn status_of(&self, node: &Address, deadline: Deadline) -> Seen {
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
pub struct Seen {
    /// The address that was queried.
    pub address: String,
    /// The status, or the error.
    pub status: Result<Status, String>,
}

/// The status of all nodes.
#[derive(Clone, Debug, PartialEq)]
pub struct View {
    /// One for each node.
    pub nodes: Vec<Seen>,
}

impl View {
    /// A node that was reached under several names counts once, under its own name if that is among them.
    fn new(mut nodes: Vec<Seen>) -> Self {
        let mut names = BTreeMap::new();
        for seen in &nodes {
            if let Ok(status) = &seen.status
                && (status.address == seen.address || !names.contains_key(&status.id))
            {
                names.insert(status.id, seen.address.clone());
            }
        }
        nodes.retain(|seen| seen.status.as_ref().map_or(true, |status| names.get(&status.id) == Some(&seen.address)));
        Self { nodes }
    }

    /// The statuses of the nodes that responded.
    pub fn statuses(&self) -> impl Iterator<Item = &Status> {
        self.nodes.iter().filter_map(|seen| seen.status.as_ref().ok())
    }

    /// The leader's status, if there is a leader with a quorum.
    pub fn leader(&self) -> Option<&Status> {
        self.statuses().filter(|status| status.role == NodeRole::Leader && status.has_quorum).max_by_key(|status| status.term)
    }

    /// The best-informed status: the leader's, or else that of the most advanced node.
    ///
    /// # Errors
    ///
    /// No node answers.
    pub fn best(&self) -> Result<&Status, Failure> {
        let furthest = || self.statuses().max_by_key(|status| (status.has_quorum, status.term, status.commit));
        self.leader().or_else(furthest).ok_or_else(|| {
            let problem = |seen: &Seen| seen.status.as_ref().err().map(|problem| format!("{}: {problem}", seen.address));
            let problems: Vec<String> = self.nodes.iter().filter_map(problem).collect();
            Failure::error(format!("Cannot reach any node of the Raft cluster: {}", problems.join("; ")))
        })
    }

    /// The status of the node queried at `address`.
    pub fn at(&self, address: &str) -> Option<&Seen> {
        self.nodes.iter().find(|seen| seen.address == address)
    }
}

/// The addresses of all members that a node knows of, its own among them.
pub fn members(status: &Status) -> Vec<&str> {
    let own = (status.role != NodeRole::Removed).then_some(status.address.as_str());
    let mut all: Vec<&str> = own.into_iter().chain(status.peers.iter().map(|peer| peer.address.as_str())).collect();
    all.sort_unstable();
    all
}

/// Whether the leader lists the member at `address` as a voter. A member that is about to be replaced does not count.
pub fn votes(leader: &Status, address: &str) -> bool {
    let here: Vec<&PeerStatus> = leader.peers.iter().filter(|peer| peer.address == address).collect();
    leader.address == address || (!here.is_empty() && here.iter().all(|peer| peer.voter && !peer.absent))
}
