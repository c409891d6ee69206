//! The HA decision rules. They are pure functions with no I/O, clock or randomness.
//!
//! `step` makes one decision. It returns either requests that the driver must serve first or the commands to execute. Between decisions
//! the driver reports `events` and reads the state through `queries`.
//!
//! `docs/development/architecture.md` lists the modules and their layers.
//!
//! # Order of the rules
//!
//! A cycle tries the rules from the top. The first one that returns a status line ends it.
//!
//! ```text
//!   store unreachable               fencing::store_lost (also if it fails during the cycle)
//!   lock holder cannot serve        role::handover
//!   task running                    lifecycle::busy
//!   server starting                 lifecycle::starting
//!   bootstrap in progress           lifecycle::bootstrap
//!   last start failed               lifecycle::recovery
//!   data directory in use           wait for the other process
//!   no data, or unfinished cluster  lifecycle::bootstrap
//!   system identifier is wrong      lifecycle::identity
//!   server stopped                  lifecycle::recovery, divergence
//!   lock free                       role::unlocked, election
//!   this node holds the lock        role::leader, operator::requests, sync, election::history
//!   another node holds the lock     role::replica or role::standby, divergence
//! ```
//!
//! After the last three, the cycle maintains slots and the archive and helps replicas reach consistency, unless it stops the server
//! or starts a task other than a promotion. After the last two, it first checks for a scheduled restart.

mod cycle;
pub(crate) mod divergence;
pub(crate) mod election;
#[doc(hidden)]
pub mod empty_node;
pub(crate) mod events;
pub mod failsafe;
pub(crate) mod fencing;
pub mod forecast;
pub mod journal;
mod lifecycle;
mod limits;
pub(crate) mod operator;
mod peers;
pub(crate) mod publication;
mod queries;
pub(crate) mod role;
pub mod slots;
pub(crate) mod state;
pub mod sync;
#[doc(hidden)]
pub mod takeover;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod upstream;

use dcs_core::model::Role;

pub use self::cycle::Now;
use self::cycle::{Cycle, Interrupt, Outcome, record};
pub(crate) use self::divergence::rewind::{Verdict, discarded_bytes, divergence_point, verdict};
use self::divergence::shared_timeline;
use self::election::{history, report, rollback, stray};
use self::fencing::store_lost;
pub use self::fencing::watchdog;
use self::journal::{Record, Rule};
use self::lifecycle::{bootstrap, busy, identity, recovery, starting};
pub use self::operator::restart;
pub(crate) use self::peers::target;
pub use self::publication::COMPATIBLE_VERSION;
use self::role::{archive, consistency, handover, leader, missing_wal, replay, replica, standby, unlocked};
use self::state::action::{Answers, Ask, Command, Decision, Task};
use self::state::memory::{Critical, Fetch, RewindState, State};
use self::state::sync::SyncMemory;
pub(crate) use self::upstream::{Follower, plan_without_upstream, reinitialize_source};
use crate::settings::{GlobalConfig, SyncMode};
use crate::types::observation::{DataDir, Monitor, Observation, Postmaster, TaskKind};
use crate::types::server::CallbackEvent;
pub use crate::types::{observation, sync_names};

/// Makes one HA decision, or returns the requests whose responses it needs first. It is deterministic.
pub(crate) fn step(obs: &Observation, cfg: &GlobalConfig, state: &State, now: Now, answers: &Answers) -> Result<Decision, Vec<Ask>> {
    if let Ok(view) = &obs.view {
        let mut c = Cycle::new(obs, cfg, state, now, answers, view.clone());
        match run(&mut c) {
            Ok(message) => return Ok(conclude(c, message)),
            Err(Interrupt::Ask(asks)) => return Err(asks),
            Err(Interrupt::StoreFailed) => {}
        }
    }
    // Without the store, the rules use the last known view.
    let mut c = Cycle::new(obs, cfg, state, now, answers, state.cluster.last_locked_view.clone().unwrap_or_default());
    c.state.cluster.store_reached_at = None;
    history::note_pause(&mut c);
    stray::note_manual_promotion(&mut c);
    stray::note_unconfirmed_lock_request(&mut c);
    sync::copies::check_listing_without_store(&mut c);
    missing_wal::observe(&mut c);
    let message = store_lost::decide(&mut c)?;
    replay::for_promotion(&mut c);
    Ok(c.finish(message))
}

