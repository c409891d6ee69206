//! A real PgBouncer in front of a cluster, and the `quorate router` that drives it.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use store_servers::on_the_path;
use tokio::process::Child;
use tokio::time::timeout;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow};

use crate::agents::{self, Agent};
use crate::cluster::Cluster;
use crate::node::{self, Node, lock};
use crate::poll::{self, WAIT_TIMEOUT};
use crate::postgres::SUPERUSER;
use crate::process::Program;
use crate::{settings, yaml};

/// A pooler's host number is this plus its own number. Ten poolers fit below the store servers' numbers.
const FIRST_HOST: u8 = 90;

/// The timeout for a login or a console command.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The PgBouncer database entry that is routed to the primary.
const PRIMARY: &str = "postgres";

const ROUTER_FILE: &str = "router.yml";

/// A PgBouncer in transaction mode and its router. Both are killed when this is dropped.
#[derive(Debug)]
pub struct Pooler {
    /// PgBouncer's listen address.
    pub address: SocketAddr,
    /// The directory with the configuration files, the logs and the Unix socket.
    pub directory: PathBuf,
    /// The file that the router writes and PgBouncer includes.
    pub include: PathBuf,
    settings: Mutex<Value>,
    pgbouncer: Daemon,
    router: Daemon,
}

impl Pooler {
    /// Writes the files of both programs, and starts neither. Each pooler of a cluster needs its own `number`, at most 10.
    ///
    /// # Errors
    ///
    /// If a program is not installed, or a file cannot be written.
    pub fn prepare(cluster: &Cluster, number: u8) -> Result<Self> {
        let (sandbox, account) = (cluster.sandbox(), cluster.sandbox().account());
        let first = cluster.nodes().first().context("a cluster has nodes")?;
        let name = format!("pgbouncer{number}");
        let directory = sandbox.make(&name)?;
        let pgbouncer = std::env::var_os("QUORATE_TEST_PGBOUNCER").map(PathBuf::from).or_else(|| on_the_path("pgbouncer"));
        let pgbouncer = pgbouncer.context("`pgbouncer` is not installed\n\nhint: `apt-get install pgbouncer`")?;
        let quorate = agents::runnable_by_all(&Agent::Quorate.daemon()?, &sandbox.make("bin")?)?;
        let program = |path: &Path| Program::new(path, &directory, account);
        let ini = directory.join("pgbouncer.ini");
        let pooler = Self {
            address: sandbox.network().free(FIRST_HOST + number, 6432)?,
            include: directory.join("quorate.ini"),
            settings: Mutex::new(serde_json::from_str(&without_proxies(cluster, first, first.settings().to_string()))?),
            pgbouncer: Daemon::new("pgbouncer", program(&pgbouncer).arguments([&ini])),
            router: Daemon::new("router", program(&quorate).arguments(["router"]).arguments([directory.join(ROUTER_FILE)])),
            directory,
        };
        account.write(&ini, &pooler.ini())?;
        account.write(&pooler.directory.join("userlist.txt"), &format!("\"{}\" \"{}\"\n", SUPERUSER.0, SUPERUSER.1))?;
        account.write(&pooler.include, "")?;
        // The Kubernetes address and token are in the kubeconfig in the home directory, not in the node's configuration file.
        if let Ok(kubeconfig) = fs::read_to_string(first.directory.join(".kube/config")) {
            account.write(&sandbox.make(&format!("{name}/.kube"))?.join("config"), &without_proxies(cluster, first, kubeconfig))?;
        }
        pooler.change_router_file(|file| {
            settings::merge(file, &json!({"name": null, "postgresql": null, "bootstrap": null}));
            file["quorate"]["router"] = pooler.section();
        })?;
        Ok(pooler)
    }

    /// Starts PgBouncer and its router. Waits until PgBouncer routes to the leader and the router has connected to every running agent.
    ///
    /// # Errors
    ///
    /// If either program fails to start, or a wait times out.
    pub async fn start(cluster: &Cluster, number: u8) -> Result<Self> {
        let pooler = Self::prepare(cluster, number)?;
        pooler.start_both(cluster).await.map(|()| pooler)
    }

    /// Like [`Pooler::start`], for a pooler that is already prepared.
    ///
    /// # Errors
    ///
    /// If either program fails to start, or a wait times out.
    pub async fn start_both(&self, cluster: &Cluster) -> Result<()> {
        self.start_pgbouncer().await?;
        self.start_router()?;
        self.eventually_routes_to(cluster.leader().await?).await?;
        for node in cluster.nodes().iter().filter(|node| node.is_agent_running()) {
            self.eventually_known_to(node).await?;
        }
        Ok(())
    }

