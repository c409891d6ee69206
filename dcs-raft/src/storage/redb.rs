//! The storage of a real node: one file, one database transaction per batch.
//!
//! A batch is acknowledged once its commit *and* its seal are synced. [`container`](super::container) explains the second sync.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;
use std::{io, mem};

use ::redb::{
    Builder, CommitError, Database, DatabaseError, Durability, ReadableDatabase, ReadableTable, ReadableTableMetadata, StorageBackend,
    StorageError, Table, TableDefinition, TableError, TransactionError, WriteTransaction,
};
use dcs_core::BoxError;

use crate::command::Foundation;
use crate::identity::NodeId;
use crate::message::{LogEntry, SnapshotData};
use crate::storage::container::{Container, FORMAT_VERSION, Format, SealError, check_seals};
use crate::storage::medium::{Directory, Medium};
use crate::storage::outline::{Change, Outline};
use crate::storage::record::{self, Head, Place, RecordError};
use crate::storage::{Batch, BatchError, OpenError, Remembered, Storage, WriteError};

const SINGLES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("singles");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");

const HEAD: &str = "head";
const NODE: &str = "node";
const FOUNDATION: &str = "foundation";
const SNAPSHOT: &str = "snapshot";

/// The size of redb's cache. The log is small and is read only on opening, so the cache need only hold one transaction's pages.
const CACHE_BYTES: usize = 16 << 20;

/// A [`Storage`] in one redb file.
#[derive(Debug)]
pub struct RedbStorage {
    medium: Box<dyn Medium>,
    id: NodeId,
    state: State,
    /// The file that a new one replaced. It stays locked, in case another process opened it just before the replacement.
    replaced: Option<Unsynced>,
}

/// The state of the database. After a failure, redb rejects all operations until it is reopened.
#[derive(Debug)]
enum State {
    Open(Opened),
    /// A write failed. The file is consistent, with or without the batch, and can be reopened.
    Closed,
    /// A sync failed, so readable data may not be on disk. All data must be rewritten to a new file. Until then, the old file stays
    /// locked and is not written.
    Unsynced(Unsynced),
}

#[derive(Debug)]
struct Unsynced {
    container: Container,
    /// The open database that holds the file lock. `None` if the container holds the lock itself.
    _opened: Option<Opened>,
}

#[derive(Debug)]
struct Opened {
    database: Database,
    container: Container,
    head: Head,
}

impl RedbStorage {
    /// Opens the storage in a directory. The first call creates the directory and the storage, with a new node id. Both are durable
    /// when this returns.
    ///
    /// # Errors
    ///
    /// See [`OpenError`]. A storage that opens successfully contains every acknowledged write, and all state that an earlier call
    /// returned.
    pub fn open(directory: &Path) -> Result<(Self, Remembered), OpenError> {
        let medium = Directory::new(directory);
        let id = random_id().map_err(|source| OpenError::Io { place: medium.place(), source })?;
        Self::open_on(Box::new(medium), id)
    }

    /// Opens the storage on `medium`. If there is none, creates one with the node id `fresh`.
    ///
    /// # Errors
    ///
    /// See [`OpenError`].
    pub fn open_on(medium: Box<dyn Medium>, fresh: NodeId) -> Result<(Self, Remembered), OpenError> {
        let failed = |failure: Failure| failure.into_open_error(medium.place());
        let existing = match load_if_there(&*medium).map_err(failed)? {
            Some(existing) => Some(existing),
            None => {
                create_file(&*medium, &Remembered::of_new(fresh), false).map_err(failed)?;
                load_if_there(&*medium).map_err(failed)?
            }
        };
        match existing {
            Some((opened, remembered)) => Ok(Self::of(medium, opened, remembered)),
            None => Err(failed(io::Error::from(io::ErrorKind::NotFound).into())),
        }
    }

    /// Opens an existing storage. Returns `None` instead of creating one.
    ///
    /// # Errors
    ///
    /// See [`OpenError`].
    pub(crate) fn open_if_there(medium: Box<dyn Medium>) -> Result<Option<(Self, Remembered)>, OpenError> {
        let existing = load_if_there(&*medium).map_err(|failure| failure.into_open_error(medium.place()))?;
        Ok(existing.map(|(opened, remembered)| Self::of(medium, opened, remembered)))
    }

    fn of(medium: Box<dyn Medium>, opened: Opened, remembered: Remembered) -> (Self, Remembered) {
        medium.sweep();
        (Self { medium, id: remembered.id, state: State::Open(opened), replaced: None }, remembered)
    }

