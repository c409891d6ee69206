//! Rules for the node that holds the leader lock: renew, promote or demote. [`standby`] covers a standby leader.

use std::time::Duration;

use dcs_core::model::Role;

use super::{logins, promotion, replica, standby};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::{history, inherited, race, rollback, stray};
use crate::decide::fencing::watchdog;
use crate::decide::journal::Rule;
use crate::decide::limits::PREPARE_AGAIN;
use crate::decide::operator::requests;
use crate::decide::slots;
use crate::decide::state::action::{Command, DemoteKind, Task};
use crate::decide::state::memory::{Critical, RewindState};
use crate::decide::sync::electorate::Electorate;
use crate::decide::sync::{self, Prepared};
use crate::settings::SyncMode;

/// How often a node checks whether the store shows the reservation of its timeline ID.
const RESERVATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
const POSTPONED: &str = "Postponing promotion because synchronous replication state was updated by somebody else";

/// Releases the lock that a standby has just taken, and starts a new election at once.
pub(crate) fn race_again(c: &mut Cycle<'_>) -> String {
    c.warn("releasing the leader lock: the /sync key may have changed since this node was elected");
    c.release_lock();
    c.wake_at(c.now.moment);
    c.noted(Rule::PromotePostponed, POSTPONED)
}

/// Whether a former agent of this node took the lock but did not write `/sync`. Another leader may have acknowledged
/// commits between that agent's election and its acquisition.
fn may_have_outdated_election(c: &Cycle<'_>) -> bool {
    let is_promoted = c.is_primary() || matches!(c.role(), Role::Primary | Role::Promoted);
    let is_led_by_another = |electorate: Electorate| !(c.state.replication.sync_applies && electorate.is_led_by(c.me()));
    !is_promoted && !c.state.sync.appointed && Electorate::of(&c.view, c.cfg).is_some_and(is_led_by_another)
}

/// Releases the lock before a delayed promotion in asynchronous mode, if a member with more WAL has become eligible since the
/// election. Returns a status line if so.
pub(crate) fn yield_to_more_wal(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    if !promotion::is_standby(c) || c.cfg.synchronous_mode != SyncMode::Off || c.state.sync.appointed {
        return Ok(None);
    }
    let Some(member) = race::member_with_more_wal(c)? else { return Ok(None) };
    Ok(Some(release_before_promotion(c, Rule::RaceBehind, &format!("{member} has more WAL"))))
}

/// Abandons the promotion and starts a new election at once. Returns the status line.
pub(super) fn release_before_promotion(c: &mut Cycle<'_>, rule: Rule, why: &str) -> String {
    let line = format!("releasing the leader lock before the promotion: {why}");
    c.warn(line.clone());
    if c.obs.task.is_some() {
        c.push(Command::CancelTask);
    }
    c.state.server.critical = Critical::Idle;
    c.release_lock();
    c.wake_at(c.now.moment);
    c.noted(rule, line)
}

/// Renews the lock and acts as the leader, or demotes if the lock is lost. Runs while the view names this node as the leader.
pub(crate) fn keep(c: &mut Cycle<'_>) -> Outcome {
    let primary = c.is_primary();
    let standby_cluster = c.cfg.standby_cluster.is_some();
    if c.paused() && !primary && !standby_cluster {
        let candidate_is_me = c.failover().and_then(|key| key.request.candidate.as_ref()).is_some_and(|candidate| candidate == c.me());
        if candidate_is_me {
            return Ok("waiting to become primary after promote...".to_owned());
        }
        c.release_lock();
        return Ok(c.noted(Rule::ReleaseNotPrimary, "removed leader lock because postgres is not running as primary"));
    }
    if c.renew()? {
        if !standby_cluster && let Some(line) = inherited::check(c)? {
            return Ok(line);
        }
        if !sync::is_unannounced(c) {
            slots::publish_status(c);
        }
        if let Some(line) = requests::process(c)? {
            // The candidates must know this primary's timeline, even if it has only just been promoted.
            if !sync::is_unannounced(c) {
                history::maintain(c)?;
            }
            return Ok(line);
        }
        logins::request_switchover(c)?;
        if standby_cluster {
            return standby::lead(c);
        }
        if may_have_outdated_election(c) {
            return Ok(race_again(c));
        }
        if c.state.fitness.promotion.is_some()
            && let Some(line) = yield_to_more_wal(c)?
        {
            return Ok(line);
        }
        let line = format!("no action. I am ({}), the leader with the lock", c.me());
        let line = enforce_primary(c, &line, "promoted self to leader because I had the session lock")?;
        if primary {
            check_checkpoint_after_promotion(c);
        }
        return Ok(line);
    }
    c.error("failed to update leader lock");
    // A server that has accepted a promotion request counts as a primary.
    if !c.obs.server.is_or_becomes_primary() {
        return Ok(c.noted(Rule::PromoteWithoutLock, "not promoting because failed to update leader lock in DCS"));
    }
    if c.paused() {
        return Ok(c.noted(Rule::DemotePaused, "continue to run as primary after failing to update leader lock in DCS"));
    }
    c.demote(DemoteKind::ImmediateNoLock);
    Ok(c.noted(Rule::DemoteLockLost, "demoted self because failed to update leader lock in DCS"))
}

