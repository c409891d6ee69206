//! The lock is mine (rows H1 to H8 and E). H4, the leader of a standby cluster, is in [`standby`].

use std::time::Duration;

use dcs_core::model::Role;

use super::action::{Effect, Task};
use super::cycle::{Cycle, Outcome};
use super::journal::Rule;
use super::memory::{Critical, RewindState};
use super::sync::Prepared;
use super::sync::electorate::Electorate;
use super::{action::DemoteKind, handover, history, requests, rollback, slots, standby, sync, watchdog};

/// How soon a promotion that could not be prepared is tried again.
pub(super) const PREPARE_AGAIN: Duration = Duration::from_secs(1);
/// How soon a node looks whether its timeline number is reserved.
const RESERVE_AGAIN: Duration = Duration::from_millis(100);
const POSTPONED: &str = "Postponing promotion because synchronous replication state was updated by somebody else";

/// Lets go of the lock that a standby has just taken, to race again at once.
pub(super) fn race_again(c: &mut Cycle<'_>) -> String {
    c.warn("releasing the leader lock: the /sync key is not known to be what this node was elected by");
    c.release_lock();
    c.wake_at(c.now.moment);
    c.noted(Rule::PromotePostponed, POSTPONED)
}

/// Hardening rule X21, for a lock that a former agent of this node took without coming to write `/sync`: what was acknowledged between its
/// verdict and the lock, by another leader, is not here.
fn is_elected_by_another_key(c: &Cycle<'_>) -> bool {
    let is_promoted = c.is_primary() || matches!(c.role(), Role::Primary | Role::Promoted);
    let is_anothers = |electorate: Electorate| !(c.memory.sync_applies && electorate.is_led_by(c.me()));
    !is_promoted && !c.memory.sync.appointed && Electorate::of(&c.view, c.cfg).is_some_and(is_anothers)
}

/// The view says that I am the leader.
pub(super) fn keep(c: &mut Cycle<'_>) -> Outcome {
    let primary = c.is_primary();
    let standby_cluster = c.cfg.standby_cluster.is_some();
    if c.paused() && !primary && !standby_cluster {
        let candidate_is_me = c.failover().and_then(|key| key.request.candidate.as_ref()).is_some_and(|candidate| candidate == c.me());
        if candidate_is_me {
            // H1
            return Ok("waiting to become primary after promote...".to_owned());
        }
        // H2
        c.release_lock();
        return Ok(c.noted(Rule::ReleaseNotPrimary, "removed leader lock because postgres is not running as primary"));
    }
    if c.renew()? {
        if !standby_cluster && let Some(line) = rollback::check_inherited_lock(c)? {
            return Ok(line);
        }
        // H3
        slots::publish_status(c);
        if let Some(line) = requests::process(c)? {
            return Ok(line);
        }
        if standby_cluster {
            return standby::lead(c);
        }
        if is_elected_by_another_key(c) {
            return Ok(race_again(c));
        }
        let line = format!("no action. I am ({}), the leader with the lock", c.me());
        // H5
        let line = enforce_primary(c, &line, "promoted self to leader because I had the session lock")?;
        if primary {
            check_checkpoint_after_promotion(c);
        }
        return Ok(line);
    }
    c.error("failed to update leader lock");
    // Hardening rule X10: a promotion that was requested counts as done.
    if !c.obs.server.is_or_becomes_primary() {
        // H8
        return Ok(c.noted(Rule::PromoteWithoutLock, "not promoting because failed to update leader lock in DCS"));
    }
    if c.paused() {
        // H6
        return Ok(c.noted(Rule::DemotePaused, "continue to run as primary after failing to update leader lock in DCS"));
    }
    // H7
    c.arm_rewind_check();
    c.push(Effect::Demote(DemoteKind::ImmediateNoLock));
    Ok(c.noted(Rule::DemoteLockLost, "demoted self because failed to update leader lock in DCS"))
}

/// Rows E: the leader must be a primary.
pub(super) fn enforce_primary(c: &mut Cycle<'_>, as_primary: &str, promoting: &str) -> Outcome {
    if !c.paused() && !watchdog::is_armed(c)? {
        if c.is_primary() {
            // E1
            c.arm_rewind_check();
            c.push(Effect::Demote(DemoteKind::Immediate));
            return Ok("Demoting self because watchdog could not be activated".to_owned());
        }
        // E2
        c.release_lock();
        return Ok("Not promoting self because watchdog could not be activated".to_owned());
    }
    if !c.paused() && c.memory.critical == Critical::Done(false) {
        // E3. A key that cannot be restored must not keep the lock here.
        handover::restore_sync_key(c)?;
        c.warn("Releasing the leader key voluntarily because the pre-promote script failed");
        c.memory.released_lock_at = Some(c.now.moment);
        c.memory.critical = Critical::Idle;
        c.release_lock();
        return Ok(c.noted(Rule::PrePromoteFailed, "Promotion cancelled because the pre-promote script failed"));
    }
    if c.is_primary() {
        // E4
        c.set_role(Role::Primary);
        c.memory.sync.appointed = false;
        c.context.crashed_promotions = 0;
        sync::maintain(c)?;
        history::maintain(c)?;
        rollback::witness_as_leader(c);
        return Ok(as_primary.to_owned());
    }
    if matches!(c.role(), Role::Primary | Role::Promoted) {
        // E5: the promotion was accepted and the monitoring query does not show it yet.
        return Ok(as_primary.to_owned());
    }
    let overdue = handover::are_names_overdue(c);
    handover::count_attempt(c);
    // E6: a stale synchronous state would describe somebody else's promises.
    let prepared = sync::prepare_promotion(c, overdue)?;
    handover::note_preparation(c, prepared == Prepared::NotYet);
    match prepared {
        Prepared::Done => {}
        // Elected by what is no longer so: the lock is for whoever is elected by what is so now.
        Prepared::Outdated if !c.memory.sync.appointed => return Ok(race_again(c)),
        Prepared::Outdated | Prepared::NotYet => {
            c.wake_at(c.now.moment + PREPARE_AGAIN);
            return Ok(c.noted(Rule::PromotePostponed, POSTPONED));
        }
    }
    let history::Skip::Upto(taken) = history::reserve(c) else {
        c.wake_at(c.now.moment + RESERVE_AGAIN);
        return Ok(c.noted(Rule::PromotePostponed, "postponing promotion until the store shows the timeline number that it reserves"));
    };
    // E7
    c.memory.failsafe.extension = None;
    slots::warn_before_promotion(c);
    c.memory.own_last_timeline = None;
    c.memory.critical = Critical::Pending;
    // The checkpoint after an earlier promotion says nothing about this one.
    c.memory.rewind = RewindState::Initial;
    // `taken` allows for them, and a member that never returns must not cost a number in every promotion.
    c.context.seen_in_pause.clear();
    c.task = Some(Task::Promote { taken });
    Ok(c.noted(Rule::Promote, promoting))
}

/// Others may rewind from here only when the control file shows the promoted timeline (section 1.17).
fn check_checkpoint_after_promotion(c: &mut Cycle<'_>) {
    if c.memory.rewind != RewindState::Checkpoint && c.task.is_none() {
        c.push(Effect::CheckpointAfterPromotion);
    }
}
