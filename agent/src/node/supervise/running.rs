//! The task that owns a started agent: it applies reloads, and shuts the components down in order.

use std::sync::Arc;

use dcs_core::chain;
use ha_engine::driver::Ended;
use ha_engine::postgres::lease_guard::GuardProcess;
use ha_engine::{Command, EngineHandle};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle, JoinSet};

use super::lifetime::Lifetime;
use super::operation::OperatorTask;
use super::reload::{AppliedReload, log_failure};
use super::renewals::Watched;
use super::{StartError, client};
use crate::certificates::{Changes, Files};
use crate::client::peers::HttpPeers;
use crate::config::{AgentSettings, RestTimeouts, stores};
use crate::node::rest::RestServer;
use crate::process::upgrade::{self, Upgrader};

/// The components of a started agent, except its store.
pub(super) struct Running {
    pub(super) handle: EngineHandle,
    pub(super) engine: JoinHandle<Ended>,
    pub(super) operator: OperatorTask,
    pub(super) rest: Arc<RestServer>,
    pub(super) settings: Arc<AgentSettings>,
    pub(super) peers: Arc<HttpPeers>,
    pub(super) guard: Option<GuardProcess>,
    pub(super) upgrader: Option<Upgrader>,
    pub(super) reloads: watch::Receiver<u64>,
    pub(super) applied_reload: watch::Sender<AppliedReload>,
    pub(super) certificates: Watched,
    /// The background tasks. Dropping the set stops them.
    pub(super) _background: JoinSet<()>,
}

impl Running {
    /// Runs until the engine or `lifetime` ends.
    pub(super) async fn supervise(mut self, store: &mut stores::Access, lifetime: &Lifetime) -> Ended {
        let mut stop = std::pin::pin!(lifetime.ending());
        loop {
            let certificate_paths = self.certificate_files().paths();
            tokio::select! {
                () = self.certificates.changes.next(certificate_paths) => self.certificates.reloads.send_modify(|count| *count += 1),
                ended = &mut self.engine => {
                    self.operator.stop().await;
                    self.rest.shutdown().await;
                    return outcome(ended);
                }
                () = &mut stop => break,
                Ok(()) = self.reloads.changed() => {
                    let count = *self.reloads.borrow_and_update();
                    // A reload reads files and resolves names, which may hang. That must not delay shutdown.
                    tokio::select! {
                        failures = self.follow_reload(store) => drop(self.applied_reload.send_replace(AppliedReload { count, failures })),
                        () = &mut stop => break,
                    }
                }
            }
        }
        self.operator.stop().await;
        // Routers and load balancers call the REST API during this step, so it must still be open.
        let _held = self.handle.prepare_shutdown().await;
        self.handle.routers().close();
        // Clients get "connection refused" while PostgreSQL is being stopped.
        self.rest.shutdown().await;
        // The send fails only if the engine has already exited.
        let _ = self.handle.send(Command::Shutdown).await;
        let ended = outcome(self.engine.await);
        self.guard.iter().for_each(GuardProcess::retire);
        ended
    }

    fn certificate_files(&self) -> Files {
        Files::of_agent(&self.settings.local(), &self.handle.snapshot().settings.postgresql)
    }

    /// Applies a reload to the components outside the engine. Returns the failures.
    async fn follow_reload(&mut self, store: &mut stores::Access) -> Vec<String> {
        let files = self.certificate_files();
        self.certificates.changes = Changes::of(files.clone().paths()).await;
        let on_disk = files.read().await;
        let failures = self.reload_components(store).await;
        if failures.is_empty() {
            self.certificates.in_use.set_loaded(on_disk);
        }
        failures
    }

    async fn reload_components(&self, store: &mut stores::Access) -> Vec<String> {
        let (local, mut failures) = (self.settings.local(), Vec::new());
        let mut failed = |part: &str, error: StartError| {
            let failure = format!("keeping the previous {part} settings: {}", chain(&error));
            log_failure(&local, &failure);
            failures.push(failure);
        };
        let applied = |key| self.upgrader.iter().for_each(|upgrader| upgrader.record_reload(key, &local));
        match async { Ok(store.follow(&local.store()?).await?) }.await {
            Ok(()) => applied(upgrade::STORE),
            Err(error) => failed("store connection", error),
        }
        match async { Ok(client(local.ctl()?).await?) }.await {
            Ok(client) => self.peers.replace(client),
            Err(error) => failed("HTTP client", error),
        }
        let rest = async {
            let (settings, mut warnings) = local.rest_api()?;
            let timeouts = RestTimeouts::read(local.tree(), &mut warnings);
            warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            Ok(self.rest.reload(&settings, timeouts).await?)
        };
        match rest.await {
            Ok(()) => applied(upgrade::LISTEN),
            Err(error) => failed("REST API", error),
        }
        failures
    }
}

pub(super) fn outcome(joined: Result<Ended, JoinError>) -> Ended {
    joined.unwrap_or_else(|error| Ended::Fatal(format!("the engine ended unexpectedly: {error}")))
}
