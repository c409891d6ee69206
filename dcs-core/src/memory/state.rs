//! The server's state machine. The caller supplies the time.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use crate::model::{HandleId, Revision};
use crate::{Change, ChangeKind, Cursor, Deletion, Entry, Expect, Moment, Write};

/// The number of changes retained for waiters.
const MAX_RETAINED_CHANGES: usize = 4_096;

/// Keys, handles and changes. [`Server`](super::Server) or a simulation adds a clock and a transport.
#[derive(Default)]
pub struct State {
    revision: u64,
    keys: BTreeMap<String, Stored>,
    handles: HashMap<u64, Lifetime>,
    granted: u64,
    changes: VecDeque<(u64, String, ChangeKind)>,
    /// Changes up to this revision have been discarded.
    compacted: u64,
    /// How often the state was restored or wiped.
    rollbacks: u64,
}

/// The keys, handles and revision of a store at one moment, for [`State::restore`].
#[derive(Clone, Debug)]
pub struct Backup {
    revision: u64,
    keys: BTreeMap<String, Stored>,
    /// The ttl of each handle.
    handles: BTreeMap<u64, Duration>,
}

#[derive(Clone, Debug)]
struct Stored {
    value: Vec<u8>,
    revision: u64,
    handle: Option<u64>,
}

struct Lifetime {
    ttl: Duration,
    expires_at: Moment,
}

impl State {
    /// The revision of the last change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Every key that begins with `prefix`, in order.
    pub fn entries(&self, prefix: &str) -> Vec<Entry> {
        let from = self.keys.range(prefix.to_owned()..);
        from.take_while(|(key, _)| key.starts_with(prefix)).map(|(key, stored)| stored.entry(key)).collect()
    }

    /// Reads one key.
    pub fn get(&self, key: &str) -> Option<Entry> {
        self.keys.get(key).map(|stored| stored.entry(key))
    }

    /// Writes a permanent key, if `expect` holds.
    pub fn put(&mut self, key: &str, value: &[u8], expect: Expect<'_>) -> Write {
        if !self.holds(key, expect) {
            return Write::Refused;
        }
        Write::Applied(self.write(key, value, None))
    }

    /// Deletes a key, if `expect` holds.
    pub fn delete(&mut self, key: &str, expect: Expect<'_>) -> Deletion {
        if !self.keys.contains_key(key) {
            return Deletion::Absent;
        }
        if !self.holds(key, expect) {
            return Deletion::Refused;
        }
        Deletion::Deleted(Some(self.remove(key)))
    }

    /// Deletes every key that begins with `prefix`.
    pub fn delete_prefix(&mut self, prefix: &str) {
        for entry in self.entries(prefix) {
            self.remove(&entry.key);
        }
    }

    /// Writes a key bound to `handle`. Returns `None` if the handle is gone.
    pub fn put_bound(&mut self, key: &str, value: &[u8], handle: u64) -> Option<Revision> {
        self.handles.contains_key(&handle).then(|| self.write(key, value, Some(handle)))
    }

    /// Creates a handle and returns its number.
    pub fn grant(&mut self, ttl: Duration, now: Moment) -> u64 {
        self.granted += 1;
        self.handles.insert(self.granted, Lifetime { ttl, expires_at: now + ttl });
        self.granted
    }

    pub(super) fn has_handle(&self, handle: u64) -> bool {
        self.handles.contains_key(&handle)
    }

    /// Refreshes a handle. Returns whether it still existed.
    pub fn refresh(&mut self, handle: u64, now: Moment) -> bool {
        let lifetime = self.handles.get_mut(&handle);
        let found = lifetime.is_some();
        if let Some(lifetime) = lifetime {
            lifetime.expires_at = now + lifetime.ttl;
        }
        found
    }

    /// Revokes a handle and deletes its keys. Returns whether it still existed.
    pub fn revoke(&mut self, handle: &HandleId) -> bool {
        let Ok(handle) = handle.as_str().parse::<u64>() else { return false };
        let existed = self.handles.remove(&handle).is_some();
        let bound: Vec<_> = self.keys.iter().filter(|(_, stored)| stored.handle == Some(handle)).map(|(key, _)| key.clone()).collect();
        for key in bound {
            self.remove(&key);
        }
        existed
    }

