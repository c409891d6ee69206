//! A leader runs the election for its successors before it gives up the lock, so that it never hands over to a node that would refuse.

use std::sync::Arc;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, MemberName, SyncRecord, Timeline};

use super::elect::Verdict;
use super::facts::{Election, Node};
use super::lineage::{History, Lineage};
use super::policy::Policy;
use super::{report, rollback};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::peers::target;
use crate::decide::state::reason::Reason;
use crate::decide::state::standing::PeerReport;
use crate::decide::sync::candidate;
use crate::types::observation::PeerTarget;

/// The election that would follow a handover.
#[derive(Clone, Debug)]
pub(crate) struct Successors<'a> {
    pub(crate) election: Election<'a>,
    /// The members that may take over.
    pub(crate) candidates: Vec<MemberName>,
    /// The members to poll: the candidates and the voters.
    pub(crate) targets: Vec<PeerTarget>,
    /// The requested candidate, if it can win only after the leader has listed it in `/sync`.
    pub(crate) unlisted: Option<MemberName>,
}

impl<'a> Successors<'a> {
    /// Finds the successors of `me`, a primary on `timeline`. `site` is the target site of a request that names no candidate.
    pub(crate) fn of(mut election: Election<'a>, me: &MemberName, timeline: Option<Timeline>, site: Option<&str>) -> Self {
        let request = &election.request;
        // A manual failover may lose commits.
        if request.leader.is_none() && request.candidate.is_some() {
            election.electorate = None;
        }
        // The lock holder lists every member in `/failsafe` with each renewal.
        election.failsafe = false;
        election.lineage.ceiling = timeline;
        election.former_leader = if election.electorate.is_none() { Some(me.clone()) } else { None };
        election.leader_votes |= request.candidate.is_some() || site.is_some();
        let mut candidates = Vec::new();
        let mut targets = Vec::new();
        for member in &election.view.members {
            if member.name == *me {
                continue;
            }
            if let Some(electorate) = &election.electorate
                && !electorate.includes(&member.name)
            {
                continue;
            }
            let Some(target) = target(member) else { continue };
            let is_wanted = match &request.candidate {
                _ if member.record.tags.nofailover() => false,
                Some(candidate) => *candidate == member.name,
                None => site.is_none() || member.record.site() == site,
            };
            if is_wanted {
                candidates.push(member.name.clone());
            }
            if is_wanted || election.quorum() > 0 {
                targets.push(target);
            }
        }
        Self { election, candidates, targets, unlisted: None }
    }

    /// Like `of`, for a leader that can add the candidate of its switchover to `/sync`.
    pub(crate) fn admitting(mut election: Election<'a>, me: &MemberName, timeline: Option<Timeline>, site: Option<&str>) -> Self {
        let unlisted = election.admit_candidate();
        Self { unlisted, ..Self::of(election, me, timeline, site) }
    }

    /// Returns the verdict for each candidate. A candidate needs the leader's WAL up to `goal`. Without a `goal`, its lag must be within
    /// `maximum_lag_on_failover`.
    fn verdicts(&self, reports: &[PeerReport], goal: Option<Lsn>) -> Vec<(Node, Verdict)> {
        let mut election = self.election.clone();
        election.add(reports);
        let mut verdicts = Vec::new();
        for node in &election.nodes {
            if self.candidates.contains(&node.name) {
                verdicts.push((node.clone(), verdict_after_handover(&election, node, goal)));
            }
        }
        verdicts
    }

    /// Returns the candidates that have the leader's WAL up to `goal` and would take the lock.
    pub(crate) fn ready(&self, reports: &[PeerReport], goal: Lsn) -> Vec<MemberName> {
        let mut ready = Vec::new();
        for (node, verdict) in self.verdicts(reports, Some(goal)) {
            if verdict == Verdict::Take {
                ready.push(node.name);
            }
        }
        ready
    }
}

fn verdict_after_handover(election: &Election<'_>, node: &Node, goal: Option<Lsn>) -> Verdict {
    if let Some(why) = node.objections.iter().find(|why| **why != Reason::Forked) {
        return Verdict::Barred(*why);
    }
    if let Some(why) = shortfall(election, node, goal) {
        return Verdict::Barred(why);
    }
    if goal.is_none() && election.request.is_empty() {
        return election.elect(node);
    }
    // A planned handover lets the candidate receive all WAL first.
    let timeline = election.lineage.ceiling.or(node.timeline);
    election.elect(&Node { position: Lsn(u64::MAX), timeline, history: History::Unknown, ..node.clone() })
}

