//! Tests that a security setting never becomes ineffective without an error or a warning.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use crate::config::{Environment, LocalConfig};

/// Loads a directory with `files`, named `0.yml`, `1.yml` and so on. Returns the warnings or the error, without the directory's path.
fn load(files: &[&str], variables: &[(&str, &str)]) -> Result<Vec<String>, String> {
    let directory = tempfile::tempdir().unwrap();
    for (index, text) in files.iter().enumerate() {
        std::fs::write(directory.path().join(format!("{index}.yml")), text).unwrap();
    }
    let short = |text: &String| text.replace(&format!("{}/", directory.path().display()), "");
    let path = (!files.is_empty()).then(|| directory.path());
    match LocalConfig::load_unchecked(path, Environment::read(variables.iter().copied())) {
        Ok(config) => Ok(config.warnings().iter().map(short).collect()),
        Err(error) => Err(short(&error.to_string())),
    }
}

#[track_caller]
fn assert_warns(files: &[&str], variables: &[(&str, &str)], expected: &str) {
    let warnings = load(files, variables).unwrap();
    assert!(matches!(&warnings[..], [warning] if warning.contains(expected)), "{files:?}: {warnings:?}");
}

#[test]
fn unknown_tag_error_shows_location_but_no_secret() {
    for value in [
        "!Secret123",
        "!!Secret123",
        "!Secret 123",
        "!Secret!123",
        "!Secret{123",
        "!Secret%zz",
        "!Secret,123",
        "!Secret123 # remark",
        "!<Secret123>",
        "!!python/name:Secret",
        "!Secret [a]",
        "!Secret {a: b}",
        "&a !Secret123",
        "!str Secret",
        "!include Secret.yml",
    ] {
        for newline in ["\n", "\r\n"] {
            let text = format!("raft:\n  password: {value}\n  self_addr: a:1\n").replace('\n', newline);
            let error = load(&["name: a\n", &text], &[]).expect_err(value);
            assert!(error.starts_with("1.yml is not valid YAML (line 2, column "), "{value}: {error}");
            assert!(error.contains("in quotes") && !error.contains("Secret"), "{value}: {error}");
        }
    }
    for text in ["!Secret key: a", "a: [b, !Secret ]", "a:\n- !Secret\n", "--- !Secret\na: b", "%TAG !! tag:other,2000:\n---\na: !!str b"] {
        assert!(load(&[text], &[]).expect_err(text).contains("in quotes"), "{text}");
    }
}

#[test]
fn unknown_tag_in_variable_is_rejected() {
    for (name, value) in [
        ("PATRONI_CONFIGURATION", "raft:\n  password: !Secret123\n"),
        ("PATRONI_ZOOKEEPER_AUTH_DATA", "digest: !Secret123"),
        ("PATRONI_RESTAPI_ALLOWLIST", "!Secret123"),
    ] {
        let error = load(&[], &[(name, value)]).expect_err(name);
        assert!(error.starts_with(name) && error.contains("in quotes") && !error.contains("Secret"), "{error}");
    }
    // This variable is not parsed as YAML.
    assert_eq!(load(&[], &[("PATRONI_RAFT_PASSWORD", "!Secret123")]), Ok(Vec::new()));
}

#[test]
fn standard_tags_and_quoted_exclamation_marks_are_accepted() {
    let text = "tags: !!map\n  a: !!str 1\n  b: !!int 2\n  c: !!seq [!!bool true, !!float 1.5, !!null ~]\n  d: ! x\n  e: '!x'\n  f: x !y\n  \
                g: !<tag:yaml.org,2002:str> 3\n  h: !!binary YQ==\n  i: |\n    !x\n  # !x\n  !!merge <<: {j: 1}\n";
    assert_eq!(load(&[text], &[]), Ok(Vec::new()));
}

#[test]
fn unquoted_password_lost_in_yaml_parsing_is_rejected() {
    for value in ["#Secret123", "&Secret123", "!"] {
        let text = format!("raft:\n  password: {value}\n  self_addr: a:1\n");
        let error = load(&[&text], &[]).expect_err(value);
        assert!(error.starts_with("0.yml:2:3: `raft.password` is empty") && error.contains("in quotes"), "{error}");
        assert!(!error.contains("Secret"), "{error}");
        assert_eq!(load(&[&text], &[("PATRONI_RAFT_PASSWORD", "x")]), Ok(Vec::new()));
    }
    assert!(load(&["restapi:\n  auth: &user:Secret\n"], &[]).unwrap_err().contains("`restapi.auth` is empty"));
}

