//! The `bootstrap` section.

use ha_engine::settings::{BootstrapMethod, BootstrapSettings, BootstrapUser, Credentials, Secret, values};
use serde_json::{Map, Value};

use super::postgresql::settings_of;
use crate::config::error::KeyError;
use crate::config::section::Section;
use crate::config::tree::{deep_equal, join};

/// Reads the section `bootstrap` of `root`. `None` without one: such a node never initialises a cluster.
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
        // Patroni 4 ignores them, so they must not prevent an existing cluster from starting.
        users: users(&section).unwrap_or_default(),
    }))
}

/// The paths and values in `bootstrap.dcs` that differ from the cluster's configuration.
pub(crate) fn without_effect(dcs: &Map<String, Value>, dynamic: &Map<String, Value>) -> Vec<String> {
    let mut found = Vec::new();
    collect_differences("", dcs, dynamic, &mut found);
    found
}

fn collect_differences(path: &str, wanted: &Map<String, Value>, there: &Map<String, Value>, found: &mut Vec<String>) {
    for (key, wanted) in wanted {
        let path = join(path, key);
        match (wanted, there.get(key)) {
            (Value::Null, None) => {}
            (Value::Object(wanted), Some(Value::Object(there))) => collect_differences(&path, wanted, there, found),
            (wanted, Some(there)) if deep_equal(wanted, there) => {}
            _ => found.push(path),
        }
    }
}

/// `quorate.bootstrap_superuser`. It is not in `bootstrap`, because a recovery from a backup needs it too.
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

/// Users in the format of Patroni 3 and earlier: `admin: {password: ..., options: [createdb]}`.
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

/// A method without a section, or whose section has no command, means `initdb`.
fn method(section: &Section<'_>) -> Result<BootstrapMethod, KeyError> {
    let Some(name) = section.text("method")?.filter(|name| name != "initdb") else {
        return Ok(BootstrapMethod::Initdb);
    };
    let Some(options) = section.get(&name).filter(|value| value.is_object()).and(section.section(&name)?) else {
        return Ok(BootstrapMethod::Initdb);
    };
    let Some(command) = options.command("command")? else { return Ok(BootstrapMethod::Initdb) };
    let own = ["command", "no_params", "keep_existing_recovery_conf", "recovery_conf", "scope", "datadir"];
    let parameters = options
        .map()
        .iter()
        .filter(|(key, _)| !own.contains(&key.as_str()))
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
