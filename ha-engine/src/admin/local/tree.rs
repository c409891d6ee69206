//! Lists, copies and moves directory trees. All functions block, and their errors include the path.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

pub(in crate::admin) use crate::postgres::datadir::layout::remove;
use crate::postgres::datadir::layout::{sibling_path, sync_directory};
use crate::postgres::datadir::markers::indexes;

/// The entries of a data directory that PostgreSQL creates and that hold its data.
const DATA_ENTRIES: &str = "PG_VERSION base global pg_commit_ts pg_dynshmem pg_logical pg_multixact pg_notify pg_replslot pg_serial \
    pg_snapshots pg_stat pg_stat_tmp pg_subtrans pg_tblspc pg_twophase pg_wal pg_xact";

/// The entries that apply only to one copy of the data, or to one run of its server.
const TRANSIENT: &str = "backup_label backup_label.old backup_manifest current_logfiles lost+found pg_upgrade_output.d postmaster.opts \
    postmaster.pid quorate.copied quorate.includes quorate.promoting quorate.store quorate.volumes recovery.signal tablespace_map \
    tablespace_map.old";

pub(in crate::admin) fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

pub(in crate::admin) fn is_data_entry(path: &Path) -> bool {
    DATA_ENTRIES.split(' ').any(|known| known == name(path))
}

/// Whether this entry of a data directory stays with its data in a cutover.
pub(in crate::admin) fn belongs_to_data(path: &Path) -> bool {
    is_data_entry(path) || name(path) == indexes::FILE
}

/// Returns the sorted entries of `directory`. A missing directory has none.
pub(in crate::admin) fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let listed = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()),
    };
    let mut paths: Vec<PathBuf> = listed.with_context(|| format!("cannot list {}", directory.display()))?;
    paths.sort();
    Ok(paths)
}

/// Returns the total size of the files at and below `path`. Tolerates files that vanish, and does not follow links.
pub(in crate::admin) fn size(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => entries(path).unwrap_or_default().iter().map(|entry| size(entry)).sum(),
        found => found.map_or(0, |found| found.len()),
    }
}

/// Creates a private directory, unless it exists.
pub(in crate::admin) fn create(directory: &Path) -> Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).with_context(|| format!("cannot create {}", directory.display()))
}

/// Flushes the whole file system of `path`, which is much faster than flushing each new file.
pub(in crate::admin) fn sync(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| Ok(nix::unistd::syncfs(file)?)).with_context(|| format!("cannot sync {}", path.display()))
}

/// Makes `link` a symbolic link to `target`, atomically.
pub(in crate::admin) fn relink(link: &Path, target: &Path) -> Result<()> {
    let next = sibling_path(link, "next");
    remove(&next)?;
    let linked = symlink(target, &next).and_then(|()| fs::rename(&next, link)).and_then(|()| sync_directory(link));
    linked.with_context(|| format!("cannot link {}", link.display()))
}

/// Copies a tree. Large files, such as logs, become hard links where that is possible.
fn copy(from: &Path, to: &Path) -> Result<()> {
    const LARGE: u64 = 1 << 20;
    let copied = fs::symlink_metadata(from).and_then(|found| {
        if found.is_symlink() {
            symlink(fs::read_link(from)?, to)?;
        } else if found.is_dir() {
            fs::DirBuilder::new().mode(found.mode() | 0o700).create(to)?;
        } else if found.is_file() && (found.len() < LARGE || fs::hard_link(from, to).is_err()) {
            fs::copy(from, to)?;
            // PostgreSQL accepts a group-readable private key only if root owns it.
            if to.metadata()?.uid() != found.uid() {
                fs::set_permissions(to, fs::Permissions::from_mode(found.mode() & 0o700))?;
            }
        }
        Ok(found.is_dir())
    });
    if copied.with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))? {
        entries(from)?.iter().try_for_each(|entry| copy(entry, &to.join(entry.file_name().unwrap_or_default())))?;
    }
    Ok(())
}

/// Moves a directory, even to another file system. A second call completes an interrupted move.
pub(in crate::admin) fn transfer(from: &Path, to: &Path) -> Result<()> {
    if !to.exists() && fs::rename(from, to).is_err() {
        let partial = sibling_path(to, "partial");
        remove(&partial)?;
        copy(from, &partial)?;
        sync(&partial)?;
        fs::rename(&partial, to)?;
    }
    sync_directory(to)?;
    Ok(remove(from)?)
}

/// Copies the configuration, the certificates and the operator's other files from `old` to `new`.
pub(in crate::admin) fn carry_over(old: &Path, new: &Path) -> Result<()> {
    let is_transient = |path: &Path| TRANSIENT.split(' ').any(|known| known == name(path));
    for path in entries(new)?.iter().filter(|path| !belongs_to_data(path)) {
        // A restored directory without configuration files may hold an extension's data.
        if !path.is_dir() || is_transient(path) || entries(path)?.iter().any(|file| is_configuration(file)) {
            remove(path)?;
        }
    }
    for path in entries(old)?.iter().filter(|path| !belongs_to_data(path) && !is_transient(path)) {
        let target = new.join(path.file_name().unwrap_or_default());
        if !target.exists() || (path.is_dir() && entries(path)?.iter().any(|file| is_configuration(file))) {
            remove(&target)?;
            copy(path, &target)?;
        }
    }
    Ok(fs::set_permissions(new, fs::metadata(old)?.permissions())?)
}

fn is_configuration(file: &Path) -> bool {
    file.extension().is_some_and(|extension| ["conf", "crt", "pem"].iter().any(|known| extension == *known))
}
