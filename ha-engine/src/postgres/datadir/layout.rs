//! PostgreSQL's files in a data directory, and the paths next to it.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::postgres::process::umask::is_group_readable;

pub(crate) use dcs_core::durable::sync_parent as sync_directory;

/// The directory at the root of a file system that belongs to `fsck`.
pub(super) const LOST_AND_FOUND: &str = "lost+found";

/// The label of the agent's base backups. It stays in `backup_label` until the clone first starts.
pub(crate) const LABEL: &str = "replica made by quorate";

/// Whether the cluster is a base backup that was never started. `pg_rewind` also leaves a label, but with a different backup method.
pub(crate) fn is_base_backup(data_dir: &Path) -> bool {
    fs::read(data_dir.join("backup_label")).is_ok_and(|label| String::from_utf8_lossy(&label).contains("BACKUP METHOD: streamed"))
}

/// Returns `path` with `.extension` appended.
pub(crate) fn sibling_path(path: &Path, extension: &str) -> PathBuf {
    let mut name = without_trailing_slash(path).into_os_string();
    name.push(".");
    name.push(extension);
    name.into()
}

/// Removes a trailing slash, so that appending a suffix to `/data/` yields `/data.failed` and not `/data/.failed`.
pub(crate) fn without_trailing_slash(path: &Path) -> PathBuf {
    path.components().collect()
}

/// Removes a file, a link or a directory tree, if it exists. Links are not followed.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    };
    removed.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// Returns the mode for files in the data directory.
pub(crate) fn file_mode(data_dir: &Path) -> Permissions {
    Permissions::from_mode(if is_group_readable(data_dir) { 0o640 } else { 0o600 })
}

/// Whether the cluster is a copy that was never started, and so still has its backup label. Before PostgreSQL 15 a primary also has a label
/// during an exclusive backup, which is recognized by its backup method.
pub(crate) fn has_label_of_copy(data_dir: &Path) -> bool {
    fs::read(data_dir.join("backup_label")).is_ok_and(|label| !String::from_utf8_lossy(&label).contains("BACKUP METHOD: pg_start_backup"))
}

/// Whether a signal file exists, so that the next start enters recovery.
pub(crate) fn has_recovery_file(data_dir: &Path) -> bool {
    ["standby.signal", "recovery.signal"].iter().any(|name| data_dir.join(name).exists())
}

/// Whether the directory holds no data: it is missing, or has only dot-files and `lost+found`. A directory with a control file is never
/// empty.
///
/// # Errors
///
/// The directory cannot be read.
pub(crate) fn is_empty(data_dir: &Path) -> io::Result<bool> {
    if data_dir.join("global/pg_control").is_file() {
        return Ok(false);
    }
    let entries = match fs::read_dir(data_dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        Err(error) => return Err(error),
    };
    for entry in entries {
        let name = entry?.file_name();
        if !(name.as_encoded_bytes().starts_with(b".") || name == LOST_AND_FOUND) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the control file is missing or empty, as after a power loss. An inaccessible file counts as present.
pub(crate) fn lacks_control_file(data_dir: &Path) -> bool {
    match fs::metadata(data_dir.join("global/pg_control")) {
        Ok(found) => found.len() == 0,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
