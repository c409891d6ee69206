//! Handles replayed tablespaces, the only files that a recovery writes outside the work directory. All functions block.
//!
//! PostgreSQL replays `CREATE TABLESPACE` at the original path, even if another cluster has files there by then. The agent adopts or
//! removes a directory only if the recovery has created it.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use crate::admin::local::swap::Places;
use crate::admin::local::tree;
use crate::postgres::datadir::{data_dir, volumes};

/// Fails if the recovered data may share a directory with unrelated files.
pub(in crate::admin) fn verify(places: &Places) -> Result<()> {
    for directory in directories(places, &[]) {
        let problem = match is_new(places, &directory) {
            Some(true) => continue,
            Some(false) => "it existed before. If another cluster uses it, verify that cluster's data; otherwise move it away and retry",
            None => "the file system records no creation times to show that the directory is new; restore manually",
        };
        bail!("the replay of CREATE TABLESPACE has written to {}, and {problem}", directory.display());
    }
    Ok(())
}

/// Removes the directories that a discarded recovery has created. Skips the `staged` volumes: the recovery's files there were renamed, so
/// another cluster may use the original path.
pub(in crate::admin) fn remove(places: &Places, staged: &[PathBuf]) -> io::Result<()> {
    for directory in directories(places, staged) {
        if is_new(places, &directory) == Some(true) {
            tree::remove(&directory)?;
        }
    }
    Ok(())
}

fn directories(places: &Places, staged: &[PathBuf]) -> Vec<PathBuf> {
    let major = data_dir::major_version(&places.new_data());
    let replayed = places.returning_volumes().into_iter().filter(|volume| !staged.contains(volume));
    replayed.flat_map(|volume| volumes::version_directories(&volume, major)).collect()
}

/// Whether `directory` was created during this restore. Returns `None` if a file system does not record creation times.
fn is_new(places: &Places, directory: &Path) -> Option<bool> {
    Some(volumes::created(directory)? > volumes::created(&places.work)?)
}
