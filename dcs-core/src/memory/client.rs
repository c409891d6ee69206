//! A client of the in-memory server.

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;

use super::state::{State, handle_id};
use super::{MAX_VALUE, Server};
use crate::model::Revision;
use crate::{
    Capabilities, Changes, Consistency, Cursor, Deadline, Deletion, Entry, Error, ErrorKind, Expect, Fate, Handle, HeldLock, KeyValueStore,
    LeaderLease, LockAttempt, LockRenewal, Moment, Snapshot, Timing, Write,
};

/// The store's name in errors and logs.
const NAME: &str = "memory";

/// One client of a [`Server`]. Its handle lives as long as it is refreshed, independently of the client's lifetime.
pub struct Client {
    server: Arc<Server>,
    local: Mutex<ClientState>,
}

/// The client-side state.
struct ClientState {
    timing: Timing,
    handle: Option<HeldHandle>,
    /// The server's rollback count at this client's last request.
    epoch: Option<u64>,
    rollbacks: u64,
}

#[derive(Clone, Copy)]
struct HeldHandle {
    id: u64,
    ttl: Duration,
    lease: LeaderLease,
}

impl HeldHandle {
    fn handle(self) -> Handle {
        Handle { id: handle_id(self.id), lease: self.lease }
    }
}

impl Client {
    pub(super) fn new(server: Arc<Server>, timing: Timing) -> Self {
        Self { server, local: Mutex::new(ClientState { timing, handle: None, epoch: None, rollbacks: 0 }) }
    }

    fn local(&self) -> MutexGuard<'_, ClientState> {
        self.local.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Moment {
        self.server.clock().now()
    }

    /// Runs `operation` on the server, after checking whether the server was rolled back since this client's last request.
    fn change<T>(&self, operation: impl FnOnce(&mut State) -> T) -> T {
        self.server.change(|state| {
            let mut local = self.local();
            if local.epoch.replace(state.rollbacks()).is_some_and(|before| before != state.rollbacks()) {
                local.rollbacks += 1;
                // A handle from after the backup is gone. One that the backup contains stays in use.
                local.handle = local.handle.filter(|held| state.has_handle(held.id));
            }
            drop(local);
            operation(state)
        })
    }

    /// Simulates a round trip: yields before and after the server runs the request, so that it can be cancelled in either direction.
    async fn request<T>(&self, on_server: impl FnOnce() -> T) -> T {
        self.server.requests.fetch_add(1, Ordering::Relaxed);
        tokio::task::yield_now().await;
        let response = on_server();
        tokio::task::yield_now().await;
        response
    }

    /// The current handle, if its ttl matches the current timing.
    fn current(&self) -> Option<HeldHandle> {
        let local = self.local();
        local.handle.filter(|held| held.ttl == local.timing.ttl)
    }

    /// Returns a handle that the server confirmed less than one cycle ago, refreshing or creating it if necessary.
    async fn live_handle(&self) -> HeldHandle {
        let fresh = self.local().timing.loop_wait;
        let sent_at = self.now();
        let Some(held) = self.current() else { return self.new_handle().await };
        if sent_at.saturating_since(held.lease.sent_at()) < fresh {
            return held;
        }
        if self.request(|| self.change(|state| state.refresh(held.id, self.now()))).await {
            self.record_handle(held.id, held.ttl, sent_at)
        } else {
            self.new_handle().await
        }
    }

    async fn new_handle(&self) -> HeldHandle {
        let ttl = self.local().timing.ttl;
        let sent_at = self.now();
        let id = self.request(|| self.change(|state| state.grant(ttl, self.now()))).await;
        self.record_handle(id, ttl, sent_at)
    }

    /// Records that the server confirmed a handle in response to a request sent at `sent_at`.
    fn record_handle(&self, id: u64, ttl: Duration, sent_at: Moment) -> HeldHandle {
        let held = HeldHandle { id, ttl, lease: LeaderLease::granted(sent_at, ttl) };
        let mut local = self.local();
        // Responses may arrive out of order. Never replace a newer handle, or a newer lease of the same handle.
        if local.handle.is_none_or(|before| (before.id, before.lease.sent_at()) <= (id, sent_at)) {
            local.handle = Some(held);
        }
        held
    }

