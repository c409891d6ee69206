//! Requests to the local server, and their results.

use std::path::PathBuf;
use std::time::Duration;

use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, Timeline};
use dcs_core::{Deadline, Moment};

use super::observation::{Monitor, PendingRestarts, Upstream};
use crate::settings::ReplicaMethod;

/// The agent's cached state of the local server. Changes are published at once.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalState {
    /// What it is doing.
    pub state: ServerState,
    /// What it is in the cluster.
    pub role: Role,
    /// When `state` was entered.
    pub since: Moment,
    /// Parameters that wait for a restart.
    pub pending_restart: PendingRestarts,
    /// How others reach the server, as published: `postgres://HOST:PORT/DATABASE`.
    pub conn_url: String,
    /// How others reach the pooler, as published.
    pub proxy_url: Option<String>,
}

/// How a server is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// Clients are disconnected, a shutdown checkpoint is written.
    Fast,
    /// Everything ends at once; the next start recovers from the log.
    Immediate,
}

/// A stop in detail.
#[derive(Clone, Debug)]
pub struct StopRequest {
    /// The signal.
    pub mode: StopMode,
    /// Whether a CHECKPOINT is run before the signal, to make the shutdown checkpoint short.
    pub checkpoint_first: bool,
    /// Whether `before_stop` runs; bounded by this deadline if there is one.
    pub hook: StopHook,
    /// After this time a stop turns into an immediate one, and after the same time again into SIGKILL. None: wait for ever.
    pub timeout: Option<Duration>,
    /// Whether the stop is part of a restart, which skips `on_stop` and the states `stopping` and `stopped`.
    pub part_of_restart: bool,
}

impl StopRequest {
    /// An immediate shutdown without checkpoint or hook.
    pub(crate) const fn immediate(timeout: Duration) -> Self {
        Self { mode: StopMode::Immediate, checkpoint_first: false, hook: StopHook::Skip, timeout: Some(timeout), part_of_restart: false }
    }

    /// A fast shutdown after `before_stop`.
    pub(crate) const fn fast(timeout: Option<Duration>) -> Self {
        Self { checkpoint_first: false, ..Self::graceful(timeout) }
    }

    /// A fast shutdown after a checkpoint and `before_stop`.
    pub(crate) const fn graceful(timeout: Option<Duration>) -> Self {
        Self { mode: StopMode::Fast, checkpoint_first: true, hook: StopHook::Run, timeout, part_of_restart: false }
    }
}

/// Whether the operator's `before_stop` command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopHook {
    /// It runs, however long it takes.
    Run,
    /// It runs, but is killed at this deadline.
    RunUntil(Deadline),
    /// It does not run: nothing may precede the stop signal of an immediate stop.
    Skip,
}

/// A WAL sender, as it was before a shutdown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WalSender {
    /// Its process.
    pub pid: i32,
    /// The name that its receiver has given.
    pub application_name: String,
    /// Where its receiver runs, unless that uses a Unix socket.
    pub address: Option<String>,
    /// Its replication slot.
    pub slot: Option<String>,
    /// Whether it sends decoded changes.
    pub is_logical: bool,
    /// Whether it had not sent all WAL.
    pub(crate) has_backlog: bool,
    /// Whether its slot ends with the connection.
    pub(crate) is_temporary: bool,
    /// Whether its slot has `failover` (PostgreSQL 17 and later).
    pub(crate) is_failover: bool,
    pub(crate) sent: Lsn,
    /// What its receiver has confirmed as durable.
    pub(crate) confirmed: Lsn,
    /// Changes with each reply of its receiver.
    pub(crate) last_reply: Option<String>,
    /// `wal_sender_timeout`, unless that is off.
    pub(crate) timeout: Option<Duration>,
    /// Known only during a shutdown.
    pub(crate) progress: SenderProgress,
}

/// Changes while a WAL sender sends WAL or decoded changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SenderProgress {
    /// The newest WAL segment that it was seen to read.
    pub(crate) segment: Option<String>,
    /// The rounded amount of data that its receiver has not taken from a TCP connection.
    pub(crate) queued: u64,
}

