//! Supplies the engine with settings: the current local configuration merged with a dynamic one.

use std::sync::{Arc, Mutex, PoisonError};

use ha_engine::settings::{EffectiveSettings, GlobalConfig, SettingsError, SettingsSource};
use serde_json::{Map, Value};
use tracing::{Level, error, info, warn};

use super::error::{ConfigError, KeyPlace};
use super::local::LocalConfig;
use super::sections::bootstrap;
use super::sections::rest_api::RestApiSettings;
use super::tree::{deep_equal, join};
use super::{cache, node, yaml};

/// Keys that need an agent restart: the member's name and its location in the store.
const RESTART_ONLY_KEYS: [&str; 4] = ["site", "scope", "namespace", "name"];
/// Keys of `postgresql` that need an agent restart: they identify the server and how to reach it.
const RESTART_ONLY_POSTGRESQL_KEYS: [&str; 7] = ["name", "data_dir", "config_dir", "config_base_name", "bin_dir", "database", "pgpass"];

/// The settings of one agent. The engine reads them, and the agent reloads them.
#[derive(Debug)]
pub(crate) struct AgentSettings {
    state: Mutex<State>,
    /// The initial dynamic configuration of a new cluster, with the effective timings.
    initial: Map<String, Value>,
    /// Whether a cached dynamic configuration exists, usable or not.
    has_cache: bool,
}

#[derive(Debug)]
struct State {
    local: Arc<LocalConfig>,
    /// The reloaded local configuration, until it is applied.
    next: Option<Arc<LocalConfig>>,
    /// The most recently logged warnings, kept to avoid logging them again.
    logged_warnings: Vec<String>,
    /// The last accepted dynamic configuration. Reloaded files must be valid with it.
    dynamic: Map<String, Value>,
    /// Whether the notice that `bootstrap.dcs` has no effect was logged or is no longer needed.
    bootstrap_notice_done: bool,
    /// Whether the agent has read an existing cluster's dynamic configuration.
    is_member: bool,
}

impl AgentSettings {
    /// Validates `local`, loads the cached dynamic configuration and logs warnings.
    ///
    /// # Errors
    ///
    /// A key is missing, invalid or unsupported.
    pub(crate) fn new(local: LocalConfig) -> Result<Self, ConfigError> {
        // Log warnings first: a misspelled key often explains the error about a missing one.
        local.log_repeated_keys();
        log_warnings_and_notices(&local);
        let (settings, _) = node::effective(&local, &Map::new())?;
        local.store()?;
        local.ctl()?;
        node::check_watchdog(&local)?;
        node::check_passfile(&local, &settings.postgresql.pgpass)?;
        let data_dir = &settings.postgresql.data_dir;
        let loaded = cache::load(data_dir);
        let has_cache = !matches!(loaded, Ok(None));
        let cached = match loaded {
            Ok(cached) => cached.filter(|document| !document.is_empty()),
            Err(error) => {
                error!(error = &error as &dyn std::error::Error, "Exception when loading file: {}", cache::path(data_dir).display());
                None
            }
        };
        let cached = cached.filter(|document| is_usable(&local, document, None));
        // An invalid `bootstrap` section must not prevent an existing cluster from starting.
        let bootstrap =
            || settings.bootstrap.map(|section| section.dcs).filter(|document| is_usable(&local, document, Some("bootstrap.dcs")));
        let initial = with_effective_timings(cached.or_else(bootstrap).unwrap_or_default());
        let state = Mutex::new(State {
            local: Arc::new(local),
            next: None,
            logged_warnings: Vec::new(),
            dynamic: Map::new(),
            bootstrap_notice_done: false,
            is_member: false,
        });
        Ok(Self { state, initial, has_cache })
    }

    /// Returns the current local configuration, for the components outside the engine.
    pub(crate) fn local(&self) -> Arc<LocalConfig> {
        Arc::clone(&self.lock().local)
    }

