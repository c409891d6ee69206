//! Votes in quorum mode. At most `quorum` listed nodes lack an acknowledged commit, so a node that has at least as much WAL as `quorum + 1`
//! of them has every such commit.

use super::facts::{Election, Node};
use super::history::published;
use crate::decide::state::rollback::cluster_timeline;
use crate::decide::sync::electorate::Electorate;

impl Election<'_> {
    pub(super) fn has_quorum(&self, node: &Node) -> bool {
        // The last leader has all its own commits. Patroni writes `/sync` after a promotion, so a leader on an older timeline may lack the
        // commits of a successor.
        if self.wrote_sync(node) && self.is_on_newest_timeline(node) {
            return true;
        }
        let mut votes = i64::from(self.is_listed(node)) + i64::from(self.leader_votes);
        for voter in &self.nodes {
            if voter.name != node.name && self.votes_for(voter, node) {
                votes += 1;
            }
        }
        votes > self.quorum()
    }

    fn is_on_newest_timeline(&self, node: &Node) -> bool {
        let mut newest = cluster_timeline(self.view);
        for other in &self.nodes {
            if self.is_listed(other) && !other.is_forked() {
                newest = newest.max(other.timeline);
            }
        }
        node.timeline.is_none() || node.timeline >= newest
    }

    /// Whether the position of `voter` proves that it has acknowledged nothing that `node` lacks.
    pub(crate) fn votes_for(&self, voter: &Node, node: &Node) -> bool {
        if !self.counts_votes() || !self.is_listed(voter) {
            return false;
        }
        // A voter need not be eligible, but its position must be known.
        if voter.position.is_zero() {
            return false;
        }
        self.is_comparable(voter, node) && !self.may_have_more_wal(voter, node)
    }

    fn is_comparable(&self, voter: &Node, node: &Node) -> bool {
        if voter.shared_position().is_some() || node.shared_position().is_none() {
            return true;
        }
        // An abandoned timeline with an unknown branch point may have any commit from before the current one.
        let current = Some(published(self.view));
        voter.timeline < current && node.timeline >= current
    }

    pub(super) fn counts_votes(&self) -> bool {
        self.electorate.as_ref().is_some_and(Electorate::counts_votes)
    }

    pub(crate) fn quorum(&self) -> i64 {
        match &self.electorate {
            Some(electorate) if electorate.counts_votes() => electorate.quorum(),
            _ => 0,
        }
    }

    /// Whether `/sync` names `node`, or does not restrict the election.
    pub(super) fn is_listed(&self, node: &Node) -> bool {
        self.electorate.as_ref().is_none_or(|electorate| electorate.includes(&node.name))
    }

    pub(crate) fn wrote_sync(&self, node: &Node) -> bool {
        self.electorate.as_ref().is_some_and(|electorate| electorate.is_led_by(&node.name))
    }
}
