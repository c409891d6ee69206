//! Handles switchover and failover requests on the leader.

use dcs_core::model::{FailoverRequest, MemberName, MemberRecord};

use super::schedule::{Due, due};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::report;
use crate::decide::election::successors;
use crate::decide::journal::{Record, Rule};
use crate::decide::slots::continuity::{self, Preference};
use crate::decide::state::action::{Ask, Task};
use crate::decide::sync::electorate::Electorate;
use crate::decide::sync::{candidate, sync_candidates};

/// Processes `/failover`. Returns a status line if this node steps down.
pub(crate) fn process(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    let Some(mut request) = c.stored_request().map(|key| key.request.clone()) else {
        return Ok(None);
    };
    if c.paused() && !c.is_primary() {
        return Ok(None);
    }
    // A suspended machine can resume in the middle of a cycle with an expired lease. The request is then left to the next leader.
    let has_lease = c.state.lock.lease.is_some_and(|lease| lease.is_valid(c.now.moment));
    if !has_lease {
        return Ok(None);
    }
    let (action, title) = report::action(&request);
    let kind = if request.leader.is_some() { "switchover" } else { "failover" };
    if let Some(at) = request.scheduled_at {
        if c.paused() {
            return Ok(None);
        }
        match due(at, c.now.wall, c.cfg.loop_wait) {
            Due::Waiting { seconds } => {
                c.info(format!("Awaiting {kind} at {at} (in {seconds} seconds)"));
                return Ok(None);
            }
            Due::Soon(wait) => {
                c.wake_at(c.now.moment + wait);
                return Ok(None);
            }
            Due::Stale => {
                c.warn(format!("Found a stale {kind} value, cleaning up: {at}"));
                return refuse(c, Rule::RequestStale, format!("dropping the {kind} scheduled for {at}: it is long overdue"));
            }
            Due::Now => c.info(format!("Manual scheduled {kind} at {at}")),
        }
    }
    if request.scheduled_at.is_none() && c.state.rollback.witness.rolled_back && !c.paused() {
        return refuse(c, Rule::RequestStale, format!("{action}: dropping a request that may predate the store rollback"));
    }
    if let Some(leader) = request.leader.as_ref().filter(|leader| *leader != c.me()) {
        return refuse(c, Rule::RequestWrongLeader, format!("{action}: leader name does not match: {leader} != {}", c.me()));
    }
    if request.candidate.as_ref() == Some(c.me()) {
        return refuse(c, Rule::RequestAlreadyLeader, format!("{action}: I am already the leader, no need to {kind}"));
    }
    if c.paused() && request.candidate.is_none() {
        return refuse(c, Rule::RequestPaused, format!("{title} is possible only to a specific candidate in a paused state"));
    }
    let is_running_primary = c.is_primary() && !c.obs.server.state.is_starting();
    if request.leader.is_some() && !is_running_primary && c.cfg.standby_cluster.is_none() {
        let line = format!("{action}: the leader is not running as a primary, so it cannot hand over its WAL; use failover instead");
        return refuse(c, Rule::RequestImpossible, line);
    }
    if let Some(unlisted) = unlisted_members_of_site(c, &request)
        && !name_candidate(c, &mut request, &unlisted)?
    {
        return Ok(None);
    }
    let eligible = successors::eligible(c, Some(&request), None)?;
    if let Some(reason) = obstacle_to_listing(c, &request) {
        return reject(c, Record::new(Rule::RequestImpossible, format!("switchover is not possible: {reason}")).fact("reason", reason));
    }
    let choice = match continuity::prefer(c, &request, &eligible) {
        Preference::Any => must_exclude_forks(c, &request).then(|| eligible.clone()),
        Preference::Among(preferred) => Some(preferred),
        Preference::Wait => return Ok(None),
        Preference::Refuse(reason) => {
            let remedy = "retry when `quoratectl check` reports no unusable slot, or use `quoratectl failover`, which breaks the consumers";
            let record = Record::new(Rule::RequestImpossible, format!("switchover is not possible: {reason}; {remedy}"));
            return reject(c, record.fact("reason", reason));
        }
    };
    if !eligible.is_empty() && choice.map_or(Ok(true), |among| name_candidate(c, &mut request, &among))? {
        c.arm_rewind_check();
        c.task = Some(Task::Demote { name: format!("{action}: demote"), request });
        let line = format!("{action}: demoting myself");
        c.note(Record::new(Rule::RequestAccepted, line.clone()).fact("request", action));
        return Ok(Some(line));
    }
    refuse(c, Rule::RequestImpossible, format!("{action}: no healthy members found, {kind} is not possible"))
}