    /// Implements [`SettingsSource::reload_local`]. If the published URL would change, calls `can_serve` with the current and the new REST
    /// settings. An error from it rejects the files, so that other members never receive a URL that the server does not serve.
    pub(crate) fn reload_if_served(
        &self,
        can_serve: impl FnOnce(&RestApiSettings, &RestApiSettings) -> Result<(), String>,
    ) -> Result<bool, SettingsError> {
        let current = self.local();
        let Some(next) = current.read_again().map_err(|error| settings_error(&error))? else { return Ok(false) };
        next.log_repeated_keys();
        if next.says_the_same_as(&current) {
            return Ok(false);
        }
        let check = || -> Result<_, ConfigError> {
            self.check(&next)?;
            Ok((current.rest_api()?.0, next.rest_api()?.0))
        };
        let (served, wanted) = check().map_err(|error| settings_error(&error))?;
        if served.api_url() != wanted.api_url() {
            can_serve(&served, &wanted).map_err(|message| SettingsError { message })?;
        }
        let (next, pending_restart) = keep_restart_only_keys(next, &current);
        if !pending_restart.is_empty() {
            warn!("`{}`: the change takes effect when the agent is restarted", pending_restart.join("`, `"));
        }
        if next.says_the_same_as(&current) {
            return Ok(false);
        }
        log_warnings_and_notices(&next);
        self.lock().next = Some(Arc::new(next));
        Ok(true)
    }

