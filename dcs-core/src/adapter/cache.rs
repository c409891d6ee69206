//! A cache of the client's last read, plus its own writes since.
//!
//! The adapter uses it to skip redundant writes, to ignore wake-ups from its own writes, and to find changes that the watch cannot
//! identify. The cache never decides who holds the lock.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use crate::codec;
use crate::keys::{ClusterPath, Key};
use crate::model::{HandleId, MemberName, Revision};
use crate::{Change, ChangeKind, Cursor, Entry, Interest, MemberInterest, Snapshot};

/// The number of own writes that are tracked, over all keys. Evicting one causes at most a spurious wake-up.
const MAX_TRACKED_WRITES: usize = 64;

#[derive(Default)]
pub(super) struct Cache {
    /// The cached entries, by absolute key.
    entries: BTreeMap<String, Entry>,
    /// The position from which the next wait starts; `None` before the first read.
    cursor: Option<Cursor>,
    own_writes: VecDeque<(String, Revision)>,
    /// Counts own writes, so that a read that began before one does not undo it.
    written: u64,
    written_at: HashMap<String, u64>,
    /// The store's rollback count that all of the above belongs to.
    rollbacks: u64,
    /// A rollback has neither ended a wait nor been followed by a load yet.
    unreported_rollback: bool,
}

impl Cache {
    /// Clears the cache if the store was rolled back, because the cached revisions and cursors are then invalid.
    pub(super) fn reset_on_rollback(&mut self, rollbacks: u64) {
        if rollbacks > self.rollbacks {
            *self = Self { written: self.written, rollbacks, unreported_rollback: true, ..Self::default() };
        }
    }

    /// The store's rollback count that the cached entries belong to.
    pub(super) fn rollbacks(&self) -> u64 {
        self.rollbacks
    }

    /// Whether a rollback must end a wait. Returns `true` once per rollback.
    pub(super) fn take_rollback(&mut self) -> bool {
        std::mem::take(&mut self.unreported_rollback)
    }

    /// Marks the start of a read. Returns the write counter to pass to `apply_snapshot`.
    pub(super) fn begin_read(&self) -> u64 {
        self.written
    }

    /// Replaces the cache with the result of a read that started at `begun`. Own writes since then take precedence.
    pub(super) fn apply_snapshot(&mut self, begun: u64, snapshot: Snapshot) {
        let mut entries: BTreeMap<_, _> = snapshot.entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect();
        for (key, _) in self.written_at.iter().filter(|(_, at)| **at > begun) {
            match self.entries.remove(key) {
                Some(entry) => drop(entries.insert(key.clone(), entry)),
                None => drop(entries.remove(key)),
            }
        }
        self.written_at.retain(|_, at| *at > begun);
        self.entries = entries;
        self.unreported_rollback = false;
        self.cursor = Some(self.cursor.map_or(snapshot.cursor, |cursor| cursor.max(snapshot.cursor)));
    }

    pub(super) fn entry(&self, key: &str) -> Option<&Entry> {
        self.entries.get(key)
    }

    pub(super) fn cursor(&self) -> Option<Cursor> {
        self.cursor
    }

    /// Records that all changes up to `cursor` have been reported.
    pub(super) fn advance_cursor(&mut self, cursor: Cursor) {
        self.cursor = self.cursor.map(|before| before.max(cursor));
    }

    /// Caches the result of a single-key read.
    pub(super) fn record_read(&mut self, entry: Entry) {
        self.entries.insert(entry.key.clone(), entry);
    }

    /// Records a confirmed own write.
    pub(super) fn record_write(&mut self, key: &str, value: &[u8], revision: &Revision, handle: Option<HandleId>) {
        let entry = Entry { key: key.to_owned(), value: value.to_vec(), revision: revision.clone(), handle };
        self.entries.insert(key.to_owned(), entry);
        self.track_own_write(key, Some(revision));
    }

    /// Records a confirmed own deletion.
    pub(super) fn record_deletion(&mut self, key: &str, revision: Option<&Revision>) {
        self.entries.remove(key);
        self.track_own_write(key, revision);
    }

    /// Invalidates the cached entry for `key`. Called before each write is sent, so that a lost response or a cancelled call leaves
    /// no stale entry.
    pub(super) fn invalidate(&mut self, key: &str) {
        self.entries.remove(key);
        self.track_own_write(key, None);
    }

    fn track_own_write(&mut self, key: &str, revision: Option<&Revision>) {
        self.written += 1;
        self.written_at.insert(key.to_owned(), self.written);
        if let Some(revision) = revision {
            self.own_writes.push_back((key.to_owned(), revision.clone()));
            if self.own_writes.len() > MAX_TRACKED_WRITES {
                self.own_writes.pop_front();
            }
        }
    }

