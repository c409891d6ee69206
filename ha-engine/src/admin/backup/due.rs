//! Decides when the cluster needs a backup. Performs no I/O.

use std::time::Duration;

use jiff::Timestamp;

use crate::settings::Schedule;
use crate::types::backup::{Backup, BackupReason, Backups, Subject};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);

/// The number of consecutive interruptions that count as a failure. A backup may be the cause of its own interruption.
const MAX_INTERRUPTIONS: u32 = 3;

#[derive(Clone, Copy, Debug)]
pub(super) struct Facts<'a> {
    pub(super) backups: &'a Backups,
    pub(super) schedule: Option<&'a Schedule>,
    pub(super) subject: &'a Subject,
    pub(super) now: Timestamp,
}

/// The reason for a backup, and the time at which it is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Due {
    pub(super) reason: BackupReason,
    pub(super) at: Timestamp,
}

/// Returns the delay after the last of `failures` consecutive failures.
pub(super) fn backoff(failures: u32) -> Duration {
    MINUTE.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(HOUR)
}

impl Facts<'_> {
    /// Returns the next backup to start. A requested backup does not wait for the backoff after a failure.
    pub(super) fn next(&self) -> Option<Due> {
        if self.backups.requested.is_some() {
            return Some(Due { reason: BackupReason::Request, at: self.now });
        }
        let needed = self.needed()?;
        Some(Due { at: self.retry_time().map_or(needed.at, |retry| retry.max(needed.at)), ..needed })
    }

    /// Returns the backup that is still outstanding after its grace period, if any.
    pub(super) fn overdue(&self) -> Option<Due> {
        let owed =
            self.backups.owed.map(|owed| Due { reason: owed.reason, at: Timestamp::from_millisecond(owed.since_ms).unwrap_or_default() });
        owed.into_iter().chain(self.scheduled()).find(|due| self.now > after(due.at, self.grace(due.at)))
    }

    fn needed(&self) -> Option<Due> {
        match self.urgent() {
            Some(reason) => Some(Due { reason, at: self.now }),
            None => self.scheduled(),
        }
    }

    /// Returns the reason for an immediate backup: the current data may not be recoverable from any existing backup.
    fn urgent(&self) -> Option<BackupReason> {
        let Some(last) = &self.backups.last_success else {
            return Some(BackupReason::First);
        };
        if !is_same_data(&last.subject, self.subject) {
            return Some(BackupReason::NewData);
        }
        if self.subject.gap_end.is_some() && self.subject.gap_end != last.subject.gap_end {
            return Some(BackupReason::ArchiveGap);
        }
        self.backups.owed.map(|owed| owed.reason)
    }

    /// Returns the next scheduled backup. One backup covers all due times since the start of the last successful backup.
    fn scheduled(&self) -> Option<Due> {
        let last = self.backups.last_success.as_ref()?;
        let next = self.schedule?.next_after(last.started())?;
        let at = if self.is_in_future(last) { self.now } else { next };
        Some(Due { reason: BackupReason::Schedule, at })
    }

    /// Returns the end of the backoff after the last failure, or the next due time if that is earlier.
    fn retry_time(&self) -> Option<Timestamp> {
        let failure = self.backups.failure.as_ref()?;
        let ended = failure.ended()?;
        // The clock may have jumped while the backup ran.
        let is_in_future = ended > after(self.now, MINUTE);
        if !is_same_data(&failure.subject, self.subject) || is_in_future {
            return None;
        }
        // Wait at least as long as the failed backup ran, so that a backup that fails late does not run continuously.
        let backoff_end = after(ended, backoff(self.backups.failures).max(failure.duration()));
        let next_due = self.schedule.and_then(|schedule| schedule.next_after(ended));
        Some(next_due.map_or(backoff_end, |due| due.min(backoff_end)))
    }

    /// Returns how long after `due` a backup may end: one period of the schedule, clamped to between a minute and an hour, plus twice the
    /// duration of the last backup.
    fn grace(&self, due: Timestamp) -> Duration {
        let following = self.schedule.and_then(|schedule| schedule.next_after(due));
        let period = following.map_or(HOUR, |following| following.duration_since(due).unsigned_abs());
        let usual = self.backups.last_success.as_ref().map_or(Duration::ZERO, Backup::duration);
        period.clamp(MINUTE, HOUR).saturating_add(usual.saturating_mul(2))
    }

    /// Whether `backup` started far in the future, which indicates a wrong clock. It would otherwise suspend backups until that time.
    fn is_in_future(&self, backup: &Backup) -> bool {
        backup.started() > after(self.now, HOUR)
    }
}

