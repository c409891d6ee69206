//! The frozen templates of format 3: the settings that release 0.1.3 generates from a description. No I/O.
//!
//! Never change what they produce, and never call the current generator from here. A migration compares the user's files with them to find
//! edits, so any difference from the release would count as an edit.

use std::collections::BTreeMap;

use dcs_core::host_port::Bracketed;
use serde_json::{Map, Value, json};

use crate::config::{quoted, yaml};
use crate::install::bundle::Files;
use crate::install::bundle::syntax::patch;
use crate::install::cluster::repository::Repository;
use crate::install::cluster::{Adopted, Cluster, Database, Kind, Member, Roles, is_address};

pub(super) const INSTALL_DIR: &str = "/etc/quorate";
pub(super) const CLIENT_SETTINGS: &str = "max_client_conn = 1010\nignore_startup_parameters = extra_float_digits\n";
const SHORT_TTL: u16 = 20;

/// Returns the settings files of `member`, whose directory is `path`.
pub(super) fn files(cluster: &Cluster, member: &Member, path: &str) -> Files {
    let mut settings = store(cluster, Some(member));
    settings["quorate"] = quorate(cluster, member);
    let mut files = Files::new();
    match member.kind {
        Kind::Node => patch(&mut settings, &node(cluster, member)),
        Kind::Witness => {}
        Kind::Router => {
            let (section, pgbouncer_files) = router(cluster, member, path);
            patch(&mut settings, &scope(cluster));
            settings["ctl"] = client("router");
            settings["quorate"]["router"] = section;
            files = pgbouncer_files;
        }
    }
    files.insert(member.kind.configuration(), yaml::block(&settings));
    files
}

/// Returns `quoratectl.yml`. Format 1 had no login to PostgreSQL.
pub(super) fn ctl_config(cluster: &Cluster) -> String {
    let mut settings = scope(cluster);
    patch(&mut settings, &store(cluster, None));
    settings["ctl"] = client("admin");
    let secrets = Map::from_iter(cluster.secrets(Kind::Router).into_iter().map(|(key, file)| (key, file.into())));
    settings["quorate"] = json!({"relative_paths": true, "include": ["quoratectl.local.yml"], "secret_files": secrets});
    if cluster.is_strict {
        settings["quorate"]["strict"] = true.into();
    }
    if cluster.format > 1 {
        settings["postgresql"]["authentication"]["superuser"] = login(cluster.roles().administrator, "admin");
        settings["quorate"]["secret_files"]["postgresql.authentication.superuser.password"] = "superuser.password".into();
        if cluster.store.is_none() {
            settings["quorate"]["raft_names"] = cluster.voters().map(|voter| (&voter.name, voter.address(cluster.ports.raft))).collect();
        }
    }
    yaml::block(&settings)
}

pub(super) fn prometheus(cluster: &Cluster) -> String {
    let job = yaml::flow(&json!([format!("quorate-{}", cluster.name)]));
    let job = job.trim_end().trim_matches(['[', ']']);
    let targets = Vec::from_iter(cluster.of_kind(Kind::Node).map(|node| json!(node.address(cluster.ports.rest)).to_string())).join(", ");
    format!(
        "# For Prometheus. `ca_file` starts at the directory of Prometheus's own configuration.
scrape_configs:
- job_name: {job}
  scrape_interval: 15s
  scheme: https
  tls_config: {{ca_file: ca.crt}}
  static_configs:
  - targets: [{targets}]
    labels: {{job: quorate}}
"
    )
}

fn scope(cluster: &Cluster) -> Value {
    let mut settings = json!({"scope": cluster.name});
    if let Some(namespace) = cluster.store.as_ref().and_then(|store| store.namespace.as_ref()) {
        settings["namespace"] = json!(namespace);
    }
    settings
}

fn client(stem: &str) -> Value {
    json!({"cacert": "ca.crt", "certfile": format!("{stem}.crt"), "keyfile": format!("{stem}.key"), "authentication": {"username": "admin"}})
}

