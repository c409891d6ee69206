//! The engine's state for the archive, for WAL that this standby lacks, and for permanent logical slots.

use std::collections::{BTreeMap, BTreeSet};

use dcs_core::Moment;
use dcs_core::model::{Lsn, MemberName, Revision, Timeline};
use serde_json::{Value, json};

use super::backoff::Backoff;
use crate::settings::ReplicaMethod;
use crate::types::observation::Postmaster;
use crate::types::wal::{ArchiveProgress, SlotCondition};

/// The field of a primary's member key with its [`ArchiveProgress`].
pub(crate) const ARCHIVE: &str = "archive";
/// The field of a former primary's member key with the start of the oldest segment that it had not archived when it shut down.
pub(crate) const ARCHIVE_END: &str = "archive_end";

/// The field of the member key with the conditions of the logical slots.
pub(crate) const LOGICAL_SLOTS: &str = "logical_slots";
/// The field of the member key with which a standby claims its turn for an automatic reinitialization.
pub(crate) const AUTO_REINIT: &str = "auto_reinit";

#[derive(Clone, Debug, Default)]
pub(crate) struct Archive {
    /// The primary's archiving progress. The store marker keeps it too.
    pub(crate) progress: Option<ArchiveProgress>,
    /// Whether this agent's last promotion was a failover.
    pub(crate) after_failover: bool,
    /// The postmaster for which archive work was last requested.
    pub(crate) requested_for: Option<Postmaster>,
    /// The postmaster whose `archive_mode` is not `on`.
    pub(crate) off_for: Option<Postmaster>,
    /// Whether the last report came from a primary, and the number of pending files in that report.
    pub(crate) pending: Option<(bool, usize)>,
    pub(crate) slot_capacity: Option<usize>,
    /// The backoff for the next run of the archive commands. `None` before the first run.
    pub(crate) retry: Option<Backoff>,
    /// Whether the work in progress runs the archive commands.
    pub(crate) is_attempting: bool,
    /// Whether the last attempt left files pending.
    pub(crate) has_failed: bool,
    /// The time since which files have been pending.
    pub(crate) pending_since: Option<Moment>,
    /// The time since which the leader has run a primary without publishing its progress.
    pub(crate) unpublished_since: Option<Moment>,
    /// The primary whose progress this node has adopted. Set until that primary has published its [`ARCHIVE_END`].
    pub(crate) predecessor: Option<MemberName>,
    /// The start of the WAL that this node had not yet queued for its archiver when it was last a primary.
    pub(crate) unqueued: Option<Lsn>,
    /// The content of this node's [`ARCHIVE_END`].
    pub(crate) own_end: Option<Lsn>,
}

impl Archive {
    /// Records that this primary has shut down, and that its archiver has reached `next`.
    pub(crate) fn note_stop(&mut self, next: Lsn) {
        self.own_end = self.progress.is_some().then(|| self.unqueued.unwrap_or(next));
    }
}

/// Returns the part of `progress` that other members need, as JSON.
pub(crate) fn published(progress: &ArchiveProgress) -> Value {
    let mut value = json!({"next": progress.next});
    progress.gap.iter().for_each(|gap| value["gap"] = json!([gap.start, gap.end]));
    value
}

/// Returns all of `progress` as JSON, for the store marker.
pub(crate) fn stored(progress: &ArchiveProgress) -> Value {
    let mut value = published(progress);
    (value["own_since"], value["handed_over"]) = (json!(progress.own_since), progress.handed_over.into());
    value
}

/// Parses the published or the stored form.
pub(crate) fn read_progress(value: &Value) -> Option<ArchiveProgress> {
    let lsn = |value: &Value| value.as_u64().map(Lsn);
    Some(ArchiveProgress {
        next: lsn(&value["next"])?,
        gap: lsn(&value["gap"][0]).zip(lsn(&value["gap"][1])).filter(|(start, end)| start < end).map(|(start, end)| start..end),
        own_since: value["own_since"].as_u64().and_then(|id| Timeline::known(u32::try_from(id).ok()?)),
        handed_over: value["handed_over"] == true,
    })
}

#[derive(Clone, Debug, Default)]
pub(crate) struct MissingWal {
    /// The highest position that this standby has reached.
    pub(crate) reached: Option<Lsn>,
    /// The time at which to check whether the upstream has the WAL after `reached`.
    pub(crate) probe_at: Option<Moment>,
    /// The segment that no source has, and the time when that was detected.
    pub(crate) segment: Option<(String, Moment)>,
    /// The methods of the clone in progress.
    pub(crate) cloning_with: Vec<ReplicaMethod>,
    /// The clone methods that created the data, or none after a rewind. Set until this standby has caught up once.
    pub(crate) cloned_with: Option<Vec<ReplicaMethod>>,
    /// Whether this node claims its turn for an automatic reinitialization.
    pub(crate) claims_turn: bool,
    /// The time at which the last automatic reinitialization ended.
    pub(crate) reinitialized_at: Option<Moment>,
    /// The time at which an automatic reinitialization was last refused, because this node may have had the only copy of some commits.
    pub(crate) refused_at: Option<Moment>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct LogicalSlots {
    /// The configured logical slots that have existed in this cluster. The store marker keeps them too.
    pub(crate) known: BTreeSet<String>,
    /// The slots seen under this primary's postmaster, except those that the agent dropped. Only an operator can have removed one.
    pub(crate) seen_on_primary: (Option<Postmaster>, BTreeSet<String>),
    pub(crate) conditions: BTreeMap<String, SlotCondition>,
    /// The backoff with which a standby checks whether the leader has replaced a slot whose definition has changed.
    pub(crate) next_replacement: Option<Backoff>,
    /// The backoff with which a standby checks whether the WAL for its slots has arrived.
    pub(crate) next_wal_check: Option<Backoff>,
    /// The revision of the switchover request that waits for usable slots, and the start of the wait.
    pub(crate) waiting_switchover: Option<(Revision, Moment)>,
}
