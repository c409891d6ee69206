//! Runs programs on this host.

use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::{Uid, User};
use tokio::io::AsyncWriteExt as _;

/// The timeout for a program that does no lengthy work.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
/// The system directories, which `sudo` may have removed from `PATH`.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub(in crate::install) struct Command {
    name: String,
    command: tokio::process::Command,
    input: String,
    timeout: Duration,
}

/// The exit status and output of a program.
pub(in crate::install) struct CommandOutput {
    pub(in crate::install) is_success: bool,
    pub(in crate::install) stdout: String,
    pub(in crate::install) stderr: String,
}

pub(in crate::install) fn search_path() -> String {
    std::env::var("PATH").map_or_else(|_| SYSTEM_PATH.to_owned(), |path| format!("{path}:{SYSTEM_PATH}"))
}

pub(in crate::install) fn is_installed(program: &str) -> bool {
    which::which_in(program, Some(search_path()), "/").is_ok()
}

impl Command {
    /// Creates a command that runs as the current user, usually root, without the caller's environment variables.
    pub(in crate::install) fn new(program: &str) -> Self {
        let mut command = tokio::process::Command::new(program);
        command.env_clear().env("PATH", search_path()).current_dir("/").kill_on_drop(true);
        Self { name: program.to_owned(), command, input: String::new(), timeout: DEFAULT_TIMEOUT }
    }

    /// Creates a command that runs as a service's user. That user can edit the files that name the program, so root must not run it.
    /// That user may also be the only one with access to a mount.
    pub(in crate::install) fn as_user(user: &User, program: &str) -> Self {
        if user.uid == Uid::effective() {
            return Self::new(program);
        }
        let identity = [format!("--reuid={}", user.uid), format!("--regid={}", user.gid)];
        let command = Self::new("setpriv").args(identity).args(["--init-groups", "--", program]);
        Self { name: program.to_owned(), ..command.env("HOME", &user.dir) }
    }

    pub(in crate::install) fn args(mut self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.command.args(arguments);
        self
    }

    pub(in crate::install) fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.command.env(name, value);
        self
    }

    pub(in crate::install) fn input(self, input: String) -> Self {
        Self { input, ..self }
    }

    /// Removes the timeout. The time to start or stop a server depends on its data, and systemd supervises it.
    pub(in crate::install) fn without_timeout(self) -> Self {
        Self { timeout: Duration::MAX, ..self }
    }

    pub(in crate::install) async fn finish(mut self) -> Result<CommandOutput> {
        let name = &self.name;
        let spawned = self.command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.with_context(|| format!("cannot run {name}"))?;
        let work = async {
            if let Some(mut stdin) = child.stdin.take() {
                // A write error is ignored: the exit status shows why the program has not read its input.
                let _ = stdin.write_all(self.input.as_bytes()).await;
            }
            child.wait_with_output().await
        };
        let output = tokio::time::timeout(self.timeout, work).await;
        let output = output.ok().with_context(|| format!("{name} has not ended within {} s", self.timeout.as_secs()))??;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        Ok(CommandOutput { is_success: output.status.success(), stdout: text(&output.stdout), stderr: text(&output.stderr) })
    }

    /// Runs the program and returns its standard output. Fails if its exit status is not zero.
    pub(in crate::install) async fn run(self) -> Result<String> {
        let name = self.name.clone();
        let CommandOutput { is_success, stdout, stderr } = self.finish().await?;
        ensure!(is_success, "{name} failed: {}", if stderr.is_empty() { stdout } else { stderr });
        Ok(stdout)
    }
}
