//! Bringing an agent up, keeping it in touch with the operating system, and taking it down in order.
//!
//! ```text
//!   configuration ─► store, PostgreSQL, peers ─► engine starts ─► REST API ─► engine runs
//!   SIGHUP, POST /reload ─► engine reads the files again ─► store, REST API, peers, log follow
//!   SIGTERM, SIGINT ─► REST API ends ─► engine stops PostgreSQL and lets go of the lock
//! ```

use std::path::Path;
use std::sync::Arc;

use dcs_core::tls::TlsError;
use dcs_core::{BootClock, Dcs, chain};
use ha_engine::driver::{Ended, Engine, Parts};
use ha_engine::ports::{LeaseGuard, NoLeaseGuard};
use ha_engine::postgres::lease_guard::{GuardProcess, Relief};
use ha_engine::postgres::{LocalPostgres, umask};
use ha_engine::settings::{EffectiveSettings, LeaseGuardMode, SettingsError, SettingsSource};
use ha_engine::watchdog::MachineWatchdog;
use ha_engine::{Command, EngineHandle};
use serde_json::{Map, Value};
use tokio::sync::watch;

use crate::builder::AgentBuilder;
use crate::config::{AgentSettings, ConfigError, CtlSettings, LocalConfig};
use crate::http_client::{HttpClientError, HttpClientSettings};
use crate::peers::HttpPeers;
use crate::rest::{self, RestError, RestServer};
use crate::stores;
use crate::telemetry::LogHandle;

/// Why an agent could not be brought up.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The store cannot be used.
    #[error(transparent)]
    Store(#[from] crate::config::KeyError),
    /// The settings that result from it cannot be used.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// Other agents could not be asked.
    #[error("the settings for calling other agents cannot be used")]
    Client(#[from] HttpClientError),
    /// The REST API could not be opened.
    #[error(transparent)]
    Rest(#[from] RestError),
    /// The agent must not run here.
    #[error("{0}")]
    Refused(String),
}

/// Settings that tell others when the local files were read again.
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
        // Certificates may be new even if the files of the configuration are not. If those are, they count when they are taken.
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
    reloads: watch::Receiver<u64>,
}

impl Agent {
    /// Brings an agent up: connects to the store (and waits for it), takes over a PostgreSQL that runs already, opens the
    /// REST API, and starts deciding. `stop` ends the waiting. From then on the process has the umask that PostgreSQL wants.
    ///
    /// There is no lease guard, whatever is configured: see [`Agent::start_guarded`].
    ///
    /// # Errors
    ///
    /// The configuration cannot be used, the REST API cannot be opened, or another agent of this name is running.
    pub async fn start(local: LocalConfig, stop: impl Future<Output = ()> + Send) -> Result<Option<Self>, StartError> {
        Self::builder(local).start(stop).await
    }

    /// The same with a lease guard, which is this program once more, called with `lease-guard GENERATION DATA_DIR`. Its `main`
    /// must then do nothing but [`lease_guard::run`](ha_engine::postgres::lease_guard::run), before it starts a thread. A program
    /// that does not would do its own work a second time.
    ///
    /// # Errors
    ///
    /// As for [`Agent::start`].
    pub async fn start_guarded(local: LocalConfig, stop: impl Future<Output = ()> + Send) -> Result<Option<Self>, StartError> {
        Self::builder(local).lease_guard().start(stop).await
    }

    /// Prepares an agent with other stores, or one that leaves the umask alone. By default it starts as with [`Agent::start`].
    pub fn builder(local: LocalConfig) -> AgentBuilder {
        AgentBuilder { local, ready: None, lease_guard: false, keep_umask: false }
    }

    pub(crate) async fn bring_up(
        local: LocalConfig,
        guarded: bool,
        keep_umask: bool,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<Option<Self>, StartError> {
        let clock: Arc<dyn dcs_core::Clock> = Arc::new(BootClock);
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
            begun = Self::begin(dcs, store.raft_node(), clock, settings, effective, guarded) => begun.map(Some),
        };
        // Whoever tries again needs what the store holds: its files and its address, if this is a node of it.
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

    /// Everything that comes when the store is open. What it returns makes an agent with this store.
    async fn begin(
        dcs: Arc<dyn Dcs>,
        raft: Option<stores::RaftNode>,
        clock: Arc<dyn dcs_core::Clock>,
        settings: Arc<AgentSettings>,
        effective: Arc<EffectiveSettings>,
        guarded: bool,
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
        engine.start().await.map_err(StartError::Refused)?;
        let (rest_settings, warnings) = settings.local().rest_api()?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let rest = rest::serve(&rest_settings, handle.clone(), Arc::clone(&peers) as _, raft).await?;
        let engine = tokio::spawn(engine.run());
        Ok(move |store| Self { handle, engine, rest, settings, peers, store, guard, reloads })
    }

    /// A handle to the engine.
    pub fn handle(&self) -> &EngineHandle {
        &self.handle
    }

    /// Tells in the status of the node when the queue of `log` is long.
    pub fn show_log_queue(&self, log: LogHandle) {
        self.rest.show_log_queue(log);
    }

    /// Runs until the engine ends, or `stop` completes: then ends in order. Follows reloads meanwhile, and calls `reloaded`
    /// with the local configuration for what is outside the agent (its log).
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
                    // It reads files and asks name servers, which may hang: that must not hold up the end.
                    tokio::select! {
                        () = self.follow_reload() => {}
                        () = &mut stop => break,
                    }
                }
            }
        }
        let Self { handle, engine, rest, store, guard, .. } = self;
        // Clients get "connection refused" while PostgreSQL is being stopped.
        rest.shutdown().await;
        // An engine that is gone already has nothing left to stop.
        let _ = handle.send(Command::Shutdown).await;
        let ended = engine.await.unwrap_or_else(|error| Ended::Fatal(format!("the engine ended unexpectedly: {error}")));
        store.close().await;
        if let Some(guard) = guard {
            guard.retire();
        }
        ended
    }

    /// The engine has read the local files again: what does not belong to it follows.
    async fn follow_reload(&mut self) {
        let local = self.settings.local();
        // Patroni's words, which people search for, and then what it means.
        let file = local.path().map_or_else(|| "None".into(), Path::to_string_lossy);
        let failed = |consequence: &str, error: &dyn std::error::Error| {
            tracing::error!("Failed to reload config_file={file}: {consequence}: {}", chain(error));
        };
        let store = async { self.store.follow(&local.store()?).await.map_err(StartError::from) };
        if let Err(error) = store.await {
            failed("the former access to the store stays in force", &error);
        }
        let client = async { Ok::<_, StartError>(client(local.ctl()?).await?) };
        match client.await {
            Ok(client) => self.peers.replace(client),
            Err(error) => failed("the former settings for calling other agents stay in force", &error),
        }
        match local.rest_api() {
            Ok((settings, warnings)) => {
                for warning in warnings {
                    tracing::warn!("{warning}");
                }
                if let Err(error) = self.rest.reload(&settings).await {
                    failed("the former settings of the REST API stay in force", &error);
                }
            }
            Err(error) => failed("the former settings of the REST API stay in force", &error),
        }
    }
}

