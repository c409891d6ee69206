//! A minimal replication protocol client for a server's timelines, WAL and physical slots, and the readiness probe.

use std::io;

use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;

use super::login::{Failures, log_in};
use super::target::{CONNECT_TIMEOUT, HostAddress, Target};
use super::tls::{self, Attempt};
use super::wire::{Wire, WireError};
use crate::postgres::blocking;

/// The server is starting up, shutting down or recovering.
const CANNOT_CONNECT_NOW: &str = "57P03";

/// The WAL sender cannot open a segment.
const UNDEFINED_FILE: &str = "58P01";

const OBJECT_IN_USE: &str = "55006";
const UNDEFINED_OBJECT: &str = "42704";
const CONFIGURATION_LIMIT_EXCEEDED: &str = "53400";

/// The outcome of a replication slot command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotResult {
    Done,
    Active,
    Missing,
    /// All of `max_replication_slots` are in use.
    LimitReached,
}

/// An error on a replication connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WalsenderError {
    /// An I/O error or an unexpected response.
    #[error("replication connection to {target}")]
    Io {
        /// The server.
        target: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The server returned an error.
    #[error("replication connection to {target}: {message}")]
    Refused {
        /// The server.
        target: String,
        /// The server's message.
        message: String,
    },
    /// The deadline passed.
    #[error("replication connection to {0}: no answer in time")]
    TimedOut(String),
}

/// The result of `IDENTIFY_SYSTEM`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The system identifier.
    pub(crate) system_id: String,
    /// The current timeline.
    pub(crate) timeline: Timeline,
    /// The flushed WAL position.
    pub(crate) position: Lsn,
}

/// The connection option that ensures that a session is read-only only if the server is in recovery.
const NOT_READ_ONLY: &str = "-c default_transaction_read_only=off";

/// An open replication connection.
pub(crate) struct Walsender {
    wire: Wire,
    target: String,
}

impl Walsender {
    /// Opens a replication connection, trying each address and TLS mode of `target` in order.
    ///
    /// # Errors
    ///
    /// The [`WalsenderError`] of the last attempt.
    pub(crate) async fn open(target: &Target, deadline: Deadline) -> Result<Self, WalsenderError> {
        let name = target.to_string();
        let io = |source| WalsenderError::Io { target: name.clone(), source };
        // The password file uses this database name for replication connections.
        let replication = Target { dbname: "replication".to_owned(), ..target.clone() };
        let candidates =
            deadline.bound("keys and passwords", replication.candidates()).await.map_err(|_| WalsenderError::TimedOut(name.clone()))?;
        let candidates = candidates.map_err(|error| io(io::Error::other(error.to_string())))?;
        let mut last = io(io::Error::other("no host is configured"));
        let mut failures = Failures::default();
        for candidate in &candidates {
            let limit = deadline.at_most(CONNECT_TIMEOUT);
            let opening = async {
                let parameters = [("replication", "true"), ("application_name", "Patroni"), ("options", NOT_READ_ONLY)];
                let mut wire = log_in(target, candidate, &parameters).await?;
                last_row(&mut wire).await?;
                if target.writable && is_in_recovery(&mut wire).await? {
                    return Err(WireError::unexpected("the server is in recovery"));
                }
                Ok::<_, WireError>(wire)
            };
            match limit.bound("a replication connection", opening).await {
                Ok(Ok(wire)) => return Ok(Self { wire, target: name }),
                Ok(Err(failure)) => last = to_walsender_error(failures.add(candidate, failure), &name),
                Err(_) => last = WalsenderError::TimedOut(name.clone()),
            }
        }
        Err(last)
    }

    /// Returns the server's system identifier, timeline and WAL position.
    ///
    /// # Errors
    ///
    /// [`WalsenderError`]
    pub(crate) async fn identify(&mut self, deadline: Deadline) -> Result<Identity, WalsenderError> {
        let row = self.query("IDENTIFY_SYSTEM", deadline).await?.unwrap_or_default();
        let text = |column: usize| row.get(column).and_then(Option::as_ref).map(|value| String::from_utf8_lossy(value));
        let timeline = text(1).and_then(|text| text.parse().ok()).and_then(Timeline::known);
        let position = text(2).and_then(|text| text.parse().ok());
        match (text(0), timeline, position) {
            (Some(system_id), Some(timeline), Some(position)) => Ok(Identity { system_id: system_id.into_owned(), timeline, position }),
            _ => {
                Err(WalsenderError::Io { target: self.target.clone(), source: io::Error::other("unexpected response to IDENTIFY_SYSTEM") })
            }
        }
    }

