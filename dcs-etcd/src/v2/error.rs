//! Classifies v2 API failures: one table for etcd's error codes, one for other responses.

use dcs_core::{BoxError, Fate, chain};

use super::response::{Event, Problem, Reply, code};
use crate::failure::{Chain, Class, Failure};
use crate::history::Header;

/// Ranges of etcd error codes (`v2error`): first code, last code, failure class, and whether a write was applied.
const CODES: &[(u32, u32, Class, Fate)] = &[
    // Not a file, not a directory, read-only root, directory not empty: another application's keys conflict with ours.
    (102, 108, Class::Refused, Fate::NotApplied),
    (110, 110, Class::Denied, Fate::NotApplied),
    // Invalid requests. etcd rejects them before it proposes anything to Raft.
    (200, 299, Class::Refused, Fate::NotApplied),
    // "Raft internal error" (timeout, no leader, shutdown) and "During leader election". Another server may succeed.
    (300, 301, Class::NextServer, Fate::Unknown),
    // The server cancelled a watch.
    (400, 400, Class::Busy, Fate::Unknown),
];

/// Ranges of HTTP statuses for bodies not in etcd's format: first, last, failure class, and whether a write was applied.
const STATUSES: &[(u16, u16, Class, Fate)] = &[
    (200, 299, Class::Malformed, Fate::Unknown),
    // Only an unrelated proxy would redirect these requests.
    (300, 399, Class::Misconfigured, Fate::NotApplied),
    (401, 401, Class::Denied, Fate::NotApplied),
    (403, 403, Class::Denied, Fate::NotApplied),
    // This server was started without the v2 API, but the others may serve it.
    (404, 405, Class::NextServer, Fate::NotApplied),
    (408, 408, Class::NextServer, Fate::Unknown),
    (413, 413, Class::TooLarge, Fate::NotApplied),
    (429, 429, Class::Busy, Fate::NotApplied),
    // This includes a TLS server's response to a plaintext request.
    (400, 499, Class::NextServer, Fate::NotApplied),
    (500, 599, Class::NextServer, Fate::Unknown),
];

/// A response whose body is not in the format of the v2 API.
#[derive(Debug, thiserror::Error)]
#[error("HTTP status {status}{}{text}{hint}", if text.is_empty() { "" } else { ": " })]
struct Foreign {
    status: u16,
    text: String,
    hint: &'static str,
}

/// The hint for a response that indicates a server without the v2 API.
const WITHOUT_V2: &str =
    "\n\nhint: etcd serves the v2 API only with `--enable-v2`, and etcd 3.6 removed it; use the section `etcd3` for the v3 API";

/// Parses a complete response into a reply, or classifies it as a failure.
pub(super) fn read(status: u16, header: Header, body: &[u8]) -> Result<Reply, Failure> {
    if let Ok(event) = serde_json::from_slice::<Event>(body) {
        return Ok(Reply { header, outcome: Ok(event) });
    }
    let Ok(problem) = serde_json::from_slice::<Problem>(body) else { return Err(foreign(status, body)) };
    match problem.error_code {
        code::KEY_NOT_FOUND | code::COMPARE_FAILED | code::KEY_EXISTS | code::INDEX_CLEARED => Ok(Reply { header, outcome: Err(problem) }),
        _ => Err(failure(problem)),
    }
}

/// Classifies an etcd error code that the request did not expect.
pub(super) fn failure(problem: Problem) -> Failure {
    let row = CODES.iter().find(|(from, to, ..)| (*from..=*to).contains(&problem.error_code));
    let (class, fate) = row.map_or((Class::NextServer, Fate::Unknown), |(_, _, class, fate)| (*class, *fate));
    Failure { class, fate, cause: Box::new(problem) }
}

fn foreign(status: u16, body: &[u8]) -> Failure {
    let row = STATUSES.iter().find(|(from, to, ..)| (*from..=*to).contains(&status));
    let (class, fate) = row.map_or((Class::NextServer, Fate::Unknown), |(_, _, class, fate)| (*class, *fate));
    let text: String = String::from_utf8_lossy(body).lines().next().unwrap_or_default().chars().take(200).collect();
    let hint = if matches!(status, 404 | 405) { WITHOUT_V2 } else { "" };
    Failure { class, fate, cause: Box::new(Foreign { status, text, hint }) }
}

