//! A model of the content of a pgBackRest repository, and the decisions that are based on it. Performs no I/O.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `parse` | Parses the output of `pgbackrest info` and `repo-ls`. |
//! | `branch` | Finds the backups and segments in a timeline's history, and the backups that reach a target. |
//! | `rivals` | Chooses the timeline of a recovery if another cluster has archived into the same repository. |
//! | `expiry` | Decides which backups may be deleted. |
//! | `report` | Builds the summary that `check` and `quoratectl backup --list` show. |

pub(in crate::admin) mod branch;
pub(in crate::admin) mod expiry;
pub(super) mod parse;
pub(in crate::admin) mod report;
pub(in crate::admin) mod rivals;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub(in crate::admin) mod simulated;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use dcs_core::model::{HistoryLine, Lsn};
use jiff::Timestamp;

use crate::postgres::datadir::wal::Segments;

/// The backup annotations in which the agents record their state. They are part of the repository's format.
pub(in crate::admin) mod annotation {
    /// The retention in days. The value on the newest backup that has this annotation is authoritative.
    pub(in crate::admin) const RETENTION: &str = "quorate-retention-days";
    /// A restore has found that the backup's files are damaged.
    pub(in crate::admin) const DAMAGED: &str = "quorate-damaged";
    /// An operator has allowed the backup to expire, although all later backups have damaged pages.
    pub(in crate::admin) const RELEASED: &str = "quorate-released";
    /// The backup's timeline was the cluster's own, regardless of any other timelines in the repository at that time.
    pub(in crate::admin) const CURRENT: &str = "quorate-current";
    pub(in crate::admin) const SEGMENT_SIZE: &str = "quorate-wal-segment-size";

    /// The value of an annotation that only marks a backup.
    pub(in crate::admin) const YES: &str = "y";
}

/// The content of one stanza.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Catalogue {
    /// The database systems. The last one is the stanza's current system. Empty if the stanza does not exist.
    pub(in crate::admin) systems: Vec<System>,
    /// The backups, oldest first.
    pub(in crate::admin) backups: Vec<BackupSet>,
    /// Whether the stanza also has backups of a stopped server, which the agent neither restores nor expires.
    pub(super) has_offline_backups: bool,
    /// The Unix time at which the stanza was created or last upgraded.
    pub(super) switched_at: Option<i64>,
}

/// A database system between two major upgrades, with its archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::admin) struct System {
    pub(in crate::admin) id: u64,
    pub(in crate::admin) major: u32,
    /// pgBackRest's numbers for this system. It gets another number when an upgrade is reverted.
    pub(super) numbers: Vec<u32>,
    pub(in crate::admin) segments: Segments,
    /// The archived segments, by timeline and number.
    pub(super) wal: BTreeMap<(u32, u64), File>,
    pub(in crate::admin) histories: BTreeMap<u32, History>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct File {
    /// The Unix time at which the file was archived, by the repository's clock.
    pub(super) archived_at: i64,
    pub(super) bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::admin) struct History {
    pub(super) archived_at: i64,
    /// The lines of the history file. Empty in the placeholder for a skipped timeline ID.
    pub(super) lines: Vec<HistoryLine>,
}

/// One backup, which pgBackRest calls a backup set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::admin) struct BackupSet {
    pub(in crate::admin) label: String,
    /// `full`, `diff` or `incr`.
    pub(super) kind: String,
    /// One of the [numbers](System::numbers) of its system.
    pub(super) system: u32,
    pub(in crate::admin) timeline: u32,
    pub(in crate::admin) start: Lsn,
    pub(super) stop: Lsn,
    /// The Unix times of the backup's start and end.
    pub(in crate::admin) started_at: i64,
    pub(in crate::admin) stopped_at: i64,
    pub(super) database_bytes: u64,
    pub(super) repository_bytes: u64,
    pub(in crate::admin) has_page_errors: bool,
    pub(super) annotations: BTreeMap<String, String>,
}

impl BackupSet {
    /// Returns the label of the full backup that this backup depends on. For a full backup, that is its own label.
    pub(in crate::admin) fn base(&self) -> &str {
        self.label.split('_').next().unwrap_or_default()
    }

    pub(in crate::admin) fn is_full(&self) -> bool {
        self.base() == self.label
    }

    pub(super) fn has(&self, annotation: &str) -> bool {
        self.annotations.contains_key(annotation)
    }

