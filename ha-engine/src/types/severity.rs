//! Log levels of the messages that decisions return.

/// The level of a log message.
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
