//! Deadlines, which carry every time limit.

use std::future::Future;
use std::time::Duration;

use tokio::time::Instant;

/// The cap on spans: settings and requests may contain values that would overflow the clock.
const FOR_EVER: Duration = Duration::from_secs(30 * 365 * 86_400);

/// The instant by which an operation must end. It is passed down every call, so that nested timeouts do not add up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Instant);

/// A deadline passed before the operation had ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out: {0}")]
pub struct DeadlineExpired(pub &'static str);

impl Deadline {
    /// The deadline `span` from now, capped at thirty years.
    pub fn after(span: Duration) -> Self {
        Self(Instant::now() + span.min(FOR_EVER))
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

    /// Runs `future` until it ends or the deadline passes.
    ///
    /// # Errors
    ///
    /// [`DeadlineExpired`], naming `what` was waited for; the future has then been dropped.
    pub async fn bound<F: Future>(self, what: &'static str, future: F) -> Result<F::Output, DeadlineExpired> {
        tokio::time::timeout_at(self.0, future).await.map_err(|_| DeadlineExpired(what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_span_that_no_clock_can_add_is_for_ever() {
        let deadline = Deadline::after(Duration::MAX);
        assert!(deadline.remaining() > Duration::from_secs(86_400));
        assert_eq!(deadline.at_most(Duration::MAX), deadline);
        assert_eq!(deadline.bound("an answer", async { "here" }).await, Ok("here"));
    }
}