    /// Returns the content of the history file of `timeline`.
    ///
    /// # Errors
    ///
    /// [`WalsenderError`], also if the server has no such file.
    pub(crate) async fn history(&mut self, timeline: Timeline, deadline: Deadline) -> Result<Option<String>, WalsenderError> {
        let row = self.query(&format!("TIMELINE_HISTORY {timeline}"), deadline).await?;
        Ok(row
            .and_then(|mut row| (row.len() > 1).then(|| row.swap_remove(1))?)
            .map(|content| String::from_utf8_lossy(&content).into_owned()))
    }

    /// Closes the session cleanly, so that the server does not log a connection reset.
    pub(crate) async fn close(self, deadline: Deadline) {
        // Dropping the connection closes it too.
        let _ = deadline.bound("the end of a replication connection", self.wire.close()).await;
    }

    /// Whether the server is a standby.
    pub(crate) async fn is_in_recovery(&mut self, deadline: Deadline) -> Result<bool, WalsenderError> {
        bounded(&self.target, deadline, is_in_recovery(&mut self.wire)).await
    }

    /// Whether the server can stream from `lsn` on `timeline`. Starts streaming, and closes the connection after the first message.
    pub(crate) async fn has_wal(mut self, timeline: u32, lsn: Lsn, deadline: Deadline) -> Result<bool, WalsenderError> {
        let command = format!("START_REPLICATION PHYSICAL {lsn} TIMELINE {timeline}");
        let stream = async {
            self.wire.send(|output| frontend::query(&command, output)).await?;
            match self.wire.read().await {
                Err(WireError::Refused { code, .. }) if code == UNDEFINED_FILE => Ok(false),
                first => first.map(|_| true),
            }
        };
        bounded(&self.target, deadline, stream).await
    }

    /// Creates a physical slot that keeps the WAL since the last checkpoint.
    pub(crate) async fn create_slot(&mut self, name: &str, deadline: Deadline) -> Result<SlotResult, WalsenderError> {
        self.change_slot(&format!("CREATE_REPLICATION_SLOT \"{name}\" PHYSICAL RESERVE_WAL"), deadline).await
    }

    pub(crate) async fn create_temporary_slot(&mut self, name: &str, deadline: Deadline) -> Result<SlotResult, WalsenderError> {
        self.change_slot(&format!("CREATE_REPLICATION_SLOT \"{name}\" TEMPORARY PHYSICAL"), deadline).await
    }

    pub(crate) async fn drop_named_slot(&mut self, name: &str, deadline: Deadline) -> Result<SlotResult, WalsenderError> {
        self.change_slot(&format!("DROP_REPLICATION_SLOT \"{name}\""), deadline).await
    }

    async fn change_slot(&mut self, command: &str, deadline: Deadline) -> Result<SlotResult, WalsenderError> {
        let exchange = async {
            let result = match run(&mut self.wire, command).await {
                Ok(_) => return Ok(SlotResult::Done),
                Err(WireError::Refused { code, .. }) if code == OBJECT_IN_USE => SlotResult::Active,
                Err(WireError::Refused { code, .. }) if code == UNDEFINED_OBJECT => SlotResult::Missing,
                Err(WireError::Refused { code, .. }) if code == CONFIGURATION_LIMIT_EXCEEDED => SlotResult::LimitReached,
                Err(other) => return Err(other),
            };
            // The server sends `ReadyForQuery` after an error too.
            last_row(&mut self.wire).await.map(|_| result)
        };
        bounded(&self.target, deadline, exchange).await
    }

    async fn query(&mut self, command: &str, deadline: Deadline) -> Result<Option<RowValues>, WalsenderError> {
        bounded(&self.target, deadline, run(&mut self.wire, command)).await
    }
}

async fn bounded<T>(target: &str, deadline: Deadline, exchange: impl Future<Output = Result<T, WireError>>) -> Result<T, WalsenderError> {
    match deadline.bound("a response from the WAL sender", exchange).await {
        Ok(response) => response.map_err(|failure| to_walsender_error(failure, target)),
        Err(_) => Err(WalsenderError::TimedOut(target.to_owned())),
    }
}

/// The result of a readiness probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The server accepts connections.
    Accepting,
    /// The server is running but currently rejects all connections.
    Rejecting,
    /// The server does not respond.
    NoResponse,
}

/// Probes a server without logging in, as `pg_isready` does.
pub(crate) async fn probe(target: &Target, deadline: Deadline) -> Readiness {
    let mut readiness = Readiness::NoResponse;
    for place in target.addresses() {
        let response = deadline.at_most(CONNECT_TIMEOUT).bound("a response to the readiness probe", probe_address(&place, target)).await;
        readiness = response.ok().and_then(Result::ok).unwrap_or(Readiness::NoResponse);
        if readiness != Readiness::NoResponse {
            break;
        }
    }
    readiness
}