    /// Classifies `changes` for `watcher`. Where relevance depends on a key's content, its current value is used.
    pub(super) fn relevance(&self, changes: &[Change], watcher: &Watcher<'_>) -> Relevance {
        let mut to_read = BTreeSet::new();
        for change in changes {
            if change.revision.as_ref().is_some_and(|revision| self.is_own(&change.key, revision)) {
                continue;
            }
            // A store that cannot distinguish a new key from a modified one reports `Changed`.
            let appeared =
                change.kind == ChangeKind::Created || (change.kind == ChangeKind::Changed && !self.entries.contains_key(&change.key));
            match watcher.wants(&change.key, appeared) {
                Wanted::Yes => return Relevance::Relevant,
                Wanted::IfStateChanged if change.kind == ChangeKind::Changed => match &change.entry {
                    Some(now) if self.has_state_changed(now) => return Relevance::Relevant,
                    Some(_) => {}
                    None => drop(to_read.insert(change.key.clone())),
                },
                Wanted::IfStateChanged | Wanted::No => {}
            }
        }
        if to_read.is_empty() { Relevance::Irrelevant } else { Relevance::NeedsRead(to_read) }
    }

    /// Whether a member key holds a different state than at the last load.
    pub(super) fn has_state_changed(&self, now: &Entry) -> bool {
        self.entries.get(&now.key).is_none_or(|before| state_of(before) != state_of(now))
    }

    /// Whether `snapshot` differs from the cache in a way that should wake `watcher`.
    pub(super) fn differs(&self, snapshot: &Snapshot, watcher: &Watcher<'_>) -> bool {
        let new: BTreeMap<&str, &Entry> = snapshot.entries.iter().map(|entry| (entry.key.as_str(), entry)).collect();
        let gone = self.entries.keys().filter(|key| !new.contains_key(key.as_str()));
        let changed = new.values().filter(|entry| {
            // A re-created node may start at the same revision, but not with the same handle and value.
            self.entries.get(&entry.key) != Some(**entry) && !self.is_own(&entry.key, &entry.revision)
        });
        gone.into_iter().any(|key| watcher.wants(key, false) == Wanted::Yes)
            || changed.into_iter().any(|entry| match watcher.wants(&entry.key, !self.entries.contains_key(&entry.key)) {
                Wanted::Yes => true,
                Wanted::IfStateChanged => self.has_state_changed(entry),
                Wanted::No => false,
            })
    }

    fn is_own(&self, key: &str, revision: &Revision) -> bool {
        self.own_writes.iter().any(|(own_key, own)| own == revision && own_key == key)
    }
}

/// The member fields that other members react to: the state, and the `nosync` tag.
fn state_of(entry: &Entry) -> (Option<String>, bool) {
    let record = codec::decode_member(&entry.value).value;
    (record.state, record.tags.nosync())
}

/// The relevance of a set of changes to the waiter.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Relevance {
    /// The changes wake the waiter.
    Relevant,
    /// Relevance depends on the values of these keys, which the watch did not deliver.
    NeedsRead(BTreeSet<String>),
    /// The waiter is not interested in them.
    Irrelevant,
}

/// Whether a change is relevant to the waiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wanted {
    Yes,
    IfStateChanged,
    No,
}

impl From<bool> for Wanted {
    fn from(wanted: bool) -> Self {
        if wanted { Self::Yes } else { Self::No }
    }
}

/// The waiting member and the changes that it is interested in.
pub(super) struct Watcher<'a> {
    pub(super) path: &'a ClusterPath,
    pub(super) name: &'a MemberName,
    pub(super) interest: Interest,
}

impl Watcher<'_> {
    fn wants(&self, key: &str, appeared: bool) -> Wanted {
        match self.path.parse(key) {
            Some(Key::Leader | Key::Config | Key::Failover) => Wanted::Yes,
            Some(Key::Status | Key::LegacyOptime) => self.interest.status.into(),
            Some(Key::Sync) => self.interest.sync.into(),
            Some(Key::Member(name)) if *self.name == *name => Wanted::No,
            Some(Key::Member(_)) => match self.interest.members {
                MemberInterest::None => Wanted::No,
                MemberInterest::States if appeared => Wanted::Yes,
                MemberInterest::States => Wanted::IfStateChanged,
                MemberInterest::Any => Wanted::Yes,
            },
            None if key == self.path.announcement_key() => Wanted::Yes,
            Some(Key::Initialize | Key::History | Key::Failsafe) | None => Wanted::No,
        }
    }
}
