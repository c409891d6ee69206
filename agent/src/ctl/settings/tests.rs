use std::ffi::OsString;
use std::fs;
use std::time::Duration;

use super::load;
use crate::config::Environment;
use crate::control::settings::Settings;
use crate::ctl::options::Global;

fn environment(variables: &[(&str, &str)]) -> Environment {
    Environment::read(variables.iter().map(|(name, value)| (OsString::from(name), OsString::from(value))))
}

fn file(text: &str) -> (tempfile::TempDir, Global) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("patroni.yml");
    fs::write(&path, text).expect("the directory is writable");
    (directory, Global { config_file: Some(path), ..Global::default() })
}

/// Must hold: `--config-file`
#[test]
fn agent_config_is_accepted_and_variables_override_it() {
    let (_directory, global) = file("scope: demo\nretry_timeout: 5\netcd3:\n  hosts: [a:2379, b:2379]\npostgresql: nonsense\n");
    let config =
        load(&crate::builtin_stores(), &global, environment(&[("PATRONI_SCOPE", "other")]), None).expect("the configuration loads");
    let settings = Settings::of(&config);
    assert_eq!(settings.scope.as_deref(), Some("other"));
    assert_eq!(settings.store_timeout(), Duration::from_secs(10));
    assert_eq!(settings.servers, "etcd3 at a:2379, b:2379");
    assert!(!settings.citus);
}

#[test]
fn missing_config_file_is_an_error() {
    let global = Global { config_file: Some("/nowhere/patroni.yml".into()), ..Global::default() };
    assert_eq!(
        load(&crate::builtin_stores(), &global, Environment::empty(), None).map(|_| ()).map_err(|failure| failure.to_string()),
        Err("Provided config file /nowhere/patroni.yml not existing or no read rights. Check the -c/--config-file \
             parameter"
            .to_owned())
    );
}

/// Must hold: T1-2, `--dcs-url`
#[test]
fn dcs_url_overrides_configured_store() {
    let (_directory, mut global) = file("scope: demo\nnamespace: old\nconsul: {host: x}\n");
    global.dcs_url = Some("etcd3://h:2379/ns".to_owned());
    let config = load(&crate::builtin_stores(), &global, Environment::empty(), None).expect("the configuration loads");
    let store = config.store_for_control_tool().expect("a store");
    assert_eq!((store.section, store.namespace.as_deref(), store.scope.as_str()), ("etcd3", Some("/ns"), "demo"));
}

#[test]
fn missing_store_error_lists_available_implementations() {
    let (_directory, global) = file("scope: demo\n");
    let config = load(&crate::builtin_stores(), &global, Environment::empty(), None).expect("the configuration loads");
    let failure = config.store_for_control_tool().map(|_| ()).map_err(|error| super::unusable(&error)).expect_err("no store");
    let message = failure.to_string();
    assert!(
        message.starts_with("Can not find suitable configuration of distributed configuration store\nAvailable implementations: "),
        "{message}"
    );
}

#[test]
fn citus_is_enabled_only_by_complete_section() {
    for (section, variables, expected) in [
        ("citus: {group: 1, database: x}", &[][..], (true, Some(1))),
        ("citus: {database: x}", &[("PATRONI_CITUS_GROUP", "2")], (true, Some(2))),
        ("citus: {group: '1', database: x}", &[], (false, None)),
        ("", &[("PATRONI_CITUS_GROUP", "2")], (false, None)),
    ] {
        let (_directory, global) = file(&format!("scope: demo\n{section}\n"));
        let settings =
            Settings::of(&load(&crate::builtin_stores(), &global, environment(variables), None).expect("the configuration loads"));
        assert_eq!((settings.citus, settings.citus_group), expected, "{section} {variables:?}");
    }
}

#[test]
fn store_description_hides_password() {
    let tree = serde_json::json!({"etcd3": {"url": "https://root:geheim@h:2379"}});
    assert_eq!(crate::control::settings::servers(tree.as_object().expect("a mapping"), &["etcd3"]), "etcd3 at https://***@h:2379");
}

/// The service's file is read only if no other file, URL or variable names a store.
#[test]
fn installed_config_is_used_only_as_fallback() {
    if super::default_files().iter().any(|file| file.exists()) {
        return;
    }
    let installed = tempfile::tempdir().expect("a temporary directory");
    let scope = |global: &Global, variables: &[(&str, &str)]| {
        let config = load(&crate::builtin_stores(), global, environment(variables), Some(installed.path()));
        config.map(|config| Settings::of(&config).scope.unwrap_or_default()).map_err(|failure| failure.to_string())
    };
    let no_options = Global::default();
    assert_eq!(scope(&no_options, &[]).as_deref(), Ok(""));
    for name in ["router", "patroni"] {
        fs::write(installed.path().join(format!("{name}.yml")), format!("scope: {name}\netcd3: {{host: a}}\n"))
            .expect("the directory is writable");
        assert_eq!(scope(&no_options, &[]).as_deref(), Ok(name));
    }
    assert_eq!(scope(&no_options, &[("PATRONI_ETCD3_HOST", "b")]).as_deref(), Ok(""));
    assert_eq!(scope(&Global { dcs_url: Some("etcd3://b".to_owned()), ..Global::default() }, &[]).as_deref(), Ok(""));
    let (_directory, named) = file("scope: named\n");
    assert_eq!(scope(&named, &[]).as_deref(), Ok("named"));

    // Even root cannot open a symlink that points to itself.
    let unreadable = installed.path().join("patroni.yml");
    fs::remove_file(&unreadable).and_then(|()| std::os::unix::fs::symlink(&unreadable, &unreadable)).expect("the directory is writable");
    assert!(scope(&no_options, &[]).is_err_and(|message| message.contains("patroni.yml") && message.contains("sudo -u postgres")));
}
