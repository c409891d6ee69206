//! Which members the rules ask, and which answers count.

use dcs_core::model::{Member, MemberName, Role};

use super::cycle::Cycle;
use super::failsafe;
use crate::types::observation::{Monitor, PeerStatus, PeerTarget};

/// The poll target for `member`, if it publishes a REST URL.
pub(crate) fn target(member: &Member) -> Option<PeerTarget> {
    let api_url = member.record.api_url.clone().filter(|url| !url.is_empty())?;
    Some(PeerTarget { name: member.name.clone(), api_url })
}

/// The other members, from the current view, `/failsafe`, the last view with a leader, and the view before a store rollback. For
/// each name the earliest of these sources wins.
pub(crate) fn known_members(c: &Cycle<'_>) -> Vec<Member> {
    let mut members: Vec<Member> = c.view.members.clone();
    if failsafe::may_be_in_use(c) {
        for member in failsafe::bare_members(&c.view) {
            if members.iter().all(|known| known.name != member.name) {
                members.push(member);
            }
        }
    }
    let remembered = c.state.cluster.last_locked_view.iter().flat_map(|view| &view.members);
    for member in remembered.chain(c.state.rollback.former_members()) {
        if members.iter().all(|known| known.name != member.name) {
            members.push(member.clone());
        }
    }
    members.retain(|member| member.name != *c.me());
    members
}

/// Notes the members' addresses while the cluster has a leader. A member without a key is forgotten, unless it may have the only copy
/// of a commit: the lock or `/sync` names it, the store was rolled back, or this node has not reached the leader's timeline.
pub(crate) fn remember_addresses(c: &mut Cycle<'_>) {
    if !c.view.is_unlocked() {
        let others = c.view.members.iter().filter(|member| member.name != *c.me()).filter_map(target);
        let current: Vec<_> = others.map(|other| (other.name.to_string(), other.api_url)).collect();
        let leaders = c.view.leader_member().filter(|leader| leader.record.role() == Some(Role::Primary)).and_then(|it| it.record.timeline);
        let has_joined = match &c.obs.server.monitor {
            Monitor::Standby(own) => leaders.is_some() && own.received_timeline.or(c.state.timelines.cached_own) == leaders,
            _ => c.is_primary(),
        };
        let (view, keeps_all) = (&c.view, c.state.rollback.is_open() || (!has_joined && c.cfg.standby_cluster.is_none()));
        let is_named = |name: MemberName| view.leader_name() == Some(&name) || view.sync.lists_or_leads(&name);
        c.state.cluster.addresses.retain(|name, _| keeps_all || is_named(name.as_str().into()));
        c.state.cluster.addresses.extend(current);
    }
}

/// Adds the members that only the previous agent of this node saw. One that has lost the store has no member key, and may have more WAL.
pub(crate) fn add_remembered(c: &Cycle<'_>, members: &mut Vec<Member>) {
    for (name, url) in &c.state.cluster.addresses {
        if *c.me() != name.as_str() && members.iter().all(|known| known.name != name.as_str()) {
            members.push(failsafe::bare_member(name, url));
        }
    }
}

/// Whether `status` comes from this cluster: a reused address may answer for another one. A standby cluster shares the system
/// identifier of its source but has another scope.
pub(crate) fn is_ours(c: &Cycle<'_>, status: &PeerStatus) -> bool {
    let has_our_data = match (&status.system_id, &c.obs.server.system_id) {
        (Some(theirs), Some(ours)) => theirs == ours.as_str(),
        _ => true,
    };
    has_our_data && status.scope.as_ref().is_none_or(|theirs| *theirs == c.obs.scope)
}
