//! Starts, signals and finds the processes of a test.
//!
//! The postmaster leaves its parent's process group and session, so neither can be used to find it. It does keep its inherited environment,
//! and its working directory is its data directory. Processes are therefore identified by these two properties.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Gid, Pid, Uid, User};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::slow;

const RUN_TIMEOUT: Duration = Duration::from_secs(180);

/// The environment variable that tags a process with the directory it was started for. Descendants inherit it.
pub const MARK: &str = "QUORATE_TEST_DIRECTORY";

/// The user that servers and agents run as.
#[derive(Clone, Debug)]
pub struct Account {
    /// The operating system user name, as it appears in messages.
    pub name: String,
    uid: Uid,
    gid: Gid,
    user_switch: UserSwitch,
}

/// How a child process switches to this user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UserSwitch {
    /// The harness already runs as this user.
    NotNeeded,
    /// The harness runs as root, and the child sets its UID and GID.
    SetUid,
    /// The harness is this user mapped to root in a single-user namespace. The child needs a nested user namespace to map back.
    NestedNamespace,
}

impl Account {
    /// Returns the current user or, when running as root, an unprivileged one, because PostgreSQL refuses to run as root.
    ///
    /// # Errors
    ///
    /// If the harness runs as root and neither the user `postgres` nor `nobody` exists.
    pub fn unprivileged() -> Result<Self> {
        let uid = Uid::effective();
        let outer_uid = id_mapped_to_root("/proc/self/uid_map").map(Uid::from_raw);
        if !uid.is_root() || outer_uid.is_some() {
            let uid = outer_uid.unwrap_or(uid);
            let user = User::from_uid(uid)?.context("the user that runs the tests has no entry in the user database")?;
            let gid = id_mapped_to_root("/proc/self/gid_map").map_or(user.gid, Gid::from_raw);
            let user_switch = if outer_uid.is_some() { UserSwitch::NestedNamespace } else { UserSwitch::NotNeeded };
            return Ok(Self { name: user.name, uid, gid, user_switch });
        }
        for name in ["postgres", "nobody"] {
            if let Some(user) = User::from_name(name)? {
                return Ok(Self { name: user.name, uid: user.uid, gid: user.gid, user_switch: UserSwitch::SetUid });
            }
        }
        bail!("PostgreSQL does not run as root, and there is no user `postgres` or `nobody` to run it as");
    }

    /// Returns the root account, for privileged operations.
    ///
    /// # Errors
    ///
    /// If the harness is not running as root.
    pub fn root() -> Result<Self> {
        let uid = Uid::effective();
        ensure!(uid.is_root(), "only root can become root");
        Ok(Self { name: "root".to_owned(), uid, gid: Gid::effective(), user_switch: UserSwitch::NotNeeded })
    }

    /// Makes this user the owner of a file or directory.
    ///
    /// # Errors
    ///
    /// If `chown` fails.
    pub fn own(&self, path: &Path) -> Result<()> {
        if self.user_switch == UserSwitch::SetUid {
            nix::unistd::chown(path, Some(self.uid), Some(self.gid))
                .with_context(|| format!("cannot give {} to {}", path.display(), self.name))?;
        }
        Ok(())
    }

    /// Writes a file and makes this user its owner.
    ///
    /// # Errors
    ///
    /// If the write or `chown` fails.
    pub fn write(&self, path: &Path, text: &str) -> Result<()> {
        fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
        self.own(path)
    }
}

/// Returns the outer ID if `map` describes a user namespace that maps only one non-root ID to root.
fn id_mapped_to_root(map: &str) -> Option<u32> {
    let map = fs::read_to_string(map).ok()?;
    let fields: Vec<u32> = map.split_whitespace().map(str::parse).collect::<Result<_, _>>().ok()?;
    match fields[..] {
        [0, outside, 1] if outside != 0 => Some(outside),
        _ => None,
    }
}

/// A program to be started.
#[derive(Clone, Debug)]
pub struct Program {
    /// The executable.
    pub path: PathBuf,
    /// The command-line arguments.
    pub arguments: Vec<OsString>,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
    /// The working directory, which also identifies the process for [`working_in`].
    pub directory: PathBuf,
    /// The user that the program runs as.
    pub account: Account,
    /// The network namespace to run in, or `None` for the harness's own.
    pub namespace: Option<PathBuf>,
}

impl Program {
    /// Creates a program without arguments.
    #[must_use]
    pub fn new(path: &Path, directory: &Path, account: &Account) -> Self {
        Self {
            path: path.to_owned(),
            arguments: Vec::new(),
            environment: Vec::new(),
            directory: directory.to_owned(),
            account: account.clone(),
            namespace: None,
        }
    }

    /// Adds arguments.
    #[must_use]
    pub fn arguments<A: Into<OsString>>(mut self, arguments: impl IntoIterator<Item = A>) -> Self {
        self.arguments.extend(arguments.into_iter().map(Into::into));
        self
    }

