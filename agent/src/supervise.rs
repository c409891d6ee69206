//! Starts, reloads and shuts down an agent.
//!
//! ```text
//!   configuration ─► store, PostgreSQL, peers ─► engine starts ─► REST API ─► engine runs
//!   SIGHUP, POST /reload ─► engine reloads the files ─► store, REST API, peers and log are updated
//!   SIGTERM, SIGINT ─► routers drain ─► REST API stops ─► engine stops PostgreSQL and releases the lock
//! ```

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::{Dcs, chain};
use ha_engine::driver::{Ended, Engine, Parts};
use ha_engine::health::Level;
use ha_engine::ports::{LeaseGuard, NoLeaseGuard};
use ha_engine::postgres::lease_guard::{GuardProcess, Relief};
use ha_engine::postgres::{LocalPostgres, umask};
use ha_engine::routers::Drained;
use ha_engine::settings::{EffectiveSettings, LeaseGuardMode, SettingsError, SettingsSource};
use ha_engine::watchdog::MachineWatchdog;
use ha_engine::{Command, EngineHandle};
use serde_json::{Map, Value};
use tokio::sync::watch;

use self::builder::{AgentBuilder, Process};
use crate::client::http::{HttpClientError, HttpClientSettings};
use crate::client::peers::HttpPeers;
use crate::config::{AgentSettings, ConfigError, CtlSettings, LocalConfig, RestApiSettings, stores};
use crate::process::clock::AlarmClock;
use crate::process::upgrade::{self, Upgrader};
use crate::rest::{self, RestError, RestServer};
use crate::telemetry::LogHandle;

/// The limit of the checkpoint before routers are drained at shutdown.
const SHUTDOWN_CHECKPOINT: Duration = Duration::from_secs(10);

/// Why an agent could not start.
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

/// A settings source that signals when the local files are reloaded.
#[derive(Debug)]
struct ReloadingSource {
    settings: Arc<AgentSettings>,
    reloads: watch::Sender<u64>,
}

impl ReloadingSource {
    fn tell(&self) {
        self.reloads.send_modify(|count| *count += 1);
    }
}

impl SettingsSource for ReloadingSource {
    fn effective(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        self.settings.effective(dynamic)
    }

    fn reload_local(&self) -> Result<bool, SettingsError> {
        let outcome = self.settings.reload_local();
        // Certificates may have changed even if the configuration has not. A changed configuration is announced when it is applied.
        if !matches!(outcome, Ok(true)) {
            self.tell();
        }
        outcome
    }

    fn take_local(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        let outcome = self.settings.take_local(dynamic);
        self.tell();
        outcome
    }

    fn site(&self) -> Option<String> {
        self.settings.site()
    }

    fn review(&self, dynamic: &Map<String, Value>) -> Vec<String> {
        self.settings.review(dynamic)
    }

    fn initial_dynamic(&self) -> Map<String, Value> {
        self.settings.initial_dynamic()
    }

    fn has_dynamic_cache(&self) -> bool {
        self.settings.has_dynamic_cache()
    }

    fn store_dynamic_cache(&self, dynamic: &Map<String, Value>) -> Result<(), SettingsError> {
        self.settings.store_dynamic_cache(dynamic)
    }
}

/// A running agent.
#[derive(Debug)]
pub struct Agent {
    handle: EngineHandle,
    engine: tokio::task::JoinHandle<Ended>,
    rest: RestServer,
    settings: Arc<AgentSettings>,
    peers: Arc<HttpPeers>,
    store: stores::Access,
    guard: Option<GuardProcess>,
    upgrader: Option<Upgrader>,
    reloads: watch::Receiver<u64>,
}

impl Agent {
    /// Starts an agent: waits for the store, adopts a running PostgreSQL, opens the REST API and starts the HA loop. `stop` cancels the
    /// wait. Sets the process umask to the one that PostgreSQL needs.
    ///
    /// There is no lease guard, whatever is configured: see [`Agent::start_guarded`].
    ///
    /// # Errors
    ///
    /// The configuration cannot be used, the REST API cannot be opened, or another agent of this name is running.
    pub async fn start(local: LocalConfig, stop: impl Future<Output = ()> + Send) -> Result<Option<Self>, StartError> {
        Self::builder(local).start(stop).await
    }

    /// Like [`Agent::start`], with a lease guard. The guard is this program, run with `lease-guard GENERATION DATA_DIR`. Its `main` must
    /// then call only [`lease_guard::run`](ha_engine::postgres::lease_guard::run), before it starts a thread. Otherwise the program would
    /// run its own work a second time.
    ///
    /// # Errors
    ///
    /// As for [`Agent::start`].
    pub async fn start_guarded(local: LocalConfig, stop: impl Future<Output = ()> + Send) -> Result<Option<Self>, StartError> {
        Self::builder(local).lease_guard().start(stop).await
    }

    /// Prepares an agent with other stores, or one that leaves the umask alone. By default it starts as with [`Agent::start`].
    pub fn builder(local: LocalConfig) -> AgentBuilder {
        AgentBuilder { local, ready: None, lease_guard: false, keep_umask: false, process: Process { on_waiting: || (), upgrader: None } }
    }