fn login(user: &str, stem: &str) -> Value {
    json!({"username": user, "sslmode": "verify-full", "sslrootcert": "ca.crt", "sslcert": format!("{stem}.crt"), "sslkey": format!("{stem}.key")})
}

fn in_home(cluster: &Cluster, member: &Member, name: &str) -> String {
    cluster.home_of(member).map_or_else(|| name.to_owned(), |home| format!("{home}/{name}"))
}

fn listen_host<'a>(cluster: &Cluster, member: &'a Member) -> &'a str {
    match member.is_dual_stack {
        _ if cluster.is_local || is_address(&member.host) => &member.host,
        true => "*",
        false => "0.0.0.0",
    }
}

fn client_host<'a>(cluster: &Cluster, member: &'a Member) -> &'a str {
    if cluster.is_local || cluster.cert_names.is_empty() { listen_host(cluster, member) } else { "*" }
}

fn listen(host: &str, member: &Member, port: u16) -> String {
    format!("{}:{}", Bracketed(host), member.port(port))
}

fn store(cluster: &Cluster, member: Option<&Member>) -> Value {
    if let Some(store) = &cluster.store {
        return json!({&store.section: store.options});
    }
    let (stem, ca) = member.map_or(("admin".into(), "ca.crt".into()), |member| (member.kind.to_string(), member.kind.copy_of("ca.crt")));
    let partners = member.map_or_else(|| cluster.all_partners(), |member| cluster.partners_of(member));
    let mut raft = json!({"partner_addrs": partners, "tls": {"cert": format!("{stem}.crt"), "key": format!("{stem}.key"), "ca": ca}});
    if let Some(voter) = member.filter(|member| member.kind != Kind::Router) {
        let address = voter.address(cluster.ports.raft);
        let bound = listen(&listen_host(cluster, voter).replace('*', "::"), voter, cluster.ports.raft);
        if bound != address {
            raft["bind_addr"] = bound.into();
        }
        raft["self_addr"] = address.into();
        raft["data_dir"] = in_home(cluster, voter, "raft").into();
    }
    json!({"raft": raft})
}

fn node(cluster: &Cluster, member: &Member) -> Value {
    let mut settings = scope(cluster);
    settings["name"] = json!(member.name);
    settings["restapi"] = json!({
        "listen": listen(listen_host(cluster, member), member, cluster.ports.rest),
        "connect_address": member.address(cluster.ports.rest),
        "certfile": "node.crt",
        "keyfile": "node.key",
        "cafile": "ca.crt",
        "verify_client": "optional",
        "authentication": {"username": "admin"},
    });
    settings["ctl"] = json!({"cacert": "ca.crt", "certfile": "node.crt", "keyfile": "node.key"});
    if member.is_founder && cluster.origin.is_none() {
        settings["bootstrap"] = bootstrap(cluster);
    }
    settings["postgresql"] = postgresql(cluster, member);
    if cluster.ttl.is_some_and(|ttl| ttl < SHORT_TTL) {
        settings["watchdog"] = json!({"safety_margin": 2});
    }
    settings
}

fn bootstrap(cluster: &Cluster) -> Value {
    let mut section = json!({"dcs": dynamic(cluster)});
    if cluster.adopted.is_some() {
        return section;
    }
    section["initdb"] = json!(["data-checksums", {"encoding": "UTF8"}, {"auth-host": "scram-sha-256"}, {"auth-local": "peer"}]);
    if !cluster.databases.is_empty() {
        let (mut statements, mut checks) = (Vec::new(), Vec::new());
        for Database { name, verifier } in &cluster.databases {
            statements.push(format!("CREATE ROLE \"{name}\" LOGIN PASSWORD '{verifier}'"));
            statements.push(format!("CREATE DATABASE \"{name}\" OWNER \"{name}\""));
            checks.push(format!("has_database_privilege('{name}', '{name}', 'CONNECT')"));
        }
        statements.push(format!("SELECT {}", checks.join(" AND ")));
        let options = Vec::from_iter(statements.iter().map(|statement| format!("-c {}", quoted(statement)))).join(" ");
        section["post_bootstrap"] = format!("{} -Xqw -o /dev/null {options} -d", quoted(&format!("{}/psql", cluster.bin_dir))).into();
    }
    section
}

