//! The cache of the cluster's objects, and the time of the lock's last change.
//!
//! Two watches, write responses and loads update the cache. Only a newer resource version is applied, so arrival order is irrelevant.
//!
//! Kubernetes objects have no TTL. The lock has expired when its annotations have not changed for its ttl, by the local clock. Clocks of
//! different nodes are never compared.
//!
//! Resource versions are compared as numbers, as in every client with a cache.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::{Clock, ErrorKind, Moment};
use tokio::sync::watch;

use crate::freshness::WatchProgress;
use crate::object::{List, Names, Object, annotation, version_number};

/// The two collections that are watched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Endpoints or ConfigMaps.
    Objects,
    /// Pods.
    Pods,
}

/// A consistent snapshot of all cached objects and pods.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Content {
    pub(crate) leader: Option<Arc<Object>>,
    /// The member named in the leader object, unless its lock has expired.
    pub(crate) holder: Option<String>,
    pub(crate) config: Option<Arc<Object>>,
    pub(crate) failover: Option<Arc<Object>>,
    pub(crate) sync: Option<Arc<Object>>,
    pub(crate) pods: Vec<Arc<Object>>,
}

/// The last observed state of the leader lock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lock {
    pub(crate) object: Option<Arc<Object>>,
    /// The member named in the object, unless its lock has expired.
    pub(crate) holder: Option<String>,
    /// When the lock expires unless it is renewed.
    pub(crate) expires_at: Option<Moment>,
}

pub(crate) struct Cache {
    names: Names,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    changes: watch::Sender<u64>,
}

/// Marks a watch as open until this guard is dropped.
pub(crate) struct WatchGuard<'a> {
    cache: &'a Cache,
    kind: Kind,
}

impl Drop for WatchGuard<'_> {
    fn drop(&mut self) {
        self.cache.state().collection(self.kind).watch_open = false;
    }
}

#[derive(Default)]
struct State {
    own_ttl: Duration,
    objects: ObjectCache,
    pods: ObjectCache,
    observed: Observed,
}

#[derive(Default)]
struct ObjectCache {
    items: BTreeMap<String, Arc<Object>>,
    /// Tombstones: the version at which each object was deleted, so that a delayed response cannot restore it.
    deleted: BTreeMap<String, u64>,
    /// When each entry arrived. A list requested later replaces the entry whatever its version, because a restore lowers versions.
    arrived_at: BTreeMap<String, Moment>,
    /// The number of lists from which a watch could start.
    listed: u64,
    /// When the newest list was requested; `None` after a rollback.
    listed_at: Option<Moment>,
    /// The resource version of the newest list, if it is numeric.
    listed_version: Option<u64>,
    /// The value of `reported` when a list last showed a change that the watch had not delivered.
    overdue: Option<u64>,
    /// The highest resource version that the watch has reported.
    reported: u64,
    /// When the watch reached `reported`.
    reported_at: Option<Moment>,
    /// Whether the watch is open.
    watch_open: bool,
    /// The error of the last failed list or watch. Cleared when the watch task lists successfully.
    problem: Option<(ErrorKind, String)>,
}

/// The lock's annotations, and the local time at which they last changed.
#[derive(Default)]
struct Observed {
    record: Record,
    since: Moment,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Record([Option<String>; 5]);

impl Record {
    fn of(object: &Object) -> Self {
        let names = [annotation::LEADER, annotation::TTL, annotation::RENEW_TIME, annotation::ACQUIRE_TIME, annotation::TRANSITIONS];
        Self(names.map(|name| object.annotation(name).map(str::to_owned)))
    }

    /// Returns the leader's ttl, or `own` if the annotation is missing or invalid.
    fn ttl(&self, own: Duration) -> Duration {
        let seconds = self.0[1].as_deref().and_then(|text| text.trim().parse().ok()).filter(|seconds| *seconds > 0);
        seconds.map_or(own, Duration::from_secs)
    }
}

/// The maximum number of tombstones per collection.
const REMEMBERED_DELETIONS: usize = 1000;

impl Cache {
    pub(crate) fn new(names: Names, own_ttl: Duration, clock: Arc<dyn Clock>) -> Self {
        let state = State { own_ttl, ..State::default() };
        Self { names, clock, state: Mutex::new(state), changes: watch::Sender::new(0) }
    }

