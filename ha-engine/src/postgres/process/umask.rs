//! Restricts the umask, so that files created by the agent and its child programs are private.
//!
//! A restore or clone script may create the data directory itself, and PostgreSQL refuses one that other users can access. Files outside
//! the data directory follow the umask that the agent started with.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::sys::stat::Mode;

/// Returns the umask that this process was started with, before [`restrict`] changed it.
pub fn inherited() -> u32 {
    static INHERITED: OnceLock<u32> = OnceLock::new();
    // The system call can read the umask only by changing it.
    *INHERITED.get_or_init(|| super::processes::status(std::process::id().cast_signed()).and_then(|status| status.umask).unwrap_or(0o022))
}

/// Denies other users access to the files that this process and its children create. The group keeps access if it can read `data_dir`.
pub fn restrict(data_dir: &Path) {
    inherited();
    nix::sys::stat::umask(mask_for(data_dir));
}

/// Like [`restrict`], but only for the programs that the engine starts. For embedding applications that need their own umask.
pub fn restrict_children(data_dir: &Path) {
    // With several engines in one process, the strictest mask applies.
    FOR_CHILDREN.fetch_or(mask_for(data_dir).bits(), Ordering::Relaxed);
}

/// The mask of [`restrict_children`]; zero if children inherit the umask of the process.
static FOR_CHILDREN: AtomicU32 = AtomicU32::new(0);

/// Applies the mask of [`restrict_children`] to the program of `command`.
pub(crate) fn apply(command: &mut Command) {
    let mask = Mode::from_bits_truncate(FOR_CHILDREN.load(Ordering::Relaxed));
    if mask.is_empty() {
        return;
    }
    #[expect(unsafe_code, reason = "the standard library has no other way to set a child's umask")]
    // SAFETY: `umask` is async-signal-safe, and the closure neither allocates nor locks.
    unsafe {
        command.pre_exec(move || {
            nix::sys::stat::umask(mask);
            Ok(())
        });
    }
}

fn mask_for(data_dir: &Path) -> Mode {
    Mode::from_bits_truncate(if is_group_readable(data_dir) { 0o027 } else { 0o077 })
}

/// Whether the group may read the data directory: its mode has all of `u=rwx,g=rx`.
pub(crate) fn is_group_readable(data_dir: &Path) -> bool {
    fs::metadata(data_dir).is_ok_and(|metadata| metadata.permissions().mode() & 0o750 == 0o750)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restricting_children_leaves_process_umask_unchanged() {
        let umask_of = |command: &mut Command| command.args(["-c", "umask"]).output().expect("a shell").stdout;
        let before = umask_of(&mut Command::new("sh"));
        restrict_children(Path::new("/nonexistent"));
        let mut child = Command::new("sh");
        apply(&mut child);
        assert_eq!(umask_of(&mut child), b"0077\n");
        assert_eq!(umask_of(&mut Command::new("sh")), before);
    }
}
