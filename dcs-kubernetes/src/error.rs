//! Classifies API server errors and transport failures.
//!
//! One table maps HTTP status codes to a [`Class`] (what to do next) and a [`Fate`] (whether a write was applied). Two codes prove that an
//! object is absent or has changed, which makes a leader step down. They count only with Kubernetes' own `reason`: an ingress or a starting
//! API server also returns 404.

use std::fmt;
use std::time::Duration;

use dcs_core::{BoxError, Error, ErrorKind, Fate};
use serde::Deserialize;

/// The store's name in the configuration, in errors and in logs.
pub(crate) const STORE: &str = "kubernetes";

/// The category of a failure, which determines how the client reacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// This server is unreachable or unresponsive: try another server.
    NextServer,
    /// The server is temporarily unable to handle the request: wait and retry.
    Busy,
    /// The object has a different resource version than the request expected, or already exists.
    Conflict,
    /// The object does not exist.
    Absent,
    /// The resource version is too old to resume from.
    Expired,
    /// The server rejected the credentials: reload them.
    Unauthenticated,
    /// The client is authenticated but lacks the permission.
    Denied,
    /// The request is invalid, so a retry cannot succeed.
    Refused,
    /// Local settings are wrong.
    Misconfigured,
    /// The response is not one that an API server would send.
    Unexpected,
}

/// A failed request or connection attempt.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) class: Class,
    pub(crate) fate: Fate,
    /// The delay from the server's `Retry-After` header.
    pub(crate) pause: Option<Duration>,
    pub(crate) cause: BoxError,
}

/// An inclusive range of status codes, their failure class, and the outcome of a write.
type Row = (u16, u16, Class, Fate);

/// Classification by status code. The first matching row applies.
const TABLE: &[Row] = &[
    (400, 400, Class::Refused, Fate::NotApplied),
    (401, 401, Class::Unauthenticated, Fate::NotApplied),
    (403, 403, Class::Denied, Fate::NotApplied),
    // No Kubernetes reason: the server lacks this path, possibly only for now.
    (404, 404, Class::Busy, Fate::NotApplied),
    (405, 406, Class::Refused, Fate::NotApplied),
    // A proxy reports a request timeout, but it may have forwarded the request.
    (408, 408, Class::Busy, Fate::Unknown),
    // Without Kubernetes' reason this status is unexpected, so the outcome is unknown.
    (409, 409, Class::Busy, Fate::Unknown),
    (410, 410, Class::Expired, Fate::NotApplied),
    (413, 413, Class::Refused, Fate::NotApplied),
    (415, 415, Class::Refused, Fate::NotApplied),
    (422, 422, Class::Refused, Fate::NotApplied),
    // The request was throttled before it was processed.
    (429, 429, Class::Busy, Fate::NotApplied),
    // An etcd timeout, a failed webhook or a proxy that lost its upstream: the write may already have been applied.
    (500, 500, Class::Busy, Fate::Unknown),
    (501, 501, Class::Refused, Fate::NotApplied),
    (502, 599, Class::Busy, Fate::Unknown),
    (400, 499, Class::Unexpected, Fate::NotApplied),
    (0, u16::MAX, Class::Unexpected, Fate::Unknown),
];

/// Status codes that are definitive only together with this Kubernetes `reason`, and their class in that case.
const DEFINITIVE_REASONS: &[(u16, &str, Class)] =
    &[(404, "NotFound", Class::Absent), (409, "Conflict", Class::Conflict), (409, "AlreadyExists", Class::Conflict)];

/// Classifies an error response by its HTTP status code and `Status` body.
pub(crate) fn classify(code: u16, status: &Status) -> (Class, Fate) {
    let definitive = DEFINITIVE_REASONS.iter().find(|(definitive_code, reason, _)| *definitive_code == code && *reason == status.reason);
    if let (Some((.., class)), "Status") = (definitive, status.kind.as_str()) {
        return (*class, Fate::NotApplied);
    }
    let row = TABLE.iter().find(|(from, to, ..)| (*from..=*to).contains(&code));
    row.map_or((Class::Unexpected, Fate::Unknown), |(_, _, class, fate)| (*class, *fate))
}

/// The Kubernetes `Status` object, found in error responses and in watch `ERROR` events.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    /// Always `Status` in a response from an API server.
    pub(crate) kind: String,
    pub(crate) message: String,
    pub(crate) reason: String,
    pub(crate) code: u16,
}