    pub(crate) fn set_ttl(&self, ttl: Duration) {
        self.state().own_ttl = ttl;
    }

    /// Returns a receiver that is notified on every cache update.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Replaces a collection with `list`, which is complete as of its resource version and was requested at `requested_at`.
    pub(crate) fn replace(&self, kind: Kind, list: List, requested_at: Moment) {
        let at = version_number(&list.metadata.resource_version);
        self.update(|state, names, now| {
            let collection = state.collection(kind);
            collection.replace(list, requested_at, now);
            collection.listed += 1;
            collection.reported = at;
            collection.reported_at = Some(requested_at);
            collection.overdue = None;
            collection.problem = None;
            state.observe(names, now);
        });
    }

    /// Like [`Cache::replace`], for a list from which no watch starts. Returns whether the watch is silent: it has reported nothing since
    /// the previous such list showed a change.
    pub(crate) fn verify(&self, kind: Kind, list: List, requested_at: Moment) -> bool {
        self.update(|state, names, now| {
            let collection = state.collection(kind);
            let is_silent = collection.watch_open && collection.overdue == Some(collection.reported);
            let before = collection.versions();
            collection.replace(list, requested_at, now);
            collection.overdue = (collection.versions() != before).then_some(collection.reported);
            state.observe(names, now);
            is_silent
        })
    }

    /// When the newest list of this kind was requested; `None` after a rollback.
    pub(crate) fn listed_at(&self, kind: Kind) -> Option<Moment> {
        self.state().collection(kind).listed_at
    }

    /// Invalidates the cache after a rollback. The next load lists both kinds, and those lists replace every object whatever its version.
    pub(crate) fn invalidate(&self) {
        let mut state = self.state();
        for kind in [Kind::Objects, Kind::Pods] {
            let collection = state.collection(kind);
            collection.deleted.clear();
            collection.arrived_at.clear();
            collection.listed_at = None;
            collection.reported_at = None;
        }
    }

    /// Caches an object from a server response. Returns whether it was newer than the cached version.
    pub(crate) fn apply(&self, kind: Kind, object: Object) -> bool {
        self.update(|state, names, now| {
            let is_newer = state.collection(kind).put(object, now);
            state.observe(names, now);
            is_newer
        })
    }

    /// Caches an object from a watch event. Ignores an event that the newest list covers, because the object may have been deleted since.
    pub(crate) fn apply_event(&self, kind: Kind, object: Object) {
        self.update(|state, names, now| {
            let collection = state.collection(kind);
            if Some(object.version()) > collection.listed_version {
                collection.put(object, now);
            }
            state.observe(names, now);
        });
    }

    /// Records a deletion. `object` is the final state of the deleted object.
    pub(crate) fn remove(&self, kind: Kind, object: &Object) {
        self.update(|state, names, now| {
            state.collection(kind).delete(&object.metadata.name, object.version(), now);
            state.observe(names, now);
        });
    }

    /// Records that an object is absent, according to a request sent while `cached` was cached. A later report that it exists wins, because
    /// the server may have been wrong.
    pub(crate) fn record_absent(&self, kind: Kind, name: &str, cached: Option<&Object>) {
        self.update(|state, names, now| {
            let collection = state.collection(kind);
            if collection.items.get(name).map(|object| object.version()) == cached.map(Object::version) {
                collection.items.remove(name);
                collection.arrived_at.insert(name.to_owned(), now);
            }
            state.observe(names, now);
        });
    }

    /// Records that the watch has delivered all events up to `version`.
    pub(crate) fn reported(&self, kind: Kind, version: u64) {
        let now = self.clock.now();
        let mut state = self.state();
        let collection = state.collection(kind);
        // A repeated version does not prove freshness: the API server may have lost its connection to etcd.
        if version > collection.reported {
            collection.reported = version;
            collection.reported_at = Some(now);
        }
    }

    /// Marks the watch as open until the returned guard is dropped.
    pub(crate) fn mark_watch_open(&self, kind: Kind) -> WatchGuard<'_> {
        self.state().collection(kind).watch_open = true;
        WatchGuard { cache: self, kind }
    }