/// Runs the final steps of every cycle that has reached the store.
fn conclude(mut c: Cycle<'_>, message: String) -> Decision {
    if c.state.lock.lease.is_some_and(|lease| lease.is_valid(c.now.moment)) {
        c.state.failsafe.extension = None;
    }
    // This step writes configuration files, so it comes after the urgent commands.
    slots::enforce_feedback(&mut c);
    watchdog::disarm_unless_leading(&mut c);
    replay::for_promotion(&mut c);
    if !c.commands.iter().any(|command| matches!(command, Command::Exit(_))) {
        c.push(Command::TouchMember);
    }
    c.state.timelines.highest_seen = history::highest_seen(&c);
    c.state.timelines.cluster = history::of_cluster(&c).filter(|_| !rollback::is_suspected(&c));
    record::complete(&mut c, &message);
    c.finish(message)
}

/// Tries the rules in order.
fn run(c: &mut Cycle<'_>) -> Outcome {
    remember_view(c);
    if c.paused() {
        watchdog::disarm(c);
        c.state.cluster.was_paused = true;
    } else if c.state.cluster.was_paused {
        c.state.cluster.was_paused = false;
        // No automatic election was possible in maintenance mode, so the election deadlines start at its end.
        c.state.lock.free_since = c.view.is_unlocked().then_some(c.now.moment);
        // Keep a pending divergence check.
        if c.state.repair.rewind != RewindState::Check {
            c.state.repair.rewind = RewindState::Initial;
        }
        c.state.slots.reevaluate();
        c.state.slot_inventory.invalidate();
    }
    if c.view.member(c.me()).is_none() {
        c.push(Command::TouchMember);
    }
    if c.lock_is_mine() {
        bootstrap::repair_store(c);
    }
    if !c.lock_is_mine() {
        rollback::update_witness_as_follower(c)?;
    }
    if let Some(line) = handover::decide(c)? {
        return Ok(line);
    }
    if let Some(task) = c.obs.task.clone() {
        if c.state.server.bootstrapping && c.state.server.critical != Critical::Pending {
            return bootstrap::in_progress(c);
        }
        let line = busy::decide(c, &task)?;
        if matches!(task.kind, TaskKind::Promote { .. }) && allows_housekeeping(c) {
            // Create the slots before replicas connect to the new primary.
            slots::maintain(c);
        }
        return Ok(line);
    }
    if let Some(line) = starting::decide(c)? {
        return Ok(line);
    }
    if c.state.server.bootstrapping {
        return bootstrap::in_progress(c);
    }
    if c.state.server.recovering
        && let Some(line) = recovery::check_last_start(c)?
    {
        return Ok(line);
    }
    // Wait for another process that uses the data directory.
    if let Postmaster::SingleUser { pid } = c.obs.server.postmaster
        && !c.paused()
    {
        if c.lock_is_mine() {
            // A lost lock needs no action, because no primary is running here.
            c.renew()?;
        }
        return Ok(format!("waiting for process {pid}, which works on the data directory"));
    }
    if !matches!(c.obs.server.data_dir, DataDir::Present { .. }) {
        return bootstrap::without_data(c);
    }
    if let Some(line) = bootstrap::undo_unfinished(c) {
        return Ok(line);
    }
    if let Some(line) = identity::check(c)? {
        return Ok(line);
    }
    if !c.obs.server.postmaster.is_running() {
        let line = recovery::decide(c)?;
        c.state.server.managed = true;
        return Ok(line);
    }
    // The server has run since the last rewind attempt, so its results are stale.
    c.state.repair.refused_rewind = None;
    c.state.repair.wal_accounted_for = None;
    c.state.repair.started_for_rewind &= c.obs.server.state.is_starting();
    sync::copies::check_listing(c)?;
    let line = if c.view.is_unlocked() {
        unlocked::decide(c)?
    } else {
        let line = if c.lock_is_mine() {
            leader::hold_lock(c)?
        } else if c.cfg.standby_cluster.is_some() {
            standby::follow_leader(c)?
        } else {
            replica::follow_leader(c)?
        };
        restart::scheduled(c)?.unwrap_or(line)
    };
    Ok(run_housekeeping(c)?.unwrap_or(line))
}

