//! Implements [`KeyValueStore`] over etcd's gRPC API. Each operation is one request or one transaction.
//!
//! A key's revision is its `mod_revision`, and a cursor is the store's revision. A conditional write compares the `mod_revision` or the
//! `create_revision`. A relaxed read comes from the mirror, or else is a serializable range, which is repeated as a linearizable one if the
//! server is behind. The mirror never proves ownership of the lock, and a client without a lease always reads from etcd.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::forks::Forks;
use dcs_core::model::Revision;
use dcs_core::own_writes::OwnWrites;
use dcs_core::rollback::revisions;
use dcs_core::tls::TlsError;
use dcs_core::{
    Capabilities, Changes, Clock, Consistency, Cursor, Deadline, Deletion, Entry, Error, ErrorKind, Expect, Fate, Handle, HeldLock,
    KeyValueStore, LeaderLease, LockAttempt, LockRenewal, Snapshot, Timing, WatchScope, Write,
};
use etcd_client::{Compare, CompareOp, DeleteOptions, GetOptions, KeyValue, PutOptions, Txn, TxnOp, TxnOpResponse, TxnResponse};

use crate::client::{Call, Client, Guarantee, Repeat, Response};
use crate::config::Config;
use crate::connect::Connection;
use crate::error::{STORE, malformed};
use crate::history::Header;
use crate::lease::{Held, LeaseManager, handle_id};
use crate::watcher::Watcher;
use crate::wire::HasHeader;

/// Minimum remaining time needed to get a new lease and retry.
const MIN_LEASE_RETRY_TIME: Duration = Duration::from_secs(1);

macro_rules! impl_has_header {
    ($($response:ident),+) => {
        $(impl HasHeader for etcd_client::$response {
            fn header(&self) -> Option<Header> {
                self.header().map(Header::from)
            }
        })+
    };
}

impl_has_header!(GetResponse, PutResponse, DeleteResponse, TxnResponse, StatusResponse);

/// etcd's default request size limit (`--max-request-bytes`, 1.5 MiB), minus room for the rest of the request.
const MAX_VALUE_BYTES: usize = (3 << 19) - (8 << 10);

/// An etcd v3 client for one agent or control tool.
///
/// Connects on the first request, which must be made within a tokio runtime.
pub struct Etcd {
    client: Client<Connection>,
    leases: LeaseManager,
    watcher: Watcher<Connection>,
    own_writes: OwnWrites,
    clock: Arc<dyn Clock>,
    forks: Forks<Self, Config>,
    /// Some versions allow only root to read the status. Each denial replaces the connection, so the status is not requested again.
    status_denied: AtomicBool,
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Etcd").field("client", &self.client).field("leases", &self.leases).finish_non_exhaustive()
    }
}

impl Etcd {
    /// Creates a client for the servers in `config`. Sends no request.
    pub fn new(config: Config, timing: Timing, clock: Arc<dyn Clock>) -> Self {
        let forks = Forks::new(config.clone());
        let client = Client::new(config, timing);
        let leases = LeaseManager::new(client.clone(), Arc::clone(&clock));
        let watcher = Watcher::new(client.clone());
        Self { client, leases, watcher, own_writes: OwnWrites::default(), clock, forks, status_denied: AtomicBool::new(false) }
    }

    /// Applies the user, the password and the certificates of `config`, without losing the lease. The server list keeps its initial
    /// value.
    ///
    /// # Errors
    ///
    /// Returns an error, and changes nothing, if the certificates cannot be loaded.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the settings unchanged.
    pub async fn set_access(&self, config: &Config) -> Result<(), TlsError> {
        self.client.set_access(&config.access).await?;
        for fork in self.forks.reconfigure(|next| next.access = config.access.clone()) {
            fork.client.set_access(&config.access).await?;
        }
        Ok(())
    }

    /// Returns the current server as `host:port`, for logs and tests. Returns `None` before the first request and after a failure.
    pub fn server(&self) -> Option<String> {
        self.client.server()
    }

