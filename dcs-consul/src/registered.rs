//! The Consul store with service registration in Consul's catalog.
//!
//! Registration follows the publication of the member key. A failed registration does not affect the key.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::adapter::KeyValueDcs;
use dcs_core::keys::ClusterPath;
use dcs_core::model::{
    Announcement, ClusterView, FailoverRequest, HandleId, Leader, Lsn, MemberName, MemberRecord, OperationKey, Revision, Sites, Status,
    SyncRecord,
};
use dcs_core::{Acquisition, Clock, Dcs, Deadline, Error, InitializeWrite, Interest, KeyValueStore, Renewal, Timing, Touched, Wake, Write};
use serde_json::{Map, Value};

use crate::api::Service;
use crate::error::Failure;
use crate::service::{Desired, desired, service_id, service_name};
use crate::{Config, Consul};

/// Maximum time that registration may add to publishing the member key.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Opens a cluster in Consul for the member `name` of `scope`. Returns the client, for reloading the token and certificates, and the
/// member's [`Dcs`], which registers the member as a service while `register_service` is on.
///
/// Sends no request.
pub fn open(
    config: Config,
    timing: Timing,
    clock: Arc<dyn Clock>,
    path: ClusterPath,
    scope: &str,
    name: MemberName,
) -> (Arc<Consul>, Arc<dyn Dcs>) {
    let store = Arc::new(Consul::new(config, timing, Arc::clone(&clock)));
    let dcs = register(&store, KeyValueDcs::new(Arc::clone(&store) as _, clock, path, name, timing), scope);
    (store, dcs)
}

/// Wraps `cluster` so that its member is registered as a service while `register_service` is on.
pub(crate) fn register(store: &Arc<Consul>, cluster: KeyValueDcs, scope: &str) -> Arc<dyn Dcs> {
    store.set_session_name(&format!("{scope}-{}", cluster.name()));
    Arc::new(Registered { cluster, store: Arc::clone(store), scope: scope.to_owned(), state: Mutex::default() })
}

/// A [`Dcs`] wrapper that updates the service registration whenever the member key is published.
#[derive(Debug)]
struct Registered {
    cluster: KeyValueDcs,
    store: Arc<Consul>,
    scope: String,
    state: Mutex<State>,
}

/// The outcome of earlier registration attempts.
#[derive(Debug, Default)]
struct State {
    catalogue: Catalogue,
    /// The error of the last attempt, kept so that the same error is not logged again.
    last_error: Option<String>,
    /// Whether registration has ever been enabled, in which case a service may need to be deregistered.
    was_enabled: bool,
}

/// The last known state of the service in Consul's catalog.
#[derive(Debug, Default, PartialEq)]
enum Catalogue {
    /// The catalog may hold a registration, for example from an earlier process.
    #[default]
    Unknown,
    Absent,
    Present(Box<Entry>),
}

/// A registration. A change to any field requires registering again.
#[derive(Clone, Debug, PartialEq)]
struct Entry {
    service: Service,
    /// The number of token changes. The token itself is not stored, because this struct appears in logs.
    token: u64,
    /// After a session change, the Consul agent may have restarted and lost the registration.
    session: Option<HandleId>,
}

/// A pending change to the catalog.
#[derive(Debug, PartialEq)]
enum Task {
    Register(Box<Entry>),
    Deregister,
}

impl Registered {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn task(&self, record: &MemberRecord) -> Option<Task> {
        let settings = self.store.registration();
        let mut state = self.state();
        if settings.enabled && !state.was_enabled {
            state.was_enabled = true;
            self.warn_about_name();
        }
        let desired = if settings.enabled {
            desired(&self.scope, self.cluster.name().as_str(), record, &settings, self.store.sessions.session_ttl())
        } else if state.was_enabled {
            Desired::Absent
        } else {
            Desired::Unchanged
        };
        match desired {
            Desired::Unchanged => None,
            Desired::Undetermined(what) => {
                warn_once(&mut state, format!("its member record lacks {what}"));
                None
            }
            Desired::Absent => (state.catalogue != Catalogue::Absent).then_some(Task::Deregister),
            Desired::Registered(service) => {
                let session = self.store.handle().map(|handle| handle.id);
                let entry = Box::new(Entry { service: *service, token: self.store.client.token_changes(), session });
                (!matches!(&state.catalogue, Catalogue::Present(current) if *current == entry)).then_some(Task::Register(entry))
            }
        }
    }

    fn warn_about_name(&self) {
        let name = service_name(&self.scope);
        if name != self.scope {
            tracing::warn!("using {name} as the service's name in Consul instead of the scope {}", self.scope);
        }
    }

    async fn update(&self, record: &MemberRecord, deadline: Deadline) {
        let Some(task) = self.task(record) else { return };
        let deadline = deadline.at_most(REGISTRATION_TIMEOUT);
        let id = service_id(&self.scope, self.cluster.name().as_str());
        let outcome = match &task {
            Task::Register(entry) => self.store.client.register(&entry.service, deadline).await,
            Task::Deregister => self.store.client.deregister(&id, deadline).await,
        };
        self.record_outcome(task, &id, outcome);
    }

    fn record_outcome(&self, task: Task, id: &str, outcome: Result<(), Failure>) {
        let mut state = self.state();
        if let Err(failure) = outcome {
            // The Consul agent's state is now unknown, so the next update sends the request again.
            state.catalogue = Catalogue::Unknown;
            warn_once(&mut state, failure.cause.to_string());
            return;
        }
        state.last_error = None;
        state.catalogue = match task {
            Task::Register(entry) => {
                tracing::info!(service = entry.service.name, id, tags = ?entry.service.tags, "registered in Consul as a service");
                Catalogue::Present(entry)
            }
            Task::Deregister => {
                tracing::info!(id, "deregistered the service from Consul");
                Catalogue::Absent
            }
        };
    }
}