fn dynamic(cluster: &Cluster) -> Value {
    let mut dcs = json!({
        "primary_start_timeout": (2 * u32::from(cluster.ttl.unwrap_or(30))).min(300),
        "quorate": {"restart_timeout": 300},
        "synchronous_mode": true,
        "postgresql": {"use_pg_rewind": true, "remove_data_directory_on_rewind_failure": true},
    });
    if let Some(ttl) = cluster.ttl {
        let loop_wait = (ttl / 5).clamp(1, 10);
        patch(&mut dcs, &json!({"ttl": ttl, "loop_wait": loop_wait, "retry_timeout": ttl.saturating_sub(loop_wait) / 2}));
        if cluster.has_fast_store() {
            dcs["failsafe_mode"] = true.into();
        }
        if ttl < SHORT_TTL {
            dcs["quorate"]["low_ttl"] = true.into();
        }
    }
    if cluster.backups.is_some() {
        patch(&mut dcs["quorate"], &json!({"backup_schedule": "0 2 * * *", "backup_retention_days": 7}));
    }
    if cluster.has_quorum_mode {
        patch(&mut dcs, &json!({"synchronous_mode": "quorum", "synchronous_node_count": cluster.synchronous_count()}));
    }
    let shared = cluster.adopted.as_ref().map(|server| server.shared.clone());
    let mut parameters = json!(shared.clone().unwrap_or(BTreeMap::from([("password_encryption".into(), "scram-sha-256".into())])));
    let needed = 2 * cluster.of_kind(Kind::Node).count();
    for name in ["max_wal_senders", "max_replication_slots"] {
        let present = parameters[name].as_str().and_then(|value| value.parse().ok()).unwrap_or(10);
        if needed > present.max(10) {
            parameters[name] = if shared.is_some() { needed.to_string().into() } else { needed.into() };
        }
    }
    dcs["postgresql"]["parameters"] = parameters;
    if cluster.adopted.as_ref().is_none_or(|server| server.has_dynamic_rules) {
        patch(&mut dcs["postgresql"], &access_rules(cluster, cluster.adopted.as_ref()));
    }
    if let Some(server) = &cluster.adopted {
        dcs["ignore_slots"] = server.slots.iter().map(|name| json!({"name": name})).collect();
    }
    dcs
}

fn client_rules<'a>(networks: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    networks.into_iter().map(|network| format!("hostssl all all {network} scram-sha-256")).collect()
}

fn access_rules(cluster: &Cluster, adopted: Option<&Adopted>) -> Value {
    let with_certificate = |database: &str, users: &str| format!("hostssl {database} {users} all scram-sha-256 clientcert=verify-ca");
    let Roles { superuser, replication, rewind, .. } = cluster.roles();
    let is_internal = cluster.has_agent_superuser || adopted.is_some();
    let internal = if is_internal { format!("{superuser},{replication},{rewind}") } else { format!("{replication},{rewind}") };
    let mut rules = vec![with_certificate("replication", replication), with_certificate("all", &internal)];
    match adopted {
        Some(server) => rules.extend_from_slice(&server.pg_hba),
        None => rules.extend(["local all all peer", "hostssl all all samehost scram-sha-256"].map(String::from)),
    }
    rules.extend(client_rules(cluster.client_networks.iter().map(String::as_str)));
    rules.push(with_certificate("all", "all"));
    match adopted.filter(|server| !server.pg_ident.is_empty()) {
        Some(server) => json!({"pg_hba": rules, "pg_ident": server.pg_ident}),
        None => json!({"pg_hba": rules}),
    }
}

