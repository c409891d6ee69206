//! The marker files, which preserve the state of the data directory across agent restarts. All functions block.
//!
//! Only this module names, writes and removes them. Each submodule decides when its marker is stale.

pub(crate) mod bootstrap;
pub(crate) mod failures;
pub(crate) mod indexes;
pub(crate) mod operation;
pub(crate) mod promotion;
pub(crate) mod rewind;
pub(crate) mod store;

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use super::durable::{self, error_with_path};
use super::layout;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Marker {
    Bootstrap,
    Rewind,
    /// Lists the cluster's directories on other volumes.
    Volumes,
    /// The data is a clone that may not have caught up. Every copy of the data directory inherits this marker.
    Clone,
    Store,
    Promotion,
    Cutover,
    Failures,
    Indexes,
}

impl Marker {
    /// Returns the marker's path. Five markers are next to the data directory and not in it: `initdb` needs it empty, `pg_rewind` deletes
    /// unknown files in it, volumes outlive it, and a cutover replaces it.
    pub(super) fn path(self, data_dir: &Path) -> PathBuf {
        let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
        match self {
            Self::Bootstrap => layout::sibling_path(&data_dir, "unfinished"),
            Self::Rewind => layout::sibling_path(&data_dir, "rewinding"),
            Self::Volumes => layout::sibling_path(&data_dir, "volumes"),
            Self::Cutover => layout::sibling_path(&data_dir, "cutover"),
            Self::Failures => layout::sibling_path(&data_dir, "retries"),
            Self::Clone => data_dir.join("quorate.copied"),
            Self::Store => data_dir.join("quorate.store"),
            Self::Indexes => data_dir.join(indexes::FILE),
            Self::Promotion => data_dir.join("quorate.promoting"),
        }
    }

    /// Whether the marker is synced. The promotion marker names a process, so it need not survive a power loss, and a sync would add delay.
    fn is_durable(self) -> bool {
        self != Self::Promotion
    }

    pub(super) fn read(self, data_dir: &Path) -> io::Result<String> {
        fs::read(self.path(data_dir)).map(|content| String::from_utf8_lossy(&content).into_owned())
    }

    pub(crate) fn write(self, data_dir: &Path, text: &str) -> io::Result<()> {
        let path = self.path(data_dir);
        let written =
            if self.is_durable() { durable::write(&path, text.as_bytes(), &layout::file_mode(data_dir)) } else { fs::write(&path, text) };
        written.map_err(|error| error_with_path(&path, &error))
    }

    /// Removes the marker. Succeeds if it does not exist.
    pub(crate) fn remove(self, data_dir: &Path) -> io::Result<()> {
        let path = self.path(data_dir);
        let removed = match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Ok(()) if self.is_durable() => layout::sync_directory(&path),
            other => other,
        };
        removed.map_err(|error| error_with_path(&path, &error))
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|found| found.modified()).ok()
}

pub(crate) fn is_copied(data_dir: &Path) -> bool {
    Marker::Clone.path(data_dir).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_in_the_released_format_are_updated_and_removed() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data/");
        fs::create_dir(&data_dir).unwrap();
        for (marker, file) in [
            (Marker::Bootstrap, "data.unfinished"),
            (Marker::Rewind, "data.rewinding"),
            (Marker::Volumes, "data.volumes"),
            (Marker::Clone, "data/quorate.copied"),
            (Marker::Store, "data/quorate.store"),
            (Marker::Promotion, "data/quorate.promoting"),
        ] {
            let file = root.path().join(file);
            marker.remove(&data_dir).unwrap();
            fs::write(&file, "").unwrap();
            assert_eq!(is_copied(&data_dir), marker == Marker::Clone);
            marker.write(&data_dir, "new").unwrap();
            assert_eq!([fs::read_to_string(&file).unwrap(), marker.read(&data_dir).unwrap()], ["new", "new"]);
            marker.remove(&data_dir).unwrap();
            assert!(!file.exists());
        }
    }
}
