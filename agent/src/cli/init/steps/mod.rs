//! The instructions that `quorate init` prints: numbered headings, each with its commands.

mod backups;
mod later;
mod notes;
mod on_host;

use std::path::Path;

use dcs_core::host_port::Bracketed;

pub(super) use self::later::after_change;
use super::cluster::{Adopted, Cluster, Database, Kind, Member, PGBOUNCER_PORT};
use super::directory::Directory;
use super::render::conninfo_value;
use super::shell::quoted;
use super::{CONTROL_TOOL, PROMETHEUS};

/// The seconds that a client waits for one host. Without a limit, a host that has lost power delays it for over two minutes.
const CONNECT_TIMEOUT: u8 = 3;

/// What remains to start a new cluster.
pub(super) fn after_creation(cluster: &Cluster, directory: &Directory) -> String {
    let mut steps = Steps { cluster, directory, list: Vec::new() };
    if let Some(server) = &cluster.adopted {
        steps.create_agent_users(server);
    }
    steps.copy(&Vec::from_iter(&cluster.members));
    // The adopted server comes last. It can then lead at once, because the store has a majority, and is down for one restart only.
    let (adopted, others): (Vec<_>, Vec<_>) = cluster.members.iter().partition(|member| cluster.adopted_by(member).is_some());
    steps.start(&others);
    steps.start(&adopted);
    let when = if cluster.origin.is_some() { "until its recovery has ended and" } else { "once" };
    steps.add(format!("Check the cluster {when} its standbys stream"), [steps.control_tool("check")]);
    steps.add("Connect as the superuser", [steps.psql()]);
    if cluster.adopted.is_some() {
        steps.create_databases(&cluster.databases);
    }
    if cluster.databases.is_empty() {
        steps.fill_user_lists(&["app"]);
    }
    steps.connect_applications();

    let mut notes = vec![monitoring(cluster, directory)];
    notes.extend(backups::of_new_cluster(cluster));
    notes.extend(notes::of_new_cluster(cluster));
    steps.print(&format!("Wrote the files of {} to {}", names(&cluster.members), directory.path_of("")), &notes)
}

struct Steps<'a> {
    cluster: &'a Cluster,
    directory: &'a Directory,
    list: Vec<Step>,
}

struct Step {
    heading: String,
    commands: Vec<String>,
}

