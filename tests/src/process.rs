//! Programs that a test starts: how they begin, how signals reach them, and how all of them are found again.
//!
//! PostgreSQL's postmaster leaves the process group and the session of whoever started it, so neither finds it. What it cannot leave are the
//! environment it was started with and, since it works there, its data directory. Processes are therefore found by these two.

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

const LONGEST_RUN: Duration = Duration::from_secs(180);

/// The environment variable that marks what was started for a directory; descendants inherit it.
pub const MARK: &str = "QUORATE_TEST_DIRECTORY";

/// The user that servers and agents run as.
#[derive(Clone, Debug)]
pub struct Account {
    /// Its name, which is also the operating system's user in messages.
    pub name: String,
    uid: Uid,
    gid: Gid,
    becoming: Becoming,
}

/// How a program that we start becomes this user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Becoming {
    /// We are this user.
    Already,
    /// We are root.
    Switching,
    /// We are this user, but root in a user namespace of our own, where nobody else exists: only one more namespace leads back.
    Unmapping,
}

impl Account {
    /// The user we are, or an unprivileged one if we are root, as PostgreSQL refuses to run as root.
    ///
    /// # Errors
    ///
    /// If we are root and there is neither `postgres` nor `nobody`.
    pub fn unprivileged() -> Result<Self> {
        let uid = Uid::effective();
        let alone = alone_in_namespace("/proc/self/uid_map").map(Uid::from_raw);
        if !uid.is_root() || alone.is_some() {
            let uid = alone.unwrap_or(uid);
            let user = User::from_uid(uid)?.context("the user that runs the tests has no entry in the user database")?;
            let gid = alone_in_namespace("/proc/self/gid_map").map_or(user.gid, Gid::from_raw);
            let becoming = if alone.is_some() { Becoming::Unmapping } else { Becoming::Already };
            return Ok(Self { name: user.name, uid, gid, becoming });
        }
        for name in ["postgres", "nobody"] {
            if let Some(user) = User::from_name(name)? {
                return Ok(Self { name: user.name, uid: user.uid, gid: user.gid, becoming: Becoming::Switching });
            }
        }
        bail!("PostgreSQL does not run as root, and there is no user `postgres` or `nobody` to run it as");
    }

    /// Root, for what only root may do.
    ///
    /// # Errors
    ///
    /// If we are not root.
    pub fn root() -> Result<Self> {
        let uid = Uid::effective();
        ensure!(uid.is_root(), "only root can become root");
        Ok(Self { name: "root".to_owned(), uid, gid: Gid::effective(), becoming: Becoming::Already })
    }

    /// Gives a file or directory to this user.
    ///
    /// # Errors
    ///
    /// If that is refused.
    pub fn own(&self, path: &Path) -> Result<()> {
        if self.becoming == Becoming::Switching {
            nix::unistd::chown(path, Some(self.uid), Some(self.gid))
                .with_context(|| format!("cannot give {} to {}", path.display(), self.name))?;
        }
        Ok(())
    }

    /// Writes a file and gives it to this user.
    ///
    /// # Errors
    ///
    /// If either is refused.
    pub fn write(&self, path: &Path, text: &str) -> Result<()> {
        fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
        self.own(path)
    }
}

/// Who we are outside, if we are root in a user namespace that has nobody else.
fn alone_in_namespace(map: &str) -> Option<u32> {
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
    /// Its arguments.
    pub arguments: Vec<OsString>,
    /// Further environment variables.
    pub environment: Vec<(String, String)>,
    /// Where it works, and what it is found by.
    pub directory: PathBuf,
    /// Who runs it.
    pub account: Account,
    /// The network namespace that it runs in, if it is not ours.
    pub namespace: Option<PathBuf>,
}

impl Program {
    /// A program without arguments.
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

    /// The command, with an environment that does not depend on who runs the tests.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = self.entering();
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

