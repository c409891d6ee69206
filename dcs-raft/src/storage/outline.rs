//! Validates a batch against the stored state. All storages use it, so that the simulation accepts the same batches as a disk and nothing
//! is written that cannot be reopened.

use crate::storage::{Batch, HardState};

/// An invalid batch. No part of it was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// Entries are missing between the log and the batch, or inside the batch.
    #[error("entry {found} does not follow entry {previous}")]
    Gap {
        /// The index of the preceding entry.
        previous: u64,
        /// The index of the entry that does not follow it.
        found: u64,
    },
    /// An entry that is already in the snapshot would be replaced.
    #[error("entry {index} is in the snapshot up to entry {snapshot}")]
    Settled {
        /// The index of the entry.
        index: u64,
        /// The last entry in the snapshot.
        snapshot: u64,
    },
    /// An entry has a lower term than its predecessor.
    #[error("entry {index} of term {term} comes after one of term {previous}")]
    TermGoesBack {
        /// The index of the entry.
        index: u64,
        /// The entry's term.
        term: u64,
        /// The term of the preceding entry.
        previous: u64,
    },
    /// The batch's snapshot is older than the stored one.
    #[error("a snapshot up to entry {found} after one up to entry {previous}")]
    SnapshotGoesBack {
        /// The index of the stored snapshot.
        previous: u64,
        /// The index of the batch's snapshot.
        found: u64,
    },
    /// Compaction would leave a gap between the snapshot and the log.
    #[error("entries up to {through} cannot be compacted: the snapshot ends at {snapshot}")]
    Needed {
        /// The index up to which the batch would discard the log.
        through: u64,
        /// The last entry in the snapshot.
        snapshot: u64,
    },
    /// The batch lowers the stored term, or changes the vote within a term.
    #[error("{found:?} contradicts the stored term and vote {promised:?}")]
    PromiseBroken {
        /// The stored hard state.
        promised: HardState,
        /// The batch's hard state.
        found: HardState,
    },
    /// The commit index is past the end of the log.
    #[error("entry {commit} cannot be committed: the log ends at {last}")]
    CommitBeyondLog {
        /// The commit index.
        commit: u64,
        /// The index of the last entry.
        last: u64,
    },
    /// The node belongs to another cluster already.
    #[error("the node belongs to another cluster already")]
    FoundedBefore,
}

/// A storage's hard state and log bounds, without the entries or the snapshot data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Outline {
    pub(crate) hard_state: HardState,
    pub(crate) snapshot_index: u64,
    pub(crate) snapshot_term: u64,
    pub(crate) last_index: u64,
    pub(crate) last_term: u64,
}

/// The effect of a batch on the log, and the resulting outline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    /// Entries up to this index are deleted.
    pub(crate) forget_through: u64,
    /// Entries from this index on are deleted before the batch's entries are appended.
    pub(crate) replace_from: u64,
    pub(crate) outline: Outline,
}

impl Outline {
    /// Validates a batch and computes its effect. Writing a batch is idempotent.
    ///
    /// `term_of` returns the term of a stored entry.
    pub(crate) fn after<E: From<BatchError>>(
        &self,
        batch: &Batch,
        mut term_of: impl FnMut(u64) -> Result<Option<u64>, E>,
    ) -> Result<Change, E> {
        let mut next = *self;
        // The log is deleted up to `forget_through` and from `replace_from` on.
        let mut forget_through = self.snapshot_index;
        let mut replace_from = self.last_index + 1;

        if let Some(snapshot) = &batch.snapshot {
            if snapshot.index < self.snapshot_index {
                return Err(BatchError::SnapshotGoesBack { previous: self.snapshot_index, found: snapshot.index }.into());
            }
            next.snapshot_index = snapshot.index;
            next.snapshot_term = snapshot.term;
            forget_through = snapshot.index;
            // A log that lacks the snapshot's last entry, or has a different one there, does not continue the snapshot.
            if self.term_at(snapshot.index, &mut term_of)? != Some(snapshot.term) {
                replace_from = snapshot.index + 1;
            }
        }
        if let Some(through) = batch.forget_through
            && through > next.snapshot_index
        {
            if batch.snapshot.is_none() || through < self.last_index {
                return Err(BatchError::Needed { through, snapshot: next.snapshot_index }.into());
            }
            replace_from = next.snapshot_index + 1;
        }
        if let Some(first) = batch.entries.first() {
            if first.index <= next.snapshot_index {
                return Err(BatchError::Settled { index: first.index, snapshot: next.snapshot_index }.into());
            }
            let end = replace_from.max(next.snapshot_index + 1);
            if first.index > end {
                return Err(BatchError::Gap { previous: end - 1, found: first.index }.into());
            }
            replace_from = first.index;
        }
        replace_from = replace_from.max(next.snapshot_index + 1);

        next.last_index = replace_from - 1;
        next.last_term = if next.last_index == next.snapshot_index {
            next.snapshot_term
        } else {
            self.term_at(next.last_index, &mut term_of)?.unwrap_or_default()
        };
        for entry in &batch.entries {
            if entry.index != next.last_index + 1 {
                return Err(BatchError::Gap { previous: next.last_index, found: entry.index }.into());
            }
            if entry.term < next.last_term {
                return Err(BatchError::TermGoesBack { index: entry.index, term: entry.term, previous: next.last_term }.into());
            }
            next.last_index = entry.index;
            next.last_term = entry.term;
        }

        if let Some(state) = batch.hard_state {
            let promised = self.hard_state;
            let other_vote = state.term == promised.term && promised.vote != 0 && state.vote != promised.vote;
            if state.term < promised.term || other_vote {
                return Err(BatchError::PromiseBroken { promised, found: state }.into());
            }
            next.hard_state = state;
        }
        // A snapshot contains only committed entries, even if the hard state does not record that yet.
        next.hard_state.commit = next.hard_state.commit.max(next.snapshot_index);
        if next.hard_state.commit > next.last_index {
            return Err(BatchError::CommitBeyondLog { commit: next.hard_state.commit, last: next.last_index }.into());
        }
        Ok(Change { forget_through, replace_from, outline: next })
    }

