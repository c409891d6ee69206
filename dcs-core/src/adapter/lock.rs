//! The leader lock.

use std::sync::{MutexGuard, PoisonError};

use super::KeyValueDcs;
use crate::codec;
use crate::keys::Key;
use crate::model::{Leader, Lsn, MemberName, Status};
use crate::tries::Tries;
use crate::{
    Acquisition, Dcs as _, Deadline, Deletion, Entry, Error, ErrorKind, Expect, Fate, HeldLock, KeyValueStore, LeaderLease, LockAttempt,
    LockRenewal, Moment, Renewal,
};

/// How the lock may be taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AcquireMode {
    /// Only if the lock is free.
    CreateOnly,
    /// Unconditionally, on stores that can do so safely.
    Overwrite,
}

impl KeyValueDcs {
    pub(super) async fn acquire(&self, mode: AcquireMode, deadline: Deadline) -> Result<Acquisition, Error> {
        let acquisition = self.write_lock(mode, deadline).await?;
        if matches!(acquisition, Acquisition::Won(_)) {
            self.check_for_rollback(deadline).await?;
        }
        Ok(acquisition)
    }

    /// Updates the rollback count after the lock was written. On an error the lock may be ours, so its fate is unknown.
    async fn check_for_rollback(&self, deadline: Deadline) -> Result<(), Error> {
        // A client that has never loaded has nothing to compare with.
        if self.cache().cursor().is_none() {
            return Ok(());
        }
        let mut tries = self.tries("check the store for a rollback", deadline);
        loop {
            match tries.run(self.store.check_for_rollback(self.path.prefix(), deadline)).await {
                Ok(()) => return Ok(()),
                // Every kind of error is retried: giving up would leave a lock that its owner does not use.
                Err(error) => tries.again(Error { fate: Fate::Unknown, ..error }, None).await?,
            }
        }
    }

    async fn write_lock(&self, mode: AcquireMode, deadline: Deadline) -> Result<Acquisition, Error> {
        let key = self.key(Key::Leader);
        let mut tries = self.tries("acquire the leader lock", deadline);
        self.finish_release(deadline).await?;
        loop {
            let sent_at = self.clock.now();
            let attempt = match mode {
                AcquireMode::CreateOnly => self.store.acquire_lock(&key, self.name.as_str(), deadline),
                AcquireMode::Overwrite => self.store.take_lock(&key, self.name.as_str(), deadline),
            };
            match tries.run(attempt).await {
                Ok(LockAttempt::Won(held_lock)) => return Ok(Acquisition::Won(self.record_lock(&key, held_lock, sent_at))),
                Ok(LockAttempt::Held(entry)) => return self.resolve_held_lock(&key, entry, &mut tries, deadline).await,
                Err(error) => tries.after(error).await?,
            }
        }
    }

    /// The key exists, usually because another member was faster. It is ours if it has our name and current handle: an earlier attempt was
    /// applied and lost its response, or we held the lock already.
    async fn resolve_held_lock(
        &self,
        key: &str,
        mut entry: Option<Entry>,
        tries: &mut Tries<'_>,
        deadline: Deadline,
    ) -> Result<Acquisition, Error> {
        while entry.is_none() {
            match tries.run(self.store.get(key, deadline)).await {
                Ok(found) => {
                    entry = found;
                    break;
                }
                Err(error) if tries.may_have_been_applied() => tries.after(error).await?,
                Err(_) => break,
            }
        }
        let Some(entry) = entry else { return Ok(Acquisition::Lost(None)) };
        if self.store.capabilities().liveness_per_key && tries.have_failed() && self.is_ours(&entry) {
            return self.prove_by_renewing(key, &entry, tries, deadline).await;
        }
        // The handle's lease applies: the key was read as bound to the handle, so it cannot expire before the handle does.
        let handle = self.store.handle().filter(|handle| entry.handle.as_ref() == Some(&handle.id));
        match handle {
            Some(handle) if self.is_ours(&entry) && handle.lease.is_valid(self.clock.now()) => {
                self.cache().record_write(key, &entry.value, &entry.revision, entry.handle.clone());
                Ok(Acquisition::Won(handle.lease))
            }
            _ => Ok(Acquisition::Lost(holder(&entry))),
        }
    }

