//! SQL connections.
//!
//! Statements use the simple query protocol: one round trip, text values, and nothing to prepare again after a reconnect.

use dcs_core::{Deadline, chain};
use tokio::task::JoinHandle;
use tokio_postgres::config::SslMode;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow};

use super::login::{Failures, log_in};
use super::target::ConnectCandidate;
pub(crate) use super::target::{CONNECT_TIMEOUT, HostAddress, Target};
use super::wire::WireError;
use crate::types::page_format::PageFormat;

/// Server settings of persistent connections.
pub(crate) const PERSISTENT_OPTIONS: &str = "-c statement_timeout=2000 -c pg_stat_statements.track=none -c search_path=pg_catalog";

/// Server settings of short-lived connections.
pub(crate) const SHORT_OPTIONS: &str = "-c statement_timeout=2000 -c search_path=pg_catalog";

/// Server settings of connections that run long statements.
pub(crate) const NO_TIMEOUT_OPTIONS: &str = "-c statement_timeout=0 -c search_path=pg_catalog";

/// Overrides those defaults of the cluster, the database and the role that would change the behavior of the agent's statements.
pub(crate) const NEUTRAL_OPTIONS: &str = concat!(
    r"-c default_transaction_read_only=off -c default_transaction_isolation=read\ committed -c role=none -c lock_timeout=0",
    " -c idle_in_transaction_session_timeout=0 -c exit_on_error=off -c bytea_output=hex"
);

/// Further overrides, each with the first version that has the parameter. An older server would refuse them as connection options.
const NEWER_TIMEOUTS: [(u32, &str); 2] = [(140_000, "SET idle_session_timeout = 0;"), (170_000, "SET transaction_timeout = 0;")];

/// The statement was cancelled, e.g. by `statement_timeout`.
const QUERY_CANCELED: &str = "57014";
/// The connection limit of the server, the database or the role is reached.
const TOO_MANY_CONNECTIONS: &str = "53300";
/// The class of errors with which a server ends or refuses sessions while it starts or stops.
const OPERATOR_INTERVENTION: &str = "57P";

/// Why a statement failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SqlError {
    /// No connection could be made.
    #[error("cannot connect to PostgreSQL at {target}: {reason}")]
    Connect {
        /// The server's address.
        target: String,
        /// The error chain as text.
        reason: String,
        /// The SQLSTATE, if the server refused the connection.
        code: Option<String>,
    },
    /// The connection was lost.
    #[error("lost the connection to PostgreSQL: {0}")]
    Lost(String),
    /// The deadline passed.
    #[error("PostgreSQL did not answer in time")]
    TimedOut,
    /// The server refused the statement.
    #[error("{message} ({code})")]
    Refused {
        /// SQLSTATE.
        code: String,
        /// The server's message.
        message: String,
    },
}

impl SqlError {
    /// Whether the statement was cancelled, e.g. by the statement timeout.
    pub(crate) fn is_cancelled(&self) -> bool {
        matches!(self, Self::Refused { code, .. } if code == QUERY_CANCELED)
    }

    /// Whether the server did not respond. `waited` is the duration of the failed call.
    pub(crate) fn is_timeout(&self, waited: std::time::Duration) -> bool {
        matches!(self, Self::TimedOut) || (matches!(self, Self::Connect { code: None, .. }) && waited >= CONNECT_TIMEOUT)
    }

    /// Returns the SQLSTATE with which the server refused a new session.
    pub(crate) fn login_code(&self) -> Option<&str> {
        match self {
            Self::Connect { code, .. } => code.as_deref(),
            _ => None,
        }
    }

    pub(crate) fn is_out_of_connections(&self) -> bool {
        self.login_code() == Some(TOO_MANY_CONNECTIONS)
    }

    /// Whether a login failed although the server may still serve its open sessions, because it is not hung, starting or stopping.
    /// `waited` is the duration of the attempt.
    pub(crate) fn leaves_open_sessions(&self, waited: std::time::Duration) -> bool {
        let is_in_transition = self.login_code().is_some_and(|code| code.starts_with(OPERATOR_INTERVENTION));
        matches!(self, Self::Connect { .. }) && !is_in_transition && !self.is_timeout(waited)
    }

    /// Whether trying again on a new connection may help.
    pub(crate) fn is_connection_problem(&self) -> bool {
        !matches!(self, Self::Refused { .. })
    }

    fn from_statement(error: &tokio_postgres::Error) -> Self {
        match error.as_db_error() {
            // 57P01, 57P02, 57P03, 57P05: the server is about to close the connection, regardless of the statement.
            Some(server) if !server.code().code().starts_with(OPERATOR_INTERVENTION) => {
                Self::Refused { code: server.code().code().to_owned(), message: server.message().to_owned() }
            }
            _ => Self::Lost(chain(error)),
        }
    }
}

/// A row in text form.
#[derive(Debug)]
pub(crate) struct Row(SimpleQueryRow);

