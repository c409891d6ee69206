//! One cluster node: an agent, the PostgreSQL server it manages, and operations on both.

use std::fs::{self, File};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::process::Child;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::config::TargetSessionAttrs;

use crate::poll::{self, WAIT_TIMEOUT};
use crate::postgres::{self, Server};
use crate::process::{self, Program};
use crate::proxy::Proxy;
use crate::shared_memory;
use crate::slow::{self, BACKLOG_PAGES, DIRTY_BUFFERS, Slow, Switches};
use crate::yaml;

/// A response from the REST API.
#[derive(Clone, Debug)]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// The unparsed body.
    pub body: String,
}

impl Response {
    /// Parses the body as JSON.
    ///
    /// # Errors
    ///
    /// If the body is not valid JSON.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.body).with_context(|| format!("status {}, body {:?}", self.status, self.body))
    }
}

/// The proxies through which a node's links can be cut.
#[derive(Debug)]
pub struct Links {
    /// From the node to each endpoint of an external store.
    pub store: Vec<Proxy>,
    /// From other nodes to this node's REST API and PostgreSQL.
    pub inbound: [Proxy; 2],
}

/// What slows a node down.
#[derive(Debug)]
pub(crate) struct Slowness {
    pub(crate) switches: Switches,
    /// The proxies that add jitter to an external store, unless the node's [`Links`] do.
    pub(crate) _store_proxies: Vec<Proxy>,
}

/// One member of a cluster.
#[derive(Debug)]
pub struct Node {
    /// The member name.
    pub name: String,
    /// The directory that holds all of the node's files.
    pub directory: PathBuf,
    /// PostgreSQL's data directory.
    pub data_dir: PathBuf,
    /// The direct address of PostgreSQL, bypassing any proxy.
    pub postgres: Server,
    /// The direct address of the REST API, bypassing any proxy.
    pub rest: SocketAddr,
    /// The proxies, if the cluster was built with them.
    pub links: Option<Links>,
    pub(crate) slowness: Option<Slowness>,
    program: Program,
    daemon: Mutex<PathBuf>,
    settings: Mutex<Value>,
    agent: Mutex<Option<Child>>,
    http: reqwest::Client,
}

