//! Child processes: one small runner for all external programs.
//!
//! Output is kept, and goes to the log line by line if it is of interest. A cancelled program gets SIGTERM, ten seconds to end, then
//! it is stopped and killed with all its descendants. A dropped run kills at once: no program outlives the task that
//! wanted it, unless it would leave a ruin.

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

/// How long a program may take to end after SIGTERM.
const GRACE: Duration = Duration::from_secs(10);

/// How long output is awaited after a program has ended: a daemon that it left behind may hold the pipe for ever.
const DRAIN: Duration = Duration::from_millis(500);

/// How often a program is looked at within its patience.
const LOOKS: u32 = 20;

/// And how often at most.
const SHORTEST_LOOK: Duration = Duration::from_millis(20);

/// Output beyond this is logged and not kept. What has no line ends is read in pieces of this size.
const KEEP: usize = 1 << 20;

/// A program is ended after so many password prompts. `pg_basebackup` without `--no-password` takes the end of its input for an empty
/// password, and prompts again without a pause or a limit.
const MOST_PROMPTS: usize = 10;

/// A program to run.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    program: OsString,
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    directory: Option<OsString>,
    /// Its standard input.
    input: Option<Secret>,
    /// Whether every line of output goes to the log.
    loud: bool,
    /// How long it may neither read nor write anything.
    patience: Option<Duration>,
    /// Whether it goes on when its run is dropped.
    outlives: bool,
    /// How long it may continue after a cancellation.
    time_to_finish: Option<Duration>,
    recent_lines: Option<Arc<RecentLines>>,
    /// How many bytes of each stream are kept.
    kept_bytes: usize,
}

/// How a program ended.
#[derive(Clone, Debug)]
pub(crate) struct Finished {
    /// Its exit status.
    pub(crate) status: ExitStatus,
    /// What it wrote to standard output.
    pub(crate) stdout: String,
    /// What it wrote to standard error.
    pub(crate) stderr: String,
}

/// A program did not run to its end.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// It could not be started or watched.
    #[error("cannot run `{program}`{remedy}", remedy = remedy(source))]
    Io {
        /// The program, as it was called.
        program: String,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// It was ended because of a cancellation.
    #[error("`{0}` was cancelled")]
    Cancelled(String),
    /// It was ended because its time was over.
    #[error("`{0}` did not end in time")]
    Late(String),
    /// It was ended because it made no progress.
    #[error("`{0}` has neither read nor written anything for {1:?} and was ended")]
    Stalled(String, Duration),
    /// It was ended because it kept prompting.
    #[error("`{0}` keeps asking for a password and was ended; check the password in `postgresql.authentication`")]
    Prompts(String),
}

/// What helps if a program is not there.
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

    /// The exit code in the form of shells' and Patroni's logs: negative signal number if a signal ended it.
    pub(crate) fn code(&self) -> i32 {
        use std::os::unix::process::ExitStatusExt;
        self.status.code().unwrap_or_else(|| -self.status.signal().unwrap_or(0))
    }
}

