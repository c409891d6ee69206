//! Starts, reloads and shuts down an agent.
//!
//! ```text
//!   configuration ─► store, PostgreSQL, peers ─► engine starts ─► REST API ─► engine runs
//!   SIGHUP, POST /reload ─► engine reloads the files ─► store, REST API, peers and log are updated
//!   changed certificate files ─► store, REST API and peers are updated; PostgreSQL reloads
//!   SIGTERM, SIGINT ─► routers drain ─► REST API stops ─► engine stops PostgreSQL and releases the lock
//! ```

pub(crate) mod builder;
pub(crate) mod guard;
mod lifetime;
mod operation;
mod reload;
mod renewals;
mod running;
#[cfg(feature = "raft")]
#[cfg(test)]
mod tests;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use dcs_core::{Clock, Dcs, chain};
use ha_engine::EngineHandle;
use ha_engine::admin::Operator;
use ha_engine::driver::{Ended, Engine, Parts};
use ha_engine::postgres::{LocalPostgres, umask};
use ha_engine::settings::{EffectiveSettings, SettingsError, SettingsSource};
use ha_engine::watchdog::MachineWatchdog;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};

use self::builder::{AgentBuilder, Process};
use self::lifetime::{Lifetime, StopOnDrop};
use self::operation::{AgentHost, OperatorTask};
use self::reload::{Link, ReloadingSource};
use self::renewals::{Renewals, Watched};
use self::running::Running;
use crate::certificates::{Files, keep_server_current, log_expiry};
use crate::client::http::{HttpClientError, HttpClientSettings};
use crate::client::peers::HttpPeers;
use crate::config::{AgentSettings, ConfigError, CtlSettings, LocalConfig, RestApiSettings, RestTimeouts, stores};
use crate::node::rest::{self, RestError, RestServer};
use crate::process::clock::AlarmClock;
use crate::telemetry::LogHandle;
use crate::volumes::{member_file, reserve};

