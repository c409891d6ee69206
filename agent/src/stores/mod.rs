//! Connects the configuration with the [`Registry`] of stores.
//!
//! ```text
//!   StoreSettings ──► Registry::open ──► Opened { dcs, access }
//!                                                  │      └── a reload of the agent: passwords, certificates
//!                                                  └── the engine, or the control tool
//! ```

use std::sync::Arc;

use dcs_core::registry::{OpenError, Participant, Purpose, Registry, Store, StoreConfig};
use dcs_core::{Clock, Dcs, Timing};
/// The node of the embedded store that an agent is.
#[cfg(feature = "raft")]
pub use dcs_raft::NodeHandle as RaftNode;

use crate::config::secrets::hide_in_urls;
use crate::config::{KeyError, StoreSettings};

/// Without the embedded store there is no such node.
#[cfg(not(feature = "raft"))]
#[derive(Clone, Debug)]
pub enum RaftNode {}

/// The stores that this crate's cargo features select. Add others with [`Registry::with`].
pub fn builtin_stores() -> Registry {
    let registry = Registry::new();
    #[cfg(feature = "consul")]
    let registry = registry.with(dcs_consul::ConsulFactory::new());
    #[cfg(feature = "etcd")]
    let registry = registry.with(dcs_etcd::EtcdV2Factory::new()).with(dcs_etcd::EtcdFactory::new());
    #[cfg(feature = "zookeeper")]
    let registry = registry.with(dcs_zookeeper::ExhibitorFactory::new());
    #[cfg(feature = "kubernetes-unpinned")]
    let registry = registry.with(dcs_kubernetes::KubernetesFactory::new());
    #[cfg(feature = "raft")]
    let registry = registry.with(dcs_raft::RaftFactory::new());
    #[cfg(feature = "zookeeper")]
    let registry = registry.with(dcs_zookeeper::ZooKeeperFactory::new());
    registry
}

/// The nodes of the embedded store.
///
/// # Errors
///
/// The section has an unusable value.
#[cfg(feature = "raft")]
pub fn raft_config(settings: &StoreSettings) -> Result<dcs_raft::Config, KeyError> {
    dcs_raft::Config::from_section(&settings.options).map_err(|error| located(settings, &error.into()))
}

/// An open store.
#[derive(Debug)]
pub struct Opened {
    /// What the engine sees of it.
    pub dcs: Arc<dyn Dcs>,
    /// What a reload changes.
    pub access: Access,
}

/// The way into an open store: users, passwords and certificates, which a reload exchanges.
#[derive(Debug)]
pub struct Access {
    section: &'static str,
    store: Store,
}

impl Access {
    /// Takes over what can be changed while the store is in use. Anything else waits for a restart of the agent.
    ///
    /// # Errors
    ///
    /// The section is another one, has an unusable value, or names other servers or certificates that cannot be used. Nothing changes then.
    pub async fn follow(&mut self, settings: &StoreSettings) -> Result<(), KeyError> {
        if settings.section != self.section {
            return Err(settings.error("", format!("the store is `{}` until the agent is restarted", self.section)));
        }
        self.store.reload(config(settings)).await.map_err(|error| located(settings, &error))
    }

    /// Leaves the store. An agent that is a node of it hands over what it leads, and closes its files.
    pub async fn close(self) {
        self.store.close().await;
    }

    /// The node of the store that this agent is, if it is one.
    pub fn raft_node(&self) -> Option<RaftNode> {
        #[cfg(feature = "raft")]
        return self.store.backend::<dcs_raft::RaftBackend>()?.node();
        #[cfg(not(feature = "raft"))]
        None
    }
}

/// The sections that this build can use.
pub fn available() -> Vec<&'static str> {
    builtin_stores().sections()
}

/// Checks that [`open`] would know what to do, without opening anything.
///
/// # Errors
///
/// The section names a store that is not built in, or has an unusable value.
pub fn check(settings: &StoreSettings) -> Result<(), KeyError> {
    let factory = settings.registry().factory(settings.section).map_err(|_| KeyError {
        hint: Some(format!("configure one of: {}", settings.registry().sections().join(", "))),
        ..settings.error("", format!("the store `{}` is not built into this program", settings.section))
    })?;
    factory.check(&config(settings)).map_err(|error| located(settings, &error))
}

/// Opens the configured store for an agent. Nothing is sent to a store outside; the embedded one starts its node, which
/// looks for the others in the background.
///
/// # Errors
///
/// As for [`check`], and if the node of the embedded store cannot open its files or listen.
pub async fn open(settings: &StoreSettings, timing: Timing, clock: Arc<dyn Clock>) -> Result<Opened, KeyError> {
    if !settings.ignored.is_empty() {
        tracing::warn!("Several stores are configured; `{}` is used, and `{}` not", settings.section, settings.ignored.join("`, `"));
    }
    open_for(Purpose::Member, settings, None, timing, clock).await
}

/// Opens the configured store, or one Citus group in it, for the control tool: every read is the newest there is.
///
/// # Errors
///
/// As for [`check`].
pub async fn open_for_control_tool(
    settings: &StoreSettings,
    group: Option<u32>,
    timing: Timing,
    clock: Arc<dyn Clock>,
) -> Result<Arc<dyn Dcs>, KeyError> {
    Ok(open_for(Purpose::Tool, settings, group, timing, clock).await?.dcs)
}

pub(crate) async fn open_for(
    purpose: Purpose,
    settings: &StoreSettings,
    group: Option<u32>,
    timing: Timing,
    clock: Arc<dyn Clock>,
) -> Result<Opened, KeyError> {
    check(settings)?;
    let mut config = config(settings);
    (config.purpose, config.timing, config.clock) = (purpose, timing, clock);
    let store = settings.registry().open(config).await.map_err(|error| located(settings, &error))?;
    let mut participant = Participant::new(&settings.scope, settings.name.as_str(), timing);
    participant.group = group;
    Ok(Opened { dcs: store.dcs(&participant), access: Access { section: settings.section, store } })
}

fn config(settings: &StoreSettings) -> StoreConfig {
    let mut config = StoreConfig::new(settings.section, settings.options.clone());
    config.namespace.clone_from(&settings.namespace);
    config
}

/// `error` with the file and line of its option.
fn located(settings: &StoreSettings, error: &OpenError) -> KeyError {
    settings.error(error.option.unwrap_or_default(), hide_in_urls(&error.message))
}

#[cfg(test)]
mod tests;
