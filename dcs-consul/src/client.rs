//! The HTTP client for the Consul endpoint: connection, timeouts, token and TLS.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::tls::{ClientTls, TlsError, Verify};
use dcs_core::{Deadline, Timing, answer};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderValue};

use crate::config::{Access, Config, Mode};
use crate::error::{Failure, in_one_line};

/// The characters to percent-encode in a path. Slashes are kept, because they separate the segments of a key.
const PATH_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');

/// The characters to percent-encode in a query value or a single path segment.
const SEGMENT_ENCODE_SET: &AsciiSet = &PATH_ENCODE_SET.add(b'/');

/// Minimum timeout for one attempt, if the deadline allows it.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum response size. One response must be able to hold all keys of a cluster.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// A client for one Consul endpoint. Clones share connections and settings.
#[derive(Clone, Debug)]
pub(crate) struct Client(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    endpoint: String,
    dc: Option<String>,
    timing: Mutex<Timing>,
    access: Mutex<Access>,
    token_changes: AtomicU64,
    /// Built lazily from the current `access` and `timing`.
    http: Mutex<Option<reqwest::Client>>,
}

/// An HTTP request to Consul.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    method: Method,
    /// The path after `/v1/`, including any query string.
    path: String,
    body: Option<Vec<u8>>,
    limit: Timeout,
}

/// The timeout of a request.
#[derive(Clone, Copy, Debug)]
enum Timeout {
    /// The per-attempt timeout, a fraction of `retry_timeout`.
    Attempt,
    /// The timeout of a blocking query, which Consul holds open until a change occurs or its wait time elapses.
    Blocking(Duration),
}

/// An HTTP response with any status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The `X-Consul-Index` header. If it is missing, the response may not have come from Consul.
    pub(crate) index: Option<u64>,
    /// `X-Consul-KnownLeader: false`: the server has no Raft leader, so its data may be stale.
    pub(crate) leaderless: bool,
    pub(crate) body: Vec<u8>,
}

impl Response {
    /// Converts an unexpected response into a failure, classified by status and body.
    pub(crate) fn failure(&self) -> Failure {
        Failure::from_response(self.status, &self.text())
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Parses the body as JSON.
    pub(crate) fn json<T: serde::de::DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_slice(&self.body).map_err(|problem| Failure::malformed(format!("{problem} in `{}`", self.excerpt())))
    }

    /// Returns the first 100 characters of the body on one line, for error messages.
    pub(crate) fn excerpt(&self) -> String {
        self.text().split_whitespace().collect::<Vec<_>>().join(" ").chars().take(100).collect()
    }
}

/// Strips the leading slash, which Consul's keys and prefixes do not have.
pub(crate) fn without_slash(key: &str) -> &str {
    key.strip_prefix('/').unwrap_or(key)
}

/// Percent-encodes one path segment.
pub(crate) fn encode_segment(text: &str) -> String {
    utf8_percent_encode(text, SEGMENT_ENCODE_SET).to_string()
}

impl Request {
    pub(crate) fn get(path: &str) -> Self {
        Self::new(Method::GET, path)
    }

    pub(crate) fn put(path: &str) -> Self {
        Self::new(Method::PUT, path)
    }

    /// Creates a request. `path` must already be percent-encoded.
    pub(crate) fn new(method: Method, path: &str) -> Self {
        Self { method, path: path.to_owned(), body: None, limit: Timeout::Attempt }
    }

    /// Creates a request to the key-value API, percent-encoding `key`.
    pub(crate) fn of_key(method: Method, key: &str) -> Self {
        Self::new(method, &format!("kv/{}", utf8_percent_encode(without_slash(key), PATH_ENCODE_SET)))
    }

    pub(crate) fn with_body(mut self, body: Vec<u8>) -> Self {
        self.body = Some(body);
        self
    }

    /// Appends `name` to the query string. Consul treats a flag as true if it is present, regardless of its value.
    pub(crate) fn flag(mut self, name: &str) -> Self {
        self.path.push(if self.path.contains('?') { '&' } else { '?' });
        self.path.push_str(name);
        self
    }

    pub(crate) fn parameter(self, name: &str, value: &str) -> Self {
        self.flag(&format!("{name}={}", utf8_percent_encode(value, SEGMENT_ENCODE_SET)))
    }

