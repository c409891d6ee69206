//! Short delays that give a better candidate time to appear.

use dcs_core::keys::slot_name_from_member;

use super::rollback;
use crate::decide::cycle::Cycle;
use crate::decide::limits::RACE_AGAIN;
use crate::decide::peers::known_members;
use crate::decide::state::reason::Reason;
use crate::decide::sync::electorate::Electorate;
use crate::types::observation::Monitor;

/// Records when this standby's position last changed.
pub(crate) fn note_advance(c: &mut Cycle<'_>) {
    c.state.replication.last_advance = match (&c.obs.server.monitor, c.obs.server.monitor.lsn(), c.state.replication.last_advance) {
        (Monitor::Standby(_), Some(lsn), Some((last, at))) if lsn == last => Some((last, at)),
        (Monitor::Standby(_), Some(lsn), last) if last.is_some() || !c.view.is_unlocked() => Some((lsn, c.now.moment)),
        _ => None,
    };
}

/// Why this standby stays out of the election for now. `is_requested`: an operator wants another leader.
pub(super) fn delays(c: &Cycle<'_>, is_requested: bool) -> Vec<Reason> {
    let delays = [
        // Nodes on shared storage recover together, and one with more WAL may still report its failure.
        c.state.fitness.recovered_at.filter(|at| c.now.moment < *at + RACE_AGAIN * 2).map(|_| Reason::JustRecovered),
        (c.state.fitness.health.replay_stalled && c.free_for() < RACE_AGAIN * 2).then_some(Reason::ReplayStalled),
        (!is_requested && awaits_primary(c)).then_some(Reason::PrimaryBackoff),
        rollback::former_lease_may_run(c).then_some(Reason::FormerLease),
        awaits_members(c).then_some(Reason::MembersPending),
    ];
    delays.into_iter().flatten().collect()
}

/// `primary_race_backoff`: a primary that has lost only the store gets one `loop_wait`, and longer while it still sends WAL.
fn awaits_primary(c: &Cycle<'_>) -> bool {
    let Some((_, advanced_at)) = c.state.replication.last_advance.filter(|_| c.cfg.standby_cluster.is_none()) else { return false };
    let streams = matches!(&c.obs.server.monitor, Monitor::Standby(standby) if standby.is_streaming());
    let advances = streams && c.now.moment < advanced_at + c.cfg.loop_wait;
    c.free_for() < c.cfg.primary_race_backoff() && (c.free_for() < c.cfg.loop_wait || advances)
}

/// Member keys expire in a store outage, and this agent may not remember them all. If `/status` shows unknown members, they get
/// one `loop_wait` to register, because they may have more WAL.
fn awaits_members(c: &Cycle<'_>) -> bool {
    let known = known_members(c);
    let slots: Vec<_> = known.iter().map(|member| &member.name).chain([c.me()]).map(|name| slot_name_from_member(name.as_str())).collect();
    let is_early = c.state.cluster.store_reached_at.is_some_and(|at| c.now.moment < at + c.cfg.loop_wait);
    is_early && Electorate::of(&c.view, c.cfg).is_none() && c.view.status.retain_slots.iter().any(|slot| !slots.contains(slot))
}
