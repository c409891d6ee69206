//! Decides which backups expire.

use serde::{Deserialize, Serialize};

use super::branch::Branch;
use super::{BackupSet, Catalogue, annotation};

const DAY: i64 = 24 * 60 * 60;

/// The cluster's inputs to the expiry decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::admin) struct Retention {
    /// `quorate.backup_retention_days`, if it is valid.
    pub(in crate::admin) days: Option<u32>,
    /// The longest retention that any member has had in its own pgBackRest options.
    pub(in crate::admin) of_members: Option<u32>,
    /// The current Unix time.
    pub(in crate::admin) now: i64,
}

/// The backups that are outside the retention, and any conditions that prevent their deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Expiry {
    /// The retention in days. Without a valid value, nothing expires.
    pub days: Option<u32>,
    /// The longer retention that was in effect. Nothing expires until an operator confirms the shorter one.
    pub former_days: Option<u32>,
    /// The labels of the backups outside the retention, oldest first.
    pub outdated: Vec<String>,
    /// The outdated backup that is kept because all later backups have damaged pages.
    pub last_sound: Option<LastSound>,
}

/// The newest backup without damaged pages.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
#[doc(hidden)]
pub struct LastSound {
    pub label: String,
    /// The additional space that this backup and its WAL occupy beyond the retention.
    pub bytes: u64,
}

impl Expiry {
    /// Returns the full backups that may be deleted, oldest first. Deleting one also deletes the backups that depend on it.
    pub(in crate::admin) fn deletions(&self) -> Vec<&str> {
        if self.days.is_none() || self.former_days.is_some() {
            return Vec::new();
        }
        let is_kept = |base: &str| self.last_sound.as_ref().is_some_and(|sound| sound.label.starts_with(base));
        self.outdated.iter().map(String::as_str).filter(|label| !label.contains('_') && !is_kept(label)).collect()
    }
}

impl Catalogue {
    /// Returns the retention that is recorded in the repository, in days.
    pub(in crate::admin) fn recorded_retention(&self) -> Option<u32> {
        self.backups.iter().rev().find_map(|backup| backup.annotations.get(annotation::RETENTION)?.parse().ok())
    }

    /// Returns the shortest retention that can have been in effect. If none is recorded, it is inferred from the remaining backups.
    pub(in crate::admin) fn former_retention(&self) -> Option<u32> {
        let implied = || {
            // pgBackRest deletes the oldest full backup once the next one is as old as the retention.
            let second_oldest = self.backups.iter().filter(|backup| backup.is_full()).nth(1)?;
            u32::try_from((self.backups.last()?.stopped_at - second_oldest.stopped_at) / DAY).ok()
        };
        self.recorded_retention().or_else(implied)
    }
}

impl<'a> Branch<'a> {
    /// Computes the expiry for a cluster on this timeline.
    pub(in crate::admin) fn expiry(&self, retention: Retention) -> Expiry {
        let Some(days) = retention.days else { return Expiry::default() };
        let former_days = self.catalogue.former_retention().max(retention.of_members).filter(|former| *former > days);
        let mut expiry = Expiry { days: Some(days), former_days, ..Expiry::default() };

        // A restore to the start of the window needs the last backup before it.
        let window_start = retention.now - i64::from(days) * DAY;
        let restorable = self.restorable();
        let Some(anchor) = restorable.iter().rfind(|backup| backup.stopped_at <= window_start) else { return expiry };
        let Some(base) = self.catalogue.backup(anchor.base()) else { return expiry };
        let backups = &self.catalogue.backups;
        let is_outdated =
            |backup: &&BackupSet| backups.iter().all(|other| other.base() != backup.base() || other.stopped_at < base.stopped_at);
        expiry.outdated = backups.iter().filter(is_outdated).map(|backup| backup.label.clone()).collect();

        let last_sound = restorable.iter().rfind(|backup| backup.is_sound());
        if let Some(sound) = last_sound.filter(|sound| expiry.outdated.contains(&sound.label) && !sound.has(annotation::RELEASED)) {
            let of_backups: u64 = backups.iter().filter(|other| other.base() == sound.base()).map(|other| other.repository_bytes).sum();
            let first = self.catalogue.backup(sound.base()).map_or(sound.start, |full| full.start);
            expiry.last_sound = Some(LastSound { label: sound.label.clone(), bytes: of_backups + self.wal_bytes(first, base.start) });
        }
        expiry
    }

    /// Returns the undamaged backups of this history and of earlier major versions, oldest first.
    fn restorable(&self) -> Vec<&'a BackupSet> {
        let mut all = Vec::from_iter(self.backups());
        for system in self.catalogue.systems.iter().filter(|system| system.major < self.system.major) {
            let last = Branch::of(self.catalogue, system, system.timelines().pop().unwrap_or(1));
            all.extend(last.backups());
        }
        all.retain(|backup| !backup.is_damaged());
        all.sort_by_key(|backup| backup.stopped_at);
        all
    }
}

impl Catalogue {
    /// Returns the number of full backups, or `None` if there are none or the stanza has backups that the catalogue omits.
    pub(in crate::admin) fn full_count(&self) -> Option<usize> {
        let count = self.backups.iter().filter(|backup| backup.is_full()).count();
        (count > 0 && !self.has_offline_backups).then_some(count)
    }

    /// Whether pgBackRest can safely expire WAL. In each archive directory, it deletes every segment whose name sorts before the oldest
    /// backup's first segment. It also deletes any directory that has no backup.
    pub(in crate::admin) fn may_expire_wal(&self) -> bool {
        self.systems.iter().all(|system| {
            let Some(oldest) = self.backups_of(system).min_by_key(|backup| &backup.label) else { return true };
            let is_in_last_directory = system.numbers.last() == Some(&oldest.system);
            let sorts_first = self.backups_of(system).all(|other| (other.timeline, other.start) >= (oldest.timeline, oldest.start));
            is_in_last_directory && sorts_first
        })
    }
}
