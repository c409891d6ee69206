//! Results of timeline comparisons with other members.

use std::collections::BTreeSet;

use dcs_core::model::{MemberName, Timeline};

/// The members that a standby has seen on its timeline while streaming, and the result of its last comparison.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedTimeline {
    /// The timeline that this node last streamed from a primary.
    pub(crate) timeline: Option<Timeline>,
    /// The first leader that this node saw on that timeline.
    pub(crate) primary: Option<MemberName>,
    /// That primary and its other streaming standbys.
    pub(crate) members: BTreeSet<MemberName>,
    /// Whether every timeline ID is assumed to be unique.
    pub(crate) assumed: bool,
    pub(crate) last_comparison: ComparisonOutcome,
    /// The member from which the last conclusive comparison found this node diverged.
    pub(crate) diverged_from: Option<String>,
}

/// The outcome of a history comparison with the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ComparisonOutcome {
    /// The leader did not accept connections.
    #[default]
    Unreachable,
    /// The comparison failed although the leader accepts connections, for example because of a wrong rewind password.
    Refused,
    Completed,
}
