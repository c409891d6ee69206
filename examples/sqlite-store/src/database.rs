//! The table of keys, and one transaction on it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{HandleId, Revision};
use dcs_core::{Clock, Cursor, Deadline, Entry, Error, ErrorKind, Fate};
use rusqlite::{Connection, OptionalExtension, Result, Row, TransactionBehavior, params};
use tokio::sync::Mutex;

use crate::SECTION;

/// `created` distinguishes a key from an earlier one of the same name. `written_at` and `ttl` are nanoseconds; only keys that expire have a `ttl`.
const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS keys (key TEXT PRIMARY KEY, value BLOB, revision INTEGER, created INTEGER, written_at INTEGER, ttl INTEGER);
    CREATE TABLE IF NOT EXISTS counter (id INTEGER PRIMARY KEY, revision INTEGER);
    INSERT OR IGNORE INTO counter VALUES (1, 0);";

const SELECT: &str = "SELECT key, value, revision, CASE WHEN ttl IS NOT NULL THEN created END FROM keys";

/// A connection that is opened on first use.
#[derive(Debug)]
pub(crate) struct Database {
    path: PathBuf,
    clock: Arc<dyn Clock>,
    connection: Arc<Mutex<Option<Connection>>>,
}

impl Database {
    pub(crate) fn new(path: PathBuf, clock: Arc<dyn Clock>) -> Self {
        Self { path, clock, connection: Arc::default() }
    }

    /// Another connection to the same file.
    pub(crate) fn reopen(&self) -> Self {
        Self::new(self.path.clone(), Arc::clone(&self.clock))
    }

    /// Runs `work` in one exclusive transaction, off the runtime. A cancelled call keeps the connection until it has finished, so a
    /// later call cannot overtake it.
    pub(crate) async fn transact<T: Send + 'static>(
        &self,
        deadline: Deadline,
        work: impl FnOnce(&Keys<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let (path, clock, timeout) = (self.path.clone(), Arc::clone(&self.clock), deadline.remaining());
        let run = async {
            let mut slot = Arc::clone(&self.connection).lock_owned().await;
            let transact = move || {
                let connection = match &mut *slot {
                    Some(connection) => connection,
                    None => slot.insert(Connection::open(path).and_then(|new| new.execute_batch(SCHEMA).map(|()| new))?),
                };
                connection.busy_timeout(timeout.min(Duration::from_secs(60)))?;
                let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
                let keys = Keys { sql: &transaction, now: nanoseconds(clock.now().since_origin()) };
                keys.expire()?;
                let result = work(&keys)?;
                transaction.commit().map(|()| result)
            };
            tokio::task::spawn_blocking(transact).await
        };
        // When in doubt, a write may have happened.
        let failed = || Error::new(SECTION, "run a transaction", ErrorKind::Unavailable, Fate::Unknown);
        let joined = deadline.bound("the database", run).await.map_err(|late| failed().because(late))?;
        joined.map_err(|panic| failed().because(panic))?.map_err(|error| failed().because(error))
    }
}

/// The keys, within a transaction.
pub(crate) struct Keys<'a> {
    sql: &'a Connection,
    now: i64,
}

impl Keys<'_> {
    /// A key that was written after now dates from before a reboot, which restarts the clock.
    fn expire(&self) -> Result<()> {
        let expired =
            self.sql.execute("DELETE FROM keys WHERE written_at + ttl <= ?1 OR (ttl IS NOT NULL AND written_at > ?1)", [self.now])?;
        if expired > 0 {
            self.next_revision()?;
        }
        Ok(())
    }

    pub(crate) fn cursor(&self) -> Result<Cursor> {
        self.sql.query_row("SELECT revision FROM counter", [], |row| Ok(Cursor(row.get::<_, i64>(0)?.unsigned_abs())))
    }

    pub(crate) fn get(&self, key: &str) -> Result<Option<Entry>> {
        self.sql.query_row(&format!("{SELECT} WHERE key = ?1"), [key], entry).optional()
    }

    /// Uses `instr`, because `LIKE` ignores case and treats `_` as a wildcard.
    pub(crate) fn under(&self, prefix: &str) -> Result<Vec<Entry>> {
        self.sql.prepare(&format!("{SELECT} WHERE instr(key, ?1) = 1"))?.query_map([prefix], entry)?.collect()
    }

    /// Writes a key that expires after `ttl`, or a permanent one.
    pub(crate) fn put(&self, key: &str, value: &[u8], ttl: Option<Duration>) -> Result<Revision> {
        let revision = self.next_revision()?;
        self.sql.execute(
            "INSERT INTO keys VALUES (?1, ?2, ?3, ?3, ?4, ?5) ON CONFLICT DO UPDATE SET value = ?2, revision = ?3, written_at = ?4, ttl = ?5",
            params![key, value, revision, self.now, ttl.map(nanoseconds)],
        )?;
        Ok(revision.into())
    }

    pub(crate) fn delete(&self, key: &str) -> Result<Revision> {
        self.sql.execute("DELETE FROM keys WHERE key = ?1", [key])?;
        self.next_revision().map(Revision::from)
    }

    /// The counter is both the cursor and the source of revisions, so the adapter detects a restored file.
    fn next_revision(&self) -> Result<i64> {
        self.sql.query_row("UPDATE counter SET revision = revision + 1 RETURNING revision", [], |row| row.get(0))
    }
}

fn entry(row: &Row<'_>) -> Result<Entry> {
    let handle = row.get::<_, Option<i64>>(3)?.map(|created| HandleId::new(created.to_string()));
    Ok(Entry { key: row.get(0)?, value: row.get(1)?, revision: row.get::<_, i64>(2)?.into(), handle })
}

fn nanoseconds(span: Duration) -> i64 {
    span.as_nanos().try_into().unwrap_or(i64::MAX)
}
