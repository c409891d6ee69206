//! Runs the operator's callbacks.
//!
//! One callback runs at a time: a new event kills the callback of an older one. `on_reload` runs separately, so that a reload never
//! interrupts a role change callback. `on_stop` is never skipped and gets a grace period, because the next event can follow within
//! milliseconds.

use std::collections::VecDeque;
use std::fmt;
use std::process::Stdio;
use std::sync::OnceLock;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use super::processes;
use crate::settings::CommandLine;
use crate::types::server::CallbackEvent;

/// How long `on_stop` may run before a newer event kills it.
const STOP_GRACE: Duration = Duration::from_secs(2);

impl CallbackEvent {
    /// Returns the name of the event, as configured and as passed to the command.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Start => "on_start",
            Self::Stop => "on_stop",
            Self::Restart => "on_restart",
            Self::Reload => "on_reload",
            Self::RoleChange => "on_role_change",
        }
    }
}

/// One invocation of a callback command.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Call {
    program: String,
    arguments: Vec<String>,
    /// How long the command may run even though a newer event is waiting.
    grace: Duration,
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.program)?;
        self.arguments.iter().try_for_each(|argument| write!(f, " {argument}"))
    }
}

/// Runs callbacks in the background.
#[derive(Debug, Default)]
pub(crate) struct Callbacks {
    events: OnceLock<Runner>,
    reloads: OnceLock<Runner>,
}

impl Callbacks {
    /// Starts `command` for `event` in the background, and returns immediately. Needs a Tokio runtime.
    pub(crate) fn call(&self, command: &CommandLine, event: CallbackEvent, role: &str, scope: &str) {
        let mut arguments = command.arguments.clone();
        arguments.extend([event.as_str(), role, scope].map(str::to_owned));
        let grace = if event == CallbackEvent::Stop { STOP_GRACE } else { Duration::ZERO };
        let call = Call { program: command.program.clone(), arguments, grace };
        tracing::debug!("calling: {call}");
        if event == CallbackEvent::Reload {
            self.reloads.get_or_init(|| Runner::start(Some(Signal::SIGTERM))).replace(call);
        } else {
            self.events.get_or_init(|| Runner::start(None)).replace(call);
        }
    }
}

/// Runs one command at a time. A newer command supersedes an older one.
#[derive(Debug)]
struct Runner(mpsc::UnboundedSender<Call>);

impl Runner {
    /// Starts the task. A superseded command receives `first_signal` before it is killed.
    fn start(first_signal: Option<Signal>) -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        tokio::spawn(run(receiver, first_signal));
        Self(sender)
    }

    fn replace(&self, call: Call) {
        // The task ends only with the runtime.
        let _ = self.0.send(call);
    }
}

/// Runs the received calls. Returns when the sender is dropped, without killing a running command.
async fn run(mut receiver: mpsc::UnboundedReceiver<Call>, first_signal: Option<Signal>) -> Option<()> {
    let mut waiting = VecDeque::new();
    loop {
        let call = match waiting.pop_front() {
            Some(call) => call,
            None => receiver.recv().await?,
        };
        waiting.extend(std::iter::from_fn(|| receiver.try_recv().ok()));
        if !waiting.is_empty() && call.grace.is_zero() {
            continue;
        }
        let Ok(mut child) = spawn(&call).inspect_err(|error| tracing::error!("Failed to execute {call}: {error}")) else { continue };
        let grace = tokio::time::sleep(call.grace);
        let superseded = async {
            if waiting.is_empty() {
                waiting.push_back(receiver.recv().await?);
            }
            grace.await;
            Some(())
        };
        tokio::select! {
            _ = child.wait() => {}
            superseded = superseded => {
                superseded?;
                kill_command(&mut child, first_signal, &call).await;
            }
        }
    }
}

fn spawn(call: &Call) -> std::io::Result<Child> {
    let mut command = Command::new(&call.program);
    super::umask::apply(command.as_std_mut());
    for name in processes::configuration_variables() {
        command.env_remove(name);
    }
    super::terminal::detach(command.as_std_mut());
    command.args(&call.arguments).stdin(Stdio::null()).kill_on_drop(false).spawn()
}

/// Kills a command with all its descendants, and waits for it to exit.
async fn kill_command(child: &mut Child, first_signal: Option<Signal>, call: &Call) {
    if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
        if let Some(signal) = first_signal {
            let _ = kill(Pid::from_raw(pid), signal);
        }
        let _ = tokio::task::spawn_blocking(move || processes::kill_tree(pid)).await;
        tracing::warn!("Killed {call} because it was still running");
    }
    let _ = child.wait().await;
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use super::Callbacks;
    use crate::settings::CommandLine;
    use crate::types::server::CallbackEvent;

    fn script(dir: &Path, text: &str) -> CommandLine {
        let path = dir.join("callback.sh");
        std::fs::write(&path, text).expect("a script");
        CommandLine { program: "/bin/sh".to_owned(), arguments: vec![path.display().to_string()] }
    }

    async fn wait_for_lines(path: &Path, count: usize) -> Vec<String> {
        store_servers::eventually("the callbacks have written enough lines", Duration::from_secs(60), || async move {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            let lines: Vec<String> = text.lines().map(str::to_owned).collect();
            if lines.len() >= count { Ok(lines) } else { Err(text) }
        })
        .await
    }

    #[tokio::test]
    async fn on_stop_always_runs_and_cannot_block_next_event() {
        let dir = tempfile::tempdir().expect("a directory");
        let log = dir.path().join("log");
        let command = script(dir.path(), &format!("echo $1 $2 >> {}\n[ $1 = on_stop ] && sleep 600\n", log.display()));
        let callbacks = Callbacks::default();
        callbacks.call(&command, CallbackEvent::Stop, "primary", "batman");
        callbacks.call(&command, CallbackEvent::RoleChange, "replica", "batman");
        assert_eq!(wait_for_lines(&log, 2).await, ["on_stop primary", "on_role_change replica"]);
    }

    /// Must hold: P15-1
    #[tokio::test]
    async fn new_event_kills_running_callback_but_reload_does_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let log = dir.path().join("log");
        let command =
            script(dir.path(), &format!("echo begin $* >> {0}\n[ $1 = on_start ] && sleep 600\necho end $* >> {0}\n", log.display()));
        let callbacks = Callbacks::default();
        callbacks.call(&command, CallbackEvent::Start, "primary", "batman");
        assert_eq!(wait_for_lines(&log, 1).await, ["begin on_start primary batman"]);
        callbacks.call(&command, CallbackEvent::Reload, "primary", "batman");
        wait_for_lines(&log, 3).await;
        callbacks.call(&command, CallbackEvent::RoleChange, "replica", "batman");
        let all = wait_for_lines(&log, 5).await;
        assert_eq!(
            all[1..],
            [
                "begin on_reload primary batman",
                "end on_reload primary batman",
                "begin on_role_change replica batman",
                "end on_role_change replica batman"
            ]
        );
    }
}
