//! Runs server processes for the tests of one crate.
//!
//! Servers are killed when the thread that started them exits (`setpriv --pdeathsig`), however the test ends. They preallocate large files,
//! so their directories are always removed: by the owning process or, if that was killed, by the next process that starts servers.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::{Network, Plan, eventually, on_the_path};

/// The name prefix of server directories.
const PREFIX: &str = "quorate-servers-";

/// The file in each directory that the owning process keeps locked.
const LOCK: &str = "owner";

/// Cleanup skips directories younger than this, because their owner may not have locked them yet.
const GRACE: Duration = Duration::from_secs(600);

/// The marker written to the log before each start of a server.
const STARTED: &str = "--- started ---";

/// The subdirectory that holds the backup of a server's data.
const BACKUP: &str = "backup";

/// A group of running servers. They are killed when this is dropped or the test process dies.
#[derive(Debug)]
pub struct Servers {
    servers: Vec<Running>,
    network: Network,
    /// Removed on drop, after the servers are killed.
    directory: TempDir,
    /// Marks the directory as in use until this is dropped or the process exits.
    _lock: File,
}

#[derive(Debug)]
struct Running {
    plan: Plan,
    child: Mutex<Option<Child>>,
}

impl Servers {
    /// Starts the servers that `plan` returns, in order, without waiting for them to be ready. `plan` receives a dedicated loopback network
    /// and directory.
    ///
    /// # Errors
    ///
    /// Planning fails, or a directory or process cannot be created.
    pub fn start(plan: impl FnOnce(&Network, &Path) -> Result<Vec<Plan>>) -> Result<Self> {
        remove_orphaned_directories();
        let directory = tempfile::Builder::new().prefix(PREFIX).tempdir_in(crate::data_directory())?;
        let lock = File::create(directory.path().join(LOCK))?;
        lock.try_lock().context("somebody else locked a directory that was just made")?;
        let network = Network::claim()?;
        let plans = plan(&network, directory.path())?;
        let mut servers = Vec::new();
        for plan in plans {
            std::fs::create_dir_all(&plan.directory)?;
            for (name, content) in &plan.files {
                std::fs::write(plan.directory.join(name), content)?;
            }
            servers.push(Running { plan, child: Mutex::new(None) });
        }
        let servers = Self { servers, network, directory, _lock: lock };
        servers.servers.iter().try_for_each(Running::start)?;
        Ok(servers)
    }

