//! Detects stale responses to relaxed reads.
//!
//! A former leader, or any server with `stale`, may respond without our own writes. If the index is lower than one already seen or written,
//! the read is repeated in consistent mode. Indexes can also decrease legitimately (see [`crate::views`]), which costs one extra read.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The highest index seen under each prefix.
#[derive(Debug, Default)]
pub(crate) struct Freshness(Mutex<HashMap<String, Mark>>);

/// The minimum state that a response must reflect to be accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    index: u64,
    /// The number of this client's changes whose index is unknown.
    changes: u64,
    /// How many of those changes a consistent response has reflected.
    confirmed: u64,
}

impl Mark {
    /// The highest index seen.
    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    /// Whether a relaxed response can satisfy this mark. It cannot while a change with an unknown index is unconfirmed.
    pub(crate) fn may_be_met(&self) -> bool {
        self.changes == self.confirmed
    }

    /// Whether a relaxed response with this index reflects every known change.
    pub(crate) fn is_met_by(&self, index: u64) -> bool {
        self.may_be_met() && index >= self.index
    }
}

impl Freshness {
    fn marks(&self) -> MutexGuard<'_, HashMap<String, Mark>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the mark that a read of `prefix` sent now must satisfy. The first call starts tracking this client's writes, including
    /// those made while the first read is in flight. Earlier writes are unknown, so the first read must be consistent.
    pub(crate) fn mark(&self, prefix: &str) -> Mark {
        *self.marks().entry(prefix.to_owned()).or_insert(Mark { index: 0, changes: 1, confirmed: 0 })
    }

    /// Records that this client wrote `key` at `index`.
    pub(crate) fn record_write(&self, key: &str, index: u64) {
        for (_, mark) in self.marks().iter_mut().filter(|(prefix, _)| key.starts_with(prefix.as_str())) {
            mark.index = mark.index.max(index);
        }
    }

    /// Records a change whose index is unknown: this client deleted `key` or may have written it.
    pub(crate) fn may_have_changed(&self, key: &str) {
        for (_, mark) in self.marks().iter_mut().filter(|(prefix, _)| key.starts_with(prefix.as_str())) {
            mark.changes += 1;
        }
    }

    /// Records an accepted relaxed response.
    pub(crate) fn record_relaxed(&self, prefix: &str, index: u64) {
        if let Some(mark) = self.marks().get_mut(prefix) {
            mark.index = mark.index.max(index);
        }
    }

    /// Records a consistent response to a read sent when the mark was `before`. It is authoritative even if its index is lower.
    pub(crate) fn record_consistent(&self, prefix: &str, before: Mark, index: u64) {
        let mut marks = self.marks();
        let Some(mark) = marks.get_mut(prefix) else { return };
        mark.confirmed = mark.confirmed.max(before.changes);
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
        freshness.record_consistent(PREFIX, before, index);
        freshness
    }

    fn meets(freshness: &Freshness, index: u64) -> bool {
        freshness.mark(PREFIX).is_met_by(index)
    }

    #[test]
    fn response_older_than_own_write_is_rejected() {
        let freshness = seen(10);
        freshness.record_write("/service/demo/status", 12);
        freshness.record_write("/service/demo2/status", 99);
        assert!(!meets(&freshness, 11));
        assert!(meets(&freshness, 12));
        freshness.record_relaxed(PREFIX, 20);
        assert!(!meets(&freshness, 19));
    }

    #[test]
    fn writes_during_the_first_read_are_tracked() {
        let freshness = Freshness::default();
        let before = freshness.mark(PREFIX);
        freshness.record_write("/service/demo/status", 12);
        freshness.record_consistent(PREFIX, before, 10);
        assert!(!meets(&freshness, 11));
        assert!(meets(&freshness, 12));

        let freshness = Freshness::default();
        let before = freshness.mark(PREFIX);
        freshness.may_have_changed("/service/demo/sync");
        freshness.record_consistent(PREFIX, before, 10);
        assert!(!meets(&freshness, 1000), "it was deleted after the answer was asked for");
        freshness.record_consistent(PREFIX, freshness.mark(PREFIX), 12);
        assert!(meets(&freshness, 12));
    }

    #[test]
    fn own_deletion_forces_a_consistent_read() {
        let freshness = seen(10);
        let before = freshness.mark(PREFIX);
        freshness.may_have_changed("/service/demo/sync");
        assert!(!meets(&freshness, 1000));
        // This read was sent before the deletion, so it may not reflect the deletion.
        freshness.record_consistent(PREFIX, before, 11);
        assert!(!meets(&freshness, 1000));
        freshness.record_consistent(PREFIX, freshness.mark(PREFIX), 12);
        assert!(meets(&freshness, 12));
    }

    #[test]
    fn lower_index_is_accepted_after_one_consistent_read() {
        let freshness = seen(9000);
        assert!(!meets(&freshness, 100));
        freshness.record_consistent(PREFIX, freshness.mark(PREFIX), 100);
        assert!(meets(&freshness, 100));
        let before = freshness.mark(PREFIX);
        freshness.record_write("/service/demo/leader", 130);
        freshness.record_consistent(PREFIX, before, 110);
        assert!(!meets(&freshness, 120), "the write happened while the question was under way");
    }
}
