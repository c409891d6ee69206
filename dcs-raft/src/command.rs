//! Commands and results of the replicated state machine. They appear in the log, in snapshots and on the wire, so they are versioned and
//! only ever extended.
//!
//! The only command is a transaction: it checks conditions on keys and handles, then atomically runs one of two lists of operations.

use serde::{Deserialize, Serialize};

use crate::identity::{ClusterId, NodeId, ProposalId};

/// The payload of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The log clock when the leader accepted the proposal, in milliseconds. Never less than the previous entry's time.
    pub time_ms: u64,
    /// The client's proposal id. `None` for entries that the leader itself proposes.
    pub proposal: Option<ProposalId>,
    /// The command to apply.
    pub command: Command,
}

/// A command of the replicated state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Only advances the log clock, which expires the handles that are due.
    Tick,
    /// Checks conditions, then reads or writes keys and handles.
    Transaction(Transaction),
    /// Updates the member list, together with the corresponding Raft configuration change.
    Membership(MembershipChange),
}

/// Checks conditions on keys and handles, then runs one of two lists of operations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// The conditions to check before any operation runs.
    pub conditions: Vec<Condition>,
    /// The operations to run if all conditions hold.
    pub then: Vec<Operation>,
    /// The operations to run if any condition fails.
    pub otherwise: Vec<Operation>,
}

/// A condition that is checked when the transaction is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The key exists.
    Exists {
        /// The key to check.
        key: String,
    },
    /// The key does not exist.
    Absent {
        /// The key to check.
        key: String,
    },
    /// The key exists with this value.
    Value {
        /// The key to check.
        key: String,
        /// The expected value.
        value: Vec<u8>,
    },
    /// The key exists and was last written at this revision.
    Revision {
        /// The key to check.
        key: String,
        /// The expected revision.
        revision: u64,
    },
    /// The key exists and is bound to this handle.
    BoundTo {
        /// The key to check.
        key: String,
        /// The expected handle.
        handle: u64,
    },
    /// The handle has neither expired nor been revoked.
    Alive {
        /// The handle to check.
        handle: u64,
    },
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Reads one key.
    Get {
        /// The key to read.
        key: String,
    },
    /// Writes a key. If `handle` has expired or was revoked, the operation writes nothing and returns [`Done::HandleGone`].
    Put {
        /// The key to write.
        key: String,
        /// The new value.
        value: Vec<u8>,
        /// The handle (lease) that the key expires with. `None` makes the key permanent.
        handle: Option<u64>,
    },
    /// Deletes a key.
    Delete {
        /// The key to delete.
        key: String,
    },
    /// Deletes every key that begins with the prefix.
    DeletePrefix {
        /// The prefix of the keys to delete.
        prefix: String,
    },
    /// Creates a handle (lease) that expires `ttl_ms` after this entry's time. The handle's id is the entry's index, so a second grant
    /// in the same transaction has no effect and returns [`Done::HandleGone`].
    Grant {
        /// The time to live without a refresh, in milliseconds. Zero is treated as one.
        ttl_ms: u64,
    },
    /// Restarts a handle's full ttl from this entry's time.
    Refresh {
        /// The handle to refresh.
        handle: u64,
    },
    /// Revokes a handle and deletes the keys that are bound to it.
    Revoke {
        /// The handle to revoke.
        handle: u64,
    },
}

/// One stored key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredKey {
    /// The full key name.
    pub key: String,
    /// The stored value.
    pub value: Vec<u8>,
    /// The index of the log entry that last wrote the key.
    pub revision: u64,
    /// The handle that the key is bound to. `None` for a permanent key.
    pub handle: Option<u64>,
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The index of the transaction's log entry. It is also the revision of each written key and the id of a granted handle.
    pub index: u64,
    /// Whether the conditions held.
    pub held: bool,
    /// The results of the executed operations, in order.
    pub done: Vec<Done>,
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Done {
    /// The key that a get found, or `None` if the key does not exist.
    Found(Option<StoredKey>),
    /// A put wrote its key.
    Written,
    /// The number of keys that a deletion removed.
    Deleted(u64),
    /// The handle with this id was granted, refreshed or revoked.
    Handle(u64),
    /// The handle does not exist, so the operation had no effect.
    HandleGone,
}

/// An entry of the replicated member list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node id. A node that was unreachable when the cluster was founded has a placeholder id until it joins.
    pub id: NodeId,
    /// The node's advertised address, as `host:port`.
    pub address: String,
    /// A placeholder: the node was counted when the cluster was founded and has not joined yet.
    pub absent: bool,
}

/// A change to the member list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds a node as a learner, which does not vote.
    Add(Member),
    /// Promotes a learner that has caught up to a voter. The member that it replaces is removed in the same step.
    Promote {
        /// The learner to promote.
        id: NodeId,
        /// The former member with the same address, if there is one.
        instead_of: Option<NodeId>,
    },
    /// Removes a node permanently.
    Remove(NodeId),
    /// Changes a node's address.
    Move {
        /// The node that moved.
        id: NodeId,
        /// The new address, as `host:port`.
        address: String,
    },
}

/// The id and the initial members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Foundation {
    /// The id of the new cluster.
    pub cluster: ClusterId,
    /// The initial members. All of them are voters.
    pub members: Vec<Member>,
}
