mod backups;
mod connections;
mod existing;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Args as _, FromArgMatches as _};
use ha_engine::settings::GlobalConfig;
use serde_json::{Value, json};

use super::credentials::Authority;
use super::*;
use crate::config::{Environment, LocalConfig};

const THREE: &str = "main --node n1=192.0.2.1 --node n2=db2.example --node n3=[2001:db8::3]";

pub(in crate::install) async fn init(out: &Path, line: &str) -> Result<String> {
    let bin_dir = if line.contains("--renew") { "--days=3" } else { "--bin-dir=/opt/it's #1: {x}" };
    let arguments = ["init", "--out", out.to_str().unwrap(), bin_dir].into_iter().chain(line.split(' '));
    let matches = Options::augment_args(clap::Command::new("init")).try_get_matches_from(arguments)?;
    execute(&Options::from_arg_matches(&matches)?, &crate::builtin_stores()).await
}

pub(in crate::install) fn contents(directory: &Path) -> BTreeMap<PathBuf, String> {
    let read = |path: PathBuf| if path.is_dir() { contents(&path) } else { [(path.clone(), fs::read_to_string(path).unwrap())].into() };
    fs::read_dir(directory).unwrap().flat_map(|entry| read(entry.unwrap().path())).collect()
}

/// Changes the text of a file.
pub(in crate::install) fn edit(path: PathBuf, change: impl FnOnce(String) -> String) {
    fs::write(&path, change(fs::read_to_string(&path).unwrap())).unwrap();
}