impl Node {
    /// Creates a node without starting it, and writes `settings` to its `patroni.yml`.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn prepare(
        name: &str,
        agent: &Path,
        addresses: Addresses,
        settings: Value,
        program: Program,
        links: Option<Links>,
    ) -> Result<Self> {
        let directory = program.directory.clone();
        let node = Self {
            name: name.to_owned(),
            data_dir: addresses.data_dir,
            postgres: Server { address: addresses.postgres, sockets: directory.clone() },
            rest: addresses.rest,
            links,
            slowness: None,
            program,
            daemon: Mutex::new(agent.to_owned()),
            directory,
            settings: Mutex::new(settings),
            agent: Mutex::new(None),
            http: client()?,
        };
        node.change_file(|_| ())?;
        Ok(node)
    }

    /// Returns the path of the node's configuration file.
    #[must_use]
    pub fn file(&self) -> PathBuf {
        self.directory.join("patroni.yml")
    }

    /// Returns the path of the agent's log.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.directory.join("agent.log")
    }

    /// Returns the contents of the agent's log.
    #[must_use]
    pub fn read_log(&self) -> String {
        fs::read(self.log()).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Returns the contents of the configuration file.
    #[must_use]
    pub fn settings(&self) -> Value {
        lock(&self.settings).clone()
    }

    /// Modifies the configuration file. The agent reads it on its next reload or start.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn change_file(&self, change: impl FnOnce(&mut Value)) -> Result<()> {
        let mut settings = lock(&self.settings);
        change(&mut settings);
        self.program.account.write(&self.file(), &yaml::render(&settings))
    }

    /// Returns a program that runs as this node's user, in the node's directory.
    #[must_use]
    pub fn program(&self, path: &Path) -> Program {
        Program { path: path.to_owned(), arguments: Vec::new(), ..self.program.clone() }
    }

    // ---- the agent

    /// Sets the agent executable for the next start.
    pub fn set_agent(&self, daemon: &Path) {
        daemon.clone_into(&mut lock(&self.daemon));
    }

    /// Starts the agent.
    ///
    /// # Errors
    ///
    /// If the agent is already running or cannot be started.
    pub fn start(&self) -> Result<()> {
        ensure!(!self.is_agent_running(), "the agent of {} runs already", self.name);
        let daemon = self.program(&lock(&self.daemon)).arguments([self.file()]);
        *lock(&self.agent) = Some(daemon.spawn(&self.log())?);
        Ok(())
    }

    /// Whether the agent process is running.
    #[must_use]
    pub fn is_agent_running(&self) -> bool {
        lock(&self.agent).as_mut().is_some_and(|agent| matches!(agent.try_wait(), Ok(None)))
    }

    /// Sends a signal to the agent process only.
    ///
    /// # Errors
    ///
    /// If the agent is not running.
    pub fn signal_agent(&self, signal: Signal) -> Result<()> {
        let pid = lock(&self.agent).as_ref().and_then(Child::id).with_context(|| format!("the agent of {} does not run", self.name))?;
        kill(Pid::from_raw(pid.cast_signed()), signal)?;
        Ok(())
    }

    /// Kills only the agent with `SIGKILL`, and waits for it to exit.
    ///
    /// # Errors
    ///
    /// If the agent is not running.
    pub async fn kill_agent(&self) -> Result<()> {
        self.signal_agent(Signal::SIGKILL)?;
        self.eventually_ended(WAIT_TIMEOUT).await?;
        Ok(())
    }

    /// Stops the agent as an init system would, and returns its exit status.
    ///
    /// # Errors
    ///
    /// If the agent is not running, or does not exit before the timeout.
    pub async fn stop(&self) -> Result<Option<i32>> {
        self.signal_agent(Signal::SIGTERM)?;
        self.eventually_ended(slow::extended(WAIT_TIMEOUT)).await
    }

    /// Waits for the agent to exit. Returns its exit code, or `None` if a signal terminated it.
    ///
    /// # Errors
    ///
    /// If the agent is still running after `limit`.
    pub async fn eventually_ended(&self, limit: Duration) -> Result<Option<i32>> {
        let Some(mut agent) = lock(&self.agent).take() else { return Ok(None) };
        let ended = timeout(limit, agent.wait()).await;
        match ended {
            Ok(status) => Ok(status?.code()),
            Err(_) => {
                *lock(&self.agent) = Some(agent);
                bail!("the agent of {} did not end within {limit:?}; its log ends with\n{}", self.name, tail(&self.log(), 20));
            }
        }
    }

    /// Returns the agent's PID, if it is running.
    #[must_use]
    pub fn agent_pid(&self) -> Option<Pid> {
        lock(&self.agent).as_ref().and_then(Child::id).map(|pid| Pid::from_raw(pid.cast_signed()))
    }

    // ---- PostgreSQL's processes

    /// Returns the postmaster's PID, if it is running.
    #[must_use]
    pub fn postmaster(&self) -> Option<Pid> {
        let file = fs::read_to_string(self.data_dir.join("postmaster.pid")).ok()?;
        let pid = Pid::from_raw(file.lines().next()?.trim().parse().ok()?);
        process::is_alive(pid).then_some(pid)
    }

    /// Returns the PostgreSQL processes whose title contains `kind`, such as `checkpointer` or `walsender`.
    #[must_use]
    pub fn server_processes(&self, kind: &str) -> Vec<Pid> {
        let has_kind = |pid: &Pid| {
            let title = process::command_line(*pid).concat();
            title.strip_prefix("postgres: ").is_some_and(|title| title.split(' ').any(|word| word == kind))
        };
        process::working_in(&self.data_dir).into_iter().filter(has_kind).collect()
    }

    /// Returns the PIDs of this node's running lease guards.
    #[must_use]
    pub fn guards(&self) -> Vec<Pid> {
        let is_guard = |pid: &Pid| process::command_line(*pid).get(1).is_some_and(|word| word == "lease-guard") && process::is_alive(*pid);
        process::working_in(&self.directory).into_iter().filter(is_guard).collect()
    }

    /// Sends a signal to the postmaster process only.
    ///
    /// # Errors
    ///
    /// If no postmaster is running.
    pub fn signal_postmaster(&self, signal: Signal) -> Result<()> {
        let postmaster = self.postmaster().with_context(|| format!("no postmaster runs on {}", self.name))?;
        kill(postmaster, signal)?;
        Ok(())
    }

    /// Shifts the start time in `postmaster.pid` by `seconds`. The agent cannot distinguish this from a wall-clock step.
    ///
    /// # Errors
    ///
    /// If there is no pid file.
    pub fn shift_start_time(&self, seconds: i64) -> Result<()> {
        let path = self.data_dir.join("postmaster.pid");
        let text = fs::read_to_string(&path)?;
        let offset: usize = text.split_inclusive('\n').take(2).map(str::len).sum();
        let started: i64 = text.lines().nth(2).context("the pid file has no start time")?.parse()?;
        // Overwrites in place, because the postmaster reads the file too.
        let file = fs::OpenOptions::new().write(true).open(path)?;
        Ok(file.write_all_at((started + seconds).to_string().as_bytes(), offset as u64)?)
    }

    /// Starts a transaction that keeps a backend busy for `span` and then commits locally. The task returns whether it committed.
    ///
    /// # Errors
    ///
    /// If the backend does not start the statement within five seconds.
    pub async fn busy_backend(&self, span: Duration) -> Result<JoinHandle<bool>> {
        let client = postgres::connect(&self.postgres, TargetSessionAttrs::ReadWrite, Duration::from_secs(5)).await?;
        client.batch_execute("SET synchronous_commit = local; CREATE TEMPORARY TABLE slow (i int)").await?;
        // Unlike `pg_sleep`, a backend that waits for a program does not notice the death of its postmaster.
        let copy = format!("COPY slow FROM PROGRAM 'sleep {}; echo 1'", span.as_secs());
        let committed = tokio::spawn(async move { client.batch_execute(&copy).await.is_ok() });
        poll::until("the backend is busy", Duration::from_secs(5), async || {
            ensure!(!self.server_processes("COPY").is_empty(), "no backend copies");
            Ok(())
        })
        .await?;
        Ok(committed)
    }

    /// Kills the agent, its helpers and PostgreSQL at once, to simulate a power loss.
    ///
    /// # Errors
    ///
    /// If a process survives.
    pub async fn kill(&self) -> Result<()> {
        // Freezes all processes first, so that none reacts to the death of another.
        process::signal_all(&process::working_in(&self.directory), Signal::SIGSTOP);
        poll::until(&format!("nothing runs on {}", self.name), WAIT_TIMEOUT, async || {
            let alive: Vec<_> = process::working_in(&self.directory).into_iter().filter(|pid| process::is_alive(*pid)).collect();
            process::signal_all(&alive, Signal::SIGKILL);
            ensure!(alive.is_empty(), "{alive:?} still run");
            Ok(())
        })
        .await?;
        shared_memory::release(&self.data_dir);
        if let Some(mut agent) = lock(&self.agent).take() {
            let _ = agent.try_wait();
        }
        Ok(())
    }

    /// Returns the creation time of the data directory. A rewind or restart preserves it, and a base backup changes it.
    ///
    /// # Errors
    ///
    /// If the data directory does not exist, or the file system does not record creation times.
    pub fn data_created_at(&self) -> Result<SystemTime> {
        // Checks `PG_VERSION`, because the directory itself survives being emptied and refilled.
        let file = self.data_dir.join("PG_VERSION");
        fs::metadata(&file).and_then(|found| found.created()).with_context(|| format!("when was {} created?", file.display()))
    }

    /// Fills the data volume with a ballast file, and returns its path for later removal. Use this only on nodes that have their own small
    /// file system.
    ///
    /// # Errors
    ///
    /// If the file cannot be created.
    pub fn fill_volume(&self) -> Result<PathBuf> {
        let path = self.data_dir.with_file_name("ballast");
        let mut file = File::create(&path).with_context(|| format!("cannot make {}", path.display()))?;
        for size in [1 << 20, 4096, 1] {
            let block = vec![b'x'; size];
            while file.write_all(&block).is_ok() {}
        }
        Ok(path)
    }

    // ---- slowness

    /// Slows down one kind of work, also if it is already running. With the usual backlog it then takes [`slow::TTLS`] times `ttl`.
    ///
    /// # Errors
    ///
    /// If the cluster was built without `Builder::with_slowness`.
    pub fn slow(&self, kind: Slow) -> Result<()> {
        self.switches()?.switch_on(kind, None)
    }

    /// Like [`Node::slow`], with an explicit delay for each step.
    ///
    /// # Errors
    ///
    /// As [`Node::slow`].
    pub fn slow_by(&self, kind: Slow, step: Duration) -> Result<()> {
        self.switches()?.switch_on(kind, Some(step))
    }

    /// Returns one kind of work to full speed, after its current step.
    ///
    /// # Errors
    ///
    /// As [`Node::slow`].
    pub fn full_speed(&self, kind: Slow) -> Result<()> {
        self.switches()?.switch_off(kind)
    }

    fn switches(&self) -> Result<&Switches> {
        Ok(&self.slowness.as_ref().context("this cluster was built without slowness")?.switches)
    }

    /// Dirties [`DIRTY_BUFFERS`] buffers on this primary, and on each standby once it has replayed that.
    ///
    /// # Errors
    ///
    /// If the node does not accept writes.
    pub async fn dirty_buffers(&self) -> Result<()> {
        // Each row takes a page of its own. The pages are mostly empty, so their images add little WAL.
        self.execute(&format!(
            "CREATE TABLE IF NOT EXISTS dirty_buffers (version int, padding text) WITH (fillfactor = 10, autovacuum_enabled = off); \
             UPDATE dirty_buffers SET version = version + 1; \
             INSERT INTO dirty_buffers SELECT 0, repeat('x', 420) FROM generate_series(1, {DIRTY_BUFFERS}) \
             WHERE NOT EXISTS (TABLE dirty_buffers)"
        ))
        .await
    }

    /// Writes [`BACKLOG_PAGES`] pages of WAL on this primary, without dirtying a buffer.
    ///
    /// # Errors
    ///
    /// If the node does not accept writes.
    pub async fn write_wal_backlog(&self) -> Result<()> {
        let message = "pg_logical_emit_message(true, 'backlog', repeat('x', 8192))";
        self.execute(&format!("SELECT count({message}) FROM generate_series(1, {BACKLOG_PAGES})")).await
    }

    // ---- the REST API

    /// Sends `GET path` to the REST API.
    ///
    /// # Errors
    ///
    /// If there is no response within five seconds.
    pub async fn get(&self, path: &str) -> Result<Response> {
        let request = self.http.get(format!("http://{}{path}", self.rest)).timeout(Duration::from_secs(5));
        send_request(request).await.with_context(|| format!("GET {path} on {}", self.name))
    }

    /// Sends `method path` with a JSON body. Switchovers and restarts respond only when they are complete.
    ///
    /// # Errors
    ///
    /// If there is no response within two minutes.
    pub async fn send(&self, method: &str, path: &str, body: &Value) -> Result<Response> {
        let method = method.parse::<reqwest::Method>()?;
        let what = format!("{method} {path} on {}", self.name);
        let limit = slow::extended(Duration::from_secs(120));
        let request = self.http.request(method, format!("http://{}{path}", self.rest)).json(body).timeout(limit);
        send_request(request).await.with_context(|| what)
    }

    /// Returns the agent's status from `GET /patroni`.
    ///
    /// # Errors
    ///
    /// If there is no response, or the body is not JSON.
    pub async fn status(&self) -> Result<Value> {
        self.get("/patroni").await?.json()
    }

    // ---- SQL

    /// Runs a query on this node's PostgreSQL, and returns the first value as text.
    ///
    /// # Errors
    ///
    /// If the server is unreachable or the query fails.
    pub async fn ask(&self, query: &str) -> Result<String> {
        postgres::ask(&self.postgres, query).await.with_context(|| format!("`{query}` on {}", self.name))
    }

    /// Executes statements on this node's PostgreSQL.
    ///
    /// # Errors
    ///
    /// If the server is unreachable or a statement fails.
    pub async fn execute(&self, statements: &str) -> Result<()> {
        postgres::execute(&self.postgres, statements).await.with_context(|| format!("`{statements}` on {}", self.name))
    }

    /// Returns the timeline that the node is writing, or has last received or replayed.
    ///
    /// # Errors
    ///
    /// If PostgreSQL cannot be reached.
    pub async fn timeline(&self) -> Result<u32> {
        // A standby's control file lags behind, so the WAL receiver's timeline takes precedence.
        let query = "SELECT CASE WHEN pg_is_in_recovery() \
             THEN COALESCE((SELECT received_tli FROM pg_stat_wal_receiver), (SELECT timeline_id FROM pg_control_checkpoint())) \
             ELSE ('x' || substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8))::bit(32)::int END";
        Ok(self.ask(query).await?.parse()?)
    }
}

