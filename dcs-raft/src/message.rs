//! The messages between nodes and clients, encoded with postcard. The protocol version is exchanged on connect. The Raft library's protobuf
//! encoding never reaches the network.

use serde::{Deserialize, Serialize};

use crate::command::{Foundation, Reply, StoredKey, Transaction};
use crate::identity::{ClusterId, NodeId, ProposalId};
use crate::status::Status;

/// A message from one node to another. Peer connections are one-way, so a response travels as a frame on the reverse connection.
/// Frames may be lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerFrame {
    /// A message of the Raft protocol.
    Raft(RaftMessage),
    /// A request that only the leader can serve, forwarded by a node that is not the leader.
    Forward {
        /// The correlation token, which the response repeats.
        token: u64,
        /// The forwarded request.
        request: Request,
    },
    /// The response to a forwarded request.
    Answer {
        /// The token of the forwarded request.
        token: u64,
        /// The leader's response.
        response: Response,
    },
}

/// A message of the Raft protocol. The fields mirror the protocol's, and only the `node` module interprets them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are those of the Raft protocol")]
pub struct RaftMessage {
    pub kind: u8,
    pub to: u64,
    pub from: u64,
    pub term: u64,
    pub log_term: u64,
    pub index: u64,
    pub entries: Vec<LogEntry>,
    pub commit: u64,
    pub commit_term: u64,
    pub snapshot: Option<SnapshotData>,
    pub request_snapshot: u64,
    pub reject: bool,
    pub reject_hint: u64,
    pub context: Vec<u8>,
    pub priority: i64,
}

/// An entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// The position in the log, starting at one.
    pub index: u64,
    /// The term of the leader that appended the entry.
    pub term: u64,
    /// The entry type. Only the `node` module interprets it.
    pub kind: u8,
    /// The payload: an encoded record, or a configuration change.
    pub data: Vec<u8>,
    /// The encoded record that accompanies a configuration change.
    pub context: Vec<u8>,
}

/// The Raft configuration: voters and learners. Only the `node` module interprets it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// The ids of the voters.
    pub voters: Vec<u64>,
    /// The ids of the nodes that receive the log but do not vote.
    pub learners: Vec<u64>,
    /// The previous voters, whose majority is also required during a joint configuration.
    pub voters_outgoing: Vec<u64>,
    /// The voters that become learners when the joint configuration ends.
    pub learners_next: Vec<u64>,
    /// Whether the leader ends the joint configuration automatically.
    pub auto_leave: bool,
}

/// A snapshot of the state, which replaces the log up to its index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotData {
    /// The index of the last entry that the snapshot includes.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The configuration of voters after that entry.
    pub configuration: Configuration,
    /// The state, as encoded by the `state` module.
    pub state: Vec<u8>,
}

/// The first message on a connection, sent after the security handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hello {
    /// A node that will send [`PeerFrame`]s.
    Peer {
        /// The sender's node id.
        from: NodeId,
        /// The sender's advertised address.
        address: String,
        /// The id of the node that the sender expects to reach.
        to: NodeId,
        /// The cluster that both belong to.
        cluster: ClusterId,
    },
    /// A client, or a node that has no cluster yet, that will send [`Request`]s and wait for a [`Response`] to each.
    Client,
}

/// The response to a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Welcome {
    /// The connection is accepted.
    Accepted,
    /// The reason for the rejection: wrong node id, another cluster, or a removed peer.
    Refused(String),
}

/// A request from a client to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Requests the node's identity. Every node responds, even one without a cluster.
    Discover,
    /// Proposes a transaction.
    Propose {
        /// The id for deduplication. The same proposal may arrive several times, through different nodes.
        proposal: ProposalId,
        /// The transaction to apply.
        transaction: Transaction,
    },
    /// Reads every key under the prefix. The result includes every write that was acknowledged before the request was sent.
    Read {
        /// The prefix of the keys to read.
        prefix: String,
    },
    /// Waits for changes under the prefix after a cursor. The node responds at the first change or at the timeout.
    Wait {
        /// The prefix of the keys to watch.
        prefix: String,
        /// The cursor: the last log index that the client has seen.
        after: u64,
        /// The timeout of the wait.
        milliseconds: u64,
    },
    /// Requests the node's status.
    Status,
    /// Adds a node to this cluster, or updates the address of a member.
    Join {
        /// The id of the joining node.
        id: NodeId,
        /// The advertised address of the joining node.
        address: String,
    },
    /// Removes a member, at an operator's request.
    Remove {
        /// The address of the member to remove.
        address: String,
    },
    /// Transfers Raft leadership.
    Transfer {
        /// The target; by default an up-to-date voter.
        to: Option<NodeId>,
    },
}

/// A node's response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The identity of the responding node.
    Identity(Identity),
    /// A transaction was applied.
    Applied(Reply),
    /// The result of a read.
    Keys {
        /// The keys under the requested prefix.
        keys: Vec<StoredKey>,
        /// The keys reflect every change up to this log index.
        index: u64,
    },
    /// The result of a wait.
    Changes(ChangedKeys),
    /// The status of the responding node.
    Status(Box<Status>),
    /// The joining node is a member. Carries the foundation of the cluster.
    Joined(Foundation),
    /// The removal was applied, or the leadership transfer was started.
    Done,
    /// The request was not and will not be applied. The text gives the reason and a hint.
    Refused(String),
    /// The outcome is unknown: the leader changed, or no response came. Retry with the same id.
    Unknown(String),
}

/// A node's identity, as returned by [`Request::Discover`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The node id.
    pub id: NodeId,
    /// The node's advertised address.
    pub address: String,
    /// The node's cluster, if it belongs to one.
    pub cluster: Option<ClusterId>,
    /// The addresses in the node's member list.
    pub members: Vec<String>,
    /// The configured partners, with which a node without a cluster founds or joins one.
    pub partners: Vec<String>,
}

/// The keys that changed after a cursor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedKeys {
    /// The keys, oldest change first.
    pub keys: Vec<ChangedKey>,
    /// The cursor is older than the change log, so `keys` may omit changes.
    pub incomplete: bool,
    /// The last log index that this response covers, and the cursor for the next wait.
    pub index: u64,
}

/// One changed key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedKey {
    /// The full key name.
    pub key: String,
    /// The index of the entry that changed the key.
    pub index: u64,
    /// The kind of change.
    pub kind: ChangedHow,
}

/// The kind of change to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangedHow {
    /// The key did not exist before.
    Created,
    /// An existing key was overwritten.
    Written,
    /// The key was deleted, or its handle expired or was revoked.
    Deleted,
}
