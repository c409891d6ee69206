//! One adapter's view of a client that it may share.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;

use super::feed::Inbox;
use super::{Group, KeyExpiry};
use crate::keys::ClusterPath;
use crate::model::{MemberName, Revision};
use crate::{
    Capabilities, Changes, Clock, Consistency, Cursor, Deadline, Deletion, Entry, Error, Expect, Handle, KeyValueStore, LeaderLease,
    LockAttempt, LockRenewal, Snapshot, Timing, WatchScope, Write,
};

/// Behaves like a dedicated client for the keys under one prefix.
pub(in crate::adapter) struct Share {
    origin: Arc<dyn KeyValueStore>,
    client: Arc<dyn KeyValueStore>,
    group: Arc<Group>,
    prefix: String,
    inbox: Arc<Inbox>,
    expiry: Arc<KeyExpiry>,
}

impl Share {
    pub(in crate::adapter) fn new(
        origin: Arc<dyn KeyValueStore>,
        clock: &Arc<dyn Clock>,
        path: &ClusterPath,
        name: &MemberName,
        timing: Timing,
    ) -> Self {
        let inbox = Arc::<Inbox>::default();
        let (group, client) = Group::join(&origin, path.prefix(), timing, Arc::clone(&inbox));
        let expiry = group.admit(path.prefix(), name, || KeyExpiry::new(path, name, clock));
        Self { origin, client, group, prefix: path.prefix().to_owned(), inbox, expiry }
    }

    /// The client that the adapter was given.
    pub(in crate::adapter) fn origin(&self) -> &Arc<dyn KeyValueStore> {
        &self.origin
    }

    /// Sends `request` once the group's concurrency limit allows it. The adapter bounds the wait by its deadline.
    async fn send<T>(&self, request: impl Future<Output = T>) -> T {
        let _permit = if self.group.activate(&self.client) { self.group.requests.acquire().await.ok() } else { None };
        request.await
    }

    /// Sends a request that may bind a key to the handle, or return a `lease` for it.
    async fn bind<T>(
        &self,
        deadline: Deadline,
        request: impl Future<Output = Result<T, Error>>,
        lease: fn(&T) -> Option<LeaderLease>,
    ) -> Result<T, Error> {
        let _entered = self.expiry.enter(&self.group, self.client.as_ref(), deadline).await?;
        let outcome = self.send(request).await;
        let leases = outcome.as_ref().ok().and_then(lease).into_iter().chain(self.client.handle().map(|handle| handle.lease));
        leases.for_each(|lease| self.expiry.extend(lease.valid_until()));
        outcome
    }
}

fn won(attempt: &LockAttempt) -> Option<LeaderLease> {
    if let LockAttempt::Won(held_lock) = attempt { Some(held_lock.lease) } else { None }
}

fn kept(renewal: &LockRenewal) -> Option<LeaderLease> {
    if let LockRenewal::Kept(held_lock) = renewal { Some(held_lock.lease) } else { None }
}

#[async_trait]
impl KeyValueStore for Share {
    fn name(&self) -> &'static str {
        self.client.name()
    }

    fn capabilities(&self) -> Capabilities {
        self.client.capabilities()
    }

    fn set_timing(&self, timing: Timing) {
        self.group.set_timing(self.client.as_ref(), timing);
    }

    async fn hosts(&self, deadline: Deadline) -> Result<usize, Error> {
        self.client.hosts(deadline).await
    }

    async fn alarms(&self, deadline: Deadline) -> Result<Vec<String>, Error> {
        self.client.alarms(deadline).await
    }

    fn rollbacks(&self) -> u64 {
        self.group.rollbacks.count(self.client.as_ref())
    }

    fn detects_rollbacks(&self) -> bool {
        self.client.detects_rollbacks()
    }

    async fn check_for_rollback(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.send(self.group.rollbacks.check(self.client.as_ref(), prefix, deadline)).await
    }

    async fn read(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        self.send(self.group.rollbacks.read(self.client.as_ref(), prefix, consistency, deadline)).await
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        self.send(self.client.get(key, deadline)).await
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        let rollbacks = self.rollbacks();
        let write = self.send(self.client.put(key, value, expect, deadline)).await?;
        if let Write::Applied(revision) = &write {
            self.group.rollbacks.record_write(rollbacks, key, revision);
        }
        Ok(write)
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        self.send(self.client.delete(key, expect, deadline)).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.send(self.client.delete_prefix(prefix, deadline)).await
    }

    fn handle(&self) -> Option<Handle> {
        self.expiry.limit(self.client.handle()?)
    }

    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error> {
        self.bind(deadline, self.client.ensure_handle(deadline), |handle| Some(handle.lease)).await
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        let rollbacks = self.rollbacks();
        let revision = self.bind(deadline, self.client.put_bound(key, value, deadline), |_| None).await?;
        self.group.rollbacks.record_write(rollbacks, key, &revision);
        Ok(revision)
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.bind(deadline, self.client.acquire_lock(key, owner, deadline), won).await
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.bind(deadline, self.client.take_lock(key, owner, deadline), won).await
    }

    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        self.bind(deadline, self.client.renew_lock(key, owner, seen, deadline), kept).await
    }

    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error> {
        self.send(self.client.release_lock(key, held, deadline)).await
    }

    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        let mut common = self.group.common_prefix.subscribe();
        let has_feed = self.client.capabilities().watch == WatchScope::Prefix;
        tokio::select! {
            biased;
            _ = common.wait_for(Option::is_some), if has_feed => {}
            changes = self.client.wait_for_changes(prefix, after, deadline) => return changes,
        }
        self.group.activate(&self.client);
        Ok(self.inbox.collect(after, deadline).await)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.group.leave(&self.prefix, &self.inbox);
    }
}

impl fmt::Debug for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.client.fmt(f)
    }
}
