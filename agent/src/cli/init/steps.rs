//! The instructions that `quorate init` prints.

use std::path::Path;

use dcs_core::host_port::Bracketed;
use ha_engine::settings::values;
use nix::unistd::Uid;

use super::cluster::{Cluster, Kind, Member, PGBOUNCER_PORT};
use super::directory::Directory;
use super::render::{INSTALLED, conninfo_value};

/// A heading and its commands.
type Step = (String, Vec<String>);

/// What remains to start the `new` members.
pub(super) fn start(cluster: &Cluster, new: &[Member], directory: &Directory) -> String {
    let path = |name: &str| quoted(&directory.path_of(name));
    let mut steps: Vec<Step> = Vec::new();
    if let Some(server) = new.iter().find_map(|member| cluster.adopted_by(member)) {
        let heading = "Create the agent's users on the running server. It must be stopped before its agent starts, and then serves \
                       the cluster's certificate";
        let socket = server.socket_dirs.iter().filter_map(|all| all.split(',').next()).find(|first| first.starts_with('/'));
        let host = socket.map(|socket| format!(" -h {}", quoted(socket))).unwrap_or_default();
        let mut commands = vec![format!("psql{host} -p {} -d postgres -f {}", server.port, path("adopt.sql"))];
        commands.extend(cluster.is_local.then(|| format!("{}/pg_ctl stop -D {}", quoted(&server.bin_dir), quoted(&server.data_dir))));
        // Debian's tools would otherwise start the server beside its agent.
        let start_conf = format!("{}/start.conf", server.config_dir);
        commands.extend(Path::new(&start_conf).exists().then(|| format!("echo manual > {}", quoted(&start_conf))));
        steps.push((heading.to_owned(), commands));
    }
    if cluster.is_local {
        steps.push(("Start the members".to_owned(), new.iter().flat_map(|member| start_here(cluster, member, directory)).collect()));
    } else {
        let copy = |member: &Member| format!("scp -rp {} {}", path(&member.name), quoted(&format!("{}:", Bracketed(&member.host))));
        steps.push(("Copy each member's directory to its host".to_owned(), new.iter().map(copy).collect()));
        steps.extend(new.iter().map(|member| install(cluster, member)));
    }
    steps.push(("Check the cluster once its standbys stream".to_owned(), vec![format!("quoratectl -c {} check", path("quoratectl.yml"))]));
    let files = [("sslrootcert", "ca.crt"), ("sslcert", "admin.crt"), ("sslkey", "admin.key"), ("passfile", "pgpass")];
    let files = files.map(|(key, name)| format!("{key}={}", conninfo_value(&directory.path_of(name)))).join(" ");
    let nodes = format!("{} target_session_attrs=read-write", hosts(cluster, Kind::Node, cluster.ports.postgresql));
    let login = format!("{nodes} dbname=postgres user={} {files}", cluster.roles().superuser);
    steps.push(("Connect as the superuser".to_owned(), vec![format!("psql {}", quoted(&login))]));
    if new.iter().any(|member| member.kind == Kind::Router) {
        let heading = "Put this query's result for your application's users into each router's userlist.txt, and reload PgBouncer";
        let query = r#"SELECT format('"%s" "%s"', rolname, rolpassword) FROM pg_authid WHERE rolname IN ('app');"#;
        steps.push((heading.to_owned(), vec![query.to_owned()]));
    }
    let entry = if cluster.of_kind(Kind::Router).next().is_some() { hosts(cluster, Kind::Router, PGBOUNCER_PORT) } else { nodes };
    steps.push(("Give applications ca.crt and this connection string".to_owned(), vec![format!("{entry} sslrootcert=ca.crt")]));
    let names = Vec::from_iter(new.iter().map(|member| member.name.as_str())).join(", ");
    let notes: String = notes(cluster).into_iter().map(|note| "\n".to_owned() + note).collect();
    format!("Wrote the files of {names} to {}\n{}{notes}\n", directory.path_of(""), numbered(steps))
}

/// What remains to put renewed certificates into use.
pub(super) fn renewal(cluster: &Cluster, has_moved: bool, days: u16, directory: &Directory) -> String {
    let mut steps: Vec<Step> = Vec::new();
    if !cluster.is_local {
        let files = |Member { kind, name, host, .. }: &Member| format!("{host}: {}", directory.path_of(&format!("{name}/{kind}.crt")));
        let heading = format!("Replace each certificate in {INSTALLED} on its host, keeping its owner. Copy the key too if it is new");
        steps.push((heading, cluster.members.iter().map(files).collect()));
    }
    steps.push(if has_moved {
        ("Replace the former addresses in every configuration file, and restart the members that have moved".to_owned(), Vec::new())
    } else {
        let reload = format!("quoratectl -c {} reload {} --force", quoted(&directory.path_of("quoratectl.yml")), cluster.name);
        ("Reload the nodes, and send SIGHUP to any witness, router and PgBouncer".to_owned(), vec![reload])
    });
    format!("Renewed the certificates in {} for {days} days\n{}", directory.path_of(""), numbered(steps))
}