    /// What becomes the program, as the right user and in the right namespace. The process stays the same.
    fn entering(&self) -> Command {
        let Account { uid, gid, becoming, .. } = &self.account;
        // Only root enters a network namespace, so the user comes after it.
        let mut words: Vec<OsString> = Vec::new();
        if let Some(namespace) = &self.namespace {
            words.extend(["nsenter".into(), format!("--net={}", namespace.display()).into()]);
            if *becoming == Becoming::Switching {
                words.extend([format!("--setuid={uid}").into(), format!("--setgid={gid}").into()]);
            }
            words.push("--".into());
        }
        if *becoming == Becoming::Unmapping {
            let user = [format!("--map-user={uid}"), format!("--map-group={gid}")];
            words.extend(["unshare".into(), "--user".into()]);
            words.extend(user.map(Into::into));
            words.push("--".into());
        }
        words.push(self.path.clone().into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        if *becoming == Becoming::Switching && self.namespace.is_none() {
            command.uid(uid.as_raw()).gid(gid.as_raw());
        }
        command
    }

    /// Starts it, with its output appended to `log`.
    ///
    /// # Errors
    ///
    /// If the log cannot be opened or the program cannot be started.
    pub fn spawn(&self, log: &Path) -> Result<Child> {
        let output = fs::OpenOptions::new().create(true).append(true).open(log)?;
        self.command().stdout(output.try_clone()?).stderr(output).spawn().with_context(|| format!("cannot start {}", self.path.display()))
    }

    /// Runs it to its end, for at most three minutes: a switchover or a copy takes its time.
    ///
    /// # Errors
    ///
    /// If it cannot be started or does not end. Its own failure is in the result.
    pub async fn run(&self) -> Result<Finished> {
        let output = timeout(LONGEST_RUN, self.command().kill_on_drop(true).output())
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

/// How a program ended and what it said.
#[derive(Clone, Debug)]
pub struct Finished {
    /// The exit status, unless a signal ended it.
    pub code: Option<i32>,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

impl Finished {
    /// The standard output of a program that succeeded.
    ///
    /// # Errors
    ///
    /// If it did not, with everything it said.
    pub fn success(self) -> Result<String> {
        match self.code {
            Some(0) => Ok(self.stdout),
            code => bail!("exit status {code:?}\n{}{}", self.stdout, self.stderr),
        }
    }
}

/// The processes that work in `directory` or were started for it, or for a directory below it.
///
/// Processes that are over but not yet waited for do not count.
#[must_use]
pub fn working_in(directory: &Path) -> Vec<Pid> {
    let own = std::process::id().cast_signed();
    let Ok(processes) = fs::read_dir("/proc") else { return Vec::new() };
    processes
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok().map(|pid| (pid, entry.path())))
        .filter(|(pid, path)| {
            *pid != own && std::iter::once(path.clone()).chain(threads_left(path)).any(|path| belongs_to(&path, directory))
        })
        .map(|(pid, _)| Pid::from_raw(pid))
        .collect()
}

/// The threads of a process whose first one is over: the process has lost its directory and its environment with it, while the others finish
/// what they are doing in the kernel, such as making a file.
fn threads_left(process: &Path) -> Vec<PathBuf> {
    if !is_over(process) {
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
    // A directory that was removed reads as `path (deleted)`: below `directory` that changes nothing.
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

/// What a process was started with, or the title that it has given itself.
#[must_use]
pub fn command_line(process: Pid) -> Vec<String> {
    let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    line.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word).into_owned()).collect()
}

/// Sends a signal to each of the processes; one that is already gone is not an error.
pub fn signal_all(processes: &[Pid], signal: Signal) {
    for process in processes {
        let _ = kill(*process, signal);
    }
}

/// Whether there is such a process that has not ended, with all its threads.
#[must_use]
pub fn is_alive(process: Pid) -> bool {
    threads(Path::new(&format!("/proc/{process}"))).any(|thread| !is_over(&thread))
}

/// Whether a process or thread has ended, be it waited for or not.
fn is_over(process: &Path) -> bool {
    let Ok(stat) = fs::read_to_string(process.join("stat")) else { return true };
    // pid (name) state ...; the name may contain anything, the last parenthesis ends it.
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']))
}
