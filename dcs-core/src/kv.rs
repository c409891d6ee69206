//! The [`KeyValueStore`] trait: a key-value store with liveness handles (leases or sessions).
//!
//! etcd, Consul, ZooKeeper and the embedded Raft differ in how a key is kept alive and in what one request can do
//! atomically. [`KeyValueStore`] defines only the operations that Quorate needs, and [`adapter`](crate::adapter) turns any
//! implementation into a [`Dcs`](crate::Dcs). The lock and the bound keys have dedicated operations, because the safest
//! primitive for them differs between stores (one transaction, a session acquire, an ephemeral node).
//!
//! ```text
//!                    adapter                                   store
//!   builds values, interprets responses,            makes one attempt at one server with
//!   retries, reads back, caches, wakes waiters      its safest primitive; errors carry a Fate
//! ```
//!
//! # Rules for every method
//!
//! - **One call is one attempt.** A store never retries a write with an unknown outcome; the adapter does, because it can read back. After
//!   a failure, a store with several servers switches to the next one and returns
//!   [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable). Within one call it may retry reads, refreshes and requests that certainly
//!   reached no server (connection refused).
//! - **The deadline covers the whole operation.** With *n* servers an attempt gets up to `retry_timeout` / *n*, at least one second and at
//!   most the remaining time. A silent server thus costs one attempt. A call may send several requests, and always ends by the deadline.
//! - **A definite rejection is an `Ok` value.** Errors carry the [`Fate`](crate::Fate) of the write, which is
//!   [`NotApplied`](crate::Fate::NotApplied) only if the write certainly was not and will not be applied.
//! - **Cancel safety.** Dropping a future leaves the store usable and is equivalent to [`Fate::Unknown`](crate::Fate::Unknown).
//! - Keys are absolute, begin with one slash and have no empty segment: `/service/demo/leader`. Prefixes end with a slash. A store with
//!   another syntax (Consul has no leading slash) translates in both directions. Keys and prefixes match byte for byte: case matters,
//!   and no character is a wildcard.
//! - Values are bytes and are returned unchanged.
//! - A [`Revision`] is compared only for equality, belongs to one key, and is never reused for another value of that key.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::model::{HandleId, Revision};
use crate::{Deadline, Error, LeaderLease, Timing, Write};

/// One stored key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The absolute key.
    pub key: String,
    /// The value, as stored.
    pub value: Vec<u8>,
    /// The revision of this value, for use in [`Expect::Revision`].
    pub revision: Revision,
    /// The liveness handle that the key is bound to.
    pub handle: Option<HandleId>,
}

/// A position in the store's change stream, for use in [`KeyValueStore::wait_for_changes`]. A linearizable read returns a lower
/// cursor than an earlier read of that prefix only after a [rollback](KeyValueStore::detects_rollbacks), not after a restart or a deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor(pub u64);

/// The result of reading a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// All keys under the prefix, in no particular order.
    pub entries: Vec<Entry>,
    /// `entries` includes every change up to this position, and possibly later ones.
    pub cursor: Cursor,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// May be slightly stale (a cache fed by a watch, a replica), but always includes this client's own writes, and never
    /// comes from a server that is known to lag.
    Relaxed,
    /// Includes every write that was acknowledged to any client before the read was sent.
    Linearizable,
}

/// The condition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect<'a> {
    /// No condition.
    Any,
    /// The key does not exist.
    Absent,
    /// The key exists and has exactly this revision. Never creates a key.
    Revision(&'a Revision),
}

/// The outcome of deleting one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// The key existed, the condition held, and the key was deleted. Contains the revision of the deletion, if the store reports one,
    /// so that the caller can distinguish its own change from other clients' changes.
    Deleted(Option<Revision>),
    /// The key did not exist.
    Absent,
    /// The key exists but the condition did not hold. Nothing was deleted.
    Refused,
}

/// Proof that a liveness handle was alive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handle {
    /// The handle's ID, as reported in [`Entry::handle`].
    pub id: HandleId,
    /// The period in which keys bound to the handle cannot expire. It is counted from before the last successful refresh was *sent*, with
    /// the ttl that the store actually granted.
    pub lease: LeaderLease,
}

