//! Rules for a cycle in which the leader lock is free.

use std::time::Duration;

use dcs_core::model::{FailoverRequest, MemberName, Revision, Status, Timeline};

use super::{leader, replay, replica, standby};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::facts::exceeds_lag;
use crate::decide::election::{fetch, incumbent, race, rollback, stray};
use crate::decide::failsafe;
use crate::decide::journal::{Record, Rule};
use crate::decide::limits::ELECTION_RETRY_INTERVAL;
use crate::decide::state::action::{Ask, Command, DemoteKind, Reload};
use crate::decide::state::memory::Fetch;
use crate::decide::state::reason::Reason;
use crate::decide::state::rollback::stated_timeline;
use crate::settings::SyncMode;
use crate::types::observation::Monitor;

/// How long an ineligible node waits for another node to take the lock.
const LOCK_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How soon a node checks again whether its received WAL is flushed.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(200);
const FETCHING: &str = "fetching WAL from another standby before taking the leader lock";

/// Holds an election, and takes the lock if this node wins.
pub(crate) fn decide(c: &mut Cycle<'_>) -> Outcome {
    if fetch::continues(c) {
        return replica::follow(c, FETCHING, FETCHING, false);
    }
    let is_named = c.failover().is_some_and(|key| key.request.candidate.as_ref() == Some(c.me()));
    if must_wait_for_flush(c, is_named) {
        c.wake_at(c.now.moment + FLUSH_POLL_INTERVAL);
        c.note(Reason::NotFlushed.record(None));
        return Ok(format!("not taking part in the leader race yet: {}", Reason::NotFlushed.text(None)));
    }
    expire_failed_promotion(c);
    rollback::withdraw_restored_failover(c)?;
    let wins = if incumbent::is_incumbent(c)? { incumbent::wins(c)? } else { race::wins(c)? };
    if !wins {
        return after_lost_election(c);
    }
    if !c.acquire(Ask::AcquireLock)? {
        return after_failed_acquisition(c);
    }
    after_acquisition(c, is_named)
}

/// Whether this standby must flush its received WAL before the election. The winner writes itself into `/sync` and may then win alone, so
/// that WAL must survive a power loss.
fn must_wait_for_flush(c: &Cycle<'_>, is_named: bool) -> bool {
    if c.cfg.synchronous_mode == SyncMode::Off {
        return false;
    }
    // In maintenance mode only a named candidate takes the lock, which may be free for hours while a primary continues to write.
    if c.paused() && !is_named {
        return false;
    }
    let Monitor::Standby(standby) = &c.obs.server.monitor else { return false };
    !standby.is_on_disk()
}

/// Clears the record of a failed promotion `ttl` after this node released the lock for it.
fn expire_failed_promotion(c: &mut Cycle<'_>) {
    let Some(released_at) = c.state.lock.released_at else { return };
    if c.now.moment >= released_at + c.cfg.ttl {
        c.state.lock.released_at = None;
        c.state.fitness.crashed_promotions = 0;
    }
}

/// Schedules the next election, and follows the node that takes the lock.
fn after_lost_election(c: &mut Cycle<'_>) -> Outcome {
    if matches!(c.state.replication.fetch, Fetch::Running(_)) {
        return replica::follow(c, FETCHING, FETCHING, false);
    }
    if !c.paused() {
        c.wake_at(c.now.moment + ELECTION_RETRY_INTERVAL);
    }
    replay::for_election(c);
    if expects_another_leader(c) {
        c.arm_rewind_check();
        c.need(Ask::WaitForLock(LOCK_WAIT_TIMEOUT))?;
    }
    if c.obs.tags.nofailover() {
        let demoted = "demoting self because I am not allowed to become primary";
        let following = "following a different leader because I am not allowed to promote";
        return replica::follow(c, demoted, following, true);
    }
    let demoted = "demoting self because i am not the healthiest node";
    let following = "following a different leader because i am not the healthiest node";
    replica::follow(c, demoted, following, true)
}

