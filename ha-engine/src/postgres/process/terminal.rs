//! Detaches the programs that the engine starts from the controlling terminal.
//!
//! libpq's programs, OpenSSL, `ssh` and `sudo` prompt on `/dev/tty`, regardless of their standard input. In a background process group such
//! a prompt suspends them indefinitely. Without a controlling terminal they fail instead.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use nix::fcntl::OFlag;

/// Makes the program of `command` the leader of a new process group that has no controlling terminal.
pub(super) fn detach(command: &mut Command) {
    // A new session needs `fork`, which is slow in a large process, so a service without a terminal avoids it.
    if !has_controlling_terminal() {
        command.process_group(0);
        return;
    }
    #[expect(unsafe_code, reason = "the standard library has no stable way to start a session")]
    // SAFETY: `setsid` is async-signal-safe, and the closure neither allocates nor locks.
    unsafe {
        command.pre_exec(|| nix::unistd::setsid().map(drop).map_err(Into::into));
    }
}

fn has_controlling_terminal() -> bool {
    OpenOptions::new().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open("/dev/tty").is_ok()
}
