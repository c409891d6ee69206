//! Saves and restores the state that is needed to run `pg_rewind` again after an interruption. All functions block.
//!
//! `pg_rewind` reads the local WAL to find the changed blocks, and then deletes or overwrites that WAL. It also assumes that a relation
//! file needs no copying up to its current length, except for those blocks. The agent therefore saves the WAL and the lengths, and restores
//! both. The next run copies again everything else that the previous run changed, so no page of the first source remains. That matters
//! because the first source may have had changes that its successor lacks.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use dcs_core::model::Lsn;

use super::wal::{self, Segments};
use super::{durable, layout};
use crate::types::wal::is_segment;

const LENGTHS: &str = "lengths.json";
/// A copy of the control file, which ties the directory to the data. It is written last.
const CONTROL: &str = "pg_control";

fn directory(data_dir: &Path) -> PathBuf {
    layout::sibling_path(data_dir, "rewind-undo")
}

pub(crate) fn remove(data_dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory(data_dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Saves the relation file lengths, and at most `budget` bytes of the newest WAL up to `end`. Called before the first run.
pub(crate) fn save(data_dir: &Path, segments: Segments, end: Lsn, budget: u64) -> io::Result<()> {
    remove(data_dir)?;
    let (undo, wal_dir, mode) = (directory(data_dir), data_dir.join("pg_wal"), layout::file_mode(data_dir));
    DirBuilder::new().mode(0o700).create(&undo)?;
    let files = wal::files(data_dir)?;
    for name in files.iter().filter(|name| name.ends_with(".history")) {
        durable::write(&undo.join(name), &fs::read(wal_dir.join(name))?, &mode)?;
    }
    let written = files.iter().rev().filter(|name| segments.parse(name).is_some_and(|(_, number)| number <= segments.number(end)));
    for name in written.take(usize::try_from(budget / segments.size()).unwrap_or(usize::MAX)) {
        // No sync, which would delay every rewind. `pg_rewind` verifies each record's checksum.
        fs::copy(wal_dir.join(name), undo.join(name))?;
    }
    save_lengths(data_dir)?;
    durable::write(&undo.join(CONTROL), &fs::read(data_dir.join("global/pg_control"))?, &mode)?;
    layout::sync_directory(&undo)
}

fn save_lengths(data_dir: &Path) -> io::Result<()> {
    let lengths = serde_json::to_vec(&relation_files(data_dir)?)?;
    durable::write(&directory(data_dir).join(LENGTHS), &lengths, &layout::file_mode(data_dir))
}

/// Restores the saved state before another run. Returns `false`, and changes nothing, if nothing was saved for this data.
pub(crate) fn restore(data_dir: &Path, segments: Segments) -> io::Result<bool> {
    let (undo, wal_dir) = (directory(data_dir), data_dir.join("pg_wal"));
    if fs::read(undo.join(CONTROL)).ok() != Some(fs::read(data_dir.join("global/pg_control"))?) {
        return Ok(false);
    }
    let Ok(saved) = serde_json::from_slice::<BTreeMap<PathBuf, u64>>(&fs::read(undo.join(LENGTHS))?) else {
        return Ok(false);
    };
    for (path, length) in relation_files(data_dir)? {
        let original = saved.get(&path).copied().unwrap_or(0);
        if length > original {
            OpenOptions::new().write(true).open(data_dir.join(path))?.set_len(original)?;
        }
    }
    // The next run may extend a file that the previous run has truncated.
    save_lengths(data_dir)?;
    for name in wal::list(&undo)? {
        let is_whole_segment = is_segment(&name) && fs::metadata(undo.join(&name))?.len() == segments.size();
        if is_whole_segment || name.ends_with(".history") {
            fs::copy(undo.join(&name), wal_dir.join(&name))?;
        }
    }
    // A partly copied segment would keep `pg_rewind` from fetching that segment from the archive.
    for name in wal::files(data_dir)?.iter().filter(|name| is_segment(name)) {
        if fs::metadata(wal_dir.join(name))?.len() != segments.size() {
            fs::remove_file(wal_dir.join(name))?;
        }
    }
    // `pg_rewind` never replaces this file.
    for database in databases(data_dir)? {
        let version = data_dir.join(database).join("PG_VERSION");
        if fs::metadata(&version).is_ok_and(|file| file.len() == 0) {
            fs::remove_file(version)?;
        }
    }
    Ok(true)
}

/// Returns the length of each relation file, by its path in the data directory.
fn relation_files(data_dir: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let mut lengths = BTreeMap::new();
    for database in databases(data_dir)? {
        for path in numbered_entries(data_dir, &database)? {
            let length = fs::metadata(data_dir.join(&path))?.len();
            lengths.insert(path, length);
        }
    }
    Ok(lengths)
}

/// Returns the directories that contain relation files.
fn databases(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    // Clusters of other versions may share a tablespace's location.
    let own_version = format!("PG_{}_", fs::read_to_string(data_dir.join("PG_VERSION"))?.trim());
    let mut databases = numbered_entries(data_dir, Path::new("base"))?;
    databases.push("global".into());
    for tablespace in numbered_entries(data_dir, Path::new("pg_tblspc"))? {
        for version in wal::list(&data_dir.join(&tablespace))?.filter(|name| name.starts_with(&own_version)) {
            databases.extend(numbered_entries(data_dir, &tablespace.join(version))?);
        }
    }
    Ok(databases)
}

fn numbered_entries(data_dir: &Path, parent: &Path) -> io::Result<Vec<PathBuf>> {
    let names = wal::list(&data_dir.join(parent))?.filter(|name| name.starts_with(|first: char| first.is_ascii_digit()));
    Ok(names.map(|name| parent.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_truncates_appended_data_and_puts_wal_back() {
        let root = tempfile::tempdir().unwrap();
        let (data, segments) = (root.path().join("data"), Segments::of_size(1 << 20).unwrap());
        let write = |path: &str, content: &str| {
            fs::create_dir_all(data.join(path).parent().unwrap()).unwrap();
            fs::write(data.join(path), content).unwrap();
        };
        let read = |path: &str| fs::read_to_string(data.join(path)).unwrap();
        let (segment, wal) = (format!("pg_wal/{}", segments.name(2, 3)), "w".repeat(1 << 20));
        let files = [
            ("base/5/100", "old", "old and new", "old"),
            ("base/5/101", "old", "o", "o"),
            ("pg_tblspc/7/PG_15_1/5/102.1", "old", "old and new", "old"),
            ("pg_tblspc/7/PG_16_1/5/102", "other", "other cluster", "other cluster"),
            ("pg_wal/00000002.history", "history", "", "history"),
            (&segment, &wal, "", &wal),
        ];
        write("PG_VERSION", "15\n");
        write("global/pg_control", "control");
        files.iter().for_each(|(path, before, ..)| write(path, before));
        assert!(!restore(&data, segments).unwrap());
        save(&data, segments, segments.start(3), u64::MAX).unwrap();
        files.iter().for_each(|(path, _, interrupted, _)| write(path, interrupted));
        write("base/6/200", "new");
        write("base/6/PG_VERSION", "");

        write("global/pg_control", "replaced data");
        assert!(!restore(&data, segments).unwrap() && read("base/6/200") == "new");
        write("global/pg_control", "control");
        assert!(restore(&data, segments).unwrap() && read("base/6/200").is_empty() && !data.join("base/6/PG_VERSION").exists());
        files.iter().for_each(|(path, .., restored)| assert!(read(path) == *restored, "{path}"));

        write("base/5/101", "oxx");
        assert!(restore(&data, segments).unwrap() && read("base/5/101") == "o");
        fs::write(directory(&data).join(LENGTHS), "{").unwrap();
        assert!(!restore(&data, segments).unwrap() && read("base/5/100") == "old");
    }
}
