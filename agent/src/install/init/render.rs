//! Renders the configuration files. No I/O.

use std::collections::BTreeMap;

use dcs_core::host_port::Bracketed;
use serde_json::json;

use super::backup::render::{RETENTION_DAYS, SCHEDULE};
use super::{CTL_CONFIG, Files, backup, database};
use crate::config::{STANDARD_MIN_TTL, yaml};
use crate::install::bundle::{Layer, RECOVERY};
use crate::install::cluster::repository::Origin;
use crate::install::cluster::{ADMIN, Adopted, CA_CERT, Cluster, DEFAULT_TTL, Kind, Member, PGBOUNCER_PORT, Roles, is_address};

/// The directory from which the systemd units read their files.
pub(in crate::install) const INSTALL_DIR: &str = "/etc/quorate";

/// The parameters that limit the number of nodes, and their default.
pub(in crate::install) const REPLICATION_LIMITS: [&str; 2] = ["max_wal_senders", "max_replication_slots"];
pub(in crate::install) const DEFAULT_REPLICATION_LIMIT: usize = 10;

/// Patroni's default `primary_start_timeout`, in seconds.
const DEFAULT_START_TIMEOUT: u32 = 300;

/// The lines of `pgbouncer.ini` that ordinary applications need. They allow 1,000 clients in addition to the router's console sessions,
/// and ignore `extra_float_digits`, which pgJDBC and others send at login. PostgreSQL's default gives the same precision.
pub(super) const CLIENT_SETTINGS: &str = "max_client_conn = 1010\nignore_startup_parameters = extra_float_digits\n";

/// Returns the configuration files of `member`, whose directory is written to `path`.
pub(super) fn files(cluster: &Cluster, member: &Member, path: &str) -> Files {
    let Member { kind, name, .. } = member;
    let head = format!(
        "# The {kind} {name} of the cluster {}. Relative paths start at this file.\n\
         # This file is generated. Put your own settings into {}, or into settings/ of the cluster's directory.\n",
        cluster.name,
        Layer::Local.of(&kind.configuration())
    );
    let (store, quorate) = (store(cluster, Some(member)), quorate(cluster, member));
    let mut files = Files::new();
    let sections = match kind {
        Kind::Node => {
            let identity = format!("{head}{}name: {}\n", scope(cluster), text(name));
            let bootstrap = if member.is_founder && cluster.origin.is_none() {
                bootstrap(cluster)
            } else {
                "# Without `bootstrap`, this node never creates an empty cluster.\n".to_owned()
            };
            let mut sections = vec![identity, rest_api(cluster, member), store, bootstrap, postgresql(cluster, member)];
            sections.extend(watchdog(cluster));
            sections.push(quorate);
            sections
        }
        Kind::Witness => vec![head + &store, quorate],
        Kind::Router => {
            let (section, pgbouncer_files) = router(cluster, member, path);
            files = pgbouncer_files;
            vec![head + &scope(cluster), store, client("router"), quorate + &section]
        }
    };
    files.insert(kind.configuration(), sections.join("\n"));
    files
}

/// Renders the administrator's `quoratectl.yml`.
pub(super) fn ctl_config(cluster: &Cluster) -> String {
    let head = format!("# For `quoratectl -c`. Relative paths start at this file.\n{}", scope(cluster));
    let mut logins = client(ADMIN);
    let mut secrets = cluster.secrets(Kind::Router);
    let mut settings = format!("  include: [{}]  # your own settings\n", Layer::Local.of(CTL_CONFIG));
    if cluster.is_strict {
        settings += "  strict: true  # a refused request exits with 1\n";
    }
    let tls = "sslmode: verify-full, sslrootcert: ca.crt, sslcert: admin.crt, sslkey: admin.key";
    let superuser = cluster.roles().administrator;
    logins += &format!("postgresql:  # for `quoratectl query`\n  authentication:\n    superuser: {{username: {superuser}, {tls}}}\n");
    secrets.push(("postgresql.authentication.superuser.password".to_owned(), "superuser.password".to_owned()));
    settings += &raft_names(cluster);
    [head, store(cluster, None), logins, quorate_with(&settings, &secrets)].join("\n")
}

