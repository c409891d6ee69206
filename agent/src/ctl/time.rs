//! Parses and formats times in the local time zone.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::codec::{ScheduleError, parse_schedule};
use dcs_core::model::ScheduledTime;
use dcs_core::{BootClock, Clock};
use ha_engine::admin::in_utc_with_age;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

use crate::console::failure::Failure;

/// The user's clock and time zone.
#[derive(Clone, Debug)]
pub(super) struct LocalTime {
    clock: Arc<dyn Clock>,
    zone: TimeZone,
}

impl LocalTime {
    /// Uses the given clock and time zone.
    pub(super) fn new(clock: Arc<dyn Clock>, zone: TimeZone) -> Self {
        Self { clock, zone }
    }

    /// Uses the system's clock and time zone.
    pub(super) fn system() -> Self {
        Self::new(Arc::new(BootClock), TimeZone::system())
    }

    fn now(&self) -> ZonedDateTime {
        self.clock.wall().to_zoned_datetime(self.zone.clone())
    }

    pub(crate) fn instant(&self) -> jiff::Timestamp {
        self.clock.wall()
    }

    /// Formats the current time for event lines: `2031-01-02 03:04:05.67890`.
    pub(super) fn event(&self) -> String {
        let now = self.now();
        format!("{}.{:05}", now.strftime("%Y-%m-%d %H:%M:%S"), now.subsec_nanosecond() / 10_000)
    }

    /// Formats the current time in whole seconds: `2031-01-02 03:04:05`.
    pub(super) fn seconds(&self) -> String {
        self.now().strftime("%Y-%m-%d %H:%M:%S").to_string()
    }

    /// Formats the current time for log lines: `2031-01-02 03:04:05,678`.
    pub(super) fn log(&self) -> String {
        let now = self.now();
        format!("{},{:03}", now.strftime("%Y-%m-%d %H:%M:%S"), now.subsec_nanosecond() / 1_000_000)
    }

    /// Formats `moment` with milliseconds: `2031-01-02 03:04:05.678`.
    pub(super) fn millis(&self, moment: jiff::Timestamp) -> String {
        let moment = moment.to_zoned_datetime(self.zone.clone());
        format!("{}.{:03}", moment.strftime("%Y-%m-%d %H:%M:%S"), moment.subsec_nanosecond() / 1_000_000)
    }

    /// Returns the time `span` before now, or `None` if it is out of range.
    pub(super) fn ago(&self, span: Duration) -> Option<jiff::Timestamp> {
        self.clock.wall().checked_sub(span).ok()
    }

    /// Formats `time` in UTC, with its distance from now.
    pub(crate) fn describe(&self, time: jiff::Timestamp) -> String {
        in_utc_with_age(time, self.clock.wall())
    }

    /// Formats the time one hour from now, for the example in prompts: `2031-01-02T04:04`.
    pub(super) fn next_hour(&self) -> String {
        let next = self.now().saturating_add(Duration::from_secs(3600));
        next.strftime("%Y-%m-%dT%H:%M").to_string()
    }

    /// Parses a scheduled time: `None` for `now` or an empty string. A time without an offset is local.
    ///
    /// # Errors
    ///
    /// The text is not a valid time.
    pub(super) fn scheduled(&self, text: &str) -> Result<Option<ScheduledTime>, Failure> {
        if text.is_empty() || text == "now" {
            return Ok(None);
        }
        let unreadable = || {
            Failure::error(format!("Unable to parse scheduled timestamp ({text}). It should be in an unambiguous format (e.g. ISO 8601)"))
        };
        match parse_schedule(text) {
            Ok(time) => Ok(Some(time)),
            Err(ScheduleError::NoTimeZone(civil)) => {
                let zoned = civil.to_zoned_datetime(self.zone.clone()).map_err(|_| unreadable())?;
                Ok(Some(ScheduledTime::from(&zoned)))
            }
            Err(ScheduleError::NotParsable) => Err(unreadable()),
        }
    }
}

/// Displays a scheduled time with a space between date and time: `2031-01-01 00:00:00+01:00`.
pub(super) struct Spaced(pub ScheduledTime);

impl fmt::Display for Spaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.to_string().replacen('T', " ", 1))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dcs_core::{Clock, Moment};
    use jiff::tz::{Offset, TimeZone};

    use super::{LocalTime, Spaced};

    #[derive(Debug)]
    struct FixedClock(&'static str);

    impl Clock for FixedClock {
        fn now(&self) -> Moment {
            Moment::ZERO
        }

        fn wall(&self) -> jiff::Timestamp {
            self.0.parse().expect("a timestamp")
        }
    }

    fn two_hours_east(wall: &'static str) -> LocalTime {
        LocalTime::new(Arc::new(FixedClock(wall)), TimeZone::fixed(Offset::constant(2)))
    }

    #[test]
    fn timestamps_are_formatted_in_local_time() {
        let time = two_hours_east("2030-12-31T22:59:58.0123456Z");
        assert_eq!(time.event(), "2031-01-01 00:59:58.01234");
        assert_eq!(time.seconds(), "2031-01-01 00:59:58");
        assert_eq!(time.log(), "2031-01-01 00:59:58,012");
        assert_eq!(time.next_hour(), "2031-01-01T01:59");
    }

    /// `now` and an empty string mean that nothing is scheduled.
    #[test]
    fn scheduled_time_defaults_to_local_zone() {
        let time = two_hours_east("2030-01-01T00:00:00Z");
        for (input, expected) in [
            ("2031-01-01T12:00", "2031-01-01T12:00:00+02:00"),
            ("2031-01-01 12:00:05+0100", "2031-01-01T12:00:05+01:00"),
            ("2031-01-01T12:00:00Z", "2031-01-01T12:00:00+00:00"),
        ] {
            assert_eq!(time.scheduled(input).ok().flatten().map(|time| time.to_string()).as_deref(), Some(expected));
        }
        assert!(matches!(time.scheduled("now"), Ok(None)));
        assert!(matches!(time.scheduled(""), Ok(None)));
        assert_eq!(
            time.scheduled("soon").map(|_| ()).map_err(|failure| failure.to_string()),
            Err("Unable to parse scheduled timestamp (soon). It should be in an unambiguous format (e.g. ISO 8601)".to_owned())
        );
    }

    #[test]
    fn spaced_separates_date_and_time_with_space() {
        let time = two_hours_east("2030-01-01T00:00:00Z").scheduled("2031-01-01T00:00:00+01:00").ok().flatten();
        assert_eq!(time.map(|time| Spaced(time).to_string()).as_deref(), Some("2031-01-01 00:00:00+01:00"));
    }
}