/// Updates the state from a freshly loaded view.
fn remember_view(c: &mut Cycle<'_>) {
    note_change_of_leader(c);
    history::note_pending_promotion(c);
    replica::note_promoting_postmaster(c);
    peers::remember_departures(c);
    if !c.view.is_unlocked() || c.state.cluster.last_locked_view.is_none() {
        c.state.cluster.last_locked_view = Some(c.view.clone());
        c.state.cluster.last_locked_at = Some(c.now.moment);
    }
    let led_as = c.view.sync.record.leader.clone().filter(|leader| leader == c.me()).or(c.state.cluster.led_as.take());
    c.state.cluster.led_as = led_as.filter(|_| c.role() != Role::Replica);
    peers::remember_addresses(c);
    if c.cfg.synchronous_mode != SyncMode::Off {
        c.state.replication.last_synchronous_at = Some(c.now.moment);
    }
    failsafe::note_mode(c);
    failsafe::note_stops(c);
    history::note_pause(c);
    stray::check_follower_record(c);
    stray::note_own_timeline(c);
    c.state.sites.observe(&c.view);
    election::backoff::note_advance(c);
    c.apply_promise();
    c.state.lock.free_since = c.view.is_unlocked().then(|| c.state.lock.free_since.unwrap_or(c.now.moment));
    if !c.view.is_unlocked() {
        c.state.lock.released_late_at = None;
        c.state.timelines.misleads_by_position = false;
        c.state.replication.fetch = Fetch::NotBegun;
    }
    if !c.lock_is_mine() {
        c.state.lock.lease = None;
        // A `pre_promote` failure under an earlier lock does not apply to the next one.
        if c.state.server.critical == Critical::Done(false) && !c.state.server.bootstrapping {
            c.state.server.critical = Critical::Idle;
        }
    }
    stray::note_manual_promotion(c);
    if !c.obs.server.is_primary() {
        (c.state.replication.pending_names, c.state.stalls) = Default::default();
        c.state.replication.checkpoint_delay = None;
        c.state.replication.has_released_commits = false;
        (c.state.replication.extra_standby, c.state.replication.protection) = Default::default();
        // The proofs of synchronous standbys are valid only while this server is the primary.
        let SyncMemory { decides_names, appointed, .. } = c.state.sync;
        c.state.sync = SyncMemory { decides_names, appointed: appointed && c.lock_is_mine(), ..SyncMemory::default() };
    }
    c.state.timelines.leader = c.view.leader_member().and_then(|leader| leader.record.timeline);
    if let Some(seen) = c.view.leader_name().cloned().zip(history::published_primary_timeline(&c.view)) {
        c.state.timelines.last_primary = Some(seen);
    }
    shared_timeline::observe(c);
    archive::observe(c);
    missing_wal::observe(c);
    slots::continuity::remember(c);
}

