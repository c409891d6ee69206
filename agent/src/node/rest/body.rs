//! Reads a request body as a JSON object.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, StatusCode};
use serde_json::{Map, Value};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::reply::Reply;
use crate::format::bounded;

/// The maximum size of a request body, in bytes.
pub(crate) const MAX_BODY: usize = 4 << 20;

/// Whether a request may come without a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// A non-empty object is required.
    Required,
    /// A missing body counts as an empty object.
    Optional,
}

/// Reads the body, which must arrive within `limit`. The error is the page to respond with.
pub(super) async fn read_object(headers: &HeaderMap, body: Body, presence: Presence, limit: Duration) -> Result<Map<String, Value>, Reply> {
    let required = presence == Presence::Required;
    if !headers.contains_key(CONTENT_LENGTH) {
        return if required {
            Err(Reply::error_page(StatusCode::LENGTH_REQUIRED, "The request needs a body and a Content-Length"))
        } else {
            Ok(Map::new())
        };
    }
    match content_length(headers) {
        None => return Err(bad_request("Content-Length is not a number")),
        Some(0) => return if required { Err(bad_request("The request needs a body")) } else { Ok(Map::new()) },
        Some(length) if length > MAX_BODY => return Err(too_large()),
        Some(_) => {}
    }
    let bytes = match tokio::time::timeout(limit, to_bytes(body, MAX_BODY)).await {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(_)) => return Err(bad_request("The body ended early")),
        Err(_) => return Err(Reply::error_page(StatusCode::REQUEST_TIMEOUT, "The body did not arrive in time")),
    };
    bounded::check(&bytes).map_err(|excess| Reply::error_page(StatusCode::PAYLOAD_TOO_LARGE, format!("The body has {excess}")))?;
    match serde_json::from_slice(&bytes) {
        Ok(Value::Object(object)) if required && object.is_empty() => Err(bad_request("The body is an empty JSON object")),
        Ok(Value::Object(object)) => Ok(object),
        Ok(_) => Err(bad_request("The body is not a JSON object")),
        Err(problem) => Err(bad_request(&format!("The body is not JSON: {problem}"))),
    }
}

fn content_length(headers: &HeaderMap) -> Option<usize> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.trim().parse().ok()
}

/// Limits the memory used by concurrent requests. Large requests queue before their bodies are read.
#[derive(Debug)]
pub(super) struct Budget(Semaphore);

impl Budget {
    /// Bodies up to this size never wait.
    const SMALL: usize = 2 << 10;
    /// The total budget, in bytes. A body of this size can reach the limit on JSON values, so it is served alone.
    const TOTAL: u32 = 256 << 10;
    /// Replaces `SMALL` for failsafe and router requests, which keep the cluster available. They hold no parsed JSON while they wait.
    const URGENT: usize = 128 << 10;

    pub(super) fn new() -> Self {
        Self(Semaphore::new(Self::TOTAL as usize))
    }

    /// Waits at most `limit` for a request's share of the budget. The caller holds the permit until the response is ready.
    pub(super) async fn admit(&self, headers: &HeaderMap, is_urgent: bool, limit: Duration) -> Result<Option<SemaphorePermit<'_>>, Reply> {
        let length = content_length(headers).unwrap_or_default();
        let exempt = if is_urgent { Self::URGENT } else { Self::SMALL };
        if length <= exempt || length > MAX_BODY {
            return Ok(None);
        }
        let share = u32::try_from(length).unwrap_or(u32::MAX).min(Self::TOTAL);
        match tokio::time::timeout(limit, self.0.acquire_many(share)).await {
            Ok(Ok(share)) => Ok(Some(share)),
            _ => Err(Reply::error_page(StatusCode::SERVICE_UNAVAILABLE, "Other large requests are in progress; retry the request")),
        }
    }
}

fn bad_request(explanation: &str) -> Reply {
    Reply::error_page(StatusCode::BAD_REQUEST, explanation)
}

fn too_large() -> Reply {
    Reply::error_page(StatusCode::PAYLOAD_TOO_LARGE, format!("The body has more than {MAX_BODY} bytes"))
}
