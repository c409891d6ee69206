//! Connects the configuration with the [`Registry`] of stores.
//!
//! ```text
//!   StoreSettings ──► Registry::open ──► Opened { dcs, access }
//!                                                  │      └── a reload of the agent: passwords, certificates
//!                                                  └── the engine, or quoratectl
//! ```

mod host;

use std::sync::Arc;

use dcs_core::registry::{OpenError, Participant, Purpose, Registry, Store, StoreConfig};
use dcs_core::{Clock, Dcs, Timing};

pub(crate) use self::host::HostStore;
use super::secrets::hide_in_urls;
use super::{KeyError, StoreSettings};

/// This agent's embedded Raft node.
#[cfg(feature = "raft")]
pub(crate) use dcs_raft::NodeHandle as RaftNode;

/// An uninhabited type, because this build has no embedded store.
#[cfg(not(feature = "raft"))]
#[derive(Clone, Debug)]
pub(crate) enum RaftNode {}

/// Returns the stores that this crate's cargo features select. Add others with [`Registry::with`].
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

/// Returns the node configuration of the embedded Raft store.
///
/// # Errors
///
/// The section has an unusable value.
#[cfg(feature = "raft")]
pub(crate) fn raft_config(settings: &StoreSettings) -> Result<dcs_raft::Config, KeyError> {
    dcs_raft::Config::from_section(&settings.options).map_err(|error| located(settings, &error.into()))
}

/// An open store.
#[derive(Debug)]
pub(crate) struct Opened {
    /// The interface that the engine uses.
    pub dcs: Arc<dyn Dcs>,
    /// The handle through which a reload replaces credentials and certificates.
    pub access: Access,
}

/// The credentials and certificates of an open store, which a reload replaces.
#[derive(Debug)]
pub(crate) struct Access {
    section: &'static str,
    store: Store,
}

impl Access {
    /// Reloads the store: applies the settings that can change while it is open. The others need an agent restart.
    ///
    /// # Errors
    ///
    /// The new settings name another store or other servers, or a value or certificate is invalid. Nothing is changed.
    pub(crate) async fn follow(&mut self, settings: &StoreSettings) -> Result<(), KeyError> {
        if settings.section != self.section {
            return Err(settings.error("", format!("the store `{}` stays in use until the agent is restarted", self.section)));
        }
        self.store.reload(config(settings)).await.map_err(|error| located(settings, &error))
    }

    pub(crate) fn into_store(self) -> Store {
        self.store
    }

    /// Closes the store. An embedded Raft node transfers leadership and closes its files.
    pub(crate) async fn close(self) {
        self.store.close().await;
    }

    /// Returns this agent's embedded Raft node, if it has one.
    pub(crate) fn raft_node(&self) -> Option<RaftNode> {
        #[cfg(feature = "raft")]
        return match self.store.backend() {
            Some(HostStore::Store(store)) => store,
            _ => &self.store,
        }
        .backend::<dcs_raft::RaftBackend>()?
        .node();
        #[cfg(not(feature = "raft"))]
        None
    }
}

/// Validates the settings for [`open`] without opening anything.
///
/// # Errors
///
/// The section names a store that is not built in, or has an unusable value.
pub(crate) fn check(settings: &StoreSettings) -> Result<(), KeyError> {
    settings.registry().factory(settings.section).map_err(|_| KeyError {
        hint: Some(format!("configure one of: {}", settings.registry().sections().join(", "))),
        ..settings.error("", format!("the store `{}` is not built into this program", settings.section))
    })?;
    settings.registry().check(&config(settings)).map_err(|error| located(settings, &error))
}

/// Opens the configured store for an agent. An external store is not contacted yet. An embedded Raft node starts and finds its peers in the
/// background.
///
/// # Errors
///
/// As for [`check`], and if the node of the embedded store cannot open its files or listen.
pub(crate) async fn open(settings: &StoreSettings, timing: Timing, clock: Arc<dyn Clock>) -> Result<Opened, KeyError> {
    if !settings.ignored.is_empty() {
        tracing::warn!("Several stores are configured; using `{}` and ignoring `{}`", settings.section, settings.ignored.join("`, `"));
    }
    open_for(Purpose::Member, settings, None, timing, clock).await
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
    // Patroni ignores unknown keys in files, and loading has already warned about them. The registry validates keys that were set in code.
    if let Some(known) = settings.registry().factory(settings.section).ok().and_then(|factory| factory.options()) {
        config.options.retain(|name, _| known.contains(&name.as_str()) || !settings.is_set_in_patroni_section(name));
    }
    config.namespace.clone_from(&settings.namespace);
    config
}

/// Converts `error` to a key error with the file and line of its option.
fn located(settings: &StoreSettings, error: &OpenError) -> KeyError {
    settings.error(error.option.unwrap_or_default(), hide_in_urls(&error.message))
}

#[cfg(test)]
mod tests;
