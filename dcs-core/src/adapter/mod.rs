//! Implements [`Dcs`] for any [`KeyValueStore`].
//!
//! The adapter holds the logic common to all key-value stores: write conditions, retries, and reading back after a lost response.
//!
//! | module | what it does |
//! | --- | --- |
//! | `lock` | the leader lock |
//! | `values` | the permanent keys |
//! | `waiting` | waiting for relevant changes |
//! | `cache` | the last read, plus own writes since |
//! | `sharing` | several adapters on one client |

mod cache;
mod lock;
mod sharing;
mod values;
mod waiting;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Map, Value};
use tokio::sync::Notify;

use self::cache::Cache;
use self::sharing::Share;
use crate::codec::{self, RawValue, sites};
use crate::keys::{ClusterPath, Key};
use crate::model::{
    Announcement, ClusterView, FailoverRequest, Leader, Lsn, MemberName, MemberRecord, OperationKey, Revision, Sites, Status, SyncRecord,
};
use crate::tries::{Jitter, Tries};
use crate::{
    Acquisition, Clock, Consistency, Dcs, Deadline, Entry, Error, InitializeWrite, Interest, KeyValueStore, Renewal, Snapshot, Timing,
    Touched, Wake, Write,
};

/// One cluster in a key-value store, accessed as one member (or as the control tool).
///
/// Any number of adapters may use one client. Those with the same [`Timing`] and namespace share its handle and one watch, which needs
/// read permission on that namespace. Others get a [fork](KeyValueStore::fork) of the client. A shared handle has the longest ttl that
/// any of its adapters has requested.
pub struct KeyValueDcs {
    store: Share,
    clock: Arc<dyn Clock>,
    path: ClusterPath,
    name: MemberName,
    consistency: Consistency,
    jitter: Jitter,
    timing: Mutex<Timing>,
    site: Mutex<Option<String>>,
    cache: Mutex<Cache>,
    /// The release in flight: the lock entry and the store's rollback count when it was sent. Cleared when the response arrives.
    releasing: Mutex<Option<(Entry, u64)>>,
    /// The damaged values that were already logged, so that each key is logged once per revision.
    reported: Mutex<Vec<(String, Revision)>>,
    /// Holds one permit at most: a wake-up before a wait ends the next one.
    wake: Notify,
}

impl KeyValueDcs {
    /// Opens the cluster at `path` in `store` as the member `name`. Leases are measured on `clock`. Sends no request.
    pub fn new(store: Arc<dyn KeyValueStore>, clock: Arc<dyn Clock>, path: ClusterPath, name: MemberName, timing: Timing) -> Self {
        Self {
            store: Share::new(store, &clock, &path, &name, timing),
            clock,
            path,
            name,
            consistency: Consistency::Relaxed,
            jitter: Jitter::default(),
            timing: Mutex::new(timing),
            site: Mutex::default(),
            cache: Mutex::new(Cache::default()),
            releasing: Mutex::new(None),
            reported: Mutex::new(Vec::new()),
            wake: Notify::new(),
        }
    }

    /// Sets the consistency of [`Dcs::load`]. Agents use relaxed reads (the default), because a conditional write confirms every
    /// safety-critical decision. The control tool uses linearizable reads.
    #[must_use]
    pub fn with_consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Uses seeded randomness, for tests and simulations.
    #[must_use]
    pub fn with_seed(mut self, seed: u64) -> Self {
        self.jitter = Jitter::with_seed(seed);
        self
    }

    /// The path of the cluster's keys.
    pub fn path(&self) -> &ClusterPath {
        &self.path
    }

    /// The member name that this client acts under.
    pub fn name(&self) -> &MemberName {
        &self.name
    }

    fn tries(&self, operation: &'static str, deadline: Deadline) -> Tries<'_> {
        Tries::new(self.store.name(), operation, deadline, &self.jitter)
    }

    fn key(&self, key: Key<'_>) -> String {
        self.path.key(key)
    }

    fn own_member_key(&self) -> String {
        self.key(Key::Member(self.name.as_str()))
    }

    /// Locks the cache, first clearing it if a rollback was detected. The guard must never be held across an await.
    fn cache(&self) -> MutexGuard<'_, Cache> {
        let rollbacks = self.store.rollbacks();
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        cache.reset_on_rollback(rollbacks);
        cache
    }

    fn view_of(&self, snapshot: &Snapshot) -> ClusterView {
        let known_keys = snapshot.entries.iter().filter_map(|entry| {
            let raw = RawValue { bytes: &entry.value, revision: &entry.revision, handle: entry.handle.as_ref() };
            Some((self.path.parse(&entry.key)?, raw))
        });
        codec::decode_view(known_keys)
    }

