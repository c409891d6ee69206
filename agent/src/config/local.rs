//! The local configuration: loading, warnings and typed views of its sections.

use std::fmt;
use std::path::Path;

use dcs_core::registry::{Registry, StoreConfig};
use ha_engine::settings::Credentials;
use serde_json::{Map, Value};

use super::env::Environment;
use super::error::{ConfigError, KeyError, KeyPlace};
use super::overlay::Overlay;
use super::overrides::{self, Override};
use super::section::Section;
use super::sections::ctl::CtlSettings;
use super::sections::log::LogSettings;
use super::sections::rest_api::RestApiSettings;
use super::sections::router::RouterSettings;
use super::sections::store::{StoreSettings, Stores};
use super::source::{self, Origin};
use super::stores::builtin_stores;
use super::tree::{Mapping, Places, deep_equal};
use super::{files, merge, schema, security, yaml};

/// The local configuration of one node: its files with environment overrides, or environment variables alone.
#[derive(Clone)]
pub struct LocalConfig {
    origin: Origin,
    tree: Map<String, Value>,
    places: Places,
    warnings: Vec<String>,
    environment: Environment,
    overlay: Overlay,
    stores: Stores,
}

impl fmt::Debug for LocalConfig {
    /// Prints only the section names, because the values contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalConfig")
            .field("origin", &self.origin)
            .field("sections", &self.tree.keys().collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}

impl LocalConfig {
    /// Loads the configuration for an agent: from `path` if it exists, else from the environment.
    ///
    /// # Errors
    ///
    /// The configuration cannot be read or parsed, or is empty.
    pub fn load(path: Option<&Path>, environment: Environment) -> Result<Self, ConfigError> {
        let mut config = Self::load_unchecked(path, environment)?;
        let missing = path.filter(|path| !path.as_os_str().is_empty() && !matches!(config.origin, Origin::Path(_)));
        if config.tree.is_empty() {
            return Err(match missing.map(|path| (path.to_owned(), path.metadata())) {
                Some((path, Err(error))) => ConfigError::Unreadable { path, error },
                _ => ConfigError::Empty,
            });
        }
        if let Some(path) = missing {
            config.warnings.push(format!("configuration file `{}` was not found; using only the environment", path.display()));
        }
        Ok(config)
    }

    /// Like `load`, but accepts an empty configuration. For `quoratectl` and validation.
    ///
    /// # Errors
    ///
    /// The configuration cannot be read or parsed.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn load_unchecked(path: Option<&Path>, environment: Environment) -> Result<Self, ConfigError> {
        let loaded = source::load(path, &environment)?;
        Ok(Self::new(loaded.origin, &loaded.tree, loaded.warnings, environment))
    }

    /// Returns a configuration without settings.
    pub(crate) fn empty() -> Self {
        Self::new(Origin::Environment, &Mapping::default(), Vec::new(), Environment::empty())
    }

    fn new(origin: Origin, tree: &Mapping, mut warnings: Vec<String>, environment: Environment) -> Self {
        warnings.extend(schema::unknown_keys(tree));
        let (tree, places) = (tree.to_map(), tree.places());
        warnings.extend(security::ineffective_settings(&tree, &places));
        Self { origin, tree, places, warnings, environment, overlay: Overlay::default(), stores: Stores::new(builtin_stores()) }
    }

    /// Returns the configuration with `change` applied to its tree. Source locations still refer to the files.
    ///
    /// Every key that `change` adds, alters or removes stays that way after a reload. Assigning a key its current value does not count as a
    /// change; [`LocalConfig::with_setting`] pins a key in either case.
    #[must_use]
    pub fn changed(mut self, change: impl FnOnce(&mut Map<String, Value>)) -> Self {
        let before = self.tree.clone();
        change(&mut self.tree);
        self.overlay.record(&[], &before, &self.tree);
        self
    }

    /// Returns the configuration with the key at `path` pinned to `value`. This overrides the files, also after a reload.
    ///
    /// ```
    /// # fn example(config: agent::LocalConfig) {
    /// let config = config.with_setting(&["restapi", "authentication"], serde_json::json!({"username": "ops", "password": "secret"}));
    /// # }
    /// ```
    #[must_use]
    pub fn with_setting(mut self, path: &[&str], value: impl Into<Value>) -> Self {
        self.overlay.push(path.iter().map(|key| (*key).to_owned()).collect(), Some(value.into()));
        self.overlay.apply(&mut self.tree);
        self
    }