    pub(crate) fn mode(self, mode: Mode) -> Self {
        match mode {
            Mode::Default => self,
            Mode::Consistent => self.flag("consistent"),
            Mode::Stale => self.flag("stale"),
        }
    }

    /// Waits up to `wait` for a change after `index`. Consul adds up to a sixteenth as jitter.
    pub(crate) fn blocking(self, index: u64, wait: Duration) -> Self {
        let request = self.parameter("index", &index.to_string()).parameter("wait", &format!("{}ms", wait.as_millis()));
        Self { limit: Timeout::Blocking(wait + (wait / 15).max(Duration::from_secs(1))), ..request }
    }
}

impl Client {
    pub(crate) fn new(config: &Config, timing: Timing) -> Self {
        Self(Arc::new(Shared {
            endpoint: config.endpoint.clone(),
            dc: config.dc.clone(),
            timing: Mutex::new(timing),
            access: Mutex::new(config.access.clone()),
            token_changes: AtomicU64::default(),
            http: Mutex::default(),
        }))
    }

    pub(crate) fn endpoint(&self) -> &str {
        &self.0.endpoint
    }

    pub(crate) fn timing(&self) -> Timing {
        *lock(&self.0.timing)
    }

    pub(crate) fn set_timing(&self, timing: Timing) {
        let before = std::mem::replace(&mut *lock(&self.0.timing), timing);
        if before != timing {
            // reqwest fixes its timeouts when a client is built, so the client must be rebuilt.
            lock(&self.0.http).take();
        }
    }

    /// The consistency of relaxed reads.
    pub(crate) fn mode(&self) -> Mode {
        lock(&self.0.access).mode
    }

    /// Returns how many times the ACL token has changed.
    pub(crate) fn token_changes(&self) -> u64 {
        self.0.token_changes.load(Ordering::Relaxed)
    }

    /// Switches to a new token and certificates. If they are unusable, nothing changes.
    pub(crate) async fn set_access(&self, access: Access) -> Result<(), TlsError> {
        if access == *lock(&self.0.access) && self.is_plain() {
            return Ok(());
        }
        if !self.is_plain() {
            let settings = access.tls.clone();
            let built = tokio::task::spawn_blocking(move || settings.config()).await;
            built.map_or(Ok(()), |built| built.map(drop))?;
        }
        let token = access.token.clone();
        let before = std::mem::replace(&mut *lock(&self.0.access), access);
        if before.token != token {
            self.0.token_changes.fetch_add(1, Ordering::Relaxed);
        }
        lock(&self.0.http).take();
        Ok(())
    }

    fn is_plain(&self) -> bool {
        self.0.endpoint.starts_with("http:")
    }

    /// Returns the deadline for one attempt: a third of `retry_timeout`, but at least a second. There is only one endpoint, so an
    /// operation gets three attempts against it.
    pub(crate) fn attempt_deadline(&self, deadline: Deadline) -> Deadline {
        deadline.at_most((self.timing().retry_timeout / 3).max(MIN_ATTEMPT_TIMEOUT))
    }

    /// Sends one request to the configured datacenter, without retrying. Returns `Ok` for any HTTP status.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection if a response is outstanding.
    pub(crate) async fn call(&self, request: Request, deadline: Deadline) -> Result<Response, Failure> {
        let request = match &self.0.dc {
            Some(dc) => request.parameter("dc", dc),
            None => request,
        };
        self.call_agent(request, deadline).await
    }

    /// Like [`Self::call`], but without the `dc` parameter, which does not apply to the agent API.
    pub(crate) async fn call_agent(&self, request: Request, deadline: Deadline) -> Result<Response, Failure> {
        let limit = match request.limit {
            Timeout::Attempt => self.attempt_deadline(deadline),
            Timeout::Blocking(limit) => deadline.at_most(limit),
        };
        let response = limit.bound("Consul", async {
            let http = self.http().await?;
            let response = self.send(&http, request).await;
            if response.is_err() && !self.is_plain() {
                // The certificates may have been replaced on disk: the next connection rereads them.
                lock(&self.0.http).take();
            }
            response
        });
        response.await.map_err(Failure::timeout)?
    }

