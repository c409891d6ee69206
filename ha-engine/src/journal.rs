//! The decision journal: what this node changed, refused or detected, and why. It keeps the newest few hundred records in memory.
//!
//! A cycle that repeats the previous result adds no entry. It updates the existing entry's count and last time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

#[doc(inline)]
pub use crate::decide::journal::{Candidate, Fact, Outcome, Record, Rule};
pub use crate::types::credentials::without_credentials;

/// How many entries are kept.
pub const CAPACITY: usize = 512;
/// How many entries are searched for a repetition. A retried operation leaves several records per attempt.
const REPEAT_SEARCH_DEPTH: usize = 8;
/// The maximum age of an entry that counts as repeated.
const REPEATED_WITHIN: Duration = Duration::from_secs(60);

/// A record with its timestamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The sequence number.
    pub number: u64,
    /// The first occurrence.
    pub first: Timestamp,
    /// The last occurrence.
    pub last: Timestamp,
    /// The number of occurrences.
    pub count: u64,
    /// The record, with the facts of the last occurrence.
    pub record: Record,
}

/// The journal of one node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Journal {
    entries: Arc<VecDeque<Arc<Entry>>>,
    next: u64,
    /// The numbers of the entries that were added or repeated by the last cycle that had records.
    current: Vec<u64>,
}

impl Journal {
    /// Returns all entries, oldest first.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter().map(AsRef::as_ref)
    }

    /// Returns the number of older entries that have been dropped.
    pub fn forgotten(&self) -> u64 {
        self.next - u64::try_from(self.entries.len()).unwrap_or_default()
    }

    /// Adds the records of one cycle, or of one event between cycles.
    pub(crate) fn append(&mut self, records: Vec<Record>, at: Timestamp) {
        if records.is_empty() {
            return;
        }
        let entries = Arc::make_mut(&mut self.entries);
        let mut current = Vec::with_capacity(records.len());
        for record in records {
            let record = redacted(record).bounded();
            let recent = |entry: &Entry| {
                let since = at.duration_since(entry.last);
                self.current.contains(&entry.number) || since <= jiff::SignedDuration::try_from(REPEATED_WITHIN).unwrap_or_default()
            };
            let same = entries
                .iter_mut()
                .rev()
                .take(REPEAT_SEARCH_DEPTH)
                .find(|entry| !current.contains(&entry.number) && entry.record.says_the_same_as(&record) && recent(entry));
            let number = match same {
                Some(entry) => {
                    let entry = Arc::make_mut(entry);
                    (entry.last, entry.count, entry.record) = (at, entry.count + 1, record);
                    entry.number
                }
                None => {
                    let number = self.next;
                    self.next += 1;
                    entries.push_back(Arc::new(Entry { number, first: at, last: at, count: 1, record }));
                    number
                }
            };
            current.push(number);
        }
        while entries.len() > CAPACITY {
            entries.pop_front();
        }
        self.current = current;
    }
}

/// Removes credentials from `record`. Records quote other programs' output, and the API routes that serve them are unauthenticated.
fn redacted(mut record: Record) -> Record {
    for text in record.facts.iter_mut().map(|fact| &mut fact.value).chain([&mut record.what]) {
        *text = without_credentials(text);
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::journal::Rule;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).expect("in range")
    }

    fn behind(position: u64) -> Record {
        Record::new(Rule::RaceBehind, "b is ahead").fact("my_position", position)
    }

    fn counts(journal: &Journal) -> Vec<(&'static str, u64)> {
        journal.entries().map(|entry| (entry.record.rule.name(), entry.count)).collect()
    }

    #[test]
    fn repeated_cycles_update_count_and_facts() {
        let mut journal = Journal::default();
        for cycle in 0..1000 {
            // The interval exceeds `REPEATED_WITHIN`: consecutive cycles are merged even if they are far apart.
            journal.append(vec![Record::new(Rule::LockFree, "free"), behind(cycle)], at(i64::try_from(cycle).expect("fits in i64") * 600));
        }
        assert_eq!(counts(&journal), [("lock.free", 1000), ("race.behind", 1000)]);
        let entry = journal.entries().last().expect("an entry");
        assert_eq!((entry.first, entry.last), (at(0), at(999 * 600)));
        assert_eq!(entry.record.facts[0].value, "999");
    }

    #[test]
    fn late_repeat_after_other_record_adds_new_entry() {
        let mut journal = Journal::default();
        journal.append(vec![behind(1)], at(0));
        journal.append(vec![Record::new(Rule::RaceWon, "won")], at(10));
        journal.append(vec![behind(1)], at(100));
        assert_eq!(counts(&journal), [("race.behind", 1), ("race.won", 1), ("race.behind", 1)]);
    }

    #[test]
    fn repeated_retries_are_merged_into_existing_entries() {
        let mut journal = Journal::default();
        for attempt in 0..100 {
            journal.append(vec![Record::new(Rule::Clone, "copying")], at(attempt * 10));
            journal.append(vec![Record::new(Rule::TaskEnded, "the copy failed")], at(attempt * 10 + 3));
        }
        assert_eq!(counts(&journal), [("clone", 100), ("task.ended", 100)]);
    }

    #[test]
    fn journal_is_bounded_and_counts_dropped_entries() {
        let mut journal = Journal::default();
        for number in 0..CAPACITY + 10 {
            journal.append(vec![Record::new(Rule::RaceBehind, format!("b{number} is ahead"))], at(0));
        }
        assert_eq!(journal.entries().count(), CAPACITY);
        assert_eq!(journal.forgotten(), 10);
        assert_eq!(journal.entries().next().map(|entry| entry.number), Some(10));
    }

    #[test]
    fn cloned_journal_is_unaffected_by_later_records() {
        let mut journal = Journal::default();
        journal.append(vec![behind(1)], at(0));
        let snapshot = journal.clone();
        journal.append(vec![behind(2)], at(1));
        assert_eq!(counts(&snapshot), [("race.behind", 1)]);
        assert_eq!(counts(&journal), [("race.behind", 2)]);
    }
}
