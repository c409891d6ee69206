//! The requests, answers, effects and tasks that pass between [`decide`](super::decide) and its caller.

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

/// One run of `decide`.
#[derive(Clone, Debug)]
pub enum Step {
    /// The driver must answer these requests first. It may do so concurrently.
    Ask(Vec<Ask>),
    /// What to do.
    Done(Box<Decision>),
}

/// What to do, and what to remember.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The next memory.
    pub memory: Memory,
    /// Effects, in the order in which they are carried out.
    pub effects: Vec<Effect>,
    /// A long task to start, after the effects.
    pub task: Option<Task>,
    /// The cycle's status line, for the log.
    pub message: String,
    /// When to run the next cycle, if earlier than `loop_wait`.
    pub wake_at: Option<Moment>,
    /// Whether a change of any member key wakes the loop.
    pub watch_members: bool,
    /// On a leader in synchronous mode: what to monitor among the standbys until the next cycle.
    pub sync_watch: Option<SyncWatch>,
    /// The journal records of this decision.
    pub journal: Vec<Record>,
}

/// A request whose answer a decision needs.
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
    /// Ask members for their state.
    Poll(Vec<PeerTarget>),
    /// Send the failsafe request to all other members.
    Word(Appeal),
    /// Read the control file.
    ControlData,
    /// Compare histories with this node.
    Divergence(Upstream),
    /// Read this leader's timeline and WAL position.
    Position(Upstream),
    /// What would have to change to follow this plan.
    RecoveryDiff(FollowPlan),
    /// Write the failover key; conditional if a revision is given.
    WriteFailover(FailoverRequest, Option<Revision>),
    /// Make `/sync` empty (a stale one, before promoting without synchronous mode).
    DeleteSync(Option<Revision>),
    /// Write `/sync`, conditional on this revision.
    WriteSync(SyncRecord, Option<Revision>),
    /// Set `synchronous_standby_names`, and sample the server once all its processes have loaded the value.
    SetSynchronousNames {
        /// The number of this change within the cycle, because a value may repeat.
        step: u32,
        /// The value.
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
    /// The timeline of the local server by the replication protocol.
    OwnTimeline,
    /// The local history file of the current timeline.
    HistoryFile(Timeline),
}

/// The answer to an [`Ask`], of the same kind.
#[derive(Clone, Debug)]
pub enum Answer {
    /// To [`Ask::RenewLock`].
    Renewal(Result<Renewal, StoreFailed>),
    /// To [`Ask::AcquireLock`] and [`Ask::TakeLock`].
    Acquisition(Result<Acquisition, StoreFailed>),
    /// To [`Ask::AcquireLock`] and [`Ask::TakeLock`]: nothing was sent, because this node has made a failsafe promise meanwhile.
    Promised(Promise),
    /// To [`Ask::Load`].
    View(Result<Arc<ClusterView>, StoreFailed>),
    /// To [`Ask::ClaimBootstrap`], [`Ask::WriteFailover`], [`Ask::DeleteSync`] and [`Ask::ClaimData`]: whether it was written. An
    /// error counts as "no": the next cycle tries again.
    Written(bool),
    /// To [`Ask::WriteSync`].
    SyncWritten(SyncWrite),
    /// To [`Ask::SetSynchronousNames`] and [`Ask::UseConfiguredNames`].
    NamesSet {
        /// Whether the value is in effect.
        done: bool,
        /// The sample of a primary after the change.
        sample: Option<SyncSample>,
    },
    /// To [`Ask::Poll`], in order of arrival.
    Peers(Vec<(MemberName, PeerAnswer)>),
    /// To [`Ask::Word`]. `None` unless every member acknowledged in time.
    Word(Option<Extension>),
    /// To [`Ask::ControlData`]; nothing if it could not be read.
    ControlData(Option<ControlData>),
    /// To [`Ask::Divergence`]; nothing if it was inconclusive.
    Divergence(Option<DivergenceFacts>),
    /// To [`Ask::Position`]; nothing if it does not answer, or takes no writes.
    Position(Option<(Timeline, Lsn)>),
    /// To [`Ask::RecoveryDiff`].
    RecoveryDiff(RecoveryDiff),
    /// To [`Ask::WaitForLock`].
    Waited,
    /// To [`Ask::ActivateWatchdog`]: whether it is armed, or this node may lead without.
    WatchdogActivated(bool),
    /// To [`Ask::OwnTimeline`].
    OwnTimeline(Option<Timeline>),
    /// To [`Ask::HistoryFile`]: its lines and when it was written.
    HistoryFile(Option<(Vec<dcs_core::model::HistoryLine>, String)>),
}

/// Every answer given so far in this cycle.
#[derive(Clone, Debug, Default)]
pub struct Answers(pub(super) Vec<(Ask, Answer)>);

impl Answers {
    /// Adds an answer.
    pub fn add(&mut self, ask: Ask, answer: Answer) {
        self.0.push((ask, answer));
    }

    /// The answer to `ask`, if it was given.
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
        /// What to follow afterwards.
        follow: FollowPlan,
    },
    /// Finish the bootstrap once the new server is a primary.
    PostBootstrap,
    /// Copy another node, then follow `follow`.
    Clone {
        /// The task's name: `bootstrap from leader '<x>'` and so on.
        name: String,
        /// The clone source.
        source: CloneSource,
        /// What to follow afterwards.
        follow: FollowPlan,
    },
    /// Copy another node over an existing data directory: `reinitialize`, or `reinitializing due to diverged timelines`.
    Reinitialize {
        /// The task's name.
        name: String,
        /// The clone source.
        source: CloneSource,
        /// What to follow afterwards.
        follow: FollowPlan,
    },
    /// `starting primary after failure`.
    StartPrimaryAfterFailure {
        /// The start timeout. `None`: unlimited.
        timeout: Option<Duration>,
    },
    /// `doing crash recovery in a single user mode`.
    CrashRecovery,
    /// `running pg_rewind from <x>`.
    Rewind {
        /// The source.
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
        /// What to follow.
        plan: FollowPlan,
    },
    /// `promote`.
    Promote {
        /// The highest timeline ID known to be in use.
        taken: Option<Timeline>,
    },
    /// `restart`.
    Restart {
        /// How long the start may take.
        timeout: Duration,
    },
    /// `switchover: demote`, `manual failover: demote`.
    Demote {
        /// The task's name.
        name: String,
        /// The request that is carried out.
        request: FailoverRequest,
    },
    /// `copy_logical_slots`: logical slots of the leader, onto this standby, with one restart.
    CopyLogicalSlots {
        /// The leader.
        leader: Upstream,
        /// The slots.
        slots: Vec<LogicalSlot>,
    },
    /// `demoting to a standby cluster`.
    DemoteCluster {
        /// What a node that keeps the lock follows.
        remote: FollowPlan,
        /// Whether this node holds the lock.
        leads: bool,
    },
}

impl Task {
    /// The task's name, as operators see it.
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
