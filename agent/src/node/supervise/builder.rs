//! Starting an agent inside a host program.

use std::sync::Arc;

use dcs_core::Dcs;
use dcs_core::registry::{Registry, Store, StoreConfig};
use serde_json::Map;

use super::{Agent, StartError, guard};
use crate::config::LocalConfig;
use crate::config::stores::HostStore;
use crate::process::upgrade::Upgrader;

/// The options for starting an [`Agent`]. Created by [`Agent::builder`].
#[derive(Debug)]
#[must_use = "call `start` to run the agent"]
pub struct AgentBuilder {
    pub(crate) local: LocalConfig,
    pub(crate) store: Option<HostStore>,
    pub(crate) lease_guard: bool,
    pub(crate) keep_umask: bool,
    pub(crate) process: Process,
}

/// The process-level hooks that the `quorate` program adds to an agent.
#[derive(Debug)]
pub(crate) struct Process {
    /// Called when the agent is running but still waiting for a volume or a Raft majority.
    pub(crate) on_waiting: fn(),
    pub(crate) upgrader: Option<Upgrader>,
}

impl AgentBuilder {
    /// Chooses the configured store from `registry` instead of the [built-in](crate::builtin_stores) ones.
    pub fn registry(self, registry: Registry) -> Self {
        Self { local: self.local.with_registry(registry), ..self }
    }

    /// Uses `store`, and ignores the configured ones. Elections and other agents can share it. The host reloads it, and closes it after the
    /// agent has ended.
    pub fn store(self, store: Store) -> Self {
        Self { store: Some(HostStore::Store(store)), ..self }
    }

    /// Uses `dcs` as the store, and ignores the configured ones. It must be created for this node's `scope` and `name`, measure its leases
    /// with [`BootClock`](dcs_core::BootClock), and have no other user. The agent sets its timing, and refuses to start if it was created
    /// for another member.
    pub fn dcs(self, dcs: Arc<dyn Dcs>) -> Self {
        Self { store: Some(HostStore::Dcs(dcs)), ..self }
    }

    /// Starts a lease guard. `main` must then begin with [`run_lease_guard_if_requested`](crate::run_lease_guard_if_requested) or
    /// [`cli::main`](crate::cli::main).
    pub fn lease_guard(self) -> Self {
        Self { lease_guard: true, ..self }
    }

    /// Leaves the umask of the process unchanged. PostgreSQL, callbacks and scripts still get the umask that PostgreSQL needs.
    pub fn keep_umask(self) -> Self {
        Self { keep_umask: true, ..self }
    }

    /// Starts the agent: waits for the store, adopts a running PostgreSQL, opens the REST API and starts the HA loop. Returns `None` if
    /// `stop` completes while it waits for the store.
    ///
    /// If an agent of the same data directory is still shutting down in this process, the start waits for it to finish.
    ///
    /// # Errors
    ///
    /// The configuration cannot be used, the REST API cannot be opened, another agent of this name is running, or an election has the
    /// name of the cluster.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the store and leaves PostgreSQL as it is.
    pub async fn start(self, stop: impl Future<Output = ()> + Send) -> Result<Option<Agent>, StartError> {
        if guard::requested().is_some() {
            let problem = "this process was started as a lease guard; call `agent::run_lease_guard_if_requested()` first in `main`";
            return Err(StartError::Refused(problem.to_owned()));
        }
        let local = self.config();
        if let Some(store) = &self.store {
            store.check_matches_node(&local.store()?)?;
        }
        Agent::start_with_options(local, self.lease_guard, self.keep_umask, self.process, stop).await
    }

    /// Returns the configuration. A store that the host has supplied replaces the configured stores.
    pub(crate) fn config(&self) -> LocalConfig {
        let Some(store) = self.store.clone() else { return self.local.clone() };
        let local = self.local.clone().with_store(StoreConfig::new(HostStore::SECTION, Map::new()));
        local.with_registry(Registry::new().with(store))
    }
}
