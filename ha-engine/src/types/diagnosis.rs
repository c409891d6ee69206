//! Diagnostics on whether a server and its node are ready for a failover.

use std::path::PathBuf;

/// The result of [`PostgresConfig::diagnose`](crate::ports::postgres::PostgresConfig::diagnose).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diagnosis {
    /// The members that refused a replication login or did not respond, with the error.
    pub replication_logins: Vec<(String, String)>,
    /// The members that refused the rewind user, lack its privileges or did not respond, with the error. Checked only with `use_pg_rewind`.
    pub rewind_logins: Vec<(String, String)>,
    /// The members that had no free connection for a rewind, with the error.
    pub connection_limits: Vec<(String, String)>,
    /// The volumes of the data and the WAL.
    pub volumes: Vec<Space>,
    /// The replication slots that have no consumer and keep more WAL than `max_wal_size`, with that amount in bytes.
    pub hoarding_slots: Vec<(String, u64)>,
    /// The replication slots whose WAL has been removed.
    pub lost_slots: Vec<String>,
    /// The WAL file that the archiver failed on, if it has not succeeded since.
    pub unarchived: Option<String>,
    /// The server's default for `synchronous_commit`, if it does not wait for standbys.
    pub local_commit: Option<String>,
    /// The certificate that the server presents to clients.
    pub certificate: Option<PathBuf>,
    /// The reason why the local server could not be queried, or accepted no new session.
    pub query_error: Option<String>,
    /// The oldest of a primary's prepared transactions that are over a minute old, or date from before its start.
    pub prepared_transactions: Vec<PreparedTransaction>,
    /// Whether the standby waits for `recovery_min_apply_delay` before its next commit.
    pub is_delaying_replay: bool,
    /// The parameter `log_timezone`.
    pub log_timezone: Option<String>,
}

/// A transaction that waits for `COMMIT PREPARED` or `ROLLBACK PREPARED`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PreparedTransaction {
    /// The transaction identifier, as an SQL literal.
    pub literal: String,
    /// The database in which the transaction can be committed or rolled back.
    pub database: String,
    /// The time at which the transaction was prepared.
    pub prepared: jiff::Timestamp,
}

/// The files that a server reads for TLS at startup and at each reload. Empty if `ssl` is off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsFiles {
    /// The certificate.
    pub certificate: Option<PathBuf>,
    /// The key, the CA and the revocation list.
    pub others: Vec<PathBuf>,
}

/// The disk usage of a file system.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Space {
    /// A directory on the file system.
    pub path: PathBuf,
    /// The bytes in use.
    pub used: u64,
    /// The bytes that PostgreSQL can still write.
    pub available: u64,
}

/// The mechanisms that would stop this node's primary if the agent hung or died.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Fencing {
    /// Whether the lease guard is running and armed.
    pub lease_guard: bool,
    /// Whether the watchdog is armed.
    pub watchdog: bool,
}
