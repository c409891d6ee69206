//! The storage file's layout: a format header and two seals, followed by the database.
//!
//! ```text
//! 0       4096    8192    12288
//! +-------+-------+-------+---------------------
//! | format| seal 0| seal 1| the redb database ...
//! +-------+-------+-------+---------------------
//! ```
//!
//! If its newest commit is damaged, the database falls back to the previous one. That is right after a torn write, but damage to an
//! acknowledged commit looks the same, and a node that silently rolls back can vote twice. So each commit's number is written to a *seal*
//! and synced after the commit and before the acknowledgement. On opening, the database must be at the sealed commit or one ahead, never
//! behind.
//!
//! The two seals alternate and occupy separate blocks, so a crash during a write leaves one intact. An unreadable seal may have been the
//! newest, so the database must then be at the commit that it would have recorded.

use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ::redb::backends::InMemoryBackend;
use ::redb::{BackendError, StorageBackend};

/// The version of the format that this program writes.
pub(crate) const FORMAT_VERSION: u32 = 1;

const MAGIC: [u8; 16] = *b"quorate raft\r\n\x1a\0";
const BLOCK: u64 = 4096;
const DATABASE: u64 = 3 * BLOCK;
const FORMAT_LENGTH: usize = MAGIC.len() + 8;
const SEAL_LENGTH: usize = 12;

/// The result of checking a file's format header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// This program supports the format version.
    Known,
    /// A newer program wrote the file, with this format version.
    Newer(u32),
    /// The file is not a Raft storage, or its header is damaged.
    Unreadable(&'static str),
}

/// The seals do not match the database's commit number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SealError {
    /// The database fell back to a commit before the acknowledged one.
    #[error("it holds only commit {found}, but commit {sealed} was acknowledged")]
    Behind { found: u64, sealed: u64 },
    /// One seal is unreadable, and it may have recorded a later commit than the database has.
    #[error("a seal cannot be read, and commit {found} may not be the last one that was acknowledged")]
    Uncertain { found: u64 },
    /// The seals are not consecutive, or the database is more than one commit ahead of them.
    #[error("its seals {seals:?} do not belong to its commit {found}")]
    Foreign { seals: [u64; 2], found: u64 },
    /// Both seals are unreadable, so the last acknowledged commit is unknown.
    #[error("neither of its seals can be read")]
    Gone,
}

/// Checks that a database at commit `found` contains every commit that the seals record as acknowledged.
pub(crate) fn check_seals(seals: [Option<u64>; 2], found: u64) -> Result<(), SealError> {
    let sealed = match seals {
        [Some(even), Some(odd)] => {
            if even.abs_diff(odd) != 1 {
                return Err(SealError::Foreign { seals: [even, odd], found });
            }
            even.max(odd)
        }
        // The unreadable seal was one lower or one higher. Assume the higher.
        [Some(known), None] | [None, Some(known)] => {
            if found <= known {
                return Err(SealError::Uncertain { found });
            }
            known + 1
        }
        [None, None] => return Err(SealError::Gone),
    };
    if found < sealed {
        Err(SealError::Behind { found, sealed })
    } else if found > sealed + 1 {
        Err(SealError::Foreign { seals: seals.map(Option::unwrap_or_default), found })
    } else {
        Ok(())
    }
}

/// A file that holds a database and its seals.
#[derive(Clone, Debug)]
pub(crate) struct Container {
    file: Arc<dyn StorageBackend>,
    sync_failed: Arc<AtomicBool>,
}

impl Container {
    pub(crate) fn new(file: Arc<dyn StorageBackend>) -> Self {
        Self { file, sync_failed: Arc::default() }
    }

    /// Writes the header and the seals of a new file, whose database will be at commit 1.
    pub(crate) fn format(&self) -> io::Result<()> {
        let mut block = [0; FORMAT_LENGTH];
        let (text, sum) = block.split_at_mut(FORMAT_LENGTH - 4);
        text[..MAGIC.len()].copy_from_slice(&MAGIC);
        text[MAGIC.len()..].copy_from_slice(&FORMAT_VERSION.to_be_bytes());
        sum.copy_from_slice(&crc32fast::hash(text).to_be_bytes());
        self.set_len(DATABASE)?;
        self.write(0, &block)?;
        self.seal(0)?;
        self.seal(1)
    }

    /// Reads and validates the format header.
    pub(crate) fn read_format(&self) -> io::Result<Format> {
        // redb would treat an empty database as a new one.
        if self.file.len()? <= DATABASE {
            return Ok(Format::Unreadable("it is truncated"));
        }
        let mut block = [0; FORMAT_LENGTH];
        self.file.read(0, &mut block)?;
        let (text, sum) = block.split_at(FORMAT_LENGTH - 4);
        if text[..MAGIC.len()] != MAGIC {
            return Ok(Format::Unreadable("it does not have a Raft storage header"));
        }
        if *sum != crc32fast::hash(text).to_be_bytes() {
            return Ok(Format::Unreadable("its first block does not match its checksum"));
        }
        let mut version = [0; 4];
        version.copy_from_slice(&text[MAGIC.len()..]);
        Ok(match u32::from_be_bytes(version) {
            0 => Format::Unreadable("it has no format version"),
            1..=FORMAT_VERSION => Format::Known,
            newer => Format::Newer(newer),
        })
    }

