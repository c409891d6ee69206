//! A log of recently changed keys, which serves watches.
//!
//! ```text
//!   the applying thread ── append, reset ──► ChangeLog ◄── since, wait ── any number of readers
//! ```
//!
//! Each reader keeps the index of the last entry that it saw and requests later changes. A reader misses no change if it is late,
//! disconnects or switches nodes.

use std::collections::VecDeque;
use std::fmt;

use dcs_core::Deadline;
use tokio::sync::watch;

use crate::message::{ChangedKey, ChangedKeys};

/// Maximum number of changes in the log. The oldest are evicted first.
const MAX_CHANGES: usize = 4096;

/// The latest changes, shared between the thread that applies entries and the watchers.
///
/// The log is stored inside the watch channel, so a change between a watcher's check and its sleep still wakes the watcher.
#[derive(Clone)]
pub struct ChangeLog(watch::Sender<Log>);

struct Log {
    /// The retained changes, ordered by entry index.
    changes: VecDeque<ChangedKey>,
    /// Changes up to this entry may have been evicted.
    forgotten: u64,
    /// The index of the last applied entry.
    applied: u64,
}

impl Log {
    fn starting_at(applied: u64) -> Self {
        Self { changes: VecDeque::new(), forgotten: applied, applied }
    }

    fn since<'a>(&'a self, prefix: &'a str, after: u64) -> impl Iterator<Item = &'a ChangedKey> {
        let known = self.changes.partition_point(|change| change.index <= after);
        self.changes.range(known..).filter(move |change| change.key.starts_with(prefix))
    }
}

impl ChangeLog {
    /// Creates an empty log for a state whose last applied entry is `applied`. Changes up to that entry are unknown.
    pub fn new(applied: u64) -> Self {
        Self(watch::Sender::new(Log::starting_at(applied)))
    }

    /// Records that the entry at `index` was applied and changed `keys`.
    pub fn append(&self, index: u64, keys: Vec<ChangedKey>) {
        self.0.send_if_modified(|log| {
            log.applied = log.applied.max(index);
            let changed = !keys.is_empty();
            log.changes.extend(keys);
            while log.changes.len() > MAX_CHANGES {
                log.forgotten = log.changes.pop_front().map_or(log.forgotten, |oldest| oldest.index);
            }
            // An entry that changed no key does not wake the watchers.
            changed
        });
    }

    /// Clears the log after a snapshot up to entry `applied` replaced the state. Any key may have changed.
    pub fn reset(&self, applied: u64) {
        self.0.send_replace(Log::starting_at(applied));
    }

    /// Returns the keys under `prefix` that changed after entry `after`.
    ///
    /// `after` can be ahead of this node if the caller got it from another node. It is then returned unchanged, so the caller's cursor
    /// never moves backwards.
    pub fn since(&self, prefix: &str, after: u64) -> ChangedKeys {
        let log = self.0.borrow();
        let keys = log.since(prefix, after).cloned().collect();
        ChangedKeys { keys, incomplete: after < log.forgotten, index: log.applied.max(after) }
    }

    /// Waits until a key under `prefix` changes after entry `after`, the log may lack such a change, or the deadline passes. After a
    /// timeout the result lists no key, and the next wait resumes from the returned index.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no change, because the caller owns the cursor.
    pub async fn wait(&self, prefix: &str, after: u64, deadline: Deadline) -> ChangedKeys {
        let mut log = self.0.subscribe();
        let changed = async {
            let changed = log.wait_for(|log| after < log.forgotten || log.since(prefix, after).next().is_some());
            drop(changed.await);
        };
        // Return the current changes, whether the wait ended with a change or with a timeout.
        let _ = deadline.bound("wait for a change", changed).await;
        self.since(prefix, after)
    }
}

