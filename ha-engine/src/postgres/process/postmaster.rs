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

/// `postmaster.pid`, as far as it is used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PidFile {
    /// Negative for a single-user server.
    pub(crate) pid: i32,
    /// What the postmaster says it is doing: `starting`, `stopping`, `ready` or `standby`.
    pub(crate) status: Option<String>,
}

impl PidFile {
    /// Reads the file of a data directory; `None` if it is missing or has no pid.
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
    /// Seconds since the epoch. Only for display: it moves when the wall clock is set.
    pub(crate) started_at: i64,
    /// Whether it is a single-user server, or something else that has the data directory for itself.
    pub(crate) single_user: bool,
    handle: Option<Arc<OwnedFd>>,
}

/// What a stop signal did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signalled {
    /// It was delivered.
    Yes,
    /// The process is gone already.
    Gone,
    /// It could not be delivered; the reason was logged.
    No,
}

impl Process {
    /// The process `pid`, if it is alive.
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

    /// The postmaster (or single-user server) that owns `data_dir` according to its pid file, if it is one.
    pub(crate) fn owner_of(data_dir: &Path) -> Option<Self> {
        let file = PidFile::read(data_dir)?;
        let mut process = Self::of(file.pid.checked_abs()?)?;
        process.single_user = file.pid < 0;
        process.owns(data_dir).then_some(process)
    }

    /// One of `programs` that a killed agent left working on `data_dir`. Like a single-user server, it owns the directory until it exits.
    pub(crate) fn left_on(data_dir: &Path, programs: &[PathBuf]) -> Option<Self> {
        let me = Pid::this().as_raw();
        let working = processes::working_on(data_dir, programs);
        // Ignore this agent's own descendants.
        let left = working.iter().find(|stat| stat.parent != me && working.iter().all(|other| other.pid != stat.parent))?;
        let process = Self::of(left.pid)?;
        tracing::info!("process {} is using the data directory and was not started by this agent: waiting for it to exit", process.pid());
        Some(Self { single_user: true, ..process })
    }

    /// The process that the pid file names, if it is not a running postmaster of this directory. A new postmaster would mistake it for one:
    /// even an unreaped zombie accepts signals.
    pub(crate) fn squatter_of(data_dir: &Path) -> Option<i32> {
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
        // A pid file that was copied or survived a reboot may name us. A child of ours is a program that we run.
        let me = Pid::this().as_raw();
        ![me, Pid::parent().as_raw()].contains(&self.pid()) && self.stat.parent != me
    }

    /// The pid.
    pub(crate) fn pid(&self) -> i32 {
        self.stat.pid
    }

    /// The start time in clock ticks since boot. With the pid it identifies the process uniquely.
    pub(crate) fn start_ticks(&self) -> u64 {
        self.stat.start_ticks
    }

    /// When it was started, on the clock that counts suspend.
    pub(crate) fn started(&self) -> Moment {
        self.stat.started()
    }

    /// Whether it serves clients: not a single-user server.
    pub(crate) fn is_postmaster(&self) -> bool {
        !self.single_user
    }

    /// Whether it is alive. A zombie is not.
    pub(crate) fn is_alive(&self) -> bool {
        processes::is_alive(&self.stat)
    }

