//! Classifies gRPC errors and transport failures.
//!
//! One table maps gRPC code and message to a [`Class`] (what to do next) and a [`Fate`] (whether a write was applied). etcd uses one code
//! for unrelated failures, so the message is matched too. The messages are part of etcd's API (`rpctypes`) and are the same from 3.4 to
//! 3.6.

use std::error::Error as _;

use dcs_core::{BoxError, Error, ErrorKind, Fate, chain};
use tonic::Code;

use crate::failure::{Chain, Class, Failure};

/// The store's name in the configuration, in errors and in logs.
pub(crate) const STORE: &str = "etcd3";

/// An error status returned by the server.
#[derive(Debug, thiserror::Error)]
#[error("{code}: {message}")]
struct ServerError {
    code: &'static str,
    message: String,
}

/// gRPC code (`None` matches any), lowercase substring of the message, failure class, and whether a write was applied.
type Row = (Option<Code>, &'static str, Class, Fate);

/// The classification rules. The first matching row wins.
const TABLE: &[Row] = &[
    // Authentication. All of these are checked before anything is proposed to the cluster.
    (None, "invalid auth token", Class::Token, Fate::NotApplied),
    (None, "auth store is old", Class::Token, Fate::NotApplied),
    (None, "user name is empty", Class::Token, Fate::NotApplied),
    (None, "authentication is not enabled", Class::AuthOff, Fate::NotApplied),
    (None, "authentication failed", Class::Denied, Fate::NotApplied),
    (Some(Code::Unauthenticated), "", Class::Token, Fate::NotApplied),
    (Some(Code::PermissionDenied), "", Class::Token, Fate::NotApplied),
    (None, "permission denied", Class::Token, Fate::NotApplied),
    // Leases
    (None, "requested lease not found", Class::LeaseGone, Fate::NotApplied),
    (None, "not a primary lessor", Class::NextServer, Fate::Unknown),
    // Limits. The last two messages come from gRPC: the server and the client library.
    (None, "request is too large", Class::TooLarge, Fate::NotApplied),
    (None, "message larger than max", Class::TooLarge, Fate::NotApplied),
    (None, "message length too large", Class::TooLarge, Fate::Unknown),
    (None, "database space exceeded", Class::Refused, Fate::NotApplied),
    (None, "too many requests", Class::Busy, Fate::NotApplied),
    // Cluster state. etcd checks for "no leader" before it processes the request.
    (None, "no leader", Class::NextServer, Fate::NotApplied),
    (None, "not capable", Class::NextServer, Fate::NotApplied),
    (None, "not supported for learner", Class::NextServer, Fate::NotApplied),
    (Some(Code::Unavailable), "", Class::NextServer, Fate::Unknown),
    (Some(Code::DeadlineExceeded), "", Class::Busy, Fate::Unknown),
    (Some(Code::FailedPrecondition), "", Class::Busy, Fate::NotApplied),
    (Some(Code::ResourceExhausted), "", Class::Busy, Fate::Unknown),
    // The peer is not an etcd v3 server.
    (Some(Code::Unimplemented), "", Class::Misconfigured, Fate::NotApplied),
    // Definite rejections
    (Some(Code::InvalidArgument), "", Class::Refused, Fate::NotApplied),
    (Some(Code::NotFound), "", Class::Refused, Fate::NotApplied),
    (Some(Code::AlreadyExists), "", Class::Refused, Fate::NotApplied),
    (Some(Code::OutOfRange), "", Class::Refused, Fate::NotApplied),
    // Broken connections and anything unexpected.
    (None, "", Class::NextServer, Fate::Unknown),
];

fn classify(code: Code, message: &str) -> (Class, Fate) {
    let message = message.to_ascii_lowercase();
    TABLE
        .iter()
        .find(|(row, part, ..)| row.is_none_or(|row| row == code) && message.contains(part))
        .map_or((Class::NextServer, Fate::Unknown), |(_, _, class, fate)| (*class, *fate))
}

/// Classifies an error from the client library. If no connection could be established, the request was not applied.
impl From<etcd_client::Error> for Failure {
    fn from(error: etcd_client::Error) -> Self {
        use etcd_client::Error as E;
        match error {
            E::GRpcStatus(status) => {
                if let Some(never_sent) = find_connect_error(&status) {
                    let cause = Box::new(Chain(chain(never_sent)));
                    return Self { class: Class::Broken, fate: Fate::NotApplied, cause };
                }
                let (class, fate) = classify(status.code(), status.message());
                let cause: BoxError = match status.source() {
                    // A status sent by the server has no source, so this is a transport error.
                    Some(source) => {
                        let class = if class == Class::NextServer { Class::Broken } else { class };
                        return Self { class, fate, cause: Box::new(Chain(chain(source))) };
                    }
                    None => Box::new(ServerError { code: name_of(status.code()), message: status.message().to_owned() }),
                };
                Self { class, fate, cause }
            }
            E::TransportError(error) => Self::lost(Chain(chain(&error))),
            error @ (E::InvalidArgs(_) | E::InvalidUri(_) | E::InvalidMetadataValue(_)) => {
                Self { class: Class::Misconfigured, fate: Fate::NotApplied, cause: Box::new(error) }
            }
            error => Self::lost(error),
        }
    }
}

/// Builds the error for a response with an unexpected format.
pub(crate) fn malformed(operation: &'static str, problem: &'static str) -> Error {
    Error::new(STORE, operation, ErrorKind::Malformed, Fate::Unknown).because(problem)
}

fn find_connect_error(status: &tonic::Status) -> Option<&(dyn std::error::Error + 'static)> {
    let mut cause = status.source();
    while let Some(error) = cause {
        if let Some(connect) = error.downcast_ref::<tonic::ConnectError>() {
            return connect.source();
        }
        cause = error.source();
    }
    None
}

fn name_of(code: Code) -> &'static str {
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "cancelled",
        Code::Unknown => "unknown error",
        Code::InvalidArgument => "invalid argument",
        Code::DeadlineExceeded => "deadline exceeded",
        Code::NotFound => "not found",
        Code::AlreadyExists => "already exists",
        Code::PermissionDenied => "permission denied",
        Code::ResourceExhausted => "resource exhausted",
        Code::FailedPrecondition => "failed precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out of range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal error",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data loss",
        Code::Unauthenticated => "unauthenticated",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The codes and messages are those of etcd 3.4 to 3.6 (`api/v3rpc/rpctypes/error.go`). Every table row must have an example.
    #[test]
    fn grpc_errors_map_to_expected_class_and_fate() {
        use Fate::{NotApplied, Unknown};
        let cases = [
            // Authentication
            (Code::Unauthenticated, "etcdserver: invalid auth token", Class::Token, NotApplied, ErrorKind::Denied),
            (Code::Unauthenticated, "a message of the future", Class::Token, NotApplied, ErrorKind::Denied),
            (Code::InvalidArgument, "etcdserver: revision of auth store is old", Class::Token, NotApplied, ErrorKind::Denied),
            (Code::InvalidArgument, "etcdserver: user name is empty", Class::Token, NotApplied, ErrorKind::Denied),
            (Code::PermissionDenied, "etcdserver: permission denied", Class::Token, NotApplied, ErrorKind::Denied),
            // A watch reports the error in its cancel reason.
            (
                Code::Unknown,
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
                Class::Token,
                NotApplied,
                ErrorKind::Denied,
            ),
            (Code::FailedPrecondition, "etcdserver: authentication is not enabled", Class::AuthOff, NotApplied, ErrorKind::Unavailable),
            (
                Code::InvalidArgument,
                "etcdserver: authentication failed, invalid user ID or password",
                Class::Denied,
                NotApplied,
                ErrorKind::Denied,
            ),
            // Leases
            (Code::NotFound, "etcdserver: requested lease not found", Class::LeaseGone, NotApplied, ErrorKind::HandleGone),
            (Code::Unknown, "lease: not a primary lessor", Class::NextServer, Unknown, ErrorKind::Unavailable),
            (Code::FailedPrecondition, "etcdserver: lease already exists", Class::Busy, NotApplied, ErrorKind::Unavailable),
            (Code::OutOfRange, "etcdserver: too large lease TTL", Class::Refused, NotApplied, ErrorKind::Unavailable),
            // Limits
            (Code::InvalidArgument, "etcdserver: request is too large", Class::TooLarge, NotApplied, ErrorKind::Misconfigured),
            (
                Code::ResourceExhausted,
                "grpc: received message larger than max (5000000 vs. 2097152)",
                Class::TooLarge,
                NotApplied,
                ErrorKind::Misconfigured,
            ),
            (
                Code::OutOfRange,
                "Error, decoded message length too large: found 70000000 bytes, the limit is: 67108864 bytes",
                Class::TooLarge,
                Unknown,
                ErrorKind::Misconfigured,
            ),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", Class::Refused, NotApplied, ErrorKind::Unavailable),
            (Code::ResourceExhausted, "etcdserver: too many requests", Class::Busy, NotApplied, ErrorKind::Unavailable),
            (Code::ResourceExhausted, "a message of the future", Class::Busy, Unknown, ErrorKind::Unavailable),
            // Cluster state
            (Code::Unavailable, "etcdserver: no leader", Class::NextServer, NotApplied, ErrorKind::Unavailable),
            (Code::Unavailable, "etcdserver: leader changed", Class::NextServer, Unknown, ErrorKind::Unavailable),
            (Code::FailedPrecondition, "etcdserver: not leader", Class::Busy, NotApplied, ErrorKind::Unavailable),
            (Code::Unavailable, "etcdserver: request timed out", Class::NextServer, Unknown, ErrorKind::Unavailable),
            (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
                Class::NextServer,
                Unknown,
                ErrorKind::Unavailable,
            ),
            (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to connection lost",
                Class::NextServer,
                Unknown,
                ErrorKind::Unavailable,
            ),
            (
                Code::Unavailable,
                "etcdserver: request timed out, waiting for the applied index took too long",
                Class::NextServer,
                Unknown,
                ErrorKind::Unavailable,
            ),
            (Code::Unavailable, "etcdserver: server stopped", Class::NextServer, Unknown, ErrorKind::Unavailable),
            (Code::Unavailable, "etcdserver: unhealthy cluster", Class::NextServer, Unknown, ErrorKind::Unavailable),
            (Code::Unavailable, "etcdserver: not capable", Class::NextServer, NotApplied, ErrorKind::Unavailable),
            (Code::Unavailable, "etcdserver: rpc not supported for learner", Class::NextServer, NotApplied, ErrorKind::Unavailable),
            (Code::DataLoss, "etcdserver: corrupt cluster", Class::NextServer, Unknown, ErrorKind::Unavailable),
            (Code::DeadlineExceeded, "context deadline exceeded", Class::Busy, Unknown, ErrorKind::Unavailable),
            // The peer is not etcd, or does not serve this API
            (Code::Unimplemented, "unknown service etcdserverpb.KV", Class::Misconfigured, NotApplied, ErrorKind::Misconfigured),
            // Requests that this client should never send
            (Code::InvalidArgument, "etcdserver: key is not provided", Class::Refused, NotApplied, ErrorKind::Unavailable),
            (Code::NotFound, "etcdserver: member not found", Class::Refused, NotApplied, ErrorKind::Unavailable),
            (Code::AlreadyExists, "a message of the future", Class::Refused, NotApplied, ErrorKind::Unavailable),
            (
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
                Class::Refused,
                NotApplied,
                ErrorKind::Unavailable,
            ),
            // Connection failures and unexpected errors
            (Code::Unknown, "transport error", Class::NextServer, Unknown, ErrorKind::Unavailable),
            (Code::Cancelled, "operation was canceled", Class::NextServer, Unknown, ErrorKind::Unavailable),
            (Code::Internal, "h2 protocol error: broken pipe", Class::NextServer, Unknown, ErrorKind::Unavailable),
            (Code::Aborted, "a message of the future", Class::NextServer, Unknown, ErrorKind::Unavailable),
        ];
        for (code, message, class, fate, kind) in cases {
            let failure = Failure::from(etcd_client::Error::GRpcStatus(tonic::Status::new(code, message)));
            assert_eq!((failure.class, failure.fate, failure.class.kind()), (class, fate, kind), "{code:?} {message}");
        }
        for (index, (row, part, ..)) in TABLE.iter().enumerate() {
            let found = |code: Code, message: &str| {
                let message = message.to_ascii_lowercase();
                TABLE.iter().position(|(row, part, ..)| row.is_none_or(|row| row == code) && message.contains(part))
            };
            let is_covered = cases.iter().any(|(code, message, ..)| found(*code, message) == Some(index));
            assert!(is_covered, "no answer is an example of the row {row:?} `{part}`");
        }
    }

    #[test]
    fn connect_failure_is_classified_as_not_applied() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let status = tonic::Status::from_error(Box::new(tonic::ConnectError(Box::new(refused))));
        let failure = Failure::from(etcd_client::Error::GRpcStatus(status));
        assert_eq!((failure.class, failure.fate), (Class::Broken, Fate::NotApplied));
        assert_eq!(failure.cause.to_string(), "connection refused");
    }
}
