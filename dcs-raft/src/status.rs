//! A node's status report, for operators and scripts.

use serde::{Deserialize, Serialize};

use crate::identity::{ClusterId, NodeId};

/// A voter counts as unreachable after this long without a frame. A node without a leader contacts every voter more often.
const UNREACHABLE_AFTER_MS: u64 = 3_000;

/// A node's role in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// The node accepts proposals and replicates them.
    Leader,
    /// The node follows a leader, or waits for one.
    Follower,
    /// The node is requesting votes.
    Candidate,
    /// The node receives the log but does not vote.
    Learner,
    /// An operator removed the node.
    Removed,
}

/// The status of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The node id.
    pub id: NodeId,
    /// The node's advertised address.
    pub address: String,
    /// The id of the node's cluster.
    pub cluster: ClusterId,
    /// The node's current role.
    pub role: NodeRole,
    /// The address of the leader, if the node knows one.
    pub leader: Option<String>,
    /// The node's current Raft term.
    pub term: u64,
    /// The index of the last entry that the node knows to be committed.
    pub commit: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The index of the last entry in the node's log.
    pub last_index: u64,
    /// The index of the last entry that was compacted into the snapshot.
    pub snapshot_index: u64,
    /// Whether the node has quorum: a leader receives responses from a majority, and a follower receives messages from a leader.
    pub has_quorum: bool,
    /// Whether a membership change is in progress. Until it completes, a majority of the previous voters is also required.
    pub changing: bool,
    /// The log clock, in milliseconds.
    pub clock_ms: u64,
    /// The other members.
    pub peers: Vec<PeerStatus>,
    /// The node's uptime, in milliseconds.
    pub uptime_ms: u64,
    /// The version of the node's program.
    pub version: String,
    /// The error of the last storage write, while the node cannot write.
    pub storage_problem: Option<String>,
}

impl Status {
    /// Describes the loss of the majority as this node sees it.
    pub(crate) fn lost_majority(&self) -> Option<String> {
        let voters = || self.peers.iter().filter(|peer| peer.voter);
        // A frozen node, or one behind a link that drops packets, stays connected for a while.
        let is_silent = |peer: &PeerStatus| !self.has_quorum && peer.last_contact_ms.is_none_or(|ago| ago > UNREACHABLE_AFTER_MS);
        let unreachable: Vec<&str> = voters().filter(|peer| !peer.connected || is_silent(peer)).map(|peer| peer.address.as_str()).collect();
        let total = voters().count() + usize::from(!matches!(self.role, NodeRole::Learner | NodeRole::Removed));
        let (reachable, needed) = (total - unreachable.len(), total / 2 + 1);
        (reachable < needed && !unreachable.is_empty()).then(|| {
            let (node, unreachable) = (&self.address, unreachable.join(", "));
            format!(
                "the Raft majority is lost: {node} reaches {reachable} of {total} voters and needs {needed}; unreachable: {unreachable}"
            )
        })
    }
}

/// Another member, as a node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The member's node id.
    pub id: NodeId,
    /// The member's advertised address.
    pub address: String,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Whether the member is a placeholder for a node that was counted at founding and has not joined yet.
    pub absent: bool,
    /// Whether this node has a connection to the member.
    pub connected: bool,
    /// The index of the last entry that the member is known to have. Only the leader reports it.
    pub match_index: Option<u64>,
    /// The index of the next entry to send to the member. Only the leader reports it.
    pub next_index: Option<u64>,
    /// The time since the last frame from the member, in milliseconds.
    pub last_contact_ms: Option<u64>,
}
