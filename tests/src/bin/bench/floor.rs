//! Measures the floor, the baseline without an agent: the same steps run manually on plain PostgreSQL servers with the same settings.
//!
//! The servers run in the nodes of a cluster whose agents are never started. Nothing goes through `pg_ctl`, which polls every 100 ms.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tests::cluster::Builder;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::postgres::{self, SUPERUSER};
use tests::process::Program;
use tests::{Agent, Cluster, Node, checker, pgbench};
use tokio::process::Child;
use tokio::time::{Instant, timeout};
use tokio_postgres::config::TargetSessionAttrs;

use crate::measure::{self, median};

/// The polling interval for a step that is being timed.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The interval between wake-up signals to a candidate that is being promoted.
const WAKE_INTERVAL: Duration = Duration::from_millis(20);

/// The baseline timings for an idle cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measured {
    /// From an empty machine to one streaming replica: initdb, one base backup and two starts.
    pub(crate) first_replica: Duration,
    /// The median of each switchover phase.
    pub(crate) switchover: Switchover,
}

/// The timings of one switchover.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Switchover {
    /// The longest time without an acknowledged write.
    pub(crate) gap: Duration,
    /// From the signal for a fast shutdown to the exit of the postmaster.
    pub(crate) stop: Duration,
    /// From the exit of the postmaster to the end of the candidate's recovery.
    pub(crate) promotion: Duration,
}

impl Switchover {
    /// Prints the rounds, and returns the median of each phase.
    pub(crate) fn summarize(rounds: &[Self]) -> Self {
        let all = |phase: fn(&Self) -> Duration| rounds.iter().map(phase).collect::<Vec<_>>();
        let gaps = all(|round| round.gap);
        println!("{:>8}: switchovers: {}", "floor", measure::in_millis(&gaps));
        Self { gap: median(gaps), stop: median(all(|round| round.stop)), promotion: median(all(|round| round.promotion)) }
    }
}

/// Measures the startup and the given number of switchovers, without load.
pub(crate) async fn unloaded(switchovers: usize) -> Result<Measured> {
    let mut servers = Servers::assemble(measure::builder(Agent::Quorate)).await?;
    let began = Instant::now();
    servers.start_primary().await?;
    servers.add_standby(1).await?;
    let first_replica = began.elapsed();
    servers.add_standby(2).await?;
    servers.begin_writing().await?;
    let mut rounds = Vec::new();
    for _ in 0..switchovers {
        rounds.push(servers.switch_over().await?);
    }
    servers.cluster.finish_unchecked();
    Ok(Measured { first_replica, switchover: Switchover::summarize(&rounds) })
}

/// Plain PostgreSQL servers without agents. The primary role rotates among them.
pub(crate) struct Servers {
    postmasters: Vec<Option<Child>>,
    primary: usize,
    /// Provides the servers' directories, addresses and settings.
    pub(crate) cluster: Cluster,
}

impl Servers {
    /// Prepares the nodes, and starts no server.
    pub(crate) async fn assemble(builder: Builder) -> Result<Self> {
        let cluster = builder.assemble().await?;
        Ok(Self { postmasters: cluster.nodes().iter().map(|_| None).collect(), primary: 0, cluster })
    }

    /// Starts all servers, with pgbench's tables at this scale.
    pub(crate) async fn with_tables(builder: Builder, scale: u32) -> Result<Self> {
        let mut servers = Self::assemble(builder).await?;
        servers.start_primary().await?;
        pgbench::initialize(&servers.cluster, servers.primary(), scale).await?;
        for index in 1..servers.postmasters.len() {
            servers.add_standby(index).await?;
        }
        Ok(servers)
    }

    pub(crate) fn primary(&self) -> &Node {
        &self.cluster.nodes()[self.primary]
    }

    /// Starts the client whose writes `switch_over` times.
    pub(crate) async fn begin_writing(&mut self) -> Result<()> {
        self.primary().execute(checker::TABLES).await?;
        self.cluster.start_checker().await
    }

    /// Performs one complete switchover, and returns once both standbys are streaming again.
    pub(crate) async fn switch_over(&mut self) -> Result<Switchover> {
        let began = Instant::now();
        self.primary().execute("CHECKPOINT").await?;
        let (stop, promotion) = self.stop_and_promote().await?;
        self.cluster.eventually_writes().await?;
        let gap = self.cluster.history()?.longest_gap_since(began);
        self.rejoin().await?;
        Ok(Switchover { gap, stop, promotion })
    }

    /// Stops the primary and promotes the next server. Returns how long each took.
    pub(crate) async fn stop_and_promote(&mut self) -> Result<(Duration, Duration)> {
        let next = (self.primary + 1) % self.postmasters.len();
        let candidate = postgres::connect(&self.cluster.nodes()[next].postgres, TargetSessionAttrs::Any, WAIT_TIMEOUT).await?;

        let began = Instant::now();
        // A fast shutdown ends only after the standbys have flushed all WAL.
        self.stop(&[self.primary]).await?;
        let stop = began.elapsed();

        candidate.batch_execute("SELECT pg_promote(wait => false)").await?;
        let mut wake_at = Instant::now() + POLL_INTERVAL;
        poll::every(POLL_INTERVAL, "the candidate is promoted", WAIT_TIMEOUT, async || {
            let recovering: bool = candidate.query_one("SELECT pg_is_in_recovery()", &[]).await?.try_get(0)?;
            // A startup process that has just begun to wait for WAL would see the request only after five seconds.
            if recovering && wake_at <= Instant::now() {
                wake_at = Instant::now() + WAKE_INTERVAL;
                self.cluster.nodes()[next].signal_postmaster(Signal::SIGHUP)?;
            }
            ensure!(!recovering, "it is in recovery");
            Ok(())
        })
        .await?;
        self.primary = next;
        Ok((stop, began.elapsed() - stop))
    }

