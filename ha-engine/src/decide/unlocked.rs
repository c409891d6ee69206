//! Nobody holds the lock (rows U of section 1.11).

use std::time::Duration;

use dcs_core::model::FailoverRequest;

use super::action::{Ask, DemoteKind, Effect, Reload};
use super::cycle::{Cycle, Outcome};
use super::journal::{Record, Rule};
use super::observation::Monitor;
use super::{leader, race, replica, standby};
use crate::settings::SyncMode;

/// How long a node that is not electable waits for somebody else to take the lock.
const WAIT_FOR_LOCK: Duration = Duration::from_secs(2);
/// How soon a node that was not the one looks again: what kept it out (a primary that was just stopping, a candidate that
/// just died) may be over, and nothing in the store would tell.
pub(super) const RACE_AGAIN: Duration = Duration::from_secs(1);
/// How soon a node looks again whether everything that it has received is on disk.
const FLUSH: Duration = Duration::from_millis(200);

pub(super) fn decide(c: &mut Cycle<'_>) -> Outcome {
    // Hardening rule X24: who takes the lock writes itself into /sync, and may win alone from then on. What it has received and
    // others have acknowledged must not be lost with its power.
    let appointed = c.failover().is_some_and(|key| key.request.candidate.as_ref() == Some(c.me()));
    let in_memory = matches!(&c.obs.server.monitor, Monitor::Standby(standby) if !standby.is_on_disk());
    // In maintenance mode no other standby takes the lock, which may be free for hours while a primary goes on writing.
    let may_take_it = appointed || !c.paused();
    if c.cfg.synchronous_mode != SyncMode::Off && in_memory && may_take_it {
        c.wake_at(c.now.moment + FLUSH);
        let line = "not taking part in the leader race yet: not everything that was received is on disk";
        return Ok(c.noted(Rule::RaceNotOnDisk, line));
    }
    if race::should_i_lead(c)? {
        if !c.acquire(race::ACQUIRE)? {
            c.info("Could not take out TTL lock");
            let promised = c.journal.iter().any(|record| record.rule == Rule::RacePromised);
            if !promised {
                c.note(Record::new(Rule::RaceLost, "somebody else was faster to take the free leader lock"));
            }
            // U4
            return replica::follow(
                c,
                "demoted self after trying and failing to obtain lock",
                "following new leader after trying and failing to obtain lock",
                true,
            );
        }
        return acquired(c, appointed);
    }
    if !c.paused() {
        c.wake_at(c.now.moment + RACE_AGAIN);
    }
    let nofailover = c.obs.tags.nofailover();
    let names_a_candidate = c.failover().is_some_and(|key| key.request.candidate.is_some());
    if names_a_candidate || (nofailover && !c.paused()) {
        // U1
        c.arm_rewind_check();
        c.need(Ask::WaitForLock(WAIT_FOR_LOCK))?;
    }
    if nofailover {
        // U2
        replica::follow(
            c,
            "demoting self because I am not allowed to become primary",
            "following a different leader because I am not allowed to promote",
            true,
        )
    } else {
        // U3
        replica::follow(
            c,
            "demoting self because i am not the healthiest node",
            "following a different leader because i am not the healthiest node",
            true,
        )
    }
}

/// U5 to U7: the lock is mine now.
fn acquired(c: &mut Cycle<'_>, appointed: bool) -> Outcome {
    if let Some(key) = c.view.failover.clone() {
        let request = &key.request;
        if c.paused() && request.leader.is_some() && request.candidate.is_some() {
            c.info("Updating failover key after acquiring leader lock...");
            let remaining = FailoverRequest { leader: None, ..request.clone() };
            c.written(Ask::WriteFailover(remaining, Some(key.revision.clone())))?;
        } else if !request.is_empty() {
            c.info("Cleaning up failover key after acquiring leader lock...");
            c.clean_failover(false)?;
        }
    }
    let what = if c.is_primary() { "this primary took the free leader lock" } else { "this node took the free leader lock to be promoted" };
    c.note(Record::new(Rule::RaceWon, what));
    let (elected_by, led_by) = (c.view.sync.revision.clone(), c.view.sync.record.leader.clone());
    c.reload(Reload::AfterAcquisition)?;
    let has_lease = c.memory.lease.is_some_and(|lease| lease.is_valid(c.now.moment));
    if !(c.lock_is_mine() || c.view.is_unlocked() && has_lease) {
        c.warn("the leader lock expired or was deleted right after this node took it");
        c.memory.lease = None;
        let (demoted, following) = ("demoted self because the leader lock is lost", "not promoting because the leader lock is lost");
        return replica::follow(c, demoted, following, false);
    }
    // An operator who names somebody does so whatever the key says; but not for the time after somebody else was promoted.
    let appointed = appointed && c.view.sync.record.leader == led_by;
    c.memory.sync.appointed = appointed;
    if c.cfg.standby_cluster.is_some() {
        return standby::begin_to_lead(c);
    }
    // Hardening rule X21: who may win is a question of the /sync key, so the verdict is worth what the key was.
    if c.cfg.synchronous_mode != SyncMode::Off && !appointed && c.view.sync.revision != elected_by {
        if !c.is_primary() {
            return Ok(leader::race_again(c));
        }
        if !race::may_primary_lead(c)? {
            c.arm_rewind_check();
            c.push(Effect::Demote(DemoteKind::Immediate));
            return Ok("demoting self because i am not the healthiest node".to_owned());
        }
    }
    let line = leader::enforce_primary(c, "acquired session lock as a leader", "promoted self to leader by acquiring session lock")?;
    if c.is_primary() && c.cfg.synchronous_mode != SyncMode::Off {
        // Only a leader looks at its standbys, and until it has, /sync may say what was true of another primary.
        c.wake_at(c.now.moment);
    }
    // Everybody should see the new state at once.
    c.push(Effect::TouchMember);
    Ok(line)
}
