//! State shared by all requests.

use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use axum::body::Body;
use dcs_core::Deadline;
use dcs_core::model::ClusterView;
use ha_engine::EngineHandle;
use ha_engine::ports::Peers;
use http::{HeaderMap, StatusCode};
use serde_json::{Map, Value};

use super::auth::Access;
use super::body::{Budget, Presence, read_object};
use super::cache::Cache;
use super::host::Host;
use super::reply::{Decoration, Reply};
use crate::config::stores::RaftNode;
use crate::config::{RestApiSettings, RestTimeouts};
use crate::format::cluster::Modes;

/// State derived from the settings. A reload replaces it.
#[derive(Clone, Debug, Default)]
pub(super) struct LiveSettings {
    pub(super) access: Access,
    pub(super) decoration: Decoration,
    pub(super) timeouts: RestTimeouts,
}

impl LiveSettings {
    /// Builds the state from `settings`, resolving host names.
    pub(super) async fn new(settings: &RestApiSettings, timeouts: RestTimeouts) -> Self {
        Self { access: Access::new(settings).await, decoration: Decoration::new(settings), timeouts }
    }
}

/// State shared by all requests. No lock is held across an await.
pub(super) struct App {
    pub(super) handle: EngineHandle,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) cache: Cache,
    /// This agent's embedded Raft node.
    pub(super) raft: Option<RaftNode>,
    pub(super) host: Option<Host>,
    pub(super) budget: Budget,
    live: RwLock<Arc<LiveSettings>>,
}

impl App {
    pub(super) fn new(handle: EngineHandle, peers: Arc<dyn Peers>, raft: Option<RaftNode>, host: Option<Host>, live: LiveSettings) -> Self {
        let cache = Cache::new(handle.clone());
        let cache = if host.is_some() { cache.with_start_time() } else { cache };
        Self { handle, peers, cache, raft, host, budget: Budget::new(), live: RwLock::new(Arc::new(live)) }
    }

    pub(super) fn live(&self) -> Arc<LiveSettings> {
        Arc::clone(&self.live.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn set_live(&self, live: LiveSettings) {
        *self.live.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(live);
    }

    /// Reads a request's body within `restapi.request_timeout`, or returns the error page.
    pub(super) async fn read_object(&self, headers: &HeaderMap, body: Body, presence: Presence) -> Result<Map<String, Value>, Reply> {
        let limit = self.live().timeouts.request;
        read_object(headers, body, presence, limit).await
    }

    /// Returns the deadline for one request's store operations.
    pub(super) fn store_deadline(&self) -> Deadline {
        Deadline::after(self.handle.snapshot().settings.global.retry_timeout)
    }

    /// Reads the cluster from the store.
    ///
    /// # Errors
    ///
    /// The error response for an unavailable store.
    pub(super) async fn load(&self, deadline: Deadline) -> Result<Arc<ClusterView>, Reply> {
        self.handle.load_view(deadline).await.map(Arc::new).map_err(|error| self.store_failed(&error))
    }

    /// Returns the engine's view of the cluster, or reads the store if that view is too old.
    ///
    /// # Errors
    ///
    /// As for [`App::load`].
    pub(super) async fn view(&self) -> Result<Arc<ClusterView>, Reply> {
        let snapshot = self.handle.snapshot();
        match snapshot.fresh_view(self.handle.clock().now()) {
            // Prefer `last_view`, which can be newer: a cycle acts on the view that it has loaded before it publishes a snapshot.
            Some(view) => Ok(self.handle.last_view().unwrap_or_else(|| Arc::clone(view))),
            None => self.load(self.store_deadline()).await,
        }
    }

    /// Returns the modes in `view`, or the last known ones if it has no readable configuration.
    pub(super) fn modes(&self, view: &ClusterView) -> Modes {
        Modes::of_view(view, Modes::from(&self.handle.snapshot().settings.global))
    }

    /// Returns the error response for a store error.
    pub(super) fn store_failed(&self, error: &dcs_core::Error) -> Reply {
        failed(StatusCode::SERVICE_UNAVAILABLE, error)
    }

    /// Returns the error response for a write that failed or has an unknown outcome.
    pub(super) fn write_failed(&self, error: &dcs_core::Error) -> Reply {
        failed(StatusCode::BAD_GATEWAY, error)
    }

    /// Wakes the engine, and waits until it has loaded the cluster again. By then, the cycle that was in progress has ended.
    pub(super) async fn next_load(&self) {
        let (now, mut snapshots) = (self.handle.clock().now(), self.handle.subscribe());
        self.handle.wake();
        let _ = snapshots.wait_for(|snapshot| snapshot.view_loaded_at > Some(now)).await;
    }

    /// Returns the error response for a request that needs the engine after it has stopped.
    pub(super) fn engine_gone(&self) -> Reply {
        Reply::error_page(StatusCode::SERVICE_UNAVAILABLE, ha_engine::EngineGone.to_string())
    }
}

fn failed(status: StatusCode, error: &dcs_core::Error) -> Reply {
    tracing::warn!("A REST API request failed: {}", error.chain());
    Reply::error_page(status, format!("{error}, see the log of the agent"))
}

impl fmt::Debug for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("App").field("me", &self.handle.me).finish_non_exhaustive()
    }
}
