//! Distinguishes slow work from stuck work. Work that grows with the data has no deadline, only a limit on the time without progress.

use std::time::Duration;

use tokio::time::Instant;

/// Tracks a progress reading, which changes as long as the work advances.
#[derive(Debug)]
pub(crate) struct Stall<T> {
    limit: Duration,
    /// The last reading, and when it first appeared.
    last: Option<(T, Instant)>,
}

impl<T: PartialEq> Stall<T> {
    pub(crate) const fn new(limit: Duration) -> Self {
        Self { limit, last: None }
    }

    /// Records `reading`, and returns whether it has been unchanged for at least the limit.
    pub(crate) fn has_stalled(&mut self, reading: T) -> bool {
        self.unchanged_for(reading) >= self.limit
    }

    /// Records `reading`, and returns how long it has been unchanged.
    pub(crate) fn unchanged_for(&mut self, reading: T) -> Duration {
        match &self.last {
            Some((known, since)) if *known == reading => since.elapsed(),
            _ => {
                self.last = Some((reading, Instant::now()));
                Duration::ZERO
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_unchanged_reading_counts_as_stall() {
        let mut stall = Stall::new(Duration::from_secs(5));
        for reading in 0..10 {
            assert!(!stall.has_stalled(reading));
            tokio::time::sleep(Duration::from_secs(4)).await;
        }
        assert!(!stall.has_stalled(9));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(stall.has_stalled(9));
        assert!(!stall.has_stalled(10));
    }
}
