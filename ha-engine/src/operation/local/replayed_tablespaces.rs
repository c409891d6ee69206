//! The only files that a recovery writes outside the work directory. All functions block.
//!
//! PostgreSQL replays `CREATE TABLESPACE` at the original path, even if another cluster has files there by now. The agent adopts or removes
//! only a directory that the recovery has created.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use super::swap::Places;
use super::tree;
use crate::postgres::datadir::{data_dir, volumes};

/// Fails if the recovered data may share a directory with files that are not theirs.
pub(super) fn verify(places: &Places) -> Result<()> {
    for directory in directories(places, &[]) {
        let doubt = match is_new(places, &directory) {
            Some(true) => continue,
            Some(false) => "it existed before. If another cluster uses it, verify that cluster's data; otherwise move it away and retry",
            None => "the file system records no creation times to show that the directory is new; restore manually",
        };
        bail!("the replay of CREATE TABLESPACE has written to {}, and {doubt}", directory.display());
    }
    Ok(())
}

/// Removes what a discarded recovery has created. Its files on the `staged` volumes were renamed, so another cluster may have their path.
pub(super) fn remove(places: &Places, staged: &[PathBuf]) -> io::Result<()> {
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

/// Whether `directory` was created during this restore. `None` if a file system does not record that.
fn is_new(places: &Places, directory: &Path) -> Option<bool> {
    Some(volumes::created(directory)? > volumes::created(&places.work)?)
}
