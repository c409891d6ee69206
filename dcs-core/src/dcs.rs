//! The [`Dcs`] trait: the cluster operations that every store provides.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::model::{
    Announcement, ClusterView, FailoverRequest, Leader, Lsn, MemberName, MemberRecord, OperationKey, Revision, Sites, Status, SyncRecord,
};
use crate::{Deadline, Error, ErrorKind, Fate, Interest, KeyValueStore, LeaderLease, Wake};

/// The three timing settings that a store needs to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// How long the leader and member keys outlive their last refresh.
    pub ttl: Duration,
    /// The interval between two cycles of the engine.
    pub loop_wait: Duration,
    /// The time limit of one operation, including retries.
    pub retry_timeout: Duration,
}

impl Timing {
    /// `ttl`, with a third of it for each of the other two. A leader then survives one failed renewal.
    pub fn from_ttl(ttl: Duration) -> Self {
        Self { ttl, loop_wait: ttl / 3, retry_timeout: ttl / 3 }
    }
}

impl Default for Timing {
    /// 30, 10 and 10 seconds.
    fn default() -> Self {
        Self::from_ttl(Duration::from_secs(30))
    }
}

/// The outcome of trying to take the leader lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acquisition {
    /// The lock is ours until the lease ends.
    Won(LeaderLease),
    /// Another member holds the lock. Contains the holder's name, if known.
    Lost(Option<MemberName>),
}

/// The outcome of renewing the leader lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The key is ours and was refreshed.
    Renewed(LeaderLease),
    /// The lock is definitely not ours any more.
    Lost,
}

/// The outcome of a write that may be conditional.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// The write was applied. Contains the value's new revision.
    Applied(Revision),
    /// The condition did not hold. Nothing was written.
    Refused,
}

impl Write {
    /// Whether the write was applied.
    pub fn is_applied(&self) -> bool {
        matches!(self, Self::Applied(_))
    }
}

/// The outcome of [`Dcs::touch_member`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Touched {
    /// The key was written. Stores in which only a write refreshes the key always return this.
    Written,
    /// Nothing was written, because the stored record is identical and bound to our handle.
    Unchanged,
}

/// How `initialize` may be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitializeWrite {
    /// Only if the key does not exist.
    CreateOnly,
    /// Unconditionally.
    Overwrite,
}

/// One cluster in a store, accessed by one agent (or the control tool) under one member name.
///
/// # Contract
///
/// - At most one member holds the lock at any revision.
/// - Every operation ends by its deadline, apart from scheduling delay. It retries transient failures until then.
/// - A definite rejection is an `Ok` value. An error means the store was unusable; its [`Fate`] reports whether a write may have applied.
/// - Damaged or foreign content never fails an operation; it is reported in [`ClusterView::damages`].
/// - Dropping a future leaves the store usable and is equivalent to [`Fate::Unknown`]: never assume an unconfirmed lock.
///
/// # Provided methods
///
/// Fencing tokens need `announce`, `update_announcement` and `announcement`. Sites need `set_site`, `sites` and `set_failover_to_site`.
/// Upgrades and restores need `load_with_operation` and `set_operation`.
///
/// A wrapper must forward every provided method. The conformance suite catches a missing one, except `alarms` and `hosts`.
#[async_trait]
pub trait Dcs: Send + Sync + fmt::Debug {
    /// The store's name as in the configuration, e.g. `etcd3`.
    fn store_name(&self) -> &'static str;

    /// Loads the complete cluster state. An empty prefix yields the empty view, not an error. The view may be slightly stale, because
    /// every safety-critical decision is confirmed by a conditional write.
    ///
    /// # Errors
    ///
    /// The store could not be read within the deadline.
    async fn load(&self, deadline: Deadline) -> Result<ClusterView, Error>;

