//! Two background tasks, one for the objects and one for the pods: list, then watch.
//!
//! ```text
//!   list ──► watch from its version ──► events, bookmarks ──► (end, silence, another server) ──► watch from there
//!    ▲                                        │
//!    └──────── 410, any other error ◄─────────┘
//! ```
//!
//! A frozen server keeps its connections open, so a watch that is silent for longer than the bookmark interval is reopened at its last
//! version. No event is lost; if that version is too old, the task lists again.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::{Deadline, ErrorKind, Moment};
use serde::Deserialize;
use serde_json::Value;

use crate::cache::Kind;
use crate::client::{ApiRequest, next_chunk};
use crate::error::{Class, Failure, Status, classify};
use crate::object::{List, Metadata, Object, version_number};
use crate::shared::Shared;

/// How long a watch may be silent before it is reopened. Servers send a bookmark every minute.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The minimum `timeoutSeconds` of a watch request. Jitter extends it to at most twice as long.
const WATCH_LIFETIME: Duration = Duration::from_secs(300);
/// The delay after a failure. Jitter extends it to at most twice as long, so that clients do not all retry at the same time.
const PAUSE: Duration = Duration::from_secs(1);
/// The delay before reopening a watch that ended without any event.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
/// The maximum length of one event line. An object in etcd is at most 1.5 MiB.
const MAX_LINE_LENGTH: usize = 16 << 20;

/// A watch event, sent as one line of JSON.
#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    kind: String,
    object: Value,
}

/// The payload of a `BOOKMARK` event, which carries only a resource version.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Bookmark {
    metadata: Metadata,
}

/// How a watch ended.
enum End {
    /// Resume from this version.
    At { version: String, received_event: bool },
    /// The version is too old, or the cache was found stale: list again.
    ListAgain,
}

/// Keeps the cache up to date until the task is aborted.
pub(crate) async fn run(shared: Arc<Shared>, kind: Kind) {
    // When the current series of failures began, and whether a warning has been logged for it.
    let mut failing: Option<(Moment, bool)> = None;
    loop {
        let listed = shared.cache.times_listed(kind);
        let outcome = list_and_watch(&shared, kind).await;
        if shared.cache.times_listed(kind) != listed {
            failing = None;
        }
        if let Err(failure) = outcome {
            let now = shared.clock.now();
            let (since, warned) = *failing.get_or_insert((now, false));
            if !warned && now - since > shared.timing().ttl {
                tracing::warn!(error = %failure.cause, ?kind, "cannot watch the cluster; the cached state may be stale");
                failing = Some((since, true));
            }
            // Cap the requested delay at one cycle: lock decisions depend on this cache.
            let pause = failure.pause.unwrap_or_default().min(shared.timing().loop_wait).max(PAUSE + shared.jitter.upto(PAUSE));
            let denied = failure.class == Class::Denied;
            let error = failure.into_error("watch the cluster");
            tracing::debug!(error = error.chain(), ?kind, "the watch failed; listing again");
            if !denied || shared.cache.is_listed() != Ok(true) {
                let message = error.source.as_deref().map_or_else(String::new, |cause| dcs_core::chain(cause));
                shared.cache.record_list_error(kind, error.kind, message);
            }
            sleep_unless_stale(&shared, pause).await;
        }
    }
}

/// Sleeps, but wakes early if the cache is found stale.
async fn sleep_unless_stale(shared: &Shared, pause: Duration) {
    let mut relist = shared.relist.subscribe();
    tokio::select! {
        () = tokio::time::sleep(pause) => {}
        _ = relist.changed() => {}
    }
}

