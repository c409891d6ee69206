//! The requests, responses, effects and tasks that pass between [`decide`](super::decide) and its caller.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, MemberName, Revision, Role, ServerState, Status, SyncRecord, SystemId, Timeline};
use dcs_core::{Acquisition, InitializeWrite, Moment, Renewal};

use super::memory::Memory;
use crate::decide::journal::Record;
pub use crate::decide::state::action::{AtExit, DemoteKind, ExitReason, Reload, SyncWrite};
use crate::decide::state::failsafe::{Appeal, Extension};
use crate::decide::state::sync_watch::SyncWatch;
use crate::types::exclusion::Promise;
use crate::types::observation::{PeerAnswer, PeerTarget, StoreFailed, Upstream};
use crate::types::server::{CallbackEvent, CloneSource, ControlData, DivergenceFacts, FollowPlan, RecoveryDiff};
pub use crate::types::severity::Severity;
use crate::types::slots::{LogicalSlot, LogicalWork, SlotPlan};
use crate::types::sync_sample::SyncSample;

/// The result of one run of `decide`.
#[derive(Clone, Debug)]
pub enum Step {
    /// The driver must serve these requests first. It may do so concurrently.
    Ask(Vec<Ask>),
    /// The finished decision.
    Done(Box<Decision>),
}

/// The actions to take, and the state for the next cycle.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The state for the next cycle.
    pub memory: Memory,
    /// The effects, in the order of execution.
    pub effects: Vec<Effect>,
    /// A long task to start, after the effects.
    pub task: Option<Task>,
    /// The cycle's status line, for the log.
    pub message: String,
    /// The time of the next cycle, if it is earlier than `loop_wait`.
    pub wake_at: Option<Moment>,
    /// Whether a change of any member key wakes the loop.
    pub watch_members: bool,
    /// The standby conditions that a leader in synchronous mode monitors until the next cycle.
    pub sync_watch: Option<SyncWatch>,
    /// The journal records of this decision.
    pub journal: Vec<Record>,
}

/// A request whose response a decision needs.
#[derive(Clone, Debug, PartialEq)]
pub enum Ask {
    /// Renew this node's lock.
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
        /// The new value of the setting.
        text: String,
    },
    /// Restore the configured `synchronous_standby_names`, because synchronous mode is off.
    UseConfiguredNames,
    /// Record that a re-cloned data directory again has everything that this node had acknowledged.
    ClaimData,
    /// Wait at most this long for another node to take the lock.
    WaitForLock(Duration),
    /// Arm the watchdog.
    ActivateWatchdog,
    /// Read the timeline of the local server through the replication protocol.
    OwnTimeline,
    /// Read the local history file of the current timeline.
    HistoryFile(Timeline),
}

/// The response to an [`Ask`]. Its variant matches the request.
#[derive(Clone, Debug)]
pub enum Answer {
    /// Response to [`Ask::RenewLock`].
    Renewal(Result<Renewal, StoreFailed>),
    /// Response to [`Ask::AcquireLock`] and [`Ask::TakeLock`].
    Acquisition(Result<Acquisition, StoreFailed>),
    /// Response to [`Ask::AcquireLock`] and [`Ask::TakeLock`]: nothing was sent, because this node has made a failsafe promise meanwhile.
    Promised(Promise),
    /// Response to [`Ask::Load`].
    View(Result<Arc<ClusterView>, StoreFailed>),
    /// Response to [`Ask::ClaimBootstrap`], [`Ask::WriteFailover`], [`Ask::DeleteSync`] and [`Ask::ClaimData`]: whether the write was
    /// applied. An error counts as `false`, and the next cycle retries.
    Written(bool),
    /// Response to [`Ask::WriteSync`].
    SyncWritten(SyncWrite),
    /// Response to [`Ask::SetSynchronousNames`] and [`Ask::UseConfiguredNames`].
    NamesSet {
        /// Whether the value is in effect.
        done: bool,
        /// The sample of a primary after the change.
        sample: Option<SyncSample>,
    },
    /// Response to [`Ask::Poll`], in order of arrival.
    Peers(Vec<(MemberName, PeerAnswer)>),
    /// Response to the failsafe request, [`Ask::Word`]. `None` unless every member acknowledged in time.
    Word(Option<Extension>),
    /// Response to [`Ask::ControlData`]. `None` if the control file could not be read.
    ControlData(Option<ControlData>),
    /// Response to [`Ask::Divergence`]. `None` if the comparison was inconclusive.
    Divergence(Option<DivergenceFacts>),
    /// Response to [`Ask::Position`]. `None` if the leader does not respond or accepts no writes.
    Position(Option<(Timeline, Lsn)>),
    /// Response to [`Ask::RecoveryDiff`].
    RecoveryDiff(RecoveryDiff),
    /// Response to [`Ask::WaitForLock`].
    Waited,
    /// Response to [`Ask::ActivateWatchdog`]: whether the watchdog is armed, or this node may lead without it.
    WatchdogActivated(bool),
    /// Response to [`Ask::OwnTimeline`].
    OwnTimeline(Option<Timeline>),
    /// Response to [`Ask::HistoryFile`]: the file's lines and the time when it was written.
    HistoryFile(Option<(Vec<dcs_core::model::HistoryLine>, String)>),
}

