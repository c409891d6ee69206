//! Decides when a scheduled action is due.

use std::time::Duration;

use dcs_core::model::ScheduledTime;
use jiff::Timestamp;

/// The status of a scheduled action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    /// Due in more than `loop_wait`.
    Waiting {
        /// The remaining time, in seconds.
        seconds: i64,
    },
    /// Due within `loop_wait`: check again after this time.
    Soon(Duration),
    /// Due now.
    Now,
    /// Overdue by more than 1.5 × `loop_wait`, so it is dropped.
    Stale,
}

/// Classifies a scheduled action. One that is due within `loop_wait` gets a timer, so that the loop never blocks to wait for it.
pub(crate) fn due(at: ScheduledTime, now: Timestamp, loop_wait: Duration) -> Due {
    let millis = at.instant().as_millisecond() - now.as_millisecond();
    let period = i64::try_from(loop_wait.as_millis()).unwrap_or(i64::MAX);
    let oldest = -(period.saturating_mul(3) / 2 / 1000 * 1000);
    match millis {
        remaining if remaining > period => Due::Waiting { seconds: remaining / 1000 },
        remaining if remaining < oldest => Due::Stale,
        remaining if remaining <= 0 => Due::Now,
        remaining => Due::Soon(Duration::from_millis(remaining.unsigned_abs())),
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::Offset;

    use super::*;

    fn due_in(offset_seconds: i64) -> Due {
        let now = Timestamp::from_second(1_800_000_000).expect("valid timestamp");
        let at = Timestamp::from_second(1_800_000_000 + offset_seconds).expect("valid timestamp");
        due(ScheduledTime::new(at, Offset::UTC), now, Duration::from_secs(10))
    }

    #[test]
    fn future_action_gets_timer_only_within_loop_wait() {
        assert_eq!(due_in(11), Due::Waiting { seconds: 11 });
        assert_eq!(due_in(10), Due::Soon(Duration::from_secs(10)));
        assert_eq!(due_in(3), Due::Soon(Duration::from_secs(3)));
    }

    #[test]
    fn slightly_overdue_action_is_still_due() {
        assert_eq!(due_in(0), Due::Now);
        assert_eq!(due_in(-15), Due::Now);
    }

    /// The action is overdue by more than 1.5 × `loop_wait`.
    #[test]
    fn long_overdue_action_is_stale() {
        assert_eq!(due_in(-16), Due::Stale);
    }
}
