//! The transport of a connection to PostgreSQL: TCP or a Unix socket, TLS, and message framing.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use postgres_protocol::message::backend::{ErrorResponseBody, Message};
use postgres_protocol::message::frontend;
use rustls_pki_types::{CertificateDer, ServerName};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::fallible_iterator::FallibleIterator as _;

use super::target::{HostAddress, Target};
use super::tls::{self, Attempt};

/// The maximum size of a response.
const MAX_RESPONSE_SIZE: usize = 16 << 20;

/// Detects an unreachable server after a minute.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(10)).with_retries(3);

/// The encoded `AuthenticationOk` message.
const AUTHENTICATION_OK: &[u8] = b"R\0\0\0\x08\0\0\0\0";

/// The encoded `CopyBothResponse` with which a WAL sender begins to stream.
const COPY_BOTH: &[u8] = b"W\0\0\0\x07\0\0\0";

trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for S {}

/// Why an exchange with the server failed.
#[derive(Debug)]
pub(super) enum WireError {
    Io(io::Error),
    Refused { code: String, message: String },
}

impl From<io::Error> for WireError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl WireError {
    pub(super) fn unexpected(reason: &str) -> Self {
        Self::Io(io::Error::other(reason.to_owned()))
    }
}

/// A connection that sends and receives protocol messages.
pub(super) struct Wire {
    stream: Box<dyn Stream>,
    input: BytesMut,
    /// The server's certificate, if TLS is used.
    pub(super) certificate: Option<CertificateDer<'static>>,
}

impl Wire {
    pub(super) async fn open(place: &HostAddress, target: &Target, attempt: &Attempt) -> Result<Self, WireError> {
        let from_stream = |stream: Box<dyn Stream>| Self { stream, input: BytesMut::with_capacity(4096), certificate: None };
        let host = match place {
            HostAddress::Socket(directory) => {
                return Ok(from_stream(Box::new(UnixStream::connect(directory.join(format!(".s.PGSQL.{}", target.port))).await?)));
            }
            HostAddress::Host(host) => host,
        };
        let mut stream = dcs_core::names::connect(host, target.port).await?;
        stream.set_nodelay(true)?;
        SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
        let Attempt::Tls { config, required } = attempt else { return Ok(from_stream(Box::new(stream))) };
        if !tls::has_value(&target.tls, "sslnegotiation", "direct") && !offers_tls(&mut stream).await? {
            return if *required {
                Err(WireError::unexpected("the server does not support TLS"))
            } else {
                Ok(from_stream(Box::new(stream)))
            };
        }
        let name = ServerName::try_from(host.clone()).map_err(|_| WireError::unexpected("the host name cannot be used for TLS"))?;
        let stream = tokio_rustls::TlsConnector::from(Arc::clone(config)).connect(name, stream).await.map_err(explain_handshake)?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first().cloned());
        Ok(Self { certificate, ..from_stream(Box::new(stream)) })
    }

    pub(super) async fn send(&mut self, encode: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<(), WireError> {
        let mut output = BytesMut::new();
        encode(&mut output)?;
        self.stream.write_all(&output).await?;
        Ok(self.stream.flush().await?)
    }

    /// Shuts TLS down cleanly, so that the server does not log a connection reset.
    pub(super) async fn close(mut self) {
        // The server may have closed the connection first.
        let _ = self.stream.shutdown().await;
    }

    /// Returns the next message. An `ErrorResponse` becomes an error, and notices are skipped.
    pub(super) async fn read(&mut self) -> Result<Message, WireError> {
        loop {
            if self.input.starts_with(COPY_BOTH) {
                let _ = self.input.split_to(COPY_BOTH.len());
            }
            // The parser does not support `CopyBothResponse`, but checks a message's tag only once the message is complete.
            match Message::parse(&mut self.input)? {
                Some(Message::ErrorResponse(body)) => return Err(refusal(&body)?),
                Some(Message::NoticeResponse(_) | Message::ParameterStatus(_) | Message::BackendKeyData(_)) => {}
                Some(message) => return Ok(message),
                None if self.input.len() > MAX_RESPONSE_SIZE => return Err(WireError::unexpected("response exceeds the size limit")),
                None => {
                    self.input.reserve(4096);
                    if self.stream.read_buf(&mut self.input).await? == 0 {
                        return Err(WireError::Io(io::ErrorKind::UnexpectedEof.into()));
                    }
                }
            }
        }
    }

    /// Hands a connection that has just been authenticated to the SQL client.
    pub(super) fn into_session(self) -> Session {
        let mut unread = BytesMut::from(AUTHENTICATION_OK);
        unread.extend_from_slice(&self.input);
        Session { stream: self.stream, unread, has_read: false }
    }
}

async fn offers_tls(stream: &mut TcpStream) -> io::Result<bool> {
    let mut hello = BytesMut::new();
    frontend::ssl_request(&mut hello);
    stream.write_all(&hello).await?;
    Ok(stream.read_u8().await? == b'S')
}

/// Adds a hint to a handshake error about the server settings that OpenSSL supports and rustls does not.
fn explain_handshake(error: io::Error) -> io::Error {
    use rustls::{AlertDescription as Alert, Error};
    let hint = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(
            Error::AlertReceived(Alert::HandshakeFailure | Alert::ProtocolVersion | Alert::InsufficientSecurity)
            | Error::PeerIncompatible(_),
        ) => {
            "; the agent needs TLS 1.2 or later, an ECDHE cipher with AES-GCM or ChaCha20, and the curve X25519, P-256, P-384 or P-521: \
             check the server's ssl_max_protocol_version, ssl_ciphers, ssl_ecdh_curve and key type"
        }
        _ => "",
    };
    io::Error::new(error.kind(), format!("TLS handshake failed: {error}{hint}"))
}

fn refusal(body: &ErrorResponseBody) -> io::Result<WireError> {
    let field = |kind: u8| {
        let found = body.fields().find(|field| Ok(field.type_() == kind))?;
        io::Result::Ok(found.map(|field| String::from_utf8_lossy(field.value_bytes()).into_owned()).unwrap_or_default())
    };
    Ok(WireError::Refused { code: field(b'C')?, message: field(b'M')? })
}

/// An authenticated connection that appears to the SQL client as a new connection with `trust` authentication. The client's startup
/// message, which is all that it writes before its first read, is discarded.
pub(super) struct Session {
    stream: Box<dyn Stream>,
    unread: BytesMut,
    has_read: bool,
}

impl AsyncRead for Session {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.has_read = true;
        if self.unread.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Session {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.has_read { Pin::new(&mut self.stream).poll_write(context, data) } else { Poll::Ready(Ok(data.len())) }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_response_yields_code_and_message() {
        let mut input = BytesMut::from(&b"E\0\0\0\x1cSFATAL\0C57P03\0Mgo away\0\0"[..]);
        let Ok(Some(Message::ErrorResponse(body))) = Message::parse(&mut input) else { panic!("no error response") };
        let Ok(WireError::Refused { code, message }) = refusal(&body) else { panic!("not refused") };
        assert_eq!((code.as_str(), message.as_str()), ("57P03", "go away"));
    }
}