impl fmt::Debug for ChangeLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let log = self.0.borrow();
        f.debug_struct("ChangeLog").field("applied", &log.applied).field("forgotten", &log.forgotten).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;
    use crate::message::ChangedHow;

    fn change(key: &str, index: u64) -> ChangedKey {
        ChangedKey { key: key.to_owned(), index, kind: ChangedHow::Written }
    }

    fn append(log: &ChangeLog, key: &str, index: u64) {
        log.append(index, vec![change(key, index)]);
    }

    fn changed_keys(keys: Vec<ChangedKey>, index: u64) -> ChangedKeys {
        ChangedKeys { keys, incomplete: false, index }
    }

    fn soon() -> Deadline {
        Deadline::after(Duration::from_secs(10))
    }

    #[test]
    fn since_lists_changes_under_prefix_in_order() {
        let log = ChangeLog::new(10);
        log.append(11, vec![change("/a/x", 11), change("/b", 11), change("/a/x", 11)]);
        log.append(12, vec![]);
        append(&log, "/a/y", 13);
        assert_eq!(log.since("/a/", 10), changed_keys(vec![change("/a/x", 11), change("/a/x", 11), change("/a/y", 13)], 13));
        assert_eq!(log.since("/a/", 11), changed_keys(vec![change("/a/y", 13)], 13));
        assert_eq!(log.since("/b", 12), changed_keys(vec![], 13));
        assert_eq!(log.since("/a/", 13), changed_keys(vec![], 13));
    }

    #[test]
    fn cursor_ahead_of_node_is_returned_unchanged() {
        let log = ChangeLog::new(10);
        append(&log, "/a", 11);
        assert_eq!(log.since("/", 20), changed_keys(vec![], 20));
        append(&log, "/a", 20);
        assert_eq!(log.since("/", 20), changed_keys(vec![], 20));
        append(&log, "/a", 21);
        assert_eq!(log.since("/", 20), changed_keys(vec![change("/a", 21)], 21));
    }

    #[test]
    fn evicted_cursor_is_reported_as_incomplete() {
        let log = ChangeLog::new(10);
        assert!(log.since("/", 9).incomplete, "from before this node started");
        assert!(!log.since("/", 10).incomplete);
        // Each entry has two changes. One change of the oldest entry is evicted.
        let last = 10 + MAX_CHANGES as u64 / 2 + 1;
        for index in 11..last {
            log.append(index, vec![change("/a", index), change("/b", index)]);
        }
        assert!(!log.since("/", 10).incomplete);
        append(&log, "/a", last);
        let far = log.since("/", 10);
        assert_eq!((far.incomplete, far.index, far.keys.len()), (true, last, MAX_CHANGES));
        assert!(!log.since("/", 11).incomplete, "it knows of both changes of the entry that lost one");
    }

    #[test]
    fn cursor_before_snapshot_is_reported_as_incomplete() {
        let log = ChangeLog::new(0);
        append(&log, "/a", 1);
        log.reset(50);
        assert_eq!(log.since("/", 49), ChangedKeys { keys: vec![], incomplete: true, index: 50 });
        append(&log, "/a", 51);
        assert_eq!(log.since("/", 50), changed_keys(vec![change("/a", 51)], 51));
    }

    #[tokio::test(start_paused = true)]
    async fn wait_returns_earlier_change_immediately() {
        let log = ChangeLog::new(0);
        append(&log, "/a", 1);
        let started = Instant::now();
        assert_eq!(log.wait("/a", 0, soon()).await, changed_keys(vec![change("/a", 1)], 1));
        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_returns_first_change_under_prefix() {
        let log = ChangeLog::new(0);
        let started = Instant::now();
        let write = async {
            for (index, key) in (1..).zip(["/b", "/b", "/a/x", "/b"]) {
                tokio::time::sleep(Duration::from_secs(1)).await;
                append(&log, key, index);
            }
        };
        let wait = async {
            let changes = log.wait("/a/", 0, soon()).await;
            assert_eq!(started.elapsed(), Duration::from_secs(3));
            changes
        };
        let ((), changes) = tokio::join!(write, wait);
        assert_eq!(changes, changed_keys(vec![change("/a/x", 3)], 3));
    }

    #[tokio::test(start_paused = true)]
    async fn wait_timeout_returns_cursor_to_resume_from() {
        let log = ChangeLog::new(0);
        let started = Instant::now();
        let write = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            append(&log, "/b", 1);
            log.append(2, vec![]);
        };
        let (changes, ()) = tokio::join!(log.wait("/a", 0, soon()), write);
        assert_eq!(changes, changed_keys(vec![], 2));
        assert_eq!(started.elapsed(), Duration::from_secs(10));
    }

    #[tokio::test(start_paused = true)]
    async fn snapshot_wakes_the_watcher() {
        let log = ChangeLog::new(0);
        let (changes, ()) = tokio::join!(log.wait("/a", 0, soon()), async { log.reset(7) });
        assert_eq!(changes, ChangedKeys { keys: vec![], incomplete: true, index: 7 });
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_wait_loses_no_change() {
        let log = ChangeLog::new(0);
        let short = Duration::from_millis(1);
        assert!(tokio::time::timeout(short, log.wait("/", 0, soon())).await.is_err());
        append(&log, "/a", 1);
        assert_eq!(log.wait("/", 0, soon()).await, changed_keys(vec![change("/a", 1)], 1));
    }

    #[tokio::test(start_paused = true)]
    async fn change_wakes_every_watcher() {
        let log = ChangeLog::new(0);
        let waits = futures::future::join_all((0..10).map(|_| log.wait("/", 0, soon())));
        let (results, ()) = tokio::join!(waits, async { append(&log, "/a", 1) });
        assert!(results.iter().all(|found| *found == changed_keys(vec![change("/a", 1)], 1)));
    }

    /// Uses two threads, because a single thread cannot produce the race between the check and the sleep.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_append_never_loses_a_wakeup() {
        const CHANGES: u64 = 2_000;
        let log = ChangeLog::new(0);
        let writer = log.clone();
        let (read, mut reads) = watch::channel(0);
        // Each change is written only after the previous one was read, so a lost wake-up stalls the test.
        let writing = tokio::spawn(async move {
            for index in 1..=CHANGES {
                append(&writer, "/a", index);
                reads.wait_for(|seen| *seen >= index).await.expect("the reader is there");
            }
        });
        let mut after = 0;
        while after < CHANGES {
            let changes = log.wait("/", after, Deadline::after(Duration::from_secs(60))).await;
            assert!(!changes.keys.is_empty(), "a wake-up was lost after entry {after}");
            after = changes.index;
            read.send_replace(after);
        }
        writing.await.expect("the writer ends");
    }
}
