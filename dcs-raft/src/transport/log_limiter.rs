//! Rate limiting for repeated log messages.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use super::lock;

/// Allows one log message of each kind per interval, and counts the suppressed ones.
#[derive(Debug)]
pub(super) struct LogLimiter {
    every: Duration,
    /// For each of the few kinds: the time of the last allowed message, and the number suppressed since.
    seen: Mutex<HashMap<&'static str, (Instant, u64)>>,
}

impl LogLimiter {
    /// Creates a limiter with the interval `every`.
    pub(super) fn new(every: Duration) -> Self {
        Self { every, seen: Mutex::default() }
    }

    /// If a message of this kind may be logged now, returns the number suppressed since the last one. Otherwise returns `None`.
    pub(super) fn admit(&self, kind: &'static str) -> Option<u64> {
        let now = Instant::now();
        let mut seen = lock(&self.seen);
        match seen.get_mut(kind) {
            Some((last, suppressed)) if now.saturating_duration_since(*last) < self.every => {
                *suppressed += 1;
                None
            }
            _ => Some(seen.insert(kind, (now, 0)).map_or(0, |(_, suppressed)| suppressed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeated_messages_are_suppressed_and_counted_per_kind() {
        let log_limiter = LogLimiter::new(Duration::from_secs(10));
        assert_eq!(log_limiter.admit("garbage"), Some(0));
        assert_eq!(log_limiter.admit("password"), Some(0));
        for _ in 0..3 {
            assert_eq!(log_limiter.admit("garbage"), None);
        }
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(log_limiter.admit("garbage"), Some(3));
        assert_eq!(log_limiter.admit("garbage"), None);
        assert_eq!(log_limiter.admit("password"), Some(0));
    }
}
