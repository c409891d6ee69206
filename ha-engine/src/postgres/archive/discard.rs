//! Discards unarchived WAL in an emergency, and records the gap. All functions block.
//!
//! The disk may be full, so every record is an empty file.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::postgres::datadir::wal::{self, Status};
use crate::postgres::datadir::{durable, layout, pinned_wal};
use crate::types::wal::is_segment;

/// While this file's modification time is in the future, the generated `archive_command` discards the WAL that it cannot archive.
const PERMISSION_FILE: &str = "pg_stat_tmp/discard-wal";

/// The maximum duration for which discarding WAL can be allowed.
pub const LONGEST: Duration = Duration::from_secs(24 * 60 * 60);

/// The suffix of the file in `archive_status` that records a discarded segment.
const RECORD_SUFFIX: &str = ".discarded";

/// Returns the segments that this node retains because they are not archived yet, oldest first.
///
/// # Errors
///
/// The WAL directory cannot be read.
pub fn waiting(data_dir: &Path) -> io::Result<Vec<String>> {
    let mut names = wal::ready(data_dir)?;
    names.extend(pinned_wal::names(data_dir));
    // History files are small, and every later restore needs them.
    Ok(names.into_iter().filter(|name| is_segment(name)).collect())
}

/// Marks these `segments` as archived, so that the next checkpoints remove them.
///
/// # Errors
///
/// The gap cannot be recorded, or a status cannot be changed.
pub fn drop_segments(data_dir: &Path, segments: &[String]) -> io::Result<()> {
    // Names sort by timeline first, and the gap is a range of positions.
    let position = |name: &&String| name.get(8..).map(str::to_owned);
    for name in segments.iter().min_by_key(position).into_iter().chain(segments.iter().max_by_key(position)) {
        write_record(data_dir, name)?;
    }
    for name in segments {
        for status in [Status::Ready, Status::Deferred] {
            wal::change_status(data_dir, name, status, Status::Done)?;
        }
        pinned_wal::unpin(data_dir, name);
    }
    Ok(())
}

/// Allows the generated `archive_command` to discard the WAL that it cannot archive, for `span` or until archiving succeeds.
///
/// # Errors
///
/// The file cannot be written.
pub fn allow(data_dir: &Path, span: Duration) -> io::Result<()> {
    forbid(data_dir)?;
    create(data_dir, &data_dir.join(PERMISSION_FILE))?.set_modified(SystemTime::now() + span.min(LONGEST))
}

/// Revokes the permission that [`allow`] has granted.
///
/// # Errors
///
/// The file cannot be removed.
pub fn forbid(data_dir: &Path) -> io::Result<()> {
    layout::remove(&data_dir.join(PERMISSION_FILE))
}

pub(super) fn is_allowed(data_dir: &Path) -> bool {
    let end = fs::metadata(data_dir.join(PERMISSION_FILE)).and_then(|metadata| metadata.modified());
    // The remaining time can exceed the maximum only if the clock was set back.
    end.is_ok_and(|end| end.duration_since(SystemTime::now()).is_ok_and(|left| left <= LONGEST))
}

/// Records that the archiver discards the file `name`. Returns `false` if the file must not be discarded.
pub(super) fn record(data_dir: &Path, name: &str) -> bool {
    if is_segment(name) {
        return write_record(data_dir, name).is_ok();
    }
    !name.ends_with(".history")
}

/// Returns the recorded discarded segments, ordered by position. The gap extends from the first to the last.
pub(super) fn recorded(data_dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(data_dir.join("pg_wal/archive_status")).into_iter().flatten().flatten();
    let mut names = Vec::from_iter(entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(RECORD_SUFFIX)?.to_owned())));
    names.sort_by_key(|name| name.get(8..).map(str::to_owned));
    names
}

pub(super) fn remove_records(data_dir: &Path, names: &[String]) {
    for name in names {
        // The next cycle tries again.
        let _ = fs::remove_file(record_path(data_dir, name));
    }
}

fn record_path(data_dir: &Path, name: &str) -> PathBuf {
    data_dir.join(format!("pg_wal/archive_status/{name}{RECORD_SUFFIX}"))
}

fn write_record(data_dir: &Path, name: &str) -> io::Result<()> {
    let path = record_path(data_dir, name);
    match create(data_dir, &path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => layout::sync_directory(&path),
    }
}

/// Creates a file that belongs to the server's user, even if root runs the command.
fn create(data_dir: &Path, path: &Path) -> io::Result<File> {
    let file = File::create_new(path).map_err(|error| durable::error_with_path(path, &error))?;
    let owner = fs::metadata(data_dir)?;
    if file.metadata()?.uid() != owner.uid() {
        fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_dir() -> tempfile::TempDir {
        let data = tempfile::tempdir().unwrap();
        for directory in ["pg_wal/archive_status", "pg_stat_tmp"] {
            fs::create_dir_all(data.path().join(directory)).unwrap();
        }
        data
    }

    #[test]
    fn discarding_drops_segments_and_keeps_history_files() {
        let data = data_dir();
        let segments = ["000000010000000000000003", "000000010000000000000004", "000000020000000000000005"];
        for name in segments.iter().chain(&["00000002.history"]) {
            wal::mark(data.path(), name, Status::Ready).unwrap();
        }
        drop_segments(data.path(), &waiting(data.path()).unwrap()).unwrap();
        assert_eq!(Vec::from_iter(wal::ready(data.path()).unwrap()), ["00000002.history"]);
        assert_eq!(recorded(data.path()), [segments[0], segments[2]]);
        assert!(!record(data.path(), "00000002.history"));
    }

    #[test]
    fn discard_permission_is_off_by_default_and_expires() {
        let data = data_dir();
        assert!(!is_allowed(data.path()));
        allow(data.path(), Duration::from_secs(3600)).unwrap();
        assert!(is_allowed(data.path()));
        for end in [SystemTime::now() - Duration::from_secs(1), SystemTime::now() + LONGEST * 2] {
            File::open(data.path().join(PERMISSION_FILE)).unwrap().set_modified(end).unwrap();
            assert!(!is_allowed(data.path()));
        }
    }
}