    /// Logs damaged values, once per revision of each key.
    fn report_damages(&self, view: &ClusterView, snapshot: &Snapshot) {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::take(&mut *reported);
        for damage in &view.damages {
            let key = format!("{}{}", self.path.prefix(), damage.key);
            let Some(entry) = snapshot.entries.iter().find(|entry| entry.key == key) else { continue };
            let now = (key, entry.revision.clone());
            if !before.contains(&now) {
                tracing::warn!(key = now.0, "a value in {} cannot be used: {}", self.store.name(), damage.problem);
            }
            reported.push(now);
        }
    }
}

#[async_trait]
impl Dcs for KeyValueDcs {
    fn store_name(&self) -> &'static str {
        self.store.name()
    }

    async fn load(&self, deadline: Deadline) -> Result<ClusterView, Error> {
        Ok(self.load_with_operation(deadline).await?.0)
    }

    async fn load_with_operation(&self, deadline: Deadline) -> Result<(ClusterView, OperationKey), Error> {
        let mut tries = self.tries("load the cluster", deadline);
        loop {
            let (rollbacks, begun) = (self.store.rollbacks(), self.cache().begin_read());
            match tries.run(self.store.read(self.path.prefix(), self.consistency, deadline)).await {
                Ok(snapshot) => {
                    let mut cache = self.cache();
                    if cache.rollbacks() != rollbacks {
                        // The snapshot may be from either side of the rollback.
                        continue;
                    }
                    let view = self.view_of(&snapshot);
                    self.report_damages(&view, &snapshot);
                    let key = self.path.operation_key();
                    let operation = snapshot.entries.iter().find(|entry| entry.key == key);
                    let operation = operation.map(|entry| OperationKey::new(String::from_utf8_lossy(&entry.value), entry.revision.clone()));
                    cache.apply_snapshot(begun, snapshot);
                    return Ok((view, operation.unwrap_or_default()));
                }
                Err(error) => tries.after(error).await?,
            }
        }
    }

    async fn attempt_to_acquire_leader(&self, deadline: Deadline) -> Result<Acquisition, Error> {
        self.acquire(lock::AcquireMode::CreateOnly, deadline).await
    }

    async fn renew_leader(&self, seen: &Leader, deadline: Deadline) -> Result<Renewal, Error> {
        self.renew(seen, deadline).await
    }

    async fn take_leader(&self, deadline: Deadline) -> Result<Acquisition, Error> {
        self.acquire(lock::AcquireMode::Overwrite, deadline).await
    }

    async fn release_leader(&self, last_lsn: Option<Lsn>, deadline: Deadline) -> Result<bool, Error> {
        self.release(last_lsn, deadline).await
    }

    async fn hosts(&self, deadline: Deadline) -> Result<usize, Error> {
        self.store.hosts(deadline).await
    }

    async fn alarms(&self, deadline: Deadline) -> Result<Vec<String>, Error> {
        self.store.alarms(deadline).await
    }

    fn rollbacks(&self) -> u64 {
        self.store.rollbacks()
    }

    async fn evict_leader(&self, seen: &Leader, deadline: Deadline) -> Result<bool, Error> {
        self.evict(seen, deadline).await
    }

    fn set_site(&self, site: &str) {
        *self.site.lock().unwrap_or_else(PoisonError::into_inner) = Some(site.to_owned());
    }

    fn sites(&self) -> Sites {
        let read = |key, field| sites::read(&self.cache().entry(&self.key(key))?.value, field);
        Sites { current: read(Key::Status, sites::CURRENT), requested: read(Key::Failover, sites::REQUESTED) }
    }

    async fn set_failover_to_site(&self, request: &FailoverRequest, site: &str, deadline: Deadline) -> Result<Write, Error> {
        let text = sites::add(codec::encode_failover(request), sites::REQUESTED, Some(site));
        self.set(Key::Failover, &text, None, "write the failover request", deadline).await
    }

    fn announcement(&self) -> Option<Announcement> {
        Announcement::decode(&self.cache().entry(&self.path.announcement_key())?.value)
    }

    async fn announce(&self, announcement: &Announcement, deadline: Deadline) -> Result<bool, Error> {
        self.write_announcement(announcement, false, deadline).await
    }

    async fn update_announcement(&self, announcement: &Announcement, deadline: Deadline) -> Result<bool, Error> {
        self.write_announcement(announcement, true, deadline).await
    }

    fn member_name(&self) -> Option<&MemberName> {
        Some(&self.name)
    }

    fn has_scope(&self, scope: &str) -> bool {
        self.path.prefix().ends_with(ClusterPath::new(Some(""), scope).prefix())
    }

    fn key_value_store(&self) -> Option<Arc<dyn KeyValueStore>> {
        Some(Arc::clone(self.store.origin()))
    }

    async fn touch_member(&self, record: &MemberRecord, deadline: Deadline) -> Result<Touched, Error> {
        let key = self.own_member_key();
        let value = codec::encode_member(record);
        let mut tries = self.tries("publish the member key", deadline);
        loop {
            match tries.run(self.touch_once(&key, &value, deadline)).await {
                Ok(touched) => return Ok(touched),
                Err(error) => tries.after(error).await?,
            }
        }
    }

    async fn initialize(&self, how: InitializeWrite, system_id: &str, deadline: Deadline) -> Result<Write, Error> {
        self.write_initialize(how, system_id, deadline).await
    }

    async fn cancel_initialization(&self, deadline: Deadline) -> Result<(), Error> {
        self.delete_initialize(deadline).await
    }

    async fn set_failover(&self, request: &FailoverRequest, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.set(Key::Failover, &codec::encode_failover(request), expected, "write the failover request", deadline).await
    }

    async fn set_config(&self, config: &Map<String, Value>, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        let text = Value::Object(config.clone()).to_string();
        self.set(Key::Config, &text, expected, "write the configuration", deadline).await
    }

    async fn set_operation(&self, text: &str, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.write_operation(text, expected, deadline).await
    }

    async fn set_sync(&self, sync: &SyncRecord, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.write_sync(&codec::encode_sync(sync), expected, deadline).await
    }

    async fn delete_sync(&self, expected: Option<&Revision>, deadline: Deadline) -> Result<bool, Error> {
        self.clear_sync(expected, deadline).await
    }

    async fn set_history(&self, history: &Value, deadline: Deadline) -> Result<(), Error> {
        self.set(Key::History, &history.to_string(), None, "write the history", deadline).await.map(drop)
    }

    async fn write_status(&self, status: &Status, legacy_optime: bool, deadline: Deadline) -> Result<bool, Error> {
        self.write_changed_status(status, legacy_optime, deadline).await
    }

    async fn write_failsafe(&self, members: &Map<String, Value>, deadline: Deadline) -> Result<bool, Error> {
        self.write_changed_failsafe(members, deadline).await
    }

    async fn groups(&self, deadline: Deadline) -> Result<BTreeSet<u32>, Error> {
        let mut tries = self.tries("list the groups", deadline);
        loop {
            match tries.run(self.store.read(self.path.prefix(), Consistency::Linearizable, deadline)).await {
                Ok(snapshot) => return Ok(snapshot.entries.iter().filter_map(|entry| self.path.group_of(&entry.key)).collect()),
                Err(error) => tries.after(error).await?,
            }
        }
    }

    async fn delete_cluster(&self, deadline: Deadline) -> Result<(), Error> {
        let mut tries = self.tries("delete the cluster", deadline);
        loop {
            match tries.run(self.store.delete_prefix(self.path.prefix(), deadline)).await {
                Ok(()) => return Ok(()),
                Err(error) => tries.after(error).await?,
            }
        }
    }

    async fn wait(&self, interest: Interest, timeout: Duration) -> Wake {
        self.wait_for(interest, timeout).await
    }

    fn wake(&self) {
        self.wake.notify_one();
    }

    fn timing(&self) -> Option<Timing> {
        Some(*self.timing.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn set_timing(&self, timing: Timing) {
        self.store.set_timing(timing);
        let before = std::mem::replace(&mut *self.timing.lock().unwrap_or_else(PoisonError::into_inner), timing);
        if before.ttl != timing.ttl {
            // The keys stay bound to a handle with the old ttl until the next cycle, so start that cycle now.
            self.wake();
        }
    }
}

impl KeyValueDcs {
    async fn touch_once(&self, key: &str, value: &str, deadline: Deadline) -> Result<Touched, Error> {
        if self.store.capabilities().liveness_per_key {
            // Only a write keeps the key alive, so write it even if the record is unchanged.
            self.cache().invalidate(key);
            let revision = self.store.put_bound(key, value.as_bytes(), deadline).await?;
            self.cache().record_write(key, value.as_bytes(), &revision, None);
            return Ok(Touched::Written);
        }
        let handle = self.store.ensure_handle(deadline).await?;
        if self
            .cache()
            .entry(key)
            .is_some_and(|entry| entry.handle.as_ref() == Some(&handle.id) && values::same_json(&entry.value, value.as_bytes()))
        {
            return Ok(Touched::Unchanged);
        }
        self.cache().invalidate(key);
        let revision = self.store.put_bound(key, value.as_bytes(), deadline).await?;
        self.cache().record_write(key, value.as_bytes(), &revision, Some(handle.id));
        Ok(Touched::Written)
    }
}

impl fmt::Debug for KeyValueDcs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyValueDcs")
            .field("store", &self.store)
            .field("path", &self.path.prefix())
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
