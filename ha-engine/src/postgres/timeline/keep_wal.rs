//! Saves WAL outside the data directory before a rewind or reinitialization discards it.
//!
//! Each copy is written to a temporary directory and renamed once it is complete and durable. Quorate never removes a finished copy.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use dcs_core::model::{Lsn, Timeline};

use crate::cancel::Cancel;
use crate::postgres::datadir::wal::Segments;
use crate::postgres::{LocalPostgres, blocking};
use crate::types::server::{KeptWal, OperationFailed, WalToKeep};

impl LocalPostgres {
    pub(crate) async fn copy_wal(&self, wal: &WalToKeep, cancel: &Cancel) -> Result<KeptWal, OperationFailed> {
        let size = self.segments().await.unwrap_or(Segments::DEFAULT);
        let (from, wal, cancel) = (self.data_dir().join("pg_wal"), wal.clone(), cancel.clone());
        let (name, now) = (dcs_core::keys::slot_name_from_member(self.settings().name.as_str()), jiff::Timestamp::now());
        let copy_name = format!("{name}-{}{:03}Z", now.strftime("%Y%m%dT%H%M%S"), now.subsec_millisecond());
        let into = wal.directory.join(copy_name);
        let path_text = into.display().to_string();
        blocking(move || copy(&from, &into, &wal, size, &cancel)).await.map_err(|error| OperationFailed(format!("{path_text}: {error}")))
    }
}

fn copy(from: &Path, into: &Path, wal: &WalToKeep, size: Segments, cancel: &Cancel) -> io::Result<KeptWal> {
    let mut unfinished = into.as_os_str().to_owned();
    unfinished.push(".unfinished");
    let unfinished = PathBuf::from(unfinished);
    // Set the mode explicitly: the process may have the umask of an embedding application, and WAL holds table data.
    DirBuilder::new().recursive(true).mode(0o750 & fs::metadata(from)?.mode() | 0o700).create(&unfinished)?;
    match copy_files(from, &unfinished, wal, size, cancel) {
        Ok(segments) => {
            fs::rename(&unfinished, into)?;
            File::open(&wal.directory)?.sync_all()?;
            Ok(KeptWal { directory: into.to_owned(), segments })
        }
        Err(error) => {
            // A partial copy is useless, and retries would fill the disk.
            fs::remove_dir_all(&unfinished)?;
            Err(error)
        }
    }
}

fn copy_files(from: &Path, into: &Path, wal: &WalToKeep, size: Segments, cancel: &Cancel) -> io::Result<usize> {
    let mut segments = 0;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        let is_segment = is_segment_to_keep(name, wal.since, size);
        if !is_segment && !name.ends_with(".history") {
            continue;
        }
        if cancel.is_cancelled() {
            return Err(io::Error::other("cancelled"));
        }
        let copied = into.join(name);
        fs::copy(entry.path(), &copied)?;
        File::open(&copied)?.sync_all()?;
        segments += usize::from(is_segment);
    }
    let mut note = File::create(into.join("README"))?;
    writeln!(note, "{}", wal.note)?;
    note.sync_all()?;
    File::open(into)?.sync_all()?;
    Ok(segments)
}

/// Whether `name` is a segment to keep: on the abandoned timeline from the divergence point on, or on a later timeline. If the divergence
/// point is unknown, all segments are kept.
fn is_segment_to_keep(name: &str, since: Option<(Timeline, Lsn)>, size: Segments) -> bool {
    let Some((timeline, segment)) = size.parse(name.strip_suffix(".partial").unwrap_or(name)) else { return false };
    since.is_none_or(|(abandoned, lsn)| timeline > abandoned.0 || (timeline == abandoned.0 && segment >= size.number(lsn)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cancel::CancelSource;

    const SIZE: Segments = Segments::DEFAULT;

    fn wal(directory: &Path, since: Option<(u32, u64)>) -> WalToKeep {
        let since = since.map(|(timeline, lsn)| (Timeline(timeline), Lsn(lsn)));
        WalToKeep { directory: directory.to_owned(), since, note: "of node a".to_owned() }
    }

    #[test]
    fn segments_are_kept_from_divergence_point() {
        let since = Some((Timeline(2), Lsn(0x1_0500_0010)));
        for (name, kept) in [
            ("000000020000000100000005", true),
            ("000000020000000100000006", true),
            ("000000020000000200000000", true),
            ("000000020000000100000005.partial", true),
            ("000000030000000100000004", true),
            ("000000020000000100000004", false),
            ("0000000200000000000000FF", false),
            ("000000010000000100000007", false),
            ("00000002.history", false),
            ("archive_status", false),
            ("000000020000000100000005.00000028.backup", false),
        ] {
            assert_eq!(is_segment_to_keep(name, since, SIZE), kept, "{name}");
        }
        assert!(is_segment_to_keep("000000010000000100000007", None, SIZE), "all segments are kept if the divergence point is unknown");
        assert!(!is_segment_to_keep("archive_status", None, SIZE));
    }

    #[test]
    fn selection_respects_non_default_segment_size() {
        let (since, size) = (Some((Timeline(1), Lsn(0x1_4000_0000))), Segments::of_size(1 << 30).unwrap());
        assert!(is_segment_to_keep("000000010000000100000001", since, size));
        assert!(!is_segment_to_keep("000000010000000100000000", since, size));
    }

    #[test]
    fn copy_saves_segments_history_and_readme_atomically() {
        let dir = tempfile::tempdir().expect("a directory");
        let from = dir.path().join("pg_wal");
        fs::create_dir_all(from.join("archive_status")).expect("pg_wal is created");
        for name in ["000000010000000000000003", "000000010000000000000004", "00000002.history"] {
            fs::write(from.join(name), name).expect("the file is written");
        }
        let kept = dir.path().join("kept");
        let saved =
            copy(&from, &kept.join("a-1"), &wal(&kept, Some((1, 4 * SIZE.size()))), SIZE, &Cancel::never()).expect("the copy succeeds");
        assert_eq!(saved, KeptWal { directory: kept.join("a-1"), segments: 1 });
        let mut names: Vec<_> =
            fs::read_dir(&saved.directory).expect("the copy exists").map(|entry| entry.expect("a directory entry").file_name()).collect();
        names.sort();
        assert_eq!(names, ["000000010000000000000004", "00000002.history", "README"]);

        let cancelled = CancelSource::new();
        cancelled.cancel();
        copy(&from, &kept.join("a-2"), &wal(&kept, None), SIZE, &cancelled.token()).expect_err("cancelled");
        assert_eq!(fs::read_dir(&kept).expect("the directory exists").count(), 1, "the partial copy is removed");
        copy(&dir.path().join("nothing"), &kept.join("a-3"), &wal(&kept, None), SIZE, &Cancel::never()).expect_err("the source is missing");
    }
}
