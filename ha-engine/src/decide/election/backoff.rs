//! Short delays that give a better candidate time to appear.

use std::time::Duration;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{Member, Role, ServerState};

use super::{history, rollback};
use crate::decide::cycle::Cycle;
use crate::decide::limits::ELECTION_RETRY_INTERVAL;
use crate::decide::peers::known_members;
use crate::decide::state::member_key::has_stopped;
use crate::decide::state::reason::Reason;
use crate::decide::sync::electorate::Electorate;
use crate::types::observation::Monitor;

/// How long an asynchronous election waits for a last leader that has more WAL.
const LAST_LEADER_WAIT: Duration = Duration::from_secs(10);

/// Records when this standby's position last changed.
pub(crate) fn note_advance(c: &mut Cycle<'_>) {
    c.state.replication.last_advance = match (&c.obs.server.monitor, c.obs.server.monitor.lsn(), c.state.replication.last_advance) {
        (Monitor::Standby(_), Some(lsn), Some((last, at))) if lsn == last => Some((last, at)),
        (Monitor::Standby(_), Some(lsn), last) if last.is_some() || !c.view.is_unlocked() => Some((lsn, c.now.moment)),
        _ => None,
    };
}

/// Returns the reasons why this standby delays its candidacy. `is_requested` is set if an operator has requested another leader.
pub(super) fn delays(c: &Cycle<'_>, is_requested: bool) -> Vec<Reason> {
    let mut delays = Vec::new();
    // Nodes on shared storage recover together, and one with more WAL may still report its failure.
    if let Some(recovered_at) = c.state.fitness.recovered_at
        && c.now.moment < recovered_at + ELECTION_RETRY_INTERVAL * 2
    {
        delays.push(Reason::JustRecovered);
    }
    if c.state.fitness.health.replay_stalled && c.lock_free_for() < ELECTION_RETRY_INTERVAL * 2 {
        delays.push(Reason::ReplayStalled);
    }
    if !is_requested && awaits_primary(c) {
        delays.push(Reason::PrimaryBackoff);
    }
    if rollback::former_lease_may_be_valid(c) {
        delays.push(Reason::FormerLease);
    }
    if awaits_members(c) {
        delays.push(Reason::MembersPending);
    }
    if awaits_last_leader(c) {
        delays.push(Reason::LeaderPending);
    }
    delays
}

/// In asynchronous mode, the last leader may have the only copy of its last commits. If this node provably lacks some, it waits briefly for
/// that leader to start as a standby. It does not wait for a failed host, whose member key is missing or still shows a running server.
fn awaits_last_leader(c: &Cycle<'_>) -> bool {
    if c.lock_free_for() >= LAST_LEADER_WAIT.min(c.cfg.ttl) || Electorate::of(&c.view, c.cfg).is_some() || c.cfg.standby_cluster.is_some() {
        return false;
    }
    if c.obs.server.monitor.lsn().is_none_or(|own| own >= c.view.status.last_lsn) {
        return false;
    }
    c.view.members.iter().any(|member| member.name != *c.me() && was_last_leader(c, member) && may_be_returning(member))
}

fn was_last_leader(c: &Cycle<'_>, member: &Member) -> bool {
    matches!(member.record.role(), Some(Role::Primary | Role::Demoted)) || history::last_timeline_of(c, &member.name).is_some()
}

fn may_be_returning(member: &Member) -> bool {
    let states = [ServerState::Stopping, ServerState::Stopped, ServerState::Starting, ServerState::Restarting];
    !member.record.tags.nofailover() && states.iter().any(|state| member.record.state.as_deref() == Some(state.as_str()))
}

/// Applies `primary_race_backoff`: a primary that has lost only the store gets one `loop_wait`, and longer while it still sends WAL.
fn awaits_primary(c: &Cycle<'_>) -> bool {
    if c.cfg.standby_cluster.is_some() || c.lock_free_for() >= c.cfg.primary_race_backoff() {
        return false;
    }
    // A leader that has stopped and released the lock is not about to take it back.
    if c.state.last_locked_view().and_then(|view| view.leader_name()).is_some_and(|leader| has_stopped(&c.view, leader)) {
        return false;
    }
    let Some((_, advanced_at)) = c.state.replication.last_advance else {
        return false;
    };
    if c.lock_free_for() < c.cfg.loop_wait {
        return true;
    }
    let streams = matches!(&c.obs.server.monitor, Monitor::Standby(standby) if standby.is_streaming());
    streams && c.now.moment < advanced_at + c.cfg.loop_wait
}

/// Member keys expire in a store outage, and this agent may not remember them all. If `/status` shows unknown members, they get
/// one `loop_wait` to register, because they may have more WAL.
fn awaits_members(c: &Cycle<'_>) -> bool {
    let Some(reached_at) = c.state.cluster.store_reached_at else {
        return false;
    };
    if c.now.moment >= reached_at + c.cfg.loop_wait || Electorate::of(&c.view, c.cfg).is_some() {
        return false;
    }
    let mut known_slots = vec![slot_name_from_member(c.me().as_str())];
    for member in known_members(c) {
        known_slots.push(slot_name_from_member(member.name.as_str()));
    }
    c.view.status.retain_slots.iter().any(|slot| !known_slots.contains(slot))
}
