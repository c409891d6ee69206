//! The record that the agent passes to the lease guard, in a small file on a memory file system.
//!
//! Unlike a message, it needs no listener and outlives the agent, so the next agent of the data directory finds it. Neither a full pipe nor
//! a hung disk can block either side.
//!
//! The file is named after the data directory's path. Containers can share both that path and the memory file system, so a symbolic link
//! next to the file records the [location] of the directory that owns it. Other directories get a file with their location in its name.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dcs_core::Moment;
use nix::fcntl::OFlag;
use nix::unistd::Uid;

use super::location;
use crate::postgres::datadir::layout::sibling_path;
use crate::postgres::process::postmaster::Process;

/// The first bytes of every record.
const MAGIC: [u8; 8] = *b"QUORATE1";
/// The length of a record, including its trailing checksum.
const LENGTH: usize = 48;
/// The mount point of the memory file system on Linux.
const IN_MEMORY: &str = "/dev/shm";
/// The file name prefix of a record.
const PREFIX: &str = "quorate-lease-guard.";

/// A unique process identity: a pid can be reused, but not with the same start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessIdentity {
    pub(super) pid: i32,
    /// The start time in clock ticks since boot.
    pub(super) start_ticks: u64,
}

/// The agent's current instruction to the guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    /// The generation of the agent that wrote the record. A higher generation takes precedence.
    pub(super) generation: u64,
    /// When PostgreSQL must be stopped, on the boot clock. `None` disarms the guard.
    pub(super) until: Option<Moment>,
    /// The postmaster, if it is known.
    pub(super) postmaster: Option<ProcessIdentity>,
}

impl Record {
    pub(super) fn to_bytes(self) -> [u8; LENGTH] {
        let nanoseconds = self.until.map_or(0, |until| u64::try_from(until.since_origin().as_nanos()).unwrap_or(u64::MAX));
        let (pid, ticks) = self.postmaster.map_or((0, 0), |named| (i64::from(named.pid), named.start_ticks));
        let mut bytes = [0; LENGTH];
        let fields = [MAGIC, self.generation.to_le_bytes(), nanoseconds.to_le_bytes(), pid.to_le_bytes(), ticks.to_le_bytes()];
        for (place, field) in bytes.as_chunks_mut().0.iter_mut().zip(fields) {
            *place = field;
        }
        let sum = u64::from(crc32fast::hash(&bytes[..LENGTH - 8]));
        bytes[LENGTH - 8..].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Returns `None` for an incomplete record, which is being written or was never written.
    pub(super) fn from_bytes(bytes: &[u8; LENGTH]) -> Option<Self> {
        let mut fields = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let mut next = || fields.next().unwrap_or_default();
        let [magic, generation, nanoseconds, pid, start_ticks, sum] = std::array::from_fn(|_| next());
        if magic != u64::from_le_bytes(MAGIC) || sum != u64::from(crc32fast::hash(&bytes[..LENGTH - 8])) {
            return None;
        }
        let until = (nanoseconds != 0).then(|| Moment::from_origin(Duration::from_nanos(nanoseconds)));
        let pid = i32::try_from(pid).ok().filter(|pid| *pid > 0);
        Some(Self { generation, until, postmaster: pid.map(|pid| ProcessIdentity { pid, start_ticks }) })
    }

    pub(super) fn read(file: &File) -> Option<Self> {
        let mut bytes = [0; LENGTH];
        file.read_exact_at(&mut bytes, 0).ok()?;
        Self::from_bytes(&bytes)
    }

    pub(super) fn write(self, file: &File) -> io::Result<()> {
        file.write_all_at(&self.to_bytes(), 0)
    }
}

fn directory() -> PathBuf {
    let memory = Path::new(IN_MEMORY);
    if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() }
}

