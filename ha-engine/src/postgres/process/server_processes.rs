//! Finds the processes that belong to a data directory, without relying on the wall clock.
//!
//! A postmaster changes into its data directory before it writes `postmaster.pid`, and its children inherit that working
//! directory. Every process that can commit also maps the server's System V shared memory segment. A program that the server
//! runs, such as `archive_command`, has the working directory but not the segment.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::{Current as _, SharedMemorySegments};

use super::processes::{self, Stat};

/// Whether `pid`, read from the pid file of `data_dir`, is the server that wrote the file.
///
/// The kernel hides the working directory of a program with file capabilities. In that case the owner and the program name are checked.
pub(crate) fn wrote_pid_file(pid: i32, data_dir: &Path) -> bool {
    if is_hidden(pid) { has_owner_of(pid, data_dir) && is_named_postgres(pid) } else { works_in(pid, data_dir) && is_server(pid) }
}

/// Whether `pid` is a PostgreSQL server process of any data directory. Reads only `/proc`, so a stalled disk cannot block it.
pub(crate) fn is_server(pid: i32) -> bool {
    is_named_postgres(pid) || maps_shared_memory(pid)
}

/// Returns the postmaster and all backends of `data_dir`, including backends whose postmaster has died.
pub(crate) fn of(data_dir: &Path) -> Vec<Stat> {
    processes::pids()
        .filter(|pid| (works_in(*pid, data_dir) && maps_shared_memory(*pid)) || may_be_hidden_orphan(*pid, data_dir))
        .filter_map(Stat::of)
        .filter(|stat| !stat.ended)
        .collect()
}

/// Whether a program runs in `data_dir` with one of `files` among its arguments, as an `archive_command` that has outlived its caller does.
pub(crate) fn handles_any(data_dir: &Path, files: &[String]) -> bool {
    let mut lines = processes::pids()
        .filter(|pid| works_in(*pid, data_dir) && !is_server(*pid))
        .filter_map(|pid| processes::read_entry(pid, "cmdline"));
    lines.any(|line| files.iter().any(|file| line.contains(file)))
}

/// Whether `pid` is a backend without a postmaster that may belong to `data_dir`. With file capabilities, only its owner and title are
/// visible. It may then belong to another crashed server of that user, which cannot restart either until its orphans are gone.
fn may_be_hidden_orphan(pid: i32, data_dir: &Path) -> bool {
    is_hidden(pid)
        && is_named_postgres(pid)
        && processes::title(pid).is_some_and(|title| title.starts_with("postgres: "))
        && Stat::of(pid).is_some_and(|stat| !is_named_postgres(stat.parent))
        && has_owner_of(pid, data_dir)
        && is_segment_attached(data_dir)
}

/// Whether any process maps the shared memory segment that the seventh line of the pid file names.
fn is_segment_attached(data_dir: &Path) -> bool {
    let pid_file = fs::read_to_string(data_dir.join("postmaster.pid")).unwrap_or_default();
    let Some(id) = pid_file.lines().nth(6).and_then(|line| line.split_whitespace().nth(1)) else { return false };
    let Ok(segments) = SharedMemorySegments::current() else { return true };
    segments.0.iter().any(|segment| id.parse() == Ok(segment.shmid) && segment.nattch != 0)
}

fn is_hidden(pid: i32) -> bool {
    fs::read_link(format!("/proc/{pid}/cwd")).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// Sends `SIGKILL` to each process that is still alive.
pub(crate) fn kill_all(found: &[Stat]) {
    for stat in found.iter().filter(|stat| processes::is_alive(stat)) {
        // A process that has just exited needs no signal. The caller checks for survivors.
        let _ = kill(Pid::from_raw(stat.pid), Signal::SIGKILL);
    }
}

/// Whether `data_dir` is the working directory of `pid`. Compares paths first, because `stat` on another process's working directory could
/// block on an unrelated, stalled file system.
fn works_in(pid: i32, data_dir: &Path) -> bool {
    let link = format!("/proc/{pid}/cwd");
    let Ok(cwd) = fs::read_link(&link) else { return false };
    let resolved = fs::canonicalize(data_dir).or_else(|_| std::path::absolute(data_dir)).unwrap_or_default();
    // A server keeps running for a while after its directory was deleted.
    let mut deleted = resolved.clone().into_os_string();
    deleted.push(" (deleted)");
    if cwd == deleted {
        return in_our_mount_namespace(pid);
    }
    // The same path can name another directory in a container, and a bind mount gives one directory two paths.
    let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    (cwd == resolved || is_named_postgres(pid)) && identity(data_dir).is_some_and(|ours| identity(link.as_ref()) == Some(ours))
}

fn in_our_mount_namespace(pid: i32) -> bool {
    fs::read_link(format!("/proc/{pid}/ns/mnt")).ok() == fs::read_link("/proc/self/ns/mnt").ok()
}

fn maps_shared_memory(pid: i32) -> bool {
    fs::read(format!("/proc/{pid}/maps")).is_ok_and(|maps| maps.windows(6).any(|window| window == b" /SYSV"))
}

fn is_named_postgres(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.contains("postgres") || name.contains("postmaster"))
}

fn has_owner_of(pid: i32, data_dir: &Path) -> bool {
    let user = processes::status(pid).map(|status| status.euid);
    user.is_some() && user == fs::metadata(data_dir).ok().map(|found| found.uid())
}