    async fn transact(&self, call: Call, key: &str, txn: Txn, deadline: Deadline) -> Result<Response<TxnResponse>, Error> {
        let _writing = (call.repeat == Repeat::IfNotApplied).then(|| self.own_writes.begin(key));
        let rollbacks = self.rollbacks();
        let response = self
            .client
            .run(call, deadline, |connection: Arc<Connection>| {
                let (mut kv, txn) = (connection.kv(), txn.clone());
                async move { kv.txn(txn).await }
            })
            .await?;
        match (call.repeat, response.value.succeeded()) {
            (Repeat::IfNotApplied, true) => self.changed(rollbacks, key, response.header.revision),
            // The condition failed, so the view that it was based on is stale.
            (_, false) => self.watcher.invalidate_mirror(),
            (Repeat::Freely, true) => {}
        }
        Ok(response)
    }

    /// Runs a transaction on the leader key. If the executed branch ends with [`list_op`], checks that listing for a rollback, which
    /// saves the separate request of [`KeyValueStore::check_for_rollback`].
    async fn transact_lock(&self, call: Call, key: &str, txn: Txn, deadline: Deadline) -> Result<Response<TxnResponse>, Error> {
        let baseline = self.client.detector().baseline(directory(key));
        let response = self.transact(call, key, txn, deadline).await?;
        if let [_, TxnOpResponse::Get(list)] = response.value.op_responses().as_slice() {
            let entries: Vec<_> = list.kvs().iter().filter_map(entry).collect();
            self.client.accept_read(&baseline, Guarantee::Majority, &response, &entries);
        }
        Ok(response)
    }

    async fn range(
        &self,
        call: Call,
        key: &str,
        options: GetOptions,
        deadline: Deadline,
    ) -> Result<Response<etcd_client::GetResponse>, Error> {
        self.client
            .run(call, deadline, |connection: Arc<Connection>| {
                let (mut kv, key, options) = (connection.kv(), key.to_owned(), options.clone());
                async move { kv.get(key, Some(options)).await }
            })
            .await
    }

    async fn put_with(
        &self,
        operation: &'static str,
        key: &str,
        value: &[u8],
        options: PutOptions,
        deadline: Deadline,
    ) -> Result<Response<etcd_client::PutResponse>, Error> {
        let _writing = self.own_writes.begin(key);
        let rollbacks = self.rollbacks();
        let response = self
            .client
            .run(write(operation), deadline, |connection: Arc<Connection>| {
                let (mut kv, key, value, options) = (connection.kv(), key.to_owned(), value.to_vec(), options.clone());
                async move { kv.put(key, value, Some(options)).await }
            })
            .await?;
        self.changed(rollbacks, key, response.header.revision);
        Ok(response)
    }

    /// Records a write by this client. `rollbacks` is the rollback count at the time the write was sent.
    fn changed(&self, rollbacks: u64, key: &str, revision: u64) {
        self.client.detector().record_change(rollbacks, key, revision);
        self.watcher.require_change(revision);
    }

    /// Reads `prefix` from the mirror, if the mirror is valid. A client without a lease is not a member, and always reads from etcd.
    fn mirrored(&self, prefix: &str) -> Option<Snapshot> {
        self.leases.held()?;
        let baseline = self.client.detector().baseline(prefix);
        let snapshot = self.watcher.mirrored(prefix, self.clock.now())?;
        self.client.detector().record(&baseline, self.client.revision(snapshot.cursor)?, revisions(&snapshot.entries));
        Some(snapshot)
    }

