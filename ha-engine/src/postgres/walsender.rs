//! The replication protocol, as far as it answers questions: `IDENTIFY_SYSTEM` and `TIMELINE_HISTORY`; and the first words
//! of the protocol, which tell whether a server accepts connections.
//!
//! The SQL client cannot open replication connections, so the start of the protocol is spoken here: trust, clear-text,
//! MD5 and SCRAM authentication, with and without TLS.

use std::io;
use std::path::Path;

use bytes::BytesMut;
use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};
use postgres_protocol::authentication::{md5_hash, sasl};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::config::ChannelBinding;

use super::connection::{CONNECT_TIMEOUT, Place, Target, Way};
use super::tls::{self, Attempt};
use crate::settings::Secret;

/// The server is starting up, shutting down or recovering.
const CANNOT_CONNECT_NOW: &str = "57P03";

/// Answers larger than this are not believed.
const LIMIT: usize = 16 << 20;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Something went wrong; the reason in words.
#[derive(Debug, thiserror::Error)]
pub(super) enum WalsenderError {
    /// Reading or writing failed, or the server said something unexpected.
    #[error("replication connection to {target}")]
    Io {
        /// The server.
        target: String,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// The server refused.
    #[error("replication connection to {target}: {message}")]
    Refused {
        /// The server.
        target: String,
        /// The server's words.
        message: String,
    },
    /// The deadline passed.
    #[error("replication connection to {0}: no answer in time")]
    Late(String),
}

/// What `IDENTIFY_SYSTEM` says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// The system identifier.
    pub(super) system_id: String,
    /// The current timeline.
    pub(super) timeline: Timeline,
    /// How far its log is on disk.
    pub(super) position: Lsn,
}

/// Makes a session read-only only if the server is in recovery.
const NOT_READ_ONLY: &str = "-c default_transaction_read_only=off";

/// An open replication connection.
pub(super) struct Walsender {
    wire: Wire,
    target: String,
}

impl Walsender {
    /// Connects.
    ///
    /// # Errors
    ///
    /// [`WalsenderError`] of the last way that was tried.
    pub(super) async fn open(target: &Target, deadline: Deadline) -> Result<Self, WalsenderError> {
        let name = target.to_string();
        let io = |source| WalsenderError::Io { target: name.clone(), source };
        // So the password file calls the database of such a connection.
        let replication = Target { dbname: "replication".to_owned(), ..target.clone() };
        let ways = deadline.bound("keys and passwords", replication.ways()).await.map_err(|_| WalsenderError::Late(name.clone()))?;
        let ways = ways.map_err(|error| io(io::Error::other(error.to_string())))?;
        let mut last = io(io::Error::other("no host is configured"));
        for Way { place, attempt, password } in &ways {
            let limit = deadline.at_most(CONNECT_TIMEOUT);
            let opening = async {
                let mut wire = Wire::open(place, target, attempt).await?;
                wire.log_in(target, password.as_ref()).await?;
                if target.writable && wire.is_in_recovery().await? {
                    return Err(Trouble::unexpected("the server is in recovery"));
                }
                Ok::<_, Trouble>(wire)
            };
            match limit.bound("a replication connection", opening).await {
                Ok(Ok(wire)) => return Ok(Self { wire, target: name }),
                Ok(Err(trouble)) => last = trouble.about(&name),
                Err(_) => last = WalsenderError::Late(name.clone()),
            }
        }
        Err(last)
    }

    /// Which system this is, and on which timeline.
    ///
    /// # Errors
    ///
    /// [`WalsenderError`]
    pub(super) async fn identify(&mut self, deadline: Deadline) -> Result<Identity, WalsenderError> {
        let row = self.ask("IDENTIFY_SYSTEM", deadline).await?.unwrap_or_default();
        let text = |column: usize| row.get(column).and_then(Option::as_ref).map(|value| String::from_utf8_lossy(value));
        let timeline = text(1).and_then(|text| text.parse().ok()).and_then(Timeline::known);
        let position = text(2).and_then(|text| text.parse().ok());
        match (text(0), timeline, position) {
            (Some(system_id), Some(timeline), Some(position)) => Ok(Identity { system_id: system_id.into_owned(), timeline, position }),
            _ => {
                Err(WalsenderError::Io { target: self.target.clone(), source: io::Error::other("an unexpected answer to IDENTIFY_SYSTEM") })
            }
        }
    }

