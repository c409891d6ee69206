//! Detects stale responses to relaxed reads.
//!
//! A former leader, or any server with `stale`, may respond without our own writes. If the index is lower than one already seen or written,
//! the read is repeated in consistent mode. Indexes can also decrease legitimately (see [`crate::views`]), which costs one extra read.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The highest index seen under each prefix.
#[derive(Debug, Default)]
pub(crate) struct Freshness(Mutex<HashMap<String, Mark>>);

/// What an answer must at least show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    index: u64,
    /// Counts own changes without an index.
    changes: u64,
    /// Those that a consistent answer has shown.
    shown: u64,
}

impl Mark {
    /// The highest index seen.
    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    /// Whether a relaxed answer can show that at all.
    pub(crate) fn may_be_met(&self) -> bool {
        self.changes == self.shown
    }

    /// Whether a relaxed answer with this index shows everything that we know to have happened.
    pub(crate) fn is_met_by(&self, index: u64) -> bool {
        self.may_be_met() && index >= self.index
    }
}

impl Freshness {
    fn marks(&self) -> MutexGuard<'_, HashMap<String, Mark>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What an answer about `prefix` that is asked for now must show. From now on our own writes count, also while the very
    /// first answer is under way; nothing is known about those before, so that answer has to be a consistent one.
    pub(crate) fn mark(&self, prefix: &str) -> Mark {
        *self.marks().entry(prefix.to_owned()).or_insert(Mark { index: 0, changes: 1, shown: 0 })
    }

    /// A key was written at `index`.
    pub(crate) fn wrote(&self, key: &str, index: u64) {
        for (_, mark) in self.marks().iter_mut().filter(|(prefix, _)| key.starts_with(prefix.as_str())) {
            mark.index = mark.index.max(index);
        }
    }

    /// We have deleted a key, or may have written it: no index tells.
    pub(crate) fn may_have_changed(&self, key: &str) {
        for (_, mark) in self.marks().iter_mut().filter(|(prefix, _)| key.starts_with(prefix.as_str())) {
            mark.changes += 1;
        }
    }

    /// Records an accepted relaxed response.
    pub(crate) fn saw(&self, prefix: &str, index: u64) {
        if let Some(mark) = self.marks().get_mut(prefix) {
            mark.index = mark.index.max(index);
        }
    }

    /// A consistent answer, asked for when the mark was `before`. It is the truth of then, even if its index is lower.
    pub(crate) fn saw_truth(&self, prefix: &str, before: Mark, index: u64) {
        let mut marks = self.marks();
        let Some(mark) = marks.get_mut(prefix) else { return };
        mark.shown = mark.shown.max(before.changes);
        mark.index = if mark.index == before.index { index } else { mark.index.max(index) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIX: &str = "/service/demo/";

    fn seen(index: u64) -> Freshness {
        let freshness = Freshness::default();
        let before = freshness.mark(PREFIX);
        assert!(!before.is_met_by(u64::MAX), "the first answer is a consistent one");
        freshness.saw_truth(PREFIX, before, index);
        freshness
    }

    fn meets(freshness: &Freshness, index: u64) -> bool {
        freshness.mark(PREFIX).is_met_by(index)
    }

    #[test]
    fn an_answer_from_before_our_own_write_is_not_believed() {
        let freshness = seen(10);
        freshness.wrote("/service/demo/status", 12);
        freshness.wrote("/service/demo2/status", 99);
        assert!(!meets(&freshness, 11));
        assert!(meets(&freshness, 12));
        freshness.saw(PREFIX, 20);
        assert!(!meets(&freshness, 19));
    }

    #[test]
    fn what_we_write_while_the_first_answer_is_under_way_is_not_hidden_by_the_next() {
        let freshness = Freshness::default();
        let before = freshness.mark(PREFIX);
        freshness.wrote("/service/demo/status", 12);
        freshness.saw_truth(PREFIX, before, 10);
        assert!(!meets(&freshness, 11));
        assert!(meets(&freshness, 12));

        let freshness = Freshness::default();
        let before = freshness.mark(PREFIX);
        freshness.may_have_changed("/service/demo/sync");
        freshness.saw_truth(PREFIX, before, 10);
        assert!(!meets(&freshness, 1000), "it was deleted after the answer was asked for");
        freshness.saw_truth(PREFIX, freshness.mark(PREFIX), 12);
        assert!(meets(&freshness, 12));
    }

    #[test]
    fn after_a_deletion_of_our_own_only_a_consistent_answer_is_believed() {
        let freshness = seen(10);
        let before = freshness.mark(PREFIX);
        freshness.may_have_changed("/service/demo/sync");
        assert!(!meets(&freshness, 1000));
        // It was asked before the deletion, and need not show it.
        freshness.saw_truth(PREFIX, before, 11);
        assert!(!meets(&freshness, 1000));
        freshness.saw_truth(PREFIX, freshness.mark(PREFIX), 12);
        assert!(meets(&freshness, 12));
    }

    #[test]
    fn an_index_that_really_went_down_is_accepted_after_one_question() {
        let freshness = seen(9000);
        assert!(!meets(&freshness, 100));
        freshness.saw_truth(PREFIX, freshness.mark(PREFIX), 100);
        assert!(meets(&freshness, 100));
        let before = freshness.mark(PREFIX);
        freshness.wrote("/service/demo/leader", 130);
        freshness.saw_truth(PREFIX, before, 110);
        assert!(!meets(&freshness, 120), "the write happened while the question was under way");
    }
}
