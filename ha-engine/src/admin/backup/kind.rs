//! Chooses between a full and a differential backup. Performs no I/O.

use jiff::{SignedDuration, Timestamp};

use crate::admin::repository::catalogue::branch::Branch;
use crate::settings::Schedule;

/// One week, minus a margin for a nightly backup that starts earlier in the day than the last full backup did.
const FULL_INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24 - 6);

/// Whether a backup that starts `now` on the `own` branch must be a full backup.
pub(in crate::admin) fn is_full_due(own: &Branch<'_>, schedule: Option<&Schedule>, now: Timestamp) -> bool {
    // pgBackRest bases a differential backup on the stanza's newest full backup, regardless of its timeline.
    let Some(base) = own.catalogue.backups.iter().rfind(|backup| backup.is_full()) else { return true };
    if !own.contains(base) {
        return true;
    }
    // If a differential backup is damaged, the damage may be in the files of its full backup.
    if own.catalogue.backups.iter().any(|backup| backup.base() == base.label && backup.is_damaged()) {
        return true;
    }
    let started = Timestamp::from_second(base.started_at).unwrap_or_default();
    let due = match schedule {
        Some(schedule) => schedule.next_after(started),
        None => started.checked_add(FULL_INTERVAL).ok(),
    };
    due.is_some_and(|due| due <= now)
}