    /// The part of the file that redb reads and writes.
    pub(crate) fn database(&self) -> impl StorageBackend + use<> {
        Database { container: self.clone() }
    }

    /// Reads both seals. An unreadable seal is `None`.
    pub(crate) fn seals(&self) -> io::Result<[Option<u64>; 2]> {
        Ok([self.read_seal(0)?, self.read_seal(1)?])
    }

    fn read_seal(&self, slot: u64) -> io::Result<Option<u64>> {
        let mut bytes = [0; SEAL_LENGTH];
        self.file.read(BLOCK * (slot + 1), &mut bytes)?;
        let mut number = [0; 8];
        number.copy_from_slice(&bytes[..8]);
        let sequence = u64::from_be_bytes(number);
        Ok((bytes == seal_bytes(sequence) && sequence % 2 == slot).then_some(sequence))
    }

    /// Records that commit `sequence` is on stable storage. The seal is synced before this returns.
    pub(crate) fn seal(&self, sequence: u64) -> io::Result<()> {
        self.write(BLOCK * (sequence % 2 + 1), &seal_bytes(sequence))?;
        self.sync()
    }

    /// Brings both seals up to date with commit `sequence`, which was read from stable storage.
    pub(crate) fn settle(&self, sequence: u64) -> io::Result<()> {
        let seals = self.seals()?;
        for wanted in [sequence.saturating_sub(1), sequence] {
            if !seals.contains(&Some(wanted)) {
                self.seal(wanted)?;
            }
        }
        Ok(())
    }

    /// Whether a sync has failed. Data written before that sync may be readable but never reach the disk, because later syncs do not
    /// retry it. All further writes are therefore rejected, so that the file on disk never refers to such data.
    pub(crate) fn sync_failed(&self) -> bool {
        self.sync_failed.load(Ordering::Acquire)
    }

    /// Locks the file until it is closed, without opening the database. Returns false if another process holds the lock.
    pub(crate) fn lock(&self) -> io::Result<bool> {
        match self.file.try_lock_range(Bound::Unbounded, Bound::Unbounded) {
            Ok(locked) => Ok(locked),
            // Like redb, proceed if the file system does not support locks.
            Err(BackendError::Unsupported) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// Copies the file's readable contents into memory.
    pub(crate) fn copy(&self) -> io::Result<Arc<dyn StorageBackend>> {
        let length = self.file.len()?;
        let mut content = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.file.read(0, &mut content)?;
        let copy = InMemoryBackend::new();
        copy.set_len(length)?;
        copy.write(0, &content)?;
        Ok(Arc::new(copy))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.ensure_synced()?;
        Ok(self.file.write(offset, data)?)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.ensure_synced()?;
        Ok(self.file.set_len(length)?)
    }

    fn sync(&self) -> io::Result<()> {
        self.ensure_synced()?;
        Ok(self.file.sync_data().inspect_err(|_| self.sync_failed.store(true, Ordering::Release))?)
    }

    fn ensure_synced(&self) -> io::Result<()> {
        if self.sync_failed() { Err(io::Error::other("an earlier sync of this file failed")) } else { Ok(()) }
    }
}

fn seal_bytes(sequence: u64) -> [u8; SEAL_LENGTH] {
    let mut bytes = [0; SEAL_LENGTH];
    let number = sequence.to_be_bytes();
    bytes[..8].copy_from_slice(&number);
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(b"seal ");
    hasher.update(&number);
    bytes[8..].copy_from_slice(&hasher.finalize().to_be_bytes());
    bytes
}

/// The database part of the file. Its locks apply to the whole file.
#[derive(Debug)]
struct Database {
    container: Container,
}

impl StorageBackend for Database {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.container.file.len()?.saturating_sub(DATABASE))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.container.file.read(offset.saturating_add(DATABASE), out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.container.set_len(len.saturating_add(DATABASE))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.container.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.container.write(offset.saturating_add(DATABASE), data)?)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.container.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.container.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.container.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.container.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.container.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.container.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.container.file.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_must_match_seal_or_lead_by_one() {
        assert_eq!(check_seals([Some(8), Some(7)], 8), Ok(()));
        assert_eq!(check_seals([Some(8), Some(9)], 10), Ok(()));
        assert_eq!(check_seals([Some(8), Some(9)], 8), Err(SealError::Behind { found: 8, sealed: 9 }));
        assert_eq!(check_seals([Some(8), Some(9)], 11), Err(SealError::Foreign { seals: [8, 9], found: 11 }));
        assert_eq!(check_seals([Some(8), Some(11)], 11), Err(SealError::Foreign { seals: [8, 11], found: 11 }));
    }

    #[test]
    fn unreadable_seal_is_assumed_to_be_newest() {
        // A crash during the write of seal 9: commit 9 was already on stable storage.
        assert_eq!(check_seals([Some(8), None], 9), Ok(()));
        // Either the older seal was lost, or the newer seal together with its commit.
        assert_eq!(check_seals([Some(8), None], 8), Err(SealError::Uncertain { found: 8 }));
        assert_eq!(check_seals([None, None], 8), Err(SealError::Gone));
    }
}