/// Returns the data directories for which this user has records.
pub(super) fn data_directories() -> Vec<PathBuf> {
    let stored_in = |entry: std::fs::DirEntry| {
        let found = entry.metadata().ok()?;
        let ours = entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()) && found.uid() == Uid::effective().as_raw();
        let content = (ours && found.is_file()).then(|| std::fs::read(entry.path()))?.ok()?;
        let data_dir = PathBuf::from(OsStr::from_bytes(content.get(LENGTH..)?));
        (path_of(&data_dir) == entry.path()).then_some(data_dir)
    };
    std::fs::read_dir(directory()).into_iter().flatten().flatten().filter_map(stored_in).collect()
}

/// Hashes `path` with FNV-1a. File names must be stable across builds, which the standard library's hashes do not guarantee.
fn hash(path: &Path) -> u64 {
    let bytes = path.as_os_str().as_encoded_bytes().iter();
    bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Returns the record's path without a location suffix. Version 0.1.0 uses only this path.
fn plain_path(data_dir: &Path) -> PathBuf {
    directory().join(format!("{PREFIX}{}.{:016x}", Uid::effective(), hash(data_dir)))
}

fn owner_link(path: &Path) -> PathBuf {
    sibling_path(path, "owner")
}

/// Returns the path of this user's record for `data_dir`.
pub(super) fn path_of(data_dir: &Path) -> PathBuf {
    let plain = plain_path(data_dir);
    let Some(location) = location::of(data_dir) else { return plain };
    let own = sibling_path(&plain, &format!("{:016x}", hash(&location)));
    // The link may refer to this same directory, as it was before it moved to another volume.
    let is_taken = std::fs::read_link(owner_link(&plain)).is_ok_and(|owner| owner != location) && !guards_server_of(&plain, data_dir);
    if is_taken || own.exists() { own } else { plain }
}

fn guards_server_of(path: &Path, data_dir: &Path) -> bool {
    let file = OpenOptions::new().read(true).custom_flags((OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits()).open(path);
    let named = file.ok().and_then(|file| Record::read(&file)?.postmaster);
    named.is_some()
        && named == Process::owner_of(data_dir).map(|server| ProcessIdentity { pid: server.pid(), start_ticks: server.start_ticks() })
}

/// Removes the record at `path` and its owner link, so that another directory can use the name.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    let removed = std::fs::remove_file(path);
    // Only the plain path has an owner link.
    let _ = std::fs::remove_file(owner_link(path));
    removed
}

/// Opens or creates the record of `data_dir`. The file stores the directory's path after the record.
pub(super) fn open(data_dir: &Path) -> io::Result<File> {
    let plain = plain_path(data_dir);
    if let Some(location) = location::of(data_dir).filter(|_| path_of(data_dir) == plain) {
        // If two agents start at the same time, one creates the link and the other finds it.
        let _ = std::os::unix::fs::symlink(location, owner_link(&plain));
    }
    let file = open_own(&path_of(data_dir), true)?;
    if file.metadata()?.len() < LENGTH as u64 {
        file.write_all_at(&[0; LENGTH], 0)?;
        file.write_all_at(data_dir.as_os_str().as_encoded_bytes(), LENGTH as u64)?;
    }
    Ok(file)
}

/// Opens a file of this user. The directory is world-writable, so another user's file is refused.
pub(super) fn open_own(path: &Path, creates: bool) -> io::Result<File> {
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let file =
        OpenOptions::new().read(true).write(true).create(creates).truncate(false).mode(0o600).custom_flags(flags.bits()).open(path)?;
    let found = file.metadata()?;
    if !found.is_file() || found.uid() != Uid::effective().as_raw() || found.nlink() != 1 {
        return Err(io::Error::other(format!("{} must be a regular file with one link, owned by this user", path.display())));
    }
    Ok(file)
}

/// Returns the path of another per-user file for `data_dir`, or `None` if there is no memory file system.
pub(super) fn path_in_memory(prefix: &str, data_dir: &Path) -> Option<PathBuf> {
    let location = location::of(data_dir).unwrap_or_else(|| data_dir.to_owned());
    let memory = Some(Path::new(IN_MEMORY)).filter(|memory| memory.is_dir())?;
    Some(memory.join(format!("{prefix}{}.{:016x}", Uid::effective(), hash(&location))))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record() -> impl Strategy<Value = Record> {
        let until = proptest::option::of(1..u64::MAX).prop_map(|nanos| nanos.map(|nanos| Moment::from_origin(Duration::from_nanos(nanos))));
        let postmaster = proptest::option::of((1..i32::MAX, any::<u64>()));
        let named = postmaster.prop_map(|named| named.map(|(pid, start_ticks)| ProcessIdentity { pid, start_ticks }));
        (any::<u64>(), until, named).prop_map(|(generation, until, postmaster)| Record { generation, until, postmaster })
    }

    proptest! {
        #[test]
        fn record_round_trips_and_bit_flip_is_detected(record in record(), place in 0..LENGTH, bit in 0..8_u32) {
            let mut bytes = record.to_bytes();
            prop_assert_eq!(Record::from_bytes(&bytes), Some(record));
            bytes[place] ^= 1_u8 << bit;
            prop_assert_eq!(Record::from_bytes(&bytes), None);
        }

        #[test]
        fn torn_write_never_yields_mixed_record(one in record(), other in record(), at in 8..40_usize) {
            prop_assume!(one != other);
            let mut bytes = one.to_bytes();
            bytes[..at].copy_from_slice(&other.to_bytes()[..at]);
            let read = Record::from_bytes(&bytes);
            prop_assert!(read.is_none() || read == Some(one) || read == Some(other));
        }
    }

    #[test]
    fn each_data_directory_reopens_its_own_record() {
        let directory = tempfile::tempdir().expect("a directory");
        let (a, b) = (directory.path().join("a"), directory.path().join("b"));
        assert_ne!(path_of(&a), path_of(&b));
        let written = Record { generation: 1, until: None, postmaster: None };
        let file = open(&a).expect("the record is created");
        assert_eq!(Record::read(&file), None, "nothing has been written yet");
        written.write(&file).expect("written");
        assert_eq!(Record::read(&open(&a).expect("the record is reopened")), Some(written));
        assert_eq!(path_of(&a), plain_path(&a), "an agent of an earlier release must find the record");
        remove(&path_of(&a)).expect("removed");
    }

    #[test]
    fn directories_with_same_path_have_separate_records() {
        let root = tempfile::tempdir().expect("a directory");
        let data_dir = root.path().join("data");
        let open_on_volume = |volume: u64| {
            let target = root.path().join(volume.to_string());
            std::fs::create_dir_all(&target).expect("a volume");
            let _ = std::fs::remove_file(&data_dir);
            std::os::unix::fs::symlink(target, &data_dir).expect("a link");
            open(&data_dir).expect("a record")
        };
        for generation in [1, 2] {
            Record { generation, until: None, postmaster: None }.write(&open_on_volume(generation)).expect("written");
        }
        for generation in [1, 2] {
            assert_eq!(Record::read(&open_on_volume(generation)).map(|record| record.generation), Some(generation));
            remove(&path_of(&data_dir)).expect("removed");
        }
    }

    /// During an upgrade the old guard reads what the new agent writes.
    #[test]
    fn record_is_read_and_written_in_the_released_format() {
        let fields = [3, 5_000_000_000, 4321, 99, 0xd6ad_bd5d].map(u64::to_le_bytes);
        let bytes: [u8; 48] = [b"QUORATE1", fields.as_flattened()].concat().try_into().unwrap();
        let until = Some(Moment::from_origin(Duration::from_secs(5)));
        let record = Record { generation: 3, until, postmaster: Some(ProcessIdentity { pid: 4321, start_ticks: 99 }) };
        assert_eq!((Record::from_bytes(&bytes), record.to_bytes()), (Some(record), bytes));
    }
}