fn postgresql(cluster: &Cluster, member: &Member) -> Value {
    let (port, host) = (cluster.ports.postgresql, client_host(cluster, member));
    let Roles { superuser, replication, rewind, .. } = cluster.roles();
    let mut section = json!({
        "listen": listen(host, member, port),
        "connect_address": member.address(port),
        "bin_dir": cluster.bin_dir_of(member),
        "data_dir": in_home(cluster, member, "data"),
        "pgpass": in_home(cluster, member, "pgpass"),
        "authentication": {"superuser": login(superuser, "node"), "replication": login(replication, "node"), "rewind": login(rewind, "node")},
        "parameters": {"ssl": "on", "ssl_cert_file": "node.crt", "ssl_key_file": "node.key", "ssl_ca_file": "ca.crt"},
    });
    let mut sockets = (cluster.is_local || cluster.data_dir.is_some() || member.data_dir.is_some()).then_some("..");
    if let Some(server) = cluster.adopted_by(member) {
        let others = server.listen_addresses.split(',').map(str::trim).filter(|other| !other.is_empty() && *other != host);
        let hosts = Vec::from_iter([host].into_iter().chain(others));
        let listed = Vec::from_iter(hosts.iter().map(|host| Bracketed(host).to_string())).join(",");
        let listed = if hosts.iter().any(|host| ["*", "0.0.0.0", "::"].contains(host)) { "*" } else { &listed };
        patch(&mut section, &json!({"listen": format!("{listed}:{port}"), "data_dir": server.data_dir, "config_dir": server.config_dir}));
        sockets = server.socket_dirs.as_deref();
    }
    if cluster.backups.is_none() && cluster.origin.is_some() {
        section["parameters"]["archive_mode"] = "off".into();
    }
    if let Some(sockets) = sockets {
        section["parameters"]["unix_socket_directories"] = sockets.into();
    }
    if let Some(server) = &cluster.adopted {
        patch(&mut section["parameters"], &json!(server.local));
        if !server.has_dynamic_rules {
            patch(&mut section, &access_rules(cluster, Some(server)));
        }
    }
    section
}

fn layers(stem: &str, extension: &str) -> [String; 3] {
    ["all", "member", "local"].map(|layer| format!("{stem}.{layer}.{extension}"))
}

fn quorate(cluster: &Cluster, member: &Member) -> Value {
    let kind = member.kind;
    let recovery = (member.is_founder && cluster.origin.is_some()).then(|| "patroni.recovery.yml".to_owned());
    let included = Vec::from_iter(recovery.into_iter().chain(layers(kind.configuration().trim_end_matches(".yml"), "yml")));
    let secrets = Map::from_iter(cluster.secrets(kind).into_iter().map(|(key, file)| (key, kind.copy_of(&file).into())));
    let mut section = json!({"relative_paths": true, "include": included});
    section["secret_files"] = if secrets.is_empty() { Value::Null } else { secrets.into() };
    if let Some(file) = kind.member_file() {
        section["member_file"] = json!(file);
    }
    if kind != Kind::Node {
        return section;
    }
    if let Some(repository) = &cluster.backups {
        section["backup"] = backup(repository);
    }
    if cluster.encrypts_backups() {
        section["secret_files"]["quorate.backup.encryption_key"] = "backup.key".into();
    }
    if let Some(home) = cluster.home_of(member) {
        section["reserve_file"] = format!("{}.reserve", cluster.data_dir_of(member, &home)).into();
    }
    if cluster.has_agent_superuser {
        section["bootstrap_superuser"] = json!({"username": cluster.roles().administrator});
    }
    section
}

fn backup(repository: &Repository) -> Value {
    let mut section = json!({"repository": repository.to_string(), "config_file": "pgbackrest.conf"});
    let mut included = Vec::from(layers("pgbackrest", "conf"));
    if let Repository::S3(bucket) = repository {
        let ca_file = repository.has_own_ca().then_some("backup-ca.crt");
        patch(&mut section, &json!({"region": bucket.region, "endpoint": bucket.endpoint, "ca_file": ca_file}));
        included.insert(0, "pgbackrest.keys.conf".to_owned());
    }
    section["include"] = included.into();
    section
}