    /// Confirms a lock that holds our name after a failed attempt, on a store without handles to identify the writing process. The name
    /// alone decides ownership there, and a renewal both verifies the owner and starts a fresh lease.
    async fn prove_by_renewing(&self, key: &str, entry: &Entry, tries: &mut Tries<'_>, deadline: Deadline) -> Result<Acquisition, Error> {
        loop {
            let sent_at = self.clock.now();
            match tries.run(self.store.renew_lock(key, self.name.as_str(), entry, deadline)).await {
                Ok(LockRenewal::Kept(held_lock)) => return Ok(Acquisition::Won(self.record_lock(key, held_lock, sent_at))),
                Ok(LockRenewal::Moved(_) | LockRenewal::Lost) => return Ok(Acquisition::Lost(None)),
                Err(error) => tries.after(error).await?,
            }
        }
    }

    pub(super) async fn renew(&self, seen: &Leader, deadline: Deadline) -> Result<Renewal, Error> {
        let key = self.key(Key::Leader);
        let mut seen = Entry {
            key: key.clone(),
            value: seen.name.as_str().as_bytes().to_vec(),
            revision: seen.revision.clone(),
            handle: seen.handle.clone(),
        };
        let mut tries = self.tries("renew the leader lock", deadline);
        self.finish_release(deadline).await?;
        loop {
            let sent_at = self.clock.now();
            let attempt = self.store.renew_lock(&key, self.name.as_str(), &seen, deadline);
            match tries.run(attempt).await {
                Ok(LockRenewal::Kept(held_lock)) => {
                    let may_hide_rollback = self.may_hide_rollback(&held_lock);
                    if held_lock.written.is_some() || tries.may_have_been_applied() {
                        self.reread_announcement(deadline).await?;
                    }
                    let lease = self.record_lock(&key, held_lock, sent_at);
                    if may_hide_rollback {
                        self.check_for_rollback(deadline).await?;
                    }
                    return Ok(Renewal::Renewed(lease));
                }
                // The view is older than the last change of our own key.
                Ok(LockRenewal::Moved(entry)) => seen = entry,
                Ok(LockRenewal::Lost) => return Ok(Renewal::Lost),
                // Permissions can be revoked briefly while the operator changes roles. The deadline bounds the retries.
                Err(error) if error.kind == ErrorKind::Denied => tries.again(error, None).await?,
                // A repeated renewal is harmless, and reports the key's actual owner.
                Err(error) => tries.after(error).await?,
            }
        }
    }

    /// Whether a successful renewal may have run on a rolled-back store without counting the rollback.
    fn may_hide_rollback(&self, renewed: &HeldLock) -> bool {
        if self.store.capabilities().liveness_per_key {
            // Every renewal writes the key, so only the store's own detector can tell whether the key was missing.
            return !self.store.detects_rollbacks();
        }
        // The key was missing or bound to another handle, as it is after a rollback.
        renewed.written.is_some()
    }

    /// Reads this member's announcement again after the lock may have been recreated.
    async fn reread_announcement(&self, deadline: Deadline) -> Result<(), Error> {
        if self.announcement().is_none_or(|stored| stored.leader != self.name) {
            return Ok(());
        }
        let (key, mut tries) = (self.path.announcement_key(), self.tries("read the fencing token", deadline));
        loop {
            match tries.run(self.store.get(&key, deadline)).await {
                Ok(stored) => {
                    stored.into_iter().for_each(|entry| self.cache().record_read(entry));
                    return Ok(());
                }
                Err(error) => tries.again(Error { fate: Fate::Unknown, ..error }, None).await?,
            }
        }
    }

    pub(super) async fn release(&self, last_lsn: Option<Lsn>, deadline: Deadline) -> Result<bool, Error> {
        let key = self.key(Key::Leader);
        let mut tries = self.tries("release the leader lock", deadline);
        let mut position = last_lsn;
        loop {
            // Checks ownership first, because a node that does not hold the lock must not write `status` either.
            let held = match tries.run(self.store.get(&key, deadline)).await {
                Ok(entry) => entry.filter(|entry| self.is_ours(entry)),
                Err(error) => {
                    tries.after(error).await?;
                    continue;
                }
            };
            let Some(held) = held else {
                // No other member deletes our key, so if it is gone, an unacknowledged attempt deleted it.
                return Ok(self.releasing().take().is_some());
            };
            if let Some(position) = position.take() {
                self.write_final_position(position, deadline).await;
            }
            match tries.run(self.release_once(&held, deadline)).await {
                Ok(true) => return Ok(true),
                // The key changed since the read above, so read it again.
                Ok(false) => {}
                Err(error) => tries.after(error).await?,
            }
        }
    }

