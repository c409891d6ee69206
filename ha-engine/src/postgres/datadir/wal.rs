//! The names of the files in `pg_wal`, their archive status, and backup labels. Functions that take a path block.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use dcs_core::model::Lsn;

use super::{durable, layout};
use crate::types::server::ControlData;
use crate::types::wal::is_segment;

/// The size of a cluster's WAL segments, which determines their numbers and names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segments(u64);

impl Segments {
    /// PostgreSQL's default.
    pub(crate) const DEFAULT: Self = Self(16 << 20);

    pub(crate) fn of(control: &ControlData) -> Option<Self> {
        Self::of_size(control.value("Bytes per WAL segment")?.parse().ok()?)
    }

    pub(crate) fn of_size(bytes: u64) -> Option<Self> {
        (bytes.is_power_of_two() && (1 << 20..=1 << 30).contains(&bytes)).then_some(Self(bytes))
    }

    pub(crate) const fn size(self) -> u64 {
        self.0
    }

    /// Returns the number of the segment that contains `lsn`.
    pub(crate) const fn number(self, lsn: Lsn) -> u64 {
        lsn.0 / self.0
    }

    pub(crate) const fn start(self, number: u64) -> Lsn {
        Lsn(number.saturating_mul(self.0))
    }

    pub(crate) fn name(self, timeline: u32, number: u64) -> String {
        let per_group = (1 << 32) / self.0;
        format!("{timeline:08X}{:08X}{:08X}", number / per_group, number % per_group)
    }

    /// Parses a segment's file name into its timeline and number.
    pub(crate) fn parse(self, name: &str) -> Option<(u32, u64)> {
        let part = |from: usize| u32::from_str_radix(name.get(from..from + 8)?, 16).ok().filter(|_| is_segment(name));
        Some((part(0)?, u64::from(part(8)?) * ((1 << 32) / self.0) + u64::from(part(16)?)))
    }

    /// Returns the numbers of the segments among `names`, on any timeline.
    pub(crate) fn numbers(self, names: &BTreeSet<String>) -> BTreeSet<u64> {
        names.iter().filter_map(|name| Some(self.parse(name)?.1)).collect()
    }
}

/// Returns the start of the unbroken run of present segments at the end of `numbers`, or `numbers.end` if the last one is absent.
pub(crate) fn first_consecutive(numbers: std::ops::Range<u64>, is_present: impl FnMut(&u64) -> bool) -> u64 {
    let end = numbers.end;
    numbers.rev().take_while(is_present).last().unwrap_or(end)
}

/// Returns the timeline at the start of the name of a segment, history, partial or backup file.
pub(crate) fn timeline_of(name: &str) -> Option<u32> {
    u32::from_str_radix(name.get(..8)?, 16).ok()
}

pub(super) fn list(directory: &Path) -> io::Result<impl Iterator<Item = String> + use<>> {
    let entries = fs::read_dir(directory).map_err(|error| durable::error_with_path(directory, &error))?;
    Ok(entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()))
}

/// Returns the names of the files in `pg_wal`.
pub(crate) fn files(data_dir: &Path) -> io::Result<BTreeSet<String>> {
    Ok(list(&data_dir.join("pg_wal"))?.collect())
}

/// Returns the files that wait for the archiver, including the deferred ones.
pub(crate) fn ready(data_dir: &Path) -> io::Result<BTreeSet<String>> {
    with_status(data_dir, &[Status::Ready, Status::Deferred])
}

pub(crate) fn with_status(data_dir: &Path, wanted: &[Status]) -> io::Result<BTreeSet<String>> {
    let marked = |file: String| wanted.iter().find_map(|status| Some(file.strip_suffix(status.suffix())?.to_owned()));
    Ok(list(&data_dir.join("pg_wal/archive_status"))?.filter_map(marked).collect())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    Ready,
    /// Held out of the archiver's queue. PostgreSQL sees no status, so a primary's checkpoint queues the file instead of removing it.
    Deferred,
    Done,
}

impl Status {
    const fn suffix(self) -> &'static str {
        match self {
            Self::Ready => ".ready",
            Self::Deferred => ".deferred",
            Self::Done => ".done",
        }
    }
}