    async fn send(&self, http: &reqwest::Client, request: Request) -> Result<Response, Failure> {
        let url = format!("{}/v1/{}", self.0.endpoint, request.path);
        let mut headers = HeaderMap::new();
        let token = lock(&self.0.access).token.clone();
        if let Some(token) = token {
            let mut value =
                HeaderValue::try_from(token).map_err(|_| Failure::settings("`consul.token` cannot be sent in an HTTP header"))?;
            value.set_sensitive(true);
            headers.insert("X-Consul-Token", value);
        }
        let mut builder = http.request(request.method, url).headers(headers);
        if let Some(body) = request.body {
            builder = builder.header(CONTENT_TYPE, "application/json").body(body);
        }
        let mut response = builder.send().await.map_err(Failure::transport)?;
        let header = |name: &str| response.headers().get(name)?.to_str().ok();
        let index = header("X-Consul-Index").and_then(|index| index.parse().ok());
        let leaderless = header("X-Consul-KnownLeader") == Some("false");
        let status = response.status().as_u16();
        let mut body = Vec::new();
        while let Some(piece) = response.chunk().await.map_err(Failure::transport)? {
            answer::extend(&mut body, &piece, MAX_RESPONSE_BYTES).map_err(Failure::malformed)?;
        }
        Ok(Response { status, index, leaderless, body })
    }

    async fn http(&self) -> Result<reqwest::Client, Failure> {
        if let Some(http) = &*lock(&self.0.http) {
            return Ok(http.clone());
        }
        let tls =
            if self.is_plain() { ClientTls { verify: Verify::Nothing, ..ClientTls::default() } } else { lock(&self.0.access).tls.clone() };
        let timing = self.timing();
        let built = tokio::task::spawn_blocking(move || build_client(&tls, timing)).await.map_err(Failure::timeout)??;
        *lock(&self.0.http) = Some(built.clone());
        Ok(built)
    }
}

/// Builds the reqwest client. Blocks while it reads the certificate files.
fn build_client(tls: &ClientTls, timing: Timing) -> Result<reqwest::Client, Failure> {
    let config = tls.config().map_err(|error| Failure::settings(in_one_line(&error)))?;
    // Detect a dead peer before the keys expire, even if only a blocking query uses the connection.
    let idle = timing.loop_wait + timing.retry_timeout;
    let interval = (timing.ttl.saturating_sub(idle) / 3).max(Duration::from_secs(1));
    reqwest::Client::builder()
        .user_agent(concat!("Quorate/", env!("CARGO_PKG_VERSION")))
        .tls_backend_preconfigured(config)
        .redirect(reqwest::redirect::Policy::none())
        .no_proxy()
        .dns_resolver(dcs_core::names::HttpResolver::default())
        // Leave time to try another address if the host name resolves to several and the first is unreachable.
        .connect_timeout((timing.retry_timeout / 6).max(MIN_ATTEMPT_TIMEOUT))
        .tcp_keepalive(idle)
        .tcp_keepalive_interval(interval)
        .tcp_keepalive_retries(3)
        .tcp_user_timeout(timing.ttl)
        .build()
        .map_err(|error| Failure::settings(in_one_line(&error)))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_encoded_and_flags_have_no_value() {
        let request = Request::of_key(Method::GET, "/service/my scope/members/ö?#%/a").flag("recurse").mode(Mode::Stale);
        assert_eq!(request.path, "kv/service/my%20scope/members/%C3%B6%3F%23%25/a?recurse&stale");
        let request = Request::of_key(Method::PUT, "/a").parameter("dc", "x&y/z").blocking(7, Duration::from_secs(30));
        assert_eq!(request.path, "kv/a?dc=x%26y%2Fz&index=7&wait=30000ms");
    }

    #[test]
    fn non_json_response_is_quoted_in_the_error() {
        let response = Response { status: 200, index: None, leaderless: false, body: b"<html>\n<title>Log in</title>".to_vec() };
        let failure = response.json::<Vec<u64>>().unwrap_err();
        let text = failure.into_error("load the cluster").chain();
        assert!(text.contains("invalid response") && text.contains("`<html> <title>Log in</title>`"), "{text}");
    }
}