/// The responses received so far in this cycle.
#[derive(Clone, Debug, Default)]
pub struct Answers(pub(super) Vec<(Ask, Answer)>);

impl Answers {
    /// Records the response to `ask`.
    pub fn add(&mut self, ask: Ask, answer: Answer) {
        self.0.push((ask, answer));
    }

    /// Returns the response to `ask`, if there is one.
    pub fn get(&self, ask: &Ask) -> Option<&Answer> {
        self.0.iter().find(|(asked, _)| asked == ask).map(|(_, answer)| answer)
    }
}

/// An action within the cycle. It is quick, or bounded by the cycle's time budget.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Log a line.
    Log(Severity, String),
    /// Set the role.
    SetRole(Role),
    /// Set the state.
    SetState(ServerState),
    /// Publish the member key.
    TouchMember,
    /// Stop the server immediately, within `retry_timeout`.
    StopImmediately,
    /// Demote in the foreground. The start as standby follows as a task `starting after demotion`, except for
    /// [`DemoteKind::Offline`], which starts in the foreground too.
    Demote(DemoteKind),
    /// Cancel the running task and wait for its end.
    CancelTask,
    /// Release the lock, with the final position if it is known.
    ReleaseLock(Option<Lsn>),
    /// Write `initialize`.
    WriteInitialize(InitializeWrite, SystemId),
    /// Delete `initialize` after a failed bootstrap.
    CancelInitialize,
    /// Write the dynamic configuration in force to `/config`.
    WriteConfig,
    /// Write `status` (directly after a renewal).
    WriteStatus(Status),
    /// Write the map of members for failsafe mode (directly after a renewal), if it differs.
    WriteFailsafe(serde_json::Map<String, serde_json::Value>),
    /// Write the timeline history.
    WriteHistory(serde_json::Value),
    /// Run a callback.
    Call(CallbackEvent),
    /// Resume paused replay.
    ResumeReplay,
    /// Write recovery settings and reload.
    FollowByReload(FollowPlan),
    /// Carry out a slot plan.
    MaintainSlots(SlotPlan),
    /// Work on logical slots in the background. The next observation has the result.
    TendLogicalSlots(LogicalWork),
    /// Force `hot_standby_feedback` on, or leave it to the configuration again.
    EnforceFeedback(bool),
    /// Run a CHECKPOINT in the background after a promotion, then wake the loop.
    CheckpointAfterPromotion,
    /// Write a small WAL record in the background: a member may need one to become consistent.
    WriteWalRecord,
    /// Wake the startup process of a waiting standby.
    Nudge,
    /// Terminate a hung WAL receiver. The startup process starts another.
    EndWalReceiver,
    /// Rename the data directory to `….failed`.
    MoveDataDirectoryAside,
    /// Disarm the watchdog, because there is no primary to fence.
    DisableWatchdog,
    /// Exit the agent.
    Exit(ExitReason),
}

