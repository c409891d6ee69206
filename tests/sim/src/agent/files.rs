//! An agent's files: its local configuration and its cache of the dynamic configuration.

use std::sync::Arc;

use ha_engine::settings::{EffectiveSettings, InCode, SettingsError, SettingsSource};
use serde_json::{Map, Value};

use crate::Name;
use crate::world::World;

/// The configuration of the agent on one node.
#[derive(Debug)]
pub struct Files {
    me: Name,
    world: World,
    local: InCode,
}

impl Files {
    /// Creates the settings source for a newly started agent process.
    pub fn new(me: Name, world: World, local: InCode) -> Self {
        Self { me, world, local }
    }
}

impl SettingsSource for Files {
    fn effective(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        self.local.effective(dynamic)
    }

    fn reload_local(&self) -> Result<bool, SettingsError> {
        Ok(false)
    }

    fn site(&self) -> Option<String> {
        self.local.site()
    }

    fn initial_dynamic(&self) -> Map<String, Value> {
        let cached = self.world.lock().dynamic_caches.get(self.me).cloned();
        cached.unwrap_or_else(|| self.local.initial_dynamic())
    }

    fn has_dynamic_cache(&self) -> bool {
        self.world.lock().dynamic_caches.contains_key(self.me)
    }

    fn store_dynamic_cache(&self, dynamic: &Map<String, Value>) -> Result<(), SettingsError> {
        self.world.lock().dynamic_caches.insert(self.me, dynamic.clone());
        Ok(())
    }

    fn may_block(&self) -> bool {
        false
    }
}
