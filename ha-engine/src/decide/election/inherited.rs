//! Checks a lock that names this node but that this process did not acquire: a previous agent left it, or a store rollback restored it.

use std::sync::Arc;

use super::{history, incumbent, race, rollback};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::Rule;
use crate::decide::limits::PREPARE_RETRY_INTERVAL;
use crate::decide::peers::{self, target};
use crate::decide::state::action::DemoteKind;
use crate::decide::state::reason::Reason;
use crate::decide::state::standing::PeerReport;
use crate::settings::SyncMode;
use crate::types::observation::Monitor;

/// Returns a status line if the lock is released or the check has to wait.
pub(crate) fn check(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    let was_revived = c.state.lock.revived_at.is_some();
    // The cycle that revived the lock may have read the store before the lease expired, so the next cycle checks again.
    let has_later_view = c.state.lock.revived_at.is_some_and(|at| at < c.obs.cycle_started);
    if has_later_view {
        c.state.lock.revived_at = None;
    }
    // A primary whose lease expires in maintenance mode is not fenced, and that mode may have ended since. Another node may have led.
    if was_revived && c.is_primary() && !incumbent::is_current(c)? {
        c.demote(DemoteKind::Immediate);
        return Ok(Some(c.note_status(Rule::DemoteNoLock, "demoting self because i am not the healthiest node")));
    }
    if c.state.lock.is_verified || c.paused() {
        return Ok(None);
    }
    let refusal = match &c.obs.server.monitor {
        Monitor::Primary(_) => {
            if let Some(newer) = successor_before_rollback(c)? {
                c.demote(DemoteKind::Immediate);
                let line = format!("demoting self: the store was rolled back, and {} is on a newer timeline", newer.name);
                return Ok(Some(c.note_status(Rule::DemoteNoLock, line)));
            }
            None
        }
        _ if c.obs.server.is_or_becomes_primary() => return Ok(None),
        _ if rollback::former_lease_may_be_valid(c) => Some(Reason::FormerLease.text(None)),
        Monitor::Standby(standby) if !standby.replays_own_log => objection(c)?,
        _ => {
            c.wake_at(c.now.moment + PREPARE_RETRY_INTERVAL);
            return Ok(Some(c.note_status(Rule::PromotePostponed, "postponing the promotion until this node knows its WAL position")));
        }
    };
    c.state.lock.is_verified = refusal.is_none();
    let Some(why) = refusal else { return Ok(None) };
    let line = c.warn_status(Rule::PromotePostponed, format!("releasing a leader lock that this agent did not win: {why}"));
    c.release_lock();
    c.wake_at(c.now.moment);
    Ok(Some(line))
}

/// Returns the reason why this standby must release the lock and take part in a new election, if any.
fn objection(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    let view = Arc::clone(&c.view);
    let mut election = race::build_election(c, &view);
    if election.after_rollback {
        return Ok(Some("the store was rolled back".to_owned()));
    }
    let me = race::classified_own_node(c, &election)?;
    if may_have_missed_a_leader(c) && election.staleness(&me) == Some(Reason::Lag) {
        return Ok(Some("it lags the last leader by more than maximum_lag_on_failover".to_owned()));
    }
    election.add(poll_members(c)?);
    Ok(election.ahead_of(&me).map(|(why, other)| why.text(Some(&other.name))))
}

/// Another node may have led between the election and a delayed lock request. In the synchronous modes `/sync` shows that.
fn may_have_missed_a_leader(c: &Cycle<'_>) -> bool {
    if c.cfg.synchronous_mode != SyncMode::Off || c.state.sync.appointed {
        return false;
    }
    history::published_by(c, c.me()).is_none()
}

/// Returns a member that is on a later timeline than this primary, if a store rollback is suspected.
pub(crate) fn successor_before_rollback<'a>(c: &Cycle<'a>) -> Outcome<Option<&'a PeerReport>> {
    let Some(own) = rollback::primary_timeline(&c.obs.server.monitor).filter(|_| rollback::is_suspected(c)) else {
        return Ok(None);
    };
    for report in poll_members(c)? {
        if let Some(status) = peers::status(c, report)
            && status.timeline > Some(own)
        {
            return Ok(Some(report));
        }
    }
    Ok(None)
}

pub(crate) fn poll_members<'a>(c: &Cycle<'a>) -> Outcome<&'a [PeerReport]> {
    let mut members = peers::known_members(c);
    peers::add_remembered(c, &mut members);
    c.poll(&members.iter().filter_map(target).collect::<Vec<_>>())
}
