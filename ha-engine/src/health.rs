//! Health checks of the local PostgreSQL.
//!
//! ```text
//!   Postgres::probe ─► Probes ─► Evidence ─► Health ─► hand-over, REST API, metrics
//! ```
//!
//! A slow or waiting server is *degraded*. It has *failed* only when its storage or one of its processes has been blocked for
//! `quorate.hang_timeout`, and nothing has shown progress in that time.

mod evidence;
#[cfg(test)]
mod tests;

use std::time::Duration;

use dcs_core::model::Lsn;

pub(crate) use self::evidence::{Evidence, PERIOD};

/// The result of one probe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Probe {
    /// The probe succeeded, or does not apply.
    #[default]
    Passed,
    /// The probe ended with this error. An error is a response, so it never counts as a hang.
    Error(String),
    /// The probe has received no response yet, or has timed out.
    Silent,
}

/// The status that the postmaster reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    /// The server does not accept sessions yet.
    Starting,
    /// The server accepts sessions.
    #[default]
    Ready,
    /// The server has begun to shut down.
    Stopping,
}

/// One round of probes of a running server. A counter's value has no meaning, but a change between two rounds indicates progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Probes {
    /// The postmaster's process ID.
    pub postmaster: i32,
    /// The status that the postmaster reports.
    pub stage: Stage,
    /// A query on the agent's existing connection.
    pub query: Probe,
    /// A new connection, without a login.
    pub connection: Probe,
    /// The internal error with which the last login failed. A rejection by authentication, TLS or a connection limit does not count.
    pub login_error: Option<String>,
    /// A small write and fsync on the data and WAL volumes.
    pub storage: Probe,
    /// Whether that write failed for lack of space.
    pub disk_full: bool,
    /// The flushed position of a primary or the replayed position of a standby, if the query returned a result.
    pub position: Option<Lsn>,
    /// Whether sessions wait for WAL to be written or, on a standby, received WAL waits to be replayed.
    pub backlog: bool,
    /// The checkpointer's process ID, if the query returned a result. It changes when a backend crashes.
    pub checkpointer: Option<i32>,
    /// A counter that changes when the postmaster starts or reaps a process.
    pub children: u64,
    /// A counter that changes while recovery, a checkpoint or a shutdown uses CPU time or does I/O.
    pub work: u64,
    /// A counter that changes when the probed block device completes a write.
    pub device: u64,
    /// Whether a server process is running or waiting for the CPU or the disk. Needed only while the query gets no response.
    pub busy: bool,
    /// A counter that changes when the server writes WAL. Needed only while the query gets no response.
    pub wal_writes: Option<u64>,
    /// Whether no server process is stopped or waits for an internal lock. The cause of a missing response then lies outside the server.
    pub unblocked: bool,
    /// The command, session or standby that a shutdown or a promotion waits for.
    pub awaited: Option<String>,
}

/// The verdict, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Every probe passes.
    #[default]
    Healthy,
    /// The server is slow or has an error that does not justify a failover.
    Degraded,
    /// The server cannot serve clients.
    Failed,
}

impl Level {
    /// Returns `healthy`, `degraded` or `failed`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Failed => "failed",
        }
    }
}

/// The verdict on the local PostgreSQL, with its evidence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    pub(crate) level: Level,
    pub(crate) evidence: Vec<String>,
    /// The postmaster that was probed and its stage, or `None` if none is running.
    pub(crate) server: Option<(i32, Stage)>,
    /// Whether the primary has reached `quorate.max_crashes`. Unlike other evidence, this outlives a postmaster.
    pub(crate) crash_loop: bool,
    /// Whether the server's processes hang although the storage works. An immediate shutdown helps in that case.
    pub(crate) hung: bool,
    /// Whether writes to the data or WAL volume are slow or do not complete.
    pub(crate) storage_stalled: bool,
    /// See [`Probes::unblocked`].
    pub(crate) unblocked: bool,
    /// Whether a standby has stopped replaying the WAL that it has received.
    pub(crate) replay_stalled: bool,
    /// How long recovery and the checkpointer have done no work.
    pub(crate) idle: Duration,
    /// How long the query or the connection probe, whichever is longer, has had neither a response nor another sign of progress.
    pub(crate) stuck: Duration,
    pub(crate) unresponsive: bool,
    /// How long the agent's query has returned errors since it last succeeded.
    pub(crate) rejected: Duration,
    /// Whether new sessions have failed with an internal error for `quorate.hang_timeout`. Existing sessions may still work.
    pub(crate) fails_logins: bool,
}

impl Health {
    /// Returns the verdict.
    pub const fn level(&self) -> Level {
        self.level
    }

    /// Returns the findings behind the verdict, worst first. The list is empty on a healthy node.
    pub fn evidence(&self) -> &[String] {
        &self.evidence
    }

    /// Whether writes to the data or WAL volume are slow or do not complete. Sessions continue if the storage recovers.
    pub const fn is_storage_stalled(&self) -> bool {
        self.storage_stalled
    }

    /// Whether the server hangs. If it responds to neither queries nor new connections, this is true before the verdict is `failed`.
    pub const fn is_unresponsive(&self) -> bool {
        self.unresponsive || self.hung
    }

    pub(crate) fn is_failed(&self) -> bool {
        self.level == Level::Failed
    }

    pub(crate) fn is_hung(&self) -> bool {
        self.hung
    }

    pub(crate) fn stage(&self) -> Option<Stage> {
        self.server.map(|(_, stage)| stage)
    }

    pub(crate) fn summary(&self) -> String {
        self.evidence.join("; ")
    }
}
