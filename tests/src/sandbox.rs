//! A per-test directory whose processes and files are cleaned up however the test ends.
//!
//! Each sandbox has a cleanup process, the *warden* (`src/bin/warden.rs`), which waits for EOF on a pipe that only the test holds. When the
//! test returns, panics or gets `SIGKILL`, the pipe closes. The warden then kills the remaining processes in the directory, unmounts its
//! mounts and removes it. `PR_SET_PDEATHSIG` is not enough: it tracks the parent thread, and PostgreSQL daemonises.

use std::fs;
use std::io::{Read, Write};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use store_servers::Network;

use crate::process::{self, Account, Program};
use crate::{agents, namespaces, shared_memory};

/// The environment variable that keeps the directories of all tests, for inspecting their logs.
pub const KEEP: &str = "QUORATE_TEST_KEEP";

/// A directory, a network and a user for one test.
#[derive(Debug)]
pub struct Sandbox {
    directory: PathBuf,
    network: Network,
    account: Account,
    warden: Child,
    keep: bool,
}

impl Sandbox {
    /// Creates a sandbox on a loopback network.
    ///
    /// # Errors
    ///
    /// If there is no directory that an unprivileged user can reach, or the warden cannot be started.
    pub fn create() -> Result<Self> {
        Self::on(Network::claim()?)
    }

    /// Creates a sandbox on `network`.
    ///
    /// # Errors
    ///
    /// As [`Sandbox::create`].
    pub fn on(network: Network) -> Result<Self> {
        Self::below(store_servers::data_directory(), network)
    }

    /// Creates a sandbox outside the tmpfs, which is usually mounted `nosuid`.
    ///
    /// # Errors
    ///
    /// As [`Sandbox::create`].
    pub fn on_disk() -> Result<Self> {
        Self::below(std::env::temp_dir(), Network::claim()?)
    }

    fn below(base: PathBuf, network: Network) -> Result<Self> {
        let account = Account::unprivileged()?;
        let directory = tempfile::Builder::new()
            .prefix("quorate-")
            .permissions(fs::Permissions::from_mode(0o755))
            .tempdir_in(reachable_base(base)?)?
            .keep();
        account.own(&directory)?;
        let warden = Command::new(agents::workspace_binary("warden")?)
            .arg(&directory)
            .current_dir("/")
            .stdin(Stdio::piped())
            .process_group(0) // the warden must survive a kill of the test's process group
            .spawn()
            .context("cannot start the warden")?;
        let sandbox = Self { directory, network, account, warden, keep: std::env::var_os(KEEP).is_some() };
        if sandbox.keep {
            eprintln!("logs are in {}", sandbox.directory.display());
        }
        Ok(sandbox)
    }

    /// Returns the sandbox's root directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the user that the sandbox's programs run as.
    #[must_use]
    pub const fn account(&self) -> &Account {
        &self.account
    }

    /// Returns the network reserved for this test.
    #[must_use]
    pub const fn network(&self) -> &Network {
        &self.network
    }

    /// Keeps the directory after cleanup, so that its logs can be inspected.
    pub const fn keep(&mut self) {
        self.keep = true;
    }

    /// Returns a program that runs in `directory`, on the host with address `host`.
    #[must_use]
    pub fn program(&self, path: &Path, directory: &Path, host: IpAddr) -> Program {
        let namespace = self.network.is_private().then(|| namespaces::path(host));
        Program { namespace, ..Program::new(path, directory, &self.account) }
    }

    /// Creates a subdirectory owned by the unprivileged user.
    ///
    /// # Errors
    ///
    /// If the directory cannot be created.
    pub fn make(&self, name: &str) -> Result<PathBuf> {
        let path = self.directory.join(name);
        fs::create_dir_all(&path).with_context(|| format!("cannot make {}", path.display()))?;
        self.account.own(&path)?;
        Ok(path)
    }

    /// Mounts a small tmpfs for disk-full tests. Requires root.
    ///
    /// # Errors
    ///
    /// If the file system cannot be mounted.
    pub fn make_volume(&self, name: &str, size: &str) -> Result<PathBuf> {
        let path = self.make(name)?;
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o"]).arg(format!("size={size}")).arg("tmpfs").arg(&path).status()?;
        ensure!(mounted.success(), "cannot mount a file system at {}", path.display());
        self.account.own(&path)?;
        Ok(path)
    }
}

impl Drop for Sandbox {
    /// Triggers the warden's cleanup and waits for it, so that no process is left for the next test.
    fn drop(&mut self) {
        if let Some(mut pipe) = self.warden.stdin.take()
            && self.keep
        {
            let _ = pipe.write_all(b"keep");
        }
        let _ = self.warden.wait();
    }
}

/// Returns a temporary directory that other users can traverse to, trying `preferred` first.
fn reachable_base(preferred: PathBuf) -> Result<PathBuf> {
    let candidates = [preferred, "/tmp".into(), "/var/tmp".into()];
    for base in &candidates {
        if agents::is_world_accessible(base) {
            return Ok(base.clone());
        }
    }
    bail!("an unprivileged user can reach none of {candidates:?}");
}

/// The warden's main function: waits for EOF on standard input, then cleans up `directory`.
///
/// # Errors
///
/// If a process cannot be killed, or the directory cannot be removed.
pub fn run_warden(directory: &Path) -> Result<()> {
    let mut instruction = String::new();
    // A read error is treated like EOF.
    let _ = std::io::stdin().read_to_string(&mut instruction);

    let mut alive = Vec::new();
    for _ in 0..200 {
        alive = process::working_in(directory).into_iter().filter(|process| process::is_alive(*process)).collect();
        if alive.is_empty() {
            break;
        }
        process::signal_all(&alive, Signal::SIGKILL);
        pause(Duration::from_millis(25));
    }
    if !alive.is_empty() {
        bail!("cannot kill {alive:?}, which work in {}", directory.display());
    }
    shared_memory::release_below(directory);
    shared_memory::release_records_below(directory);
    for mount in mounts_in(directory) {
        let _ = Command::new("umount").arg(&mount).status();
    }
    if instruction != "keep" {
        fs::remove_dir_all(directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the warden has one thread and nothing else to do")]
fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

fn mounts_in(directory: &Path) -> Vec<PathBuf> {
    let table = fs::read_to_string("/proc/mounts").unwrap_or_default();
    table
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1))
        .map(PathBuf::from)
        .filter(|mount| mount.starts_with(directory))
        .collect()
}
