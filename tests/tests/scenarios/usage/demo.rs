//! `quorate demo` verifies a failover, and cleans up however it exits.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::{self, Account, Program};
use tests::{Agent, StoreKind, postgres, skip};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

struct Demo {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
    directory: PathBuf,
}

impl Demo {
    async fn start(options: &[&str]) -> Result<Self> {
        let mut command = Command::new(Agent::Quorate.daemon()?);
        command.args(["demo", "--bin-dir"]).arg(postgres::bin_dir()?).args(options);
        // The settings of a real cluster must not reach the nodes.
        command.env("PATRONI_NAME", "production").env("PATRONI_POSTGRESQL_DATA_DIR", "/nonexistent");
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let output = BufReader::new(child.stdout.take().context("a pipe")?).lines();
        let mut demo = Self { child, output, directory: PathBuf::new() };
        demo.directory = demo.line_with("running as user").await?.split_once(" in ").context("a directory")?.1.into();
        Ok(demo)
    }

    async fn line_with(&mut self, text: &str) -> Result<String> {
        while let Some(line) = self.output.next_line().await? {
            println!("{line}");
            if line.contains(text) {
                return Ok(line);
            }
        }
        bail!("the demo ended without printing {text:?}")
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill(Pid::from_raw(self.child.id().context("it runs")?.cast_signed()), signal)?)
    }

    fn ensure_cleaned_up(&self) -> Result<()> {
        ensure!(!self.directory.exists(), "{} exists", self.directory.display());
        let left = process::working_in(&self.directory);
        ensure!(left.is_empty(), "{left:?} still run");
        Ok(())
    }
}

#[scenario(extended)]
async fn demo_keeps_running_after_failover_until_interrupted() -> Result<()> {
    let mut demo = Demo::start(&[]).await?;
    demo.line_with("all three nodes have all").await?;
    let suggested = demo.line_with("patroni.yml list").await?;
    demo.line_with("Ctrl-C").await?;
    let listed = Command::new("sh").args(["-c", &suggested]).output().await?;
    ensure!(String::from_utf8_lossy(&listed.stdout).contains("Leader"), "{listed:?}");
    demo.signal(Signal::SIGINT)?;
    ensure!(demo.child.wait().await?.success());
    demo.ensure_cleaned_up()
}

#[scenario(extended)]
async fn demo_runs_once_on_etcd() -> Result<()> {
    if skip::unless_store_available(StoreKind::Etcd)? {
        return Ok(());
    }
    let mut demo = Demo::start(&["--once", "--store", "etcd3"]).await?;
    demo.line_with("all three nodes have all").await?;
    ensure!(demo.child.wait().await?.success());
    demo.ensure_cleaned_up()
}

/// The cleanup spares unrelated processes whose working directory is the demo's.
#[scenario(ci)]
async fn demo_cleans_up_after_sigkill() -> Result<()> {
    let mut demo = Demo::start(&["--once"]).await?;
    demo.line_with("is the primary").await?;
    let shell = Program::new(Path::new("/bin/cat"), &demo.directory, &Account::unprivileged()?);
    let mut shell = shell.command().stdin(Stdio::piped()).spawn()?;
    demo.signal(Signal::SIGKILL)?;
    poll::until("the directory is removed", WAIT_TIMEOUT, async || {
        ensure!(!demo.directory.exists());
        Ok(())
    })
    .await?;
    ensure!(shell.wait().await?.success(), "the cleanup killed a process of the user");
    demo.ensure_cleaned_up()
}

#[scenario(ci, no_cluster)]
async fn demo_reports_missing_postgres_binary() -> Result<()> {
    let output = Command::new(Agent::Quorate.daemon()?).args(["demo", "--bin-dir", "/etc"]).output().await?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(1) && message.contains("--bin-dir /etc: it has no executable `postgres`"), "{output:?}");
    Ok(())
}
