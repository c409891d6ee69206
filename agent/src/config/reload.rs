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
const BOUND_TO: [&str; 4] = ["site", "scope", "namespace", "name"];
/// Keys of `postgresql` that need an agent restart: they identify the server and how to reach it.
const BOUND_TO_IN_POSTGRESQL: [&str; 7] = ["name", "data_dir", "config_dir", "config_base_name", "bin_dir", "database", "pgpass"];

/// The settings of one agent. The engine reads them, and the agent reloads them.
#[derive(Debug)]
pub struct AgentSettings {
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
    /// The warnings that were logged last, so that they are logged once.
    warned: Vec<String>,
    /// The last accepted dynamic configuration. Reloaded files must be valid with it.
    dynamic: Map<String, Value>,
    /// Whether the warning that `bootstrap.dcs` has no effect was logged or is no longer needed.
    told_of_bootstrap: bool,
    /// Whether the configuration of a cluster has been seen.
    is_member: bool,
}

impl AgentSettings {
    /// Validates `local`, loads the cached dynamic configuration and logs warnings.
    ///
    /// # Errors
    ///
    /// A key is missing, invalid or unsupported.
    pub fn new(local: LocalConfig) -> Result<Self, ConfigError> {
        // Log warnings first: a misspelled key often explains the error about a missing one.
        local.log_repeated_keys();
        log_remarks(&local);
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
        let initial = adjusted(cached.or_else(bootstrap).unwrap_or_default());
        let state = Mutex::new(State {
            local: Arc::new(local),
            next: None,
            warned: Vec::new(),
            dynamic: Map::new(),
            told_of_bootstrap: false,
            is_member: false,
        });
        Ok(Self { state, initial, has_cache })
    }

    /// The current local configuration, for the components outside the engine.
    pub fn local(&self) -> Arc<LocalConfig> {
        Arc::clone(&self.lock().local)
    }

    /// [`SettingsSource::reload_local`]. If the published URL would change, `can_serve` gets the current and the new REST settings, and
    /// its error rejects the files: the other members must not get a URL that the server does not answer.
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
        let (next, waiting) = bound(next, &current);
        if !waiting.is_empty() {
            warn!("`{}`: the change takes effect when the agent is restarted", waiting.join("`, `"));
        }
        if next.says_the_same_as(&current) {
            return Ok(false);
        }
        log_remarks(&next);
        self.lock().next = Some(Arc::new(next));
        Ok(true)
    }

    /// The settings under a dynamic configuration that is not in effect.
    pub(crate) fn preview(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, ConfigError> {
        Ok(Arc::new(node::effective(&self.local(), dynamic)?.0))
    }

    /// The files that the next agent would read, and its settings if they differ from those in effect. Blocks.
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

    /// Remembers the accepted document, and logs warnings that were not logged for the last one.
    fn accepted(&self, dynamic: &Map<String, Value>, warnings: Vec<String>) {
        let mut state = self.lock();
        state.dynamic.clone_from(dynamic);
        for line in &warnings {
            if !state.warned.contains(line) {
                warn!("{line}");
            }
        }
        state.warned = warnings;
    }

    /// Warns once if `bootstrap.dcs` differs from the cluster's configuration: it is read only at cluster creation.
    fn tell_of_bootstrap(&self, settings: &EffectiveSettings, dynamic: &Map<String, Value>) {
        let mut state = self.lock();
        let Some(section) = settings.bootstrap.as_ref().filter(|_| !state.told_of_bootstrap && !dynamic.is_empty()) else { return };
        // As it would have been stored.
        let wanted = GlobalConfig::adjusted_document(&section.dcs);
        let others = bootstrap::without_effect(wanted.as_ref().unwrap_or(&section.dcs), dynamic);
        // Later differences come from edits of the dynamic configuration.
        state.told_of_bootstrap = state.is_member || !others.is_empty();
        if !others.is_empty() {
            info!(
                "`bootstrap.dcs` is read only when the cluster is created. The cluster has different values for {}; \
                 change them with `quoratectl edit-config`",
                others.join(", ")
            );
        }
    }
}

/// Whether `document` is a valid dynamic configuration. If not, logs the error and its source.
fn is_usable(local: &LocalConfig, document: &Map<String, Value>, stands_at: Option<&str>) -> bool {
    let Err(mut error) = node::effective(local, document) else { return true };
    if let (ConfigError::Key(key), Some(prefix)) = (&mut error, stands_at)
        && let Some(place) = local.places().nearest(&join(prefix, &key.key))
    {
        key.place = KeyPlace::Local(place.clone());
    }
    error!(error = &error as &dyn std::error::Error, "Exception when setting dynamic_configuration");
    false
}

/// `document` with the effective timings. Logs each adjusted value.
fn adjusted(document: Map<String, Value>) -> Map<String, Value> {
    for line in GlobalConfig::from_document(&document).map(|(_, warnings)| warnings).unwrap_or_default() {
        warn!("{line}");
    }
    GlobalConfig::adjusted_document(&document).unwrap_or(document)
}

/// Logs the warnings about `local`, except for repeated keys.
fn log_remarks(local: &LocalConfig) {
    for line in local.warnings().iter().filter(|line| !yaml::is_about_repeated_key(line)) {
        warn!("{line}");
    }
    for (level, line) in node::remarks(local) {
        match level {
            Level::ERROR => error!("{line}"),
            Level::WARN => warn!("{line}"),
            _ => info!("{line}"),
        }
    }
}

/// `next` with the restart-only keys of `current`, and the paths at which they differed.
fn bound(next: LocalConfig, current: &LocalConfig) -> (LocalConfig, Vec<String>) {
    let mut waiting = Vec::new();
    let next = next.changed_until_reload(|tree| {
        keep(tree, current.tree(), "", &BOUND_TO, &mut waiting);
        if let (Some(Value::Object(next)), Some(Value::Object(former))) = (tree.get_mut("postgresql"), current.tree().get("postgresql")) {
            keep(next, former, "postgresql", &BOUND_TO_IN_POSTGRESQL, &mut waiting);
        }
    });
    (next, waiting)
}

/// Restores `keys` under `path` from `former`, and adds those that differed to `waiting`.
fn keep(tree: &mut Map<String, Value>, former: &Map<String, Value>, path: &str, keys: &[&str], waiting: &mut Vec<String>) {
    for key in keys {
        let is_same = match (tree.get(*key), former.get(*key)) {
            (Some(new), Some(old)) => deep_equal(new, old),
            (new, old) => new.is_none() && old.is_none(),
        };
        if is_same {
            continue;
        }
        match former.get(*key) {
            Some(old) => tree.insert((*key).to_owned(), old.clone()),
            None => tree.remove(*key),
        };
        waiting.push(join(path, key));
    }
}

fn settings_error(error: &ConfigError) -> SettingsError {
    SettingsError { message: error.to_string() }
}

impl SettingsSource for AgentSettings {
    fn effective(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        let local = self.local();
        let (settings, warnings) = node::effective(&local, dynamic).map_err(|error| settings_error(&error))?;
        self.accepted(dynamic, warnings);
        self.tell_of_bootstrap(&settings, dynamic);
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
            // The document may be newer than the one that the files were checked with.
            node::effective(&next, dynamic).map_err(|error| settings_error(&error))?;
            let mut state = self.lock();
            state.local = next;
            state.told_of_bootstrap = false;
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
            (state.told_of_bootstrap, state.is_member) = (true, true);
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
