//! Finds and loads the configuration of `quoratectl`.

mod url;

use std::path::{Path, PathBuf};
use std::{env, fs};

use dcs_core::registry::Registry;

use super::target::Global;
use crate::config::{ConfigError, Environment, LocalConfig};
use crate::console::failure::Failure;
use crate::control::open;
pub use crate::control::settings::Settings;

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
    Ok(config.with_store(url::parse(registry, url)?))
}

/// The failure for a configuration that cannot be used.
pub fn unusable(error: &ConfigError) -> Failure {
    open::unusable(error).into()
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