    fn forget(&self, id: u64) {
        let mut local = self.local();
        if local.handle.is_some_and(|held| held.id == id) {
            local.handle = None;
        }
    }

    /// Applies the action that `decide` chooses to the lock key, using a live handle. Retries once with a new handle if that one is gone.
    /// A renewal refreshes the handle in the same request.
    async fn lock(
        &self,
        key: &str,
        owner: &str,
        renew: bool,
        decide: impl Fn(Option<&Entry>, &HeldHandle) -> LockAction,
    ) -> Result<LockOutcome, Error> {
        for _ in 0..2 {
            let mut held = match self.current() {
                Some(held) if renew => held,
                _ => self.live_handle().await,
            };
            let sent_at = self.now();
            let response = self.request(|| {
                self.change(|state| {
                    if renew && !state.refresh(held.id, self.now()) {
                        return None;
                    }
                    let entry = state.get(key);
                    Some(match decide(entry.as_ref(), &held) {
                        LockAction::Leave => ServerOutcome::Unmodified(entry),
                        LockAction::Keep => ServerOutcome::Ours(None),
                        LockAction::Write => ServerOutcome::Ours(Some(state.put_bound(key, owner.as_bytes(), held.id)?)),
                    })
                })
            });
            let Some(outcome) = response.await else {
                self.forget(held.id);
                continue;
            };
            if renew {
                held = self.record_handle(held.id, held.ttl, sent_at);
            }
            return Ok(match outcome {
                ServerOutcome::Ours(written) => LockOutcome::Ours(HeldLock { lease: held.lease, written }),
                ServerOutcome::Unmodified(entry) => LockOutcome::Unmodified(entry),
            });
        }
        Err(Error::new(NAME, "write the leader lock", ErrorKind::HandleGone, Fate::NotApplied))
    }

    fn check(operation: &'static str, key: &str, value: &[u8]) -> Result<(), Error> {
        let problem = if !key.starts_with('/') || key.contains("//") || key.ends_with('/') {
            format!("`{key}` is not an absolute key")
        } else if value.len() > MAX_VALUE {
            format!("`{key}` would have {} bytes; {MAX_VALUE} are allowed", value.len())
        } else {
            return Ok(());
        };
        Err(Error::new(NAME, operation, ErrorKind::Misconfigured, Fate::NotApplied).because(problem))
    }
}

/// The action to apply to the lock key.
enum LockAction {
    Leave,
    Keep,
    Write,
}

/// The server's result of a lock request.
enum ServerOutcome {
    /// The lock is ours. Contains the new revision if the key was written.
    Ours(Option<Revision>),
    Unmodified(Option<Entry>),
}

/// The result of a lock request, with the lease if the lock is ours.
enum LockOutcome {
    Ours(HeldLock),
    Unmodified(Option<Entry>),
}

