//! Reads indicators of progress or of a hang that need no response from the server. Taking a reading blocks.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

use super::storage::Device;
use crate::health::Stage;
use crate::postgres::process::postmaster::{PidFile, is_of_kind};
use crate::postgres::process::processes::{self, State, state_and_ticks};

/// How many of the postmaster's oldest children are searched for the core processes, which are the oldest apart from the I/O workers.
const OLDEST: usize = 24;
/// How many of the postmaster's newest children are searched for one that is busy or blocked.
const NEWEST: usize = 200;

/// The processes that carry out recovery and checkpoints.
const WORKERS: &[&str] = &["startup", "checkpointer"];
/// The other core processes, which never wait for anything outside the server.
const HELPERS: &[&str] = &["background writer", "walwriter", "walsummarizer", "stats collector", "logger"];
/// The processes that ship the remaining WAL after the shutdown checkpoint.
const SHIPPERS: &[&str] = &["archiver", "walsender"];
/// Parts of the kernel function names in which a process waits for a lock, a full log pipe or the cgroup freezer.
const BLOCKED_IN: [&str; 5] = ["futex", "semtimedop", "pipe_write", "freezer", "refrigerator"];
/// Parts of the kernel function names in which a process waits in `select`, `poll` or `epoll_wait`.
const POLLING_IN: [&str; 4] = ["ep_poll", "epoll_wait", "do_select", "poll_schedule_timeout"];

/// Whether the postmaster sleeps in its main loop, where a new connection would wake it. `false` if the kernel does not report this.
///
/// This reads one file in `/proc`, and does not block.
pub(super) fn awaits_connections(postmaster: i32) -> bool {
    processes::read_entry(postmaster, "wchan").is_some_and(|function| POLLING_IN.iter().any(|part| function.contains(part)))
}

/// One activity reading. The fields are described in [`Probes`](crate::health::Probes).
#[derive(Clone, Debug, Default)]
pub(super) struct Activity {
    pub(super) stage: Stage,
    pub(super) children: u64,
    pub(super) work: u64,
    pub(super) device: u64,
    pub(super) wal_writes: Option<u64>,
    pub(super) busy: bool,
    pub(super) unblocked: bool,
    pub(super) awaited: Option<String>,
}

impl Activity {
    /// Reads the sessions and the WAL files only if `is_query_silent`, because there can be thousands of each.
    pub(super) fn read(postmaster: i32, data_dir: &Path, device: &Device, is_query_silent: bool) -> Self {
        let stage = match PidFile::read(data_dir).and_then(|file| file.status).as_deref() {
            Some("starting") => Stage::Starting,
            Some("stopping") => Stage::Stopping,
            _ => Stage::Ready,
        };
        let (pids, is_stopping) = (processes::child_pids(postmaster), stage == Stage::Stopping);
        let titled = pids.iter().filter_map(|pid| Some(Child { pid: *pid, title: processes::title(*pid)? }));
        let children = relevant(titled, is_stopping);
        let works = |child: &&Child| child.is(WORKERS) || (is_stopping && child.is(SHIPPERS));
        let workers: Vec<Usage> = children.iter().filter(works).filter_map(|child| Usage::of(child.pid)).collect();
        // A long fsync changes no counter, so a busy worker counts as progress.
        let in_progress = workers.iter().any(|worker| worker.busy).then(|| fastrand::u64(..));
        let sessions = pids.iter().copied().rev().take(if is_query_silent && !is_stopping { NEWEST } else { 0 });
        let core = children.iter().filter(|child| child.is(WORKERS) || child.is(HELPERS)).map(|child| child.pid);
        Self {
            stage,
            children: hash(&pids),
            work: hash(&(workers, in_progress)),
            device: device.completed_writes(),
            wal_writes: is_query_silent.then(|| last_wal_write(data_dir)).flatten(),
            busy: sessions.clone().filter_map(state_and_ticks).any(|(state, _)| state.is_busy()),
            unblocked: !is_in(postmaster, State::InKernel) && !core.chain(sessions).chain([postmaster]).any(is_blocked),
            awaited: awaited(&children, is_stopping),
        }
    }
}