impl Row {
    /// Returns a column's text, or `None` for NULL.
    pub(crate) fn text(&self, column: usize) -> Option<&str> {
        self.0.try_get(column).ok().flatten()
    }

    /// Parses a column. Returns `None` for NULL and for a value that does not parse.
    pub(crate) fn value<T: std::str::FromStr>(&self, column: usize) -> Option<T> {
        self.text(column)?.parse().ok()
    }

    /// Returns a boolean column. NULL is false.
    pub(crate) fn flag(&self, column: usize) -> bool {
        self.text(column) == Some("t")
    }

    /// Decodes a column that was encoded with [`as_hex`]. Invalid bytes and control characters become U+FFFD.
    pub(crate) fn hex_text(&self, column: usize) -> Option<String> {
        Some(String::from_utf8_lossy(&from_hex(self.text(column)?)?).replace(char::is_control, "\u{FFFD}"))
    }
}

/// An open connection.
#[derive(Debug)]
pub(crate) struct Connection {
    client: Client,
    driver: JoinHandle<()>,
    /// The server's version, e.g. 150013.
    pub(crate) server_version: u32,
    /// Whether a statement may still be running, so that the next one would queue behind it.
    tainted: bool,
    /// Whether statements ignore the connection's `statement_timeout`.
    ignores_timeout: bool,
}

impl Connection {
    /// Opens a connection, trying each address and TLS mode of `target` in order.
    ///
    /// # Errors
    ///
    /// [`SqlError::Connect`] or [`SqlError::TimedOut`].
    pub(crate) async fn open(target: &Target, application_name: &str, options: &str, deadline: Deadline) -> Result<Self, SqlError> {
        let failed = |reason: String, code| SqlError::Connect { target: target.to_string(), reason, code };
        let candidates = deadline.bound("keys and passwords", target.candidates()).await.map_err(|_| SqlError::TimedOut)?;
        let candidates = candidates.map_err(|error| failed(error.to_string(), None))?;
        let mut last = failed("no host is configured".to_owned(), None);
        let options = format!("{NEUTRAL_OPTIONS} {options}");
        let parameters =
            [("client_encoding", "UTF8"), ("database", &target.dbname), ("application_name", application_name), ("options", &options)];
        let mut failures = Failures::default();
        for candidate in &candidates {
            let limit = deadline.at_most(CONNECT_TIMEOUT);
            match limit.bound("a connection to PostgreSQL", Self::attempt(target, candidate, &parameters)).await {
                Ok(Ok(mut connection)) => match connection.prepare(target.writable, deadline).await {
                    Ok(true) => return Ok(connection),
                    Ok(false) => last = failed("the server is in recovery".to_owned(), None),
                    Err(error) => last = error,
                },
                Ok(Err(error)) => {
                    last = match failures.add(candidate, error) {
                        WireError::Refused { code, message } => failed(message, Some(code)),
                        WireError::Io(error) => failed(chain(&error), None),
                    };
                }
                Err(_) if deadline.has_passed() => return Err(SqlError::TimedOut),
                Err(late) => last = failed(late.to_string(), None),
            }
        }
        Err(last)
    }

    /// Disables the `NEWER_TIMEOUTS`. Returns `false` if a primary is required and the server is in recovery.
    async fn prepare(&mut self, primary: bool, deadline: Deadline) -> Result<bool, SqlError> {
        let known = NEWER_TIMEOUTS.iter().filter(|(since, _)| self.server_version >= *since).map(|(_, sql)| *sql);
        let sql: String = known.chain(primary.then_some("SELECT pg_catalog.pg_is_in_recovery()")).collect();
        Ok(sql.is_empty() || !self.query(&sql, deadline).await?.iter().any(|row| row.flag(0)))
    }