#[async_trait]
impl KeyValueStore for Client {
    fn name(&self) -> &'static str {
        NAME
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { expiry_granularity: Duration::ZERO, max_value: Some(MAX_VALUE), ..Capabilities::default() }
    }

    fn set_timing(&self, timing: Timing) {
        self.local().timing = timing;
    }

    fn fork(&self, timing: Timing) -> Option<Arc<dyn KeyValueStore>> {
        Some(self.server.client(timing))
    }

    fn detects_rollbacks(&self) -> bool {
        true
    }

    fn rollbacks(&self) -> u64 {
        self.local().rollbacks
    }

    async fn read(&self, prefix: &str, _: Consistency, _: Deadline) -> Result<Snapshot, Error> {
        Ok(self.request(|| self.change(|state| Snapshot { entries: state.entries(prefix), cursor: Cursor(state.revision()) })).await)
    }

    async fn get(&self, key: &str, _: Deadline) -> Result<Option<Entry>, Error> {
        Ok(self.request(|| self.change(|state| state.get(key))).await)
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, _: Deadline) -> Result<Write, Error> {
        Self::check("write a key", key, value)?;
        Ok(self.request(|| self.change(|state| state.put(key, value, expect))).await)
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, _: Deadline) -> Result<Deletion, Error> {
        Ok(self.request(|| self.change(|state| state.delete(key, expect))).await)
    }

    async fn delete_prefix(&self, prefix: &str, _: Deadline) -> Result<(), Error> {
        self.request(|| self.change(|state| state.delete_prefix(prefix))).await;
        Ok(())
    }

    fn handle(&self) -> Option<Handle> {
        self.local().handle.map(HeldHandle::handle)
    }

    async fn ensure_handle(&self, _: Deadline) -> Result<Handle, Error> {
        Ok(self.live_handle().await.handle())
    }

    async fn put_bound(&self, key: &str, value: &[u8], _: Deadline) -> Result<Revision, Error> {
        let operation = "write a bound key";
        Self::check(operation, key, value)?;
        let gone = || Error::new(NAME, operation, ErrorKind::HandleGone, Fate::NotApplied);
        let held = self.local().handle.ok_or_else(gone)?;
        let written = self.request(|| self.change(|state| state.put_bound(key, value, held.id))).await;
        written.ok_or_else(|| {
            self.forget(held.id);
            gone()
        })
    }

    async fn acquire_lock(&self, key: &str, owner: &str, _: Deadline) -> Result<LockAttempt, Error> {
        let create = |entry: Option<&Entry>, _: &HeldHandle| if entry.is_some() { LockAction::Leave } else { LockAction::Write };
        Ok(match self.lock(key, owner, false, create).await? {
            LockOutcome::Ours(held_lock) => LockAttempt::Won(held_lock),
            LockOutcome::Unmodified(entry) => LockAttempt::Held(entry),
        })
    }

    async fn take_lock(&self, key: &str, owner: &str, _: Deadline) -> Result<LockAttempt, Error> {
        Ok(match self.lock(key, owner, false, |_, _| LockAction::Write).await? {
            LockOutcome::Ours(held_lock) => LockAttempt::Won(held_lock),
            LockOutcome::Unmodified(entry) => LockAttempt::Held(entry),
        })
    }

    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, _: Deadline) -> Result<LockRenewal, Error> {
        let decide = |entry: Option<&Entry>, held: &HeldHandle| match entry {
            Some(entry) if entry.value != owner.as_bytes() => LockAction::Leave,
            Some(entry) if entry.handle.as_ref() == Some(&handle_id(held.id)) => LockAction::Keep,
            Some(entry) if entry.revision != seen.revision => LockAction::Leave,
            Some(_) | None => LockAction::Write,
        };
        Ok(match self.lock(key, owner, true, decide).await? {
            LockOutcome::Ours(held_lock) => LockRenewal::Kept(held_lock),
            LockOutcome::Unmodified(Some(entry)) if entry.value == owner.as_bytes() => LockRenewal::Moved(entry),
            LockOutcome::Unmodified(_) => LockRenewal::Lost,
        })
    }

    async fn release_lock(&self, key: &str, held: &Entry, _: Deadline) -> Result<Deletion, Error> {
        Ok(self.request(|| self.change(|state| state.delete(key, Expect::Revision(&held.revision)))).await)
    }

    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        let rollbacks = self.rollbacks();
        loop {
            let mut changed = std::pin::pin!(self.server.changes.notified());
            // Registers the waiter before the check, so that no change is missed.
            changed.as_mut().enable();
            let (keys, cursor) = self.change(|state| (state.changes_after(prefix, after), Cursor(state.revision())));
            let unnamed = keys.is_none() || self.rollbacks() != rollbacks;
            let keys = keys.unwrap_or_default();
            if unnamed || !keys.is_empty() || deadline.has_passed() {
                return Ok(Changes { keys, unnamed, cursor });
            }
            // An expiry is a change, and no other request may come to trigger it.
            let until = self.server.next_expiry().map_or(deadline, |expiry| deadline.at_most(expiry));
            tokio::select! {
                // Polls in a fixed order, so that simulations are reproducible.
                biased;
                () = changed => {}
                () = tokio::time::sleep_until(until.instant()) => {}
            }
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("memory::Client").field("handle", &self.handle()).finish_non_exhaustive()
    }
}