    /// Returns the number of servers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.servers.len()
    }

    /// Returns whether there are no servers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.servers.is_empty()
    }

    /// Returns the client address of each server.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.servers.iter().map(|server| server.plan.address).collect()
    }

    /// Returns the client address of each server as a `host:port` string.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        self.servers.iter().map(|server| server.plan.address.to_string()).collect()
    }

    /// Returns the loopback network reserved for these servers.
    #[must_use]
    pub const fn network(&self) -> &Network {
        &self.network
    }

    /// Returns the directory that contains all server directories.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the plan of the server at `index`.
    #[must_use]
    pub fn plan(&self, index: usize) -> &Plan {
        &self.servers[index].plan
    }

    /// Returns a server's log output since its last start.
    #[must_use]
    pub fn log(&self, index: usize) -> String {
        let log = std::fs::read(self.servers[index].plan.log()).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        log.rsplit(STARTED).next().unwrap_or_default().to_owned()
    }

    /// Waits until a server's log contains any of `patterns`.
    ///
    /// # Panics
    ///
    /// No pattern appears within 60 seconds.
    pub async fn wait_for_log(&self, index: usize, patterns: &[&str]) {
        eventually(&format!("{} says {patterns:?}", self.servers[index].plan.name), Duration::from_secs(60), || async {
            let log = self.log(index);
            if patterns.iter().any(|pattern| log.contains(pattern)) {
                return Ok(());
            }
            Err(tail(&log, 5))
        })
        .await;
    }

    /// Kills a server with `SIGKILL`, to simulate a crash of its machine.
    pub fn kill(&self, index: usize) {
        if let Some(mut child) = self.servers[index].child().take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Restarts a server with its data, killing it first if it is running.
    ///
    /// # Panics
    ///
    /// The server cannot be started.
    pub fn restart(&self, index: usize) {
        self.kill(index);
        self.servers[index].start().expect("a server that ran can be started again");
    }

    /// Restarts a server without its data.
    ///
    /// # Panics
    ///
    /// The data cannot be removed, or the server cannot be started.
    pub fn wipe(&self, index: usize) {
        self.kill(index);
        let plan = &self.servers[index].plan;
        std::fs::remove_dir_all(plan.directory.join(plan.data)).expect("the data can be removed");
        self.restart(index);
    }

    /// Copies the data of all servers while they are frozen, like a snapshot of their disks.
    ///
    /// # Errors
    ///
    /// The data cannot be copied.
    pub async fn back_up(&self) -> Result<()> {
        for index in 0..self.len() {
            self.freeze(index).await;
        }
        let copied = self.servers.iter().try_for_each(|Running { plan, .. }| replace(&plan.directory, BACKUP, Some(plan.data)));
        (0..self.len()).for_each(|index| self.thaw(index));
        copied
    }

    /// Restarts all servers with the data of the last [backup](Self::back_up).
    ///
    /// # Errors
    ///
    /// The data cannot be replaced, or a server cannot be started.
    pub fn restore(&self) -> Result<()> {
        self.restart_all_from(Some(BACKUP))
    }

    /// Restarts all servers without data.
    ///
    /// # Errors
    ///
    /// The data cannot be removed, or a server cannot be started.
    pub fn wipe_all(&self) -> Result<()> {
        self.restart_all_from(None)
    }

    fn restart_all_from(&self, source: Option<&str>) -> Result<()> {
        (0..self.len()).for_each(|index| self.kill(index));
        self.servers.iter().try_for_each(|Running { plan, .. }| replace(&plan.directory, plan.data, source))?;
        self.servers.iter().try_for_each(Running::start)
    }

    /// Suspends a server with `SIGSTOP`. Its connections stay open but get no responses.
    ///
    /// # Panics
    ///
    /// The signal cannot be sent, or the server does not stop within five seconds.
    pub async fn freeze(&self, index: usize) {
        self.signal(index, Signal::SIGSTOP);
        // Waits until the signal has stopped every thread.
        eventually("the server stops", Duration::from_secs(5), || async {
            let states = self.states_of_threads(index);
            if states.iter().all(|state| *state == 'T') { Ok(()) } else { Err(format!("{states:?}")) }
        })
        .await;
    }

    /// Resumes a frozen server.
    ///
    /// # Panics
    ///
    /// The signal cannot be sent.
    pub fn thaw(&self, index: usize) {
        self.signal(index, Signal::SIGCONT);
    }

    fn states_of_threads(&self, index: usize) -> Vec<char> {
        let child = self.servers[index].child();
        let Some(child) = &*child else { return Vec::new() };
        let threads = std::fs::read_dir(format!("/proc/{}/task", child.id())).into_iter().flatten().flatten();
        let stat = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        stat.filter_map(|stat| stat.rsplit_once(") ")?.1.chars().next()).collect()
    }

    /// Sends a signal to a server.
    ///
    /// # Panics
    ///
    /// The signal cannot be sent.
    pub fn signal(&self, index: usize, signal: Signal) {
        if let Some(child) = &*self.servers[index].child() {
            kill(Pid::from_raw(child.id().cast_signed()), signal).expect("the server runs");
        }
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for index in 0..self.servers.len() {
            self.kill(index);
        }
        if std::thread::panicking() {
            for (index, server) in self.servers.iter().enumerate() {
                eprintln!("the last lines of {}:\n{}", server.plan.name, tail(&self.log(index), 8));
            }
        }
    }
}

impl Running {
    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start(&self) -> Result<()> {
        let plan = &self.plan;
        let mut log = OpenOptions::new().create(true).append(true).open(plan.log())?;
        writeln!(log, "{STARTED}")?;
        let mut command = match on_the_path("setpriv") {
            Some(setpriv) => {
                let mut command = Command::new(setpriv);
                command.args(["--pdeathsig", "KILL", "--"]).arg(&plan.program);
                command
            }
            None => Command::new(&plan.program),
        };
        command
            .args(&plan.arguments)
            .current_dir(&plan.directory)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", &plan.directory)
            .envs(plan.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stderr(log.try_clone()?)
            .stdout(log);
        let child = command.spawn().with_context(|| format!("{} cannot be started", plan.program.display()))?;
        *self.child() = Some(child);
        Ok(())
    }
}

/// Removes the subdirectory `target` of `directory`, and copies `source` there if that exists.
fn replace(directory: &Path, target: &str, source: Option<&str>) -> Result<()> {
    let target = directory.join(target);
    if target.exists() {
        std::fs::remove_dir_all(&target)?;
    }
    if let Some(source) = source.map(|source| directory.join(source)).filter(|source| source.exists()) {
        // Servers preallocate large, mostly empty logs.
        let status = Command::new("cp").args(["-a", "--sparse=always"]).args([&source, &target]).status()?;
        ensure!(status.success(), "cannot copy {}: {status}", source.display());
    }
    Ok(())
}

fn tail(log: &str, lines: usize) -> String {
    let mut lines: Vec<_> = log.lines().rev().take(lines).collect();
    lines.reverse();
    lines.join("\n")
}

/// Removes directories whose owning process was killed before it could clean up.
fn remove_orphaned_directories() {
    for entry in std::fs::read_dir(crate::data_directory()).into_iter().flatten().flatten() {
        let ours = entry.file_name().to_str().is_some_and(|name| name.starts_with(PREFIX));
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        if !ours || age().is_none_or(|age| age < GRACE) {
            continue;
        }
        if let Ok(lock) = File::open(entry.path().join(LOCK))
            && lock.try_lock().is_ok()
        {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}
