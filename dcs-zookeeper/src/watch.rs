//! A persistent recursive watch on the prefix, and a log of its events for waiters.
//!
//! ```text
//!   task:  connection in use ─► addWatch ─► unnamed change (missed events) ─► events ─► log ─► waiters
//!             ▲                                                                │ another connection
//!             └────────────────────────────────────────────────────────────────┘
//! ```
//!
//! One request sets the watch for the life of the connection. ZooKeeper does not replay missed events, so each new watch starts with an
//! unnamed change, which makes waiters read and compare. An event names only the node. This client's own writes are recognized by counting:
//! each acknowledged write since the watch was set accounts for one event of that node.
//!
//! Positions are local counters, because ZooKeeper before 3.9 does not report an event's zxid. They are valid for reads because the server
//! sends an event before any read response that shows a later state.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::model::Revision;
use dcs_core::own_writes::{OwnWrite, OwnWrites};
use dcs_core::{Change, ChangeKind, Changes, Cursor, Deadline};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use zookeeper_client as zk;

use crate::client::{Client, Need};
use crate::connection::Connection;
use crate::error::Failure;

/// The minimum interval between attempts to set the watch.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of key names in the log. Clusters have a few dozen keys; this guards against foreign data under the prefix.
const MAX_LOG_KEYS: usize = 4096;

/// Manages the watch task and the event log of one store.
#[derive(Debug)]
pub(crate) struct Watcher {
    client: Client,
    /// The chroot path that is prepended to every key.
    root: String,
    running: Mutex<Option<Running>>,
    own_writes: OwnWrites,
}

/// Tracks a write by this client. Created before the write is sent.
pub(crate) struct PendingWrite<'a> {
    key: String,
    /// The log and the connection's serial, if the watch was already set on the same connection and will therefore report the write.
    seen_by: Option<(Arc<Log>, u64)>,
    _pending: OwnWrite<'a>,
}

impl PendingWrite<'_> {
    /// Records that the write was acknowledged, causes `events` watch events, and produced `revision`.
    pub(crate) fn applied(self, events: u64, revision: Option<Revision>) {
        if let Some((log, installed)) = &self.seen_by {
            log.count_own(&self.key, *installed, events, revision);
        }
    }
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

impl Watcher {
    pub(crate) fn new(client: Client, root: String) -> Self {
        Self { client, root, running: Mutex::new(None), own_writes: OwnWrites::default() }
    }

    fn running(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cursor for a read that is sent now. Such a read reflects every event received so far.
    pub(crate) fn position(&self) -> Cursor {
        self.running().as_ref().map(|running| Cursor(running.log.entries().seen)).unwrap_or_default()
    }

    /// Registers a write to `path` that is about to be sent on `connection`.
    pub(crate) fn begin_write(&self, connection: &Connection, path: &str) -> PendingWrite<'_> {
        let key = path.strip_prefix(&self.root).unwrap_or(path).to_owned();
        let pending = self.own_writes.begin(&key);
        let log = self.running().as_ref().map(|running| Arc::clone(&running.log));
        let seen_by = log.filter(|log| log.entries().installed == Some(connection.serial)).map(|log| (log, connection.serial));
        PendingWrite { key, seen_by, _pending: pending }
    }

