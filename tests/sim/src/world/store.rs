//! One agent's client for the simulated store. Every request and every response crosses the simulated network.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::fault::Expected;
use dcs_core::memory::{State, handle_id};
use dcs_core::model::{HandleId, Revision};
use dcs_core::{
    Capabilities, Changes, Clock, Consistency, Cursor, Deadline, Deletion, Entry, Error, ErrorKind, Expect, Fate, Handle, HeldLock,
    KeyValueStore, LeaderLease, LockAttempt, LockRenewal, Moment, Snapshot, Timing, Write,
};

use super::{Access, Reply, StoreMode, World};
use crate::Name;
use crate::scenario::trigger::Transition;

/// The store's name in errors and logs.
const STORE: &str = "simulated";
/// How long a watch may stay silent before the client reopens it.
const WATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The expiry time and ttl of each handle.
#[derive(Clone, Debug, Default)]
pub struct Expiries(Arc<Mutex<Vec<(HandleId, Duration, Duration)>>>);

impl Expiries {
    fn note(&self, handle: u64, now: Moment, ttl: Duration) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let handle = handle_id(handle);
        all.retain(|(other, expires, _)| *other != handle && *expires > now.since_origin());
        all.push((handle, now.since_origin() + ttl, ttl));
    }

    pub(crate) fn of(&self, handle: &HandleId) -> Option<(Duration, Duration)> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().find(|(other, ..)| other == handle).map(|(_, expires, ttl)| (*expires, *ttl))
    }
}

/// The store client of one agent process.
pub struct Client {
    world: World,
    me: Name,
    clock: Arc<dyn Clock>,
    local: Mutex<ClientState>,
}

struct ClientState {
    timing: Timing,
    handle: Option<Held>,
    /// The latest response about the lock showed that this node holds it.
    leads: bool,
    /// The last conditional write that began while it did.
    last_write: Option<(Vec<u8>, Revision)>,
    /// The revision of the lock whose release was sent last.
    released: Option<Revision>,
    /// The store's rollback count in its first response and in its latest.
    rollbacks: Option<(u64, u64)>,
}

#[derive(Clone, Copy)]
struct Held {
    id: u64,
    ttl: Duration,
    lease: LeaderLease,
}

impl Client {
    /// Creates a client on the node `me`, without a handle.
    pub fn new(world: World, me: Name, clock: Arc<dyn Clock>, timing: Timing) -> Self {
        Self {
            world,
            me,
            clock,
            local: Mutex::new(ClientState { timing, handle: None, leads: false, last_write: None, released: None, rollbacks: None }),
        }
    }