impl Steps<'_> {
    /// Adds a step, unless it has no commands.
    fn add(&mut self, heading: impl Into<String>, commands: impl IntoIterator<Item = String>) {
        let commands = Vec::from_iter(commands);
        if !commands.is_empty() {
            self.list.push(Step { heading: heading.into(), commands });
        }
    }

    fn print(self, summary: &str, notes: &[String]) -> String {
        let mut lines = vec![summary.to_owned()];
        for (Step { heading, commands }, number) in self.list.iter().zip(1..) {
            lines.push(format!("\n{number}. {heading}."));
            lines.extend(commands.iter().map(|command| format!("     {command}")));
        }
        if !notes.is_empty() {
            lines.push(format!("\n{}", notes.join("\n")));
        }
        lines.join("\n") + "\n"
    }

    /// The path of a file in the directory, as an argument.
    fn path(&self, name: &str) -> String {
        quoted(&self.directory.path_of(name))
    }

    fn control_tool(&self, arguments: &str) -> String {
        format!("quoratectl -c {} {arguments}", self.path(CONTROL_TOOL))
    }

    /// `psql` as the superuser, on the primary.
    fn psql(&self) -> String {
        let files = [("sslrootcert", "ca.crt"), ("sslcert", "admin.crt"), ("sslkey", "admin.key"), ("passfile", "pgpass")];
        let files = files.map(|(key, name)| format!("{key}={}", conninfo_value(&self.directory.path_of(name)))).join(" ");
        let login = format!("{} dbname=postgres user={} {files}", primary(self.cluster), self.cluster.roles().administrator);
        format!("psql {}", quoted(&login))
    }

    fn create_agent_users(&mut self, server: &Adopted) {
        let socket = server.socket_dirs.iter().filter_map(|all| all.split(',').next()).find(|first| first.starts_with('/'));
        let host = socket.map(|socket| format!(" -h {}", quoted(socket))).unwrap_or_default();
        let command = format!("psql{host} -p {} -d postgres -f {}", server.port, self.path("adopt.sql"));
        self.add("Create the agent's users on the running server", [command]);
    }

    fn copy(&mut self, members: &[&Member]) {
        if self.cluster.is_local {
            return;
        }
        let copy = |member: &&Member| format!("scp -rp {} {}", self.path(&member.name), quoted(&format!("{}:", Bracketed(&member.host))));
        self.add("Copy each member's directory to its host", Vec::from_iter(members.iter().map(copy)));
    }

    fn start(&mut self, members: &[&Member]) {
        if self.cluster.is_local {
            let is_adoption = members.iter().any(|member| self.cluster.adopted_by(member).is_some());
            let heading = if is_adoption { "Restart the adopted server under its agent" } else { "Start the members" };
            let commands =
                members.iter().flat_map(|member| [self.before_start(member), on_host::start_here(self.cluster, member, self.directory)]);
            return self.add(heading, Vec::from_iter(commands.flatten()));
        }
        for member in members {
            let ports = self.cluster.ports_of(member.kind).into_iter().map(|port| member.port(port).to_string());
            let mut heading = format!("On {}, open TCP {}, and run as root", member.host, Vec::from_iter(ports).join(", "));
            if self.cluster.adopted_by(member).is_some() {
                heading += ". Do this last: it restarts the adopted server, which then serves the cluster's certificate";
            }
            self.add(heading, on_host::install(self.cluster, member, self.before_start(member)));
        }
    }

    fn before_start(&self, member: &Member) -> Vec<String> {
        [self.prepare_for_backups(member), self.stop_adopted(member)].concat()
    }

    /// The commands that take the adopted server from whatever runs it now, if it becomes `member`.
    fn stop_adopted(&self, member: &Member) -> Vec<String> {
        let Some(server) = self.cluster.adopted_by(member) else { return Vec::new() };
        let mut commands = Vec::new();
        // Debian's tools would otherwise start the server beside its agent.
        let start_conf = format!("{}/start.conf", server.config_dir);
        if Path::new(&start_conf).exists() {
            commands.push(format!("echo manual > {}", quoted(&start_conf)));
        }
        if self.cluster.is_local {
            commands.push(format!("{}/pg_ctl stop -D {}", quoted(&server.bin_dir), quoted(&server.data_dir)));
        }
        commands
    }

    fn create_databases(&mut self, databases: &[Database]) {
        let commands = databases.iter().map(|database| format!("{} -f {}", self.psql(), self.path(&database.script_file())));
        self.add("Create the database and its owner", Vec::from_iter(commands));
    }

    fn fill_user_lists(&mut self, users: &[&str]) {
        if self.cluster.of_kind(Kind::Router).next().is_none() {
            return;
        }
        let users = users.join("', '");
        let query = format!(r#"SELECT format('"%s" "%s"', rolname, rolpassword) FROM pg_authid WHERE rolname IN ('{users}');"#);
        self.add("Put this query's result for your application's users into each router's userlist.txt, and reload PgBouncer", [query]);
    }

    fn connect_applications(&mut self) {
        let entry = entry(self.cluster);
        if self.cluster.databases.is_empty() {
            self.add("Give applications ca.crt and this connection string", [entry.clone()]);
        }
        for database @ Database { name, .. } in &self.cluster.databases {
            let passfile = database.passfile();
            let heading = format!("Give the application ca.crt, {passfile} and this connection string");
            self.add(heading, [format!("{entry} dbname={name} user={name} passfile={passfile}")]);
        }
    }
}

/// The connection parameters with which applications reach the primary: through the routers, if there are any.
fn entry(cluster: &Cluster) -> String {
    let has_router = cluster.of_kind(Kind::Router).next().is_some();
    let hosts = if has_router { hosts(cluster, Kind::Router, PGBOUNCER_PORT) } else { primary(cluster) };
    format!("{hosts} sslrootcert=ca.crt")
}

fn primary(cluster: &Cluster) -> String {
    format!("{} target_session_attrs=read-write", hosts(cluster, Kind::Node, cluster.ports.postgresql))
}

fn hosts(cluster: &Cluster, kind: Kind, port: u16) -> String {
    let (hosts, ports): (Vec<_>, Vec<_>) =
        cluster.of_kind(kind).map(|member| (member.host.as_str(), member.port(port).to_string())).unzip();
    format!("host={} port={} connect_timeout={CONNECT_TIMEOUT} sslmode=verify-full", hosts.join(","), ports.join(","))
}

fn monitoring(cluster: &Cluster, directory: &Directory) -> String {
    let node = cluster.of_kind(Kind::Node).next().map(|node| node.address(cluster.ports.rest)).unwrap_or_default();
    format!(
        "Each node serves the status page, as at https://{node}/ui\nTo monitor the cluster, give Prometheus ca.crt and the job in {}",
        directory.path_of(PROMETHEUS)
    )
}

fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    Vec::from_iter(members.into_iter().map(|member| member.name.as_str())).join(", ")
}