#[test]
fn unreadable_security_variable_is_rejected() {
    let error = load(&[], &[("PATRONI_RESTAPI_ALLOWLIST", "[10.0.0.1")]).unwrap_err();
    assert!(error.starts_with("PATRONI_RESTAPI_ALLOWLIST: `restapi.allowlist` cannot be read"), "{error}");
    let binary = Environment::read([("PATRONI_RAFT_PASSWORD", OsString::from_vec(vec![0xff]))]);
    let error = LocalConfig::load_unchecked(None, binary).unwrap_err().to_string();
    assert!(error.starts_with("PATRONI_RAFT_PASSWORD: `raft.password` cannot be read"), "{error}");
}

#[test]
fn empty_security_setting_causes_warning() {
    for value in ["", "~", "''", "' '", "# none yet", "|"] {
        assert_warns(
            &[&format!("raft:\n  password: {value}\n")],
            &[],
            "0.yml:2:3: `raft.password` is empty, so the Raft store requires no",
        );
    }
    assert_warns(&["raft: {password: x}", "raft: {password: null}"], &[], "1.yml:1:8: `raft.password` is empty");
    assert_warns(&[], &[("PATRONI_RAFT_PASSWORD", "")], "PATRONI_RAFT_PASSWORD: `raft.password` is empty");
    assert_warns(&[], &[("PATRONI_RESTAPI_PASSWORD", "")], "the REST API requires no password");
    for setting in ["authentication: null", "authentication: false", "allowlist: []", "allowlist: [~]", "certfile: ''", "verify_client: ~"]
    {
        assert_warns(&[&format!("restapi: {{{setting}}}")], &[], "is empty, so");
    }
    assert_eq!(load(&["raft: {password: null}", "raft: {password: 0}"], &[("PATRONI_RAFT_PASSWORD", "")]), Ok(Vec::new()));
    assert_eq!(load(&["restapi: {auth: 'a:b', authentication: null, allowlist_include_members: false}"], &[]), Ok(Vec::new()));
}

#[test]
fn incomplete_security_setting_causes_warning() {
    for (text, expected) in [
        ("restapi: {verify_client: required}", "0.yml:1:11: `restapi.verify_client` has no effect without `restapi.certfile`"),
        ("restapi: {keyfile: k}", "`restapi.keyfile` has no effect"),
        ("restapi: {certfile: c, verify_client: true}", "the REST API requires no client certificate"),
        ("restapi: {certfile: c, verify_client: optional}\nctl: {certfile: c}", "set `restapi.cafile`"),
        ("restapi: {certfile: c, cafile: a, verify_client: optional}", "set `ctl.certfile`"),
        ("restapi: {certfile: c, auth: 'a:b'}", "set `ctl.cacert`"),
        ("restapi: {auth: 'a:'}", "has an empty password"),
        ("ctl: {insecure: never}", "counts as true"),
        ("ctl: {keyfile: k}", "`ctl.keyfile` has no effect"),
        ("etcd3: {hosts: [a], cacert: a, cert: c}", "set `protocol: https`"),
        ("consul: {cert: c}", "set `scheme: https`"),
        ("zookeeper: {cacert: a, use_ssl: false}", "set `use_ssl: true`"),
        ("exhibitor: {cacert: a}", "set `use_ssl: true`"),
    ] {
        assert_warns(&[text], &[], expected);
    }
    let complete = "restapi: {certfile: c, keyfile: k, cafile: a, verify_client: Required, auth: 'a:b'}\nctl: {certfile: c, keyfile: k}\n\
                    etcd3: {hosts: ['https://a'], cacert: a}\nconsul: {scheme: https, cacert: a}\nzookeeper: {use_ssl: true, cacert: a}\n";
    assert_eq!(load(&[complete], &[]), Ok(Vec::new()));
}
