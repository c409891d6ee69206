//! The nodes of the demo: their configuration, their processes, and the conditions that the demo waits for.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::process::Child;

use super::client::query;
use super::host::Programs;
use super::node::{HOST, Node};
use super::poll;
use super::sandbox::{self, DATA, Sandbox};
use crate::config::yaml;

/// The lifetime of the leader lock in seconds: a third of the default, to keep the demo short.
pub(super) const TTL: u32 = 10;

const CONFIG: &str = "patroni.yml";
const LOG: &str = "output.log";
const ETCD: &str = "etcd";

pub(super) struct Cluster<'a> {
    sandbox: &'a Sandbox,
    programs: Programs,
    nodes: [Node; 3],
    /// etcd's client port and peer port.
    etcd_ports: [u16; 2],
    /// The processes that must be running, by name.
    running: RefCell<BTreeMap<String, Child>>,
}

impl<'a> Cluster<'a> {
    /// Chooses ports and writes the configuration files.
    pub(super) fn configure(sandbox: &'a Sandbox, programs: Programs) -> Result<Self> {
        let password = random_password()?;
        // Below the ephemeral range, so that no outgoing connection takes the port of the killed node.
        let mut free = (fastrand::u16(15_000..30_000)..32_000).filter(|port| TcpListener::bind((HOST, *port)).is_ok());
        let mut port = || free.next().with_context(|| format!("cannot listen on any port of {HOST}"));
        let mut node = |name: &str| {
            let (name, directory) = (name.to_owned(), sandbox.directory().join(name));
            anyhow::Ok(Node { name, directory, password: password.clone(), postgres_port: port()?, rest_port: port()?, raft_port: port()? })
        };
        let nodes = [node("node1")?, node("node2")?, node("node3")?];
        let cluster = Self { sandbox, programs, nodes, etcd_ports: [port()?, port()?], running: RefCell::default() };
        for node in &cluster.nodes {
            fs::create_dir(&node.directory)?;
            fs::write(node.directory.join(CONFIG), yaml::block(&cluster.configuration(node)))?;
        }
        std::os::unix::fs::symlink(std::env::current_exe()?, sandbox.directory().join("quoratectl"))?;
        Ok(cluster)
    }

    fn configuration(&self, node: &Node) -> Value {
        let login = |user: &str| json!({"username": user, "password": node.password});
        let (store, settings) = if self.programs.etcd.is_some() {
            ("etcd3", json!({"host": address(self.etcd_ports[0])}))
        } else {
            let raft = json!({
                "self_addr": address(node.raft_port),
                "partner_addrs": self.nodes.each_ref().map(|node| address(node.raft_port)),
                "data_dir": node.directory.join("raft"),
                "password": node.password,
            });
            ("raft", raft)
        };
        json!({
            "scope": "demo",
            "name": node.name,
            "restapi": {"listen": address(node.rest_port), "connect_address": address(node.rest_port), "authentication": login("admin")},
            (store): settings,
            "bootstrap": {
                "dcs": {
                    "ttl": TTL,
                    "loop_wait": 1,
                    "retry_timeout": 4,
                    "synchronous_mode": true,
                    "quorate": {"low_ttl": true},
                    "postgresql": {"use_pg_rewind": true},
                },
                // Without `auth-host`, PostgreSQL 13 stores MD5 passwords, which the SCRAM rules reject.
                "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, {"auth-host": "scram-sha-256"}, "data-checksums"],
            },
            "postgresql": {
                "listen": address(node.postgres_port),
                "connect_address": address(node.postgres_port),
                "data_dir": node.directory.join(DATA),
                "bin_dir": self.programs.bin_dir.to_string_lossy(),
                "pgpass": node.directory.join("pgpass"),
                "authentication": {"superuser": login("postgres"), "replication": login("replicator")},
                "parameters": {
                    "password_encryption": "scram-sha-256",
                    "shared_buffers": "16MB",
                    // With these two, a killed server leaves no files outside its data directory.
                    "unix_socket_directories": "",
                    "dynamic_shared_memory_type": "mmap",
                },
                "pg_hba": [format!("host all all {HOST}/32 scram-sha-256"), format!("host replication replicator {HOST}/32 scram-sha-256")],
                "basebackup": [{"checkpoint": "fast"}],
            },
            // Killing an agent that has armed the watchdog would reset the machine.
            "watchdog": {"mode": "off"},
        })
    }

    pub(super) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub(super) fn start_all(&self) -> Result<()> {
        if let Some(etcd) = &self.programs.etcd {
            let [clients, peers] = self.etcd_ports.map(|port| format!("http://{}", address(port)));
            let mut command = Command::new(etcd);
            command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
            command.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
            command.args(["--initial-cluster", &format!("default={peers}")]);
            fs::create_dir(self.sandbox.directory().join(ETCD))?;
            self.spawn(ETCD, command)?;
        }
        self.nodes.iter().try_for_each(|node| self.start(node))
    }

    pub(super) fn start(&self, node: &Node) -> Result<()> {
        let mut command = self.sandbox.program.command("quorate");
        command.arg(node.directory.join(CONFIG));
        self.spawn(&node.name, command)
    }

