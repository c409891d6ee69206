//! Implements [`KeyValueStore`] over etcd's v2 API.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::forks::Forks;
use dcs_core::model::{HandleId, Revision};
use dcs_core::own_writes::OwnWrites;
use dcs_core::tls::TlsError;
use dcs_core::{
    Capabilities, Changes, Clock, Consistency, Cursor, Deadline, Deletion, Entry, Error, ErrorKind, Expect, Fate, Handle, HeldLock,
    KeyValueStore, LeaderLease, LockAttempt, LockRenewal, Snapshot, Timing, WatchScope, Write,
};

use super::connection::{Connection, Request};
use super::response::{Event, Node, Problem, Reply, code};
use super::{Config, STORE, error};
use crate::client::{Call, Client, Guarantee, Repeat, Response};
use crate::history::Header;
use crate::watcher::Watcher;
use crate::wire::HasHeader;

/// An etcd v2 client for one agent or control tool.
///
/// Connects on the first request, which must be made within a tokio runtime.
pub struct EtcdV2 {
    client: Client<Connection>,
    clock: Arc<dyn Clock>,
    watcher: Watcher<Connection>,
    own_writes: OwnWrites,
    warned: AtomicBool,
    forks: Forks<Self, Config>,
}

impl fmt::Debug for EtcdV2 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdV2").field("client", &self.client).finish_non_exhaustive()
    }
}

/// The reply to a write with a ttl, and the lease counted from when the request was sent.
struct TtlReply {
    reply: Reply,
    lease: LeaderLease,
}

impl HasHeader for TtlReply {
    fn header(&self) -> Option<Header> {
        self.reply.header()
    }
}

impl EtcdV2 {
    /// Creates a client for the servers in `config`. Sends no request.
    pub fn new(config: Config, timing: Timing, clock: Arc<dyn Clock>) -> Self {
        let forks = Forks::new(config.clone());
        let client = Client::new(config.0, timing);
        let watcher = Watcher::new(client.clone());
        Self { client, clock, watcher, own_writes: OwnWrites::default(), warned: AtomicBool::new(false), forks }
    }

    /// Applies the user, the password and the certificates of `config`. The server list keeps its initial value.
    ///
    /// # Errors
    ///
    /// Returns an error, and changes nothing, if the certificates cannot be loaded.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the settings unchanged.
    pub async fn set_access(&self, config: &Config) -> Result<(), TlsError> {
        self.client.set_access(&config.0.access).await?;
        for fork in self.forks.reconfigure(|next| next.0.access = config.0.access.clone()) {
            fork.client.set_access(&config.0.access).await?;
        }
        Ok(())
    }

    /// Returns the current server as `host:port`, for logs and tests. Returns `None` before the first request and after a failure.
    pub fn server(&self) -> Option<String> {
        self.client.server()
    }

    async fn send(&self, call: Call, request: &Request<'_>, deadline: Deadline) -> Result<Response<Reply>, Error> {
        let send = |connection: Arc<Connection>| async move { connection.send(request).await };
        self.client.run(call, deadline, send).await
    }

    /// Executes a write. A failed condition is returned as the inner `Err`.
    async fn write(
        &self,
        operation: &'static str,
        key: &str,
        request: Request<'_>,
        deadline: Deadline,
    ) -> Result<Result<Event, Problem>, Error> {
        let _writing = self.own_writes.begin(key);
        let call = Call { operation, repeat: Repeat::IfNotApplied, guarantee: Guarantee::Majority };
        let rollbacks = self.rollbacks();
        let outcome = self.send(call, &request, deadline).await?.value.outcome;
        if let Ok(event) = &outcome {
            self.client.detector().record_change(rollbacks, key, event.node.modified_index);
        }
        Ok(outcome)
    }

    /// Writes a key with the configured ttl.
    async fn write_with_ttl(
        &self,
        call: Call,
        key: &str,
        request: Request<'_>,
        deadline: Deadline,
    ) -> Result<Result<HeldLock, Problem>, Error> {
        self.warn_deprecated();
        let _writing = self.own_writes.begin(key);
        let ttl = self.client.timing().ttl;
        let request = &request.with("ttl", ttl.as_millis().div_ceil(1000).max(1));
        let send = |connection: Arc<Connection>| {
            // Counting from the send time is safe, because the server starts the ttl later, when the request arrives.
            let lease = LeaderLease::granted(self.clock.now(), ttl);
            async move { connection.send(request).await.map(|reply| TtlReply { reply, lease }) }
        };
        let TtlReply { reply, lease } = self.client.run(call, deadline, send).await?.value;
        Ok(match reply.outcome {
            Ok(Event { node: Node { ttl: None, .. }, .. }) => {
                return Err(malformed(call.operation, "the key was written without the ttl"));
            }
            Ok(event) => Ok(HeldLock { lease, written: Some(Revision::from(event.node.modified_index)) }),
            Err(problem) => Err(problem),
        })
    }

