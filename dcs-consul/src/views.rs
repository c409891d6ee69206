//! Recorded views of a prefix, for detecting changes.
//!
//! A [`Cursor`] is a local number for one view. Consul's index is unsuitable: it decreases when tombstones are collected (after 15 minutes)
//! and after a restore. Changes are detected by comparing contents; the index only positions the blocking query.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use dcs_core::{Change, ChangeKind, Cursor, Entry};

use crate::api::Listing;

/// The number of views retained per prefix. An older cursor yields [`Since::Unknown`].
const MAX_VIEWS: usize = 8;

/// The entries of a view, by key. Views share unchanged entries.
type Content = BTreeMap<String, Arc<Entry>>;

/// The most recent views of each prefix.
#[derive(Debug, Default)]
pub(crate) struct Views(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    last: u64,
    /// The views of each prefix, oldest first.
    views: HashMap<String, VecDeque<View>>,
}

#[derive(Clone, Debug)]
struct View {
    cursor: Cursor,
    /// The index at which a blocking query for this view resumes.
    index: u64,
    content: Arc<Content>,
}

/// The changes since a given view.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Since {
    /// No known change; the blocking query resumes at this index.
    Nothing(u64),
    /// These keys differ in the newest view.
    Changed(Vec<Change>, Cursor),
    /// The given view is no longer retained, so any key may have changed.
    Unknown(Cursor),
}

impl Views {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a listing and returns its cursor. Content identical to the newest view reuses that view's cursor.
    pub(crate) fn record(&self, prefix: &str, listing: &Listing) -> Cursor {
        let Inner { last, views } = &mut *self.inner();
        let views = views.entry(prefix.to_owned()).or_default();
        let mut newest = views.back_mut();
        let known = |entry: &Entry| newest.as_ref()?.content.get(&entry.key).filter(|known| ***known == *entry).cloned();
        let share = |entry: &Entry| (entry.key.clone(), known(entry).unwrap_or_else(|| Arc::new(entry.clone())));
        let content: Content = listing.entries.iter().map(share).collect();
        if let Some(newest) = &mut newest
            && *newest.content == content
        {
            newest.index = listing.index;
            return newest.cursor;
        }
        *last += 1;
        let cursor = Cursor(*last);
        views.push_back(View { cursor, index: listing.index, content: Arc::new(content) });
        if views.len() > MAX_VIEWS {
            views.pop_front();
        }
        cursor
    }

    /// Returns the changes since the view `known`.
    pub(crate) fn since(&self, prefix: &str, known: Cursor) -> Since {
        let (before, newest) = {
            let inner = self.inner();
            let mut of_prefix = inner.views.get(prefix).into_iter().flatten();
            let before = of_prefix.clone().find(|view| view.cursor == known).cloned();
            (before, of_prefix.next_back().cloned())
        };
        match (before, newest) {
            (Some(before), Some(newest)) if before.cursor == newest.cursor => Since::Nothing(newest.index),
            (Some(before), Some(newest)) => Since::Changed(differences(&before.content, &newest.content), newest.cursor),
            (_, newest) => Since::Unknown(newest.map_or(known, |view| view.cursor)),
        }
    }
}

/// Lists deleted keys first, because their revision is unknown, then written keys in revision order.
fn differences(before: &Content, after: &Content) -> Vec<Change> {
    let deleted = before.keys().filter(|key| !after.contains_key(*key)).map(|key| Change {
        key: key.clone(),
        kind: ChangeKind::Deleted,
        revision: None,
        entry: None,
    });
    let mut written: Vec<Change> = after
        .iter()
        .filter(|(key, now)| before.get(*key) != Some(*now))
        .map(|(key, now)| {
            let kind = if before.contains_key(key) { ChangeKind::Changed } else { ChangeKind::Created };
            Change { key: key.clone(), kind, revision: Some(now.revision.clone()), entry: Some(Entry::clone(now)) }
        })
        .collect();
    written.sort_by_key(|change| change.revision.as_ref().and_then(|revision| revision.as_str().parse::<u64>().ok()));
    deleted.chain(written).collect()
}

#[cfg(test)]
mod tests {
    use dcs_core::model::Revision;

    use super::*;

    const PREFIX: &str = "/service/demo/";

    fn listing(index: u64, keys: &[(&str, u64)]) -> Listing {
        let entry = |(key, revision): &(&str, u64)| Entry {
            key: format!("{PREFIX}{key}"),
            value: Vec::new(),
            revision: Revision::from(*revision),
            handle: None,
        };
        Listing { entries: keys.iter().map(entry).collect(), index, leaderless: false }
    }

    #[test]
    fn identical_content_keeps_its_cursor_at_any_index() {
        let views = Views::default();
        let first = views.record(PREFIX, &listing(10, &[("a", 3)]));
        assert_eq!(views.record(PREFIX, &listing(25, &[("a", 3)])), first);
        assert_eq!(views.since(PREFIX, first), Since::Nothing(25));
        // The index drops when Consul reaps a tombstone.
        assert_eq!(views.record(PREFIX, &listing(3, &[("a", 3)])), first);
        assert_eq!(views.since(PREFIX, first), Since::Nothing(3));
    }

    #[test]
    fn changes_are_reported_in_revision_order() {
        let views = Views::default();
        let first = views.record(PREFIX, &listing(10, &[("a", 3), ("b", 4), ("c", 5)]));
        let second = views.record(PREFIX, &listing(20, &[("b", 20), ("c", 5), ("d", 19)]));
        let Since::Changed(changes, cursor) = views.since(PREFIX, first) else { panic!("it changed") };
        let reported: Vec<_> = changes.iter().map(|change| (change.key.as_str(), change.kind)).collect();
        assert_eq!(
            reported,
            [("/service/demo/a", ChangeKind::Deleted), ("/service/demo/d", ChangeKind::Created), ("/service/demo/b", ChangeKind::Changed)]
        );
        let holds: Vec<_> = changes.iter().map(|change| change.entry.as_ref().map(|entry| entry.revision.as_str())).collect();
        assert_eq!(holds, [None, Some("19"), Some("20")], "and what is there since is told");
        assert_eq!(cursor, second);
        assert_eq!(views.since(PREFIX, second), Since::Nothing(20));
    }

    #[test]
    fn change_is_detected_when_restore_lowers_the_index() {
        let views = Views::default();
        let first = views.record(PREFIX, &listing(9000, &[("leader", 8999)]));
        let second = views.record(PREFIX, &listing(120, &[("leader", 100)]));
        assert!(second > first);
        assert!(matches!(views.since(PREFIX, first), Since::Changed(changes, _) if changes.len() == 1));
        assert_eq!(views.since(PREFIX, second), Since::Nothing(120));
    }

    #[test]
    fn evicted_or_foreign_cursor_is_unknown() {
        let views = Views::default();
        let first = views.record(PREFIX, &listing(1, &[]));
        let other = views.record("/service/other/", &listing(1, &[]));
        assert_eq!(views.since(PREFIX, first), Since::Nothing(1));
        assert_eq!(views.since(PREFIX, other), Since::Unknown(first));
        for index in 2..20 {
            views.record(PREFIX, &listing(index, &[("a", index)]));
        }
        assert!(matches!(views.since(PREFIX, first), Since::Unknown(_)));
    }
}
