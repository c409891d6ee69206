//! Exponential backoff for small repeated actions.

use std::time::Duration;

use dcs_core::Moment;

/// The first delay. It doubles each time, which gives about a dozen attempts in an hour.
const INITIAL_DELAY: Duration = Duration::from_secs(1);

/// The time at which an action is next due, and the delay that follows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    due: Moment,
    delay: Duration,
}

impl Backoff {
    /// Creates a backoff that is first due at `moment`.
    pub(crate) const fn at(moment: Moment) -> Self {
        Self { due: moment, delay: INITIAL_DELAY }
    }

    /// Creates a backoff that is first due after the initial delay.
    pub(crate) fn after_initial_delay(now: Moment) -> Self {
        Self::at(now + INITIAL_DELAY)
    }

    pub(crate) fn is_due(self, now: Moment) -> bool {
        now >= self.due
    }

    /// Returns the time of the next attempt.
    pub(crate) const fn due(self) -> Moment {
        self.due
    }

    /// Returns the delay that follows the next attempt.
    pub(crate) const fn delay(self) -> Duration {
        self.delay
    }

    /// Records an attempt at `now`.
    pub(crate) fn after_attempt(self, now: Moment) -> Self {
        self.after_attempt_capped(now, Duration::MAX)
    }

    /// Like `after_attempt`, but limits the delay to `max_delay`.
    pub(crate) fn after_attempt_capped(self, now: Moment, max_delay: Duration) -> Self {
        Self { due: now + self.delay, delay: self.delay.saturating_mul(2).min(max_delay) }
    }
}
