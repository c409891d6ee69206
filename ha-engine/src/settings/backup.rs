//! The `quorate:` settings of the dynamic configuration for backups.

use std::time::Duration;

use cronexpr::{Crontab, FallbackTimezoneOption, ParseOptions};
use jiff::Timestamp;
use serde_json::{Map, Value};

use super::health::Reader;
use super::values;

/// Replaces an invalid schedule, so that a typo does not end the backups.
const NIGHTLY: &str = "0 2 * * *";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The longest cron expression, in bytes.
const LONGEST_SCHEDULE: usize = 200;

#[derive(Clone, Debug)]
pub(crate) struct BackupPolicy {
    pub(crate) schedule: Option<Schedule>,
    /// A backup that takes longer is killed, and counts as failed.
    pub(crate) timeout: Duration,
    /// Whether `timeout` is the operator's. Otherwise a backup continues beyond it while it makes progress.
    pub(crate) is_timeout_set: bool,
}

impl BackupPolicy {
    /// Reads the policy. An invalid value has its default and a warning.
    pub(crate) fn read(document: &Map<String, Value>) -> (Self, Vec<String>) {
        let mut reader = Reader::new(document);
        let wanted = format!("a cron expression with five fields, such as the nightly `{NIGHTLY}`");
        let mut schedule = reader.get("backup_schedule", &wanted, |value| Schedule::parse(value.as_str()?));
        if !reader.warnings.is_empty() {
            schedule = Schedule::parse(NIGHTLY);
        }
        let seconds = reader.get("backup_timeout", "a positive duration such as 12h", |value| {
            u32::try_from(values::int(value, Some("s"))?).ok().filter(|seconds| *seconds > 0)
        });
        let timeout = seconds.map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.into()));
        (Self { schedule, timeout, is_timeout_set: seconds.is_some() }, reader.warnings)
    }
}

/// A cron expression. Unless it ends with a time zone, it applies in UTC, because the members' time zones may differ.
#[derive(Clone, Debug)]
pub(crate) struct Schedule(Crontab);

impl Schedule {
    /// Refuses an expression that never matches, such as one for February 30.
    fn parse(text: &str) -> Option<Self> {
        if text.len() > LONGEST_SCHEDULE {
            return None;
        }
        let mut options = ParseOptions::default();
        options.fallback_timezone_option = FallbackTimezoneOption::UTC;
        let schedule = Self(cronexpr::parse_crontab_with(text, options).ok()?);
        schedule.next_after(Timestamp::UNIX_EPOCH).map(|_| schedule)
    }

    pub(crate) fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        Some(self.0.find_next(time).ok()?.timestamp())
    }
}

#[cfg(test)]
mod tests {
    use proptest::proptest;
    use serde_json::json;

    use super::*;

    fn read(section: &Value) -> (BackupPolicy, Vec<String>) {
        BackupPolicy::read(json!({"quorate": section}).as_object().unwrap())
    }

    #[test]
    fn invalid_schedules_are_reported_and_become_nightly() {
        let now = "2027-01-03T04:00:00.5Z".parse().unwrap();
        let nightly = Some("2027-01-04T02:00:00Z");
        for (schedule, next, warnings) in [
            (json!(null), None, 0),
            (json!("30 4 * * *"), Some("2027-01-03T04:30:00Z"), 0),
            (json!("0 4 * * SUN"), Some("2027-01-10T04:00:00Z"), 0),
            (json!("* * * * *"), Some("2027-01-03T04:01:00Z"), 0),
            (json!("0 6 * * * Europe/Berlin"), Some("2027-01-03T05:00:00Z"), 0),
            (json!("0 25 * * *"), nightly, 1),
            (json!("0 0 30 2 *"), nightly, 1),
            (json!("0 0 2 * * *"), nightly, 1),
            (json!(""), nightly, 1),
            (json!(2), nightly, 1),
            (json!(format!("{}0 * * * *", "0,".repeat(200))), nightly, 1),
        ] {
            let (policy, reported) = read(&json!({"backup_schedule": schedule}));
            let found = policy.schedule.map(|schedule| schedule.next_after(now).unwrap().to_string());
            assert_eq!((found.as_deref(), reported.len()), (next, warnings), "{schedule}");
        }
    }

    #[test]
    fn invalid_timeouts_are_reported_and_become_a_day() {
        for (value, seconds, warnings) in [(json!("2h"), 7200, 0), (json!(0), 86_400, 1), (json!(i64::MAX), 86_400, 1)] {
            let (policy, reported) = read(&json!({"backup_timeout": value}));
            assert_eq!((policy.timeout.as_secs(), reported.len()), (seconds, warnings), "{value}");
        }
    }

    proptest! {
        #[test]
        fn no_schedule_panics(text in "([-0-9*/,LW#?+é]{1,4} ){4,6}") {
            read(&json!({"backup_schedule": text}));
        }
    }
}