async fn list_and_watch(shared: &Shared, kind: Kind) -> Result<(), Failure> {
    let mut version = list(shared, kind, Deadline::after(shared.timing().retry_timeout)).await?;
    let rollbacks = shared.detector.count();
    // After a rollback, `version` is ahead of the server, and a watch from that version would wait silently.
    while shared.detector.count() == rollbacks {
        match watch(shared, kind, &version, rollbacks).await {
            Ok(End::At { version: at, received_event }) => {
                version = at;
                if !received_event {
                    tokio::time::sleep(SHORT_PAUSE).await;
                }
            }
            Ok(End::ListAgain) => return Ok(()),
            Err(failure) if failure.class == Class::Denied => {
                // With permission to list but not to watch, poll once per cycle.
                shared.once.log("watch", || {
                    tracing::warn!(error = %failure.cause, ?kind, "watching is forbidden; polling with list requests instead, which increases the API server's load");
                });
                sleep_unless_stale(shared, shared.timing().loop_wait).await;
                return Ok(());
            }
            // A lost connection loses no events: resume at another server.
            Err(failure) if failure.class == Class::NextServer => {
                tracing::debug!(error = %failure.cause, ?kind, "cannot start the watch; retrying");
                tokio::time::sleep(SHORT_PAUSE + shared.jitter.upto(PAUSE)).await;
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

/// Lists a collection from the server into the cache. Returns the resource version to watch from.
pub(crate) async fn list(shared: &Shared, kind: Kind, deadline: Deadline) -> Result<String, Failure> {
    let (list, requested_at) = fetch(shared, kind, deadline).await?;
    let version = list.metadata.resource_version.clone();
    shared.cache.replace(kind, list, requested_at);
    Ok(version)
}

/// Lists a collection from the server and checks the list for a rollback. Also returns when the list was requested.
pub(crate) async fn fetch(shared: &Shared, kind: Kind, deadline: Deadline) -> Result<(List, Moment), Failure> {
    let request = ApiRequest::get(shared.paths.list(kind));
    loop {
        let (baseline, requested_at) = (shared.baseline(kind), shared.clock.now());
        let list: List = shared.client.call(&request, deadline).await?;
        if shared.accept_list(kind, &baseline, &list) {
            return Ok((list, requested_at));
        }
    }
}

async fn watch(shared: &Shared, kind: Kind, from: &str, rollbacks: u64) -> Result<End, Failure> {
    let mut switches = shared.client.switches();
    let mut relist = shared.relist.subscribe();
    let timing = shared.timing();
    let lifetime = WATCH_LIFETIME + shared.jitter.upto(WATCH_LIFETIME);
    let request = ApiRequest::get(format!(
        "{}&watch=true&allowWatchBookmarks=true&resourceVersion={from}&timeoutSeconds={}",
        shared.paths.list(kind),
        lifetime.as_secs()
    ));
    let opening = shared.client.open(&request, Deadline::after(timing.retry_timeout));
    let mut body = tokio::select! {
        body = opening => body?,
        _ = relist.changed() => return Ok(End::ListAgain),
    };
    let _watch_guard = shared.cache.mark_watch_open(kind);
    let mut reader = Reader { shared, kind, rollbacks, version: from.to_owned(), received_event: false, line: Vec::new() };
    loop {
        let chunk = tokio::select! {
            chunk = tokio::time::timeout(IDLE_TIMEOUT, next_chunk(&mut body)) => chunk,
            // A server that does not respond to other requests will not send events either.
            _ = switches.changed() => return Ok(reader.end()),
            _ = relist.changed() => return Ok(End::ListAgain),
        };
        match chunk {
            Ok(Some(Ok(chunk))) => {
                if let Some(end) = reader.take(&chunk)? {
                    return Ok(end);
                }
            }
            // End of stream, a broken connection and an idle timeout all resume from the last version.
            Ok(Some(Err(_)) | None) | Err(_) => return Ok(reader.end()),
        }
    }
}

/// Splits the watch stream into events and applies them to the cache.
struct Reader<'a> {
    shared: &'a Shared,
    kind: Kind,
    /// The rollback count when the watch was opened.
    rollbacks: u64,
    version: String,
    received_event: bool,
    line: Vec<u8>,
}

impl Reader<'_> {
    fn end(self) -> End {
        End::At { version: self.version, received_event: self.received_event }
    }

    fn take(&mut self, chunk: &[u8]) -> Result<Option<End>, Failure> {
        self.line.extend_from_slice(chunk);
        while let Some(length) = self.line.iter().position(|byte| *byte == b'\n') {
            let rest = self.line.split_off(length + 1);
            let line = std::mem::replace(&mut self.line, rest);
            if let Some(end) = self.event(&line)? {
                return Ok(Some(end));
            }
        }
        if self.line.len() > MAX_LINE_LENGTH {
            return Err(Failure::unexpected("a watch event is too long"));
        }
        Ok(None)
    }

    fn event(&mut self, line: &[u8]) -> Result<Option<End>, Failure> {
        if line.trim_ascii().is_empty() {
            return Ok(None);
        }
        if self.shared.detector.count() != self.rollbacks {
            return Ok(Some(End::ListAgain));
        }
        let event: Event = serde_json::from_slice(line).map_err(Failure::unexpected)?;
        self.received_event = true;
        match event.kind.as_str() {
            "ADDED" | "MODIFIED" => {
                let (object, version) = object(event.object)?;
                self.shared.record_change(self.rollbacks, self.kind, &object);
                self.shared.cache.apply_event(self.kind, object);
                self.reached(&version);
            }
            "DELETED" => {
                let (object, version) = object(event.object)?;
                self.shared.cache.remove(self.kind, &object);
                self.reached(&version);
            }
            "BOOKMARK" => {
                let bookmark: Bookmark = serde_json::from_value(event.object).map_err(Failure::unexpected)?;
                self.reached(&bookmark.metadata.resource_version);
            }
            "ERROR" => {
                let message = event.object.to_string();
                let status: Status = serde_json::from_value(event.object).unwrap_or_default();
                tracing::debug!(code = status.code, reason = status.reason, kind = ?self.kind, "the API server ended the watch: {}", status.message);
                return match classify(status.code, &status).0 {
                    Class::Expired => Ok(Some(End::ListAgain)),
                    _ => Err(Failure::from_response(status.code, None, message.as_bytes())),
                };
            }
            // Ignore unknown event types: they carry no object state that this client can use.
            _ => {}
        }
        Ok(None)
    }

    /// Records that the cache includes all events up to `version`.
    fn reached(&mut self, version: &str) {
        if !version.is_empty() {
            self.version = version.to_owned();
            self.shared.cache.reported(self.kind, version_number(version));
        }
    }
}

/// Parses an event's object, and returns it with its resource version.
fn object(object: Value) -> Result<(Object, String), Failure> {
    let object: Object = serde_json::from_value(object).map_err(Failure::unexpected)?;
    let version = object.metadata.resource_version.clone();
    Ok((object, version))
}

/// Waits until both lists have arrived.
///
/// # Errors
///
/// Returns the list error immediately if it is permanent, and otherwise when the deadline expires.
pub(crate) async fn both_listed(shared: &Shared, deadline: Deadline) -> Result<(), Failure> {
    let mut changes = shared.cache.changes();
    loop {
        changes.borrow_and_update();
        let problem = match shared.cache.is_listed() {
            Ok(true) => return Ok(()),
            Ok(false) => None,
            // A permanent rejection; anything else may be transient.
            Err((ErrorKind::Denied, message)) => return Err(denied(message)),
            Err((ErrorKind::Misconfigured, message)) => return Err(Failure::misconfigured(message)),
            Err((_, message)) => Some(message),
        };
        if deadline.bound("the list of the cluster's objects", changes.changed()).await.is_err() {
            let message = problem.unwrap_or_else(|| "the cluster's objects could not be listed in time".to_owned());
            return Err(Failure::not_sent(message));
        }
    }
}

fn denied(message: String) -> Failure {
    Failure { class: Class::Denied, fate: dcs_core::Fate::NotApplied, pause: None, cause: message.into() }
}
