//! Maps the client library's errors to store errors.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::tls::TlsError;
use dcs_core::{DeadlineExpired, Error, ErrorKind, Fate};
use zookeeper_client as zk;

/// The name of the store in errors.
pub(crate) const STORE: &str = "zookeeper";

/// The reason that a request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// An error from the client library, or a server error that the library returned.
    #[error(transparent)]
    Client(#[from] zk::Error),
    /// The connection ended while the request was in flight.
    #[error("the connection to {0} was lost")]
    Lost(String),
    /// The server did not respond within the request timeout.
    #[error("no answer from {0} in {1:?}")]
    Silent(String, Duration),
    /// The caller's deadline expired.
    #[error(transparent)]
    Expired(#[from] DeadlineExpired),
    /// Nothing was sent: no server can be reached.
    #[error("no server can be reached: {0}")]
    Unreachable(String),
    /// Nothing was sent: the server list is unavailable.
    #[error("{0}")]
    NoHosts(String),
    /// Nothing was sent: the certificates cannot be used.
    #[error(transparent)]
    Tls(Arc<TlsError>),
    /// The servers rejected the client's credentials.
    #[error("the server refused our credentials (`auth_data`)")]
    Credentials,
    /// The outcome or the lock's ownership is uncertain, for example because the replaced lock node may have been another member's.
    #[error("{0}")]
    Uncertain(&'static str),
    /// The response is incomplete or does not match the request.
    #[error("{0}")]
    Malformed(&'static str),
    /// The request is too large to be sent.
    #[error("the value has {0} bytes; ZooKeeper takes up to 1 MiB in one request (`jute.maxbuffer`)")]
    TooLarge(usize),
}

impl Failure {
    /// Returns the error kind, and whether a write may have been applied.
    pub(crate) fn classify(&self) -> (ErrorKind, Fate) {
        use ErrorKind::{Denied, Malformed, Misconfigured, Unavailable};
        use Fate::{NotApplied, Unknown};
        match self {
            Self::Client(error) => classify(error),
            Self::Lost(_) | Self::Silent(..) | Self::Expired(_) | Self::Uncertain(_) => (Unavailable, Unknown),
            Self::Unreachable(_) | Self::NoHosts(_) => (Unavailable, NotApplied),
            Self::Tls(_) | Self::TooLarge(_) => (Misconfigured, NotApplied),
            Self::Credentials => (Denied, NotApplied),
            Self::Malformed(_) => (Malformed, Unknown),
        }
    }

    /// Returns whether this error is a response from the server, which means that the connection still works.
    pub(crate) fn is_server_response(&self) -> bool {
        match self {
            Self::Client(error) => !matches!(
                error,
                zk::Error::ConnectionLoss
                    | zk::Error::ClientClosed
                    | zk::Error::Timeout
                    | zk::Error::NoHosts
                    | zk::Error::UnexpectedError(_)
                    | zk::Error::UnmarshalError { .. }
                    | zk::Error::Custom(_)
                    | zk::Error::SessionMoved
                    | zk::Error::SessionExpired
                    | zk::Error::AuthFailed
            ),
            _ => false,
        }
    }

    /// Returns whether the server reported the session as expired.
    pub(crate) fn is_expiry(&self) -> bool {
        matches!(self, Self::Client(zk::Error::SessionExpired))
    }

    /// Converts this failure into a `dcs_core` error for `operation`.
    pub(crate) fn during(self, operation: &'static str) -> Error {
        let (kind, fate) = self.classify();
        let error = Error::new(STORE, operation, kind, fate);
        match self {
            Self::Client(zk::Error::Unimplemented) => {
                error.because("the server does not support this request; ZooKeeper 3.6 or newer is required")
            }
            Self::Client(zk::Error::NoAuth) => error.because("the server denies access; see `auth_data`, `cert` and the ACLs of the nodes"),
            failure => error.because(failure),
        }
    }
}

/// Classifies an error of the client library.
fn classify(error: &zk::Error) -> (ErrorKind, Fate) {
    use ErrorKind::{Denied, HandleGone, Malformed, Misconfigured, Unavailable};
    use Fate::{NotApplied, Unknown};
    match error {
        // The server, or the library on its behalf, reports the session as expired. No further request of that session is executed.
        zk::Error::SessionExpired => (HandleGone, NotApplied),
        // The session has moved to another connection, so the server rejects requests on this one.
        zk::Error::SessionMoved => (Unavailable, NotApplied),
        zk::Error::NoAuth | zk::Error::AuthFailed => (Denied, NotApplied),
        // Nothing was sent.
        zk::Error::NoHosts | zk::Error::Timeout => (Unavailable, NotApplied),
        // The server is temporarily unable to handle the request.
        zk::Error::NotReadOnly | zk::Error::Throttled | zk::Error::NoWatcher => (Unavailable, NotApplied),
        // The server rejects the request as invalid or unsupported.
        zk::Error::BadArguments(_)
        | zk::Error::InvalidAcl
        | zk::Error::QuotaExceeded
        | zk::Error::MarshallingError
        | zk::Error::Unimplemented
        | zk::Error::NoChildrenForEphemerals
        | zk::Error::NotEmpty
        | zk::Error::ReconfigDisabled => (Misconfigured, NotApplied),
        // Failed preconditions. Callers that expect them handle them as results; anywhere else the response is malformed.
        zk::Error::NoNode | zk::Error::NodeExists | zk::Error::BadVersion => (Malformed, NotApplied),
        // The request was sent or may have been sent. Unknown error codes indicate a failing server.
        zk::Error::ConnectionLoss
        | zk::Error::ClientClosed
        | zk::Error::RuntimeInconsistent
        | zk::Error::UnmarshalError { .. }
        | zk::Error::UnexpectedError(_)
        | zk::Error::UnexpectedErrorCode(_)
        | zk::Error::Custom(_) => (Unavailable, Unknown),
        // Variants added by a later version of the library.
        _ => (Unavailable, Unknown),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `tests/specific/errors.rs` covers the library's decoding of server error codes, using real protocol responses.
    #[test]
    fn failures_map_to_error_kind_and_fate() {
        use ErrorKind::{Denied, HandleGone, Malformed, Misconfigured, Unavailable};
        use Fate::{NotApplied, Unknown};
        let server = || "zk1:2181".to_owned();
        let rows: [(Failure, ErrorKind, Fate); 24] = [
            (zk::Error::SessionExpired.into(), HandleGone, NotApplied),
            (zk::Error::SessionMoved.into(), Unavailable, NotApplied),
            (zk::Error::NoAuth.into(), Denied, NotApplied),
            (zk::Error::AuthFailed.into(), Denied, NotApplied),
            (zk::Error::NotReadOnly.into(), Unavailable, NotApplied),
            (zk::Error::Throttled.into(), Unavailable, NotApplied),
            (zk::Error::InvalidAcl.into(), Misconfigured, NotApplied),
            (zk::Error::QuotaExceeded.into(), Misconfigured, NotApplied),
            (zk::Error::MarshallingError.into(), Misconfigured, NotApplied),
            (zk::Error::Unimplemented.into(), Misconfigured, NotApplied),
            (zk::Error::BadArguments(&"x").into(), Misconfigured, NotApplied),
            (zk::Error::NotEmpty.into(), Misconfigured, NotApplied),
            (zk::Error::NoNode.into(), Malformed, NotApplied),
            (zk::Error::ConnectionLoss.into(), Unavailable, Unknown),
            (zk::Error::ClientClosed.into(), Unavailable, Unknown),
            (zk::Error::UnexpectedError("x".to_owned()).into(), Unavailable, Unknown),
            (zk::Error::UnexpectedErrorCode(-1).into(), Unavailable, Unknown),
            (zk::Error::UnmarshalError { entity: "x", reason: &"y" }.into(), Unavailable, Unknown),
            (Failure::Lost(server()), Unavailable, Unknown),
            (Failure::Silent(server(), Duration::from_secs(1)), Unavailable, Unknown),
            (Failure::Unreachable(server()), Unavailable, NotApplied),
            (Failure::NoHosts("x".to_owned()), Unavailable, NotApplied),
            (Failure::Credentials, Denied, NotApplied),
            (Failure::TooLarge(1 << 20), Misconfigured, NotApplied),
        ];
        for (failure, kind, fate) in rows {
            assert_eq!(failure.classify(), (kind, fate), "{failure:?}");
        }
    }

    #[test]
    fn session_expires_only_on_server_response() {
        for error in [zk::Error::ConnectionLoss, zk::Error::SessionMoved, zk::Error::AuthFailed, zk::Error::Timeout] {
            assert!(!Failure::from(error).is_expiry());
        }
        assert!(!Failure::Lost("zk1:2181".to_owned()).is_expiry());
        assert!(Failure::from(zk::Error::SessionExpired).is_expiry());
    }

    #[test]
    fn error_message_states_cause_once_with_hint() {
        let message = Failure::from(zk::Error::NoAuth).during("write a key").chain();
        assert_eq!(
            message,
            "write a key in zookeeper: the store refused access: the server denies access; see `auth_data`, `cert` and the ACLs of the nodes"
        );
        let message = Failure::Silent("zk1:2181".to_owned(), Duration::from_secs(3)).during("write a key").chain();
        assert_eq!(message, "write a key in zookeeper: the store is not available: no answer from zk1:2181 in 3s");
    }
}
