//! Which members are known to be on this standby's timeline (rule X25).
//!
//! Two nodes that are promoted without knowing of each other give their timelines the same number. PostgreSQL then streams one into
//! the other and corrupts the standby. So a standby follows a new leader at once only if both have streamed the same timeline. Otherwise
//! it compares the histories first, and waits while the leader is not a reachable primary.

use std::collections::BTreeSet;

use dcs_core::model::{Member, MemberName, Role, Timeline};

use super::candidates::target;
use super::cycle::{Cycle, Outcome};
use super::observation::{Monitor, PeerAnswer};
use crate::ports::FollowPlan;

/// What a standby has learned while it was streaming, and from its last comparison.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedTimeline {
    /// The timeline that this node last streamed from a primary.
    timeline: Option<Timeline>,
    /// That primary and its other streaming standbys.
    members: BTreeSet<MemberName>,
    /// Every timeline number is taken to be unique.
    assumed: bool,
    pub(crate) last_comparison: Compared,
}

/// How a comparison with the leader ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Compared {
    /// The leader did not accept connections.
    #[default]
    Unreachable,
    /// It failed although the leader accepts connections, for example because of a wrong rewind password.
    Refused,
    Answered,
}

impl SharedTimeline {
    pub(super) fn assumed() -> Self {
        Self { assumed: true, ..Self::default() }
    }
}

/// Records the members that stream the same timeline as this node.
pub(super) fn observe(c: &mut Cycle<'_>) {
    let Monitor::Standby(standby) = &c.obs.server.monitor else { return };
    let Some(leader) = c.view.leader_member().filter(|leader| leader.record.role() == Some(Role::Primary)) else { return };
    let timeline = standby.received_timeline;
    if !standby.is_streaming() || timeline.is_none() || leader.record.timeline != timeline {
        return;
    }
    // The WAL may come from another primary whose timeline has the same number.
    let primaries = c.view.members.iter().filter(|member| member.record.role() == Some(Role::Primary)).count();
    if c.memory.rewind.is_open() || primaries > 1 {
        return;
    }
    let shared = &mut c.context.shared_timeline;
    if std::mem::replace(&mut shared.timeline, timeline) != timeline {
        shared.members.clear();
    }
    let streams = |member: &&Member| member.record.timeline == timeline && member.record.replication_state.as_deref() == Some("streaming");
    shared.members.extend(c.view.members.iter().filter(streams).chain([leader]).map(|member| member.name.clone()));
}

/// Whether the history of `leader` may contain another timeline with the number `own`.
pub(super) fn is_in_doubt(c: &Cycle<'_>, leader: &MemberName, own: Option<Timeline>) -> bool {
    let shared = &c.context.shared_timeline;
    let streamed_together = own.is_some() && own == shared.timeline && shared.members.contains(leader);
    !shared.assumed && own != Some(Timeline(1)) && !streamed_together
}

/// After a comparison without a result: whether the standby waits for a better one instead of following `plan`. It does not wait if
/// that may never come: the leader is a running primary that refuses the comparison, or this node streams from another standby.
pub(super) fn awaits_comparison(c: &Cycle<'_>, leader: &Member, plan: &FollowPlan) -> Outcome<bool> {
    if leader.record.role() != Some(Role::Primary) {
        return Ok(true);
    }
    if !streams_from(plan, &leader.name) {
        return Ok(false);
    }
    if c.context.shared_timeline.last_comparison == Compared::Unreachable {
        return Ok(true);
    }
    // Its member key may be out of date.
    let answers = c.poll(target(leader).as_slice())?;
    Ok(answers.iter().any(|(_, answer)| matches!(answer, PeerAnswer::Status(status) if status.in_recovery)))
}

/// Whether stopped data that could not be compared must start without the upstream of `plan`.
pub(super) fn starts_without_upstream(c: &Cycle<'_>, plan: &FollowPlan) -> bool {
    let from_leader = c.view.leader_name().is_some_and(|leader| streams_from(plan, leader));
    c.memory.uncompared && from_leader && c.cfg.standby_cluster.is_none() && !c.context.shared_timeline.assumed
}

fn streams_from(plan: &FollowPlan, member: &MemberName) -> bool {
    plan.upstream.as_ref().is_some_and(|upstream| upstream.name == member.as_str())
}
