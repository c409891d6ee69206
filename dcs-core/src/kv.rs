//! The [`KeyValueStore`] trait: a key-value store with liveness handles (leases or sessions).
//!
//! etcd, Consul, ZooKeeper and the embedded Raft differ in how a key is kept alive and in what one request can do
//! atomically. [`KeyValueStore`] names what Quorate needs of them, no more; [`adapter`](crate::adapter) turns any of
//! them into a [`Dcs`](crate::Dcs). The lock and the bound keys are operations of their own, because each store has a
//! form of its own that is safest there (one transaction, a session acquire, an ephemeral node).
//!
//! ```text
//!                    adapter                                   store
//!   what to write, what an answer means,            one attempt, at one server, in the
//!   repeating, reading back, caching, waking        store's safest form; errors with a Fate
//! ```
//!
//! # Rules for every method
//!
//! - **One call is one attempt.** A store never repeats a write with an unknown outcome; the adapter does, because it can read back. After
//!   a failure, a store with several servers switches to the next one and returns
//!   [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable). Within one call it may retry reads, refreshes and requests that certainly
//!   reached no server (connection refused).
//! - **The deadline covers the whole operation.** With *n* servers an attempt gets about `retry_timeout` / *n*, at least one second and at
//!   most the remaining time. A silent server thus costs one attempt. A call always ends by the deadline.
//! - **A definite rejection is a value.** Errors carry the [`Fate`](crate::Fate) of the write: [`NotApplied`](crate::Fate::NotApplied) only
//!   if it certainly was not and will not be applied.
//! - **Cancel safety.** Dropping a future leaves the store usable and is equivalent to [`Fate::Unknown`](crate::Fate::Unknown).
//! - Keys are absolute, begin with one slash and have no empty segment: `/service/demo/leader`. Prefixes end with a slash. A store with
//!   another syntax (Consul has no leading slash) translates in both directions.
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
    /// The revision of this value, good for [`Expect::Revision`].
    pub revision: Revision,
    /// The liveness handle that the key is bound to.
    pub handle: Option<HandleId>,
}

/// A position in the store's stream of changes, good for [`KeyValueStore::wait_for_changes`]. Goes back only in a
/// [rollback](KeyValueStore::rollbacks).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor(pub u64);

/// What a read of a prefix returned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Everything under the prefix, in no particular order.
    pub entries: Vec<Entry>,
    /// Every change up to here is in `entries`. Later ones may be.
    pub cursor: Cursor,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// May be slightly behind (a cache fed by a watch, a replica), but never hides a write of this client, and never
    /// comes from a server that is known to be behind.
    Relaxed,
    /// Includes every write that was acknowledged to any client before the read was sent.
    Linearizable,
}

/// The condition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect<'a> {
    /// None.
    Any,
    /// The key does not exist.
    Absent,
    /// The key exists and has exactly this revision. Never creates a key.
    Revision(&'a Revision),
}

/// The outcome of deleting one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// It existed, the condition held, it is gone. The revision of the deletion, on stores that have one, so that the
    /// caller can tell its own change from others.
    Deleted(Option<Revision>),
    /// It did not exist.
    Absent,
    /// It exists and the condition did not hold. Nothing was deleted.
    Refused,
}

/// Proof that a liveness handle was alive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handle {
    /// Its identity, as [`Entry::handle`] shows it.
    pub id: HandleId,
    /// Until when keys bound to it cannot expire. Counted from before the last successful refresh was *sent*, with the lifetime that the
    /// store really granted.
    pub lease: LeaderLease,
}

/// The lock key is ours and bound to our current handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldLock {
    /// Until when that is certain: the lease of the handle that the key is bound to. It is counted from the refresh of
    /// that handle, which may lie before the request that wrote the key, and is never later than that allows.
    pub lease: LeaderLease,
    /// The key's new revision, if this call wrote it and the store reports it.
    pub written: Option<Revision>,
}

/// The former name of [`HeldLock`].
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use self::HeldLock as Grip;

/// The outcome of trying to take the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockAttempt {
    /// This call created (or, for [`KeyValueStore::take_lock`], wrote) the key.
    Won(HeldLock),
    /// The key exists and was left alone. The entry, if the answer contained it.
    Held(Option<Entry>),
}