    // ---- configuration files

    /// Appends `lines` to `pgbouncer.ini`.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn add_settings(&self, lines: &str) -> Result<()> {
        let ini = self.directory.join("pgbouncer.ini");
        Ok(fs::write(&ini, format!("{}{lines}\n", fs::read_to_string(&ini)?))?)
    }

    fn ini(&self) -> String {
        let (include, directory) = (self.include.display(), self.directory.display());
        let (host, port, admin) = (self.address.ip(), self.address.port(), SUPERUSER.0);
        format!(
            "%include {include}\n\n\
             [pgbouncer]\n\
             listen_addr = {host}\n\
             listen_port = {port}\n\
             unix_socket_dir = {directory}\n\
             auth_type = scram-sha-256\n\
             auth_file = {directory}/userlist.txt\n\
             admin_users = {admin}\n\
             pool_mode = transaction\n\
             default_pool_size = 20\n\
             server_login_retry = 1\n\
             server_tls_sslmode = disable\n"
        )
    }

    /// The value of `quorate.router` for this PgBouncer.
    #[must_use]
    pub fn section(&self) -> Value {
        json!({
            "include": self.include,
            "console": format!("host={} port={}", self.directory.display(), self.address.port()),
            "databases": {(PRIMARY): ""},
            "replica_databases": {"readonly": "dbname=postgres"},
        })
    }

    /// Modifies the router's configuration file. The router reads it at startup.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn change_router_file(&self, change: impl FnOnce(&mut Value)) -> Result<()> {
        let mut settings = lock(&self.settings);
        change(&mut settings);
        self.router.program.account.write(&self.directory.join(ROUTER_FILE), &yaml::render(&settings))
    }

    // ---- the processes

    /// Starts PgBouncer, and waits until its console responds.
    ///
    /// # Errors
    ///
    /// If PgBouncer is already running, or does not respond before the timeout.
    pub async fn start_pgbouncer(&self) -> Result<()> {
        self.pgbouncer.start()?;
        let ready = poll::until("PgBouncer's console answers", WAIT_TIMEOUT, async || self.console("SHOW VERSION").await).await;
        ready.map(drop).with_context(|| self.log_tails())
    }

    /// Kills PgBouncer, and waits for its exit.
    ///
    /// # Errors
    ///
    /// If PgBouncer was not started.
    pub async fn kill_pgbouncer(&self) -> Result<()> {
        self.pgbouncer.kill().await
    }

    /// Starts the router.
    ///
    /// # Errors
    ///
    /// If the router is already running, or cannot be started.
    pub fn start_router(&self) -> Result<()> {
        self.router.start()
    }

    /// Kills the router, and waits for its exit.
    ///
    /// # Errors
    ///
    /// If the router was not started.
    pub async fn kill_router(&self) -> Result<()> {
        self.router.kill().await
    }

    /// Sends a signal to the router.
    ///
    /// # Errors
    ///
    /// If the router is not running.
    pub fn signal_router(&self, signal: Signal) -> Result<()> {
        Ok(kill(self.router.pid().context("the router is not running")?, signal)?)
    }

    /// Returns the router's log, across all restarts.
    #[must_use]
    pub fn router_log(&self) -> String {
        node::tail(&self.router.log(), usize::MAX)
    }

    fn log_tails(&self) -> String {
        let end = |log: PathBuf| format!("---- the end of {}\n{}\n", log.display(), node::tail(&log, 30));
        end(self.pgbouncer.log()) + &end(self.router.log())
    }

    // ---- clients

    /// Connects to a PgBouncer database as the superuser. This uses the Unix socket, which needs no TLS.
    ///
    /// # Errors
    ///
    /// If PgBouncer rejects the login, or takes longer than ten seconds.
    pub async fn connect(&self, database: &str) -> Result<Client> {
        let mut config = Config::new();
        config.host_path(&self.directory).port(self.address.port()).user(SUPERUSER.0).password(SUPERUSER.1).dbname(database);
        let login = timeout(REQUEST_TIMEOUT, config.connect(NoTls)).await;
        let (client, link) = login.with_context(|| format!("no session on {} in {REQUEST_TIMEOUT:?}", self.address))??;
        tokio::spawn(link);
        Ok(client)
    }

    /// Runs a command on the admin console. Returns its rows by column name, with NULL as an empty string.
    ///
    /// # Errors
    ///
    /// If PgBouncer rejects the command, or takes longer than ten seconds.
    pub async fn console(&self, command: &str) -> Result<Vec<BTreeMap<String, String>>> {
        let client = self.connect("pgbouncer").await?;
        let response =
            timeout(REQUEST_TIMEOUT, client.simple_query(command)).await.with_context(|| format!("no answer to {command}"))??;
        let rows = response.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(by_column(row)),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Whether the entry `postgres` is paused.
    ///
    /// # Errors
    ///
    /// If the console does not respond, or there is no such entry.
    pub async fn is_paused(&self) -> Result<bool> {
        Ok(self.route().await?.paused)
    }

    /// Waits until the entry `postgres` points at `node` and is not paused.
    ///
    /// # Errors
    ///
    /// If the entry does not reach that state before the timeout.
    pub async fn eventually_routes_to(&self, node: &Node) -> Result<()> {
        let settings = node.settings();
        let published = settings["postgresql"]["connect_address"].as_str().context("the node has no connect_address")?;
        let what = format!("PgBouncer routes to {} at {published}", node.name);
        let routed = poll::until(&what, WAIT_TIMEOUT, async || {
            let Route { server, paused } = self.route().await?;
            ensure!(server == published, "it routes to {server}");
            ensure!(!paused, "it is paused");
            Ok(())
        });
        routed.await.with_context(|| self.log_tails())
    }

    /// Waits until `node` logs that this router has connected. A line from an earlier run of either process also counts.
    ///
    /// # Errors
    ///
    /// If the line does not appear before the timeout.
    pub async fn eventually_known_to(&self, node: &Node) -> Result<()> {
        let line = format!(":{} connected", self.include.display());
        let what = format!("{} knows the router", node.name);
        let known = poll::until(&what, WAIT_TIMEOUT, async || {
            ensure!(node.read_log().contains(&line), "its log has no {line:?}");
            Ok(())
        });
        known.await.with_context(|| self.log_tails())
    }

    async fn route(&self) -> Result<Route> {
        let entries = self.console("SHOW DATABASES").await?;
        let entry = entries.iter().find(|entry| entry.get("name").is_some_and(|name| name == PRIMARY));
        let entry = entry.with_context(|| format!("PgBouncer has no entry `{PRIMARY}`"))?;
        let column = |name: &str| entry.get(name).cloned().with_context(|| format!("SHOW DATABASES has no column `{name}`"));
        Ok(Route { server: format!("{}:{}", column("host")?, column("port")?), paused: column("paused")? != "0" })
    }
}