    /// Returns the current progress of the watches.
    pub(crate) fn progress(&self) -> WatchProgress {
        let state = self.state();
        let ObjectCache { reported, reported_at, watch_open, .. } = state.objects;
        WatchProgress { both_open: watch_open && state.pods.watch_open, version: reported, at: reported_at }
    }

    /// Returns how many lists of this kind were passed to [`Cache::replace`].
    pub(crate) fn times_listed(&self, kind: Kind) -> u64 {
        self.state().collection(kind).listed
    }

    /// Records why listing failed, for callers that are waiting for the first list.
    pub(crate) fn record_list_error(&self, kind: Kind, error: ErrorKind, message: String) {
        self.update(|state, _, _| state.collection(kind).problem = Some((error, message)));
    }

    /// Returns whether both collections have been listed, or the error that prevents a first list.
    pub(crate) fn is_listed(&self) -> Result<bool, (ErrorKind, String)> {
        let state = self.state();
        for collection in [&state.objects, &state.pods] {
            match &collection.problem {
                Some(problem) if collection.listed == 0 => return Err(problem.clone()),
                _ => {}
            }
        }
        Ok(state.objects.listed > 0 && state.pods.listed > 0)
    }

    pub(crate) fn get(&self, kind: Kind, name: &str) -> Option<Arc<Object>> {
        self.state().collection(kind).items.get(name).cloned()
    }

    pub(crate) fn lock(&self) -> Lock {
        let now = self.clock.now();
        self.state().lock(&self.names, now)
    }

    pub(crate) fn content(&self) -> Content {
        let now = self.clock.now();
        let state = self.state();
        let Lock { object, holder, .. } = state.lock(&self.names, now);
        let named = |name: &str| state.objects.items.get(name).cloned();
        Content {
            leader: object,
            holder,
            config: named(&self.names.config),
            failover: named(&self.names.failover),
            sync: named(&self.names.sync),
            pods: state.pods.items.values().cloned().collect(),
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut State, &Names, Moment) -> T) -> T {
        let now = self.clock.now();
        let outcome = change(&mut self.state(), &self.names, now);
        self.changes.send_modify(|changes| *changes += 1);
        outcome
    }

    /// Locks the state. The guard is never held across an await.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn collection(&mut self, kind: Kind) -> &mut ObjectCache {
        match kind {
            Kind::Objects => &mut self.objects,
            Kind::Pods => &mut self.pods,
        }
    }

    /// Restarts the lock's expiry timer if its annotations have changed.
    fn observe(&mut self, names: &Names, now: Moment) {
        let record = self.objects.items.get(&names.leader).map(|object| Record::of(object)).unwrap_or_default();
        if record != self.observed.record {
            self.observed = Observed { record, since: now };
        }
    }

    fn lock(&self, names: &Names, now: Moment) -> Lock {
        let object = self.objects.items.get(&names.leader).cloned();
        let named = object.as_ref().and_then(|object| object.annotation(annotation::LEADER)).filter(|name| !name.is_empty());
        let Some(named) = named.map(str::to_owned) else { return Lock { object, ..Lock::default() } };
        let expires_at = self.observed.since + self.observed.record.ttl(self.own_ttl);
        if now > expires_at {
            return Lock { object, ..Lock::default() };
        }
        Lock { object, holder: Some(named), expires_at: Some(expires_at) }
    }
}

impl ObjectCache {
    /// Replaces the objects with those of `list`, unless a list that was requested later has arrived first.
    fn replace(&mut self, list: List, requested_at: Moment, now: Moment) {
        if self.listed_at > Some(requested_at) {
            return;
        }
        self.listed_at = Some(requested_at);
        self.listed_version = list.metadata.resource_version.parse().ok();
        let at = version_number(&list.metadata.resource_version);
        let (items, deleted, arrived_at) = (take(&mut self.items), take(&mut self.deleted), take(&mut self.arrived_at));
        for object in list.items.unwrap_or_default() {
            self.put(object, now);
        }
        // Updates that arrived after the list was requested, especially this client's own writes, may be newer than the list.
        let arrived_since_request = |name: &String| arrived_at.get(name).is_some_and(|arrived_at| *arrived_at >= requested_at);
        for (name, version) in deleted.iter().filter(|(name, version)| arrived_since_request(name) && **version > at) {
            self.delete(name, *version, now);
        }
        for (_, cached) in items.iter().filter(|(name, cached)| arrived_since_request(name) && cached.version() > at) {
            self.put(Object::clone(cached), now);
        }
    }

