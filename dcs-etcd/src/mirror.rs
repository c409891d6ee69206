//! A cache of the watched prefix, updated by the watch, that serves relaxed reads.
//!
//! ```text
//!   a read at revision R ──► loads all entries as of R
//!   watch events after R ──► update one entry each
//!   a new stream, a gap in the watch, a refused write ──► invalid until the next read
//! ```
//!
//! The cache always shows a state that the store had: a complete read, or all events up to one revision. Own writes are not inserted; until
//! the watch delivers them, reads go to the store.

use std::collections::BTreeMap;

use dcs_core::{Change, Cursor, Entry, Snapshot};

/// The cached entries of one prefix. See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct Mirror {
    entries: BTreeMap<String, Entry>,
    /// The position of the read that loaded `entries`, or `None` if the mirror is invalid.
    read_at: Option<Cursor>,
    /// The position of the newest change that this client has written or read outside the watch.
    known: Cursor,
}

impl Mirror {
    /// Loads a full read. Ignores it and returns `false` if it is older than the previous read or the watch position `seen`.
    pub(crate) fn replace(&mut self, snapshot: &Snapshot, seen: Cursor) -> bool {
        let is_current = snapshot.cursor >= seen.max(self.read_at.unwrap_or_default());
        if is_current {
            self.entries = snapshot.entries.iter().map(|entry| (entry.key.clone(), entry.clone())).collect();
            self.read_at = Some(snapshot.cursor);
        }
        is_current
    }

    /// Whether `snapshot` shows a change that the watch, which has reached `seen`, has yet to deliver.
    pub(crate) fn is_missing_changes_in(&self, snapshot: &Snapshot, seen: Cursor) -> bool {
        let is_known = |entry: &Entry| self.entries.get(&entry.key) == Some(entry);
        self.read_at.is_some_and(|read_at| snapshot.cursor > read_at.max(seen))
            && !(snapshot.entries.len() == self.entries.len() && snapshot.entries.iter().all(is_known))
    }

    /// Applies a watch event at position `at`. A change without an entry removes the key: snapshots also omit keys that are not UTF-8.
    pub(crate) fn apply(&mut self, at: Cursor, change: &Change) {
        if self.read_at.is_none_or(|read_at| at <= read_at) {
            return;
        }
        match &change.entry {
            Some(entry) => drop(self.entries.insert(change.key.clone(), entry.clone())),
            None => drop(self.entries.remove(&change.key)),
        }
    }

    /// Records a gap in the watch up to `at`, which invalidates the mirror unless a read already covers the gap.
    pub(crate) fn missed(&mut self, at: Cursor) {
        if self.read_at.is_some_and(|read_at| read_at < at) {
            self.invalidate();
        }
    }

    /// Discards the entries until the next full read.
    pub(crate) fn invalidate(&mut self) {
        self.entries.clear();
        self.read_at = None;
    }

    /// Records a change at `at` that later reads must include.
    pub(crate) fn require_change(&mut self, at: Cursor) {
        self.known = self.known.max(at);
    }

