//! Runs all external programs as child processes.
//!
//! Output is captured, and optionally logged line by line. A cancelled program gets SIGTERM and ten seconds to exit, and is then stopped
//! and killed with all its descendants. Dropping a run kills the program immediately: no program outlives the task that started it, unless
//! it is marked as unsafe to interrupt.

use std::ffi::OsString;
use std::fmt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dcs_core::Deadline;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::processes;
use super::recent_lines::RecentLines;
use crate::cancel::Cancel;
use crate::settings::Secret;
use crate::stall::Stall;

/// How long a program has to exit after SIGTERM.
const GRACE: Duration = Duration::from_secs(10);

/// How long to wait for output after a program has exited. A daemon that it started may hold the pipe open indefinitely.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// How many times a program's I/O counters are polled within its stall timeout.
const POLLS_PER_TIMEOUT: u32 = 20;

/// The shortest interval between those polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The default limit for captured output, in bytes. Further output is only logged. Output without newlines is read in chunks of this size.
const MAX_OUTPUT: usize = 1 << 20;

/// A program is terminated after this many consecutive password prompts. Without `--no-password`, `pg_basebackup` treats the end of its
/// input as an empty password, and prompts again without a pause or a limit.
const MAX_PROMPTS: usize = 10;

/// A program to run.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    program: OsString,
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    directory: Option<OsString>,
    /// The text to write to the program's standard input.
    input: Option<Secret>,
    /// Whether every line of output is logged.
    logs_output: bool,
    /// How long the program may go without reading or writing anything.
    stall_timeout: Option<Duration>,
    /// Whether the program keeps running when its `run` future is dropped.
    survives_drop: bool,
    /// How long the program may continue after a cancellation.
    time_to_finish: Option<Duration>,
    recent_lines: Option<Arc<RecentLines>>,
    /// The maximum number of bytes to capture from each stream.
    kept_bytes: usize,
}

/// The result of a program that has exited.
#[derive(Clone, Debug)]
pub(crate) struct Finished {
    /// The exit status.
    pub(crate) status: ExitStatus,
    /// The captured standard output.
    pub(crate) stdout: String,
    /// The captured standard error.
    pub(crate) stderr: String,
}

/// A program did not run to completion.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// The program could not be started or waited for.
    #[error("cannot run `{program}`{remedy}", remedy = remedy(source))]
    Io {
        /// The program, as it was called.
        program: String,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// The program was terminated because of a cancellation.
    #[error("`{0}` was cancelled")]
    Cancelled(String),
    /// The program was terminated because its deadline passed.
    #[error("`{0}` did not end in time")]
    TimedOut(String),
    /// The program was terminated because it made no progress.
    #[error("`{0}` has neither read nor written anything for {1:?} and was ended")]
    Stalled(String, Duration),
    /// The program was terminated because it kept prompting for a password.
    #[error("`{0}` keeps asking for a password and was ended; check the password in `postgresql.authentication`")]
    Prompts(String),
}

/// Returns a hint for the operator if the program was not found.
fn remedy(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::NotFound => {
            " (there is no such program: set `postgresql.bin_dir` to the directory of PostgreSQL's programs, or install them)"
        }
        _ => "",
    }
}

impl Finished {
    /// Whether the program was successful.
    pub(crate) fn success(&self) -> bool {
        self.status.success()
    }

    /// Returns the exit code, or the negated signal number if a signal killed the program, as in Patroni's logs.
    pub(crate) fn code(&self) -> i32 {
        use std::os::unix::process::ExitStatusExt;
        self.status.code().unwrap_or_else(|| -self.status.signal().unwrap_or(0))
    }
}

impl Program {
    /// Creates a command that runs `program` without arguments.
    pub(crate) fn new(program: impl Into<OsString>) -> Self {
        Self {
            program: program.into(),
            arguments: Vec::new(),
            environment: Vec::new(),
            directory: None,
            input: None,
            logs_output: false,
            stall_timeout: None,
            survives_drop: false,
            time_to_finish: None,
            recent_lines: None,
            kept_bytes: MAX_OUTPUT,
        }
    }

    /// Adds an argument.
    pub(crate) fn arg(mut self, argument: impl Into<OsString>) -> Self {
        self.arguments.push(argument.into());
        self
    }

    /// Adds arguments.
    pub(crate) fn args<I: IntoIterator<Item: Into<OsString>>>(mut self, arguments: I) -> Self {
        self.arguments.extend(arguments.into_iter().map(Into::into));
        self
    }

