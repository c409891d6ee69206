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

use dcs_core::model::{Member, MemberName, ServerState};

use crate::decide::cycle::Cycle;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::{Rebuild, Task};
use crate::decide::state::wal::{AUTO_REINIT, MissingWal};
use crate::decide::upstream;
use crate::settings::ReplicaMethod;
use crate::types::observation::{Monitor, Upstream};
use crate::types::server::{CloneSource, FollowPlan};
use crate::types::wal::MissingSegment;

/// The time without progress before the first probe, and the time between probes. PostgreSQL retries its sources every 5 s by default.
const PROBE_INTERVAL: Duration = Duration::from_secs(6);
/// How long a standby waits for an archive that delivers no file at all.
const ARCHIVE_OUTAGE_TIMEOUT: Duration = Duration::from_secs(900);
/// The minimum time between two automatic reinitializations.
const MIN_REINIT_INTERVAL: Duration = Duration::from_secs(600);

/// Records the standby's position and the result of the last probe.
pub(crate) fn observe(c: &mut Cycle<'_>) {
    if matches!(c.obs.server.monitor, Monitor::Primary(_)) {
        c.state.missing_wal = MissingWal::default();
        return;
    }
    let position = c.obs.server.monitor.lsn();
    let missing = &mut c.state.missing_wal;
    if position > missing.reached {
        missing.reached = position;
        missing.probe_at = None;
        if missing.segment.take().is_some() {
            c.info("this standby receives WAL again");
        }
    } else if missing.probe_at.is_some() {
        // The result of a probe counts only while the standby still waits for WAL.
        match &c.obs.missing_segment {
            Some(Some(segment)) => note_missing_segment(c, segment),
            Some(None) => missing.segment = None,
            None => {}
        }
    }
    if has_caught_up(c) {
        c.state.missing_wal.cloned_with = None;
    }
    if !may_keep_claim(c) {
        c.state.missing_wal.claims_turn = false;
    }
}

/// Records the segment that a probe did not find, and reports the loss if it is new.
fn note_missing_segment(c: &mut Cycle<'_>, segment: &MissingSegment) {
    // A known loss keeps the time of its detection.
    if let Some((known_name, _)) = &mut c.state.missing_wal.segment {
        known_name.clone_from(&segment.name);
        return;
    }
    c.state.missing_wal.segment = Some((segment.name.clone(), c.now.moment));
    let message = format!("this standby cannot catch up: neither its upstream nor the archive has the WAL file {}", segment.name);
    c.error(format!("{message}; run `quoratectl reinit {} {}`", c.obs.scope, c.me()));
    c.note(Record::new(Rule::Effect, message).fact("code", "missing_wal"));
}

/// Whether this standby has reached the position that the current leader has published.
fn has_caught_up(c: &Cycle<'_>) -> bool {
    if c.obs.task.is_some() || c.view.is_unlocked() {
        return false;
    }
    c.obs.server.monitor.lsn() >= Some(c.view.status.last_lsn)
}

/// Whether this node keeps its claim: from the time that it needs a reinitialization until the new clone has caught up.
fn may_keep_claim(c: &Cycle<'_>) -> bool {
    // The reinitialization may be in progress.
    if c.obs.task.is_some() || c.obs.server.monitor.lsn().is_none() {
        return true;
    }
    // The new clone has not caught up yet.
    if c.state.missing_wal.cloned_with.is_some() {
        return true;
    }
    // A node that has to wait must not keep the others waiting.
    is_reinit_due(c) && !c.paused() && c.state.missing_wal.segment.is_some()
}

/// Whether automatic reinitialization is enabled, and no earlier attempt delays it.
fn is_reinit_due(c: &Cycle<'_>) -> bool {
    let now = c.now.moment;
    let is_too_soon = c.state.missing_wal.reinitialized_at.is_some_and(|at| now < at + MIN_REINIT_INTERVAL);
    // Another standby needs a probe and up to two cycles to claim the turn.
    let yields_turn = c.state.missing_wal.refused_at.is_some_and(|at| now < at + PROBE_INTERVAL + c.cfg.ttl * 2);
    c.cfg.wal().reinit_on_missing_wal && !is_too_soon && !yields_turn
}

/// Probes for missing WAL, and reinitializes the standby if that is due. Runs while the standby follows `plan`. Returns a status line if it
/// starts a task.
pub(super) fn decide(c: &mut Cycle<'_>, plan: &FollowPlan) -> Option<String> {
    let upstream = plan.upstream.as_ref()?;
    if !waits_for_wal(c) || !may_be_running(c, upstream) {
        c.state.missing_wal.probe_at = None;
        return None;
    }
    probe_if_due(c, upstream);
    if !is_loss_permanent(c) {
        return None;
    }
    // Missing WAL causes no reinitialization in maintenance mode, or without a running leader to clone.
    if c.paused() || !has_running_leader(c) {
        return None;
    }
    // Without a position, the probe cannot rule out WAL that only this node has. A fresh clone and rewound data have none.
    if c.obs.server.monitor.lsn().is_none() && c.state.missing_wal.cloned_with.is_none() {
        return None;
    }
    let next = next_clone(c)?;
    let source = CloneSource { methods: next.methods, ..upstream::clone_source(c) };
    let line = c.start(Task::Reinitialize { reason: next.reason, source, follow: plan.clone() });
    Some(c.note_status(Rule::Rebuild, line))
}

