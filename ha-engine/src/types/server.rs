//! Requests to the local server, and their results.

use std::path::PathBuf;
use std::time::Duration;

use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, Timeline};
use dcs_core::{Deadline, Moment};

use super::observation::{Monitor, PendingRestarts, Upstream};
use crate::settings::ReplicaMethod;

/// The agent's cached state of the local server. Changes are published immediately.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalState {
    /// The server's state.
    pub state: ServerState,
    /// The server's role in the cluster.
    pub role: Role,
    /// The time at which the server entered `state`.
    pub since: Moment,
    /// The parameters that need a restart to take effect.
    pub pending_restart: PendingRestarts,
    /// The published connection URL of the server: `postgres://HOST:PORT/DATABASE`.
    pub conn_url: String,
    /// The published connection URL of the pooler.
    pub proxy_url: Option<String>,
}

/// The shutdown mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// Clients are disconnected, and a shutdown checkpoint is written.
    Fast,
    /// All processes exit immediately, and the next start runs crash recovery.
    Immediate,
}

/// The extent of a round of health probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeRound {
    /// Every probe and every progress counter.
    Full,
    /// For a healthy server on which the engine runs no task. The progress counters may keep their last values while every probe passes.
    Routine,
}

/// The parameters of a shutdown.
#[derive(Clone, Debug)]
pub struct StopRequest {
    /// The shutdown mode, which determines the signal.
    pub mode: StopMode,
    /// Whether a CHECKPOINT is run before the signal, to make the shutdown checkpoint short.
    pub checkpoint_first: bool,
    /// Whether `before_stop` runs, and its deadline if it has one.
    pub hook: StopHook,
    /// The time after which the stop escalates to an immediate one, and after the same time again to SIGKILL. `None` waits indefinitely.
    pub timeout: Option<Duration>,
    /// Whether the stop is part of a restart, which skips `on_stop` and the states `stopping` and `stopped`.
    pub part_of_restart: bool,
    /// Whether the fast shutdown of a primary first ends the sessions and flushes their commits, so that the end of the commits is known
    /// before the shutdown checkpoint.
    pub flush_commits: bool,
}

impl StopRequest {
    /// Returns an immediate shutdown without checkpoint or hook.
    pub const fn immediate(timeout: Duration) -> Self {
        Self {
            mode: StopMode::Immediate,
            checkpoint_first: false,
            hook: StopHook::Skip,
            timeout: Some(timeout),
            part_of_restart: false,
            flush_commits: false,
        }
    }

    /// Returns a fast shutdown after `before_stop`.
    pub const fn fast(timeout: Option<Duration>) -> Self {
        Self { checkpoint_first: false, ..Self::graceful(timeout) }
    }

    /// Returns a fast shutdown after a checkpoint and `before_stop`.
    pub const fn graceful(timeout: Option<Duration>) -> Self {
        Self { mode: StopMode::Fast, checkpoint_first: true, hook: StopHook::Run, timeout, part_of_restart: false, flush_commits: false }
    }
}

/// Whether the operator's `before_stop` command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopHook {
    /// The command runs without a time limit.
    Run,
    /// The command runs, but is killed at this deadline.
    RunUntil(Deadline),
    /// The command does not run, because nothing may delay the signal of an immediate stop.
    Skip,
}

/// A WAL sender, as it was before a shutdown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalSender {
    /// The process ID.
    pub pid: i32,
    /// The receiver's `application_name`.
    pub application_name: String,
    /// The receiver's address. `None` for a Unix socket.
    pub address: Option<String>,
    /// The replication slot in use.
    pub slot: Option<String>,
    /// Whether the sender streams logically decoded changes.
    pub is_logical: bool,
    /// Whether the sender still had WAL to send.
    pub has_backlog: bool,
    /// Whether the slot is dropped when the connection ends.
    pub is_temporary: bool,
    /// Whether the slot has `failover` set (PostgreSQL 17 and later).
    pub is_failover: bool,
    /// The end of the WAL that has been sent.
    pub sent: Lsn,
    /// The position that the receiver has confirmed as durable.
    pub confirmed: Lsn,
    /// A value that changes with each reply from the receiver.
    pub last_reply: Option<String>,
    /// `wal_sender_timeout`, unless that is off.
    pub timeout: Option<Duration>,
    /// The sender's progress, which is known only during a shutdown.
    pub progress: SenderProgress,
}

/// Values that change while a WAL sender sends WAL or decoded changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SenderProgress {
    /// The newest WAL segment that the sender was seen to read.
    pub segment: Option<String>,
    /// The rounded amount of data that is queued on the TCP connection and that the receiver has not read.
    pub queued: u64,
}

impl WalSender {
    /// Describes the receiver for an operator.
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
    /// All client backends have exited, so no further commit can be acknowledged.
    BackendsGone,
    /// The control file shows `shut down`. The postmaster may still be shipping WAL.
    ShutDown(ShutdownPosition),
}

/// The final WAL positions of a cleanly stopped primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownPosition {
    /// The location of the shutdown checkpoint.
    pub checkpoint: Lsn,
    /// The end of the shutdown checkpoint record, which a candidate must have flushed. The checkpoint's location if the end could not be
    /// read.
    pub checkpoint_end: Lsn,
    /// The position that is published in `/status`: that of the WAL switch right before the checkpoint if there is one, otherwise the
    /// checkpoint's location.
    pub final_lsn: Lsn,
}