    fn local(&self) -> MutexGuard<'_, ClientState> {
        self.local.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends one request without retries, and returns the response if it arrives in time.
    async fn call<R: Send + 'static>(
        &self,
        operation: &'static str,
        access: Access,
        deadline: Deadline,
        request: impl Fn(&mut State, Moment) -> R + Send + Sync + 'static,
    ) -> Result<R, Error> {
        let attempt = (self.local().timing.retry_timeout / 3).max(Duration::from_secs(1));
        // The embedded store recognizes a retry, so its client gets the response to a slow write.
        let is_slow = access == Access::Write && matches!(self.world.lock().store_mode, StoreMode::Slow(_));
        let until = if is_slow { deadline } else { deadline.at_most(attempt) };
        // A restore breaks every connection, so a request sent before it is not applied after it.
        let epoch = self.world.lock().store.rollbacks();
        let response =
            self.world.send_to_store(self.me, access, move |state, now| (state.rollbacks() == epoch).then(|| request(state, now)));
        match until.bound(operation, response).await {
            Ok(Ok(Reply::Response(Some(response)))) => {
                let mut local = self.local();
                let (first, latest) = local.rollbacks.unwrap_or((epoch, epoch));
                local.rollbacks = Some((first, latest.max(epoch)));
                if epoch > latest {
                    local.handle = None;
                }
                Ok(response)
            }
            Ok(Ok(Reply::Response(None) | Reply::Refused)) => Err(Error::new(STORE, operation, ErrorKind::Unavailable, Fate::NotApplied)),
            Ok(Err(_)) => {
                // The request or its response was lost, which the client detects only by a timeout.
                tokio::time::sleep_until(until.instant()).await;
                Err(Error::new(STORE, operation, ErrorKind::Unavailable, Fate::Unknown))
            }
            Err(_) => Err(Error::new(STORE, operation, ErrorKind::Unavailable, Fate::Unknown)),
        }
    }

    fn is_my_lock(&self, entry: &Entry) -> bool {
        entry.key == crate::key("leader") && entry.value == self.me.as_bytes()
    }

    fn check_write(&self, key: &str, value: &[u8], expect: Expect<'_>) {
        let write = if let Expect::Revision(revision) = expect { Some((value.to_owned(), revision.clone())) } else { None };
        let mut local = self.local();
        // The client's retry of a write is the same as a delayed request.
        let leads = local.leads || (write.is_some() && write == local.last_write);
        if local.leads && write.is_some() {
            local.last_write = write;
        }
        drop(local);
        self.world.lock().check_write(self.me, leads, key, value, expect);
    }

    fn current(&self) -> Option<Held> {
        let longest = self.longest_lease();
        let local = self.local();
        local.handle.filter(|held| held.ttl == local.timing.ttl.min(longest))
    }

    fn longest_lease(&self) -> Duration {
        self.world.lock().servers[self.me].faults.longest_lease.unwrap_or(Duration::MAX)
    }

    async fn live_handle(&self, deadline: Deadline) -> Result<Held, Error> {
        let fresh = self.local().timing.loop_wait;
        let sent_at = self.clock.now();
        let Some(held) = self.current() else { return self.new_handle(deadline).await };
        if sent_at.saturating_since(held.lease.sent_at()) < fresh {
            return Ok(held);
        }
        let expiries = self.world.lock().expiries.clone();
        let refresh = move |state: &mut State, now| {
            expiries.note(held.id, now, held.ttl);
            state.refresh(held.id, now)
        };
        if self.call("refresh the lease", Access::Write, deadline, refresh).await? {
            Ok(self.keep(held.id, held.ttl, sent_at))
        } else {
            self.new_handle(deadline).await
        }
    }

    async fn new_handle(&self, deadline: Deadline) -> Result<Held, Error> {
        let ttl = self.longest_lease().min(self.local().timing.ttl);
        let sent_at = self.clock.now();
        let expiries = self.world.lock().expiries.clone();
        let grant = move |state: &mut State, now| {
            let id = state.grant(ttl, now);
            expiries.note(id, now, ttl);
            id
        };
        let id = self.call("make a lease", Access::Write, deadline, grant).await?;
        Ok(self.keep(id, ttl, sent_at))
    }

    fn keep(&self, id: u64, ttl: Duration, sent_at: Moment) -> Held {
        let held = Held { id, ttl, lease: LeaderLease::granted(sent_at, ttl) };
        let mut local = self.local();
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

    /// Applies the action that `decide` selects to the lock key, in one transaction that also refreshes the handle if `renew` is set.
    async fn lock(
        &self,
        key: &str,
        owner: &str,
        renew: bool,
        deadline: Deadline,
        decide: impl Fn(Option<&Entry>, u64) -> LockAction + Clone + Send + Sync + 'static,
    ) -> Result<LockOutcome, Error> {
        for _ in 0..2 {
            let mut held = match self.current() {
                Some(held) if renew => held,
                _ => self.live_handle(deadline).await?,
            };
            let sent_at = self.clock.now();
            let (key, owner, decide) = (key.to_owned(), owner.to_owned(), decide.clone());
            let expiries = self.world.lock().expiries.clone();
            if renew {
                self.world.lock().transition(Transition::Renews, self.me);
            }
            let transaction = move |state: &mut State, now: Moment| {
                if renew {
                    state.refresh(held.id, now).then(|| expiries.note(held.id, now, held.ttl))?;
                }
                let entry = state.get(&key);
                Some(match decide(entry.as_ref(), held.id) {
                    LockAction::Leave => Err(entry),
                    LockAction::Keep => Ok(None),
                    LockAction::Write => Ok(Some(state.put_bound(&key, owner.as_bytes(), held.id)?)),
                })
            };
            let Some(result) = self.call("write the leader lock", Access::Write, deadline, transaction).await? else {
                self.forget(held.id);
                continue;
            };
            if renew {
                held = self.keep(held.id, held.ttl, sent_at);
            }
            self.local().leads = result.as_ref().err().is_none_or(|entry| entry.as_ref().is_some_and(|entry| self.is_my_lock(entry)));
            return Ok(match result {
                Ok(written) => LockOutcome::Ours(HeldLock { lease: held.lease, written }),
                Err(entry) => LockOutcome::Left(entry),
            });
        }
        Err(Error::new(STORE, "write the leader lock", ErrorKind::HandleGone, Fate::NotApplied))
    }
}

/// The action to take on the lock key.
enum LockAction {
    Leave,
    Keep,
    Write,
}

/// The result of a transaction on the lock key.
enum LockOutcome {
    Ours(HeldLock),
    Left(Option<Entry>),
}

