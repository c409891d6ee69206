//! `quorate demo`: starts three nodes on this machine, kills the primary, and verifies the failover.

mod client;
mod cluster;
mod host;
mod node;
mod sandbox;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, ValueEnum, ValueHint};
use tokio::time::{Instant, sleep, timeout};

use self::client::Writer;
use self::cluster::{Cluster, TTL};
use self::host::Programs;
use self::node::Node;
use self::sandbox::Sandbox;
use crate::process::signals::Signals;

/// The timeout of each step. A step takes a few seconds on an idle machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The options of `quorate demo`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Exit after the failover instead of keeping the cluster up.
    #[arg(long)]
    once: bool,
    /// The store that holds the leader lock.
    #[arg(long, value_enum, default_value_t = Store::Raft)]
    store: Store,
    /// The directory with PostgreSQL's server programs. By default the demo searches for it.
    #[arg(long, value_name = "DIRECTORY", value_hint = ValueHint::DirPath)]
    bin_dir: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Store {
    /// Embedded Raft: no other server is needed.
    Raft,
    /// A private etcd server: needs `etcd` on the PATH.
    Etcd3,
}

/// The hidden subcommand that runs [`janitor`].
pub(crate) const JANITOR: &str = "demo-janitor";

/// Runs the demo. Call it before any thread is started.
pub(crate) fn run(options: &Options) -> ExitCode {
    exit_code(set_up_and_run(options))
}

/// Runs the process that cleans up after the demo.
pub(crate) fn janitor() -> ExitCode {
    exit_code(sandbox::janitor())
}

fn exit_code(result: Result<()>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    // The terminal may have been closed.
    let _ = writeln!(io::stderr(), "error: {error:#}");
    ExitCode::FAILURE
}

fn set_up_and_run(options: &Options) -> Result<()> {
    let (feature, built) = match options.store {
        Store::Raft => ("raft", cfg!(feature = "raft")),
        Store::Etcd3 => ("etcd", cfg!(feature = "etcd")),
    };
    ensure!(built, "this build does not include that store\n\nhint: build with `--features {feature}`");
    let this = host::ThisProgram::open()?;
    let user = host::drop_privileges()?;
    let programs = Programs::find(options, &user)?;
    let sandbox = Sandbox::create(this)?;
    let report = Report { started: Instant::now() };
    let store = if programs.etcd.is_some() { "etcd" } else { "embedded Raft" };
    print(format_args!("Quorate demo: three nodes with PostgreSQL {}, synchronous replication and {store}.\n", programs.major))?;
    report.step(format_args!("running as user {user} in {}", sandbox.directory().display()))?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let mut signals = Signals::listen()?;
        let cluster = Cluster::configure(&sandbox, programs)?;
        let demo = async {
            show_failover(&cluster, &report).await?;
            if !options.once {
                print(cluster.usage())?;
                std::future::pending::<()>().await;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            result = demo => return result.map_err(|error| anyhow!("{error:#}\n{}", cluster.log_tails())),
            () = signals.stop_requested() => {}
            _ = signals.hangup.recv() => {}
        }
        ensure!(!options.once, "interrupted before the failover was verified");
        Ok(())
    });
    result.and(sandbox.remove())?;
    report.step("stopped all processes and removed all files")
}

async fn show_failover(cluster: &Cluster<'_>, report: &Report) -> Result<()> {
    cluster.start_all()?;
    let old = cluster.wait_for_primary().await?;
    report.step(format_args!("{} initialized the database and is the primary", old.name))?;
    for node in cluster.nodes().iter().filter(|node| node.name != old.name) {
        cluster.wait_until_streaming(node, old).await?;
        report.step(format_args!("{} took a base backup and streams from {}", node.name, old.name))?;
    }
    report.step(format_args!("the status page is at {}", cluster.status_page()))?;
    print(cluster.wait_for_member_table().await?)?;

    let writer = Writer::create(old).await?;
    report.step(format_args!("a client wrote {} rows, and keeps writing to whichever node accepts writes", writer.acknowledged()))?;
    tokio::select! {
        split_brain = writer.run(cluster.nodes()) => return Err(split_brain),
        result = kill_and_rejoin(cluster, old, &writer, report) => result?,
    }
    for node in cluster.nodes() {
        cluster.wait(&format!("{} to have every row", node.name), async || writer.verify(node).await).await?;
    }
    print(cluster.wait_for_member_table().await?)?;
    report.step(format_args!("all three nodes have all {} acknowledged rows; the client never saw two primaries", writer.acknowledged()))
}

async fn kill_and_rejoin(cluster: &Cluster<'_>, old: &Node, writer: &Writer, report: &Report) -> Result<()> {
    cluster.wait("the client to write", async || writer.writes_to(old)).await?;
    let killed = Instant::now();
    cluster.kill(old).await?;
    report.step(format_args!("killed the agent and PostgreSQL of {} with SIGKILL; its leader lock expires within {TTL} s", old.name))?;

    let new = cluster.wait_for_primary().await?;
    report.step(format_args!("{} acquired the leader lock and is the new primary", new.name))?;
    cluster.wait("writes to resume", async || writer.writes_to(new)).await?;
    report.step(format_args!("writes resumed after {:.1} s", killed.elapsed().as_secs_f64()))?;
    writer.verify(new).await?;
    report.step("no acknowledged row is missing")?;

    cluster.start(old)?;
    for node in cluster.nodes().iter().filter(|node| node.name != new.name) {
        cluster.wait_until_streaming(node, new).await?;
    }
    report.step(format_args!("restarted {}; it rejoined as a replica of {}", old.name, new.name))
}

/// Repeats `probe` until it succeeds. On timeout, returns the probe's last error.
async fn poll<T>(what: &str, mut probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let mut last = anyhow!("no response");
    let attempts = async {
        loop {
            match probe().await {
                Ok(value) => return value,
                Err(error) => last = error,
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(STEP_TIMEOUT, attempts).await.map_err(|_| last.context(format!("timed out after {STEP_TIMEOUT:?} waiting for {what}")))
}

/// Prints each step with the elapsed time.
struct Report {
    started: Instant,
}

impl Report {
    fn step(&self, text: impl Display) -> Result<()> {
        print(format_args!("{:6.1} s  {text}", self.started.elapsed().as_secs_f64()))
    }
}

/// Prints a line. Unlike `println!`, does not panic on a closed pipe.
fn print(text: impl Display) -> Result<()> {
    writeln!(io::stdout(), "{text}").context("cannot write to standard output")
}