/// The state of the entry for the primary.
struct Route {
    server: String,
    paused: bool,
}

fn by_column(row: &SimpleQueryRow) -> BTreeMap<String, String> {
    let columns = row.columns().iter().enumerate();
    columns.map(|(index, column)| (column.name().to_owned(), row.get(index).unwrap_or_default().to_owned())).collect()
}

/// Replaces a node's store proxy addresses with the store's own in a JSON text, so that cutting the node's link spares the router.
fn without_proxies(cluster: &Cluster, node: &Node, text: String) -> String {
    let proxies = node.links.iter().flat_map(|links| &links.store);
    // The closing quote keeps a port from matching the start of a longer one.
    proxies
        .zip(cluster.store.endpoints())
        .fold(text, |text, (proxy, endpoint)| text.replace(&format!("{}\"", proxy.address()), &format!("{endpoint}\"")))
}

/// A program that can be killed and started again.
#[derive(Debug)]
struct Daemon {
    name: &'static str,
    program: Program,
    child: Mutex<Option<Child>>,
}

impl Daemon {
    fn new(name: &'static str, program: Program) -> Self {
        Self { name, program, child: Mutex::new(None) }
    }

    fn log(&self) -> PathBuf {
        self.program.directory.join(format!("{}.log", self.name))
    }

    /// Returns the PID, unless the process has exited.
    fn pid(&self) -> Option<Pid> {
        let mut slot = lock(&self.child);
        let child = slot.as_mut()?;
        // A child that has been reaped has no id.
        let _ = child.try_wait();
        child.id().map(|pid| Pid::from_raw(pid.cast_signed()))
    }

    fn start(&self) -> Result<()> {
        ensure!(self.pid().is_none(), "{} is already running", self.name);
        *lock(&self.child) = Some(self.program.spawn(&self.log())?);
        Ok(())
    }

    async fn kill(&self) -> Result<()> {
        let mut child = lock(&self.child).take().with_context(|| format!("{} was not started", self.name))?;
        Ok(child.kill().await?)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Some(child) = lock(&self.child).as_mut() {
            let _ = child.start_kill();
        }
    }
}
