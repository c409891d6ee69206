//! The election. It asks four questions about a node:
//!
//! 1. Can another node still write?
//! 2. Does this node have the required history?
//! 3. Can it serve?
//! 4. Is another node preferred?
//!
//! The answers that concern the node alone come first, because no node may defer to one that they bar.

use dcs_core::model::MemberName;

use super::facts::{Election, Node, exceeds_lag};
use super::history::published;
use super::lineage::History;
use super::policy::Policy;
use crate::decide::failsafe;
use crate::decide::peers::is_listed_as_primary;
use crate::decide::state::reason::Reason;
use crate::decide::state::rollback::cluster_timeline;
use crate::decide::sync::electorate::Electorate;
use crate::settings::SyncMode;

/// What a node does about a free lock. If several nodes take it, the store decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Take,
    /// It leaves the lock to this member, which is not barred.
    Defer(Reason, MemberName),
    /// It waits for time to pass, or for this member.
    Wait(Reason, Option<MemberName>),
    Barred(Reason),
}

impl Verdict {
    /// Why the node does not take the lock, and the member concerned.
    pub(crate) fn refusal(&self) -> Option<(Reason, Option<&MemberName>)> {
        match self {
            Self::Take => None,
            Self::Defer(why, to) => Some((*why, Some(to))),
            Self::Wait(why, on) => Some((*why, on.as_ref())),
            Self::Barred(why) => Some((*why, None)),
        }
    }
}

