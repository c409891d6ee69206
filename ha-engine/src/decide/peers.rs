//! Determines which members the rules poll, and which responses count.

use std::collections::BTreeMap;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Member, MemberName, Role, ServerState};

use super::cycle::Cycle;
use super::failsafe;
use super::state::standing::PeerReport;
use crate::types::observation::{Monitor, PeerStatus, PeerTarget};

/// Returns the poll target for `member`, if it publishes a REST URL.
pub(crate) fn target(member: &Member) -> Option<PeerTarget> {
    let api_url = member.record.api_url.clone().filter(|url| !url.is_empty())?;
    Some(PeerTarget { name: member.name.clone(), api_url })
}

/// Returns the other members, from the current view, `/failsafe`, the last view with a leader, and the view before a store rollback. For
/// each name the first of these sources wins.
pub(crate) fn known_members(c: &Cycle<'_>) -> Vec<Member> {
    let mut members: Vec<Member> = c.view.members.clone();
    let listed: Vec<Member> = failsafe::bare_members(&c.view).filter(|_| failsafe::may_be_in_use(c)).collect();
    let remembered = c.state.cluster.last_locked_view.iter().flat_map(|view| &view.members);
    for member in listed.iter().chain(remembered).chain(c.state.rollback.former_members()) {
        if members.iter().all(|known| known.name != member.name) {
            members.push(member.clone());
        }
    }
    members.retain(|member| !c.is_this_node(member));
    members
}

/// Records the members' addresses while the cluster has a leader. A member without a key is removed, unless it may have the only copy
/// of a commit: the lock or `/sync` names it, the store was rolled back, or this node has not reached the leader's timeline.
pub(crate) fn remember_addresses(c: &mut Cycle<'_>) {
    if !c.view.is_unlocked() {
        let others = c.view.members.iter().filter(|member| member.name != *c.me()).filter_map(target);
        let current: Vec<_> = others.map(|other| (other.name.to_string(), other.api_url)).collect();
        let leader_timeline =
            c.view.leader_member().filter(|leader| leader.record.role() == Some(Role::Primary)).and_then(|it| it.record.timeline);
        let has_joined = match &c.obs.server.monitor {
            Monitor::Standby(own) => leader_timeline.is_some() && own.received_timeline.or(c.state.timelines.cached_own) == leader_timeline,
            _ => c.is_primary(),
        };
        let (view, keeps_all) = (&c.view, c.state.rollback.is_open() || (!has_joined && c.cfg.standby_cluster.is_none()));
        let is_named = |name: MemberName| view.leader_name() == Some(&name) || view.sync.lists_or_leads(&name);
        let cluster = &mut c.state.cluster;
        let (kept, absent) =
            std::mem::take(&mut cluster.addresses).into_iter().partition(|(name, _)| keeps_all || is_named(name.as_str().into()));
        cluster.addresses = kept;
        cluster.addresses.extend(current);
        cluster.absent_addresses.extend::<BTreeMap<_, _>>(absent);
        cluster.absent_addresses.retain(|name, _| may_return(view, name) && !cluster.addresses.contains_key(name));
    }
}

/// Keeps the last key of each member that has left while the cluster had a leader, for as long as its slot is retained. Call it before the
/// view replaces the last one.
pub(crate) fn remember_departures(c: &mut Cycle<'_>) {
    if c.view.is_unlocked() {
        return;
    }
    let (view, cluster) = (&c.view, &mut c.state.cluster);
    let former_members = cluster.last_locked_view.iter().flat_map(|last| &last.members);
    cluster.departed.extend(former_members.filter(|member| view.member(&member.name).is_none()).cloned());
    cluster.departed.retain(|member| view.member(&member.name).is_none() && may_return(view, member.name.as_str()));
}

fn may_return(view: &ClusterView, name: &str) -> bool {
    view.status.retain_slots.contains(&slot_name_from_member(name))
}

/// Adds the members that only the previous agent of this node saw. A member cut off from the store has no key, and may have more WAL.
pub(crate) fn add_remembered(c: &Cycle<'_>, members: &mut Vec<Member>) {
    let cluster = &c.state.cluster;
    let may_have_led = cluster.absent_addresses.iter().filter(|_| cluster.has_missed_a_term);
    for (name, url) in cluster.addresses.iter().chain(may_have_led) {
        if *c.me() != name.as_str() && *url != c.obs.api_url && members.iter().all(|known| known.name != name.as_str()) {
            members.push(failsafe::bare_member(name, url));
        }
    }
}

/// Returns the status in `report`, if it comes from this cluster.
pub(crate) fn status<'r>(c: &Cycle<'_>, report: &'r PeerReport) -> Option<&'r PeerStatus> {
    report.status.as_ref().filter(|status| status.is_of(&c.obs.scope, c.obs.server.system_id.as_ref()))
}

/// Whether the member key of `name` shows a primary that runs or could not be stopped. The leader of a switchover has published its stop by
/// the time the lock is free, but a request can outlast maintenance mode, in which an operator may promote any node.
pub(crate) fn is_listed_as_primary(view: &ClusterView, name: &MemberName) -> bool {
    let Some(Member { record, .. }) = view.member(name) else { return false };
    record.role() == Some(Role::Primary) && (record.is_running() || record.state.as_deref() == Some(ServerState::StopFailed.as_str()))
}
