//! Serves accepted connections.
//!
//! Each connection has its own task, starting with the TLS handshake, so a slow client blocks no other. The number of connections is
//! limited, so that clients cannot exhaust the file descriptors that the agent needs to keep its leader lock.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use axum_server::accept::Accept;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::app::App;
use super::auth::Caller;
use super::connection_limit::{ConnectionLimiter, ConnectionSlot};
use super::{routes, socket};
use crate::client::peers::STARTING;
use crate::config::RestTimeouts;

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Turns accepted sockets into connections.
#[derive(Clone, Debug)]
pub(super) struct Acceptor {
    tls: Arc<RwLock<Option<Arc<rustls::ServerConfig>>>>,
    timeouts: Arc<RwLock<RestTimeouts>>,
    limiter: Arc<ConnectionLimiter>,
}

impl Acceptor {
    pub(super) fn new(tls: Option<Arc<rustls::ServerConfig>>, timeouts: RestTimeouts) -> Self {
        Self { tls: Arc::new(RwLock::new(tls)), timeouts: Arc::new(RwLock::new(timeouts)), limiter: ConnectionLimiter::new() }
    }

    /// Returns the current TLS configuration.
    pub(super) fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.tls.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets the TLS configuration for new connections; `None` means plain HTTP.
    pub(super) fn set_tls(&self, tls: Option<Arc<rustls::ServerConfig>>) {
        *self.tls.write().unwrap_or_else(PoisonError::into_inner) = tls;
    }

    fn timeouts(&self) -> RestTimeouts {
        *self.timeouts.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the timeouts. A wait that is already in progress keeps its old timeout.
    pub(super) fn set_timeouts(&self, timeouts: RestTimeouts) {
        *self.timeouts.write().unwrap_or_else(PoisonError::into_inner) = timeouts;
    }
}

/// Times the wait for a request's headers, which is the only use of a timer in hyper's HTTP/1 server.
///
/// hyper fixes its timeout when the listener starts. This timer uses the current setting instead, so that a reload needs no new listener.
pub(super) struct HeadTimer(pub(super) Acceptor);

impl HeadTimer {
    fn start(&self) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep(self.0.timeouts().request)
    }
}

impl Timer for HeadTimer {
    fn sleep(&self, _: Duration) -> Pin<Box<dyn Sleep>> {
        self.start()
    }

    #[expect(clippy::disallowed_types, reason = "hyper's trait has this signature")]
    fn sleep_until(&self, _: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        self.start()
    }
}

impl Accept<TcpStream, Connection> for Acceptor {
    type Stream = Transport;
    type Service = Connection;
    type Future = BoxFuture<io::Result<(Transport, Connection)>>;

    fn accept(&self, stream: TcpStream, mut connection: Connection) -> Self::Future {
        let (tls, limit) = (self.tls(), self.timeouts().handshake);
        let limiter = Arc::clone(&self.limiter);
        Box::pin(async move {
            let slot = limiter.acquire().await.ok_or_else(|| io::Error::other("too many connections"))?;
            connection.slot = Some(Arc::clone(&slot));
            socket::prepare(&stream)?;
            let stream = Evictable { stream, slot };
            let Some(tls) = tls else { return Ok((Transport::Plain(stream), connection)) };
            let handshake = TlsAcceptor::from(tls).accept(stream);
            let stream = match tokio::time::timeout(limit, handshake).await {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => {
                    tracing::debug!("TLS handshake with {} failed: {error}", connection.caller.address);
                    return Err(error);
                }
                Err(_) => return Err(io::ErrorKind::TimedOut.into()),
            };
            connection.caller.has_certificate = stream.get_ref().1.peer_certificates().is_some();
            Ok((Transport::Tls(Box::new(stream)), connection))
        })
    }
}

/// The service that handles the requests of one connection.
#[derive(Clone)]
pub(super) struct Connection {
    /// `None` while the agent waits for a Raft majority.
    app: Option<Arc<App>>,
    caller: Caller,
    slot: Option<Arc<ConnectionSlot>>,
}

impl Connection {
    pub(super) fn new(app: Option<Arc<App>>, address: SocketAddr) -> Self {
        let caller = Caller { address: address.ip().to_canonical(), has_certificate: false };
        Self { app, caller, slot: None }
    }
}

impl tower::Service<Request<Incoming>> for Connection {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Incoming>) -> Self::Future {
        let (app, caller, slot) = (self.app.clone(), self.caller, self.slot.clone());
        slot.iter().for_each(|slot| slot.set_idle(false));
        Box::pin(async move {
            let response = match app {
                Some(app) => routes::handle_request(&app, caller, request).await,
                None => startup_response(request.uri().path()),
            };
            slot.iter().for_each(|slot| slot.set_idle(true));
            Ok(response)
        })
    }
}

/// Returns the response during startup: 200 for `/liveness`, and 503 for every other path.
fn startup_response(path: &str) -> Response {
    let status = if path == "/liveness" { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, [(STARTING, "true"), ("connection", "close")]).into_response()
}

/// The byte stream that carries HTTP: plain TCP or TLS.
pub(super) enum Transport {
    Plain(Evictable),
    Tls(Box<TlsStream<Evictable>>),
}

/// A socket that fails when its connection is evicted, in the TLS handshake or later.
pub(super) struct Evictable {
    stream: TcpStream,
    slot: Arc<ConnectionSlot>,
}

impl Evictable {
    /// Fails a pending operation if the connection is evicted. Requests that have already arrived are still read and served.
    fn unless_evicted<T>(&self, cx: &Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_pending() { self.slot.poll_evicted(cx).map(|()| Err(io::ErrorKind::ConnectionAborted.into())) } else { polled }
    }
}

impl AsyncRead for Evictable {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.unless_evicted(cx, polled)
    }
}

impl AsyncWrite for Evictable {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(data)])
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        self.unless_evicted(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl AsyncRead for Transport {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Transport {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, data),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, data),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }

    fn poll_write_vectored(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, data),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, data),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(stream) => stream.is_write_vectored(),
            Self::Tls(stream) => stream.is_write_vectored(),
        }
    }
}
