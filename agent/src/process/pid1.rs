//! Acts as init when the agent is PID 1 in a container.
//!
//! PID 1 inherits orphaned processes, mostly PostgreSQL's, and must reap them. The agent runs in a child, so that reaping never consumes an
//! exit status that the agent waits for.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;

/// The signals forwarded to the agent.
const FORWARDED_SIGNALS: [Signal; 7] =
    [Signal::SIGHUP, Signal::SIGQUIT, Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGINT, Signal::SIGABRT, Signal::SIGTERM];

/// Whether this process is PID 1.
pub(crate) fn is_this() -> bool {
    std::process::id() == 1
}

/// Unblocks the forwarded signals: the child inherits the signal mask of PID 1.
///
/// # Errors
///
/// The signal mask cannot be changed.
pub(crate) fn receive_signals() -> io::Result<()> {
    Ok(SigSet::all().thread_unblock()?)
}

/// Runs this program in a child with the same arguments, reaps processes until the child exits, and returns its exit status.
///
/// Call it before starting threads, which would receive the signals that must be forwarded.
///
/// # Errors
///
/// The child cannot be started.
pub(crate) fn run_this_program_in_a_child() -> io::Result<u8> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut arguments = std::env::args_os();
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    command.args(arguments);
    supervise(command)
}

fn forwarded_signals() -> SigSet {
    let mut signals = SigSet::empty();
    FORWARDED_SIGNALS.into_iter().for_each(|signal| signals.add(signal));
    signals
}

fn supervise(mut command: Command) -> io::Result<u8> {
    let signals = forwarded_signals();
    // Block before spawning, so that no signal is lost. The child unblocks them with [`receive_signals`].
    signals.thread_block()?;
    let child = Pid::from_raw(command.spawn()?.id().cast_signed());
    std::thread::spawn(move || {
        while let Ok(signal) = signals.wait() {
            // The child may have just exited.
            let _ = kill(child, signal);
        }
    });
    loop {
        match waitpid(None, None) {
            Ok(WaitStatus::Exited(pid, status)) if pid == child => return Ok(u8::try_from(status).unwrap_or(u8::MAX)),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => return Ok(128 + signal as u8),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the test `name` again as PID 1 and returns its exit status.
    fn rerun_as_pid1(name: &str) -> Option<i32> {
        if !nix::unistd::geteuid().is_root() {
            not_run::this_test("only root can create a PID namespace");
            return None;
        }
        // In the real program every thread blocks these signals. The test harness starts threads earlier, so they must inherit the mask.
        forwarded_signals().thread_block().unwrap();
        let mut unshare = Command::new("unshare");
        unshare.args(["--pid", "--fork", "--mount-proc"]).arg(std::env::current_exe().unwrap());
        unshare.args(["--exact", &format!("process::pid1::tests::{name}"), "--nocapture"]);
        unshare.status().expect("unshare should be installed").code()
    }

    fn supervise_shell(script: &str) -> ! {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        std::process::exit(supervise(command).map_or(2, i32::from));
    }

    /// Must hold: P22-3
    #[test]
    fn pid1_reaps_orphans_and_returns_child_exit_status() {
        if is_this() {
            // The inner shell exits before its child, which becomes an orphan. The orphan's PID leaves `/proc` once it is reaped.
            supervise_shell(
                "orphan=$(sh -c 'sleep 0.1 >/dev/null & echo $!'); \
                 for i in $(seq 300); do [ -e /proc/$orphan ] || exit 7; sleep 0.1; done; exit 1",
            );
        }
        if let Some(status) = rerun_as_pid1("pid1_reaps_orphans_and_returns_child_exit_status") {
            assert_eq!(status, 7, "status 1 means that a zombie was left, and 2 that no child was started");
        }
    }

    #[test]
    fn pid1_forwards_signals_to_child() {
        const NAME: &str = "pid1_forwards_signals_to_child";
        if is_this() {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args(["--exact", &format!("process::pid1::tests::{NAME}"), "--nocapture"]).env("CHILD_OF_FIRST_PROCESS", "1");
            std::process::exit(supervise(command).map_or(2, i32::from));
        }
        if std::env::var_os("CHILD_OF_FIRST_PROCESS").is_some() {
            receive_signals().unwrap();
            // The forwarding thread of PID 1 may not have started yet. The signal stays pending until it has.
            kill(Pid::from_raw(1), Signal::SIGTERM).unwrap();
            std::thread::park_timeout(std::time::Duration::from_secs(30));
            std::process::exit(3);
        }
        if let Some(status) = rerun_as_pid1(NAME) {
            assert_eq!(status, 128 + Signal::SIGTERM as i32, "status 3 means that the child did not receive the signal");
        }
    }
}