    /// Reads all keys under `prefix` from a server. Falls back to a linearizable read if a single server's response is stale.
    async fn read_through(&self, prefix: &str, mut guarantee: Guarantee, deadline: Deadline) -> Result<Snapshot, Error> {
        loop {
            let (baseline, sent_at) = (self.client.detector().baseline(prefix), self.clock.now());
            let options = GetOptions::new().with_prefix();
            let options = if guarantee == Guarantee::Majority { options } else { options.with_serializable() };
            let response = self.range(read("load the cluster", guarantee), prefix, options, deadline).await?;
            let entries: Vec<_> = response.value.kvs().iter().filter_map(entry).collect();
            if self.client.accept_read(&baseline, guarantee, &response, &entries) {
                let snapshot = Snapshot { entries, cursor: self.client.cursor(response.header.revision) };
                if self.rollbacks() == baseline.rollbacks() {
                    self.watcher.record_read(prefix, &snapshot, sent_at);
                }
                return Ok(snapshot);
            }
            guarantee = Guarantee::Majority;
        }
    }

    /// Returns the lease of a lock that a transaction in Raft term `term` has just shown to be bound to `held`, or `None` if that lease
    /// has expired.
    ///
    /// If the lease was last confirmed in an earlier term, the confirmation may have come from a deposed etcd leader, so the lease is
    /// refreshed. This can take two refreshes: the first on a connection only opens the keepalive stream and reports no term.
    async fn confirm_lease(&self, held: Held, term: u64, deadline: Deadline) -> Result<Option<LeaderLease>, Error> {
        const OPERATION: &str = "prove that the lease is alive";
        let mut latest = held;
        for _ in 0..2 {
            if latest.term >= Some(term) {
                return Ok(Some(latest.lease));
            }
            tracing::debug!(proved = latest.term, now = term, "refreshing the lease under the term of the transaction");
            latest = self.leases.refresh(deadline).await.map_err(unknown)?;
            if latest.id != held.id {
                return Ok(None);
            }
        }
        if latest.term >= Some(term) {
            return Ok(Some(latest.lease));
        }
        let error = Error::new(STORE, OPERATION, ErrorKind::Unavailable, Fate::Unknown);
        Err(error.because(match latest.term {
            Some(_) => "the lease was confirmed only by a former etcd leader",
            None => {
                "only the first keepalive of a stream is answered in time; if this is `etcd grpc-proxy`, use `etcd gateway` or the servers"
            }
        }))
    }

    /// Runs `attempt` with the current lease, and retries once with a new lease if etcd reports that the lease has expired.
    async fn with_lease<'a, T, F>(&self, operation: &'static str, deadline: Deadline, attempt: F) -> Result<T, Error>
    where
        F: Fn(Held) -> futures::future::BoxFuture<'a, Result<T, Error>>,
    {
        let held = self.leases.ensure(deadline).await?;
        match attempt(held).await {
            Err(error) if error.kind == ErrorKind::HandleGone => {
                self.leases.forget(held.id);
                if deadline.remaining() < MIN_LEASE_RETRY_TIME {
                    return Err(Error { operation, ..error });
                }
                let held = self.leases.ensure(deadline).await?;
                attempt(held).await
            }
            outcome => outcome,
        }
    }

    async fn attempt_to_create(&self, key: &str, owner: &str, held: Held, deadline: Deadline) -> Result<LockAttempt, Error> {
        const OPERATION: &str = "acquire the leader lock";
        let txn = Txn::new()
            .when([is_absent(key)])
            .and_then([put_op(key, owner, Some(held.id)), list_op(key)])
            .or_else([TxnOp::get(key, None), list_op(key)]);
        let response = self.transact_lock(write(OPERATION), key, txn, deadline).await?;
        if !response.value.succeeded() {
            return Ok(LockAttempt::Held(found(&response.value, OPERATION)?));
        }
        let lease = self.confirm_lease(held, response.header.term, deadline).await?;
        let lease = lease.ok_or_else(|| lease_expired(OPERATION))?;
        Ok(LockAttempt::Won(HeldLock { lease, written: Some(revision(response.header.revision)) }))
    }

    async fn attempt_to_take(&self, key: &str, owner: &str, held: Held, deadline: Deadline) -> Result<LockAttempt, Error> {
        const OPERATION: &str = "take the leader lock";
        let txn = Txn::new().and_then([put_op(key, owner, Some(held.id)), list_op(key)]);
        let response = self.transact_lock(write(OPERATION), key, txn, deadline).await?;
        let lease = self.confirm_lease(held, response.header.term, deadline).await?;
        let lease = lease.ok_or_else(|| lease_expired(OPERATION))?;
        Ok(LockAttempt::Won(HeldLock { lease, written: Some(revision(response.header.revision)) }))
    }
}

