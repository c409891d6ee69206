//! Runs the programs of an operation in a temporary directory, and ends those that an earlier step has left.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dcs_core::Deadline;
use nix::sys::signal::Signal;
use tempfile::TempDir;

use super::output::errors_in;
use crate::cancel::Cancel;
use crate::postgres::process::postmaster::Process;
use crate::postgres::process::runner::{Finished, Program};
use crate::postgres::process::{processes, server_processes};
use crate::postgres::{PROGRAM, blocking};

/// The variable by which the next agent finds the programs that outlived this one. Its value is the scratch directory.
const TAG: &str = "QUORATE_SCRATCH";

pub(super) const POLL: Duration = Duration::from_millis(25);

/// How long a leftover server gets for a clean shutdown.
const SHUTDOWN: Duration = Duration::from_secs(30);

/// A directory for temporary data, and the way into the servers that run there.
#[derive(Clone, Debug)]
pub(super) struct Scratch {
    pub(super) directory: PathBuf,
    /// Elsewhere, because the path of a socket must be short.
    sockets: Arc<TempDir>,
    pub(super) user: String,
}

impl Scratch {
    /// Its servers admit `user` without a password.
    pub(super) async fn new(directory: &Path, user: &str) -> Result<Self> {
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

    pub(super) fn sockets(&self) -> &Path {
        self.sockets.path()
    }

    pub(super) async fn run(&self, what: &str, program: Program, cancel: &Cancel) -> Result<Finished> {
        run(&self.directory, what, program, cancel).await
    }

    /// Runs a program that only prints something.
    pub(super) async fn ask(&self, what: &str, program: Program) -> Result<Finished> {
        Deadline::after(PROGRAM).bound("a program", self.run(what, program, &Cancel::never())).await?
    }
}

/// `program`, to be run in the scratch `directory`.
pub(super) fn tagged(directory: &Path, program: Program) -> Program {
    // systemd must not take a server's exit for the agent's.
    program.in_directory(directory).env(TAG, directory).env("NOTIFY_SOCKET", "")
}

/// Runs `program`, which errors call `what`, in the scratch `directory`.
pub(super) async fn run(directory: &Path, what: &str, program: Program, cancel: &Cancel) -> Result<Finished> {
    let done = tagged(directory, program).run(cancel, None).await?;
    ensure!(done.success(), "{what} exited with code {}: {}", done.code(), errors_in(&format!("{}\n{}", done.stdout, done.stderr)));
    Ok(done)
}

/// Ends the programs and servers of the scratch `directory`, also those of a killed agent, and the server of `data`.
pub(super) async fn sweep(directory: &Path, data: Option<&Path>) -> Result<()> {
    let (gentle, limit) = (Deadline::after(SHUTDOWN), Deadline::after(SHUTDOWN * 2));
    let tag = format!("{TAG}={}", directory.display());
    let homes: Vec<PathBuf> = [directory.join("new"), directory.join("copy")].into_iter().chain(data.map(Path::to_owned)).collect();
    loop {
        let (tag, homes, stop) = (tag.clone(), homes.clone(), if gentle.has_passed() { Signal::SIGQUIT } else { Signal::SIGINT });
        let left = blocking(move || {
            let has_tag = |all: Vec<u8>| all.split(|byte| *byte == 0).any(|variable| variable == tag.as_bytes());
            let tagged = processes::pids().filter(|pid| fs::read(format!("/proc/{pid}/environ")).is_ok_and(has_tag));
            let found: Vec<Process> =
                tagged.filter_map(Process::of).chain(homes.iter().filter_map(|home| Process::owner_of(home))).collect();
            for process in &found {
                // A killed postmaster would leak its shared memory.
                process.signal(if server_processes::is_server(process.pid()) { stop } else { Signal::SIGKILL });
            }
            found.first().map(Process::pid)
        });
        let Some(pid) = left.await else { return Ok(()) };
        ensure!(!limit.has_passed(), "process {pid} of an earlier step does not end");
        tokio::time::sleep(POLL).await;
    }
}