    /// Stops these servers at the same time.
    pub(crate) async fn stop(&mut self, indexes: &[usize]) -> Result<()> {
        indexes.iter().try_for_each(|index| self.cluster.nodes()[*index].signal_postmaster(Signal::SIGINT))?;
        for index in indexes {
            let mut postmaster = self.postmasters[*index].take().context("the server is not running")?;
            let status = timeout(WAIT_TIMEOUT, postmaster.wait()).await.context("the server does not stop")??;
            ensure!(status.success(), "the server stopped with {status}");
        }
        Ok(())
    }

    /// Points the other servers at the primary, the former primary included, and waits until they stream.
    pub(crate) async fn rejoin(&mut self) -> Result<()> {
        let primary = self.primary;
        let standbys: Vec<usize> = (0..self.postmasters.len()).filter(|index| *index != primary).collect();
        for &index in &standbys {
            self.follow(index)?;
        }
        for index in standbys {
            self.eventually_streams(index).await?;
        }
        Ok(())
    }

    pub(crate) async fn initdb(&self, bin_dir: &Path, data: &Path) -> Result<()> {
        let node = self.primary();
        let password = node.directory.join("password");
        self.cluster.sandbox().account().write(&password, SUPERUSER.1)?;
        let initdb = node
            .program(&bin_dir.join("initdb"))
            .arguments(["--encoding=UTF8", "--locale=C.UTF-8", "--data-checksums", "--auth-local=trust", "--auth-host=scram-sha-256"])
            .arguments(["--username", SUPERUSER.0, "--pwfile"])
            .arguments([&password, data]);
        initdb.run().await?.success().map(drop)
    }

    /// Starts the primary, running `initdb` first if it has no data.
    pub(crate) async fn start_primary(&mut self) -> Result<()> {
        if !self.primary().data_dir.join("PG_VERSION").exists() {
            self.initdb(&bin_dir(self.primary())?, &self.primary().data_dir).await?;
        }
        self.start(self.primary)?;
        poll::every(POLL_INTERVAL * 5, "the primary answers", WAIT_TIMEOUT, async || self.primary().execute("SELECT").await).await
    }

    async fn add_standby(&mut self, index: usize) -> Result<()> {
        let source = postgres::conninfo(self.primary().postgres.address);
        let backup = program(&self.cluster.nodes()[index], "pg_basebackup")?.arguments(["--checkpoint=fast", "--dbname", &source]);
        backup.run().await?.success()?;
        self.follow(index)?;
        self.eventually_streams(index).await
    }

    /// Configures a server as a standby of the primary, and reloads or starts it.
    fn follow(&mut self, index: usize) -> Result<()> {
        let (node, account) = (&self.cluster.nodes()[index], self.cluster.sandbox().account());
        let source = postgres::conninfo(self.primary().postgres.address);
        let setting = format!("primary_conninfo = '{source} application_name={}'\n", node.name);
        account.write(&node.data_dir.join("postgresql.auto.conf"), &setting)?;
        account.write(&node.data_dir.join("standby.signal"), "")?;
        if self.postmasters[index].is_some() { node.signal_postmaster(Signal::SIGHUP) } else { self.start(index) }
    }

    /// Starts a postmaster with the parameters that an agent would give it. Its output goes to the agent's log file.
    fn start(&mut self, index: usize) -> Result<()> {
        let node = &self.cluster.nodes()[index];
        let (settings, address) = (node.settings(), node.postgres.address);
        let mut options = vec![format!("--listen_addresses={}", address.ip()), format!("--port={}", address.port())];
        // Both agents turn this on by default.
        options.push("--wal_log_hints=on".to_owned());
        for section in [&settings["bootstrap"]["dcs"], &settings] {
            for (name, value) in section["postgresql"]["parameters"].as_object().into_iter().flatten() {
                options.push(format!("--{name}={}", value.as_str().map_or_else(|| value.to_string(), str::to_owned)));
            }
        }
        let postmaster = program(node, "postgres")?.arguments(options).spawn(&node.log())?;
        self.postmasters[index] = Some(postmaster);
        Ok(())
    }

    async fn eventually_streams(&self, index: usize) -> Result<()> {
        let name = &self.cluster.nodes()[index].name;
        let primary = postgres::connect(&self.primary().postgres, TargetSessionAttrs::Any, WAIT_TIMEOUT).await?;
        let query = "SELECT FROM pg_stat_replication WHERE application_name = $1 AND state = 'streaming'";
        poll::every(POLL_INTERVAL * 5, &format!("{name} streams"), WAIT_TIMEOUT, async || {
            ensure!(primary.execute(query, &[name]).await? > 0, "it does not");
            Ok(())
        })
        .await
    }
}

fn bin_dir(node: &Node) -> Result<PathBuf> {
    node.settings()["postgresql"]["bin_dir"].as_str().map(PathBuf::from).context("the node has no `bin_dir`")
}

/// Returns an invocation of a PostgreSQL program on this node's data directory.
fn program(node: &Node, name: &str) -> Result<Program> {
    Ok(node.program(&bin_dir(node)?.join(name)).arguments(["-D"]).arguments([&node.data_dir]))
}