    /// Sets an environment variable. The others are inherited from the agent.
    pub(crate) fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.environment.push((name.into(), value.into()));
        self
    }

    /// Sets the working directory.
    pub(crate) fn in_directory(mut self, directory: impl Into<OsString>) -> Self {
        self.directory = Some(directory.into());
        self
    }

    /// Sets the program's standard input, which must fit into a pipe's buffer.
    pub(crate) fn with_stdin(mut self, input: Secret) -> Self {
        self.input = Some(input);
        self
    }

    /// Forces English messages, for output that is parsed.
    pub(crate) fn in_english(self) -> Self {
        self.env("LANG", "C").env("LC_ALL", "C")
    }

    /// Logs the output line by line while the program runs. By default the output is only captured.
    pub(crate) fn logging_output(mut self) -> Self {
        self.logs_output = true;
        self
    }

    /// Also appends each line of output to `lines` while the program runs.
    pub(crate) fn observed_by(mut self, lines: Arc<RecentLines>) -> Self {
        self.recent_lines = Some(lines);
        self
    }

    /// Captures up to `bytes` of each stream, for a program whose output is data.
    pub(crate) fn capturing_up_to(mut self, bytes: usize) -> Self {
        self.kept_bytes = bytes;
        self
    }

    /// Sets the stall timeout: the program is terminated if neither it nor its descendants read or write anything for that long. For work
    /// whose duration is not known in advance.
    pub(crate) fn with_stall_timeout(mut self, stall_timeout: Duration) -> Self {
        self.stall_timeout = Some(stall_timeout);
        self
    }

    /// Keeps the program running if its `run` future is dropped, as when the agent exits. For work that must not be left half done.
    pub(crate) fn outliving(mut self) -> Self {
        self.survives_drop = true;
        self
    }

    /// Gives the program `limit` to finish after a cancellation, before it is terminated.
    pub(crate) fn finishing_within(mut self, limit: Duration) -> Self {
        self.time_to_finish = Some(limit);
        self
    }

    /// Returns the program's name without its directory, for log lines.
    fn name(&self) -> String {
        Path::new(&self.program).file_name().unwrap_or(&self.program).to_string_lossy().into_owned()
    }

    /// Runs the program to completion.
    ///
    /// # Errors
    ///
    /// Returns a [`RunError`]. The program and its descendants are no longer running in that case.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future kills the program and its descendants, unless it is [`outliving`](Self::outliving).
    pub(crate) async fn run(&self, cancel: &Cancel, deadline: Option<Deadline>) -> Result<Finished, RunError> {
        let name = self.name();
        let io = |source| RunError::Io { program: self.program.to_string_lossy().into_owned(), source };
        if cancel.is_cancelled() {
            return Err(RunError::Cancelled(name));
        }
        tracing::debug!("calling: {self}");
        let mut command = Command::new(&self.program);
        super::umask::apply(command.as_std_mut());
        super::terminal::detach(command.as_std_mut());
        for name in processes::configuration_variables() {
            command.env_remove(name);
        }
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
        }
        let mut child = command
            .args(&self.arguments)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(if self.input.is_some() { Stdio::piped() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(!self.survives_drop)
            .spawn()
            .map_err(io)?;
        if let Some((mut pipe, input)) = child.stdin.take().zip(self.input.as_ref()) {
            // A program that has closed its input reports its own error.
            let _ = pipe.write_all(input.expose().as_bytes()).await;
        }
        let stdout = Collector::start(child.stdout.take(), self);
        let stderr = Collector::start(child.stderr.take(), self);
        let mut guard = TreeGuard::new(&child);
        if self.survives_drop {
            guard.disarm();
        }

        let child_id = child.id().and_then(|pid| i32::try_from(pid).ok());
        let ended = async {
            match deadline {
                None => Ok(child.wait().await),
                Some(deadline) => deadline.bound("the end of a program", child.wait()).await,
            }
        };
        let cancelled = async {
            cancel.cancelled().await;
            if let Some(limit) = self.time_to_finish {
                tokio::time::sleep(limit).await;
            }
        };
        let result = tokio::select! {
            ended = ended => match ended {
                Ok(status) => status.map_err(io),
                Err(_) => Err(RunError::TimedOut(name.clone())),
            },
            () = cancelled => Err(RunError::Cancelled(name.clone())),
            stall_timeout = stalled(child_id, self.stall_timeout) => Err(RunError::Stalled(name.clone(), stall_timeout)),
            () = stdout.keeps_prompting.notified() => Err(RunError::Prompts(name.clone())),
            () = stderr.keeps_prompting.notified() => Err(RunError::Prompts(name.clone())),
        };
        let status = match result {
            Ok(status) => status,
            Err(error) => {
                tracing::info!("Terminating {self}");
                terminate(&mut child, GRACE, self).await;
                guard.disarm();
                return Err(error);
            }
        };
        guard.disarm();
        Ok(Finished { status, stdout: stdout.finish().await, stderr: stderr.finish().await })
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.program.to_string_lossy())?;
        for argument in &self.arguments {
            write!(f, " {}", argument.to_string_lossy())?;
        }
        Ok(())
    }
}

