//! The summary of a repository, which the agent caches and sends to its clients.

use serde::{Deserialize, Serialize};

use super::branch::Branch;
use super::expiry::{Expiry, Retention};
use super::rivals::Ambiguous;
use super::{BackupSet, Catalogue};
use crate::types::backup::BackupReason;

/// A summary of the repository, as one node has read it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
#[doc(hidden)]
pub struct RepositoryReport {
    /// The directory or URL.
    pub repository: String,
    pub has_stanza: bool,
    /// The backups, oldest first.
    pub backups: Vec<ListedBackup>,
    /// The time ranges that can be restored, oldest first.
    pub windows: Vec<Window>,
    /// The total size of the backups and the archive.
    pub bytes: u64,
    /// The first and the last segment of a gap after the newest backup. Only the primary sets this field and the following ones.
    pub gap: Option<(String, String)>,
    /// The reason why a recovery would not follow the primary's timeline.
    pub wrong_timeline: Option<String>,
    /// Another cluster's timeline, which is higher than the primary's.
    pub foreign_timeline: Option<u32>,
    pub expiry: Option<Expiry>,
    /// The reason why a restored copy would not fit next to the current data.
    pub lack_of_space: Option<String>,
}

/// One backup in the repository.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
#[doc(hidden)]
pub struct ListedBackup {
    pub label: String,
    /// `full`, `diff` or `incr`.
    #[serde(rename = "type")]
    pub kind: String,
    pub started_ms: i64,
    pub ended_ms: i64,
    /// PostgreSQL's major version.
    pub version: u32,
    pub timeline: u32,
    pub database_bytes: u64,
    pub repository_bytes: u64,
    pub state: BackupState,
}

/// Whether a backup can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[doc(hidden)]
pub enum BackupState {
    Ok,
    /// The database had damaged pages.
    PageErrors,
    /// A restore could not read its files.
    Damaged,
    /// The archive lacks the WAL that was written during the backup.
    LacksWal,
    /// The backup is on a timeline that a restore has abandoned, or on another cluster's timeline.
    OtherTimeline,
}

/// A time range that can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Window {
    /// The time at which the window's first backup ended.
    pub from_ms: i64,
    /// The time at which the window's last segment was archived.
    pub to_ms: i64,
    /// PostgreSQL's major version.
    pub version: u32,
}

/// The inputs to the report that only the primary has.
#[derive(Clone, Debug)]
pub(in crate::admin) struct Primary {
    /// The number of the first segment that the primary may not have archived yet.
    pub(in crate::admin) archived_until: u64,
    /// The timeline that a recovery would follow.
    pub(in crate::admin) latest: Result<u32, Ambiguous>,
    pub(in crate::admin) retention: Retention,
}

impl RepositoryReport {
    /// Builds the report on `catalogue`, for a cluster on the `own` branch.
    pub(in crate::admin) fn of(catalogue: &Catalogue, own: Option<&Branch<'_>>) -> Self {
        let mut report = Self { has_stanza: !catalogue.systems.is_empty(), ..Self::default() };
        for system in &catalogue.systems {
            let last = || Branch::of(catalogue, system, system.timelines().pop().unwrap_or(1));
            let branch = own.filter(|own| own.system.id == system.id).cloned().unwrap_or_else(last);
            report.backups.extend(catalogue.backups_of(system).map(|backup| ListedBackup::of(backup, &branch)));
            report.windows.extend(windows(&branch));
            report.bytes += system.wal.values().map(|file| file.bytes).sum::<u64>();
        }
        report.bytes += catalogue.backups.iter().map(|backup| backup.repository_bytes).sum::<u64>();
        report.backups.sort_by_key(|backup| backup.ended_ms);
        report.windows.sort_by_key(|window| window.from_ms);
        report
    }

    /// Adds the findings that need the state of the `primary` on the `own` branch: gaps, timeline conflicts and the expiry.
    pub(in crate::admin) fn add_primary_findings(&mut self, own: &Branch<'_>, primary: &Primary) {
        let gap = own.backups().next_back().and_then(|newest| own.gap_after(newest, Some(primary.archived_until)));
        self.gap = gap.map(|gap| (own.name_of(gap.start), own.name_of(gap.end - 1)));
        self.foreign_timeline = own.system.timelines().pop().filter(|highest| *highest > own.timeline);
        self.wrong_timeline = match &primary.latest {
            Err(ambiguous) => Some(ambiguous.to_string()),
            // The archiver may not have reached a new timeline yet.
            Ok(latest) if *latest <= own.timeline => None,
            Ok(latest) => Some(format!("another cluster has archived timeline {latest}, and this one is on timeline {}", own.timeline)),
        };
        // Expire nothing in a shared repository: each cluster would delete backups that the other one needs.
        if self.wrong_timeline.is_none() {
            self.expiry = Some(own.expiry(primary.retention));
        }
    }

    /// Returns the newest backup on the cluster's timelines.
    pub fn newest(&self) -> Option<&ListedBackup> {
        self.backups.iter().rfind(|backup| backup.state != BackupState::OtherTimeline)
    }

    /// Returns the reason why the repository needs a backup before the next scheduled one, if it does.
    pub(in crate::admin) fn needed_backup(&self) -> Option<BackupReason> {
        let restores = self.newest().is_some_and(|newest| matches!(newest.state, BackupState::Ok | BackupState::PageErrors));
        if !restores {
            return Some(BackupReason::Replacement);
        }
        self.gap.as_ref().map(|_| BackupReason::ArchiveGap)
    }
}

impl ListedBackup {
    fn of(backup: &BackupSet, branch: &Branch<'_>) -> Self {
        let state = match backup {
            _ if !branch.contains(backup) => BackupState::OtherTimeline,
            _ if backup.is_damaged() => BackupState::Damaged,
            _ if !branch.has_wal_of(backup) => BackupState::LacksWal,
            _ if backup.has_page_errors => BackupState::PageErrors,
            _ => BackupState::Ok,
        };
        Self {
            label: backup.label.clone(),
            kind: backup.kind.clone(),
            started_ms: backup.started_at.saturating_mul(1000),
            ended_ms: backup.stopped_at.saturating_mul(1000),
            version: branch.system.major,
            timeline: backup.timeline,
            database_bytes: backup.database_bytes,
            repository_bytes: backup.repository_bytes,
            state,
        }
    }
}

/// Returns one window for each contiguous run of segments that has a backup.
fn windows(branch: &Branch<'_>) -> Vec<Window> {
    let mut windows = Vec::new();
    let mut reached = 0;
    for backup in branch.backups().filter(|backup| !backup.is_damaged()) {
        if branch.system.segments.number(backup.start) < reached {
            continue;
        }
        reached = branch.reach(backup);
        let from_ms = backup.stopped_at.saturating_mul(1000);
        windows.push(Window { from_ms, to_ms: branch.reached_at(backup).saturating_mul(1000), version: branch.system.major });
    }
    windows
}
