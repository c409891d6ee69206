//! What the engine remembers about the archive, about WAL that this standby lacks, and about permanent logical slots.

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
/// The field of the member key by which a standby claims the turn to reinitialize itself.
pub(crate) const AUTO_REINIT: &str = "auto_reinit";

#[derive(Clone, Debug, Default)]
pub(crate) struct Archive {
    /// The store marker keeps it too.
    pub(crate) progress: Option<ArchiveProgress>,
    /// Whether this agent's last promotion was a failover.
    pub(crate) after_failover: bool,
    /// The postmaster that the last work was ordered for.
    pub(crate) asked: Option<Postmaster>,
    /// The postmaster whose `archive_mode` is not `on`.
    pub(crate) off_for: Option<Postmaster>,
    /// Whether the last report is about a primary, and its number of pending files.
    pub(crate) pending: Option<(bool, usize)>,
    pub(crate) slot_capacity: Option<usize>,
    /// When the commands may run again, once they have run.
    pub(crate) retry: Option<Backoff>,
    /// Whether the work in progress runs the commands.
    pub(crate) is_attempting: bool,
    /// Whether the last attempt left files pending.
    pub(crate) has_failed: bool,
    /// Since when files have been pending.
    pub(crate) pending_since: Option<Moment>,
    /// Since when the leader has run a primary without publishing its progress.
    pub(crate) unpublished_since: Option<Moment>,
    /// The primary whose progress this node has taken, until it has published its [`ARCHIVE_END`].
    pub(crate) predecessor: Option<MemberName>,
    /// Where the WAL began that this node, when it was last a primary, had not yet queued for its archiver.
    pub(crate) unqueued: Option<Lsn>,
    /// The content of this node's [`ARCHIVE_END`].
    pub(crate) own_end: Option<Lsn>,
}

impl Archive {
    /// This primary has shut down, and its archiver has got to `next`.
    pub(crate) fn note_stop(&mut self, next: Lsn) {
        self.own_end = self.progress.is_some().then(|| self.unqueued.unwrap_or(next));
    }
}

/// The part of `progress` that other members need.
pub(crate) fn published(progress: &ArchiveProgress) -> Value {
    let mut value = json!({"next": progress.next});
    progress.gap.iter().for_each(|gap| value["gap"] = json!([gap.start, gap.end]));
    value
}

/// All of `progress`, for the store marker.
pub(crate) fn stored(progress: &ArchiveProgress) -> Value {
    let mut value = published(progress);
    (value["own_since"], value["handed_over"]) = (json!(progress.own_since), progress.handed_over.into());
    value
}

/// Reads either form.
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
    /// When to ask the upstream for the WAL after it.
    pub(crate) probe_at: Option<Moment>,
    /// The segment that no source has, and since when that is known.
    pub(crate) segment: Option<(String, Moment)>,
    /// The methods of the clone in progress.
    pub(crate) cloning_with: Vec<ReplicaMethod>,
    /// The methods that made the data, until this standby has caught up once.
    pub(crate) cloned_with: Option<Vec<ReplicaMethod>>,
    /// Whether this node claims the turn to reinitialize itself.
    pub(crate) claims_turn: bool,
    /// When it last did so.
    pub(crate) reinitialized_at: Option<Moment>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct LogicalSlots {
    /// The configured logical slots that have existed in this cluster. The store marker keeps them too.
    pub(crate) known: BTreeSet<String>,
    /// The slots that this primary's postmaster has had, except those that the agent dropped. Only an operator can have removed one.
    pub(crate) seen_on_primary: (Option<Postmaster>, BTreeSet<String>),
    pub(crate) conditions: BTreeMap<String, SlotCondition>,
    /// When a standby next looks whether the leader has replaced a slot whose definition has changed.
    pub(crate) next_replacement: Option<Backoff>,
    /// When a standby next looks whether the WAL for its slots has arrived.
    pub(crate) next_wal_check: Option<Backoff>,
    /// The switchover request that waits for usable slots, and since when.
    pub(crate) waiting_switchover: Option<(Revision, Moment)>,
}
