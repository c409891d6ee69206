//! Store errors, classified by what the caller may conclude.

/// The cause of an error, kept for the log.
pub type BoxError = Box<dyn std::error::Error + Send + Sync + 'static>;

/// A store operation failed, or its outcome is unknown.
///
/// A lost race, a failed condition and an absent key are results, never errors.
#[derive(Debug, thiserror::Error)]
#[error("{operation} in {store}: {kind}")]
pub struct Error {
    /// The error class, which determines how the caller should react.
    pub kind: ErrorKind,
    /// Whether the operation may have been applied, if it was a write.
    pub fate: Fate,
    /// The operation that failed, e.g. `renew the leader lock`.
    pub operation: &'static str,
    /// The store's name, e.g. `etcd3`.
    pub store: &'static str,
    /// The cause.
    #[source]
    pub source: Option<BoxError>,
}

/// What the caller of a failed operation should do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The store could not be used within the deadline: try again later. Nothing may be concluded about the lock.
    Unavailable,
    /// The liveness handle is gone and could not be recreated within the deadline.
    HandleGone,
    /// The store rejected the credentials or denied permission.
    Denied,
    /// The store sent an invalid response.
    Malformed,
    /// The store's limits or our configuration do not allow this request at all.
    Misconfigured,
}

impl std::fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Unavailable => "the store is not available",
            Self::HandleGone => "the lease or session is gone",
            Self::Denied => "the store refused access",
            Self::Malformed => "the store sent an invalid response",
            Self::Misconfigured => "the store cannot accept this request",
        })
    }
}

/// The outcome of a failed write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The write was not applied and never will be.
    NotApplied,
    /// The write may have been applied, or may still be.
    Unknown,
}

impl Error {
    /// An error without a cause.
    pub fn new(store: &'static str, operation: &'static str, kind: ErrorKind, fate: Fate) -> Self {
        Self { kind, fate, operation, store, source: None }
    }

    /// Attaches the cause of the error.
    #[must_use]
    pub fn because(mut self, source: impl Into<BoxError>) -> Self {
        self.source = Some(source.into());
        self
    }

    /// Whether a retry is useless until an operator changes something.
    pub fn is_permanent(&self) -> bool {
        matches!(self.kind, ErrorKind::Denied | ErrorKind::Malformed | ErrorKind::Misconfigured)
    }

    /// Formats the error and its causes on one line, for a self-contained log message.
    pub fn chain(&self) -> String {
        chain(self)
    }
}

/// Formats an error and its causes on one line. Skips a cause whose text is already included, because libraries often repeat it.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text.push_str(": ");
            text.push_str(&next);
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_chain_lists_each_cause_once() {
        let refused = || std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let error = |cause: BoxError| Error::new("etcd3", "load the cluster", ErrorKind::Unavailable, Fate::NotApplied).because(cause);
        let plain = error(refused().into()).chain();
        assert!(plain.ends_with(&format!(": {}", refused())), "{plain}");
        // This wrapper repeats the message of the error that it contains.
        let repeating = std::io::Error::other(error(refused().into()));
        assert_eq!(error(repeating.into()).chain(), plain);
    }
}
