//! The agent's persistent connections, which it also lends out when the server accepts no new connection.
//!
//! A server that is out of connections, or whose shared memory files are gone, still serves its open sessions. The agent depends on them
//! in that situation, for the switchover that moves the primary role to another node.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::connection::{Connection, NO_TIMEOUT_OPTIONS, PERSISTENT_OPTIONS, Row, SHORT_OPTIONS, SqlError, Target};

/// How long an abandoned statement may occupy a lent connection whose session is waiting for it.
const ABANDONED_BLOCKING_TIMEOUT: Duration = Duration::from_secs(10);
/// The same limit for a spare connection, for which no session waits.
const ABANDONED_SPARE_TIMEOUT: Duration = Duration::from_secs(3600);

type Slot = Arc<Mutex<Option<Connection>>>;

/// A persistent connection that reconnects on demand.
#[derive(Debug)]
pub(crate) struct Session {
    name: &'static str,
    application_name: String,
    connection: Slot,
    /// The connection of a less important session, which this one takes if it cannot reconnect.
    spare: Option<Slot>,
}

/// The kind of statements that a caller runs on a separate connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    /// Statements under the default statement timeout.
    Short,
    /// Statements that normally finish immediately, but may wait for a slow disk. They have no statement timeout.
    NoTimeout,
    /// A statement that can take minutes. Monitoring must not queue behind it.
    Long,
}

impl Session {
    /// Creates an unconnected session. `name` identifies it in log messages.
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, application_name: format!("Patroni {name}"), connection: Slot::default(), spare: None }
    }

    /// Makes the connection of `other` this session's spare.
    pub(crate) fn with_spare(self, other: &Self) -> Self {
        Self { spare: Some(Arc::clone(&other.connection)), ..self }
    }

    /// Runs statements, connecting first if necessary. Also returns the server's version.
    ///
    /// # Errors
    ///
    /// [`SqlError`]. A connection that missed the deadline is discarded, because the server may still be running the statement.
    ///
    /// # Cancel safety
    ///
    /// A dropped call discards the connection.
    pub(crate) async fn query(&self, target: &Target, sql: &str, deadline: Deadline) -> Result<(Vec<Row>, u32), SqlError> {
        let mut slot = deadline.bound("the connection", self.connection.lock()).await.map_err(|_| SqlError::TimedOut)?;
        // Take the connection out during the statement, so that a dropped call discards it.
        let mut connection = match slot.take().filter(Connection::is_usable) {
            Some(connection) => connection,
            None => self.reconnect(target, deadline).await?,
        };
        let result = connection.query(sql, deadline).await;
        let version = connection.server_version;
        if connection.is_usable() {
            *slot = Some(connection);
        }
        Ok((result?, version))
    }

    async fn reconnect(&self, target: &Target, deadline: Deadline) -> Result<Connection, SqlError> {
        tracing::info!("establishing a new patroni {} connection to postgres", self.name);
        let began = Instant::now();
        match Connection::open(target, &self.application_name, PERSISTENT_OPTIONS, deadline).await {
            Err(error) if error.leaves_open_sessions(began.elapsed()) => self.take_spare(deadline).await.ok_or(error),
            result => result,
        }
    }

    async fn take_spare(&self, deadline: Deadline) -> Option<Connection> {
        let mut spare = deadline.bound("the spare connection", self.spare.as_ref()?.lock()).await.ok()?;
        spare.take().filter(Connection::is_usable)
    }

    /// Tests whether the server accepts a new session. If this session has no connection, it keeps the new one.
    ///
    /// # Errors
    ///
    /// As for [`Connection::open`].
    pub(crate) async fn try_login(&self, target: &Target, deadline: Deadline) -> Result<(), SqlError> {
        let connection = Connection::open(target, &self.application_name, PERSISTENT_OPTIONS, deadline).await?;
        put_if_vacant(&self.connection, connection);
        Ok(())
    }

    /// Opens a separate connection for `work`, so that it does not block this session. If the server refuses, lends an open connection.
    ///
    /// # Errors
    ///
    /// As for [`Connection::open`], if no connection can be lent.
    pub(crate) async fn separate(&self, target: &Target, work: Work, deadline: Deadline) -> Result<SeparateConnection, SqlError> {
        let (options, began) = (if work == Work::Short { SHORT_OPTIONS } else { NO_TIMEOUT_OPTIONS }, Instant::now());
        let error = match Connection::open(target, "Patroni", options, deadline).await {
            Ok(connection) => return Ok(SeparateConnection { connection: Some(connection), owner: Owner::Unowned, refusal: None }),
            Err(error) if error.leaves_open_sessions(began.elapsed()) => error,
            Err(error) => return Err(error),
        };
        let Some(mut lent) = self.lend(work, deadline).await else { return Err(error) };
        tracing::debug!("using an open session: {error}");
        lent.set_ignores_timeout(work != Work::Short);
        lent.refusal = Some(error);
        Ok(lent)
    }

    async fn lend(&self, work: Work, deadline: Deadline) -> Option<SeparateConnection> {
        if let Some(connection) = self.take_spare(deadline).await {
            return Some(SeparateConnection { connection: Some(connection), owner: Owner::Spare(self.spare.clone()?), refusal: None });
        }
        if work == Work::Long {
            return None;
        }
        let mut slot = deadline.bound("the connection", Arc::clone(&self.connection).lock_owned()).await.ok()?;
        Some(SeparateConnection {
            connection: Some(slot.take().filter(Connection::is_usable)?),
            owner: Owner::Waiting(slot),
            refusal: None,
        })
    }

    /// Closes the connection. Returns whether there was one.
    pub(crate) async fn close(&self) -> bool {
        self.connection.lock().await.take().is_some()
    }
}

