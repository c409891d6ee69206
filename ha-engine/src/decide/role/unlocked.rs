//! Rules for a cycle in which the leader lock is free.

use std::time::Duration;

use dcs_core::model::{FailoverRequest, Status, Timeline};

use super::{leader, replay, replica, standby};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::facts::exceeds_lag;
use crate::decide::election::{fetch, incumbent, race, rollback, stray};
use crate::decide::failsafe;
use crate::decide::journal::{Record, Rule};
use crate::decide::limits::RACE_AGAIN;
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

pub(crate) fn decide(c: &mut Cycle<'_>) -> Outcome {
    if fetch::continues(c) {
        return replica::follow(c, FETCHING, FETCHING, false);
    }
    // The winner writes itself into `/sync` and may then win alone, so its received WAL must survive a power loss.
    let appointed = c.failover().is_some_and(|key| key.request.candidate.as_ref() == Some(c.me()));
    let in_memory = matches!(&c.obs.server.monitor, Monitor::Standby(standby) if !standby.is_on_disk());
    // In maintenance mode only a named candidate takes the lock, which may be free for hours while a primary continues to write.
    let may_take_lock = appointed || !c.paused();
    if c.cfg.synchronous_mode != SyncMode::Off && in_memory && may_take_lock {
        c.wake_at(c.now.moment + FLUSH_POLL_INTERVAL);
        c.note(Reason::NotFlushed.record(None));
        return Ok(format!("not taking part in the leader race yet: {}", Reason::NotFlushed.text(None)));
    }
    if c.state.lock.released_at.take_if(|at| c.now.moment >= *at + c.cfg.ttl).is_some() {
        c.state.fitness.crashed_promotions = 0;
    }
    rollback::withdraw_restored_failover(c)?;
    let wins = if incumbent::is_incumbent(c)? { incumbent::wins(c)? } else { race::wins(c)? };
    if wins {
        if !c.acquire(Ask::AcquireLock)? {
            c.info("Could not take out TTL lock");
            let promised = c.journal.iter().any(|record| record.rule == Rule::RacePromised);
            if !promised {
                c.note(Record::new(Rule::RaceLost, "another node took the free leader lock first"));
            }
            let why = "after trying and failing to obtain lock";
            return replica::follow(c, &format!("demoted self {why}"), &format!("following new leader {why}"), true);
        }
        return after_acquisition(c, appointed);
    }
    if matches!(c.state.replication.fetch, Fetch::Running(_)) {
        return replica::follow(c, FETCHING, FETCHING, false);
    }
    if !c.paused() {
        c.wake_at(c.now.moment + RACE_AGAIN);
    }
    replay::for_election(c);
    let nofailover = c.obs.tags.nofailover();
    let names_a_candidate = c.failover().is_some_and(|key| key.request.candidate.is_some());
    if names_a_candidate || (nofailover && !c.paused()) {
        c.arm_rewind_check();
        c.need(Ask::WaitForLock(LOCK_WAIT_TIMEOUT))?;
    }
    let (demoted, following) = match nofailover {
        true => ("I am not allowed to become primary", "I am not allowed to promote"),
        false => ("i am not the healthiest node", "i am not the healthiest node"),
    };
    replica::follow(c, &format!("demoting self because {demoted}"), &format!("following a different leader because {following}"), true)
}

/// The inputs that an election read from the store, besides `/sync`. Another node may lead between the election and a delayed lock request.
#[derive(PartialEq)]
struct Premises {
    timeline: Option<Timeline>,
    lags: bool,
    outside_failsafe: bool,
}

impl Premises {
    fn of(c: &Cycle<'_>) -> Self {
        Self {
            timeline: stated_timeline(&c.view),
            lags: c.obs.server.monitor.lsn().is_some_and(|own| exceeds_lag(c.cfg, c.view.status.last_lsn.saturating_sub(own))),
            outside_failsafe: failsafe::is_unasked(c, c.me()),
        }
    }
}

