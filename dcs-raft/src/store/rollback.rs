//! Detects a cluster that was wiped, restored from old files, or recovered from one node.
//!
//! Every response is linearizable and carries a log index, so a lower index is evidence without a second request.

use std::sync::{Mutex, MutexGuard, PoisonError};

use dcs_core::rollback::Detector;

use crate::STORE;
use crate::recovery::GAP;

/// The highest log index and the rollbacks that one client has observed.
#[derive(Debug)]
pub(super) struct History {
    pub(super) detector: Detector,
    /// The highest index since the last rollback. The rollback count changes only while this is locked.
    highest: Mutex<u64>,
}

/// The state of the [`History`] before a request was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub(super) rollbacks: u64,
    index: u64,
}

impl Default for History {
    fn default() -> Self {
        Self { detector: Detector::new(STORE), highest: Mutex::new(0) }
    }
}

impl History {
    pub(super) fn position(&self) -> Position {
        let highest = self.highest();
        Position { rollbacks: self.detector.count(), index: *highest }
    }

    /// Records the `index` of the response to a request that was sent at `sent`. Returns whether this call reported a rollback, because
    /// of the index or because of other `evidence`.
    pub(super) fn observe(&self, sent: Position, index: u64, evidence: Option<String>) -> bool {
        let mut highest = self.highest();
        let seen = sent.index;
        let evidence = match index.checked_sub(seen) {
            None => Some(format!("the log index went back from {seen} to {index}")),
            // Recovery skips `GAP` entries, counted from a log that may be shorter than the one seen here.
            Some(ahead) if seen > 0 && ahead >= GAP / 2 => Some(format!("a recovery moved the log index from {seen} to {index}")),
            Some(_) => evidence,
        };
        let reported = evidence.is_some_and(|evidence| self.detector.report(sent.rollbacks, &evidence));
        if reported {
            *highest = index;
        } else if self.detector.count() == sent.rollbacks {
            *highest = index.max(*highest);
        }
        reported
    }

    fn highest(&self) -> MutexGuard<'_, u64> {
        self.highest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_index_gap_is_reported_as_rollback() {
        let history = History::default();
        assert!(!history.observe(history.position(), GAP + 100, None), "the first response");
        assert!(history.observe(history.position(), 2 * GAP + 90, None));
        assert!(!history.observe(history.position(), 2 * GAP + 91, None));
    }

    #[test]
    fn reordered_responses_cause_no_false_rollback() {
        let history = History::default();
        let first = history.position();
        assert!(!history.observe(first, 100, None) && !history.observe(first, 99, None));
        let second = history.position();
        assert!(history.observe(second, 3, None));
        assert!(!history.observe(second, 4, None) && !history.observe(second, 101, None));
        assert!(!history.observe(history.position(), 5, None));
        assert_eq!(history.detector.count(), 1);
    }
}