#[async_trait]
impl KeyValueStore for Etcd {
    fn name(&self) -> &'static str {
        STORE
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            watch: WatchScope::Prefix,
            empties_sync: false,
            follower_delay: Duration::from_millis(500),
            expiry_granularity: Duration::from_secs(2),
            max_value: Some(MAX_VALUE_BYTES),
            liveness_per_key: false,
        }
    }

    fn set_timing(&self, timing: Timing) {
        self.client.set_timing(timing);
    }

    fn fork(&self, timing: Timing) -> Option<Arc<dyn KeyValueStore>> {
        Some(self.forks.add(|config| Self::new(config, timing, Arc::clone(&self.clock))))
    }

    async fn alarms(&self, deadline: Deadline) -> Result<Vec<String>, Error> {
        if self.status_denied.load(Ordering::Relaxed) {
            return Ok(Vec::new());
        }
        // The status includes the alarms of all members.
        let status = |connection: Arc<Connection>| async move { connection.maintenance().status().await };
        let response = self.client.run(read("read the alarms", Guarantee::OneServerAnyRevision), deadline, status).await;
        let response = response.inspect_err(|error| self.status_denied.store(error.kind == ErrorKind::Denied, Ordering::Relaxed))?;
        Ok(response.value.errors().iter().map(|alarm| alarm.trim().to_owned()).collect())
    }

    fn detects_rollbacks(&self) -> bool {
        true
    }

    fn rollbacks(&self) -> u64 {
        self.client.detector().count()
    }

    async fn read(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        if consistency == Consistency::Linearizable {
            return self.read_through(prefix, Guarantee::Majority, deadline).await;
        }
        match self.mirrored(prefix) {
            Some(snapshot) => Ok(snapshot),
            None => self.read_through(prefix, Guarantee::OneServer, deadline).await,
        }
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        let call = read("read a key", Guarantee::Majority);
        let response = self.range(call, key, GetOptions::new(), deadline).await?;
        let found = response.value.kvs().first();
        if let Some(kv) = found {
            self.watcher.require_change(u64::try_from(kv.mod_revision()).unwrap_or_default());
        }
        Ok(found.and_then(entry))
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        const OPERATION: &str = "write a key";
        let condition = match expect {
            Expect::Any => {
                let response = self.put_with(OPERATION, key, value, PutOptions::new(), deadline).await?;
                return Ok(Write::Applied(revision(response.header.revision)));
            }
            Expect::Absent => is_absent(key),
            Expect::Revision(expected) => match has_revision(key, expected) {
                Some(condition) => condition,
                None => return Ok(Write::Refused),
            },
        };
        let txn = Txn::new().when([condition]).and_then([put_op(key, value, None)]);
        let response = self.transact(write(OPERATION), key, txn, deadline).await?;
        Ok(if response.value.succeeded() { Write::Applied(revision(response.header.revision)) } else { Write::Refused })
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        self.delete_as("delete a key", key, expect, deadline).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        let response = self
            .client
            .run(write("delete the cluster"), deadline, |connection: Arc<Connection>| {
                let (mut kv, prefix) = (connection.kv(), prefix.to_owned());
                async move { kv.delete(prefix, Some(DeleteOptions::new().with_prefix())).await }
            })
            .await?;
        self.watcher.require_change(response.header.revision);
        Ok(())
    }

    fn handle(&self) -> Option<Handle> {
        self.leases.held().map(|held| held.handle())
    }

    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error> {
        self.leases.ensure(deadline).await.map(|held| held.handle())
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        const OPERATION: &str = "write a key with our lease";
        let Some(held) = self.leases.held() else {
            return Err(Error::new(STORE, OPERATION, ErrorKind::HandleGone, Fate::NotApplied));
        };
        let options = PutOptions::new().with_lease(held.id);
        match self.put_with(OPERATION, key, value, options, deadline).await {
            Ok(response) => Ok(revision(response.header.revision)),
            Err(error) => {
                if error.kind == ErrorKind::HandleGone {
                    self.leases.forget(held.id);
                }
                Err(error)
            }
        }
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        let _writing = self.own_writes.begin(key);
        let attempt = |held| Box::pin(self.attempt_to_create(key, owner, held, deadline)) as _;
        self.with_lease("acquire the leader lock", deadline, attempt).await
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        let _writing = self.own_writes.begin(key);
        let attempt = |held| Box::pin(self.attempt_to_take(key, owner, held, deadline)) as _;
        self.with_lease("take the leader lock", deadline, attempt).await
    }

    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        let _writing = self.own_writes.begin(key);
        let mut held = self.leases.refresh(deadline).await?;
        let mut step = Step::first(owner, seen, held);
        loop {
            let response = match self.transact_lock(step.call(), key, step.transaction(key, owner, seen, held), deadline).await {
                Err(error) if error.kind == ErrorKind::HandleGone => {
                    self.leases.forget(held.id);
                    held = self.leases.refresh(deadline).await?;
                    continue;
                }
                response => response?,
            };
            let term = response.header.term;
            let written = if response.value.succeeded() {
                step.writes().then(|| revision(response.header.revision))
            } else {
                match found(&response.value, RENEW)? {
                    None => {
                        step = Step::Create;
                        continue;
                    }
                    Some(entry) if entry.value != owner.as_bytes() => return Ok(LockRenewal::Lost),
                    Some(entry) if entry.handle == Some(handle_id(held.id)) => None,
                    Some(entry) if entry.revision == seen.revision && step != Step::Rebind => {
                        step = Step::Rebind;
                        continue;
                    }
                    Some(entry) => return Ok(LockRenewal::Moved(entry)),
                }
            };
            match self.confirm_lease(held, term, deadline).await? {
                Some(lease) => return Ok(LockRenewal::Kept(HeldLock { lease, written })),
                None => {
                    // The lease expired in the meantime, which deleted the key. Recreate both.
                    held = self.leases.held().ok_or_else(|| lease_expired(RENEW))?;
                    step = Step::Create;
                }
            }
        }
    }

    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error> {
        self.delete_as("release the leader lock", key, Expect::Revision(&held.revision), deadline).await
    }

    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        let changes = self.watcher.wait(prefix, after, deadline).await;
        let settle_by = deadline.at_most(self.client.attempt_timeout());
        if !self.own_writes.settle(&changes, settle_by).await {
            return Ok(changes);
        }
        // This client's in-flight writes have now completed. Collect the changes again before waking the caller.
        Ok(self.watcher.wait(prefix, after, deadline).await)
    }
}

