//! The `bootstrap` section.

use ha_engine::settings::{BootstrapMethod, BootstrapSettings, BootstrapUser, Credentials, Secret, values};
use serde_json::{Map, Value};

use super::postgresql::settings_of;
use crate::config::error::KeyError;
use crate::config::section::Section;
use crate::config::tree::{deep_equal, join};

/// Reads the `bootstrap` section of `root`. Returns `None` if it is missing: such a node never initialises a cluster.
pub(crate) fn read(root: &Section<'_>) -> Result<Option<BootstrapSettings>, KeyError> {
    if !root.map().contains_key("bootstrap") {
        return Ok(None);
    }
    let Some(section) = root.section("bootstrap")? else { return Ok(Some(BootstrapSettings::default())) };
    let post_bootstrap = match section.command("post_bootstrap")? {
        Some(command) => Some(command),
        None => section.command("post_init")?,
    };
    Ok(Some(BootstrapSettings {
        dcs: section.section("dcs")?.map(|dcs| dcs.map().clone()).unwrap_or_default(),
        method: method(&section)?,
        initdb: section.get("initdb").cloned().unwrap_or(Value::Null),
        pg_hba: section.texts("pg_hba")?.unwrap_or_default(),
        post_bootstrap,
        // Patroni 4 ignores `users`, so an error in them must not prevent an existing cluster from starting.
        users: users(&section).unwrap_or_default(),
    }))
}

/// Returns the paths of the `bootstrap.dcs` settings that differ from the cluster's configuration.
pub(crate) fn differing_paths(dcs: &Map<String, Value>, dynamic: &Map<String, Value>) -> Vec<String> {
    let mut found = Vec::new();
    collect_differences("", dcs, dynamic, &mut found);
    found
}

fn collect_differences(path: &str, wanted: &Map<String, Value>, stored: &Map<String, Value>, found: &mut Vec<String>) {
    for (key, wanted) in wanted {
        let path = join(path, key);
        match (wanted, stored.get(key)) {
            (Value::Null, None) => {}
            (Value::Object(wanted), Some(Value::Object(stored))) => collect_differences(&path, wanted, stored, found),
            (wanted, Some(stored)) if deep_equal(wanted, stored) => {}
            _ => found.push(path),
        }
    }
}

/// Reads `quorate.bootstrap_superuser`. The key is not under `bootstrap`, because recovery from a backup needs it too.
pub(crate) fn superuser(root: &Section<'_>) -> Result<Option<Credentials>, KeyError> {
    let Some(quorate) = root.section("quorate")? else { return Ok(None) };
    let Some(user) = quorate.section("bootstrap_superuser")? else { return Ok(None) };
    let username = Some(user.required_text("username")?);
    Ok(Some(Credentials { username, password: user.text("password")?.map(Secret::new), ..Credentials::default() }))
}

/// Validates the users, whose errors [`read`] ignores.
pub(crate) fn check_users(root: &Section<'_>) -> Result<(), KeyError> {
    root.section("bootstrap").ok().flatten().map_or(Ok(()), |section| users(&section).map(drop))
}

/// Reads the users in the format of Patroni 3 and earlier: `admin: {password: ..., options: [createdb]}`.
fn users(section: &Section<'_>) -> Result<Vec<BootstrapUser>, KeyError> {
    let Some(users) = section.section("users")? else { return Ok(Vec::new()) };
    let user = |name: &String| {
        let mut user =
            BootstrapUser { credentials: Credentials { username: Some(name.clone()), ..Credentials::default() }, ..Default::default() };
        if let Some(settings) = users.section(name)? {
            user.credentials.password = settings.text("password")?.map(Secret::new);
            user.attributes = settings.texts("options")?.unwrap_or_default();
        }
        Ok(user)
    };
    users.map().keys().map(user).collect()
}

/// Reads the bootstrap method. A method without a section, or whose section has no command, falls back to `initdb`.
fn method(section: &Section<'_>) -> Result<BootstrapMethod, KeyError> {
    let Some(name) = section.text("method")?.filter(|name| name != "initdb") else {
        return Ok(BootstrapMethod::Initdb);
    };
    let Some(options) = section.get(&name).filter(|value| value.is_object()).and(section.section(&name)?) else {
        return Ok(BootstrapMethod::Initdb);
    };
    let Some(command) = options.command("command")? else { return Ok(BootstrapMethod::Initdb) };
    let reserved_keys = ["command", "no_params", "keep_existing_recovery_conf", "recovery_conf", "scope", "datadir"];
    let parameters = options
        .map()
        .iter()
        .filter(|(key, _)| !reserved_keys.contains(&key.as_str()))
        .map(|(key, value)| (key.clone(), values::text(value)))
        .collect();
    Ok(BootstrapMethod::Custom {
        name,
        command,
        no_params: options.switch("no_params"),
        keep_existing_recovery_conf: options.switch("keep_existing_recovery_conf"),
        recovery_conf: options.section("recovery_conf")?.map(|settings| settings_of(settings.map())),
        parameters,
    })
}
