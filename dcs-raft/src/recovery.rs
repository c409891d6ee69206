//! Forms a new cluster from one node's files after a permanent loss of quorum.
//!
//! Only a majority holds every acknowledged write. Recovery loses the entries that this node did not receive, and commits those it did,
//! even if they were never acknowledged. It is therefore never automatic: an operator runs it on one stopped node after reading the
//! [`Report`].
//!
//! ```text
//!   old log   1 ─────── commit ─────── last              later entries on other nodes: lost
//!                │ all of it is applied  │
//!   new log      └───────────────────────┴──── gap ───► one snapshot, another cluster, one member
//! ```
//!
//! Three measures separate the new cluster from the old:
//!
//! - The new cluster has another id. A node with the old files is rejected until they are moved away.
//! - Its log starts far past the end of the old one. Revisions and handle ids are log indexes, and a client may still hold a lost one, so
//!   they must not be reused.
//! - Every handle restarts with its full ttl, and the term is higher than any that this node knows.
//!
//! Recovery cannot fence the other nodes: if a majority of them restarts with its files, the old cluster runs beside the new one. Move
//! their files away before starting them.

use std::path::Path;

use crate::command::{Foundation, Member};
use crate::identity::{ClusterId, NodeId};
use crate::message::{Configuration, SnapshotData};
use crate::node::record_of;
use crate::record;
use crate::replica::ReplicaError;
use crate::state::State;
use crate::storage::medium::{Directory, Medium};
use crate::storage::{HardState, OpenError, RedbStorage, Remembered, WriteError};
use crate::transport::Address;

/// The index gap between the end of the old log and the start of the new one. It exceeds the number of entries that other nodes can be
/// ahead: at 100 entries per second, it covers a third of a year.
pub(crate) const GAP: u64 = 1_000_000_000;

/// A summary of a stopped node's storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The path of the storage file.
    pub place: String,
    /// The node id.
    pub node: NodeId,
    /// The id of the node's cluster.
    pub cluster: ClusterId,
    /// The members, as of the end of the node's log.
    pub members: Vec<Member>,
    /// The latest term that the node has seen.
    pub term: u64,
    /// The index of the last entry in the node's log. A recovery loses any later entries.
    pub last_index: u64,
    /// The last entry known to be committed. Later entries may have been acknowledged, or discarded by the other nodes.
    pub commit: u64,
    /// The index of the last entry that the node's snapshot includes.
    pub snapshot_index: u64,
    /// The log clock at the end of the node's log, in milliseconds.
    pub clock_ms: u64,
    /// The number of keys at the end of the node's log.
    pub keys: usize,
    /// The path at which the old storage was preserved. Set only after a new cluster was formed.
    pub kept: Option<String>,
}

impl Report {
    /// Describes for the operator which data a recovery from this node may lose.
    pub fn what_may_be_lost(&self) -> Vec<String> {
        let others = self.members.iter().filter(|member| member.id != self.node).map(|member| member.address.as_str());
        let others: Vec<&str> = others.collect();
        let mut text = vec![format!("everything after entry {} of the log, if other members had more", self.last_index)];
        if self.commit < self.last_index {
            text.push(format!(
                "entries {} to {} are not known to be committed: recovery commits them, even if they were never acknowledged",
                self.commit + 1,
                self.last_index
            ));
        }
        if !others.is_empty() {
            text.push(format!(
                "the members {} are no longer members; if they restart with their files, the old cluster may run beside the new \
                 one (split brain): move their files away first",
                others.join(", ")
            ));
        }
        text
    }
}

