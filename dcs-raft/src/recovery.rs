//! Forms a new cluster from one node's files after a permanent loss of quorum.
//!
//! Only a majority knows every acknowledged write. Recovery loses the entries that this node did not receive, and commits those it did,
//! even if they were never acknowledged. It is therefore never automatic: an operator runs it on one stopped node after reading the
//! [`Report`].
//!
//! ```text
//!   old log   1 ─────── commit ─────── last              what others may have had: lost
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

/// How far behind the end of the old log the new one begins: more entries than others can have had beyond it. At a hundred a
/// second that is a third of a year.
pub(crate) const GAP: u64 = 1_000_000_000;

/// What a stopped node has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The file.
    pub place: String,
    /// The node.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: ClusterId,
    /// The members, as of the end of its log.
    pub members: Vec<Member>,
    /// The term that it has seen.
    pub term: u64,
    /// The last entry of its log: whatever came after it may be lost.
    pub last_index: u64,
    /// The last entry known to be committed. Later entries may have been acknowledged, or discarded by the other nodes.
    pub commit: u64,
    /// The last entry that is in its snapshot.
    pub snapshot_index: u64,
    /// The log clock at the end of its log, in milliseconds.
    pub clock_ms: u64,
    /// How many keys there are at the end of its log.
    pub keys: usize,
    /// Where the storage of the old cluster was kept, after a new one was formed.
    pub kept: Option<String>,
}

impl Report {
    /// What a recovery from this node may lose, for the operator.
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

/// A new cluster was not formed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// There is nothing to recover.
    #[error("there is no Raft storage `{place}`\n\nhint: check `raft.data_dir`")]
    NoStorage {
        /// Where it should be.
        place: String,
    },
    /// The node has never been part of a cluster.
    #[error("the Raft storage `{place}` belongs to no cluster yet: it holds nothing")]
    NotFounded {
        /// The file.
        place: String,
    },
    /// It cannot be opened; a running node, for instance, has it open.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// What is in it cannot be read.
    #[error(transparent)]
    Unreadable(#[from] ReplicaError),
    /// The new one was not written. Unless the medium is broken the old one is still in its place; [`inspect`] tells.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Looks at what a stopped node has in its data directory.
///
/// # Errors
///
/// There is nothing, it cannot be read, or the node is running.
pub fn inspect(data_dir: &Path) -> Result<Report, RecoveryError> {
    Ok(Old::open(Box::new(Directory::new(data_dir)))?.report)
}

/// Forms a new cluster from what a stopped node has in its data directory, with this node as its only member, reached at
/// `self_addr`. Others join it once they are started without their old files. The old storage is kept beside the new one:
/// the report, which is that of the old storage, says where.
///
/// It happens as a whole or not at all, even if the power fails meanwhile.
///
/// # Errors
///
/// There is nothing to begin with, the node is running, or the new storage was not written.
pub fn form_new_cluster(data_dir: &Path, self_addr: &Address) -> Result<Report, RecoveryError> {
    form_on(Box::new(Directory::new(data_dir)), self_addr, ClusterId(fastrand::u128(..)))
}

fn form_on(medium: Box<dyn Medium>, self_addr: &Address, cluster: ClusterId) -> Result<Report, RecoveryError> {
    let old = Old::open(medium)?;
    let member = Member { id: old.report.node, address: self_addr.to_string(), absent: false };
    let new = old.as_new_cluster(&Foundation { cluster, members: vec![member] });
    let kept = old.storage.replace_with(&new)?;
    Ok(Report { kept: Some(kept), ..old.report })
}

/// What there is, locked as long as this lives.
struct Old {
    storage: RedbStorage,
    report: Report,
    state: State,
}

impl Old {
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
        // No entry has a higher term than its node has seen.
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

/// The state with everything that is in the log, whether it is known to be committed or not.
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