    /// Builds the command, with an environment that is independent of the user who runs the tests.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = self.wrapped_command();
        command
            .args(&self.arguments)
            .current_dir(&self.directory)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_else(|| "/usr/sbin:/usr/bin:/sbin:/bin".into()))
            .env("HOME", &self.directory)
            .env("LC_ALL", "C.UTF-8")
            .env(MARK, &self.directory)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .process_group(0);
        command
    }

    /// Builds a command that runs the program as the right user in the right namespace. The wrappers `exec`, so the PID stays the same.
    fn wrapped_command(&self) -> Command {
        let Account { uid, gid, user_switch, .. } = &self.account;
        // Only root can enter a network namespace, so the user is switched afterwards.
        let mut argv: Vec<OsString> = Vec::new();
        if let Some(namespace) = &self.namespace {
            argv.extend(["nsenter".into(), format!("--net={}", namespace.display()).into()]);
            if *user_switch == UserSwitch::SetUid {
                argv.extend([format!("--setuid={uid}").into(), format!("--setgid={gid}").into()]);
            }
            argv.push("--".into());
        }
        if *user_switch == UserSwitch::NestedNamespace {
            let user = [format!("--map-user={uid}"), format!("--map-group={gid}")];
            argv.extend(["unshare".into(), "--user".into()]);
            argv.extend(user.map(Into::into));
            argv.push("--".into());
        }
        argv.push(self.path.clone().into());
        let mut command = Command::new(&argv[0]);
        command.args(&argv[1..]);
        if *user_switch == UserSwitch::SetUid && self.namespace.is_none() {
            command.uid(uid.as_raw()).gid(gid.as_raw());
        }
        command
    }

    /// Starts the program, with its output appended to `log`.
    ///
    /// # Errors
    ///
    /// If the log cannot be opened or the program cannot be started.
    pub fn spawn(&self, log: &Path) -> Result<Child> {
        let output = fs::OpenOptions::new().create(true).append(true).open(log)?;
        self.command().stdout(output.try_clone()?).stderr(output).spawn().with_context(|| format!("cannot start {}", self.path.display()))
    }

    /// Runs the program to completion. The timeout is three minutes, to allow for a switchover or a base backup.
    ///
    /// # Errors
    ///
    /// If the program cannot be started or times out. A nonzero exit status is reported in [`Finished`] instead.
    pub async fn run(&self) -> Result<Finished> {
        let output = timeout(slow::extended(RUN_TIMEOUT), self.command().kill_on_drop(true).output())
            .await
            .with_context(|| format!("{} {:?} does not end", self.path.display(), self.arguments))?
            .with_context(|| format!("cannot start {}", self.path.display()))?;
        Ok(Finished {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }
}

/// The exit status and output of a program.
#[derive(Clone, Debug)]
pub struct Finished {
    /// The exit code, or `None` if a signal terminated the program.
    pub code: Option<i32>,
    /// The captured standard output.
    pub stdout: String,
    /// The captured standard error.
    pub stderr: String,
}

impl Finished {
    /// Returns the standard output if the program succeeded.
    ///
    /// # Errors
    ///
    /// If the program failed. The message contains all its output.
    pub fn success(self) -> Result<String> {
        match self.code {
            Some(0) => Ok(self.stdout),
            code => bail!("exit status {code:?}\n{}{}", self.stdout, self.stderr),
        }
    }
}

/// Returns the processes whose working directory or [`MARK`] is `directory` or a path below it.
///
/// Zombie processes are excluded.
#[must_use]
pub fn working_in(directory: &Path) -> Vec<Pid> {
    let own = std::process::id().cast_signed();
    let Ok(processes) = fs::read_dir("/proc") else { return Vec::new() };
    processes
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok().map(|pid| (pid, entry.path())))
        .filter(|(pid, path)| {
            *pid != own && std::iter::once(path.clone()).chain(remaining_threads(path)).any(|path| belongs_to(&path, directory))
        })
        .map(|(pid, _)| Pid::from_raw(pid))
        .collect()
}

/// Returns the threads of a process whose main thread has exited. The process's own working directory and environment are then unreadable,
/// but other threads may still be completing system calls, such as creating a file.
fn remaining_threads(process: &Path) -> Vec<PathBuf> {
    if !has_exited(process) {
        return Vec::new();
    }
    threads(process).collect()
}

fn threads(process: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(process.join("task")).into_iter().flatten().flatten().map(|thread| thread.path())
}

fn belongs_to(process: &Path, directory: &Path) -> bool {
    works_in(process, directory) || is_marked(process, directory)
}

fn works_in(process: &Path, directory: &Path) -> bool {
    // A removed directory reads as `path (deleted)`, which still matches if it is below `directory`.
    fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd.starts_with(directory))
}

fn is_marked(process: &Path, directory: &Path) -> bool {
    let Ok(environment) = fs::read(process.join("environ")) else { return false };
    environment.split(|byte| *byte == 0).any(|variable| {
        variable
            .strip_prefix(MARK.as_bytes())
            .and_then(|rest| rest.strip_prefix(b"="))
            .is_some_and(|value| Path::new(OsStr::from_bytes(value)).starts_with(directory))
    })
}

/// Returns the command line of a process, or the title that it has set.
#[must_use]
pub fn command_line(process: Pid) -> Vec<String> {
    let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    line.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word).into_owned()).collect()
}

/// Sends a signal to each process, ignoring those that have already exited.
pub fn signal_all(processes: &[Pid], signal: Signal) {
    for process in processes {
        let _ = kill(*process, signal);
    }
}

/// Whether the process exists and at least one of its threads has not exited.
#[must_use]
pub fn is_alive(process: Pid) -> bool {
    threads(Path::new(&format!("/proc/{process}"))).any(|thread| !has_exited(&thread))
}

/// Whether a process or thread has exited, regardless of whether it has been reaped.
fn has_exited(process: &Path) -> bool {
    let Ok(stat) = fs::read_to_string(process.join("stat")) else { return true };
    // The format is `pid (name) state ...`. The name may contain any character, so split at the last parenthesis.
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']))
}