/// A long task that runs in the background.
#[derive(Clone, Debug, PartialEq)]
pub enum Task {
    /// Bootstrap a new cluster.
    Bootstrap,
    /// Bootstrap a standby cluster: clone the remote member, then follow it.
    BootstrapStandbyLeader {
        /// The clone source.
        source: CloneSource,
        /// The follow plan that applies after the clone.
        follow: FollowPlan,
    },
    /// Finish the bootstrap once the new server is a primary.
    PostBootstrap,
    /// Clone another node, then apply the plan in `follow`.
    Clone {
        /// The task's name, such as `bootstrap from leader '<x>'`.
        name: String,
        /// The clone source.
        source: CloneSource,
        /// The follow plan that applies after the clone.
        follow: FollowPlan,
    },
    /// Clone another node over an existing data directory: `reinitialize`, or `reinitializing due to diverged timelines`.
    Reinitialize {
        /// The task's name.
        name: String,
        /// The clone source.
        source: CloneSource,
        /// The follow plan that applies after the clone.
        follow: FollowPlan,
    },
    /// Restart a crashed primary: `starting primary after failure`.
    StartPrimaryAfterFailure {
        /// The start timeout. `None` means no limit.
        timeout: Option<Duration>,
    },
    /// Run crash recovery: `doing crash recovery in a single user mode`.
    CrashRecovery,
    /// Rewind the data directory: `running pg_rewind from <x>`.
    Rewind {
        /// The server to rewind from.
        source: Upstream,
        /// Whether the source has finished its checkpoint after promotion.
        checkpointed: bool,
        /// Whether an earlier attempt has already reported and saved the WAL to be discarded.
        accounted_for: bool,
    },
    /// Start or restart as a standby: `restarting after failure`, `starting after demotion`,
    /// `changing primary_conninfo and restarting`.
    Follow {
        /// The task's name.
        name: &'static str,
        /// The upstream and the recovery settings.
        plan: FollowPlan,
    },
    /// Promote the standby: `promote`.
    Promote {
        /// The highest timeline ID known to be in use.
        taken: Option<Timeline>,
    },
    /// Restart the server: `restart`.
    Restart {
        /// The start timeout.
        timeout: Duration,
    },
    /// Demote the primary on request: `switchover: demote`, `manual failover: demote`.
    Demote {
        /// The task's name.
        name: String,
        /// The switchover or failover request to execute.
        request: FailoverRequest,
    },
    /// Copy logical slots from the leader to this standby, with one restart: `copy_logical_slots`.
    CopyLogicalSlots {
        /// The leader to copy from.
        leader: Upstream,
        /// The slots to copy.
        slots: Vec<LogicalSlot>,
    },
    /// Make this node part of a standby cluster: `demoting to a standby cluster`.
    DemoteCluster {
        /// The follow plan of a node that keeps the lock.
        remote: FollowPlan,
        /// Whether this node holds the lock.
        leads: bool,
    },
}

impl Task {
    /// Returns the task's name, as operators see it.
    pub fn name(&self) -> String {
        match self {
            Self::Bootstrap => "bootstrap".to_owned(),
            Self::BootstrapStandbyLeader { .. } => "bootstrap_standby_leader".to_owned(),
            Self::PostBootstrap => "post_bootstrap".to_owned(),
            Self::Clone { name, .. } | Self::Reinitialize { name, .. } | Self::Demote { name, .. } => name.clone(),
            Self::StartPrimaryAfterFailure { .. } => "starting primary after failure".to_owned(),
            Self::CrashRecovery => "doing crash recovery in a single user mode".to_owned(),
            Self::Rewind { source, .. } => format!("running pg_rewind from {}", source.name),
            Self::Follow { name, .. } => (*name).to_owned(),
            Self::Promote { .. } => "promote".to_owned(),
            Self::DemoteCluster { .. } => "demoting to a standby cluster".to_owned(),
            Self::Restart { .. } => "restart".to_owned(),
            Self::CopyLogicalSlots { .. } => "copy_logical_slots".to_owned(),
        }
    }
}
