//! Wraps a correct store with one mistake that a backend's author could make.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::memory::MAX_VALUE;
use dcs_core::model::Revision;
use dcs_core::{
    Capabilities, Changes, Clock, Consistency, Cursor, Deadline, Deletion, Entry, Error, Expect, Fate, Handle, HeldLock, KeyValueStore,
    LeaderLease, LockAttempt, LockRenewal, Snapshot, Timing, Write,
};
use tokio::time::sleep;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    AcquiresInTwoSteps,
    BindsNothing,
    CachesGets,
    CountsFromTheAnswer,
    CountsFromTheRequest,
    DeletesUnconditionally,
    EndsTheOldHandle,
    HidesUnknownFate,
    IgnoresAbsent,
    IgnoresDeadlines,
    KeepsTheOldBinding,
    None,
    OverwritesOwnName,
    /// A wrapper around the `Dcs` does not forward this method.
    Forgets(&'static str),
    /// The `Dcs` has no sites, and the harness declares that.
    DeclaresNoSites,
    PrefixWithoutSlash,
    RebindsInTwoSteps,
    RecreatesInTwoSteps,
    ReleasesAllKeys,
    ReleasesByName,
    ReleasesInTwoSteps,
    ReleasesUnconditionally,
    RenewalIgnoresSeen,
    RenewsFromMemory,
    RenewsUnconditionally,
    RenewsWithoutProof,
    ReportsErrorsAsLost,
    RestartsRevisions,
    RevisionCreates,
    RewritesInRenewal,
    SlowWrites,
    TrimsValues,
    TruncatesLargeValues,
    WatchesFromNow,
    WritesInTwoSteps,
}

#[derive(Debug)]
pub(crate) struct Broken {
    inner: Arc<dyn KeyValueStore>,
    clock: Arc<dyn Clock>,
    flaw: Flaw,
    cached: OnceLock<Option<Entry>>,
}

impl Broken {
    pub(crate) fn new(inner: Arc<dyn KeyValueStore>, clock: Arc<dyn Clock>, flaw: Flaw) -> Self {
        Self { inner, clock, flaw, cached: OnceLock::new() }
    }

    /// The same lease, counted from now.
    fn restamped(&self, held_lock: HeldLock) -> HeldLock {
        HeldLock { lease: LeaderLease::granted(self.clock.now(), held_lock.lease.valid_until() - held_lock.lease.sent_at()), ..held_lock }
    }

