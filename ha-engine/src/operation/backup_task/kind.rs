//! Decides between a full and a differential backup. Pure.

use jiff::{SignedDuration, Timestamp};

use crate::operation::catalogue::branch::Branch;
use crate::settings::Schedule;

/// A week, less a margin for a nightly backup that starts earlier than the last full one did.
const FULL_INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24 - 6);

/// Whether a backup that starts `now` on the `own` branch must be a full one.
pub(in crate::operation) fn is_full_due(own: &Branch<'_>, schedule: Option<&Schedule>, now: Timestamp) -> bool {
    // pgBackRest builds on the stanza's newest full backup, whichever timeline that is on.
    let Some(base) = own.catalogue.backups.iter().rfind(|backup| backup.is_full()) else { return true };
    if !own.holds(base) {
        return true;
    }
    // A damaged differential backup may have failed on the files of its full one.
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
