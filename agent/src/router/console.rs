//! A client for PgBouncer's admin console.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use dcs_core::chain;
use ha_engine::postgres::pipeline::{Endpoint, Pipeline, Response};

use super::route::Address;
use super::steps::{Names, Pool, Pools, Server};
use crate::config::Database;

/// The timeout of a login or a command.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of commands in one write. PgBouncer closes the session if a command is split between two reads.
const BATCH_SIZE: usize = 16;
/// The error that `PAUSE` and `KILL` return while all databases are paused.
pub(super) const ALL_PAUSED: &str = "already suspended/paused";

#[derive(Debug, thiserror::Error)]
pub(super) enum ConsoleError {
    #[error("PgBouncer is not running, or `quorate.router.console` is wrong: {0}")]
    Down(String),
    #[error("cannot use PgBouncer's admin console: {0}")]
    Failed(String),
}

/// PgBouncer's version and settings.
#[derive(Debug, Default)]
pub(super) struct Setup {
    version: Vec<u32>,
    settings: BTreeMap<String, String>,
}

impl Setup {
    pub(super) fn get(&self, key: &str) -> &str {
        self.settings.get(key).map_or("", String::as_str)
    }

    /// Whether a reload closes the server connections of unchanged databases too.
    pub(super) fn reload_affects_all(&self) -> bool {
        self.version[..] < [1, 24][..] && self.get("server_tls_sslmode") != "disable"
    }

    pub(super) fn can_kill_clients(&self) -> bool {
        self.version[..] >= [1, 24][..]
    }

    /// Whether an entry may list only one host. Before version 1.25, PgBouncer compares a certificate with the whole list of hosts.
    pub(super) fn needs_one_host(&self) -> bool {
        self.version[..] < [1, 25][..] && self.get("server_tls_sslmode") == "verify-full"
    }

    /// Returns the certificate and key files that PgBouncer reads at a reload.
    pub(super) fn tls_files(&self) -> Vec<std::path::PathBuf> {
        let files = self.settings.iter().filter(|(key, path)| key.contains("_tls_") && key.ends_with("_file") && !path.is_empty());
        files.map(|(_, path)| path.into()).collect()
    }

    pub(super) fn shares_port(&self) -> bool {
        self.get("so_reuseport") == "1"
    }
}

/// The admin sessions with one PgBouncer process.
#[derive(Debug)]
pub(super) struct Console {
    queries: Pipeline,
    /// A separate session for commands, because PgBouncer could send the delayed response to a `PAUSE` in the middle of a long result.
    /// `None` if a second connection might reach a different PgBouncer process.
    commands: Option<Pipeline>,
    pub(super) setup: Setup,
}

impl Console {
    pub(super) async fn open(endpoint: &Endpoint) -> Result<Self, ConsoleError> {
        let mut console = Self { queries: with_timeout(Pipeline::open(endpoint)).await?, commands: None, setup: Setup::default() };
        console.read_setup().await?;
        if endpoint.socket().is_some() || !console.setup.shares_port() {
            console.commands = Some(with_timeout(Pipeline::open(endpoint)).await?);
        }
        Ok(console)
    }

    pub(super) async fn read_setup(&mut self) -> Result<(), ConsoleError> {
        let version = self.show("VERSION", ["version"]).await?.concat().concat();
        let version = version.split(|letter: char| !letter.is_ascii_digit()).filter_map(|number| number.parse().ok()).collect();
        self.setup = Setup { version, settings: self.show("CONFIG", ["key", "value"]).await?.into_iter().map(Into::into).collect() };
        Ok(())
    }

    pub(super) async fn pools(&mut self) -> Result<Pools, ConsoleError> {
        let rows = self.show("DATABASES", ["name", "host", "port", "paused", "max_connections", "pool_mode"]).await?;
        let pool = |[name, hosts, port, paused, limit, mode]: [String; 6]| {
            let address = port.parse().ok().filter(|_| !hosts.is_empty()).map(|port| Address { hosts, port });
            (name, Pool { address, paused: paused == "1", limit: limit.parse().unwrap_or_default(), mode })
        };
        Ok(rows.into_iter().map(pool).collect())
    }

