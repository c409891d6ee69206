//! The HTTP client for the API servers: server selection, timeouts and credentials.
//!
//! The client keeps using one server until it fails. A write gets one attempt per call, because only the caller knows whether a retry is
//! safe. Reads, and requests that certainly reached no server, move to the next server within the call. A timeout closes the request's
//! connection, since HTTP/1 has no other way to cancel, and all idle connections, since they would hang too.
//!
//! Requests use `hyper` directly, because the client of `kube` cannot omit the host name when it connects by address, expose
//! `Retry-After`, or reread a token on demand.

use std::collections::HashSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use dcs_core::{BoxError, Clock, Deadline, Moment, Timing, answer};
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, RETRY_AFTER, USER_AGENT, WARNING};
use http::{HeaderValue, Method, Request, Response, Uri};
use hyper::body::{Body as HttpBody, Incoming};
use hyper_util::client::legacy::Client as Pool;
use hyper_util::rt::TokioExecutor;
use kube::client::Body;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::access::{AccessError, ConnectionSettings};
use crate::config::Access;
use crate::connect::Connector;
use crate::error::{Class, Failure};
use crate::host_client::HostClient;
use crate::object::Object;

/// The minimum timeout of one attempt.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between rereads of credentials and certificates.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum response size, which exceeds any list of pods. A larger response cannot come from an API server.
const MAX_RESPONSE_SIZE: usize = 256 << 20;
/// The path of the Endpoints object that lists the API servers.
const API_SERVERS: &str = "/api/v1/namespaces/default/endpoints/kubernetes";

/// Whether a request modifies the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// A read, which can be retried on another server within the same call.
    None,
    /// A write, which is retried only if it certainly was not applied.
    Write,
}

/// An API request, independent of the server that receives it.
#[derive(Clone, Debug)]
pub(crate) struct ApiRequest {
    pub(crate) method: Method,
    /// Path and query.
    pub(crate) path: String,
    /// The media type and the content of the body.
    pub(crate) body: Option<(&'static str, Bytes)>,
}

impl ApiRequest {
    pub(crate) fn get(path: String) -> Self {
        Self { method: Method::GET, path, body: None }
    }

    fn effect(&self) -> Effect {
        if self.method == Method::GET { Effect::None } else { Effect::Write }
    }
}

/// How the response body is consumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BodyMode {
    /// Read the whole body before the deadline.
    Complete,
    /// Return once the headers arrive, and stream the body.
    Stream,
}

/// The body of a successful response.
enum ResponseBody {
    Complete(Vec<u8>),
    Stream(BodyStream),
}

/// A response body that is still arriving.
pub(crate) enum BodyStream {
    Own(Incoming),
    Host(Body),
}

/// Sends requests to the API servers and fails over between them.
pub(crate) struct Client {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// Changes when the client switches servers, so that watches can follow.
    switched: watch::Sender<u64>,
    /// The credential load in flight. Later attempts wait for it, so a hung credential plugin is not started again for each attempt.
    opening: tokio::sync::Mutex<Option<Opening>>,
    /// Held while the first list of API servers is read.
    reading: tokio::sync::Mutex<()>,
    /// Server warnings that have already been logged.
    warned: Mutex<HashSet<String>>,
}

struct State {
    access: Access,
    retriable: Vec<u16>,
    bypass: bool,
    timing: Timing,
    opened: Option<Opened>,
    /// The API server addresses for `bypass_api_service`. If there are any, the configured server is tried last.
    direct: Vec<String>,
    direct_read_at: Option<Moment>,
    /// The server in use: an index into `direct`, or `direct.len()` for the configured server.
    current: usize,
}

/// The loaded connection settings, and the connection pools that use them.
struct Opened {
    settings: Arc<ConnectionSettings>,
    read_at: Moment,
    by_name: Pool<Connector, Body>,
    by_address: Pool<Connector, Body>,
}

/// A background task that loads the credentials, which may block indefinitely.
struct Opening {
    access: Access,
    task: JoinHandle<Result<ConnectionSettings, AccessError>>,
}

impl Opening {
    fn begin(access: &Access) -> Self {
        let read = access.clone();
        // A credential plugin can block for a long time.
        let task = tokio::task::spawn_blocking(move || ConnectionSettings::open(&read));
        Self { access: access.clone(), task }
    }
}

/// The server and connection pool for one attempt.
struct Target {
    uri: Uri,
    index: usize,
    pool: Pool<Connector, Body>,
    settings: Arc<ConnectionSettings>,
}

