//! `primary_race_backoff`: a standby delays the election while a primary that has lost only the store still sends WAL.

use crate::decide::cycle::Cycle;
use crate::types::observation::Monitor;

/// Records when this standby's position last changed.
pub(crate) fn note_advance(c: &mut Cycle<'_>) {
    c.state.replication.last_advance = match (&c.obs.server.monitor, c.obs.server.monitor.lsn(), c.state.replication.last_advance) {
        (Monitor::Standby(_), Some(lsn), Some((last, at))) if lsn == last => Some((last, at)),
        (Monitor::Standby(_), Some(lsn), last) if last.is_some() || !c.view.is_unlocked() => Some((lsn, c.now.moment)),
        _ => None,
    };
}

/// Why this standby stays out of the election for now.
pub(super) fn reason(c: &Cycle<'_>) -> Option<&'static str> {
    let (backoff, (_, advanced_at)) = (c.cfg.primary_race_backoff(), c.state.replication.last_advance?);
    let free_for = c.now.moment.saturating_since(c.state.lock.free_since?);
    if free_for >= backoff || c.cfg.standby_cluster.is_some() {
        return None;
    }
    if free_for < c.cfg.loop_wait {
        return Some("primary_race_backoff gives the former leader one loop_wait to take the lock back");
    }
    let streams = matches!(&c.obs.server.monitor, Monitor::Standby(standby) if standby.is_streaming());
    let advances = c.now.moment < advanced_at + c.cfg.loop_wait;
    (streams && advances).then_some("it still receives WAL from the former leader, and primary_race_backoff has not passed")
}
