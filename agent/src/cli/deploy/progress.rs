//! Judges whether a member that joins makes progress. Pure.

use super::live::Live;

/// A clone and a start each end once. A node whose work ends this often keeps failing.
const MOST_ATTEMPTS: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct Progress {
    was_working: bool,
    attempts: u32,
    position: u64,
}

impl Progress {
    /// Returns whether the node `name` has made progress since the last observation.
    pub(super) fn observe(&mut self, live: &Live, name: &str) -> bool {
        let node = live.nodes.get(name);
        // Without a primary, the member waits for the node that creates the cluster.
        let is_cluster_being_created = live.primary().is_none() && live.nodes.values().any(|other| other.is_working);
        let is_working = is_cluster_being_created || node.is_some_and(|node| node.is_working);
        // A busy host may miss a request during a long clone. That ends no attempt.
        let Some(node) = node else { return is_working };
        if self.was_working && !is_working {
            self.attempts += 1;
        }
        let has_replayed = node.position > self.position;
        (self.was_working, self.position) = (is_working, node.position);
        is_working || has_replayed
    }

    pub(super) fn keeps_failing(&self) -> bool {
        self.attempts >= MOST_ATTEMPTS
    }
}
