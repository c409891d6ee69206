//! The requests, responses, effects and tasks that pass between a decision and the driver.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, Revision, Role, ServerState, Status, SyncRecord, SystemId, Timeline};
use dcs_core::{Acquisition, InitializeWrite, Moment, Renewal};

use super::failsafe::{Appeal, Extension};
use super::memory::State;
use super::standing::PeerReport;
use super::sync_watch::SyncWatch;
use crate::decide::journal::Record;
use crate::types::exclusion::Promise;
use crate::types::observation::{PeerTarget, StoreFailed, Upstream};
use crate::types::server::{CallbackEvent, CloneSource, ControlData, DivergenceFacts, FollowPlan, RecoveryDiff};
use crate::types::severity::Severity;
use crate::types::slots::{LogicalSlot, LogicalWork, SlotPlan};
use crate::types::sync_sample::SyncSample;
use crate::types::wal::ArchiveWork;

/// The actions to take, and the state for the next cycle.
#[derive(Clone, Debug)]
pub(crate) struct Decision {
    pub(crate) state: State,
    /// The commands, in the order of execution.
    pub(crate) commands: Vec<Command>,
    /// A long task to start after the commands.
    pub(crate) task: Option<Task>,
    /// The cycle's status line, for the log.
    pub(crate) message: String,
    /// The time of the next cycle, if it is earlier than `loop_wait`.
    pub(crate) wake_at: Option<Moment>,
    /// Whether a change of any member key wakes the loop.
    pub(crate) watch_members: bool,
    /// The standby conditions that a leader in synchronous mode monitors until the next cycle.
    pub(crate) sync_watch: Option<SyncWatch>,
    pub(crate) journal: Vec<Record>,
    pub(crate) chores: Chores,
}

/// Background work that runs concurrently with the loop. The next observation has its results.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chores {
    pub(crate) archive: Option<ArchiveWork>,
    /// A check whether this upstream or the archive has the WAL after this position.
    pub(crate) wal_probe: Option<(Upstream, Option<Lsn>)>,
    /// A request to end the queries that block WAL replay. It applies until a decision omits it.
    pub(crate) replay: Option<ReplayPriority>,
}

/// The point from which WAL replay takes precedence over queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplayPriority {
    /// Once the server has accepted the promotion request. Until then the promotion can be cancelled.
    OncePromoting,
    Now,
}

/// Distinguishes the reloads of the view within one cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Reload {
    /// After the lock was taken.
    AfterAcquisition,
    /// Before following another node.
    BeforeFollowing,
    /// Before starting a stopped server.
    BeforeStarting,
}

/// A request whose response a decision needs.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Ask {
    RenewLock,
    /// Create the lock if it is free.
    AcquireLock,
    /// Take the lock without a condition (end of a bootstrap).
    TakeLock,
    /// Load the view again.
    Load(Reload),
    /// Create `initialize`, empty, if it does not exist.
    ClaimBootstrap,
    /// Poll members for their state.
    Poll(Vec<PeerTarget>),
    /// Like `Poll`, with a shorter timeout.
    PollWithin(Vec<PeerTarget>, Duration),
    /// Send the failsafe request to all other members.
    Word(Appeal),
    /// Read the control file.
    ControlData,
    /// Compare the local timeline history with that of this upstream.
    Divergence(Upstream),
    /// Read this leader's timeline and WAL position.
    Position(Upstream),
    /// Determine what must change to follow this plan.
    RecoveryDiff(FollowPlan),
    /// Write the failover key; conditional if a revision is given.
    WriteFailover(FailoverRequest, Option<Revision>),
    /// Empty a stale `/sync` before a promotion without synchronous mode.
    DeleteSync(Option<Revision>),
    /// Write `/sync`, conditional on this revision.
    WriteSync(SyncRecord, Option<Revision>),
    /// Set `synchronous_standby_names`, and sample the server once all its processes have loaded the value.
    SetSynchronousNames {
        /// The number of this change within the cycle, because a value may repeat.
        step: u32,
        text: String,
    },
    /// Set `synchronous_standby_names` for the next start of a stopped primary.
    PresetSynchronousNames(String),
    /// Restore the configured `synchronous_standby_names`, because synchronous mode is off.
    UseConfiguredNames,
    /// Record that a re-cloned data directory again has everything that this node had acknowledged.
    ClaimData,
    /// Wait at most this long for another node to take the lock.
    WaitForLock(Duration),
    ActivateWatchdog,
    /// Read the timeline of the local server through the replication protocol.
    OwnTimeline,
    /// Read the local history file of the current timeline.
    HistoryFile(Timeline),
}

