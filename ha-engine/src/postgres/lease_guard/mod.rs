//! The lease guard: a small process beside the agent that holds the same deadline, and stops PostgreSQL when the agent, being
//! stopped, stuck or dead, can't.
//!
//! ```text
//!   agent ──(record in memory: until when, which postmaster)──► guard ──(SIGQUIT, SIGKILL)──► PostgreSQL
//!     └──────────────(a socket that ends with the agent)──────────┘
//! ```
//!
//! It survives the agent, in a session of its own. The next agent of the same data directory has a guard of its own, and by
//! its first word in the same record the former guard ends. What it does not survive is the machine: that takes a watchdog.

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

/// The former name of [`GuardCleanup`].
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use self::process::GuardCleanup as Relief;
pub use self::process::{GuardCleanup, GuardProcess, ROLE, resume};
use self::watch::{Guard, MERCY};

/// What a guard says on its socket once it is ready, and locked in memory.
const LOCKED: &str = "locked";

/// The life of a guard, as the program that [`GuardProcess`] has started. Standard input is the record, standard output the
/// socket to the agent.
///
/// # Errors
///
/// It was not started by an agent.
pub fn run(generation: u64, data_dir: PathBuf) -> std::io::Result<()> {
    // Nothing that is sent to a terminal's or a service's processes ends it: it ends when there is nothing to guard. Stopping
    // the agent ends that.
    SigSet::all().thread_block()?;
    // Whoever started us may be the leader of a group already; then it has its own session.
    let _ = nix::unistd::setsid();
    let record = File::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    let mut agent = UnixStream::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let locked = match lock_memory() {
        Ok(()) => LOCKED.to_owned(),
        // How `mlockall` reports a process that is larger than its limit.
        Err(Errno::ENOMEM | Errno::EPERM) => "the locked-memory limit (`ulimit -l`) is too low".to_owned(),
        Err(error) => format!("mlockall failed: {error}"),
    };
    // The watch detects an agent that has already exited.
    let _ = writeln!(agent, "{locked}");
    static CLOCK: BootClock = BootClock;
    Guard { clock: &CLOCK, record, agent, generation, data_dir, mercy: MERCY, say }.watch();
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
fn say(text: &str) {
    let _ = writeln!(std::io::stderr(), "{} ERROR: lease guard: {text}", jiff::Timestamp::now());
}
