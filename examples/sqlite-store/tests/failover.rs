//! Two agents with real PostgreSQL servers on one SQLite file. Root runs them as `nobody`, because PostgreSQL refuses root.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, User};
use tempfile::TempDir;
use tokio::time::Instant;

/// The directory of the programs, the store and the nodes.
struct Site {
    directory: TempDir,
    postgres: PathBuf,
}

impl Site {
    fn new() -> Self {
        let newest = || fs::read_dir("/usr/lib/postgresql").ok()?.flatten().map(|version| version.path().join("bin")).max();
        let postgres = std::env::var_os("QUORATE_TEST_PG_BIN").map(PathBuf::from).or_else(newest).expect("PostgreSQL is installed");
        let site = Self { directory: TempDir::new().expect("a directory"), postgres };
        fs::set_permissions(site.directory.path(), fs::Permissions::from_mode(0o777)).expect("ours");
        // Not `fs::copy`: a child of the other test could inherit the open file, and executing it would fail with ETXTBSY.
        assert!(Command::new("cp").arg(env!("CARGO_BIN_EXE_sqlite-store")).arg(site.path("agent")).status().expect("cp runs").success());
        symlink("agent", site.path("quoratectl")).expect("linked");
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        if Uid::effective().is_root() {
            let nobody = User::from_name("nobody").ok().flatten().expect("the user `nobody`");
            command.uid(nobody.uid.as_raw()).gid(nobody.gid.as_raw());
        }
        command.current_dir(self.directory.path());
        command
    }

    /// The output of a program: `Ok` with stdout if it succeeds, `Err` with stderr if not.
    fn run(&self, program: &Path, arguments: &[&str]) -> Result<String, String> {
        let output = self.command(program).args(arguments).output().expect("it starts");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    fn sql(&self, server: SocketAddr, query: &str) -> Result<String, String> {
        let (host, port) = (server.ip(), server.port());
        self.run(&self.postgres.join("psql"), &["-XAtc", query, &format!("host={host} port={port} user=postgres connect_timeout=5")])
    }

    /// Writes `NAME.yml`, and returns PostgreSQL's address.
    fn configure(&self, name: &str) -> SocketAddr {
        // A loopback address of the node's own: on 127.0.0.1, an outgoing connection can take a port before the node binds it.
        let [x, y, z, ..] = RandomState::new().hash_one(name).to_le_bytes().map(|byte| byte % 254 + 1);
        let listeners = [(); 2].map(|()| TcpListener::bind((Ipv4Addr::new(127, x, y, z), 0)).expect("a free port"));
        let [api, server] = listeners.map(|listener| listener.local_addr().expect("bound"));
        let (directory, postgres) = (self.directory.path().display(), self.postgres.display());
        let text = format!(
            "scope: demo
name: {name}
sqlite:
  path: {directory}/store.db
restapi: {{listen: '{api}'}}
quorate: {{lease_guard: 'on'}}
bootstrap:
  dcs: {{ttl: 10, loop_wait: 2, retry_timeout: 4, synchronous_mode: true, quorate: {{low_ttl: true}}}}
postgresql:
  listen: {server}
  data_dir: {directory}/{name}
  bin_dir: {postgres}
  pgpass: {directory}/{name}.pgpass
  parameters: {{unix_socket_directories: ''}}
  pg_hba: [host all all 127.0.0.0/8 trust, host replication all 127.0.0.0/8 trust]
  authentication: {{superuser: {{username: postgres}}, replication: {{username: replicator, password: secret}}}}
"
        );
        fs::write(self.path(&format!("{name}.yml")), text).expect("written");
        server
    }

    fn start(&self, name: &str) -> Agent {
        let log = fs::File::create(self.path(&format!("{name}.log"))).expect("a log");
        Agent(self.command(&self.path("agent")).arg(format!("{name}.yml")).stderr(log).spawn().expect("it starts"))
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default()
    }

    #[expect(clippy::disallowed_methods, reason = "this test has no runtime to block")]
    fn until(&self, what: &str, condition: impl Fn() -> bool) {
        let begun = Instant::now();
        while !condition() {
            assert!(begun.elapsed() < Duration::from_secs(120), "not in time: {what}\n{}\n{}", self.log("a"), self.log("b"));
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

struct Agent(Child);

impl Agent {
    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).expect("it has not been waited for");
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.signal(Signal::SIGTERM);
        self.0.wait().expect("it ends");
    }
}

#[test]
fn the_section_is_validated_with_its_line() {
    let site = Site::new();
    site.configure("a");
    let validate = || site.run(&site.path("agent"), &["--validate-config", "a.yml"]).err().unwrap_or_default();
    assert!(!validate().contains("sqlite") && !validate().contains("etcd"), "{}", validate());
    let text = fs::read_to_string(site.path("a.yml")).expect("written");
    fs::write(site.path("a.yml"), text.replace("  path: /", "  path: ")).expect("written");
    assert!(validate().contains("a.yml:4:3: `sqlite.path`: it must be the absolute path"), "{}", validate());
}

#[test]
fn a_cluster_fails_over_when_its_leaders_agent_is_killed() {
    let site = Site::new();
    let (server_a, server_b) = (site.configure("a"), site.configure("b"));
    let url = format!("sqlite://{}", site.path("store.db").display());
    let lists = |arguments: &[&str], text: &str| site.run(&site.path("quoratectl"), arguments).is_ok_and(|table| table.contains(text));

    let a = site.start("a");
    site.until("a leads", || lists(&["-c", "a.yml", "list"], "Leader"));
    let b = site.start("b");
    site.until("b is synchronous", || lists(&["-d", &url, "list", "demo"], "Sync Standby"));
    site.sql(server_a, "CREATE TABLE t AS SELECT 42").expect("a commit");

    let text = fs::read_to_string(site.path("b.yml")).expect("written");
    fs::write(site.path("b.yml"), text + "tags: {site: north}\n").expect("written");
    b.signal(Signal::SIGHUP);
    site.until("b has reloaded", || lists(&["-c", "b.yml", "list"], "north"));

    a.signal(Signal::SIGKILL);
    site.until("b is the primary", || site.sql(server_b, "SELECT pg_is_in_recovery()").as_deref() == Ok("f"));
    assert!(site.sql(server_a, "SELECT 1").is_err(), "the lease guard has stopped the former primary");
    assert_eq!(site.sql(server_b, "TABLE t").as_deref(), Ok("42"));
    assert!(!site.log("b").contains("unknown key") && !site.log("b").contains("Failed to reload"), "{}", site.log("b"));
}
