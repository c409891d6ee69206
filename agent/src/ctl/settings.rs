//! Finds and loads the configuration of `quoratectl`.

mod url;

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use dcs_core::registry::Registry;

use super::options::Global;
use crate::config::{ConfigError, Environment, LocalConfig, Origin};
use crate::console::failure::Failure;
use crate::control::open;

/// The configuration directory of the packaged services.
pub(super) const INSTALLED: &str = "/etc/quorate";

/// Finds and loads the configuration. The store given with `-d` replaces the configured one. If nothing else names a store, it reads
/// the service's file in `installed`.
pub(super) fn load(
    registry: &Registry,
    global: &Global,
    environment: Environment,
    installed: Option<&Path>,
) -> Result<LocalConfig, Failure> {
    let path = match &global.config_file {
        Some(path) if is_readable(path) => Some(path.clone()),
        Some(path) => {
            return Err(Failure::error(format!(
                "Provided config file {} not existing or no read rights. Check the -c/--config-file parameter",
                path.display()
            )));
        }
        None => default_files().into_iter().find(|path| is_readable(path)),
    };
    match &path {
        Some(path) => tracing::debug!("Loading configuration from file {}", path.display()),
        None => tracing::debug!("There is no configuration file; using the environment"),
    }
    let read = |path: Option<&Path>| match LocalConfig::load_unchecked(path, environment.clone()) {
        Ok(config) => Ok(config.with_registry(registry.clone())),
        Err(error) => Err(unusable(&error)),
    };
    let config = read(path.as_deref())?;
    if let Some(url) = &global.dcs_url {
        return Ok(config.with_store(url::parse(registry, url)?));
    }
    let has_store = config.store_sections().iter().any(|section| config.tree().contains_key(*section));
    if has_store || *config.origin() != Origin::Environment {
        return Ok(config);
    }
    let Some(file) = installed.map(service_file).transpose()?.flatten() else { return Ok(config) };
    tracing::debug!("Loading configuration from file {}", file.display());
    read(Some(&file))
}

/// Returns the path of the agent's configuration file in `directory`, or else that of the router.
fn service_file(directory: &Path) -> Result<Option<PathBuf>, Failure> {
    for file in ["patroni.yml", "router.yml"].map(|name| directory.join(name)) {
        match fs::File::open(&file) {
            Ok(_) => return Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                let hint = "run this command as the service's user, as in `sudo -u postgres`, or name another file with -c";
                return Err(Failure::error(format!("cannot read `{}`: {error}\n\nhint: {hint}", file.display())));
            }
        }
    }
    Ok(None)
}

/// Converts a configuration error to a failure.
pub(super) fn unusable(error: &ConfigError) -> Failure {
    open::unusable(error).into()
}

/// Reads the setting `quorate.strict`, which is off by default.
pub(super) fn is_strict(config: &LocalConfig) -> Result<bool, Failure> {
    let Some(value) = config.value("quorate.strict").filter(|value| !value.is_null()) else { return Ok(false) };
    ha_engine::settings::values::bool_word(value)
        .ok_or_else(|| Failure::error("`quorate.strict` is not a boolean; write `true` or `false`"))
}

/// Returns the user's cache directory for this program. `None` if another user owns it, as can happen after `sudo`.
#[cfg(feature = "raft")]
pub(super) fn cache_directory() -> Option<PathBuf> {
    use std::os::unix::fs::MetadataExt as _;

    let absolute = |name: &str| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_CACHE_HOME").or_else(|| Some(absolute("HOME")?.join(".cache")))?;
    let owner = base.metadata().ok().or_else(|| base.parent()?.metadata().ok())?.uid();
    (owner == nix::unistd::geteuid().as_raw()).then(|| base.join("quorate"))
}

fn is_readable(path: &Path) -> bool {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() => fs::read_dir(path).is_ok(),
        Ok(_) => fs::File::open(path).is_ok(),
        Err(_) => false,
    }
}

/// Returns the default configuration files: that of `quoratectl`, then that of `patronictl`.
fn default_files() -> Vec<PathBuf> {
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
