//! Log levels of the messages that decisions return.

/// How important a log line is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// For tracing a decision.
    Debug,
    /// Of general interest.
    Info,
    /// May need attention.
    Warning,
    /// Needs attention.
    Error,
}
