//! Durations of cycles, lock renewals and takeover phases on this node.
//!
//! The engine records them, and the agent exposes them in `/metrics`. They show how much of `ttl` is used and where a failover spent its
//! time.

use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::Role;

/// The upper bounds of the buckets, in milliseconds: from an idle cycle to a lock that has expired.
const BOUNDS: [u64; 13] = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 30_000, 60_000];

/// A histogram of durations since the agent started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// One count per bound, plus one for longer durations.
    counts: [u64; BOUNDS.len() + 1],
    sum: Duration,
}

impl Histogram {
    /// Records a duration.
    pub(crate) fn add(&mut self, took: Duration) {
        let bucket = BOUNDS.partition_point(|bound| Duration::from_millis(*bound) < took);
        self.counts[bucket] += 1;
        self.sum += took;
    }

    /// Returns the cumulative count for each bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        BOUNDS.iter().zip(self.counts).scan(0, |cumulative, (bound, count)| {
            *cumulative += count;
            Some((Duration::from_millis(*bound), *cumulative))
        })
    }

    /// Returns the number of recorded durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of all durations.
    pub fn sum(&self) -> Duration {
        self.sum
    }
}

/// The engine's timing measurements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timings {
    /// Whole cycles of the loop.
    pub cycles: Histogram,
    /// Renewals of the leader lock, from the request to the response that confirms it.
    pub renewals: Histogram,
    /// Takeovers, first phase: from seeing the leader lock free to acquiring it.
    pub locks_taken: Histogram,
    /// Takeovers, second phase: from acquiring the lock to running as the leader.
    pub promotions: Histogram,
    takeover: Takeover,
    /// The last and the lowest lease margin.
    margins: Option<(Duration, Duration)>,
}

/// The phase of this node's takeover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Takeover {
    /// The cluster has a leader, possibly this node.
    #[default]
    None,
    /// The lock has been free since this time.
    LockFree(Moment),
    /// This node has held the lock since this time, and is being promoted.
    Promoting(Moment),
}

impl Timings {
    /// Returns the time that was left on the primary's lease when the last renewal was confirmed, or `None` before the first renewal.
    pub fn lease_margin(&self) -> Option<Duration> {
        self.margins.map(|(last, _)| last)
    }

    /// Returns the lowest [`Timings::lease_margin`] since the agent started.
    pub fn lowest_lease_margin(&self) -> Option<Duration> {
        self.margins.map(|(_, lowest)| lowest)
    }

    pub(crate) fn add_margin(&mut self, margin: Duration) {
        self.margins = Some((margin, self.lowest_lease_margin().map_or(margin, |lowest| lowest.min(margin))));
    }

    /// Updates the takeover phase from the state of the lock and this node's role at `now`.
    pub(crate) fn observe(&mut self, now: Moment, unlocked: bool, leads: bool, role: Role) {
        let is_promoted = matches!(role, Role::Primary | Role::StandbyLeader);
        self.takeover = match self.takeover {
            Takeover::LockFree(since) if leads => {
                self.locks_taken.add(now.saturating_since(since));
                // A primary that reacquires its lock needs no promotion.
                if is_promoted { Takeover::None } else { Takeover::Promoting(now) }
            }
            Takeover::Promoting(since) if leads && is_promoted => {
                self.promotions.add(now.saturating_since(since));
                Takeover::None
            }
            Takeover::Promoting(_) if leads => self.takeover,
            Takeover::LockFree(_) if unlocked => self.takeover,
            _ if unlocked && !leads => Takeover::LockFree(now),
            _ => Takeover::None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Moment {
        Moment::from_origin(Duration::from_secs(second))
    }

    #[test]
    fn buckets_are_cumulative_with_inclusive_bounds() {
        let mut histogram = Histogram::default();
        for milliseconds in [0, 5, 6, 60_000, 60_001] {
            histogram.add(Duration::from_millis(milliseconds));
        }
        let buckets: Vec<_> = histogram.buckets().collect();
        assert_eq!(buckets[..2], [(Duration::from_millis(5), 2), (Duration::from_millis(10), 3)]);
        assert_eq!(buckets[12], (Duration::from_secs(60), 4));
        assert_eq!((histogram.count(), histogram.sum()), (5, Duration::from_millis(120_012)));
    }

    #[test]
    fn takeover_is_measured_in_two_phases() {
        let mut timings = Timings::default();
        timings.observe(at(0), false, false, Role::Replica);
        timings.observe(at(10), true, false, Role::Replica);
        timings.observe(at(11), true, false, Role::Replica);
        // In the cycle that acquires the lock, the last cluster view still shows it as free.
        timings.observe(at(13), true, true, Role::Replica);
        timings.observe(at(14), false, true, Role::Promoted);
        timings.observe(at(18), false, true, Role::Primary);
        timings.observe(at(28), false, true, Role::Primary);
        assert_eq!((timings.locks_taken.count(), timings.locks_taken.sum()), (1, Duration::from_secs(3)));
        assert_eq!((timings.promotions.count(), timings.promotions.sum()), (1, Duration::from_secs(5)));
    }

    #[test]
    fn lost_election_and_failed_promotion_are_not_counted() {
        let mut timings = Timings::default();
        timings.observe(at(10), true, false, Role::Replica);
        timings.observe(at(12), false, false, Role::Replica);
        timings.observe(at(20), true, false, Role::Replica);
        timings.observe(at(21), true, true, Role::Replica);
        // The promotion fails, and the lock is released.
        timings.observe(at(22), true, false, Role::Replica);
        timings.observe(at(25), false, false, Role::Replica);
        assert_eq!((timings.locks_taken.count(), timings.promotions.count()), (1, 0));
    }

    #[test]
    fn primary_reacquiring_lock_records_no_promotion() {
        let mut timings = Timings::default();
        timings.observe(at(10), true, false, Role::Primary);
        timings.observe(at(11), true, true, Role::Primary);
        timings.observe(at(20), false, true, Role::Primary);
        assert_eq!((timings.locks_taken.count(), timings.promotions.count()), (1, 0));
    }
}
