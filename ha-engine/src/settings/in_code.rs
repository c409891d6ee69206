//! Settings defined in code.

use std::sync::Arc;

use dcs_core::model::{MemberName, Tags};
use serde_json::{Map, Value};

use super::{BootstrapSettings, EffectiveSettings, GlobalConfig, PostgresSettings, SettingsError, SettingsSource, WatchdogSettings};

/// A [`SettingsSource`] without files, for programs that embed the engine.
///
/// Only the cluster-wide settings ([`GlobalConfig`]) of the dynamic configuration apply; the code determines how the server runs. A new
/// cluster starts with `bootstrap.dcs`.
#[derive(Debug)]
pub struct InCode(EffectiveSettings, Option<String>);

impl InCode {
    /// Creates settings for the node `name` of the cluster `scope`. `api_url` is published as the address at which peers reach it.
    ///
    /// # Errors
    ///
    /// `bootstrap.dcs` is invalid.
    pub fn new(
        name: MemberName,
        scope: &str,
        api_url: &str,
        bootstrap: BootstrapSettings,
        postgresql: PostgresSettings,
    ) -> Result<Self, SettingsError> {
        let settings = EffectiveSettings {
            global: global(&bootstrap.dcs)?,
            name,
            scope: scope.to_owned(),
            tags: Tags::default(),
            api_url: api_url.to_owned(),
            bootstrap: Some(bootstrap),
            postgresql,
            watchdog: WatchdogSettings::off(),
        };
        Ok(Self(settings, None))
    }

    /// Adds a watchdog. The default is none.
    #[must_use]
    pub fn with_watchdog(mut self, watchdog: WatchdogSettings) -> Self {
        self.0.watchdog = watchdog;
        self
    }

    /// Sets the tags. The default is none.
    #[must_use]
    pub fn with_tags(mut self, tags: Tags) -> Self {
        self.0.tags = tags;
        self
    }

    /// Sets the site. The default is none.
    #[must_use]
    pub fn with_site(self, site: impl Into<String>) -> Self {
        Self(self.0, Some(site.into()))
    }

    /// Returns the initial settings.
    pub fn settings(&self) -> Arc<EffectiveSettings> {
        Arc::new(self.0.clone())
    }
}

impl SettingsSource for InCode {
    fn effective(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        Ok(Arc::new(EffectiveSettings { global: global(dynamic)?, ..self.0.clone() }))
    }

    fn reload_local(&self) -> Result<bool, SettingsError> {
        Ok(false)
    }

    fn site(&self) -> Option<String> {
        self.1.clone()
    }

    fn initial_dynamic(&self) -> Map<String, Value> {
        self.0.bootstrap.as_ref().map(|bootstrap| bootstrap.dcs.clone()).unwrap_or_default()
    }

    fn has_dynamic_cache(&self) -> bool {
        false
    }

    fn store_dynamic_cache(&self, _: &Map<String, Value>) -> Result<(), SettingsError> {
        Ok(())
    }
}

fn global(dynamic: &Map<String, Value>) -> Result<GlobalConfig, SettingsError> {
    let (global, warnings) = GlobalConfig::from_document(dynamic).map_err(|error| SettingsError { message: error.to_string() })?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    Ok(global)
}
