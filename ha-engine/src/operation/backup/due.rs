//! Decides when the cluster needs a backup. Pure.

use std::time::Duration;

use jiff::Timestamp;

use crate::settings::Schedule;
use crate::types::backup::{Backup, BackupReason, Backups, Subject};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);

/// A backup may be the cause of its own interruption, so this many in a row count as a failure.
const MOST_INTERRUPTIONS: u32 = 3;

#[derive(Clone, Copy, Debug)]
pub(super) struct Facts<'a> {
    pub(super) backups: &'a Backups,
    pub(super) schedule: Option<&'a Schedule>,
    pub(super) subject: &'a Subject,
    pub(super) now: Timestamp,
}

/// The next backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Due {
    pub(super) reason: BackupReason,
    pub(super) at: Timestamp,
}

/// The delay after the last of `failures` consecutive failures.
pub(super) fn backoff(failures: u32) -> Duration {
    MINUTE.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(HOUR)
}

impl Facts<'_> {
    /// The next backup to start. A request does not wait for the backoff after a failure.
    pub(super) fn next(&self) -> Option<Due> {
        if self.backups.requested.is_some() {
            return Some(Due { reason: BackupReason::Request, at: self.now });
        }
        let needed = self.needed()?;
        Some(Due { at: self.retry_time().map_or(needed.at, |retry| retry.max(needed.at)), ..needed })
    }

    /// The backup that the cluster has needed for too long.
    pub(super) fn overdue(&self) -> Option<Due> {
        let needed = self.needed()?;
        let since = match (needed.reason, &self.backups.running) {
            (BackupReason::Schedule, _) => needed.at,
            (_, Some(running)) => running.started(),
            // The primary starts it within a cycle, or has recorded its failure.
            (_, None) => return None,
        };
        (self.now > after(since, self.grace(since))).then_some(Due { at: since, ..needed })
    }

    /// What the last successful backup leaves to do. However many due times have passed since its start, one backup serves them all.
    fn needed(&self) -> Option<Due> {
        let at_once = |reason| Some(Due { reason, at: self.now });
        let Some(last) = &self.backups.last_success else {
            return at_once(BackupReason::First);
        };
        if !is_same_data(&last.subject, self.subject) {
            return at_once(BackupReason::NewData);
        }
        if self.subject.gap_end.is_some() && self.subject.gap_end != last.subject.gap_end {
            return at_once(BackupReason::ArchiveGap);
        }
        let next = self.schedule?.next_after(last.started())?;
        if self.is_from_a_wrong_clock(last) {
            return at_once(BackupReason::Schedule);
        }
        Some(Due { reason: BackupReason::Schedule, at: next })
    }

    /// The end of the backoff after the last failure, or the next due time if that is earlier.
    fn retry_time(&self) -> Option<Timestamp> {
        let failure = self.backups.failure.as_ref()?;
        if !is_same_data(&failure.subject, self.subject) || self.is_from_a_wrong_clock(failure) {
            return None;
        }
        let ended = failure.ended()?;
        // A backup that fails late must not run all the time.
        let backoff_end = after(ended, backoff(self.backups.failures).max(failure.duration()));
        let next_due = self.schedule.and_then(|schedule| schedule.next_after(ended));
        Some(next_due.map_or(backoff_end, |due| due.min(backoff_end)))
    }

    /// How long after `due` a backup may end: one period of the schedule, from a minute to an hour, and twice the last backup's time.
    fn grace(&self, due: Timestamp) -> Duration {
        let following = self.schedule.and_then(|schedule| schedule.next_after(due));
        let period = following.map_or(HOUR, |following| following.duration_since(due).unsigned_abs());
        let usual = self.backups.last_success.as_ref().map_or(Duration::ZERO, Backup::duration);
        period.clamp(MINUTE, HOUR).saturating_add(usual.saturating_mul(2))
    }

    /// A time far in the future would suspend the backups until then.
    fn is_from_a_wrong_clock(&self, backup: &Backup) -> bool {
        backup.started() > after(self.now, HOUR)
    }
}

/// Notes that the recorded backup no longer runs. The caller leads, and runs none.
pub(super) fn close_interrupted(backups: &mut Backups, now: Timestamp) {
    let Some(running) = &backups.running else { return };
    backups.interruptions = backups.interruptions.saturating_add(1);
    if backups.interruptions < MOST_INTERRUPTIONS {
        backups.running = None;
        return;
    }
    let error = format!("it was interrupted {MOST_INTERRUPTIONS} times in a row, because the primary or its agent stopped");
    backups.finish(running.id, now, Some(error));
}

fn is_same_data(one: &Subject, other: &Subject) -> bool {
    one.system_id == other.system_id && one.cutover == other.cutover
}

