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
    let now = c.obs.cycle_started;
    let elected_by = is_sync_key_trusted(c).then(|| c.view.sync.record.clone());
    let first = Promotion { since: now, attempts: 0, names_pending: false, postmaster: c.obs.server.postmaster, elected_by };
    let promotion = c.state.fitness.promotion.get_or_insert(first);
    promotion.attempts = promotion.attempts.saturating_add(1);
    if now < promotion.since + TIMEOUT || promotion.attempts <= 2 {
        c.wake_at(now + RETRY_INTERVAL);
    }
}

/// Whether `/sync` is known to list the nodes that have every acknowledged commit. A damaged or rolled-back key must not be restored.
fn is_sync_key_trusted(c: &Cycle<'_>) -> bool {
    if c.cfg.synchronous_mode == SyncMode::Off {
        return false;
    }
    !c.view.sync.damaged && !rollback::is_suspected(c)
}

/// Records whether this attempt is waiting for the server to load its `synchronous_standby_names`.
pub(crate) fn note_preparation(c: &mut Cycle<'_>, names_pending: bool) {
    if let Some(promotion) = &mut c.state.fitness.promotion {
        promotion.names_pending = names_pending;
    }
}

/// Whether the server has not loaded its `synchronous_standby_names` in time, while this node still holds the lock.
pub(crate) fn are_names_overdue(c: &Cycle<'_>) -> bool {
    is_promotion_overdue(c) && c.state.fitness.promotion.as_ref().is_some_and(|promotion| promotion.names_pending)
}

/// Whether repeated attempts have failed to get a promotion request accepted in time.
pub(super) fn is_promotion_overdue(c: &Cycle<'_>) -> bool {
    if !is_idle_standby(c) {
        return false;
    }
    let Some(promotion) = &c.state.fitness.promotion else { return false };
    promotion.attempts >= 2 && c.obs.cycle_started >= promotion.since + TIMEOUT
}

/// Returns the `/sync` record that this node was elected by, if it is still valid.
pub(super) fn restorable_key(c: &Cycle<'_>) -> Option<SyncRecord> {
    // Only a server that has been in recovery ever since the election has certainly acknowledged no commit.
    if !is_idle_standby(c) {
        return None;
    }
    if c.cfg.synchronous_mode == SyncMode::Off || rollback::is_suspected(c) {
        return None;
    }
    let promotion = c.state.fitness.promotion.as_ref()?;
    promotion.elected_by.clone()
}

/// Undoes the write to `/sync` that prepared a promotion, because it may prevent every other node from winning. Returns whether the lock
/// may be released.
pub(crate) fn restore_sync_key(c: &mut Cycle<'_>) -> Outcome<bool> {
    match restorable_key(c) {
        Some(record) if record != c.view.sync.record => sync::restore_record(c, &record),
        _ => Ok(true),
    }
}