/// Stores `connection` unless the slot has a usable one. A locked slot is skipped: its connection is in use or being opened.
fn put_if_vacant(slot: &Slot, connection: Connection) {
    if let Ok(mut slot) = slot.try_lock()
        && !slot.as_ref().is_some_and(Connection::is_usable)
    {
        *slot = Some(connection);
    }
}

/// A connection from [`Session::separate`]. A borrowed persistent connection returns to its session when this is dropped.
#[derive(Debug)]
pub(crate) struct SeparateConnection {
    /// `None` only during the drop.
    connection: Option<Connection>,
    owner: Owner,
    /// Why no new connection could be opened, if this is a persistent one.
    pub(crate) refusal: Option<SqlError>,
}

#[derive(Debug)]
enum Owner {
    Unowned,
    /// The spare session, which is not blocked while its connection is lent.
    Spare(Slot),
    /// The lending session itself, whose users wait for the connection.
    Waiting(OwnedMutexGuard<Option<Connection>>),
}

impl Deref for SeparateConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.connection.as_ref().expect("only the drop takes the connection")
    }
}

impl DerefMut for SeparateConnection {
    fn deref_mut(&mut self) -> &mut Connection {
        self.connection.as_mut().expect("only the drop takes the connection")
    }
}

impl Drop for SeparateConnection {
    fn drop(&mut self) {
        let Some(mut connection) = self.connection.take() else { return };
        connection.set_ignores_timeout(false);
        let owner = std::mem::replace(&mut self.owner, Owner::Unowned);
        if connection.is_usable() {
            return owner.take_back(connection);
        }
        // The borrower has timed out or was cancelled. The connection cannot be replaced, so give its statement time to finish.
        let limit = match owner {
            Owner::Unowned => return,
            Owner::Spare(_) => ABANDONED_SPARE_TIMEOUT,
            Owner::Waiting(_) => ABANDONED_BLOCKING_TIMEOUT,
        };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        drop(runtime.spawn(async move {
            // An empty statement queues behind the abandoned one.
            if connection.query("", Deadline::after(limit)).await.is_ok() {
                owner.take_back(connection);
            }
        }));
    }
}

impl Owner {
    fn take_back(self, connection: Connection) {
        match self {
            Self::Unowned => {}
            Self::Spare(slot) => put_if_vacant(&slot, connection),
            Self::Waiting(mut slot) => *slot = Some(connection),
        }
    }
}
