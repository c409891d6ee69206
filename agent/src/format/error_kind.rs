//! The category of a failed request. The texts of the responses are Patroni's, so an agent names the category in a header.

use serde::de::IntoDeserializer as _;
use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

pub(crate) const HEADER: &str = "x-quorate-error";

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

impl ErrorKind {
    /// Returns the category of an error response that has no more specific one.
    pub(crate) const fn of_status(status: u16) -> Self {
        match status {
            400 | 422 => Self::Invalid,
            401 | 403 => Self::Unauthorized,
            404 | 501 => Self::Unsupported,
            409 => Self::Conflict,
            412 => Self::NoCandidate,
            _ => Self::Failed,
        }
    }

    pub(crate) fn to_header(self) -> String {
        super::python::text(&serde_json::json!(self))
    }

    /// Returns `None` for a category of a later release.
    pub(crate) fn from_header(value: &str) -> Option<Self> {
        let name: StrDeserializer<'_, Error> = value.into_deserializer();
        Self::deserialize(name).ok()
    }
}