/// An error response of the server.
#[derive(Debug)]
struct ErrorResponse {
    code: u16,
    status: Status,
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.code)?;
        if !self.status.reason.is_empty() {
            write!(f, " {}", self.status.reason)?;
        }
        if !self.status.message.is_empty() {
            write!(f, ": {}", self.status.message)?;
        }
        Ok(())
    }
}

impl std::error::Error for ErrorResponse {}

/// The maximum number of characters that an error quotes from a body that is not a `Status`.
const MAX_EXCERPT_LENGTH: usize = 200;

impl Failure {
    /// Creates the failure for an error response.
    pub(crate) fn from_response(code: u16, retry_after: Option<&str>, body: &[u8]) -> Self {
        let status: Status = serde_json::from_slice(body).unwrap_or_else(|_| Status {
            message: String::from_utf8_lossy(body).trim().chars().take(MAX_EXCERPT_LENGTH).collect(),
            ..Status::default()
        });
        let (class, fate) = classify(code, &status);
        // `Retry-After` may also hold a date, but API servers never send one.
        let pause = retry_after.and_then(|text| text.trim().parse().ok()).map(Duration::from_secs);
        Self { class, fate, pause, cause: Box::new(ErrorResponse { code, status }) }
    }

    /// Creates a failure for a request that was never sent, for example because connecting failed.
    pub(crate) fn not_sent(cause: impl Into<BoxError>) -> Self {
        Self { class: Class::NextServer, fate: Fate::NotApplied, pause: None, cause: cause.into() }
    }

    /// Creates a failure for a request that may have been sent but received no response.
    pub(crate) fn no_response(cause: impl Into<BoxError>) -> Self {
        Self { class: Class::NextServer, fate: Fate::Unknown, pause: None, cause: cause.into() }
    }

    /// Creates a failure for a success response that cannot be parsed. A write may have been applied.
    pub(crate) fn unexpected(cause: impl Into<BoxError>) -> Self {
        Self { class: Class::Unexpected, fate: Fate::Unknown, pause: None, cause: cause.into() }
    }

    /// Creates a failure for local settings that prevent sending any request.
    pub(crate) fn misconfigured(cause: impl Into<BoxError>) -> Self {
        Self { class: Class::Misconfigured, fate: Fate::NotApplied, pause: None, cause: cause.into() }
    }

    /// Returns whether the same request may succeed after a delay.
    pub(crate) fn is_transient(&self) -> bool {
        self.pause.is_some() || matches!(self.class, Class::NextServer | Class::Busy)
    }