/// The next step of a renewal. Each step is one transaction, which reads the key if its condition fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Verify that the key has our name and our lease. Neither branch writes, so this step works even when etcd has run out of
    /// space.
    Confirm,
    /// Attach the key to our lease, if its revision is still the one that the caller saw.
    Rebind,
    /// Create the key if it is absent.
    Create,
}

const RENEW: &str = "renew the leader lock";

impl Step {
    fn first(owner: &str, seen: &Entry, held: Held) -> Self {
        let elsewhere = seen.handle != Some(handle_id(held.id)) && seen.value == owner.as_bytes();
        if elsewhere && has_revision("", &seen.revision).is_some() { Self::Rebind } else { Self::Confirm }
    }

    const fn writes(self) -> bool {
        !matches!(self, Self::Confirm)
    }

    const fn call(self) -> Call {
        if self.writes() { write(RENEW) } else { read(RENEW, Guarantee::Majority) }
    }

    fn transaction(self, key: &str, owner: &str, seen: &Entry, held: Held) -> Txn {
        let ours = vec![Compare::value(key, CompareOp::Equal, owner), Compare::lease(key, CompareOp::Equal, held.id)];
        let put = || [put_op(key, owner, Some(held.id)), list_op(key)];
        let txn = match self {
            Self::Confirm => Txn::new().when(ours),
            Self::Rebind => Txn::new().when([has_revision(key, &seen.revision).unwrap_or(is_absent(key))]).and_then(put()),
            Self::Create => Txn::new().when([is_absent(key)]).and_then(put()),
        };
        txn.or_else([TxnOp::get(key, None)])
    }
}

