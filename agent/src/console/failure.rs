//! Command failures, their messages and exit statuses.

use std::io;

/// The reason why a command failed. [`Failure::exit_status`] and [`Failure::report`] are part of the interface.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// An error in the request, the cluster or the store, or a declined prompt.
    #[error("{0}")]
    Error(String),
    /// The command line is invalid. The usage line and a hint precede the message.
    #[error("{message}")]
    Usage {
        /// `Usage: …`, possibly several lines or empty.
        usage: String,
        /// The command to call with `--help`.
        command: String,
        /// The error message.
        message: String,
    },
    /// A command has found its arguments invalid. The caller turns this into [`Failure::Usage`].
    #[error("{0}")]
    Misuse(String),
    /// The command line is empty. Holds the help text.
    #[error("no command given")]
    NothingAsked(String),
    /// End of input or an interrupt.
    #[error("Aborted!")]
    Aborted,
    /// The errors have already been printed for each member, so there is nothing left to report.
    #[error("some members could not be reached")]
    Told,
    /// The output is closed or cannot be written.
    #[error("cannot write the output: {0}")]
    Output(#[source] io::Error),
}

impl Failure {
    /// Creates an error with this message.
    pub(crate) fn error(message: impl Into<String>) -> Self {
        Self::Error(message.into())
    }

    /// Returns the exit status of the program.
    pub(crate) fn exit_status(&self) -> u8 {
        match self {
            Self::Usage { .. } | Self::Misuse(_) | Self::NothingAsked(_) => 2,
            _ => 1,
        }
    }

    /// Returns the text for standard error, if any.
    pub(crate) fn report(&self) -> Option<String> {
        match self {
            Self::Error(message) | Self::Misuse(message) => Some(format!("Error: {message}\n")),
            Self::Usage { usage, message, .. } if usage.is_empty() => Some(format!("Error: {message}\n")),
            Self::Usage { usage, command, message } => Some(format!("{usage}\nTry '{command} --help' for help.\n\nError: {message}\n")),
            Self::NothingAsked(help) => Some(help.clone()),
            Self::Aborted => Some("Aborted!\n".to_owned()),
            Self::Told => None,
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => None,
            Self::Output(_) => Some(format!("Error: {self}\n")),
        }
    }
}

/// Only output errors convert implicitly; every other I/O error gets its own message.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}