/// The result of a stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopOutcome {
    /// The postmaster and all its backends have exited. Holds the final position of a primary that stopped cleanly.
    Stopped(Option<ShutdownPosition>),
    /// The postmaster or a backend is still running.
    Failed,
}

/// The result of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartOutcome {
    /// The server accepts connections.
    Running,
    /// The timeout has expired, and the server is still starting.
    StillStarting,
    /// The postmaster exited, or could not be launched.
    Failed,
}

/// The recovery configuration of a standby or a read-only start.
#[derive(Clone, Debug, PartialEq)]
pub struct FollowPlan {
    /// The node to stream from. With `None`, recovery uses only local WAL and `restore_command`.
    pub upstream: Option<Upstream>,
    /// The replication slot on the upstream, if any.
    pub slot: Option<String>,
    /// `replica` or `standby_leader`.
    pub role: Role,
    /// Recovery settings that override the configured ones, for example those of a standby cluster.
    pub overrides: Vec<(String, String)>,
}

/// The action that is needed to apply a [`FollowPlan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryDiff {
    /// The plan is in effect already.
    None,
    /// The settings must be rewritten and reloaded.
    Reload,
    /// The server must be restarted.
    Restart,
}

/// The source of a copy of the data directory.
#[derive(Clone, Debug, PartialEq)]
pub struct CloneSource {
    /// The source node. With `None`, only methods that need no node are tried.
    pub node: Option<Upstream>,
    /// The methods to try, in order.
    pub methods: Vec<ReplicaMethod>,
    /// Whether to request a fast checkpoint, which is harmless on a newly bootstrapped primary.
    pub fast_checkpoint: bool,
}

/// The timelines and histories of the local server and the leader, for the divergence check.
#[derive(Clone, Debug, PartialEq)]
pub struct DivergenceFacts {
    /// The local timeline.
    pub local_timeline: Timeline,
    /// The local position: replay position or minimum recovery end of a standby, latest checkpoint of a former primary.
    pub local_lsn: Lsn,
    /// Whether the local server is (or was stopped) in recovery.
    pub local_in_recovery: bool,
    /// The end of the local shutdown checkpoint record, for a former primary. `None` if it could not be read.
    pub checkpoint_end: Option<Lsn>,
    /// The leader's timeline.
    pub leader_timeline: Timeline,
    /// The leader's history. `None` if the server has no history file for its timeline.
    pub leader_history: Option<Vec<HistoryLine>>,
    /// A timeline ID collision: the leader is or was on a different timeline with the ID of the local one, or of one of its ancestors.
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

/// The reason why two servers could not be compared.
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

/// A saved copy of WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptWal {
    /// The directory that contains the copy.
    pub directory: PathBuf,
    /// The number of segments in the copy.
    pub segments: usize,
}

/// The result of a rewind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RewindOutcome {
    /// The data directory was rewound and can follow the source.
    Done,
    /// The rewind is currently impossible, for this reason. It may be retried.
    NotYet(String),
    /// The named source was healthy, and `pg_rewind` failed before it changed anything. An operator may fix the cause.
    Refused(String),
    /// The source was healthy and the rewind failed, or the local control file is damaged. A retry will not help.
    Failed,
}

/// The result of a promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PromoteOutcome {
    /// The server is in production.
    Promoted,
    /// The request was accepted, but the server was still in recovery when the timeout expired.
    Requested,
    /// The request was not accepted.
    Failed,
    /// The promotion was cancelled before the request was sent.
    Cancelled,
}

/// The output of `pg_controldata`, with the fields that the agent uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlData {
    /// All lines as label and value, in order.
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
    /// Whether `pg_rewind` could work on this data, which requires `wal_log_hints` or checksums.
    pub rewindable: bool,
}

/// A PostgreSQL operation failed. The details are already logged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct OperationFailed(pub String);

/// The on-disk state of a logical slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotState {
    /// The slot's name.
    pub name: String,
    /// The contents of the slot's state file.
    pub content: Vec<u8>,
}

/// A streaming WAL sender, with the details that distinguish a member from another receiver that uses its name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationConnection {
    /// The WAL sender's process ID.
    pub pid: i32,
    /// The receiver's `application_name`.
    pub application_name: String,
    /// The client's address. `None` for a Unix socket.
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
    /// The time at which the status was read.
    pub read_at: Moment,
    /// The query result. `None` if the server could not be queried.
    pub server: Option<ServerStatus>,
}

/// The result of the status query.
#[derive(Clone, Debug, PartialEq)]
pub struct ServerStatus {
    /// The postmaster's start time, as `YYYY-MM-DD HH:MM:SS.ffffff+HH:MM`.
    pub postmaster_start_time: String,
    /// The postmaster's start time, in seconds since the epoch.
    pub postmaster_start_epoch: f64,
    /// The server version, e.g. 150020.
    pub server_version: u32,
    /// The recovery state, the WAL positions and the timeline.
    pub monitor: Monitor,
    /// The timestamp of a standby's last replayed transaction, as text and in seconds since the epoch.
    pub replayed_timestamp: Option<(String, f64)>,
    /// The latest end LSN reported to the WAL receiver.
    pub latest_end_lsn: Option<Lsn>,
    /// The replication connections.
    pub replication: Vec<serde_json::Value>,
}
