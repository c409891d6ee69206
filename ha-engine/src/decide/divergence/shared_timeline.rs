//! Tracks which members are known to be on this standby's timeline.
//!
//! Two nodes that are promoted independently choose the same timeline ID. PostgreSQL then streams one timeline into the other and
//! corrupts the standby. A standby therefore follows a new leader at once only if both have streamed the same timeline. Otherwise
//! it compares the histories first, and waits while the leader is not a reachable primary.

use dcs_core::model::{Member, MemberName, Role, Timeline};

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::peers::target;
use crate::decide::state::action::{Answer, Ask};
use crate::decide::state::shared_timeline::ComparisonOutcome;
use crate::types::observation::Monitor;
use crate::types::server::FollowPlan;

/// Records the members that stream the same timeline as this node.
pub(crate) fn observe(c: &mut Cycle<'_>) {
    let Monitor::Standby(standby) = &c.obs.server.monitor else { return };
    let Some(leader) = c.view.leader_member().filter(|leader| leader.record.role() == Some(Role::Primary)) else { return };
    let timeline = standby.received_timeline;
    if !standby.is_streaming() || timeline.is_none() || leader.record.timeline != timeline {
        return;
    }
    // The WAL may come from another primary whose timeline has the same ID.
    let primaries = c.view.members.iter().filter(|member| member.record.role() == Some(Role::Primary)).count();
    if c.state.repair.rewind.is_open() || primaries > 1 {
        return;
    }
    let shared = &mut c.state.timelines.shared;
    if std::mem::replace(&mut shared.timeline, timeline) != timeline {
        shared.primary = Some(leader.name.clone());
        shared.members.clear();
    }
    // Two primaries have used this ID, and the WAL receiver may still be connected to the first.
    if shared.primary.as_ref() != Some(&leader.name) {
        shared.members.clear();
        return;
    }
    shared.diverged_from = None;
    let streams = |member: &&Member| member.record.timeline == timeline && member.record.replication_state.as_deref() == Some("streaming");
    shared.members.extend(c.view.members.iter().filter(streams).chain([leader]).map(|member| member.name.clone()));
}

/// Whether the history of `leader` may contain a different timeline with the ID `own`.
pub(crate) fn may_have_id_collision(c: &Cycle<'_>, leader: &MemberName, own: Option<Timeline>) -> bool {
    let shared = &c.state.timelines.shared;
    let streamed_together = own.is_some() && own == shared.timeline && shared.members.contains(leader);
    !shared.assumed && own != Some(Timeline(1)) && !streamed_together
}

/// Whether the standby waits after an inconclusive comparison instead of following `plan`. It does not wait if a result may never
/// come: the leader is a running primary that refuses the comparison, or this node streams from another standby. In both cases it
/// still waits if an earlier comparison found a divergence.
pub(crate) fn awaits_comparison(c: &Cycle<'_>, leader: &Member, plan: &FollowPlan) -> Outcome<bool> {
    if leader.record.role() != Some(Role::Primary) || lacks_own_position(c)? {
        return Ok(true);
    }
    let shared = &c.state.timelines.shared;
    if !streams_from(plan, &leader.name) {
        return Ok(shared.diverged_from.is_some());
    }
    if shared.last_comparison == ComparisonOutcome::Unreachable || shared.diverged_from.as_deref() == Some(leader.name.as_str()) {
        return Ok(true);
    }
    // The leader's member key may be out of date.
    Ok(c.poll(target(leader).as_slice())?.iter().flat_map(|report| &report.status).any(|status| status.in_recovery))
}

/// Whether the comparison must wait because this server's own position is unknown. The control file has the position of a starting
/// server, except in crash recovery, which needs no upstream.
fn lacks_own_position(c: &Cycle<'_>) -> Outcome<bool> {
    if matches!(c.obs.server.monitor, Monitor::Standby(_)) {
        return Ok(false);
    }
    if !c.obs.server.state.is_starting() {
        return Ok(true);
    }
    let Answer::ControlData(Some(control)) = c.need(Ask::ControlData)? else { return Ok(false) };
    Ok(matches!(control.cluster_state.as_str(), "in production" | "in crash recovery"))
}

/// Whether a stopped server whose data could not be compared must start without the upstream of `plan`.
pub(crate) fn starts_without_upstream(c: &Cycle<'_>, plan: &FollowPlan) -> bool {
    let needs_comparison = match c.view.leader_member() {
        // A cascading standby may never reach the leader.
        Some(leader) => streams_from(plan, &leader.name) || c.state.timelines.shared.diverged_from.is_some(),
        None => c.obs.rewind_policy.can_act(),
    };
    c.state.repair.uncompared && needs_comparison && c.cfg.standby_cluster.is_none() && !c.state.timelines.shared.assumed
}

fn streams_from(plan: &FollowPlan, member: &MemberName) -> bool {
    plan.upstream.as_ref().is_some_and(|upstream| upstream.name == member.as_str())
}
