//! A disk that loses power, fills up and fails, for tests and simulations.
//!
//! Writes are visible at once but durable only after a sync. On power loss, each unsynced 512-byte sector is kept or lost at random.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ::redb::{BackendError, StorageBackend};

use crate::storage::medium::{Fresh, Medium};

const SECTOR: usize = 512;
const BLOCK: usize = 4096;
const FILE_NAME: &str = "raft.db";

/// A simulated disk with one storage on it. Clones share the same disk.
#[derive(Clone, Debug)]
pub struct SimDisk {
    disk: Arc<Mutex<Disk>>,
}

#[derive(Debug)]
struct Disk {
    rng: fastrand::Rng,
    /// The index in `files` for each file name. A replaced file stays readable through its open handles.
    names: BTreeMap<String, usize>,
    files: Vec<File>,
    /// The number of times that power was restored. Handles from an earlier boot are invalid.
    boots: u64,
    operations: u64,
    power_fails_at: Option<u64>,
    power_off: bool,
    capacity: Option<usize>,
    failing_syncs: u64,
    breaks_at: Option<u64>,
}

#[derive(Debug, Default)]
struct File {
    /// The contents that reads return, like the page cache.
    cached: Vec<u8>,
    /// The contents that are certain to survive a power failure.
    durable: Vec<u8>,
    /// The changes since the last sync.
    pending: Vec<Pending>,
    /// The allocated blocks. Extending a file leaves it sparse.
    blocks: BTreeSet<usize>,
}

#[derive(Debug)]
enum Pending {
    Length(usize),
    Sector { at: usize, bytes: Vec<u8> },
}

impl Pending {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Length(length) => content.resize(*length, 0),
            Self::Sector { at, bytes } => {
                let end = at + bytes.len();
                if content.len() < end {
                    content.resize(end, 0);
                }
                content[*at..end].copy_from_slice(bytes);
            }
        }
    }
}

impl SimDisk {
    /// Creates an empty disk. The seed determines which unsynced sectors survive a power failure.
    pub fn new(seed: u64) -> Self {
        let disk = Disk {
            rng: fastrand::Rng::with_seed(seed),
            names: BTreeMap::new(),
            files: Vec::new(),
            boots: 0,
            operations: 0,
            power_fails_at: None,
            power_off: false,
            capacity: None,
            failing_syncs: 0,
            breaks_at: None,
        };
        Self { disk: Arc::new(Mutex::new(disk)) }
    }

    /// Schedules a power failure after this many more operations (writes, syncs and length changes).
    pub fn cut_power_after(&self, operations: u64) {
        let mut disk = self.lock();
        disk.power_fails_at = Some(disk.operations + operations);
    }

    /// Cuts the power immediately.
    pub fn cut_power(&self) {
        self.lock().cut_power();
    }

    /// Whether the power is off, in which case every operation fails.
    pub fn is_dark(&self) -> bool {
        self.lock().power_off
    }

    /// Restores the power and clears the scheduled faults. Files that were open before must be reopened.
    pub fn restore_power(&self) {
        let mut disk = self.lock();
        if !disk.power_off {
            disk.cut_power();
        }
        disk.power_off = false;
        disk.power_fails_at = None;
        disk.failing_syncs = 0;
        disk.breaks_at = None;
        disk.boots += 1;
    }

    /// Limits the total size of all files, in blocks of 4096 bytes. `None` removes the limit.
    pub fn set_capacity(&self, blocks: Option<usize>) {
        self.lock().capacity = blocks;
    }

    /// The number of files on the disk.
    pub fn files(&self) -> usize {
        self.lock().names.len()
    }

    /// Makes the next `count` syncs fail. As on Linux, their data stays readable, but any of it may be lost in a power failure, even
    /// if a later sync succeeds.
    pub fn fail_syncs(&self, count: u64) {
        self.lock().failing_syncs = count;
    }

    /// Makes one operation fail after `operations` more have run. A failed write may still take effect, a failed length change does
    /// not, and a failed sync behaves as in [`SimDisk::fail_syncs`].
    pub fn fail_after(&self, operations: u64) {
        let mut disk = self.lock();
        disk.breaks_at = Some(disk.operations + operations + 1);
    }

    /// The number of operations so far.
    pub fn operations(&self) -> u64 {
        self.lock().operations
    }

    /// The content of the storage's file, as a reader sees it.
    pub fn content(&self) -> Option<Vec<u8>> {
        let disk = self.lock();
        disk.names.get(FILE_NAME).map(|file| disk.files[*file].cached.clone())
    }

    /// Durably replaces the content of the storage's file.
    pub fn set_content(&self, content: &[u8]) {
        let mut disk = self.lock();
        let file = disk.add(FILE_NAME);
        disk.files[file].cached = content.to_vec();
        disk.files[file].durable = content.to_vec();
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn handle(&self, file: usize, boot: u64) -> Arc<dyn StorageBackend> {
        Arc::new(Handle { disk: self.clone(), file, boot })
    }
}

impl Disk {
    fn add(&mut self, name: &str) -> usize {
        self.files.push(File::default());
        let file = self.files.len() - 1;
        self.names.insert(name.to_owned(), file);
        file
    }

    /// Counts one operation, during which the power may fail.
    fn operation(&mut self) -> io::Result<()> {
        if self.power_off {
            return Err(io::Error::other("the power is off"));
        }
        self.operations += 1;
        if self.power_fails_at.is_some_and(|at| self.operations >= at) {
            self.cut_power();
            return Err(io::Error::other("the power fails"));
        }
        Ok(())
    }