    /// Revokes every handle that has expired by `now`.
    pub fn expire(&mut self, now: Moment) {
        let mut due: Vec<_> = self
            .handles
            .iter()
            .filter(|(_, lifetime)| lifetime.expires_at <= now)
            .map(|(id, lifetime)| (lifetime.expires_at, *id))
            .collect();
        // Sorts by expiry time, so that a seed reproduces the same history.
        due.sort_unstable();
        for (_, handle) in due {
            self.revoke(&handle_id(handle));
        }
    }

    /// When the next handle expires.
    pub fn next_expiry(&self) -> Option<Moment> {
        self.handles.values().map(|lifetime| lifetime.expires_at).min()
    }

    /// Discards the change history.
    pub fn compact(&mut self) {
        self.changes.clear();
        self.compacted = self.revision;
    }

    /// Takes a backup.
    pub fn snapshot(&self) -> Backup {
        let handles = self.handles.iter().map(|(id, lifetime)| (*id, lifetime.ttl)).collect();
        Backup { revision: self.revision, keys: self.keys.clone(), handles }
    }

    /// Replaces everything with `backup`, as etcd does: the revision goes back, the handles in the backup get a full ttl from
    /// `now`, and later handles are gone. Handle numbers are never reused.
    pub fn restore(&mut self, backup: &Backup, now: Moment) {
        self.wipe();
        self.revision = backup.revision;
        self.compacted = backup.revision;
        self.keys = backup.keys.clone();
        self.handles = backup.handles.iter().map(|(id, ttl)| (*id, Lifetime { ttl: *ttl, expires_at: now + *ttl })).collect();
        self.granted = backup.handles.keys().copied().fold(self.granted, u64::max);
    }

    /// Removes all keys and handles, and restarts the revision at zero.
    pub fn wipe(&mut self) {
        *self = Self { granted: self.granted, rollbacks: self.rollbacks + 1, ..Self::default() };
    }

    /// How often the state was restored or wiped.
    pub fn rollbacks(&self) -> u64 {
        self.rollbacks
    }

    /// The changes under `prefix` since `after`; `None` if they were compacted or `after` predates a rollback.
    pub fn changes_after(&self, prefix: &str, after: Cursor) -> Option<Vec<Change>> {
        if after.0 < self.compacted || after.0 > self.revision {
            return None;
        }
        let new = self.changes.iter().filter(|(revision, key, _)| *revision > after.0 && key.starts_with(prefix));
        let change = |(revision, key, kind): &(u64, String, ChangeKind)| Change {
            key: key.clone(),
            kind: *kind,
            revision: Some(Revision::from(*revision)),
            entry: None,
        };
        Some(new.map(change).collect())
    }

    fn holds(&self, key: &str, expect: Expect<'_>) -> bool {
        let stored = self.keys.get(key);
        match expect {
            Expect::Any => true,
            Expect::Absent => stored.is_none(),
            Expect::Revision(expected) => stored.is_some_and(|stored| Revision::from(stored.revision) == *expected),
        }
    }

    fn write(&mut self, key: &str, value: &[u8], handle: Option<u64>) -> Revision {
        let revision = self.next_revision();
        let stored = Stored { value: value.to_vec(), revision, handle };
        let before = self.keys.insert(key.to_owned(), stored);
        self.record_change(key, if before.is_some() { ChangeKind::Changed } else { ChangeKind::Created });
        Revision::from(revision)
    }

    fn remove(&mut self, key: &str) -> Revision {
        let revision = self.next_revision();
        self.keys.remove(key);
        self.record_change(key, ChangeKind::Deleted);
        Revision::from(revision)
    }

    fn next_revision(&mut self) -> u64 {
        self.revision += 1;
        self.revision
    }

    fn record_change(&mut self, key: &str, kind: ChangeKind) {
        self.changes.push_back((self.revision, key.to_owned(), kind));
        while self.changes.len() > MAX_RETAINED_CHANGES {
            self.compacted = self.changes.pop_front().map_or(self.compacted, |(revision, ..)| revision);
        }
    }
}

impl Stored {
    fn entry(&self, key: &str) -> Entry {
        Entry {
            key: key.to_owned(),
            value: self.value.clone(),
            revision: Revision::from(self.revision),
            handle: self.handle.map(handle_id),
        }
    }
}

/// Converts a handle number to a [`HandleId`].
pub fn handle_id(handle: u64) -> HandleId {
    HandleId::new(handle.to_string())
}