/// Returns the reason why `node` has too little WAL for a handover, if any.
fn shortfall(election: &Election<'_>, node: &Node, goal: Option<Lsn>) -> Option<Reason> {
    let needs_all_wal = goal.is_some() || election.request.leader.is_some();
    if needs_all_wal && node.is_forked() {
        return Some(Reason::Forked);
    }
    if let Some(goal) = goal {
        let is_on_other_timeline = matches!((node.timeline, election.lineage.ceiling), (Some(theirs), Some(own)) if theirs != own);
        return (node.position < goal || is_on_other_timeline).then_some(Reason::LacksFinalWal);
    }
    // In a manual failover the operator accepts the candidate's history.
    if election.policy(node) == Policy::Manual {
        return election.staleness(&Node { history: History::Unknown, ..node.clone() });
    }
    election.staleness(node)
}

/// Whether another member could take over if this node stepped down.
pub(crate) fn failover_is_possible(c: &mut Cycle<'_>, request: Option<&FailoverRequest>) -> Outcome<bool> {
    Ok(!eligible(c, request, None)?.is_empty())
}

/// Returns the members that could take over, or none if no member would win. `unpromoted` is the `/sync` record that applies if this node's
/// promotion has failed. This node then votes in that election.
pub(crate) fn eligible(c: &mut Cycle<'_>, request: Option<&FailoverRequest>, unpromoted: Option<SyncRecord>) -> Outcome<Vec<MemberName>> {
    let mut view: Arc<ClusterView> = Arc::clone(&c.view);
    let mut votes = false;
    if let Some(record) = unpromoted {
        Arc::make_mut(&mut view).sync.record = record;
        votes = view.sync.lists_or_leads(c.me());
    }
    let mut election = Election::new(&view, c.cfg, &c.obs.scope);
    election.request = request.cloned().unwrap_or_default();
    election.leader_votes = votes;
    election.lineage =
        if rollback::is_suspected(c) { Lineage::default() } else { Lineage::of(&view, c.state.timelines.forked_members.clone()) };
    // A primary's own position is newer than the one it last published.
    if c.is_primary() {
        election.last_lsn = election.last_lsn.max(c.obs.server.monitor.lsn().unwrap_or_default());
    }
    let timeline = c.state.timeline_as_primary(c.me(), &c.obs.server);
    let is_running_primary = c.is_primary() && !c.obs.server.state.is_starting();
    let may_list = is_running_primary && election.unlisted_candidate().is_some_and(|name| candidate::obstacle(c, name).is_none());
    let successors =
        if may_list { Successors::admitting(election, c.me(), timeline, None) } else { Successors::of(election, c.me(), timeline, None) };
    let Election { request, electorate, .. } = &successors.election;
    if successors.candidates.is_empty() {
        let (action, title) = report::action(request);
        c.warn(match &request.candidate {
            Some(name) if electorate.is_some() => {
                format!("{title} candidate={name} does not match with sync_standbys={}", view.sync.record.standbys.join(","))
            }
            _ => format!("{action}: candidates list is empty"),
        });
        return Ok(Vec::new());
    }
    let verdicts = successors.verdicts(c.poll(&successors.targets)?, None);
    let has_winner = verdicts.iter().any(|(_, verdict)| *verdict == Verdict::Take);
    let mut eligible = Vec::new();
    c.polled_members.clear();
    for (node, verdict) in verdicts {
        let obstacle = match verdict {
            Verdict::Take | Verdict::Defer(..) => None,
            Verdict::Wait(Reason::NoQuorum, _) => Some(format!("Quorum requirement {} can not be reached", successors.election.quorum())),
            Verdict::Wait(why, _) | Verdict::Barred(why) => Some(format!("Member {} {}", node.name, report::limitation(why))),
        };
        c.polled_members.push(report::entry(&node, obstacle.clone().unwrap_or_else(|| "is able to take over".to_owned())));
        match obstacle {
            Some(line) => c.info(line),
            None => eligible.extend(has_winner.then_some(node.name)),
        }
    }
    Ok(eligible)
}
