//! The history of one timeline: its backups, its segments, and the gaps between them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use dcs_core::model::{HistoryLine, Lsn, Timeline};

use super::{BackupSet, Catalogue, File, System};
use crate::postgres::datadir::wal::Segments;
use crate::postgres::timeline::lineage::Lineage;
use crate::types::operation::request::RecoveryTarget;

/// The primary's position in the WAL.
#[derive(Clone, Debug)]
pub(in crate::admin) struct Position {
    pub(in crate::admin) system_id: u64,
    pub(in crate::admin) timeline: u32,
    pub(in crate::admin) history: Vec<HistoryLine>,
    pub(in crate::admin) segments: Segments,
    /// The number of the first segment that may still be waiting for the archiver.
    pub(in crate::admin) archived_until: u64,
}

impl Position {
    /// Returns the primary's branch of `catalogue`, or `None` if the repository does not have this system.
    pub(in crate::admin) fn branch<'a>(&self, catalogue: &'a Catalogue) -> Option<Branch<'a>> {
        Some(Branch::with_history(catalogue, catalogue.system(self.system_id)?, self.timeline, self.history.clone()))
    }
}

/// The backups and WAL segments that a recovery along one timeline can read.
#[derive(Clone, Debug)]
pub(in crate::admin) struct Branch<'a> {
    pub(in crate::admin) catalogue: &'a Catalogue,
    pub(in crate::admin) system: &'a System,
    pub(in crate::admin) timeline: u32,
    lines: Vec<HistoryLine>,
    lineage: Lineage,
    /// The archived segments, by number.
    wal: BTreeMap<u64, File>,
}

impl<'a> Branch<'a> {
    /// Builds the branch of `timeline` from the archive's history file.
    pub(in crate::admin) fn of(catalogue: &'a Catalogue, system: &'a System, timeline: u32) -> Self {
        Self::with_history(catalogue, system, timeline, system.histories.get(&timeline).map(|it| it.lines.clone()).unwrap_or_default())
    }

    /// Builds the branch from a server's own history, which may not be archived yet.
    pub(in crate::admin) fn with_history(catalogue: &'a Catalogue, system: &'a System, timeline: u32, lines: Vec<HistoryLine>) -> Self {
        let lineage = Lineage::new(Timeline(timeline), &lines);
        let mut branch = Self { catalogue, system, timeline, lines, lineage, wal: BTreeMap::new() };
        let followed = Vec::from_iter(system.timelines().into_iter().filter(|timeline| branch.follows(*timeline)));
        let is_read = |(timeline, number): &(u32, u64)| followed.contains(timeline) && branch.timeline_of_segment(*number) == *timeline;
        branch.wal = system.wal.iter().filter(|(segment, _)| is_read(segment)).map(|((_, number), file)| (*number, *file)).collect();
        branch
    }

    /// Whether the archive's `timeline` is part of this history. A copy of the cluster may have used the same ID for a different timeline.
    pub(super) fn follows(&self, timeline: u32) -> bool {
        if self.lineage.begin(timeline).is_none() {
            return false;
        }
        let Some(archived) = self.system.histories.get(&timeline) else { return true };
        let is_same = |(one, other): (&HistoryLine, &HistoryLine)| (one.timeline, one.lsn) == (other.timeline, other.lsn);
        archived.lines.iter().zip(&self.lines).all(is_same)
    }

    /// Returns the position at which this history leaves `timeline`.
    pub(super) fn end_of(&self, timeline: u32) -> Option<Lsn> {
        self.lines.iter().find(|line| line.timeline == timeline).map(|line| line.lsn)
    }

    /// Returns the timelines of this history, oldest first.
    pub(super) fn timelines(&self) -> impl Iterator<Item = u32> {
        self.lineage.timelines().iter().map(|(timeline, _)| *timeline)
    }

    fn timeline_of_segment(&self, number: u64) -> u32 {
        self.lineage.at(Lsn(self.system.segments.start(number.saturating_add(1)).0 - 1))
    }

    pub(in crate::admin) fn name_of(&self, number: u64) -> String {
        self.lineage.file(self.system.segments, number)
    }

    pub(in crate::admin) fn contains(&self, backup: &BackupSet) -> bool {
        self.system.numbers.contains(&backup.system) && self.follows(backup.timeline) && self.lineage.contains(backup.timeline, backup.stop)
    }

