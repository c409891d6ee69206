//! The state of a stray timeline: a timeline of this node that the cluster has not adopted.

use dcs_core::model::Timeline;

use super::standing::Fork;

/// The evidence of a stray timeline. It applies until the node leads or rejoins. The store marker keeps it for the next agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stray {
    /// Whether this node's timeline lacks a leader's commits although its ID is not lower.
    pub(crate) lacks_commits: bool,
    /// A timeline beyond `/history` on which this node was a primary while `/sync` named another leader.
    pub(crate) unelected_timeline: Option<Timeline>,
    /// Whether an operator has promoted this node, and it has not held the lock since. A lock request with an unknown outcome counts too.
    pub(crate) is_manual: bool,
}

impl Stray {
    pub(crate) fn fork(self) -> Option<Fork> {
        (self.lacks_commits || self.is_manual).then_some(Fork { is_manual: self.is_manual, ..Fork::default() })
    }
}

/// The first manual promotion since the node last led or followed a leader. The WAL before it can contain a leader's commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ManualPromotion {
    /// The timeline that the promotion began. After a crash it is unknown until the server runs again.
    pub(crate) timeline: Option<Timeline>,
    /// Whether the standby was on a fork already.
    pub(crate) has_left_fork: bool,
}

/// Records that the server was a standby without the lock, so that the next agent recognizes a manual promotion that no agent has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FollowerRecord {
    /// The standby's timeline, if the agent knew it.
    pub(crate) timeline: Option<Timeline>,
    /// Whether that timeline was a fork.
    pub(crate) is_fork: bool,
}