    /// Returns the configuration with `store` as its only store. This overrides the files, also after a reload. If `store` has a namespace,
    /// that is set too.
    #[must_use]
    pub fn with_store(self, store: impl Into<StoreConfig>) -> Self {
        let (StoreConfig { section, options, namespace, .. }, sections) = (store.into(), self.store_sections());
        let config = self.without_settings(&sections).with_setting(&[&section], options);
        namespace.into_iter().fold(config, |config, namespace| config.with_setting(&["namespace"], namespace))
    }

    /// Returns the configuration without the top-level `keys`. They stay removed after a reload.
    fn without_settings(mut self, keys: &[&str]) -> Self {
        keys.iter().for_each(|key| self.overlay.push(vec![(*key).to_owned()], None));
        self.overlay.apply(&mut self.tree);
        self
    }

    /// Like [`LocalConfig::changed`], but only until the files are read again.
    pub(super) fn changed_until_reload(mut self, change: impl FnOnce(&mut Map<String, Value>)) -> Self {
        change(&mut self.tree);
        self
    }

    /// Returns the configuration with the stores of `registry` in place of the [built-in](builtin_stores) ones.
    #[must_use]
    pub fn with_registry(self, registry: Registry) -> Self {
        self.with_stores(Stores::new(registry))
    }

    fn with_stores(mut self, stores: Stores) -> Self {
        let sections = stores.sections();
        self.warnings.retain(|warning| !sections.iter().any(|section| schema::is_about_unknown_key(warning, section)));
        Self { stores, ..self }
    }

