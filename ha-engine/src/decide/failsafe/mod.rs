//! Failsafe mode: keeps the primary running during a store outage.
//!
//! The leader lists all members in `/failsafe`. When it cannot reach the store, it sends a failsafe request to each of them. A
//! member acknowledges by promising to stay out of elections for `ttl`. If all do, the primary continues for another `ttl`. A node
//! outside `/failsafe` never takes part in elections, because the leader would send it no request.
//!
//! # Why the lease stays exclusive
//!
//! 1. The leader sends the request to every member of the key as last read or written, and of any version that it may have written.
//! 2. A promise starts when the member receives the request, and the lease starts before the leader sends it, so the promise ends later.
//! 3. A member refuses if it is a primary, holds or is requesting the lock, or does not know the outcome of its last lock request.
//! 4. A member that is granted a lock by a delayed request releases it while its promise holds.
//! 5. All responses must arrive before the current lease ends.
//!
//! A member records its promise before it responds, so that its next agent can read it. An agent without a complete record assumes a
//! promise that begins with its own start. While either is in force, the member takes part in an election only if every other listed member
//! responds or has published a stop.

use std::collections::BTreeMap;
use std::sync::Arc;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Lsn, Member, MemberName, MemberRecord, Revision, Role};

use super::cycle::Cycle;
use super::cycle::failsafe_view::led_by;
pub(super) use super::cycle::failsafe_view::may_be_in_use;
use super::slots;
use super::state::action::{Answer, Ask};
pub use super::state::failsafe::{Appeal, Extension, FailsafeMemory};
use super::state::failsafe::{EarlierPromise, Usage, usable};
use super::state::member_key::{has_stopped, is_listed_as_stopped};
use super::state::memory::State;
use super::state::standing::PeerReport;
use crate::settings::GlobalConfig;
pub use crate::types::exclusion;
use crate::types::exclusion::Promise;
use crate::types::observation::ServerObservation;

/// Whether `/failsafe` excludes `me` from elections. A damaged or empty key excludes no node.
pub(super) fn excludes(view: &ClusterView, me: &MemberName) -> bool {
    let Some(listed) = usable(view.failsafe.as_ref()) else {
        return false;
    };
    !listed.is_empty() && !listed.contains_key(me.as_str())
}

/// Whether a leader may be in failsafe mode without sending its requests to `node`.
pub(super) fn may_be_bypassed(c: &Cycle<'_>, node: &MemberName) -> bool {
    may_be_in_use(c) && excludes(&c.view, node)
}

/// Tracks `failsafe_mode`. A leader that has lost the store cannot see that the mode was turned off. A leader that still holds the lock
/// two `ttl` later has renewed it twice, and so has read the configuration.
pub(super) fn note_mode(c: &mut Cycle<'_>) {
    c.state.cluster.failsafe_usage = match c.state.cluster.failsafe_usage {
        Usage::On(ttl) if c.cfg.failsafe_mode => Usage::On(ttl.max(c.cfg.ttl)),
        _ if c.cfg.failsafe_mode => Usage::On(c.cfg.ttl),
        Usage::On(ttl) => Usage::TurnedOff(c.now.moment + ttl * 2),
        Usage::TurnedOff(at) if !c.view.is_unlocked() && c.now.moment >= at => Usage::Off,
        unchanged => unchanged,
    };
}

/// Whether `/failsafe` restricts an election whose poll has returned `reports`.
pub(super) fn applies(c: &Cycle<'_>, reports: &[PeerReport]) -> bool {
    if c.cfg.failsafe_mode {
        return true;
    }
    // The mode is off, but a member that does not respond may be a leader that has not seen the change.
    may_be_in_use(c) && !silent_members(c, reports).is_empty()
}

/// Whether a promise of an earlier agent may be in force.
fn inherits_promise(c: &Cycle<'_>) -> bool {
    match c.state.cluster.earlier_promise {
        // The earlier agent may have made a promise just before this agent started.
        EarlierPromise::Unknown => c.now.moment < c.obs.started_at + c.cfg.ttl,
        EarlierPromise::Recorded(Some(term)) => term.is_in_force(c.cfg.ttl, c.now.moment),
        EarlierPromise::Recorded(None) => false,
    }
}