/// Renders the administrator's password file for libpq.
pub(super) fn pgpass(cluster: &Cluster, password: &str) -> String {
    format!("*:*:*:{}:{password}", cluster.roles().administrator)
}

fn raft_names(cluster: &Cluster) -> String {
    if cluster.store.is_some() {
        return String::new();
    }
    let names = cluster.voters().map(|voter| format!("{}: {}", json!(voter.name), json!(voter.address(cluster.ports.raft))));
    format!("  raft_names: {{{}}}\n", Vec::from_iter(names).join(", "))
}

/// Renders a Prometheus configuration that scrapes the nodes. Job names must differ between clusters, so it also sets the common
/// `job` label that the alert rules need.
pub(super) fn prometheus(cluster: &Cluster) -> String {
    let job = text(&format!("quorate-{}", cluster.name));
    let targets = flow_list(cluster.of_kind(Kind::Node).map(|node| node.address(cluster.ports.rest)));
    format!(
        "# For Prometheus. `ca_file` starts at the directory of Prometheus's own configuration.
scrape_configs:
- job_name: {job}
  scrape_interval: 15s
  scheme: https
  tls_config: {{ca_file: ca.crt}}
  static_configs:
  - targets: {targets}
    labels: {{job: quorate}}
"
    )
}

fn flow_list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items.into_iter().map(|item| json!(item).to_string())).join(", "))
}

/// Formats `value` as a YAML string on one line.
fn text(value: &str) -> String {
    let list = yaml::flow(&json!([value]));
    let item = list.strip_prefix('[').and_then(|rest| rest.strip_suffix("]\n")).filter(|item| !item.contains('\n'));
    item.map_or_else(|| json!(value).to_string(), str::to_owned)
}

/// Formats each item as one indented line.
fn lines(indent: usize, items: impl IntoIterator<Item = String>) -> String {
    items.into_iter().map(|item| " ".repeat(indent) + &item + "\n").collect()
}

fn list(indent: usize, key: &str, items: &[String]) -> String {
    let head = (!items.is_empty()).then(|| format!("{key}:"));
    lines(indent, head.into_iter().chain(items.iter().map(|item| format!("  - {}", text(item)))))
}

fn pair((key, value): (&String, &String)) -> String {
    format!("{}: {}", text(key), text(value))
}

fn scope(cluster: &Cluster) -> String {
    let namespace = cluster.store.iter().flat_map(|store| &store.namespace).map(|namespace| format!("namespace: {}", text(namespace)));
    format!("scope: {}\n{}", text(&cluster.name), lines(0, namespace))
}

/// Returns the path of `name` in the directory that `member` writes to, as a YAML string.
fn in_home(cluster: &Cluster, member: &Member, name: &str) -> String {
    text(&cluster.home_of(member).map_or_else(|| name.to_owned(), |home| format!("{home}/{name}")))
}

/// Returns the listen address. A member with a DNS name listens on all addresses, because a host may resolve its own name to loopback.
fn listen_host<'a>(cluster: &Cluster, member: &'a Member) -> &'a str {
    if cluster.is_local || is_address(&member.host) {
        return &member.host;
    }
    if member.is_dual_stack { "*" } else { "0.0.0.0" }
}

/// Returns the listen address for clients. An extra certificate name may be a virtual IP, which the host does not always have.
fn client_host<'a>(cluster: &Cluster, member: &'a Member) -> &'a str {
    if cluster.is_local || cluster.cert_names.is_empty() { listen_host(cluster, member) } else { "*" }
}

fn listen(host: &str, member: &Member, port: u16) -> String {
    format!("{}:{}", Bracketed(host), member.port(port))
}

fn rest_api(cluster: &Cluster, member: &Member) -> String {
    let listen = text(&listen(listen_host(cluster, member), member, cluster.ports.rest));
    let address = text(&member.address(cluster.ports.rest));
    format!(
        "restapi:
  listen: {listen}
  connect_address: {address}
  certfile: node.crt
  keyfile: node.key
  cafile: ca.crt
  verify_client: optional  # a change needs a certificate and the password; a health check needs neither
  authentication: {{username: {ADMIN}}}
ctl: {{cacert: ca.crt, certfile: node.crt, keyfile: node.key}}
"
    )
}

