//! PgBouncer's admin console.

use std::error::Error as _;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use dcs_core::{Deadline, chain};
use tokio::task::JoinHandle;
use tokio_postgres::config::Host;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow};

use super::route::Address;
use super::steps::{Pool, Pools};

/// The time limit of a login or a command.
const LIMIT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(1);

#[derive(Debug, thiserror::Error)]
pub(super) enum ConsoleError {
    #[error("PgBouncer is not running, or `quorate.router.console` is wrong: {0}")]
    Down(String),
    #[error("cannot use PgBouncer's admin console: {0}")]
    Failed(String),
    /// The command has had no effect, and the connection is still usable.
    #[error("PgBouncer refused `{command}`: {message}")]
    Refused { command: String, message: String },
}

impl ConsoleError {
    /// Whether the operator has paused all of PgBouncer.
    pub(super) fn is_global_pause(&self) -> bool {
        matches!(self, Self::Refused { message, .. } if message == "already suspended/paused")
    }

    fn late() -> Self {
        Self::Failed(format!("no response within {} s", LIMIT.as_secs()))
    }
}

/// A session on the console.
#[derive(Debug)]
pub(super) struct Console {
    client: Client,
    driver: JoinHandle<()>,
}

impl Console {
    pub(super) async fn open(config: &Config) -> Result<Self, ConsoleError> {
        let connected = Deadline::after(LIMIT).bound("a login", config.connect(NoTls)).await.map_err(|_| ConsoleError::late())?;
        let (client, connection) =
            connected.map_err(|error| match error.source().and_then(|source| source.downcast_ref::<io::Error>()) {
                Some(cause) if matches!(cause.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                    ConsoleError::Down(cause.to_string())
                }
                _ => ConsoleError::Failed(chain(&error)),
            })?;
        // The next command reports a lost connection.
        Ok(Self { client, driver: tokio::spawn(async move { drop(connection.await) }) })
    }

    /// Identifies the running PgBouncer by its Unix socket, which each start creates again. `None` over TCP.
    pub(super) async fn instance(config: &Config) -> Option<String> {
        let (Host::Unix(directory), port) = (config.get_hosts().first()?, config.get_ports().first()?) else { return None };
        let socket = Deadline::after(LIMIT).bound("a socket", tokio::fs::metadata(directory.join(format!(".s.PGSQL.{port}")))).await;
        socket.ok()?.ok().map(|socket| format!("{}:{}.{}", socket.ino(), socket.mtime(), socket.mtime_nsec()))
    }

    /// The databases. Their server connections are counted only if `with_servers` is set.
    pub(super) async fn pools(&self, with_servers: bool) -> Result<Pools, ConsoleError> {
        let mut pools = Pools::new();
        for row in self.run("SHOW DATABASES").await? {
            let address = column(&row, "port").parse().ok().map(|port| Address { hosts: column(&row, "host").to_owned(), port });
            pools.insert(column(&row, "name").to_owned(), Pool { address, paused: column(&row, "paused") == "1", ..Pool::default() });
        }
        for row in if with_servers { self.run("SHOW SERVERS").await? } else { Vec::new() } {
            if let Some(pool) = pools.get_mut(column(&row, "database")) {
                pool.servers += 1;
            }
        }
        Ok(pools)
    }

    /// Pauses a database without waiting for its transactions. `PAUSE` blocks its session until they end, so it gets its own.
    ///
    /// PgBouncer counts a server login that `PAUSE` aborts as a failure, and rejects clients after the resume because of it. So logins may
    /// finish first, until `logins_by`.
    pub(super) async fn pause(&self, config: &Config, database: &str, logins_by: Deadline) -> Result<(), ConsoleError> {
        let session = Self::open(config).await?;
        let logs_in = |row: &SimpleQueryRow| column(row, "database") == database && column(row, "state") == "new";
        while !logins_by.has_passed() && session.run("SHOW SERVERS").await?.iter().any(logs_in) {
            tokio::time::sleep(POLL).await;
        }
        let is_paused = async {
            while !self.pools(false).await?.get(database).is_some_and(|pool| pool.paused) {
                tokio::time::sleep(POLL).await;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            ended = session.run_on("PAUSE", database) => ended,
            paused = is_paused => paused,
        }
    }

    pub(super) async fn run_on(&self, command: &str, database: &str) -> Result<(), ConsoleError> {
        self.run(&format!("{command} \"{}\"", database.replace('"', "\"\""))).await.map(drop)
    }

    pub(super) async fn run(&self, command: &str) -> Result<Vec<SimpleQueryRow>, ConsoleError> {
        let answer =
            Deadline::after(LIMIT).bound("a command", self.client.simple_query(command)).await.map_err(|_| ConsoleError::late())?;
        let messages = answer.map_err(|error| match error.as_db_error() {
            Some(refusal) => ConsoleError::Refused { command: command.to_owned(), message: refusal.message().to_owned() },
            None => ConsoleError::Failed(chain(&error)),
        })?;
        Ok(messages.into_iter().filter_map(|message| if let SimpleQueryMessage::Row(row) = message { Some(row) } else { None }).collect())
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        // The driver would otherwise wait for the response to a `PAUSE`.
        self.driver.abort();
    }
}

fn column<'a>(row: &'a SimpleQueryRow, name: &str) -> &'a str {
    row.try_get(name).ok().flatten().unwrap_or_default()
}