    fn versions(&self) -> Vec<(String, u64)> {
        self.items.iter().map(|(name, object)| (name.clone(), object.version())).collect()
    }

    fn put(&mut self, object: Object, now: Moment) -> bool {
        let (name, version) = (object.metadata.name.clone(), object.version());
        let newest = self.items.get(&name).map(|cached| cached.version()).max(self.deleted.get(&name).copied());
        if newest.is_some_and(|newest| newest >= version && version != u64::MAX) {
            return false;
        }
        self.deleted.remove(&name);
        self.arrived_at.insert(name.clone(), now);
        self.items.insert(name, Arc::new(object));
        true
    }

    fn delete(&mut self, name: &str, version: u64, now: Moment) {
        if self.items.get(name).is_some_and(|cached| cached.version() > version) {
            return;
        }
        self.items.remove(name);
        self.arrived_at.insert(name.to_owned(), now);
        self.deleted.insert(name.to_owned(), version);
        while self.deleted.len() > REMEMBERED_DELETIONS
            && let Some((name, _)) = self.deleted.pop_first()
        {
            self.arrived_at.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use serde_json::json;

    use super::*;

    #[derive(Debug, Default)]
    struct ManualClock(AtomicU64);

    impl Clock for ManualClock {
        fn now(&self) -> Moment {
            Moment::from_origin(Duration::from_secs(self.0.load(Ordering::Relaxed)))
        }

        fn wall(&self) -> jiff::Timestamp {
            jiff::Timestamp::UNIX_EPOCH
        }
    }

    impl ManualClock {
        fn advance(&self, seconds: u64) {
            self.0.fetch_add(seconds, Ordering::Relaxed);
        }
    }

    fn cache() -> (Cache, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::default());
        (Cache::new(Names::new("s", None, true), Duration::from_secs(30), clock.clone()), clock)
    }

    fn leader(version: u64, annotations: serde_json::Value) -> Object {
        serde_json::from_value(json!({"metadata": {"name": "s", "resourceVersion": version.to_string(), "annotations": annotations}}))
            .unwrap()
    }

    #[test]
    fn lock_expires_one_ttl_after_last_observed_renewal() {
        let (cache, clock) = cache();
        cache.apply(Kind::Objects, leader(1, json!({"leader": "a", "ttl": "10", "renewTime": "yesterday"})));
        clock.advance(10);
        assert_eq!(cache.lock().holder.as_deref(), Some("a"));
        // A change to another annotation does not count as a renewal.
        cache.apply(Kind::Objects, leader(2, json!({"leader": "a", "ttl": "10", "renewTime": "yesterday", "optime": "5"})));
        clock.advance(1);
        assert_eq!(cache.lock().holder, None);
        assert!(cache.lock().object.is_some());
        cache.apply(Kind::Objects, leader(3, json!({"leader": "a", "ttl": "10", "renewTime": "the day before yesterday"})));
        assert_eq!(cache.lock().holder.as_deref(), Some("a"));
        clock.advance(11);
        assert_eq!(cache.lock().holder, None);
    }

    #[test]
    fn lagging_watch_does_not_restore_deleted_object() {
        let (cache, clock) = cache();
        cache.verify(Kind::Objects, serde_json::from_value(json!({"metadata": {"resourceVersion": "5"}})).unwrap(), clock.now());
        cache.apply_event(Kind::Objects, leader(4, json!({"leader": "a"})));
        assert_eq!(cache.lock().holder, None);
        cache.apply_event(Kind::Objects, leader(6, json!({"leader": "b"})));
        assert_eq!(cache.lock().holder.as_deref(), Some("b"));
    }

    #[test]
    fn invalid_ttl_annotation_falls_back_to_local_ttl() {
        for ttl in ["", "many", "0", "-1"] {
            let (cache, clock) = cache();
            cache.apply(Kind::Objects, leader(1, json!({"leader": "a", "ttl": ttl})));
            clock.advance(30);
            assert!(cache.lock().holder.is_some(), "{ttl}");
            clock.advance(1);
            assert!(cache.lock().holder.is_none(), "{ttl}");
        }
    }

    /// Must hold: case 10
    #[test]
    fn stale_updates_deletions_and_lists_are_ignored() {
        let (cache, _) = cache();
        assert!(cache.apply(Kind::Objects, leader(5, json!({"leader": "b"}))));
        assert!(!cache.apply(Kind::Objects, leader(5, json!({"leader": "a"}))));
        assert!(!cache.apply(Kind::Objects, leader(4, json!({"leader": "a"}))));
        cache.remove(Kind::Objects, &leader(4, json!({})));
        let list = |version: &str, items| List {
            metadata: crate::object::Metadata { resource_version: version.to_owned(), ..Default::default() },
            items,
        };
        let now = || cache.clock.now();
        cache.replace(Kind::Objects, list("4", None), now());
        assert_eq!(cache.lock().holder.as_deref(), Some("b"));
        cache.replace(Kind::Objects, list("6", None), now());
        assert!(cache.lock().object.is_none());
    }

    #[test]
    fn later_list_replaces_cache_despite_lower_versions() {
        let (cache, clock) = cache();
        cache.apply(Kind::Objects, leader(500, json!({"leader": "b"})));
        clock.advance(1);
        let restored = List {
            metadata: crate::object::Metadata { resource_version: "90".to_owned(), ..Default::default() },
            items: Some(vec![leader(80, json!({"leader": "a"}))]),
        };
        cache.replace(Kind::Objects, restored, clock.now());
        assert_eq!(cache.lock().holder.as_deref(), Some("a"));
        assert!(cache.apply(Kind::Objects, leader(91, json!({"leader": "c"}))));
    }

    #[test]
    fn stale_response_does_not_restore_deleted_object() {
        let (cache, _) = cache();
        cache.apply(Kind::Objects, leader(5, json!({"leader": "b"})));
        cache.remove(Kind::Objects, &leader(7, json!({"leader": "b"})));
        assert!(!cache.apply(Kind::Objects, leader(6, json!({"leader": "b"}))));
        assert!(cache.apply(Kind::Objects, leader(8, json!({"leader": "b"}))));
    }

    #[test]
    fn not_found_response_keeps_concurrently_cached_object() {
        let (cache, _) = cache();
        cache.apply(Kind::Objects, leader(5, json!({"leader": "b"})));
        cache.record_absent(Kind::Objects, "s", None);
        assert!(cache.lock().object.is_some());
        cache.record_absent(Kind::Objects, "s", Some(&leader(5, json!({}))));
        assert!(cache.lock().object.is_none());
        assert!(cache.apply(Kind::Objects, leader(5, json!({"leader": "b"}))), "it is there after all");
    }

    #[test]
    fn progress_reports_whether_both_watches_are_open() {
        let (cache, _) = cache();
        let objects = cache.mark_watch_open(Kind::Objects);
        assert!(!cache.progress().both_open);
        let pods = cache.mark_watch_open(Kind::Pods);
        assert!(cache.progress().both_open);
        drop(objects);
        assert!(!cache.progress().both_open);
        let _objects = cache.mark_watch_open(Kind::Objects);
        assert!(cache.progress().both_open);
        drop(pods);
        assert!(!cache.progress().both_open);
    }

    #[test]
    fn repeated_version_does_not_advance_watch_progress() {
        let (cache, clock) = cache();
        cache.reported(Kind::Objects, 5);
        let progress = cache.progress();
        assert_eq!((progress.version, progress.at), (5, Some(clock.now())));
        clock.advance(1);
        cache.reported(Kind::Objects, 5);
        cache.reported(Kind::Objects, 4);
        assert_eq!(cache.progress(), progress);
        cache.reported(Kind::Pods, 7);
        assert_eq!(cache.progress(), progress, "pods say nothing of the lock");
    }
}
