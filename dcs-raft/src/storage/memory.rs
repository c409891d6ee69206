//! An in-memory storage for simulations. It accepts the same batches as the disk storage, and fails on request.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::command::Foundation;
use crate::identity::NodeId;
use crate::storage::outline::{Change, Outline};
use crate::storage::{Batch, BatchError, Remembered, Storage, WriteError};

/// A fault to inject into the next write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The disk is full and stores nothing. Later writes can succeed.
    Full,
    /// The write reports an error although it was stored completely. Later writes can succeed.
    Unsure,
    /// Power fails before any data is stored. Every write fails until the storage is reopened.
    CrashBefore,
    /// Power fails after the whole write but before its acknowledgement. Every write fails until the storage is reopened.
    CrashAfter,
}

/// An in-memory disk that outlives its node. Clones share the same disk.
#[derive(Clone, Debug)]
pub struct MemoryDisk {
    disk: Arc<Mutex<Disk>>,
}

#[derive(Debug)]
struct Disk {
    outline: Outline,
    remembered: Remembered,
    fault: Option<Fault>,
    crashed: bool,
    /// The number of `open` calls. Only the most recently opened storage may write.
    opened: u64,
    writes: u64,
}

/// A storage on a [`MemoryDisk`].
#[derive(Debug)]
pub struct MemoryStorage {
    disk: MemoryDisk,
    opened: u64,
}

impl MemoryDisk {
    /// Creates an empty disk for a new node.
    pub fn new(id: NodeId) -> Self {
        let remembered = Remembered::of_new(id);
        let disk = Disk { outline: Outline::default(), remembered, fault: None, crashed: false, opened: 0, writes: 0 };
        Self { disk: Arc::new(Mutex::new(disk)) }
    }

    /// Opens the storage. Any storage that was opened earlier can no longer write.
    pub fn open(&self) -> (MemoryStorage, Remembered) {
        let mut disk = self.lock();
        disk.crashed = false;
        disk.opened += 1;
        (MemoryStorage { disk: self.clone(), opened: disk.opened }, disk.remembered.clone())
    }

    /// Injects a fault into the next write, or clears it with `None`.
    pub fn set_fault(&self, fault: Option<Fault>) {
        self.lock().fault = fault;
    }

    /// A copy of the state on the disk.
    pub fn remembered(&self) -> Remembered {
        self.lock().remembered.clone()
    }

    /// Whether power failed during a write and the storage has not been reopened since.
    pub fn is_crashed(&self) -> bool {
        self.lock().crashed
    }

    /// The number of writes that were stored.
    pub fn writes(&self) -> u64 {
        self.lock().writes
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk {
    fn write(&mut self, batch: &Batch) -> Result<(), BatchError> {
        let entries = &mut self.remembered.entries;
        let Change { forget_through, replace_from, outline } = self.outline.after(batch, |index| {
            let place = entries.binary_search_by_key(&index, |entry| entry.index);
            Ok(place.ok().and_then(|place| entries.get(place)).map(|entry| entry.term))
        })?;
        entries.truncate(entries.partition_point(|entry| entry.index < replace_from));
        entries.drain(..entries.partition_point(|entry| entry.index <= forget_through));
        entries.extend(batch.entries.iter().cloned());
        if let Some(snapshot) = &batch.snapshot {
            self.remembered.snapshot = Some(snapshot.clone());
        }
        self.outline = outline;
        self.remembered.hard_state = outline.hard_state;
        Ok(())
    }

    fn found(&mut self, foundation: &Foundation) -> Result<(), BatchError> {
        match &self.remembered.foundation {
            Some(known) if known != foundation => Err(BatchError::FoundedBefore),
            _ => {
                self.remembered.foundation = Some(foundation.clone());
                Ok(())
            }
        }
    }
}

impl MemoryStorage {
    fn attempt(&self, action: impl FnOnce(&mut Disk) -> Result<(), BatchError>) -> Result<(), WriteError> {
        let error = |source: dcs_core::BoxError| WriteError { place: "memory".to_owned(), source };
        let mut disk = self.disk.lock();
        if disk.crashed || disk.opened != self.opened {
            return Err(error("the node has lost power".into()));
        }
        let fault = disk.fault.take();
        disk.crashed = matches!(fault, Some(Fault::CrashBefore | Fault::CrashAfter));
        if !matches!(fault, Some(Fault::Full | Fault::CrashBefore)) {
            action(&mut disk).map_err(|refused| error(refused.into()))?;
            disk.writes += 1;
        }
        match fault {
            None => Ok(()),
            Some(Fault::Full) => Err(error("no space left".into())),
            Some(Fault::Unsure) => Err(error("the disk did not answer".into())),
            Some(Fault::CrashBefore | Fault::CrashAfter) => Err(error("the node loses power".into())),
        }
    }
}

impl Storage for MemoryStorage {
    fn found(&mut self, foundation: &Foundation) -> Result<(), WriteError> {
        self.attempt(|disk| disk.found(foundation))
    }

    fn write(&mut self, batch: &Batch) -> Result<(), WriteError> {
        self.attempt(|disk| disk.write(batch))
    }
}
