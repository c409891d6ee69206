//! The [`Dcs`] implementation for Kubernetes.

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use dcs_core::model::{
    Announcement, ClusterView, FailoverRequest, Leader, Lsn, MemberName, MemberRecord, OperationKey, Revision, Sites, Status, SyncRecord,
};
use dcs_core::own_writes::OwnWrites;
use dcs_core::rollback::Detector;
use dcs_core::tries::{Jitter, Tries};
use dcs_core::{
    Acquisition, Clock, Dcs, Deadline, Error, ErrorKind, Fate, InitializeWrite, Interest, LeaderLease, Renewal, Timing, Touched, Wake,
    Write, codec,
};
use http::Method;
use serde_json::{Map, Value};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

use crate::cache::{Cache, Content, Kind};
use crate::client::{ApiRequest, Client};
use crate::config::Config;
use crate::error::{Class, Failure, STORE};
use crate::freshness::Freshness;
use crate::known::KnownState;
use crate::object::{Annotations, Names, Object, annotation};
use crate::paths::Paths;
use crate::shared::{Once, Shared};
use crate::view::{operation_of, view_of};
use crate::watch::{both_listed, list, run};

/// The kind of client that uses the store, which determines how loads are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    /// An agent: runs watches and serves loads from the watch cache.
    Agent,
    /// The control tool: lists all objects and pods on every load.
    ControlTool,
}

/// A client for one cluster's state in Kubernetes, used by one member or by the control tool. It connects on first use, which requires a
/// tokio runtime.
pub struct Kubernetes {
    pub(crate) shared: Arc<Shared>,
    who: Who,
    /// The watch tasks, once started. They are aborted when the store is dropped.
    watches: Mutex<Vec<AbortHandle>>,
    /// Tracks whether the watch cache can replace a direct read.
    freshness: Mutex<Freshness>,
    /// Holds at most one permit, so a wake-up between waits ends the next wait.
    pub(crate) wake: Notify,
    pub(crate) known: Mutex<Option<KnownState>>,
    pub(crate) claimed: Mutex<Option<(Annotations, LeaderLease)>>,
    pub(crate) site: Mutex<Option<String>>,
    /// Damaged values that have already been logged, so that each is logged once.
    reported: Mutex<HashSet<String>>,
    /// Whether the Service that protects the Endpoints from garbage collection still has to be created.
    service_is_due: Mutex<bool>,
}

impl Kubernetes {
    /// Creates a client for the cluster `scope` (with Citus, for its `group`) that acts as the member `name`. The member's pod must have
    /// the same name. Leases are measured on `clock`. Does no I/O.
    pub fn new(config: Config, scope: &str, group: Option<u32>, name: MemberName, timing: Timing, clock: Arc<dyn Clock>, who: Who) -> Self {
        let names = Names::new(scope, group, config.use_endpoints);
        let paths = Paths::new(&config, scope, group);
        let bypass = config.bypass && who == Who::Agent;
        let client = Client::new(config.access.clone(), bypass, config.retriable.clone(), timing, Arc::clone(&clock));
        let service_is_due = config.use_endpoints && who == Who::Agent;
        let shared = Shared {
            cache: Cache::new(names.clone(), timing.ttl, Arc::clone(&clock)),
            names,
            paths,
            name,
            client,
            clock,
            jitter: Jitter::default(),
            timing: Mutex::new(timing),
            relist: watch::Sender::new(0),
            detector: Detector::new(STORE),
            own_writes: OwnWrites::default(),
            once: Once::default(),
            config: Mutex::new(config),
        };
        Self {
            shared: Arc::new(shared),
            who,
            watches: Mutex::default(),
            freshness: Mutex::default(),
            wake: Notify::new(),
            known: Mutex::default(),
            claimed: Mutex::default(),
            site: Mutex::default(),
            reported: Mutex::default(),
            service_is_due: Mutex::new(service_is_due),
        }
    }