/// The lock key is ours and bound to our current handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldLock {
    /// The period in which the lock is certainly ours: the lease of the handle that the key is bound to. It is counted from the handle's
    /// last refresh, which may precede the request that wrote the key, and never extends beyond what that refresh guarantees.
    pub lease: LeaderLease,
    /// The key's new revision, if this call wrote it and the store reports it.
    pub written: Option<Revision>,
}

/// The outcome of trying to take the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockAttempt {
    /// This call created (or, for [`KeyValueStore::take_lock`], wrote) the key.
    Won(HeldLock),
    /// The key exists and was not modified. Contains the entry, if the response included it.
    Held(Option<Entry>),
}

/// The outcome of renewing the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockRenewal {
    /// The key holds our name and is bound to our current handle, which was refreshed.
    Kept(HeldLock),
    /// The key holds our name, but is not bound to our current handle and differs from the entry that the caller saw. It was not
    /// modified. The caller inspects this entry, and may retry with it as `seen`.
    Moved(Entry),
    /// Another member holds the key or created it first. The key was not modified.
    Lost,
}

/// The kind of change to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key did not exist before.
    Created,
    /// The key has a new value, revision or handle. Also used when the store does not report whether the key existed.
    Changed,
    /// The key was deleted, or expired.
    Deleted,
}

/// One changed key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The absolute key.
    pub key: String,
    /// The kind of the latest change.
    pub kind: ChangeKind,
    /// The revision of that change, as returned to the writer; `None` if the store does not report it.
    pub revision: Option<Revision>,
    /// The new entry, if the watch delivers it. `None` means unknown.
    pub entry: Option<Entry>,
}

/// The result of a wait. It may be spurious, which is harmless because the caller reloads everything anyway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The keys that changed, oldest change first; several changes of one key may be one entry. Empty after a timeout.
    pub keys: Vec<Change>,
    /// Keys may have changed that the watch cannot identify: it reconnected, was compacted, or covers the prefix only as a whole.
    /// The adapter then reads the prefix and compares it with its cache.
    pub unnamed: bool,
    /// The position from which the next wait resumes. All changes up to it have been reported.
    pub cursor: Cursor,
}

/// The keys that a store's watch covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchScope {
    /// Every key under the prefix.
    Prefix,
    /// The `leader` and `config` keys.
    LeaderAndConfig,
    /// The `leader` key.
    Leader,
}

/// The features and limits of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The keys that the store's watch covers.
    pub watch: WatchScope,
    /// The synchronous state is cleared by writing `{}` instead of deleting the key (ZooKeeper: a re-created node
    /// restarts at version 0, so a deletion would allow old versions to be reused).
    pub empties_sync: bool,
    /// The extra time that followers wait, so that they run just after the leader and see fresh data.
    pub follower_delay: Duration,
    /// The maximum time that a dead owner's key may outlive its ttl.
    pub expiry_granularity: Duration,
    /// The maximum value size in bytes, if the store has a relevant limit.
    pub max_value: Option<usize>,
    /// Each bound key has its own ttl, refreshed only by writing it (etcd v2). Such a store has no handle: [`KeyValueStore::handle`] is
    /// `None`, [`KeyValueStore::ensure_handle`] proves nothing, and [`Entry::handle`] distinguishes incarnations of a key. The adapter then
    /// writes the member key in every cycle, and confirms an unacknowledged acquisition by renewing the lock.
    pub liveness_per_key: bool,
}

impl Default for Capabilities {
    fn default() -> Self {
        Self {
            watch: WatchScope::Prefix,
            empties_sync: false,
            follower_delay: Duration::ZERO,
            expiry_granularity: Duration::from_secs(2),
            max_value: None,
            liveness_per_key: false,
        }
    }
}

/// One client of a key-value store with liveness handles.
///
/// A client has at most one handle, and all its bound keys use it. It creates the handle on first need, so the control tool has none. For
/// stores without handles see [`Capabilities::liveness_per_key`]. Calls may overlap, also for several locks.
#[async_trait]
pub trait KeyValueStore: Send + Sync + fmt::Debug {
    /// The store's name as in the configuration, e.g. `etcd3`. Used in errors and logs.
    fn name(&self) -> &'static str;

    /// The store's capabilities. They never change.
    fn capabilities(&self) -> Capabilities;

