//! The `quorate:` settings of the dynamic configuration for backups.

use std::time::Duration;

use cronexpr::{Crontab, FallbackTimezoneOption, ParseOptions};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Map, Value};

use super::health::Reader;
use super::repository::MAX_RETENTION_DAYS;
use super::values;

/// The fallback for an invalid schedule, so that a typo does not stop the backups.
const NIGHTLY: &str = "0 2 * * *";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The maximum length of a cron expression, in bytes.
const MAX_SCHEDULE_LEN: usize = 200;

const MAX_PROCESSES: usize = 64;

#[derive(Clone, Debug)]
pub(crate) struct BackupPolicy {
    pub(crate) schedule: Option<Schedule>,
    /// The schedule of full backups. Without one, one backup a week is a full backup.
    pub(crate) full_schedule: Option<Schedule>,
    pub(crate) rehearsal_schedule: Option<Schedule>,
    /// How far back a restore must reach. Without a valid value, nothing expires.
    pub(crate) retention_days: Option<u32>,
    processes: Option<usize>,
    /// The time after which a backup is killed and counts as failed.
    pub(crate) timeout: Duration,
    /// Whether the operator has set `timeout`. Otherwise a backup continues beyond it while it makes progress.
    pub(crate) is_timeout_set: bool,
}

impl BackupPolicy {
    /// Parses the policy. An invalid value is replaced by its default and produces a warning.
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
        let full_schedule = reader.get("backup_full_schedule", &wanted, |value| Schedule::parse(value.as_str()?));
        let rehearsal_schedule = reader.get("backup_rehearsal_schedule", &wanted, |value| Schedule::parse(value.as_str()?));
        let retention_days =
            reader.get("backup_retention_days", &format!("a number of days between 1 and {MAX_RETENTION_DAYS}"), |value| {
                // PostgreSQL's rules for numbers would read `030` as 24.
                values::text(value).parse().ok().filter(|days| (1..=MAX_RETENTION_DAYS).contains(days))
            });
        let processes = reader.get("backup_processes", &format!("a number between 1 and {MAX_PROCESSES}"), |value| {
            usize::try_from(values::int(value, None)?).ok().filter(|count| (1..=MAX_PROCESSES).contains(count))
        });
        let is_timeout_set = seconds.is_some();
        (Self { schedule, full_schedule, rehearsal_schedule, retention_days, processes, timeout, is_timeout_set }, reader.warnings)
    }

    /// Returns the number of processes that pgBackRest uses. The default leaves half of a larger host's CPUs to the database.
    pub(crate) fn processes(&self) -> usize {
        self.processes.unwrap_or_else(|| (std::thread::available_parallelism().map_or(1, usize::from) / 2).clamp(2, 8))
    }

    /// Returns the combined schedule of full and differential backups.
    pub(crate) fn all_schedules(&self) -> Option<Schedule> {
        let times = Vec::from_iter(self.schedule.iter().chain(&self.full_schedule).flat_map(|schedule| schedule.0.clone()));
        (!times.is_empty()).then_some(Schedule(times))
    }
}

/// A cron expression. Unless it ends with a time zone, it applies in UTC, because the members' time zones may differ.
#[derive(Clone, Debug)]
pub(crate) struct Schedule(Vec<Times>);

/// The times of one expression.
#[derive(Clone, Debug)]
struct Times {
    in_zone: Crontab,
    /// The same expression evaluated in UTC, and its time zone. Only present if the expression names a zone.
    wall_clock: Option<(Crontab, TimeZone)>,
}

impl Schedule {
    /// Parses a cron expression. Rejects one that never matches, such as one for February 30.
    fn parse(text: &str) -> Option<Self> {
        if text.len() > MAX_SCHEDULE_LEN {
            return None;
        }
        let mut options = ParseOptions::default();
        options.fallback_timezone_option = FallbackTimezoneOption::UTC;
        let in_zone = cronexpr::parse_crontab_with(text, options).ok()?;
        let first = in_zone.find_next(Timestamp::UNIX_EPOCH).ok()?;
        let words = Vec::from_iter(text.split_whitespace());
        let without_zone = words.get(..5).filter(|_| words.len() > 5).map(|fields| fields.join(" "));
        let in_utc = without_zone.and_then(|fields| cronexpr::parse_crontab_with(&fields, options).ok());
        Some(Self(vec![Times { in_zone, wall_clock: in_utc.map(|times| (times, first.time_zone().clone())) }]))
    }

    pub(crate) fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        self.0.iter().flat_map(|times| [times.next_existing(time), times.next_by_wall_clock(time)]).flatten().min()
    }
}

impl Times {
    fn next_existing(&self, after: Timestamp) -> Option<Timestamp> {
        Some(self.in_zone.find_next(after).ok()?.timestamp())
    }

    /// Returns the next match by wall-clock time. A time that the start of daylight saving time skips is moved by the skipped hour.
    fn next_by_wall_clock(&self, after: Timestamp) -> Option<Timestamp> {
        let (in_utc, zone) = self.wall_clock.as_ref()?;
        let clock = TimeZone::UTC.to_timestamp(zone.to_datetime(after)).ok()?;
        let next = zone.to_timestamp(in_utc.find_next(clock).ok()?.datetime()).ok()?;
        (next > after).then_some(next)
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

    /// Berlin's clocks jump from 02:00 to 03:00 on 2027-03-28.
    #[test]
    fn backup_runs_when_daylight_saving_skips_its_time() {
        let schedule = Schedule::parse("30 2 * * * Europe/Berlin").unwrap();
        let times = std::iter::successors("2027-03-27T00:00:00Z".parse().ok(), |time| schedule.next_after(*time));
        let times = Vec::from_iter(times.skip(1).take(3).map(|time| time.to_string()));
        assert_eq!(times, ["2027-03-27T01:30:00Z", "2027-03-28T01:30:00Z", "2027-03-29T00:30:00Z"]);
    }

    #[test]
    fn invalid_retention_has_no_default() {
        for (value, days) in [(json!(30), Some(30)), (json!("030"), Some(30)), (json!(0), None), (json!("30s"), None), (json!(1.5), None)] {
            let (policy, warnings) = read(&json!({"backup_retention_days": value}));
            assert_eq!((policy.retention_days, warnings.is_empty()), (days, days.is_some()), "{value}");
        }
    }

    #[test]
    fn invalid_timeouts_are_reported_and_default_to_one_day() {
        for (value, seconds, warnings) in [(json!("2h"), 7200, 0), (json!(0), 86_400, 1), (json!(i64::MAX), 86_400, 1)] {
            let (policy, reported) = read(&json!({"backup_timeout": value}));
            assert_eq!((policy.timeout.as_secs(), reported.len()), (seconds, warnings), "{value}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_schedule_never_panics(text in "([-0-9*/,LW#?+é]{1,4} ){4,6}") {
            read(&json!({"backup_schedule": text}));
        }
    }
}
