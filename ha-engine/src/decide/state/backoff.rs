//! Exponential backoff for small repeated actions.

use std::time::Duration;

use dcs_core::Moment;

/// The first delay. It doubles each time, which gives about a dozen attempts in an hour.
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// When an action is next due, and the delay after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    due: Moment,
    pause: Duration,
}

impl Backoff {
    /// Due at `moment` for the first time.
    pub(crate) const fn at(moment: Moment) -> Self {
        Self { due: moment, pause: FIRST_PAUSE }
    }

    /// Due after the first pause.
    pub(crate) fn after_a_pause(now: Moment) -> Self {
        Self::at(now + FIRST_PAUSE)
    }

    pub(crate) fn is_due(self, now: Moment) -> bool {
        now >= self.due
    }

    /// When it is due.
    pub(crate) const fn due(self) -> Moment {
        self.due
    }

    /// The delay after the next attempt.
    pub(crate) const fn pause(self) -> Duration {
        self.pause
    }

    /// Records an attempt at `now`.
    pub(crate) fn done(self, now: Moment) -> Self {
        self.done_within(now, Duration::MAX)
    }

    /// The same with a limit for the delay.
    pub(crate) fn done_within(self, now: Moment, longest: Duration) -> Self {
        Self { due: now + self.pause, pause: self.pause.saturating_mul(2).min(longest) }
    }
}
