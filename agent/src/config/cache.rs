//! `patroni.dynamic.json`: a copy of the dynamic configuration in the data directory, used if the store is wiped.

use std::fs;
use std::io::{self};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

/// The name of the file in the data directory.
pub(super) const FILE_NAME: &str = "patroni.dynamic.json";

/// Returns the path of the cache file in `data_dir`.
pub(super) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(FILE_NAME)
}

/// Reads the cached document. Returns `None` if the file does not exist.
///
/// # Errors
///
/// The file exists but cannot be read, or is not a JSON object.
pub(super) fn load(data_dir: &Path) -> io::Result<Option<Map<String, Value>>> {
    let bytes = match fs::read(path(data_dir)) {
        Ok(bytes) => bytes,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => return Ok(None),
        Err(error) => return Err(error),
    };
    Ok(Some(serde_json::from_slice(&bytes)?))
}

/// Writes `document` atomically, through a temporary file in the same directory.
///
/// # Errors
///
/// The file cannot be written. The previous file is unchanged.
pub(super) fn store(data_dir: &Path, document: &Map<String, Value>) -> io::Result<()> {
    // As in PostgreSQL, the file is group-readable only if the data directory is.
    let group = fs::metadata(data_dir)?.permissions().mode() & 0o050 == 0o050;
    let mode = fs::Permissions::from_mode(if group { 0o640 } else { 0o600 });
    dcs_core::durable::replace(&path(data_dir), &serde_json::to_vec(document)?, |file| file.set_permissions(mode))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn document(value: Value) -> Map<String, Value> {
        value.as_object().expect("an object").clone()
    }

    #[test]
    fn stored_cache_loads_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(load(dir.path()).expect("no file"), None);
        for ttl in [30, 40] {
            let document = document(json!({"ttl": ttl, "unknown": {"x": [1]}}));
            store(dir.path(), &document).expect("writable");
            assert_eq!(load(dir.path()).expect("valid"), Some(document));
        }
        let names: Vec<_> = fs::read_dir(dir.path()).expect("readable").map(|entry| entry.expect("an entry").file_name()).collect();
        assert_eq!(names, [FILE_NAME]);
    }

    #[test]
    fn cache_file_mode_follows_data_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        for (directory, file) in [(0o700, 0o600), (0o750, 0o640)] {
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(directory)).expect("chmod succeeds");
            store(dir.path(), &Map::new()).expect("writable");
            assert_eq!(fs::metadata(path(dir.path())).expect("the file exists").permissions().mode() & 0o777, file);
        }
    }

    #[test]
    fn corrupt_cache_fails_and_missing_directory_loads_none() {
        let dir = tempfile::tempdir().expect("a directory");
        for content in ["", "{", "[1]", "\u{0}"] {
            fs::write(path(dir.path()), content).expect("writable");
            assert!(load(dir.path()).is_err(), "{content:?}");
        }
        assert_eq!(load(&dir.path().join("missing")).expect("a missing directory is not an error"), None);
        assert!(store(&dir.path().join("missing"), &Map::new()).is_err());
    }
}