/// The outcome of renewing the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockRenewal {
    /// The key holds our name and is bound to our current handle, which was refreshed.
    Kept(HeldLock),
    /// The key holds our name, but it is neither bound to our current handle nor what the caller had seen. It was left
    /// alone. The caller looks at this entry, and may try again with it as `seen`.
    Moved(Entry),
    /// Another member holds the key or created it first. It was left alone.
    Lost,
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// It did not exist before.
    Created,
    /// It has another value, revision or handle. Also when the store cannot tell whether it existed.
    Changed,
    /// It was deleted, or expired.
    Deleted,
}

/// One changed key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The absolute key.
    pub key: String,
    /// What happened to it last.
    pub kind: ChangeKind,
    /// The revision of that change, as returned to the writer; `None` if the store does not report it.
    pub revision: Option<Revision>,
    /// The new entry, if the watch delivers it. `None` means unknown.
    pub entry: Option<Entry>,
}

/// What a wait returned. It may be spurious: the caller reads everything again anyway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The keys that changed, oldest change first; several changes of one key may be one entry. Empty after a timeout.
    pub keys: Vec<Change>,
    /// Something may have changed that cannot be named: a reconnected or compacted watch, a watch on the prefix as a
    /// whole. The adapter reads the prefix and compares.
    pub unnamed: bool,
    /// Where the next wait resumes. Everything up to here has been reported.
    pub cursor: Cursor,
}

/// What a store's watch covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchScope {
    /// Every key under the prefix.
    Prefix,
    /// The `leader` and `config` keys.
    LeaderAndConfig,
    /// The `leader` key.
    Leader,
}

/// What a store can and cannot do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// What its watch covers.
    pub watch: WatchScope,
    /// The synchronous state is cleared by writing `{}` instead of deleting the key (ZooKeeper: a re-created node
    /// starts at version 0 again, so a deletion would forget the versions).
    pub empties_sync: bool,
    /// The extra time that followers wait, so that they run just after the leader and see fresh data.
    pub follower_delay: Duration,
    /// How much later than its ttl a dead owner's key may still be there, at most.
    pub expiry_granularity: Duration,
    /// The largest value it takes, in bytes, if there is a limit worth knowing.
    pub max_value: Option<usize>,
    /// Each bound key has its own ttl, refreshed only by writing it (etcd v2). Such a store has no handle: [`KeyValueStore::handle`] is
    /// `None`, [`KeyValueStore::ensure_handle`] proves nothing, and [`Entry::handle`] distinguishes incarnations of a key. The adapter then
    /// writes the member key in every cycle, and confirms an unanswered acquisition by renewing the lock.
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

/// A key-value store with liveness handles, as one client sees it.
///
/// A client has at most one handle, and all its bound keys use it. It creates the handle on first need, so the control tool has none. For
/// stores without handles see [`Capabilities::liveness_per_key`]. Calls may overlap, also for several locks.
#[async_trait]
pub trait KeyValueStore: Send + Sync + fmt::Debug {
    /// The store's name as in the configuration, e.g. `etcd3`. Used in errors and logs.
    fn name(&self) -> &'static str;

    /// What it can do. Does not change.
    fn capabilities(&self) -> Capabilities;

    /// New timings. A changed ttl makes the next [`KeyValueStore::ensure_handle`], acquire or renewal grant a new handle
    /// with the new lifetime; keys bound to the old one stay until they are bound to the new one or the old one expires,
    /// and the old handle is not revoked (it would take the lock with it).
    fn set_timing(&self, timing: Timing);

    /// Another client of the same servers, with a handle and a watch of its own. Sends nothing.
    ///
    /// The [adapter](crate::adapter::KeyValueDcs) asks for one when users of this client differ in their timing or namespace. With the
    /// default they share one handle, which is safe, but their locks all expire after the longest of their ttls.
    fn fork(&self, _timing: Timing) -> Option<Arc<dyn KeyValueStore>> {
        None
    }

