//! The agent's persistent connections, and what they do for it when the server admits no new one.
//!
//! A server that is out of connections, or whose shared memory files are gone, still serves its open sessions. The agent needs them most
//! at that moment, for the switchover that moves the primary away.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::connection::{Connection, KEPT_OPTIONS, PATIENT_OPTIONS, Row, SHORT_OPTIONS, SqlError, Target};

/// How long an abandoned statement may keep a lent connection from users that wait for it, and from those that do not.
const SHORT_STATEMENT: Duration = Duration::from_secs(10);
const LONG_STATEMENT: Duration = Duration::from_secs(3600);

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

/// What a caller wants to run on a connection of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    /// Statements under the usual timeout.
    Short,
    /// Statements that normally end at once, but may wait for a slow disk.
    Patient,
    /// A statement that can take minutes. Monitoring must not queue behind it.
    Long,
}

impl Session {
    /// A session called `name` in log lines; not connected.
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, application_name: format!("Patroni {name}"), connection: Slot::default(), spare: None }
    }

    /// The same session, with the connection of `other` as its spare.
    pub(crate) fn with_spare(self, other: &Self) -> Self {
        Self { spare: Some(Arc::clone(&other.connection)), ..self }
    }

    /// Runs statements, connecting first if necessary. Also returns the server's version.
    ///
    /// # Errors
    ///
    /// [`SqlError`]. A connection that missed the deadline is thrown away: the server may still be busy with the old
    /// statement.
    ///
    /// # Cancel safety
    ///
    /// A dropped call throws the connection away.
    pub(crate) async fn query(&self, target: &Target, sql: &str, deadline: Deadline) -> Result<(Vec<Row>, u32), SqlError> {
        let mut slot = deadline.bound("the connection", self.connection.lock()).await.map_err(|_| SqlError::Late)?;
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
        match Connection::open(target, &self.application_name, KEPT_OPTIONS, deadline).await {
            Err(error) if error.leaves_open_sessions(began.elapsed()) => self.take_spare(deadline).await.ok_or(error),
            result => result,
        }
    }

    async fn take_spare(&self, deadline: Deadline) -> Option<Connection> {
        let mut spare = deadline.bound("the spare connection", self.spare.as_ref()?.lock()).await.ok()?;
        spare.take().filter(Connection::is_usable)
    }

    /// Tests whether the server admits a new session. This session keeps the connection if it has none.
    ///
    /// # Errors
    ///
    /// As for [`Connection::open`].
    pub(crate) async fn try_login(&self, target: &Target, deadline: Deadline) -> Result<(), SqlError> {
        let connection = Connection::open(target, &self.application_name, KEPT_OPTIONS, deadline).await?;
        put_if_vacant(&self.connection, connection);
        Ok(())
    }

    /// Opens a connection for `work`, so that this session's users do not wait for it. If the server refuses, lends an open one.
    ///
    /// # Errors
    ///
    /// As for [`Connection::open`], if no connection can be lent.
    pub(crate) async fn separate(&self, target: &Target, work: Work, deadline: Deadline) -> Result<Lent, SqlError> {
        let (options, began) = (if work == Work::Short { SHORT_OPTIONS } else { PATIENT_OPTIONS }, Instant::now());
        let error = match Connection::open(target, "Patroni", options, deadline).await {
            Ok(connection) => return Ok(Lent { connection: Some(connection), owner: Owner::Nobody, refusal: None }),
            Err(error) if error.leaves_open_sessions(began.elapsed()) => error,
            Err(error) => return Err(error),
        };
        let Some(mut lent) = self.lend(work, deadline).await else { return Err(error) };
        tracing::debug!("using an open session: {error}");
        lent.set_patient(work != Work::Short);
        lent.refusal = Some(error);
        Ok(lent)
    }

    async fn lend(&self, work: Work, deadline: Deadline) -> Option<Lent> {
        if let Some(connection) = self.take_spare(deadline).await {
            return Some(Lent { connection: Some(connection), owner: Owner::Spare(self.spare.clone()?), refusal: None });
        }
        if work == Work::Long {
            return None;
        }
        let mut slot = deadline.bound("the connection", Arc::clone(&self.connection).lock_owned()).await.ok()?;
        Some(Lent { connection: Some(slot.take().filter(Connection::is_usable)?), owner: Owner::Waiting(slot), refusal: None })
    }

    /// Closes the connection; true if there was one.
    pub(crate) async fn close(&self) -> bool {
        self.connection.lock().await.take().is_some()
    }
}

/// A slot that is locked has a connection in use, or is getting one.
fn put_if_vacant(slot: &Slot, connection: Connection) {
    if let Ok(mut slot) = slot.try_lock()
        && !slot.as_ref().is_some_and(Connection::is_usable)
    {
        *slot = Some(connection);
    }
}

/// The result of [`Session::separate`]. A persistent connection returns to its session when this is dropped.
#[derive(Debug)]
pub(crate) struct Lent {
    /// `None` only during the drop.
    connection: Option<Connection>,
    owner: Owner,
    /// Why no new connection could be opened, if this is a persistent one.
    pub(crate) refusal: Option<SqlError>,
}

#[derive(Debug)]
enum Owner {
    Nobody,
    /// Its users do without it meanwhile.
    Spare(Slot),
    /// Its users wait.
    Waiting(OwnedMutexGuard<Option<Connection>>),
}

impl Deref for Lent {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.connection.as_ref().expect("only the drop takes the connection")
    }
}

impl DerefMut for Lent {
    fn deref_mut(&mut self) -> &mut Connection {
        self.connection.as_mut().expect("only the drop takes the connection")
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let Some(mut connection) = self.connection.take() else { return };
        connection.set_patient(false);
        let owner = std::mem::replace(&mut self.owner, Owner::Nobody);
        if connection.is_usable() {
            return owner.receive(connection);
        }
        // The borrower has timed out or was cancelled. The connection cannot be replaced, so its statement may finish.
        let limit = match owner {
            Owner::Nobody => return,
            Owner::Spare(_) => LONG_STATEMENT,
            Owner::Waiting(_) => SHORT_STATEMENT,
        };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        drop(runtime.spawn(async move {
            // An empty statement queues behind the abandoned one.
            if connection.query("", Deadline::after(limit)).await.is_ok() {
                owner.receive(connection);
            }
        }));
    }
}

impl Owner {
    fn receive(self, connection: Connection) {
        match self {
            Self::Nobody => {}
            Self::Spare(slot) => put_if_vacant(&slot, connection),
            Self::Waiting(mut slot) => *slot = Some(connection),
        }
    }
}