fn client(stem: &str) -> String {
    format!("ctl: {{cacert: ca.crt, certfile: {stem}.crt, keyfile: {stem}.key, authentication: {{username: {ADMIN}}}}}\n")
}

/// Renders the store's section for a member or, with `None`, for the administrator.
fn store(cluster: &Cluster, member: Option<&Member>) -> String {
    if let Some(store) = &cluster.store {
        return yaml::block(&json!({&store.section: store.options}));
    }
    let (port, mut keys) = (cluster.ports.raft, Vec::new());
    if let Some(voter) = member.filter(|member| member.kind != Kind::Router) {
        let address = voter.address(port);
        // Raft does not accept `*` as an address.
        let listen = listen(&listen_host(cluster, voter).replace('*', "::"), voter, port);
        keys.push(format!("self_addr: {}", text(&address)));
        keys.extend((listen != address).then(|| format!("bind_addr: {}", text(&listen))));
        keys.push(format!("data_dir: {}", in_home(cluster, voter, "raft")));
    }
    let (stem, ca) =
        member.map_or((ADMIN.to_owned(), CA_CERT.to_owned()), |member| (member.kind.to_string(), member.kind.copy_of(CA_CERT)));
    let partners = member.map_or_else(|| cluster.all_partners(), |member| cluster.partners_of(member));
    keys.push(format!("partner_addrs: {}", flow_list(partners)));
    keys.push(format!("tls: {{cert: {stem}.crt, key: {stem}.key, ca: {ca}}}"));
    format!("raft:  # the store of the leader lock\n{}", lines(2, keys))
}

fn bootstrap(cluster: &Cluster) -> String {
    let mut section =
        format!("bootstrap:  # read once; afterwards change `dcs` with `quoratectl edit-config`\n  dcs:\n{}", dynamic(cluster));
    if cluster.adopted.is_none() {
        section += "  initdb: [data-checksums, {encoding: UTF8}, {auth-host: scram-sha-256}, {auth-local: peer}]\n";
        section += &lines(2, database::bootstrap_command(cluster).map(|command| format!("post_bootstrap: {}", json!(command))));
    }
    section
}

/// Renders the content of [`RECOVERY`].
pub(super) fn recovery(cluster: &Cluster, origin: &Origin) -> String {
    let source = lines(4, backup::render::recovery(origin));
    let secret = lines(2, backup::render::recovery_secret(origin));
    let rules = list(4, "pg_hba", &[member_rules(cluster), client_rules(cluster).collect()].concat());
    let defaults = lines(2, dynamic(cluster).lines().map(str::to_owned));
    format!(
        "# It applies while the cluster does not exist. `quorate apply` removes this file afterwards.
quorate:
{secret}  recovery:
{source}    # Added to the access rules of the backup's dynamic configuration.
{rules}    dcs:  # used if the backup has no dynamic configuration
{defaults}"
    )
}

/// Renders the initial dynamic configuration, indented by four spaces.
fn dynamic(cluster: &Cluster) -> String {
    let rest = match &cluster.adopted {
        None => {
            let raised = with_replication_limits(cluster, BTreeMap::new());
            let limits: String = raised.iter().map(|(name, value)| format!(", {name}: {value}")).collect();
            format!("      parameters: {{password_encryption: scram-sha-256{limits}}}\n{}", access_rules(6, cluster))
        }
        Some(server) => {
            let slots = Vec::from_iter(server.slots.iter().map(|name| format!("{{name: {}}}", text(name)))).join(", ");
            let parameters = lines(8, with_replication_limits(cluster, server.shared.clone()).iter().map(pair));
            let rules = if server.has_dynamic_rules { adopted_rules(6, cluster, server) } else { String::new() };
            format!("      parameters:\n{parameters}{rules}    ignore_slots: [{slots}]  # the agent drops other unknown slots\n")
        }
    };
    let settings = lines(4, [timings(cluster), start_timeout(cluster), quorate_dynamic_settings(cluster), replication(cluster)].concat());
    format!(
        "{settings}    postgresql:
      use_pg_rewind: true  # a former primary rejoins without a base backup
      remove_data_directory_on_rewind_failure: true  # or with one, if the rewind fails
{rest}"
    )
}