fn start_here(cluster: &Cluster, member: &Member, directory: &Directory) -> Vec<String> {
    let path = |name: &str| quoted(&directory.path_of(&format!("{}/{name}", member.name)));
    let (mut commands, mut user) = (Vec::new(), "");
    // PostgreSQL refuses to run as root.
    if Uid::effective().is_root() {
        commands.push(format!("chown -R postgres: {}", path("")));
        commands.extend(cluster.home_of(member).map(|home| format!("install -d -o postgres -m 700 {}", quoted(&home))));
        user = "runuser -u postgres -- ";
    }
    let program = match member.kind {
        Kind::Node => "quorate",
        Kind::Witness => "quorate raft-controller",
        Kind::Router => "quorate router",
    };
    commands.push(format!("{user}{program} {} > {} 2>&1 &", path(&member.kind.configuration()), path("log")));
    if member.kind == Kind::Router {
        commands.push(format!("until [ -e {} ]; do sleep 1; done", path("databases.ini")));
        commands.push(format!("{user}/usr/sbin/pgbouncer {} > {} 2>&1 &", path("pgbouncer.ini"), path("pgbouncer.log")));
    }
    commands
}

fn install(cluster: &Cluster, member: &Member) -> Step {
    let Member { kind, name, host, .. } = member;
    let user = if *kind == Kind::Witness { "quorate" } else { "postgres" };
    let mut commands = vec![format!("install -CD --backup=numbered -o {user} -m 600 -t {INSTALLED} {name}/* && rm -r {name}")];
    if cluster.data_dir.is_some() && *kind != Kind::Router {
        commands.extend(cluster.home_of(member).map(|home| format!("install -d -o {user} -m 700 {}", quoted(&home))));
    }
    let packaged = cluster.bin_dir.strip_prefix("/usr/pgsql").and_then(|rest| rest.split('/').next()).unwrap_or_default();
    commands.extend(match kind {
        Kind::Node => {
            vec![
                format!("systemctl disable --now {}", quoted(&format!("postgresql{packaged}"))),
                "systemctl enable --now quorate".to_owned(),
            ]
        }
        Kind::Witness => vec!["systemctl enable --now quorate-witness".to_owned()],
        Kind::Router => vec![
            format!("ln -s --backup=numbered {INSTALLED}/pgbouncer.ini /etc/pgbouncer/"),
            "systemctl enable --now quorate-router && systemctl restart pgbouncer".to_owned(),
        ],
    });
    let ports = Vec::from_iter(cluster.ports_of(*kind).into_iter().map(|port| member.port(port).to_string())).join(", ");
    (format!("On {host}, open TCP {ports}, and run as root"), commands)
}

fn hosts(cluster: &Cluster, kind: Kind, port: u16) -> String {
    let (hosts, ports): (Vec<_>, Vec<_>) =
        cluster.of_kind(kind).map(|member| (member.host.as_str(), member.port(port).to_string())).unzip();
    format!("host={} port={} sslmode=verify-full", hosts.join(","), ports.join(","))
}

fn notes(cluster: &Cluster) -> Vec<&'static str> {
    let voters = Vec::from_iter(cluster.voters().map(|voter| &voter.host));
    let is_needed = |host: &&String| voters.iter().filter(|other| *other == host).count() * 2 >= voters.len();
    let is_tls = |(key, value): (&String, _)| values::text(value).starts_with("https") || (key == "use_ssl" && values::switch(value));
    let commit = cluster.adopted.as_ref().and_then(|server| server.shared.get("synchronous_commit"));
    let notes = [
        (true, "Keep this directory private and back it up: ca.key adds members and renews certificates."),
        (
            cluster.client_networks.is_empty() && cluster.adopted.is_none() && !cluster.is_local,
            "No --client-network was given: to admit applications on other hosts, add a `pg_hba` rule with `quoratectl edit-config`.",
        ),
        (voters.iter().any(is_needed), "The loss of one host can stop this cluster: embedded Raft needs three hosts."),
        (
            cluster.store.as_ref().is_some_and(|store| store.secrets.is_empty() && !store.options.contains_key("cert")),
            "--store has no credentials: any client that reaches the store can choose the primary.",
        ),
        (
            cluster.store.as_ref().is_some_and(|store| !store.options.iter().any(is_tls)),
            "--store does not use TLS: that needs `protocol=https` for etcd, `scheme=https` for Consul or `use_ssl=true` for ZooKeeper.",
        ),
        (commit.is_some_and(|level| level == "off" || level == "local"), "The server's `synchronous_commit` lets a failover lose commits."),
        (
            cluster.is_local && Uid::effective().is_root(),
            "The user postgres must be able to reach this directory, so keep it outside root's home.",
        ),
    ];
    notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note).collect()
}

fn numbered(steps: Vec<Step>) -> String {
    let step = |((heading, commands), number): (Step, u32)| {
        commands.iter().fold(format!("\n{number}. {heading}.\n"), |text, command| format!("{text}     {command}\n"))
    };
    steps.into_iter().zip(1..).map(step).collect()
}

/// `word` as one argument of a shell command.
fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-:".contains(letter));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}