/// Logs a warning, unless it repeats the previous one and no attempt has succeeded since.
fn warn_once(state: &mut State, reason: String) {
    if state.last_error.as_ref() != Some(&reason) {
        tracing::warn!(reason, "the member cannot be registered in Consul as a service");
        state.last_error = Some(reason);
    }
}

#[deny(clippy::missing_trait_methods, reason = "a wrapper must forward the provided methods too")]
#[async_trait]
impl Dcs for Registered {
    fn store_name(&self) -> &'static str {
        self.cluster.store_name()
    }

    async fn load(&self, deadline: Deadline) -> Result<ClusterView, Error> {
        self.cluster.load(deadline).await
    }

    async fn load_with_operation(&self, deadline: Deadline) -> Result<(ClusterView, OperationKey), Error> {
        self.cluster.load_with_operation(deadline).await
    }

    async fn attempt_to_acquire_leader(&self, deadline: Deadline) -> Result<Acquisition, Error> {
        self.cluster.attempt_to_acquire_leader(deadline).await
    }

    async fn renew_leader(&self, seen: &Leader, deadline: Deadline) -> Result<Renewal, Error> {
        self.cluster.renew_leader(seen, deadline).await
    }

    async fn take_leader(&self, deadline: Deadline) -> Result<Acquisition, Error> {
        self.cluster.take_leader(deadline).await
    }

    async fn release_leader(&self, last_lsn: Option<Lsn>, deadline: Deadline) -> Result<bool, Error> {
        self.cluster.release_leader(last_lsn, deadline).await
    }

    async fn alarms(&self, deadline: Deadline) -> Result<Vec<String>, Error> {
        self.cluster.alarms(deadline).await
    }

    async fn hosts(&self, deadline: Deadline) -> Result<usize, Error> {
        self.cluster.hosts(deadline).await
    }

    fn rollbacks(&self) -> u64 {
        self.cluster.rollbacks()
    }

    async fn evict_leader(&self, seen: &Leader, deadline: Deadline) -> Result<bool, Error> {
        self.cluster.evict_leader(seen, deadline).await
    }

    async fn touch_member(&self, record: &MemberRecord, deadline: Deadline) -> Result<Touched, Error> {
        let touched = self.cluster.touch_member(record, deadline).await?;
        self.update(record, deadline).await;
        Ok(touched)
    }

    async fn initialize(&self, how: InitializeWrite, system_id: &str, deadline: Deadline) -> Result<Write, Error> {
        self.cluster.initialize(how, system_id, deadline).await
    }

    async fn cancel_initialization(&self, deadline: Deadline) -> Result<(), Error> {
        self.cluster.cancel_initialization(deadline).await
    }

    async fn set_failover(&self, request: &FailoverRequest, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.cluster.set_failover(request, expected, deadline).await
    }

    async fn set_config(&self, config: &Map<String, Value>, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.cluster.set_config(config, expected, deadline).await
    }

    async fn set_operation(&self, text: &str, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.cluster.set_operation(text, expected, deadline).await
    }

    async fn set_sync(&self, sync: &SyncRecord, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.cluster.set_sync(sync, expected, deadline).await
    }

    async fn delete_sync(&self, expected: Option<&Revision>, deadline: Deadline) -> Result<bool, Error> {
        self.cluster.delete_sync(expected, deadline).await
    }

    fn set_site(&self, site: &str) {
        self.cluster.set_site(site);
    }

    fn sites(&self) -> Sites {
        self.cluster.sites()
    }

    async fn set_failover_to_site(&self, request: &FailoverRequest, site: &str, deadline: Deadline) -> Result<Write, Error> {
        self.cluster.set_failover_to_site(request, site, deadline).await
    }

    fn announcement(&self) -> Option<Announcement> {
        self.cluster.announcement()
    }

    async fn announce(&self, announcement: &Announcement, deadline: Deadline) -> Result<bool, Error> {
        self.cluster.announce(announcement, deadline).await
    }

    async fn update_announcement(&self, announcement: &Announcement, deadline: Deadline) -> Result<bool, Error> {
        self.cluster.update_announcement(announcement, deadline).await
    }

    fn member_name(&self) -> Option<&MemberName> {
        self.cluster.member_name()
    }

    fn has_scope(&self, scope: &str) -> bool {
        self.cluster.has_scope(scope)
    }

    fn key_value_store(&self) -> Option<Arc<dyn KeyValueStore>> {
        self.cluster.key_value_store()
    }

    async fn set_history(&self, history: &Value, deadline: Deadline) -> Result<(), Error> {
        self.cluster.set_history(history, deadline).await
    }

    async fn write_status(&self, status: &Status, legacy_optime: bool, deadline: Deadline) -> Result<bool, Error> {
        self.cluster.write_status(status, legacy_optime, deadline).await
    }

    async fn write_failsafe(&self, members: &Map<String, Value>, deadline: Deadline) -> Result<bool, Error> {
        self.cluster.write_failsafe(members, deadline).await
    }

    async fn groups(&self, deadline: Deadline) -> Result<BTreeSet<u32>, Error> {
        self.cluster.groups(deadline).await
    }

    async fn delete_cluster(&self, deadline: Deadline) -> Result<(), Error> {
        self.cluster.delete_cluster(deadline).await
    }

    async fn wait(&self, interest: Interest, timeout: Duration) -> Wake {
        self.cluster.wait(interest, timeout).await
    }

    fn wake(&self) {
        self.cluster.wake();
    }

    fn timing(&self) -> Option<Timing> {
        self.cluster.timing()
    }

    fn set_timing(&self, timing: Timing) {
        self.cluster.set_timing(timing);
    }
}