    /// Atomically replaces this storage with a new one that contains `remembered`. Returns the name under which the old file is
    /// preserved. The old file stays locked throughout, so no node can use either file in the meantime.
    ///
    /// # Errors
    ///
    /// The replacement failed. Either the old or the new file is installed.
    pub(crate) fn replace_with(self, remembered: &Remembered) -> Result<String, WriteError> {
        let replaced = || {
            let fresh = self.medium.create()?;
            let installed = fill(Arc::clone(&fresh.file), remembered).and_then(|()| {
                let kept = self.medium.keep()?;
                self.medium.install(&fresh, true)?;
                Ok(kept)
            });
            if installed.is_err() {
                self.medium.discard(&fresh);
            }
            installed
        };
        replaced().map_err(|failure: Failure| WriteError { place: self.medium.place(), source: failure.into() })
    }

    /// Runs `action` on the database, reopening the database first if an earlier write failed.
    fn attempt(&mut self, action: impl FnOnce(&mut Opened) -> Result<(), Failure>) -> Result<(), WriteError> {
        let result = self.opened().and_then(action);
        // A rejected batch leaves the database usable. Any other failure requires reopening it.
        if matches!(&result, Err(failure) if !matches!(failure, Failure::Batch(_))) {
            self.state = match mem::replace(&mut self.state, State::Closed) {
                State::Open(opened) if opened.container.sync_failed() => {
                    State::Unsynced(Unsynced { container: opened.container.clone(), _opened: Some(opened) })
                }
                State::Open(_) => State::Closed,
                failed => failed,
            };
        }
        result.map_err(|failure| WriteError { place: self.medium.place(), source: failure.into() })
    }

    fn opened(&mut self) -> Result<&mut Opened, Failure> {
        if !matches!(self.state, State::Open(_)) {
            if let State::Unsynced(old) = &self.state {
                let (_, remembered) = load(Container::new(old.container.copy()?))?;
                create_file(&*self.medium, &remembered, true)?;
            }
            let file = self.medium.open()?.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
            // The new file is installed. The old one is never used again, even if loading the new one fails.
            let before = mem::replace(&mut self.state, State::Closed);
            if let State::Unsynced(old) = before {
                self.replaced = Some(old);
            }
            let container = Container::new(file);
            let loaded = load(container.clone());
            // A failed reopen released the lock. If another process holds it now, that process owns the file.
            if loaded.is_err() && container.sync_failed() && container.lock()? {
                self.state = State::Unsynced(Unsynced { container, _opened: None });
            }
            let (opened, remembered) = loaded?;
            if remembered.id != self.id {
                return Err(Failure::Damaged("it is now the storage of another node".to_owned()));
            }
            self.medium.sweep();
            tracing::debug!("reopened the Raft storage `{}` after a failed write", self.medium.place());
            self.state = State::Open(opened);
        }
        match &mut self.state {
            State::Open(opened) => Ok(opened),
            State::Closed | State::Unsynced(_) => Err(Failure::Io(io::Error::from(io::ErrorKind::NotConnected))),
        }
    }
}

impl Storage for RedbStorage {
    fn found(&mut self, foundation: &Foundation) -> Result<(), WriteError> {
        self.attempt(|opened| {
            opened.commit(|transaction, head| {
                let mut singles = transaction.open_table(SINGLES)?;
                let known = singles.get(FOUNDATION)?.map(|bytes| record::decode(Place::Single(FOUNDATION), bytes.value())).transpose()?;
                if known.is_some_and(|known: Foundation| known != *foundation) {
                    return Err(BatchError::FoundedBefore.into());
                }
                put(&mut singles, FOUNDATION, foundation)?;
                Ok(head.outline())
            })
        })
    }

    fn write(&mut self, batch: &Batch) -> Result<(), WriteError> {
        self.attempt(|opened| opened.commit(|transaction, head| apply(transaction, &head.outline(), batch)))
    }
}

impl Opened {
    /// Runs `action` in a transaction, then commits and seals it. The transaction is aborted if `action` fails.
    fn commit(&mut self, action: impl FnOnce(&WriteTransaction, &Head) -> Result<Outline, Failure>) -> Result<(), Failure> {
        let mut transaction = self.database.begin_write()?;
        transaction.set_durability(Durability::Immediate).map_err(|error| Failure::Damaged(error.to_string()))?;
        let done = action(&transaction, &self.head).and_then(|outline| {
            let head = Head::new(self.head.sequence + 1, &outline);
            put(&mut transaction.open_table(SINGLES)?, HEAD, &head)?;
            Ok(head)
        });
        match done {
            Ok(head) => {
                transaction.commit()?;
                self.container.seal(head.sequence)?;
                self.head = head;
                Ok(())
            }
            Err(failure) => match (failure, transaction.abort()) {
                (Failure::Batch(_), Err(error)) => Err(error.into()),
                // After a failed write, redb also fails the abort. Report the original failure.
                (failure, _) => Err(failure),
            },
        }
    }
}

