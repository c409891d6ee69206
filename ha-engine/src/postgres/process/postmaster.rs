//! Identifies, launches, signals and waits for the postmaster.
//!
//! ```text
//!   agent ── spawns ──► setsid --fork ──► sh (reports its pid) ──exec──► postgres
//!                           │
//!                           └ exits immediately; init adopts the postmaster, which survives the agent
//! ```

use std::fs;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::{BootClock, Clock as _, Moment};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::process::{PidfdFlags, pidfd_open, pidfd_send_signal};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::processes::{self, Stat};
use super::server_processes;
use crate::types::server::StopMode;

/// The polling interval on kernels without pidfd.
const POLL: Duration = Duration::from_millis(100);

/// The fields of `postmaster.pid` that the agent uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PidFile {
    /// The server's pid, negated for a single-user server.
    pub(crate) pid: i32,
    /// The status that the postmaster reports: `starting`, `stopping`, `ready` or `standby`.
    pub(crate) status: Option<String>,
}

impl PidFile {
    /// Reads the pid file of `data_dir`. Returns `None` if the file is missing or contains no pid.
    pub(crate) fn read(data_dir: &Path) -> Option<Self> {
        Self::parse(&fs::read_to_string(data_dir.join("postmaster.pid")).ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        let pid = lines.first()?.parse().ok().filter(|pid| *pid != 0)?;
        let line = |number: usize| lines.get(number).filter(|line| !line.is_empty()).map(|line| (*line).to_owned());
        Some(Self { pid, status: line(7) })
    }
}

/// A unique process identity: a pid, its start time and a pidfd if available.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    stat: Stat,
    /// The start time in seconds since the epoch. For display only, because it changes when the wall clock is set.
    pub(crate) started_at: i64,
    /// Whether the process is a single-user server, or another program with exclusive use of the data directory.
    pub(crate) single_user: bool,
    handle: Option<Arc<OwnedFd>>,
}

/// The result of sending a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signalled {
    /// The signal was delivered.
    Yes,
    /// The process has already exited.
    Gone,
    /// The signal could not be delivered. The reason was logged.
    No,
}

impl Process {
    /// Returns the process `pid` if it is alive.
    pub(crate) fn of(pid: i32) -> Option<Self> {
        let stat = Stat::of(pid).filter(|stat| !stat.ended)?;
        let handle = rustix::process::Pid::from_raw(pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok()).map(Arc::new);
        // Between the two system calls the pid may have been given to another process.
        if !processes::is_alive(&stat) {
            return None;
        }
        #[expect(clippy::cast_possible_truncation, reason = "seconds since the epoch")]
        let started_at = stat.started_at().unwrap_or(0.0) as i64;
        Some(Self { stat, started_at, single_user: false, handle })
    }

    /// Returns the postmaster or single-user server that the pid file of `data_dir` names, if that process really owns the directory.
    pub(crate) fn owner_of(data_dir: &Path) -> Option<Self> {
        let file = PidFile::read(data_dir)?;
        let mut process = Self::of(file.pid.checked_abs()?)?;
        process.single_user = file.pid < 0;
        process.owns(data_dir).then_some(process)
    }

    /// Returns a process of one of `programs` that a killed agent left working on `data_dir`. Like a single-user server, it owns the
    /// directory until it exits.
    pub(crate) fn left_on(data_dir: &Path, programs: &[PathBuf]) -> Option<Self> {
        let agent_pid = Pid::this().as_raw();
        let working = processes::working_on(data_dir, programs);
        // Ignore this agent's own descendants.
        let left = working.iter().find(|stat| stat.parent != agent_pid && working.iter().all(|other| other.pid != stat.parent))?;
        let process = Self::of(left.pid)?;
        tracing::info!("process {} is using the data directory and was not started by this agent: waiting for it to exit", process.pid());
        Some(Self { single_user: true, ..process })
    }

    /// Returns the pid in the pid file if its process exists but is not a running postmaster of this directory. A new postmaster would
    /// mistake that process for a running server, because even an unreaped zombie accepts signals.
    pub(crate) fn unrelated_pid_in_pid_file(data_dir: &Path) -> Option<i32> {
        let file = PidFile::read(data_dir)?;
        let pid = file.pid.checked_abs()?;
        match Self::of(pid) {
            Some(process) => (!process.owns(data_dir)).then_some(pid),
            None => Stat::of(pid).map(|stat| stat.pid),
        }
    }

