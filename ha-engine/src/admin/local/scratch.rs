//! Runs the programs of an operation in a temporary directory, and terminates any that remain from an earlier step.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use dcs_core::Deadline;
use nix::sys::signal::Signal;
use tempfile::TempDir;

use super::output::errors_in;
use crate::cancel::Cancel;
use crate::postgres::process::postmaster::{PidFile, Process, is_of_kind};
use crate::postgres::process::runner::{Finished, Program};
use crate::postgres::process::{processes, server_processes};
use crate::postgres::{PROGRAM_TIMEOUT, blocking};
use crate::stall::Stall;

/// The environment variable by which the next agent process finds programs that outlived this one. Its value is the scratch directory.
const TAG: &str = "QUORATE_SCRATCH";

pub(in crate::admin) const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How long the fast shutdown of a leftover server may make no progress, and how long the immediate shutdown may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a private server may take to start on cleanly stopped data, or make no progress in its shutdown. This is `pg_ctl`'s default.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A directory for temporary data, and the connection details of the servers that run there.
#[derive(Clone, Debug)]
pub(in crate::admin) struct Scratch {
    pub(in crate::admin) directory: PathBuf,
    /// The socket directory. It is outside `directory`, because the path of a socket must be short.
    sockets: Arc<TempDir>,
    pub(in crate::admin) user: String,
}

impl Scratch {
    /// Prepares `directory`. The servers that run there accept `user` without a password.
    pub(in crate::admin) async fn new(directory: &Path, user: &str) -> Result<Self> {
        let (directory, user) = (directory.to_owned(), user.to_owned());
        blocking(move || {
            for (file, text) in [("pg_hba.conf", "local all all trust\n"), ("pg_ident.conf", "")] {
                fs::write(directory.join(file), text).with_context(|| format!("cannot write to {}", directory.display()))?;
            }
            let private =
                |parent: &Path| tempfile::Builder::new().prefix("quorate.").permissions(Permissions::from_mode(0o700)).tempdir_in(parent);
            let sockets = private(&std::env::temp_dir()).or_else(|_| private(Path::new("/dev/shm")))?;
            Ok(Self { directory, sockets: Arc::new(sockets), user })
        })
        .await
    }

    pub(in crate::admin) fn sockets(&self) -> &Path {
        self.sockets.path()
    }

    pub(in crate::admin) async fn run(&self, name: &str, program: Program, cancel: &Cancel) -> Result<Finished> {
        run(&self.directory, name, program, cancel).await
    }

    /// Runs a short program that only prints information, with a timeout.
    pub(in crate::admin) async fn run_with_timeout(&self, name: &str, program: Program) -> Result<Finished> {
        Deadline::after(PROGRAM_TIMEOUT).bound("a program", self.run(name, program, &Cancel::never())).await?
    }
}

/// Returns `program`, tagged and set up to run in the scratch `directory`.
pub(in crate::admin) fn tagged(directory: &Path, program: Program) -> Program {
    // Clear `NOTIFY_SOCKET`, so that systemd does not mistake a server's exit for the agent's.
    program.in_directory(directory).env(TAG, directory).env("NOTIFY_SOCKET", "")
}

/// Runs `program` in the scratch `directory`. Error messages refer to it as `name`.
pub(in crate::admin) async fn run(directory: &Path, name: &str, program: Program, cancel: &Cancel) -> Result<Finished> {
    let done = tagged(directory, program).run(cancel, None).await?;
    ensure!(done.success(), "{name} exited with code {}: {}", done.code(), errors_in(&format!("{}\n{}", done.stdout, done.stderr)));
    Ok(done)
}

/// Returns the PIDs of the programs that are tagged with the scratch `directory`. Blocks.
pub(in crate::admin) fn tagged_pids(directory: &Path) -> impl Iterator<Item = i32> {
    let tag = format!("{TAG}={}", directory.display());
    let has_tag = move |all: Vec<u8>| all.split(|byte| *byte == 0).any(|variable| variable == tag.as_bytes());
    processes::pids().filter(move |pid| fs::read(format!("/proc/{pid}/environ")).is_ok_and(&has_tag))
}