/// Applies a batch within a transaction.
fn apply(transaction: &WriteTransaction, before: &Outline, batch: &Batch) -> Result<Outline, Failure> {
    let mut log = transaction.open_table(LOG)?;
    let Change { forget_through, replace_from, outline } = before.after(batch, |index| term_of(&log, index))?;
    log.retain_in(..=forget_through, |_, _| false)?;
    log.retain_in(replace_from.., |_, _| false)?;
    for entry in &batch.entries {
        log.insert(entry.index, record::encode(Place::Entry(entry.index), entry)?.as_slice())?;
    }
    if let Some(snapshot) = &batch.snapshot {
        put(&mut transaction.open_table(SINGLES)?, SNAPSHOT, snapshot)?;
    }
    Ok(outline)
}

fn term_of(log: &impl ReadableTable<u64, &'static [u8]>, index: u64) -> Result<Option<u64>, Failure> {
    let Some(bytes) = log.get(index)? else { return Ok(None) };
    let entry: LogEntry = record::decode(Place::Entry(index), bytes.value())?;
    Ok(Some(entry.term))
}

fn put<T: serde::Serialize>(singles: &mut Table<'_, &str, &[u8]>, name: &'static str, value: &T) -> Result<(), Failure> {
    singles.insert(name, record::encode(Place::Single(name), value)?.as_slice())?;
    Ok(())
}

fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES);
    builder.set_check_integrity_on_open(true);
    builder
}

/// Writes `remembered` to a temporary file and installs it as the storage file.
fn create_file(medium: &dyn Medium, remembered: &Remembered, replace: bool) -> Result<(), Failure> {
    let fresh = medium.create()?;
    let installed = fill(Arc::clone(&fresh.file), remembered).and_then(|()| Ok(medium.install(&fresh, replace)?));
    if !matches!(installed, Ok(true)) {
        medium.discard(&fresh);
    }
    installed.map(|_| ())
}

fn fill(file: Arc<dyn StorageBackend>, remembered: &Remembered) -> Result<(), Failure> {
    let container = Container::new(file);
    container.format()?;
    let database = builder().create_with_backend(container.database())?;
    let mut opened = Opened { database, container, head: Head::default() };
    opened.commit(|transaction, head| {
        let outline = apply(transaction, &head.outline(), &remembered.as_batch())?;
        let mut singles = transaction.open_table(SINGLES)?;
        put(&mut singles, NODE, &remembered.id)?;
        if let Some(foundation) = &remembered.foundation {
            put(&mut singles, FOUNDATION, foundation)?;
        }
        Ok(outline)
    })?;
    // Close the database cleanly, so that the installed file is complete.
    opened.database.close()?;
    Ok(())
}

fn load_if_there(medium: &dyn Medium) -> Result<Option<(Opened, Remembered)>, Failure> {
    medium.open()?.map(|file| load(Container::new(file))).transpose()
}

/// Opens a file, validates its contents, and seals the loaded commit so that the returned state is durable.
fn load(container: Container) -> Result<(Opened, Remembered), Failure> {
    match container.read_format()? {
        Format::Known => (),
        Format::Newer(found) => return Err(Failure::NewerFormat(found)),
        Format::Unreadable(why) => return Err(Failure::Damaged(why.to_owned())),
    }
    let database = builder().create_with_backend(container.database())?;
    let (head, remembered) = read(&database)?;
    check_seals(container.seals()?, head.sequence)?;
    // The file may contain an unacknowledged commit. Sealing it prevents a later rollback.
    container.settle(head.sequence)?;
    Ok((Opened { database, container, head }, remembered))
}