/// Inspection or recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The data directory has no storage file.
    #[error("there is no Raft storage `{place}`\n\nhint: check `raft.data_dir`")]
    NoStorage {
        /// The expected path of the storage file.
        place: String,
    },
    /// The node has never been part of a cluster.
    #[error("the Raft storage `{place}` belongs to no cluster yet: it holds nothing")]
    NotFounded {
        /// The path of the storage file.
        place: String,
    },
    /// The storage cannot be opened, for example because a running node has locked it.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The snapshot or a log entry cannot be decoded.
    #[error(transparent)]
    Unreadable(#[from] ReplicaError),
    /// Writing the new storage failed. Unless the disk is faulty, the old storage is still in place; [`inspect`] shows which one is.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Summarizes the storage in the data directory of a stopped node.
///
/// # Errors
///
/// The storage is missing or unreadable, or the node is running.
pub fn inspect(data_dir: &Path) -> Result<Report, RecoveryError> {
    Ok(OldStorage::open(Box::new(Directory::new(data_dir)))?.report)
}

/// Forms a new cluster from the data directory of a stopped node. That node becomes the only member, at `self_addr`. The other
/// nodes join once they are started without their old files. The old storage is preserved beside the new one; the returned report
/// describes the old storage and gives its path.
///
/// The operation is atomic, even across a power failure.
///
/// # Errors
///
/// The storage is missing or unreadable, the node is running, or writing the new storage failed.
pub fn form_new_cluster(data_dir: &Path, self_addr: &Address) -> Result<Report, RecoveryError> {
    form_on(Box::new(Directory::new(data_dir)), self_addr, ClusterId(fastrand::u128(..)))
}

fn form_on(medium: Box<dyn Medium>, self_addr: &Address, cluster: ClusterId) -> Result<Report, RecoveryError> {
    let old = OldStorage::open(medium)?;
    let member = Member { id: old.report.node, address: self_addr.to_string(), absent: false };
    let new = old.as_new_cluster(&Foundation { cluster, members: vec![member] });
    let kept = old.storage.replace_with(&new)?;
    Ok(Report { kept: Some(kept), ..old.report })
}

/// The existing storage and its contents. The file stays locked until this value is dropped.
struct OldStorage {
    storage: RedbStorage,
    report: Report,
    state: State,
}

impl OldStorage {
    fn open(medium: Box<dyn Medium>) -> Result<Self, RecoveryError> {
        let place = medium.place();
        let Some((storage, remembered)) = RedbStorage::open_if_there(medium)? else {
            return Err(RecoveryError::NoStorage { place });
        };
        let Some(foundation) = &remembered.foundation else { return Err(RecoveryError::NotFounded { place }) };
        let state = state_of(&remembered, foundation)?;
        let snapshot_index = remembered.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
        let report = Report {
            place,
            node: remembered.id,
            cluster: state.cluster(),
            members: state.members().values().cloned().collect(),
            term: remembered.hard_state.term,
            last_index: remembered.entries.last().map_or(snapshot_index, |entry| entry.index),
            commit: remembered.hard_state.commit.max(snapshot_index),
            snapshot_index,
            clock_ms: state.clock_ms(),
            keys: state.key_count(),
            kept: None,
        };
        Ok(Self { storage, report, state })
    }

    fn as_new_cluster(&self, foundation: &Foundation) -> Remembered {
        let index = self.report.last_index.saturating_add(GAP);
        let configuration = Configuration { voters: vec![self.report.node.0], ..Configuration::default() };
        let state = self.state.clone().founded_anew(foundation, index).encode();
        // No entry has a higher term than the node's current term.
        let term = self.report.term.max(1);
        Remembered {
            id: self.report.node,
            foundation: Some(foundation.clone()),
            hard_state: HardState { term: term + 1, vote: 0, commit: index },
            snapshot: Some(SnapshotData { index, term, configuration, state }),
            entries: Vec::new(),
        }
    }
}

/// Rebuilds the state from the snapshot and the whole log, including entries that are not known to be committed.
fn state_of(remembered: &Remembered, foundation: &Foundation) -> Result<State, ReplicaError> {
    let mut state = match &remembered.snapshot {
        Some(snapshot) => State::decode(&snapshot.state).map_err(|source| ReplicaError::Snapshot { index: snapshot.index, source })?,
        None => State::founded(foundation),
    };
    for entry in &remembered.entries {
        match record_of(entry)? {
            Some(bytes) => {
                let unreadable = |error: record::RecordError| ReplicaError::Record { index: entry.index, problem: error.to_string() };
                state.apply(entry.index, &record::decode(&bytes).map_err(unreadable)?);
            }
            None => state.skip(entry.index),
        }
    }
    Ok(state)
}

#[cfg(test)]
mod tests;