    pub(super) async fn evict(&self, seen: &Leader, deadline: Deadline) -> Result<bool, Error> {
        let key = self.key(Key::Leader);
        let mut tries = self.tries("delete a stale leader lock", deadline);
        loop {
            match tries.run(self.store.delete(&key, Expect::Revision(&seen.revision), deadline)).await {
                Ok(Deletion::Deleted(revision)) => {
                    self.cache().record_deletion(&key, revision.as_ref());
                    return Ok(true);
                }
                Ok(Deletion::Absent) => return Ok(tries.may_have_been_applied()),
                Ok(Deletion::Refused) => return Ok(false),
                Err(error) => tries.after(error).await?,
            }
        }
    }

    /// Deletes the lock if it is still `held`. The release is recorded as in flight until its response arrives.
    async fn release_once(&self, held: &Entry, deadline: Deadline) -> Result<bool, Error> {
        *self.releasing() = Some((held.clone(), self.store.rollbacks()));
        let deletion = self.store.release_lock(&held.key, held, deadline).await?;
        *self.releasing() = None;
        let Deletion::Deleted(revision) = deletion else { return Ok(false) };
        self.cache().record_deletion(&held.key, revision.as_ref());
        Ok(true)
    }

    /// Completes an unacknowledged release before the lock counts as ours again. A renewal leaves the key unchanged, so a delayed release
    /// could otherwise delete a lock that is in use.
    async fn finish_release(&self, deadline: Deadline) -> Result<(), Error> {
        let Some((held, _)) = self.releasing().clone() else { return Ok(()) };
        let mut tries = self.tries("finish releasing the leader lock", deadline);
        loop {
            match tries.run(self.release_once(&held, deadline)).await {
                // This or an earlier attempt deleted the key, so a delayed request has nothing left to delete.
                Ok(_) => return Ok(()),
                Err(error) => tries.after(error).await?,
            }
        }
    }

    /// The release in flight. A rollback cancels it, because the store may reuse its revision for another member's lock.
    fn releasing(&self) -> MutexGuard<'_, Option<(Entry, u64)>> {
        let now = self.store.rollbacks();
        let mut releasing = self.releasing.lock().unwrap_or_else(PoisonError::into_inner);
        releasing.take_if(|(_, rollbacks)| *rollbacks < now);
        releasing
    }

    /// Writes the final position into `status`, preserving the stored slots. A failure does not prevent the release: the next leader
    /// can do without the position, but not without the lock. For the same reason, this write may use at most half of the
    /// remaining time.
    async fn write_final_position(&self, last_lsn: Lsn, deadline: Deadline) {
        let deadline = deadline.at_most(deadline.remaining() / 2);
        let key = self.key(Key::Status);
        let read = deadline.bound("read the status", self.store.get(&key, deadline)).await;
        let is_absent = matches!(read, Ok(Ok(None)));
        if let Ok(Ok(Some(entry))) = read {
            self.cache().record_read(entry);
        }
        let stored = self.cache().entry(&key).map(|entry| codec::decode_status(&entry.value).value);
        // A status without the slots would make the standbys drop those of absent members.
        if stored.is_none() && !is_absent {
            tracing::info!("the final position is not written, because the status could not be read");
            return;
        }
        let status = Status { last_lsn, ..stored.unwrap_or_default() };
        if let Err(error) = self.write_changed_status(&status, false, deadline).await {
            tracing::info!(error = error.chain(), "the final position could not be written");
        }
    }

    /// Records a confirmed lock and returns its lease. The lease is never counted from later than `sent_at`, regardless of what the
    /// store reports.
    fn record_lock(&self, key: &str, held_lock: HeldLock, sent_at: Moment) -> LeaderLease {
        if let Some(revision) = &held_lock.written {
            let handle = self.store.handle().map(|handle| handle.id);
            self.cache().record_write(key, self.name.as_str().as_bytes(), revision, handle);
        }
        if held_lock.lease.sent_at() <= sent_at {
            return held_lock.lease;
        }
        LeaderLease::granted(sent_at, held_lock.lease.valid_until() - held_lock.lease.sent_at())
    }

    fn is_ours(&self, entry: &Entry) -> bool {
        entry.value == self.name.as_str().as_bytes()
    }
}

fn holder(entry: &Entry) -> Option<MemberName> {
    std::str::from_utf8(&entry.value).ok().filter(|name| !name.is_empty()).map(MemberName::from)
}