    /// Returns the server connections.
    pub(super) async fn servers(&mut self) -> Result<Vec<Server>, ConsoleError> {
        let rows = self.show("SERVERS", ["database", "addr", "port", "close_needed", "ptr"]).await?;
        let server = |[database, ip, port, obsolete, id]: [String; 5]| {
            Some(Server { database, peer: SocketAddr::new(ip.parse().ok()?, port.parse().ok()?), is_obsolete: obsolete == "1", id })
        };
        Ok(rows.into_iter().filter_map(server).collect())
    }

    /// Returns the host names that PgBouncer has resolved, with their addresses.
    pub(super) async fn names(&mut self) -> Result<Names, ConsoleError> {
        let ips = |list: &str| list.split(',').filter_map(|address| Some(address.parse::<SocketAddr>().ok()?.ip())).collect();
        Ok(self.show("DNS_HOSTS", ["hostname", "addrs"]).await?.into_iter().map(|[name, list]| (name, ips(&list))).collect())
    }

    /// Returns the databases that have a server login in progress.
    pub(super) async fn logins(&mut self) -> Result<BTreeSet<String>, ConsoleError> {
        let rows = self.show("SERVERS", ["database", "state"]).await?;
        Ok(rows.into_iter().filter(|[_, state]| state == "new").map(|[database, _]| database).collect())
    }

    /// Returns the client IDs, keyed by the server connection that each client is linked to.
    pub(super) async fn clients(&mut self) -> Result<BTreeMap<String, u64>, ConsoleError> {
        Ok(self.show("CLIENTS", ["link", "id"]).await?.into_iter().filter_map(|[server, id]| Some((server, id.parse().ok()?))).collect())
    }

    /// Whether all databases are paused. Version 1.18 has no `SHOW STATE`, so this sends a `PAUSE` that PgBouncer always refuses, and
    /// checks which of two errors it returns.
    pub(super) async fn is_all_paused(&mut self) -> Result<bool, ConsoleError> {
        Ok(self.run(&["PAUSE pgbouncer".to_owned()]).await?.contains(ALL_PAUSED))
    }

    /// Runs `commands`, without waiting for the transactions of a paused database. Returns PgBouncer's error messages.
    pub(super) async fn run(&mut self, commands: &[String]) -> Result<BTreeSet<String>, ConsoleError> {
        let (session, mut errors) = (self.commands.as_mut().unwrap_or(&mut self.queries), BTreeSet::new());
        for batch in commands.chunks(BATCH_SIZE) {
            let exchange = async {
                session.send(&batch.iter().map(String::as_str).chain(["SHOW VERSION"]).collect::<Vec<_>>()).await?;
                while let Err(error) = next_table(session).await? {
                    errors.insert(error);
                }
                Ok(())
            };
            with_timeout(exchange).await?;
        }
        Ok(errors)
    }

    /// Runs a `SHOW` command and returns the given `columns`. A column that this PgBouncer version lacks is returned as empty strings.
    async fn show<const N: usize>(&mut self, what: &str, columns: [&str; N]) -> Result<Vec<[String; N]>, ConsoleError> {
        let exchange = async {
            self.queries.send(&[&format!("SHOW {what}")]).await?;
            next_table(&mut self.queries).await
        };
        let table = with_timeout(exchange).await?.map_err(ConsoleError::Failed)?;
        let positions = columns.map(|wanted| table.columns.iter().position(|name| name == wanted));
        let select = |mut row: Vec<String>| positions.map(|at| at.and_then(|at| row.get_mut(at)).map(std::mem::take).unwrap_or_default());
        Ok(table.rows.into_iter().map(select).collect())
    }
}

/// Builds the command `verb` for one database, or for all databases if `database` is `*`.
pub(super) fn command(verb: &str, database: &str) -> String {
    if database == Database::ANY { verb.to_owned() } else { format!("{verb} {}", postgres_protocol::escape::escape_identifier(database)) }
}

async fn next_table(session: &mut Pipeline) -> io::Result<Result<Response, String>> {
    loop {
        match session.receive().await? {
            Ok(response) if response.tag != "SHOW" => {}
            outcome => return Ok(outcome),
        }
    }
}

async fn with_timeout<T>(exchange: impl Future<Output = io::Result<T>>) -> Result<T, ConsoleError> {
    let timed_out = |_| ConsoleError::Failed(format!("no response within {} s", TIMEOUT.as_secs()));
    tokio::time::timeout(TIMEOUT, exchange).await.map_err(timed_out)?.map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => ConsoleError::Down(error.to_string()),
        _ => ConsoleError::Failed(chain(&error)),
    })
}