/// Records that `member` starts a backup, and returns the backup's ID.
pub(super) fn start(backups: &mut Backups, member: &str, reason: BackupReason, subject: Subject, now: Timestamp) -> u64 {
    // The engine clears a gap when PostgreSQL ends the backup, but the tool can still fail after that. So record the reason first.
    let urgent = Facts { backups, schedule: None, subject: &subject, now }.urgent();
    if let Some(urgent) = urgent {
        backups.mark_due(urgent, now);
    }
    let id = backups.last_id.saturating_add(1);
    backups.last_id = id;
    let member = member.to_owned();
    let started_ms = now.as_millisecond();
    backups.running = Some(Backup { id, member, reason, started_ms, ended_ms: None, error: None, label: None, damage: None, subject });
    id
}

/// Records that the running backup was interrupted. The caller must be the leader, and must not be running a backup.
pub(super) fn close_interrupted(backups: &mut Backups, now: Timestamp) {
    let Some(running) = &backups.running else { return };
    backups.interruptions = backups.interruptions.saturating_add(1);
    if backups.interruptions < MAX_INTERRUPTIONS {
        backups.running = None;
        return;
    }
    let error = format!("it was interrupted {MAX_INTERRUPTIONS} times in a row, because the primary or its agent stopped");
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

    /// Parses a day and time in January 2027, such as `03 02:00`.
    fn time(text: &str) -> Timestamp {
        format!("2027-01-{text}:00Z").parse().unwrap()
    }

    fn start(backups: &mut Backups, at: &str, subject: &Subject) -> u64 {
        super::start(backups, "a", Schedule, subject.clone(), time(at))
    }

    /// Returns the record after these runs. Each run is a start time, an end time, and whether it succeeded.
    fn after_runs(runs: &[(&str, &str, bool)]) -> Backups {
        let mut backups = Backups::default();
        for (started, ended, has_succeeded) in runs {
            let id = start(&mut backups, started, &Subject::default());
            backups.finish(id, time(ended), (!has_succeeded).then(String::new));
        }
        backups
    }

    /// Returns the reason and time of the next backup under a nightly schedule, and whether a backup is overdue.
    fn decide(backups: &Backups, subject: &Subject, now: &str) -> (BackupReason, Timestamp, bool) {
        let policy = BackupPolicy::read(json!({"quorate": {"backup_schedule": "0 2 * * *"}}).as_object().unwrap()).0;
        let facts = Facts { backups, schedule: policy.schedule.as_ref(), subject, now: time(now) };
        let due = facts.next().unwrap();
        (due.reason, due.at, facts.overdue().is_some())
    }

    #[test]
    fn next_backup_follows_schedule_and_backoff() {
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
            // The clock was a week ahead when the backup failed.
            (vec![done, ("04 02:00", "11 02:00", false)], "04 02:05", Schedule, "04 02:00", false),
            // A requested backup that fails is not retried.
            (vec![done, ("03 12:00", "03 12:00", false)], "03 12:30", Schedule, "04 02:00", false),
        ] {
            assert_eq!(decide(&after_runs(&runs), &Subject::default(), now), (reason, time(at), is_overdue), "{runs:?} at {now}");
        }
    }

    #[test]
    fn new_data_or_archive_gap_triggers_one_backup() {
        for (subject, reason) in [
            (Subject { system_id: Some("7".into()), ..Subject::default() }, NewData),
            (Subject { cutover: Some(1), ..Subject::default() }, NewData),
            (Subject { gap_end: Some(1), ..Subject::default() }, ArchiveGap),
        ] {
            let mut backups = after_runs(&[("03 02:00", "03 02:10", true)]);
            assert_eq!(decide(&backups, &subject, "03 12:00"), (reason, time("03 12:00"), false));
            assert!(decide(&backups, &subject, "04 12:00").2, "a backup that never starts is overdue");
            let id = start(&mut backups, "03 12:00", &subject);
            assert!(decide(&backups, &subject, "03 14:00").2, "a hanging backup is overdue");
            backups.finish(id, time("03 12:10"), None);
            for later in [subject.clone(), Subject { gap_end: None, ..subject }] {
                assert_eq!(decide(&backups, &later, "03 12:11"), (Schedule, time("04 02:00"), false));
            }
        }
    }

    #[test]
    fn failed_backup_is_retried_after_gap_is_cleared() {
        let mut backups = after_runs(&[("03 02:00", "03 02:10", true)]);
        let id = start(&mut backups, "03 12:00", &Subject { gap_end: Some(1), ..Subject::default() });
        backups.finish(id, time("03 12:00"), Some(String::new()));
        assert_eq!(decide(&backups, &Subject::default(), "03 12:00"), (ArchiveGap, time("03 12:01"), false));
    }

    #[test]
    fn request_is_satisfied_only_by_later_backup() {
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
    fn only_repeated_interruptions_count_as_failure() {
        let mut backups = Backups::default();
        for expected_failures in [0, 0, 1] {
            let id = start(&mut backups, "03 02:00", &Subject::default());
            close_interrupted(&mut backups, time("03 02:00"));
            // The former primary reports its result too late.
            backups.finish(id, time("03 02:01"), None);
            assert_eq!((backups.failures, &backups.running, &backups.last_success), (expected_failures, &None, &None));
        }
    }
}