/// Whether another node is expected to take the lock: a request names a candidate, or this node has `nofailover` outside maintenance
/// mode.
fn expects_another_leader(c: &Cycle<'_>) -> bool {
    if c.failover().is_some_and(|key| key.request.candidate.is_some()) {
        return true;
    }
    c.obs.tags.nofailover() && !c.paused()
}

/// Follows the new leader after this node has won the election but has not been granted the lock.
fn after_failed_acquisition(c: &mut Cycle<'_>) -> Outcome {
    c.info("Could not take out TTL lock");
    // If a failsafe promise has prevented the lock request, the journal has that reason already.
    let has_promised = c.journal.iter().any(|record| record.rule == Rule::RacePromised);
    if !has_promised {
        c.note(Record::new(Rule::RaceLost, "another node took the free leader lock first"));
    }
    let demoted = "demoted self after trying and failing to obtain lock";
    let following = "following new leader after trying and failing to obtain lock";
    replica::follow(c, demoted, following, true)
}

/// The inputs that an election read from the store. Another node may lead between the election and a delayed lock request, so they are
/// compared with a view that is loaded after the acquisition.
struct ElectionInputs {
    sync_revision: Option<Revision>,
    sync_leader: Option<MemberName>,
    premises: Premises,
}

impl ElectionInputs {
    fn of(c: &Cycle<'_>) -> Self {
        Self { sync_revision: c.view.sync.revision.clone(), sync_leader: c.view.sync.record.leader.clone(), premises: Premises::of(c) }
    }
}

/// The facts that an election derived from the keys other than `/sync`.
#[derive(PartialEq)]
struct Premises {
    /// The last leader's timeline in `/history`.
    timeline: Option<Timeline>,
    /// Whether this node is more than `maximum_lag_on_failover` behind the position in `/status`.
    lags: bool,
    /// Whether failsafe mode may be in use and `/failsafe` excludes this node.
    outside_failsafe: bool,
}

impl Premises {
    fn of(c: &Cycle<'_>) -> Self {
        Self { timeline: stated_timeline(&c.view), lags: is_lagging(c), outside_failsafe: failsafe::may_be_bypassed(c, c.me()) }
    }
}

fn is_lagging(c: &Cycle<'_>) -> bool {
    let Some(own_position) = c.obs.server.monitor.lsn() else { return false };
    exceeds_lag(c.cfg, c.view.status.last_lsn.saturating_sub(own_position))
}

/// Checks that the election result is still valid, and then acts as the leader. Runs after this node has taken the lock.
fn after_acquisition(c: &mut Cycle<'_>, is_named: bool) -> Outcome {
    let has_lease = c.state.lock.lease.is_some_and(|lease| lease.is_valid(c.now.moment));
    let former_leader = c.failover().and_then(|key| key.request.leader.clone());
    c.state.lock.in_switchover = former_leader.is_some();
    c.state.replication.switched_over_from = former_leader;
    if has_lease {
        consume_failover_request(c)?;
    }
    let message =
        if c.is_primary() { "this primary took the free leader lock" } else { "this node took the free leader lock to be promoted" };
    c.note(Record::new(Rule::RaceWon, message));

    let elected_by = ElectionInputs::of(c);
    c.reload(Reload::AfterAcquisition)?;
    // While the lease is valid, a view without a lock may merely predate the acquisition.
    let may_be_stale_view = c.view.is_unlocked() && has_lease;
    if !c.lock_is_mine() && !may_be_stale_view {
        c.warn("the leader lock expired or was deleted right after this node took it");
        c.state.lock.lease = None;
        let demoted = "demoted self because the leader lock is lost";
        let following = "not promoting because the leader lock is lost";
        return replica::follow(c, demoted, following, false);
    }
    let is_appointed = is_named && is_appointment_valid(c, &elected_by);
    c.state.sync.appointed = is_appointed;
    if c.cfg.standby_cluster.is_some() {
        return standby::begin_to_lead(c);
    }
    if !is_appointed && let Some(line) = step_down_if_outdated(c, &elected_by)? {
        return Ok(line);
    }
    lead_as_primary(c, &elected_by)
}