    pub(in crate::admin) fn is_damaged(&self) -> bool {
        self.has(annotation::DAMAGED)
    }

    pub(super) fn is_sound(&self) -> bool {
        !self.is_damaged() && !self.has_page_errors
    }
}

impl Catalogue {
    pub(in crate::admin) fn system(&self, id: u64) -> Option<&System> {
        self.systems.iter().find(|system| system.id == id)
    }

    pub(super) fn system_of(&self, backup: &BackupSet) -> Option<&System> {
        self.systems.iter().find(|system| system.numbers.contains(&backup.system))
    }

    pub(super) fn backups_of<'a>(&'a self, system: &'a System) -> impl DoubleEndedIterator<Item = &'a BackupSet> {
        self.backups.iter().filter(|backup| system.numbers.contains(&backup.system))
    }

    pub(in crate::admin) fn backup(&self, label: &str) -> Option<&BackupSet> {
        self.backups.iter().find(|backup| backup.label == label)
    }

    /// Returns the system that the cluster ran at `time`, or the most recent system if `time` is `None`.
    pub(in crate::admin) fn system_at(&self, time: Option<Timestamp>) -> Result<&System> {
        let Some(first) = self.backups.first() else { bail!("the repository has no backup") };
        let is_in_time = |backup: &&BackupSet| time.is_none_or(|time| backup.stopped_at <= time.as_second());
        let Some(system) = self.backups.iter().rfind(is_in_time).and_then(|backup| self.system_of(backup)) else {
            bail!("the target was not reached: the oldest backup ended at {}; choose a later time", utc(first.stopped_at));
        };
        // Without a backup of the new version, the commits since the upgrade cannot be replayed.
        let Some((next, upgraded_at)) = self.upgrade_of(system) else { return Ok(system) };
        let has_later_commits =
            next.wal.values().any(|file| file.archived_at >= upgraded_at) && time.is_none_or(|time| time.as_second() > upgraded_at);
        ensure!(
            !has_later_commits,
            "the cluster was upgraded to PostgreSQL {} at {}, and no backup of that version reaches the target. To accept the loss of \
             the later commits, recover to that time with PostgreSQL {}",
            next.major,
            utc(upgraded_at),
            system.major
        );
        Ok(system)
    }

    /// Returns the system that has permanently replaced `system`, and the Unix time of that upgrade.
    pub(in crate::admin) fn upgrade_of(&self, system: &System) -> Option<(&System, i64)> {
        let position = self.systems.iter().position(|other| other.id == system.id)?;
        let next = self.systems.get(position + 1)?;
        let switched_at = self.switched_at.filter(|_| position + 2 == self.systems.len());
        // If the cluster has gone back to its former version, that version also has files from before the upgrade.
        let began = self.activity(system).min();
        let first_of_next = self.activity(next).filter(|time| Some(*time) > began).min();
        Some((next, switched_at.into_iter().chain(first_of_next).min()?))
    }

    /// Returns the Unix times at which `system` has archived a segment or begun a backup.
    fn activity(&self, system: &System) -> impl Iterator<Item = i64> {
        let backups = self.backups.iter().filter(|backup| system.numbers.contains(&backup.system));
        system.wal.values().map(|file| file.archived_at).chain(backups.map(|backup| backup.started_at))
    }
}

impl System {
    pub(in crate::admin) fn has_wal(&self) -> bool {
        !self.wal.is_empty()
    }

    /// Returns the timelines in the archive in ascending order, without placeholders.
    pub(in crate::admin) fn timelines(&self) -> Vec<u32> {
        let real = self.histories.iter().filter(|(_, history)| !history.lines.is_empty()).map(|(timeline, _)| *timeline);
        std::collections::BTreeSet::from_iter(self.wal.keys().map(|(timeline, _)| *timeline).chain(real)).into_iter().collect()
    }

    /// Returns the highest timeline ID in use, including placeholders. A new timeline needs a higher ID.
    pub(in crate::admin) fn last_used_timeline(&self) -> u32 {
        self.timelines().into_iter().chain(self.histories.keys().copied()).max().unwrap_or(1)
    }
}

/// Formats a Unix time in a form that `--to-time` accepts.
pub(in crate::admin) fn utc(seconds: i64) -> String {
    Timestamp::from_second(seconds).unwrap_or_default().strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}
