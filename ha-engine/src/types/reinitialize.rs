//! The refusals of a request to reinitialize a node.

/// The reason why a node is not reinitialized. The texts are Patroni's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReinitializeRefusal {
    /// There is no leader to copy.
    #[error("Cluster has no leader, can not reinitialize")]
    NoLeader,
    /// This node is the leader.
    #[error("I am the leader, can not reinitialize")]
    IsLeader,
    /// This task is running.
    #[error("{0} already in progress")]
    Busy(String),
    /// Another reason, with its remedy.
    #[error("{0}")]
    Other(String),
}
