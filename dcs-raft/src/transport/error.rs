//! Transport errors.

use dcs_core::DeadlineExpired;

use super::kind::Kind;

/// A connection could not be established, or has failed.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// A setting is not a valid address.
    #[error("`{address}` is not an address: {problem}")]
    Address {
        /// The invalid text.
        address: String,
        /// The reason why the text is invalid.
        problem: &'static str,
    },
    /// A host name does not resolve.
    #[error("cannot resolve `{host}`")]
    Resolve {
        /// The host name.
        host: String,
        /// The resolver's error.
        #[source]
        source: std::io::Error,
    },
    /// The TCP connection failed or timed out.
    #[error("cannot connect to {address}")]
    Connect {
        /// The remote address.
        address: String,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// Binding the listener failed.
    #[error("cannot listen on {address}")]
    Listen {
        /// The local address.
        address: String,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// The peer uses a different protocol.
    #[error("the peer does not use Quorate's Raft protocol")]
    Foreign,
    /// The peer uses a different version of the protocol.
    #[error("the peer uses protocol version {theirs}; this side uses version {ours}")]
    Version {
        /// This side's protocol version.
        ours: u16,
        /// The peer's protocol version.
        theirs: u16,
    },
    /// The two sides use different security modes.
    #[error(
        "this side is configured with {ours}, the peer with {theirs}; `raft.password` and `raft.tls` must be set consistently on \
         all nodes"
    )]
    Security {
        /// This side's security mode.
        ours: Kind,
        /// The peer's security mode.
        theirs: Kind,
    },
    /// The TLS handshake failed, or a TLS record was invalid.
    #[error("TLS failed")]
    Tls(#[source] std::io::Error),
    /// The peer has another password, or the connection is intercepted.
    #[error("peer authentication failed: `raft.password` differs, or the connection is intercepted")]
    Password,
    /// The peer rejected this connection, for the given reason.
    #[error("the peer refused: {0}")]
    Refused(String),
    /// A frame exceeds the size limit.
    #[error("a frame of {size} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// The size of the frame, in bytes.
        size: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// A frame was corrupted in transit.
    #[error("received a frame with a wrong checksum")]
    Damaged,
    /// A frame cannot be decoded.
    #[error("cannot decode a frame")]
    Malformed(#[source] dcs_core::BoxError),
    /// The peer closed the connection.
    #[error("the peer closed the connection")]
    Closed,
    /// The connection failed with an I/O error.
    #[error("the connection was lost")]
    Broken(#[source] std::io::Error),
    /// An operation timed out.
    #[error(transparent)]
    Deadline(#[from] DeadlineExpired),
}

impl TransportError {
    /// The key by which the log rate-limits errors of this kind.
    pub(super) const fn kind(&self) -> &'static str {
        match self {
            Self::Address { .. } => "address",
            Self::Resolve { .. } => "resolve",
            Self::Connect { .. } => "connect",
            Self::Listen { .. } => "listen",
            Self::Foreign => "foreign",
            Self::Version { .. } => "version",
            Self::Security { .. } => "security",
            Self::Tls(_) => "tls",
            Self::Password => "password",
            Self::Refused(_) => "refused",
            Self::TooLarge { .. } => "large",
            Self::Damaged => "damaged",
            Self::Malformed(_) => "malformed",
            Self::Closed => "closed",
            Self::Broken(_) => "broken",
            Self::Deadline(_) => "deadline",
        }
    }

    /// Whether retrying is useless until an operator changes a setting.
    pub(crate) const fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::Address { .. }
                | Self::Foreign
                | Self::Version { .. }
                | Self::Security { .. }
                | Self::Tls(_)
                | Self::Password
                | Self::Refused(_)
        )
    }

    /// Classifies an I/O error from a read or a write.
    pub(super) fn from_io(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::UnexpectedEof => Self::Closed,
            // rustls uses this kind for TLS errors, such as an alert or a record that does not decrypt.
            std::io::ErrorKind::InvalidData => Self::Tls(error),
            _ => Self::Broken(error),
        }
    }

    /// Formats the error and all its causes on one line, for logging.
    pub fn chain(&self) -> String {
        dcs_core::chain(self)
    }
}