/// Runs `work`, and fails if the server of one of `data_dirs` stalls in a start or a shutdown. `work` must be safe to drop.
pub(in crate::admin) async fn unless_stuck<T>(data_dirs: &[&Path], work: impl Future<Output = Result<T>>) -> Result<T> {
    let watch = async {
        let mut stall = Stall::default();
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let data_dirs: Vec<PathBuf> = data_dirs.iter().map(|data_dir| data_dir.to_path_buf()).collect();
            let reading = blocking(move || data_dirs.iter().find_map(|data_dir| transition_of(data_dir))).await;
            if stall.unchanged_for(reading) >= STALL_TIMEOUT && reading.is_some() {
                return anyhow!("a private server has made no progress in its start or shutdown for {} s", STALL_TIMEOUT.as_secs());
            }
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        error = watch => Err(error),
    }
}

/// Returns the PID of the server of `data_dir` and the progress of its checkpointer, if the server is starting or stopping. Blocks.
fn transition_of(data_dir: &Path) -> Option<(i32, Option<u64>)> {
    let server = Process::owner_of(data_dir)?;
    let is_ready = PidFile::read(data_dir)?.status.as_deref() == Some("ready");
    (!is_ready).then(|| (server.pid(), checkpointed_bytes(&server)))
}

/// Terminates the programs and servers of the scratch `directory`, including those of a killed agent, and the server of `data`. Tries a
/// fast shutdown first, because an immediate shutdown would empty the unlogged tables in `data`.
pub(in crate::admin) async fn kill_leftovers(directory: &Path, data: Option<&Path>) -> Result<()> {
    let data_dirs: Vec<PathBuf> = [directory.join("new"), directory.join("copy")].into_iter().chain(data.map(Path::to_owned)).collect();
    let mut stall = Stall::default();
    let mut immediate: Option<Deadline> = None;
    loop {
        let stop = if immediate.is_some() { Signal::SIGQUIT } else { Signal::SIGINT };
        let (directory, data_dirs) = (directory.to_owned(), data_dirs.clone());
        let left = blocking(move || {
            let servers: Vec<Process> = data_dirs.iter().filter_map(|data_dir| Process::owner_of(data_dir)).collect();
            let progress: Vec<u64> = servers.iter().filter_map(checkpointed_bytes).collect();
            let found: Vec<Process> = tagged_pids(&directory).filter_map(Process::of).chain(servers).collect();
            found.iter().for_each(|process| terminate_process(process, stop));
            found.first().map(|first| (first.pid(), progress))
        });
        let Some((pid, progress)) = left.await else { return Ok(()) };
        ensure!(!immediate.is_some_and(Deadline::has_passed), "process {pid} of an earlier step does not end");
        if stall.unchanged_for(progress) >= SHUTDOWN_TIMEOUT {
            immediate.get_or_insert_with(|| Deadline::after(SHUTDOWN_TIMEOUT));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Sends `stop` to a server process, and `SIGKILL` to any other process. Blocks.
fn terminate_process(process: &Process, stop: Signal) {
    // The postmaster stops its checkpointer. A signal from here would cause a read, which would look like progress.
    if is_checkpointer(process.pid()) && stop == Signal::SIGINT {
        return;
    }
    // A killed postmaster would leak its shared memory.
    process.signal(if server_processes::is_server(process.pid()) { stop } else { Signal::SIGKILL });
}

/// Returns the I/O counter of the checkpointer. A private server has few buffers, so it never spends long in `fsync`. Blocks.
fn checkpointed_bytes(server: &Process) -> Option<u64> {
    processes::io_bytes(processes::child_pids(server.pid()).into_iter().find(|pid| is_checkpointer(*pid))?)
}

fn is_checkpointer(pid: i32) -> bool {
    processes::title(pid).is_some_and(|title| is_of_kind(&title, &["checkpointer"]))
}
