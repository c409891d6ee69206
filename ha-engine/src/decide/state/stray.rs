//! What a node knows about a timeline of its own that the cluster has not adopted.

use dcs_core::model::Timeline;

/// It holds until the node leads or rejoins. The store marker keeps it for the next agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stray {
    /// Whether this node's timeline lacks a leader's commits although its ID is not lower.
    pub(crate) lacks_commits: bool,
    /// A timeline beyond `/history` on which this node was a primary while `/sync` or the lock named another leader.
    pub(crate) unelected_timeline: Option<Timeline>,
}