impl Client {
    pub(crate) fn new(access: Access, bypass: bool, retriable: Vec<u16>, timing: Timing, clock: Arc<dyn Clock>) -> Self {
        let state = State { access, retriable, bypass, timing, opened: None, direct: Vec::new(), direct_read_at: None, current: 0 };
        Self {
            clock,
            state: Mutex::new(state),
            switched: watch::Sender::new(0),
            opening: tokio::sync::Mutex::default(),
            reading: tokio::sync::Mutex::default(),
            warned: Mutex::default(),
        }
    }

    pub(crate) fn set_timing(&self, timing: Timing) {
        self.state().timing = timing;
    }

    /// Checks that changed `access` settings can be loaded, so that a mistyped path does not replace working connections.
    pub(crate) async fn check_access(&self, access: &Access) -> Result<(), Failure> {
        if access.host_client.is_some() || self.state().access == *access {
            return Ok(());
        }
        let deadline = Deadline::after(self.state().timing.retry_timeout);
        let settings = deadline.bound("read the credentials", Opening::begin(access).task).await.map_err(Failure::not_sent)?;
        settings.map_err(Failure::misconfigured)?.map(drop).map_err(Failure::misconfigured)
    }

    /// Applies reloaded settings. Existing connections stay open until they are no longer needed.
    pub(crate) fn set_access(&self, access: Access, bypass: bool, retriable: Vec<u16>) {
        let mut state = self.state();
        if state.access != access {
            state.access = access;
            state.opened = None;
        }
        state.retriable = retriable;
        if state.bypass != bypass {
            state.bypass = bypass;
            state.direct.clear();
            state.direct_read_at = None;
            state.current = 0;
        }
    }

    /// Returns the `host:port` of the current server, or `None` before the first request.
    pub(crate) fn server(&self) -> Option<String> {
        let state = self.state();
        match state.direct.get(state.current) {
            Some(address) => Some(address.clone()),
            None => state.opened.as_ref()?.settings.server.authority().map(ToString::to_string),
        }
    }

    /// Returns a receiver that is notified when the client abandons an unresponsive server.
    pub(crate) fn switches(&self) -> watch::Receiver<u64> {
        self.switched.subscribe()
    }

    /// Sends a request and parses the response as JSON.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes its connection; a write may have happened.
    pub(crate) async fn call<T: DeserializeOwned>(&self, api_request: &ApiRequest, deadline: Deadline) -> Result<T, Failure> {
        match self.send(api_request, deadline, BodyMode::Complete).await? {
            ResponseBody::Complete(body) => serde_json::from_slice(&body).map_err(Failure::unexpected),
            ResponseBody::Stream(_) => Err(Failure::unexpected("expected a complete response, got a stream")),
        }
    }

    /// Sends a streaming request, and returns the body as soon as the response headers arrive.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes its connection.
    pub(crate) async fn open(&self, api_request: &ApiRequest, deadline: Deadline) -> Result<BodyStream, Failure> {
        match self.send(api_request, deadline, BodyMode::Stream).await? {
            ResponseBody::Stream(body) => Ok(body),
            ResponseBody::Complete(_) => Err(Failure::unexpected("expected a stream, got a complete response")),
        }
    }

    /// Tries the servers in order until one succeeds, or until an error occurs that another server would return as well.
    async fn send(&self, api_request: &ApiRequest, deadline: Deadline, mode: BodyMode) -> Result<ResponseBody, Failure> {
        let host_client = self.state().access.host_client.clone();
        if let Some(client) = host_client {
            return self.send_through(&client, api_request, deadline.at_most(self.attempt_timeout()), mode).await;
        }
        self.ensure_servers_listed(deadline).await?;
        let servers = self.servers();
        let mut tried = 0;
        let mut credentials_reloaded = false;
        loop {
            let target = self.target(deadline).await?;
            let bounds = deadline.at_most(self.attempt_timeout());
            let failure = match self.attempt(api_request, &target, bounds, mode).await {
                Ok(body) => return Ok(body),
                Err(failure) => failure,
            };
            tried += 1;
            match failure.class {
                Class::Unauthenticated if !credentials_reloaded && target.settings.forget_credentials() => {
                    // The token may have been rotated. The rejected request was not applied, so it is safe to retry.
                    credentials_reloaded = true;
                    tried -= 1;
                    self.schedule_reload();
                }
                Class::NextServer => {
                    self.switch_server(&target);
                    let may_repeat = api_request.effect() == Effect::None || failure.fate == dcs_core::Fate::NotApplied;
                    if !may_repeat || tried >= servers || deadline.has_passed() {
                        return Err(failure);
                    }
                    tracing::debug!(server = %target.uri, error = %failure.cause, "the API server does not answer; trying the next one");
                }
                Class::Busy => {
                    self.next_after(target.index);
                    return Err(failure);
                }
                _ => return Err(failure),
            }
        }
    }

