//! Locates executables and data directories.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

/// Searches the `PATH` for an executable, then `/usr/sbin` and `/sbin`, which hold servers but are not on every user's `PATH`.
#[must_use]
pub fn on_the_path(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .chain(["/usr/sbin".into(), "/sbin".into()])
        .map(|directory| directory.join(program))
        .find(|candidate| is_executable(candidate))
}

/// Returns the directory into which `scripts/install-servers` installs software that is not a system package: `$QUORATE_SERVERS`, or a
/// default that all users can access, because servers run unprivileged.
#[must_use]
pub fn directory() -> PathBuf {
    std::env::var_os("QUORATE_SERVERS").map_or_else(|| "/var/tmp/quorate-servers".into(), PathBuf::from)
}

/// Returns the executable at `path` below [`directory`], which `scripts/install-servers WHAT` installs.
///
/// # Errors
///
/// The executable is not installed, or the `SKIP` environment variable lists `what`. The message gives the cause.
pub fn program(path: &str, what: &str) -> Result<PathBuf> {
    let skipped = std::env::var("SKIP").unwrap_or_default();
    if skipped.split([' ', ',']).any(|name| name == what) {
        bail!("left out, because `SKIP` says so: {skipped}");
    }
    let program = directory().join(path);
    if !is_executable(&program) {
        bail!("there is no {}; `scripts/install-servers {what}` installs it", program.display());
    }
    Ok(program)
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

/// Returns the directory for server data: the tmpfs that `scripts/run-tests` sets in `QUORATE_TEST_DATA`, or the temporary directory.
#[must_use]
pub fn data_directory() -> PathBuf {
    std::env::var_os("QUORATE_TEST_DATA").map_or_else(std::env::temp_dir, PathBuf::from)
}
