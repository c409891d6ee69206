//! A store in memory: one [`Server`], any number of clients.
//!
//! It behaves like a real store: handles expire with their keys, conditions are checked, expired handles and oversized values are rejected,
//! and a watch that fell too far behind is notified. [`TokioClock`](crate::TokioClock) with paused time runs it in virtual time.
//!
//! ```text
//!   Client "a" ──┐
//!   Client "b" ──┼──► Server: keys, handles, revisions, changes ◄── its clock
//!   Client "c" ──┘
//! ```

mod client;
mod state;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

pub use self::client::Client;
pub use self::state::{Backup, State, handle_id};
use crate::adapter::KeyValueDcs;
use crate::keys::ClusterPath;
use crate::model::{HandleId, MemberName};
use crate::{Clock, Entry, Timing};

/// The maximum value size in bytes, equal to etcd's default limit.
pub const MAX_VALUE: usize = 1_536 * 1024;

/// The in-memory server. It is dropped together with its last client.
pub struct Server {
    state: Mutex<State>,
    clock: Arc<dyn Clock>,
    /// Wakes waiters in arrival order, so that simulations are reproducible.
    changes: Notify,
    /// The last revision that waiters were notified of.
    notified_revision: AtomicU64,
    requests: AtomicU64,
}

impl Server {
    /// An empty server whose handles expire by `clock`.
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(State::default()),
            clock,
            changes: Notify::new(),
            notified_revision: AtomicU64::new(0),
            requests: AtomicU64::new(0),
        })
    }

    /// A new client, which has no handle yet.
    pub fn client(self: &Arc<Self>, timing: Timing) -> Arc<Client> {
        Arc::new(Client::new(Arc::clone(self), timing))
    }

    /// Opens the cluster at `path` as the member `name`: a new client wrapped in the adapter.
    pub fn dcs(self: &Arc<Self>, path: ClusterPath, name: MemberName, timing: Timing) -> Arc<KeyValueDcs> {
        Arc::new(KeyValueDcs::new(self.client(timing), Arc::clone(&self.clock), path, name, timing))
    }

    /// The clock by which handles expire.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// All stored entries, sorted by key.
    pub fn entries(&self) -> Vec<Entry> {
        self.change(|state| state.entries(""))
    }

    /// The number of requests that clients have sent, excluding waits.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Revokes a handle immediately and deletes its keys, as an operator can. Returns whether the handle existed.
    pub fn revoke(&self, handle: &HandleId) -> bool {
        self.change(|state| state.revoke(handle))
    }

    /// Discards the change history, like compaction. A wait from an older position reports an unnamed change.
    pub fn compact(&self) {
        self.change(State::compact);
    }

    /// Takes a backup for [`Server::restore`].
    pub fn snapshot(&self) -> Backup {
        self.change(|state| state.snapshot())
    }

    /// Restores `backup`, as [`State::restore`] describes. Each client that has used the server counts a
    /// [rollback](crate::Dcs::rollbacks) at its next request.
    pub fn restore(&self, backup: &Backup) {
        self.roll_back(|state| state.restore(backup, self.clock.now()));
    }

    /// Removes all keys and handles and restarts the revision. Clients count a rollback, as after [`Server::restore`].
    pub fn wipe(&self) {
        self.roll_back(State::wipe);
    }

    fn roll_back(&self, operation: impl FnOnce(&mut State)) {
        {
            let mut state = self.lock();
            operation(&mut state);
            self.notified_revision.store(state.revision(), Ordering::Relaxed);
        }
        self.changes.notify_waiters();
    }

    /// Expires everything that is due. Requests and waits do this automatically; a simulation calls it after advancing its own clock.
    pub fn expire(&self) {
        self.change(|_| ());
    }

    /// Expires due handles, runs `operation` on the state, and wakes the waiters if the revision advanced.
    fn change<T>(&self, operation: impl FnOnce(&mut State) -> T) -> T {
        let (outcome, revision) = {
            let mut state = self.lock();
            state.expire(self.clock.now());
            let outcome = operation(&mut state);
            (outcome, state.revision())
        };
        if self.notified_revision.fetch_max(revision, Ordering::Relaxed) < revision {
            self.changes.notify_waiters();
        }
        outcome
    }

    /// How long until the next handle expires.
    fn next_expiry(&self) -> Option<Duration> {
        let next = self.lock().next_expiry()?;
        Some(next.saturating_since(self.clock.now()))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Poisoning is ignored: no code panics under this lock, and the state is valid between any two statements.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("memory::Server").field("revision", &self.lock().revision()).finish_non_exhaustive()
    }
}
