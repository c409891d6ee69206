//! The Raft cluster as a [`KeyValueStore`]: one transaction, or one read, for each operation.
//!
//! The handle is created in its own transaction before anything is bound to it. Otherwise a lost response could leave the lock bound to a
//! handle that its owner does not know. An acquisition or renewal then includes the refresh and is one transaction.

mod lock;
mod rollback;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::model::Revision;
use dcs_core::own_writes::OwnWrites;
use dcs_core::rollback::revisions;
use dcs_core::{
    Capabilities, Change, ChangeKind, Changes, Clock, Consistency, Cursor, Deadline, Deletion, Entry, Error, ErrorKind, Expect, Fate,
    Handle, KeyValueStore, LockAttempt, LockRenewal, Snapshot, Timing, WatchScope, Write,
};

use self::rollback::{History, Position};
use crate::cluster::{Cluster, ClusterError};
use crate::command::{Condition, Done, Operation, Reply, StoredKey, Transaction};
use crate::error::{failed, handle_gone};
use crate::lease::{self, Held, LeaseTracker, handle_id};
use crate::message::{ChangedHow, ChangedKey};
use crate::{STORE, witness};

/// The maximum interval between two quorum checks during a slow request, and the timeout of one check.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum size of a value, in bytes: 1 MiB, plus 64 KiB for the encoding around it.
pub const MAX_VALUE: usize = (1 << 20) + (64 << 10);

/// The maximum time that a change notification waits for the response to this client's own write of the same key.
const OWN_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// A key-value client of the Raft cluster, for one agent or control tool.
#[derive(Debug)]
pub struct RaftStore {
    cluster: Arc<dyn Cluster>,
    leases: LeaseTracker,
    own_writes: OwnWrites,
    history: History,
}

impl RaftStore {
    /// Creates a store on `cluster`, without sending a request. Leases are measured on `clock`.
    pub fn new(cluster: Arc<dyn Cluster>, timing: Timing, clock: Arc<dyn Clock>) -> Self {
        Self { cluster, leases: LeaseTracker::new(timing, clock), own_writes: OwnWrites::default(), history: History::default() }
    }

    /// Waits for `request`. While the request is slow, checks whether the majority is lost, so that a timeout can name the cause.
    async fn with_diagnosis<T>(
        &self,
        operation: &'static str,
        request: impl Future<Output = Result<T, ClusterError>>,
        deadline: Deadline,
    ) -> Result<T, Error> {
        let mut diagnosis = None;
        let diagnose = async {
            let pause = (deadline.remaining() / 3).clamp(DIAGNOSIS_INTERVAL / 10, DIAGNOSIS_INTERVAL);
            loop {
                tokio::time::sleep(pause).await;
                diagnosis = self.cluster.lost_majority(Deadline::after(DIAGNOSIS_INTERVAL)).await;
            }
        };
        let result = tokio::select! {
            biased;
            result = deadline.bound(operation, request) => result.unwrap_or_else(|late| Err(ClusterError::NoAnswer(late.into()))),
            never = diagnose => never,
        };
        result.map_err(|error| failed(operation, error)).map_err(|error| match diagnosis {
            Some(diagnosis) if error.kind == ErrorKind::Unavailable => {
                Error::new(STORE, operation, error.kind, error.fate).because(diagnosis)
            }
            _ => error,
        })
    }

    async fn propose(&self, operation: &'static str, transaction: Transaction, deadline: Deadline) -> Result<Reply, Error> {
        let sent = self.history.position();
        let (then, otherwise) = (deletions(&transaction.then), deletions(&transaction.otherwise));
        let reply = self.with_diagnosis(operation, self.cluster.propose(transaction, deadline), deadline).await?;
        // Validate the reply first: the index of a mismatched reply is no evidence of a rollback.
        let expected = if reply.held { then } else { otherwise };
        if !matches_operations(&reply, &expected) {
            return Err(unexpected_reply(operation));
        }
        self.observe(sent, reply.index, None);
        if self.rollbacks() != sent.rollbacks {
            // The transaction may have used a handle number that now belongs to another client.
            return Err(Error::new(STORE, operation, ErrorKind::Unavailable, Fate::Unknown).because("the store was rolled back"));
        }
        Ok(reply)
    }

    /// Records a response. A rollback discards the handle: handles are log indices, which the cluster may then reuse.
    fn observe(&self, sent: Position, index: u64, evidence: Option<String>) {
        if self.history.observe(sent, index, evidence)
            && let Some(held) = self.leases.held()
        {
            self.leases.forget(held.id);
        }
    }

    async fn read_keys(&self, operation: &'static str, prefix: &str, deadline: Deadline) -> Result<Snapshot, Error> {
        let keys = self.with_diagnosis(operation, self.cluster.read(prefix, deadline), deadline).await?;
        Ok(Snapshot { entries: keys.keys.into_iter().map(entry).collect(), cursor: Cursor(keys.index) })
    }

