//! Builds [`EffectiveSettings`] from the local and the dynamic configuration.

use std::path::{Path, PathBuf};

use dcs_core::model::MemberName;
use ha_engine::settings::{EffectiveSettings, GlobalConfig, LeaseGuardMode, UnusableDocument};
use serde_json::{Map, Value};

use super::error::{ConfigError, KeyError, KeyPlace};
use super::local::LocalConfig;
use super::merge;
use super::section::Section;
use super::sections::rest_api::RestApiSettings;
use super::sections::{bootstrap, postgresql, tags, volumes, watchdog};

/// Returns this node's settings for the `dynamic` configuration, with warnings about adjusted or rejected values.
pub(super) fn effective(local: &LocalConfig, dynamic: &Map<String, Value>) -> Result<(EffectiveSettings, Vec<String>), ConfigError> {
    let (mut global, mut warnings) = GlobalConfig::from_document(dynamic).map_err(dynamic_key_error)?;
    let merged = merge::effective(dynamic, &local.with_archiving(dynamic)?).map_err(|error| local.with_location(error))?;
    warnings.extend(merged.warnings);
    let root = Section::root(&merged.tree, local.places());
    check_citus(&root)?;
    site(local)?;
    local.volumes()?;
    local.bootstrap_superuser()?;
    if let Some(guard) = lease_guard(&root)? {
        global.lease_guard = guard;
    }
    if let Some(directory) = keep_divergent_wal(&root)? {
        global.keep_divergent_wal = Some(directory);
    }
    let scope = root.required_text("scope")?;
    let (rest_api, _) = RestApiSettings::read(&root)?;
    let postgresql = postgresql::read(&root, &scope, global.standby_cluster.as_ref())?;
    let (watchdog, watchdog_warning) = watchdog::read(&root)?;
    warnings.extend(watchdog_warning);
    let settings = EffectiveSettings {
        global,
        name: MemberName::from(root.required_text("name")?),
        tags: tags::published(root.section("tags")?.map(|tags| tags.map().clone()).as_ref().unwrap_or(&Map::new())),
        api_url: rest_api.api_url(),
        bootstrap: bootstrap::read(&root)?,
        postgresql,
        watchdog,
        scope,
    };
    Ok((settings, warnings))
}

/// Returns all errors that prevent startup, except those that an earlier error masks.
pub(super) fn startup_errors(local: &LocalConfig) -> Vec<ConfigError> {
    let merged = match merge::effective(&Map::new(), local.tree()) {
        Ok(merged) => merged,
        Err(error) => return vec![local.with_location(error).into()],
    };
    let root = Section::root(&merged.tree, local.places());
    let scope = root.required_text("scope");
    // A missing `scope` must not hide errors in the `postgresql` section.
    let postgresql = postgresql::read(&root, scope.as_deref().unwrap_or_default(), None);
    let passfile = postgresql.as_ref().ok().and_then(|settings| check_passfile(local, &settings.pgpass).err());
    let key_errors = [
        scope.err(),
        root.required_text("name").err(),
        check_citus(&root).err(),
        site(local).err(),
        lease_guard(&root).err(),
        keep_divergent_wal(&root).err(),
        RestApiSettings::read(&root).err(),
        bootstrap::read(&root).err(),
        bootstrap::check_users(&root).err(),
        bootstrap::superuser(&root).err().filter(|error| error.key != "quorate"),
        postgresql.err(),
        passfile,
        watchdog::check(&root).err(),
        volumes::check(&root).err(),
    ];
    let store = local.store().and_then(|store| Ok(super::stores::check(&store)?));
    let others = [local.log().err(), local.ctl().err(), local.router().err(), local.operations().err(), store.err()];
    key_errors.into_iter().flatten().map(ConfigError::from).chain(others.into_iter().flatten()).collect()
}

