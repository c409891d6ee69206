//! The inputs of a decision.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use dcs_core::Moment;
use dcs_core::model::{ClusterView, Lsn, MemberName, PendingRestart, Role, ServerState, SystemId, Tags, Timeline};

use super::exclusion::Promise;
use super::sync_sample::SyncSample;
use super::wal::{ArchiveReport, MissingSegment};

/// The parameters that need a restart to take effect, by name.
pub type PendingRestarts = BTreeMap<String, PendingRestart>;

/// The state of the node and the cluster, observed in one cycle. It is the whole input of a decision.
#[derive(Clone, Debug)]
pub struct Observation {
    /// The name of this node.
    pub me: MemberName,
    /// The name of the cluster.
    pub scope: String,
    /// The time at which the cycle began.
    pub cycle_started: Moment,
    /// The tags of this node.
    pub tags: Tags,
    /// The REST URL of this node.
    pub api_url: String,
    /// The cluster view that was just loaded, or the store's failure.
    pub view: Result<Arc<ClusterView>, StoreFailed>,
    /// The time at which the agent started. It does not remember failsafe promises from before then.
    pub started_at: Moment,
    /// The failsafe promise in force, if any.
    pub promise: Option<Promise>,
    /// The local server.
    pub server: ServerObservation,
    /// The watchdog.
    pub watchdog: WatchdogObservation,
    /// A primary's view of its standbys. Read only in the synchronous modes.
    pub synchronous: Option<SyncSample>,
    /// The result of logical slot work from an earlier cycle. It is reported once.
    pub slot_report: Option<LogicalReport>,
    /// The version of the running server, e.g. 150018; read only while a restart is scheduled.
    pub server_version: Option<u32>,
    /// The background task that is running, if any.
    pub task: Option<RunningTask>,
    /// Whether this node has a `bootstrap` section.
    pub may_bootstrap: bool,
    /// The configured ways to repair a diverged data directory.
    pub rewind_policy: RewindPolicy,
    /// Whether replication slots are used.
    pub use_slots: bool,
    /// Whether a configured replica method works without a source node.
    pub has_leaderless_method: bool,
    /// See [`Dcs::hosts`](dcs_core::Dcs::hosts). Read only while the store has no cluster.
    pub store_hosts: usize,
    /// The file that shows that this node has been a member. Read only while the node has no data.
    pub member_file: Option<std::path::PathBuf>,
    /// The error of the last failed request to the store.
    pub store_error: Option<String>,
    /// Whether the promotion task, delayed by a slow election or `pre_promote`, waits for this cycle to confirm the promotion.
    pub promotion_waits: bool,
    /// Whether a planned stop is waiting for slow preparatory work while the server still serves clients.
    pub stop_is_being_prepared: bool,
    /// The candidate that a switchover wants to make synchronous. Set until the switchover's preparation ends.
    pub switchover_candidate: Option<MemberName>,
    /// Whether new settings are still being applied to the server.
    pub settings_pending: bool,
    /// The failover slots left on this standby from its time as a primary.
    pub leftover_slots: Vec<String>,
    /// The slots of this primary that PostgreSQL manages, if a configured logical slot seems to be absent.
    pub failover_slots: Vec<String>,
    /// The oldest WAL position on this node, if it has logical slots.
    pub oldest_wal: Option<Lsn>,
    /// The result of the archive maintenance that an earlier cycle has started. It is reported once.
    pub archive_report: Option<Option<ArchiveReport>>,
    /// Whether that maintenance is still running.
    pub archive_is_busy: bool,
    /// The result of the search for missing WAL that an earlier cycle has started. It is reported once.
    pub missing_segment: Option<Option<MissingSegment>>,
}

/// The watchdog at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchdogObservation {
    /// Whether the configuration enables a watchdog.
    pub wanted: bool,
    /// Whether the watchdog is armed.
    pub running: bool,
    /// False if a watchdog is required but unusable, so that this node must not lead.
    pub usable: bool,
}

/// The store could not be used; the log has the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreFailed;

/// The permitted ways to repair a data directory that has diverged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RewindPolicy {
    /// Whether `use_pg_rewind` is on, `pg_rewind` is installed, and the control file allows a rewind.
    pub can_rewind: bool,
    /// Whether to reinitialize a node that cannot be rewound (`remove_data_directory_on_diverged_timelines`).
    pub rebuild_diverged: bool,
}

impl RewindPolicy {
    /// Whether the agent could repair a divergence if it found one.
    pub fn can_act(self) -> bool {
        self.can_rewind || self.rebuild_diverged
    }
}

/// A long task that runs in the background.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningTask {
    /// The task's name, as shown to operators.
    pub name: String,
    /// The kind of task.
    pub kind: TaskKind,
    /// The time at which the task started.
    pub since: Moment,
}