    /// Returns the settings that `dynamic` would produce, without applying it.
    pub(crate) fn preview(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, ConfigError> {
        Ok(Arc::new(node::effective(&self.local(), dynamic)?.0))
    }

    /// Returns the local configuration that a restarted agent would read, and its settings if it differs from the current one. Blocks on
    /// file I/O.
    pub(crate) fn on_disk(&self) -> Result<(Arc<LocalConfig>, Option<Arc<EffectiveSettings>>), ConfigError> {
        let current = self.local();
        let Some(next) = current.read_again()?.filter(|next| !next.says_the_same_as(&current)) else { return Ok((current, None)) };
        super::stores::check(&next.store()?)?;
        let settings = Arc::new(self.check(&next)?);
        Ok((Arc::new(next), Some(settings)))
    }

    fn check(&self, next: &LocalConfig) -> Result<EffectiveSettings, ConfigError> {
        let dynamic = self.lock().dynamic.clone();
        let (settings, _) = node::effective(next, &dynamic)?;
        next.log()?;
        next.ctl()?;
        node::check_watchdog(next)?;
        node::check_passfile(next, &settings.postgresql.pgpass)?;
        Ok(settings)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the accepted dynamic configuration, and logs the warnings that were not logged for the previous one.
    fn record_accepted(&self, dynamic: &Map<String, Value>, warnings: Vec<String>) {
        let mut state = self.lock();
        state.dynamic.clone_from(dynamic);
        for line in &warnings {
            if !state.logged_warnings.contains(line) {
                warn!("{line}");
            }
        }
        state.logged_warnings = warnings;
    }

    /// Logs once if `bootstrap.dcs` differs from the cluster's configuration, because the section is read only at cluster creation.
    fn log_bootstrap_differences(&self, settings: &EffectiveSettings, dynamic: &Map<String, Value>) {
        let mut state = self.lock();
        let Some(section) = settings.bootstrap.as_ref().filter(|_| !state.bootstrap_notice_done && !dynamic.is_empty()) else { return };
        // Compare the section in the form in which it would have been stored.
        let wanted = GlobalConfig::adjusted_document(&section.dcs);
        let differences = bootstrap::differing_paths(wanted.as_ref().unwrap_or(&section.dcs), dynamic);
        // Later differences come from edits of the dynamic configuration.
        state.bootstrap_notice_done = state.is_member || !differences.is_empty();
        if !differences.is_empty() {
            info!(
                "`bootstrap.dcs` is read only when the cluster is created. The cluster has different values for {}; \
                 change them with `quoratectl edit-config`",
                differences.join(", ")
            );
        }
    }
}

/// Whether `document` is a valid dynamic configuration. If not, logs the error and its source.
fn is_usable(local: &LocalConfig, document: &Map<String, Value>, key_prefix: Option<&str>) -> bool {
    let Err(mut error) = node::effective(local, document) else { return true };
    if let (ConfigError::Key(key), Some(prefix)) = (&mut error, key_prefix)
        && let Some(place) = local.places().nearest(&join(prefix, &key.key))
    {
        key.place = KeyPlace::Local(place.clone());
    }
    error!(error = &error as &dyn std::error::Error, "Exception when setting dynamic_configuration");
    false
}

/// Returns `document` with the effective timings. Logs each adjusted value.
fn with_effective_timings(document: Map<String, Value>) -> Map<String, Value> {
    for line in GlobalConfig::from_document(&document).map(|(_, warnings)| warnings).unwrap_or_default() {
        warn!("{line}");
    }
    GlobalConfig::adjusted_document(&document).unwrap_or(document)
}

/// Logs the warnings about `local`, except for repeated keys.
fn log_warnings_and_notices(local: &LocalConfig) {
    for line in local.warnings().iter().filter(|line| !yaml::is_about_repeated_key(line)) {
        warn!("{line}");
    }
    for (level, line) in node::notices(local) {
        match level {
            Level::ERROR => error!("{line}"),
            Level::WARN => warn!("{line}"),
            _ => info!("{line}"),
        }
    }
}

/// Returns `next` with the restart-only keys of `current`, and the paths of those that differed.
fn keep_restart_only_keys(next: LocalConfig, current: &LocalConfig) -> (LocalConfig, Vec<String>) {
    let mut pending_restart = Vec::new();
    let next = next.changed_until_reload(|tree| {
        restore_keys(tree, current.tree(), "", &RESTART_ONLY_KEYS, &mut pending_restart);
        if let (Some(Value::Object(next)), Some(Value::Object(previous))) = (tree.get_mut("postgresql"), current.tree().get("postgresql")) {
            restore_keys(next, previous, "postgresql", &RESTART_ONLY_POSTGRESQL_KEYS, &mut pending_restart);
        }
    });
    (next, pending_restart)
}

/// Restores `keys` under `path` from `previous`, and adds those that differed to `pending_restart`.
fn restore_keys(
    tree: &mut Map<String, Value>,
    previous: &Map<String, Value>,
    path: &str,
    keys: &[&str],
    pending_restart: &mut Vec<String>,
) {
    for key in keys {
        let is_same = match (tree.get(*key), previous.get(*key)) {
            (Some(new), Some(old)) => deep_equal(new, old),
            (new, old) => new.is_none() && old.is_none(),
        };
        if is_same {
            continue;
        }
        match previous.get(*key) {
            Some(old) => tree.insert((*key).to_owned(), old.clone()),
            None => tree.remove(*key),
        };
        pending_restart.push(join(path, key));
    }
}

fn settings_error(error: &ConfigError) -> SettingsError {
    SettingsError { message: error.to_string() }
}

impl SettingsSource for AgentSettings {
    fn effective(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        let local = self.local();
        let (settings, warnings) = node::effective(&local, dynamic).map_err(|error| settings_error(&error))?;
        self.record_accepted(dynamic, warnings);
        self.log_bootstrap_differences(&settings, dynamic);
        Ok(Arc::new(settings))
    }

    fn site(&self) -> Option<String> {
        node::site(&self.local()).ok()?
    }

    fn review(&self, dynamic: &Map<String, Value>) -> Vec<String> {
        super::review::mistakes(dynamic).into_iter().map(|mistake| mistake.text).collect()
    }

    fn reload_local(&self) -> Result<bool, SettingsError> {
        self.reload_if_served(|_, _| Ok(()))
    }

    fn take_local(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        let next = self.lock().next.take();
        if let Some(next) = next {
            // The dynamic configuration may have changed since the files were validated.
            node::effective(&next, dynamic).map_err(|error| settings_error(&error))?;
            let mut state = self.lock();
            state.local = next;
            state.bootstrap_notice_done = false;
        }
        self.effective(dynamic)
    }

    fn initial_dynamic(&self) -> Map<String, Value> {
        self.initial.clone()
    }

    fn has_dynamic_cache(&self) -> bool {
        self.has_cache
    }

    fn store_dynamic_cache(&self, dynamic: &Map<String, Value>) -> Result<(), SettingsError> {
        {
            let mut state = self.lock();
            (state.bootstrap_notice_done, state.is_member) = (true, true);
        }
        let adjusted = GlobalConfig::adjusted_document(dynamic).map_err(|error| SettingsError { message: error.to_string() })?;
        let local = self.local();
        let (settings, _) = node::effective(&local, &Map::new()).map_err(|error| settings_error(&error))?;
        let data_dir = settings.postgresql.data_dir;
        cache::store(&data_dir, &adjusted)
            .map_err(|error| SettingsError { message: format!("{}: {error}", cache::path(&data_dir).display()) })
    }
}

#[cfg(test)]
mod tests;
