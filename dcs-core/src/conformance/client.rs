//! A bare [`KeyValueStore`] client, for the trials below the adapter.

use std::sync::Arc;
use std::time::Duration;

use super::features::remedy;
use super::scene::Actor;
use super::{Feature, Link, Scene};
use crate::model::Revision;
use crate::{
    Clock, Deadline, Deletion, Entry, Error, Expect, HeldLock, KeyValueStore, LeaderLease, LockAttempt, LockRenewal, Timing, Write,
};

/// One client. Keys are relative to the trial's prefix. Its methods panic on errors, so calls that may fail use `store` directly.
pub(super) struct Client {
    pub(super) store: Arc<dyn KeyValueStore>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) timing: Timing,
    pub(super) prefix: String,
    /// The absolute key of the lock.
    pub(super) lock: String,
    pub(super) name: String,
}

impl Scene {
    /// A new client that takes the lock as `name`.
    pub(super) async fn client(&self, name: &str) -> Client {
        self.bare(&self.member(name).await)
    }

    pub(super) async fn client_behind_link(&self, name: &str) -> (Client, Arc<dyn Link>) {
        let (member, link) = self.member_behind_link(name).await;
        (self.bare(&member), link)
    }

    fn bare(&self, member: &Actor) -> Client {
        let store = member.dcs.key_value_store().unwrap_or_else(|| panic!("{}", remedy(Feature::KeyValueAccess, "`key_value_store`")));
        let prefix = self.path("").prefix().to_owned();
        Client {
            store,
            clock: self.stage.clock(),
            timing: self.timing,
            lock: format!("{prefix}leader"),
            prefix,
            name: member.name.to_string(),
        }
    }
}

pub(super) fn must<T>(outcome: Result<T, Error>) -> T {
    outcome.unwrap_or_else(|error| panic!("{}", error.chain()))
}

/// Runs both futures concurrently. `round` gives one of them a head start, so that the rounds cover different interleavings.
pub(super) async fn race<A: Future, B: Future>(round: u32, one: A, other: B) -> (A::Output, B::Output) {
    async fn after<F: Future>(yields: u32, future: F) -> F::Output {
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
        future.await
    }
    tokio::join!(after(round % 5, one), after(round / 5, other))
}

/// The number of rounds of a [`race`].
pub(super) const ROUNDS: u32 = 25;

impl Client {
    pub(super) fn soon(&self) -> Deadline {
        Deadline::after(self.timing.retry_timeout)
    }

    pub(super) fn key(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    pub(super) async fn get(&self, key: &str) -> Option<Entry> {
        must(self.store.get(&self.key(key), self.soon()).await)
    }

    pub(super) async fn value(&self, key: &str) -> Option<String> {
        self.get(key).await.map(|entry| String::from_utf8_lossy(&entry.value).into_owned())
    }

    /// Returns the new revision, or `None` if the condition failed.
    pub(super) async fn put(&self, key: &str, value: &str, expect: Expect<'_>) -> Option<Revision> {
        match must(self.store.put(&self.key(key), value.as_bytes(), expect, self.soon()).await) {
            Write::Applied(revision) => Some(revision),
            Write::Refused => None,
        }
    }

    pub(super) async fn set(&self, key: &str, value: &str) -> Revision {
        self.put(key, value, Expect::Any).await.expect("a write without a condition is never refused")
    }

    pub(super) async fn delete(&self, key: &str, expect: Expect<'_>) -> Deletion {
        must(self.store.delete(&self.key(key), expect, self.soon()).await)
    }

    /// Writes a key that is bound to the handle, and returns the handle's lease.
    pub(super) async fn bind(&self, key: &str) -> LeaderLease {
        let lease = must(self.store.ensure_handle(self.soon()).await).lease;
        must(self.store.put_bound(&self.key(key), self.name.as_bytes(), self.soon()).await);
        lease
    }

    pub(super) async fn acquire(&self) -> Option<HeldLock> {
        match must(self.store.acquire_lock(&self.lock, &self.name, self.soon()).await) {
            LockAttempt::Won(held_lock) => Some(held_lock),
            LockAttempt::Held(_) => None,
        }
    }

    /// Acquires the lock, which must be free, and returns its lease and its entry.
    pub(super) async fn wins(&self) -> (LeaderLease, Entry) {
        let lease = self.acquire().await.expect("the lock is free").lease;
        (lease, self.held().await)
    }

    pub(super) async fn held(&self) -> Entry {
        self.get("leader").await.expect("the lock is held")
    }

    pub(super) async fn renew(&self, seen: &Entry) -> LockRenewal {
        must(self.store.renew_lock(&self.lock, &self.name, seen, self.soon()).await)
    }

    pub(super) async fn keeps(&self, seen: &Entry) -> HeldLock {
        match self.renew(seen).await {
            LockRenewal::Kept(held_lock) => held_lock,
            other => panic!("{} could not renew its lock: {other:?}", self.name),
        }
    }

    pub(super) async fn release(&self, held: &Entry) -> Deletion {
        must(self.store.release_lock(&self.lock, held, self.soon()).await)
    }

    /// Asserts that `key` exists until `lease` ends.
    pub(super) async fn assert_key_outlives(&self, key: &str, lease: LeaderLease) {
        while lease.is_valid(self.clock.now()) {
            let is_there = self.get(key).await.is_some();
            let left = lease.remaining(self.clock.now());
            assert!(is_there || left.is_zero(), "`{key}` is gone while its lease has {left:?} left");
            tokio::time::sleep((self.timing.ttl / 60).max(Duration::from_millis(1))).await;
        }
    }
}
