//! The archive status of one data directory.

use std::collections::BTreeSet;
use std::ops::Range;

pub use ha_engine::admin::simulation::SEGMENT_SIZE;

use super::wal::{FIRST_POSITION, Wal};

/// A segment's number and timeline.
pub type Segment = (u64, u32);

/// Returns the number of the segment that contains `position`.
pub const fn number_of(position: u64) -> u64 {
    position / SEGMENT_SIZE
}

/// Returns the segments with these `numbers` that a recovery along `wal` reads. A segment with a switch point belongs to the new timeline.
pub fn segments(wal: &Wal, numbers: Range<u64>) -> impl Iterator<Item = Segment> {
    numbers.map(|number| {
        let left_later = wal.history.iter().find(|(_, at)| number_of(*at) > number);
        (number, left_later.map_or(wal.timeline, |(timeline, _)| *timeline))
    })
}

/// The files in `archive_status`.
#[derive(Clone, Debug, Default)]
pub struct ArchiveStatus {
    /// The segments that wait for the archiver.
    pub ready: BTreeSet<Segment>,
    /// The number of the first segment that this directory has not completed as a primary.
    completed: u64,
}

impl ArchiveStatus {
    /// Marks the segments that a primary has completed. As with `archive_mode = on`, those from before its promotion get no mark.
    pub fn mark_completed(&mut self, wal: &Wal) {
        let began_at = wal.history.last().map_or(FIRST_POSITION, |(_, at)| *at);
        let end = number_of(wal.flushed);
        self.ready.extend(segments(wal, self.completed.max(number_of(began_at))..end));
        self.completed = end;
    }

    /// Returns the number of the first segment that is not archived yet, if `wal` is a primary's.
    pub fn first_unarchived(&self, wal: &Wal) -> u64 {
        self.ready.first().map_or(number_of(wal.flushed), |(number, _)| *number)
    }
}
