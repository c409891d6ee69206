//! The lease guard: a small separate process that tracks the agent's lease deadline. It stops PostgreSQL at that deadline if the agent
//! cannot, because the agent is stopped, stuck or dead.
//!
//! ```text
//!   agent ──(record in memory: until when, which postmaster)──► guard ──(SIGQUIT, SIGKILL)──► PostgreSQL
//!     └──────────────(a socket that ends with the agent)──────────┘
//! ```
//!
//! The guard runs in its own session and survives the agent. The next agent of the same data directory starts its own guard, and the
//! previous guard exits when that agent first writes the shared record. The guard cannot handle a machine failure: that needs a watchdog.

mod location;
mod process;
mod promises;
mod record;
mod watch;

use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use dcs_core::BootClock;
use nix::errno::Errno;
use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::signal::SigSet;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use self::process::{GuardCleanup, GuardProcess, ROLE, resume};
use self::watch::{Guard, SIGQUIT_GRACE};

/// The line that the guard writes to its socket when it is ready and locked in memory.
const LOCKED: &str = "locked";

/// Runs the guard, in the process that [`GuardProcess`] has started. Standard input is the record file, and standard output is the socket
/// to the agent.
///
/// # Errors
///
/// The process was not started by an agent.
pub fn run(generation: u64, data_dir: PathBuf) -> std::io::Result<()> {
    // Ignore the signals that are sent to all processes of a terminal or a service. The guard exits by itself when there is nothing left to
    // guard, as after a clean stop of the agent.
    SigSet::all().thread_block()?;
    // This fails only if the guard is already a process group leader. It is then assumed to have its own session.
    let _ = nix::unistd::setsid();
    let record = File::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    let mut agent = UnixStream::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let locked = match lock_memory() {
        Ok(()) => LOCKED.to_owned(),
        // `mlockall` returns these errors if the process is larger than its limit.
        Err(Errno::ENOMEM | Errno::EPERM) => "the locked-memory limit (`ulimit -l`) is too low".to_owned(),
        Err(error) => format!("mlockall failed: {error}"),
    };
    // If the agent has already exited, the main loop detects that.
    let _ = writeln!(agent, "{locked}");
    static CLOCK: BootClock = BootClock;
    Guard { clock: &CLOCK, record, agent, generation, data_dir, sigquit_grace: SIGQUIT_GRACE, log: log_error }.watch();
    Ok(())
}

/// Removes this user's records for a data directory that is being discarded. Its agent, guard and server must have exited.
///
/// # Errors
///
/// A record exists and cannot be removed.
pub fn remove_record(data_dir: &Path) -> std::io::Result<()> {
    promises::PromiseFile::of(data_dir).remove()?;
    match record::remove(&record::path_of(data_dir)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Locks the guard in memory, so that swapping or a hung disk cannot delay it.
fn lock_memory() -> nix::Result<()> {
    let limit = getrlimit(Resource::Memlock);
    // If this fails, `mlockall` reports it.
    let _ = setrlimit(Resource::Memlock, Rlimit { current: limit.maximum, maximum: limit.maximum });
    mlockall(MlockAllFlags::MCL_CURRENT | MlockAllFlags::MCL_FUTURE)
}

/// Writes to stderr, because the agent may be unable to log.
fn log_error(text: &str) {
    let _ = writeln!(std::io::stderr(), "{} ERROR: lease guard: {text}", jiff::Timestamp::now());
}