impl Etcd {
    async fn delete_as(&self, operation: &'static str, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        let condition = match expect {
            Expect::Any => Some(Compare::create_revision(key, CompareOp::Greater, 0)),
            Expect::Revision(expected) => has_revision(key, expected),
            Expect::Absent => None,
        };
        let Some(condition) = condition else {
            let found = self.get(key, deadline).await?;
            return Ok(if found.is_some() { Deletion::Refused } else { Deletion::Absent });
        };
        let txn = Txn::new()
            .when([condition])
            .and_then([TxnOp::delete(key, None)])
            .or_else([TxnOp::get(key, Some(GetOptions::new().with_keys_only()))]);
        let response = self.transact(write(operation), key, txn, deadline).await?;
        Ok(if response.value.succeeded() {
            Deletion::Deleted(Some(revision(response.header.revision)))
        } else if found(&response.value, operation)?.is_some() {
            Deletion::Refused
        } else {
            Deletion::Absent
        })
    }
}

const fn read(operation: &'static str, guarantee: Guarantee) -> Call {
    Call { operation, repeat: Repeat::Freely, guarantee }
}

const fn write(operation: &'static str) -> Call {
    Call { operation, repeat: Repeat::IfNotApplied, guarantee: Guarantee::Majority }
}

fn revision(number: u64) -> Revision {
    Revision::from(number)
}

fn is_absent(key: &str) -> Compare {
    Compare::create_revision(key, CompareOp::Equal, 0)
}

/// Builds a revision comparison. Returns `None` if no key can have the revision, including zero, which matches an absent key.
fn has_revision(key: &str, expected: &Revision) -> Option<Compare> {
    let number: i64 = expected.as_str().parse().ok().filter(|&number| number > 0)?;
    Some(Compare::mod_revision(key, CompareOp::Equal, number))
}

fn put_op(key: &str, value: impl Into<Vec<u8>>, lease: Option<i64>) -> TxnOp {
    TxnOp::put(key, value, lease.map(|lease| PutOptions::new().with_lease(lease)))
}

/// Reads all keys of the cluster that the lock `key` belongs to.
fn list_op(key: &str) -> TxnOp {
    TxnOp::get(directory(key), Some(GetOptions::new().with_prefix()))
}

/// Returns `key` up to and including its last slash.
fn directory(key: &str) -> &str {
    key.trim_end_matches(|character| character != '/')
}

/// Converts a key-value pair to an entry. Returns `None` for a key that is not valid UTF-8, which another application must have written.
pub(crate) fn entry(kv: &KeyValue) -> Option<Entry> {
    Some(Entry {
        key: kv.key_str().ok()?.to_owned(),
        value: kv.value().to_vec(),
        revision: Revision::from(kv.mod_revision()),
        handle: (kv.lease() != 0).then(|| handle_id(kv.lease())),
    })
}

/// Returns the entry read by the `get` in a transaction's failure branch.
fn found(response: &TxnResponse, operation: &'static str) -> Result<Option<Entry>, Error> {
    match response.op_responses().first() {
        Some(TxnOpResponse::Get(get)) => Ok(get.kvs().first().and_then(entry)),
        _ => Err(malformed(operation, "the transaction response lacks the requested result")),
    }
}

/// Marks an error's outcome as unknown, because a write was applied before the error occurred.
fn unknown(error: Error) -> Error {
    Error { fate: Fate::Unknown, ..error }
}

fn lease_expired(operation: &'static str) -> Error {
    Error::new(STORE, operation, ErrorKind::HandleGone, Fate::Unknown).because("the lease expired while the key was being written")
}
