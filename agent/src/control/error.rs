//! Refusals and failures of the client.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::agents::{Answer, Unreachable};
pub use crate::format::error_kind::ErrorKind;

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

/// Patroni and Quorate 0.1.3 distinguish their refusals only by their text.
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

fn kind_by_text(status: u16, text: &str) -> Option<ErrorKind> {
    let is_ambiguous = !matches!(status, 401 | 403 | 404 | 422 | 501);
    KINDS_BY_TEXT.iter().find(|(known, _)| is_ambiguous && text.contains(known)).map(|(_, kind)| *kind)
}

impl From<Answer> for Error {
    fn from(Answer { status, text, kind }: Answer) -> Self {
        let kind = kind.or_else(|| kind_by_text(status, &text)).unwrap_or(ErrorKind::of_status(status));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_decides_only_if_the_agent_names_no_kind() {
        let text = "the backup command printed: already in progress";
        for (header, expected) in [("failed", ErrorKind::Failed), ("kind_of_a_later_release", ErrorKind::Busy), ("", ErrorKind::Busy)] {
            let response = Answer { status: 503, text: text.to_owned(), kind: ErrorKind::from_header(header) };
            assert_eq!(Error::from(response).kind, expected, "{header}");
        }
    }
}
