//! The race for a free lock: gathers the facts, polls the members, and asks the election for this standby's verdict.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, DynamicConfig, FailoverRequest, Member, MemberName, Role, Timeline};

use super::elect::Verdict;
use super::facts::{Election, Node};
use super::lineage::Lineage;
use super::policy::Policy;
use super::{backoff, history, report, rollback, stray};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::Rule;
use crate::decide::limits::RACE_AGAIN;
use crate::decide::peers::{self, is_listed_as_primary, target};
use crate::decide::state::action::{Answer, Ask};
use crate::decide::state::reason::Reason;
use crate::decide::state::standing::PeerReport;
use crate::decide::{failsafe, publication};
use crate::settings::SyncMode;
use crate::types::observation::{Monitor, PeerAnswer, PeerStatus, PeerTarget};

/// How long a poll waits after a clean handover, when no member can have more WAL. A node that would defer to another waits twice as long.
const BRIEFLY: Duration = Duration::from_millis(400);

/// Whether this standby takes the free lock.
pub(crate) fn wins(c: &mut Cycle<'_>) -> Outcome<bool> {
    let view = Arc::clone(&c.view);
    let mut election = facts(c, &view);
    let (me, verdict) = hold(c, &mut election)?;
    c.state.timelines.misleads_by_position = election.misleads(&me);
    report::verdict(c, &election, &me, &verdict);
    if verdict != Verdict::Take && election.is_named(&me) && election.request.leader.is_some() {
        c.wake_at(c.now.moment + RACE_AGAIN);
        // Patroni's agents defer to the candidate for as long as the request stands. After a stall the view is too old to act on.
        if !c.paused() && !election.is_recent && c.now.moment < c.obs.cycle_started + c.cfg.retry_timeout {
            c.warned(Rule::RequestDropped, "switchover: withdrawing the request because this node, its candidate, cannot take over");
            c.clean_failover(true)?;
        }
    }
    Ok(verdict == Verdict::Take)
}

/// Polls no more members, and for no longer, than the verdict needs.
fn hold(c: &mut Cycle<'_>, election: &mut Election<'_>) -> Outcome<(Node, Verdict)> {
    let mut me = own_node(c, election, None);
    match election.elect(&me) {
        // These depend on the timeline or on the other members.
        Verdict::Take | Verdict::Barred(Reason::Lag | Reason::NoTimeline | Reason::LacksFinalWal) | Verdict::Wait(Reason::NoQuorum, _) => {}
        refusal => return Ok((me, refusal)),
    }
    election.failsafe = failsafe::may_be_in_use(c);
    if election.is_named(&me) {
        me = classified(c, election)?;
    }
    let (everybody, unpolled) = (targets(c, election, &me), election.clone());
    let candidate = everybody.iter().find(|target| election.request.candidate.as_ref() == Some(&target.name));
    let is_clean = election.is_handover && !c.view.members.iter().any(|member| is_listed_as_primary(&c.view, &member.name));
    let is_preferred =
        |other: &Member| (election.sites.rank(other.record.site()), other.record.tags.failover_priority()) > (me.site, me.priority);
    let limit = if c.view.members.iter().any(is_preferred) && !election.is_named(&me) { BRIEFLY * 2 } else { BRIEFLY };
    let mut shortcut = match candidate {
        Some(candidate) => Some(Ask::Poll(vec![candidate.clone()])),
        None => (is_clean && !election.after_rollback).then(|| Ask::PollWithin(everybody.clone(), limit)),
    };
    loop {
        let poll = shortcut.clone().unwrap_or_else(|| Ask::Poll(everybody.clone()));
        if !everybody.is_empty() {
            c.need_all(&[Ask::OwnTimeline, poll.clone()])?;
        }
        let reports = c.reports(poll)?;
        *election = unpolled.clone();
        let me = classified(c, election)?;
        count(c, election, &me, reports);
        let verdict = election.elect(&me);
        let is_final = matches!(verdict, Verdict::Defer(..)) || (candidate.is_none() && !matches!(verdict, Verdict::Wait(..)));
        if shortcut.take().is_none() || is_final {
            return Ok((me, verdict));
        }
    }
}

/// The facts that need no poll.
pub(super) fn facts<'a>(c: &Cycle<'a>, view: &'a ClusterView) -> Election<'a> {
    let (mut election, suspected) = (Election::new(view, c.cfg, &c.obs.scope), rollback::is_suspected(c));
    // A restored store may hold a scheduled switchover that was carried out long ago.
    let applies = |request: &FailoverRequest| view.is_unlocked() && (request.scheduled_at.is_none() || !(suspected || c.paused()));
    let request = c.failover().map(|key| key.request.clone()).filter(applies).unwrap_or_default();
    let is_due = !request.is_empty() && request.scheduled_at.is_none_or(|at| at.instant() <= c.now.wall);
    // A leader that is still a member has released the lock and not crashed.
    let has_stepped_down = is_due && request.leader.as_ref().is_some_and(|leader| view.member(leader).is_some());
    let last = c.state.cluster.last_locked_view.clone().unwrap_or_default();
    let was_succeeded = last.failover == view.failover && last.leader_name().is_some_and(|holder| request.leader.as_ref() != Some(holder));
    election.former_leader = last.leader_name().filter(|_| election.electorate.is_none()).cloned();
    election.system_id.clone_from(&c.obs.server.system_id);
    election.lineage = Lineage::of(view, c.state.timelines.forked_members.clone());
    election.is_recent = c.is_in_first_ttl();
    election.is_handover = has_stepped_down && election.is_recent && !was_succeeded;
    election.final_timeline = request.leader.as_ref().and_then(|leader| history::last_timeline_of(c, leader));
    election.after_rollback = request.leader.is_some() && c.state.rollback.is_open();
    election.awaits_positions =
        c.cfg.synchronous_mode == SyncMode::Off && !view.sync.is_empty() && c.free_for() < c.cfg.loop_wait + c.cfg.retry_timeout;
    // The preference for a site ends after one `ttl`, so that it cannot keep the cluster without a leader.
    if election.is_recent {
        election.sites = c.state.sites.clone();
        election.sites.named.requested.take_if(|_| !is_due || request.candidate.is_some());
    }
    if !c.state.replication.sync_applies {
        election.electorate = election.electorate.map(|electorate| electorate.without(c.me()));
    }
    election.delays = backoff::delays(c, has_stepped_down || request.candidate.is_some());
    election.request = request;
    if suspected {
        election.distrust_store();
    }
    election
}