/// Records the members that the view shows as stopped, and returns whether one of them is new. On Kubernetes a member key disappears
/// soon after the member stops.
pub(super) fn note_stops(c: &mut Cycle<'_>) -> bool {
    // A rollback can restore the key of a member that has started since.
    if c.state.rollback.is_open() || !inherits_promise(c) {
        c.state.cluster.stopped_members.clear();
        return false;
    }
    let mut is_new = false;
    for member in &c.view.members {
        if has_stopped(&c.view, &member.name) {
            is_new |= c.state.cluster.stopped_members.insert(member.name.clone());
        }
    }
    is_new
}

/// Whether a promise made before this agent restarted may still be in force. Only a primary listed in `/failsafe` can rely on such a
/// promise, so none is in force if every listed member other than `except` has responded or has stopped.
pub(super) fn may_have_promised(c: &Cycle<'_>, reports: &[PeerReport], except: Option<&MemberName>) -> bool {
    if !may_be_in_use(c) || !inherits_promise(c) {
        return false;
    }
    silent_members(c, reports).iter().any(|name| may_rely_on_promise(c, name, except))
}

/// Whether `name`, which has not responded, may be a primary that relies on a promise of an earlier agent.
fn may_rely_on_promise(c: &Cycle<'_>, name: &MemberName, except: Option<&MemberName>) -> bool {
    if except == Some(name) {
        return false;
    }
    // A member that this agent has seen stopped would need a new promise.
    !c.state.cluster.stopped_members.contains(name)
}

/// Whether the leader that received `promise` has since stopped its server and released the lock. To lead again, that node needs the lock
/// and, without the store, a new promise. `view` must have been requested after the promise was made.
pub(crate) fn is_promise_unneeded(promise: &Promise, state: &State, view: &ClusterView) -> bool {
    let Some(leader) = state.last_locked_view().and_then(ClusterView::leader_member) else {
        return false;
    };
    // The last view with a leader must show the recipient of the promise, not yet stopped. Otherwise the stop may predate the promise.
    if leader.name != promise.to.name || is_listed_as_stopped(leader) {
        return false;
    }
    // A free lock alone proves nothing: it expires while the leader continues in failsafe mode.
    if !has_stopped(view, &leader.name) {
        return false;
    }
    // A server that has only crashed keeps its role, and may run again before the key shows it.
    let role = view.member(&leader.name).and_then(|member| member.record.role());
    if role == Some(Role::Primary) {
        return false;
    }
    // A rollback can restore the key of a member that has started since.
    !state.rollback.is_open()
}

/// Returns the other members in `/failsafe` that have not responded.
fn silent_members(c: &Cycle<'_>, reports: &[PeerReport]) -> Vec<MemberName> {
    let Some(listed) = usable(c.view.failsafe.as_ref()) else {
        return Vec::new();
    };
    let mut silent = Vec::new();
    for name in listed.keys() {
        let name = MemberName::from(name.as_str());
        if name != *c.me() && !has_responded(reports, &name) {
            silent.push(name);
        }
    }
    silent
}

fn has_responded(reports: &[PeerReport], name: &MemberName) -> bool {
    reports.iter().any(|report| report.name == *name && report.status.is_some())
}

/// Returns the entries of `/failsafe` as members with only a name and a URL.
pub(super) fn bare_members(view: &ClusterView) -> impl Iterator<Item = Member> {
    let entries = usable(view.failsafe.as_ref()).into_iter().flatten();
    entries.filter_map(|(name, url)| Some(bare_member(name, url.as_str()?)))
}

