//! Classifies Consul's error responses and transport failures.
//!
//! One table maps HTTP status and message to a [`Class`] (the cause) and a [`Fate`] (whether a write was applied). Consul uses 500 for
//! unrelated failures and 409 for every rejected transaction, so the message is matched too. These messages are unchanged since 0.7.

use dcs_core::{BoxError, Error, ErrorKind, Fate, chain};

/// The store's name in the configuration, in errors and in logs.
pub(crate) const STORE: &str = "consul";

/// The cause of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Consul is temporarily unavailable or unreachable.
    Unavailable,
    /// The session does not exist.
    SessionGone,
    /// The requested session TTL is outside Consul's limits.
    TtlRefused,
    /// The ACL token lacks the permission or does not exist.
    Denied,
    /// The response has an unexpected format.
    Malformed,
    /// Consul will never accept this request, or the endpoint is not Consul.
    Misconfigured,
}

/// A failed request, with its classification.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) class: Class,
    pub(crate) fate: Fate,
    pub(crate) cause: BoxError,
}

/// HTTP status (`None` matches any), lowercase substring of the message, failure class, and whether a write was applied.
type Row = (Option<u16>, &'static str, Class, Fate);

/// The classification rules. The first matching row wins.
const TABLE: &[Row] = &[
    // Consul's messages, sent with 500, with 4xx since 1.14, or in a transaction response. The trailing quote is matched too, so that a
    // proxy's message about its own sessions does not count.
    (None, "invalid session ttl '", Class::TtlRefused, Fate::NotApplied),
    (None, "invalid session \"", Class::SessionGone, Fate::NotApplied),
    (None, "acl not found", Class::Denied, Fate::NotApplied),
    (None, "permission denied", Class::Denied, Fate::NotApplied),
    // Consul checks these conditions before it applies a write.
    (Some(500), "no cluster leader", Class::Unavailable, Fate::NotApplied),
    (Some(500), "no path to datacenter", Class::Misconfigured, Fate::NotApplied),
    (Some(500), "missing check", Class::Unavailable, Fate::NotApplied),
    (Some(500), "missing node registration", Class::Unavailable, Fate::NotApplied),
    (Some(500), "is in critical state", Class::Unavailable, Fate::NotApplied),
    (None, "lock delay", Class::Unavailable, Fate::NotApplied),
    // By status.
    (Some(400), "", Class::Misconfigured, Fate::NotApplied),
    (Some(401), "", Class::Denied, Fate::NotApplied),
    (Some(403), "", Class::Denied, Fate::NotApplied),
    (Some(405), "", Class::Misconfigured, Fate::NotApplied),
    (Some(413), "", Class::Misconfigured, Fate::NotApplied),
    (Some(429), "", Class::Unavailable, Fate::NotApplied),
    // Anything else: proxies, 500 during an election, 404 from a server that is not Consul.
    (None, "", Class::Unavailable, Fate::Unknown),
];

fn classify(status: u16, text: &str) -> (Class, Fate) {
    let text = text.to_ascii_lowercase();
    TABLE
        .iter()
        .find(|(row, part, ..)| row.is_none_or(|row| row == status) && text.contains(part))
        .map_or((Class::Unavailable, Fate::Unknown), |(_, _, class, fate)| (*class, *fate))
}

/// Maximum number of characters of a response body quoted in an error.
const MAX_EXCERPT_CHARS: usize = 300;

impl Failure {
    /// Classifies an unexpected response by its status and body.
    pub(crate) fn from_response(status: u16, text: &str) -> Self {
        let (class, fate) = classify(status, text);
        let excerpt = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let excerpt: String = excerpt.chars().take(MAX_EXCERPT_CHARS).collect();
        let hint = match status {
            300..=399 => "; check `consul.url` and `consul.scheme`",
            401 | 403 => "; check `consul.token`",
            404 => "; perhaps this is not Consul",
            _ => "",
        };
        let separator = if excerpt.is_empty() { "" } else { ": " };
        Self { class, fate, cause: format!("HTTP status {status}{separator}{excerpt}{hint}").into() }
    }

    /// Classifies a transaction that Consul rolled back with the message `text`.
    pub(crate) fn rolled_back(text: &str) -> Self {
        let (class, _) = classify(409, text);
        Self { class, fate: Fate::NotApplied, cause: format!("the transaction was rolled back: {text}").into() }
    }

    /// Classifies a transport error: the response is missing or incomplete.
    pub(crate) fn transport(error: reqwest::Error) -> Self {
        // If the connection could not be established, the request was never sent.
        let (class, fate) = match (error.is_connect(), error.is_builder()) {
            (true, _) => (Class::Unavailable, Fate::NotApplied),
            (_, true) => (Class::Misconfigured, Fate::NotApplied),
            _ => (Class::Unavailable, Fate::Unknown),
        };
        let text = chain(&error.without_url());
        let hint = match text.as_str() {
            text if text.contains("CertificateRequired") => "; Consul requires a client certificate: set `consul.cert` and `consul.key`",
            text if text.contains("fatal alert") => "; Consul may have rejected the client certificate",
            text if text.contains("InvalidContentType") => "; Consul may not use TLS on this port",
            _ => "",
        };
        Self { class, fate, cause: format!("{text}{hint}").into() }
    }

    /// The request timed out, so its outcome is unknown.
    pub(crate) fn timeout(cause: impl Into<BoxError>) -> Self {
        Self { class: Class::Unavailable, fate: Fate::Unknown, cause: cause.into() }
    }

    /// The request failed before it was sent.
    pub(crate) fn never_sent(cause: impl Into<BoxError>) -> Self {
        Self { class: Class::Unavailable, fate: Fate::NotApplied, cause: cause.into() }
    }

    /// The local configuration is invalid.
    pub(crate) fn settings(cause: impl Into<BoxError>) -> Self {
        Self { class: Class::Misconfigured, fate: Fate::NotApplied, cause: cause.into() }
    }

    /// The response has an unexpected format.
    pub(crate) fn malformed(cause: impl Into<BoxError>) -> Self {
        Self { class: Class::Malformed, fate: Fate::Unknown, cause: cause.into() }
    }

    /// Converts the failure into a [`dcs_core::Error`].
    pub(crate) fn into_error(self, operation: &'static str) -> Error {
        let kind = match self.class {
            Class::Unavailable => ErrorKind::Unavailable,
            Class::SessionGone => ErrorKind::HandleGone,
            Class::Denied => ErrorKind::Denied,
            Class::Malformed => ErrorKind::Malformed,
            Class::TtlRefused | Class::Misconfigured => ErrorKind::Misconfigured,
        };
        let Self { fate, cause, .. } = self;
        Error { kind, fate, operation, store: STORE, source: Some(cause) }
    }
}

/// Flattens a local error and its sources into one line, for use as a failure's cause.
pub(crate) fn in_one_line(error: &(dyn std::error::Error + 'static)) -> BoxError {
    chain(error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The statuses and bodies are those of Consul 1.8.7, unless noted otherwise.
    #[test]
    fn error_responses_map_to_expected_class_and_fate() {
        use Fate::{NotApplied, Unknown};
        let cases = [
            (500, "Invalid Session TTL '5000000000', must be between [10s=24h0m0s]", Class::TtlRefused, NotApplied),
            // 1.14 and newer
            (400, "Invalid Session TTL '5000000000', must be between [10s=24h0m0s]", Class::TtlRefused, NotApplied),
            (500, "invalid session \"aaaaaaaa-0000-0000-0000-000000000000\"", Class::SessionGone, NotApplied),
            (500, "rpc error making call: invalid session \"aaaaaaaa-0000-0000-0000-000000000000\"", Class::SessionGone, NotApplied),
            (403, "ACL not found", Class::Denied, NotApplied),
            (500, "rpc error making call: ACL not found", Class::Denied, NotApplied),
            (403, "Permission denied", Class::Denied, NotApplied),
            (403, "Permission denied: Missing service:write on demo", Class::Denied, NotApplied),
            (500, "rpc error making call: Permission denied", Class::Denied, NotApplied),
            (500, "No cluster leader", Class::Unavailable, NotApplied),
            (500, "rpc error making call: No cluster leader", Class::Unavailable, NotApplied),
            (500, "No path to datacenter", Class::Misconfigured, NotApplied),
            (500, "Missing check 'nope' registration", Class::Unavailable, NotApplied),
            (500, "Check 'serfHealth' is in critical state", Class::Unavailable, NotApplied),
            (500, "rpc error making call: leadership lost while committing log", Class::Unavailable, Unknown),
            (500, "rpc error making call: EOF", Class::Unavailable, Unknown),
            (500, "rpc error making call: rpc error making call: stream closed", Class::Unavailable, Unknown),
            (400, "Failed to parse body: unexpected EOF", Class::Misconfigured, NotApplied),
            (400, "Client sent an HTTP request to an HTTPS server.", Class::Misconfigured, NotApplied),
            (400, "Request decode failed: json: unknown field \"TLSServerName\"", Class::Misconfigured, NotApplied),
            (405, "method POST not allowed", Class::Misconfigured, NotApplied),
            (
                413,
                "Request body(524289 bytes) too large, max size: 524288 bytes. See https://www.consul.io/docs/agent/options.html#kv_max_value_size.",
                Class::Misconfigured,
                NotApplied,
            ),
            (429, "Your IP is issuing too many concurrent connections, please rate limit your calls", Class::Unavailable, NotApplied),
            (503, "rate limit exceeded, try again later or against a different server", Class::Unavailable, Unknown),
            // Proxies
            (401, "<html><body>Unauthorized</body></html>", Class::Denied, NotApplied),
            (404, "<html><body><h1>404 Not Found</h1>nginx</body></html>", Class::Unavailable, Unknown),
            (409, "<html>Conflict</html>", Class::Unavailable, Unknown),
            (502, "<html><body><h1>502 Bad Gateway</h1></body></html>", Class::Unavailable, Unknown),
            (504, "<html><body><h1>504 Gateway Time-out</h1></body></html>", Class::Unavailable, Unknown),
            (500, "<html>Invalid session. Please log in.</html>", Class::Unavailable, Unknown),
            (301, "", Class::Unavailable, Unknown),
        ];
        for (status, text, class, fate) in cases {
            let failure = Failure::from_response(status, text);
            assert_eq!((failure.class, failure.fate), (class, fate), "{status} {text}");
        }
    }

    /// Covers the rollback reasons other than a failed condition.
    #[test]
    fn rolled_back_transaction_is_never_reported_as_applied() {
        let cases = [
            ("invalid session \"aaaaaaaa-0000-0000-0000-000000000000\"", Class::SessionGone),
            ("Permission denied", Class::Denied),
            ("failed to lock key \"service/demo/leader\" due to lock delay", Class::Unavailable),
            ("something new", Class::Unavailable),
        ];
        for (text, class) in cases {
            let failure = Failure::rolled_back(text);
            assert_eq!((failure.class, failure.fate), (class, Fate::NotApplied), "{text}");
        }
    }

    #[test]
    fn failure_class_maps_to_error_kind() {
        let kinds = [
            (Class::Unavailable, ErrorKind::Unavailable),
            (Class::SessionGone, ErrorKind::HandleGone),
            (Class::TtlRefused, ErrorKind::Misconfigured),
            (Class::Denied, ErrorKind::Denied),
            (Class::Malformed, ErrorKind::Malformed),
            (Class::Misconfigured, ErrorKind::Misconfigured),
        ];
        for (class, kind) in kinds {
            let error = Failure { class, fate: Fate::Unknown, cause: "why".into() }.into_error("renew the leader lock");
            assert_eq!((error.kind, error.store), (kind, "consul"));
            assert!(error.chain().ends_with(": why"), "{}", error.chain());
        }
    }

    #[test]
    fn proxy_error_page_is_truncated_to_one_line() {
        let page = format!("<html>\n  <h1>502 Bad Gateway</h1>\n{}</html>", "x".repeat(5000));
        let text = Failure::from_response(502, &page).into_error("load the cluster").chain();
        assert!(text.contains("HTTP status 502: <html> <h1>502 Bad Gateway</h1>") && text.len() < 500, "{text}");
    }
}