/// Returns the number of WAL senders and slots that the cluster needs. All standbys are cloned at once, and each clone uses two WAL
/// senders and up to two slots. Two more are reserved for other consumers.
pub(in crate::install) fn replication_limit(cluster: &Cluster) -> usize {
    2 * cluster.of_kind(Kind::Node).count()
}

/// Returns `parameters` with enough WAL senders and slots for the cluster.
fn with_replication_limits(cluster: &Cluster, mut parameters: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let needed = replication_limit(cluster);
    for name in REPLICATION_LIMITS {
        let present = parameters.get(name).and_then(|value| value.parse().ok()).unwrap_or(DEFAULT_REPLICATION_LIMIT);
        if needed > present.max(DEFAULT_REPLICATION_LIMIT) {
            parameters.insert(name.to_owned(), needed.to_string());
        }
    }
    parameters
}

/// Returns the settings derived from `ttl`. `retry_timeout` is the largest value that `loop_wait + 2 * retry_timeout <= ttl` allows.
fn timings(cluster: &Cluster) -> Vec<String> {
    let Some(ttl) = cluster.ttl else { return Vec::new() };
    let loop_wait = (ttl / 5).clamp(1, 10);
    let mut settings = vec![
        format!("ttl: {ttl}  # a dead primary is replaced after this many seconds"),
        format!("loop_wait: {loop_wait}"),
        format!("retry_timeout: {}", ttl.saturating_sub(loop_wait) / 2),
    ];
    if cluster.has_fast_store() {
        settings.push("failsafe_mode: true  # the primary keeps running without the store while it reaches all nodes".to_owned());
    }
    settings
}

/// Returns `primary_start_timeout`. Patroni's default would block writes for five minutes, although a standby has every commit.
fn start_timeout(cluster: &Cluster) -> Vec<String> {
    let seconds = (2 * u32::from(cluster.ttl.unwrap_or(DEFAULT_TTL))).min(DEFAULT_START_TIMEOUT);
    vec![format!("primary_start_timeout: {seconds}  # a crashed primary that recovers for longer is replaced")]
}

/// Returns the synchronous replication settings. An election in quorum mode needs several standbys to respond. That suits embedded
/// Raft, which needs a majority of the hosts anyway.
fn replication(cluster: &Cluster) -> Vec<String> {
    if !cluster.has_quorum_mode {
        return vec!["synchronous_mode: true  # commits wait for a standby, if one is available".to_owned()];
    }
    vec![
        "synchronous_mode: quorum".to_owned(),
        format!("synchronous_node_count: {}  # commits wait for this many standbys, if they are available", cluster.synchronous_count()),
    ]
}

fn quorate_dynamic_settings(cluster: &Cluster) -> Vec<String> {
    let low_ttl = cluster.ttl.filter(|ttl| *ttl < STANDARD_MIN_TTL).map(|_| "low_ttl: true".to_owned());
    let schedule = cluster.backups.as_ref().map(|_| format!("backup_schedule: '{SCHEDULE}', backup_retention_days: {RETENTION_DAYS}"));
    let settings = Vec::from_iter(low_ttl.into_iter().chain([format!("restart_timeout: {DEFAULT_START_TIMEOUT}")]).chain(schedule));
    vec![format!("quorate: {{{}}}", settings.join(", "))]
}

/// Renders the `watchdog` section for a short `ttl`. With the default margin of 5 s, the watchdog would reset the machine during a
/// store outage that the cluster otherwise tolerates.
fn watchdog(cluster: &Cluster) -> Option<String> {
    let is_short = cluster.ttl.is_some_and(|ttl| ttl < STANDARD_MIN_TTL);
    is_short.then(|| "watchdog:  # used only if the agent may write to /dev/watchdog\n  safety_margin: 2\n".to_owned())
}

fn adopted_rules(indent: usize, cluster: &Cluster, server: &Adopted) -> String {
    access_rules(indent, cluster) + &list(indent, "pg_ident", &server.pg_ident)
}

