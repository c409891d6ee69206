//! A cluster of node processes that a test can start, kill, freeze and wipe.
//!
//! Each cluster has its own loopback address, so that a port that the kernel assigned to a node stays free while the node is down.

use std::fs::{File, OpenOptions};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_raft::cluster::Keys;
use dcs_raft::message::{Request, Response};
use dcs_raft::status::{NodeRole, Status};
use dcs_raft::{Config, RemoteCluster};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::process::{Resource, Rlimit, prlimit};
use serde_json::{Map, Value, json};
use tempfile::TempDir;

use super::node::SECTION;
use super::{TIMEOUT, eventually};

/// The settings of a test cluster.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub nodes: usize,
    pub password: Option<&'static str>,
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    pub snapshot_entries: u64,
}

impl Options {
    /// The production defaults.
    pub const fn of(nodes: usize) -> Self {
        Self { nodes, password: None, heartbeat_ms: 200, election_ms: 1_000, snapshot_entries: 10_000 }
    }

    /// Settings for fast elections and frequent snapshots.
    pub const fn quick(nodes: usize) -> Self {
        Self { nodes, password: None, heartbeat_ms: 20, election_ms: 100, snapshot_entries: 200 }
    }

    /// Builds the configuration section of the node at `addresses[node]`.
    pub fn section(&self, addresses: &[SocketAddr], node: usize, data_dir: &Path) -> Map<String, Value> {
        let partners: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
        let section = json!({
            "self_addr": partners[node],
            "partner_addrs": partners,
            "data_dir": data_dir,
            "password": self.password,
            "heartbeat_ms": self.heartbeat_ms,
            "election_ms": self.election_ms,
            "snapshot_entries": self.snapshot_entries,
        });
        section.as_object().expect("it is one").clone()
    }
}

/// The node processes. They are killed when this value is dropped, and exit soon after the test process if that dies.
#[derive(Debug)]
pub struct Nodes {
    options: Options,
    nodes: Vec<Slot>,
    directory: TempDir,
}

/// One node's address, files and process.
#[derive(Debug)]
struct Slot {
    address: SocketAddr,
    data: PathBuf,
    log: PathBuf,
    child: Mutex<Option<Child>>,
}

impl Nodes {
    /// Starts all nodes, and waits until they serve.
    pub async fn start(options: Options) -> Self {
        let nodes = Self::prepare(options);
        for node in 0..nodes.len() {
            nodes.start_node(node);
        }
        nodes.serve().await;
        nodes
    }

    /// Allocates addresses and directories without starting the nodes.
    pub fn prepare(options: Options) -> Self {
        let directory = tempfile::Builder::new().prefix("quorate-raft-").tempdir().expect("a directory");
        let own = IpAddr::V4(Ipv4Addr::new(127, fastrand::u8(1..=254), fastrand::u8(..), fastrand::u8(1..=254)));
        let held: Vec<TcpListener> = (0..options.nodes).map(|_| TcpListener::bind((own, 0)).expect("a free port")).collect();
        let slot = |(index, listener): (usize, &TcpListener)| Slot {
            address: listener.local_addr().expect("an address"),
            data: directory.path().join(index.to_string()),
            log: directory.path().join(format!("{index}.log")),
            child: Mutex::new(None),
        };
        let nodes = held.iter().enumerate().map(slot).collect();
        Self { options, nodes, directory }
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn address(&self, node: usize) -> SocketAddr {
        self.nodes[node].address
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.address).collect()
    }

    /// The directory of a node's files.
    pub fn data(&self, node: usize) -> &Path {
        &self.nodes[node].data
    }

    /// A node's log output so far.
    pub fn log(&self, node: usize) -> String {
        std::fs::read_to_string(&self.nodes[node].log).unwrap_or_default()
    }

    /// The section of a node's configuration.
    pub fn section(&self, node: usize) -> Map<String, Value> {
        self.options.section(&self.addresses(), node, &self.nodes[node].data)
    }

    /// The configuration for a client of these nodes.
    pub fn client_config(&self) -> Config {
        self.client_config_with(self.options.password)
    }

    pub fn client_config_with(&self, password: Option<&str>) -> Config {
        client_config(&self.addresses(), password)
    }

    /// A client of all nodes.
    pub fn client(&self) -> RemoteCluster {
        RemoteCluster::new(&self.client_config())
    }