/// Whether the server needs WAL from elsewhere and does not stream it.
fn waits_for_wal(c: &Cycle<'_>) -> bool {
    match &c.obs.server.monitor {
        Monitor::Standby(standby) => !standby.is_streaming() && !standby.replays_own_log,
        // A standby that is not consistent yet needs WAL before it accepts connections.
        _ => c.obs.server.state.is_starting(),
    }
}

/// Whether `upstream` is a running member, or a remote server whose state the store does not show.
fn may_be_running(c: &Cycle<'_>, upstream: &Upstream) -> bool {
    if upstream.remote {
        return true;
    }
    let name = MemberName::from(upstream.name.as_str());
    c.view.member(&name).is_some_and(|member| member.record.is_running())
}

/// Requests a probe if one is due, and schedules the next one.
fn probe_if_due(c: &mut Cycle<'_>, upstream: &Upstream) {
    let now = c.now.moment;
    let missing = &mut c.state.missing_wal;
    let due_at = *missing.probe_at.get_or_insert(now + PROBE_INTERVAL);
    if now < due_at {
        return;
    }
    // A probe may download a segment, so a known loss that causes no action is checked less often.
    let may_clone = missing.cloned_with.is_some() || c.cfg.wal().reinit_on_missing_wal;
    let only_reports = missing.segment.is_some() && !may_clone;
    let interval = if only_reports { PROBE_INTERVAL.max(c.cfg.ttl) } else { PROBE_INTERVAL };
    missing.probe_at = Some(now + interval);
    c.chores.wal_probe = Some((upstream.clone(), c.obs.server.monitor.lsn()));
}

/// Whether the WAL has been missing for long enough to replace the data.
fn is_loss_permanent(c: &Cycle<'_>) -> bool {
    // Act only on a probe that has just confirmed the loss.
    let Some(Some(probed)) = &c.obs.missing_segment else { return false };
    let Some((_, missing_since)) = &c.state.missing_wal.segment else { return false };
    // An archive that delivers no file at all may merely be unavailable.
    let timeout = if probed.archive_is_silent { ARCHIVE_OUTAGE_TIMEOUT } else { c.cfg.ttl };
    c.now.moment >= *missing_since + timeout
}

fn has_running_leader(c: &Cycle<'_>) -> bool {
    let Some(leader) = c.view.leader_member() else { return false };
    leader.name != *c.me() && leader.record.is_running()
}

/// The clone that replaces this standby's data.
struct NextClone {
    reason: Rebuild,
    /// The methods to try. An empty list selects the configured methods.
    methods: Vec<ReplicaMethod>,
}

/// Returns the next clone, if the data may be replaced now.
fn next_clone(c: &mut Cycle<'_>) -> Option<NextClone> {
    // The data is a fresh clone that has never caught up, so the remaining methods are tried regardless of `reinit_on_missing_wal`.
    if let Some([_, later @ ..]) = c.state.missing_wal.cloned_with.as_deref()
        && !later.is_empty()
    {
        return Some(NextClone { reason: Rebuild::NextMethod, methods: later.to_vec() });
    }
    if !is_reinit_due(c) || !try_claim(c) {
        return None;
    }
    Some(NextClone { reason: Rebuild::MissingWal, methods: Vec::new() })
}

/// Claims the right to reinitialize, unless another member has claimed it or is cloning. Returns whether the store shows this node's claim
/// and no rival.
fn try_claim(c: &mut Cycle<'_>) -> bool {
    let me = c.me();
    let had_claimed = c.state.missing_wal.claims_turn;
    let rivals: Vec<&Member> = c.view.members.iter().filter(|member| is_rival(member, me)).collect();
    if !rivals.is_empty() {
        // This node makes no new claim, and keeps an existing one only if every rival withdraws.
        c.state.missing_wal.claims_turn = had_claimed && rivals.iter().all(|rival| will_withdraw(rival, me));
        return false;
    }
    c.state.missing_wal.claims_turn = true;
    // A view that shows this node's claim also shows every earlier claim.
    had_claimed && c.view.member(me).is_some_and(has_claim)
}

/// Whether `member` is another node that is cloning, or that has claimed the right to.
fn is_rival(member: &Member, me: &MemberName) -> bool {
    if member.name == *me {
        return false;
    }
    has_claim(member) || is_cloning(member)
}

/// Whether `rival` will withdraw its claim. Of two simultaneous claims, the one with the greater member name is withdrawn, but a clone in
/// progress continues.
fn will_withdraw(rival: &Member, me: &MemberName) -> bool {
    rival.name > *me && !is_cloning(rival)
}

fn has_claim(member: &Member) -> bool {
    member.record.other.contains_key(AUTO_REINIT)
}

fn is_cloning(member: &Member) -> bool {
    member.record.state.as_deref() == Some(ServerState::CreatingReplica.as_str())
}

#[cfg(test)]
mod tests;