/// The addresses and data directory of a node.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// PostgreSQL's listen address.
    pub postgres: SocketAddr,
    /// The REST API's listen address.
    pub rest: SocketAddr,
    /// PostgreSQL's data directory.
    pub data_dir: PathBuf,
}

/// Builds a plain HTTP client. It ignores proxy environment variables, and skips the slow parsing of the system's CAs.
pub(crate) fn client() -> Result<reqwest::Client> {
    Ok(reqwest::Client::builder().no_proxy().tls_certs_only([]).build()?)
}

/// Prints the tail of a log, omitting the errors caused by the checker's write probes on standbys.
pub(crate) fn report_tail(log: &Path, lines: usize) {
    let text = tail(log, usize::MAX);
    let kept: Vec<&str> = text.lines().filter(|line| !line.contains("INTO probes") && !line.contains("read-only transaction")).collect();
    eprintln!("---- the end of {}\n{}", log.display(), kept[kept.len().saturating_sub(lines)..].join("\n"));
}

/// Returns the last `lines` lines of a file.
#[must_use]
pub fn tail(path: &Path, lines: usize) -> String {
    let text = fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

async fn send_request(request: reqwest::RequestBuilder) -> Result<Response> {
    let response = request.send().await?;
    Ok(Response { status: response.status().as_u16(), body: response.text().await? })
}

/// Locks a mutex and ignores poisoning: the state left by a panicking test is still useful for diagnostics.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
