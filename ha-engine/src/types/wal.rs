//! The WAL that the archive, a standby and the logical slots need.

use std::collections::BTreeMap;
use std::ops::Range;

use dcs_core::model::{Lsn, Timeline};

/// The field of the member key in which a standby names the WAL file that it cannot get.
#[doc(hidden)]
pub const MISSING_WAL: &str = "missing_wal";

/// The physical slot that keeps WAL for the archive.
pub(crate) const ARCHIVE_SLOT: &str = "quorate_archive";

/// The slot that PostgreSQL 19 maintains for subscriptions with `retain_dead_tuples`. No session can drop or advance it.
pub(crate) const CONFLICT_SLOT: &str = "pg_conflict_detection";

/// Whether `name` is the file name of a WAL segment.
pub(crate) fn is_segment(name: &str) -> bool {
    name.len() == 24 && name.bytes().all(|byte| byte.is_ascii_digit() || (b'A'..=b'F').contains(&byte))
}

/// The progress of archiving the cluster's WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveProgress {
    /// The start of the oldest segment that the archive may lack.
    pub next: Lsn,
    /// WAL before `next` that the archive lacks, and that no later backup makes unnecessary.
    pub gap: Option<Range<Lsn>>,
    /// The first timeline from which this node has written all WAL itself. `None` on a node that follows another.
    pub own_since: Option<Timeline>,
    /// Whether this node has finished handling the WAL from before `own_since`.
    pub handed_over: bool,
}

/// The input of [`PostgresArchive::tend_archive`](crate::ports::postgres::PostgresArchive::tend_archive).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchiveWork {
    /// The server's timeline.
    pub timeline: Timeline,
    /// The flushed position of a primary. `None` on a standby.
    pub flushed: Option<Lsn>,
    /// The progress as last reported by this node or by its leader.
    pub known: Option<ArchiveProgress>,
    /// Whether a failover has promoted this node. If the progress is unknown, the work then searches for the end of the archive.
    pub after_failover: bool,
    /// Whether a known backlog may be archived. Otherwise the work only reports it.
    pub may_archive: bool,
}

/// The result of [`ArchiveWork`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveReport {
    /// The new progress, on a primary.
    pub progress: Option<ArchiveProgress>,
    /// The number of files that the agent still has to archive.
    pub pending: usize,
    /// `max_replication_slots`, minus the slots that the agent does not see.
    pub slot_capacity: usize,
}

/// A WAL file that a standby needs next and cannot get.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingSegment {
    /// The file's name.
    pub name: String,
    /// Whether `restore_command` finds no later file either, so that the archive may merely be unavailable.
    pub archive_is_silent: bool,
}

/// Whether a permanent logical slot can deliver every change from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum SlotCondition {
    /// The slot can deliver every change.
    Usable,
    /// A standby has not yet verified that the primary keeps the catalog rows that the slot needs.
    Unproven,
    /// This node lacks WAL that the slot needs.
    MissingWal,
    /// This node does not have the slot.
    Missing,
    /// PostgreSQL has invalidated the slot.
    Lost,
}

impl SlotCondition {
    pub(crate) const ALL: [Self; 5] = [Self::Usable, Self::Unproven, Self::MissingWal, Self::Missing, Self::Lost];

    /// Returns the value that is published in the member key.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Usable => "usable",
            Self::Unproven => "unproven",
            Self::MissingWal => "missing_wal",
            Self::Missing => "missing",
            Self::Lost => "lost",
        }
    }

    /// Returns a phrase that follows the slot's name in a message.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Usable => "is usable",
            Self::Unproven => "is not yet verified",
            Self::MissingWal => "lacks WAL that it needs",
            Self::Missing => "is missing",
            Self::Lost => "was invalidated",
        }
    }

    /// Whether a consumer would certainly get an error.
    pub const fn is_broken(self) -> bool {
        !matches!(self, Self::Usable | Self::Unproven)
    }
}

/// The problems that keep WAL from reaching the archive, this node or a logical consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WalStatus {
    /// Whether the server is a primary.
    pub is_primary: bool,
    /// On a primary: WAL that the archive lacks. No older backup can be restored past its start.
    pub archive_gap: Option<Range<Lsn>>,
    /// On a primary: the number of files from before its promotion that are not archived yet.
    pub archive_pending: usize,
    /// Whether this primary is known to have no such files. A new primary has yet to count them.
    pub(crate) has_taken_over_archive: bool,
    /// Whether an attempt to archive the pending files has failed.
    pub archive_failing: bool,
    /// On a standby: the segment that it needs next, which neither its upstream nor the archive has.
    pub missing_wal: Option<String>,
    /// The permanent logical slots. A standby lists only those that are usable on the leader.
    pub logical_slots: BTreeMap<String, SlotCondition>,
}
