//! Distinguishes slow work from stuck work. Work that grows with the data has no deadline, only a limit on the time without progress.

use std::ops::Sub;
use std::time::Duration;

use tokio::time::Instant;

/// Measures the time since the last progress. Pure code passes its own `Time`, and other code uses the runtime's clock.
#[derive(Clone, Copy, Debug)]
pub struct Stall<T, Time = Instant> {
    /// The last reading that was progress, and its time.
    last: Option<(T, Time)>,
}

impl<T, Time> Default for Stall<T, Time> {
    fn default() -> Self {
        Self { last: None }
    }
}

impl<T, Time: Copy + Ord + Sub<Output = Duration>> Stall<T, Time> {
    fn observe(&mut self, reading: T, now: Time, is_progress: impl Fn(&T, &T) -> bool) -> Duration {
        match &self.last {
            Some((known, since)) if !is_progress(&reading, known) => now.max(*since) - *since,
            _ => {
                self.last = Some((reading, now));
                Duration::ZERO
            }
        }
    }

    /// Records the `size` of a backlog, and returns for how long it has not shrunk. Only a new minimum counts as progress, so a backlog
    /// that grows or oscillates is stalled.
    pub fn not_shrunk_for(&mut self, size: T, now: Time) -> Duration
    where
        T: Ord,
    {
        self.observe(size, now, T::lt)
    }
}

impl<T: PartialEq> Stall<T> {
    /// Records a `reading` that changes as long as the work advances, and returns how long it has been unchanged.
    pub fn unchanged_for(&mut self, reading: T) -> Duration {
        self.observe(reading, Instant::now(), T::ne)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_unchanged_reading_counts_as_stall() {
        let mut stall = Stall::default();
        for (reading, seconds) in [(1, 0), (2, 0), (2, 4), (2, 8), (1, 0)] {
            assert_eq!(stall.unchanged_for(reading), Duration::from_secs(seconds));
            tokio::time::sleep(Duration::from_secs(4)).await;
        }
    }

    #[test]
    fn only_new_minimum_of_backlog_counts_as_progress() {
        let mut stall = Stall::default();
        for ((size, seconds), now) in [(9, 0), (8, 0), (12, 1), (10, 2), (8, 3), (7, 0)].into_iter().zip(0..) {
            assert_eq!(stall.not_shrunk_for(size, Duration::from_secs(now)), Duration::from_secs(seconds));
        }
    }
}
