//! One node: an agent, the PostgreSQL it looks after, and what can be done to them.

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

use crate::poll::{self, PATIENCE};
use crate::postgres::{self, Server};
use crate::process::{self, Program};
use crate::proxy::Proxy;
use crate::shared_memory;
use crate::yaml;

/// The answer to a request.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The HTTP status.
    pub status: u16,
    /// The body, as it came.
    pub body: String,
}

impl Answer {
    /// The body, which is JSON.
    ///
    /// # Errors
    ///
    /// If it is not.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.body).with_context(|| format!("status {}, body {:?}", self.status, self.body))
    }
}

/// The proxies around a node whose links can be cut.
#[derive(Debug)]
pub struct Links {
    /// From the node to each server of the store, if it has servers.
    pub store: Vec<Proxy>,
    /// From others to the node's REST API and PostgreSQL.
    pub inbound: [Proxy; 2],
}

/// One member of a cluster.
#[derive(Debug)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Everything it has.
    pub directory: PathBuf,
    /// PostgreSQL's data.
    pub data_dir: PathBuf,
    /// PostgreSQL itself, without a proxy.
    pub postgres: Server,
    /// The REST API itself, without a proxy.
    pub rest: SocketAddr,
    /// The proxies, if the cluster was built with them.
    pub links: Option<Links>,
    program: Program,
    daemon: Mutex<PathBuf>,
    settings: Mutex<Value>,
    agent: Mutex<Option<Child>>,
    http: reqwest::Client,
}

impl Node {
    /// A node that does not run yet. The settings are written to its `patroni.yml`.
    ///
    /// # Errors
    ///
    /// If they cannot be written.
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

    /// The node's configuration file.
    #[must_use]
    pub fn file(&self) -> PathBuf {
        self.directory.join("patroni.yml")
    }

