//! Orders the nodes of an election by their WAL. Each node has one rank, so nodes cannot defer to each other in a cycle.

use dcs_core::model::{Lsn, Timeline};

use super::facts::{Election, Node};
use super::history::published;
use super::lineage::History;

/// A node's sort key: a greater rank is further ahead. The fields are compared in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// A timeline that the store does not show may have the commits of a later leader.
    unpublished_timeline: Option<Timeline>,
    /// See [`Node::shared_position`].
    shared_position: Option<Lsn>,
    /// A fork loses to a standby that has as much of the leader's WAL.
    is_shared: bool,
    timeline: Option<Timeline>,
    position: Lsn,
}

impl Election<'_> {
    pub(crate) fn rank(&self, node: &Node) -> Rank {
        let reported = reported_rank(node);
        if !lacks_timeline(node) {
            return reported;
        }
        let unpublished_timeline = self.assumed_timeline(node);
        Rank { unpublished_timeline, timeline: unpublished_timeline.or(Some(published(self.view))), ..reported }
    }

    /// Returns the timeline to assume for a node that reports none: the newest one on which it outranks no eligible node with more WAL.
    /// `None` stands for the published timeline.
    fn assumed_timeline(&self, node: &Node) -> Option<Timeline> {
        if node.position.is_zero() {
            return None;
        }
        let known: Vec<&Node> = self.nodes.iter().filter(|other| !lacks_timeline(other)).collect();
        let mut assumed = known.iter().copied().map(reported_rank).max()?.unpublished_timeline;
        for other in known {
            if other.shared_position() > node.shared_position() && self.bar(other).is_none() {
                assumed = assumed.min(reported_rank(other).unpublished_timeline);
            }
        }
        assumed
    }

    /// Whether `other` may have commits that `node` lacks. Assumed timelines are ignored, because they cannot rule that out.
    pub(super) fn may_have_more_wal(&self, other: &Node, node: &Node) -> bool {
        if lacks_timeline(other) || lacks_timeline(node) {
            return other.shared_position() > node.shared_position();
        }
        self.rank(other) > self.rank(node)
    }
}

/// A fork ranks by its branch point, and needs no timeline.
fn lacks_timeline(node: &Node) -> bool {
    node.timeline.is_none() && !node.is_forked()
}

fn reported_rank(node: &Node) -> Rank {
    let unpublished_timeline = match node.history {
        History::Unknown => node.timeline,
        History::Forked(fork) => fork.origin.map(|(timeline, _)| timeline),
        History::Shared { .. } => None,
    };
    Rank {
        unpublished_timeline,
        shared_position: node.shared_position(),
        is_shared: !node.is_forked(),
        timeline: node.timeline,
        position: node.position,
    }
}