/// Reads all records and checks that they are consistent.
fn read(database: &Database) -> Result<(Head, Remembered), Failure> {
    let transaction = database.begin_read()?;
    let singles = transaction.open_table(SINGLES)?;
    let missing = |name| Failure::Damaged(format!("the record `{name}` is missing"));
    let head: Head = get(&singles, HEAD)?.ok_or_else(|| missing(HEAD))?;
    let id: NodeId = get(&singles, NODE)?.ok_or_else(|| missing(NODE))?;
    let foundation: Option<Foundation> = get(&singles, FOUNDATION)?;
    let snapshot: Option<SnapshotData> = get(&singles, SNAPSHOT)?;
    let outline = head.outline();
    let (snapshot_index, snapshot_term) = snapshot.as_ref().map_or((0, 0), |snapshot| (snapshot.index, snapshot.term));
    if (snapshot_index, snapshot_term) != (outline.snapshot_index, outline.snapshot_term) {
        return Err(Failure::Damaged("its snapshot is not the one that was written last".to_owned()));
    }

    let log = transaction.open_table(LOG)?;
    let mut entries: Vec<LogEntry> = Vec::with_capacity(usize::try_from(log.len()?).unwrap_or_default());
    for pair in log.iter()? {
        let (key, bytes) = pair?;
        let entry: LogEntry = record::decode(Place::Entry(key.value()), bytes.value())?;
        if entry.index != key.value() {
            return Err(Failure::Damaged(format!("found entry {} in place of entry {}", entry.index, key.value())));
        }
        entries.push(entry);
    }
    let remembered = Remembered { id, foundation, hard_state: outline.hard_state, snapshot, entries };
    // The contents must form a valid batch for an empty storage, and must match the bounds in the head record.
    let Change { outline: rebuilt, .. } = Outline::default().after(&remembered.as_batch(), |_| Ok::<_, BatchError>(None))?;
    if rebuilt != outline {
        return Err(Failure::Damaged(format!("its log ends with entry {}, not {}", rebuilt.last_index, outline.last_index)));
    }
    Ok((head, remembered))
}

fn get<T: serde::de::DeserializeOwned>(
    singles: &impl ReadableTable<&'static str, &'static [u8]>,
    name: &'static str,
) -> Result<Option<T>, Failure> {
    Ok(singles.get(name)?.map(|bytes| record::decode(Place::Single(name), bytes.value())).transpose()?)
}

/// A new random node id.
fn random_id() -> Result<NodeId, BoxError> {
    let mut bytes = [0; 8];
    loop {
        aws_lc_rs::rand::fill(&mut bytes).map_err(|_| "the operating system's random number generator failed")?;
        match u64::from_ne_bytes(bytes) {
            0 => continue,
            id => return Ok(NodeId(id)),
        }
    }
}

/// An internal storage error, later converted to an `OpenError` or a `WriteError`.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("another process has it open")]
    InUse,
    #[error("its format version {0} is newer than {FORMAT_VERSION}")]
    NewerFormat(u32),
    #[error("{0}")]
    Damaged(String),
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error("a record cannot be encoded: {0}")]
    Encode(#[from] crate::record::EncodingError),
}

impl Failure {
    fn into_open_error(self, place: String) -> OpenError {
        match self {
            Self::Io(source) => OpenError::Io { place, source: source.into() },
            Self::Encode(source) => OpenError::Io { place, source: source.into() },
            Self::InUse => OpenError::InUse { place },
            Self::NewerFormat(found) => OpenError::NewerFormat { place, found, known: FORMAT_VERSION },
            Self::Damaged(damage) => OpenError::Damaged { place, damage },
            Self::Batch(error) => OpenError::Damaged { place, damage: error.to_string() },
        }
    }
}

impl From<SealError> for Failure {
    fn from(error: SealError) -> Self {
        Self::Damaged(error.to_string())
    }
}

impl From<RecordError> for Failure {
    fn from(error: RecordError) -> Self {
        Self::Damaged(error.to_string())
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        match error {
            // redb uses these two error kinds for a file that is truncated or is not a database.
            StorageError::Io(error) if !matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData) => {
                Self::Io(error)
            }
            StorageError::PreviousIo => Self::Io(io::Error::other(error)),
            other => Self::Damaged(other.to_string()),
        }
    }
}

impl From<DatabaseError> for Failure {
    fn from(error: DatabaseError) -> Self {
        match error {
            DatabaseError::DatabaseAlreadyOpen | DatabaseError::LockProtocolMismatch => Self::InUse,
            DatabaseError::Storage(error) => error.into(),
            other => Self::Damaged(other.to_string()),
        }
    }
}

impl From<TableError> for Failure {
    fn from(error: TableError) -> Self {
        match error {
            TableError::Storage(error) => error.into(),
            other => Self::Damaged(other.to_string()),
        }
    }
}

impl From<TransactionError> for Failure {
    fn from(error: TransactionError) -> Self {
        match error {
            TransactionError::Storage(error) => error.into(),
            other => Self::Damaged(other.to_string()),
        }
    }
}

impl From<CommitError> for Failure {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Storage(error) => error.into(),
            other => Self::Damaged(other.to_string()),
        }
    }
}
