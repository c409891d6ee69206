//! Inspects, removes and renames the data directory. All functions block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::layout::{self, LABEL, LOST_AND_FOUND, sibling_path, without_trailing_slash};
pub(crate) use super::layout::{file_mode, has_label_of_copy, has_recovery_file, is_empty, lacks_control_file};
use super::markers;
pub(crate) use super::version::major_version;
use super::volumes::{self, tablespace_links, wal_link};
use crate::types::observation::DataDir;

/// Inspects the data directory and returns its state.
pub(crate) fn observe(data_dir: &Path) -> DataDir {
    if let Err(error) = check_readable(data_dir) {
        return DataDir::Inaccessible(error.to_string());
    }
    match is_empty(data_dir) {
        Ok(true) => DataDir::Empty,
        Ok(false) if is_incomplete_backup(data_dir) => DataDir::HalfCopy,
        Ok(false) => DataDir::Present {
            recovery_file: has_recovery_file(data_dir),
            backup_label: has_label_of_copy(data_dir),
            half_rewound: markers::rewind::is_half_rewound(data_dir),
        },
        Err(error) => DataDir::Inaccessible(error.to_string()),
    }
}

/// Checks that the directory, if it exists, is readable and searchable. Missing write access is detected at the first write.
fn check_readable(data_dir: &Path) -> io::Result<()> {
    match fs::metadata(data_dir) {
        Ok(_) => fs::read_dir(data_dir).map(drop),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Whether the directory holds an agent's interrupted base backup, for example after a crash. Other tools use a different backup label.
///
/// `pg_basebackup` writes the label first and the control file last. It then syncs everything and, since PostgreSQL 13, renames the
/// manifest. Until then a power loss can empty any file.
fn is_incomplete_backup(data_dir: &Path) -> bool {
    has_our_label(data_dir) && (lacks_control_file(data_dir) || data_dir.join("backup_manifest.tmp").exists())
}

fn has_our_label(data_dir: &Path) -> bool {
    let label = fs::read(data_dir.join("backup_label")).unwrap_or_default();
    String::from_utf8_lossy(&label).lines().any(|line| line.strip_prefix("LABEL: ") == Some(LABEL))
}

/// Syncs the label of a running base backup, so that an incomplete backup is recognized after a power loss. Returns `false` if the label
/// does not exist yet.
///
/// # Errors
///
/// The sync failed.
pub(crate) fn sync_label(data_dir: &Path) -> io::Result<bool> {
    if !has_our_label(data_dir) {
        return Ok(false);
    }
    let label = data_dir.join("backup_label");
    File::open(&label)?.sync_all()?;
    layout::sync_directory(&label)?;
    layout::sync_directory(data_dir)?;
    Ok(true)
}

/// Removes the cluster: the contents of the data directory, and its files on other volumes. A symbolic link, a mount point and `lost+found`
/// are kept, so that the next cluster is created in the same place. If the removal fails, the directory is renamed.
///
/// # Errors
///
/// The directory could neither be removed nor renamed.
pub(crate) fn remove(data_dir: &Path) -> io::Result<()> {
    let data_dir = without_trailing_slash(data_dir);
    tracing::info!("Removing data directory: {}", data_dir.display());
    volumes::record(&data_dir);
    volumes::clear(&data_dir, major_version(&data_dir))?;
    remove_contents(&data_dir).or_else(|error| {
        tracing::error!("Could not remove data directory {}: {error}", data_dir.display());
        rename_directory(&data_dir)
    })
}

fn remove_contents(data_dir: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(data_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_name() != LOST_AND_FOUND {
            layout::remove(&entry.path())?;
        }
    }
    // This fails for a link, a mount point, and a directory whose parent belongs to another user.
    let _ = fs::remove_dir(data_dir);
    Ok(())
}

/// Appends `.failed` to the names of the data directory and of its link targets, replacing earlier directories with those names.
///
/// # Errors
///
/// A rename failed. Directories that were renamed before that keep their new names, and their links point to them.
pub(crate) fn move_aside(data_dir: &Path) -> io::Result<()> {
    let data_dir = without_trailing_slash(data_dir);
    if !data_dir.is_dir() {
        return Ok(());
    }
    let moved = move_all(&data_dir);
    if let Err(error) = &moved {
        tracing::error!("Could not rename data directory {}: {error}", data_dir.display());
    }
    moved
}

fn move_all(data_dir: &Path) -> io::Result<()> {
    // A directory that also holds unrelated files is not renamed, and its link is left unchanged.
    let is_own = |(_, target): &(PathBuf, PathBuf)| !volumes::is_shared(data_dir, target);
    if let Some((link, target)) = wal_link(data_dir).filter(is_own) {
        tracing::info!("renaming WAL directory and updating symlink: {}", target.display());
        rename_target(&link, &target)?;
    }
    for (link, target) in tablespace_links(data_dir).into_iter().filter(is_own) {
        tracing::info!("renaming user defined tablespace directory and updating symlink: {}", target.display());
        rename_target(&link, &target)?;
    }
    volumes::forget(data_dir)?;
    rename_directory(data_dir)
}

/// Renames the data directory. If it is a symbolic link, the link is kept and points to a new empty directory afterwards.
fn rename_directory(data_dir: &Path) -> io::Result<()> {
    let is_link = data_dir.is_symlink();
    let directory = if is_link { fs::canonicalize(data_dir)? } else { data_dir.to_owned() };
    let failed = failed_name(&directory);
    tracing::info!("renaming data directory to {}", failed.display());
    layout::remove(&failed)?;
    fs::rename(&directory, &failed)?;
    if is_link {
        fs::create_dir(&directory)?;
        fs::set_permissions(&directory, fs::metadata(&failed)?.permissions())?;
    }
    Ok(())
}

fn rename_target(link: &Path, target: &Path) -> io::Result<()> {
    let failed = failed_name(target);
    layout::remove(&failed)?;
    fs::rename(target, &failed)?;
    fs::remove_file(link)?;
    symlink(failed, link)
}

fn failed_name(path: &Path) -> PathBuf {
    sibling_path(path, "failed")
}

#[cfg(test)]
mod tests;