    /// Returns the name of every store section, in order of precedence.
    pub(crate) fn store_sections(&self) -> Vec<&'static str> {
        self.stores.sections()
    }

    /// Reads the files again, and applies the environment from startup and the settings made in code. Returns `None` if the configuration
    /// uses no files.
    ///
    /// # Errors
    ///
    /// The files cannot be read or parsed, or no longer exist.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn read_again(&self) -> Result<Option<Self>, ConfigError> {
        match self.path() {
            Some(path) if !path.exists() => {
                return Err(ConfigError::Unreadable { path: path.to_owned(), error: std::io::ErrorKind::NotFound.into() });
            }
            None if !self.places.contains(files::SECRET_FILES) => return Ok(None),
            _ => {}
        }
        let mut next = Self::load(self.path(), self.environment.clone())?.with_stores(self.stores.clone());
        self.overlay.apply(&mut next.tree);
        Ok(Some(Self { overlay: self.overlay.clone(), ..next }))
    }

    /// Returns the source that the configuration was loaded from.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn origin(&self) -> &Origin {
        &self.origin
    }

    /// Returns the file or directory that the configuration was loaded from, if any.
    pub fn path(&self) -> Option<&Path> {
        match &self.origin {
            Origin::Path(path) => Some(path),
            _ => None,
        }
    }

    /// Returns the merged tree, as `--validate-config --print` shows it. It contains credentials.
    pub fn tree(&self) -> &Map<String, Value> {
        &self.tree
    }

    /// Returns the value at a dotted path.
    pub(crate) fn value(&self, path: &str) -> Option<&Value> {
        let mut keys = path.split('.');
        let first = self.tree.get(keys.next()?)?;
        keys.try_fold(first, |value, key| value.get(key))
    }

    /// Returns the `citus` section, if it is complete. An incomplete one, such as one set by a single variable, counts as absent.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn citus(&self) -> Option<&Value> {
        self.tree.get("citus").filter(|section| merge::is_citus(section))
    }

    /// Returns the warnings: unknown keys with the nearest known name, repeated keys, unreadable variables, and security settings that have
    /// no effect.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Logs the warnings that contain `topic`. For programs that read only a part of the configuration.
    pub(crate) fn log_warnings_about(&self, topic: &str) {
        for warning in self.warnings.iter().filter(|warning| warning.contains(topic)) {
            tracing::warn!("{warning}");
        }
    }

    /// Returns the warnings about keys that a file repeats. They often explain an error about another key.
    pub(crate) fn repeated_keys(&self) -> impl Iterator<Item = &String> {
        self.warnings.iter().filter(|warning| yaml::is_about_repeated_key(warning))
    }

    /// Logs [`LocalConfig::repeated_keys`].
    pub(crate) fn log_repeated_keys(&self) {
        self.repeated_keys().for_each(|warning| tracing::warn!("{warning}"));
    }

    /// Returns the settings of `dynamic` that this node's local configuration overrides.
    pub(crate) fn overrides(&self, dynamic: &Map<String, Value>) -> Vec<Override> {
        let tree = self.with_archiving(dynamic).unwrap_or_else(|_| self.tree.clone());
        overrides::find(dynamic, &tree, &self.places)
    }

    /// Returns the tree with the archiving settings that its backup repository implies.
    pub(super) fn with_archiving(&self, dynamic: &Map<String, Value>) -> Result<Map<String, Value>, ConfigError> {
        let mut tree = self.tree.clone();
        if let Some(repository) = self.operations()?.repository {
            super::sections::archiving::add(&mut tree, dynamic, &repository, crate::program::path_if_has_subcommands());
        }
        Ok(tree)
    }

    /// Returns the superuser's credentials, if the configuration has valid ones.
    pub(crate) fn superuser(&self) -> Option<Credentials> {
        let section = self.root().section("postgresql").ok()??;
        Some(super::sections::postgresql::authentication(&section).ok()?.superuser)
    }

    /// Returns the environment as it was at startup.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Whether both configurations have equal settings.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn says_the_same_as(&self, other: &Self) -> bool {
        self.tree.len() == other.tree.len()
            && self.tree.iter().all(|(key, value)| other.tree.get(key).is_some_and(|other| deep_equal(value, other)))
    }

    /// Returns the source location of every key.
    pub(super) fn places(&self) -> &Places {
        &self.places
    }

    pub(super) fn root(&self) -> Section<'_> {
        Section::root(&self.tree, &self.places)
    }

    /// Returns the REST API settings and the warnings about them.
    ///
    /// # Errors
    ///
    /// A key is missing or unusable.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn rest_api(&self) -> Result<(RestApiSettings, Vec<String>), ConfigError> {
        Ok(RestApiSettings::read(&self.root())?)
    }

    /// Returns the settings for requests to other members.
    ///
    /// # Errors
    ///
    /// A key is unusable.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn ctl(&self) -> Result<CtlSettings, ConfigError> {
        Ok(CtlSettings::read(&self.root())?)
    }

    /// Returns the router's settings, if a router is configured.
    pub(crate) fn router(&self) -> Result<Option<RouterSettings>, ConfigError> {
        Ok(RouterSettings::read(&self.root())?)
    }

    pub(crate) fn operations(&self) -> Result<ha_engine::settings::OperationSettings, ConfigError> {
        Ok(super::sections::operation::read(&self.root())?)
    }

    pub(crate) fn bootstrap_superuser(&self) -> Result<Option<Credentials>, ConfigError> {
        Ok(super::sections::bootstrap::superuser(&self.root())?)
    }

    pub(crate) fn volumes(&self) -> Result<super::VolumeSettings, ConfigError> {
        Ok(super::sections::volumes::read(&self.root())?)
    }

    /// Returns the log settings and the warnings about them.
    ///
    /// # Errors
    ///
    /// A key is unusable.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn log(&self) -> Result<(LogSettings, Vec<String>), ConfigError> {
        Ok(LogSettings::read(&self.root())?)
    }

    /// Returns the store settings for an agent.
    ///
    /// # Errors
    ///
    /// No store is configured, or a key is missing or unusable.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn store(&self) -> Result<StoreSettings, ConfigError> {
        self.read_store(true)
    }

    /// Returns the store settings for `quoratectl`, which needs no member name.
    ///
    /// # Errors
    ///
    /// As for [`LocalConfig::store`].
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn store_for_control_tool(&self) -> Result<StoreSettings, ConfigError> {
        self.read_store(false)
    }

    /// Returns the settings of the `raft` section, even if another store is configured. For a witness, and for commands that operate on
    /// Raft nodes. The result has no cluster or member name.
    ///
    /// # Errors
    ///
    /// The `raft` section is missing.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn raft(&self) -> Result<StoreSettings, ConfigError> {
        Ok(StoreSettings::read_raft(&self.root(), &self.places, &self.stores)?)
    }

    fn read_store(&self, needs_name: bool) -> Result<StoreSettings, ConfigError> {
        let merged = merge::effective(&Map::new(), &self.tree).map_err(|error| self.with_location(error))?;
        Ok(StoreSettings::read(&Section::root(&merged.tree, &self.places), &self.places, &self.stores, needs_name)?)
    }

    /// Adds the source location of the key to `error`, unless it already has one.
    pub(super) fn with_location(&self, mut error: KeyError) -> KeyError {
        if error.place == KeyPlace::Unknown
            && let Some(place) = self.places.nearest(&error.key)
        {
            error.place = KeyPlace::Local(place.clone());
        }
        error
    }
}
