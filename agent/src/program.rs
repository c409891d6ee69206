//! The path of this program, for the commands that start it again.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The program's path. It is set only if the program has the subcommands of `quorate`, which a program that embeds the agent may lack.
static WITH_SUBCOMMANDS: OnceLock<Option<PathBuf>> = OnceLock::new();

/// Records that this program has the subcommands of `quorate`. Call it at the start, before a package update replaces the file.
pub(crate) fn note_subcommands() {
    WITH_SUBCOMMANDS.get_or_init(installed_path);
}

/// Returns the path of this program, if it has the subcommands of `quorate`.
pub(crate) fn path_if_has_subcommands() -> Option<&'static Path> {
    WITH_SUBCOMMANDS.get()?.as_deref()
}

/// Returns the path by which this program was started. It may be a symbolic link that an installation points to a new binary.
pub(crate) fn installed_path() -> Option<PathBuf> {
    let running = std::env::current_exe().ok()?;
    let name = PathBuf::from(std::env::args_os().next()?);
    let found = which::which_all(name).into_iter().flatten().find(|path| path.canonicalize().is_ok_and(|file| file == running));
    found.and_then(|path| std::path::absolute(path).ok()).or(Some(running))
}
