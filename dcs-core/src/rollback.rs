//! Detects and counts [rollbacks](crate::Dcs::rollbacks), for stores with numeric revisions that grow across all keys.
//!
//! A store's current revision can hide a rollback: other clients write, or the restore tool raises it. The revisions of the keys
//! still show it. After a read at position *P*, every key either has the revision that this read showed, or one above *P*.
//!
//! A store takes a [`Baseline`] before it sends a read, and checks the response against it. Only a linearizable read is
//! evidence: a lagging server also returns old revisions.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::Entry;

/// The revisions that one client has seen, and its rollback count.
#[derive(Debug)]
pub struct Detector {
    store: &'static str,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    count: u64,
    /// The revisions seen, by prefix.
    seen: BTreeMap<String, Seen>,
}

#[derive(Clone, Debug, Default)]
struct Seen {
    /// The position of the newest complete read.
    position: u64,
    /// The revision of each key in that read, or of a later change.
    keys: BTreeMap<String, u64>,
}

/// The revisions that the client had seen under one prefix before it sent a read.
#[derive(Debug)]
pub struct Baseline {
    rollbacks: u64,
    prefix: String,
    seen: Seen,
}

impl Detector {
    /// A detector that has seen nothing. `store` is the name in the warning.
    pub fn new(store: &'static str) -> Self {
        Self { store, state: Mutex::default() }
    }

    /// The number of reported rollbacks.
    pub fn count(&self) -> u64 {
        self.state().count
    }

    /// The baseline for a read of `prefix` that has not been sent yet.
    pub fn baseline(&self, prefix: &str) -> Baseline {
        let mut state = self.state();
        let seen = state.seen.entry(prefix.to_owned()).or_default().clone();
        Baseline { rollbacks: state.count, prefix: prefix.to_owned(), seen }
    }

    /// Records a read of the whole prefix that includes every change up to `position`. Ignores a read that is older than the last
    /// one, or that was sent before the last rollback.
    pub fn record<'a>(&self, baseline: &Baseline, position: u64, keys: impl IntoIterator<Item = (&'a str, u64)>) {
        let mut state = self.state();
        if state.count != baseline.rollbacks {
            return;
        }
        let seen = state.seen.entry(baseline.prefix.clone()).or_default();
        if position >= seen.position {
            seen.position = position;
            seen.keys.retain(|_, revision| *revision > position);
            keys.into_iter().for_each(|(key, revision)| seen.raise(key, revision));
        }
    }

    /// Records that `key` changed at `revision`. `rollbacks` is the [count](Self::count) from before the request was sent.
    pub fn record_change(&self, rollbacks: u64, key: &str, revision: u64) {
        let mut state = self.state();
        if state.count == rollbacks {
            let covering = state.seen.iter_mut().filter(|(prefix, _)| key.starts_with(prefix.as_str()));
            covering.for_each(|(_, seen)| seen.raise(key, revision));
        }
    }

    /// Counts and logs a rollback, and discards the recorded revisions.
    ///
    /// `rollbacks` is the [count](Self::count) from before the request was sent. If it has grown since, a concurrent request has
    /// reported the same rollback; the call then does nothing and returns `false`.
    pub fn report(&self, rollbacks: u64, evidence: &str) -> bool {
        {
            let mut state = self.state();
            if state.count != rollbacks {
                return false;
            }
            *state = State { count: rollbacks + 1, ..State::default() };
        }
        tracing::warn!("{} was restored, wiped or rebuilt: {evidence}", self.store);
        true
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Seen {
    fn raise(&mut self, key: &str, revision: u64) {
        let known = self.keys.entry(key.to_owned()).or_default();
        *known = revision.max(*known);
    }
}

impl Baseline {
    /// The rollback count when the baseline was taken.
    pub fn rollbacks(&self) -> u64 {
        self.rollbacks
    }

    /// The position of the newest complete read; zero if there is none.
    pub(crate) fn position(&self) -> u64 {
        self.seen.position
    }

    /// The highest revision seen under the prefix; zero if there is none.
    pub fn highest(&self) -> u64 {
        self.seen.keys.values().copied().fold(self.seen.position, u64::max)
    }

    /// The revision at which `key` was last seen.
    pub fn revision_of(&self, key: &str) -> Option<u64> {
        self.seen.keys.get(key).copied()
    }

    /// Describes the first of `keys` whose revision contradicts the baseline.
    pub fn contradiction<'a>(&self, keys: impl IntoIterator<Item = (&'a str, u64)>) -> Option<String> {
        let position = self.seen.position;
        keys.into_iter().find_map(|(key, now)| match self.revision_of(key) {
            Some(seen) if now != seen && now <= seen.max(position) => Some(format!("{key} changed from revision {seen} to {now}")),
            None if now <= position => Some(format!("{key} has revision {now}, but did not exist at revision {position}")),
            _ => None,
        })
    }
}

/// The key and revision of each entry that has a numeric revision.
pub fn revisions(entries: &[Entry]) -> impl Iterator<Item = (&str, u64)> {
    entries.iter().filter_map(|entry| Some((entry.key.as_str(), entry.revision.as_str().parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A detector that has read `/a` at revision 5 and `/b` at revision 8, at position 10.
    fn detector() -> Detector {
        let detector = Detector::new("test");
        detector.record(&detector.baseline("/"), 10, [("/a", 5), ("/b", 8)]);
        detector
    }

    #[test]
    fn normal_key_changes_do_not_indicate_rollback() {
        let baseline = detector().baseline("/");
        assert_eq!(baseline.contradiction([("/a", 5), ("/b", 11), ("/c", 12)]), None);
        assert_eq!(baseline.contradiction([]), None);
    }

    #[test]
    fn revision_contradicting_last_read_indicates_rollback() {
        let baseline = detector().baseline("/");
        for key in [("/a", 4), ("/a", 9), ("/c", 10)] {
            assert!(baseline.contradiction([("/b", 8), key]).is_some_and(|evidence| evidence.starts_with(key.0)), "{key:?}");
        }
    }

    /// A recorded write is also not undone by the response to an older read.
    #[test]
    fn write_affects_only_later_baselines() {
        let detector = detector();
        let before = detector.baseline("/");
        detector.record_change(0, "/a", 20);
        assert_eq!(before.contradiction([("/a", 5)]), None);
        detector.record(&before, 12, [("/a", 5)]);
        assert!(detector.baseline("/").contradiction([("/a", 5)]).is_some());
        assert_eq!(detector.baseline("/").highest(), 20);
    }

    /// Responses to requests sent before the rollback are not recorded.
    #[test]
    fn concurrent_requests_count_a_rollback_once() {
        let detector = detector();
        let late = detector.baseline("/");
        assert!(detector.report(0, "first"));
        assert!(!detector.report(late.rollbacks(), "second"));
        assert_eq!(detector.baseline("/").highest(), 0);
        detector.record(&late, 30, [("/a", 30)]);
        detector.record_change(late.rollbacks(), "/b", 31);
        assert_eq!((detector.count(), detector.baseline("/").highest()), (1, 0));
    }
}
