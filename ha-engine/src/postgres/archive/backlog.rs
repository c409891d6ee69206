//! Determines from the file names in `pg_wal` which files the archive may lack.

use std::collections::BTreeSet;
use std::ops::Range;

use dcs_core::model::{Lsn, Timeline};

use crate::postgres::datadir::wal::{Segments, first_consecutive, timeline_of};
use crate::postgres::timeline::lineage::Lineage;
use crate::types::wal::ArchiveProgress;

/// A snapshot of a server's WAL files.
#[derive(Clone, Debug)]
pub(super) struct Listing {
    pub(super) segments: Segments,
    pub(super) lineage: Lineage,
    pub(super) files: BTreeSet<String>,
    /// The files that wait for PostgreSQL's archiver.
    pub(super) ready: BTreeSet<String>,
}

/// The WAL that earlier primaries may not have archived.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Backlog {
    /// The numbers of the segments that this node does not have.
    pub(super) missing: Range<u64>,
    /// The files that this node has but that are not queued for PostgreSQL's archiver. History files come first.
    pub(super) files: Vec<String>,
}

impl Backlog {
    pub(super) fn len(&self) -> usize {
        self.files.len() + usize::try_from(self.missing.end.saturating_sub(self.missing.start)).unwrap_or(usize::MAX / 2)
    }
}

impl Listing {
    /// Returns the backlog from `next` up to the start of timeline `own`.
    pub(super) fn backlog(&self, next: Lsn, own: Timeline) -> Backlog {
        let Self { segments, lineage, .. } = self;
        let (first, end) = (segments.number(next), segments.number(lineage.begin(own.0).unwrap_or_default()));
        let file = |number| lineage.file(*segments, number);
        let oldest = first_consecutive(first..end, |number| self.files.contains(&file(*number)));
        // A restore also needs the history files of skipped timeline IDs.
        let is_due =
            |id: u32| lineage.timelines().iter().find(|(real, _)| *real >= id).is_some_and(|(real, at)| *real < own.0 && *at >= next);
        let histories = self.files.iter().filter(|name| name.ends_with(".history") && timeline_of(name).is_some_and(is_due)).cloned();
        let files = histories.chain((oldest..end).map(file)).filter(|name| !self.ready.contains(name));
        Backlog { missing: first.min(oldest)..oldest, files: files.collect() }
    }

    /// Returns the start of the oldest segment that PostgreSQL's archiver has yet to archive, on a primary that has flushed up to
    /// `flushed`. A segment of an older timeline before `progress.next` is a duplicate and is ignored.
    pub(super) fn next(&self, progress: &ArchiveProgress, flushed: Lsn) -> Lsn {
        let ready = self.ready.iter().filter_map(|name| self.segments.parse(name));
        let waiting = ready
            .filter(|(timeline, number)| Some(Timeline(*timeline)) >= progress.own_since || *number >= self.segments.number(progress.next));
        self.segments.start(waiting.map(|(_, number)| number).fold(self.segments.number(flushed), u64::min))
    }

    /// Returns a standby's files that are marked as ready although the leader's archiver has passed them, each with its position.
    pub(super) fn stale(&self, next: Lsn) -> Vec<(String, Lsn)> {
        let position = |name: &str| match name.ends_with(".history") {
            true => self.lineage.begin(timeline_of(name)?),
            false => Some(self.segments.start(self.segments.parse(name.get(..24)?)?.1)),
        };
        self.ready.iter().filter_map(|name| Some((name.clone(), position(name).filter(|position| *position < next)?))).collect()
    }

    /// Returns the backup history files of backups that began at or after `lsn` in this server's timeline history.
    pub(super) fn backups_since(&self, lsn: Lsn) -> Vec<String> {
        let start =
            |name: &str| self.segments.parse(name.strip_suffix(".backup")?.get(..24)?).map(|(id, at)| (id, self.segments.start(at)));
        self.files.iter().filter(|name| start(name).is_some_and(|(id, at)| at >= lsn && self.lineage.contains(id, at))).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::timeline::history;

    const SEGMENTS: Segments = Segments::DEFAULT;

    /// Returns a listing in which timeline 3 begins in segment 5 and timeline 4 in segment 7. In the arguments, `2:6` is segment 6 of
    /// timeline 2, and `2` is that timeline's history file.
    fn listing(files: &str, ready: &str) -> Listing {
        let lineage = Lineage::new(Timeline(4), &history::parse("1\t0/5000100\tx\n3\t0/7000100\tx\n"));
        Listing { segments: SEGMENTS, lineage, files: names(files).into_iter().collect(), ready: names(ready).into_iter().collect() }
    }

    fn names(short: &str) -> Vec<String> {
        let name = |word: &str| match word.split_once(':') {
            Some((timeline, number)) => SEGMENTS.name(timeline.parse().unwrap(), number.parse().unwrap()),
            None => Timeline(word.parse().unwrap()).history_file(),
        };
        short.split_whitespace().map(name).collect()
    }

    #[test]
    fn backlog_lists_needed_files_of_earlier_timelines() {
        let all = "2 3 4 1:3 1:4 1:5 3:5 3:6 3:7 4:7 4:8";
        for (next, own, files, ready, missing, expected) in [
            (3, 4, all, "", 0, "2 3 1:3 1:4 3:5 3:6"),
            (6, 4, all, "", 0, "3:6"),
            (7, 4, all, "", 0, ""),
            // The former primary was ahead of this node.
            (9, 4, all, "", 0, ""),
            (3, 4, all, "3 1:4", 0, "2 1:3 3:5 3:6"),
            // This node wrote timeline 3 itself.
            (3, 3, all, "", 0, "1:3 1:4"),
            (1, 4, all, "", 2, "2 3 1:3 1:4 3:5 3:6"),
            (3, 4, "1:3 3:6", "", 3, "3:6"),
        ] {
            let backlog = listing(files, ready).backlog(SEGMENTS.start(next), Timeline(own));
            assert_eq!((backlog.missing.count(), backlog.files), (missing, names(expected)), "{next} {own} {files} {ready}");
        }
    }

    #[test]
    fn progress_is_oldest_ready_segment_ignoring_duplicates() {
        let progress = ArchiveProgress { next: SEGMENTS.start(6), own_since: Some(Timeline(4)), ..ArchiveProgress::default() };
        for (ready, expected) in [("", 9), ("4 4:8", 8), ("3:6 4:7", 6), ("1:3 4:8", 8)] {
            assert_eq!(listing("", ready).next(&progress, Lsn(0x900_0010)), SEGMENTS.start(expected), "{ready}");
        }
    }

    #[test]
    fn ready_status_is_stale_only_behind_leader_progress() {
        let stale = listing("", "3 4 1:4 3:6 4:7 4:8").stale(SEGMENTS.start(7));
        assert_eq!(stale.into_iter().map(|(name, _)| name).collect::<Vec<_>>(), names("1:4 3 3:6"));
    }

    #[test]
    fn backups_since_skips_earlier_and_diverged_backups() {
        let mut listing = listing("4:8", "");
        listing.files.extend(names("1:4 1:9 4:8").into_iter().map(|name| format!("{name}.00000028.backup")));
        assert_eq!(listing.backups_since(SEGMENTS.start(5)), ["000000040000000000000008.00000028.backup"]);
    }
}
