//! Opens and caches a store client for each cluster.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use dcs_core::Dcs;

use super::context::Stores;
use crate::config::LocalConfig;
use crate::config::stores::Opened;
use crate::console::failure::Failure;
use crate::control::open;

/// A cluster name and an optional Citus group.
type ClusterKey = (String, Option<u32>);

/// The store that the configuration names, with one client per cluster that is kept until the program exits.
#[derive(Debug)]
pub(super) struct ConfiguredStores {
    config: LocalConfig,
    opened: Mutex<HashMap<ClusterKey, Opened>>,
}

impl ConfiguredStores {
    /// Creates an empty cache for the store in `config`.
    pub(super) fn new(config: LocalConfig) -> Self {
        Self { config, opened: Mutex::default() }
    }

    /// Locks the cache. The guard must not be held across an await.
    fn opened(&self) -> MutexGuard<'_, HashMap<ClusterKey, Opened>> {
        self.opened.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Stores for ConfiguredStores {
    async fn open(&self, scope: &str, group: Option<u32>) -> Result<Arc<dyn Dcs>, Failure> {
        let key = (scope.to_owned(), group);
        if let Some(opened) = self.opened().get(&key) {
            return Ok(Arc::clone(&opened.dcs));
        }
        let opened = open::store(&self.config, scope, group).await?;
        let dcs = Arc::clone(&opened.dcs);
        self.opened().insert(key, opened);
        Ok(dcs)
    }
}
