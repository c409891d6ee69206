use std::ffi::OsString;
use std::fs;
use std::time::Duration;

use super::{Settings, load};
use crate::config::Environment;
use crate::ctl::target::Global;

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
fn a_full_agent_configuration_is_fine_and_variables_override_it() {
    let (_directory, global) = file("scope: demo\nretry_timeout: 5\netcd3:\n  hosts: [a:2379, b:2379]\npostgresql: nonsense\n");
    let config = load(&global, environment(&[("PATRONI_SCOPE", "other")])).expect("it can be read");
    let settings = Settings::of(&config);
    assert_eq!(settings.scope.as_deref(), Some("other"));
    assert_eq!(settings.patience(), Duration::from_secs(10));
    assert_eq!(settings.servers, "etcd3 at a:2379, b:2379");
    assert!(!settings.citus);
}

#[test]
fn a_named_file_must_be_there() {
    let global = Global { config_file: Some("/nowhere/patroni.yml".into()), ..Global::default() };
    assert_eq!(
        load(&global, Environment::empty()).map(|_| ()).map_err(|failure| failure.to_string()),
        Err("Provided config file /nowhere/patroni.yml not existing or no read rights. Check the -c/--config-file \
             parameter"
            .to_owned())
    );
}

/// Must hold: T1-2, `--dcs-url`
#[test]
fn the_store_on_the_command_line_wins() {
    let (_directory, mut global) = file("scope: demo\nnamespace: old\nconsul: {host: x}\n");
    global.dcs_url = Some("etcd3://h:2379/ns".to_owned());
    let config = load(&global, Environment::empty()).expect("it can be read");
    let store = config.store_for_control_tool().expect("a store");
    assert_eq!((store.section, store.namespace.as_deref(), store.scope.as_str()), ("etcd3", Some("/ns"), "demo"));
}

#[test]
fn without_any_store_the_message_has_its_two_lines() {
    let (_directory, global) = file("scope: demo\n");
    let config = load(&global, Environment::empty()).expect("it can be read");
    let failure = config.store_for_control_tool().map(|_| ()).map_err(|error| super::unusable(&error)).expect_err("no store");
    let message = failure.to_string();
    assert!(
        message.starts_with("Can not find suitable configuration of distributed configuration store\nAvailable implementations: "),
        "{message}"
    );
}

#[test]
fn citus_is_noticed_with_its_group_if_the_section_is_complete() {
    for (section, variables, expected) in [
        ("citus: {group: 1, database: x}", &[][..], (true, Some(1))),
        ("citus: {database: x}", &[("PATRONI_CITUS_GROUP", "2")], (true, Some(2))),
        ("citus: {group: '1', database: x}", &[], (false, None)),
        ("", &[("PATRONI_CITUS_GROUP", "2")], (false, None)),
    ] {
        let (_directory, global) = file(&format!("scope: demo\n{section}\n"));
        let settings = Settings::of(&load(&global, environment(variables)).expect("it can be read"));
        assert_eq!((settings.citus, settings.citus_group), expected, "{section} {variables:?}");
    }
}

#[test]
fn messages_name_the_store_without_its_password() {
    let tree = serde_json::json!({"etcd3": {"url": "https://root:geheim@h:2379"}});
    assert_eq!(crate::control::settings::servers(tree.as_object().expect("a mapping"), &["etcd3"]), "etcd3 at https://***@h:2379");
}

#[test]
fn the_installed_file_is_used_only_if_nothing_else_names_a_store() {
    if super::usual_files().iter().any(|file| file.exists()) {
        return;
    }
    let installed = tempfile::tempdir().expect("a temporary directory");
    let scope = |global: &Global, variables: &[(&str, &str)]| {
        let config = super::load_with(&crate::builtin_stores(), global, environment(variables), Some(installed.path()));
        config.map(|config| Settings::of(&config).scope.unwrap_or_default()).map_err(|failure| failure.to_string())
    };
    let nothing = Global::default();
    assert_eq!(scope(&nothing, &[]).as_deref(), Ok(""));
    for name in ["router", "patroni"] {
        fs::write(installed.path().join(format!("{name}.yml")), format!("scope: {name}\netcd3: {{host: a}}\n")).expect("it is writable");
        assert_eq!(scope(&nothing, &[]).as_deref(), Ok(name));
    }
    assert_eq!(scope(&nothing, &[("PATRONI_ETCD3_HOST", "b")]).as_deref(), Ok(""));
    assert_eq!(scope(&Global { dcs_url: Some("etcd3://b".to_owned()), ..Global::default() }, &[]).as_deref(), Ok(""));
    let (_directory, named) = file("scope: named\n");
    assert_eq!(scope(&named, &[]).as_deref(), Ok("named"));

    // Even root cannot open a link to itself.
    let unreadable = installed.path().join("patroni.yml");
    fs::remove_file(&unreadable).and_then(|()| std::os::unix::fs::symlink(&unreadable, &unreadable)).expect("it is writable");
    assert!(scope(&nothing, &[]).is_err_and(|message| message.contains("patroni.yml") && message.contains("sudo -u postgres")));
}
