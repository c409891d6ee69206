//! Starting an agent inside a host program.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::Dcs;
use dcs_core::registry::{Backend, Factory, OpenError, Participant, Registry, StoreConfig};
use serde_json::Map;

use super::{Agent, StartError};
use crate::config::LocalConfig;
use crate::process::upgrade::Upgrader;

/// How an [`Agent`] is started, from [`Agent::builder`].
#[derive(Debug)]
#[must_use = "call `start` to run the agent"]
pub struct AgentBuilder {
    pub(crate) local: LocalConfig,
    pub(crate) ready: Option<Arc<dyn Dcs>>,
    pub(crate) lease_guard: bool,
    pub(crate) keep_umask: bool,
    pub(crate) process: Process,
}

/// What the `quorate` program adds to an agent.
#[derive(Debug)]
pub(crate) struct Process {
    /// Called if the agent is alive and still waits for a Raft majority.
    pub(crate) on_waiting: fn(),
    pub(crate) upgrader: Option<Upgrader>,
}

impl AgentBuilder {
    /// Chooses the configured store from `registry` instead of the [built-in](crate::builtin_stores) ones.
    pub fn registry(self, registry: Registry) -> Self {
        Self { local: self.local.with_registry(registry), ..self }
    }

    /// Uses `dcs` as the store, and ignores the configured ones. It must be made for this node's `scope` and `name`, count its leases on
    /// [`BootClock`](dcs_core::BootClock), and have no other user. The agent sets its timing.
    pub fn dcs(self, dcs: Arc<dyn Dcs>) -> Self {
        Self { ready: Some(dcs), ..self }
    }

    /// Starts a lease guard. See [`Agent::start_guarded`] for what `main` must do then; [`cli::main`](crate::cli::main) does it.
    pub fn lease_guard(self) -> Self {
        Self { lease_guard: true, ..self }
    }

    /// Leaves the umask of the process alone. PostgreSQL, callbacks and scripts still get the one that PostgreSQL needs.
    pub fn keep_umask(self) -> Self {
        Self { keep_umask: true, ..self }
    }

    /// Starts the agent. Returns `None` if `stop` completes while it waits for the store.
    ///
    /// # Errors
    ///
    /// As for [`Agent::start`].
    pub async fn start(self, stop: impl Future<Output = ()> + Send) -> Result<Option<Agent>, StartError> {
        Agent::bring_up(self.config(), self.lease_guard, self.keep_umask, self.process, stop).await
    }

    /// The configuration, with a ready store as its only one.
    pub(crate) fn config(&self) -> LocalConfig {
        let Some(dcs) = self.ready.clone() else { return self.local.clone() };
        let local = self.local.clone().without_settings(&self.local.store_sections());
        local.with_registry(Registry::new().with(Ready(dcs))).with_setting(&[Ready::SECTION], Map::new())
    }
}

/// A store that the host has opened.
#[derive(Clone, Debug)]
struct Ready(Arc<dyn Dcs>);

impl Ready {
    const SECTION: &str = "host_store";
}

#[async_trait]
impl Factory for Ready {
    fn section(&self) -> &'static str {
        Self::SECTION
    }

    fn check(&self, _: &StoreConfig) -> Result<(), OpenError> {
        Ok(())
    }

    async fn open(&self, _: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        Ok(Box::new(self.clone()))
    }
}

impl Backend for Ready {
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        self.0.set_timing(participant.timing);
        Arc::clone(&self.0)
    }
}