/// Waits until a program and its descendants have done no I/O for `stall_timeout`, and returns that timeout. Never returns if there is no
/// timeout, or if the program's I/O counters cannot be read.
async fn stalled(pid: Option<i32>, stall_timeout: Option<Duration>) -> Duration {
    let (Some(pid), Some(stall_timeout)) = (pid, stall_timeout) else { return std::future::pending().await };
    let poll_interval = (stall_timeout / POLLS_PER_TIMEOUT).max(MIN_POLL_INTERVAL);
    let mut stall = Stall::default();
    loop {
        let Ok(now) = tokio::task::spawn_blocking(move || processes::io_bytes_of_tree(pid)).await else {
            return std::future::pending().await;
        };
        let is_known = now.is_some();
        if stall.unchanged_for(now) >= stall_timeout && is_known {
            return stall_timeout;
        }
        tokio::time::sleep(poll_interval).await;
    }
}

/// Sends SIGTERM, waits for at most `grace`, and then kills the child and all its descendants. Returns when the child has exited.
async fn terminate(child: &mut Child, grace: Duration, what: &impl fmt::Display) {
    let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) else { return };
    let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    if tokio::time::timeout(grace, child.wait()).await.is_ok() {
        // Any processes that remain in the child's process group were only its helpers.
        let _ = nix::sys::signal::killpg(Pid::from_raw(pid), Signal::SIGKILL);
        return;
    }
    tracing::warn!("Killed {what} because it was still running");
    kill_now(pid);
    let _ = child.wait().await;
}

/// Kills a child, its descendants, and the rest of its process group.
fn kill_now(pid: i32) {
    processes::kill_tree(pid);
    let _ = nix::sys::signal::killpg(Pid::from_raw(pid), Signal::SIGKILL);
}

/// Kills the whole process tree if a run is dropped before it completes.
struct TreeGuard(Option<i32>);

impl TreeGuard {
    fn new(child: &Child) -> Self {
        Self(child.id().and_then(|pid| i32::try_from(pid).ok()))
    }

    fn disarm(&mut self) {
        self.0 = None;
    }
}

impl Drop for TreeGuard {
    fn drop(&mut self) {
        if let Some(pid) = self.0 {
            kill_now(pid);
        }
    }
}

/// Reads one output stream of a program.
struct Collector {
    kept: Arc<Mutex<String>>,
    keeps_prompting: Arc<Notify>,
    task: JoinHandle<()>,
}

impl Collector {
    fn start(stream: Option<impl AsyncRead + Unpin + Send + 'static>, program: &Program) -> Self {
        let kept = Arc::new(Mutex::new(String::new()));
        let (sink, name) = (Arc::clone(&kept), program.name());
        let (logs_output, recent_lines) = (program.logs_output, program.recent_lines.clone());
        let kept_bytes = program.kept_bytes;
        let keeps_prompting = Arc::new(Notify::new());
        let prompt_notifier = Arc::clone(&keeps_prompting);
        let task = tokio::spawn(async move {
            let Some(stream) = stream else { return };
            let mut reader = BufReader::new(stream);
            let mut line = Vec::new();
            let mut prompts = 0;
            // Progress meters end their lines with a carriage return; reading up to line feeds only delays them.
            while matches!((&mut reader).take(MAX_OUTPUT as u64).read_until(b'\n', &mut line).await, Ok(1..)) {
                let text = String::from_utf8_lossy(&line);
                prompts = if text.trim_end() == "Password:" { prompts + 1 } else { 0 };
                if prompts >= MAX_PROMPTS {
                    prompt_notifier.notify_one();
                } else {
                    for part in text.trim_end().split('\r').filter(|part| !part.trim().is_empty()) {
                        recent_lines.iter().for_each(|lines| lines.push(part));
                        if logs_output {
                            tracing::info!("{name}: {}", part.trim_end());
                        }
                    }
                }
                let mut sink = sink.lock().unwrap_or_else(PoisonError::into_inner);
                if sink.len() < kept_bytes {
                    sink.push_str(&text);
                }
                drop(sink);
                line.clear();
            }
        });
        Self { kept, keeps_prompting, task }
    }

