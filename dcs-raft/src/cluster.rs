//! What the store needs of the Raft cluster, whether this process is one of its nodes or not.

use std::fmt;

use async_trait::async_trait;
use dcs_core::{BoxError, Deadline};

use crate::command::{Reply, StoredKey, Transaction};
use crate::message::ChangedKeys;
use crate::status::Status;

/// The cluster, as one client sees it: a node in this process, or the nodes on other machines.
///
/// # Cancel safety
///
/// Dropping a future leaves the client usable. The proposal's outcome is then unknown, and it is not retried.
#[async_trait]
pub trait Cluster: Send + Sync + fmt::Debug {
    /// Lets the cluster apply a transaction, once, and returns what came of it.
    ///
    /// As long as the future lives and the deadline has not passed it may be sent again, to any node, always under the
    /// same [`ProposalId`](crate::identity::ProposalId): so a lost answer is asked for again and nothing is done twice.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoAnswer`] as soon as any attempt may have been taken.
    async fn propose(&self, transaction: Transaction, deadline: Deadline) -> Result<Reply, ClusterError>;

    /// Reads every key that begins with `prefix`, linearizably.
    ///
    /// # Errors
    ///
    /// No node confirmed by a majority was reachable.
    async fn read(&self, prefix: &str, deadline: Deadline) -> Result<Keys, ClusterError>;

    /// Sleeps until a key under `prefix` has changed after entry `after`, or the deadline passes: then no key is named. The
    /// index in the answer is never less than `after`.
    ///
    /// # Errors
    ///
    /// No node could report changes.
    async fn wait(&self, prefix: &str, after: u64, deadline: Deadline) -> Result<ChangedKeys, ClusterError>;

    /// The status of the node that this client uses. The default has none.
    ///
    /// # Errors
    ///
    /// No node responded.
    async fn node_status(&self, _deadline: Deadline) -> Result<Option<Status>, ClusterError> {
        Ok(None)
    }

    /// Describes a lost majority, with the unreachable nodes. Nothing if there is a majority, or no node says.
    async fn lost_majority(&self, _deadline: Deadline) -> Option<String> {
        None
    }
}

/// What a read returned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    /// The keys.
    pub keys: Vec<StoredKey>,
    /// Every change up to this entry is in them.
    pub index: u64,
}

/// The cluster did not do what it was asked, or cannot tell whether it did.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// No node accepted the request: it was not and will not be applied.
    #[error("no Raft node accepted the request")]
    NotTaken(#[source] BoxError),
    /// It may have happened, or may still happen.
    #[error("the request timed out")]
    NoAnswer(#[source] BoxError),
    /// The nodes do not talk to this client: another password, another cluster.
    #[error("the Raft nodes rejected this client")]
    Denied(#[source] BoxError),
    /// The answer is not one to this question.
    #[error("a Raft node sent a response of the wrong type")]
    Nonsense,
}
