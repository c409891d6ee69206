//! The store's interface to the Raft cluster. It is the same whether or not this process runs a node.

use std::fmt;

use async_trait::async_trait;
use dcs_core::{BoxError, Deadline};

use crate::command::{Reply, StoredKey, Transaction};
use crate::message::ChangedKeys;
use crate::status::Status;

/// A client of the cluster, backed by a node in this process or by nodes on other machines.
///
/// # Cancel safety
///
/// Dropping a future leaves the client usable. The proposal's outcome is then unknown, and it is not retried.
#[async_trait]
pub trait Cluster: Send + Sync + fmt::Debug {
    /// Proposes a transaction and returns its result. The cluster applies the transaction at most once.
    ///
    /// Until the future is dropped or the deadline passes, the client may resend the proposal to any node. Every attempt carries the
    /// same [`ProposalId`](crate::identity::ProposalId), so a retry recovers a lost response without applying the transaction twice.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoAnswer`] on failure if any attempt may have been accepted.
    async fn propose(&self, transaction: Transaction, deadline: Deadline) -> Result<Reply, ClusterError>;

    /// Reads every key that begins with `prefix`, linearizably.
    ///
    /// # Errors
    ///
    /// No reachable node could confirm the read with a majority.
    async fn read(&self, prefix: &str, deadline: Deadline) -> Result<Keys, ClusterError>;

    /// Waits until a key under `prefix` changes after entry `after`, or the deadline passes. After a timeout the result lists no key.
    /// The returned index is never less than `after`.
    ///
    /// # Errors
    ///
    /// No node could report changes.
    async fn wait(&self, prefix: &str, after: u64, deadline: Deadline) -> Result<ChangedKeys, ClusterError>;

    /// The status of the node that this client uses. The default implementation returns `None`.
    ///
    /// # Errors
    ///
    /// No node responded.
    async fn node_status(&self, _deadline: Deadline) -> Result<Option<Status>, ClusterError> {
        Ok(None)
    }

    /// Describes a lost majority and lists the unreachable nodes. Returns `None` if there is a majority or no node responds.
    async fn lost_majority(&self, _deadline: Deadline) -> Option<String> {
        None
    }
}

/// The result of a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    /// The keys under the requested prefix.
    pub keys: Vec<StoredKey>,
    /// The keys reflect every change up to this log index.
    pub index: u64,
}

/// A request to the cluster failed, or its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// No node accepted the request: it was not and will not be applied.
    #[error("no Raft node accepted the request")]
    NotTaken(#[source] BoxError),
    /// The outcome is unknown: the request may have been applied, or may still be.
    #[error("the request timed out")]
    NoAnswer(#[source] BoxError),
    /// The nodes rejected this client, for example because its password or its cluster differs.
    #[error("the Raft nodes rejected this client")]
    Denied(#[source] BoxError),
    /// The response does not match the request.
    #[error("a Raft node sent a response of the wrong type")]
    Nonsense,
}
