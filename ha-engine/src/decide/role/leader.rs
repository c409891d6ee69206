//! Rules for the node that holds the leader lock: renew, promote or demote. [`standby`] covers a standby leader.

use std::time::Duration;

use dcs_core::model::{Role, Timeline};

use super::{logins, promotion, replica, standby};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::{history, inherited, race, rollback, stray};
use crate::decide::fencing::watchdog;
use crate::decide::journal::Rule;
use crate::decide::limits::PREPARE_RETRY_INTERVAL;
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
pub(crate) fn restart_election(c: &mut Cycle<'_>) -> String {
    c.warn("releasing the leader lock: the /sync key may have changed since this node was elected");
    c.release_lock();
    c.wake_at(c.now.moment);
    c.note_status(Rule::PromotePostponed, POSTPONED)
}

/// Whether a former agent of this node took the lock but did not write `/sync`. Another leader may have acknowledged
/// commits between that agent's election and its acquisition.
fn may_have_outdated_election(c: &Cycle<'_>) -> bool {
    // It is too late for a new election once the server has accepted its promotion.
    if c.is_primary() || matches!(c.role(), Role::Primary | Role::Promoted) {
        return false;
    }
    // A named candidate overrides `/sync`.
    if c.state.sync.appointed {
        return false;
    }
    let Some(electorate) = Electorate::of(&c.view, c.cfg) else { return false };
    let wrote_sync_key = c.state.replication.sync_applies && electorate.is_led_by(c.me());
    !wrote_sync_key
}