/// Promotes the lock holder, or maintains `/sync` and `/history` if it is a primary already.
pub(crate) fn enforce_primary(c: &mut Cycle<'_>, as_primary: &str, promoting: &str) -> Outcome {
    if !c.paused() && !watchdog::is_armed(c)? {
        if c.is_primary() {
            c.demote(DemoteKind::Immediate);
            return Ok("Demoting self because watchdog could not be activated".to_owned());
        }
        c.release_lock();
        return Ok("Not promoting self because watchdog could not be activated".to_owned());
    }
    if !c.paused() && c.state.server.critical == Critical::Done(false) {
        // Release the lock even if `/sync` cannot be restored.
        promotion::restore_sync_key(c)?;
        c.warn("Releasing the leader key voluntarily because the pre-promote script failed");
        c.state.lock.released_at = Some(c.now.moment);
        c.state.server.critical = Critical::Idle;
        c.release_lock();
        return Ok(c.noted(Rule::PrePromoteFailed, "Promotion cancelled because the pre-promote script failed"));
    }
    if c.is_primary() {
        c.set_role(Role::Primary);
        (c.state.sync.appointed, c.state.lock.in_switchover) = (false, false);
        c.state.fitness.crashed_promotions = 0;
        sync::maintain(c)?;
        if !sync::is_unannounced(c) {
            history::maintain(c)?;
            rollback::witness_as_leader(c);
        }
        return Ok(as_primary.to_owned());
    }
    if matches!(c.role(), Role::Primary | Role::Promoted) {
        // The promotion was accepted, and the monitoring query does not show it yet. A long replay outlasts the task.
        c.wake_at(c.now.moment + PREPARE_AGAIN);
        return Ok(as_primary.to_owned());
    }
    let overdue = promotion::are_names_overdue(c);
    promotion::count_attempt(c);
    // `/sync` must describe this node's standbys before it accepts writes.
    let prepared = sync::prepare_promotion(c, overdue)?;
    promotion::note_preparation(c, prepared == Prepared::NotYet);
    match prepared {
        Prepared::Done => {}
        // `/sync` changed after the election. Release the lock and hold a new election.
        Prepared::Outdated if !c.state.sync.appointed => return Ok(race_again(c)),
        Prepared::Outdated | Prepared::NotYet => {
            replica::leave_former_upstream(c)?;
            c.wake_at(c.now.moment + PREPARE_AGAIN);
            return Ok(c.noted(Rule::PromotePostponed, POSTPONED));
        }
    }
    c.state.timelines.own = c.own_timeline()?;
    let history::Skip::Upto(taken) = history::reserve(c) else {
        replica::leave_former_upstream(c)?;
        c.wake_at(c.now.moment + RESERVATION_POLL_INTERVAL);
        return Ok(c.noted(Rule::PromotePostponed, "postponing promotion until the store shows the timeline number that it reserves"));
    };
    stray::adopt_timeline(c);
    c.state.failsafe.extension = None;
    slots::prepare_promotion(c);
    c.state.archive.after_failover = !c.state.lock.in_switchover;
    c.state.timelines.own = None;
    c.state.server.critical = Critical::Pending;
    // This promotion needs its own checkpoint.
    c.state.repair.rewind = RewindState::Initial;
    c.task = Some(Task::Promote { taken });
    Ok(c.noted(Rule::Promote, promoting))
}

/// Requests a checkpoint after a promotion. Other nodes can rewind from this one only once its control file shows the new timeline.
fn check_checkpoint_after_promotion(c: &mut Cycle<'_>) {
    if c.state.repair.rewind != RewindState::Checkpoint && c.task.is_none() && !sync::first_checkpoint::is_delayed(c) {
        c.push(Command::CheckpointAfterPromotion);
    }
}