    /// The history file of `timeline`.
    ///
    /// # Errors
    ///
    /// [`WalsenderError`]; also if the server has no such file.
    pub(super) async fn history(&mut self, timeline: Timeline, deadline: Deadline) -> Result<Option<String>, WalsenderError> {
        let row = self.ask(&format!("TIMELINE_HISTORY {timeline}"), deadline).await?;
        Ok(row
            .and_then(|mut row| (row.len() > 1).then(|| row.swap_remove(1))?)
            .map(|content| String::from_utf8_lossy(&content).into_owned()))
    }

    async fn ask(&mut self, command: &str, deadline: Deadline) -> Result<Option<RowValues>, WalsenderError> {
        match deadline.bound("an answer of the WAL sender", self.wire.ask(command)).await {
            Ok(answer) => answer.map_err(|trouble| trouble.about(&self.target)),
            Err(_) => Err(WalsenderError::Late(self.target.clone())),
        }
    }
}

/// What a server says to somebody who knocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    /// It accepts connections.
    Accepting,
    /// It is there and turns everybody away for now.
    Rejecting,
    /// Nobody answers.
    Silent,
}

/// Knocks at a server without logging in, as `pg_isready` does.
pub(super) async fn knock(target: &Target, deadline: Deadline) -> Readiness {
    let mut readiness = Readiness::Silent;
    for place in target.places() {
        let knocking = async {
            let mut wire = Wire::open(&place, target, &Attempt::Plain).await?;
            wire.say_hello(&[("user", &target.user_name()), ("database", &target.dbname)]).await?;
            wire.read().await
        };
        readiness = match deadline.at_most(CONNECT_TIMEOUT).bound("an answer to a knock", knocking).await {
            Ok(Ok(_)) => Readiness::Accepting,
            Ok(Err(Trouble::Refused { code, .. })) if code == CANNOT_CONNECT_NOW => Readiness::Rejecting,
            // Whatever else it refuses, it is able to judge who may connect.
            Ok(Err(Trouble::Refused { .. })) => Readiness::Accepting,
            Ok(Err(Trouble::Io(_))) | Err(_) => Readiness::Silent,
        };
        if readiness != Readiness::Silent {
            break;
        }
    }
    readiness
}

type RowValues = Vec<Option<Vec<u8>>>;

enum Trouble {
    Io(io::Error),
    Refused { code: String, message: String },
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl Trouble {
    fn unexpected(what: &str) -> Self {
        Self::Io(io::Error::other(what.to_owned()))
    }

    fn about(self, target: &str) -> WalsenderError {
        let target = target.to_owned();
        match self {
            Self::Io(source) => WalsenderError::Io { target, source },
            Self::Refused { message, .. } => WalsenderError::Refused { target, message },
        }
    }
}

/// The bytes of one connection.
struct Wire {
    stream: Box<dyn Stream>,
    input: BytesMut,
    /// What a login can be bound to, with TLS.
    end_point: Option<Vec<u8>>,
}

impl Wire {
    async fn open(place: &Place, target: &Target, attempt: &Attempt) -> Result<Self, Trouble> {
        let over = |stream: Box<dyn Stream>| Self { stream, input: BytesMut::with_capacity(4096), end_point: None };
        let host = match place {
            Place::Socket(directory) => return Ok(over(Box::new(UnixStream::connect(socket(directory, target.port)).await?))),
            Place::Host(host) => host,
        };
        let mut stream = TcpStream::connect((host.as_str(), target.port)).await?;
        stream.set_nodelay(true)?;
        let Attempt::Tls { config, required } = attempt else { return Ok(over(Box::new(stream))) };
        if !tls::says(&target.tls, "sslnegotiation", "direct") && !Self::offers_tls(&mut stream).await? {
            return if *required { Err(Trouble::unexpected("the server does not support TLS")) } else { Ok(over(Box::new(stream))) };
        }
        let name = rustls_pki_types::ServerName::try_from(host.clone())
            .map_err(|_| Trouble::unexpected("the host name cannot be used for TLS"))?;
        let stream = tokio_rustls::TlsConnector::from(std::sync::Arc::clone(config)).connect(name, stream).await?;
        let end_point = stream.get_ref().1.peer_certificates().and_then(|chain| dcs_core::tls::server_end_point(chain.first()?));
        Ok(Self { end_point, ..over(Box::new(stream)) })
    }

