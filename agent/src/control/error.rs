//! Refusals and failures of the client.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::agents::{Answer, Unreachable};

/// An operation was refused, has failed, or has not finished.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Error {
    /// The category of the error.
    pub kind: ErrorKind,
    /// The explanation. If there is a `status`, it comes from the agent.
    pub message: String,
    /// The HTTP status of the agent's response.
    pub status: Option<u16>,
}

/// The category of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ErrorKind {
    /// The client's own configuration is unusable.
    Settings,
    /// The store did not respond or denied access. A write may have happened.
    Store,
    /// An agent did not respond. It may have received the request.
    Unreachable,
    /// The operation did not end within the client's timeout, and may still be running.
    Unfinished,
    /// The operation began and failed.
    Failed,
    /// Refused: the store has no cluster of this name.
    NoCluster,
    /// Refused: the cluster has no leader.
    NoLeader,
    /// Refused: the expected leader is not the leader.
    NotLeader,
    /// Refused: the named member is the leader.
    IsLeader,
    /// Refused: the cluster has no member of this name.
    UnknownMember,
    /// Refused: the candidate cannot take over, or no member can.
    NoCandidate,
    /// Refused: the candidate is not a synchronous standby, and may lack acknowledged commits.
    MayLoseCommits,
    /// Refused: the cluster is in maintenance mode.
    Paused,
    /// Refused: the cluster is already in the requested mode.
    AlreadySet,
    /// Refused: another operation is running or scheduled.
    Busy,
    /// Refused: the member does not meet the conditions of the restart.
    ConditionsNotMet,
    /// Refused: the configuration has changed concurrently.
    Conflict,
    /// Refused: the request, or the configuration that it would apply, is invalid. A reload still applies the usable settings.
    Invalid,
    /// Refused: the agent does not accept the credentials, the certificate or the address of the client.
    Unauthorized,
    /// Refused: the agent has no such route.
    Unsupported,
}

impl Error {
    /// Creates an error without an HTTP status.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), status: None }
    }

    /// Whether the request was refused. After any other error, it may have had an effect.
    pub fn is_refusal(&self) -> bool {
        use ErrorKind::{Failed, Settings, Store, Unfinished, Unreachable};
        !matches!(self.kind, Settings | Store | Unreachable | Unfinished | Failed)
    }
}

/// Patroni distinguishes its refusals only by their text, and Quorate uses the same texts.
const KINDS_BY_TEXT: [(&str, ErrorKind); 10] = [
    ("status unknown", ErrorKind::Unfinished),
    ("is still starting", ErrorKind::Unfinished),
    ("already in progress", ErrorKind::Busy),
    ("already scheduled", ErrorKind::Busy),
    ("conditions are not satisfied", ErrorKind::ConditionsNotMet),
    ("leader name does not match", ErrorKind::NotLeader),
    ("I am the leader", ErrorKind::IsLeader),
    ("source are the same", ErrorKind::IsLeader),
    ("has no leader", ErrorKind::NoLeader),
    ("paused state", ErrorKind::Paused),
];

impl From<Answer> for Error {
    fn from(Answer { status, text }: Answer) -> Self {
        let by_text = KINDS_BY_TEXT.iter().find(|(known, _)| text.contains(known)).map(|(_, kind)| *kind);
        let kind = match status {
            401 | 403 => ErrorKind::Unauthorized,
            404 | 501 => ErrorKind::Unsupported,
            422 => ErrorKind::Invalid,
            400 => by_text.unwrap_or(ErrorKind::Invalid),
            409 => by_text.unwrap_or(ErrorKind::Conflict),
            412 => by_text.unwrap_or(ErrorKind::NoCandidate),
            _ => by_text.unwrap_or(ErrorKind::Failed),
        };
        Self { kind, message: text, status: Some(status) }
    }
}

impl From<Unreachable> for Error {
    fn from(Unreachable(reason): Unreachable) -> Self {
        Self::new(ErrorKind::Unreachable, reason)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.status.map_or(Ok(()), |status| write!(f, " (status {status})"))
    }
}

impl std::error::Error for Error {}