fn client_rules(cluster: &Cluster) -> impl Iterator<Item = String> {
    cluster.client_networks.iter().map(|network| client_rule(network))
}

pub(in crate::install) fn client_rule(network: &str) -> String {
    format!("hostssl all all {network} scram-sha-256")
}

/// Returns the last access rule, which admits the routers and the administrator from any address.
pub(in crate::install) fn last_rule() -> String {
    with_certificate("all", "all")
}

/// Returns the access rules for members. They are identified by certificate, so a new or moved member needs no new rule.
fn member_rules(cluster: &Cluster) -> Vec<String> {
    let Roles { superuser, replication, rewind, .. } = cluster.roles();
    // Administrators log in as `postgres` without a certificate. Inherited rules of a server or backup may admit no other superuser.
    let is_internal = cluster.has_agent_superuser || cluster.adopted.is_some();
    let internal = if is_internal { format!("{superuser},{replication},{rewind}") } else { format!("{replication},{rewind}") };
    vec![with_certificate("replication", replication), with_certificate("all", &internal)]
}

fn with_certificate(database: &str, users: &str) -> String {
    format!("hostssl {database} {users} all scram-sha-256 clientcert=verify-ca")
}

fn access_rules(indent: usize, cluster: &Cluster) -> String {
    let former = match &cluster.adopted {
        None => ["local all all peer", "hostssl all all samehost scram-sha-256"].map(String::from).to_vec(),
        Some(server) => server.pg_hba.clone(),
    };
    let rules = [member_rules(cluster), former, client_rules(cluster).collect(), vec![last_rule()]].concat();
    lines(indent, ["# `clientcert` admits only holders of this cluster's certificates. Add clients before the last rule.".to_owned()])
        + &list(indent, "pg_hba", &rules)
}

fn postgresql(cluster: &Cluster, member: &Member) -> String {
    let port = cluster.ports.postgresql;
    let Roles { superuser, replication, rewind, .. } = cluster.roles();
    let mut listen = listen(client_host(cluster, member), member, port);
    let mut directories = format!("data_dir: {}", in_home(cluster, member, "data"));
    let has_own_socket = cluster.is_local || cluster.data_dir.is_some() || member.data_dir.is_some();
    let mut socket = has_own_socket.then(|| "'..'  # beside the data directory".to_owned());
    if let Some(server) = cluster.adopted_by(member) {
        listen = format!("{}:{port}", with_host(&server.listen_addresses, client_host(cluster, member)));
        directories = format!("data_dir: {}\n  config_dir: {}", text(&server.data_dir), text(&server.config_dir));
        socket = server.socket_dirs.as_deref().map(text);
    }
    let mut rest = lines(4, backup::render::parameters(cluster));
    rest += &lines(4, socket.map(|socket| format!("unix_socket_directories: {socket}")));
    if let Some(server) = &cluster.adopted {
        // These may hold passwords, and the dynamic configuration is public.
        rest += &lines(4, server.local.iter().map(pair));
        if !server.has_dynamic_rules {
            rest += &adopted_rules(2, cluster, server);
        }
    }
    let [listen, address, bin_dir] = [listen.as_str(), &member.address(port), cluster.bin_dir_of(member)].map(text);
    let pgpass = in_home(cluster, member, "pgpass");
    let tls = "sslmode: verify-full, sslrootcert: ca.crt, sslcert: node.crt, sslkey: node.key";
    format!(
        "postgresql:
  listen: {listen}
  connect_address: {address}
  bin_dir: {bin_dir}
  {directories}
  pgpass: {pgpass}
  authentication:
    superuser: {{username: {superuser}, {tls}}}
    replication: {{username: {replication}, {tls}}}
    rewind: {{username: {rewind}, {tls}}}
  parameters:
    ssl: 'on'
    ssl_cert_file: node.crt
    ssl_key_file: node.key
    ssl_ca_file: ca.crt
{rest}"
    )
}