/// Starts the lease guard, unless it is switched off: then it is started when it is switched on. Without one the agent goes on.
async fn start_lease_guard(settings: &EffectiveSettings, clock: &dyn dcs_core::Clock) -> Option<GuardProcess> {
    let guard = match GuardProcess::new(&settings.postgresql.data_dir, clock) {
        Ok(guard) => guard,
        Err(error) => {
            tracing::error!("there is no lease guard: {error}");
            return None;
        }
    };
    if settings.global.lease_guard != LeaseGuardMode::Off {
        let starting = guard.clone();
        let started = tokio::task::spawn_blocking(move || starting.start()).await;
        if let Err(error) = started.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
            tracing::error!("the lease guard cannot be started: {error}");
        }
    }
    Some(guard)
}

/// What an agent has that has no lease guard: one that a former agent has left must not stop the server that it has taken over.
fn relief(settings: &EffectiveSettings, clock: &dyn dcs_core::Clock) -> Arc<dyn LeaseGuard> {
    match Relief::new(&settings.postgresql.data_dir, clock) {
        Ok(relief) => Arc::new(relief),
        Err(error) => {
            tracing::warn!("a lease guard that a former agent may have left cannot be relieved: {error}");
            Arc::new(NoLeaseGuard)
        }
    }
}

/// The client for calling other agents.
async fn client(ctl: CtlSettings) -> Result<reqwest::Client, HttpClientError> {
    let settings = HttpClientSettings::for_peers(ctl);
    // Beside the tasks that must not wait for a disk.
    let made = tokio::task::spawn_blocking(move || settings.client()).await;
    made.map_err(|panic| TlsError::Setup(Box::new(panic)))?
}

#[cfg(feature = "raft")]
#[cfg(test)]
mod tests;
