use std::fs;
use std::path::Path;

use serde_json::json;

use crate::config::{Environment, LocalConfig};

const RAFT: &str = "raft: {self_addr: 'a:1'}\nquorate: {secret_files: {raft.password: secret}}";

fn load(directory: &Path, text: &str, secret: &[u8], environment: Environment) -> Result<LocalConfig, String> {
    fs::write(directory.join("q.yml"), text).unwrap();
    fs::write(directory.join("secret"), secret).unwrap();
    LocalConfig::load(Some(&directory.join("q.yml")), environment).map_err(|error| error.to_string())
}

#[test]
fn every_secret_loads_and_reloads_from_file() {
    let directory = tempfile::tempdir().unwrap();
    let keys = "restapi.authentication.password restapi.auth restapi.keyfile_password ctl.authentication.password ctl.keyfile_password \
        postgresql.authentication.superuser.password postgresql.authentication.rewind.sslpassword etcd.password etcd3.password \
        consul.token raft.password zookeeper.key_password zookeeper.auth_data.digest bootstrap.users.app.password \
        quorate.router.console mystore.token";
    for key in keys.split(' ') {
        let mut document = json!({key.split('.').next().unwrap(): {}});
        document["quorate"] = json!({"secret_files": {key: directory.path().join("secret")}});
        let text = document.to_string();
        let from_file = load(directory.path(), &text, b"007\n  \n", Environment::empty()).unwrap();
        let from_variable = LocalConfig::load(None, Environment::read([("PATRONI_CONFIGURATION", text.as_str())])).unwrap();
        fs::write(directory.path().join("secret"), "\u{feff}#a: 'b' \r\n").unwrap();
        for local in [from_file, from_variable] {
            assert_eq!(local.value(key), Some(&json!("007")), "{key}");
            let next = local.read_again().unwrap().unwrap();
            assert_eq!([&local, &next].map(|it| it.warnings().concat().contains("includes the spaces")), [false, true]);
            assert_eq!(next.value(key), Some(&json!("#a: 'b' ")), "{key}");
        }
    }
}

#[test]
fn invalid_secret_file_error_has_location() {
    let directory = tempfile::tempdir().unwrap();
    for (from, to, secret, expected) in [
        ("", "", &b"\n"[..], "it is empty"),
        ("", "", b"geheim\nmore", "several lines"),
        ("", "", b"\xff", "UTF-8"),
        ("", "", &[b'x'; 65_537], "larger than 64 KiB"),
        (": secret", ": absent", b"geheim", "absent: No such file"),
        (": secret", ": .", b"geheim", "not a regular file"),
        (": secret", ": null", b"geheim", "has no file name"),
        ("raft.password", "raft.pasword", b"geheim", "is not a setting"),
        ("raft.password", "raft.tls", b"geheim", "is not a setting"),
        ("raft.password", "etcd.password", b"geheim", "no configured section"),
        ("self_addr", "password", b"geheim", "is also set at"),
        ("{raft.password: secret}", "[secret]", b"geheim", "not a mapping"),
    ] {
        let error = load(directory.path(), &RAFT.replace(from, to), secret, Environment::empty()).unwrap_err();
        assert!(error.contains("q.yml:2:") && error.contains(expected) && !error.contains("geheim"), "{expected}: {error}");
    }
}

#[test]
fn variable_overrides_secret_file_with_warning() {
    let directory = tempfile::tempdir().unwrap();
    let local = load(directory.path(), RAFT, b"file", Environment::read([("PATRONI_RAFT_PASSWORD", "variable")])).unwrap();
    assert_eq!(local.value("raft.password"), Some(&json!("variable")));
    assert!(local.warnings()[0].contains("because PATRONI_RAFT_PASSWORD is set"), "{:?}", local.warnings());
}

#[test]
fn relative_paths_resolve_against_file_only_if_enabled() {
    let directory = tempfile::tempdir().unwrap();
    let paths = "raft: {data_dir: r, tls: {ca: /ca}}\npostgresql: {authentication: {rewind: {sslrootcert: system}}}\n";
    for (more, expected) in [("", json!("r")), ("quorate: {relative_paths: true}", json!(directory.path().join("r")))] {
        let local = load(directory.path(), &format!("{paths}{more}"), b"", Environment::empty()).unwrap();
        assert_eq!(local.value("raft"), Some(&json!({"data_dir": expected, "tls": {"ca": "/ca"}})));
        assert_eq!(local.value("postgresql.authentication.rewind.sslrootcert"), Some(&json!("system")));
    }
}

#[test]
fn includes_override_in_order_and_may_be_missing_or_empty() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
    let main = "tags: {a: 1, b: 1, c: 1}\nquorate: {include: [first.yml, absent.yml, empty.yml, last.yml]}";
    write("first.yml", "tags: {a: 2, b: 2, c: null}");
    write("empty.yml", "# nothing yet\n");
    write("last.yml", "\u{feff}tags: {a: 3}\r\n");
    let local = load(directory.path(), main, b"", Environment::empty()).unwrap();
    assert_eq!((&local.tree()["tags"], local.warnings()), (&json!({"a": 3, "b": 2}), &[][..]));

    write("absent.yml", "tags: {b: 4}");
    assert_eq!(local.read_again().unwrap().unwrap().tree()["tags"]["b"], 4);
    write("last.yml", "tags: [");
    assert!(local.read_again().unwrap_err().to_string().contains("last.yml"));

    std::os::unix::fs::symlink("gone", directory.path().join("link.yml")).unwrap();
    for (include, expected) in
        [("[link.yml]", "link.yml"), ("[.]", "not a regular file"), ("first.yml", "not a list"), ("[1]", "not a list")]
    {
        let error = load(directory.path(), &format!("quorate: {{include: {include}}}"), b"", Environment::empty()).unwrap_err();
        assert!(error.contains(expected), "{include}: {error}");
    }
}