    /// Creates the lock if it is absent.
    async fn create_lock(&self, operation: &'static str, key: &str, owner: &str, deadline: Deadline) -> Result<Option<HeldLock>, Error> {
        let request = Request::put(key, owner.as_bytes()).with("prevExist", false);
        match self.write_with_ttl(write(operation), key, request, deadline).await? {
            Ok(lock) => Ok(Some(lock)),
            Err(problem) if problem.error_code == code::KEY_EXISTS => Ok(None),
            Err(problem) => Err(unexpected(operation, problem)),
        }
    }

    /// Logs a deprecation warning for the v2 API once, on the first write of a key with a ttl.
    fn warn_deprecated(&self) {
        if !self.warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "the `etcd` section uses the v2 API, which etcd 3.6 removed; to migrate to v3: pause the cluster, stop all \
                 agents, rename the section to `etcd3` everywhere, start the primary's agent and then the others, and resume"
            );
        }
    }
}

#[async_trait]
impl KeyValueStore for EtcdV2 {
    fn name(&self) -> &'static str {
        STORE
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            watch: WatchScope::Leader,
            empties_sync: false,
            // With this delay, the leader's renewal ends a follower's long poll before the follower's own timer fires.
            follower_delay: Duration::from_millis(500),
            expiry_granularity: Duration::from_secs(2),
            max_value: None,
            liveness_per_key: true,
        }
    }

    fn set_timing(&self, timing: Timing) {
        self.client.set_timing(timing);
    }

    fn fork(&self, timing: Timing) -> Option<Arc<dyn KeyValueStore>> {
        Some(self.forks.add(|config| Self { warned: AtomicBool::new(true), ..Self::new(config, timing, Arc::clone(&self.clock)) }))
    }

    fn detects_rollbacks(&self) -> bool {
        true
    }

    fn rollbacks(&self) -> u64 {
        self.client.detector().count()
    }

    async fn check_for_rollback(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.read(prefix, Consistency::Linearizable, deadline).await.map(drop)
    }

    async fn read(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        const OPERATION: &str = "load the cluster";
        let mut guarantee = if consistency == Consistency::Relaxed { Guarantee::OneServer } else { Guarantee::Majority };
        loop {
            let baseline = self.client.detector().baseline(prefix);
            let request = Request::get(prefix).with("recursive", true);
            let request = if guarantee == Guarantee::Majority { request.with("quorum", true) } else { request };
            let response = self.send(read(OPERATION, guarantee), &request, deadline).await?;
            let entries: Vec<_> = match &response.value.outcome {
                Ok(event) => event.node.entries().into_iter().filter(|entry| entry.key.starts_with(prefix)).collect(),
                Err(problem) if problem.error_code == code::KEY_NOT_FOUND => Vec::new(),
                Err(problem) => return Err(unexpected(OPERATION, problem.clone())),
            };
            if self.client.accept_read(&baseline, guarantee, &response, &entries) {
                return Ok(Snapshot { entries, cursor: self.client.cursor(response.header.revision) });
            }
            // The server lags, or the store was rolled back. A quorum read distinguishes the two.
            guarantee = Guarantee::Majority;
        }
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        const OPERATION: &str = "read a key";
        let request = Request::get(key).with("quorum", true);
        match self.send(read(OPERATION, Guarantee::Majority), &request, deadline).await?.value.outcome {
            Ok(event) => Ok(event.node.entry()),
            Err(problem) if problem.error_code == code::KEY_NOT_FOUND => Ok(None),
            Err(problem) => Err(unexpected(OPERATION, problem)),
        }
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        const OPERATION: &str = "write a key";
        let request = Request::put(key, value);
        let request = match expect {
            Expect::Any => request,
            Expect::Absent => request.with("prevExist", false),
            Expect::Revision(expected) => match index(expected) {
                Some(index) => request.with("prevIndex", index),
                None => return Ok(Write::Refused),
            },
        };
        match self.write(OPERATION, key, request, deadline).await? {
            Ok(event) => Ok(Write::Applied(Revision::from(event.node.modified_index))),
            Err(problem) if expect != Expect::Any && is_refusal(&problem) => Ok(Write::Refused),
            Err(problem) => Err(unexpected(OPERATION, problem)),
        }
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        self.delete_as("delete a key", key, expect, deadline).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        const OPERATION: &str = "delete the cluster";
        let request = Request::delete(prefix).with("recursive", true);
        match self.write(OPERATION, prefix, request, deadline).await? {
            Ok(_) => Ok(()),
            Err(problem) if problem.error_code == code::KEY_NOT_FOUND => Ok(()),
            Err(problem) => Err(unexpected(OPERATION, problem)),
        }
    }

    /// Always `None`, because the v2 API has no lease that covers all keys.
    fn handle(&self) -> Option<Handle> {
        None
    }

    /// Returns a placeholder with a zero-length lease and sends no request, because each key has its own ttl.
    async fn ensure_handle(&self, _: Deadline) -> Result<Handle, Error> {
        Ok(Handle { id: HandleId::new("none"), lease: LeaderLease::granted(self.clock.now(), Duration::ZERO) })
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        const OPERATION: &str = "write a key with a ttl";
        match self.write_with_ttl(write(OPERATION), key, Request::put(key, value), deadline).await? {
            Ok(HeldLock { written: Some(revision), .. }) => Ok(revision),
            Ok(_) => Err(malformed(OPERATION, "the response has no index")),
            Err(problem) => Err(unexpected(OPERATION, problem)),
        }
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        let created = self.create_lock("acquire the leader lock", key, owner, deadline).await?;
        Ok(created.map_or(LockAttempt::Held(None), LockAttempt::Won))
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        const OPERATION: &str = "take the leader lock";
        match self.write_with_ttl(write(OPERATION), key, Request::put(key, owner.as_bytes()), deadline).await? {
            Ok(lock) => Ok(LockAttempt::Won(lock)),
            Err(problem) => Err(unexpected(OPERATION, problem)),
        }
    }

    /// Ignores the entry that the caller saw: without leases, the key cannot be bound to the wrong one. A renewal delayed by the network
    /// only extends our lock, unless the ttl was raised in the meantime. The lock then reverts to the old ttl, counted from the late
    /// arrival, and may expire before a lease granted with the new ttl. The next renewal corrects this, and the ttl is rarely
    /// raised.
    async fn renew_lock(&self, key: &str, owner: &str, _: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        const OPERATION: &str = "renew the leader lock";
        let call = Call { operation: OPERATION, repeat: Repeat::Freely, guarantee: Guarantee::Majority };
        loop {
            let request = Request::put(key, owner.as_bytes()).with("prevValue", owner);
            let problem = match self.write_with_ttl(call, key, request, deadline).await? {
                Ok(lock) => return Ok(LockRenewal::Kept(lock)),
                Err(problem) => problem,
            };
            match problem.error_code {
                code::COMPARE_FAILED => return Ok(LockRenewal::Lost),
                code::KEY_NOT_FOUND => {
                    if let Some(lock) = self.create_lock(OPERATION, key, owner, deadline).await? {
                        return Ok(LockRenewal::Kept(lock));
                    }
                    // The key exists again. Retry the renewal: the key is ours if one of our responses was lost.
                }
                _ => return Err(unexpected(OPERATION, problem)),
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

impl EtcdV2 {
    async fn delete_as(&self, operation: &'static str, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        let request = Request::delete(key);
        let request = match expect {
            Expect::Any => Some(request),
            Expect::Revision(expected) => index(expected).map(|index| request.with("prevIndex", index)),
            Expect::Absent => None,
        };
        let Some(request) = request else {
            let found = self.get(key, deadline).await?;
            return Ok(if found.is_some() { Deletion::Refused } else { Deletion::Absent });
        };
        match self.write(operation, key, request, deadline).await? {
            Ok(event) => Ok(Deletion::Deleted(Some(Revision::from(event.node.modified_index)))),
            Err(problem) if problem.error_code == code::KEY_NOT_FOUND => Ok(Deletion::Absent),
            Err(problem) if problem.error_code == code::COMPARE_FAILED => Ok(Deletion::Refused),
            Err(problem) => Err(unexpected(operation, problem)),
        }
    }
}

const fn read(operation: &'static str, guarantee: Guarantee) -> Call {
    Call { operation, repeat: Repeat::Freely, guarantee }
}

const fn write(operation: &'static str) -> Call {
    Call { operation, repeat: Repeat::IfNotApplied, guarantee: Guarantee::Majority }
}

/// Converts a revision to an index. Returns `None` if no key can have it, including zero, which etcd treats as "no condition".
fn index(revision: &Revision) -> Option<u64> {
    revision.as_str().parse().ok().filter(|&index| index > 0)
}

/// Whether the error means that a write's condition failed.
fn is_refusal(problem: &Problem) -> bool {
    matches!(problem.error_code, code::KEY_NOT_FOUND | code::COMPARE_FAILED | code::KEY_EXISTS)
}

/// Builds the error for an etcd error code that this request should not produce.
fn unexpected(operation: &'static str, problem: Problem) -> Error {
    error::failure(problem).into_error(STORE, operation)
}

/// Builds the error for a response with an unexpected format.
fn malformed(operation: &'static str, problem: &'static str) -> Error {
    Error::new(STORE, operation, ErrorKind::Malformed, Fate::Unknown).because(problem)
}
