//! A proxy for etcd's gRPC and HTTP APIs that injects responses to selected requests.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use dcs_core::BoxError;
use dcs_core::conformance::proxy::Listener;
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::sync::watch;

/// A response to inject in place of the server's.
#[derive(Clone, Debug)]
pub(crate) struct FakeResponse {
    /// The HTTP status.
    pub(crate) status: u16,
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: String,
}

impl FakeResponse {
    /// Creates a gRPC error status.
    pub(crate) fn grpc(code: i32, message: &str) -> Self {
        let headers =
            vec![("content-type", "application/grpc".to_owned()), ("grpc-status", code.to_string()), ("grpc-message", message.to_owned())];
        Self { status: 200, headers, body: String::new() }
    }

    /// Creates a plain HTTP response.
    pub(crate) fn http(status: u16, body: &str) -> Self {
        Self { status, headers: Vec::new(), body: body.to_owned() }
    }
}

/// Whether the intercepted request reaches the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The server never receives the request.
    Dropped,
    /// The server executes the request, and its response is discarded.
    Done,
}

#[derive(Clone, Debug)]
struct Fault {
    /// A substring of the request's method and path, e.g. `/etcdserverpb.KV/Txn`.
    part: String,
    request: Delivery,
    response: FakeResponse,
}

/// The proxy. It serves connections until it is dropped.
#[derive(Debug)]
pub(crate) struct FaultProxy {
    listener: Listener,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    server: SocketAddr,
    fault: Mutex<Option<Fault>>,
    /// The number of faults injected so far.
    done: Mutex<usize>,
    /// Incrementing this number closes all existing connections.
    generation: watch::Sender<u64>,
}

impl FaultProxy {
    pub(crate) async fn start(server: SocketAddr) -> Self {
        let shared = Shared { server, fault: Mutex::new(None), done: Mutex::new(0), generation: watch::Sender::new(0) };
        let shared = Arc::new(shared);
        let serving = Arc::clone(&shared);
        let listener = Listener::start(move |client| serve(client, Arc::clone(&serving))).await.expect("a free port");
        Self { listener, shared }
    }

    /// Returns the address that clients connect to.
    pub(crate) fn host(&self) -> String {
        self.listener.address().to_string()
    }

    /// Injects `response` for the next request whose method and path contain `part`.
    pub(crate) fn inject_next(&self, part: &str, request: Delivery, response: &FakeResponse) {
        *lock(&self.shared.fault) = Some(Fault { part: part.to_owned(), request, response: response.clone() });
    }

    /// Closes all connections, which forces clients to reopen their streams.
    pub(crate) fn break_connections(&self) {
        self.shared.generation.send_modify(|generation| *generation += 1);
    }

    /// Cancels any pending fault. Returns whether the last scheduled fault was injected.
    pub(crate) fn stop(&self) -> bool {
        lock(&self.shared.fault).take().is_none()
    }

    /// Returns the number of faults injected so far.
    pub(crate) fn done(&self) -> usize {
        *lock(&self.shared.done)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    fn take_fault(&self, request: &Request<Incoming>) -> Option<Fault> {
        let line = format!("{} {}", request.method(), request.uri());
        let mut fault = lock(&self.fault);
        let found = fault.take_if(|fault| line.contains(&fault.part));
        if found.is_some() {
            *lock(&self.done) += 1;
        }
        found
    }
}

/// Serves one client connection, forwarding its requests to the server.
async fn serve(stream: TcpStream, shared: Arc<Shared>) {
    let mut generation = shared.generation.subscribe();
    let now = *generation.borrow_and_update();
    let server = shared.server;
    let service = service_fn(move |request| forward(request, server, Arc::clone(&shared)));
    // Detect HTTP/2 by its connection preface.
    let mut preface = [0; 3];
    if !matches!(stream.peek(&mut preface).await, Ok(1..)) {
        return;
    }
    let io = TokioIo::new(stream);
    let serving = async {
        if &preface == b"PRI" {
            let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new()).serve_connection(io, service).await;
        } else {
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(io, service).await;
        }
    };
    tokio::select! {
        () = serving => {}
        _ = generation.wait_for(|generation| *generation != now) => {}
    }
}

async fn forward(request: Request<Incoming>, server: SocketAddr, shared: Arc<Shared>) -> Result<Response<ProxyBody>, BoxError> {
    let fault = shared.take_fault(&request);
    if let Some(Fault { request: Delivery::Dropped, response, .. }) = &fault {
        return build_response(response);
    }
    let io = TokioIo::new(TcpStream::connect(server).await?);
    let response = if request.version() == hyper::Version::HTTP_2 {
        let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await?;
        tokio::spawn(connection);
        sender.send_request(request).await?
    } else {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
        tokio::spawn(connection);
        sender.send_request(request).await?
    };
    let Some(fault) = fault else { return Ok(response.map(ProxyBody::Forwarded)) };
    let mut body = response.into_body();
    while matches!(std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await, Some(Ok(_))) {}
    build_response(&fault.response)
}

fn build_response(injected: &FakeResponse) -> Result<Response<ProxyBody>, BoxError> {
    let mut headers = HeaderMap::new();
    for (name, value) in &injected.headers {
        headers.insert(*name, value.parse()?);
    }
    let mut response = Response::new(ProxyBody::Injected(Some(injected.body.clone().into())));
    *response.status_mut() = injected.status.try_into()?;
    *response.headers_mut() = headers;
    Ok(response)
}

/// A response body, either forwarded from the server or injected.
enum ProxyBody {
    Forwarded(Incoming),
    Injected(Option<Bytes>),
}

impl Body for ProxyBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match self.get_mut() {
            Self::Forwarded(body) => Pin::new(body).poll_frame(context),
            Self::Injected(bytes) => Poll::Ready(bytes.take().filter(|bytes| !bytes.is_empty()).map(|bytes| Ok(Frame::data(bytes)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Forwarded(body) => body.is_end_stream(),
            Self::Injected(bytes) => bytes.as_ref().is_none_or(Bytes::is_empty),
        }
    }
}