/// Classifies an error from the HTTP client. If no connection could be established, the request was not applied.
impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        // Omit the URL: it can be long, and the final error already names the server.
        let error = error.without_url();
        let (class, fate) = match () {
            () if error.is_builder() => (Class::Misconfigured, Fate::NotApplied),
            () if error.is_connect() => (Class::NextServer, Fate::NotApplied),
            () => (Class::Broken, Fate::Unknown),
        };
        let cause: BoxError = Box::new(Chain(chain(&error)));
        Self { class, fate, cause }
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::ErrorKind;

    use super::*;

    fn classify(status: u16, body: &str) -> (ErrorKind, Class, Fate) {
        let failure = read(status, Header::default(), body.as_bytes()).unwrap_err();
        (failure.class.kind(), failure.class, failure.fate)
    }

    /// The bodies are those of etcd 3.4 and 3.5.
    #[test]
    fn error_responses_map_to_expected_class_and_fate() {
        use Class::{Busy, Denied, Malformed, Misconfigured, NextServer, Refused, TooLarge};
        use Fate::{NotApplied, Unknown};
        let error_body =
            |code: u32, message: &str, cause: &str| format!(r#"{{"errorCode":{code},"message":"{message}","cause":"{cause}","index":7}}"#);
        let cases = [
            (403, error_body(102, "Not a file", "/service/demo/leader"), ErrorKind::Unavailable, Refused, NotApplied),
            (400, error_body(104, "Not a directory", "/service"), ErrorKind::Unavailable, Refused, NotApplied),
            (403, error_body(107, "Root is read only", "/"), ErrorKind::Unavailable, Refused, NotApplied),
            (403, error_body(108, "Directory not empty", "/service"), ErrorKind::Unavailable, Refused, NotApplied),
            (
                401,
                error_body(110, "The request requires user authentication", "Insufficient credentials"),
                ErrorKind::Denied,
                Denied,
                NotApplied,
            ),
            (400, error_body(202, "The given TTL in POST form is not a number", "x"), ErrorKind::Unavailable, Refused, NotApplied),
            (400, error_body(209, "Invalid field", "x"), ErrorKind::Unavailable, Refused, NotApplied),
            (500, error_body(300, "Raft Internal Error", "etcdserver: request timed out"), ErrorKind::Unavailable, NextServer, Unknown),
            (500, error_body(300, "Raft Internal Error", "etcdserver: no leader"), ErrorKind::Unavailable, NextServer, Unknown),
            (500, error_body(301, "During Leader Election", ""), ErrorKind::Unavailable, NextServer, Unknown),
            (400, error_body(400, "watcher is cleared due to etcd recovery", ""), ErrorKind::Unavailable, Busy, Unknown),
            (500, error_body(999, "a code of the future", ""), ErrorKind::Unavailable, NextServer, Unknown),
            (404, "404 page not found\n".to_owned(), ErrorKind::Unavailable, NextServer, NotApplied),
            (405, "Method Not Allowed".to_owned(), ErrorKind::Unavailable, NextServer, NotApplied),
            (400, "Client sent an HTTP request to an HTTPS server.\n".to_owned(), ErrorKind::Unavailable, NextServer, NotApplied),
            (401, String::new(), ErrorKind::Denied, Denied, NotApplied),
            (403, "<html>no</html>".to_owned(), ErrorKind::Denied, Denied, NotApplied),
            (301, String::new(), ErrorKind::Misconfigured, Misconfigured, NotApplied),
            (408, String::new(), ErrorKind::Unavailable, NextServer, Unknown),
            (413, "http: request body too large".to_owned(), ErrorKind::Misconfigured, TooLarge, NotApplied),
            (429, String::new(), ErrorKind::Unavailable, Busy, NotApplied),
            (500, "boom".to_owned(), ErrorKind::Unavailable, NextServer, Unknown),
            (502, "<html>bad gateway</html>".to_owned(), ErrorKind::Unavailable, NextServer, Unknown),
            (503, String::new(), ErrorKind::Unavailable, NextServer, Unknown),
            (200, "<html>welcome</html>".to_owned(), ErrorKind::Malformed, Malformed, Unknown),
            (200, r#"{"action":"set","no"#.to_owned(), ErrorKind::Malformed, Malformed, Unknown),
        ];
        for (status, body, kind, class, fate) in cases {
            assert_eq!(classify(status, &body), (kind, class, fate), "{status} {body}");
        }
    }

    #[test]
    fn expected_error_codes_are_replies_not_failures() {
        for code in [100, 101, 105, 401] {
            let body = format!(r#"{{"errorCode":{code},"message":"no","index":7}}"#);
            let reply = read(412, Header::default(), body.as_bytes()).unwrap();
            assert_eq!(reply.outcome.unwrap_err().error_code, code);
        }
    }

    #[test]
    fn plain_404_hints_that_v2_is_disabled() {
        let failure = read(404, Header::default(), b"404 page not found\n").unwrap_err();
        let text = failure.cause.to_string();
        assert!(text.contains("--enable-v2") && text.contains("`etcd3`"), "{text}");
    }
}