    /// Returns the backups of this history whose own WAL is archived, oldest first.
    pub(in crate::admin) fn backups(&self) -> impl DoubleEndedIterator<Item = &'a BackupSet> {
        self.catalogue.backups.iter().filter(move |backup| self.contains(backup) && self.has_wal_of(backup))
    }

    /// Whether the WAL that was written during `backup` is archived. If a later timeline begins in a segment and is not archived yet,
    /// PostgreSQL reads the earlier timeline's copy.
    pub(super) fn has_wal_of(&self, backup: &BackupSet) -> bool {
        let segments = self.system.segments;
        let mut numbers = segments.number(backup.start)..=segments.number(Lsn(backup.stop.0.saturating_sub(1)));
        numbers.all(|number| self.wal.contains_key(&number) || self.system.wal.contains_key(&(backup.timeline, number)))
    }

    /// Returns the number of the first segment that is missing when `backup` is replayed.
    pub(in crate::admin) fn reach(&self, backup: &BackupSet) -> u64 {
        let first = self.system.segments.number(backup.start);
        let consecutive = self.wal.range(first..).zip(first..).take_while(|((found, _), expected)| *found == expected);
        first + consecutive.count() as u64
    }

    /// Returns the first gap after `backup`. Segments before `archived_until` count as missing even if no later segment is archived.
    pub(in crate::admin) fn gap_after(&self, backup: &BackupSet, archived_until: Option<u64>) -> Option<Range<u64>> {
        let missing = self.reach(backup);
        let next = self.wal.range(missing..).next().map(|(number, _)| *number);
        // While the archiver is running, a later segment may simply have been archived before an earlier one.
        let end = match archived_until {
            Some(until) => next.map_or(until, |next| next.min(until)),
            None => next?,
        };
        Some(missing..end).filter(|gap| !gap.is_empty())
    }

    /// Returns the Unix time at which the last segment that `backup` reaches was archived.
    pub(super) fn reached_at(&self, backup: &BackupSet) -> i64 {
        let last = self.reach(backup).checked_sub(1).and_then(|number| self.wal.get(&number));
        last.map_or(backup.stopped_at, |file| file.archived_at.max(backup.stopped_at))
    }

    /// Returns the total size of the archived segments between two positions.
    pub(super) fn wal_bytes(&self, from: Lsn, to: Lsn) -> u64 {
        let numbers = self.system.segments.number(from)..self.system.segments.number(to.max(from));
        self.wal.range(numbers).map(|(_, file)| file.bytes).sum()
    }

    /// Returns the switch point at which a replay of `backup` must stop, if the archive has only an abandoned timeline's copy of the next
    /// segment. PostgreSQL would otherwise continue on that timeline.
    pub(in crate::admin) fn switch_point_after(&self, backup: &BackupSet) -> Option<Lsn> {
        let next = self.reach(backup);
        let switch = self.lines.iter().find(|line| self.system.segments.number(line.lsn) == next)?;
        self.system.wal.contains_key(&(switch.timeline, next)).then_some(switch.lsn)
    }

    /// Returns the backups whose replay gets closest to `target`, best first.
    pub(in crate::admin) fn candidates(&self, target: Option<&RecoveryTarget>) -> Vec<&'a BackupSet> {
        let second = target.and_then(RecoveryTarget::instant).map(jiff::Timestamp::as_second);
        let position: Option<Lsn> = match target {
            Some(RecoveryTarget::Lsn(text)) => text.parse().ok(),
            _ => None,
        };
        let precedes_target =
            |backup: &&BackupSet| second.is_none_or(|second| backup.stopped_at <= second) && position.is_none_or(|lsn| backup.stop <= lsn);
        let mut candidates = Vec::from_iter(self.backups().filter(precedes_target));
        let Some(reach) = candidates.last().map(|newest| self.reach(newest)) else { return Vec::new() };
        candidates.retain(|backup| self.reach(backup) == reach);
        // The catalogue's times are whole seconds, so a backup from the target's second may have ended just after the target.
        let may_be_late = |backup: &BackupSet| Some(backup.stopped_at) == second;
        candidates.sort_by_key(|backup| (backup.is_damaged(), backup.has_page_errors, may_be_late(backup), Reverse(backup.stopped_at)));
        candidates
    }
}