/// Returns this node's site.
pub(super) fn site(local: &LocalConfig) -> Result<Option<String>, KeyError> {
    match local.tree().get("site") {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(site)) if !site.trim().is_empty() => Ok(Some(site.clone())),
        Some(_) => {
            Err(local.root().error("site", "`site` must be a non-empty text".to_owned(), Some("for example `site: dc1`".to_owned())))
        }
    }
}

fn check_citus(root: &Section<'_>) -> Result<(), KeyError> {
    if !root.map().contains_key("citus") {
        return Ok(());
    }
    Err(root.error(
        "citus",
        "`citus` is not supported by this version".to_owned(),
        Some("remove the section `citus:`; this node cannot take part in a Citus cluster".to_owned()),
    ))
}

fn lease_guard(root: &Section<'_>) -> Result<Option<LeaseGuardMode>, KeyError> {
    let Some(guard) = root.section("quorate")?.and_then(|section| section.get("lease_guard").cloned()) else { return Ok(None) };
    let mode = LeaseGuardMode::parse(&guard);
    mode.map(Some).ok_or_else(|| root.error("quorate.lease_guard", "`quorate.lease_guard` must be automatic, off or on".to_owned(), None))
}

fn keep_divergent_wal(root: &Section<'_>) -> Result<Option<PathBuf>, KeyError> {
    let Some(directory) = root.section("quorate")?.and_then(|section| section.get("keep_divergent_wal").cloned()) else { return Ok(None) };
    match directory.as_str().map(PathBuf::from).filter(|path| path.is_absolute()) {
        Some(path) => Ok(Some(path)),
        None => Err(root.error(
            "quorate.keep_divergent_wal",
            "`quorate.keep_divergent_wal` must be the absolute path of a directory".to_owned(),
            Some("choose a directory outside the data directory, with enough space for the divergent WAL".to_owned()),
        )),
    }
}

/// Returns the messages to log at startup and on reload: conflicts, ineffective settings and unsupported features.
pub(super) fn notices(local: &LocalConfig) -> Vec<(tracing::Level, String)> {
    let mut remarks = Vec::new();
    if let Some(Value::Object(configured)) = local.tree().get("tags") {
        remarks.extend(
            tags::conflict_warnings(configured)
                .into_iter()
                .chain(tags::quoted_false_warnings(configured))
                .map(|line| (tracing::Level::WARN, line)),
        );
    }
    if let Some(name) = local.tree().get("name").and_then(Value::as_str).filter(|name| !ha_engine::settings::fits_application_name(name)) {
        let limit = "PostgreSQL needs a `name` of at most 63 printable ASCII characters";
        remarks.push((tracing::Level::WARN, format!("{name} can never be a synchronous standby: {limit}")));
    }
    if let Err(error) = bootstrap::check_users(&local.root()) {
        remarks.push((tracing::Level::WARN, format!("`bootstrap.users` is ignored: {error}")));
    }
    for key in ["ttl", "loop_wait", "retry_timeout", "standby_cluster"] {
        if let Some(place) = local.places().exact(key) {
            remarks.push((
                tracing::Level::INFO,
                format!("{place}: `{key}` has no effect here; it is set for the whole cluster, with `quoratectl edit-config`"),
            ));
        }
    }
    remarks
}

/// Rejects a required watchdog that this node cannot provide.
pub(super) fn check_watchdog(local: &LocalConfig) -> Result<(), KeyError> {
    watchdog::check(&local.root())
}

/// Rejects an unusable password file path early, rather than at the first login.
pub(super) fn check_passfile(local: &LocalConfig, path: &Path) -> Result<(), KeyError> {
    if !path.exists() || path.is_file() {
        return Ok(());
    }
    let problem = format!("'{}' exists and it's not a file, check your `postgresql.pgpass` configuration", path.display());
    Err(local.root().error("postgresql.pgpass", problem, None))
}

fn dynamic_key_error(error: UnusableDocument) -> KeyError {
    KeyError { problem: error.to_string(), key: error.key, place: KeyPlace::Dynamic, hint: None }
}

#[cfg(test)]
mod tests;