    /// Makes one attempt through the host's client, which selects the server and manages the connections.
    async fn send_through(
        &self,
        client: &HostClient,
        api_request: &ApiRequest,
        deadline: Deadline,
        mode: BodyMode,
    ) -> Result<ResponseBody, Failure> {
        let request = finish_request(Request::builder().uri(&api_request.path), api_request)?;
        let response = client.send(request, deadline).await.inspect_err(|_| {
            // The watches may hang on the same server, so they reconnect.
            self.switched.send_modify(|switches| *switches += 1);
        })?;
        self.read_response(response.map(BodyStream::Host), deadline, mode).await
    }

    async fn attempt(
        &self,
        api_request: &ApiRequest,
        target: &Target,
        deadline: Deadline,
        mode: BodyMode,
    ) -> Result<ResponseBody, Failure> {
        let header = target.settings.authorization(&*self.clock);
        let header = deadline.bound("read the credentials", header).await.map_err(Failure::not_sent)?;
        // The token file can be briefly missing during a rotation, so this failure is transient.
        let request = build_request(api_request, &target.uri, header.map_err(Failure::not_sent)?)?;
        let response = match deadline.bound("wait for the API server's response", target.pool.request(request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) if error.is_connect() => return Err(Failure::not_sent(error)),
            Ok(Err(error)) => return Err(Failure::no_response(error)),
            Err(expired) => return Err(Failure::no_response(expired)),
        };
        self.read_response(response.map(BodyStream::Own), deadline, mode).await
    }