    /// Applies the reloadable settings: credentials, certificates, `bypass_api_service`, `retriable_http_codes`, `pod_ip` and `ports`.
    /// Names and labels are not reloaded, because a role label that is no longer updated would route a Service to a former primary.
    ///
    /// # Errors
    ///
    /// Returns an error, and changes nothing, if the new certificates or credentials cannot be read within `retry_timeout`.
    pub async fn set_access(&self, config: &Config) -> Result<(), Error> {
        let client = &self.shared.client;
        client.check_access(&config.access).await.map_err(|failure| failure.into_error("read the credentials"))?;
        client.set_access(config.access.clone(), config.bypass && self.who == Who::Agent, config.retriable.clone());
        let mut own = self.shared.config.lock().unwrap_or_else(PoisonError::into_inner);
        own.pod_ip = config.pod_ip.clone();
        own.ports = config.ports.clone();
        Ok(())
    }

    /// Returns the `host:port` of the current API server, or `None` before the first request.
    pub fn server(&self) -> Option<String> {
        self.shared.client.server()
    }

    pub(crate) fn tries(&self, operation: &'static str, deadline: Deadline) -> Tries<'_> {
        Tries::new(STORE, operation, deadline, &self.shared.jitter)
    }

    /// Starts the watch tasks unless they are already running.
    pub(crate) fn watch(&self) {
        let mut watches = self.watches.lock().unwrap_or_else(PoisonError::into_inner);
        if watches.is_empty() {
            for kind in [Kind::Objects, Kind::Pods] {
                watches.push(tokio::spawn(run(Arc::clone(&self.shared), kind)).abort_handle());
            }
        }
    }

    /// Restarts the watches after they were found stale. The next load queries the server.
    pub(crate) fn restart_watches(&self) {
        self.freshness().mark_stale();
        self.shared.relist.send_modify(|times| *times += 1);
    }

    /// Ensures that the cache is populated. An agent waits for its watch tasks to list; the control tool sends the lists itself.
    pub(crate) async fn ensure_listed(&self, deadline: Deadline) -> Result<(), Failure> {
        match self.who {
            Who::Agent => {
                self.watch();
                both_listed(&self.shared, deadline).await
            }
            Who::ControlTool if self.shared.cache.is_listed() == Ok(true) => Ok(()),
            Who::ControlTool => self.list_everything(deadline).await,
        }
    }

    async fn list_everything(&self, deadline: Deadline) -> Result<(), Failure> {
        let (objects, pods) = tokio::join!(list(&self.shared, Kind::Objects, deadline), list(&self.shared, Kind::Pods, deadline));
        objects.and(pods).map(drop)
    }

    /// Reads one object from the server and updates the cache.
    pub(crate) async fn read(&self, name: &str, deadline: Deadline) -> Result<Option<Arc<Object>>, Failure> {
        let cached = self.shared.cache.get(Kind::Objects, name);
        let request = ApiRequest::get(self.shared.paths.object(name));
        let baseline = self.shared.baseline(Kind::Objects);
        match self.shared.client.call::<Object>(&request, deadline).await {
            Ok(object) => {
                self.shared.check_object(&baseline, &object);
                if self.rollbacks() == baseline.rollbacks() {
                    self.shared.cache.apply(Kind::Objects, object);
                } else {
                    self.verify(Kind::Objects, deadline).await?;
                }
                Ok(self.shared.cache.get(Kind::Objects, name))
            }
            Err(failure) if failure.class == Class::Absent => {
                if cached.is_some() {
                    // Only a list can distinguish a deleted object from a rollback.
                    self.verify(Kind::Objects, deadline).await?;
                }
                self.shared.cache.record_absent(Kind::Objects, name, cached.as_deref());
                Ok(self.shared.cache.get(Kind::Objects, name))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Sends `request`, which writes `annotations` to the object `name`, and caches the response.
    pub(crate) async fn write(
        &self,
        name: &str,
        annotations: &Annotations,
        request: &ApiRequest,
        deadline: Deadline,
    ) -> Result<Arc<Object>, Failure> {
        let (own, rollbacks) = (self.shared.own_writes.begin(name), self.rollbacks());
        let object: Object = self.shared.client.call(request, deadline).await?;
        self.shared.record_change(rollbacks, Kind::Objects, &object);
        self.shared.cache.apply(Kind::Objects, object.clone());
        self.record_own_write(&object, annotations);
        drop(own);
        Ok(Arc::new(object))
    }

    /// Sends a patch of this member's pod and caches the response. Changes to its own pod never wake a member.
    pub(crate) async fn write_pod(&self, request: &ApiRequest, deadline: Deadline) -> Result<(), Failure> {
        let object: Object = self.shared.client.call(request, deadline).await?;
        self.shared.cache.apply(Kind::Pods, object);
        Ok(())
    }

    /// Marks these annotations of a write response as known, so that they wake no waiter. The cache may be newer by now, and other clients
    /// may have written the rest of the object.
    pub(crate) fn record_own_write(&self, written: &Object, annotations: &Annotations) {
        if let Some(known) = self.known().as_mut() {
            known.record_write(written, annotations, &self.shared.names);
        }
    }

    pub(crate) fn known(&self) -> MutexGuard<'_, Option<KnownState>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes one attempt to load the cluster.
    async fn load_once(&self, deadline: Deadline) -> Result<Content, Failure> {
        let content = match self.who {
            Who::Agent => {
                let rollbacks = self.rollbacks();
                self.ensure_listed(deadline).await?;
                self.shared.client.refresh_servers(deadline).await;
                self.verify_if_due(deadline).await?;
                let content = match self.load_from_cache() {
                    Some(content) => content,
                    None => self.load_from_server(deadline).await?,
                };
                if self.rollbacks() != rollbacks {
                    // The content may mix state from before and after the rollback. The next attempt lists everything.
                    return Err(Failure::not_sent("the store was rolled back during the load"));
                }
                content
            }
            Who::ControlTool => {
                self.list_everything(deadline).await?;
                self.shared.cache.content()
            }
        };
        *self.known() = Some(KnownState::of(&content));
        Ok(content)
    }

    /// Returns the cached content if it is fresh and the lock is held. Both are checked on one snapshot, because the lock may expire at any
    /// moment. The holder may be this member: its next renewal is conditional on the cached version, which proves more than a read.
    fn load_from_cache(&self) -> Option<Content> {
        let now = self.shared.clock.now();
        let mut freshness = self.freshness();
        let progress = self.shared.cache.progress();
        let content = self.shared.cache.content();
        if content.holder.is_none() || !freshness.is_fresh(progress, self.shared.timing().loop_wait, now) {
            return None;
        }
        freshness.record_load(now);
        Some(content)
    }

    /// Reads the leader object from the server and takes the other objects from the cache. Such a load requires a responsive server,
    /// returns the current lock, and detects a stalled watch.
    async fn load_from_server(&self, deadline: Deadline) -> Result<Content, Failure> {
        // Mark the cache stale first, in case the read fails or is cancelled.
        self.freshness().mark_stale();
        let version = match self.read(&self.shared.names.leader, deadline).await {
            Ok(object) => object.map_or(0, |object| object.version()),
            Err(failure) if failure.class == Class::Denied && !failure.is_transient() => {
                self.shared.once.log("get", || {
                    tracing::warn!(error = %failure.cause, "reading the leader object is forbidden; relying on the watch");
                });
                return Ok(self.shared.cache.content());
            }
            Err(failure) => return Err(failure),
        };
        let now = self.shared.clock.now();
        let watch_version = self.shared.cache.progress().version;
        let is_stalled = {
            let mut freshness = self.freshness();
            freshness.record_load(now);
            freshness.is_stalled(version, watch_version, self.shared.timing().loop_wait, now)
        };
        if is_stalled {
            tracing::info!("the watch cache differs from the API server; listing again");
            self.restart_watches();
        }
        Ok(self.shared.cache.content())
    }

    fn freshness(&self) -> MutexGuard<'_, Freshness> {
        self.freshness.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logs each damaged value once.
    fn report_damages(&self, view: &ClusterView) {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::take(&mut *reported);
        for damage in &view.damages {
            let now = format!("{}: {}", damage.key, damage.problem);
            if !before.contains(&now) {
                tracing::warn!(key = damage.key, "a value in {STORE} cannot be used: {}", damage.problem);
            }
            reported.insert(now);
        }
    }

    /// Creates the Service for the config Endpoints if necessary. Kubernetes garbage-collects Endpoints that have no Service of the same
    /// name. Collection is not immediate, so this waits at most a second and does not delay other work.
    pub(crate) async fn ensure_service(&self, deadline: Deadline) {
        if !*self.service_is_due.lock().unwrap_or_else(PoisonError::into_inner) {
            return;
        }
        let deadline = deadline.at_most(Duration::from_secs(1));
        let request = ApiRequest {
            method: Method::POST,
            path: self.shared.paths.services(),
            body: Some(("application/json", self.shared.paths.service(&self.shared.names.config))),
        };
        let done = match self.shared.client.call::<Object>(&request, deadline).await {
            Ok(_) => true,
            Err(failure) if failure.class == Class::Conflict => true,
            Err(failure) if failure.class == Class::Denied => {
                tracing::info!(
                    service = self.shared.names.config,
                    "creating the Service is forbidden; it has to exist already, or the Endpoints of the same name will be collected"
                );
                true
            }
            Err(failure) => {
                tracing::info!(error = %failure.cause, service = self.shared.names.config, "the Service could not be created; retrying in the next cycle");
                false
            }
        };
        if done {
            *self.service_is_due.lock().unwrap_or_else(PoisonError::into_inner) = false;
        }
    }

    /// Schedules the creation of the Service. The objects are being recreated, so the Service may be missing too.
    pub(crate) fn service_may_be_due(&self) {
        if self.shared.paths.use_endpoints {
            *self.service_is_due.lock().unwrap_or_else(PoisonError::into_inner) = true;
        }
    }

    /// Builds a patch of `annotations` and the optional field `more` for the object `name`, whose last known state is `current`.
    ///
    /// Only existing annotations are removed. Servers before about 1.26 turn a removal on an object without annotations into an empty
    /// annotation, and an empty `initialize` means a bootstrap is running. A removal therefore carries the resource version that was seen.
    pub(crate) fn patch(
        &self,
        name: &str,
        current: Option<&Object>,
        annotations: &Annotations,
        version: Option<&str>,
        more: Option<(&str, Value)>,
    ) -> ApiRequest {
        let exists = |name: &str| current.is_some_and(|object| object.annotation(name).is_some());
        let changes = annotations.iter().filter(|(name, value)| value.is_some() || exists(name)).cloned().collect();
        let body = self.shared.paths.body(name, &changes, version, more);
        ApiRequest {
            method: Method::PATCH,
            path: self.shared.paths.object(name),
            body: Some(("application/strategic-merge-patch+json", body)),
        }
    }

    /// Builds a request that creates the object `name` with `annotations` and the optional field `more`.
    pub(crate) fn create(&self, name: &str, annotations: &Annotations, more: Option<(&str, Value)>) -> ApiRequest {
        let present = annotations.iter().filter(|(_, value)| value.is_some()).cloned().collect();
        let body = self.shared.paths.body(name, &present, None, more);
        ApiRequest { method: Method::POST, path: self.shared.paths.objects(), body: Some(("application/json", body)) }
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        for watch in self.watches.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            watch.abort();
        }
    }
}

impl fmt::Debug for Kubernetes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kubernetes")
            .field("namespace", &self.shared.paths.namespace)
            .field("leader", &self.shared.names.leader)
            .field("name", &self.shared.name)
            .field("who", &self.who)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl Dcs for Kubernetes {
    fn store_name(&self) -> &'static str {
        STORE
    }

    async fn load(&self, deadline: Deadline) -> Result<ClusterView, Error> {
        Ok(self.load_with_operation(deadline).await?.0)
    }

    async fn load_with_operation(&self, deadline: Deadline) -> Result<(ClusterView, OperationKey), Error> {
        let mut tries = self.tries("load the cluster", deadline);
        loop {
            match self.load_once(deadline).await {
                Ok(content) => {
                    let view = view_of(&content);
                    self.report_damages(&view);
                    return Ok((view, operation_of(&content)));
                }
                Err(failure) => try_again(&mut tries, failure, "load the cluster").await?,
            }
        }
    }

    async fn attempt_to_acquire_leader(&self, deadline: Deadline) -> Result<Acquisition, Error> {
        self.acquire(deadline).await
    }

    async fn renew_leader(&self, _seen: &Leader, deadline: Deadline) -> Result<Renewal, Error> {
        self.renew(deadline).await
    }

    /// Behaves like a normal acquisition, because a held lock cannot be taken safely.
    async fn take_leader(&self, deadline: Deadline) -> Result<Acquisition, Error> {
        self.acquire(deadline).await
    }

    async fn release_leader(&self, last_lsn: Option<Lsn>, deadline: Deadline) -> Result<bool, Error> {
        self.release(last_lsn, deadline).await
    }

    fn rollbacks(&self) -> u64 {
        self.shared.detector.count()
    }

    async fn evict_leader(&self, seen: &Leader, deadline: Deadline) -> Result<bool, Error> {
        self.evict(seen, deadline).await
    }

    fn set_site(&self, site: &str) {
        *self.site.lock().unwrap_or_else(PoisonError::into_inner) = Some(site.to_owned());
    }

    fn sites(&self) -> Sites {
        let names = &self.shared.names;
        let read = |object: &str, name| {
            self.shared.cache.get(Kind::Objects, object)?.annotation(name).filter(|site| !site.is_empty()).map(str::to_owned)
        };
        Sites { current: read(&names.leader, annotation::CURRENT_SITE), requested: read(&names.failover, annotation::SITE) }
    }

    async fn set_failover_to_site(&self, request: &FailoverRequest, site: &str, deadline: Deadline) -> Result<Write, Error> {
        self.write_failover(request, Some(site), None, deadline).await
    }

    fn announcement(&self) -> Option<Announcement> {
        Announcement::decode(self.known().as_ref()?.term.as_ref()?.as_bytes())
    }

    async fn announce(&self, announcement: &Announcement, deadline: Deadline) -> Result<bool, Error> {
        self.write_announcement(announcement, false, deadline).await
    }

    async fn update_announcement(&self, announcement: &Announcement, deadline: Deadline) -> Result<bool, Error> {
        self.write_announcement(announcement, true, deadline).await
    }

    fn member_name(&self) -> Option<&MemberName> {
        Some(&self.shared.name)
    }

    fn has_scope(&self, scope: &str) -> bool {
        Names::new(scope, None, self.shared.paths.use_endpoints).leader == self.shared.names.leader
    }

    async fn touch_member(&self, record: &MemberRecord, deadline: Deadline) -> Result<Touched, Error> {
        self.touch(record, deadline).await
    }

    async fn initialize(&self, how: InitializeWrite, system_id: &str, deadline: Deadline) -> Result<Write, Error> {
        self.write_initialize(how, system_id, deadline).await
    }

    async fn cancel_initialization(&self, deadline: Deadline) -> Result<(), Error> {
        self.remove_initialize(deadline).await
    }

    async fn set_failover(&self, request: &FailoverRequest, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.write_failover(request, None, expected, deadline).await
    }

    async fn set_config(&self, config: &Map<String, Value>, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.write_config(&Value::Object(config.clone()).to_string(), expected, deadline).await
    }

    async fn set_operation(&self, text: &str, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.write_operation(text, expected, deadline).await
    }

    async fn set_sync(&self, sync: &SyncRecord, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.write_sync(sync, expected, deadline).await
    }

    async fn delete_sync(&self, expected: Option<&Revision>, deadline: Deadline) -> Result<bool, Error> {
        self.clear_sync(expected, deadline).await
    }

    async fn set_history(&self, history: &Value, deadline: Deadline) -> Result<(), Error> {
        self.write_history(&history.to_string(), deadline).await
    }

    /// Ignores `legacy_optime`, because Kubernetes has no separate legacy key for the leader's position.
    async fn write_status(&self, status: &Status, _legacy_optime: bool, deadline: Deadline) -> Result<bool, Error> {
        self.write_changed_status(status, deadline).await
    }

    async fn write_failsafe(&self, members: &Map<String, Value>, deadline: Deadline) -> Result<bool, Error> {
        self.write_changed_failsafe(members, deadline).await
    }

    async fn groups(&self, deadline: Deadline) -> Result<BTreeSet<u32>, Error> {
        const OPERATION: &str = "list the groups";
        let mut tries = self.tries(OPERATION, deadline);
        loop {
            match self.groups_once(deadline).await {
                Ok(groups) => return Ok(groups),
                Err(failure) => try_again(&mut tries, failure, OPERATION).await?,
            }
        }
    }

    /// Deletes the objects. Pods and their annotations are left alone.
    async fn delete_cluster(&self, deadline: Deadline) -> Result<(), Error> {
        self.delete_objects(deadline).await
    }

    async fn wait(&self, interest: Interest, timeout: Duration) -> Wake {
        self.wait_for(interest, timeout).await
    }

    fn wake(&self) {
        self.wake.notify_one();
    }

    fn timing(&self) -> Option<Timing> {
        Some(self.shared.timing())
    }

    fn set_timing(&self, timing: Timing) {
        self.shared.client.set_timing(timing);
        self.shared.cache.set_ttl(timing.ttl);
        let before = std::mem::replace(&mut *self.shared.timing.lock().unwrap_or_else(PoisonError::into_inner), timing);
        if before.ttl != timing.ttl {
            // The lock carries the old ttl until the next renewal, so start the next cycle now.
            self.wake();
        }
    }
}

/// Waits before the next attempt, honoring `Retry-After`. Returns the error if it is permanent or no time remains.
pub(crate) async fn try_again(tries: &mut Tries<'_>, failure: Failure, operation: &'static str) -> Result<(), Error> {
    let (pause, is_transient) = (failure.pause, failure.is_transient());
    let error = failure.into_error(operation);
    if is_transient { tries.again(error, pause).await } else { tries.after(error).await }
}

/// Returns the error for a write whose outcome could not be determined before the deadline.
pub(crate) fn undecided(operation: &'static str, message: &'static str) -> Error {
    Error::new(STORE, operation, ErrorKind::Unavailable, Fate::Unknown).because(message)
}

/// Serializes `value` as a request body.
pub(crate) fn json_bytes(value: &Value) -> Bytes {
    Bytes::from(value.to_string())
}

/// Converts a status to annotations. The annotation for an empty field is removed.
pub(crate) fn status_annotations(status: &Status) -> Annotations {
    use crate::object::annotation::{OPTIME, RETAIN_SLOTS, SLOTS};
    let Ok(Value::Object(mut parts)) = serde_json::from_str(&codec::encode_status(status)) else { return Annotations::new() };
    let mut text = |name: &str| parts.remove(name).map(|value| value.to_string());
    vec![(OPTIME, text("optime")), (SLOTS, text("slots")), (RETAIN_SLOTS, text("retain_slots"))]
}
