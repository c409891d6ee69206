//! Keeps the clusters that a command has opened.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use dcs_core::Dcs;

use super::context::Stores;
use crate::config::LocalConfig;
use crate::config::stores::Opened;
use crate::console::failure::Failure;
use crate::control::open;

/// A cluster's name, and the Citus group in it.
type Address = (String, Option<u32>);

/// What the configuration names. One client for each cluster, kept for as long as the tool runs.
#[derive(Debug)]
pub(super) struct ConfiguredStores {
    config: LocalConfig,
    opened: Mutex<HashMap<Address, Opened>>,
}

impl ConfiguredStores {
    /// The stores of `config`.
    pub(super) fn new(config: LocalConfig) -> Self {
        Self { config, opened: Mutex::default() }
    }

    /// Never held across an await.
    fn opened(&self) -> MutexGuard<'_, HashMap<Address, Opened>> {
        self.opened.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Stores for ConfiguredStores {
    async fn open(&self, scope: &str, group: Option<u32>) -> Result<Arc<dyn Dcs>, Failure> {
        let address = (scope.to_owned(), group);
        if let Some(opened) = self.opened().get(&address) {
            return Ok(Arc::clone(&opened.dcs));
        }
        let opened = open::store(&self.config, scope, group).await?;
        let dcs = Arc::clone(&opened.dcs);
        self.opened().insert(address, opened);
        Ok(dcs)
    }
}