    /// How often this client has seen the store lose confirmed writes. See [`Dcs::rollbacks`](crate::Dcs::rollbacks).
    fn rollbacks(&self) -> u64 {
        0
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

    /// Reads every key that begins with `prefix`. Nothing there is an empty snapshot, not an error.
    ///
    /// # Contract
    ///
    /// - A key that vanishes during the read is either in the snapshot or not; it never makes the read fail.
    /// - `Relaxed` shows this client its own acknowledged writes.
    ///
    /// # Errors
    ///
    /// The store could not be read.
    async fn read(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Snapshot, Error>;

    /// Reads one key, linearizably. Used to read back what became of a write.
    ///
    /// # Errors
    ///
    /// The store could not be read.
    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error>;

    /// Writes a permanent key if `expect` holds, atomically. Returns the revision of the value just written, which is
    /// good for the next conditional write without a read.
    ///
    /// A key that was bound to a handle becomes permanent, where the store can do that.
    ///
    /// # Errors
    ///
    /// The fate says whether it was written. A value beyond the store's limit is [`Misconfigured`](crate::ErrorKind::Misconfigured) and not
    /// applied.
    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error>;

    /// Deletes a key if `expect` holds, atomically. [`Expect::Absent`] makes no sense here and is answered
    /// [`Deletion::Absent`] or [`Deletion::Refused`].
    ///
    /// # Errors
    ///
    /// The fate says whether it was deleted.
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

    /// Makes sure that the current handle exists and was refreshed less than `loop_wait` ago: refreshes it if not, makes
    /// a new one if the store says that it is gone or if the ttl changed. In a steady cycle that renews the lock first
    /// this costs no request.
    ///
    /// # Errors
    ///
    /// The handle could not be confirmed; its state is unknown.
    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error>;

    /// Writes a key bound to the current handle, whatever is there. The caller has just ensured the handle.
    ///
    /// A key of the same name bound to another handle (an earlier process, an earlier ttl) is bound to the current one,
    /// and does not vanish when the other handle ends. Stores that can only delete and create do both here.
    ///
    /// # Errors
    ///
    /// [`HandleGone`](crate::ErrorKind::HandleGone), not applied, if the handle is gone: the store has then forgotten
    /// it, and the next [`KeyValueStore::ensure_handle`] makes a new one.
    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error>;

    /// Creates the lock `key` with the value `owner`, bound to the current handle, only if it does not exist.
    ///
    /// # Contract
    ///
    /// - Ensures the handle first, as [`KeyValueStore::ensure_handle`] does, and makes a new one and tries once more if
    ///   the store says that it is gone.
    /// - Never overwrites, not even a key that holds our own name: that is [`LockAttempt::Held`], and the adapter decides
    ///   what it means.
    /// - Of any number of simultaneous attempts at most one is [`LockAttempt::Won`].
    ///
    /// # Errors
    ///
    /// With [`Fate::Unknown`](crate::Fate::Unknown) the key may have been created; the adapter reads it back.
    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error>;

    /// Writes the lock `key` whatever is there, at the end of a bootstrap. A store without a safe form of that does what
    /// [`KeyValueStore::acquire_lock`] does.
    ///
    /// # Errors
    ///
    /// As for [`KeyValueStore::acquire_lock`].
    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error>;

    /// Renews the lock: refreshes the handle (always, never from memory), and proves by an answer of the store that
    /// `key` holds `owner` and is bound to the current handle.
    ///
    /// # Contract
    ///
    /// | the key | becomes | answer |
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
    /// Unknown whether the lock is still ours. A lost lock is never an error, a lost connection never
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
    /// The key may still be there.
    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error>;

    /// Sleeps until something under `prefix` has changed after `after`, or the deadline passes.
    ///
    /// # Contract
    ///
    /// - Level-triggered: a change between the snapshot that `after` came from and this call ends it at once. Dropping
    ///   the future loses nothing, because the caller keeps the position.
    /// - It may report too much (spurious, doubled, own writes) but never silently too little within
    ///   [`Capabilities::watch`]: what cannot be named is [`Changes::unnamed`].
    /// - After the deadline: no keys, and the cursor to go on from.
    /// - It costs one connection at most, however often it is called, and no request if a watch is running already.
    ///
    /// # Errors
    ///
    /// The watch is broken. The caller pauses and waits again with the same cursor.
    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error>;
}
