//! A session that sends commands and receives responses independently, for the router. PgBouncer's console responds to a `PAUSE` late or
//! never, and continues with the next command in the meantime. Callers set the deadlines.

use std::net::SocketAddr;
use std::{fmt, io};

use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use tokio_postgres::fallible_iterator::FallibleIterator as _;

use super::conninfo::ConnInfo;
use super::login::{Failures, log_in};
use super::target::{HostAddress, Target};
use super::walsender::{self, Readiness};
use super::wire::{Wire, WireError};
use crate::settings::Secret;

/// The TLS keywords of libpq that the SQL library's parser lacks or restricts.
const TLS_KEYWORDS: [&str; 7] = ["sslmode", "sslrootcert", "sslcert", "sslkey", "sslpassword", "sslcrl", "sslcrldir"];

/// A server's address and login parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint(Target);

impl Endpoint {
    /// Parses a libpq connection string with one host. `port` and `user` are defaults.
    pub fn parse(text: &str, port: u16, user: &str, dbname: &str) -> Option<Self> {
        let info = ConnInfo::parse(text)?;
        for (keyword, value) in info.iter().filter(|(keyword, _)| !TLS_KEYWORDS.contains(keyword)) {
            format!("{keyword}='{}'", value.replace(['\\', '\''], "")).parse::<tokio_postgres::Config>().ok()?;
        }
        let host = info.get("host").filter(|host| !host.is_empty() && !host.contains(','))?;
        Some(Self(Target {
            hosts: vec![info.get("hostaddr").unwrap_or(host).to_owned()],
            port: info.get("port").map_or(Some(port), |port| port.parse().ok())?,
            user: Some(info.get("user").unwrap_or(user).to_owned()),
            password: info.get("password").map(Secret::new),
            dbname: dbname.to_owned(),
            tls: info.without("password").iter().map(|(keyword, value)| (keyword.to_owned(), value.to_owned())).collect(),
            writable: false,
        }))
    }

    /// Returns the path of the Unix socket, or `None` for TCP.
    pub fn socket(&self) -> Option<std::path::PathBuf> {
        let HostAddress::Socket(directory) = self.0.addresses().pop()? else { return None };
        Some(directory.join(format!(".s.PGSQL.{}", self.0.port)))
    }

    /// Returns the error in the TLS settings or their files, if any. Blocks.
    pub fn tls_problem(&self) -> Option<String> {
        super::tls::attempts(&self.0.tls).err().map(|error| error.to_string())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.0.hosts.concat(), self.0.port)
    }
}

/// The result of a command.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Response {
    /// The command tag.
    pub tag: String,
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The values in text form. NULL is an empty string.
    pub rows: Vec<Vec<String>>,
}

/// An open session. After an I/O error or a cancelled call it must be dropped.
pub struct Pipeline(Wire);

impl Pipeline {
    /// Logs in.
    ///
    /// # Errors
    ///
    /// The server is unreachable, or refuses the login.
    pub async fn open(Endpoint(target): &Endpoint) -> io::Result<Self> {
        let (mut failures, mut last) = (Failures::default(), WireError::unexpected("no host is configured"));
        for candidate in target.candidates().await.map_err(io::Error::other)? {
            let login = async {
                let mut wire = log_in(target, &candidate, &[("database", &target.dbname)]).await?;
                walsender::last_row(&mut wire).await.map(|_| wire)
            };
            match login.await {
                Ok(wire) => return Ok(Self(wire)),
                Err(failure) => last = failures.add(&candidate, failure),
            }
        }
        Err(into_io(last))
    }

    /// Sends `commands` in one write.
    ///
    /// # Errors
    ///
    /// The connection is lost.
    pub async fn send(&mut self, commands: &[&str]) -> io::Result<()> {
        self.0.send(|output| commands.iter().try_for_each(|command| frontend::query(command, output))).await.map_err(into_io)
    }

    /// Returns the next result, or the server's error message.
    ///
    /// # Errors
    ///
    /// The connection is lost.
    pub async fn receive(&mut self) -> io::Result<Result<Response, String>> {
        let mut response = Response::default();
        loop {
            match self.0.read().await {
                Ok(Message::RowDescription(body)) => response.columns = body.fields().map(|field| Ok(field.name().to_owned())).collect()?,
                Ok(Message::DataRow(body)) => {
                    let text = |range| String::from_utf8_lossy(body.buffer().get(range).unwrap_or_default()).into_owned();
                    response.rows.push(body.ranges().map(|range| Ok(range.map(text).unwrap_or_default())).collect()?);
                }
                Ok(Message::CommandComplete(body)) => return Ok(Ok(Response { tag: body.tag()?.to_owned(), ..response })),
                Ok(_) => {}
                Err(WireError::Refused { message, .. }) => return Ok(Err(message)),
                Err(WireError::Io(error)) => return Err(error),
            }
        }
    }
}

impl fmt::Debug for Pipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pipeline").finish_non_exhaustive()
    }
}

/// Whether the PostgreSQL server at `address` accepts connections, as `pg_isready` would report.
///
/// # Errors
///
/// No server responded.
pub async fn is_ready(address: SocketAddr) -> io::Result<bool> {
    let target = Target { port: address.port(), user: Some("postgres".to_owned()), dbname: "postgres".to_owned(), ..Target::default() };
    Ok(walsender::probe_address(&HostAddress::Host(address.ip().to_string()), &target).await? == Readiness::Accepting)
}

fn into_io(failure: WireError) -> io::Error {
    match failure {
        WireError::Io(error) => error,
        WireError::Refused { message, .. } => io::Error::other(message),
    }
}