    fn spawn(&self, name: &str, command: Command) -> Result<()> {
        let directory = self.sandbox.directory().join(name);
        let log = File::options().create(true).append(true).open(directory.join(LOG))?;
        let child = sandbox::confine(command, &directory).stdout(log.try_clone()?).stderr(log).spawn();
        self.running.borrow_mut().insert(name.to_owned(), child.with_context(|| format!("cannot start {name}"))?);
        Ok(())
    }

    /// Kills the agent, the lease guard and PostgreSQL, as a power failure would.
    pub(super) async fn kill(&self, node: &Node) -> Result<()> {
        self.running.borrow_mut().remove(&node.name);
        sandbox::kill_all(&node.directory).await
    }

    /// Repeats `probe` until it succeeds. Fails immediately if an agent or etcd exits.
    pub(super) async fn wait<T>(&self, what: &str, mut probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        poll(what, async || match self.ensure_running() {
            Ok(()) => probe().await.map(Ok),
            Err(fatal) => Ok(Err(fatal)),
        })
        .await?
    }

    fn ensure_running(&self) -> Result<()> {
        for (name, child) in self.running.borrow_mut().iter_mut() {
            if let Some(status) = child.try_wait()? {
                bail!("{name} exited unexpectedly ({status})");
            }
        }
        Ok(())
    }

    pub(super) async fn wait_for_primary(&self) -> Result<&Node> {
        self.wait("a primary", async || {
            for node in &self.nodes {
                if query(node, "SELECT WHERE NOT pg_is_in_recovery()", &[]).await.is_ok_and(|rows| !rows.is_empty()) {
                    return Ok(node);
                }
            }
            bail!("no node accepts writes")
        })
        .await
    }

    pub(super) async fn wait_until_streaming(&self, node: &Node, primary: &Node) -> Result<()> {
        self.wait(&format!("{} to stream from {}", node.name, primary.name), async || {
            let statement = "SELECT FROM pg_stat_replication WHERE application_name = $1 AND state = 'streaming'";
            ensure!(!query(primary, statement, &[&node.name]).await?.is_empty(), "it is not in pg_stat_replication");
            Ok(())
        })
        .await
    }

    /// Waits until both replicas stream and one is synchronous, so the cluster can fail over. Returns the output of `quoratectl list`.
    pub(super) async fn wait_for_member_table(&self) -> Result<String> {
        self.wait("a synchronous standby", async || {
            let mut command = sandbox::confine(self.sandbox.program.command("quoratectl"), &self.nodes[0].directory);
            let output = command.args(["-c", CONFIG, "list"]).kill_on_drop(true).output().await?;
            ensure!(output.status.success(), "`quoratectl list` failed: {}", String::from_utf8_lossy(&output.stderr));
            let table = String::from_utf8(output.stdout)?;
            ensure!(table.contains("Sync Standby") && table.matches("streaming").count() == 2, "the members are\n{table}");
            Ok(table.lines().map(|line| format!("\n    {line}")).collect::<String>() + "\n")
        })
        .await
    }

    /// Returns the URL of the first node's status page.
    pub(super) fn status_page(&self) -> String {
        format!("http://{HOST}:{}/ui", self.nodes[0].rest_port)
    }

    /// Returns example commands that the user can run while the cluster is up.
    pub(super) fn usage(&self) -> String {
        let Node { directory, password, rest_port, .. } = &self.nodes[0];
        let control = format!("{} -c {}", quoted(&self.sandbox.directory().join("quoratectl")), quoted(&directory.join(CONFIG)));
        let (psql, log) = (quoted(&self.programs.bin_dir.join("psql")), quoted(&directory.join(LOG)));
        let servers = self.nodes.each_ref().map(|node| address(node.postgres_port)).join(",");
        format!(
            "
The cluster stays up. Try these in another terminal:

    {control} list
    {control} check
    {control} switchover
    {psql} 'postgresql://postgres:{password}@{servers}/postgres?target_session_attrs=read-write'
    curl http://{HOST}:{rest_port}/cluster
    tail -f {log}

Press Ctrl-C to stop the cluster and remove its files."
        )
    }

    /// Returns the last lines of each log for an error report, because the files are removed with the sandbox.
    pub(super) fn log_tails(&self) -> String {
        let tail = |name: &str| {
            let log = fs::read(self.sandbox.directory().join(name).join(LOG)).ok()?;
            let log = String::from_utf8_lossy(&log);
            let lines: Vec<&str> = log.lines().collect();
            Some(format!("\nThe log of {name} ends with:\n    {}\n", lines[lines.len().saturating_sub(20)..].join("\n    ")))
        };
        self.nodes.iter().map(|node| node.name.as_str()).chain([ETCD]).filter_map(tail).collect()
    }
}

fn address(port: u16) -> String {
    format!("{HOST}:{port}")
}

fn random_password() -> Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes)).context("cannot read /dev/urandom")?;
    Ok(format!("{:032x}", u128::from_ne_bytes(bytes)))
}

/// Quotes a path as one shell argument.
fn quoted(path: &Path) -> String {
    crate::config::quoted(&path.to_string_lossy())
}
