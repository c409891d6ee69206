//! A node's persistent state: identity, term, vote, log and snapshot.
//!
//! | module | what it is about |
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

/// The term, the vote in it, and how far the log is known to be committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The term.
    pub term: u64,
    /// The node voted for in that term; 0 for none.
    pub vote: u64,
    /// The last entry that is known to be committed.
    pub commit: u64,
}

/// Everything that a node remembered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remembered {
    /// The node.
    pub id: NodeId,
    /// What its cluster began with; nothing as long as it has none.
    pub foundation: Option<Foundation>,
    /// The term and vote.
    pub hard_state: HardState,
    /// The snapshot.
    pub snapshot: Option<SnapshotData>,
    /// The log behind the snapshot, without gaps: the first entry is the one after the snapshot's.
    pub entries: Vec<LogEntry>,
}

impl Remembered {
    /// What a node remembers that was never before.
    pub fn of_new(id: NodeId) -> Self {
        Self { id, foundation: None, hard_state: HardState::default(), snapshot: None, entries: Vec::new() }
    }

    /// The batch that an empty storage is to be written to remember this.
    fn as_batch(&self) -> Batch {
        Batch { hard_state: Some(self.hard_state), snapshot: self.snapshot.clone(), forget_through: None, entries: self.entries.clone() }
    }
}

/// What is written at once: all of it is on stable storage when the write returns, or none of it ever was.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The new term, vote and commit.
    pub hard_state: Option<HardState>,
    /// A snapshot that came from the leader, or that the node made of its own state.
    pub snapshot: Option<SnapshotData>,
    /// The log up to this entry is no longer needed. Beyond the snapshot only together with a new snapshot, and then for
    /// the whole log: what was there has nothing to do with the new beginning.
    pub forget_through: Option<u64>,
    /// New entries. They replace everything from the first of them on.
    pub entries: Vec<LogEntry>,
}

/// A write that did not succeed. Nothing of the batch may have been written, or all of it: the same batch is written
/// again before anything else.
#[derive(Debug, thiserror::Error)]
#[error("cannot write to the Raft storage `{place}`")]
pub struct WriteError {
    /// Where it is.
    pub place: String,
    /// Why.
    #[source]
    pub source: dcs_core::BoxError,
}

/// Where a node keeps what it must not forget. Calls block until the medium has answered.
pub trait Storage: Send + std::fmt::Debug {
    /// Permanently records the node's cluster. Allowed once.
    ///
    /// # Errors
    ///
    /// It was not written, or may have been.
    fn found(&mut self, foundation: &Foundation) -> Result<(), WriteError>;

    /// Writes a batch to stable storage, all or nothing.
    ///
    /// # Errors
    ///
    /// See [`WriteError`].
    fn write(&mut self, batch: &Batch) -> Result<(), WriteError>;
}
