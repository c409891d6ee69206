//! Tracks the lock holder's attempts to be promoted, and undoes their write to `/sync` if the node abandons the promotion.

use std::time::Duration;

use dcs_core::model::{Role, SyncRecord};

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::rollback;
use crate::decide::state::fitness::Promotion;
use crate::decide::sync;
use crate::settings::SyncMode;
use crate::types::observation::Monitor;

/// How long the winner of an election has to get its promotion request accepted.
pub(super) const TIMEOUT: Duration = Duration::from_secs(4);
/// The retry interval for a rejected promotion within that time.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Whether the server is in recovery and has accepted no promotion request.
pub(super) fn is_standby(c: &Cycle<'_>) -> bool {
    matches!(c.obs.server.monitor, Monitor::Standby(_)) && matches!(c.role(), Role::Replica | Role::Demoted)
}

/// Whether the server is in recovery and no promotion is requested or about to be.
pub(super) fn is_idle_standby(c: &Cycle<'_>) -> bool {
    is_standby(c) && c.obs.task.is_none()
}

/// Counts a promotion attempt. Must be called before the attempt writes `/sync`.
pub(crate) fn count_attempt(c: &mut Cycle<'_>) {
    let trusted = c.cfg.synchronous_mode != SyncMode::Off && !c.view.sync.damaged && !rollback::is_suspected(c);
    let elected_by = trusted.then(|| c.view.sync.record.clone());
    let first =
        Promotion { since: c.obs.cycle_started, attempts: 0, names_pending: false, postmaster: c.obs.server.postmaster, elected_by };
    let promotion = c.state.fitness.promotion.get_or_insert(first);
    promotion.attempts = promotion.attempts.saturating_add(1);
    if c.obs.cycle_started < promotion.since + TIMEOUT || promotion.attempts <= 2 {
        c.wake_at(c.obs.cycle_started + RETRY_INTERVAL);
    }
}

/// Records whether this attempt is waiting for the server to load its `synchronous_standby_names`.
pub(crate) fn note_preparation(c: &mut Cycle<'_>, names_pending: bool) {
    c.state.fitness.promotion.iter_mut().for_each(|promotion| promotion.names_pending = names_pending);
}

/// Whether the server has not loaded its `synchronous_standby_names` in time, while this node still holds the lock.
pub(crate) fn are_names_overdue(c: &Cycle<'_>) -> bool {
    is_promotion_overdue(c) && c.state.fitness.promotion.as_ref().is_some_and(|promotion| promotion.names_pending)
}

/// Whether repeated attempts have failed to get a promotion request accepted in time.
pub(super) fn is_promotion_overdue(c: &Cycle<'_>) -> bool {
    let overdue = |promotion: &Promotion| promotion.attempts >= 2 && c.obs.cycle_started >= promotion.since + TIMEOUT;
    is_idle_standby(c) && c.state.fitness.promotion.as_ref().is_some_and(overdue)
}

/// Returns the `/sync` record that this node was elected by, if it is still valid: the server has been in recovery ever since, so it has
/// acknowledged no commit.
pub(super) fn restorable_key(c: &Cycle<'_>) -> Option<SyncRecord> {
    let applies = is_idle_standby(c) && c.cfg.synchronous_mode != SyncMode::Off && !rollback::is_suspected(c);
    c.state.fitness.promotion.as_ref().filter(|_| applies)?.elected_by.clone()
}

/// Undoes the write to `/sync` that prepared a promotion, because it may prevent every other node from winning. Returns whether the lock
/// may be released.
pub(crate) fn restore_sync_key(c: &mut Cycle<'_>) -> Outcome<bool> {
    match restorable_key(c) {
        Some(record) if record != c.view.sync.record => sync::put_back(c, &record),
        _ => Ok(true),
    }
}