/// Returns the other members in `/failsafe`, if this agent has seen no leader. The mode may have been turned off while the agent was down,
/// and a leader without the store then still uses it.
pub(super) fn members_before_start(c: &Cycle<'_>) -> Vec<Member> {
    if c.state.last_locked_view().is_some_and(|view| !view.is_unlocked()) {
        return Vec::new();
    }
    bare_members(&c.view).filter(|member| !c.is_this_node(member)).collect()
}

pub(super) fn bare_member(name: &str, api_url: &str) -> Member {
    let record = MemberRecord { api_url: Some(api_url.to_owned()), ..MemberRecord::default() };
    Member { name: name.into(), revision: Revision::from(0_i64), handle: None, record }
}

/// Returns `view` with the positions that the members sent with their acknowledgements.
fn with_positions(view: &ClusterView, positions: &BTreeMap<MemberName, Lsn>) -> ClusterView {
    let mut view = view.clone();
    let slots = view.status.slots.get_or_insert_default();
    for (name, lsn) in positions {
        slots.insert(slot_name_from_member(name.as_str()), *lsn);
        if let Some(member) = view.members.iter_mut().find(|member| member.name == *name) {
            member.record.xlog_location = Some(*lsn);
        }
    }
    view
}

/// In failsafe mode, advances slots from the positions known without the store.
pub(super) fn maintain_slots(c: &mut Cycle<'_>) {
    let is_busy = c.obs.task.is_some() || c.obs.server.state.is_starting();
    if !c.cfg.failsafe_mode || is_busy {
        return;
    }
    let view = match (&c.state.failsafe.extension, &c.promise) {
        (Some(extension), _) => with_positions(&c.view, &extension.positions),
        (None, Some(promise)) => led_by(&c.view, promise),
        (None, None) => ClusterView::clone(&c.view),
    };
    c.view = Arc::new(view);
    // Logical slots are not copied during an outage.
    slots::maintain(c);
}

/// Whether all other members acknowledge this primary's failsafe request. If so, extends its lease.
pub(super) fn try_extend_lease(c: &mut Cycle<'_>) -> Result<bool, Vec<Ask>> {
    if !c.cfg.failsafe_mode {
        return Ok(false);
    }
    let Some(targets) = c.state.failsafe.targets(c.me()) else {
        c.warn("failsafe mode cannot be used: the last known /failsafe key is damaged, or does not list this node");
        return Ok(false);
    };
    let ask = Ask::Word(Appeal { targets, slots: own_slots(c.me(), &c.obs.server) });
    let extension = match c.response(&ask) {
        None => return Err(vec![ask]),
        Some(Answer::Word(Some(extension))) => extension,
        Some(_) => return Ok(false),
    };
    c.state.lock.extend(extension.lease);
    c.state.failsafe.extension = Some(extension.clone());
    Ok(true)
}

/// Returns the failsafe request with which a leader may extend its lease between two decisions. Returns `None` unless the rules for a lost
/// store would send one too.
pub(crate) fn request_between_decisions(state: &State, cfg: &GlobalConfig, me: &MemberName, server: &ServerObservation) -> Option<Appeal> {
    if !cfg.failsafe_mode {
        return None;
    }
    // A primary needs no lease in maintenance mode, and a standby cluster must not have a primary.
    if cfg.pause || cfg.standby_cluster.is_some() {
        return None;
    }
    if state.server.bootstrapping || !server.is_or_becomes_primary() {
        return None;
    }
    let targets = state.failsafe.targets(me)?;
    Some(Appeal { targets, slots: own_slots(me, server) })
}

/// Returns the positions of the local slots, and this server's position under its own slot name.
fn own_slots(me: &MemberName, server: &ServerObservation) -> Option<BTreeMap<String, Lsn>> {
    let observed = server.slots.as_ref()?;
    let own_position = server.monitor.lsn()?;
    let mut positions = BTreeMap::new();
    for slot in observed {
        let position = if slot.logical { slot.confirmed_flush_lsn } else { slot.restart_lsn };
        if let Some(position) = position {
            positions.insert(slot.name.clone(), position);
        }
    }
    positions.insert(slot_name_from_member(me.as_str()), own_position);
    Some(positions)
}