struct Child {
    pid: i32,
    title: String,
}

impl Child {
    fn is(&self, kinds: &[&str]) -> bool {
        is_of_kind(&self.title, kinds)
    }

    /// Whether the child serves a client. A child that only rejects a connection keeps the postmaster's command line, and one that has
    /// exited has none.
    fn is_session(&self) -> bool {
        self.title.starts_with("postgres: ") && ![WORKERS, HELPERS, SHIPPERS].iter().any(|kinds| self.is(kinds))
    }
}

/// Returns the children to examine: all during a shutdown, which may wait for any child, and otherwise only the oldest.
fn relevant(oldest_first: impl Iterator<Item = Child>, is_stopping: bool) -> Vec<Child> {
    oldest_first.filter(|child| !child.is(&["io worker"])).take(if is_stopping { usize::MAX } else { OLDEST }).collect()
}

/// Describes the process that recovery or a shutdown is waiting for. Candidates are checked in the order in which PostgreSQL waits.
fn awaited(children: &[Child], is_stopping: bool) -> Option<String> {
    let named = |what: &str, pid: i32| format!("{what} (PID {pid})");
    let command = children.iter().filter(|child| child.is(WORKERS)).find_map(|child| processes::child_pids(child.pid).pop());
    let remaining = |what: &str, fits: fn(&Child) -> bool| Some(named(what, children.iter().find(|child| is_stopping && fits(child))?.pid));
    command
        .map(|pid| named("an external command", pid))
        .or_else(|| remaining("a session", Child::is_session))
        .or_else(|| remaining("a WAL sender", |child| child.is(&["walsender"])))
        .or_else(|| remaining("the archiver", |child| child.is(&["archiver"])))
}

/// Returns a number that changes with each write to a WAL file.
fn last_wal_write(data_dir: &Path) -> Option<u64> {
    let files = fs::read_dir(data_dir.join("pg_wal")).ok()?.filter_map(|entry| entry.ok()?.metadata().ok()).filter(fs::Metadata::is_file);
    Some(hash(&files.filter_map(|file| file.modified().ok()).collect::<Vec<_>>()))
}

/// The resource usage of one process so far, excluding its children.
#[derive(Hash)]
struct Usage {
    busy: bool,
    ticks: u64,
    bytes: u64,
}

impl Usage {
    fn of(pid: i32) -> Option<Self> {
        let (state, ticks) = state_and_ticks(pid)?;
        Some(Self { busy: state.is_busy(), ticks, bytes: processes::io_bytes(pid).unwrap_or_default() })
    }
}

fn is_in(pid: i32, state: State) -> bool {
    state_and_ticks(pid).is_some_and(|(found, _)| found == state)
}

fn is_blocked(pid: i32) -> bool {
    is_in(pid, State::Stopped)
        || processes::read_entry(pid, "wchan").is_some_and(|function| BLOCKED_IN.iter().any(|part| function.contains(part)))
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Many I/O workers must not hide the checkpointer, and many sessions must not hide a WAL sender during a shutdown.
    #[test]
    fn checkpointer_and_wal_sender_are_found_among_many_children() {
        let kinds = [vec!["io worker 1"; 32], vec!["checkpointer"], vec!["app shop [local] idle"; 100], vec!["walsender"]].concat();
        let children = || kinds.iter().map(|kind| Child { pid: 0, title: format!("postgres: main: {kind}") });
        assert!(relevant(children(), false).iter().any(|child| child.is(WORKERS)));
        assert!(relevant(children(), true).iter().any(|child| child.is(SHIPPERS)));
    }

    #[test]
    fn shutdown_does_not_wait_for_rejected_connections() {
        let children = ["postgres: main: walsender", "/usr/bin/postgres", ""].map(|title| Child { pid: 7, title: title.to_owned() });
        assert_eq!(awaited(&children, true).as_deref(), Some("a WAL sender (PID 7)"));
    }
}
