//! Identifiers of nodes, clusters and proposals.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Identifies one node with one set of files. A node that lost its files rejoins under a new id, so it cannot vote a second time in
/// a term whose vote it has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Identifies a cluster: its founding nodes and all nodes that joined later. The id is chosen at random at founding, and nodes with
/// different cluster ids reject each other's peer connections, whatever their addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Identifies one proposal of one client. The client may send the proposal repeatedly; the cluster applies it at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProposalId {
    /// The client id, chosen at random when the client is created.
    pub client: u64,
    /// The client's sequence number, starting at one. A client's proposals in flight are all within [`ProposalId::WINDOW`] of its
    /// latest number. An older proposal counts as abandoned and is never applied.
    pub number: u64,
}

impl ProposalId {
    /// The deduplication window: the number of proposals that the nodes track per client.
    pub const WINDOW: usize = 64;
}
