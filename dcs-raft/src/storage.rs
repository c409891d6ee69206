//! A node's persistent state: identity, term, vote, log and snapshot.
//!
//! | module | contents |
//! |---|---|
//! | [`RedbStorage`] (`redb`) | the storage of a real node: one file, one transaction per batch |
//! | `outline` | validates a batch and computes the resulting log bounds |
//! | `record` | the record encoding, with a checksum over key and value |
//! | `container` | the file around the database: format version, and the seal that shows a rollback |
//! | [`medium`] | the file's location: a directory, or the disk of a simulation |
//! | `error` | errors on opening, with hints |
//! | `memory`, `sim` | for tests and the simulation: an in-memory storage, and a disk that loses writes |

mod container;
mod error;
pub mod medium;
#[cfg(any(test, feature = "simulation"))]
pub mod memory;
mod outline;
mod record;
mod redb;
#[cfg(any(test, feature = "simulation"))]
pub mod sim;
#[cfg(test)]
mod tests;

pub use self::error::OpenError;
pub use self::outline::BatchError;
pub use self::redb::RedbStorage;

use crate::command::Foundation;
use crate::identity::NodeId;
use crate::message::{LogEntry, SnapshotData};

/// The Raft hard state: current term, vote and commit index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The current term.
    pub term: u64,
    /// The node voted for in that term; 0 for none.
    pub vote: u64,
    /// The index of the last entry that is known to be committed.
    pub commit: u64,
}

/// A node's complete persistent state, as loaded from its storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remembered {
    /// The node id.
    pub id: NodeId,
    /// The foundation of the node's cluster. `None` until the node founds or joins one.
    pub foundation: Option<Foundation>,
    /// The term, vote and commit index.
    pub hard_state: HardState,
    /// The latest snapshot, if there is one.
    pub snapshot: Option<SnapshotData>,
    /// The log entries, without gaps, starting directly after the snapshot.
    pub entries: Vec<LogEntry>,
}

impl Remembered {
    /// The empty state of a new node.
    pub fn of_new(id: NodeId) -> Self {
        Self { id, foundation: None, hard_state: HardState::default(), snapshot: None, entries: Vec::new() }
    }

    /// The batch that reproduces this state in an empty storage.
    fn as_batch(&self) -> Batch {
        Batch { hard_state: Some(self.hard_state), snapshot: self.snapshot.clone(), forget_through: None, entries: self.entries.clone() }
    }
}

/// An atomic write. The whole batch is on stable storage when the write succeeds, and it is never stored in part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The new term, vote and commit index.
    pub hard_state: Option<HardState>,
    /// A snapshot that the node received from the leader or took of its own state.
    pub snapshot: Option<SnapshotData>,
    /// Discards the log up to this index. An index past the snapshot is valid only together with a new snapshot, and must then cover
    /// the whole log, because the old entries do not continue that snapshot.
    pub forget_through: Option<u64>,
    /// New entries. They replace all stored entries from their first index on.
    pub entries: Vec<LogEntry>,
}

/// A write failed. The batch may be stored completely or not at all, so the caller must retry the same batch before writing any
/// other.
#[derive(Debug, thiserror::Error)]
#[error("cannot write to the Raft storage `{place}`")]
pub struct WriteError {
    /// The path of the storage file.
    pub place: String,
    /// The underlying error.
    #[source]
    pub source: dcs_core::BoxError,
}

/// Durable storage for a node's Raft state. Calls block until the disk has completed the write.
pub trait Storage: Send + std::fmt::Debug {
    /// Permanently records the node's cluster. Allowed once.
    ///
    /// # Errors
    ///
    /// The write failed. The foundation may still have been stored.
    fn found(&mut self, foundation: &Foundation) -> Result<(), WriteError>;

    /// Writes a batch to stable storage atomically.
    ///
    /// # Errors
    ///
    /// See [`WriteError`].
    fn write(&mut self, batch: &Batch) -> Result<(), WriteError>;
}
