//! A leader runs the election for its successors before it gives up the lock, so that it never hands over to a node that would refuse.

use std::sync::Arc;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, Member, MemberName, SyncRecord, Timeline};

use super::elect::Verdict;
use super::facts::{Election, Node};
use super::lineage::{History, Lineage};
use super::policy::Policy;
use super::{report, rollback};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::peers::target;
use crate::decide::state::reason::Reason;
use crate::decide::state::standing::PeerReport;
use crate::types::observation::PeerTarget;

/// The election that would follow a handover.
#[derive(Clone, Debug)]
pub(crate) struct Successors<'a> {
    pub(crate) election: Election<'a>,
    /// The members that may take over.
    pub(crate) candidates: Vec<MemberName>,
    /// The members to poll: the candidates and the voters.
    pub(crate) targets: Vec<PeerTarget>,
}

impl<'a> Successors<'a> {
    /// The successors of `me`, a primary on `timeline`. `site` is the one that a request without a candidate asks for.
    pub(crate) fn of(mut election: Election<'a>, me: &MemberName, timeline: Option<Timeline>, site: Option<&str>) -> Self {
        let FailoverRequest { leader, candidate, .. } = &election.request;
        // A manual failover may lose commits.
        election.electorate.take_if(|_| leader.is_none() && candidate.is_some());
        // The lock holder lists every member in `/failsafe` with each renewal.
        (election.failsafe, election.lineage.ceiling) = (false, timeline);
        election.former_leader = election.electorate.is_none().then(|| me.clone());
        election.leader_votes |= candidate.is_some() || site.is_some();
        let is_listed = |member: &&Member| election.electorate.as_ref().is_none_or(|electorate| electorate.includes(&member.name));
        let listed = election.view.members.iter().filter(|member| member.name != *me && !member.record.tags.nofailover()).filter(is_listed);
        let is_wanted =
            |member: &&Member| candidate.as_ref().map_or(site.is_none() || member.record.site() == site, |it| *it == member.name);
        let candidates = listed.clone().filter(is_wanted).filter_map(target).map(|target| target.name).collect();
        let targets = listed.filter(|member| is_wanted(member) || election.quorum() > 0).filter_map(target).collect();
        Self { election, candidates, targets }
    }

    /// The verdict on each candidate. It must have the leader's WAL up to `goal`, or else be within `maximum_lag_on_failover`.
    fn verdicts(&self, reports: &[PeerReport], goal: Option<Lsn>) -> Vec<(Node, Verdict)> {
        let (mut election, leaders) = (self.election.clone(), self.election.lineage.ceiling);
        election.add(reports);
        let verdict = |node: &Node| {
            let lacks = |goal| node.position < goal || node.timeline.zip(leaders).is_some_and(|(theirs, own)| theirs != own);
            let shortfall = match goal {
                _ if node.is_forked() && (goal.is_some() || election.request.leader.is_some()) => Some(Reason::Forked),
                Some(goal) => lacks(goal).then_some(Reason::LacksFinalWal),
                // The operator has chosen the history.
                None if election.policy(node) == Policy::Manual => election.staleness(&Node { history: History::Unknown, ..node.clone() }),
                None => election.staleness(node),
            };
            match node.objections.iter().copied().find(|why| *why != Reason::Forked).or(shortfall) {
                Some(why) => Verdict::Barred(why),
                None if goal.is_none() && election.request.is_empty() => election.elect(node),
                // A planned handover lets the candidate receive all WAL first.
                None => {
                    let timeline = leaders.or(node.timeline);
                    election.elect(&Node { position: Lsn(u64::MAX), timeline, history: History::Unknown, ..node.clone() })
                }
            }
        };
        election.nodes.iter().filter(|node| self.candidates.contains(&node.name)).map(|node| (node.clone(), verdict(node))).collect()
    }

    /// The candidates that have the leader's WAL up to `goal` and would take the lock.
    pub(crate) fn ready(&self, reports: &[PeerReport], goal: Lsn) -> Vec<MemberName> {
        self.verdicts(reports, Some(goal)).into_iter().filter(|(_, verdict)| *verdict == Verdict::Take).map(|(node, _)| node.name).collect()
    }
}

/// Whether another member could take over if this node stepped down.
pub(crate) fn failover_is_possible(c: &mut Cycle<'_>, request: Option<&FailoverRequest>) -> Outcome<bool> {
    Ok(!eligible(c, request, None)?.is_empty())
}

/// The members that could take over; none unless one would win. `unpromoted` is the `/sync` that applies if this node has failed to be
/// promoted. It then votes in that election.
pub(crate) fn eligible(c: &mut Cycle<'_>, request: Option<&FailoverRequest>, unpromoted: Option<SyncRecord>) -> Outcome<Vec<MemberName>> {
    let mut view: Arc<ClusterView> = Arc::clone(&c.view);
    let votes = unpromoted.map(|record| Arc::make_mut(&mut view).sync.record = record).is_some() && view.sync.lists_or_leads(c.me());
    let mut election = Election::new(&view, c.cfg, &c.obs.scope);
    (election.request, election.leader_votes) = (request.cloned().unwrap_or_default(), votes);
    election.lineage =
        if rollback::is_suspected(c) { Lineage::default() } else { Lineage::of(&view, c.state.timelines.forked_members.clone()) };
    // A primary's own position is newer than the one it last published.
    election.last_lsn = election.last_lsn.max(c.obs.server.monitor.lsn().filter(|_| c.is_primary()).unwrap_or_default());
    let successors = Successors::of(election, c.me(), c.state.timeline_as_primary(c.me(), &c.obs.server), None);
    let Election { request, electorate, .. } = &successors.election;
    if successors.candidates.is_empty() {
        let (action, title) = report::action(request);
        c.warn(match request.candidate.as_ref().filter(|_| electorate.is_some()) {
            Some(name) => format!("{title} candidate={name} does not match with sync_standbys={}", view.sync.record.standbys.join(",")),
            None => format!("{action}: candidates list is empty"),
        });
        return Ok(Vec::new());
    }
    let verdicts = successors.verdicts(c.poll(&successors.targets)?, None);
    let has_winner = verdicts.iter().any(|(_, verdict)| *verdict == Verdict::Take);
    let mut eligible = Vec::new();
    c.asked.clear();
    for (node, verdict) in verdicts {
        let obstacle = match verdict {
            Verdict::Take | Verdict::Defer(..) => None,
            Verdict::Wait(Reason::NoQuorum, _) => Some(format!("Quorum requirement {} can not be reached", successors.election.quorum())),
            Verdict::Wait(why, _) | Verdict::Barred(why) => Some(format!("Member {} {}", node.name, report::limitation(why))),
        };
        c.asked.push(report::entry(&node, obstacle.clone().unwrap_or_else(|| "is able to take over".to_owned())));
        match obstacle {
            Some(line) => c.info(line),
            None => eligible.extend(has_winner.then_some(node.name)),
        }
    }
    Ok(eligible)
}
