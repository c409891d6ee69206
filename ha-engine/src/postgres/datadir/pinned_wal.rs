//! Hard links that keep the unarchived WAL of a former primary. All functions block.
//!
//! A standby removes old segments regardless of their archive status, and so does `pg_rewind`. A link costs no time and no extra space. The
//! server must run with `wal_recycle` off while links exist, because recycling overwrites the file.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use dcs_core::model::Timeline;

use super::wal::{self, Segments, Status};
use super::{durable, layout};
use crate::types::wal::is_segment;

/// Returns the two directories that can hold the links. The first survives a rewind, but may be on another file system.
fn directories(data_dir: &Path) -> [PathBuf; 2] {
    [layout::sibling_path(data_dir, "unarchived"), data_dir.join("pg_wal/quorate.unarchived")]
}

pub(crate) fn names(data_dir: &Path) -> BTreeSet<String> {
    directories(data_dir).iter().filter_map(|directory| wal::list(directory).ok()).flatten().filter(|name| is_segment(name)).collect()
}

pub(crate) fn pin(data_dir: &Path, segments: &[String]) -> io::Result<()> {
    let [outside, inside] = directories(data_dir);
    if link_all(data_dir, segments, &outside).is_ok() {
        return Ok(());
    }
    // This fails unless the directory is empty.
    let _ = fs::remove_dir(&outside);
    link_all(data_dir, segments, &inside).map_err(|error| durable::error_with_path(&inside, &error))
}

fn link_all(data_dir: &Path, segments: &[String], directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o750).create(directory)?;
    for name in segments {
        match fs::hard_link(data_dir.join("pg_wal").join(name), directory.join(name)) {
            Err(error) if !matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => return Err(error),
            _ => {}
        }
    }
    // Save the history files too, because a timeline ID can be reused, for example after a restore.
    for history in segments.iter().filter_map(|name| history_file(name)).collect::<BTreeSet<_>>() {
        if !directory.join(&history).exists()
            && let Ok(content) = fs::read(data_dir.join("pg_wal").join(&history))
        {
            durable::write(&directory.join(history), &content, &layout::file_mode(data_dir))?;
        }
    }
    File::open(directory)?.sync_all()?;
    layout::sync_directory(directory)
}

fn history_file(segment: &str) -> Option<String> {
    Some(Timeline(wal::timeline_of(segment)?).history_file())
}

/// Whether the data directory has the timeline on which `pinned` was written. The first timeline has no history file.
fn is_of_own_history(pinned: &Path, data_dir: &Path, name: &str) -> bool {
    history_file(name)
        .is_some_and(|history| fs::read(pinned.with_file_name(&history)).ok() == fs::read(data_dir.join("pg_wal").join(history)).ok())
}

/// Removes the `.done` files of pinned segments after a rewind. They came from the source, which marks every received segment as done.
pub(crate) fn forget_status(data_dir: &Path) {
    for name in names(data_dir) {
        // Most segments have no such file.
        let _ = fs::remove_file(wal::status_file(data_dir, &name, Status::Done));
    }
}

/// Puts a pinned segment back into `pg_wal` and marks it as ready. A segment with wrong content is renamed, and must never be archived.
pub(crate) fn restore(data_dir: &Path, name: &str, segments: Segments) -> io::Result<()> {
    let pinned =
        directories(data_dir).into_iter().map(|directory| directory.join(name)).find(|path| path.exists()).ok_or(ErrorKind::NotFound)?;
    if !has_own_content(&pinned, data_dir, name, segments)? || !is_of_own_history(&pinned, data_dir, name) {
        fs::rename(&pinned, pinned.with_extension("invalid"))?;
        return Err(io::Error::other(format!("{} was overwritten, or belongs to another history", pinned.display())));
    }
    // A primary's checkpoint keeps a deferred file, whereas its archiver would delete a `.ready` file whose segment is still missing.
    wal::mark(data_dir, name, Status::Deferred)?;
    match fs::hard_link(&pinned, data_dir.join("pg_wal").join(name)) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(durable::error_with_path(&pinned, &error)),
        _ => File::open(data_dir.join("pg_wal"))?.sync_all()?,
    }
    wal::mark(data_dir, name, Status::Ready)
}

/// Whether the file has the right size, and its first page header has the segment's position and this cluster's system identifier.
/// The system identifier is the first field of the control file.
fn has_own_content(path: &Path, data_dir: &Path, name: &str, segments: Segments) -> io::Result<bool> {
    if fs::metadata(path)?.len() != segments.size() {
        return Ok(false);
    }
    let (mut header, mut system_id) = ([0; 32], [0; 8]);
    File::open(path)?.read_exact(&mut header)?;
    File::open(data_dir.join("global/pg_control"))?.read_exact(&mut system_id)?;
    let has_position = segments.parse(name).is_some_and(|(_, number)| header[8..16] == segments.start(number).0.to_ne_bytes());
    Ok(has_position && header[24..] == system_id)
}

/// Removes the link of a segment. If that fails, the segment stays pinned and is processed again later.
pub(crate) fn unpin(data_dir: &Path, name: &str) {
    for directory in directories(data_dir) {
        let was_pinned = fs::remove_file(directory.join(name)).is_ok();
        if was_pinned && wal::list(&directory).is_ok_and(|mut rest| rest.all(|file| file.ends_with(".history"))) {
            let _ = fs::remove_dir_all(directory);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_segment_is_restored_unless_overwritten() {
        let segments = Segments::of_size(1 << 20).unwrap();
        let name = segments.name(2, 3);
        for (number, system_id, length, is_restored) in
            [(3, 7, 1 << 20, true), (9, 7, 1 << 20, false), (3, 8, 1 << 20, false), (3, 7, 0, false)]
        {
            for parent_is_usable in [true, false] {
                let root = tempfile::tempdir().unwrap();
                let data = root.path().join("data");
                fs::create_dir_all(data.join("pg_wal/archive_status")).unwrap();
                fs::create_dir(data.join("global")).unwrap();
                fs::write(data.join("global/pg_control"), 7_u64.to_ne_bytes()).unwrap();
                if !parent_is_usable {
                    fs::write(&directories(&data)[0], "").unwrap();
                }
                let mut content = [0, segments.start(number).0, 0, system_id].map(u64::to_ne_bytes).concat();
                content.resize(length, 0);
                let path = data.join("pg_wal").join(&name);
                fs::write(&path, content).unwrap();
                let history = data.join("pg_wal/00000002.history");
                fs::write(&history, "one").unwrap();
                pin(&data, std::slice::from_ref(&name)).unwrap();
                fs::remove_file(&path).unwrap();

                assert_eq!(restore(&data, &name, segments).is_ok(), is_restored);
                assert_eq!([path.exists(), wal::ready(&data).unwrap().contains(&name), names(&data).contains(&name)], [is_restored; 3]);
                fs::write(&history, "another").unwrap();
                assert!(restore(&data, &name, segments).is_err());
                assert!(names(&data).is_empty());
            }
        }
    }
}