    fn term_at<E>(&self, index: u64, term_of: &mut impl FnMut(u64) -> Result<Option<u64>, E>) -> Result<Option<u64>, E> {
        if index > self.last_index {
            Ok(None)
        } else if index == self.last_index {
            Ok(Some(self.last_term))
        } else if index == self.snapshot_index {
            Ok(Some(self.snapshot_term))
        } else {
            term_of(index)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{LogEntry, SnapshotData};

    /// A snapshot up to entry 10 of term 2, and entries 11 to 20 of term 3.
    const STORED: Outline = Outline {
        hard_state: HardState { term: 4, vote: 7, commit: 15 },
        snapshot_index: 10,
        snapshot_term: 2,
        last_index: 20,
        last_term: 3,
    };

    fn after(batch: &Batch) -> Result<Change, BatchError> {
        STORED.after(batch, |_| Ok(Some(3)))
    }

    fn entry(index: u64, term: u64) -> LogEntry {
        LogEntry { index, term, ..LogEntry::default() }
    }

    fn snapshot(index: u64, term: u64) -> Option<SnapshotData> {
        Some(SnapshotData { index, term, ..SnapshotData::default() })
    }

    #[test]
    fn new_entries_replace_the_log_suffix() {
        let change = after(&Batch { entries: vec![entry(16, 4)], ..Batch::default() }).unwrap();
        assert_eq!((change.replace_from, change.outline.last_index, change.outline.last_term), (16, 16, 4));
    }

    #[test]
    fn own_snapshot_keeps_later_entries() {
        let change = after(&Batch { snapshot: snapshot(14, 3), ..Batch::default() }).unwrap();
        assert_eq!((change.forget_through, change.replace_from), (14, 21));
        assert_eq!((change.outline.snapshot_index, change.outline.last_index), (14, 20));
    }

    #[test]
    fn diverging_snapshot_drops_the_whole_log() {
        let other_term = after(&Batch { snapshot: snapshot(15, 5), ..Batch::default() }).unwrap();
        assert_eq!((other_term.replace_from, other_term.outline.last_index, other_term.outline.last_term), (16, 15, 5));
        let ahead = after(&Batch { snapshot: snapshot(30, 3), ..Batch::default() }).unwrap();
        assert_eq!((ahead.replace_from, ahead.outline.last_index, ahead.outline.hard_state.commit), (31, 30, 30));
        let explicit = Batch { snapshot: snapshot(15, 3), forget_through: Some(u64::MAX), entries: vec![entry(16, 3)], ..Batch::default() };
        assert_eq!(after(&explicit).unwrap().outline.last_index, 16);
    }

    #[test]
    fn inconsistent_batches_are_rejected() {
        let refused = |batch: Batch| after(&batch).unwrap_err();
        assert_eq!(refused(Batch { entries: vec![entry(22, 3)], ..Batch::default() }), BatchError::Gap { previous: 20, found: 22 });
        assert_eq!(
            refused(Batch { entries: vec![entry(21, 3), entry(23, 3)], ..Batch::default() }),
            BatchError::Gap { previous: 21, found: 23 }
        );
        assert_eq!(refused(Batch { entries: vec![entry(10, 3)], ..Batch::default() }), BatchError::Settled { index: 10, snapshot: 10 });
        assert_eq!(
            refused(Batch { entries: vec![entry(21, 2)], ..Batch::default() }),
            BatchError::TermGoesBack { index: 21, term: 2, previous: 3 }
        );
        assert_eq!(
            refused(Batch { snapshot: snapshot(9, 2), ..Batch::default() }),
            BatchError::SnapshotGoesBack { previous: 10, found: 9 }
        );
        assert_eq!(refused(Batch { forget_through: Some(11), ..Batch::default() }), BatchError::Needed { through: 11, snapshot: 10 });
        assert_eq!(
            refused(Batch { forget_through: Some(16), snapshot: snapshot(15, 3), ..Batch::default() }),
            BatchError::Needed { through: 16, snapshot: 15 }
        );
        let state = |term, vote, commit| Batch { hard_state: Some(HardState { term, vote, commit }), ..Batch::default() };
        assert!(matches!(refused(state(3, 7, 15)), BatchError::PromiseBroken { .. }));
        assert!(matches!(refused(state(4, 8, 15)), BatchError::PromiseBroken { .. }));
        assert_eq!(refused(state(4, 7, 21)), BatchError::CommitBeyondLog { commit: 21, last: 20 });
        assert_eq!(
            refused(Batch { entries: vec![entry(14, 3)], ..Batch::default() }),
            BatchError::CommitBeyondLog { commit: 15, last: 14 }
        );
    }
}
