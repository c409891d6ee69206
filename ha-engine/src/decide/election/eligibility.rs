//! The rules that exclude a node from an election, regardless of what the other nodes report.

use std::cmp::Ordering;

use super::facts::{Election, Node, exceeds_lag};
use super::history::published;
use super::lineage::History;
use super::policy::Policy;
use crate::decide::failsafe;
use crate::decide::state::reason::Reason;
use crate::decide::state::rollback::cluster_timeline;
use crate::settings::SyncMode;

impl Election<'_> {
    /// Returns the reason why `node` is ineligible: the first objection that its policy does not waive.
    pub(crate) fn bar(&self, node: &Node) -> Option<Reason> {
        let mut objections = node.objections.clone();
        objections.extend(self.maintenance_objection(node));
        if self.cfg.synchronous_mode != SyncMode::Off && self.view.sync.damaged {
            objections.push(Reason::SyncDamaged);
        }
        if self.is_outside_failsafe(node) {
            objections.push(Reason::NotInFailsafe);
        }
        objections.extend(self.sync_key_objection(node));
        let needs_final_wal = self.is_handover && !self.steps_down(node);
        if needs_final_wal && !self.has_final_wal(node) {
            objections.push(Reason::LacksFinalWal);
        }
        objections.extend(self.staleness(node));
        self.first_unwaived(node, &objections)
    }

    /// In maintenance mode, only a named candidate may take the lock.
    fn maintenance_objection(&self, node: &Node) -> Option<Reason> {
        if !self.cfg.pause || self.is_named(node) {
            return None;
        }
        Some(match (&self.request.leader, &self.request.candidate) {
            (None, None) => Reason::Paused,
            (Some(_), None) => Reason::NoCandidate,
            (_, Some(_)) => Reason::NotNamed,
        })
    }

    fn sync_key_objection(&self, node: &Node) -> Option<Reason> {
        if self.is_listed(node) || self.may_win_by_votes(node) {
            return None;
        }
        if self.view.sync.lists_or_leads(&node.name) {
            return Some(Reason::Recloned);
        }
        Some(Reason::NotSynchronous)
    }

    /// In quorum mode an unlisted node can win a failover, but not on a timeline that a manual promotion may have begun.
    fn may_win_by_votes(&self, node: &Node) -> bool {
        if !self.counts_votes() || self.request.leader.is_some() {
            return false;
        }
        node.timeline <= Some(published(self.view))
    }

    /// Returns the objection to `node` that follows from `maximum_lag_on_failover` or `check_timeline`, if any.
    pub(crate) fn staleness(&self, node: &Node) -> Option<Reason> {
        if exceeds_lag(self.cfg, self.lag(node)) && !self.is_exempt_from_lag_limit(node) {
            return Some(Reason::Lag);
        }
        if !self.cfg.check_timeline || self.cfg.standby_cluster.is_some() {
            return None;
        }
        if node.timeline.is_none() {
            return Some(Reason::NoTimeline);
        }
        if node.timeline < cluster_timeline(self.view) {
            return Some(Reason::OldTimeline);
        }
        None
    }

    /// The default lag limit exists to bound the loss of commits. `/sync` and the votes admit only a node with every acknowledged commit,
    /// so the WAL that such a node lacks was never acknowledged to a client.
    fn is_exempt_from_lag_limit(&self, node: &Node) -> bool {
        if !node.lag_exempt || node.is_forked() {
            return false;
        }
        // A leader that is behind its own published position has lost data.
        let sync_key_applies = self.electorate.is_some() && !self.after_rollback;
        sync_key_applies && !self.wrote_sync(node)
    }

    pub(crate) fn lag(&self, node: &Node) -> u64 {
        self.last_lsn.saturating_sub(node.shared_position().unwrap_or(node.position))
    }

    /// Whether `node` has the last WAL of the leader of a switchover.
    fn has_final_wal(&self, node: &Node) -> bool {
        // In a standby cluster, the final WAL is available from the remote cluster.
        if self.cfg.standby_cluster.is_some() {
            return true;
        }
        if self.lag(node) > 0 || node.is_forked() {
            return false;
        }
        let (Some(own), Some(last)) = (node.timeline, self.final_timeline) else {
            return true;
        };
        match own.cmp(&last) {
            Ordering::Less => false,
            Ordering::Equal => true,
            // Only a published successor's timeline is known to contain the leader's.
            Ordering::Greater => node.history != History::Unknown,
        }
    }

    pub(super) fn policy(&self, node: &Node) -> Policy {
        match (self.is_named(node), &self.request.leader) {
            (true, None) => Policy::Manual,
            (true, Some(_)) if self.is_handed_over_to(node) => Policy::Switchover,
            (false, None) if self.after_rollback => Policy::Rollback,
            _ => Policy::Failover,
        }
    }

    /// Whether the switchover was a clean handover to `node`. The leader may have failed instead of handing over.
    fn is_handed_over_to(&self, node: &Node) -> bool {
        if self.quorum() != 0 {
            return false;
        }
        if self.cfg.pause {
            return true;
        }
        !self.leader_has_failed && self.has_final_wal(node) && !self.is_outside_failsafe(node)
    }

    pub(super) fn waives(&self, node: &Node, why: Reason) -> bool {
        self.policy(node).waives(self.cfg.pause, why)
    }

    pub(super) fn first_unwaived(&self, node: &Node, reasons: &[Reason]) -> Option<Reason> {
        reasons.iter().copied().find(|why| !self.waives(node, *why))
    }

    /// Whether a request lets `node` take the lock without comparing its WAL position with the other nodes'.
    pub(crate) fn is_appointed(&self, node: &Node) -> bool {
        matches!(self.policy(node), Policy::Switchover | Policy::Manual)
    }

    pub(crate) fn is_named(&self, node: &Node) -> bool {
        self.request.candidate.as_ref() == Some(&node.name)
    }

    pub(crate) fn steps_down(&self, node: &Node) -> bool {
        self.request.leader.as_ref() == Some(&node.name)
    }

    pub(super) fn is_outside_failsafe(&self, node: &Node) -> bool {
        self.failsafe && failsafe::excludes(self.view, &node.name)
    }
}