/// This node, with the objections that only it knows.
fn own_node(c: &Cycle<'_>, election: &Election<'_>, timeline: Option<Timeline>) -> Node {
    let (position, tags, watchdog_failed) = (c.obs.server.monitor.lsn().unwrap_or_default(), c.obs.tags.clone(), !c.obs.watchdog.usable);
    let standing = publication::standing(&c.state, Some(&c.obs.server), &tags, c.cfg, c.now.moment);
    let status = PeerStatus { in_recovery: true, position, timeline, tags, watchdog_failed, scope: None, system_id: None };
    let mut me = election.node(&PeerReport::new(c.me().clone(), PeerAnswer::Status(status), Some(standing)));
    me.site = election.sites.rank(c.state.sites.own.as_deref());
    me.objections.splice(..0, c.obs.server.state.is_starting().then_some(Reason::Starting));
    // Synchronous mode may have been turned on since this node last read `/config`.
    let is_cached = !c.view.config.as_ref().is_some_and(DynamicConfig::is_usable) && c.cfg.synchronous_mode == SyncMode::Off;
    me.objections.extend((is_cached && (!c.view.sync.is_empty() || c.view.sync.damaged)).then_some(Reason::ConfigMissing));
    me
}

/// This node with its timeline and history.
pub(super) fn classified(c: &mut Cycle<'_>, election: &Election<'_>) -> Outcome<Node> {
    let (Answer::OwnTimeline(Some(replayed)), Monitor::Standby(standby)) = (c.need(Ask::OwnTimeline)?, &c.obs.server.monitor) else {
        return Ok(own_node(c, election, None));
    };
    let timeline = standby.received_timeline.map_or(*replayed, |received| received.max(*replayed));
    stray::classify(c, timeline)?;
    Ok(own_node(c, election, Some(timeline)))
}

/// The members to poll. Those that cannot win are included, because one of them may be a primary.
fn targets(c: &Cycle<'_>, election: &Election<'_>, me: &Node) -> Vec<PeerTarget> {
    let mut members = peers::known_members(c);
    if election.electorate.is_none() || election.after_rollback {
        peers::add_remembered(c, &mut members);
    }
    let needs_all = election.after_rollback || failsafe::may_have_promised(c, &[], None) || failsafe::is_unasked(c, c.me());
    let is_needed = |member: &&Member| match election.is_appointed(me) {
        true if c.paused() => false,
        _ if needs_all || is_listed_as_primary(&c.view, &member.name) => true,
        // The leader of a switchover is asked once it runs as a standby.
        appointed => !appointed && (election.request.leader.as_ref() != Some(&member.name) || member.record.role() == Some(Role::Replica)),
    };
    members.iter().filter(is_needed).filter_map(target).collect()
}

/// Adds this node and the members' responses to the election.
fn count(c: &Cycle<'_>, election: &mut Election<'_>, me: &Node, reports: &[PeerReport]) {
    election.failsafe = failsafe::applies(c, reports);
    // The leader of a switchover held the lock until now, so it relies on no promise.
    election.delays.extend(failsafe::may_have_promised(c, reports, election.request.leader.as_ref()).then_some(Reason::ForgottenPromise));
    election.nodes.push(me.clone());
    election.add(reports);
    if election.policy(me) == Policy::Rollback {
        // A node that `/sync` names counts even if its address is unknown.
        let is_unknown = |name: &&MemberName| !election.nodes.iter().any(|node| node.name.same_as_standby(name.as_str()));
        let listed = c.view.sync.record.standbys.iter().chain(&c.view.sync.record.leader).filter(is_unknown);
        let silent: Vec<PeerReport> = listed.map(|name| (name.clone(), PeerAnswer::Unreachable).into()).collect();
        election.add(&silent);
        election.nodes.retain(|node| !(node.has(Reason::Unreachable) && rollback::is_empty(c, &node.name)));
    }
}

/// Before a delayed promotion: a member that the election would now prefer for its WAL.
pub(crate) fn member_with_more_wal(c: &mut Cycle<'_>) -> Outcome<Option<MemberName>> {
    let view = Arc::clone(&c.view);
    let mut election = facts(c, &view);
    let me = classified(c, &election)?;
    // The lock holder lists every member in `/failsafe`.
    (election.failsafe, election.lineage.ceiling) = (false, me.timeline);
    let others = targets(c, &election, &me).into_iter();
    // A member without a key is usually the failed leader, which must not delay the promotion much.
    let (registered, absent): (Vec<_>, Vec<_>) = others.partition(|target| view.member(&target.name).is_some());
    election.add(c.poll(&registered)?.iter().chain(c.reports(Ask::PollWithin(absent, BRIEFLY))?));
    Ok(election.rival_ahead_of(&me).map(|rival| rival.name.clone()))
}