/// Returns the reason why the candidate of a switchover must not be added to `/sync`, if it is not listed there.
fn obstacle_to_listing(c: &Cycle<'_>, request: &FailoverRequest) -> Option<String> {
    let name = request.candidate.as_ref().filter(|_| request.leader.is_some())?;
    if Electorate::of(&c.view, c.cfg)?.includes(name) {
        return None;
    }
    candidate::obstacle(c, name).map(|obstacle| format!("{name} {obstacle}"))
}

/// Returns the members that could take over in the site that a switchover requests, if `/sync` lists none of them.
fn unlisted_members_of_site(c: &Cycle<'_>, request: &FailoverRequest) -> Option<Vec<MemberName>> {
    let site = c.state.sites.named.requested.as_deref().filter(|_| request.leader.is_some() && request.candidate.is_none())?;
    let electorate = Electorate::of(&c.view, c.cfg)?;
    let in_site = sync_candidates(&c.view.members, c.me()).filter(|member| member.record.site() == Some(site));
    let mut names: Vec<_> = in_site.filter(|member| !member.record.tags.nofailover()).map(|member| member.name.clone()).collect();
    if names.iter().any(|name| electorate.includes(name)) {
        return None;
    }
    names.retain(|name| candidate::obstacle(c, name).is_none());
    (!names.is_empty()).then_some(names)
}

/// Whether the request names no candidate, and a forked member that runs Patroni has responded. Such a member would take
/// the lock by its own rules, but leaves the lock to a named candidate.
fn must_exclude_forks(c: &Cycle<'_>, request: &FailoverRequest) -> bool {
    let mut unaware =
        c.answers.polled().filter(|report| report.status.is_some() && report.standing.fork.is_none_or(|fork| fork.at.is_none()));
    let has_no_target = request.candidate.is_none() && c.state.sites.named.requested.is_none();
    has_no_target && unaware.any(|report| c.state.timelines.forked_members.contains_key(&report.name))
}

pub(crate) fn best_candidate(c: &Cycle<'_>, eligible: &[MemberName]) -> Option<MemberName> {
    let rank = |key: &MemberRecord| (key.replication_state.is_some(), c.state.sites.rank(key.site()), key.tags.failover_priority());
    eligible.iter().max_by_key(|name| c.view.member(name).map(|member| rank(&member.record))).cloned()
}

/// Writes the best of `eligible` into the request as its candidate. Returns `false` if the request could not be updated.
fn name_candidate(c: &mut Cycle<'_>, request: &mut FailoverRequest, eligible: &[MemberName]) -> Outcome<bool> {
    request.candidate = best_candidate(c, eligible);
    c.try_write(Ask::WriteFailover(request.clone(), c.stored_request().map(|key| key.revision.clone())))
}

fn refuse(c: &mut Cycle<'_>, rule: Rule, why: String) -> Outcome<Option<String>> {
    reject(c, Record::new(rule, why))
}

fn reject(c: &mut Cycle<'_>, record: Record) -> Outcome<Option<String>> {
    let candidate = c.stored_request().and_then(|key| key.request.candidate.clone());
    c.warn(record.what.clone());
    c.note(record.fact_if("candidate", candidate));
    c.info("Cleaning up failover key");
    c.clean_failover(true)?;
    Ok(None)
}