    /// Waits for the process to exit. Cancel safe.
    pub(crate) async fn ended(&self) {
        if let Some(handle) = self.handle.as_ref().and_then(|handle| watched(handle).ok())
            && handle.readable().await.is_ok()
        {
            return;
        }
        while self.is_alive() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Asks it to stop.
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
        // Through the handle a signal cannot reach another process that got the pid meanwhile.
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

    /// Kills it with all its descendants and waits until they are gone.
    pub(crate) async fn kill(&self) {
        tracing::warn!("Sending SIGKILL to Postmaster and its children");
        let pid = self.pid();
        let killed = tokio::task::spawn_blocking(move || processes::kill_tree(pid)).await.unwrap_or_default();
        while killed.iter().any(processes::is_alive) || self.is_alive() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Titles of its children that may still acknowledge something to a client.
    pub(crate) fn client_backends(&self) -> Vec<String> {
        processes::children(self.pid())
            .into_iter()
            .filter_map(|child| processes::title(child.pid))
            .filter(|title| !title.is_empty() && !is_auxiliary(title))
            .collect()
    }

    /// The PIDs of its WAL senders.
    pub(crate) fn wal_senders(&self) -> Vec<i32> {
        let mut children = processes::child_pids(self.pid());
        children.retain(|pid| processes::title(*pid).is_some_and(|title| is_of_kind(&title, &["walsender"])));
        children
    }

    /// Does what `pg_terminate_backend` does, if `pid` is still one of its WAL senders.
    pub(crate) fn end_wal_sender(&self, pid: i32) {
        if self.wal_senders().contains(&pid) {
            // It may have exited already, which is the goal.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
    }

    /// Has its archiver look for files. It otherwise sleeps for up to a minute.
    pub(crate) fn wake_archiver(&self) {
        for child in processes::children(self.pid()) {
            if processes::title(child.pid).is_some_and(|title| is_of_kind(&title, &["archiver"])) {
                // A new archiver looks by itself.
                let _ = kill(Pid::from_raw(child.pid), Signal::SIGUSR1);
            }
        }
    }

    /// Asks its WAL receiver to end, unless it streams or is younger than `least_age`.
    pub(crate) fn end_wal_receiver(&self, least_age: Duration) {
        let receivers = processes::children(self.pid()).into_iter().filter(|child| BootClock.now() - child.started() >= least_age);
        for receiver in receivers.filter(|child| {
            processes::title(child.pid).is_some_and(|title| is_of_kind(&title, &["walreceiver"]) && !title.contains(" streaming "))
        }) {
            tracing::info!("terminating the WAL receiver (PID {}), which is not streaming", receiver.pid);
            // It may have exited already, which is the goal.
            let _ = kill(Pid::from_raw(receiver.pid), Signal::SIGTERM);
        }
    }
}

/// A process handle that the runtime waits for: it becomes readable when the process ends.
fn watched(handle: &OwnedFd) -> std::io::Result<AsyncFd<OwnedFd>> {
    #[expect(
        deprecated,
        reason = "unsound for types that may replace their descriptor, which `OwnedFd` does not; what it is replaced by is unsafe"
    )]
    AsyncFd::with_interest(handle.try_clone()?, Interest::READABLE)
}

/// Whether a process title is that of one of PostgreSQL's own processes, versions 12 to 19.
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

/// Whether a process title begins with one of these, behind the name of the cluster if there is one.
pub(crate) fn is_of_kind(title: &str, kinds: &[&str]) -> bool {
    let Some(rest) = title.strip_prefix("postgres: ") else { return false };
    let is_kind = |text: &str| {
        let begins =
            |kind: &&str| text.strip_prefix(*kind).is_some_and(|rest| rest.is_empty() || kind.ends_with(':') || rest.starts_with(' '));
        kinds.iter().any(begins)
    };
    // The cluster name stands in front of the kind, ends in ": ", and may contain anything. A user called like one of the
    // kinds would be overlooked here, as in Patroni.
    is_kind(rest) || rest.match_indices(": ").any(|(at, _)| is_kind(&rest[at + 2..]))
}

/// How a postmaster is launched.
#[derive(Clone, Debug)]
pub(crate) struct Launch {
    /// The program `postgres`.
    pub(crate) program: PathBuf,
    /// The data directory.
    pub(crate) data_dir: PathBuf,
    /// `postgresql.conf`.
    pub(crate) config_file: PathBuf,
    /// The options after these, `--name=value`.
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
        const BECOME: &str = r#"echo $$ >&0 && exec "$@" </dev/null"#;
        // Without setsid(1), a background command of a shell in its own process group is detached too.
        const BACKGROUND: &str = r#""$@" </dev/null & echo $! >&0"#;

        let mut arguments: Vec<std::ffi::OsString> =
            vec![self.program.clone().into(), "-D".into(), self.data_dir.clone().into(), joined("--config-file=", &self.config_file)];
        arguments.extend(self.options.iter().map(Into::into));

        let unusable = |what: String| std::io::Error::other(what);
        let (mut ours, theirs) = UnixStream::pair()?;
        let channel = OwnedFd::from(theirs);
        let mut command = std::process::Command::new("setsid");
        command.args(["--fork", "/bin/sh", "-c", BECOME, "postgres"]);
        self.prepare(&mut command, &arguments, channel.try_clone()?);
        let launched = command.status();
        drop(command);
        // A small system may have no such program, or one that cannot fork.
        if !launched.is_ok_and(|status| status.success()) {
            let mut command = std::process::Command::new("/bin/sh");
            command.args(["-c", BACKGROUND, "postgres"]);
            super::terminal::detach(&mut command);
            self.prepare(&mut command, &arguments, channel.try_clone()?);
            let status = command.status()?;
            if !status.success() {
                return Err(unusable(format!("launching `{}` failed with {status}", self.program.display())));
            }
        }
        drop(channel);
        ours.set_read_timeout(Some(Duration::from_secs(10)))?;
        let mut said = Vec::new();
        let mut buffer = [0; 32];
        while !said.contains(&b'\n') {
            match ours.read(&mut buffer)? {
                0 => break,
                count => said.extend_from_slice(&buffer[..count]),
            }
        }
        let said = String::from_utf8_lossy(&said).trim().to_owned();
        let pid: i32 = said.parse().map_err(|_| unusable(format!("expected a pid from the launcher, got `{said}`")))?;
        tracing::info!("postmaster pid={pid}");
        Process::of(pid).ok_or_else(|| unusable(format!("process {pid} exited immediately")))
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
        if let Some(pid) = Process::squatter_of(&self.data_dir) {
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
    fn clients_are_told_from_postgresqls_own_processes() {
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
    fn a_pid_file_is_read_line_by_line() {
        let text = "123\n/data\n1700000000\n5432\n/tmp\nlocalhost\n  5432001  65538\nready   \n";
        let file = PidFile::parse(text).expect("it has a pid");
        assert_eq!((file.pid, file.status.as_deref()), (123, Some("ready")));
        assert_eq!(PidFile::parse("\n\n"), None);
        assert_eq!(PidFile::parse("-77\n").expect("single user").pid, -77);
    }
}
