//! Deadlines, the form in which every time limit is passed.

use std::future::Future;
use std::time::Duration;

use tokio::time::Instant;

/// The upper bound on durations: settings and requests may contain values that would overflow the clock.
const MAX_SPAN: Duration = Duration::from_secs(30 * 365 * 86_400);

/// The instant by which an operation must end. It is passed down every call, so that nested timeouts do not add up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Instant);

/// A deadline passed before the operation completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out: {0}")]
pub struct DeadlineExpired(pub &'static str);

impl Deadline {
    /// The deadline `span` from now, capped at thirty years.
    pub fn after(span: Duration) -> Self {
        Self(Instant::now() + span.min(MAX_SPAN))
    }

    /// The deadline at `instant`.
    pub const fn at(instant: Instant) -> Self {
        Self(instant)
    }

    /// The instant itself, for timers.
    pub const fn instant(self) -> Instant {
        self.0
    }

    /// The remaining time; zero once the deadline has passed.
    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    /// Whether the deadline has passed.
    pub fn has_passed(self) -> bool {
        self.remaining().is_zero()
    }

    /// The earlier of this deadline and one `span` from now.
    #[must_use]
    pub fn at_most(self, span: Duration) -> Self {
        self.earlier(Self::after(span))
    }

    /// The earlier of two deadlines.
    #[must_use]
    pub fn earlier(self, other: Self) -> Self {
        Self(self.0.min(other.0))
    }

    /// Runs `future` until it completes or the deadline passes.
    ///
    /// # Errors
    ///
    /// [`DeadlineExpired`], labelled with `what`. The future has then been dropped.
    pub async fn bound<F: Future>(self, what: &'static str, future: F) -> Result<F::Output, DeadlineExpired> {
        tokio::time::timeout_at(self.0, future).await.map_err(|_| DeadlineExpired(what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn overflowing_duration_is_capped() {
        let deadline = Deadline::after(Duration::MAX);
        assert!(deadline.remaining() > Duration::from_secs(86_400));
        assert_eq!(deadline.at_most(Duration::MAX), deadline);
        assert_eq!(deadline.bound("an answer", async { "here" }).await, Ok("here"));
    }
}