    async fn overwrite(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockRenewal, Error> {
        let LockAttempt::Won(held_lock) = self.inner.take_lock(key, owner, deadline).await? else { return Ok(LockRenewal::Lost) };
        Ok(LockRenewal::Kept(held_lock))
    }

    async fn delete_bound(&self, handle: Option<Handle>, deadline: Deadline) -> Result<(), Error> {
        let entries = self.inner.read("/", Consistency::Linearizable, deadline).await?.entries;
        for entry in entries.iter().filter(|entry| handle.as_ref().is_some_and(|handle| entry.handle.as_ref() == Some(&handle.id))) {
            self.inner.delete(&entry.key, Expect::Any, deadline).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl KeyValueStore for Broken {
    fn name(&self) -> &'static str {
        "broken"
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn set_timing(&self, timing: Timing) {
        self.inner.set_timing(timing);
    }

    async fn read(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        let prefix = if self.flaw == Flaw::PrefixWithoutSlash { prefix.trim_end_matches('/') } else { prefix };
        self.inner.read(prefix, consistency, deadline).await
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        let entry = self.inner.get(key, deadline).await?;
        Ok(if self.flaw == Flaw::CachesGets { self.cached.get_or_init(|| entry).clone() } else { entry })
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        let put = |value, expect| self.inner.put(key, value, expect, deadline);
        let stored = || self.inner.get(key, deadline);
        match (self.flaw, expect) {
            (Flaw::TrimsValues, _) => put(value.trim_ascii(), expect).await,
            (Flaw::TruncatesLargeValues, _) => put(&value[..value.len().min(MAX_VALUE)], expect).await,
            (Flaw::IgnoresAbsent, Expect::Absent) => put(value, Expect::Any).await,
            (Flaw::RevisionCreates | Flaw::WritesInTwoSteps, Expect::Revision(expected)) => match stored().await? {
                Some(entry) if entry.revision != *expected => Ok(Write::Refused),
                None if self.flaw == Flaw::WritesInTwoSteps => Ok(Write::Refused),
                _ => put(value, Expect::Any).await,
            },
            (Flaw::RestartsRevisions, _) if stored().await?.is_none() => {
                put(value, expect).await.map(|_| Write::Applied(Revision::new("1")))
            }
            (Flaw::HidesUnknownFate, _) => put(value, expect).await.map_err(|error| Error { fate: Fate::NotApplied, ..error }),
            (Flaw::SlowWrites, _) => {
                sleep(Duration::from_millis(50)).await;
                put(value, expect).await
            }
            _ => put(value, expect).await,
        }
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        self.inner.delete(key, if self.flaw == Flaw::DeletesUnconditionally { Expect::Any } else { expect }, deadline).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.inner.delete_prefix(prefix, deadline).await
    }

    fn handle(&self) -> Option<Handle> {
        self.inner.handle()
    }

    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error> {
        let (old, new) = (self.inner.handle(), self.inner.ensure_handle(deadline).await?);
        if self.flaw == Flaw::EndsTheOldHandle {
            self.delete_bound(old.filter(|old| old.id != new.id), deadline).await?;
        }
        Ok(new)
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        if self.flaw == Flaw::KeepsTheOldBinding
            && let Some(entry) = self.inner.get(key, deadline).await?
        {
            return Ok(entry.revision);
        }
        let revision = self.inner.put_bound(key, value, deadline).await?;
        if self.flaw == Flaw::BindsNothing {
            self.inner.put(key, value, Expect::Any, deadline).await?;
        }
        Ok(revision)
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        let overwrites = match self.flaw {
            Flaw::OverwritesOwnName => self.inner.get(key, deadline).await?.is_some_and(|entry| entry.value == owner.as_bytes()),
            Flaw::AcquiresInTwoSteps => self.inner.get(key, deadline).await?.is_none(),
            _ => false,
        };
        if overwrites {
            return self.inner.take_lock(key, owner, deadline).await;
        }
        Ok(match self.inner.acquire_lock(key, owner, deadline).await? {
            LockAttempt::Won(held_lock) if self.flaw == Flaw::CountsFromTheRequest => LockAttempt::Won(self.restamped(held_lock)),
            attempt => attempt,
        })
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.inner.take_lock(key, owner, deadline).await
    }

    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        let (stored, renew) = (|| self.inner.get(key, deadline), || self.inner.renew_lock(key, owner, seen, deadline));
        let kept = |handle: Handle| LockRenewal::Kept(HeldLock { lease: handle.lease, written: None });
        match self.flaw {
            Flaw::RenewsUnconditionally => self.overwrite(key, owner, deadline).await,
            Flaw::RenewsWithoutProof => self.inner.ensure_handle(deadline).await.map(kept),
            Flaw::RenewsFromMemory if stored().await?.as_ref() == Some(seen) => self.inner.ensure_handle(deadline).await.map(kept),
            Flaw::RewritesInRenewal | Flaw::RebindsInTwoSteps if stored().await?.as_ref() == Some(seen) => {
                self.overwrite(key, owner, deadline).await
            }
            Flaw::RecreatesInTwoSteps if stored().await?.is_none() => self.overwrite(key, owner, deadline).await,
            Flaw::RenewalIgnoresSeen => self.inner.renew_lock(key, owner, stored().await?.as_ref().unwrap_or(seen), deadline).await,
            Flaw::ReportsErrorsAsLost => Ok(renew().await.unwrap_or(LockRenewal::Lost)),
            Flaw::IgnoresDeadlines => loop {
                if let Ok(renewal) = self.inner.renew_lock(key, owner, seen, Deadline::after(Duration::from_secs(5))).await {
                    return Ok(renewal);
                }
            },
            Flaw::CountsFromTheAnswer => {
                let LockRenewal::Kept(held_lock) = renew().await? else { return Ok(LockRenewal::Lost) };
                // Simulates the latency of the response.
                sleep(Duration::from_secs(1)).await;
                Ok(LockRenewal::Kept(self.restamped(held_lock)))
            }
            _ => renew().await,
        }
    }

    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error> {
        let deletes = match self.flaw {
            Flaw::ReleasesUnconditionally => true,
            Flaw::ReleasesByName => self.inner.get(key, deadline).await?.is_some_and(|entry| entry.value == held.value),
            Flaw::ReleasesInTwoSteps => self.inner.get(key, deadline).await?.as_ref() == Some(held),
            _ => false,
        };
        let deletion =
            if deletes { self.inner.delete(key, Expect::Any, deadline).await } else { self.inner.release_lock(key, held, deadline).await };
        if self.flaw == Flaw::ReleasesAllKeys {
            self.delete_bound(self.inner.handle(), deadline).await?;
        }
        deletion
    }

    async fn wait_for_changes(&self, prefix: &str, mut after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        if self.flaw == Flaw::WatchesFromNow {
            after = self.inner.read(prefix, Consistency::Relaxed, deadline).await?.cursor;
        }
        self.inner.wait_for_changes(prefix, after, deadline).await
    }
}