    pub(crate) async fn bring_up(
        local: LocalConfig,
        guarded: bool,
        keep_umask: bool,
        process: Process,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<Option<Self>, StartError> {
        let clock: Arc<dyn dcs_core::Clock> = Arc::new(AlarmClock);
        let settings = Arc::new(AgentSettings::new(local)?);
        let store = settings.local().store()?;
        let effective = settings.effective(&settings.initial_dynamic())?;
        let mut stop = std::pin::pin!(stop);
        let stores::Opened { dcs, access: store } = tokio::select! {
            biased;
            () = &mut stop => return Ok(None),
            opened = stores::open(&store, effective.global.timing(), Arc::clone(&clock)) => opened?,
        };
        let restrict = if keep_umask { umask::restrict_children } else { umask::restrict };
        restrict(&effective.postgresql.data_dir);
        let begun = tokio::select! {
            biased;
            () = stop => Ok(None),
            begun = Self::begin(dcs, store.raft_node(), clock, settings, effective, guarded, process) => begun.map(Some),
        };
        // Release the embedded Raft node's files and address, so that the caller can retry.
        match begun {
            Ok(Some(agent_with)) => Ok(Some(agent_with(store))),
            Ok(None) => {
                store.close().await;
                Ok(None)
            }
            Err(error) => {
                store.close().await;
                Err(error)
            }
        }
    }

    /// The startup steps after the store is open.
    async fn begin(
        dcs: Arc<dyn Dcs>,
        raft: Option<stores::RaftNode>,
        clock: Arc<dyn dcs_core::Clock>,
        settings: Arc<AgentSettings>,
        effective: Arc<EffectiveSettings>,
        guarded: bool,
        process: Process,
    ) -> Result<impl FnOnce(stores::Access) -> Self, StartError> {
        let peers = Arc::new(HttpPeers::new(client(settings.local().ctl()?).await?));
        let postgres = LocalPostgres::new(Arc::clone(&effective), Arc::clone(&clock));
        let (source, reloads) = {
            let reloads = watch::Sender::new(0);
            let receiver = reloads.subscribe();
            (Arc::new(ReloadingSource { settings: Arc::clone(&settings), reloads }), receiver)
        };
        let watchdog = Arc::new(MachineWatchdog::new(Arc::clone(&clock)));
        let guard = if guarded { start_lease_guard(&effective, &*clock).await } else { None };
        let lease_guard = guard.clone().map_or_else(|| relief(&effective, &*clock), |guard| Arc::new(guard) as _);
        let peers_of_engine = Arc::clone(&peers) as _;
        let parts = Parts { dcs, postgres, peers: peers_of_engine, watchdog, lease_guard, clock, source, settings: effective };
        let (mut engine, handle) = Engine::new(parts);
        let (rest_settings, warnings) = settings.local().rest_api()?;
        let started =
            if raft.is_some() { start_with_raft(&mut engine, &rest_settings, process.on_waiting).await } else { engine.start().await };
        started.map_err(StartError::Refused)?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let host = rest::Host::new(Arc::clone(&peers), Arc::clone(&settings), process.upgrader.clone());
        let rest = rest::serve_for(Some(host), &rest_settings, handle.clone(), Arc::clone(&peers) as _, raft).await?;
        let engine = tokio::spawn(engine.run());
        Ok(move |store| Self { handle, engine, rest, settings, peers, store, guard, upgrader: process.upgrader, reloads })
    }

    /// A handle to the engine.
    pub fn handle(&self) -> &EngineHandle {
        &self.handle
    }

    /// Adds the queue length of `log` to the status when it is high.
    pub fn show_log_queue(&self, log: LogHandle) {
        self.rest.show_log_queue(log);
    }

    /// Runs until the engine ends or `stop` completes, then shuts down gracefully. After each reload, calls `reloaded` with the local
    /// configuration, for settings outside the agent such as logging.
    pub async fn run(mut self, stop: impl Future<Output = ()> + Send, mut reloaded: impl FnMut(&LocalConfig) + Send) -> Ended {
        let mut stop = std::pin::pin!(stop);
        loop {
            tokio::select! {
                ended = &mut self.engine => {
                    self.rest.shutdown().await;
                    self.store.close().await;
                    return ended.unwrap_or_else(|error| Ended::Fatal(format!("the engine ended unexpectedly: {error}")));
                }
                () = &mut stop => break,
                Ok(()) = self.reloads.changed() => {
                    reloaded(&self.settings.local());
                    // A reload reads files and resolves names, which may hang. That must not delay shutdown.
                    tokio::select! {
                        () = self.follow_reload() => {}
                        () = &mut stop => break,
                    }
                }
            }
        }
        let Self { handle, engine, rest, store, guard, .. } = self;
        let _held = drain_routers(&handle).await;
        handle.routers().close();
        // Clients get "connection refused" while PostgreSQL is being stopped.
        rest.shutdown().await;
        // An engine that has exited has nothing to stop.
        let _ = handle.send(Command::Shutdown).await;
        let ended = engine.await.unwrap_or_else(|error| Ended::Fatal(format!("the engine ended unexpectedly: {error}")));
        store.close().await;
        if let Some(guard) = guard {
            guard.retire();
        }
        ended
    }

    /// Applies a reload to the components outside the engine.
    async fn follow_reload(&mut self) {
        let local = self.settings.local();
        // Patroni's text comes first, because operators search for it.
        let file = local.path().map_or_else(|| "None".into(), Path::to_string_lossy);
        let failed = |consequence: &str, error: &dyn std::error::Error| {
            tracing::error!("Failed to reload config_file={file}: {consequence}: {}", chain(error));
        };
        let store = async { self.store.follow(&local.store()?).await.map_err(StartError::from) };
        match store.await {
            Ok(()) => self.upgrader.iter().for_each(|upgrader| upgrader.applied(upgrade::STORE, &local)),
            Err(error) => failed("keeping the previous store connection settings", &error),
        }
        let client = async { Ok::<_, StartError>(client(local.ctl()?).await?) };
        match client.await {
            Ok(client) => self.peers.replace(client),
            Err(error) => failed("keeping the previous HTTP client settings", &error),
        }
        match local.rest_api() {
            Ok((settings, warnings)) => {
                for warning in warnings {
                    tracing::warn!("{warning}");
                }
                match self.rest.reload(&settings).await {
                    Ok(()) => self.upgrader.iter().for_each(|upgrader| upgrader.applied(upgrade::LISTEN, &local)),
                    Err(error) => failed("keeping the previous REST API settings", &error),
                }
            }
            Err(error) => failed("keeping the previous REST API settings", &error),
        }
    }
}

/// Reads everything that a start reads from the configuration and its files, without opening the store or touching PostgreSQL.
pub(crate) async fn check_configuration(local: LocalConfig) -> Result<(), StartError> {
    local.router()?;
    stores::check(&local.store()?)?;
    rest::check_certificates(&local.rest_api()?.0).await?;
    client(local.ctl()?).await?;
    let settings = AgentSettings::new(local)?;
    settings.effective(&settings.initial_dynamic())?;
    Ok(())
}

/// Has the routers drain before a shutdown stops the primary. They call the REST API, so that must still be open.
async fn drain_routers(handle: &EngineHandle) -> Option<Drained> {
    let snapshot = handle.snapshot();
    // In maintenance mode PostgreSQL keeps running. A failed server would not finish its transactions.
    if snapshot.is_paused() || handle.health().level() == Level::Failed {
        return None;
    }
    handle.routers().drain(&**handle.postgres(), &snapshot.settings.global, Some(SHUTDOWN_CHECKPOINT)).await
}

/// Starts the engine of a Raft node. The first node waits for a majority, and the deployment tool may be waiting for the first. So after
/// a moment it answers `/liveness` and calls `on_waiting`.
async fn start_with_raft(engine: &mut Engine, rest: &RestApiSettings, on_waiting: fn()) -> Result<(), String> {
    let mut starting = std::pin::pin!(engine.start());
    if let Ok(started) = tokio::time::timeout(Duration::from_secs(2), &mut starting).await {
        return started;
    }
    let listen = async {
        let placeholder = rest::Placeholder::start(rest).await;
        placeholder.inspect(|_| on_waiting()).inspect_err(|error| tracing::warn!("{}", chain(error)))
    };
    // The engine goes on meanwhile: it may have to stop an abandoned primary in time.
    let (placeholder, started) = tokio::join!(listen, starting);
    if let Ok(placeholder) = placeholder {
        placeholder.stop().await;
    }
    started
}

/// Starts the lease guard, or defers that until it is enabled. The agent continues if this fails.
async fn start_lease_guard(settings: &EffectiveSettings, clock: &dyn dcs_core::Clock) -> Option<GuardProcess> {
    let guard = match GuardProcess::new(&settings.postgresql.data_dir, clock) {
        Ok(guard) => guard,
        Err(error) => {
            tracing::error!("cannot set up the lease guard, running without one: {error}");
            return None;
        }
    };
    if settings.global.lease_guard != LeaseGuardMode::Off {
        let starting = guard.clone();
        let started = tokio::task::spawn_blocking(move || starting.start()).await;
        if let Err(error) = started.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
            tracing::error!("cannot start the lease guard: {error}");
        }
    }
    Some(guard)
}

/// Replaces the lease guard in an agent without one, so that a previous agent's guard does not stop the adopted server.
fn relief(settings: &EffectiveSettings, clock: &dyn dcs_core::Clock) -> Arc<dyn LeaseGuard> {
    match Relief::new(&settings.postgresql.data_dir, clock) {
        Ok(relief) => Arc::new(relief),
        Err(error) => {
            tracing::warn!("cannot take over from a lease guard that a previous agent may have left running: {error}");
            Arc::new(NoLeaseGuard)
        }
    }
}

/// The client for calling other agents.
async fn client(ctl: CtlSettings) -> Result<reqwest::Client, HttpClientError> {
    HttpClientSettings::for_peers(ctl).load().await
}

pub(super) mod builder;
#[cfg(feature = "raft")]
#[cfg(test)]
mod tests;
