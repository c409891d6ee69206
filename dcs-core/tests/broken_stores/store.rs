//! Wraps a correct store with one mistake that a backend's author could make.

use std::sync::{Arc, Mutex, OnceLock};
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
    DeletesOnePage,
    DeletesUnconditionally,
    EndsTheOldHandle,
    HidesUnknownFate,
    IgnoresAbsent,
    IgnoresCase,
    IgnoresDeadlines,
    KeepsTheOldBinding,
    None,
    OverwritesOwnName,
    /// A wrapper around the `Dcs` does not forward this method.
    Forgets(&'static str),
    /// The `Dcs` has no sites, and the harness declares that.
    DeclaresNoSites,
    PrefixWithoutSlash,
    ReadsOnePage,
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
    RoundsTtlDown,
    SlowWrites,
    TrimsValues,
    TruncatesLargeValues,
    UnderscoreIsWildcard,
    WatchesFromNow,
    WritesInTwoSteps,
    /// Allowed: the only server gets the whole `retry_timeout` for an attempt, and a renewal needs two requests.
    LongAttempts,
    /// Allowed: a renewal needs two requests.
    RenewsInTwoRequests,
    /// Allowed: the watch reports changes without their revisions, including the client's own.
    ReportsOwnWrites,
    /// Allowed: as above, on a store whose renewals write the lock.
    ReportsOwnRenewals,
}

#[derive(Debug)]
pub(crate) struct Broken {
    inner: Arc<dyn KeyValueStore>,
    clock: Arc<dyn Clock>,
    flaw: Flaw,
    cached: OnceLock<Option<Entry>>,
    /// The part of the requested ttl that was lost by rounding.
    rounded_off: Mutex<Duration>,
}

/// The size of a page in a listing.
const PAGE: usize = 100;

impl Broken {
    pub(crate) fn new(inner: Arc<dyn KeyValueStore>, clock: Arc<dyn Clock>, flaw: Flaw) -> Self {
        Self { inner, clock, flaw, cached: OnceLock::new(), rounded_off: Mutex::default() }
    }

    /// The same lease, counted from now.
    fn restamped(&self, held_lock: HeldLock) -> HeldLock {
        HeldLock { lease: LeaderLease::granted(self.clock.now(), held_lock.lease.valid_until() - held_lock.lease.sent_at()), ..held_lock }
    }

    /// The same lease, with the requested ttl instead of the granted one.
    fn with_requested_ttl(&self, held_lock: HeldLock) -> HeldLock {
        let (sent_at, rounded_off) = (held_lock.lease.sent_at(), *self.rounded_off.lock().expect("not poisoned"));
        HeldLock { lease: LeaderLease::granted(sent_at, held_lock.lease.valid_until() - sent_at + rounded_off), ..held_lock }
    }

    /// Matches as SQL's `LIKE 'prefix%'` does, with one of its two surprises.
    fn is_like(&self, prefix: &str, key: &str) -> bool {
        let matches = |(wanted, found): (char, char)| match self.flaw {
            Flaw::IgnoresCase => wanted.eq_ignore_ascii_case(&found),
            _ => wanted == found || wanted == '_',
        };
        key.len() >= prefix.len() && prefix.chars().zip(key.chars()).all(matches)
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
        Capabilities { liveness_per_key: self.flaw == Flaw::ReportsOwnRenewals, ..self.inner.capabilities() }
    }

    fn set_timing(&self, mut timing: Timing) {
        if self.flaw == Flaw::RoundsTtlDown {
            let whole_seconds = Duration::from_secs(timing.ttl.as_secs());
            *self.rounded_off.lock().expect("not poisoned") = timing.ttl - whole_seconds;
            timing.ttl = whole_seconds;
        }
        self.inner.set_timing(timing);
    }

    async fn read(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        let read = |prefix| self.inner.read(prefix, consistency, deadline);
        match self.flaw {
            Flaw::PrefixWithoutSlash => read(prefix.trim_end_matches('/')).await,
            Flaw::IgnoresCase | Flaw::UnderscoreIsWildcard => {
                let mut snapshot = read("/").await?;
                snapshot.entries.retain(|entry| self.is_like(prefix, &entry.key));
                Ok(snapshot)
            }
            Flaw::ReadsOnePage => {
                let mut snapshot = read(prefix).await?;
                snapshot.entries.truncate(PAGE);
                Ok(snapshot)
            }
            _ => read(prefix).await,
        }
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
        if self.flaw != Flaw::DeletesOnePage {
            return self.inner.delete_prefix(prefix, deadline).await;
        }
        for entry in self.inner.read(prefix, Consistency::Linearizable, deadline).await?.entries.iter().take(PAGE) {
            self.inner.delete(&entry.key, Expect::Any, deadline).await?;
        }
        Ok(())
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
            LockAttempt::Won(held_lock) if self.flaw == Flaw::RoundsTtlDown => LockAttempt::Won(self.with_requested_ttl(held_lock)),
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
            Flaw::RenewsInTwoRequests | Flaw::LongAttempts => {
                stored().await?;
                renew().await
            }
            Flaw::ReportsOwnRenewals => self.overwrite(key, owner, deadline).await,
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
        let mut changes = self.inner.wait_for_changes(prefix, after, deadline).await?;
        if matches!(self.flaw, Flaw::ReportsOwnWrites | Flaw::ReportsOwnRenewals) {
            changes.keys.iter_mut().for_each(|change| change.revision = None);
        }
        Ok(changes)
    }
}