    /// A client that uses only `node`.
    pub fn client_of(&self, node: usize) -> RemoteCluster {
        RemoteCluster::new(&client_config(&[self.address(node)], self.options.password))
    }

    /// Starts a stopped node with its existing files.
    pub fn start_node(&self, node: usize) {
        self.start_node_with(node, &self.section(node));
    }

    pub fn start_node_with(&self, node: usize, section: &Map<String, Value>) {
        let slot = &self.nodes[node];
        let child = spawn(section, &slot.log);
        let before = slot.child().replace(child);
        assert!(before.is_none(), "node {node} runs already");
    }

    /// Kills a node with SIGKILL, as in a machine failure.
    pub fn kill(&self, node: usize) {
        let child = self.nodes[node].child().take();
        if let Some(mut child) = child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Signals all nodes first and then waits for them, so that they die at nearly the same time.
    pub fn kill_all(&self) {
        for node in 0..self.len() {
            self.signal(node, Signal::SIGKILL);
        }
        for node in 0..self.len() {
            self.kill(node);
        }
    }

    /// Removes the files of a stopped node.
    pub fn wipe(&self, node: usize) {
        std::fs::remove_dir_all(&self.nodes[node].data).expect("its files");
    }

    /// Suspends a node with SIGSTOP. Its connections stay open but unresponsive.
    pub async fn freeze(&self, node: usize) {
        self.signal(node, Signal::SIGSTOP);
        // The signal has to reach every thread.
        eventually("the node stops", TIMEOUT, || async {
            let states = self.states_of_threads(node);
            if states.iter().all(|state| *state == 'T') { Ok(()) } else { Err(format!("{states:?}")) }
        })
        .await;
    }

    /// Resumes a frozen node.
    pub fn thaw(&self, node: usize) {
        self.signal(node, Signal::SIGCONT);
    }

    fn states_of_threads(&self, node: usize) -> Vec<char> {
        let child = self.nodes[node].child();
        let Some(child) = &*child else { return Vec::new() };
        let threads = std::fs::read_dir(format!("/proc/{}/task", child.id())).into_iter().flatten().flatten();
        let stat = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        stat.filter_map(|stat| stat.rsplit_once(") ")?.1.chars().next()).collect()
    }

    fn signal(&self, node: usize, signal: Signal) {
        if let Some(child) = &*self.nodes[node].child() {
            kill(Pid::from_raw(child.id().cast_signed()), signal).expect("the node runs");
        }
    }

    /// Sets the file size limit of a running node. `None` removes the limit.
    pub fn limit_files(&self, node: usize, bytes: Option<u64>) {
        let child = self.nodes[node].child();
        let child = child.as_ref().expect("a running node");
        let pid = rustix::process::Pid::from_child(child);
        // Leave the hard limit unset, because only a privileged process could raise it again.
        let maximum = prlimit(Some(pid), Resource::Fsize, Rlimit { current: bytes, maximum: None }).expect("a limit").maximum;
        assert_eq!(maximum, None, "the test itself must not be limited");
    }

    /// Waits until a node's process exits without being killed.
    pub async fn ended(&self, node: usize) -> ExitStatus {
        let status = eventually("the node ends", TIMEOUT, || async {
            let mut child = self.nodes[node].child();
            let child = child.as_mut().expect("it was started");
            child.try_wait().expect("a child").ok_or_else(|| "it runs".to_owned())
        })
        .await;
        self.nodes[node].child().take();
        status
    }

    /// The status of a node, or `None` if it does not respond.
    pub async fn status(&self, node: usize) -> Option<Status> {
        status(&self.client_of(node), self.address(node)).await
    }

    /// Polls the status of all nodes until `condition` holds.
    pub async fn until(&self, what: &str, condition: impl Fn(&[Option<Status>]) -> bool) -> Vec<Option<Status>> {
        until(&self.addresses(), self.options.password, what, condition).await
    }

    /// Waits until there is a leader with quorum, and returns its index.
    pub async fn leader(&self) -> usize {
        let leads = |status: &Option<Status>| status.as_ref().is_some_and(|status| status.role == NodeRole::Leader && status.has_quorum);
        let statuses = self.until("somebody leads", |statuses| statuses.iter().any(leads)).await;
        statuses.iter().position(leads).expect("somebody leads")
    }

    /// Waits until all nodes are voters and have quorum.
    pub async fn serve(&self) -> Vec<Option<Status>> {
        self.until("every node takes part", |statuses| statuses.iter().all(|status| participates(status, self.len()))).await
    }

    /// Reads all keys through each node. No write may be in flight.
    pub async fn read_from_all(&self) -> Vec<Keys> {
        let mut all = Vec::new();
        for node in 0..self.len() {
            let read = self.client_of(node).cluster().read("", soon()).await;
            all.push(read.unwrap_or_else(|error| panic!("node {node} cannot be read: {error}")));
        }
        all
    }

    /// Waits until a node's log contains `what`.
    pub async fn wait_for_log(&self, node: usize, what: &str) {
        eventually("the log says why", TIMEOUT, || async {
            let log = self.log(node);
            if log.contains(what) { Ok(()) } else { Err(format!("`{what}` is not in\n{log}")) }
        })
        .await;
    }

    /// Asserts that no node has logged an error or a panic.
    pub fn assert_no_errors_logged(&self) {
        for node in 0..self.len() {
            let log = self.log(node);
            let errors: Vec<&str> = log.lines().filter(|line| line.contains("ERROR") || line.contains("panicked")).collect();
            assert!(errors.is_empty(), "node {node} says: {errors:#?}");
        }
    }
}

impl Slot {
    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.kill_all();
        if std::thread::panicking() {
            for node in 0..self.len() {
                let log = self.log(node);
                let tail: Vec<_> = log.lines().rev().take(15).collect();
                eprintln!("the last lines of node {node}, {}:", self.address(node));
                tail.iter().rev().for_each(|line| eprintln!("    {line}"));
            }
        }
    }
}