/// The kinds of task that the rules distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskKind {
    /// A promotion.
    Promote {
        /// Whether `pre_promote` is still running.
        pre_promote_pending: bool,
    },
    /// Single-user crash recovery.
    CrashRecovery,
    /// A restart on request.
    Restart,
    /// Starting a crashed primary.
    StartAfterFailure,
    /// A rewind, which must not be left incomplete.
    Rewind,
    /// A demotion, which stops the server in any case.
    Demote,
    /// Anything else.
    Other,
}

/// The local server at one moment.
#[derive(Clone, Debug, PartialEq)]
pub struct ServerObservation {
    /// The state as known to the agent.
    pub state: ServerState,
    /// The role as known to the agent.
    pub role: Role,
    /// The time at which the server entered `state`.
    pub since: Moment,
    /// The postmaster of this data directory, if one runs.
    pub postmaster: Postmaster,
    /// The data directory.
    pub data_dir: DataDir,
    /// Whether the agent was killed during a bootstrap. The data directory then holds that incomplete cluster, if anything.
    pub unfinished: bool,
    /// Whether the data directory was re-cloned, and may lack WAL that this node had acknowledged.
    pub copied: bool,
    /// The system identifier, if it could be read.
    pub system_id: Option<SystemId>,
    /// The result of this cycle's monitoring query.
    pub monitor: Monitor,
    /// The replication slots. `None` if they were not queried or could not be read.
    pub slots: Option<Vec<SlotObservation>>,
    /// The major version, e.g. 150000. `None` without a readable `PG_VERSION`.
    pub major_version: Option<u32>,
    /// The parameters that need a restart to take effect.
    pub pending_restart: PendingRestarts,
}

/// The process table's view of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Postmaster {
    /// Not running.
    None,
    /// A postmaster is running.
    Running {
        /// The process ID.
        pid: i32,
        /// The start time, in seconds since the epoch.
        started_at: i64,
    },
    /// A single-user server is using the directory, or a copy or rewind program that a killed agent left running.
    SingleUser {
        /// The process ID.
        pid: i32,
    },
}

impl Postmaster {
    /// Whether any process runs on the data directory.
    pub fn is_running(self) -> bool {
        self != Self::None
    }
}

/// The data directory at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDir {
    /// The directory is missing, or contains only dot-files and `lost+found`.
    Empty,
    /// The directory cannot be read, for this reason.
    Inaccessible(String),
    /// An incomplete base backup, on which no server can start.
    HalfCopy,
    /// The directory contains a database cluster.
    Present {
        /// Whether `standby.signal` or `recovery.signal` exists.
        recovery_file: bool,
        /// Whether `backup_label` exists and does not belong to a backup in progress on this server.
        backup_label: bool,
        /// Whether an interrupted rewind has left the directory in an inconsistent state.
        half_rewound: bool,
    },
}

/// The result of the monitoring query.
#[derive(Clone, Debug, PartialEq)]
pub enum Monitor {
    /// The query was not run, because the server is stopped or starting.
    NotAsked,
    /// The query failed twice, or was cancelled by the statement timeout.
    Failed,
    /// A writable server.
    Primary(PrimaryMonitor),
    /// A server in recovery.
    Standby(StandbyMonitor),
}

/// A writable server's positions.
#[derive(Clone, Debug, PartialEq)]
pub struct PrimaryMonitor {
    /// The current timeline.
    pub timeline: Timeline,
    /// The flushed position.
    pub lsn: Lsn,
}

/// A standby's positions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StandbyMonitor {
    /// The replayed position.
    pub replayed: Lsn,
    /// The larger of received and written position; 0 if nothing was received.
    pub received: Lsn,
    /// The flushed position; 0 if nothing was received.
    pub flushed: Lsn,
    /// Whether the standby is still replaying the WAL that it had at startup, whose end is unknown.
    pub replays_own_log: bool,
    /// Whether replay is paused.
    pub replay_paused: bool,
    /// The timeline that the WAL receiver reported.
    pub received_timeline: Option<Timeline>,
    /// The timeline of the control file's checkpoint (standby leaders).
    pub control_timeline: Option<Timeline>,
    /// `streaming`, `in archive recovery` or `None`.
    pub replication_state: Option<String>,
}

/// The [`StandbyMonitor::replication_state`] of a streaming standby.
pub const STREAMING: &str = "streaming";

impl StandbyMonitor {
    /// Whether the WAL receiver streams.
    pub fn is_streaming(&self) -> bool {
        self.replication_state.as_deref() == Some(STREAMING)
    }

    /// Whether all received WAL would survive a power loss. Replayed WAL is always flushed.
    pub fn is_on_disk(&self) -> bool {
        self.flushed.max(self.replayed) >= self.received
    }
}

impl Monitor {
    /// Returns the node's own position: the flushed one on a primary, and the larger of received and replayed on a standby.
    pub fn lsn(&self) -> Option<Lsn> {
        match self {
            Self::Primary(primary) => Some(primary.lsn),
            Self::Standby(standby) => Some(standby.replayed.max(standby.received)),
            Self::NotAsked | Self::Failed => None,
        }
    }
}

