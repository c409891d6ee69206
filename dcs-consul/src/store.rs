//! Implements [`KeyValueStore`] for Consul. Most operations are a single request, usually a transaction.
//!
//! A key's revision is its `ModifyIndex`. Writes are transactions, because no other request compares, writes and returns the new index.
//!
//! A renewal of the lock is a write too, although it changes nothing. After Consul has decided to expire a session, a session renewal can
//! still succeed and a consistent read can still show the key. A write is ordered after that decision, and finds the lock gone.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::forks::Forks;
use dcs_core::model::Revision;
use dcs_core::own_writes::OwnWrites;
use dcs_core::rollback::{Baseline, Detector, revisions};
use dcs_core::tls::TlsError;
use dcs_core::{
    Capabilities, Changes, Clock, Consistency, Cursor, Deadline, Deletion, Entry, Error, ErrorKind, Expect, Fate, Handle, HeldLock,
    KeyValueStore, LockAttempt, LockRenewal, Snapshot, Timing, WatchScope, Write,
};

use crate::api::{Listing, Step, Transaction, TxnOutcome, is_session_gone};
use crate::client::Client;
use crate::config::{Config, Mode, Registration};
use crate::error::{Failure, STORE};
use crate::freshness::{Freshness, Mark};
use crate::session::{Held, SessionManager};
use crate::views::Views;
use crate::watch::Watcher;
use crate::write_locks::WriteLocks;

/// Minimum remaining time needed to start another request within an operation.
const MIN_STEP_TIME: Duration = Duration::from_secs(1);

/// Minimum remaining time needed to read back a write.
const MIN_READ_BACK_TIME: Duration = Duration::from_millis(500);

/// Consul's default value size limit (`limits.kv_max_value_size`).
const MAX_VALUE_BYTES: usize = 512 << 10;

/// Maximum compare-and-set attempts per renewal.
const MAX_RENEWAL_ATTEMPTS: usize = 5;

/// A Consul client for one agent or control tool.
///
/// Connects on the first request, which must be made within a tokio runtime.
pub struct Consul {
    pub(crate) client: Client,
    pub(crate) sessions: SessionManager,
    registration: Mutex<Registration>,
    views: Arc<Views>,
    watcher: Watcher,
    freshness: Arc<Freshness>,
    detector: Detector,
    write_locks: WriteLocks,
    own_writes: OwnWrites,
    clock: Arc<dyn Clock>,
    forks: Forks<Self, Config>,
}

impl fmt::Debug for Consul {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consul").field("client", &self.client).field("sessions", &self.sessions).finish_non_exhaustive()
    }
}

impl Consul {
    /// Creates a client for the endpoint in `config`. Sends no request.
    pub fn new(config: Config, timing: Timing, clock: Arc<dyn Clock>) -> Self {
        let client = Client::new(&config, timing);
        let views = Arc::new(Views::default());
        Self {
            forks: Forks::new(config.clone()),
            sessions: SessionManager::new(client.clone(), Arc::clone(&clock), config.checks),
            clock,
            registration: Mutex::new(config.registration),
            watcher: Watcher::new(client.clone(), Arc::clone(&views)),
            client,
            views,
            freshness: Arc::default(),
            detector: Detector::new(STORE),
            write_locks: WriteLocks::default(),
            own_writes: OwnWrites::default(),
        }
    }

    /// Sets the name of future sessions, which operators see when they list sessions in Consul.
    pub fn set_session_name(&self, name: &str) {
        self.sessions.set_name(name);
    }

    /// Applies the token, the certificates, the consistency and the service registration of `config`, without losing the session. Endpoint,
    /// datacenter and checks keep their initial values.
    ///
    /// # Errors
    ///
    /// Returns an error, and changes nothing, if the certificates cannot be loaded.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the settings unchanged.
    pub async fn set_access(&self, config: &Config) -> Result<(), TlsError> {
        self.client.set_access(config.access.clone()).await?;
        self.registration_slot().clone_from(&config.registration);
        for fork in self.forks.reconfigure(|next| next.access = config.access.clone()) {
            fork.client.set_access(config.access.clone()).await?;
        }
        Ok(())
    }