    /// Applies new timings. After a ttl change, the next [`KeyValueStore::ensure_handle`], acquisition or renewal creates a handle
    /// with the new ttl. Keys bound to the old handle remain until they are rebound or that handle expires. The old handle must not be
    /// revoked, because that would delete the lock.
    fn set_timing(&self, timing: Timing);

    /// Creates another client of the same servers, with its own handle and watch. Sends no request.
    ///
    /// The [adapter](crate::adapter::KeyValueDcs) forks when users of this client differ in their timing or namespace. With the
    /// default they share one handle, which is safe, but their locks all expire after the longest of their ttls.
    fn fork(&self, _timing: Timing) -> Option<Arc<dyn KeyValueStore>> {
        None
    }

    /// How often this client has seen the store lose confirmed writes. See [`Dcs::rollbacks`](crate::Dcs::rollbacks).
    fn rollbacks(&self) -> u64 {
        0
    }

    /// Whether [`KeyValueStore::rollbacks`] counts every rollback. The result never changes, and a wrapper must forward it.
    ///
    /// With the default, the adapter also detects rollbacks. It counts one when a linearizable read shows that the [`Cursor`] has
    /// decreased. If each revision is the cursor position of the key's last change, in decimal, it also counts a decreased revision, which
    /// still shows after other clients have advanced the cursor again.
    ///
    /// That costs one linearizable read after each write of the lock, and after each relaxed read that is older than an earlier one.
    fn detects_rollbacks(&self) -> bool {
        false
    }

    /// The alarms that the store has raised about itself, such as a full disk. Only diagnostics call this. The default has none.
    ///
    /// # Errors
    ///
    /// The store did not respond.
    async fn alarms(&self, _deadline: Deadline) -> Result<Vec<String>, Error> {
        Ok(Vec::new())
    }

    /// See [`Dcs::hosts`](crate::Dcs::hosts).
    ///
    /// # Errors
    ///
    /// The store did not respond.
    async fn hosts(&self, _deadline: Deadline) -> Result<usize, Error> {
        Ok(0)
    }

    /// Brings [`KeyValueStore::rollbacks`] up to date for the keys under `prefix`. The adapter calls this after it has written the
    /// lock, because the response to a write may not show a rollback. A store that checks as part of that write keeps the default.
    ///
    /// # Errors
    ///
    /// The store could not be read.
    async fn check_for_rollback(&self, _prefix: &str, _deadline: Deadline) -> Result<(), Error> {
        Ok(())
    }

