//! Runs programs on this host.

use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::{Uid, User};
use tokio::io::AsyncWriteExt as _;

/// The limit for a program that does no lengthy work.
const LIMIT: Duration = Duration::from_secs(120);
/// `sudo` may have left these out.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub(in crate::cli) struct Command {
    name: String,
    command: tokio::process::Command,
    input: String,
    limit: Duration,
}

/// What a program has printed.
pub(in crate::cli) struct Finished {
    pub(in crate::cli) is_success: bool,
    pub(in crate::cli) stdout: String,
    pub(in crate::cli) stderr: String,
}

pub(in crate::cli) fn search_path() -> String {
    std::env::var("PATH").map_or_else(|_| SYSTEM_PATH.to_owned(), |path| format!("{path}:{SYSTEM_PATH}"))
}

pub(in crate::cli) fn is_installed(program: &str) -> bool {
    std::env::split_paths(&search_path()).any(|directory| crate::cli::programs::is_executable(&directory.join(program)))
}

impl Command {
    /// A program that runs as root, without the caller's variables.
    pub(in crate::cli) fn new(program: &str) -> Self {
        let mut command = tokio::process::Command::new(program);
        command.env_clear().env("PATH", search_path()).current_dir("/").kill_on_drop(true);
        Self { name: program.to_owned(), command, input: String::new(), limit: LIMIT }
    }

    /// A program that runs as a service's user. That user can edit the files that name it, and may be alone in having access to a mount.
    pub(in crate::cli) fn as_user(user: &User, program: &str) -> Self {
        if user.uid == Uid::effective() {
            return Self::new(program);
        }
        let identity = [format!("--reuid={}", user.uid), format!("--regid={}", user.gid)];
        let command = Self::new("setpriv").args(identity).args(["--init-groups", "--", program]);
        Self { name: program.to_owned(), ..command.env("HOME", &user.dir) }
    }

    pub(in crate::cli) fn args(mut self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.command.args(arguments);
        self
    }

    pub(in crate::cli) fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.command.env(name, value);
        self
    }

    pub(in crate::cli) fn input(self, input: String) -> Self {
        Self { input, ..self }
    }

    /// For the start or stop of a server, which takes as long as its data require. systemd supervises it.
    pub(in crate::cli) fn without_limit(self) -> Self {
        Self { limit: Duration::MAX, ..self }
    }

    pub(in crate::cli) async fn finish(mut self) -> Result<Finished> {
        let name = &self.name;
        let spawned = self.command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.with_context(|| format!("cannot run {name}"))?;
        let work = async {
            if let Some(mut stdin) = child.stdin.take() {
                // The exit status tells why a program has not read its input.
                let _ = stdin.write_all(self.input.as_bytes()).await;
            }
            child.wait_with_output().await
        };
        let output = tokio::time::timeout(self.limit, work).await;
        let output = output.ok().with_context(|| format!("{name} has not ended within {} s", self.limit.as_secs()))??;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        Ok(Finished { is_success: output.status.success(), stdout: text(&output.stdout), stderr: text(&output.stderr) })
    }

    /// Returns the standard output, unless the program fails.
    pub(in crate::cli) async fn run(self) -> Result<String> {
        let name = self.name.clone();
        let Finished { is_success, stdout, stderr } = self.finish().await?;
        ensure!(is_success, "{name} failed: {}", if stderr.is_empty() { stdout } else { stderr });
        Ok(stdout)
    }
}
