//! A log file that is rotated before it becomes too large: `patroni.log`, `.1`, `.2`, …

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use ha_engine::postgres::umask;

use crate::config::LogFile;

/// The name of the file in the configured directory.
pub(crate) const FILE_NAME: &str = "patroni.log";

/// The log file.
#[derive(Debug)]
pub(crate) struct RollingFile {
    settings: LogFile,
    path: PathBuf,
    file: File,
}

impl RollingFile {
    /// Opens the file for appending.
    ///
    /// # Errors
    ///
    /// The directory is missing or not writable.
    pub(crate) fn open(settings: LogFile) -> io::Result<Self> {
        let path = settings.dir.join(FILE_NAME);
        let file = open(&path, settings.mode)?;
        Ok(Self { settings, path, file })
    }

    /// Returns the directory of the log file.
    pub(crate) fn dir(&self) -> &Path {
        &self.settings.dir
    }

    /// Sets new rotation limits for the same file.
    pub(crate) fn set_limits(&mut self, settings: LogFile) {
        self.settings = settings;
    }

    /// Appends `line`, after rotating if the file would reach its limit. A record is never split between two files.
    ///
    /// # Errors
    ///
    /// The line was not written, or was written only in part. The file stays usable.
    pub(crate) fn write_line(&mut self, line: &[u8]) -> io::Result<()> {
        let limit = self.settings.file_size;
        // Check each time: logrotate may have truncated the file. A pipe or terminal has no size and is never rotated.
        let size = self.file.metadata()?.len();
        let reaches_limit = limit > 0 && size.saturating_add(line.len() as u64) >= limit;
        if reaches_limit && self.settings.file_num > 0 && size > 0 {
            self.rotate()?;
        }
        self.file.write_all(line)
    }

    fn rotate(&mut self) -> io::Result<()> {
        for number in (1..self.settings.file_num).rev() {
            rename(&self.numbered(number), &self.numbered(number + 1))?;
        }
        rename(&self.path, &self.numbered(1))?;
        // Remove the files left over from an earlier, larger `file_num`.
        for number in self.settings.file_num + 1.. {
            if fs::remove_file(self.numbered(number)).is_err() {
                break;
            }
        }
        self.file = open(&self.path, self.settings.mode)?;
        Ok(())
    }

    fn numbered(&self, number: usize) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(format!(".{number}"));
        name.into()
    }
}

fn open(path: &Path, mode: Option<u32>) -> io::Result<File> {
    let is_new = !path.exists();
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    // The current umask is meant for PostgreSQL's files, not for the log.
    if let Some(mode) = mode.or_else(|| is_new.then(|| 0o666 & !umask::inherited())) {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(file)
}

/// Renames a file. A missing source is not an error.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(dir: &Path, file_size: u64, file_num: usize) -> LogFile {
        LogFile { dir: dir.to_owned(), mode: Some(0o640), file_size, file_num }
    }

    fn contents(dir: &Path) -> Vec<(String, String)> {
        let mut files: Vec<_> = fs::read_dir(dir)
            .expect("readable")
            .map(|entry| entry.expect("an entry"))
            .map(|entry| (entry.file_name().into_string().expect("UTF-8"), fs::read_to_string(entry.path()).expect("readable")))
            .collect();
        files.sort();
        files
    }

    fn named(files: &[(&str, &str)]) -> Vec<(String, String)> {
        files.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
    }

    /// Must hold: C3-3
    #[test]
    fn rotation_keeps_lines_whole_and_drops_oldest_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut log = RollingFile::open(settings(dir.path(), 8, 2)).expect("writable");
        for line in ["one\n", "two\n", "three\n", "four\n", "five\n"] {
            log.write_line(line.as_bytes()).expect("writable");
        }
        assert_eq!(contents(dir.path()), named(&[("patroni.log", "five\n"), ("patroni.log.1", "four\n"), ("patroni.log.2", "three\n")]));
    }

    #[test]
    fn lower_file_num_removes_extra_files_at_next_rotation() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut log = RollingFile::open(settings(dir.path(), 2, 4)).expect("writable");
        for line in ["a\n", "b\n", "c\n", "d\n", "e\n", "f\n"] {
            log.write_line(line.as_bytes()).expect("writable");
        }
        assert_eq!(contents(dir.path()).len(), 5);
        log.set_limits(settings(dir.path(), 2, 2));
        log.write_line(b"g\n").expect("writable");
        assert_eq!(contents(dir.path()), named(&[("patroni.log", "g\n"), ("patroni.log.1", "f\n"), ("patroni.log.2", "e\n")]));
    }

    #[test]
    fn zero_file_size_or_file_num_disables_rotation() {
        for (size, number) in [(0, 4), (4, 0)] {
            let dir = tempfile::tempdir().expect("a directory");
            let mut log = RollingFile::open(settings(dir.path(), size, number)).expect("writable");
            log.write_line(b"one\n").expect("writable");
            log.write_line(b"two\n").expect("writable");
            assert_eq!(contents(dir.path()), named(&[("patroni.log", "one\ntwo\n")]));
        }
    }

    #[test]
    fn existing_file_is_appended_to_and_gets_configured_mode() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join(FILE_NAME), "old\n").expect("writable");
        let mut log = RollingFile::open(settings(dir.path(), 100, 1)).expect("writable");
        log.write_line(b"new\n").expect("writable");
        assert_eq!(contents(dir.path()), named(&[("patroni.log", "old\nnew\n")]));
        let mode = fs::metadata(dir.path().join(FILE_NAME)).expect("the log file exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o640);
    }

    /// No mode is configured, so an existing file keeps its own.
    #[test]
    fn inherited_umask_sets_mode_of_new_files_only() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join(FILE_NAME);
        let limits = || LogFile { mode: None, ..settings(dir.path(), 100, 1) };
        let mode = || fs::metadata(&path).expect("the log file exists").permissions().mode() & 0o777;
        drop(RollingFile::open(limits()).expect("writable"));
        assert_eq!(mode(), 0o666 & !umask::inherited());
        fs::set_permissions(&path, Permissions::from_mode(0o604)).expect("the test owns the file");
        drop(RollingFile::open(limits()).expect("writable"));
        assert_eq!(mode(), 0o604);
    }

    #[test]
    fn externally_truncated_file_is_not_rotated_early() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut log = RollingFile::open(settings(dir.path(), 8, 2)).expect("writable");
        log.write_line(b"one\n").expect("writable");
        fs::write(dir.path().join(FILE_NAME), "").expect("writable");
        log.write_line(b"two\n").expect("writable");
        assert_eq!(contents(dir.path()), named(&[("patroni.log", "two\n")]));
    }

    #[test]
    fn symlink_to_a_device_is_not_rotated() {
        let dir = tempfile::tempdir().expect("a directory");
        std::os::unix::fs::symlink("/dev/null", dir.path().join(FILE_NAME)).expect("a link");
        let mut log = RollingFile::open(LogFile { mode: None, ..settings(dir.path(), 2, 2) }).expect("writable");
        log.write_line(b"one\n").expect("writable");
        log.write_line(b"two\n").expect("writable");
        assert_eq!(contents(dir.path()), named(&[("patroni.log", "")]));
    }

    #[test]
    fn missing_directory_is_an_error() {
        assert!(RollingFile::open(settings(Path::new("/nonexistent"), 1, 1)).is_err());
    }
}