/// The response to an [`Ask`]. Its variant matches the request.
#[derive(Clone, Debug)]
pub(crate) enum Answer {
    Renewal(Result<Renewal, StoreFailed>),
    /// Response to [`Ask::AcquireLock`] and [`Ask::TakeLock`].
    Acquisition(Result<Acquisition, StoreFailed>),
    /// Response to [`Ask::AcquireLock`] and [`Ask::TakeLock`]: nothing was sent, because this node has made a failsafe promise meanwhile.
    Promised(Promise),
    View(Result<Arc<ClusterView>, StoreFailed>),
    /// Response to [`Ask::ClaimBootstrap`], [`Ask::WriteFailover`], [`Ask::DeleteSync`] and [`Ask::ClaimData`]: whether the write was
    /// applied. An error counts as `false`, and the next cycle retries.
    Written(bool),
    SyncWritten(SyncWrite),
    /// Response to [`Ask::SetSynchronousNames`] and [`Ask::UseConfiguredNames`].
    NamesSet {
        /// Whether the value is in effect.
        done: bool,
        /// The sample of a primary after the change.
        sample: Option<SyncSample>,
    },
    /// Response to [`Ask::Poll`], in order of arrival.
    Peers(Vec<PeerReport>),
    /// Response to [`Ask::Word`]. `None` unless every member acknowledged in time.
    Word(Option<Extension>),
    /// Response to [`Ask::ControlData`]. `None` if the control file could not be read.
    ControlData(Option<ControlData>),
    /// Response to [`Ask::Divergence`]. `None` if the comparison was inconclusive.
    Divergence(Option<DivergenceFacts>),
    /// Response to [`Ask::Position`]. `None` if the leader does not respond or accepts no writes.
    Position(Option<(Timeline, Lsn)>),
    RecoveryDiff(RecoveryDiff),
    Waited,
    /// Response to [`Ask::ActivateWatchdog`]: whether the watchdog is armed, or this node may lead without it.
    WatchdogActivated(bool),
    OwnTimeline(Option<Timeline>),
    /// Response to [`Ask::HistoryFile`]: the file's lines and the time when it was written.
    HistoryFile(Option<(Vec<dcs_core::model::HistoryLine>, String)>),
}

/// The outcome of a write to `/sync`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SyncWrite {
    /// Applied, with this revision.
    Applied(Revision),
    /// Definitely not applied: another writer changed the key first.
    Refused,
    /// The outcome is unknown. The write may still be applied later.
    Unknown,
}

/// The responses received so far in this cycle.
#[derive(Clone, Debug, Default)]
pub(crate) struct Answers(Vec<(Ask, Answer)>);

impl Answers {
    pub(crate) fn add(&mut self, ask: Ask, answer: Answer) {
        self.0.push((ask, answer));
    }

    pub(crate) fn get(&self, ask: &Ask) -> Option<&Answer> {
        self.0.iter().find(|(asked, _)| asked == ask).map(|(_, answer)| answer)
    }

    /// Returns the members' responses to all polls so far.
    pub(crate) fn polled(&self) -> impl Iterator<Item = &PeerReport> {
        self.0.iter().flat_map(|(_, answer)| match answer {
            Answer::Peers(answers) => answers.as_slice(),
            _ => &[],
        })
    }
}

/// How a primary becomes a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DemoteKind {
    /// The store is unreachable: fast stop, let the lock expire, restart without an upstream.
    Offline,
    /// The node is unfit to be the primary: immediate stop, release the lock, restart as standby.
    Immediate,
    /// The lock is lost: immediate stop, restart as standby.
    ImmediateNoLock,
}

impl DemoteKind {
    /// Returns the name used in the log line `Demoting self (<kind>)`.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Offline => "offline",
            Self::Immediate => "immediate",
            Self::ImmediateNoLock => "immediate-nolock",
        }
    }
}

/// Why the agent exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExitReason {
    /// The message to log.
    pub message: String,
    /// The action to take on PostgreSQL.
    pub postgres: AtExit,
}

/// The action taken on PostgreSQL when the agent decides to exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AtExit {
    /// PostgreSQL keeps running (the node was refused as a member).
    GoesOn,
    /// PostgreSQL is stopped as in a normal shutdown (the data belong to another cluster).
    IsShutDown,
    /// PostgreSQL is stopped immediately (the bootstrap has failed).
    IsStopped,
}

/// An action within the cycle. It is quick, or bounded by the cycle's time budget.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Command {
    Log(Severity, String),
    SetRole(Role),
    SetState(ServerState),
    /// Publish the member key.
    TouchMember,
    /// Stop the server immediately, within `retry_timeout`.
    StopImmediately,
    /// Demote in the foreground. The start as standby follows as a task `starting after demotion`, except for
    /// [`DemoteKind::Offline`], which starts in the foreground too.
    Demote(DemoteKind),
    /// Kill a server that may be hung, release the lock, and start as a standby.
    Kill,
    /// Make the shutdown of a restart immediate. The restart continues, so the watchdog stays armed.
    ForceRestart,
    /// Cancel the running task and wait for its end.
    CancelTask,
    /// Release the lock, with the final position if it is known.
    ReleaseLock(Option<Lsn>),
    WriteInitialize(InitializeWrite, SystemId),
    /// Delete `initialize` after a failed bootstrap.
    CancelInitialize,
    /// Write the dynamic configuration in force to `/config`.
    WriteConfig,
    /// Write `status` (directly after a renewal).
    WriteStatus(Status),
    /// Write the map of members for failsafe mode (directly after a renewal), if it differs.
    WriteFailsafe(serde_json::Map<String, serde_json::Value>),
    WriteHistory(serde_json::Value),
    Call(CallbackEvent),
    ResumeReplay,
    /// Write recovery settings and reload.
    FollowByReload(FollowPlan),
    MaintainSlots(SlotPlan),
    /// Work on logical slots in the background. The next observation has the result.
    TendLogicalSlots(LogicalWork),
    /// Force `hot_standby_feedback` on, or leave it to the configuration again.
    EnforceFeedback(bool),
    /// Run a CHECKPOINT in the background after a promotion, then wake the loop.
    CheckpointAfterPromotion,
    /// Write a small WAL record in the background: a member may need one to become consistent.
    WriteWalRecord,
    /// Like `WriteWalRecord`, but in a new WAL segment.
    SwitchWalSegment,
    /// Wake the startup process of a waiting standby.
    Nudge,
    /// Terminate a hung WAL receiver. The startup process starts another.
    EndWalReceiver,
    /// Rename the data directory to `….failed`.
    MoveDataDirectoryAside,
    /// Disarm the watchdog, because there is no primary to fence.
    DisableWatchdog,
    Exit(ExitReason),
}