/// The reason why an agent could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The store cannot be used.
    #[error(transparent)]
    Store(#[from] crate::config::KeyError),
    /// The effective settings are invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The HTTP client for other agents could not be built.
    #[error("invalid HTTP client settings for requests to other members")]
    Client(#[from] HttpClientError),
    /// The REST API could not be opened.
    #[error(transparent)]
    Rest(#[from] RestError),
    /// The engine refused to start on this node.
    #[error("{0}")]
    Refused(String),
}

/// A running agent.
///
/// It shuts down gracefully, in the background, once this value and every clone of its [handle](Agent::handle) are dropped. If the runtime
/// or the process ends first, a primary is [halted](Engine::run).
#[derive(Debug)]
pub struct Agent {
    handle: EngineHandle,
    /// A handle that does not keep the agent running.
    pub(crate) engine: EngineHandle,
    pub(crate) peers: Arc<HttpPeers>,
    lifetime: Arc<Lifetime>,
    task: JoinHandle<Ended>,
    rest: Arc<RestServer>,
    settings: Arc<AgentSettings>,
    reloads: watch::Receiver<u64>,
}

impl Agent {
    /// Returns the builder that starts an agent with the configuration `local`.
    pub fn builder(local: LocalConfig) -> AgentBuilder {
        AgentBuilder { local, store: None, lease_guard: false, keep_umask: false, process: Process { on_waiting: || (), upgrader: None } }
    }

    pub(crate) async fn start_with_options(
        local: LocalConfig,
        guarded: bool,
        keep_umask: bool,
        process: Process,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<Option<Self>, StartError> {
        let clock: Arc<dyn Clock> = Arc::new(AlarmClock);
        let mut stop = std::pin::pin!(stop);
        // Everything below reads or creates files on the volumes. `AgentSettings` reports invalid paths.
        let volumes = local.volumes().unwrap_or_default();
        tokio::select! {
            biased;
            () = member_file::await_volumes(&volumes, process.on_waiting) => {}
            () = &mut stop => return Ok(None),
        }
        let settings = Arc::new(AgentSettings::new(local)?);
        let store = settings.local().store()?;
        let effective = settings.effective(&settings.initial_dynamic())?;
        let open = async {
            let lifetime = Lifetime::begin(effective.postgresql.data_dir.clone()).await;
            if let Some(file) = &volumes.reserve_file {
                reserve::release_if_full(file).await;
            }
            let watched = Watched::before_loading(Files::of_agent(&settings.local(), &effective.postgresql)).await;
            let renewals = Renewals::before_opening(settings.local()).await;
            stores::open(&store, effective.global.timing(), Arc::clone(&clock)).await.map(|opened| (lifetime, watched, renewals, opened))
        };
        let ((lifetime, owner, alive), watched, renewals, stores::Opened { dcs, access: mut store }) = tokio::select! {
            biased;
            () = &mut stop => return Ok(None),
            opened = open => opened?,
        };
        let (raft, (started, running), supervised) = (store.raft_node(), oneshot::channel::<Running>(), Arc::clone(&lifetime));
        // Spawned now, so that the store is also closed after a start that fails or is cancelled.
        let task = tokio::spawn(async move {
            let _alive = alive;
            let ended = match renewals.follow_until(running, &mut store).await {
                Ok(running) => running.supervise(&mut store, &supervised).await,
                Err(_) => Ended::Shutdown,
            };
            store.close().await;
            ended
        });
        let restrict = if keep_umask { umask::restrict_children } else { umask::restrict };
        restrict(&effective.postgresql.data_dir);
        let outcome = tokio::select! {
            biased;
            () = stop => Ok(None),
            outcome = Self::launch(dcs, raft, clock, Arc::clone(&settings), effective, watched, guarded, process) => outcome.map(Some),
        };
        let Ok(Some((running, link))) = outcome else {
            // The caller may retry, which needs the embedded Raft node's files and address.
            drop(started);
            let _ = task.await;
            return outcome.map(|_| None);
        };
        let (rest, reloads) = (Arc::clone(&running.rest), link.reloads.clone());
        let (engine, peers) = (running.handle.clone(), Arc::clone(&running.peers));
        let handle = running.handle.clone().supervised_by(Arc::new(Link { _owner: Some(owner), ..link }));
        // The task is gone only if the runtime is shutting down.
        let _ = started.send(running);
        Ok(Some(Self { handle, engine, peers, lifetime, task, rest, settings, reloads }))
    }

    /// Runs the startup steps that follow the opening of the store.
    #[expect(clippy::too_many_arguments, reason = "each is the result of an earlier step")]
    async fn launch(
        dcs: Arc<dyn Dcs>,
        raft: Option<stores::RaftNode>,
        clock: Arc<dyn Clock>,
        settings: Arc<AgentSettings>,
        effective: Arc<EffectiveSettings>,
        certificates: Watched,
        guarded: bool,
        process: Process,
    ) -> Result<(Running, Link), StartError> {
        let peers = Arc::new(HttpPeers::new(client(settings.local().ctl()?).await?));
        let postgres = LocalPostgres::new(Arc::clone(&effective), Arc::clone(&clock));
        if let Some(superuser) = settings.local().bootstrap_superuser()? {
            postgres.set_bootstrap_superuser(superuser);
        }
        let reloads = certificates.reloads.subscribe();
        let applied_reload = watch::Sender::default();
        let unrecorded = Arc::default();
        let source = Arc::new(ReloadingSource {
            settings: Arc::clone(&settings),
            reloads: certificates.reloads.clone(),
            unrecorded: Arc::clone(&unrecorded),
        });
        let link = Link { reloads: reloads.clone(), applied_reload: applied_reload.subscribe(), _owner: None };
        let watchdog = Arc::new(MachineWatchdog::new(Arc::clone(&clock)));
        let guard = if guarded { guard::start(&effective, &*clock).await } else { None };
        if !guarded {
            tracing::warn!(
                "running without a lease guard: if this process is killed or frozen, only a watchdog device stops its primary; \
                 see `AgentBuilder::lease_guard`"
            );
        }
        let lease_guard = guard.clone().map_or_else(|| guard::guard_cleanup(&effective, &*clock), |guard| Arc::new(guard) as _);
        let peers_of_engine = Arc::clone(&peers) as _;
        let parts = Parts {
            dcs,
            postgres: Arc::clone(&postgres) as _,
            peers: peers_of_engine,
            watchdog,
            lease_guard,
            clock,
            source,
            settings: effective,
        };
        let (mut engine, handle) = Engine::new(parts);
        let handle = handle.supervised_by(Arc::new(link.clone()));
        let mut background = start_expiry_log(&handle, Arc::clone(&settings), reloads.clone());
        background.spawn(volumes::record_membership(handle.subscribe(), Arc::clone(&settings), reloads.clone(), unrecorded));
        background.spawn(volumes::keep_reserve(handle.subscribe(), Arc::clone(&settings), reloads.clone()));
        let host = Arc::new(AgentHost { settings: Arc::clone(&settings), peers: Arc::clone(&peers) });
        let operator = Arc::new(Operator::open(handle.clone(), postgres, host).await.map_err(StartError::Refused)?);
        let (rest_settings, mut warnings) = settings.local().rest_api()?;
        let timeouts = RestTimeouts::read(settings.local().tree(), &mut warnings);
        let started = if raft.is_some() {
            start_with_raft(&mut engine, &rest_settings, timeouts, process.on_waiting).await
        } else {
            engine.start().await
        };
        started.map_err(StartError::Refused)?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        background.spawn(keep_server_current(handle.clone(), Arc::clone(&certificates.in_use)));
        let in_use = Arc::clone(&certificates.in_use);
        let host = rest::Host::new(Arc::clone(&peers), Arc::clone(&settings), process.upgrader.clone(), Arc::clone(&operator), in_use);
        let rest = Arc::new(rest::serve(Some(host), &rest_settings, timeouts, handle.clone(), Arc::clone(&peers) as _, raft).await?);
        // Routers retry twice a second. A router in this process needs longer, because it has to open the store first.
        let has_router = settings.local().router().is_ok_and(|router| router.is_some());
        handle.routers().await_calls(Duration::from_millis(if has_router { 5000 } else { 1500 }));
        let (engine, operator) = (tokio::spawn(engine.run()), OperatorTask::start(operator));
        let upgrader = process.upgrader;
        Ok((
            Running {
                handle,
                engine,
                operator,
                rest,
                settings,
                peers,
                guard,
                upgrader,
                reloads,
                applied_reload,
                certificates,
                _background: background,
            },
            link,
        ))
    }

    /// Returns a handle to the engine. A clone keeps the agent running after the `Agent` is dropped, but not after [`Agent::run`] is
    /// cancelled.
    pub fn handle(&self) -> &EngineHandle {
        &self.handle
    }

    /// Makes the REST status include the queue length of `log` whenever the queue is long.
    pub fn show_log_queue(&self, log: LogHandle) {
        self.rest.show_log_queue(log);
    }

    /// Runs until the engine ends or `stop` completes, then shuts down gracefully. After each reload, calls `reloaded` with the local
    /// configuration, for settings outside the agent such as logging.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future starts the same shutdown, which finishes in the background.
    pub fn run(
        self,
        stop: impl Future<Output = ()> + Send,
        mut reloaded: impl FnMut(&LocalConfig) + Send,
    ) -> impl Future<Output = Ended> + Send {
        let Self { handle, lifetime, mut task, settings, mut reloads, .. } = self;
        // Created outside the future, which may be dropped before it is polled.
        let stopper = StopOnDrop(lifetime);
        async move {
            let (_owner, mut stop) = (handle, std::pin::pin!(stop));
            loop {
                tokio::select! {
                    biased;
                    ended = &mut task => return running::outcome(ended),
                    () = &mut stop => break,
                    Ok(()) = reloads.changed() => reloaded(&settings.local()),
                }
            }
            drop(stopper);
            running::outcome(task.await)
        }
    }
}

/// Validates the configuration and its files as a start would, without opening the store or touching PostgreSQL.
pub(crate) async fn check_configuration(local: LocalConfig) -> Result<(), StartError> {
    local.router()?;
    stores::check(&local.store()?)?;
    rest::check_certificates(&local.rest_api()?.0).await?;
    client(local.ctl()?).await?;
    let settings = AgentSettings::new(local)?;
    let effective = settings.effective(&settings.initial_dynamic())?;
    let programs = move || ha_engine::postgres::bin_dir_in_use(&effective.postgresql.data_dir, &effective.postgresql.bin_dir);
    // An agent does not start with a damaged cutover marker.
    let read = tokio::task::spawn_blocking(programs).await.unwrap_or_else(|error| Err(error.into()));
    read.map(drop).map_err(|error| StartError::Refused(error.to_string()))
}

/// Starts the engine of a Raft node. The first node waits for a majority, while the deployment tool may be waiting for that node before it
/// starts the others. So after two seconds this serves `/liveness` and calls `on_waiting`.
async fn start_with_raft(engine: &mut Engine, rest: &RestApiSettings, timeouts: RestTimeouts, on_waiting: fn()) -> Result<(), String> {
    let mut starting = std::pin::pin!(engine.start());
    if let Ok(started) = tokio::time::timeout(Duration::from_secs(2), &mut starting).await {
        return started;
    }
    let listen = async {
        let placeholder = rest::Placeholder::start(rest, timeouts).await;
        placeholder.inspect(|_| on_waiting()).inspect_err(|error| tracing::warn!("{}", chain(error)))
    };
    // The engine keeps starting in the meantime, because it may have to stop an abandoned primary in time.
    let (placeholder, started) = tokio::join!(listen, starting);
    if let Ok(placeholder) = placeholder {
        placeholder.stop().await;
    }
    started
}

/// Logs the expiry of the agent's certificates until the returned set is dropped. It starts early, because an expired certificate may be
/// the reason why the agent cannot reach the store.
fn start_expiry_log(handle: &EngineHandle, settings: Arc<AgentSettings>, reloads: watch::Receiver<u64>) -> JoinSet<()> {
    let scope = handle.snapshot().settings.scope.clone();
    let snapshots = handle.subscribe();
    let files = move |_: &u64| Files::of_agent(&settings.local(), &snapshots.borrow().settings.postgresql);
    let mut task = JoinSet::new();
    task.spawn(log_expiry(Some(scope), reloads, files));
    task
}

/// Builds the HTTP client for requests to other agents.
async fn client(ctl: CtlSettings) -> Result<reqwest::Client, HttpClientError> {
    HttpClientSettings::for_peers(ctl).load().await
}