/// Checks that the election result is still valid, and then acts as the leader. Runs after this node has taken the lock.
fn after_acquisition(c: &mut Cycle<'_>, appointed: bool) -> Outcome {
    let has_lease = c.state.lock.lease.is_some_and(|lease| lease.is_valid(c.now.moment));
    let former_leader = c.failover().and_then(|key| key.request.leader.clone());
    c.state.lock.in_switchover = former_leader.is_some();
    c.state.replication.switched_over_from = former_leader;
    if has_lease && let Some(key) = c.view.failover.clone() {
        let request = &key.request;
        // Without its leader, a scheduled switchover would become a failover that may lose commits.
        if c.paused() && request.leader.is_some() && request.candidate.is_some() && request.scheduled_at.is_none() {
            c.info("Updating failover key after acquiring leader lock...");
            let remaining = FailoverRequest { leader: None, ..request.clone() };
            c.written(Ask::WriteFailover(remaining, Some(key.revision.clone())))?;
        } else if !request.is_empty() {
            c.info("Cleaning up failover key after acquiring leader lock...");
            c.clean_failover(false)?;
        }
    }
    let message =
        if c.is_primary() { "this primary took the free leader lock" } else { "this node took the free leader lock to be promoted" };
    c.note(Record::new(Rule::RaceWon, message));
    let (elected_by, led_by) = (c.view.sync.revision.clone(), c.view.sync.record.leader.clone());
    let premises = Premises::of(c);
    c.reload(Reload::AfterAcquisition)?;
    if !(c.lock_is_mine() || c.view.is_unlocked() && has_lease) {
        c.warn("the leader lock expired or was deleted right after this node took it");
        c.state.lock.lease = None;
        let (demoted, following) = ("demoted self because the leader lock is lost", "not promoting because the leader lock is lost");
        return replica::follow(c, demoted, following, false);
    }
    // A named candidate overrides `/sync`, unless another node was promoted in the meantime. A switchover's candidate must lose no commit.
    let sync_changed = c.cfg.synchronous_mode != SyncMode::Off && c.view.sync.revision != elected_by;
    let may_be_unlisted = sync_changed && c.state.lock.in_switchover && !c.paused();
    let is_superseded = c.view.sync.record.leader != led_by || stated_timeline(&c.view) != premises.timeline;
    let appointed = appointed && !is_superseded && !may_be_unlisted;
    c.state.sync.appointed = appointed;
    if c.cfg.standby_cluster.is_some() {
        return standby::begin_to_lead(c);
    }
    // An election result is valid only while `/sync` and its other premises are unchanged.
    if !appointed && (sync_changed || Premises::of(c) != premises) {
        if !c.is_primary() {
            let why = "another leader wrote to the store after the election";
            return Ok(if sync_changed { leader::race_again(c) } else { leader::release_before_promotion(c, Rule::PromotePostponed, why) });
        }
        // Demote in maintenance mode too. If this primary only released the lock and the release failed, the others would be rewound to it.
        if !incumbent::is_current(c)? {
            c.demote(DemoteKind::Immediate);
            return Ok("demoting self because i am not the healthiest node".to_owned());
        }
    }
    if stray::lock_adopts_timeline(c) {
        stray::adopt_timeline(c);
    }
    let line = leader::enforce_primary(c, "acquired session lock as a leader", "promoted self to leader by acquiring session lock")?;
    if c.is_primary() && c.cfg.synchronous_mode != SyncMode::Off {
        // `/sync` may describe another primary until this leader has sampled its standbys.
        c.wake_at(c.now.moment);
    }
    // `/sync` now names this node as the leader. If this node failed before its next cycle, the position that its predecessor published
    // would make it ineligible.
    if premises.lags
        && c.state.sync.confirmed
        && !c.is_primary()
        && let Some(last_lsn) = c.obs.server.monitor.lsn()
    {
        c.push(Command::WriteStatus(Status { last_lsn, ..c.view.status.clone() }));
    }
    // Publish the new state at once.
    c.push(Command::TouchMember);
    Ok(line)
}