    /// Tries to become the leader: creates the leader key, bound to our handle, only if it does not exist.
    ///
    /// If an earlier attempt of the same call got no response and the key is ours with our handle, the outcome is [`Acquisition::Won`]. If
    /// the key already has our name, the outcome is `Won` only if it is bound to our current handle.
    ///
    /// # Errors
    ///
    /// With [`Fate::Unknown`] the lock may be ours. The caller must not promote; the next load reads the lock back.
    async fn attempt_to_acquire_leader(&self, deadline: Deadline) -> Result<Acquisition, Error>;

    /// Renews the lock and proves that the *key* has our name, not only that the handle is alive. A lock of an earlier process with our
    /// name is rebound to our handle. A missing key is recreated, except on Kubernetes. Another member's key is left untouched and yields
    /// [`Renewal::Lost`].
    ///
    /// `seen` is the leader key from the view that the current cycle loaded.
    ///
    /// # Errors
    ///
    /// The store could not confirm whether we still hold the lock.
    async fn renew_leader(&self, seen: &Leader, deadline: Deadline) -> Result<Renewal, Error>;

    /// Takes the lock unconditionally. Used at the end of a bootstrap, when no other node can hold it.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::attempt_to_acquire_leader`].
    async fn take_leader(&self, deadline: Deadline) -> Result<Acquisition, Error>;

    /// Releases the lock: writes `last_lsn` into `status` first (if given; slots are kept), then deletes the leader key if it is ours.
    /// Returns `false`, and deletes nothing, if the lock was not ours. The member key is kept.
    ///
    /// # Errors
    ///
    /// The leader key may still exist; it then expires after its ttl.
    async fn release_leader(&self, last_lsn: Option<Lsn>, deadline: Deadline) -> Result<bool, Error>;

    /// Publishes our member record, bound to our handle, and refreshes the handle. Skips the write when the stored
    /// record is the same (deep comparison by text form) and bound to our current handle.
    ///
    /// # Errors
    ///
    /// The record was not published, or the outcome is unknown.
    async fn touch_member(&self, record: &MemberRecord, deadline: Deadline) -> Result<Touched, Error>;

    /// Writes `initialize`. An empty `system_id` marks a bootstrap in progress.
    ///
    /// # Errors
    ///
    /// The write may have been applied, unless the error's fate is [`Fate::NotApplied`].
    async fn initialize(&self, how: InitializeWrite, system_id: &str, deadline: Deadline) -> Result<Write, Error>;

    /// Deletes `initialize` after a failed bootstrap.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::initialize`].
    async fn cancel_initialization(&self, deadline: Deadline) -> Result<(), Error>;