    async fn offers_tls(stream: &mut TcpStream) -> io::Result<bool> {
        let mut hello = BytesMut::new();
        frontend::ssl_request(&mut hello);
        stream.write_all(&hello).await?;
        Ok(stream.read_u8().await? == b'S')
    }

    async fn say_hello(&mut self, parameters: &[(&str, &str)]) -> Result<(), Trouble> {
        let mut output = BytesMut::new();
        frontend::startup_message(parameters.iter().copied(), &mut output)?;
        Ok(self.stream.write_all(&output).await?)
    }

    async fn say(&mut self, encode: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<(), Trouble> {
        let mut output = BytesMut::new();
        encode(&mut output)?;
        Ok(self.stream.write_all(&output).await?)
    }

    /// The next message; errors of the server are errors, notices are skipped.
    async fn read(&mut self) -> Result<Message, Trouble> {
        loop {
            loop {
                let error = self.complete_error().map(refusal);
                let Some(message) = Message::parse(&mut self.input)? else { break };
                match message {
                    Message::ErrorResponse(_) => {
                        return Err(error.unwrap_or_else(|| Trouble::unexpected("an unreadable error")));
                    }
                    Message::NoticeResponse(_) | Message::ParameterStatus(_) | Message::BackendKeyData(_) => {}
                    message => return Ok(message),
                }
            }
            if self.input.len() > LIMIT {
                return Err(Trouble::unexpected("an oversized answer"));
            }
            self.input.reserve(4096);
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(Trouble::Io(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// The content of the error response at the beginning of the input, if there is a complete one. The decoder only shows
    /// its fields through a trait of another crate.
    fn complete_error(&self) -> Option<&[u8]> {
        let rest = self.input.strip_prefix(b"E")?;
        let length = usize::try_from(i32::from_be_bytes(rest.get(..4)?.try_into().ok()?)).ok()?;
        rest.get(4..length)
    }

    async fn log_in(&mut self, target: &Target, password: Option<&Secret>) -> Result<(), Trouble> {
        let user = target.user_name();
        self.say_hello(&[("user", &user), ("replication", "true"), ("application_name", "Patroni"), ("options", NOT_READ_ONLY)]).await?;
        let password =
            || password.map(Secret::expose).ok_or_else(|| Trouble::unexpected("the server asks for a password, and none is configured"));
        if target.channel_binding() == ChannelBinding::Require {
            // Whoever asks for anything else, or for nothing, may be somebody in between.
            let (Message::AuthenticationSasl(_), Some(end_point)) = (self.read().await?, self.end_point.take()) else {
                return Err(Trouble::unexpected("`channel_binding` is `require`, which needs TLS and `scram-sha-256` in pg_hba.conf"));
            };
            self.scram(password()?, sasl::SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(end_point)).await?;
        }
        loop {
            match self.read().await? {
                Message::AuthenticationOk => {}
                Message::AuthenticationCleartextPassword => {
                    let password = password()?;
                    self.say(|output| frontend::password_message(password.as_bytes(), output)).await?;
                }
                Message::AuthenticationMd5Password(body) => {
                    let hash = md5_hash(user.as_bytes(), password()?.as_bytes(), body.salt());
                    self.say(|output| frontend::password_message(hash.as_bytes(), output)).await?;
                }
                // Every server that offers the variant with channel binding accepts this one too.
                Message::AuthenticationSasl(_) => self.scram(password()?, sasl::SCRAM_SHA_256, sasl::ChannelBinding::unsupported()).await?,
                Message::ReadyForQuery(_) => return Ok(()),
                _ => return Err(Trouble::unexpected("an authentication method that is not supported")),
            }
        }
    }

    async fn scram(&mut self, password: &str, mechanism: &str, binding: sasl::ChannelBinding) -> Result<(), Trouble> {
        let mut scram = sasl::ScramSha256::new(password.as_bytes(), binding);
        self.say(|output| frontend::sasl_initial_response(mechanism, scram.message(), output)).await?;
        let Message::AuthenticationSaslContinue(body) = self.read().await? else {
            return Err(Trouble::unexpected("SCRAM was not continued"));
        };
        scram.update(body.data())?;
        self.say(|output| frontend::sasl_response(scram.message(), output)).await?;
        let Message::AuthenticationSaslFinal(body) = self.read().await? else {
            return Err(Trouble::unexpected("SCRAM was not finished"));
        };
        Ok(scram.finish(body.data())?)
    }

    /// A physical replication connection cannot run SQL, and `in_hot_standby` needs PostgreSQL 14. The login turns
    /// `default_transaction_read_only` off, which leaves recovery as the only cause of a read-only transaction.
    async fn is_in_recovery(&mut self) -> Result<bool, Trouble> {
        let row = self.ask("SHOW transaction_read_only").await?.unwrap_or_default();
        Ok(row.first().and_then(Option::as_deref) != Some(b"off"))
    }

    /// Runs a command; the values of its last row.
    async fn ask(&mut self, command: &str) -> Result<Option<RowValues>, Trouble> {
        self.say(|output| frontend::query(command, output)).await?;
        let mut last = None;
        loop {
            match self.read().await? {
                Message::DataRow(body) => {
                    last = Some(values(body.buffer()).ok_or_else(|| Trouble::unexpected("a torn row"))?);
                }
                Message::ReadyForQuery(_) => return Ok(last),
                _ => {}
            }
        }
    }
}

/// The values of a data row: a length and that many bytes each; length -1 is NULL.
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

/// What the server says in an error response: a list of a kind and a zero-terminated text each.
fn refusal(frame: &[u8]) -> Trouble {
    let field = |kind: u8| {
        frame
            .split(|byte| *byte == 0)
            .find_map(|field| field.strip_prefix(&[kind]))
            .map(|text| String::from_utf8_lossy(text).into_owned())
            .unwrap_or_default()
    };
    Trouble::Refused { code: field(b'C'), message: field(b'M') }
}

fn socket(directory: &Path, port: u16) -> std::path::PathBuf {
    directory.join(format!(".s.PGSQL.{port}"))
}

#[cfg(test)]
mod tests {
    use dcs_core::Deadline;
    use std::time::Duration;

    use super::{Readiness, Trouble, knock, refusal, values};
    use crate::postgres::connection::Target;
    use crate::settings::Credentials;

    #[test]
    fn rows_and_errors_are_taken_apart() {
        assert_eq!(values(b"\0\0\0\x02hi\xff\xff\xff\xff"), Some(vec![Some(b"hi".to_vec()), None]));
        assert_eq!(values(b"\0\0\0\x09hi"), None);
        let Trouble::Refused { code, message } = refusal(b"SFATAL\0C57P03\0Mgo away\0\0") else { panic!("not refused") };
        assert_eq!((code.as_str(), message.as_str()), ("57P03", "go away"));
    }

    #[tokio::test]
    async fn nobody_answers_on_an_unused_port() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        drop(listener);
        let target = Target::new("127.0.0.1", port, &Credentials::default(), "postgres");
        assert_eq!(knock(&target, Deadline::after(Duration::from_secs(5))).await, Readiness::Silent);
    }
}
