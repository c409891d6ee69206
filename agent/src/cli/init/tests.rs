use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Args as _, FromArgMatches as _};
use serde_json::{Value, json};

use super::*;
use crate::config::{Environment, LocalConfig};

const THREE: &str = "main --node n1=192.0.2.1 --node n2=db2.example --node n3=[2001:db8::3]";

async fn init(out: &Path, line: &str) -> Result<String> {
    let bin_dir = if line.contains("--renew") { "--days=3" } else { "--bin-dir=/opt/it's #1: {x}" };
    let arguments = ["init", "--out", out.to_str().unwrap(), bin_dir].into_iter().chain(line.split(' '));
    let matches = Options::augment_args(clap::Command::new("init")).try_get_matches_from(arguments)?;
    execute(&Options::from_arg_matches(&matches)?, &crate::builtin_stores()).await
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, String> {
    let read = |path: PathBuf| if path.is_dir() { contents(&path) } else { [(path.clone(), fs::read_to_string(path).unwrap())].into() };
    fs::read_dir(directory).unwrap().flat_map(|entry| read(entry.unwrap().path())).collect()
}

fn load(file: PathBuf) -> Value {
    let local = LocalConfig::load(Some(&file), Environment::empty()).unwrap();
    assert_eq!(local.warnings(), [""; 0]);
    local.tree().clone().into()
}

#[tokio::test]
async fn each_member_gets_only_its_own_secrets_in_a_directory_that_can_move() {
    let root = tempfile::tempdir().unwrap();
    let out = root.path().join("out");
    let steps = init(&out, &format!("{THREE} --node on=192.0.2.5 --witness w=192.0.2.1 --router r=192.0.2.1")).await.unwrap();
    let files = contents(&out);
    assert!(files.keys().all(|path| path.metadata().unwrap().permissions().mode() & 0o777 == 0o600));
    // The original, and the copies in four nodes, the router and the witness.
    for (name, holders) in [("ca.key", 1), ("n1/node.key", 1), ("rewind.password", 5), ("rest.password", 6), ("raft.password", 7)] {
        let secret = files[&out.join(name)].trim();
        assert_eq!(files.values().chain([&steps]).filter(|text| text.contains(secret)).count(), holders, "{name}");
    }
    for file in ["n3/patroni.yml", "w/witness.yml", "r/router.yml", "quoratectl.yml"] {
        let partners = json!(["192.0.2.1:2222", "db2.example:2222", "[2001:db8::3]:2222", "192.0.2.5:2222", "192.0.2.1:2223"]);
        assert_eq!(load(out.join(file))["raft"]["partner_addrs"], partners);
    }
    assert_eq!(load(out.join("n2/patroni.yml"))["raft"]["bind_addr"], "0.0.0.0:2222");
    fs::rename(out.join("on"), root.path().join("etc")).unwrap();
    let moved = load(root.path().join("etc/patroni.yml"));
    assert_eq!((&moved["name"], &moved["postgresql"]["bin_dir"]), (&json!("on"), &json!("/opt/it's #1: {x}")));
    assert_eq!(moved["postgresql"]["parameters"]["ssl_key_file"], json!(root.path().join("etc/node.key")));
    assert_eq!(moved["postgresql"]["data_dir"], "/var/lib/postgresql/quorate-main/on/data");
}

#[tokio::test]
async fn a_refusal_changes_nothing() {
    for (exists, line, expected) in [
        (false, "main", "needs a node"),
        (false, "main --renew", "does not exist"),
        (false, "main --node ../a=192.0.2.1", "a name has"),
        (false, "main --node a=192.0.2.1:5432", "--pg-port"),
        (false, "main --node a=0.0.0.0", "cannot connect"),
        (false, "main --node a=192.0.2.1 --node b=192.0.2.2", "--witness"),
        (false, "main --node a-1=192.0.2.1 --node A_1=192.0.2.2", "must differ"),
        (false, "main --node a=192.0.2.1 --node b=localhost", "loopback"),
        (false, "main --node a=192.0.2.1 --node b=192.0.2.1", "only one node"),
        (false, "main --node a=192.0.2.1 --pg-port 8008", "cannot have port 8008"),
        (false, "main --node a=192.0.2.1 --client-network all", "write a network"),
        (false, "main --node a=192.0.2.1 --store etcd3://h --witness w=192.0.2.2", "only for embedded Raft"),
        (false, "main --node notes=192.0.2.1", "already exists"),
        (false, "main --node pgpass=192.0.2.1", "cannot write"),
        (true, THREE, "already exists"),
        (true, "other --node n4=192.0.2.4", "the cluster `main`"),
        (true, "main --node n1=192.0.2.4", "already a node at 192.0.2.1"),
        (true, "main --node n4=192.0.2.4 --pg-port 1", "only to a new one"),
        (true, "main --node n4=192.0.2.4 --renew", "has no node `n4`"),
    ] {
        let out = tempfile::tempdir().unwrap();
        fs::write(out.path().join("notes"), "mine").unwrap();
        if exists {
            init(out.path(), THREE).await.unwrap();
        }
        let before = contents(out.path());
        let error = format!("{:#}", init(out.path(), line).await.unwrap_err());
        assert!(error.contains(expected), "{line}: {error}");
        assert_eq!(contents(out.path()), before, "{line}");
    }
}

#[tokio::test]
async fn later_runs_change_only_the_record_and_renewed_certificates() {
    let out = tempfile::tempdir().unwrap();
    let out = out.path();
    init(out, THREE).await.unwrap();
    let changed_by = async |line: &str| {
        let before = contents(out);
        init(out, line).await.unwrap();
        let changed = before.into_iter().filter(|(path, text)| fs::read_to_string(path).unwrap() != *text);
        Vec::from_iter(changed.map(|(path, _)| path.strip_prefix(out).unwrap().display().to_string()))
    };
    assert_eq!(changed_by("main --renew").await, ["admin.crt", "n1/node.crt", "n2/node.crt", "n3/node.crt"]);
    assert_eq!(changed_by(&format!("{THREE} --node n4=192.0.2.4 --node n5=192.0.2.5")).await, [RECORD]);
    let added = load(out.join("n5/patroni.yml"));
    assert!(added["bootstrap"].is_null() && !added.to_string().contains("192.0.2.4"), "{added}");

    fs::write(out.join(CA_KEY), credentials::private_key().unwrap()).unwrap();
    assert!(format!("{:#}", init(out, "main --renew").await.unwrap_err()).contains("not the key of ca.crt"));
}

#[tokio::test]
async fn the_credentials_of_an_external_store_go_into_files() {
    let out = tempfile::tempdir().unwrap();
    let ca = out.path().join("theirs.pem");
    fs::write(&ca, Authority::create("etcd").unwrap().certificate).unwrap();
    let url = format!("etcd3://a,b/ns?protocol=https&username=u&password=ge%23heim&cacert={}", ca.display());
    init(out.path(), &format!("main --node a=192.0.2.1 --node b=192.0.2.2 --store {url}")).await.unwrap();
    let node = load(out.path().join("a/patroni.yml"));
    assert_eq!((&node["etcd3"]["password"], &node["namespace"], &node["raft"]), (&json!("ge#heim"), &json!("/ns"), &Value::Null));
    assert_eq!(node["etcd3"]["cacert"], json!(out.path().join("a/store-ca.crt")));
    assert!(contents(out.path()).iter().all(|(path, text)| text.contains("ge#heim") == path.ends_with("store.password")));
}

#[test]
fn adoption_refuses_only_what_it_would_break() {
    for (file, content, expected) in [
        ("hba_file", "# include x\nhost all a@b all \\\n md5 # @c\n", None),
        ("postgresql.auto.conf", "ssl_ciphers = 'HIGH'", None),
        ("hba_file", "host all @admins all md5", Some("includes a file")),
        ("ident_file", "include more", Some("includes a file")),
        ("postgresql.auto.conf", "ssl_key_file = 'k'", Some("ALTER SYSTEM RESET ssl_key_file")),
        ("standby.signal", "", Some("is a standby")),
    ] {
        let data = tempfile::tempdir().unwrap();
        let path = |name: &str| data.path().join(name).display().to_string();
        fs::create_dir(path("pg_replslot")).unwrap();
        for (name, content) in [("hba_file", ""), ("ident_file", ""), (file, content)] {
            fs::write(path(name), content).unwrap();
        }
        let parameters = json!({
            "data_directory": path(""), "config_file": path("postgresql.conf"), "hba_file": path("hba_file"),
            "ident_file": path("ident_file"), "port": "5432", "listen_addresses": "localhost",
        });
        let error = adopt::describe("n1", String::new(), serde_json::from_value(parameters).unwrap()).err().map(|error| error.to_string());
        assert_eq!(error.is_some(), expected.is_some(), "{content}: {error:?}");
        assert!(error.unwrap_or_default().contains(expected.unwrap_or_default()), "{content}");
    }
}
