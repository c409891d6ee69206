//! A failed request: what to do next, and whether it was applied. Each protocol's `error.rs` classifies its responses.

use std::fmt;

use dcs_core::{BoxError, Error, ErrorKind, Fate};

/// The category of a failure, which determines how the client retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// This server is currently unusable: try another one.
    NextServer,
    /// The connection broke: try another server.
    Broken,
    /// The cluster is busy or has no leader yet: back off and retry.
    Busy,
    /// The auth token is missing, invalid or expired: get a new one and retry.
    Token,
    /// Authentication is disabled: continue without a token.
    AuthOff,
    /// The lease does not exist.
    LeaseGone,
    /// The credentials were rejected permanently.
    Denied,
    /// The request or response exceeds a size limit.
    TooLarge,
    /// etcd rejected the request, and retrying within this call will not help.
    Refused,
    /// The local configuration is wrong, or the peer does not speak this protocol.
    Misconfigured,
    /// The response has an unexpected format.
    Malformed,
}

impl Class {
    /// Returns the error kind that the store's caller sees.
    pub(crate) const fn kind(self) -> ErrorKind {
        match self {
            Self::NextServer | Self::Broken | Self::Busy | Self::Refused | Self::AuthOff => ErrorKind::Unavailable,
            Self::LeaseGone => ErrorKind::HandleGone,
            Self::Token | Self::Denied => ErrorKind::Denied,
            Self::TooLarge | Self::Misconfigured => ErrorKind::Misconfigured,
            Self::Malformed => ErrorKind::Malformed,
        }
    }
}

/// A failed request or connection attempt, with its classification.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) class: Class,
    pub(crate) fate: Fate,
    pub(crate) cause: BoxError,
}

/// An error and its sources, flattened into one message without duplicates.
#[derive(Debug)]
pub(crate) struct Chain(pub(crate) String);

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Chain {}

impl Failure {
    /// No connection could be established, so the request was not sent.
    pub(crate) fn unreachable(cause: impl Into<BoxError>) -> Self {
        Self { class: Class::NextServer, fate: Fate::NotApplied, cause: cause.into() }
    }

    /// Appends a likely cause to the message.
    pub(crate) fn with_hint(self, reason: &str) -> Self {
        let cause = Box::new(Chain(format!("{}; {reason}", self.cause)));
        Self { cause, ..self }
    }

    /// The connection broke or timed out with a request in flight, so the outcome is unknown.
    pub(crate) fn lost(cause: impl Into<BoxError>) -> Self {
        Self { class: Class::NextServer, fate: Fate::Unknown, cause: cause.into() }
    }

    /// Converts the failure into a [`dcs_core::Error`].
    pub(crate) fn into_error(self, store: &'static str, operation: &'static str) -> Error {
        let Self { class, fate, cause } = self;
        Error { kind: class.kind(), fate, operation, store, source: Some(cause) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_class_maps_to_error_kind() {
        let kinds = [
            (Class::NextServer, ErrorKind::Unavailable),
            (Class::Broken, ErrorKind::Unavailable),
            (Class::Busy, ErrorKind::Unavailable),
            (Class::Refused, ErrorKind::Unavailable),
            (Class::AuthOff, ErrorKind::Unavailable),
            (Class::LeaseGone, ErrorKind::HandleGone),
            (Class::Token, ErrorKind::Denied),
            (Class::Denied, ErrorKind::Denied),
            (Class::TooLarge, ErrorKind::Misconfigured),
            (Class::Misconfigured, ErrorKind::Misconfigured),
            (Class::Malformed, ErrorKind::Malformed),
        ];
        for (class, kind) in kinds {
            let failure = Failure { class, fate: Fate::Unknown, cause: "why".into() };
            let error = failure.into_error("etcd3", "renew the leader lock");
            assert_eq!((error.kind, error.fate, error.store), (kind, Fate::Unknown, "etcd3"));
            assert!(error.chain().ends_with(": why"), "{}", error.chain());
        }
    }
}