    /// Writes the failover key: compare-and-set if `expected` is given, otherwise unconditional. An empty request is
    /// written as `{}`.
    ///
    /// # Errors
    ///
    /// The write may have been applied, unless the error's fate is [`Fate::NotApplied`].
    async fn set_failover(&self, request: &FailoverRequest, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error>;

    /// Writes the dynamic configuration: compare-and-set if `expected` is given, otherwise unconditional.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::set_failover`].
    async fn set_config(
        &self,
        config: &serde_json::Map<String, serde_json::Value>,
        expected: Option<&Revision>,
        deadline: Deadline,
    ) -> Result<Write, Error>;

    /// Writes the synchronous state, always by compare-and-set: without `expected`, the key must not exist. The returned revision can
    /// be used for the next write without another load.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::set_failover`].
    async fn set_sync(&self, sync: &SyncRecord, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error>;

    /// Clears the synchronous state; compare-and-set if `expected` is given.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::set_failover`].
    async fn delete_sync(&self, expected: Option<&Revision>, deadline: Deadline) -> Result<bool, Error>;

    /// Writes the timeline history, a JSON array.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::set_failover`].
    async fn set_history(&self, history: &serde_json::Value, deadline: Deadline) -> Result<(), Error>;

    /// Writes `status` if it differs from the value that this client last read or wrote. Also writes the legacy `optime/leader` when
    /// `legacy_optime` is set (a member older than 2.1.0 is present). Returns whether anything was written.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::set_failover`].
    async fn write_status(&self, status: &Status, legacy_optime: bool, deadline: Deadline) -> Result<bool, Error>;

    /// Writes `failsafe` (member name → REST URL) if it differs from the value last read or written.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::set_failover`].
    async fn write_failsafe(&self, members: &serde_json::Map<String, serde_json::Value>, deadline: Deadline) -> Result<bool, Error>;

    /// Lists the groups of a Citus cluster. This client must be opened on the whole cluster, not on one group.
    ///
    /// # Errors
    ///
    /// The store could not be read within the deadline.
    async fn groups(&self, deadline: Deadline) -> Result<BTreeSet<u32>, Error>;

    /// Deletes all of the cluster's keys from the store.
    ///
    /// # Errors
    ///
    /// Some keys may be left.
    async fn delete_cluster(&self, deadline: Deadline) -> Result<(), Error>;

    /// Waits until something relevant may have changed since the last load, [`Dcs::wake`] is called, or `timeout` expires. The caller must
    /// load again to learn what changed. Never fails: an unreachable store times out.
    async fn wait(&self, interest: Interest, timeout: Duration) -> Wake;

    /// Immediately ends the running [`Dcs::wait`], or the next one if none is running.
    fn wake(&self);

    /// Applies new timings from the dynamic configuration. After a ttl change, the next refresh creates a new handle and rebinds the
    /// member and leader keys to it without losing the lock. Before setting a shorter ttl, the caller must
    /// [shorten](LeaderLease::shortened_to) any lease that it holds.
    fn set_timing(&self, timing: Timing);

    /// The current timing, if the backend reports it.
    fn timing(&self) -> Option<Timing> {
        None
    }

    /// How often this client has seen the store lose confirmed writes: it was restored from a backup, wiped or rebuilt.
    ///
    /// The count never decreases. It grows no later than [`Dcs::load`] returns the first view from after the rollback,
    /// and no later than a lock operation succeeds on the rolled-back store. A backend that cannot detect rollbacks returns 0.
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

    /// How many reachable processes embed a node of this store, not counting witnesses. Each is expected to register as a member, so an
    /// empty node waits for them before it creates a cluster. The default, for an external store, is 0.
    ///
    /// # Errors
    ///
    /// The store did not respond.
    async fn hosts(&self, _deadline: Deadline) -> Result<usize, Error> {
        Ok(0)
    }

    /// Deletes another member's leader key if it is still exactly `seen`. Returns whether it was deleted.
    ///
    /// Only for the holder of an unexpired lease, to remove a stale lock that a [rollback](Dcs::rollbacks) brought back.
    /// A backend that cannot do this returns `false`; the stale lock then has to expire.
    ///
    /// # Errors
    ///
    /// The leader key may still exist.
    async fn evict_leader(&self, _seen: &Leader, _deadline: Deadline) -> Result<bool, Error> {
        Ok(false)
    }

    /// Sets this member's site, which [`Dcs::write_status`] then stores as the current one. The default ignores it.
    fn set_site(&self, _site: &str) {}

    /// The stored sites as of the last load. The default has none.
    fn sites(&self) -> Sites {
        Sites::default()
    }

    /// Writes the failover key unconditionally, with the site that the next leader should be in.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::set_failover`]. The default fails with [`ErrorKind::Misconfigured`].
    async fn set_failover_to_site(&self, _request: &FailoverRequest, _site: &str, _deadline: Deadline) -> Result<Write, Error> {
        let error = Error::new(self.store_name(), "write the failover request", ErrorKind::Misconfigured, Fate::NotApplied);
        Err(error.because("this backend does not store sites: name a candidate instead"))
    }

    /// The member that this value was created for, if the backend reports it. Agents and elections refuse another member's.
    fn member_name(&self) -> Option<&MemberName> {
        None
    }

    /// Whether this value was created for the cluster `scope`. The default does not know its scope, and returns `true`.
    fn has_scope(&self, _scope: &str) -> bool {
        true
    }

    /// The stored announcement as of the last load. Its leader may have lost the lock since. If it is this member's, a
    /// [renewal](Dcs::renew_leader) that recreates the lock reads it again, because another member may have led meanwhile.
    fn announcement(&self) -> Option<Announcement> {
        None
    }

    /// Stores `announcement` atomically if it [supersedes](Announcement::supersedes) the stored one, and returns whether it did.
    /// After a lost response it may be stored although the result is `false`; the caller then takes the next token.
    /// Another member's announcement ends a [`Dcs::wait`], if the store watches more than the lock.
    ///
    /// Only fencing tokens need this; the HA loop does not.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::set_failover`]. The default fails with [`ErrorKind::Misconfigured`].
    async fn announce(&self, _announcement: &Announcement, _deadline: Deadline) -> Result<bool, Error> {
        let error = Error::new(self.store_name(), "announce the leadership", ErrorKind::Misconfigured, Fate::NotApplied);
        Err(error.because("this backend has no fencing tokens: implement `Dcs::announce`, or use `Election::start`"))
    }

    /// Like [`Dcs::announce`], but also replaces an announcement of the [same leadership](Announcement::is_same_leadership).
    ///
    /// # Errors
    ///
    /// As for [`Dcs::announce`].
    async fn update_announcement(&self, _announcement: &Announcement, _deadline: Deadline) -> Result<bool, Error> {
        let error = Error::new(self.store_name(), "update the leader's value", ErrorKind::Misconfigured, Fate::NotApplied);
        Err(error.because("this backend does not implement `Dcs::update_announcement`"))
    }

    /// Like [`Dcs::load`], with the operation record from the same read. The default has no record.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::load`].
    async fn load_with_operation(&self, deadline: Deadline) -> Result<(ClusterView, OperationKey), Error> {
        Ok((self.load(deadline).await?, OperationKey::default()))
    }

    /// Writes the operation record by compare-and-set. `expected` is the [revision](OperationKey::revision) that was loaded.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::set_failover`]. The default fails with [`ErrorKind::Misconfigured`].
    async fn set_operation(&self, _text: &str, _expected: Option<&Revision>, _deadline: Deadline) -> Result<Write, Error> {
        let error = Error::new(self.store_name(), "write the operation record", ErrorKind::Misconfigured, Fate::NotApplied);
        Err(error.because("this backend implements neither `Dcs::set_operation` nor `Dcs::load_with_operation`"))
    }

    /// The underlying key-value client, if there is one. The conformance kit runs its key-value trials on it.
    fn key_value_store(&self) -> Option<Arc<dyn KeyValueStore>> {
        None
    }
}

impl dyn Dcs {
    /// Replaces the dynamic configuration with `config` if it is still `seen`, which was read at `revision`. Unlike [`Dcs::set_config`],
    /// it is not refused for a new revision alone: in Kubernetes, a write of the history changes that too.
    ///
    /// # Errors
    ///
    /// As for [`Dcs::set_failover`].
    pub async fn replace_config(
        &self,
        seen: &serde_json::Map<String, serde_json::Value>,
        revision: &Revision,
        config: &serde_json::Map<String, serde_json::Value>,
        deadline: Deadline,
    ) -> Result<Write, Error> {
        /// A load from a watch cache can lag behind the write that caused the refusal.
        const CACHE_DELAY: Duration = Duration::from_millis(50);
        let mut revision = revision.clone();
        loop {
            let written = self.set_config(config, Some(&revision), deadline).await?;
            if written.is_applied() {
                return Ok(written);
            }
            let Some(stored) = self.load(deadline).await?.config else { return Ok(Write::Refused) };
            if stored.data.as_ref() != Some(seen) || deadline.remaining() <= CACHE_DELAY {
                return Ok(Write::Refused);
            }
            if stored.revision == revision {
                tokio::time::sleep(CACHE_DELAY).await;
            }
            revision = stored.revision;
        }
    }
}