    /// Whether this process, which the pid file of `data_dir` names, is the server that wrote the file.
    fn owns(&self, data_dir: &Path) -> bool {
        if !server_processes::wrote_pid_file(self.pid(), data_dir) {
            tracing::info!("Process {} is not postmaster: it is not a PostgreSQL server of this data directory", self.pid());
            return false;
        }
        // A pid file that was copied or survived a reboot may name the agent, its parent, or a program that the agent has started.
        let agent_pid = Pid::this().as_raw();
        ![agent_pid, Pid::parent().as_raw()].contains(&self.pid()) && self.stat.parent != agent_pid
    }

    pub(crate) fn pid(&self) -> i32 {
        self.stat.pid
    }

    /// Returns the start time in clock ticks since boot. Together with the pid, it identifies the process uniquely.
    pub(crate) fn start_ticks(&self) -> u64 {
        self.stat.start_ticks
    }

    /// Returns the start time on the boot clock, which includes time spent in suspend.
    pub(crate) fn started(&self) -> Moment {
        self.stat.started()
    }

    /// Whether the process is a postmaster rather than a single-user server.
    pub(crate) fn is_postmaster(&self) -> bool {
        !self.single_user
    }

    /// Whether the process is alive. A zombie is not.
    pub(crate) fn is_alive(&self) -> bool {
        processes::is_alive(&self.stat)
    }