impl WalSender {
    /// Names its receiver for an operator.
    pub(crate) fn receiver(&self) -> String {
        match &self.slot {
            Some(slot) => format!("the consumer of slot {slot}"),
            None => format!("the WAL receiver {:?}", self.application_name),
        }
    }
}

impl std::fmt::Display for WalSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the WAL sender (PID {}", self.pid)?;
        if let Some(slot) = &self.slot {
            write!(f, ", slot {slot}")?;
        }
        if !self.application_name.is_empty() {
            write!(f, ", application {:?}", self.application_name)?;
        }
        write!(f, ", client {})", self.address.as_deref().unwrap_or("local"))
    }
}

/// The stages of a shutdown, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopEvent {
    /// All client backends are gone: nothing can be acknowledged any more.
    BackendsGone,
    /// The control file says `shut down`; the postmaster may still be shipping WAL.
    ShutDown(ShutdownPosition),
}

/// Where a cleanly stopped primary ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownPosition {
    /// Location of the shutdown checkpoint.
    pub checkpoint: Lsn,
    /// End of the shutdown checkpoint record: what a candidate must have flushed. The checkpoint's location if the end
    /// could not be read.
    pub checkpoint_end: Lsn,
    /// What goes to `/status`: the position of the WAL switch right before the checkpoint, if there is one, otherwise the
    /// checkpoint's location.
    pub final_lsn: Lsn,
}

/// How a stop ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopOutcome {
    /// The postmaster and all its backends are gone; where it ended, if it was a primary that stopped cleanly.
    Stopped(Option<ShutdownPosition>),
    /// The postmaster or a backend is still there.
    Failed,
}

/// How a start ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartOutcome {
    /// The server accepts connections.
    Running,
    /// The time is over and the server is still starting.
    StillStarting,
    /// The postmaster ended, or could not be launched.
    Failed,
}

/// The recovery configuration of a standby or a read-only start.
#[derive(Clone, Debug, PartialEq)]
pub struct FollowPlan {
    /// The node to stream from; none: recovery from local WAL and `restore_command` only.
    pub upstream: Option<Upstream>,
    /// The slot on the upstream; none: no slot.
    pub slot: Option<String>,
    /// `replica` or `standby_leader`.
    pub role: Role,
    /// Recovery settings that win over the configured ones, for example those of a standby cluster.
    pub overrides: Vec<(String, String)>,
}

/// What it takes to apply a [`FollowPlan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryDiff {
    /// The plan is in effect already.
    None,
    /// The settings must be rewritten and reloaded.
    Reload,
    /// The server must be restarted.
    Restart,
}

/// Where a copy of the data comes from.
#[derive(Clone, Debug, PartialEq)]
pub struct CloneSource {
    /// The node; none: only methods that need no node.
    pub node: Option<Upstream>,
    /// The methods to try, in order.
    pub methods: Vec<ReplicaMethod>,
    /// Whether to request a fast checkpoint, which is harmless on a newly bootstrapped primary.
    pub fast_checkpoint: bool,
}

/// What two servers' histories look like, for the divergence check.
#[derive(Clone, Debug, PartialEq)]
pub struct DivergenceFacts {
    /// The local timeline.
    pub local_timeline: Timeline,
    /// The local position: replay position or minimum recovery end of a standby, latest checkpoint of a former primary.
    pub local_lsn: Lsn,
    /// Whether the local server is (or was stopped) in recovery.
    pub local_in_recovery: bool,
    /// End of the local shutdown checkpoint record, for a former primary; none if it could not be read.
    pub checkpoint_end: Option<Lsn>,
    /// The leader's timeline.
    pub leader_timeline: Timeline,
    /// The leader's history; none if the server has none for its timeline.
    pub leader_history: Option<Vec<HistoryLine>>,
    /// The leader is or was on a different timeline that has the number of the local one, or of an ancestor of the local one.
    pub namesake: Option<TimelineCollision>,
}

/// A timeline ID collision between two nodes that were promoted independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimelineCollision {
    /// The history files show different switch points.
    BeganElsewhere,
    /// The switch point is the same, but the first records differ.
    BeganOtherwise,
}