/// Releases the lock before a delayed promotion in asynchronous mode, if a member with more WAL has become eligible since the
/// election. Returns a status line if so.
pub(crate) fn yield_to_more_wal(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    if !promotion::is_standby(c) {
        return Ok(None);
    }
    // In the synchronous modes the winner has every acknowledged commit. A named candidate is promoted regardless of its position.
    if c.cfg.synchronous_mode != SyncMode::Off || c.state.sync.appointed {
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
    c.note_status(rule, line)
}

/// Renews the lock and acts as the leader, or demotes if the lock is lost. Runs while the view names this node as the leader.
pub(crate) fn hold_lock(c: &mut Cycle<'_>) -> Outcome {
    let is_standby_cluster = c.cfg.standby_cluster.is_some();
    let needs_promotion = !c.is_primary() && !is_standby_cluster;
    if c.paused() && needs_promotion {
        return Ok(release_unless_candidate(c));
    }
    if !c.renew()? {
        return Ok(after_lost_lock(c));
    }
    if !is_standby_cluster && let Some(line) = inherited::check(c)? {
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
    if is_standby_cluster {
        return standby::lead(c);
    }
    if may_have_outdated_election(c) {
        return Ok(restart_election(c));
    }
    let is_promotion_delayed = c.state.fitness.promotion.is_some();
    if is_promotion_delayed && let Some(line) = yield_to_more_wal(c)? {
        return Ok(line);
    }
    let as_primary = format!("no action. I am ({}), the leader with the lock", c.me());
    let line = enforce_primary(c, &as_primary, "promoted self to leader because I had the session lock")?;
    if c.is_primary() {
        check_checkpoint_after_promotion(c);
    }
    Ok(line)
}

/// Releases the lock of a standby in maintenance mode, unless a request names it as the candidate. Returns the status line.
fn release_unless_candidate(c: &mut Cycle<'_>) -> String {
    let candidate = c.failover().and_then(|key| key.request.candidate.as_ref());
    if candidate == Some(c.me()) {
        return "waiting to become primary after promote...".to_owned();
    }
    c.release_lock();
    c.note_status(Rule::ReleaseNotPrimary, "removed leader lock because postgres is not running as primary")
}

/// Demotes a primary whose renewal was refused, because another node may take the lock. Returns the status line.
fn after_lost_lock(c: &mut Cycle<'_>) -> String {
    c.error("failed to update leader lock");
    // A server that has accepted a promotion request counts as a primary.
    if !c.obs.server.is_or_becomes_primary() {
        return c.note_status(Rule::PromoteWithoutLock, "not promoting because failed to update leader lock in DCS");
    }
    // In maintenance mode a primary may run without the lock.
    if c.paused() {
        return c.note_status(Rule::DemotePaused, "continue to run as primary after failing to update leader lock in DCS");
    }
    c.demote(DemoteKind::ImmediateNoLock);
    c.note_status(Rule::DemoteLockLost, "demoted self because failed to update leader lock in DCS")
}

/// Promotes the lock holder, or maintains `/sync` and `/history` if it is a primary already.
pub(crate) fn enforce_primary(c: &mut Cycle<'_>, as_primary: &str, promoting: &str) -> Outcome {
    if !c.paused() && !watchdog::is_armed(c)? {
        return Ok(step_down_without_watchdog(c));
    }
    if !c.paused() && c.state.server.critical == Critical::Done(false) {
        return release_after_failed_pre_promote(c);
    }
    if c.is_primary() {
        maintain_primary(c)?;
        return Ok(as_primary.to_owned());
    }
    if matches!(c.role(), Role::Primary | Role::Promoted) {
        // The promotion was accepted, and the monitoring query does not show it yet. A long replay outlasts the task.
        c.wake_at(c.now.moment + PREPARE_RETRY_INTERVAL);
        return Ok(as_primary.to_owned());
    }
    // `/sync` must describe this node's standbys before it accepts writes.
    if let Some(line) = prepare_synchronous_replication(c)? {
        return Ok(line);
    }
    // Reserve the ID of the new timeline if the other nodes could not infer it.
    c.state.timelines.own = c.own_timeline()?;
    let history::Skip::Upto(taken) = history::reserve(c) else {
        let line = "postponing promotion until the store shows the timeline number that it reserves";
        return postpone_promotion(c, RESERVATION_POLL_INTERVAL, line);
    };
    start_promotion(c, taken);
    Ok(c.note_status(Rule::Promote, promoting))
}

/// Gives up the lock because a required watchdog could not fence this node. Returns the status line.
fn step_down_without_watchdog(c: &mut Cycle<'_>) -> String {
    if c.is_primary() {
        c.demote(DemoteKind::Immediate);
        return "Demoting self because watchdog could not be activated".to_owned();
    }
    c.release_lock();
    "Not promoting self because watchdog could not be activated".to_owned()
}

fn release_after_failed_pre_promote(c: &mut Cycle<'_>) -> Outcome {
    // Release the lock even if `/sync` cannot be restored.
    promotion::restore_sync_key(c)?;
    c.warn("Releasing the leader key voluntarily because the pre-promote script failed");
    c.state.lock.released_at = Some(c.now.moment);
    c.state.server.critical = Critical::Idle;
    c.release_lock();
    Ok(c.note_status(Rule::PrePromoteFailed, "Promotion cancelled because the pre-promote script failed"))
}

/// Clears the state of the completed promotion, and keeps `/sync` and `/history` up to date.
fn maintain_primary(c: &mut Cycle<'_>) -> Outcome<()> {
    c.set_role(Role::Primary);
    c.state.sync.appointed = false;
    c.state.lock.in_switchover = false;
    c.state.fitness.crashed_promotions = 0;
    sync::maintain(c)?;
    if !sync::is_unannounced(c) {
        history::maintain(c)?;
        rollback::update_witness_as_leader(c);
    }
    Ok(())
}

/// Counts a promotion attempt, and writes `/sync` and `synchronous_standby_names` for it. Returns a status line if the promotion cannot
/// begin in this cycle.
fn prepare_synchronous_replication(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    let overdue = promotion::are_names_overdue(c);
    promotion::count_attempt(c);
    let prepared = sync::prepare_promotion(c, overdue)?;
    promotion::note_preparation(c, prepared == Prepared::NotYet);
    match prepared {
        Prepared::Done => Ok(None),
        // `/sync` changed after the election. Release the lock and hold a new election.
        Prepared::Outdated if !c.state.sync.appointed => Ok(Some(restart_election(c))),
        Prepared::Outdated | Prepared::NotYet => postpone_promotion(c, PREPARE_RETRY_INTERVAL, POSTPONED).map(Some),
    }
}

/// Keeps the lock and retries the promotion after `delay`. Returns `line` as the status line.
fn postpone_promotion(c: &mut Cycle<'_>, delay: Duration, line: &str) -> Outcome {
    replica::leave_former_upstream(c)?;
    c.wake_at(c.now.moment + delay);
    Ok(c.note_status(Rule::PromotePostponed, line))
}

/// Starts the promotion task, which skips all timeline IDs up to and including `taken`.
fn start_promotion(c: &mut Cycle<'_>, taken: Option<Timeline>) {
    stray::adopt_timeline(c);
    c.state.failsafe.extension = None;
    slots::prepare_promotion(c);
    c.state.archive.after_failover = !c.state.lock.in_switchover;
    c.state.timelines.own = None;
    c.state.server.critical = Critical::Pending;
    // This promotion needs its own checkpoint.
    c.state.repair.rewind = RewindState::Initial;
    c.task = Some(Task::Promote { taken });
}

/// Requests a checkpoint after a promotion. Other nodes can rewind from this one only once its control file shows the new timeline.
fn check_checkpoint_after_promotion(c: &mut Cycle<'_>) {
    let has_checkpoint = c.state.repair.rewind == RewindState::Checkpoint;
    if has_checkpoint || c.task.is_some() {
        return;
    }
    if !sync::first_checkpoint::is_delayed(c) {
        c.push(Command::CheckpointAfterPromotion);
    }
}
