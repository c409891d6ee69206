//! Tracks whether a joining member makes progress. No I/O.

use super::live::Live;

/// The number of ended attempts at which a node counts as failing repeatedly. A successful join has only one clone and one start.
const MAX_ATTEMPTS: u32 = 8;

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
        // A busy host may miss a request during a long clone, which does not count as the end of an attempt.
        let Some(node) = node else { return is_working };
        if self.was_working && !is_working {
            self.attempts += 1;
        }
        let has_replayed = node.position > self.position;
        (self.was_working, self.position) = (is_working, node.position);
        is_working || has_replayed
    }

    pub(super) fn keeps_failing(&self) -> bool {
        self.attempts >= MAX_ATTEMPTS
    }
}