impl Program {
    /// `program` without arguments.
    pub(crate) fn new(program: impl Into<OsString>) -> Self {
        Self {
            program: program.into(),
            arguments: Vec::new(),
            environment: Vec::new(),
            directory: None,
            input: None,
            loud: false,
            patience: None,
            outlives: false,
            time_to_finish: None,
            recent_lines: None,
            kept_bytes: KEEP,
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

    /// Sets an environment variable; the others are the agent's.
    pub(crate) fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.environment.push((name.into(), value.into()));
        self
    }

    /// Sets the working directory.
    pub(crate) fn in_directory(mut self, directory: impl Into<OsString>) -> Self {
        self.directory = Some(directory.into());
        self
    }

    /// Sets its standard input, which must fit into a pipe's buffer.
    pub(crate) fn reading(mut self, input: Secret) -> Self {
        self.input = Some(input);
        self
    }

    /// Messages in English, for output that is parsed.
    pub(crate) fn in_english(self) -> Self {
        self.env("LANG", "C").env("LC_ALL", "C")
    }

    /// The output goes to the log line by line, while the program runs. Otherwise it is only kept.
    pub(crate) fn loud(mut self) -> Self {
        self.loud = true;
        self
    }

    /// Each line of output also goes to `lines`, while the program runs.
    pub(crate) fn observed_by(mut self, lines: Arc<RecentLines>) -> Self {
        self.recent_lines = Some(lines);
        self
    }

    /// Keeps up to `bytes` of each stream, for a program whose output is data.
    pub(crate) fn keeping(mut self, bytes: usize) -> Self {
        self.kept_bytes = bytes;
        self
    }

    /// The program is ended when neither it nor its descendants have read or written anything for so long. For work whose
    /// length nobody knows beforehand.
    pub(crate) fn patience(mut self, patience: Duration) -> Self {
        self.patience = Some(patience);
        self
    }

    /// The program goes on by itself when its run is dropped, which happens when the agent ends. For work that must not be left half done.
    pub(crate) fn outliving(mut self) -> Self {
        self.outlives = true;
        self
    }

    /// A cancellation terminates the program only if it has not ended within `limit`.
    pub(crate) fn finishing_within(mut self, limit: Duration) -> Self {
        self.time_to_finish = Some(limit);
        self
    }

    /// The program's name without its directory, for log lines.
    fn name(&self) -> String {
        Path::new(&self.program).file_name().unwrap_or(&self.program).to_string_lossy().into_owned()
    }

    /// Runs the program to its end.
    ///
    /// # Errors
    ///
    /// [`RunError`]; the program and its descendants are gone then.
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
            .kill_on_drop(!self.outlives)
            .spawn()
            .map_err(io)?;
        if let Some((mut pipe, input)) = child.stdin.take().zip(self.input.as_ref()) {
            // A program that has closed its input reports its own error.
            let _ = pipe.write_all(input.expose().as_bytes()).await;
        }
        let stdout = Collector::start(child.stdout.take(), self);
        let stderr = Collector::start(child.stderr.take(), self);
        let mut guard = TreeGuard::new(&child);
        if self.outlives {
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
                Err(_) => Err(RunError::Late(name.clone())),
            },
            () = cancelled => Err(RunError::Cancelled(name.clone())),
            patience = stalled(child_id, self.patience) => Err(RunError::Stalled(name.clone(), patience)),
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

/// Waits until a program and its descendants have done nothing for as long as `patience` allows, and returns that; for ever
/// without one, and for a program that cannot be looked at.
async fn stalled(pid: Option<i32>, patience: Option<Duration>) -> Duration {
    let (Some(pid), Some(patience)) = (pid, patience) else { return std::future::pending().await };
    let look = (patience / LOOKS).max(SHORTEST_LOOK);
    let mut last = None;
    let mut unchanged_since = tokio::time::Instant::now();
    loop {
        let Ok(now) = tokio::task::spawn_blocking(move || processes::traffic(pid)).await else { return std::future::pending().await };
        if now.is_none() || now != last {
            (last, unchanged_since) = (now, tokio::time::Instant::now());
        } else if unchanged_since.elapsed() >= patience {
            return patience;
        }
        tokio::time::sleep(look).await;
    }
}

/// SIGTERM, at most `grace`, then SIGKILL with all descendants; waits for the end of the child.
async fn terminate(child: &mut Child, grace: Duration, what: &impl fmt::Display) {
    let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) else { return };
    let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    if tokio::time::timeout(grace, child.wait()).await.is_ok() {
        // What it left behind in its process group was to serve it only.
        let _ = nix::sys::signal::killpg(Pid::from_raw(pid), Signal::SIGKILL);
        return;
    }
    tracing::warn!("Killed {what} because it was still running");
    kill_now(pid);
    let _ = child.wait().await;
}

/// Kills a child, its descendants, and what is left of its process group.
fn kill_now(pid: i32) {
    processes::kill_tree(pid);
    let _ = nix::sys::signal::killpg(Pid::from_raw(pid), Signal::SIGKILL);
}

/// Kills a whole tree when a run is dropped before its end.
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

/// Reads one stream of a program.
struct Collector {
    kept: Arc<Mutex<String>>,
    keeps_prompting: Arc<Notify>,
    task: JoinHandle<()>,
}

impl Collector {
    fn start(stream: Option<impl AsyncRead + Unpin + Send + 'static>, program: &Program) -> Self {
        let kept = Arc::new(Mutex::new(String::new()));
        let (sink, name) = (Arc::clone(&kept), program.name());
        let (loud, recent_lines) = (program.loud, program.recent_lines.clone());
        let kept_bytes = program.kept_bytes;
        let keeps_prompting = Arc::new(Notify::new());
        let alarm = Arc::clone(&keeps_prompting);
        let task = tokio::spawn(async move {
            let Some(stream) = stream else { return };
            let mut reader = BufReader::new(stream);
            let mut line = Vec::new();
            let mut prompts = 0;
            // Progress meters end their lines with a carriage return; reading up to line feeds only delays them.
            while matches!((&mut reader).take(KEEP as u64).read_until(b'\n', &mut line).await, Ok(1..)) {
                let text = String::from_utf8_lossy(&line);
                prompts = if text.trim_end() == "Password:" { prompts + 1 } else { 0 };
                if prompts >= MOST_PROMPTS {
                    alarm.notify_one();
                } else {
                    for part in text.trim_end().split('\r').filter(|part| !part.trim().is_empty()) {
                        recent_lines.iter().for_each(|lines| lines.push(part));
                        if loud {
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

    /// What was read. If somebody else still holds the stream, reading goes on without us.
    async fn finish(self) -> String {
        let _ = tokio::time::timeout(DRAIN, self.task).await;
        std::mem::take(&mut *self.kept.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dcs_core::Deadline;
    use store_servers::eventually;

    use super::{KEEP, Pid, Program, RunError, Signal, kill};
    use crate::cancel::{Cancel, CancelSource};
    use crate::postgres::process::processes::{Stat, is_alive};

    /// Nothing that works comes near it.
    const PATIENCE: Duration = Duration::from_secs(60);

    fn shell(script: &str) -> Program {
        Program::new("/bin/sh").arg("-c").arg(script)
    }

    #[tokio::test]
    async fn output_and_exit_code_are_reported() {
        let done = shell("echo out; echo err >&2; exit 3").run(&Cancel::never(), None).await.expect("it runs");
        assert_eq!((done.code(), done.stdout.as_str(), done.stderr.as_str()), (3, "out\n", "err\n"));
    }

    #[tokio::test]
    async fn output_without_line_ends_does_not_fill_the_memory() {
        let done = shell("head -c 5000000 /dev/zero").run(&Cancel::never(), None).await.expect("it runs");
        assert!((1..=2 * KEEP).contains(&done.stdout.len()), "{}", done.stdout.len());
    }

    #[tokio::test]
    async fn a_missing_program_is_an_error() {
        let error = Program::new("/nonexistent/program").run(&Cancel::never(), None).await.expect_err("it is missing");
        assert!(matches!(error, RunError::Io { .. }), "{error}");
    }

    #[tokio::test]
    async fn a_cancelled_program_is_gone_with_its_descendants() {
        let dir = tempfile::tempdir().expect("a directory");
        let pid_file = dir.path().join("pid");
        let source = CancelSource::new();
        let cancel = source.token();
        let script = format!("sleep 60 & echo $! > {}.tmp; mv {0}.tmp {0}; wait", pid_file.display());
        let run = tokio::spawn(async move { shell(&script).run(&cancel, None).await });
        let text = eventually("the descendant is started", PATIENCE, || async {
            std::fs::read_to_string(&pid_file).map_err(|error| error.to_string())
        });
        let pid = text.await.trim().parse().expect("a pid");
        let sleeper = Stat::of(pid).expect("the descendant runs");
        source.cancel();
        assert!(matches!(run.await.expect("no panic"), Err(RunError::Cancelled(_))));
        eventually("the descendant is gone with its cancelled parent", PATIENCE, || async {
            if is_alive(&sleeper) { Err("it lives".to_owned()) } else { Ok(()) }
        })
        .await;
    }

    #[tokio::test]
    async fn an_outliving_program_goes_on_when_its_run_is_dropped() {
        let dir = tempfile::tempdir().expect("a directory");
        let (begun, done) = (dir.path().join("begun"), dir.path().join("done"));
        let script = format!("touch {}; sleep 0.3; touch {}", begun.display(), done.display());
        let run = tokio::spawn(async move { shell(&script).outliving().run(&Cancel::never(), None).await });
        while !begun.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        run.abort();
        assert!(run.await.is_err_and(|error| error.is_cancelled()), "the run ended before the program");
        let mut tries = 0;
        while !done.exists() {
            tries += 1;
            assert!(tries < 2000, "the program was ended with its run");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn a_late_program_is_ended() {
        let error =
            shell("exec sleep 60").run(&Cancel::never(), Some(Deadline::after(Duration::from_millis(50)))).await.expect_err("it is late");
        assert!(matches!(error, RunError::Late(_)), "{error}");
    }

    #[tokio::test]
    async fn a_program_that_does_nothing_is_ended_and_one_that_works_is_not() {
        let patience = Duration::from_secs(2);
        let error = shell("exec sleep 60").patience(patience).run(&Cancel::never(), None).await.expect_err("it does nothing");
        assert!(matches!(error, RunError::Stalled(..)), "{error}");
        // A descendant that writes now and then, for longer than the patience, is work.
        let script = "(for i in $(seq 25); do sleep 0.1; echo $i; done); echo done";
        let done = shell(script).patience(patience).run(&Cancel::never(), None).await.expect("it works");
        assert!(done.success() && done.stdout.ends_with("done\n"), "{}", done.stdout);
    }

    #[tokio::test]
    async fn a_daemon_that_keeps_the_pipe_does_not_keep_us() {
        let done = shell("sleep 60 & echo $!").run(&Cancel::never(), None).await.expect("it runs");
        let daemon = Pid::from_raw(done.stdout.trim().parse().expect("a pid"));
        kill(daemon, Signal::SIGKILL).expect("it still runs");
    }

    #[tokio::test]
    async fn a_program_that_keeps_prompting_is_ended() {
        let error = shell("while :; do echo 'Password: ' >&2; done").run(&Cancel::never(), None).await.expect_err("it never ends");
        assert!(matches!(error, RunError::Prompts(_)), "{error}");
    }

    #[tokio::test]
    async fn a_program_that_prompts_between_other_output_is_not_ended() {
        let done = shell("for i in $(seq 100); do echo 'Password: '; echo copied; done").run(&Cancel::never(), None).await;
        assert_eq!(done.expect("it ends by itself").stdout.matches("copied").count(), 100);
    }
}
