//! The temporary directory of the demo, and the processes that run in it.
//!
//! PostgreSQL and the lease guard outlive their parents by design. A separate janitor process therefore owns the directory. It waits
//! for EOF on a pipe from the demo, so it cleans up however the demo exits, including by SIGKILL.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use ha_engine::postgres::lease_guard;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;

use super::host::ThisProgram;
use super::{JANITOR, poll};

/// The environment variable that marks a process of the demo. Its value is the directory of the node.
const MARKER_VARIABLE: &str = "QUORATE_DEMO_NODE";

/// The name of the PostgreSQL data directory inside the directory of a node.
pub(super) const DATA: &str = "data";

pub(super) struct Sandbox {
    pub(super) program: ThisProgram,
    directory: String,
    janitor: Child,
}

impl Sandbox {
    pub(super) fn create(program: ThisProgram) -> Result<Self> {
        let mut command = program.command("quorate");
        command.arg(JANITOR).stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut janitor = command.spawn().context("cannot start the cleanup process")?;
        let mut directory = String::new();
        BufReader::new(janitor.stdout.take().expect("stdout is piped")).read_line(&mut directory)?;
        ensure!(directory.pop() == Some('\n'), "the demo has no directory to run in\n\nhint: set TMPDIR to a writable directory");
        Ok(Self { program, directory, janitor })
    }

    /// Returns the path of the directory, which is valid UTF-8.
    pub(super) fn directory(&self) -> &Path {
        Path::new(&self.directory)
    }

    /// Stops all processes and removes the directory.
    pub(super) fn remove(mut self) -> Result<()> {
        // `wait` closes the pipe first.
        ensure!(self.janitor.wait()?.success(), "could not clean up {}", self.directory);
        Ok(())
    }
}

/// Prepares a command to run in `directory`, marked for cleanup.
///
/// It inherits almost no environment: `PATRONI_*`, `PG*` or `ETCD_*` could point it at a real cluster.
pub(super) fn confine(mut command: Command, directory: &Path) -> tokio::process::Command {
    let inherited = ["PATH", "LD_LIBRARY_PATH", "TZ"].into_iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    command.env_clear().envs(inherited).env("HOME", directory).env(MARKER_VARIABLE, directory);
    command.current_dir(directory).stdin(Stdio::null()).process_group(0);
    command.into()
}

/// Creates the directory, prints its path, and cleans up at EOF on standard input.
pub(super) fn janitor() -> Result<()> {
    SigSet::all().thread_block()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Root's `TMPDIR` may be inaccessible to the unprivileged user.
    let directory =
        create_in(&std::env::temp_dir()).or_else(|_| create_in(Path::new("/tmp"))).context("cannot create a directory in /tmp")?;
    // An error on either pipe also means that the demo has ended.
    let _ = writeln!(io::stdout(), "{}", directory.display()).and_then(|()| io::copy(&mut io::stdin(), &mut io::sink()));

    runtime.block_on(kill_all(&directory))?;
    for entry in fs::read_dir(&directory)? {
        let data_dir = entry?.path().join(DATA);
        release_shared_memory(&data_dir);
        lease_guard::remove_record(&data_dir)?;
    }
    fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))
}

fn create_in(parent: &Path) -> Result<PathBuf> {
    let parent = parent.canonicalize()?;
    ensure!(parent.to_str().is_some_and(|path| !path.contains(char::is_control)), "the path is not plain text");
    Ok(tempfile::Builder::new().prefix("quorate-demo-").permissions(Permissions::from_mode(0o700)).tempdir_in(parent)?.keep())
}

/// Sends SIGKILL to the demo's processes in or below `directory` until none is left.
pub(super) async fn kill_all(directory: &Path) -> Result<()> {
    poll("the processes to exit", async || {
        let processes = procfs::process::all_processes()?.flatten().filter(|process| belongs_to(process, directory));
        let pids = Vec::from_iter(processes.map(|process| process.pid));
        for pid in &pids {
            // The process may have exited in the meantime.
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        ensure!(pids.is_empty(), "still running: {pids:?}");
        Ok(())
    })
    .await
}

/// Whether the demo started `process` in or below `directory`. The working directory is not enough: the user may have a shell there.
fn belongs_to(process: &procfs::process::Process, directory: &Path) -> bool {
    let mark = process.environ().ok().and_then(|mut environment| environment.remove(OsStr::new(MARKER_VARIABLE)));
    // PostgreSQL overwrites its environment with the process title.
    let is_backend =
        || process.stat().is_ok_and(|stat| stat.comm == "postgres") && process.cwd().is_ok_and(|cwd| cwd.starts_with(directory));
    mark.is_some_and(|mark| Path::new(&mark).starts_with(directory)) || is_backend()
}

/// Removes the System V segment that a killed postmaster leaves. Line 7 of its pid file has the key and the ID.
fn release_shared_memory(data_dir: &Path) {
    let pid_file = fs::read_to_string(data_dir.join("postmaster.pid")).unwrap_or_default();
    if let Some(id) = pid_file.lines().nth(6).and_then(|line| line.split_whitespace().nth(1)) {
        // Without `ipcrm`, a few bytes stay allocated until the next boot.
        let _ = Command::new("ipcrm").args(["-m", id]).output();
    }
}
