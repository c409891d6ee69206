//! Slow mode: a small test cluster whose work takes as long as that of a large one.
//!
//! A library, `delay.c`, is preloaded into each agent and everything that it starts. It delays each step of the work that [`Slow`] lists.
//! A scenario uses it in one of three ways:
//!
//! - With the label `slow` in its attribute, it runs a second time inside [`scope`], which puts its clusters in slow mode.
//! - `Builder::slow_mode` puts one cluster in slow mode. Every kind is then slow on every node, and has a backlog of [`TTLS`] times `ttl`.
//! - `Builder::with_slowness` only loads the library. The scenario then calls `Node::slow` and `Node::dirty_buffers` itself.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::process::Command;
use tokio::sync::watch;

/// The environment variable that runs every scenario in slow mode, whatever its labels.
pub const EVERY_SCENARIO: &str = "QUORATE_TEST_SLOW";

/// How many times `ttl` each kind of slow work takes.
pub const TTLS: u32 = 3;

/// The number of buffers that `Node::dirty_buffers` dirties.
pub const DIRTY_BUFFERS: u32 = 750;

/// The number of WAL pages that `Node::write_wal_backlog` writes.
pub const BACKLOG_PAGES: u32 = 1280;

/// The number of WAL segments in that backlog. In slow mode a segment has 1 MB.
const BACKLOG_SEGMENTS: u32 = BACKLOG_PAGES / 128;

/// The factor by which [`scope`] extends the harness's timeouts.
const TIMEOUT_FACTOR: u32 = 4;

tokio::task_local! {
    static IN_SCOPE: ();
}

/// A kind of work that can be slowed down. Each variant names the step that is delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slow {
    /// Each buffer that a checkpoint or restartpoint writes.
    Checkpoints,
    /// Each page of WAL that a standby or an archive recovery replays.
    Replay,
    /// Each page of WAL that crash recovery replays, also in single-user mode.
    CrashRecovery,
    /// Each file that the archiver archives.
    Archiving,
    /// Each 32 kB that `pg_basebackup` receives on this node, and each file that pgBackRest backs up or restores.
    BaseBackups,
    /// Each 32 kB that `pg_rewind` receives on this node.
    Rewinds,
    /// Each message between the node and an external store, or each flush of its embedded store. The delay is a random part of the step.
    Store,
}

impl Slow {
    /// Every kind.
    pub const ALL: [Self; 7] =
        [Self::Checkpoints, Self::Replay, Self::CrashRecovery, Self::Archiving, Self::BaseBackups, Self::Rewinds, Self::Store];

    /// Returns the name of the file that `delay.c` reads.
    const fn switch(self) -> &'static str {
        match self {
            Self::Checkpoints => "checkpoints",
            Self::Replay => "replay",
            Self::CrashRecovery => "crash-recovery",
            Self::Archiving => "archiving",
            Self::BaseBackups => "base-backups",
            Self::Rewinds => "rewinds",
            Self::Store => "store",
        }
    }

    /// Returns the delay of one step with which the work of a test cluster takes [`TTLS`] times `ttl`. The store remains usable.
    #[must_use]
    pub fn step(self, ttl: Duration) -> Duration {
        let total = ttl * TTLS;
        match self {
            Self::Checkpoints => total / DIRTY_BUFFERS,
            Self::Replay | Self::CrashRecovery => total / BACKLOG_PAGES,
            Self::Archiving => total / BACKLOG_SEGMENTS,
            // A data directory has about 1,000 files and 30 MB.
            Self::BaseBackups => total / 900,
            // A rewind copies about 20 MB, mostly WAL.
            Self::Rewinds => total / 650,
            // One write to the store has several such steps.
            Self::Store => ttl / 60,
        }
    }
}

/// Runs a scenario in slow mode: its clusters are slow, and the harness's timeouts are longer.
pub async fn scope<T>(scenario: impl Future<Output = T>) -> T {
    IN_SCOPE.scope((), scenario).await
}

/// Whether the current scenario runs in slow mode.
#[must_use]
pub fn is_in_scope() -> bool {
    IN_SCOPE.try_with(|()| ()).is_ok() || std::env::var_os(EVERY_SCENARIO).is_some()
}

/// Extends a timeout in slow mode. Use it only for a timeout that ends a hanging test, never for a bound that a test asserts.
#[must_use]
pub fn extended(timeout: Duration) -> Duration {
    if is_in_scope() { timeout * TIMEOUT_FACTOR } else { timeout }
}

/// Compiles the library into `directory`, and returns its path.
pub(crate) async fn build_library(directory: &Path) -> Result<PathBuf> {
    let source = directory.join("delay.c");
    let library = directory.join("delay.so");
    fs::write(&source, include_str!("delay.c"))?;
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-D_GNU_SOURCE", "-o"]).arg(&library).arg(&source).arg("-ldl");
    let output = compiler.output().await.context("cannot start `cc`")?;
    ensure!(output.status.success(), "cannot compile {}: {}", source.display(), String::from_utf8_lossy(&output.stderr));
    Ok(library)
}

/// The switches of one node's slowness.
#[derive(Debug)]
pub(crate) struct Switches {
    directory: PathBuf,
    ttl: Duration,
    /// The longest delay of a message to an external store.
    jitter: watch::Sender<Duration>,
}

impl Switches {
    /// Uses an existing directory. Every kind is switched off at first.
    pub(crate) fn new(directory: PathBuf, ttl: Duration) -> Self {
        Self { directory, ttl, jitter: watch::Sender::default() }
    }

    /// Returns the environment in which a program obeys these switches.
    pub(crate) fn environment(&self, library: &Path) -> [(String, String); 2] {
        // The agent withholds variables that start with `QUORATE_` from its children.
        [("LD_PRELOAD", library), ("SLOW_MODE_SWITCHES", &self.directory)].map(|(name, path)| (name.to_owned(), path.display().to_string()))
    }

    /// Returns the jitter for the proxies between the node and an external store.
    pub(crate) fn jitter(&self) -> watch::Receiver<Duration> {
        self.jitter.subscribe()
    }

    /// Switches `kind` on, with its default step unless `step` is given.
    pub(crate) fn switch_on(&self, kind: Slow, step: Option<Duration>) -> Result<()> {
        let step = step.unwrap_or_else(|| kind.step(self.ttl));
        if kind == Slow::Store {
            self.jitter.send_replace(step);
        }
        Ok(fs::write(self.directory.join(kind.switch()), step.as_micros().to_string())?)
    }

    pub(crate) fn switch_off(&self, kind: Slow) -> Result<()> {
        if kind == Slow::Store {
            self.jitter.send_replace(Duration::ZERO);
        }
        match fs::remove_file(self.directory.join(kind.switch())) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }
}