    /// Waits for a change under `prefix` that is newer than the cursor `after`.
    ///
    /// # Cancel safety
    ///
    /// The watch keeps running, and the caller keeps its position.
    pub(crate) async fn wait(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Changes {
        let log = self.log(prefix, after);
        let mut changed = log.changed.subscribe();
        loop {
            if let Some(changes) = log.since(after.0) {
                // An event arrives before the response to the write that caused it, so wait for this client's writes in flight.
                if self.own_writes.settle(&changes, deadline.at_most(self.client.request_timeout())).await {
                    continue;
                }
                return changes;
            }
            // The channel cannot close, because this function holds the log.
            if deadline.bound("a change", changed.changed()).await.is_err() {
                return log.since(after.0).unwrap_or(Changes { cursor: after, ..Changes::default() });
            }
        }
    }

    /// Returns the log of the watch on `prefix`, and starts a watch from `after` if none is running. A store watches only one prefix, so
    /// a different prefix stops the previous watch.
    fn log(&self, prefix: &str, after: Cursor) -> Arc<Log> {
        let mut running = self.running();
        if let Some(running) = &*running
            && running.prefix == prefix
            && !running.task.is_finished()
        {
            return Arc::clone(&running.log);
        }
        let seen = running.as_ref().map(|running| running.log.entries().seen).unwrap_or_default().max(after.0);
        let log = Arc::new(Log::beginning_at(seen));
        let path = format!("{}{}", self.root, prefix.trim_end_matches('/'));
        let task = tokio::spawn(run_watch(self.client.clone(), path, self.root.clone(), Arc::clone(&log)));
        *running = Some(Running { prefix: prefix.to_owned(), log: Arc::clone(&log), task });
        log
    }
}

/// The events that the watch has received, numbered by a local counter.
#[derive(Debug)]
struct Log {
    entries: Mutex<Entries>,
    /// Incremented on every addition, to wake waiters.
    changed: watch::Sender<u64>,
}

#[derive(Debug)]
struct Entries {
    /// The last change of each key.
    changes: BTreeMap<String, (u64, Change)>,
    /// The latest position. `changes` covers all events after `named_after` up to this position.
    seen: u64,
    /// The keys of changes up to this position are unknown.
    named_after: u64,
    /// The serial of the connection that the watch was set on.
    installed: Option<u64>,
    /// Event counts per key since the watch was set.
    tallies: HashMap<String, Tally>,
}

/// The event counts of one node.
#[derive(Clone, Debug, Default)]
struct Tally {
    events: u64,
    /// The number of events that this client's own writes account for.
    own: u64,
    /// The revision that this client's last write produced.
    revision: Option<Revision>,
}

impl Log {
    fn beginning_at(position: u64) -> Self {
        let entries = Entries { changes: BTreeMap::new(), seen: position, named_after: position, installed: None, tallies: HashMap::new() };
        Self { entries: Mutex::new(entries), changed: watch::Sender::new(0) }
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn since(&self, after: u64) -> Option<Changes> {
        let entries = self.entries();
        let mut found: Vec<&(u64, Change)> = entries.changes.values().filter(|(at, _)| *at > after).collect();
        let unnamed = after < entries.named_after;
        if found.is_empty() && !unnamed {
            return None;
        }
        found.sort_by_key(|(at, _)| *at);
        let keys = found.into_iter().map(|(_, change)| Change { revision: entries.own_revision(&change.key), ..change.clone() });
        let keys = keys.collect();
        Some(Changes { keys, unnamed, cursor: Cursor(entries.seen.max(after)) })
    }

    fn add(&self, change: Change) {
        let mut entries = self.entries();
        entries.seen += 1;
        let at = entries.seen;
        entries.tallies.entry(change.key.clone()).or_default().events += 1;
        entries.changes.insert(change.key.clone(), (at, change));
        if entries.changes.len() > MAX_LOG_KEYS {
            entries.changes.clear();
            entries.tallies.clear();
            entries.installed = None;
            entries.named_after = at;
        }
        drop(entries);
        self.changed.send_modify(|count| *count += 1);
    }

    /// Counts an acknowledged write by this client, if the watch is still the one set on connection `installed`.
    fn count_own(&self, key: &str, installed: u64, events: u64, revision: Option<Revision>) {
        let mut entries = self.entries();
        if entries.installed == Some(installed) {
            let tally = entries.tallies.entry(key.to_owned()).or_default();
            tally.own += events;
            tally.revision = revision;
        }
    }

    /// Records that the watch was set on connection `serial`. Adds an unnamed change, because earlier events may have been missed.
    fn begin_on(&self, serial: u64) {
        let mut entries = self.entries();
        entries.installed = Some(serial);
        entries.tallies.clear();
        entries.seen += 1;
        entries.named_after = entries.seen;
        drop(entries);
        self.changed.send_modify(|count| *count += 1);
    }
}

impl Entries {
    /// Returns the revision of this client's last write to `key`, if no other client has written the key since the watch was set.
    fn own_revision(&self, key: &str) -> Option<Revision> {
        let tally = self.tallies.get(key)?;
        if tally.events <= tally.own { tally.revision.clone() } else { None }
    }
}

async fn run_watch(client: Client, path: String, root: String, log: Arc<Log>) {
    let mut serial = 0;
    loop {
        // An idle connection was closed; do not reopen it just for the watch.
        client.wait_until_needed(serial).await;
        let begun = Instant::now();
        let deadline = Deadline::after(client.request_timeout());
        let stream = async {
            let connection = client.connection(Need::Any, deadline).await?;
            serial = connection.serial;
            stream(&client, &connection, &path, &root, &log).await
        };
        if let Err(failure) = stream.await {
            if failure.classify().0 == dcs_core::ErrorKind::Unavailable {
                tracing::debug!("the ZooKeeper watch failed: {failure}");
            } else {
                tracing::warn!("ZooKeeper denied the watch request: {failure}");
            }
        }
        tokio::time::sleep(MIN_RETRY_INTERVAL.saturating_sub(begun.elapsed())).await;
    }
}

/// Sets the watch on `connection` and logs its events until the connection ends or is replaced.
async fn stream(client: &Client, connection: &Connection, path: &str, root: &str, log: &Log) -> Result<(), Failure> {
    let mut switches = client.switches();
    let deadline = Deadline::after(client.request_timeout());
    let watch =
        client.send_on(connection, deadline, |client| async move { Ok(client.watch(path, zk::AddWatchMode::PersistentRecursive).await?) });
    let (mut watch, _) = watch.await?;
    log.begin_on(connection.serial);
    loop {
        let event = tokio::select! {
            biased;
            _ = switches.wait_for(|serial| *serial > connection.serial) => return Ok(()),
            // The library panics if the watch is polled after its task was aborted. The abort always follows the recorded loss.
            event = connection.run_until_lost(watch.changed()) => event,
        };
        let Ok(event) = event else { return Ok(()) };
        let kind = match event.event_type {
            zk::EventType::NodeCreated => ChangeKind::Created,
            zk::EventType::NodeDeleted => ChangeKind::Deleted,
            zk::EventType::NodeDataChanged => ChangeKind::Changed,
            // Each child node produces its own event.
            zk::EventType::NodeChildrenChanged => continue,
            zk::EventType::Session => return Ok(()),
        };
        let key = event.path.strip_prefix(root).unwrap_or(&event.path).to_owned();
        log.add(Change { key, kind, revision: None, entry: None });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(key: &str) -> Change {
        Change { key: key.to_owned(), kind: ChangeKind::Changed, revision: None, entry: None }
    }

    fn names(changes: &Changes) -> Vec<&str> {
        changes.keys.iter().map(|change| change.key.as_str()).collect()
    }

    #[test]
    fn changes_are_reported_once_in_order_with_cursor() {
        let log = Log::beginning_at(10);
        assert_eq!(log.since(10), None);
        for key in ["b", "a", "b"] {
            log.add(change(key));
        }
        let changes = log.since(10).unwrap();
        assert_eq!((names(&changes), changes.unnamed, changes.cursor), (vec!["a", "b"], false, Cursor(13)));
        assert_eq!(names(&log.since(12).unwrap()), ["b"]);
        assert_eq!(log.since(13), None);
    }

    #[test]
    fn new_watch_reports_an_unnamed_change() {
        let log = Log::beginning_at(10);
        log.begin_on(1);
        let changes = log.since(10).unwrap();
        assert_eq!((changes.unnamed, changes.cursor), (true, Cursor(11)));
        assert_eq!(log.since(11), None);
    }

    #[test]
    fn own_events_are_recognized_by_counting_acknowledged_writes() {
        let log = Log::beginning_at(0);
        let own = |number: u64| Some(Revision::from(number));
        let reported_revision = |log: &Log| log.since(1).unwrap().keys[0].revision.clone();
        log.begin_on(1);
        log.add(change("a"));
        assert_eq!(reported_revision(&log), None, "not answered yet, or somebody else's");
        log.count_own("a", 1, 1, own(7));
        assert_eq!(reported_revision(&log), own(7));
        log.add(change("a"));
        assert_eq!(reported_revision(&log), None);
        log.count_own("a", 1, 1, own(8));
        assert_eq!(reported_revision(&log), own(8));
        log.begin_on(2);
        log.count_own("a", 1, 1, own(9));
        log.add(change("a"));
        let before = log.entries().seen - 1;
        assert_eq!(log.since(before).unwrap().keys[0].revision, None, "a write that the new watch has not seen counts nothing");
    }

    #[test]
    fn log_overflow_reports_an_unnamed_change() {
        let log = Log::beginning_at(0);
        for number in 0..=MAX_LOG_KEYS {
            log.add(change(&number.to_string()));
        }
        assert!(log.since(5).unwrap().unnamed);
    }
}