    /// Converts this failure into a `dcs_core` error for `operation`.
    pub(crate) fn into_error(self, operation: &'static str) -> Error {
        let kind = match self.class {
            _ if self.is_transient() => ErrorKind::Unavailable,
            // Callers that expect a conflict or a missing object handle it as a result and do not get here.
            Class::NextServer | Class::Busy | Class::Conflict | Class::Expired => ErrorKind::Unavailable,
            Class::Unauthenticated | Class::Denied => ErrorKind::Denied,
            Class::Absent | Class::Refused | Class::Misconfigured => ErrorKind::Misconfigured,
            Class::Unexpected => ErrorKind::Malformed,
        };
        Error::new(STORE, operation, kind, self.fate).because(self.cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(code: u16, body: &str) -> Failure {
        Failure::from_response(code, None, body.as_bytes())
    }

    /// The codes and reasons match those that `tests/specific` gets from a real server, where a test can provoke them.
    #[test]
    fn api_server_errors_map_to_class_and_fate() {
        use dcs_core::ErrorKind as K;
        let status = |code: u16, reason: &str, message: &str| {
            format!(
                r#"{{"kind":"Status","apiVersion":"v1","metadata":{{}},"status":"Failure","message":"{message}","reason":"{reason}","code":{code}}}"#
            )
        };
        let cases = [
            (400, "BadRequest", "the object provided is unrecognized", Class::Refused, K::Misconfigured, Fate::NotApplied),
            (401, "Unauthorized", "Unauthorized", Class::Unauthenticated, K::Denied, Fate::NotApplied),
            (403, "Forbidden", "endpoints is forbidden: User cannot list resource", Class::Denied, K::Denied, Fate::NotApplied),
            (404, "NotFound", "endpoints not found", Class::Absent, K::Misconfigured, Fate::NotApplied),
            (405, "MethodNotAllowed", "the server does not allow this method", Class::Refused, K::Misconfigured, Fate::NotApplied),
            (406, "NotAcceptable", "only the following media types are accepted", Class::Refused, K::Misconfigured, Fate::NotApplied),
            (409, "Conflict", "the object has been modified", Class::Conflict, K::Unavailable, Fate::NotApplied),
            (409, "AlreadyExists", "endpoints already exists", Class::Conflict, K::Unavailable, Fate::NotApplied),
            (410, "Expired", "too old resource version: 1 (2)", Class::Expired, K::Unavailable, Fate::NotApplied),
            (413, "RequestEntityTooLarge", "limit is 3145728", Class::Refused, K::Misconfigured, Fate::NotApplied),
            (415, "UnsupportedMediaType", "the body was in an unknown format", Class::Refused, K::Misconfigured, Fate::NotApplied),
            (422, "Invalid", "metadata.annotations: Too long", Class::Refused, K::Misconfigured, Fate::NotApplied),
            (429, "TooManyRequests", "too many requests", Class::Busy, K::Unavailable, Fate::NotApplied),
            (500, "InternalError", "etcdserver: request timed out", Class::Busy, K::Unavailable, Fate::Unknown),
            (503, "ServiceUnavailable", "apiserver is shutting down", Class::Busy, K::Unavailable, Fate::Unknown),
            (504, "Timeout", "request did not complete within requested timeout", Class::Busy, K::Unavailable, Fate::Unknown),
        ];
        for (code, reason, message, class, kind, fate) in cases {
            let failure = failure(code, &status(code, reason, message));
            assert_eq!((failure.class, failure.fate), (class, fate), "{code}");
            let error = failure.into_error("test");
            assert_eq!((error.kind, error.fate), (kind, fate), "{code}");
            assert!(error.chain().ends_with(&format!("{code} {reason}: {message}")), "{}", error.chain());
        }
    }

    /// A proxy in front of the API server returns HTML instead of a `Status` object.
    #[test]
    fn proxy_errors_are_classified_by_status_code() {
        let cases = [
            (302, Class::Unexpected, Fate::Unknown),
            (404, Class::Busy, Fate::NotApplied),
            (407, Class::Unexpected, Fate::NotApplied),
            (408, Class::Busy, Fate::Unknown),
            (409, Class::Busy, Fate::Unknown),
            (418, Class::Unexpected, Fate::NotApplied),
            (501, Class::Refused, Fate::NotApplied),
            (502, Class::Busy, Fate::Unknown),
            (599, Class::Busy, Fate::Unknown),
        ];
        for (code, class, fate) in cases {
            let failure = failure(code, "<html><body>Something else</body></html>");
            assert_eq!((failure.class, failure.fate), (class, fate), "{code}");
            assert!(failure.cause.to_string().contains("Something else"));
        }
    }

    #[test]
    fn not_found_and_conflict_require_kubernetes_reason() {
        let bodies = [
            "",
            "404 page not found",
            "{}",
            "[]",
            r#"{"reason":"NotFound"}"#,
            r#"{"reason":"Conflict"}"#,
            r#"{"kind":"Status","status":"Failure"}"#,
            r#"{"kind":"Status","reason":"Injected"}"#,
            r#"{"kind":"Error","reason":"NotFound"}"#,
            r#"{"kind":"Error","reason":"AlreadyExists"}"#,
        ];
        for body in bodies {
            for (code, fate) in [(404, Fate::NotApplied), (409, Fate::Unknown)] {
                let failure = failure(code, body);
                assert_eq!((failure.class, failure.fate), (Class::Busy, fate), "{code} {body}");
                let error = failure.into_error("test");
                assert_eq!((error.kind, error.fate), (ErrorKind::Unavailable, fate), "{code} {body}");
            }
        }
        // A reason is definitive only with its own status code.
        assert_eq!(failure(404, r#"{"kind":"Status","reason":"Conflict"}"#).class, Class::Busy);
        assert_eq!(failure(409, r#"{"kind":"Status","reason":"NotFound"}"#).class, Class::Busy);
    }

    #[test]
    fn retry_after_header_makes_any_status_transient() {
        let failure = Failure::from_response(403, Some("7"), b"");
        assert!(failure.is_transient());
        assert_eq!(failure.pause, Some(Duration::from_secs(7)));
        let error = failure.into_error("test");
        assert_eq!((error.kind, error.fate), (ErrorKind::Unavailable, Fate::NotApplied));
        assert!(!Failure::from_response(403, Some("some day"), b"").is_transient());
    }

    #[test]
    fn only_unsent_requests_count_as_not_applied() {
        assert_eq!(Failure::not_sent("refused").into_error("test").fate, Fate::NotApplied);
        assert_eq!(Failure::no_response("reset").into_error("test").fate, Fate::Unknown);
        let error = Failure::unexpected("not JSON").into_error("test");
        assert_eq!((error.kind, error.fate), (ErrorKind::Malformed, Fate::Unknown));
    }
}
