//! The write-ahead log of one data directory: its records, timelines and flush position.

use std::cmp::Ordering;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use ha_engine::ports::TimelineCollision;

/// The position at which every new cluster's WAL starts.
pub const FIRST_POSITION: u64 = 0x0100_0000;

/// The type of a WAL record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A client's row, identified by its number.
    Row(u64),
    /// A record without client data.
    Noop,
    /// The checkpoint of a clean shutdown.
    ShutdownCheckpoint,
    /// The first record of a timeline, with its time in milliseconds.
    EndOfRecovery(u128),
}

/// One WAL record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// The position just after the record.
    pub end: u64,
    /// The timeline on which the record was written.
    pub timeline: u32,
    /// The record's type.
    pub kind: Kind,
    /// The hash of all WAL up to and including this record.
    pub hash: u64,
}

/// The WAL of one data directory.
#[derive(Clone, Debug, Default)]
pub struct Wal {
    /// All records, oldest first.
    pub records: Vec<Record>,
    /// The timeline of the last record, or the timeline that was switched to after it.
    pub timeline: u32,
    /// The ancestor timelines, each with its switch point.
    pub history: Vec<(u32, u64)>,
    /// The position up to which the WAL survives a power failure.
    pub flushed: u64,
    /// The position up to which the WAL has been replayed.
    pub replayed: u64,
}

impl Wal {
    /// Creates the WAL of a new cluster.
    pub fn new() -> Self {
        let mut wal = Self { timeline: 1, flushed: FIRST_POSITION, replayed: FIRST_POSITION, ..Self::default() };
        wal.append(Kind::Noop, 100);
        wal.flush();
        wal
    }

    /// Returns the position just after the last record.
    pub fn end(&self) -> u64 {
        self.records.last().map_or(FIRST_POSITION, |record| record.end)
    }

    /// Appends a record and returns its end position.
    pub fn append(&mut self, kind: Kind, length: u64) -> u64 {
        let end = self.end() + length;
        let mut hasher = DefaultHasher::new();
        (self.records.last().map(|record| record.hash), end, self.timeline, kind).hash(&mut hasher);
        self.records.push(Record { end, timeline: self.timeline, kind, hash: hasher.finish() });
        end
    }

    /// Marks all records as flushed and replayed.
    pub fn flush(&mut self) {
        self.flushed = self.end();
        self.replayed = self.flushed;
    }

    /// Discards the records after `position`.
    pub fn truncate(&mut self, position: u64) {
        self.records.retain(|record| record.end <= position);
        self.flushed = self.flushed.min(self.end());
        self.replayed = self.replayed.min(self.end());
    }

    /// Switches to timeline `next` at the current end of the WAL.
    pub fn switch_to(&mut self, next: u32, now: Duration) {
        self.history.push((self.timeline, self.end()));
        self.timeline = next;
        self.append(Kind::EndOfRecovery(now.as_millis()), 50);
    }

    /// Returns the hash of the WAL up to `position`, or `None` if no record ends there.
    pub fn hash_at(&self, position: u64) -> Option<u64> {
        let index = self.records.binary_search_by_key(&position, |record| record.end).ok()?;
        Some(self.records[index].hash)
    }

    /// Whether the two logs have the same content up to the end of the shorter one.
    pub fn agrees_with(&self, other: &Self) -> bool {
        let (short, long) = if self.end() <= other.end() { (self, other) } else { (other, self) };
        long.hash_at(short.end()) == short.hash_at(short.end())
    }

    /// Returns the kind of timeline ID collision between this log and `other`, if there is one.
    pub fn timeline_collision_with(&self, other: &Self) -> Option<TimelineCollision> {
        let first = |wal: &Self, timeline| wal.records.iter().find(|record| record.timeline == timeline).copied();
        let begin = |wal: &Self, timeline| wal.history.iter().copied().take_while(|(left, _)| *left < timeline).collect::<Vec<_>>();
        let own = self.history.iter().map(|(left, _)| *left).chain([self.timeline]);
        let mut differing = own.filter(|timeline| first(self, *timeline).zip(first(other, *timeline)).is_some_and(|(a, b)| a != b));
        let timeline = differing.next()?;
        if begin(self, timeline) == begin(other, timeline) {
            return Some(TimelineCollision::BeganOtherwise);
        }
        first(other, self.timeline).map(|_| TimelineCollision::BeganElsewhere)
    }

    /// Whether a server with the WAL `own` could follow this log. Like PostgreSQL, this checks only the timeline history.
    pub fn continues(&self, own: &Self) -> bool {
        match self.timeline.cmp(&own.timeline) {
            Ordering::Less => false,
            Ordering::Equal => own.end() <= self.flushed,
            Ordering::Greater => self.left_at(own.timeline).is_some_and(|at| own.end() <= at),
        }
    }

    /// Returns the switch point at which this log left `timeline`.
    pub fn left_at(&self, timeline: u32) -> Option<u64> {
        self.history.iter().find(|(left, _)| *left == timeline).map(|(_, at)| *at)
    }

    /// Appends the records of `source` up to `limit`, as a WAL receiver does.
    pub fn receive(&mut self, source: &Self, limit: u64) {
        let from = self.end();
        let first = source.records.partition_point(|record| record.end <= from);
        self.records.extend(source.records[first..].iter().take_while(|record| record.end <= limit));
        if let Some(last) = self.records.last()
            && last.timeline > self.timeline
        {
            self.timeline = last.timeline;
            self.history = source.history.iter().copied().filter(|(left, _)| *left < last.timeline).collect();
        }
    }

    /// Returns the position at which the two logs fork, or `None` if they are on the same timeline. Like `pg_rewind`, this checks only
    /// the timeline histories.
    pub fn fork_by_history(&self, other: &Self) -> Option<u64> {
        if self.timeline == other.timeline {
            return None;
        }
        let line = |wal: &Self| {
            let mut line = wal.history.clone();
            line.push((wal.timeline, u64::MAX));
            line
        };
        let (own, theirs) = (line(self), line(other));
        let mut fork = FIRST_POSITION;
        for (mine, other) in own.iter().zip(&theirs) {
            if mine.0 != other.0 {
                break;
            }
            fork = mine.1.min(other.1);
            if mine.1 != other.1 {
                break;
            }
        }
        Some(fork)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_wal_matches_the_primary_until_it_forks() {
        let mut primary = Wal::new();
        primary.append(Kind::Row(1), 100);
        let mut standby = Wal::new();
        standby.receive(&primary, primary.end());
        assert!(standby.agrees_with(&primary));
        let shared = standby.end();
        standby.switch_to(2, Duration::ZERO);
        primary.append(Kind::Row(2), 50);
        assert!(!standby.agrees_with(&primary));
        assert_eq!(primary.fork_by_history(&standby), Some(shared));
        primary.truncate(shared);
        primary.receive(&standby, standby.end());
        assert!(primary.agrees_with(&standby));
        assert_eq!((primary.timeline, primary.history), (2, standby.history));
    }
}