    /// Waits for the process to exit. Cancel safe.
    pub(crate) async fn ended(&self) {
        if let Some(handle) = self.handle.as_ref().and_then(|handle| register_pidfd(handle).ok())
            && handle.readable().await.is_ok()
        {
            return;
        }
        while self.is_alive() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Sends the shutdown signal for `mode`.
    pub(crate) fn signal_stop(&self, mode: StopMode) -> Signalled {
        if self.single_user {
            tracing::warn!("Cannot stop server; single-user server is running (PID: {})", self.pid());
            return Signalled::No;
        }
        self.signal(match mode {
            StopMode::Fast => Signal::SIGINT,
            StopMode::Immediate => Signal::SIGQUIT,
        })
    }

    /// Sends a signal.
    pub(crate) fn signal(&self, signal: Signal) -> Signalled {
        if !self.is_alive() {
            return Signalled::Gone;
        }
        // A signal that is sent through the pidfd cannot reach another process that has reused the pid.
        let sent = match (&self.handle, rustix::process::Signal::from_named_raw(signal as i32)) {
            (Some(handle), Some(named)) => pidfd_send_signal(handle, named).map_err(|error| Errno::from_raw(error.raw_os_error())),
            _ => kill(Pid::from_raw(self.pid()), signal),
        };
        match sent {
            Ok(()) => Signalled::Yes,
            Err(Errno::ESRCH) => Signalled::Gone,
            Err(error) => {
                tracing::warn!("Could not send {signal} to PostgreSQL: {error}");
                Signalled::No
            }
        }
    }

    /// Kills the process and all its descendants, and waits until they have exited.
    pub(crate) async fn kill(&self) {
        tracing::warn!("Sending SIGKILL to Postmaster and its children");
        let pid = self.pid();
        let killed = tokio::task::spawn_blocking(move || processes::kill_tree(pid)).await.unwrap_or_default();
        while killed.iter().any(processes::is_alive) || self.is_alive() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns the titles of the children that may still acknowledge a commit to a client.
    pub(crate) fn client_backends(&self) -> Vec<String> {
        processes::children(self.pid())
            .into_iter()
            .filter_map(|child| processes::title(child.pid))
            .filter(|title| !title.is_empty() && !is_auxiliary(title))
            .collect()
    }

    /// Returns the pids of the WAL senders.
    pub(crate) fn wal_senders(&self) -> Vec<i32> {
        let mut children = processes::child_pids(self.pid());
        children.retain(|pid| processes::title(*pid).is_some_and(|title| is_of_kind(&title, &["walsender"])));
        children
    }

    /// Terminates `pid` as `pg_terminate_backend` does, if it is still a WAL sender of this postmaster.
    pub(crate) fn end_wal_sender(&self, pid: i32) {
        if self.wal_senders().contains(&pid) {
            // It may have exited already, which is the goal.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
    }

    /// Wakes the archiver so that it checks for ready files. It otherwise sleeps for up to a minute.
    pub(crate) fn wake_archiver(&self) {
        for child in processes::children(self.pid()) {
            if processes::title(child.pid).is_some_and(|title| is_of_kind(&title, &["archiver"])) {
                // If this archiver has exited, its replacement checks for files without a signal.
                let _ = kill(Pid::from_raw(child.pid), Signal::SIGUSR1);
            }
        }
    }

    /// Terminates the WAL receiver, unless it is streaming or is younger than `min_age`.
    pub(crate) fn end_wal_receiver(&self, min_age: Duration) {
        let receivers = processes::children(self.pid()).into_iter().filter(|child| BootClock.now() - child.started() >= min_age);
        for receiver in receivers.filter(|child| {
            processes::title(child.pid).is_some_and(|title| is_of_kind(&title, &["walreceiver"]) && !title.contains(" streaming "))
        }) {
            tracing::info!("terminating the WAL receiver (PID {}), which is not streaming", receiver.pid);
            // It may have exited already, which is the goal.
            let _ = kill(Pid::from_raw(receiver.pid), Signal::SIGTERM);
        }
    }
}

/// Registers a copy of the pidfd with the runtime. It becomes readable when the process exits.
fn register_pidfd(handle: &OwnedFd) -> std::io::Result<AsyncFd<OwnedFd>> {
    #[expect(
        deprecated,
        reason = "unsound for types that may replace their descriptor, which `OwnedFd` does not; what it is replaced by is unsafe"
    )]
    AsyncFd::with_interest(handle.try_clone()?, Interest::READABLE)
}

/// Whether a process title belongs to one of PostgreSQL's auxiliary processes, in versions 12 to 19.
///
/// `postgres: [cluster name: ]checkpointer `, `postgres: walsender repl 10.0.0.1(5) streaming 0/3000060`, …
fn is_auxiliary(title: &str) -> bool {
    const KINDS: [&str; 26] = [
        "archiver",
        "startup",
        "autovacuum launcher",
        "autovacuum worker",
        "checkpointer",
        "logger",
        "stats collector",
        "wal receiver",
        "wal writer",
        "writer",
        "walreceiver",
        "wal sender process",
        "walsender",
        "walwriter",
        "background writer",
        "logical replication launcher",
        "logical replication worker for subscription",
        "logical replication tablesync worker for subscription",
        "logical replication parallel apply worker for subscription",
        "logical replication apply worker for subscription",
        "slotsync worker",
        "walsummarizer",
        "io worker",
        "syslogger",
        "datachecksums launcher",
        "datachecksums worker",
    ];
    is_of_kind(title, &KINDS) || is_of_kind(title, &["bgworker:"])
}

/// Whether a process title begins with one of `kinds`, after the optional cluster name.
pub(crate) fn is_of_kind(title: &str, kinds: &[&str]) -> bool {
    let Some(rest) = title.strip_prefix("postgres: ") else { return false };
    let is_kind = |text: &str| {
        let begins =
            |kind: &&str| text.strip_prefix(*kind).is_some_and(|rest| rest.is_empty() || kind.ends_with(':') || rest.starts_with(' '));
        kinds.iter().any(begins)
    };
    // The cluster name precedes the kind, ends in ": ", and may contain anything. As in Patroni, the backend of a user who is named like
    // one of the kinds is misclassified.
    is_kind(rest) || rest.match_indices(": ").any(|(at, _)| is_kind(&rest[at + 2..]))
}

/// The command line that launches a postmaster.
#[derive(Clone, Debug)]
pub(crate) struct Launch {
    /// The path of the `postgres` executable.
    pub(crate) program: PathBuf,
    /// The data directory.
    pub(crate) data_dir: PathBuf,
    /// The path of `postgresql.conf`.
    pub(crate) config_file: PathBuf,
    /// Further options, each in the form `--name=value`.
    pub(crate) options: Vec<String>,
}

impl Launch {
    /// Launches the postmaster in its own session, detached from the agent. Blocks for two forks.
    ///
    /// # Errors
    ///
    /// Neither `setsid` nor the shell could be run, or the process exited before reporting its pid.
    pub(crate) fn spawn(&self) -> std::io::Result<Process> {
        // The shell reports its pid and execs the postmaster. It reports on standard input, so that the postmaster inherits the agent's
        // standard output and error.
        const EXEC: &str = r#"echo $$ >&0 && exec "$@" </dev/null"#;
        // Without setsid(1), a background command of a shell in its own process group is detached too.
        const BACKGROUND: &str = r#""$@" </dev/null & echo $! >&0"#;

        let mut arguments: Vec<std::ffi::OsString> =
            vec![self.program.clone().into(), "-D".into(), self.data_dir.clone().into(), joined("--config-file=", &self.config_file)];
        arguments.extend(self.options.iter().map(Into::into));

        let launch_error = |what: String| std::io::Error::other(what);
        let (mut agent_end, shell_end) = UnixStream::pair()?;
        let channel = OwnedFd::from(shell_end);
        let mut command = std::process::Command::new("setsid");
        command.args(["--fork", "/bin/sh", "-c", EXEC, "postgres"]);
        self.prepare(&mut command, &arguments, channel.try_clone()?);
        let launched = command.status();
        drop(command);
        // A minimal system may lack `setsid`, or have one without `--fork`.
        if !launched.is_ok_and(|status| status.success()) {
            let mut command = std::process::Command::new("/bin/sh");
            command.args(["-c", BACKGROUND, "postgres"]);
            super::terminal::detach(&mut command);
            self.prepare(&mut command, &arguments, channel.try_clone()?);
            let status = command.status()?;
            if !status.success() {
                return Err(launch_error(format!("launching `{}` failed with {status}", self.program.display())));
            }
        }
        drop(channel);
        agent_end.set_read_timeout(Some(Duration::from_secs(10)))?;
        let mut reported = Vec::new();
        let mut buffer = [0; 32];
        while !reported.contains(&b'\n') {
            match agent_end.read(&mut buffer)? {
                0 => break,
                count => reported.extend_from_slice(&buffer[..count]),
            }
        }
        let reported = String::from_utf8_lossy(&reported).trim().to_owned();
        let pid: i32 = reported.parse().map_err(|_| launch_error(format!("expected a pid from the launcher, got `{reported}`")))?;
        tracing::info!("postmaster pid={pid}");
        Process::of(pid).ok_or_else(|| launch_error(format!("process {pid} exited immediately")))
    }