    /// Reads every key that begins with `prefix`, however many there are. An empty prefix yields an empty snapshot, not an error.
    ///
    /// # Contract
    ///
    /// - A key that is deleted during the read may or may not be in the snapshot; it never makes the read fail.
    /// - A `Relaxed` read includes this client's own acknowledged writes.
    ///
    /// # Errors
    ///
    /// The store could not be read.
    async fn read(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Snapshot, Error>;

    /// Reads one key linearizably. Used to determine the outcome of an unacknowledged write.
    ///
    /// # Errors
    ///
    /// The store could not be read.
    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error>;

    /// Atomically writes a permanent key if `expect` holds. Returns the new revision, which can be used for the next conditional write
    /// without another read.
    ///
    /// A key that was bound to a handle becomes permanent, if the store supports that.
    ///
    /// # Errors
    ///
    /// The error's fate reports whether the write may have been applied. A value above the store's size limit fails as
    /// [`Misconfigured`](crate::ErrorKind::Misconfigured) and is not applied.
    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error>;

    /// Atomically deletes a key if `expect` holds. [`Expect::Absent`] never deletes anything, and returns
    /// [`Deletion::Absent`] or [`Deletion::Refused`].
    ///
    /// # Errors
    ///
    /// The error's fate reports whether the key may have been deleted.
    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error>;

    /// Deletes every key that begins with `prefix`, in no particular order.
    ///
    /// # Errors
    ///
    /// Some keys may be left.
    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error>;

    /// The current handle and its last lease, without a request. `None` before the first handle, and after the store reported it gone. The
    /// lease may have expired.
    fn handle(&self) -> Option<Handle>;

    /// Ensures that the current handle exists and was refreshed less than `loop_wait` ago. Refreshes an older handle, and creates a
    /// new one if the store reports it gone or the ttl has changed. In a steady cycle that renews the lock first, this sends no
    /// request.
    ///
    /// # Errors
    ///
    /// The handle could not be confirmed; its state is unknown.
    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error>;

    /// Unconditionally writes a key bound to the current handle. The caller has just called [`KeyValueStore::ensure_handle`].
    ///
    /// An existing key bound to another handle (an earlier process, an earlier ttl) is rebound to the current one, and survives the
    /// expiry of the other handle. A store that cannot rebind a key deletes and recreates it here.
    ///
    /// # Errors
    ///
    /// [`HandleGone`](crate::ErrorKind::HandleGone), not applied, if the handle is gone. The client then discards the handle, and
    /// the next [`KeyValueStore::ensure_handle`] creates a new one.
    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error>;

    /// Creates the lock `key` with the value `owner`, bound to the current handle, only if it does not exist.
    ///
    /// # Contract
    ///
    /// - Ensures the handle first, as [`KeyValueStore::ensure_handle`] does. If the store reports the handle gone, creates a new one
    ///   and retries once.
    /// - Never overwrites the key, even if it holds our own name. The result is then [`LockAttempt::Held`], which the adapter
    ///   interprets.
    /// - Of any number of simultaneous attempts at most one is [`LockAttempt::Won`].
    ///
    /// # Errors
    ///
    /// With [`Fate::Unknown`](crate::Fate::Unknown) the key may have been created; the adapter reads it back.
    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error>;

    /// Writes the lock `key` unconditionally, at the end of a bootstrap. A store that cannot do this safely behaves like
    /// [`KeyValueStore::acquire_lock`].
    ///
    /// # Errors
    ///
    /// As for [`KeyValueStore::acquire_lock`].
    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error>;

    /// Renews the lock: always refreshes the handle on the server, never from a cache, and proves by the store's response that
    /// `key` holds `owner` and is bound to the current handle.
    ///
    /// # Contract
    ///
    /// | the key | becomes | result |
    /// | --- | --- | --- |
    /// | ours, bound to the current handle | untouched: no new revision | `Kept` |
    /// | ours by name, in a store without handles | written again: a new revision | `Kept` |
    /// | ours by name, bound to another handle, as in `seen` | bound to the current one | `Kept` |
    /// | ours by name, bound to another handle, not as in `seen` | untouched | `Moved` |
    /// | absent | created, only if still absent | `Kept`, or `Lost` to a faster member |
    /// | another member's | untouched | `Lost` |
    ///
    /// - Each row is atomic where the store allows (etcd: one transaction). Consul and ZooKeeper delete and create, so another member may
    ///   win in between, which is `Lost`.
    /// - A handle that is gone is recreated first. An unconfirmed refresh never counts as one.
    /// - `seen` is the lock as the caller last loaded it. Its revision is the condition for rebinding the key, so that a delayed renewal of
    ///   an earlier process with our name cannot rebind it to that process's handle. It is never a reason to skip the proof.
    ///
    /// # Errors
    ///
    /// The store could not confirm whether the lock is still ours. A lost lock is never an error, and a lost connection is never
    /// [`LockRenewal::Lost`].
    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Error>;

    /// Deletes the lock `key` if it is still exactly `held`, which the caller has just read and found to be its own.
    /// Atomic. Other keys bound to the same handle stay.
    ///
    /// The revision must match, not only the name: a delayed release must not delete a lock that its owner has since reacquired. (etcd: a
    /// transaction on the mod_revision. Consul: `cas`. ZooKeeper: the version, by the session that owns the node.)
    ///
    /// # Errors
    ///
    /// The lock key may still exist.
    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error>;

    /// Waits until a key under `prefix` has changed since the position `after`, or the deadline passes.
    ///
    /// # Contract
    ///
    /// - Level-triggered: returns immediately if a key changed between the snapshot that `after` came from and this call. Dropping
    ///   the future loses no change, because the caller keeps the position.
    /// - May report extra changes (spurious, duplicated, own writes), but never silently misses one within
    ///   [`Capabilities::watch`]. Changes to keys that it cannot identify are reported as [`Changes::unnamed`].
    /// - At the deadline, returns no keys and the cursor to resume from.
    /// - Uses at most one connection, however often it is called, and sends no request if a watch is already running.
    ///
    /// # Errors
    ///
    /// The watch is broken. The caller pauses and waits again with the same cursor.
    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error>;
}