impl Election<'_> {
    /// The verdict on `node`, given the other nodes.
    pub(crate) fn elect(&self, node: &Node) -> Verdict {
        let applies = |why: &Reason| !self.waives(node, *why);
        let first = |found: Vec<(Reason, Option<&Node>)>| {
            found.into_iter().filter(|(why, _)| applies(why)).find_map(|(why, other)| Some((why, other?.name.clone())))
        };
        if let Some(why) = self.bar(node) {
            Verdict::Barred(why)
        } else if let Some(why) = self.delays.iter().copied().find(applies) {
            Verdict::Wait(why, None)
        } else if let Some((why, other)) = first(self.writers(node)).or_else(|| first(self.doubts(node))) {
            Verdict::Wait(why, Some(other))
        } else if let Some((why, other)) = first(self.preferred(node)) {
            Verdict::Defer(why, other)
        } else if node.is_forked() && self.is_recent && self.may_leader_return(node) && applies(&Reason::Forked) {
            Verdict::Wait(Reason::Forked, None)
        } else if !self.has_quorum(node) && applies(&Reason::NoQuorum) {
            Verdict::Wait(Reason::NoQuorum, None)
        } else {
            Verdict::Take
        }
    }

    pub(super) fn policy(&self, node: &Node) -> Policy {
        // The leader of a switchover may have failed instead of handing over.
        let is_proven = self.quorum() == 0 && (self.cfg.pause || (self.has_final_wal(node) && !self.is_outside_failsafe(node)));
        match (self.is_named(node), &self.request.leader) {
            (true, None) => Policy::Manual,
            (true, Some(_)) if is_proven => Policy::Switchover,
            (false, None) if self.after_rollback => Policy::Rollback,
            _ => Policy::Failover,
        }
    }

    fn waives(&self, node: &Node, why: Reason) -> bool {
        self.policy(node).waives(self.cfg.pause, why)
    }

    /// Whether a request lets `node` take the lock without a comparison.
    pub(crate) fn is_appointed(&self, node: &Node) -> bool {
        matches!(self.policy(node), Policy::Switchover | Policy::Manual)
    }

    /// What excludes `node`, whatever the other nodes report.
    pub(crate) fn bar(&self, node: &Node) -> Option<Reason> {
        let paused = match (&self.request.leader, &self.request.candidate) {
            (None, None) => Reason::Paused,
            (Some(_), None) => Reason::NoCandidate,
            (_, Some(_)) => Reason::NotNamed,
        };
        // In quorum mode an unlisted node can win by votes, but not on a timeline that a manual promotion may have begun.
        let may_get_votes = self.voters().is_some() && self.request.leader.is_none() && node.timeline <= Some(published(self.view));
        let unlisted = if self.view.sync.lists_or_leads(&node.name) { Reason::Recloned } else { Reason::NotSynchronous };
        let found = [
            (self.cfg.pause && !self.is_named(node)).then_some(paused),
            (self.cfg.synchronous_mode != SyncMode::Off && self.view.sync.damaged).then_some(Reason::SyncDamaged),
            self.is_outside_failsafe(node).then_some(Reason::NotInFailsafe),
            (!self.is_listed(node) && !may_get_votes).then_some(unlisted),
            (self.is_handover && !self.steps_down(node) && !self.has_final_wal(node)).then_some(Reason::LacksFinalWal),
            self.staleness(node),
        ];
        node.objections.iter().copied().chain(found.into_iter().flatten()).find(|why| !self.waives(node, *why))
    }

    /// What `maximum_lag_on_failover` and `check_timeline` hold against `node`.
    pub(crate) fn staleness(&self, node: &Node) -> Option<Reason> {
        match node.timeline {
            _ if exceeds_lag(self.cfg, self.lag(node)) => Some(Reason::Lag),
            _ if !self.cfg.check_timeline || self.cfg.standby_cluster.is_some() => None,
            None => Some(Reason::NoTimeline),
            timeline => (timeline < cluster_timeline(self.view)).then_some(Reason::OldTimeline),
        }
    }

    pub(crate) fn lag(&self, node: &Node) -> u64 {
        self.last_lsn.saturating_sub(node.counted().unwrap_or(node.position))
    }

    /// Whether `node` has the last WAL of the leader of a switchover. Only a published successor's timeline proves that as well as its own.
    fn has_final_wal(&self, node: &Node) -> bool {
        let differs = |(own, last)| own < last || (own > last && node.history == History::Unknown);
        let has_it = self.lag(node) == 0 && !node.is_forked() && !node.timeline.zip(self.final_timeline).is_some_and(differs);
        has_it || self.cfg.standby_cluster.is_some()
    }

    /// The members that may still accept writes.
    fn writers(&self, node: &Node) -> Vec<(Reason, Option<&Node>)> {
        // If only its lock was deleted, the member key, which expires with the lease, remains. A voter that misses this election could
        // go on acknowledging its commits.
        let has_lease = |other: &Node| {
            let has_key =
                self.view.member(&other.name).is_some_and(|key| key.handle.is_some()) && is_listed_as_primary(self.view, &other.name);
            self.voters().is_some() && self.wrote_sync(other) && other.has(Reason::Unreachable) && has_key && self.is_recent
        };
        vec![(Reason::PrimaryAlive, self.find(node, |other| other.has(Reason::Primary))), (Reason::LeaderLease, self.find(node, has_lease))]
    }

    /// The members that may have commits which `node` lacks, although it does not defer to them.
    fn doubts(&self, node: &Node) -> Vec<(Reason, Option<&Node>)> {
        let is_unpublished = |other: &Node| {
            let awaited = match self.bar(other) {
                // The last leader lags while it replays its own WAL. Lag does not prove that a listed node has no acknowledged commit.
                Some(Reason::Lag) => self.competes(other) && (self.is_recent || self.electorate.is_some()),
                // It may be about to report a store rollback.
                bar => self.electorate.is_some() && self.is_recent && (!self.is_listed(other) || bar == Some(Reason::NoFailover)),
            };
            awaited
                && other.history == History::Unknown
                && node.timeline.is_some_and(|own| other.timeline > Some(own.max(published(self.view))))
        };
        let is_pending = |other: &Node| self.awaits_positions && self.bar(other) == Some(Reason::NoPosition);
        let silent = self.nodes.iter().find(|other| other.position.is_zero() && self.policy(node) == Policy::Rollback);
        let ahead = self.ahead_of(node).filter(|_| self.after_rollback).map(|(why, other)| (why, Some(other)));
        let others =
            [(Reason::UnpublishedTimeline, self.find(node, is_unpublished)), (Reason::PositionPending, self.find(node, is_pending))];
        ahead.into_iter().chain([(Reason::RollbackSilent, silent)]).chain(others).collect()
    }

    /// Any member that is a primary or has WAL which `node` lacks, whether or not it may lead.
    pub(crate) fn ahead_of(&self, node: &Node) -> Option<(Reason, &Node)> {
        let other = self.find(node, |other| other.has(Reason::Primary) || other.compare(node).is_gt())?;
        let behind = if other.timeline > node.timeline { Reason::RollbackTimeline } else { Reason::RollbackBehind };
        Some((if other.has(Reason::Primary) { Reason::PrimaryAlive } else { behind }, other))
    }

    /// The members to which `node` leaves the lock.
    fn preferred(&self, node: &Node) -> Vec<(Reason, Option<&Node>)> {
        let is_level = |other: &Node| other.compare(node).is_ge();
        let is_candidate =
            |other: &Node| self.is_named(other) && self.bar(other).is_none() && (self.is_appointed(other) || is_level(other));
        // In a standby cluster the successor gets its WAL from the remote cluster.
        let succeeds = |other: &Node| {
            self.steps_down(node) && (is_level(other) || self.cfg.standby_cluster.is_some()) && self.elect(other) == Verdict::Take
        };
        let has_led = |other: &Node| self.former_leader.as_ref() == Some(&other.name) || self.steps_down(other);
        let ties = |other: &Node| self.is_rival(other) && is_level(other) && other.priority > 0 && !has_led(other) && !self.is_named(node);
        // A member without a key has lost the store, and cannot carry out a request.
        let is_registered = |other: &Node| self.view.member(&other.name).is_some();
        vec![
            (Reason::Candidate, self.find(node, |other| is_registered(other) && is_candidate(other))),
            (Reason::SteppedDown, self.find(node, |other| is_registered(other) && succeeds(other))),
            (Reason::MoreWal, self.rival_ahead_of(node)),
            (Reason::Site, self.find(node, |other| ties(other) && other.site > node.site)),
            (Reason::Priority, self.find(node, |other| ties(other) && other.site == node.site && other.priority > node.priority)),
        ]
    }

    /// A member that may lead and has more of the leader's WAL than `node`.
    pub(crate) fn rival_ahead_of(&self, node: &Node) -> Option<&Node> {
        self.find(node, |other| self.is_rival(other) && other.compare(node).is_gt())
    }

    /// Whether a better candidate would defer to `node` if it compared only LSNs, like Patroni, or timeline IDs, like Quorate 0.1.0.
    pub(crate) fn misleads(&self, node: &Node) -> bool {
        let looks_behind = |other: &Node| other.position < node.position || (node.is_forked() && other.timeline < node.timeline);
        let may_lead = |other: &Node| other.objections.is_empty() && self.is_listed(other) && !self.is_outside_failsafe(other);
        self.find(node, |other| may_lead(other) && other.compare(node).is_gt() && looks_behind(other)).is_some()
    }

    /// Whether `voter` shows that it has acknowledged nothing that `node` lacks.
    pub(crate) fn votes_for(&self, voter: &Node, node: &Node) -> bool {
        // An abandoned timeline may have any commit from before the current one.
        let current = Some(published(self.view));
        let is_comparable = voter.counted().is_some() || node.counted().is_none() || (voter.timeline < current && node.timeline >= current);
        let abstains = voter.position.is_zero() || voter.has(Reason::NoFailover) || voter.has(Reason::Watchdog);
        self.voters().is_some() && self.is_listed(voter) && !abstains && is_comparable && voter.compare(node).is_le()
    }

    fn has_quorum(&self, node: &Node) -> bool {
        // Patroni writes `/sync` after a promotion, so on an older timeline the leader in it may lack a successor's commits.
        let newest = self.nodes.iter().filter(|other| self.is_listed(other) && !other.is_forked()).map(|other| other.timeline).max();
        let is_newest = node.timeline.is_none_or(|own| Some(own) >= newest.flatten().max(cluster_timeline(self.view)));
        let others = self.nodes.iter().filter(|voter| voter.name != node.name && self.votes_for(voter, node)).count();
        let votes = others + usize::from(self.is_listed(node)) + usize::from(self.leader_votes);
        (self.wrote_sync(node) && is_newest) || i64::try_from(votes).is_ok_and(|votes| votes > self.quorum())
    }

    /// Whether another node has given up the lock but is still a member, as when its agent restarts.
    fn may_leader_return(&self, node: &Node) -> bool {
        self.former_leader.as_ref().is_some_and(|leader| *leader != node.name && self.view.member(leader).is_some())
    }

    fn is_rival(&self, node: &Node) -> bool {
        self.competes(node) && self.bar(node).is_none()
    }

    /// Whether others give way to the WAL of `node`. The extra WAL of the leader in `/sync` was never acknowledged. The leader of a
    /// switchover has one `ttl` to take the lock back, which a Patroni agent never does.
    fn competes(&self, node: &Node) -> bool {
        let may_return = self.electorate.is_none() && self.cfg.standby_cluster.is_none() && self.is_recent;
        self.is_listed(node) && !self.wrote_sync(node) && (may_return || !self.steps_down(node))
    }

    /// The first member other than `node` that `fits`.
    fn find(&self, node: &Node, fits: impl Fn(&Node) -> bool) -> Option<&Node> {
        self.nodes.iter().find(|other| other.name != node.name && fits(other))
    }

    fn voters(&self) -> Option<&Electorate> {
        self.electorate.as_ref().filter(|electorate| electorate.counts_votes())
    }

    pub(crate) fn quorum(&self) -> i64 {
        self.voters().map_or(0, Electorate::quorum)
    }

    fn is_listed(&self, node: &Node) -> bool {
        self.electorate.as_ref().is_none_or(|electorate| electorate.includes(&node.name))
    }

    pub(crate) fn wrote_sync(&self, node: &Node) -> bool {
        self.electorate.as_ref().is_some_and(|electorate| electorate.is_led_by(&node.name))
    }

    pub(crate) fn is_named(&self, node: &Node) -> bool {
        self.request.candidate.as_ref() == Some(&node.name)
    }

    pub(crate) fn steps_down(&self, node: &Node) -> bool {
        self.request.leader.as_ref() == Some(&node.name)
    }

    fn is_outside_failsafe(&self, node: &Node) -> bool {
        self.failsafe && failsafe::keeps_out(self.view, &node.name)
    }
}