/// Clears the failover request, now that a node has taken the lock. In maintenance mode, a switchover keeps its candidate.
fn consume_failover_request(c: &mut Cycle<'_>) -> Outcome<()> {
    let Some(key) = c.view.failover.clone() else { return Ok(()) };
    let request = &key.request;
    let is_switchover_to_candidate = request.leader.is_some() && request.candidate.is_some();
    // Without its leader, a scheduled switchover would become a failover that may lose commits.
    let may_keep_candidate = is_switchover_to_candidate && request.scheduled_at.is_none();
    if c.paused() && may_keep_candidate {
        c.info("Updating failover key after acquiring leader lock...");
        let remaining = FailoverRequest { leader: None, ..request.clone() };
        c.try_write(Ask::WriteFailover(remaining, Some(key.revision.clone())))?;
    } else if !request.is_empty() {
        c.info("Cleaning up failover key after acquiring leader lock...");
        c.clean_failover(false)?;
    }
    Ok(())
}

/// Whether a synchronous mode is on and `/sync` was written after the election.
fn has_sync_key_changed(c: &Cycle<'_>, elected_by: &ElectionInputs) -> bool {
    c.cfg.synchronous_mode != SyncMode::Off && c.view.sync.revision != elected_by.sync_revision
}

/// Whether this node, which a request has named as the candidate, may still override `/sync`.
fn is_appointment_valid(c: &Cycle<'_>, elected_by: &ElectionInputs) -> bool {
    // Another node was promoted in the meantime, and the request predates that node's commits.
    if c.view.sync.record.leader != elected_by.sync_leader || stated_timeline(&c.view) != elected_by.premises.timeline {
        return false;
    }
    // The candidate of a switchover must lose no commit, and a changed `/sync` may not list it any more.
    let must_be_listed = c.state.lock.in_switchover && !c.paused();
    !must_be_listed || !has_sync_key_changed(c, elected_by)
}

/// Gives up the lock if the election result is outdated. It is valid only while `/sync` and the other premises are unchanged. Returns a
/// status line if this node steps down.
fn step_down_if_outdated(c: &mut Cycle<'_>, elected_by: &ElectionInputs) -> Outcome<Option<String>> {
    let sync_changed = has_sync_key_changed(c, elected_by);
    let is_outdated = sync_changed || Premises::of(c) != elected_by.premises;
    if !is_outdated {
        return Ok(None);
    }
    // A standby has accepted no writes, so it only has to release the lock.
    if !c.is_primary() {
        if sync_changed {
            return Ok(Some(leader::restart_election(c)));
        }
        let why = "another leader wrote to the store after the election";
        return Ok(Some(leader::release_before_promotion(c, Rule::PromotePostponed, why)));
    }
    // A primary continues if no other node is known to have led since.
    if incumbent::is_current(c)? {
        return Ok(None);
    }
    // Demote in maintenance mode too. If this primary only released the lock and the release failed, the others would be rewound to it.
    c.demote(DemoteKind::Immediate);
    Ok(Some("demoting self because i am not the healthiest node".to_owned()))
}

/// Promotes this node or continues as the primary, and publishes the new state.
fn lead_as_primary(c: &mut Cycle<'_>, elected_by: &ElectionInputs) -> Outcome {
    if stray::lock_adopts_timeline(c) {
        stray::adopt_timeline(c);
    }
    let line = leader::enforce_primary(c, "acquired session lock as a leader", "promoted self to leader by acquiring session lock")?;
    if c.is_primary() && c.cfg.synchronous_mode != SyncMode::Off {
        // `/sync` may describe another primary until this leader has sampled its standbys.
        c.wake_at(c.now.moment);
    }
    if elected_by.premises.lags {
        replace_position_of_predecessor(c);
    }
    // Publish the new state at once.
    c.push(Command::TouchMember);
    Ok(line)
}

/// Publishes the position of a lagging standby once `/sync` names it as the leader. If this node failed before its next cycle, the position
/// that its predecessor published would make it ineligible.
fn replace_position_of_predecessor(c: &mut Cycle<'_>) {
    if !c.state.sync.confirmed || c.is_primary() {
        return;
    }
    let Some(last_lsn) = c.obs.server.monitor.lsn() else { return };
    c.push(Command::WriteStatus(Status { last_lsn, ..c.view.status.clone() }));
}