pub(crate) fn status_file(data_dir: &Path, name: &str, status: Status) -> PathBuf {
    data_dir.join(format!("pg_wal/archive_status/{name}{}", status.suffix()))
}

/// Durably sets the archive status of the file `name`.
pub(crate) fn mark(data_dir: &Path, name: &str, status: Status) -> io::Result<()> {
    let mut had_status = false;
    for other in [Status::Done, Status::Deferred, Status::Ready] {
        if other != status {
            had_status |= change_status(data_dir, name, other, status)?;
        }
    }
    let path = status_file(data_dir, name, status);
    if !had_status {
        let created = OpenOptions::new().create(true).append(true).mode(layout::file_mode(data_dir).mode()).open(&path);
        created.map_err(|error| durable::error_with_path(&path, &error))?;
    }
    layout::sync_directory(&path).map_err(|error| durable::error_with_path(&path, &error))
}

/// Changes the status of the file `name`. Returns `false` if the status was not `from`: the archiver may have just archived the file.
pub(crate) fn change_status(data_dir: &Path, name: &str, from: Status, to: Status) -> io::Result<bool> {
    let path = status_file(data_dir, name, to);
    match fs::rename(status_file(data_dir, name, from), &path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(durable::error_with_path(&path, &error)),
    }
}

/// Writes a file from another server or from the archive into `pg_wal`, marked as done so that this server never archives it.
pub(crate) fn install(data_dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    mark(data_dir, name, Status::Done)?;
    let path = data_dir.join("pg_wal").join(name);
    durable::write(&path, content, &layout::file_mode(data_dir)).map_err(|error| durable::error_with_path(&path, &error))
}

/// Parses the timeline and position from a line of a backup label or backup history file, such as
/// `START WAL LOCATION: 0/2000028 (file 000000010000000000000002)`. `which` is `START` or `STOP`.
pub(crate) fn backup_position(text: &str, which: &str) -> Option<(u32, Lsn)> {
    let line = text.lines().find_map(|line| line.strip_prefix(which)?.strip_prefix(" WAL LOCATION: "))?;
    let (lsn, file) = line.split_once(" (file ")?;
    Some((timeline_of(file)?, lsn.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn segment_names_depend_on_segment_size() {
        for (size, lsn, name) in [
            (16 << 20, 0x1_0500_0010, "0000000A0000000100000005"),
            (1 << 20, 0x1_0500_0010, "0000000A0000000100000050"),
            (1 << 30, 0x1_4000_0000, "0000000A0000000100000001"),
        ] {
            let segments = Segments::of_size(size).unwrap();
            let number = segments.number(Lsn(lsn));
            assert_eq!((segments.name(10, number).as_str(), segments.parse(name)), (name, Some((10, number))));
        }
        assert_eq!([0, 3 << 20, 1 << 31].map(Segments::of_size), [None; 3]);
        assert_eq!(Segments::DEFAULT.parse("000000010000000000000004.partial"), None);
    }

    #[test]
    fn new_archive_status_replaces_previous_status() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir_all(data.path().join("pg_wal/archive_status")).unwrap();
        for (status, expected) in [(Status::Ready, "x.ready"), (Status::Ready, "x.ready"), (Status::Done, "x.done")] {
            mark(data.path(), "x", status).unwrap();
            assert_eq!(list(&data.path().join("pg_wal/archive_status")).unwrap().collect::<Vec<_>>(), [expected]);
        }
    }

    #[test]
    fn positions_are_parsed_from_backup_history_file() {
        let text =
            "START WAL LOCATION: 0/2000028 (file 000000010000000000000002)\r\nSTOP WAL LOCATION: 0/3000100 (file 000000020000000000000003)";
        assert_eq!(["START", "STOP"].map(|which| backup_position(text, which)), [Some((1, Lsn(0x200_0028))), Some((2, Lsn(0x300_0100)))]);
    }

    proptest! {
        #[test]
        fn garbage_never_panics(text in any::<String>(), name in "[0-9A-Fé]{20,24}") {
            let _ = (backup_position(&format!("START WAL LOCATION: 0/1 (file {text}"), "START"), Segments::DEFAULT.parse(&name));
            let _ = Segments::of_size(1 << 20).map(|segments| segments.parse(&"F".repeat(24)));
        }
    }
}