/// Records a change of the lock holder in the journal.
fn note_change_of_leader(c: &mut Cycle<'_>) {
    let former = c.state.cluster.last_locked_view.as_ref().and_then(|view| view.leader_name().cloned());
    match (c.view.leader_name().cloned(), former) {
        (None, Some(former)) => {
            let request = c.failover().map(|key| report::action(&key.request).0);
            let why = match request {
                Some(action) => format!("a {action} was requested"),
                None => "it released the lock or did not renew it in time".to_owned(),
            };
            let known = c.state.cluster.last_locked_view.as_ref().and_then(|view| view.leader_member());
            let published = c.view.member(&former).or(known).map(|member| member.record.clone());
            // A leader publishes its position only with a fresh lease, and once more when it releases the lock.
            let is_recent = c.state.cluster.last_locked_at.is_some_and(|at| c.now.moment + c.cfg.retry_timeout < at + c.cfg.ttl);
            let has_published = c.state.last_locked_view().is_some_and(|view| view.status.last_lsn < c.view.status.last_lsn);
            let record = Record::new(Rule::LockFree, format!("the leader lock is free; {former} held it before: {why}"))
                .fact("former_leader", &former)
                .fact_if("request", request)
                .fact_if("released", (is_recent && has_published).then_some(true))
                .fact_if("its_state", published.as_ref().and_then(|record| record.state.clone()))
                .fact_if("its_role", published.as_ref().and_then(|record| record.role.clone()))
                .fact("last_known_leader_position", c.view.status.last_lsn);
            c.note(record);
        }
        (Some(leader), former) if former.as_ref() != Some(&leader) => {
            // A cascading standby keeps its upstream, so no other rule triggers its divergence check.
            if former.is_some() && leader != *c.me() && c.obs.tags.replicatefrom().is_some() && c.cfg.standby_cluster.is_none() {
                c.arm_rewind_check();
            }
            let what = match &former {
                Some(former) => format!("{leader} holds the leader lock now; {former} held it before"),
                None => format!("{leader} holds the leader lock"),
            };
            c.note(Record::new(Rule::LockHeld, what).fact_if("former_leader", former));
        }
        _ => {}
    }
}

/// Whether the server is running and this cycle plans no stop and no task other than a promotion.
fn allows_housekeeping(c: &Cycle<'_>) -> bool {
    let demoting = c.commands.iter().any(|command| matches!(command, Command::Demote(_) | Command::StopImmediately | Command::CancelTask));
    matches!(c.task, None | Some(Task::Promote { .. })) && !c.obs.server.state.is_starting() && !demoting
}

/// Maintains slots and the archive after the main decision. Returns a status line if it starts a task.
fn run_housekeeping(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    if !allows_housekeeping(c) {
        return Ok(None);
    }
    if !c.state.server.managed {
        // The server was found running, so `on_start` has not been called.
        c.state.server.managed = true;
        c.push(Command::Call(CallbackEvent::Start));
        if matches!(c.obs.server.monitor, Monitor::Standby(_)) && c.task.is_none() {
            c.arm_rewind_check();
        }
    }
    note_own_timeline(c)?;
    c.state.server.last_wal_lsn = c.obs.server.monitor.lsn().or(c.state.server.last_wal_lsn);
    let missing = slots::maintain(c);
    consistency::help_waiting_members(c);
    archive::plan_work(c);
    Ok(slots::copy(c, missing))
}

/// Records a standby's timeline. Without a WAL receiver the timeline is queried in every cycle, because a standby that restores from
/// an archive can switch timelines at any time.
fn note_own_timeline(c: &mut Cycle<'_>) -> Outcome<()> {
    let Monitor::Standby(standby) = &c.obs.server.monitor else {
        return Ok(());
    };
    let promoting = matches!(c.role(), Role::Promoted) || c.task.is_some();
    let Some(timeline) = (if promoting { standby.received_timeline } else { c.timeline_of(standby)? }) else { return Ok(()) };
    (c.state.timelines.own, c.state.timelines.cached_own) = (Some(timeline), Some(timeline));
    stray::classify(c, timeline)
}