    /// Counts one operation, which may also be the one that `fail_after` selected.
    fn fallible_operation(&mut self) -> io::Result<()> {
        self.operation()?;
        if self.breaks_at == Some(self.operations) { Err(io::Error::other("the disk did not take it")) } else { Ok(()) }
    }

    fn cut_power(&mut self) {
        self.power_off = true;
        for file in &mut self.files {
            let survives = *self.rng.choice([0.0, 0.1, 0.5, 0.9, 1.0].iter()).unwrap_or(&0.5);
            for pending in file.pending.drain(..) {
                if self.rng.f64() < survives {
                    pending.apply(&mut file.durable);
                }
            }
            file.cached = file.durable.clone();
        }
    }

    /// Allocates the blocks for a write, or fails if the disk is full.
    fn allocate(&mut self, file: usize, at: usize, length: usize) -> io::Result<()> {
        let needed = at / BLOCK..(at + length).div_ceil(BLOCK);
        if let Some(capacity) = self.capacity {
            let used: usize = self.names.values().map(|file| self.files[*file].blocks.len()).sum();
            let more = needed.clone().filter(|block| !self.files[file].blocks.contains(block)).count();
            if more > 0 && used + more > capacity {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        self.files[file].blocks.extend(needed);
        Ok(())
    }
}

impl Medium for SimDisk {
    fn place(&self) -> String {
        FILE_NAME.to_owned()
    }

    fn open(&self) -> io::Result<Option<Arc<dyn StorageBackend>>> {
        let disk = self.lock();
        if disk.power_off {
            return Err(io::Error::other("the power is off"));
        }
        Ok(disk.names.get(FILE_NAME).map(|file| self.handle(*file, disk.boots)))
    }

    fn create(&self) -> io::Result<Fresh> {
        let mut disk = self.lock();
        disk.operation()?;
        let name = format!("{FILE_NAME}.{}.new", disk.files.len());
        let file = disk.add(&name);
        Ok(Fresh { file: self.handle(file, disk.boots), name })
    }

    fn install(&self, fresh: &Fresh, replace: bool) -> io::Result<bool> {
        let mut disk = self.lock();
        disk.operation()?;
        if !replace && disk.names.contains_key(FILE_NAME) {
            return Ok(false);
        }
        let Some(file) = disk.names.remove(&fresh.name) else { return Err(io::ErrorKind::NotFound.into()) };
        disk.names.insert(FILE_NAME.to_owned(), file);
        Ok(true)
    }

    fn keep(&self) -> io::Result<String> {
        let mut disk = self.lock();
        disk.operation()?;
        let Some(file) = disk.names.get(FILE_NAME).copied() else { return Err(io::ErrorKind::NotFound.into()) };
        let kept = format!("{FILE_NAME}.kept.{}", disk.names.len());
        disk.names.insert(kept.clone(), file);
        Ok(kept)
    }

    fn discard(&self, fresh: &Fresh) {
        self.lock().names.remove(&fresh.name);
    }

    fn sweep(&self) {
        self.lock().names.retain(|name, _| !name.ends_with(".new"));
    }
}

#[derive(Debug)]
struct Handle {
    disk: SimDisk,
    file: usize,
    boot: u64,
}

impl Handle {
    fn with<T>(&self, action: impl FnOnce(&mut Disk) -> io::Result<T>) -> Result<T, BackendError> {
        let mut disk = self.disk.lock();
        if disk.boots != self.boot || disk.power_off {
            return Err(io::Error::other("the power was off").into());
        }
        Ok(action(&mut disk)?)
    }
}

impl StorageBackend for Handle {
    fn len(&self) -> Result<u64, BackendError> {
        self.with(|disk| Ok(disk.files[self.file].cached.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.with(|disk| {
            let start = usize::try_from(offset).unwrap_or(usize::MAX);
            let found = disk.files[self.file].cached.get(start..start.saturating_add(out.len()));
            out.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.with(|disk| {
            let length = usize::try_from(len).map_err(io::Error::other)?;
            disk.fallible_operation()?;
            let file = &mut disk.files[self.file];
            file.blocks.split_off(&length.div_ceil(BLOCK));
            let pending = Pending::Length(length);
            pending.apply(&mut file.cached);
            file.pending.push(pending);
            Ok(())
        })
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.with(|disk| {
            disk.operation()?;
            let fails = disk.failing_syncs > 0 || disk.breaks_at == Some(disk.operations);
            disk.failing_syncs = disk.failing_syncs.saturating_sub(1);
            let file = &mut disk.files[self.file];
            for pending in file.pending.drain(..) {
                if !fails || disk.rng.bool() {
                    pending.apply(&mut file.durable);
                }
            }
            if fails { Err(io::Error::other("the disk did not take it")) } else { Ok(()) }
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.with(|disk| {
            let mut at = usize::try_from(offset).map_err(io::Error::other)?;
            disk.allocate(self.file, at, data.len())?;
            let mut rest = data;
            let mut sectors = Vec::new();
            while !rest.is_empty() {
                let (now, later) = rest.split_at(rest.len().min(SECTOR - at % SECTOR));
                sectors.push(Pending::Sector { at, bytes: now.to_vec() });
                at += now.len();
                rest = later;
            }
            let file = &mut disk.files[self.file];
            for sector in sectors {
                sector.apply(&mut file.cached);
                file.pending.push(sector);
            }
            // Fail only after buffering the sectors, so that a power failure can leave a partial write on the disk.
            disk.fallible_operation()
        })
    }
}