    /// The agent's output.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.directory.join("agent.log")
    }

    /// Everything the agent has said.
    #[must_use]
    pub fn read_log(&self) -> String {
        fs::read(self.log()).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// The content of the configuration file.
    #[must_use]
    pub fn settings(&self) -> Value {
        lock(&self.settings).clone()
    }

    /// Changes the configuration file; the agent reads it when it is told to, or starts.
    ///
    /// # Errors
    ///
    /// If it cannot be written.
    pub fn change_file(&self, change: impl FnOnce(&mut Value)) -> Result<()> {
        let mut settings = lock(&self.settings);
        change(&mut settings);
        self.program.account.write(&self.file(), &yaml::render(&settings))
    }

    /// A program that runs as this node's user, in its directory.
    #[must_use]
    pub fn program(&self, path: &Path) -> Program {
        Program { path: path.to_owned(), arguments: Vec::new(), ..self.program.clone() }
    }

    // ---- the agent

    /// Lets another program be the agent, from its next start on.
    pub fn set_agent(&self, daemon: &Path) {
        daemon.clone_into(&mut lock(&self.daemon));
    }

    /// Starts the agent.
    ///
    /// # Errors
    ///
    /// If it runs already or cannot be started.
    pub fn start(&self) -> Result<()> {
        ensure!(!self.is_agent_running(), "the agent of {} runs already", self.name);
        let daemon = self.program(&lock(&self.daemon)).arguments([self.file()]);
        *lock(&self.agent) = Some(daemon.spawn(&self.log())?);
        Ok(())
    }

    /// Whether the agent's process is there.
    #[must_use]
    pub fn is_agent_running(&self) -> bool {
        lock(&self.agent).as_mut().is_some_and(|agent| matches!(agent.try_wait(), Ok(None)))
    }

    /// Sends a signal to the agent alone.
    ///
    /// # Errors
    ///
    /// If it does not run.
    pub fn signal_agent(&self, signal: Signal) -> Result<()> {
        let pid = lock(&self.agent).as_ref().and_then(Child::id).with_context(|| format!("the agent of {} does not run", self.name))?;
        kill(Pid::from_raw(pid.cast_signed()), signal)?;
        Ok(())
    }

    /// Kills the agent alone, so that it can do nothing more.
    ///
    /// # Errors
    ///
    /// If it does not run.
    pub async fn kill_agent(&self) -> Result<()> {
        self.signal_agent(Signal::SIGKILL)?;
        self.eventually_ended(PATIENCE).await?;
        Ok(())
    }

    /// Stops the agent as an init system would, and returns its exit status.
    ///
    /// # Errors
    ///
    /// If it does not run, or does not end.
    pub async fn stop(&self) -> Result<Option<i32>> {
        self.signal_agent(Signal::SIGTERM)?;
        self.eventually_ended(PATIENCE).await
    }

    /// Waits for the end of the agent's process, and returns its exit status if it was not a signal.
    ///
    /// # Errors
    ///
    /// If it goes on for longer than `limit`.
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

    /// The process id of the agent, if it runs.
    #[must_use]
    pub fn agent_pid(&self) -> Option<Pid> {
        lock(&self.agent).as_ref().and_then(Child::id).map(|pid| Pid::from_raw(pid.cast_signed()))
    }

    // ---- PostgreSQL's processes

    /// The postmaster, if there is one.
    #[must_use]
    pub fn postmaster(&self) -> Option<Pid> {
        let file = fs::read_to_string(self.data_dir.join("postmaster.pid")).ok()?;
        let pid = Pid::from_raw(file.lines().next()?.trim().parse().ok()?);
        process::is_alive(pid).then_some(pid)
    }

    /// The server's processes of a kind, by the title that PostgreSQL gives them: `checkpointer`, `walsender` and so on.
    #[must_use]
    pub fn server_processes(&self, kind: &str) -> Vec<Pid> {
        let is_one = |pid: &Pid| {
            let title = process::command_line(*pid).concat();
            title.strip_prefix("postgres: ").is_some_and(|title| title.split(' ').any(|word| word == kind))
        };
        process::working_in(&self.data_dir).into_iter().filter(is_one).collect()
    }

    /// The lease guards that run for this node.
    #[must_use]
    pub fn guards(&self) -> Vec<Pid> {
        let is_guard = |pid: &Pid| process::command_line(*pid).get(1).is_some_and(|word| word == "lease-guard") && process::is_alive(*pid);
        process::working_in(&self.directory).into_iter().filter(is_guard).collect()
    }

    /// Sends a signal to the postmaster alone.
    ///
    /// # Errors
    ///
    /// If there is none.
    pub fn signal_postmaster(&self, signal: Signal) -> Result<()> {
        let postmaster = self.postmaster().with_context(|| format!("no postmaster runs on {}", self.name))?;
        kill(postmaster, signal)?;
        Ok(())
    }

    /// Moves the start time in `postmaster.pid` by `seconds`. To an agent this is the same as a step of the wall clock.
    ///
    /// # Errors
    ///
    /// If there is no pid file.
    pub fn shift_start_time(&self, seconds: i64) -> Result<()> {
        let path = self.data_dir.join("postmaster.pid");
        let text = fs::read_to_string(&path)?;
        let offset: usize = text.split_inclusive('\n').take(2).map(str::len).sum();
        let started: i64 = text.lines().nth(2).context("the pid file has no start time")?.parse()?;
        // In place, because the postmaster reads the file too.
        let file = fs::OpenOptions::new().write(true).open(path)?;
        Ok(file.write_all_at((started + seconds).to_string().as_bytes(), offset as u64)?)
    }

    /// Starts a transaction that keeps a backend busy for `span` and then commits locally. The task returns whether it committed.
    ///
    /// # Errors
    ///
    /// If the backend does not get busy.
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

    /// Kills everything on the node at once, as losing power does: agent, its helpers, PostgreSQL.
    ///
    /// # Errors
    ///
    /// If something survives.
    pub async fn kill(&self) -> Result<()> {
        // Stopped first, nothing reacts to the death of anything else.
        process::signal_all(&process::working_in(&self.directory), Signal::SIGSTOP);
        poll::until(&format!("nothing runs on {}", self.name), PATIENCE, async || {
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

    /// When the data directory came into being. Rewinding and restarting keep it; a base backup makes a new one.
    ///
    /// # Errors
    ///
    /// If there is none, or the file system does not know.
    pub fn data_born(&self) -> Result<SystemTime> {
        // The directory itself may be emptied and filled again; its oldest file cannot.
        let file = self.data_dir.join("PG_VERSION");
        fs::metadata(&file).and_then(|found| found.created()).with_context(|| format!("when was {} created?", file.display()))
    }

    /// Writes beside the data until nothing fits any more, and returns the file that is to be removed again. For nodes with a small file system
    /// of their own only.
    ///
    /// # Errors
    ///
    /// If no file can be made.
    pub fn fill_volume(&self) -> Result<PathBuf> {
        let path = self.data_dir.with_file_name("ballast");
        let mut file = File::create(&path).with_context(|| format!("cannot make {}", path.display()))?;
        for size in [1 << 20, 4096, 1] {
            let block = vec![b'x'; size];
            while file.write_all(&block).is_ok() {}
        }
        Ok(path)
    }

    // ---- the REST API

    /// `GET path`.
    ///
    /// # Errors
    ///
    /// If there is no answer within five seconds.
    pub async fn get(&self, path: &str) -> Result<Answer> {
        let request = self.http.get(format!("http://{}{path}", self.rest)).timeout(Duration::from_secs(5));
        answer(request).await.with_context(|| format!("GET {path} on {}", self.name))
    }

    /// `method path` with a JSON body; switchovers and restarts answer when they are done.
    ///
    /// # Errors
    ///
    /// If there is no answer within two minutes.
    pub async fn send(&self, method: &str, path: &str, body: &Value) -> Result<Answer> {
        let method = method.parse::<reqwest::Method>()?;
        let what = format!("{method} {path} on {}", self.name);
        let request = self.http.request(method, format!("http://{}{path}", self.rest)).json(body).timeout(Duration::from_secs(120));
        answer(request).await.with_context(|| what)
    }

    /// `GET /patroni`: what the agent says of itself.
    ///
    /// # Errors
    ///
    /// If there is no answer, or it is not JSON.
    pub async fn status(&self) -> Result<Value> {
        self.get("/patroni").await?.json()
    }

    // ---- SQL

    /// One value from this node's PostgreSQL.
    ///
    /// # Errors
    ///
    /// If it cannot be reached or refuses.
    pub async fn ask(&self, query: &str) -> Result<String> {
        postgres::ask(&self.postgres, query).await.with_context(|| format!("`{query}` on {}", self.name))
    }

    /// Carries out statements on this node's PostgreSQL.
    ///
    /// # Errors
    ///
    /// If it cannot be reached or refuses.
    pub async fn execute(&self, statements: &str) -> Result<()> {
        postgres::execute(&self.postgres, statements).await.with_context(|| format!("`{statements}` on {}", self.name))
    }

    /// The timeline that the node writes, or last received or replayed.
    ///
    /// # Errors
    ///
    /// If PostgreSQL cannot be reached.
    pub async fn timeline(&self) -> Result<u32> {
        // What a standby's control file says lags behind; what its WAL receiver says is current.
        let query = "SELECT CASE WHEN pg_is_in_recovery() \
             THEN COALESCE((SELECT received_tli FROM pg_stat_wal_receiver), (SELECT timeline_id FROM pg_control_checkpoint())) \
             ELSE ('x' || substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8))::bit(32)::int END";
        Ok(self.ask(query).await?.parse()?)
    }
}

/// Where a node is.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// Where PostgreSQL listens.
    pub postgres: SocketAddr,
    /// Where the REST API listens.
    pub rest: SocketAddr,
    /// PostgreSQL's data.
    pub data_dir: PathBuf,
}

/// A client for plain HTTP. It ignores the environment's proxy, and skips the slow parsing of the system's CAs.
pub(crate) fn client() -> Result<reqwest::Client> {
    Ok(reqwest::Client::builder().no_proxy().tls_certs_only([]).build()?)
}

/// Prints the end of a log, without the writes that the checker has tried on a standby.
pub(crate) fn report_tail(log: &Path, lines: usize) {
    let text = tail(log, usize::MAX);
    let kept: Vec<&str> = text.lines().filter(|line| !line.contains("INTO probes") && !line.contains("read-only transaction")).collect();
    eprintln!("---- the end of {}\n{}", log.display(), kept[kept.len().saturating_sub(lines)..].join("\n"));
}

/// The last lines of a file.
#[must_use]
pub fn tail(path: &Path, lines: usize) -> String {
    let text = fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

async fn answer(request: reqwest::RequestBuilder) -> Result<Answer> {
    let response = request.send().await?;
    Ok(Answer { status: response.status().as_u16(), body: response.text().await? })
}

/// What a panicking test left behind is still good enough to be looked at.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
