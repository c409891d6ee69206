//! Finds and loads the configuration of `quoratectl`.

mod url;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use dcs_core::registry::Registry;
use serde_json::{Map, Value};

use super::target::Global;
use crate::config::secrets::hide_in_urls;
use crate::config::{ConfigError, Environment, LocalConfig};
use crate::console::failure::Failure;

/// The default timeout of a retried store operation.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings that commands use.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The default cluster.
    pub scope: Option<String>,
    /// Whether there is a complete `citus` section.
    pub citus: bool,
    /// The configured group.
    pub citus_group: Option<u32>,
    /// `retry_timeout`.
    pub retry_timeout: Duration,
    /// The configured store and its servers, for messages.
    pub servers: String,
}

impl Default for Settings {
    fn default() -> Self {
        Self { scope: None, citus: false, citus_group: None, retry_timeout: RETRY_TIMEOUT, servers: String::new() }
    }
}

impl Settings {
    /// Reads these settings, ignoring errors elsewhere in the configuration.
    pub fn of(config: &LocalConfig) -> Self {
        let tree = config.tree();
        let text = |value: &Value| match value {
            Value::String(text) => Some(text.clone()),
            Value::Number(number) => Some(number.to_string()),
            _ => None,
        };
        let citus = config.citus();
        let retry_timeout = tree.get("retry_timeout").and_then(|value| text(value)?.parse().ok());
        Self {
            scope: tree.get("scope").and_then(text).filter(|scope| !scope.is_empty()),
            citus: citus.is_some(),
            citus_group: citus.and_then(|citus| citus["group"].as_u64()?.try_into().ok()),
            retry_timeout: retry_timeout.map_or(RETRY_TIMEOUT, |seconds: u32| Duration::from_secs(seconds.max(1).into())),
            servers: servers(tree, &config.store_sections()),
        }
    }

    /// How long one store operation may take.
    pub fn patience(&self) -> Duration {
        self.retry_timeout * 2
    }
}

/// The store and its servers as they were configured, for messages.
fn servers(tree: &Map<String, Value>, sections: &[&str]) -> String {
    let Some((name, section)) = sections.iter().find_map(|&name| Some((name, tree.get(name)?))) else {
        return "no store is configured".to_owned();
    };
    let address = ["hosts", "host", "url", "proxy", "srv"].iter().find_map(|key| section.get(*key));
    match address {
        Some(Value::Array(hosts)) => {
            let hosts: Vec<_> = hosts.iter().filter_map(Value::as_str).collect();
            format!("{name} at {}", hide_in_urls(&hosts.join(", ")))
        }
        Some(Value::String(host)) => format!("{name} at {}", hide_in_urls(host)),
        _ => name.to_owned(),
    }
}

/// Finds and loads the configuration. The store given with `-d` replaces the configured one.
///
/// # Errors
///
/// A named file is missing, a file cannot be read, or the store URL is invalid.
pub fn load(global: &Global, environment: Environment) -> Result<LocalConfig, Failure> {
    load_with(&crate::builtin_stores(), global, environment)
}

/// Like [`load`], with the stores of `registry`.
pub(super) fn load_with(registry: &Registry, global: &Global, environment: Environment) -> Result<LocalConfig, Failure> {
    let path = match &global.config_file {
        Some(path) if is_readable(path) => Some(path.clone()),
        Some(path) => {
            return Err(Failure::error(format!(
                "Provided config file {} not existing or no read rights. Check the -c/--config-file parameter",
                path.display()
            )));
        }
        None => usual_files().into_iter().find(|path| is_readable(path)),
    };
    match &path {
        Some(path) => tracing::debug!("Loading configuration from file {}", path.display()),
        None => tracing::debug!("There is no configuration file; using the environment"),
    }
    let config =
        LocalConfig::load_unchecked(path.as_deref(), environment).map_err(|error| unusable(&error))?.with_registry(registry.clone());
    let Some(url) = &global.dcs_url else { return Ok(config) };
    let (store, sections) = (url::parse(registry, url)?, config.store_sections());
    Ok(config.changed(|tree| url::put_into(tree, store, &sections)))
}

/// The failure for a configuration that cannot be used. That no store is configured at all has two lines of its own.
pub fn unusable(error: &ConfigError) -> Failure {
    match error {
        ConfigError::Key(error) if error.key.is_empty() => Failure::error(error.problem.clone()),
        error => Failure::error(error.to_string()),
    }
}

fn is_readable(path: &Path) -> bool {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() => fs::read_dir(path).is_ok(),
        Ok(_) => fs::File::open(path).is_ok(),
        Err(_) => false,
    }
}

/// The default configuration files: that of `quoratectl`, then that of `patronictl`.
fn usual_files() -> Vec<PathBuf> {
    let set = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home = || set("HOME");
    let directory = if cfg!(target_os = "macos") {
        home().map(|home| home.join("Library/Application Support"))
    } else {
        set("XDG_CONFIG_HOME").or_else(|| home().map(|home| home.join(".config")))
    };
    let names = ["quorate/quoratectl.yaml", "patroni/patronictl.yaml"];
    directory.map(|directory| names.map(|name| directory.join(name)).to_vec()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
