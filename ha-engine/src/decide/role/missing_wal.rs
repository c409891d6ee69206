//! Detects a standby that can never catch up, because the WAL that it needs is gone, and replaces its data if that is allowed.
//!
//! ```text
//!   no stream, no progress ─► probe the upstream and the archive ─► report ─► after `ttl`: ─┬─ fresh clone: use the next method
//!                                                                                           └─ if enabled: claim, then reinitialize
//! ```
//!
//! The claim is a flag in the member key. A standby reinitializes only after it has read back its own flag and no other, so at most one
//! standby does so at a time.

use std::time::Duration;

use dcs_core::model::{Member, ServerState};

use crate::decide::cycle::Cycle;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::{Rebuild, Task};
use crate::decide::state::wal::{AUTO_REINIT, MissingWal};
use crate::decide::upstream;
use crate::settings::ReplicaMethod;
use crate::types::observation::Monitor;
use crate::types::server::{CloneSource, FollowPlan};

/// The time without progress before the first probe, and the time between probes. PostgreSQL retries its sources every 5 s by default.
const PROBE_INTERVAL: Duration = Duration::from_secs(6);
/// How long a standby waits for an archive that delivers no file at all.
const ARCHIVE_OUTAGE_TIMEOUT: Duration = Duration::from_secs(900);
/// The minimum time between two automatic reinitializations.
const MIN_REINIT_INTERVAL: Duration = Duration::from_secs(600);

/// Records the standby's position and the result of the last probe.
pub(crate) fn observe(c: &mut Cycle<'_>) {
    let (missing, now) = (&mut c.state.missing_wal, c.now.moment);
    let position = match &c.obs.server.monitor {
        Monitor::Primary(_) => return *missing = MissingWal::default(),
        monitor => monitor.lsn(),
    };
    if position > missing.reached {
        (missing.reached, missing.probe_at) = (position, None);
        if missing.segment.take().is_some() {
            c.info("this standby receives WAL again");
        }
    } else if let Some(result) = c.input.missing_segment.as_ref().filter(|_| missing.probe_at.is_some()) {
        let (before, result) = (missing.segment.take(), result.as_ref().map(|segment| segment.name.clone()));
        missing.segment = result.clone().map(|segment| (segment, before.as_ref().map_or(now, |(_, since)| *since)));
        if let (None, Some(segment)) = (before, result) {
            let message = format!("this standby cannot catch up: neither its upstream nor the archive has the WAL file {segment}");
            c.error(format!("{message}; run `quoratectl reinit {} {}`", c.obs.scope, c.me()));
            c.note(Record::new(Rule::Effect, message).fact("code", "missing_wal"));
        }
    }
    let missing = &mut c.state.missing_wal;
    if c.obs.task.is_none() && !c.view.is_unlocked() && position >= Some(c.view.status.last_lsn) {
        missing.cloned_with = None;
    }
    let is_wanted = missing.segment.is_some() && c.cfg.wal().reinit_on_missing_wal && !c.cfg.pause;
    missing.claims_turn &= is_wanted || missing.cloned_with.is_some() || c.obs.task.is_some() || position.is_none();
}

/// Probes for missing WAL, and reinitializes the standby if that is due. Runs while the standby follows `plan`. Returns a status line if it
/// starts a task.
pub(super) fn decide(c: &mut Cycle<'_>, plan: &FollowPlan) -> Option<String> {
    let upstream = plan.upstream.as_ref()?;
    let is_up = upstream.remote || c.view.member(&upstream.name.as_str().into()).is_some_and(|member| member.record.is_running());
    let (missing, now) = (&mut c.state.missing_wal, c.now.moment);
    let waits_for_wal = match &c.obs.server.monitor {
        Monitor::Standby(standby) => !standby.is_streaming() && !standby.replays_own_log,
        _ => c.obs.server.state.is_starting() && missing.cloned_with.is_some(),
    };
    if !waits_for_wal || !is_up {
        missing.probe_at = None;
        return None;
    }
    if *missing.probe_at.get_or_insert(now + PROBE_INTERVAL) <= now {
        // A probe may download a segment, so a known loss that causes no action is checked less often.
        let only_reports = missing.segment.is_some() && missing.cloned_with.is_none() && !c.cfg.wal().reinit_on_missing_wal;
        missing.probe_at = Some(now + if only_reports { PROBE_INTERVAL.max(c.cfg.ttl) } else { PROBE_INTERVAL });
        c.chores.wal_probe = Some((upstream.clone(), c.obs.server.monitor.lsn()));
    }
    // Act only on a probe that has just confirmed the loss.
    let timeout = if c.input.missing_segment.as_ref()?.as_ref()?.archive_is_silent { ARCHIVE_OUTAGE_TIMEOUT } else { c.cfg.ttl };
    let has_lasted = missing.segment.as_ref().is_some_and(|(_, since)| now >= *since + timeout);
    let has_leader = c.view.leader_member().is_some_and(|leader| leader.name != *c.me() && leader.record.is_running());
    if !has_lasted || c.paused() || !has_leader {
        return None;
    }
    let (reason, methods) = next_clone(c)?;
    let source = CloneSource { methods, ..upstream::clone_source(c) };
    let line = c.start(Task::Reinitialize { reason, source, follow: plan.clone() });
    Some(c.noted(Rule::Rebuild, line))
}

/// Returns the reason and the methods for a new clone, if the data may be replaced now. An empty list selects the configured methods.
fn next_clone(c: &mut Cycle<'_>) -> Option<(Rebuild, Vec<ReplicaMethod>)> {
    let (missing, now) = (&c.state.missing_wal, c.now.moment);
    if let Some([_, later @ ..]) = missing.cloned_with.as_deref()
        && !later.is_empty()
    {
        return Some((Rebuild::NextMethod, later.to_vec()));
    }
    let is_due = missing.reinitialized_at.is_none_or(|at| now >= at + MIN_REINIT_INTERVAL);
    if !c.cfg.wal().reinit_on_missing_wal || !is_due || !try_claim(c) {
        return None;
    }
    c.state.missing_wal.reinitialized_at = Some(now);
    Some((Rebuild::MissingWal, Vec::new()))
}

/// Claims the right to reinitialize, unless another member has claimed it or is cloning. Of two simultaneous claims, the one with the
/// greater member name is withdrawn. Returns whether the store shows this node's claim and no rival.
fn try_claim(c: &mut Cycle<'_>) -> bool {
    let (me, missing) = (c.me(), &mut c.state.missing_wal);
    let claims = |member: &Member| member.record.other.contains_key(AUTO_REINIT);
    let is_cloning = |member: &Member| member.record.state.as_deref() == Some(ServerState::CreatingReplica.as_str());
    let rivals: Vec<&Member> =
        c.view.members.iter().filter(|member| member.name != *me && (claims(member) || is_cloning(member))).collect();
    let was_read_back = missing.claims_turn && c.view.member(me).is_some_and(claims);
    missing.claims_turn = rivals.iter().all(|rival| missing.claims_turn && rival.name > *me && !is_cloning(rival));
    was_read_back && rivals.is_empty()
}

#[cfg(test)]
mod tests;