/// A long task that runs in the background.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Task {
    /// Bootstrap a new cluster.
    Bootstrap,
    /// Bootstrap a standby cluster: clone the remote member, then follow it.
    BootstrapStandbyLeader { source: CloneSource, follow: FollowPlan },
    /// Finish the bootstrap once the new server is a primary.
    PostBootstrap,
    /// Clone another node, then apply the plan in `follow`.
    Clone { name: String, source: CloneSource, follow: FollowPlan },
    /// Clone another node over an existing data directory: `reinitialize`, or `reinitializing due to diverged timelines`.
    Reinitialize { reason: Rebuild, source: CloneSource, follow: FollowPlan },
    /// Restart a crashed primary: `starting primary after failure`.
    StartPrimaryAfterFailure { timeout: Option<Duration> },
    /// Start a primary that has stopped cleanly.
    ResumePrimary,
    /// Run crash recovery: `doing crash recovery in a single user mode`.
    CrashRecovery,
    /// Rewind the data directory: `running pg_rewind from <x>`.
    Rewind {
        source: Upstream,
        /// Whether the source has finished its checkpoint after promotion.
        checkpointed: bool,
        /// Whether an earlier attempt has already reported and saved the WAL to be discarded.
        accounted_for: bool,
    },
    /// Start or restart as a standby: `restarting after failure`, `starting after demotion`,
    /// `changing primary_conninfo and restarting`.
    Follow { name: &'static str, plan: FollowPlan },
    /// Promote the standby: `promote`.
    Promote {
        /// The highest timeline ID known to be in use.
        taken: Option<Timeline>,
    },
    /// Restart the server: `restart`.
    Restart { timeout: Duration },
    /// Stop the server on request, in maintenance mode.
    Stop,
    /// Demote the primary on request: `switchover: demote`, `manual failover: demote`.
    Demote { name: String, request: FailoverRequest },
    /// Copy logical slots from the leader to this standby, with one restart: `copy_logical_slots`.
    CopyLogicalSlots { leader: Upstream, slots: Vec<LogicalSlot> },
    /// Make this node part of a standby cluster: `demoting to a standby cluster`.
    DemoteCluster {
        remote: FollowPlan,
        /// Whether this node holds the lock.
        leads: bool,
    },
}

/// Why a node replaces its data with a clone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rebuild {
    Requested,
    /// The node has diverged. The task confirms that with the server stopped.
    Diverged,
    MissingWal,
    /// The last clone lacks WAL, and another clone method remains.
    NextMethod,
}

impl Rebuild {
    pub(crate) const fn task_name(self) -> &'static str {
        match self {
            Self::Requested => "reinitialize",
            Self::Diverged => "reinitializing due to diverged timelines",
            Self::MissingWal => "reinitializing because WAL is missing",
            Self::NextMethod => "cloning with the next method because WAL is missing",
        }
    }
}

impl Task {
    /// Returns the task's name, as operators see it.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Bootstrap => "bootstrap".to_owned(),
            Self::BootstrapStandbyLeader { .. } => "bootstrap_standby_leader".to_owned(),
            Self::PostBootstrap => "post_bootstrap".to_owned(),
            Self::Clone { name, .. } | Self::Demote { name, .. } => name.clone(),
            Self::Reinitialize { reason, .. } => reason.task_name().to_owned(),
            Self::StartPrimaryAfterFailure { .. } => "starting primary after failure".to_owned(),
            Self::ResumePrimary => "starting the primary".to_owned(),
            Self::CrashRecovery => "doing crash recovery in a single user mode".to_owned(),
            Self::Rewind { source, .. } => format!("running pg_rewind from {}", source.name),
            Self::Follow { name, .. } => (*name).to_owned(),
            Self::Promote { .. } => "promote".to_owned(),
            Self::DemoteCluster { .. } => "demoting to a standby cluster".to_owned(),
            Self::Restart { .. } => "restart".to_owned(),
            Self::Stop => "stop".to_owned(),
            Self::CopyLogicalSlots { .. } => "copy_logical_slots".to_owned(),
        }
    }
}
