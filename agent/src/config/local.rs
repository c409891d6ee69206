//! The local configuration: loaded, checked for what is doubtful, and read into typed views.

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

/// The local configuration of one node: files or variables, with the environment laid over.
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
    /// Names of sections only: the values contain credentials.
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
    /// It cannot be read or parsed, or nothing is configured at all.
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

    /// The same for the control tool and for checks, where nothing at all is a configuration too.
    ///
    /// # Errors
    ///
    /// It cannot be read or parsed.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn load_unchecked(path: Option<&Path>, environment: Environment) -> Result<Self, ConfigError> {
        let loaded = source::load(path, &environment)?;
        Ok(Self::new(loaded.origin, &loaded.tree, loaded.warnings, environment))
    }

    /// No settings at all.
    pub(crate) fn empty() -> Self {
        Self::new(Origin::Environment, &Mapping::default(), Vec::new(), Environment::empty())
    }

    fn new(origin: Origin, tree: &Mapping, mut warnings: Vec<String>, environment: Environment) -> Self {
        warnings.extend(schema::unknown_keys(tree));
        let (tree, places) = (tree.to_map(), tree.places());
        warnings.extend(security::ineffective_settings(&tree, &places));
        Self { origin, tree, places, warnings, environment, overlay: Overlay::default(), stores: Stores::new(builtin_stores()) }
    }

    /// The same configuration with `change` made to its tree. Places stay those of the files.
    ///
    /// Every key that `change` adds, alters or removes stays that way after a reload. Assigning the value that a key has already is no
    /// change; [`LocalConfig::with_setting`] fixes a key in any case.
    #[must_use]
    pub fn changed(mut self, change: impl FnOnce(&mut Map<String, Value>)) -> Self {
        let before = self.tree.clone();
        change(&mut self.tree);
        self.overlay.record(&[], &before, &self.tree);
        self
    }

    /// The same configuration with the key at `path` fixed to `value`, whatever the files say now or after a reload.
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

    /// The same configuration with `store` as its only one, whatever the files say now or after a reload. It also sets the namespace, if it
    /// has one.
    #[must_use]
    pub fn with_store(self, store: impl Into<StoreConfig>) -> Self {
        let (StoreConfig { section, options, namespace, .. }, sections) = (store.into(), self.store_sections());
        let config = self.without_settings(&sections).with_setting(&[&section], options);
        namespace.into_iter().fold(config, |config, namespace| config.with_setting(&["namespace"], namespace))
    }

    /// The same configuration without the top-level `keys`, whatever the files say now or after a reload.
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

    /// The same configuration for a program whose stores are those of `registry`, instead of the [built-in](builtin_stores) ones.
    #[must_use]
    pub fn with_registry(self, registry: Registry) -> Self {
        self.with_stores(Stores::new(registry))
    }

    fn with_stores(mut self, stores: Stores) -> Self {
        let sections = stores.sections();
        self.warnings.retain(|warning| !sections.iter().any(|section| schema::is_about_unknown_key(warning, section)));
        Self { stores, ..self }
    }

    /// Every section that names a store, in the order in which they are looked for.
    pub(crate) fn store_sections(&self) -> Vec<&'static str> {
        self.stores.sections()
    }

    /// Reads the files again, with the environment as it was at start and the settings made in code. Nothing to read is `None`.
    ///
    /// # Errors
    ///
    /// They cannot be read or parsed, or have vanished.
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

    /// Where it came from.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn origin(&self) -> &Origin {
        &self.origin
    }

    /// The file or directory, if it came from one.
    pub fn path(&self) -> Option<&Path> {
        match &self.origin {
            Origin::Path(path) => Some(path),
            _ => None,
        }
    }

    /// The merged tree, as `--validate-config --print` shows it. Contains credentials.
    pub fn tree(&self) -> &Map<String, Value> {
        &self.tree
    }

    /// The value at a dotted path.
    pub(crate) fn value(&self, path: &str) -> Option<&Value> {
        let mut keys = path.split('.');
        let first = self.tree.get(keys.next()?)?;
        keys.try_fold(first, |value, key| value.get(key))
    }

    /// The section `citus`, if it is complete. An incomplete one, a variable alone for example, counts as none.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn citus(&self) -> Option<&Value> {
        self.tree.get("citus").filter(|section| merge::is_citus(section))
    }

    /// What is doubtful: unknown keys with the nearest known name, doubled keys, variables that could not be read,
    /// security settings without effect.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Logs the warnings that contain `topic`. For programs that read only a part of the configuration.
    pub(crate) fn log_warnings_about(&self, topic: &str) {
        for warning in self.warnings.iter().filter(|warning| warning.contains(topic)) {
            tracing::warn!("{warning}");
        }
    }

    /// The warnings about keys that a file repeats. They often explain an error about another key.
    pub(crate) fn repeated_keys(&self) -> impl Iterator<Item = &String> {
        self.warnings.iter().filter(|warning| yaml::is_about_repeated_key(warning))
    }

    /// Logs [`LocalConfig::repeated_keys`].
    pub(crate) fn log_repeated_keys(&self) {
        self.repeated_keys().for_each(|warning| tracing::warn!("{warning}"));
    }

    /// The settings of `dynamic` that have no effect on this node.
    pub(crate) fn overrides(&self, dynamic: &Map<String, Value>) -> Vec<Override> {
        let tree = self.with_archiving(dynamic).unwrap_or_else(|_| self.tree.clone());
        overrides::find(dynamic, &tree, &self.places)
    }

    /// The tree, with the settings that follow from its backup repository.
    pub(super) fn with_archiving(&self, dynamic: &Map<String, Value>) -> Result<Map<String, Value>, ConfigError> {
        let mut tree = self.tree.clone();
        if let Some(repository) = self.operations()?.repository {
            super::sections::archiving::add(&mut tree, dynamic, &repository, crate::program::with_subcommands());
        }
        Ok(tree)
    }

    /// The superuser's login, if the configuration has a usable one.
    pub(crate) fn superuser(&self) -> Option<Credentials> {
        let section = self.root().section("postgresql").ok()??;
        Some(super::sections::postgresql::authentication(&section).ok()?.superuser)
    }

    /// The environment at start.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Whether both say the same.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn says_the_same_as(&self, other: &Self) -> bool {
        self.tree.len() == other.tree.len()
            && self.tree.iter().all(|(key, value)| other.tree.get(key).is_some_and(|other| deep_equal(value, other)))
    }

    /// Where every key stands.
    pub(super) fn places(&self) -> &Places {
        &self.places
    }

    pub(super) fn root(&self) -> Section<'_> {
        Section::root(&self.tree, &self.places)
    }

    /// The REST API's settings, and what is doubtful about them.
    ///
    /// # Errors
    ///
    /// A key is missing or unusable.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn rest_api(&self) -> Result<(RestApiSettings, Vec<String>), ConfigError> {
        Ok(RestApiSettings::read(&self.root())?)
    }

    /// How other members are called.
    ///
    /// # Errors
    ///
    /// A key is unusable.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn ctl(&self) -> Result<CtlSettings, ConfigError> {
        Ok(CtlSettings::read(&self.root())?)
    }

    /// The router's settings, if one is configured.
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

    /// How is logged, and what is doubtful about it.
    ///
    /// # Errors
    ///
    /// A key is unusable.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn log(&self) -> Result<(LogSettings, Vec<String>), ConfigError> {
        Ok(LogSettings::read(&self.root())?)
    }

    /// The store, for an agent.
    ///
    /// # Errors
    ///
    /// No store is configured, or a key is missing or unusable.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn store(&self) -> Result<StoreSettings, ConfigError> {
        self.read_store(true)
    }

    /// The store, for the control tool, which has no member name.
    ///
    /// # Errors
    ///
    /// As for [`LocalConfig::store`].
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn store_for_control_tool(&self) -> Result<StoreSettings, ConfigError> {
        self.read_store(false)
    }

    /// The section `raft`, whatever else is configured: for a witness, and for operating on the nodes themselves. It has
    /// neither a cluster nor a member name.
    ///
    /// # Errors
    ///
    /// There is no such section.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub fn raft(&self) -> Result<StoreSettings, ConfigError> {
        Ok(StoreSettings::read_raft(&self.root(), &self.places, &self.stores)?)
    }

    fn read_store(&self, needs_name: bool) -> Result<StoreSettings, ConfigError> {
        let merged = merge::effective(&Map::new(), &self.tree).map_err(|error| self.located(error))?;
        Ok(StoreSettings::read(&Section::root(&merged.tree, &self.places), &self.places, &self.stores, needs_name)?)
    }

    /// `error`, with the place of its key if it has none yet.
    pub(super) fn located(&self, mut error: KeyError) -> KeyError {
        if error.place == KeyPlace::Unknown
            && let Some(place) = self.places.nearest(&error.key)
        {
            error.place = KeyPlace::Local(place.clone());
        }
        error
    }
}