    /// Returns all entries, given the watch position `seen`. Returns `None` if the mirror is invalid or lacks a change that this client
    /// knows about.
    pub(crate) fn snapshot(&self, seen: Cursor) -> Option<Snapshot> {
        let cursor = self.read_at?.max(seen);
        (cursor >= self.known).then(|| Snapshot { entries: self.entries.values().cloned().collect(), cursor })
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::ChangeKind;
    use dcs_core::model::Revision;
    use proptest::prelude::*;

    use super::*;

    fn entry(key: &str, revision: u64) -> Entry {
        Entry { key: key.to_owned(), value: Vec::new(), revision: Revision::from(revision), handle: None }
    }

    fn change(key: &str, entry: Option<Entry>) -> Change {
        Change { key: key.to_owned(), kind: ChangeKind::Changed, revision: None, entry }
    }

    fn read(entries: &[(&str, u64)], at: u64) -> Snapshot {
        Snapshot { entries: entries.iter().map(|(key, revision)| entry(key, *revision)).collect(), cursor: Cursor(at) }
    }

    fn contents(mirror: &Mirror, seen: u64) -> Option<Vec<String>> {
        let snapshot = mirror.snapshot(Cursor(seen))?;
        Some(snapshot.entries.iter().map(|entry| format!("{}{}", entry.key, entry.revision)).collect())
    }

    #[test]
    fn mirror_is_invalid_until_the_first_full_read() {
        let mut mirror = Mirror::default();
        mirror.apply(Cursor(3), &change("a", Some(entry("a", 3))));
        assert_eq!(contents(&mirror, 3), None);
        mirror.replace(&read(&[("a", 3)], 4), Cursor(3));
        assert_eq!(contents(&mirror, 3), Some(vec!["a3".to_owned()]));
    }

    #[test]
    fn read_older_than_the_watch_is_ignored() {
        let mut mirror = Mirror::default();
        mirror.replace(&read(&[("a", 3)], 4), Cursor(5));
        assert_eq!(contents(&mirror, 5), None);
        mirror.replace(&read(&[("a", 5)], 6), Cursor(5));
        mirror.replace(&read(&[("a", 3)], 4), Cursor(2));
        assert_eq!(contents(&mirror, 6), Some(vec!["a5".to_owned()]));
    }

    #[test]
    fn watch_gap_after_last_read_invalidates_mirror() {
        let mut mirror = Mirror::default();
        mirror.replace(&read(&[("a", 3)], 10), Cursor(5));
        mirror.missed(Cursor(10));
        assert!(contents(&mirror, 10).is_some());
        mirror.missed(Cursor(11));
        assert_eq!(contents(&mirror, 11), None);
    }

    #[test]
    fn snapshot_is_withheld_until_own_write_arrives() {
        let mut mirror = Mirror::default();
        mirror.replace(&read(&[("a", 3)], 4), Cursor(0));
        mirror.require_change(Cursor(5));
        assert_eq!(contents(&mirror, 4), None);
        mirror.apply(Cursor(5), &change("a", Some(entry("a", 5))));
        assert_eq!(contents(&mirror, 5), Some(vec!["a5".to_owned()]));
    }

    proptest! {
        /// For any interleaving of reads and events, a snapshot equals the store's state at the snapshot's cursor.
        #[test]
        fn snapshot_always_matches_a_past_store_state(
            writes in prop::collection::vec((0_u8..4, any::<bool>()), 1..40),
            steps in prop::collection::vec((0_u8..4, 0_usize..40), 1..60),
        ) {
            // The state of the store at each revision, and the event that produced it.
            let mut states = vec![BTreeMap::new()];
            let mut events = vec![None];
            for (number, (key, deleted)) in writes.iter().enumerate() {
                let (key, revision) = (key.to_string(), number as u64 + 1);
                let mut state = states[number].clone();
                let now = (!deleted).then(|| entry(&key, revision));
                match now.clone() {
                    Some(entry) => drop(state.insert(key.clone(), entry)),
                    None => drop(state.remove(&key)),
                }
                states.push(state);
                events.push(Some((key, now)));
            }
            let newest = writes.len();
            let (mut mirror, mut seen) = (Mirror::default(), 0_usize);
            for (step, number) in steps {
                match step {
                    // Read from a server that may be lagging.
                    0 => {
                        let at = number.min(newest);
                        let snapshot = Snapshot { entries: states[at].values().cloned().collect(), cursor: Cursor(at as u64) };
                        mirror.replace(&snapshot, Cursor(seen as u64));
                    }
                    // The watch restarts with a gap.
                    1 if number % 4 == 0 => {
                        seen = (seen + number % 3).min(newest);
                        mirror.missed(Cursor(seen as u64));
                    }
                    _ if seen < newest => {
                        seen += 1;
                        if let Some((key, now)) = &events[seen] {
                            mirror.apply(Cursor(seen as u64), &change(key, now.clone()));
                        }
                    }
                    _ => mirror.require_change(Cursor(number.min(newest) as u64)),
                }
                if let Some(snapshot) = mirror.snapshot(Cursor(seen as u64)) {
                    let expected: Vec<Entry> = states[snapshot.cursor.0 as usize].values().cloned().collect();
                    prop_assert_eq!(snapshot.entries, expected);
                    prop_assert!(snapshot.cursor >= mirror.known);
                }
            }
        }
    }
}