impl ServerObservation {
    /// Whether the server is a primary. Without a monitoring result, uses the last known role while the postmaster runs.
    pub fn is_primary(&self) -> bool {
        match self.monitor {
            Monitor::Primary(_) => true,
            Monitor::Standby(_) => false,
            Monitor::NotAsked | Monitor::Failed => self.postmaster.is_running() && self.role == Role::Primary,
        }
    }

    /// Whether an interrupted rewind has left the data directory inconsistent.
    pub fn is_half_rewound(&self) -> bool {
        matches!(self.data_dir, DataDir::Present { half_rewound: true, .. })
    }

    /// Whether the server may acknowledge writes, or may be about to: it is a primary, or its promotion is in progress.
    pub fn is_or_becomes_primary(&self) -> bool {
        self.is_primary() || (self.postmaster.is_running() && self.role == Role::Promoted)
    }
}

/// One replication slot as seen on this server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotObservation {
    /// The slot's name.
    pub name: String,
    /// Whether the slot is logical rather than physical.
    pub logical: bool,
    /// The database of a logical slot.
    pub database: Option<String>,
    /// The output plugin of a logical slot.
    pub plugin: Option<String>,
    /// Whether a consumer is connected.
    pub active: bool,
    /// The oldest transaction whose rows the slot protects from vacuum.
    pub xmin: Option<TransactionId>,
    /// The oldest transaction whose catalog rows the slot protects from vacuum.
    pub catalog_xmin: Option<TransactionId>,
    /// The oldest WAL position that the slot retains.
    pub restart_lsn: Option<Lsn>,
    /// The position that the consumer of a logical slot has confirmed.
    pub confirmed_flush_lsn: Option<Lsn>,
    /// Whether `wal_status` is `lost`, which makes the slot unusable.
    pub lost: bool,
}

/// A 32-bit transaction ID, which wraps around.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionId(pub u32);

impl TransactionId {
    /// Whether this transaction is `other` or older.
    pub const fn is_at_most(self, other: Self) -> bool {
        other.0.wrapping_sub(self.0) <= u32::MAX / 2
    }
}

impl FromStr for TransactionId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A server to stream, copy or rewind from.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Upstream {
    /// The member's name; `remote_member:…` for a remote node.
    pub name: String,
    /// The host, or a list of hosts.
    pub host: String,
    /// The port. `None` for a remote member configured without one.
    pub port: Option<u16>,
    /// The database for SQL connections.
    pub dbname: Option<String>,
    /// Whether the server is outside this cluster.
    pub remote: bool,
}

/// A member to poll for its state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PeerTarget {
    /// The member's name.
    pub name: MemberName,
    /// The member's published REST URL.
    pub api_url: String,
}

/// A member's response to a poll.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerAnswer {
    /// The member responded with a valid status.
    Status(PeerStatus),
    /// The member did not respond, or its response was invalid.
    Unreachable,
}

/// The parts of a member's `GET /patroni` response that an election needs.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerStatus {
    /// Whether the server is in recovery.
    pub in_recovery: bool,
    /// The larger of received and replayed position in recovery, otherwise 0.
    pub position: Lsn,
    /// The timeline, if reported.
    pub timeline: Option<Timeline>,
    /// The tags.
    pub tags: Tags,
    /// Whether a watchdog is required and cannot be used.
    pub watchdog_failed: bool,
    /// The name of the member's cluster, if reported.
    pub scope: Option<String>,
    /// The system identifier, if reported.
    pub system_id: Option<String>,
}

/// The tag in `GET /patroni` by which a standby reports that PostgreSQL has accepted a promotion request.
pub(crate) const PROMOTING: &str = "promoting";

impl PeerStatus {
    /// Whether the status comes from this cluster. A reused address may belong to another cluster. A standby cluster shares the system
    /// identifier of its source but has another scope.
    pub(crate) fn is_of(&self, scope: &str, system_id: Option<&SystemId>) -> bool {
        let has_our_data = self.system_id.as_ref().zip(system_id).is_none_or(|(theirs, ours)| theirs == ours.as_str());
        has_our_data && self.scope.as_ref().is_none_or(|theirs| theirs == scope)
    }
}

/// The result of [`LogicalWork`](super::slots::LogicalWork).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogicalReport {
    /// Slots that were created.
    pub created: Vec<String>,
    /// Slots that were advanced.
    pub advanced: Vec<String>,
    /// Slots that can no longer be advanced, because their WAL was removed or they were invalidated.
    pub broken: Vec<String>,
    /// The slots that were found on the leader, if it responded.
    pub leader: Option<LeaderSlots>,
}

/// The requested slots on the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderSlots {
    /// The physical slot that was queried.
    pub physical: String,
    /// The `catalog_xmin` of each slot: the oldest transaction whose catalog rows it retains, if any.
    pub catalog_xmins: BTreeMap<String, Option<TransactionId>>,
    /// Whether this node's server sends feedback.
    pub sends_feedback: bool,
}