fn after(time: Timestamp, span: Duration) -> Timestamp {
    time.checked_add(span).unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::BackupReason::{ArchiveGap, First, NewData, Request, Schedule};
    use super::*;
    use crate::settings::BackupPolicy;

    /// A time in January 2027, as in `03 02:00`.
    fn time(text: &str) -> Timestamp {
        format!("2027-01-{text}:00Z").parse().unwrap()
    }

    fn start(backups: &mut Backups, at: &str, subject: &Subject) -> u64 {
        backups.last_id += 1;
        let (id, started_ms, subject) = (backups.last_id, time(at).as_millisecond(), subject.clone());
        backups.running = Some(Backup { id, member: "a".into(), reason: Schedule, started_ms, ended_ms: None, error: None, subject });
        id
    }

    /// The record after these runs, each with its start, its end and its success.
    fn after_runs(runs: &[(&str, &str, bool)]) -> Backups {
        let mut backups = Backups::default();
        for (started, ended, has_succeeded) in runs {
            let id = start(&mut backups, started, &Subject::default());
            backups.finish(id, time(ended), (!has_succeeded).then(String::new));
        }
        backups
    }

    /// The next backup and whether one is overdue, with a nightly schedule.
    fn decide(backups: &Backups, subject: &Subject, now: &str) -> (BackupReason, Timestamp, bool) {
        let policy = BackupPolicy::read(json!({"quorate": {"backup_schedule": "0 2 * * *"}}).as_object().unwrap()).0;
        let facts = Facts { backups, schedule: policy.schedule.as_ref(), subject, now: time(now) };
        let due = facts.next().unwrap();
        (due.reason, due.at, facts.overdue().is_some())
    }

    #[test]
    fn one_backup_serves_each_due_time_and_failures_back_off() {
        let done = ("03 02:00", "03 02:10", true);
        let failed = ("04 02:00", "04 02:00", false);
        for (runs, now, reason, at, is_overdue) in [
            (vec![], "03 12:00", First, "03 12:00", false),
            (vec![done], "03 02:11", Schedule, "04 02:00", false),
            // The new leader's clock is behind.
            (vec![done], "03 01:59", Schedule, "04 02:00", false),
            (vec![done], "04 03:19", Schedule, "04 02:00", false),
            (vec![done], "04 03:21", Schedule, "04 02:00", true),
            (vec![done, ("09 12:00", "09 12:10", true)], "09 12:11", Schedule, "10 02:00", false),
            (vec![("20 02:00", "20 02:10", true)], "03 12:00", Schedule, "03 12:00", false),
            (vec![done, failed], "04 02:00", Schedule, "04 02:01", false),
            (vec![done, failed, failed, failed], "04 02:00", Schedule, "04 02:04", false),
            ([vec![done], vec![failed; 40]].concat(), "04 02:00", Schedule, "04 03:00", false),
            (vec![done, ("04 02:00", "04 07:00", false)], "04 07:00", Schedule, "04 12:00", true),
            (vec![done, ("04 02:00", "04 22:00", false)], "04 22:00", Schedule, "05 02:00", true),
            // A failed request is not repeated.
            (vec![done, ("03 12:00", "03 12:00", false)], "03 12:30", Schedule, "04 02:00", false),
        ] {
            assert_eq!(decide(&after_runs(&runs), &Subject::default(), now), (reason, time(at), is_overdue), "{runs:?} at {now}");
        }
    }

    #[test]
    fn new_data_and_gaps_get_exactly_one_backup() {
        for (subject, reason) in [
            (Subject { system_id: Some("7".into()), ..Subject::default() }, NewData),
            (Subject { cutover: Some(1), ..Subject::default() }, NewData),
            (Subject { gap_end: Some(1), ..Subject::default() }, ArchiveGap),
        ] {
            let mut backups = after_runs(&[("03 02:00", "03 02:10", true)]);
            assert_eq!(decide(&backups, &subject, "03 12:00"), (reason, time("03 12:00"), false));
            let id = start(&mut backups, "03 12:00", &subject);
            assert!(decide(&backups, &subject, "03 14:00").2, "a hanging backup is overdue");
            backups.finish(id, time("03 12:10"), None);
            for later in [subject.clone(), Subject { gap_end: None, ..subject }] {
                assert_eq!(decide(&backups, &later, "03 12:11"), (Schedule, time("04 02:00"), false));
            }
        }
    }

    #[test]
    fn a_request_needs_a_backup_that_begins_after_it() {
        let subject = Subject::default();
        let mut backups = after_runs(&[("03 02:00", "03 02:00", false)]);
        let earlier = start(&mut backups, "03 02:01", &subject);
        let request = backups.request();
        backups.finish(earlier, time("03 02:01"), Some(String::new()));
        assert_eq!((backups.result_of(request), decide(&backups, &subject, "03 02:01")), (None, (Request, time("03 02:01"), false)));

        let id = start(&mut backups, "03 02:01", &subject);
        backups.finish(id, time("03 02:02"), None);
        assert_eq!((backups.result_of(request), backups.requested, &backups.failure), (backups.last_success.as_ref(), None, &None));
    }

    #[test]
    fn only_repeated_interruptions_are_a_failure() {
        let mut backups = Backups::default();
        for expected_failures in [0, 0, 1] {
            let id = start(&mut backups, "03 02:00", &Subject::default());
            close_interrupted(&mut backups, time("03 02:00"));
            // The former primary reports too late.
            backups.finish(id, time("03 02:01"), None);
            assert_eq!((backups.failures, &backups.running, &backups.last_success), (expected_failures, &None, &None));
        }
    }
}
