//! A background watch on the prefix, and a log of its events for waiters.
//!
//! ```text
//!   task:  connection in use ─► watch from the next unseen revision ─► log ─► waiters
//!             ▲                          │ switched, cancelled, compacted, broken
//!             └──────────────────────────┘
//! ```
//!
//! A new watch resumes after the last seen revision, and etcd replays the missed events. If they were compacted or the store was rolled
//! back, the log records an unnamed change. Each protocol implements [`Watches`].
//!
//! A watch that delivers values also maintains a [`Mirror`] of the prefix for relaxed reads. The mirror is served for at most 1.5
//! `loop_wait` after a direct read. If a direct read shows a change that the watch still has not delivered a `loop_wait` later, the watch
//! is considered stalled and is reopened.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::{Change, Changes, Cursor, Deadline, Moment, Snapshot};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::client::Client;
use crate::failure::{Class, Failure};
use crate::mirror::Mirror;
use crate::wire::Wire;

/// Minimum interval between restarts of a failing watch.
const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of key names in the log. Clusters have a few dozen keys; this guards against foreign data under the prefix.
const MAX_LOG_KEYS: usize = 4096;

/// Why a watch ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// Restart immediately: the watch completed, its events were compacted, or the client switched servers.
    Restart,
    /// The watch failed with an error that may persist.
    Broken,
    /// etcd denied the watch. Either the operator must grant permissions, or the next request will obtain a new token.
    Denied(String),
}

/// The protocol-specific part of the watch.
#[async_trait]
pub(crate) trait Watches: Wire {
    /// Watches `prefix` while `connection` is the current connection, and appends the events to `log`.
    async fn watch(client: &Client<Self>, connection: &Arc<Self>, prefix: &str, log: &Log) -> Ended;
}

/// Manages the background watch of one client.
#[derive(Debug)]
pub(crate) struct Watcher<W> {
    client: Client<W>,
    running: Mutex<Option<Running>>,
}