    async fn attempt(target: &Target, candidate: &ConnectCandidate, parameters: &[(&str, &str)]) -> Result<Self, WireError> {
        let session = log_in(target, candidate, parameters).await?.into_session();
        let mut config = Config::new();
        // The library's startup message is discarded, and TLS, if used, is already established.
        config.user("").ssl_mode(SslMode::Disable);
        let (client, connection) = config.connect_raw(session, NoTls).await.map_err(|error| match error.as_db_error() {
            Some(server) => WireError::Refused { code: server.code().code().to_owned(), message: server.message().to_owned() },
            None => WireError::Io(std::io::Error::other(error)),
        })?;
        let server_version = version_of(connection.parameter("server_version"));
        let driver = tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!("a connection to PostgreSQL ended: {}", chain(&error));
            }
        });
        Ok(Self { client, driver, server_version, tainted: false, ignores_timeout: false })
    }

    /// Runs a checkpoint that also flushes unlogged tables, as the shutdown checkpoint must. Since PostgreSQL 19 that needs an option.
    ///
    /// # Errors
    ///
    /// As for [`Self::query`].
    pub(crate) async fn checkpoint(&mut self, deadline: Deadline) -> Result<(), SqlError> {
        let sql = if self.server_version >= 190_000 { "CHECKPOINT (FLUSH_UNLOGGED)" } else { "CHECKPOINT" };
        self.query(sql, deadline).await.map(drop)
    }

    /// Returns the page format of the server's data files.
    pub(crate) async fn page_format(&mut self, deadline: Deadline) -> Result<PageFormat, SqlError> {
        let rows = match self.query(PageFormat::QUERY, deadline).await {
            Err(SqlError::Refused { .. }) => self.query(PageFormat::CHECKSUM_QUERY, deadline).await?,
            rows => rows?,
        };
        Ok(PageFormat::of_rows(rows.iter().filter_map(|row| row.text(0).zip(row.text(1)))))
    }

    /// Runs one or more statements, and returns the rows of all of them.
    ///
    /// # Errors
    ///
    /// [`SqlError`]. After any error except [`SqlError::Refused`], the connection is unusable.
    ///
    /// # Cancel safety
    ///
    /// A dropped call leaves the statement running; the connection must not be used again ([`Self::is_usable`]).
    pub(crate) async fn query(&mut self, sql: &str, deadline: Deadline) -> Result<Vec<Row>, SqlError> {
        self.tainted = true;
        let sql = if self.ignores_timeout { &format!("SET LOCAL statement_timeout = 0; {sql}") } else { sql };
        let response = deadline.bound("a statement", self.client.simple_query(sql)).await.map_err(|_| SqlError::TimedOut)?;
        let response = response.map_err(|error| SqlError::from_statement(&error));
        self.tainted = matches!(response, Err(ref error) if error.is_connection_problem());
        Ok(response?
            .into_iter()
            .filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(Row(row)),
                _ => None,
            })
            .collect())
    }

    /// Disables or re-enables the statement timeout. While it is disabled, statements run in a transaction block.
    pub(super) const fn set_ignores_timeout(&mut self, ignores_timeout: bool) {
        self.ignores_timeout = ignores_timeout;
    }

    /// Returns the underlying client, for statements without a deadline.
    pub(crate) const fn client(&self) -> &Client {
        &self.client
    }

    /// Whether the connection can run another statement.
    pub(crate) fn is_usable(&self) -> bool {
        !self.tainted && !self.client.is_closed()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // An idle connection closes by itself. A busy one would first wait for its statement.
        if self.tainted {
            self.driver.abort();
        }
    }
}

/// Parses a version: `15.13 (Debian 15.13-0+deb12u1)` becomes 150013. Returns 0 if the text is not a version.
pub(crate) fn version_of(text: Option<&str>) -> u32 {
    let number: String = text.unwrap_or_default().chars().take_while(|letter| letter.is_ascii_digit() || *letter == '.').collect();
    let mut parts = number.split('.').map(|part| part.parse::<u32>().unwrap_or(0));
    parts.next().unwrap_or(0).saturating_mul(10_000).saturating_add(parts.next().unwrap_or(0))
}

/// Quotes `text` as an SQL string literal.
pub(crate) fn literal(text: &str) -> String {
    postgres_protocol::escape::escape_literal(text)
}

/// Quotes `text` as an SQL identifier.
pub(crate) fn identifier(text: &str) -> String {
    postgres_protocol::escape::escape_identifier(text)
}

/// Returns an SQL expression for a text array of `items`.
pub(crate) fn text_array<S: AsRef<str>>(items: impl IntoIterator<Item = S>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| literal(item.as_ref())).collect();
    format!("ARRAY[{}]::text[]", items.join(","))
}

/// Wraps the SQL `expression` to return its text in hexadecimal. In an `SQL_ASCII` database, a name's bytes could otherwise fail the query.
pub(crate) fn as_hex(expression: &str) -> String {
    let encoding = "CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END";
    format!("encode(convert_to(({expression})::text, ({encoding})::name), 'hex')")
}

/// Decodes the result of `encode(…, 'hex')`. It handles whole WAL segments, so it avoids calls that an unoptimized build would not inline.
pub(crate) fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits: [u8; 256] = std::array::from_fn(|byte| char::from(byte as u8).to_digit(16).map_or(u8::MAX, |value| value as u8));
    let (mut rest, mut bytes) = (text.as_bytes(), Vec::with_capacity(text.len() / 2));
    while let [high, low, more @ ..] = rest {
        let (high @ 0..16, low @ 0..16) = (digits[*high as usize], digits[*low as usize]) else { return None };
        bytes.push(high << 4 | low);
        rest = more;
    }
    rest.is_empty().then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::{text_array, version_of};

    #[test]
    fn server_version_strings_are_parsed() {
        assert_eq!(version_of(Some("15.13 (Debian 15.13-0+deb12u1)")), 150_013);
        assert_eq!(version_of(Some("18beta1")), 180_000);
        assert_eq!(version_of(None), 0);
        assert_eq!(version_of(Some("4000000000.1")), u32::MAX);
    }

    #[test]
    fn text_array_quotes_its_items() {
        assert_eq!(text_array(["a", "it's"]), "ARRAY['a','it''s']::text[]");
    }
}