    fn prepare(&self, command: &mut std::process::Command, arguments: &[std::ffi::OsString], channel: OwnedFd) {
        command.args(arguments).stdin(Stdio::from(channel));
        super::umask::apply(command);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("PATRONI_") || text.starts_with("KUBERNETES_") || text == "NOTIFY_SOCKET" {
                command.env_remove(&name);
            }
        }
        if let Some(arenas) = std::env::var_os("PG_MALLOC_ARENA_MAX") {
            command.env_remove("PG_MALLOC_ARENA_MAX").env("MALLOC_ARENA_MAX", arenas);
        }
        if let Some(pid) = Process::unrelated_pid_in_pid_file(&self.data_dir) {
            // Removing the file instead would race with a manual server start.
            tracing::info!("Telling pg_ctl that it is safe to ignore postmaster.pid for process {pid}");
            command.env("PG_GRANDPARENT_PID", pid.to_string());
        }
    }
}

fn joined(prefix: &str, path: &Path) -> std::ffi::OsString {
    let mut text = std::ffi::OsString::from(prefix);
    text.push(path);
    text
}

#[cfg(test)]
mod tests {
    use super::{PidFile, is_auxiliary};

    #[test]
    fn titles_distinguish_auxiliary_processes_from_clients() {
        for title in [
            "postgres: checkpointer ",
            "postgres: c1: walwriter ",
            "postgres: my: cluster: logical replication launcher ",
            "postgres: walsender replicator 127.0.0.1(4444) streaming 0/3000060",
            "postgres: c1: startup recovering 000000010000000000000003",
            "postgres: bgworker: pg_cron scheduler ",
            "postgres: io worker 1",
        ] {
            assert!(is_auxiliary(title), "{title}");
        }
        for title in [
            "postgres: alice app 127.0.0.1(55446) idle in transaction",
            "postgres: c1: writers app [local] SELECT",
            "/usr/lib/postgresql/15/bin/postgres",
        ] {
            assert!(!is_auxiliary(title), "{title}");
        }
    }

    #[test]
    fn pid_and_status_are_parsed_from_pid_file() {
        let text = "123\n/data\n1700000000\n5432\n/tmp\nlocalhost\n  5432001  65538\nready   \n";
        let file = PidFile::parse(text).expect("the file has a pid");
        assert_eq!((file.pid, file.status.as_deref()), (123, Some("ready")));
        assert_eq!(PidFile::parse("\n\n"), None);
        assert_eq!(PidFile::parse("-77\n").expect("single user").pid, -77);
    }
}