    /// Creates a new handle.
    async fn grant(&self, deadline: Deadline) -> Result<Held, Error> {
        const OPERATION: &str = "create a lease";
        let (before, ttl, sent_at) = (self.leases.held(), self.leases.timing().ttl, self.leases.now());
        let transaction = Transaction { then: vec![lease::grant(ttl)], ..Transaction::default() };
        let reply = self.propose(OPERATION, transaction, deadline).await?;
        match reply.done[..] {
            [Done::Handle(id)] => Ok(self.leases.granted(before, id, ttl, sent_at)),
            _ => Err(unexpected_reply(OPERATION)),
        }
    }

    /// Refreshes the handle. Returns `None` if it has expired or was revoked.
    async fn refresh(&self, held: Held, deadline: Deadline) -> Result<Option<Held>, Error> {
        const OPERATION: &str = "refresh the lease";
        let sent_at = self.leases.now();
        let transaction = Transaction { then: vec![Operation::Refresh { handle: held.id }], ..Transaction::default() };
        let reply = self.propose(OPERATION, transaction, deadline).await?;
        match reply.done[..] {
            [Done::Handle(_)] => Ok(Some(self.leases.refreshed(held, sent_at))),
            [Done::HandleGone] => {
                self.leases.forget(held.id);
                Ok(None)
            }
            _ => Err(unexpected_reply(OPERATION)),
        }
    }

    /// Returns the handle to bind the lock to, creating one if necessary. The lock's transaction checks that the handle still exists.
    async fn handle_for_lock(&self, deadline: Deadline) -> Result<Held, Error> {
        match self.leases.usable() {
            Some(held) => Ok(held),
            None => self.grant(deadline).await,
        }
    }

    async fn delete_as(&self, operation: &'static str, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        let key = || key.to_owned();
        let condition = match expect {
            Expect::Any => Some(Condition::Exists { key: key() }),
            Expect::Revision(expected) => number(expected).map(|revision| Condition::Revision { key: key(), revision }),
            Expect::Absent => None,
        };
        let Some(condition) = condition else {
            let found = self.get(&key(), deadline).await?;
            return Ok(if found.is_some() { Deletion::Refused } else { Deletion::Absent });
        };
        let transaction = Transaction {
            conditions: vec![condition],
            then: vec![Operation::Delete { key: key() }],
            otherwise: vec![Operation::Get { key: key() }],
        };
        let _writing = self.own_writes.begin(&key());
        let reply = self.propose(operation, transaction, deadline).await?;
        match &reply.done[..] {
            [Done::Deleted(_)] if reply.held => Ok(Deletion::Deleted(Some(Revision::from(reply.index)))),
            [Done::Found(None)] => Ok(Deletion::Absent),
            [Done::Found(Some(_))] => Ok(Deletion::Refused),
            _ => Err(unexpected_reply(operation)),
        }
    }
}

