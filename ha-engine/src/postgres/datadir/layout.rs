//! Paths in and beside a data directory.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The label of the agent's base backups. It stays in `backup_label` until the clone first starts.
pub(crate) const LABEL: &str = "replica made by quorate";

/// Whether the cluster is a base backup that was never started. What `pg_rewind` has left has a label too, which names another method.
pub(crate) fn is_base_backup(data_dir: &Path) -> bool {
    fs::read(data_dir.join("backup_label")).is_ok_and(|label| String::from_utf8_lossy(&label).contains("BACKUP METHOD: streamed"))
}

/// `path` with `.extension` appended.
pub(crate) fn beside(path: &Path, extension: &str) -> PathBuf {
    let mut name = without_trailing_slash(path).into_os_string();
    name.push(".");
    name.push(extension);
    name.into()
}

/// `/data/` and `/data` are one directory, but `/data/.failed` is not beside it.
pub(crate) fn without_trailing_slash(path: &Path) -> PathBuf {
    path.components().collect()
}

/// Makes the creation or removal of `target` durable.
///
/// # Errors
///
/// The sync failed.
pub(crate) fn sync_directory(target: &Path) -> io::Result<()> {
    target.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

/// Removes a file, a link or a directory tree, if it exists. Links are not followed.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    };
    removed.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}