/// Starts this program as a node.
fn spawn(section: &Map<String, Value>, log: &Path) -> Child {
    let log: File = OpenOptions::new().create(true).append(true).open(log).expect("a log");
    let section = serde_json::to_string(section).expect("it is JSON");
    let mut command = Command::new(std::env::current_exe().expect("a program"));
    // Use a separate process group: if the test dies, the kernel resumes a frozen node in the orphaned group, so that it can exit.
    command.env_clear().env(SECTION, section).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().expect("this program starts")
}

async fn until(
    nodes: &[SocketAddr],
    password: Option<&str>,
    what: &str,
    condition: impl Fn(&[Option<Status>]) -> bool,
) -> Vec<Option<Status>> {
    let clients: Vec<_> = nodes.iter().map(|&node| (RemoteCluster::new(&client_config(&[node], password)), node)).collect();
    eventually(what, TIMEOUT, || async {
        let requests = clients.iter().map(|(client, address)| status(client, *address));
        let statuses = futures::future::join_all(requests).await;
        if condition(&statuses) { Ok(statuses) } else { Err(format!("{statuses:#?}")) }
    })
    .await
}

/// Waits until all of these nodes, which have no password, are voters and have quorum.
pub async fn serve(nodes: &[SocketAddr]) {
    until(nodes, None, "every node takes part", |statuses| statuses.iter().all(|status| participates(status, nodes.len()))).await;
}

/// Builds the configuration for a client of these nodes.
pub fn client_config(nodes: &[SocketAddr], password: Option<&str>) -> Config {
    let nodes: Vec<String> = nodes.iter().map(SocketAddr::to_string).collect();
    let section = json!({"partner_addrs": nodes, "password": password});
    Config::from_section(section.as_object().expect("it is one")).expect("a good section")
}

async fn status(client: &RemoteCluster, address: SocketAddr) -> Option<Status> {
    let address = address.to_string().parse().expect("an address");
    match client.request_of(&address, &Request::Status, Deadline::after(Duration::from_secs(2))).await {
        Ok(Response::Status(status)) => Some(*status),
        _ => None,
    }
}

/// Whether the node has quorum in a stable cluster of `voters` voters.
pub fn participates(status: &Option<Status>, voters: usize) -> bool {
    status.as_ref().is_some_and(|status| {
        let all_vote = status.peers.iter().all(|peer| peer.voter && !peer.absent);
        status.has_quorum && !status.changing && all_vote && status.peers.len() + 1 == voters
    })
}

/// A deadline that only a failing test reaches.
pub fn soon() -> Deadline {
    Deadline::after(TIMEOUT)
}