/// Returns a server's `listen_addresses` with `host` added. `host` comes first, because the certificate names it.
fn with_host(addresses: &str, host: &str) -> String {
    let others = addresses.split(',').map(str::trim).filter(|other| !other.is_empty() && *other != host);
    let all = Vec::from_iter([host].into_iter().chain(others));
    if all.iter().any(|host| ["*", "0.0.0.0", "::"].contains(host)) {
        return "*".to_owned();
    }
    Vec::from_iter(all.into_iter().map(|host| Bracketed(host).to_string())).join(",")
}

fn quorate(cluster: &Cluster, member: &Member) -> String {
    let kind = member.kind;
    let recovery = (member.is_founder && cluster.origin.is_some()).then(|| RECOVERY.to_owned());
    let layers = [Layer::All, Layer::Member, Layer::Local].map(|layer| layer.of(&kind.configuration()));
    let included = Vec::from_iter(recovery.into_iter().chain(layers)).join(", ");
    let mut settings = vec![format!("include: [{included}]  # those that exist override this file")];
    let target = cluster.origin.as_ref().filter(|_| member.is_founder).and_then(|origin| origin.time.as_ref());
    // Record the target as a comment, because the recovery file is removed later.
    settings.extend(target.map(|time| format!("# The cluster begins as a recovery, for which {RECOVERY} sets target_time: {time}")));
    let mut secrets = Vec::from_iter(cluster.secrets(kind).into_iter().map(|(key, file)| (key, kind.copy_of(&file))));
    if kind == Kind::Node {
        settings.extend(backup::render::backup(cluster));
        secrets.extend(backup::render::secret(cluster));
    }
    settings
        .extend(kind.member_file().map(|file| format!("member_file: {file}  # the agent writes it, and then waits for missing volumes")));
    // The nodes of a loopback trial share the volume of this directory, and get no reserve file.
    if let Some(home) = cluster.home_of(member).filter(|_| kind == Kind::Node) {
        let file = text(&format!("{}.reserve", cluster.data_dir_of(member, &home)));
        settings.push(format!("reserve_file: {file}  # on the volume of pg_wal; a restart on a full volume releases it"));
    }
    if kind == Kind::Node && cluster.has_agent_superuser {
        let administrator = cluster.roles().administrator;
        settings.push(format!("bootstrap_superuser: {{username: {administrator}}}  # for people; the agent sets only its first password"));
    }
    quorate_with(&lines(2, settings), &secrets)
}

/// Renders the `quorate` section with the additional lines in `settings`.
fn quorate_with(settings: &str, secrets: &[(String, String)]) -> String {
    let files = lines(4, secrets.iter().map(|(key, file)| pair((key, file))));
    format!("quorate:\n  relative_paths: true\n{settings}  secret_files:  # read again on reload\n{files}")
}

/// Renders the `quorate.router` section and PgBouncer's files, in which paths must be absolute.
fn router(cluster: &Cluster, member: &Member, path: &str) -> (String, Files) {
    let (etc, sockets) = if cluster.is_local { (path, path) } else { (INSTALL_DIR, "/run/postgresql") };
    let include = format!("{}/databases.ini", cluster.home_of(member).as_deref().unwrap_or(path));
    let (host, port) = (client_host(cluster, member), member.port(PGBOUNCER_PORT));
    let console = text(&format!("host={} port={port}", conninfo_value(sockets)));
    let section = format!("  router:\n    include: {}\n    console: {console}\n    databases: {{'*': ''}}\n", text(&include));
    let ini = format!(
        "; The router writes the databases.
%include {include}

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
    let own_network = member.host.parse::<std::net::IpAddr>().map(|address| ipnet::IpNet::from(address).to_string());
    let local_rules = ["127.0.0.0/8", "::1/128"].map(String::from).into_iter().chain(own_network).map(|network| client_rule(&network));
    let rules = lines(0, local_rules.chain(client_rules(cluster)));
    let files = [("pgbouncer.ini", ini), ("pgbouncer_hba.conf", rules), ("userlist.txt", database::user_list(cluster))];
    (section, files.map(|(name, content)| (name.to_owned(), content)).into())
}

/// Quotes `value` for a libpq connection string.
pub(in crate::install) fn conninfo_value(value: &str) -> String {
    if value.contains([' ', '\'', '\\']) { format!("'{}'", value.replace('\\', "\\\\").replace('\'', "\\'")) } else { value.to_owned() }
}
