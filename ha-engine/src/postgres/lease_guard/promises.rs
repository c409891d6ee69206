//! The file that stores a node's failsafe promises, next to the guard's record on the memory file system.
//!
//! It contains the length of the record in one byte, the record, and the path of the data directory.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::record;

const PREFIX: &str = "quorate-promises.";

#[derive(Clone, Debug)]
pub(super) struct PromiseFile {
    /// The file's path. `None` if there is no memory file system, because an acknowledgement must not wait for a disk.
    path: Option<PathBuf>,
    data_dir: PathBuf,
}

impl PromiseFile {
    /// Returns the promise file of `data_dir`. Blocks, because it looks up the file system of `data_dir`.
    pub(super) fn of(data_dir: &Path) -> Self {
        Self { path: record::path_in_memory(PREFIX, data_dir), data_dir: data_dir.to_owned() }
    }

    /// Opens the file each time, because systemd's `RemoveIPC` may have deleted it.
    pub(super) fn write(&self, record: &[u8]) -> bool {
        let (Some(path), Ok(length)) = (&self.path, u8::try_from(record.len())) else { return false };
        let content = [&[length], record, self.data_dir.as_os_str().as_encoded_bytes()].concat();
        let written = record::open_own(path, true).and_then(|file| file.write_all_at(&content, 0));
        let Err(error) = written else { return true };
        tracing::warn!("cannot record the failsafe promises in {}: {error}", path.display());
        // Without the file, the next agent assumes that a promise was made.
        self.remove().is_ok()
    }

    pub(super) fn read(&self) -> Option<Vec<u8>> {
        let file = record::open_own(self.path.as_ref()?, false).ok()?;
        let mut length = [0];
        file.read_exact_at(&mut length, 0).ok()?;
        let mut record = vec![0; length[0].into()];
        file.read_exact_at(&mut record, 1).ok()?;
        Some(record)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        match self.path.as_ref().map_or(Ok(()), std::fs::remove_file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_agent_reads_last_record_of_its_directory() {
        let root = tempfile::tempdir().unwrap();
        let [own, other] = ["a", "b"].map(|name| root.path().join(name));
        let file = PromiseFile::of(&own);
        assert!(file.write(b"first") && file.write(b"later"));
        assert_eq!((PromiseFile::of(&own).read(), PromiseFile::of(&other).read()), (Some(b"later".to_vec()), None));

        file.remove().unwrap();
        assert_eq!(file.read(), None);
        assert!(file.write(b"again"));
        assert_eq!(PromiseFile::of(&own).read(), Some(b"again".to_vec()));
        file.remove().unwrap();
    }

    #[test]
    fn symbolic_link_is_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let (file, target) = (PromiseFile::of(root.path()), root.path().join("target"));
        std::fs::write(&target, "foreign").unwrap();
        std::os::unix::fs::symlink(&target, file.path.as_ref().unwrap()).unwrap();
        assert_eq!(file.read(), None);
        file.write(b"record");
        assert_eq!((std::fs::read_to_string(target).unwrap().as_str(), file.read()), ("foreign", None));
    }
}