/// Returns the `quorate.router` section and PgBouncer's files.
fn router(cluster: &Cluster, member: &Member, path: &str) -> (Value, Files) {
    let (etc, sockets) = if cluster.is_local { (path, path) } else { (INSTALL_DIR, "/run/postgresql") };
    let include = format!("{}/databases.ini", cluster.home_of(member).as_deref().unwrap_or(path));
    let (host, port) = (client_host(cluster, member), member.port(6432));
    let escaped = format!("'{}'", sockets.replace('\\', "\\\\").replace('\'', "\\'"));
    let console = format!("host={} port={port}", if sockets.contains([' ', '\'', '\\']) { &escaped } else { sockets });
    let ini = format!(
        "%include {include}

[pgbouncer]
listen_addr = {host}
listen_port = {port}
unix_socket_dir = {sockets}
pool_mode = transaction
server_login_retry = 1
{CLIENT_SETTINGS}auth_type = hba
auth_hba_file = {etc}/pgbouncer_hba.conf
auth_file = {etc}/userlist.txt
client_tls_sslmode = require
client_tls_cert_file = {etc}/router.crt
client_tls_key_file = {etc}/router.key
server_tls_sslmode = verify-full
server_tls_ca_file = {etc}/ca.crt
server_tls_cert_file = {etc}/router.crt
server_tls_key_file = {etc}/router.key
"
    );
    let own = member.host.parse::<std::net::IpAddr>().ok().map(|address| ipnet::IpNet::from(address).to_string());
    let networks = ["127.0.0.0/8", "::1/128"].into_iter().chain(own.as_deref()).chain(cluster.client_networks.iter().map(String::as_str));
    let rules = client_rules(networks).join("\n") + "\n";
    let users = cluster.databases.iter().map(|Database { name, verifier }| format!("\"{name}\" \"{verifier}\"\n")).collect();
    let files = [("pgbouncer.ini", ini), ("pgbouncer_hba.conf", rules), ("userlist.txt", users)];
    (json!({"include": include, "console": console, "databases": {"*": ""}}), files.map(|(name, text)| (name.to_owned(), text)).into())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::process::Command;

    use super::*;
    use crate::install::bundle::syntax::Syntax;

    #[test]
    fn templates_reproduce_each_directory_in_the_released_format() {
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/tests/fixtures/88f66b62/directories.tar.gz");
        let extracted = tempfile::tempdir().unwrap();
        assert!(Command::new("tar").arg("-xzf").arg(archive).current_dir(extracted.path()).status().unwrap().success());
        let origin = fs::read_to_string(extracted.path().join("origin")).unwrap();
        let directories = Vec::from_iter(fs::read_dir(extracted.path().join("directories")).unwrap().map(|entry| entry.unwrap()));
        assert_eq!(directories.len(), 8);

        for directory in directories {
            let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
            let cluster = Cluster::parse(&read("cluster.json")).unwrap();
            let mut expected = Files::from([("quoratectl.yml".to_owned(), ctl_config(&cluster))]);
            for member in &cluster.members {
                let path = format!("{origin}/directories/{}/{}", directory.file_name().display(), member.name);
                expected.extend(files(&cluster, member, &path).into_iter().map(|(name, text)| (format!("{}/{name}", member.name), text)));
            }
            for (name, text) in expected {
                let syntax = Syntax::of(name.rsplit('/').next().unwrap()).unwrap();
                assert_eq!(syntax.parse(&text, &name).unwrap(), syntax.parse(&read(&name), &name).unwrap(), "{directory:?}: {name}");
            }
            assert_eq!(prometheus(&cluster), read("prometheus.yml"), "{directory:?}");
        }
    }
}