#[async_trait]
impl KeyValueStore for RaftStore {
    fn name(&self) -> &'static str {
        STORE
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            watch: WatchScope::Prefix,
            empties_sync: false,
            follower_delay: Duration::ZERO,
            expiry_granularity: Duration::from_secs(2),
            max_value: Some(MAX_VALUE),
            liveness_per_key: false,
        }
    }

    fn set_timing(&self, timing: Timing) {
        self.leases.set_timing(timing);
    }

    fn fork(&self, timing: Timing) -> Option<Arc<dyn KeyValueStore>> {
        Some(Arc::new(Self::new(Arc::clone(&self.cluster), timing, self.leases.clock())))
    }

    fn detects_rollbacks(&self) -> bool {
        true
    }

    fn rollbacks(&self) -> u64 {
        self.history.detector.count()
    }

    async fn hosts(&self, deadline: Deadline) -> Result<usize, Error> {
        self.with_diagnosis("count the nodes", witness::count_others(&*self.cluster, deadline), deadline).await
    }

    async fn check_for_rollback(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.read(prefix, Consistency::Linearizable, deadline).await.map(drop)
    }

    /// Always linearizable: a partitioned node cannot know how stale its state is.
    async fn read(&self, prefix: &str, _: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        let (sent, baseline) = (self.history.position(), self.history.detector.baseline(prefix));
        let snapshot = self.read_keys("load the cluster", prefix, deadline).await?;
        self.observe(sent, snapshot.cursor.0, baseline.contradiction(revisions(&snapshot.entries)));
        self.history.detector.record(&baseline, snapshot.cursor.0, revisions(&snapshot.entries));
        Ok(snapshot)
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        let sent = self.history.position();
        let found = self.read_keys("read a key", key, deadline).await?;
        self.observe(sent, found.cursor.0, None);
        Ok(found.entries.into_iter().find(|entry| entry.key == key))
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        const OPERATION: &str = "write a key";
        check_size(OPERATION, key, value)?;
        let condition = match expect {
            Expect::Any => None,
            Expect::Absent => Some(Condition::Absent { key: key.to_owned() }),
            Expect::Revision(expected) => match number(expected) {
                Some(revision) => Some(Condition::Revision { key: key.to_owned(), revision }),
                None => return Ok(Write::Refused),
            },
        };
        let then = vec![put(key, value, None)];
        let transaction = Transaction { conditions: condition.into_iter().collect(), then, otherwise: Vec::new() };
        let _writing = self.own_writes.begin(key);
        let reply = self.propose(OPERATION, transaction, deadline).await?;
        match reply.done[..] {
            [Done::Written] if reply.held => Ok(Write::Applied(Revision::from(reply.index))),
            [] if !reply.held => Ok(Write::Refused),
            _ => Err(unexpected_reply(OPERATION)),
        }
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        self.delete_as("delete a key", key, expect, deadline).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        let then = vec![Operation::DeletePrefix { prefix: prefix.to_owned() }];
        self.propose("delete the cluster", Transaction { then, ..Transaction::default() }, deadline).await?;
        Ok(())
    }

    fn handle(&self) -> Option<Handle> {
        self.leases.held().map(|held| held.handle())
    }

    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error> {
        if let Some(held) = self.leases.fresh() {
            return Ok(held.handle());
        }
        if let Some(held) = self.leases.usable()
            && let Some(held) = self.refresh(held, deadline).await?
        {
            return Ok(held.handle());
        }
        self.grant(deadline).await.map(|held| held.handle())
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        const OPERATION: &str = "write a key with our lease";
        check_size(OPERATION, key, value)?;
        let held = self.leases.held().ok_or_else(|| handle_gone(OPERATION))?;
        let then = vec![put(key, value, Some(held.id))];
        let _writing = self.own_writes.begin(key);
        let reply = self.propose(OPERATION, Transaction { then, ..Transaction::default() }, deadline).await?;
        match reply.done[..] {
            [Done::Written] => Ok(Revision::from(reply.index)),
            [Done::HandleGone] => {
                self.leases.forget(held.id);
                Err(handle_gone(OPERATION))
            }
            _ => Err(unexpected_reply(OPERATION)),
        }
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.attempt_to_lock(lock::Step::Create, key, owner, deadline).await
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.attempt_to_lock(lock::Step::Take, key, owner, deadline).await
    }

    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        self.renew(key, owner, seen, deadline).await
    }

    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error> {
        self.delete_as("release the leader lock", key, Expect::Revision(&held.revision), deadline).await
    }

    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        let wait = || async {
            let changed = self.cluster.wait(prefix, after.0, deadline).await.map_err(|error| failed("wait for a change", error))?;
            let keys = changed.keys.into_iter().map(change).collect();
            Ok(Changes { keys, unnamed: changed.incomplete, cursor: Cursor(changed.index).max(after) })
        };
        let changes = wait().await?;
        if !self.own_writes.settle(&changes, deadline.at_most(OWN_WRITE_TIMEOUT)).await {
            return Ok(changes);
        }
        // Own writes have received their responses by now, before the caller is woken.
        wait().await
    }
}

fn put(key: &str, value: &[u8], handle: Option<u64>) -> Operation {
    Operation::Put { key: key.to_owned(), value: value.to_vec(), handle }
}

/// Parses a revision as a log index. Returns `None` for a revision that no key in this store can have.
fn number(revision: &Revision) -> Option<u64> {
    revision.as_str().parse().ok()
}

fn entry(stored: StoredKey) -> Entry {
    let StoredKey { key, value, revision, handle } = stored;
    Entry { key, value, revision: Revision::from(revision), handle: handle.map(handle_id) }
}

fn change(changed: ChangedKey) -> Change {
    let kind = match changed.kind {
        ChangedHow::Created => ChangeKind::Created,
        ChangedHow::Written => ChangeKind::Changed,
        ChangedHow::Deleted => ChangeKind::Deleted,
    };
    Change { key: changed.key, kind, revision: Some(Revision::from(changed.index)), entry: None }
}

fn check_size(operation: &'static str, key: &str, value: &[u8]) -> Result<(), Error> {
    if value.len() <= MAX_VALUE {
        return Ok(());
    }
    let problem = format!("`{key}` would have {} bytes; {MAX_VALUE} are allowed", value.len());
    Err(Error::new(STORE, operation, ErrorKind::Misconfigured, Fate::NotApplied).because(problem))
}

/// For each operation, whether it deletes keys.
fn deletions(operations: &[Operation]) -> Vec<bool> {
    let removes = |operation: &Operation| matches!(operation, Operation::Delete { .. } | Operation::DeletePrefix { .. });
    operations.iter().map(removes).collect()
}

/// Whether `reply` has one result per operation, and reports a deletion only where one was requested.
fn matches_operations(reply: &Reply, deletions: &[bool]) -> bool {
    reply.done.len() == deletions.len()
        && reply.done.iter().zip(deletions).all(|(done, removes)| *removes || !matches!(done, Done::Deleted(_)))
}

/// The error for a reply that does not match the proposed transaction.
fn unexpected_reply(operation: &'static str) -> Error {
    failed(operation, ClusterError::Nonsense)
}