    async fn read_response(&self, response: Response<BodyStream>, deadline: Deadline, mode: BodyMode) -> Result<ResponseBody, Failure> {
        self.log_warnings(&response);
        let code = response.status().as_u16();
        if response.status().is_success() {
            let body = response.into_body();
            return match mode {
                BodyMode::Stream => Ok(ResponseBody::Stream(body)),
                BodyMode::Complete => collect(body, deadline).await.map(ResponseBody::Complete),
            };
        }
        let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()).map(str::to_owned);
        // The status code is enough if the body is lost.
        let body = collect(response.into_body(), deadline).await.unwrap_or_default();
        let mut failure = Failure::from_response(code, retry_after.as_deref(), &body);
        // The caller acts on these three classes, so `retriable_http_codes` cannot turn them into retries.
        let is_definitive = matches!(failure.class, Class::Conflict | Class::Absent | Class::Expired);
        if !is_definitive && self.state().retriable.contains(&code) {
            failure.class = Class::Busy;
        }
        Err(failure)
    }

    /// Returns the server for the next attempt. Loads the connection settings first if necessary.
    async fn target(&self, deadline: Deadline) -> Result<Target, Failure> {
        const WHAT: &str = "read the credentials";
        loop {
            if let Some(target) = self.state().target()? {
                return Ok(target);
            }
            let mut opening = deadline.bound(WHAT, self.opening.lock()).await.map_err(Failure::not_sent)?;
            if let Some(target) = self.state().target()? {
                return Ok(target);
            }
            let access = self.state().access.clone();
            opening.take_if(|opening| opening.access != access);
            let begun = opening.get_or_insert_with(|| Opening::begin(&access));
            // After a timeout the task keeps running, and the next attempt waits for the same task.
            let settings = deadline.bound(WHAT, &mut begun.task).await.map_err(Failure::not_sent)?;
            *opening = None;
            let settings = settings.map_err(Failure::misconfigured)?;
            let mut state = self.state();
            if state.access == access {
                let settings = settings.map_err(Failure::misconfigured)?;
                state.opened = Some(state.connections(settings, self.clock.now()));
            }
        }
    }

    /// Returns the timeout of one attempt: `retry_timeout` divided among the servers, or halved to allow two attempts on a single server.
    fn attempt_timeout(&self) -> Duration {
        let state = self.state();
        let parts = u32::try_from(state.direct.len().max(2)).unwrap_or(u32::MAX);
        (state.timing.retry_timeout / parts).max(MIN_ATTEMPT_TIMEOUT)
    }

    fn servers(&self) -> usize {
        self.state().direct.len() + 1
    }

    /// Switches to the next server after `target` failed to respond, and discards all pooled connections.
    fn switch_server(&self, target: &Target) {
        {
            let mut state = self.state();
            let now = self.clock.now();
            // The server's or the client's certificate may have been rotated, so reload the settings.
            if state.opened.as_ref().is_some_and(|opened| now - opened.read_at > MIN_RELOAD_INTERVAL) {
                state.opened = None;
            } else if let Some(opened) = state.opened.take() {
                let read_at = opened.read_at;
                state.opened = Some(state.connections_with(opened.settings, read_at));
            }
        }
        self.next_after(target.index);
        self.switched.send_modify(|switches| *switches += 1);
    }

    fn next_after(&self, index: usize) {
        let mut state = self.state();
        if state.current == index {
            state.current = (index + 1) % (state.direct.len() + 1);
        }
    }

    /// Makes the next attempt reread credentials and certificates.
    fn schedule_reload(&self) {
        let mut state = self.state();
        let read_at = state.opened.as_ref().map(|opened| opened.read_at);
        if read_at.is_some_and(|read_at| self.clock.now() - read_at > MIN_RELOAD_INTERVAL) {
            state.opened = None;
        }
    }

    /// With `bypass_api_service`, fetches the list of API servers before the first request.
    async fn ensure_servers_listed(&self, deadline: Deadline) -> Result<(), Failure> {
        let unknown = || {
            let state = self.state();
            state.bypass && state.direct.is_empty()
        };
        if !unknown() {
            return Ok(());
        }
        // Both watches start at the same time, and only one of them needs to fetch the list.
        let _guard = deadline.bound("read the list of API servers", self.reading.lock()).await.map_err(Failure::not_sent)?;
        if unknown() { self.read_servers(deadline).await } else { Ok(()) }
    }

    /// Refreshes the list of API servers if it is older than `loop_wait`. On failure, the error is only logged and the known servers
    /// stay in use.
    pub(crate) async fn refresh_servers(&self, deadline: Deadline) {
        let due = {
            let state = self.state();
            let age = state.direct_read_at.map(|read_at| self.clock.now() - read_at);
            state.bypass && !state.direct.is_empty() && age.is_none_or(|age| age > state.timing.loop_wait)
        };
        if due && let Err(failure) = self.read_servers(deadline).await {
            tracing::debug!(error = %failure.cause, "cannot list the API servers; keeping the known ones");
        }
    }

    async fn read_servers(&self, deadline: Deadline) -> Result<(), Failure> {
        let api_request = ApiRequest::get(API_SERVERS.to_owned());
        let target = self.target(deadline).await?;
        let bounds = deadline.at_most(self.attempt_timeout());
        let object = match self.attempt(&api_request, &target, bounds, BodyMode::Complete).await {
            Ok(ResponseBody::Complete(body)) => serde_json::from_slice::<Object>(&body).map_err(Failure::unexpected),
            Ok(ResponseBody::Stream(_)) => Err(Failure::unexpected("expected a complete response, got a stream")),
            Err(failure) => Err(failure),
        };
        match object {
            Ok(object) => {
                let mut found = object.addresses_of("https");
                let mut state = self.state();
                state.direct_read_at = Some(self.clock.now());
                found.sort();
                let mut known = state.direct.clone();
                known.sort();
                if found != known && !found.is_empty() {
                    let in_use = state.direct.get(state.current).cloned();
                    fastrand::shuffle(&mut found);
                    tracing::info!(servers = ?found, "connecting to the API servers directly");
                    state.current = found.iter().position(|address| Some(address) == in_use.as_ref()).unwrap_or(0);
                    state.direct = found;
                } else if state.current >= state.direct.len() {
                    // The client fell back to the Service while no API server responded. Return to the direct addresses.
                    state.current = 0;
                }
                Ok(())
            }
            Err(failure) if matches!(failure.class, Class::Denied) => {
                tracing::warn!(
                    error = %failure.cause,
                    "`kubernetes.bypass_api_service` is on, but reading the endpoints `kubernetes` in the namespace `default` is \
                     forbidden; using the API service instead"
                );
                let mut state = self.state();
                state.bypass = false;
                state.direct.clear();
                state.current = 0;
                Ok(())
            }
            Err(failure) => {
                if failure.class == Class::NextServer {
                    self.switch_server(&target);
                }
                Err(failure)
            }
        }
    }

    /// Logs each distinct `Warning` header once. API servers use this header for deprecation notices.
    fn log_warnings(&self, response: &Response<BodyStream>) {
        /// The maximum number of distinct warnings that are logged.
        const MAX_WARNINGS: usize = 100;
        for warning in response.headers().get_all(WARNING) {
            let text = String::from_utf8_lossy(warning.as_bytes()).into_owned();
            let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
            if warned.len() < MAX_WARNINGS && warned.insert(text.clone()) {
                tracing::info!(warning = text, "warning from the API server");
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn target(&self) -> Result<Option<Target>, Failure> {
        let Some(opened) = &self.opened else { return Ok(None) };
        let (uri, pool) = match self.direct.get(self.current) {
            Some(address) => (format!("https://{address}").parse().map_err(Failure::misconfigured)?, &opened.by_address),
            None => (opened.settings.server.clone(), &opened.by_name),
        };
        Ok(Some(Target { uri, index: self.current, pool: pool.clone(), settings: Arc::clone(&opened.settings) }))
    }

    fn connections(&self, settings: ConnectionSettings, read_at: Moment) -> Opened {
        self.connections_with(Arc::new(settings), read_at)
    }

    fn connections_with(&self, settings: Arc<ConnectionSettings>, read_at: Moment) -> Opened {
        let parts = u32::try_from(self.direct.len().max(2)).unwrap_or(u32::MAX);
        let timeout = (self.timing.retry_timeout / parts / 2).max(MIN_ATTEMPT_TIMEOUT);
        let pool = |tls: &Arc<rustls::ClientConfig>, server_name| {
            let connector = Connector { tls: Arc::clone(tls), server_name, timing: self.timing, timeout };
            Pool::builder(TokioExecutor::new()).build(connector)
        };
        let by_name = pool(&settings.tls, settings.server_name.clone());
        let by_address = pool(&settings.tls_by_address, None);
        Opened { by_name, by_address, read_at, settings }
    }
}

fn build_request(api_request: &ApiRequest, server: &Uri, authorization: Option<HeaderValue>) -> Result<Request<Body>, Failure> {
    // The server URL may include a path prefix, for example behind a proxy.
    let base = server.path().trim_end_matches('/');
    let authority = server.authority().ok_or_else(|| Failure::misconfigured("the server's address has no host"))?;
    let scheme = server.scheme_str().unwrap_or("https");
    let uri = format!("{scheme}://{authority}{base}{}", api_request.path);
    let mut builder =
        Request::builder().uri(uri).header(HOST, authority.as_str()).header(USER_AGENT, concat!("quorate/", env!("CARGO_PKG_VERSION")));
    if let Some(authorization) = authorization {
        builder = builder.header(AUTHORIZATION, authorization);
    }
    finish_request(builder, api_request)
}

/// Adds the method and the body of `api_request`.
fn finish_request(builder: http::request::Builder, api_request: &ApiRequest) -> Result<Request<Body>, Failure> {
    let mut builder = builder.method(api_request.method.clone()).header(ACCEPT, "application/json");
    let body = match &api_request.body {
        Some((media, text)) => {
            builder = builder.header(CONTENT_TYPE, *media);
            Body::from(text.clone())
        }
        None => Body::empty(),
    };
    builder.body(body).map_err(Failure::misconfigured)
}

/// Reads a complete response body, up to `MAX_RESPONSE_SIZE` bytes.
async fn collect(mut body: BodyStream, deadline: Deadline) -> Result<Vec<u8>, Failure> {
    let mut collected = Vec::new();
    loop {
        let chunk = deadline.bound("read the response body", next_chunk(&mut body)).await.map_err(Failure::no_response)?;
        match chunk {
            Some(Ok(chunk)) => answer::extend(&mut collected, &chunk, MAX_RESPONSE_SIZE).map_err(Failure::unexpected)?,
            Some(Err(error)) => return Err(Failure::no_response(error)),
            None => return Ok(collected),
        }
    }
}

/// Returns the next data chunk of a body, or `None` at its end.
pub(crate) async fn next_chunk(body: &mut BodyStream) -> Option<Result<Bytes, BoxError>> {
    match body {
        BodyStream::Own(body) => Some(next_data(body).await?.map_err(BoxError::from)),
        BodyStream::Host(body) => Some(next_data(body).await?.map_err(BoxError::from)),
    }
}

async fn next_data<B: HttpBody<Data = Bytes> + Unpin>(body: &mut B) -> Option<Result<Bytes, B::Error>> {
    loop {
        match poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await? {
            Ok(frame) => {
                if let Ok(data) = frame.into_data() {
                    return Some(Ok(data));
                }
            }
            Err(error) => return Some(Err(error)),
        }
    }
}