    /// Returns the captured output. If another process still holds the pipe open, the task keeps draining it in the background.
    async fn finish(self) -> String {
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.task).await;
        std::mem::take(&mut *self.kept.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dcs_core::Deadline;
    use store_servers::eventually;

    use super::{MAX_OUTPUT, Pid, Program, RunError, Signal, kill};
    use crate::cancel::{Cancel, CancelSource};
    use crate::postgres::process::processes::{Stat, is_alive};

    /// A generous timeout that a passing test never approaches.
    const TIMEOUT: Duration = Duration::from_secs(60);

    fn shell(script: &str) -> Program {
        Program::new("/bin/sh").arg("-c").arg(script)
    }

    #[tokio::test]
    async fn output_and_exit_code_are_reported() {
        let done = shell("echo out; echo err >&2; exit 3").run(&Cancel::never(), None).await.expect("the shell runs");
        assert_eq!((done.code(), done.stdout.as_str(), done.stderr.as_str()), (3, "out\n", "err\n"));
    }

    #[tokio::test]
    async fn captured_output_without_newlines_is_bounded() {
        let done = shell("head -c 5000000 /dev/zero").run(&Cancel::never(), None).await.expect("the shell runs");
        assert!((1..=2 * MAX_OUTPUT).contains(&done.stdout.len()), "{}", done.stdout.len());
    }

    #[tokio::test]
    async fn missing_program_returns_io_error() {
        let error = Program::new("/nonexistent/program").run(&Cancel::never(), None).await.expect_err("the program is missing");
        assert!(matches!(error, RunError::Io { .. }), "{error}");
    }

    #[tokio::test]
    async fn cancellation_kills_program_and_descendants() {
        let dir = tempfile::tempdir().expect("a directory");
        let pid_file = dir.path().join("pid");
        let source = CancelSource::new();
        let cancel = source.token();
        let script = format!("sleep 60 & echo $! > {}.tmp; mv {0}.tmp {0}; wait", pid_file.display());
        let run = tokio::spawn(async move { shell(&script).run(&cancel, None).await });
        let text = eventually("the descendant is started", TIMEOUT, || async {
            std::fs::read_to_string(&pid_file).map_err(|error| error.to_string())
        });
        let pid = text.await.trim().parse().expect("a pid");
        let sleeper = Stat::of(pid).expect("the descendant runs");
        source.cancel();
        assert!(matches!(run.await.expect("no panic"), Err(RunError::Cancelled(_))));
        eventually("the descendant is killed with its cancelled parent", TIMEOUT, || async {
            if is_alive(&sleeper) { Err("the descendant is still alive".to_owned()) } else { Ok(()) }
        })
        .await;
    }

    #[tokio::test]
    async fn outliving_program_continues_after_run_is_dropped() {
        let dir = tempfile::tempdir().expect("a directory");
        let (begun, done) = (dir.path().join("begun"), dir.path().join("done"));
        let script = format!("touch {}; sleep 0.3; touch {}", begun.display(), done.display());
        let run = tokio::spawn(async move { shell(&script).outliving().run(&Cancel::never(), None).await });
        while !begun.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        run.abort();
        assert!(run.await.is_err_and(|error| error.is_cancelled()), "the run must be dropped before the program exits");
        let mut tries = 0;
        while !done.exists() {
            tries += 1;
            assert!(tries < 2000, "the program was killed when its run was dropped");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn program_is_terminated_at_deadline() {
        let error =
            shell("exec sleep 60").run(&Cancel::never(), Some(Deadline::after(Duration::from_millis(50)))).await.expect_err("a timeout");
        assert!(matches!(error, RunError::TimedOut(_)), "{error}");
    }

    #[tokio::test]
    async fn stall_timeout_terminates_only_idle_program() {
        let stall_timeout = Duration::from_secs(2);
        let error =
            shell("exec sleep 60").with_stall_timeout(stall_timeout).run(&Cancel::never(), None).await.expect_err("the program stalls");
        assert!(matches!(error, RunError::Stalled(..)), "{error}");
        // Occasional writes by a descendant count as progress, even if the run takes longer than the stall timeout.
        let script = "(for i in $(seq 25); do sleep 0.1; echo $i; done); echo done";
        let done = shell(script).with_stall_timeout(stall_timeout).run(&Cancel::never(), None).await.expect("the program makes progress");
        assert!(done.success() && done.stdout.ends_with("done\n"), "{}", done.stdout);
    }

    #[tokio::test]
    async fn daemon_holding_output_pipe_does_not_block_run() {
        let done = shell("sleep 60 & echo $!").run(&Cancel::never(), None).await.expect("the shell runs");
        let daemon = Pid::from_raw(done.stdout.trim().parse().expect("a pid"));
        kill(daemon, Signal::SIGKILL).expect("the daemon is still running");
    }

    #[tokio::test]
    async fn repeated_password_prompts_terminate_program() {
        let error = shell("while :; do echo 'Password: ' >&2; done").run(&Cancel::never(), None).await.expect_err("the prompts never end");
        assert!(matches!(error, RunError::Prompts(_)), "{error}");
    }

    #[tokio::test]
    async fn prompts_between_other_output_are_tolerated() {
        let done = shell("for i in $(seq 100); do echo 'Password: '; echo copied; done").run(&Cancel::never(), None).await;
        assert_eq!(done.expect("the program exits normally").stdout.matches("copied").count(), 100);
    }
}