/// Why two servers could not be compared now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Inconclusive(pub String);

/// WAL to save before it is discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalToKeep {
    /// The configured directory. Each copy gets a subdirectory.
    pub directory: PathBuf,
    /// The timeline and the divergence point. `None`: all WAL.
    pub since: Option<(Timeline, Lsn)>,
    /// A description for the operator.
    pub note: String,
}

/// A copy of WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptWal {
    /// Where it is.
    pub directory: PathBuf,
    /// How many segments it has.
    pub segments: usize,
}

/// How a rewind ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RewindOutcome {
    /// The data directory is a copy that can follow the source.
    Done,
    /// Not possible now, for this reason. It may be retried.
    NotYet(String),
    /// The named source was healthy, and `pg_rewind` failed before it changed anything. An operator may fix the cause.
    Refused(String),
    /// The source was healthy and the rewind failed, or the local control file is damaged: it will not work.
    Failed,
}

/// How a promotion ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PromoteOutcome {
    /// The server is in production.
    Promoted,
    /// The request was accepted and the server was still in recovery when the time was over.
    Requested,
    /// The request was not accepted.
    Failed,
    /// Cancelled before the request.
    Cancelled,
}

/// What `pg_controldata` says, as far as it is used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlData {
    /// All lines, label and value, in order.
    pub lines: Vec<(String, String)>,
    /// `Database cluster state`.
    pub cluster_state: String,
    /// `Latest checkpoint location`.
    pub checkpoint: Lsn,
    /// `Latest checkpoint's TimeLineID`.
    pub checkpoint_timeline: Option<Timeline>,
    /// `Minimum recovery ending location`.
    pub minimum_recovery_end: Lsn,
    /// `Min recovery ending loc's timeline`.
    pub minimum_recovery_timeline: Option<Timeline>,
    /// Whether `pg_rewind` could work on this data: `wal_log_hints` or checksums.
    pub rewindable: bool,
}

/// A PostgreSQL operation failed. The details are already logged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct OperationFailed(pub String);

/// A logical slot as it is on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotState {
    /// Its name.
    pub name: String,
    /// Its state file.
    pub content: Vec<u8>,
}

/// A streaming WAL sender, with the details that tell a member from another receiver that uses its name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicationConnection {
    /// The WAL sender's process.
    pub pid: i32,
    /// The name that the receiver has given.
    pub application_name: String,
    /// The client's address; nothing for a Unix socket.
    pub address: Option<String>,
    /// The replication slot in use.
    pub slot: Option<String>,
    /// The position that the receiver has acknowledged as flushed.
    pub flushed: Option<Lsn>,
}

/// The events that trigger callbacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallbackEvent {
    /// `on_start`
    Start,
    /// `on_stop`
    Stop,
    /// `on_restart`
    Restart,
    /// `on_reload`
    Reload,
    /// `on_role_change`
    RoleChange,
}

/// The server status for `GET /patroni` and the health checks. It is at most a second old.
#[derive(Clone, Debug, PartialEq)]
pub struct StatusReport {
    /// When it was read.
    pub read_at: Moment,
    /// The query result. `None` if the server could not be queried.
    pub server: Option<ServerStatus>,
}

/// The answer of a server to the status query.
#[derive(Clone, Debug, PartialEq)]
pub struct ServerStatus {
    /// `YYYY-MM-DD HH:MM:SS.ffffff+HH:MM`.
    pub postmaster_start_time: String,
    /// The same, seconds since the epoch.
    pub postmaster_start_epoch: f64,
    /// e.g. 150020.
    pub server_version: u32,
    /// Recovery or not, positions, timeline.
    pub monitor: Monitor,
    /// Timestamp of the last replayed transaction, as text and seconds since the epoch; a standby's.
    pub replayed_timestamp: Option<(String, f64)>,
    /// The latest end LSN reported to the WAL receiver.
    pub latest_end_lsn: Option<Lsn>,
    /// The replication connections.
    pub replication: Vec<serde_json::Value>,
}