/// Writes a file, and creates its parent directories.
pub(in crate::install) fn write(path: PathBuf, content: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn load(file: PathBuf) -> Value {
    let local = LocalConfig::load(Some(&file), Environment::empty()).unwrap();
    assert_eq!(local.warnings(), [""; 0]);
    local.tree().clone().into()
}

/// Returns the pgBackRest options that the agent of `node` would write.
fn generated(out: &Path, node: &str) -> String {
    let local = LocalConfig::load(Some(&out.join(node).join("patroni.yml")), Environment::empty()).unwrap();
    local.operations().unwrap().repository.unwrap().default_configuration(Path::new("/data"), 5432)
}

#[tokio::test]
async fn member_directories_are_movable_and_hold_only_needed_secrets() {
    let root = tempfile::tempdir().unwrap();
    let out = root.path().join("out");
    let printed = init(&out, &format!("{THREE} --node on=192.0.2.5 --witness w=192.0.2.1 --router r=192.0.2.1")).await.unwrap();
    let files = contents(&out);
    assert!(files.keys().all(|path| path.metadata().unwrap().permissions().mode() & 0o777 == 0o600));
    // `holders` counts the original and its copies in up to four nodes, the router and the witness.
    for (name, holders) in [("ca.key", 1), ("n1/node.key", 1), ("rewind.password", 5), ("rest.password", 6), ("raft.password", 7)] {
        let secret = files[&out.join(name)].trim();
        assert_eq!(files.values().chain([&printed]).filter(|text| text.contains(secret)).count(), holders, "{name}");
    }
    for file in ["n3/patroni.yml", "w/witness.yml", "r/router.yml", "quoratectl.yml"] {
        let partners = json!(["192.0.2.1:2222", "db2.example:2222", "[2001:db8::3]:2222", "192.0.2.5:2222", "192.0.2.1:2223"]);
        assert_eq!(load(out.join(file))["raft"]["partner_addrs"], partners);
    }
    fs::rename(out.join("on"), root.path().join("etc")).unwrap();
    let moved = load(root.path().join("etc/patroni.yml"));
    assert_eq!((&moved["name"], &moved["postgresql"]["bin_dir"]), (&json!("on"), &json!("/opt/it's #1: {x}")));
    assert_eq!(moved["postgresql"]["parameters"]["ssl_key_file"], json!(root.path().join("etc/node.key")));
    assert_eq!(moved["quorate"]["reserve_file"], "/var/lib/postgresql/quorate-main/on/data.reserve");
    assert_eq!(moved["postgresql"]["data_dir"], "/var/lib/postgresql/quorate-main/on/data");
}

#[tokio::test]
async fn voters_get_member_file_and_keep_data_directory() {
    let out = tempfile::tempdir().unwrap();
    let members = "main --node a=192.0.2.1 --node b=192.0.2.2 --witness w=192.0.2.3 --router r=192.0.2.3";
    init(out.path(), &format!("{members} --data-dir /srv/100%")).await.unwrap();
    for (configuration, file) in [("a/patroni.yml", "a/node.member"), ("w/witness.yml", "w/witness.member")] {
        assert_eq!(load(out.path().join(configuration))["quorate"]["member_file"], json!(out.path().join(file)));
        assert_eq!(fs::read_to_string(out.path().join(file)).unwrap(), "");
    }
    init(out.path(), "main --replace a=192.0.2.4 --data-dir /new").await.unwrap();
    init(out.path(), "main --renew").await.unwrap();
    for (node, expected) in [("a", "/new/a/data"), ("b", "/srv/100%/b/data")] {
        assert_eq!(load(out.path().join(node).join("patroni.yml"))["postgresql"]["data_dir"], expected);
    }
}

#[tokio::test]
async fn agents_do_not_log_in_as_postgres() {
    let out = tempfile::tempdir().unwrap();
    init(out.path(), THREE).await.unwrap();
    let node = load(out.path().join("n1/patroni.yml"));
    let administrator = &load(out.path().join(CTL_CONFIG))["postgresql"]["authentication"]["superuser"];
    let expected = json!({"username": "postgres", "password": administrator["password"]});
    assert_eq!(node["quorate"]["bootstrap_superuser"], expected);
    assert_eq!(administrator["username"], "postgres");
    for login in node["postgresql"]["authentication"].as_object().unwrap().values() {
        assert!(login["username"] != "postgres" && login["password"] != administrator["password"], "{}", login["username"]);
    }
    let rule = "hostssl all quorate_superuser,replicator,rewinder all scram-sha-256 clientcert=verify-ca";
    assert_eq!(node["bootstrap"]["dcs"]["postgresql"]["pg_hba"][1], rule);
}

/// Returns the addresses on which a node listens for Raft, the REST API and PostgreSQL.
fn listeners(out: &Path, node: &str) -> Value {
    let node = load(out.join(node).join("patroni.yml"));
    json!([node["raft"].get("bind_addr").unwrap_or(&node["raft"]["self_addr"]), node["restapi"]["listen"], node["postgresql"]["listen"]])
}

#[tokio::test]
async fn member_with_dns_name_listens_on_ipv4_and_ipv6() {
    let out = tempfile::tempdir().unwrap();
    init(out.path(), &format!("{THREE} --router r=pool.example")).await.unwrap();
    assert_eq!(listeners(out.path(), "n1"), json!(["192.0.2.1:2222", "192.0.2.1:8008", "192.0.2.1:5432"]));
    assert_eq!(listeners(out.path(), "n2"), json!(["[::]:2222", "*:8008", "*:5432"]));
    assert_eq!(listeners(out.path(), "n3"), json!(["[2001:db8::3]:2222", "[2001:db8::3]:8008", "[2001:db8::3]:5432"]));
    assert!(fs::read_to_string(out.path().join("r/pgbouncer.ini")).unwrap().contains("listen_addr = *\n"));
}

#[tokio::test]
async fn legacy_member_listens_on_ipv6_after_moving() {
    let out = tempfile::tempdir().unwrap();
    init(out.path(), THREE).await.unwrap();
    edit(out.path().join(RECORD), |text| text.replace("\"is_dual_stack\": true", "\"is_dual_stack\": false"));
    edit(out.path().join("n2/patroni.yml"), |text| text.replace("[::]:", "0.0.0.0:").replace("'*:", "'0.0.0.0:"));
    init(out.path(), "main --renew --node n2=db2.example").await.unwrap();
    assert_eq!(listeners(out.path(), "n2"), json!(["0.0.0.0:2222", "0.0.0.0:8008", "0.0.0.0:5432"]));
    let printed = init(out.path(), "main --renew --node n2=v6.example").await.unwrap();
    assert_eq!(listeners(out.path(), "n2"), json!(["[::]:2222", "*:8008", "*:5432"]), "{printed}");
}

#[tokio::test]
async fn only_large_clusters_get_more_wal_senders_and_slots() {
    for (count, limit) in [(5, json!(null)), (12, json!(24))] {
        let root = tempfile::tempdir().unwrap();
        let out = root.path().join("out");
        let line = |count| (1..=count).fold("main".to_owned(), |line, n| format!("{line} --node n{n}=192.0.2.{n}"));
        init(&out, &line(count)).await.unwrap();
        let parameters = &load(out.join("n1/patroni.yml"))["bootstrap"]["dcs"]["postgresql"]["parameters"];
        assert_eq!([&parameters["max_wal_senders"], &parameters["max_replication_slots"]], [&limit; 2]);
    }
}

#[tokio::test]
async fn refused_command_changes_no_files() {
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
        (false, "main --node pgpass=192.0.2.1", "already exists"),
        (false, "main --node ca.key=192.0.2.1", "already exists"),
        (false, "main --node quoratectl.yml=192.0.2.1", "cannot write"),
        (false, "main --node settings=192.0.2.1", "own settings"),
        (false, "main --rebuild", "has no node's files"),
        (true, "main --node n4=192.0.2.4 --rotate-passwords", "not deployed yet"),
        (true, "main --store etcd3://h", "only to a new one"),
        (true, "main --from-backup /mnt/backups", "creates a new one"),
        (true, "other --node n4=192.0.2.4", "the cluster `main`"),
        (true, "main --node n1=192.0.2.4", "already a node at 192.0.2.1"),
        (true, "main --node n4=192.0.2.4 --pg-port 1", "only to a new one"),
        (true, "main --node n4=192.0.2.4 --renew", "has no node `n4`"),
        (false, "main --remove n1", "does not exist"),
        (false, "main --node a=192.0.2.1 --ttl 4", "not in 5..=3600"),
        (false, "main --node a=192.0.2.1 --cert-name a:5432", "an IP address or a DNS name"),
        (false, "main --node a=192.0.2.1 --database postgres", "reserved"),
        (false, "main --node a=192.0.2.1 --database pg_app", "reserved"),
        (false, "main --node a=192.0.2.1 --database a'b", "a name has"),
        (false, "main --node a=192.0.2.1 --adopt", "not this machine"),
        (false, "main --node a=192.0.2.1 --node b=127.0.1.1 --adopt", "`--node b=127.0.1.1` first"),
        (true, "main --ttl 20", "edit-config"),
        (true, "main --remove n9", "its members are n1, n2, n3"),
        (true, "main --replace n9=192.0.2.9", "no member `n9`"),
        (true, "main --remove n1 --node n1=192.0.2.1", "--replace n1=HOST"),
        (true, "main --remove n1 --remove n2 --remove n3", "no node left"),
        (true, "main --remove n2 --remove n3 --replace n1=192.0.2.9", "before its replacement has the data"),
        (true, "main --remove n1 --node notes=192.0.2.9", "already exists"),
        (true, "main --remove n1 --node app.pgpass=192.0.2.9 --database app", "cannot write"),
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
async fn timings_depend_on_store_and_ttl() {
    for (options, expected) in [
        ("", json!([10, 2, 4, true])),
        (" --store etcd3://h", json!([10, 2, 4, true])),
        (" --ttl 5", json!([5, 1, 2, true])),
        (" --ttl 30", json!([30, 6, 12, true])),
        (" --ttl 3600", json!([3600, 10, 1795, true])),
        #[cfg(feature = "consul")]
        (" --store consul://h", json!([30, 10, 10, false])),
        #[cfg(feature = "consul")]
        (" --store consul://h --ttl 20", json!([20, 4, 8, false])),
    ] {
        let out = tempfile::tempdir().unwrap();
        init(out.path(), &format!("{THREE}{options}")).await.unwrap();
        let dynamic = load(out.path().join("n1/patroni.yml"))["bootstrap"]["dcs"].take();
        let (config, warnings) = GlobalConfig::from_document(dynamic.as_object().unwrap()).unwrap();
        let found = json!([config.ttl.as_secs(), config.loop_wait.as_secs(), config.retry_timeout.as_secs(), config.failsafe_mode]);
        assert_eq!((found, warnings), (expected, Vec::new()), "{options}");
        assert_eq!(dynamic["postgresql"]["remove_data_directory_on_rewind_failure"], true);
        assert_eq!(config.primary_start_timeout.as_secs(), (2 * config.ttl.as_secs()).min(300), "{options}");
        assert_eq!(dynamic["quorate"]["restart_timeout"], 300);
    }
}

#[tokio::test]
async fn synchronous_node_count_matches_raft_fault_tolerance() {
    let members = |kind: &str, hosts: &[u8]| String::from_iter(hosts.iter().map(|host| format!(" --{kind} {kind}{host}=192.0.2.{host}")));
    for (nodes, witnesses, options, expected) in [
        (&[1][..], &[][..], "", json!(["quorum", 1])),
        (&[1, 2], &[3], "", json!(["quorum", 1])),
        (&[1, 2, 3], &[], "", json!(["quorum", 1])),
        (&[1, 2, 3, 4], &[], "", json!(["quorum", 1])),
        (&[1, 2, 3, 4, 5], &[], "", json!(["quorum", 2])),
        (&[1, 2, 3], &[4, 5], "", json!(["quorum", 2])),
        (&[1, 2], &[3, 4, 5], "", json!(["quorum", 1])),
        (&[1, 2, 3, 4], &[1], "", json!(["quorum", 1])),
        #[cfg(feature = "etcd")]
        (&[1, 2, 3, 4, 5], &[], " --store etcd3://h", json!([true, null])),
    ] {
        let (out, arguments) =
            (tempfile::tempdir().unwrap(), format!("main{}{}{options}", members("node", nodes), members("witness", witnesses)));
        init(out.path(), &arguments).await.unwrap();
        let dynamic = load(out.path().join("node1/patroni.yml"))["bootstrap"]["dcs"].take();
        assert_eq!(json!([dynamic["synchronous_mode"], dynamic["synchronous_node_count"]]), expected, "{arguments}");
    }
}

#[tokio::test]
async fn application_gets_connection_string_and_private_password() {
    let out = tempfile::tempdir().unwrap();
    let printed = init(out.path(), "main --node a=192.0.2.1 --router r=192.0.2.2 --database shop --cert-name db.example").await.unwrap();
    let expected = "host=192.0.2.2 port=6432 connect_timeout=35 keepalives_idle=2 keepalives_interval=1 keepalives_count=3 \
                    tcp_user_timeout=5000 sslmode=verify-full sslrootcert=ca.crt dbname=shop user=shop passfile=shop.pgpass";
    assert!(printed.contains(expected) && printed.contains("https://192.0.2.1:8008/ui"), "{printed}");
    let files = contents(out.path());
    let password = files[&out.path().join("shop.pgpass")].strip_prefix("*:*:*:shop:").unwrap().trim();
    assert_eq!(files.values().chain([&printed]).filter(|text| text.contains(password)).count(), 1);
    let verifier = files[&out.path().join("r/userlist.txt")].split('"').nth(3).unwrap();
    let node = load(out.path().join("a/patroni.yml"));
    assert!(node["bootstrap"]["post_bootstrap"].as_str().unwrap().contains(verifier), "{node}");
    assert_eq!(node["postgresql"]["listen"], "*:5432");
}

#[tokio::test]
async fn external_store_credentials_are_stored_in_files() {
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
fn adoption_refuses_only_incompatible_servers() {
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

/// Rules that contain a password go into each node's file instead of the dynamic configuration.
#[test]
fn adopted_access_rules_are_dynamic_unless_secret() {
    for (rule, is_dynamic) in [("host all all all password", true), ("host all all all ldap ldapbindpasswd=x", false)] {
        let data = tempfile::tempdir().unwrap();
        let path = |name: &str| data.path().join(name).display().to_string();
        fs::create_dir(path("pg_replslot")).unwrap();
        fs::write(path("rules"), rule).unwrap();
        let parameters = json!({
            "data_directory": path(""), "config_file": path("postgresql.conf"), "hba_file": path("rules"),
            "ident_file": path("rules"), "port": "5432", "listen_addresses": "localhost", "work_mem": "1MB",
        });
        let mut cluster = Cluster::parse(existing::RECORD_OF_FORMAT_1).unwrap();
        cluster.adopted = Some(adopt::describe("n1", String::new(), serde_json::from_value(parameters).unwrap()).unwrap());
        cluster.members[0].is_founder = true;
        let file = render::files(&cluster, &cluster.members[0], "/").remove("patroni.yml").unwrap();
        let (dynamic, local) = file.split_once("\npostgresql:").unwrap();
        assert_eq!((dynamic.contains(rule), local.contains(rule)), (is_dynamic, !is_dynamic), "{file}");
    }
}
