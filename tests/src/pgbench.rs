//! Generates load with pgbench, and parses its per-transaction log.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::process::Child;
use tokio::time::timeout;

use crate::poll::{self, WAIT_TIMEOUT};
use crate::process::{self, Program};
use crate::{Cluster, Node, postgres};

/// The dynamic configuration for this scale: the tables fit in the buffers, and no checkpoint cleans them before a switchover does.
pub fn settings(scale: u32) -> Value {
    let parameters = json!({"shared_buffers": format!("{}MB", 128 + 16 * scale), "max_wal_size": "4GB", "wal_keep_size": "512MB"});
    // At this rate of writes a healthy standby can be more than the default of 1 MB behind.
    json!({"maximum_lag_on_failover": 1 << 30, "postgresql": {"parameters": parameters}})
}

/// Returns a pgbench invocation with `arguments` against the server at `address`.
pub fn program(cluster: &Cluster, address: SocketAddr, arguments: &[&str]) -> Result<Program> {
    program_on(cluster, address, "postgres", arguments)
}

fn program_on(cluster: &Cluster, address: SocketAddr, database: &str, arguments: &[&str]) -> Result<Program> {
    let program = Program::new(&postgres::bin_dir()?.join("pgbench"), &cluster.sandbox().make("pgbench")?, cluster.sandbox().account());
    Ok(program.arguments(arguments).arguments([format!("{} dbname={database}", postgres::conninfo(address))]))
}

/// Creates and fills the tables.
pub async fn initialize(cluster: &Cluster, primary: &Node, scale: u32) -> Result<()> {
    let pgbench = program(cluster, primary.postgres.address, &["--initialize", "--init-steps=dtGvp", &format!("--scale={scale}")])?;
    pgbench.run().await?.success().context("pgbench could not initialize")?;
    Ok(())
}

/// A running pgbench that does not retry. It is killed when this is dropped.
pub struct Load {
    child: Child,
    pid: Pid,
    /// The transaction log, with one line per transaction.
    log: PathBuf,
    output: PathBuf,
}

/// The results of one pgbench run.
pub struct Outcome {
    /// The completion time of each acknowledged transaction, in ascending order.
    pub completed: Vec<SystemTime>,
    /// Transactions that ended with an error.
    pub failed: usize,
    /// The output, if pgbench did not exit with status 0.
    pub aborted: Option<String>,
}

impl Load {
    /// Starts pgbench, and waits for its first transactions.
    pub async fn start(cluster: &Cluster, address: SocketAddr, clients: usize) -> Result<Self> {
        Self::start_on(cluster, address, "postgres", &[&format!("--client={clients}")]).await
    }

    /// Like [`Load::start`], with an explicit database and options.
    pub async fn start_on(cluster: &Cluster, address: SocketAddr, database: &str, options: &[&str]) -> Result<Self> {
        // `--time` installs the handler for the SIGALRM that `finish` sends. `--no-vacuum` keeps the rows of `pgbench_history`.
        let pgbench = program_on(cluster, address, database, &[&["--no-vacuum", "--time=86400", "--log"], options].concat())?;
        let output = pgbench.directory.join(format!("{address}-{database}.out"));
        let child = pgbench.spawn(&output)?;
        let pid = Pid::from_raw(child.id().context("pgbench has exited")?.cast_signed());
        let load = Self { child, pid, log: pgbench.directory.join(format!("pgbench_log.{pid}")), output };
        load.eventually_progresses().await?;
        Ok(load)
    }

    /// Whether pgbench is running. It exits when its last client has aborted.
    pub fn is_running(&self) -> bool {
        process::is_alive(self.pid)
    }

    /// Waits until more transactions have completed or pgbench has exited. The log is buffered, so this takes about 100 transactions.
    pub async fn eventually_progresses(&self) -> Result<()> {
        let size = || fs::metadata(&self.log).map_or(0, |log| log.len());
        let before = size();
        poll::until("pgbench completes transactions", WAIT_TIMEOUT, async || {
            ensure!(size() > before || !self.is_running(), "its log has {before} bytes as before");
            Ok(())
        })
        .await
    }

    /// Lets each client finish its transaction and exit, so that the log has exactly the acknowledged transactions.
    pub async fn finish(mut self) -> Result<Outcome> {
        kill(self.pid, Signal::SIGALRM)?;
        let status = timeout(WAIT_TIMEOUT, self.child.wait()).await.context("pgbench does not exit")??;
        let output = fs::read_to_string(&self.output)?;
        let log = fs::read_to_string(&self.log).with_context(|| format!("pgbench wrote no log:\n{output}"))?;
        let transactions = log.lines().map(completion).collect::<Result<Vec<_>>>()?;
        let mut completed: Vec<SystemTime> = transactions.iter().flatten().copied().collect();
        completed.sort();
        // Only serialization failures and deadlocks are logged. Any other error aborts the client.
        let aborts = output.lines().filter(|line| line.contains("client ") && line.contains(" aborted")).count();
        let failed = transactions.len() - completed.len() + aborts;
        Ok(Outcome { completed, failed, aborted: (!status.success()).then_some(output) })
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.child.start_kill();
    }
}

/// Parses the completion time from a log line. Returns `None` if the transaction failed.
fn completion(line: &str) -> Result<Option<SystemTime>> {
    let fields: Vec<&str> = line.split(' ').collect();
    let [_client, _number, latency, _script, seconds, micros, ..] = fields[..] else { bail!("unexpected line in pgbench's log: {line:?}") };
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.parse()?) + Duration::from_micros(micros.parse()?);
    Ok(latency.parse::<u64>().is_ok().then_some(time))
}

impl Outcome {
    /// For each of the ascending `starts`, returns the longest gap between completed transactions that ended before the next start.
    pub fn holds(&self, starts: &[SystemTime]) -> Vec<Duration> {
        let mut holds = vec![Duration::ZERO; starts.len()];
        for (before, after) in self.completed.iter().zip(self.completed.iter().skip(1)) {
            if let Some(round) = starts.partition_point(|start| start < after).checked_sub(1) {
                holds[round] = holds[round].max(after.duration_since(*before).unwrap_or_default());
            }
        }
        holds
    }
}