    /// Returns the endpoint URL, for logs and tests.
    pub fn endpoint(&self) -> &str {
        self.client.endpoint()
    }

    pub(crate) fn registration(&self) -> Registration {
        self.registration_slot().clone()
    }

    fn registration_slot(&self) -> MutexGuard<'_, Registration> {
        self.registration.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks that an empty prefix is really empty. ACLs silently filter listings; only reading a single key reports the denial.
    async fn may_read_under(&self, prefix: &str, deadline: Deadline) -> Result<(), Failure> {
        self.client.key(&format!("{prefix}leader"), Mode::Default, deadline).await.map(drop)
    }

    async fn list(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Listing, Failure> {
        let baseline = self.detector.baseline(prefix);
        let mark = self.freshness.mark(prefix);
        let mode = self.client.mode();
        if mark.may_be_met() && consistency == Consistency::Relaxed && mode != Mode::Consistent {
            let listing = self.client.list(prefix, mode, deadline).await?;
            if mark.is_met_by(listing.index) && !listing.leaderless && baseline.contradiction(revisions(&listing.entries)).is_none() {
                self.freshness.record_relaxed(prefix, listing.index);
                self.record(&baseline, &listing);
                return Ok(listing);
            }
        }
        let listing = self.client.list(prefix, Mode::Consistent, deadline).await?;
        let evidence = match baseline.contradiction(revisions(&listing.entries)) {
            None if listing.index != 0 && listing.index < mark.index() => self.lower_index(prefix, mark, deadline).await?,
            evidence => evidence,
        };
        self.freshness.record_consistent(prefix, mark, listing.index);
        if let Some(evidence) = evidence {
            self.detector.report(baseline.rollbacks(), &evidence);
        }
        self.record(&baseline, &listing);
        Ok(listing)
    }

    fn record(&self, baseline: &Baseline, listing: &Listing) {
        // Skip an empty listing: the token may merely lack read access to the keys.
        if !listing.entries.is_empty() {
            self.detector.record(baseline, listing.index, revisions(&listing.entries));
        }
    }

    /// Describes the rollback if the index of the whole key-value table is below `mark`. The index of a prefix is no evidence: it also
    /// drops when Consul reaps tombstones.
    async fn lower_index(&self, prefix: &str, mark: Mark, deadline: Deadline) -> Result<Option<String>, Failure> {
        let index = self.client.table_index(prefix, deadline).await?.filter(|index| *index < mark.index());
        Ok(index.map(|index| format!("the index went back from {} to {index}", mark.index())))
    }

    /// Executes `steps` as one transaction that writes `key`.
    async fn write(&self, key: &str, steps: &[Step<'_>], deadline: Deadline) -> Result<TxnOutcome, Failure> {
        self.execute(key, Transaction::of(steps)?, deadline).await
    }

    async fn execute(&self, key: &str, transaction: Transaction, deadline: Deadline) -> Result<TxnOutcome, Failure> {
        let _writing = self.own_writes.begin(key);
        let (client, freshness, written) = (self.client.clone(), Arc::clone(&self.freshness), key.to_owned());
        let (deletes, rollbacks) = (transaction.deletes(), self.detector.count());
        let write = async move {
            let outcome = client.transact(transaction, deadline).await;
            match &outcome {
                Ok(TxnOutcome::Applied(_)) if deletes => freshness.may_have_changed(&written),
                Ok(TxnOutcome::Applied(index)) => freshness.record_write(&written, *index),
                Ok(TxnOutcome::Differs | TxnOutcome::Missing) => {}
                Err(failure) if failure.fate == Fate::NotApplied => {}
                Err(_) => freshness.may_have_changed(&written),
            }
            outcome
        };
        let outcome = self.write_locks.write(key, deadline, write).await?;
        if let TxnOutcome::Applied(index) = outcome {
            self.detector.record_change(rollbacks, key, index);
        }
        Ok(outcome)
    }

    /// Reads one key consistently, after this client's in-flight write to that key has finished.
    async fn read_key(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Failure> {
        drop(self.write_locks.wait(key, deadline).await?);
        self.client.key(key, Mode::Consistent, deadline).await
    }

    /// Writes a value too large for a transaction, then reads the key back to obtain its revision.
    async fn put_large(
        &self,
        operation: &'static str,
        key: &str,
        value: &[u8],
        expected: Option<u64>,
        deadline: Deadline,
    ) -> Result<Write, Error> {
        let _writing = self.own_writes.begin(key);
        let (client, freshness, name, bytes) = (self.client.clone(), Arc::clone(&self.freshness), key.to_owned(), value.to_vec());
        let write = async move {
            let written = client.put(&name, &bytes, expected, deadline).await;
            freshness.may_have_changed(&name);
            written
        };
        if !self.write_locks.write(key, deadline, write).await.map_err(|failure| failure.into_error(operation))? {
            return Ok(Write::Refused);
        }
        let unknown = || Error::new(STORE, operation, ErrorKind::Unavailable, Fate::Unknown);
        if deadline.remaining() < MIN_READ_BACK_TIME {
            return Err(unknown().because("the deadline expired before the new revision could be read"));
        }
        let stored = self.read_key(key, deadline).await.map_err(|failure| unknown().because(failure.cause))?;
        match stored.filter(|entry| entry.value == value) {
            Some(entry) => Ok(Write::Applied(entry.revision)),
            None => Err(unknown().because("another client changed the key immediately after the write")),
        }
    }

    async fn delete_as(&self, operation: &'static str, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        let fail = |failure: Failure| failure.into_error(operation);
        let condition = match expect {
            Expect::Any => Some(Step::Exists(key)),
            Expect::Revision(expected) => index_of(expected).map(|index| Step::Unchanged(key, index)),
            Expect::Absent => None,
        };
        let Some(condition) = condition else {
            let found = self.read_key(key, deadline).await.map_err(fail)?;
            return Ok(if found.is_some() { Deletion::Refused } else { Deletion::Absent });
        };
        let outcome = self.write(key, &[condition, Step::Delete(key)], deadline).await.map_err(fail)?;
        Ok(match outcome {
            TxnOutcome::Applied(_) => Deletion::Deleted(None),
            TxnOutcome::Differs => Deletion::Refused,
            TxnOutcome::Missing => Deletion::Absent,
        })
    }

    /// Creates the lock with the session `held`.
    async fn create_lock(&self, key: &str, owner: &str, held: &Held, deadline: Deadline) -> Result<LockAttempt, Failure> {
        let steps = [Step::Absent(key), Step::Lock(key, owner.as_bytes(), &held.id)];
        Ok(match self.write(key, &steps, deadline).await? {
            TxnOutcome::Applied(index) => LockAttempt::Won(HeldLock { lease: held.lease, written: Some(Revision::from(index)) }),
            TxnOutcome::Differs | TxnOutcome::Missing => LockAttempt::Held(None),
        })
    }

    async fn acquire(&self, operation: &'static str, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        let held = self.sessions.ensure(deadline).await?;
        match self.create_lock(key, owner, &held, deadline).await {
            Err(failure) if is_session_gone(&failure) => {
                self.sessions.forget(&held.id);
                if deadline.remaining() < MIN_STEP_TIME {
                    return Err(failure.into_error(operation));
                }
                let held = self.sessions.ensure(deadline).await?;
                self.create_lock(key, owner, &held, deadline).await
            }
            outcome => outcome,
        }
        .map_err(|failure| failure.into_error(operation))
    }
}

#[async_trait]
impl KeyValueStore for Consul {
    fn name(&self) -> &'static str {
        STORE
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            watch: WatchScope::Prefix,
            expiry_granularity: Duration::from_secs(2),
            max_value: Some(MAX_VALUE_BYTES),
            ..Capabilities::default()
        }
    }

    fn set_timing(&self, timing: Timing) {
        self.client.set_timing(timing);
    }

    fn fork(&self, timing: Timing) -> Option<Arc<dyn KeyValueStore>> {
        Some(self.forks.add(|config| Self::new(config, timing, Arc::clone(&self.clock))))
    }

    fn detects_rollbacks(&self) -> bool {
        true
    }

    fn rollbacks(&self) -> u64 {
        self.detector.count()
    }

    async fn check_for_rollback(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.read(prefix, Consistency::Linearizable, deadline).await.map(drop)
    }

    async fn read(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        let fail = |failure: Failure| failure.into_error("load the cluster");
        let listing = self.list(prefix, consistency, deadline).await.map_err(fail)?;
        if listing.entries.is_empty() {
            self.may_read_under(prefix, deadline).await.map_err(fail)?;
        }
        let cursor = self.views.record(prefix, &listing);
        Ok(Snapshot { entries: listing.entries, cursor })
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        self.read_key(key, deadline).await.map_err(|failure| failure.into_error("read a key"))
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        const OPERATION: &str = "write a key";
        if value.len() > MAX_VALUE_BYTES {
            let error = Error::new(STORE, OPERATION, ErrorKind::Misconfigured, Fate::NotApplied);
            let length = value.len();
            return Err(error.because(format!("the value has {length} bytes; Consul's limit is {MAX_VALUE_BYTES}")));
        }
        let (steps, expected) = match expect {
            Expect::Any => (vec![Step::Set(key, value)], None),
            Expect::Absent => (vec![Step::Absent(key), Step::Set(key, value)], Some(0)),
            Expect::Revision(expected) => match index_of(expected) {
                Some(index) => (vec![Step::Unchanged(key, index), Step::Replace(key, value, index)], Some(index)),
                None => return Ok(Write::Refused),
            },
        };
        let transaction = Transaction::of(&steps).map_err(|failure| failure.into_error(OPERATION))?;
        if transaction.is_too_large() {
            return self.put_large(OPERATION, key, value, expected, deadline).await;
        }
        match self.execute(key, transaction, deadline).await.map_err(|failure| failure.into_error(OPERATION))? {
            TxnOutcome::Applied(index) => Ok(Write::Applied(Revision::from(index))),
            TxnOutcome::Differs | TxnOutcome::Missing => Ok(Write::Refused),
        }
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        self.delete_as("delete a key", key, expect, deadline).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        // Count before, because the caller may be cancelled, and after, because a read may have overlapped.
        self.freshness.may_have_changed(prefix);
        let outcome = self.client.delete_under(prefix, deadline).await;
        self.freshness.may_have_changed(prefix);
        outcome.map_err(|failure| failure.into_error("delete the cluster"))
    }

    fn handle(&self) -> Option<Handle> {
        self.sessions.held().map(|held| held.handle())
    }

    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error> {
        self.sessions.ensure(deadline).await.map(|held| held.handle())
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        const OPERATION: &str = "write a key with our session";
        let Some(held) = self.sessions.held() else {
            return Err(Error::new(STORE, OPERATION, ErrorKind::HandleGone, Fate::NotApplied));
        };
        let fail = |failure: Failure| {
            if is_session_gone(&failure) {
                self.sessions.forget(&held.id);
            }
            failure.into_error(OPERATION)
        };
        let lock = Step::Lock(key, value, &held.id);
        if let TxnOutcome::Applied(index) = self.write(key, &[lock], deadline).await.map_err(fail)? {
            return Ok(Revision::from(index));
        }
        // The key is bound to the session of an earlier process, or to one created with an earlier `ttl`.
        match self.write(key, &[Step::Delete(key), lock], deadline).await.map_err(fail)? {
            TxnOutcome::Applied(index) => Ok(Revision::from(index)),
            TxnOutcome::Differs | TxnOutcome::Missing => {
                let error = Error::new(STORE, OPERATION, ErrorKind::Unavailable, Fate::NotApplied);
                Err(error.because("the key is held by another session although it was just deleted"))
            }
        }
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.acquire("acquire the leader lock", key, owner, deadline).await
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.acquire("take the leader lock", key, owner, deadline).await
    }

    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        let fail = |failure: Failure| failure.into_error(RENEW);
        let mut held = self.sessions.refresh(deadline).await?;
        // The assumed state of the key. Each step verifies it in the transaction that writes.
        let mut assumed = if seen.value == owner.as_bytes() && index_of(&seen.revision).is_some() {
            Some(seen.clone())
        } else {
            self.read_key(key, deadline).await.map_err(fail)?
        };
        for _ in 0..MAX_RENEWAL_ATTEMPTS {
            let index = match &assumed {
                None => None,
                Some(entry) if entry.value != owner.as_bytes() => return Ok(LockRenewal::Lost),
                Some(entry) if !held.binds(entry.handle.as_ref()) && entry.revision != seen.revision => {
                    return Ok(LockRenewal::Moved(entry.clone()));
                }
                Some(entry) => index_of(&entry.revision),
            };
            match self.write(key, &renewal(key, owner, &held, assumed.as_ref(), index), deadline).await {
                Ok(TxnOutcome::Applied(written)) => {
                    // A lock that is already bound to this session keeps its revision.
                    let written = (index != Some(written)).then(|| Revision::from(written));
                    return Ok(LockRenewal::Kept(HeldLock { lease: held.lease, written }));
                }
                Ok(TxnOutcome::Differs | TxnOutcome::Missing) => {}
                Err(failure) if is_session_gone(&failure) => {
                    self.sessions.forget(&held.id);
                    held = self.sessions.refresh(deadline).await?;
                }
                Err(failure) => return Err(fail(failure)),
            }
            assumed = self.read_key(key, deadline).await.map_err(fail)?;
        }
        let error = Error::new(STORE, RENEW, ErrorKind::Unavailable, Fate::Unknown);
        Err(error.because("the key was modified concurrently on every attempt"))
    }

    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error> {
        self.delete_as("release the leader lock", key, Expect::Revision(&held.revision), deadline).await
    }

    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        let changes = self.watcher.wait(prefix, after, deadline).await?;
        if !self.own_writes.settle(&changes, self.client.attempt_deadline(deadline)).await {
            return Ok(changes);
        }
        // This client's in-flight writes have now completed. Collect the changes again before waking the caller.
        self.watcher.wait(prefix, after, deadline).await
    }
}

const RENEW: &str = "renew the leader lock";

/// Builds the transaction that confirms lock ownership. It creates a missing key, rebinds a key held by another session to `held`,
/// and otherwise rewrites the key unchanged.
///
/// This must be a write even if it changes nothing. After Consul decides to expire a session, renewals and consistent reads still see
/// the session until that decision is applied. A write is ordered after the decision in the Raft log, and finds the key deleted.
fn renewal<'a>(key: &'a str, owner: &'a str, held: &'a Held, assumed: Option<&Entry>, index: Option<u64>) -> Vec<Step<'a>> {
    let lock = Step::Lock(key, owner.as_bytes(), &held.id);
    match (assumed, index) {
        (Some(entry), Some(index)) if held.binds(entry.handle.as_ref()) => vec![Step::Unchanged(key, index), lock],
        (Some(_), Some(index)) => vec![Step::Unchanged(key, index), Step::Delete(key), lock],
        _ => vec![Step::Absent(key), lock],
    }
}

/// Converts a revision to a Consul index. Returns `None` if no key can have it, including zero, which Consul uses for an absent key.
fn index_of(revision: &Revision) -> Option<u64> {
    revision.as_str().parse().ok().filter(|&index| index > 0)
}