/// Sends a startup message to one address, and reads the response.
pub(super) async fn probe_address(place: &HostAddress, target: &Target) -> io::Result<Readiness> {
    // A server that requires TLS logs a FATAL message for a probe without it. An unusable certificate must not hide a running server.
    if matches!(place, HostAddress::Host(_))
        && ["require", "verify-ca", "verify-full"].iter().any(|mode| tls::has_value(&target.tls, "sslmode", mode))
    {
        let options = target.tls.clone();
        if let Ok([attempt]) = blocking(move || tls::attempts(&options)).await.as_deref()
            && let Ok(readiness) = probe_with(attempt, place, target).await
        {
            return Ok(readiness);
        }
    }
    probe_with(&Attempt::Plain, place, target).await
}

async fn probe_with(attempt: &Attempt, place: &HostAddress, target: &Target) -> io::Result<Readiness> {
    let exchange = async {
        let mut wire = Wire::open(place, target, attempt).await?;
        let user = target.user_name();
        wire.send(|output| frontend::startup_message([("user", &*user), ("database", &*target.dbname)], output)).await?;
        let response = wire.read().await;
        wire.close().await;
        response
    };
    match exchange.await {
        Err(WireError::Refused { code, .. }) if code == CANNOT_CONNECT_NOW => Ok(Readiness::Rejecting),
        // Any other error shows that the server is ready to authenticate clients.
        Ok(_) | Err(WireError::Refused { .. }) => Ok(Readiness::Accepting),
        Err(WireError::Io(error)) => Err(error),
    }
}

type RowValues = Vec<Option<Vec<u8>>>;

fn to_walsender_error(failure: WireError, target: &str) -> WalsenderError {
    let target = target.to_owned();
    match failure {
        WireError::Io(source) => WalsenderError::Io { target, source },
        WireError::Refused { message, .. } => WalsenderError::Refused { target, message },
    }
}

/// Whether the server is in recovery. A physical replication connection cannot run SQL, and `in_hot_standby` needs PostgreSQL 14. The login
/// turns `default_transaction_read_only` off, which leaves recovery as the only cause of a read-only transaction.
async fn is_in_recovery(wire: &mut Wire) -> Result<bool, WireError> {
    let row = run(wire, "SHOW transaction_read_only").await?.unwrap_or_default();
    Ok(row.first().and_then(Option::as_deref) != Some(b"off"))
}

/// Runs a command, and returns the values of its last row.
async fn run(wire: &mut Wire, command: &str) -> Result<Option<RowValues>, WireError> {
    wire.send(|output| frontend::query(command, output)).await?;
    last_row(wire).await
}

/// Reads until the server is ready for a command, and returns the last row received.
pub(super) async fn last_row(wire: &mut Wire) -> Result<Option<RowValues>, WireError> {
    let mut last = None;
    loop {
        match wire.read().await? {
            Message::DataRow(body) => last = Some(values(body.buffer()).ok_or_else(|| WireError::unexpected("malformed data row"))?),
            Message::ReadyForQuery(_) => return Ok(last),
            _ => {}
        }
    }
}

/// Parses the values of a data row. Each is a length followed by that many bytes, and length -1 is NULL.
fn values(mut row: &[u8]) -> Option<RowValues> {
    let mut values = Vec::new();
    while !row.is_empty() {
        let (length, rest) = row.split_at_checked(4)?;
        let length = i32::from_be_bytes(length.try_into().ok()?);
        row = rest;
        if let Ok(length) = usize::try_from(length) {
            let (value, rest) = row.split_at_checked(length)?;
            values.push(Some(value.to_vec()));
            row = rest;
        } else {
            values.push(None);
        }
    }
    Some(values)
}

#[cfg(test)]
mod tests {
    use dcs_core::Deadline;
    use std::time::Duration;

    use super::{Readiness, probe, values};
    use crate::postgres::client::target::Target;
    use crate::settings::Credentials;

    #[test]
    fn data_row_is_split_into_values() {
        assert_eq!(values(b"\0\0\0\x02hi\xff\xff\xff\xff"), Some(vec![Some(b"hi".to_vec()), None]));
        assert_eq!(values(b"\0\0\0\x09hi"), None);
    }

    #[tokio::test]
    async fn probe_of_unused_port_gets_no_response() {
        // Bound but not listening, so that no other test takes the port.
        let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let port = socket.local_addr().expect("an address").port();
        let target = Target::new("127.0.0.1", port, &Credentials::default(), "postgres");
        assert_eq!(probe(&target, Deadline::after(Duration::from_secs(5))).await, Readiness::NoResponse);
    }
}