#[derive(Debug)]
struct Running {
    prefix: String,
    log: Arc<Log>,
    task: JoinHandle<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<W: Watches> Watcher<W> {
    pub(crate) fn new(client: Client<W>) -> Self {
        Self { client, running: Mutex::new(None) }
    }

    /// Waits until a key under `prefix` has changed after the cursor `after`, or the deadline passes.
    ///
    /// # Cancel safety
    ///
    /// The watch keeps running, and the caller keeps its position.
    pub(crate) async fn wait(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Changes {
        let log = self.log(prefix, after);
        let mut changed = log.changed.subscribe();
        loop {
            if let Some(changes) = log.since(after) {
                return changes;
            }
            // `changed()` fails only if the log is dropped, and this function holds a reference to the log.
            if deadline.bound("a change", changed.changed()).await.is_err() {
                return log.since(after).unwrap_or_else(|| log.nothing_since(after));
            }
        }
    }

    /// Returns the mirror's snapshot of `prefix`. Returns `None` if the watch is not running on the current connection and term, if it
    /// has not caught up with a known change, or if the last direct read is too old.
    pub(crate) fn mirrored(&self, prefix: &str, now: Moment) -> Option<Snapshot> {
        let log = self.running(prefix)?;
        let (serial, term) = (self.client.serial_in_use()?, self.client.term());
        let max_age = self.client.timing().loop_wait * 3 / 2;
        let entries = log.entries();
        entries.verified_at.filter(|at| now.saturating_since(*at) <= max_age)?;
        match entries.stream {
            Some(stream) if stream.serial == serial && stream.term >= term => {}
            Some(stream) if stream.serial == serial => {
                // Another response came from a newer etcd leader. If the same server serves the watch, reopening it shows that.
                log.reopen.notify_one();
                return None;
            }
            _ => return None,
        }
        let snapshot = entries.mirror.snapshot(entries.seen)?;
        // A snapshot from before a rollback is invalid.
        self.client.revision(snapshot.cursor).map(|_| snapshot)
    }

    /// Records a direct read of `prefix` that was sent at `sent_at`. Refills the mirror and reopens a stalled watch.
    pub(crate) fn record_read(&self, prefix: &str, snapshot: &Snapshot, sent_at: Moment) {
        let Some(log) = self.running(prefix) else { return };
        let loop_wait = self.client.timing().loop_wait;
        let mut entries = log.entries();
        let seen = entries.seen;
        entries.overdue.take_if(|(at, _)| seen > *at);
        if entries.overdue.take_if(|(_, since)| sent_at.saturating_since(*since) >= loop_wait).is_some() {
            tracing::info!("the etcd watch has not delivered a change that a read showed; reopening it");
            log.reopen.notify_one();
        } else if entries.mirror.is_missing_changes_in(snapshot, seen) {
            entries.overdue.get_or_insert((seen, sent_at));
        }
        if entries.mirror.replace(snapshot, seen) {
            entries.verified_at = Some(sent_at);
        }
    }

    /// Records a change at `revision` that the next read must include.
    pub(crate) fn require_change(&self, revision: u64) {
        let at = self.client.cursor(revision);
        if let Some(running) = &*self.lock() {
            running.log.entries().mirror.require_change(at);
        }
    }

    /// Invalidates the mirror, because the store is known to differ from it.
    pub(crate) fn invalidate_mirror(&self) {
        if let Some(running) = &*self.lock() {
            running.log.invalidate_mirror();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the log of the watch on `prefix`, if that watch is running.
    fn running(&self, prefix: &str) -> Option<Arc<Log>> {
        let running = self.lock();
        let running = running.as_ref().filter(|running| running.prefix == prefix && !running.task.is_finished())?;
        Some(Arc::clone(&running.log))
    }

    /// Returns the log of the watch on `prefix`, starting a watch at `after` if none is running. A client watches only one prefix, so
    /// this stops a watch on any other.
    fn log(&self, prefix: &str, after: Cursor) -> Arc<Log> {
        if let Some(log) = self.running(prefix) {
            return log;
        }
        let mut running = self.lock();
        let log = Arc::new(Log::beginning_at(after));
        let task = tokio::spawn(run_watch(self.client.clone(), prefix.to_owned(), Arc::clone(&log)));
        *running = Some(Running { prefix: prefix.to_owned(), log: Arc::clone(&log), task });
        log
    }
}

/// The events that the watch has received.
#[derive(Debug)]
pub(crate) struct Log {
    entries: Mutex<Entries>,
    /// Incremented on every addition, to wake waiters.
    changed: watch::Sender<u64>,
    /// Signals the stream to reopen.
    reopen: Notify,
}

/// The open watch stream that feeds the log.
#[derive(Clone, Copy, Debug)]
struct Stream {
    /// The serial number of the stream's connection.
    serial: u64,
    /// The Raft term in the stream's latest message.
    term: u64,
}

#[derive(Debug)]
struct Entries {
    mirror: Mirror,
    /// When the read that last filled the mirror was sent.
    verified_at: Option<Moment>,
    /// The position of the watch when a read showed a later change, and when that read was sent.
    overdue: Option<(Cursor, Moment)>,
    stream: Option<Stream>,
    /// The last change of each key.
    changes: BTreeMap<String, (Cursor, Change)>,
    /// The watch position. `changes` covers every event after `named_after` and up to this cursor.
    seen: Cursor,
    /// Changes up to this cursor are unnamed: their keys are unknown.
    named_after: Cursor,
}

impl Log {
    /// Creates an empty log positioned at `cursor`.
    pub(crate) fn beginning_at(cursor: Cursor) -> Self {
        let (mirror, changes) = (Mirror::default(), BTreeMap::new());
        let entries = Entries { mirror, verified_at: None, overdue: None, stream: None, changes, seen: cursor, named_after: cursor };
        Self { entries: Mutex::new(entries), changed: watch::Sender::new(0), reopen: Notify::new() }
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the position up to which the watch has received all events.
    pub(crate) fn seen(&self) -> Cursor {
        self.entries().seen
    }

    /// Returns the changes after the cursor `after`, or `None` if there are none.
    pub(crate) fn since(&self, after: Cursor) -> Option<Changes> {
        let entries = self.entries();
        let mut found: Vec<&(Cursor, Change)> = entries.changes.values().filter(|(at, _)| *at > after).collect();
        let unnamed = after < entries.named_after;
        if found.is_empty() && !unnamed {
            return None;
        }
        found.sort_by_key(|(at, _)| *at);
        let keys = found.into_iter().map(|(_, change)| change.clone()).collect();
        Some(Changes { keys, unnamed, cursor: entries.seen.max(after) })
    }

    /// Returns the empty result for a wait that timed out.
    pub(crate) fn nothing_since(&self, after: Cursor) -> Changes {
        Changes { cursor: self.entries().seen.max(after), ..Changes::default() }
    }

    /// Adds the changes of one message atomically. etcd never splits a revision across messages, and a waiter must not see part of one.
    pub(crate) fn add(&self, changes: Vec<(Cursor, Change)>) {
        let mut entries = self.entries();
        let before = entries.seen;
        for (at, change) in changes {
            if at > before {
                entries.mirror.apply(at, &change);
            }
            entries.seen = entries.seen.max(at);
            entries.changes.insert(change.key.clone(), (at, change));
        }
        if entries.changes.len() > MAX_LOG_KEYS {
            entries.changes.clear();
            entries.named_after = entries.seen;
        }
        drop(entries);
        self.changed.send_modify(|count| *count += 1);
    }

    /// Advances the position to `at`. All events up to `at` must already have been added.
    pub(crate) fn advance(&self, at: Cursor) {
        let mut entries = self.entries();
        entries.seen = entries.seen.max(at);
    }

    /// Advances the position to `at` over missed events, which waiters see as an unnamed change.
    pub(crate) fn skip_to(&self, at: Cursor) {
        let mut entries = self.entries();
        entries.seen = entries.seen.max(at);
        entries.named_after = entries.named_after.max(at);
        entries.mirror.missed(at);
        drop(entries);
        self.changed.send_modify(|count| *count += 1);
    }

    /// Empties the mirror until the next direct read.
    pub(crate) fn invalidate_mirror(&self) {
        self.entries().mirror.invalidate();
    }

    /// Records that the stream on connection `serial` is open and that its server reported `term`.
    pub(crate) fn mark_open(&self, serial: u64, term: u64) {
        self.entries().stream = Some(Stream { serial, term });
    }

    /// Records that the stream has closed.
    pub(crate) fn mark_closed(&self) {
        self.entries().stream = None;
    }

    /// Completes when the stream must be reopened.
    pub(crate) async fn reopen_requested(&self) {
        self.reopen.notified().await;
    }
}

async fn run_watch<W: Watches>(client: Client<W>, prefix: String, log: Arc<Log>) {
    // The last denial that was logged, so that the warning is not repeated every second.
    let mut last_denial = None;
    loop {
        let started = Instant::now();
        let deadline = Deadline::after(client.attempt_timeout());
        let ended = match client.connection(deadline).await {
            Ok(connection) => W::watch(&client, &connection, &prefix, &log).await,
            // The client has already logged the error and moved to the next server.
            Err(_) => Ended::Broken,
        };
        match &ended {
            Ended::Restart => {
                last_denial = None;
                continue;
            }
            Ended::Broken => {}
            Ended::Denied(cause) if last_denial.as_ref() == Some(cause) => {}
            Ended::Denied(cause) => {
                tracing::warn!(cause, "etcd denied the watch request");
                last_denial = Some(cause.clone());
            }
        }
        tokio::time::sleep(MIN_RESTART_INTERVAL.saturating_sub(started.elapsed())).await;
    }
}

/// Completes when the connection with this `serial` is no longer the current one.
pub(crate) async fn switched(in_use: &mut watch::Receiver<u64>, serial: u64) {
    // `wait_for` fails only if the client is dropped, and the calling task holds a reference to the client.
    let _ = in_use.wait_for(|current| *current != serial).await;
}

/// Classifies and reports a watch failure, and moves to the next server if the current one is at fault.
pub(crate) fn handle_failure<W: Watches>(client: &Client<W>, connection: &W, failure: Failure) -> Ended {
    match failure.class {
        Class::NextServer | Class::Broken => client.fail_over(connection, &failure),
        Class::Token | Class::Denied => return Ended::Denied(failure.cause.to_string()),
        _ => tracing::debug!(cause = %failure.cause, "the etcd watch failed"),
    }
    Ended::Broken
}

#[cfg(test)]
mod tests {
    use dcs_core::ChangeKind;

    use super::*;

    fn change(at: u64, key: &str) -> (Cursor, Change) {
        (Cursor(at), Change { key: key.to_owned(), kind: ChangeKind::Changed, revision: None, entry: None })
    }

    fn names(changes: &Changes) -> Vec<&str> {
        changes.keys.iter().map(|change| change.key.as_str()).collect()
    }

    #[test]
    fn changes_are_reported_in_order_with_resume_cursor() {
        let log = Log::beginning_at(Cursor(10));
        assert_eq!(log.since(Cursor(10)), None);
        log.add(vec![change(12, "b"), change(13, "a")]);
        log.add(vec![change(14, "b")]);
        let changes = log.since(Cursor(10)).unwrap();
        assert_eq!((names(&changes), changes.unnamed, changes.cursor), (vec!["a", "b"], false, Cursor(14)));
        assert_eq!(names(&log.since(Cursor(13)).unwrap()), ["b"]);
        assert_eq!(log.since(Cursor(14)), None);
        assert_eq!(log.since(Cursor(20)), None, "a later read has seen more than the watch");
        assert_eq!(log.nothing_since(Cursor(20)).cursor, Cursor(20));
    }

    #[test]
    fn every_key_of_a_transaction_is_reported() {
        let log = Log::beginning_at(Cursor(10));
        log.add(vec![change(12, "a"), change(12, "b")]);
        assert_eq!(names(&log.since(Cursor(10)).unwrap()), ["a", "b"]);
    }

    #[test]
    fn compacted_events_are_reported_as_unnamed_change() {
        let log = Log::beginning_at(Cursor(10));
        log.skip_to(Cursor(30));
        let changes = log.since(Cursor(10)).unwrap();
        assert_eq!((changes.unnamed, changes.cursor), (true, Cursor(30)));
        assert_eq!(log.since(Cursor(30)), None);
        assert!(log.since(Cursor(29)).unwrap().unnamed);
    }

    #[test]
    fn log_overflow_is_reported_as_unnamed_change() {
        let log = Log::beginning_at(Cursor(0));
        for number in 0..=MAX_LOG_KEYS {
            log.add(vec![change(number as u64 + 1, &number.to_string())]);
        }
        assert!(log.since(Cursor(5)).unwrap().unnamed);
    }
}
