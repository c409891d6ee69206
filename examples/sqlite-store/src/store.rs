//! The [`KeyValueStore`] contract. Each call is one transaction, which makes every check atomic with its write.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::model::{HandleId, Revision};
use dcs_core::{
    Capabilities, Changes, Clock, Consistency, Cursor, Deadline, Deletion, Entry, Error, Expect, Handle, HeldLock, KeyValueStore,
    LeaderLease, LockAttempt, LockRenewal, Snapshot, Timing, Write,
};

use crate::SECTION;
use crate::database::Database;

/// SQLite does not notify other processes, so the watch polls.
const POLL: Duration = Duration::from_millis(100);

/// One client of a database file. It has no sessions: each key expires by itself unless it is written again.
#[derive(Debug)]
pub struct Sqlite {
    database: Database,
    clock: Arc<dyn Clock>,
    ttl: Mutex<Duration>,
}

impl Sqlite {
    /// A client of the file at `path`, which is created on first use. All clients must have the same `clock`.
    pub fn new(path: PathBuf, timing: Timing, clock: Arc<dyn Clock>) -> Self {
        Self { database: Database::new(path, Arc::clone(&clock)), clock, ttl: Mutex::new(timing.ttl) }
    }

    fn ttl(&self) -> Duration {
        *self.ttl.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes the lock if it is free or `replaces` accepts its holder.
    async fn lock(&self, key: &str, owner: &str, replaces: fn(&Entry, &str) -> bool, deadline: Deadline) -> Result<LockAttempt, Error> {
        let (key, owner, ttl) = (key.to_owned(), owner.to_owned(), self.ttl());
        // Counted from before the request, so the key outlives the lease.
        let lease = LeaderLease::granted(self.clock.now(), ttl);
        let attempt = self.database.transact(deadline, move |keys| match keys.get(&key)? {
            Some(held) if !replaces(&held, &owner) => Ok(LockAttempt::Held(Some(held))),
            _ => Ok(LockAttempt::Won(HeldLock { lease, written: Some(keys.put(&key, owner.as_bytes(), Some(ttl))?) })),
        });
        attempt.await
    }
}

/// `expect` as a test of the stored entry.
fn condition(expect: Expect<'_>) -> impl Fn(Option<&Entry>) -> bool + Send + use<> {
    let expected = match expect {
        Expect::Any => None,
        Expect::Absent => Some(None),
        Expect::Revision(revision) => Some(Some(revision.clone())),
    };
    move |stored| expected.as_ref().is_none_or(|expected| expected.as_ref() == stored.map(|entry| &entry.revision))
}

#[async_trait]
impl KeyValueStore for Sqlite {
    fn name(&self) -> &'static str {
        SECTION
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { liveness_per_key: true, expiry_granularity: POLL, ..Capabilities::default() }
    }

    fn set_timing(&self, timing: Timing) {
        *self.ttl.lock().unwrap_or_else(PoisonError::into_inner) = timing.ttl;
    }

    fn fork(&self, timing: Timing) -> Option<Arc<dyn KeyValueStore>> {
        Some(Arc::new(Self { database: self.database.reopen(), clock: Arc::clone(&self.clock), ttl: Mutex::new(timing.ttl) }))
    }

    async fn read(&self, prefix: &str, _: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        let prefix = prefix.to_owned();
        self.database.transact(deadline, move |keys| Ok(Snapshot { entries: keys.under(&prefix)?, cursor: keys.cursor()? })).await
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        let key = key.to_owned();
        self.database.transact(deadline, move |keys| keys.get(&key)).await
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        let (key, value, holds) = (key.to_owned(), value.to_vec(), condition(expect));
        let write = self.database.transact(deadline, move |keys| {
            if holds(keys.get(&key)?.as_ref()) { keys.put(&key, &value, None).map(Write::Applied) } else { Ok(Write::Refused) }
        });
        write.await
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        let (key, holds) = (key.to_owned(), condition(expect));
        let deletion = self.database.transact(deadline, move |keys| match keys.get(&key)? {
            None => Ok(Deletion::Absent),
            Some(stored) if holds(Some(&stored)) => Ok(Deletion::Deleted(Some(keys.delete(&key)?))),
            Some(_) => Ok(Deletion::Refused),
        });
        deletion.await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        let prefix = prefix.to_owned();
        self.database
            .transact(deadline, move |keys| keys.under(&prefix)?.iter().try_for_each(|entry| keys.delete(&entry.key).map(drop)))
            .await
    }

    fn handle(&self) -> Option<Handle> {
        None
    }

    async fn ensure_handle(&self, _: Deadline) -> Result<Handle, Error> {
        Ok(Handle { id: HandleId::new("none"), lease: LeaderLease::granted(self.clock.now(), Duration::ZERO) })
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        let (key, value, ttl) = (key.to_owned(), value.to_vec(), self.ttl());
        self.database.transact(deadline, move |keys| keys.put(&key, &value, Some(ttl))).await
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.lock(key, owner, |_, _| false, deadline).await
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.acquire_lock(key, owner, deadline).await
    }

    async fn renew_lock(&self, key: &str, owner: &str, _: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        Ok(match self.lock(key, owner, |held, owner| held.value == owner.as_bytes(), deadline).await? {
            LockAttempt::Won(held_lock) => LockRenewal::Kept(held_lock),
            LockAttempt::Held(_) => LockRenewal::Lost,
        })
    }

    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error> {
        self.delete(key, Expect::Revision(&held.revision), deadline).await
    }

    /// Reports every change as unnamed. The adapter then reads the prefix and compares.
    async fn wait_for_changes(&self, _: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        while !deadline.has_passed() {
            let cursor = self.database.transact(deadline, |keys| keys.cursor()).await?;
            if cursor != after {
                return Ok(Changes { keys: Vec::new(), unnamed: true, cursor });
            }
            tokio::time::sleep_until(deadline.at_most(POLL).instant()).await;
        }
        Ok(Changes { cursor: after, ..Changes::default() })
    }
}