#[async_trait]
impl KeyValueStore for Client {
    fn name(&self) -> &'static str {
        STORE
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { expiry_granularity: Duration::ZERO, ..Capabilities::default() }
    }

    fn set_timing(&self, timing: Timing) {
        self.local().timing = timing;
    }

    fn detects_rollbacks(&self) -> bool {
        true
    }

    fn rollbacks(&self) -> u64 {
        self.local().rollbacks.map_or(0, |(first, latest)| latest.saturating_sub(first))
    }

    async fn read(&self, prefix: &str, _: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        let prefix = prefix.to_owned();
        let read = move |state: &mut State, _| Snapshot { entries: state.entries(&prefix), cursor: Cursor(state.revision()) };
        let snapshot = self.call("read the cluster", Access::Read, deadline, read).await?;
        self.local().leads = snapshot.entries.iter().any(|entry| self.is_my_lock(entry));
        self.world.lock().note_read(self.me);
        Ok(snapshot)
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        let key = key.to_owned();
        self.call("read a key", Access::Read, deadline, move |state, _| state.get(&key)).await
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        self.check_write(key, value, expect);
        let (key, value, expect) = (key.to_owned(), value.to_owned(), Expected::of(expect));
        {
            let mut world = self.world.lock();
            if let Some(until) =
                world.sync_writes_held.get(self.me).copied().filter(|until| *until > world.now && key == crate::key("sync"))
            {
                let epoch = world.store.rollbacks();
                world.schedule(until, move |world| {
                    world.change_store(|state, _| (state.rollbacks() == epoch).then(|| state.put(&key, &value, expect.as_expect())));
                });
                return Err(Error::new(STORE, "write a key", ErrorKind::Unavailable, Fate::Unknown));
            }
        }
        self.call("write a key", Access::Write, deadline, move |state, _| state.put(&key, &value, expect.as_expect())).await
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        self.check_write(key, &[], expect);
        let (key, expect) = (key.to_owned(), Expected::of(expect));
        self.call("delete a key", Access::Write, deadline, move |state, _| state.delete(&key, expect.as_expect())).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        let prefix = prefix.to_owned();
        self.call("delete keys", Access::Write, deadline, move |state, _| state.delete_prefix(&prefix)).await
    }

    fn handle(&self) -> Option<Handle> {
        self.local().handle.map(|held| Handle { id: handle_id(held.id), lease: held.lease })
    }

    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error> {
        let held = self.live_handle(deadline).await?;
        Ok(Handle { id: handle_id(held.id), lease: held.lease })
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        let operation = "write a bound key";
        let gone = || Error::new(STORE, operation, ErrorKind::HandleGone, Fate::NotApplied);
        let held = self.local().handle.ok_or_else(gone)?;
        let (key, value) = (key.to_owned(), value.to_owned());
        let written = self.call(operation, Access::Write, deadline, move |state, _| state.put_bound(&key, &value, held.id)).await?;
        written.ok_or_else(|| {
            self.forget(held.id);
            gone()
        })
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.world.lock().note_lock_request(self.me);
        let create = |entry: Option<&Entry>, _| if entry.is_some() { LockAction::Leave } else { LockAction::Write };
        Ok(match self.lock(key, owner, false, deadline, create).await? {
            LockOutcome::Ours(held_lock) => LockAttempt::Won(held_lock),
            LockOutcome::Left(entry) => LockAttempt::Held(entry),
        })
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        Ok(match self.lock(key, owner, false, deadline, |_, _| LockAction::Write).await? {
            LockOutcome::Ours(held_lock) => LockAttempt::Won(held_lock),
            LockOutcome::Left(entry) => LockAttempt::Held(entry),
        })
    }

    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        let (name, seen) = (owner.to_owned(), seen.revision.clone());
        let decide = move |entry: Option<&Entry>, held: u64| match entry {
            Some(entry) if entry.value != name.as_bytes() => LockAction::Leave,
            Some(entry) if entry.handle.as_ref() == Some(&handle_id(held)) => LockAction::Keep,
            Some(entry) if entry.revision != seen => LockAction::Leave,
            Some(_) | None => LockAction::Write,
        };
        Ok(match self.lock(key, owner, true, deadline, decide).await? {
            LockOutcome::Ours(held_lock) => LockRenewal::Kept(held_lock),
            LockOutcome::Left(Some(entry)) if entry.value == owner.as_bytes() => LockRenewal::Moved(entry),
            LockOutcome::Left(_) => LockRenewal::Lost,
        })
    }

    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error> {
        // A release that is repeated before the next acquisition concerns a lock that was given up earlier.
        if self.local().released.replace(held.revision.clone()).as_ref() != Some(&held.revision) {
            self.world.lock().check_release(self.me);
        }
        let (key, revision) = (key.to_owned(), held.revision.clone());
        self.call("release the leader lock", Access::Write, deadline, move |state, _| state.delete(&key, Expect::Revision(&revision))).await
    }

    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        while !deadline.has_passed() {
            // Reopen a watch that has been silent for too long.
            let until = deadline.at_most(WATCH_TIMEOUT);
            let watch = self.world.watch_store(self.me, prefix, after);
            match until.bound("wait for changes", watch).await {
                Ok(Ok(Reply::Response(changes))) => return Ok(changes),
                Ok(Ok(Reply::Refused)) => return Err(Error::new(STORE, "watch", ErrorKind::Unavailable, Fate::NotApplied)),
                Ok(Err(_)) => tokio::time::sleep_until(until.instant()).await,
                Err(_) => {}
            }
        }
        Ok(Changes { cursor: after, ..Changes::default() })
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("simulated::Client").field("me", &self.me).finish_non_exhaustive()
    }
}
