//! Traits for the engine's side effects. Implementations make no decisions; the tests use fakes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::model::{HistoryLine, Lsn, MemberName, Role, ServerState, Timeline};
use dcs_core::{Deadline, Moment};
use tokio::sync::{mpsc, watch};

use crate::cancel::Cancel;
#[doc(inline)]
pub use crate::decide::state::standing::{PeerReport, Standing};
pub use crate::decide::state::walsenders::SYNC_EXCLUDED;
use crate::health::{Level, Probes};
use crate::settings::{BootstrapSettings, EffectiveSettings, WatchdogSettings};
pub use crate::types::backlog::{Backlog, ShutdownWork};
pub use crate::types::diagnosis::{Diagnosis, Fencing, PreparedTransaction, Space, TlsFiles};
pub use crate::types::exclusion::FailsafeCall;
pub use crate::types::observation::{
    DataDir, LeaderSlots, LogicalReport, Monitor, PeerAnswer, PeerStatus, PeerTarget, PendingRestarts, Postmaster, PrimaryMonitor,
    ServerObservation, SlotObservation, StandbyMonitor, TransactionId, Upstream,
};
pub use crate::types::page_format::PageFormat;
pub use crate::types::preflight::{Fault, HbaRule, Preflight, Rebuild, RebuildKind, Rejection, Service};
/// The former name of [`TimelineCollision`].
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::types::server::TimelineCollision as Namesake;
pub use crate::types::server::{
    CallbackEvent, CloneSource, ControlData, DivergenceFacts, FollowPlan, Inconclusive, KeptWal, LocalState, OperationFailed,
    PromoteOutcome, RecoveryDiff, ReplicationConnection, RewindOutcome, ServerStatus, ShutdownPosition, SlotState, StartOutcome,
    StatusReport, StopEvent, StopHook, StopMode, StopOutcome, StopRequest, TimelineCollision, WalSender, WalToKeep,
};
pub use crate::types::severity::Severity;
pub use crate::types::slots::{LeaderLook, LogicalSlot, LogicalWork, SlotDrop, SlotPlan};
pub use crate::types::sync_sample::{CommitLevel, SyncSample, SyncWord, Walsender};
pub use crate::types::wal::{ArchiveProgress, ArchiveReport, ArchiveWork, MISSING_WAL, MissingSegment, SlotCondition, WalStatus};

/// The local PostgreSQL: the sole owner of the data directory and the postmaster.
///
/// The caller decides which operation to run. An operation that takes a [`Cancel`] returns soon after cancellation, once its child
/// processes have exited.
#[async_trait]
pub trait Postgres: Send + Sync + fmt::Debug {
    // ---- observation ---------------------------------------------------------------------------------------------

    /// Returns the cached state and role.
    fn local(&self) -> LocalState;

    /// Subscribes to changes of state and role.
    fn subscribe(&self) -> watch::Receiver<LocalState>;

    /// Completes when the current postmaster exits, or immediately if none is running. It must complete promptly, because the HA loop
    /// relies on it to detect a crash.
    async fn postmaster_ended(&self);

    /// At agent start: adopts a running postmaster, if any, and sets state and role accordingly. Returns `false` if the server's current
    /// parameters could not be read; the settings then still have to be applied.
    async fn adopt(&self, deadline: Deadline) -> bool;

    /// Observes the server for a decision, including replication slots if `with_slots` is set. Never fails: the observation records what
    /// could not be read. In the starting state it also detects a finished start, enters `running` and runs the pending callback.
    async fn observe(&self, with_slots: bool, deadline: Deadline) -> ServerObservation;

    /// Returns the status for REST responses, at most `max_age` old. Concurrent callers share one query.
    async fn report(&self, max_age: Duration, deadline: Deadline) -> Arc<StatusReport>;

    /// Runs one round of health probes. Returns `None` if no postmaster runs. A probe that has not ended by the deadline is reported as
    /// `Silent` (timed out), and must not be started a second time while it runs. The default finds no fault in a running server.
    async fn probe(&self, _deadline: Deadline) -> Option<Probes> {
        (self.local().state == ServerState::Running && self.local().role != Role::Promoted).then(Probes::default)
    }

    /// Like [`probe`](Self::probe), for a healthy server on which the engine runs no task. The progress counters may keep their last
    /// values as long as every probe passes.
    async fn probe_routinely(&self, deadline: Deadline) -> Option<Probes> {
        self.probe(deadline).await
    }

    /// Inspects this node and tries the logins to `others` that it would need after a failover. Changes nothing. The default finds no
    /// fault.
    async fn diagnose(&self, _others: &[Upstream], _deadline: Deadline) -> Diagnosis {
        Diagnosis::default()
    }

    /// Returns the TLS files that the running server is configured with, or `None` if it cannot be queried. The default returns no files.
    async fn tls_files(&self, _deadline: Deadline) -> Option<TlsFiles> {
        Some(TlsFiles::default())
    }

    /// Checks whether this server would start, could be promoted, and would serve its clients. Changes nothing, and runs no configured
    /// command. The default reports that nothing was checked.
    async fn preflight(&self, _deadline: Deadline) -> Preflight {
        Preflight::unsupported()
    }

    /// Runs a preflight check of `settings` that are not in effect. Reports the values that would be rejected, and missing programs.
    async fn preview_settings(&self, _settings: Arc<EffectiveSettings>, _deadline: Deadline) -> Preflight {
        Preflight::unsupported()
    }

    /// Returns the configured values that are not installed because the server rejects them.
    fn rejected_settings(&self) -> Vec<Rejection> {
        Vec::new()
    }

    /// Reads the control file.
    async fn control_data(&self, deadline: Deadline) -> Result<ControlData, OperationFailed>;

    /// Returns the local history file of `timeline`, and the time at which it was written.
    async fn history_file(&self, timeline: Timeline) -> Option<(Vec<HistoryLine>, jiff::Zoned)>;

    /// Reads the local timeline over the replication protocol.
    async fn own_timeline(&self, deadline: Deadline) -> Option<Timeline>;

    /// Whether `pg_rewind` can work here: the program exists, and the control file shows `wal_log_hints` or checksums. Cached by file
    /// identity. Ignores `use_pg_rewind`.
    async fn can_rewind(&self) -> bool;

    /// Compares the local timeline history with that of `leader`.
    async fn observe_divergence(&self, leader: &Upstream, deadline: Deadline) -> Result<DivergenceFacts, Inconclusive>;

    /// Returns the changes that are needed for the server to follow `plan`.
    async fn recovery_diff(&self, plan: &FollowPlan, deadline: Deadline) -> RecoveryDiff;

    /// Returns the timeline and WAL position of `leader`, or `None` if it does not respond or accepts no writes.
    async fn position_of(&self, leader: &Upstream, deadline: Deadline) -> Option<(Timeline, Lsn)>;

    /// Whether this member's slot exists on `upstream`, so that a standby does not start too early.
    async fn slot_exists_on(&self, upstream: &Upstream, slot: &str, deadline: Deadline) -> Option<bool>;

    /// Whether `standby` is known to have a usable copy of this failover slot (PostgreSQL 17 and later).
    async fn has_synchronized_slot(&self, _standby: &Upstream, _slot: &str, _deadline: Deadline) -> bool {
        false
    }

    /// Returns the start of the local WAL that is contiguous up to `position`. The default returns `None` (unknown).
    async fn oldest_wal(&self, _position: Lsn) -> Option<Lsn> {
        None
    }

    /// Returns the segment with the WAL after `position`, if neither `upstream` nor the archive has it and this standby has not diverged.
    /// `position` is `None` for a clone that is not consistent yet. The default finds no missing segment.
    async fn missing_segment(
        &self,
        _upstream: &Upstream,
        _position: Option<Lsn>,
        _cancel: &Cancel,
    ) -> Result<Option<MissingSegment>, OperationFailed> {
        Ok(None)
    }

    // ---- bookkeeping -----------------------------------------------------------------------------------------------

    /// Records the role without touching the server.
    fn set_role(&self, role: Role);

    /// Records the state without touching the server.
    fn set_state(&self, state: ServerState);

    /// Records the timeline that the store shows for the cluster. A standby does not follow the archive beyond it.
    fn set_cluster_timeline(&self, _timeline: Option<Timeline>) {}

    /// Runs the callback for `event` in the background.
    fn call(&self, event: CallbackEvent);

    /// Returns the configured values that are not installed because the server would fail with them. Never waits. The default returns none.
    fn withheld_settings(&self) -> Vec<Rejection> {
        Vec::new()
    }

    /// Applies new settings: rewrites files, reloads the server and determines which changes need a restart. `force_reload` reloads even if
    /// nothing changed (SIGHUP). Returns `false` as [`Postgres::adopt`] does; nothing was written, and the next attempt must be forced.
    async fn apply_settings(&self, settings: Arc<EffectiveSettings>, force_reload: bool) -> bool;

    // ---- running ---------------------------------------------------------------------------------------------------

    /// Starts the server in `role` with its current recovery settings. `timeout` overrides `pg_ctl_timeout`.
    async fn start(&self, role: Role, timeout: Option<Duration>, cancel: &Cancel) -> StartOutcome;

    /// Starts the server as primary (no recovery settings), after a crash.
    async fn start_as_primary(&self, timeout: Option<Duration>, cancel: &Cancel) -> StartOutcome;

    /// Stops the server and reports progress to `events`.
    async fn stop(&self, request: StopRequest, events: Option<mpsc::Sender<StopEvent>>) -> StopOutcome;

    /// Like [`Postgres::stop`], for the fast shutdown of a primary. It first ends the sessions and flushes their commits, so that
    /// [`Postgres::end_of_commits`] is known before the shutdown checkpoint. The default only stops the server.
    async fn flush_and_stop(&self, request: StopRequest, events: Option<mpsc::Sender<StopEvent>>) -> StopOutcome {
        self.stop(request, events).await
    }

    /// Returns a flushed WAL position after which there is no commit. It is known during [`Postgres::flush_and_stop`], once the sessions
    /// have ended. The default returns `None` (unknown).
    async fn end_of_commits(&self) -> Option<Lsn> {
        None
    }

    /// Returns a counter that changes while the checkpointer works, including during a shutdown. It approximates the number of bytes that
    /// the process has written. The default returns `None` (unknown).
    async fn checkpoint_progress(&self) -> Option<u64> {
        None
    }

    /// Returns the remaining work of the running server's archiver and WAL senders. The default returns `None` (unknown).
    async fn backlog(&self, _deadline: Deadline) -> Option<Backlog> {
        None
    }

    /// Returns the remaining work of the shutdown in progress. Returns `None`, the default, if there is no shutdown or its work is unknown.
    async fn shutdown_work(&self) -> Option<ShutdownWork> {
        None
    }

    /// Returns the WAL senders for which a fast shutdown is currently waiting. The default returns none.
    async fn blocking_wal_senders(&self) -> Vec<WalSender> {
        Vec::new()
    }

    /// Terminates a WAL sender that blocks a fast shutdown.
    async fn end_wal_sender(&self, _pid: i32) {}

    /// Kills a server that may be hung. Returns `true` once none of its processes can acknowledge a commit. A process that is
    /// stuck in the kernel may still exist then, so [`Postgres::stop`] must follow before the data directory is used again.
    async fn fence(&self, deadline: Deadline) -> bool {
        self.stop(StopRequest::immediate(deadline.remaining()), None).await != StopOutcome::Failed
    }

    /// Stops a primary whose engine has ended abruptly, and starts no server until the next [`Postgres::adopt`]. Blocks until no session
    /// can commit, and must work without a runtime. The default does nothing, which leaves the server to the lease guard and the watchdog.
    fn halt(&self) {}

    /// Kills backends that have outlived their postmaster. Returns `true` if no server process of the data directory remains.
    /// Leaves a running postmaster alone and returns `false`.
    async fn kill_orphans(&self, deadline: Deadline) -> bool {
        !self.observe(false, deadline).await.postmaster.is_running()
    }

    /// Whether `upstream` accepts connections, as `pg_isready` reports it. A standby that could not compare its history with the
    /// leader's follows that leader only if this is `true`.
    async fn accepts_connections(&self, _upstream: &Upstream, _deadline: Deadline) -> bool {
        true
    }

    /// Stops and starts the server, keeping role and recovery settings.
    async fn restart(&self, timeout: Duration, cancel: &Cancel) -> StartOutcome;

    /// Like `restart`, but skips the checkpoint because [`Postgres::flush_buffers`] has just run. The default still runs the checkpoint.
    async fn restart_flushed(&self, timeout: Duration, cancel: &Cancel) -> StartOutcome {
        self.restart(timeout, cancel).await
    }

    /// Writes recovery settings for `plan` and applies them. A running server is reloaded if that suffices (`reload_only`), and restarted
    /// otherwise. A stopped server is started.
    async fn follow(&self, plan: &FollowPlan, reload_only: bool, timeout: Option<Duration>, cancel: &Cancel) -> StartOutcome;

    /// Runs `pre_promote`. Returns `true` if it succeeded or is not configured.
    async fn run_pre_promote(&self, cancel: &Cancel) -> bool;

    /// Makes the next promotion choose a timeline ID above `taken`. A failure is logged and does not prevent the promotion.
    async fn skip_timelines(&self, taken: Timeline, deadline: Deadline);

    /// Requests the promotion and waits for it, for at most `limit`.
    async fn promote(&self, limit: Duration, cancel: &Cancel) -> PromoteOutcome;

    /// Resumes paused WAL replay (PostgreSQL 14 and later pause after a parameter decrease).
    async fn resume_replay(&self, deadline: Deadline);

    /// Terminates the sessions that currently block WAL replay, and returns whether there were any. The default terminates none.
    async fn end_replay_conflict(&self, _deadline: Deadline) -> bool {
        false
    }

    /// Runs CHECKPOINT. Returns whether the control file shows the current timeline afterwards.
    async fn checkpoint(&self, cancel: &Cancel) -> bool;

    /// Runs the checkpoint that precedes a planned stop, for at most `limit`, and logs a failure. The default returns `false`, which leaves
    /// the checkpoint to [`Postgres::stop`].
    async fn flush_buffers(&self, _limit: Option<Duration>) -> bool {
        false
    }

    /// Writes a small WAL record, so that a standby that waits for its minimum recovery point can accept connections. A failure is logged,
    /// and retried while a standby still waits.
    async fn write_wal_record(&self, deadline: Deadline);

    /// Writes a WAL record on a primary, and returns a position that a standby reaches only by receiving new WAL.
    /// `switch_segment` also completes the segment, so that it is archived. The default only returns the flushed position.
    async fn write_wal_marker(&self, _switch_segment: bool, deadline: Deadline) -> Option<Lsn> {
        self.observe(false, deadline).await.monitor.lsn()
    }

    /// Returns the streaming replication connections of this primary, or `None` if they cannot be read.
    async fn replication_connections(&self, _deadline: Deadline) -> Option<Vec<ReplicationConnection>> {
        None
    }

    /// Returns the slots of this standby that have `failover` set but are not synchronized from the primary (PostgreSQL 17 and later).
    async fn leftover_failover_slots(&self, _deadline: Deadline) -> Vec<String> {
        Vec::new()
    }

    /// Returns the slots that have `failover` set (PostgreSQL 17 and later). Observations do not include them.
    async fn failover_slots(&self, _deadline: Deadline) -> Vec<String> {
        Vec::new()
    }

    /// Returns the text that [`Postgres::write_store_marker`] last wrote for this data directory.
    async fn read_store_marker(&self) -> Option<String> {
        None
    }

    /// Durably writes the store marker to the data directory, so that the next agent can detect a store rollback.
    async fn write_store_marker(&self, _text: String) -> Result<(), OperationFailed> {
        Ok(())
    }

    /// Returns the state of this primary's standbys and synchronous replication, or `None` if the server does not respond.
    async fn synchronous_replication(&self, deadline: Deadline) -> Option<SyncSample>;

    /// Sets `synchronous_standby_names` to `text`, or restores the configured value. Returns once the server has reloaded it. On a primary
    /// it also returns the replication state, sampled after every process has had time to reload.
    async fn set_synchronous_names(&self, text: Option<&str>, deadline: Deadline) -> Result<Option<SyncSample>, OperationFailed>;

    /// Sets `synchronous_standby_names` for the next [`Postgres::start_as_primary`] of a stopped server. The default returns `false`, and
    /// the engine then starts the server in recovery and promotes it.
    async fn preset_synchronous_names(&self, _text: &str) -> bool {
        false
    }

    /// Wakes the startup process of a standby (SIGHUP to the postmaster, without `on_reload`).
    async fn nudge(&self);

    /// Terminates the WAL receiver of a standby, if there is one. PostgreSQL starts another when it needs WAL.
    async fn end_wal_receiver(&self);

    // ---- building --------------------------------------------------------------------------------------------------

    /// Records whether this agent is about to bootstrap a cluster. If it is killed meanwhile, the next agent sees
    /// [`ServerObservation::unfinished`]. A failure is logged.
    async fn note_bootstrap(&self, begins: bool);

    /// Creates a data directory (initdb or the custom method) and starts the server for the first time.
    async fn bootstrap(&self, how: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed>;

    /// Finishes the bootstrap once the server is a primary: users, `post_bootstrap`, final configuration.
    async fn post_bootstrap(&self, how: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed>;

    /// Clones `source` without starting the server. An existing data directory is removed first, unless a method keeps it or the source
    /// does not respond. It is also removed after a failure. The data then counts as [copied](ServerObservation::copied).
    async fn clone_from(&self, source: &CloneSource, cancel: &Cancel) -> Result<(), OperationFailed>;

    /// Clears [`ServerObservation::copied`]: the data is no longer just a fresh clone.
    async fn claim_data(&self) -> Result<(), OperationFailed>;

    /// Stops the server if it is running and rewinds it to `source`. Once data is being changed, only an [outright](Cancel::outright)
    /// cancellation stops it, because an interrupted rewind leaves unusable data.
    async fn rewind(&self, source: &Upstream, source_checkpointed: bool, cancel: &Cancel) -> RewindOutcome;

    /// Saves the WAL that the next operation discards to a location outside the data directory. The copy is complete and durable on return.
    async fn keep_wal(&self, wal: &WalToKeep, cancel: &Cancel) -> Result<KeptWal, OperationFailed>;

    /// Runs crash recovery in single-user mode.
    async fn single_user_recovery(&self, cancel: &Cancel) -> Result<(), OperationFailed>;

    /// Whether WAL is archived: `archive_mode` is on and there is an `archive_command`.
    async fn archives_wal(&self) -> bool;

    /// Runs `archive_command` for the WAL file with the shutdown checkpoint of a stopped server. The archiver skips incomplete files.
    async fn archive_shutdown_checkpoint(&self, cancel: &Cancel) -> Result<(), OperationFailed>;

    /// Reports how far WAL is archived. If `work` allows it, a primary also archives the WAL that earlier primaries left unarchived, and a
    /// standby clears its inherited archive status. `None`, the default, means that the running postmaster needs no archive maintenance.
    async fn tend_archive(&self, _work: &ArchiveWork, _cancel: &Cancel) -> Result<Option<ArchiveReport>, OperationFailed> {
        Ok(None)
    }

    /// Returns the start of the oldest unarchived segment of a primary that has shut down with this `checkpoint`. The default returns
    /// `None` (unknown).
    async fn first_unarchived(&self, _checkpoint: Lsn) -> Option<Lsn> {
        None
    }

    /// Removes the data directory. Used only to reinitialize or clone, or when a setting requires it.
    async fn remove_data_directory(&self) -> Result<(), OperationFailed>;

    /// Renames the data directory to `….failed`.
    async fn move_data_directory_aside(&self) -> Result<(), OperationFailed>;

    // ---- slots -----------------------------------------------------------------------------------------------------

    /// Applies a slot plan. Failures are logged and planned again in the next cycle.
    async fn apply_slots(&self, plan: &SlotPlan, deadline: Deadline) -> Vec<SlotObservation>;

    /// Maintains logical slots, without a time limit. Cancellation takes effect between two slots. Failures are logged.
    ///
    /// A new slot replaces an existing slot of the same name with another database or plugin, provided that the new one can be created.
    /// Before it queries the leader, a standby fetches the WAL that its slots lack.
    async fn tend_logical_slots(&self, work: &LogicalWork, cancel: &Cancel) -> LogicalReport;

    /// Reads the state of logical slots on `leader`. Missing and mismatched slots are omitted.
    async fn read_logical_slots(
        &self,
        leader: &Upstream,
        slots: &[LogicalSlot],
        deadline: Deadline,
    ) -> Result<Vec<SlotState>, OperationFailed>;

    /// Writes slots into the data directory of a stopped server, replacing those with the same names.
    async fn write_logical_slots(&self, slots: Vec<SlotState>) -> Result<(), OperationFailed>;

    /// Forces `hot_standby_feedback` on, or restores the configured value. A running server is reloaded.
    async fn enforce_feedback(&self, on: bool) -> Result<(), OperationFailed>;
}

/// The identity and capabilities of a watchdog device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogInfo {
    /// The name that the driver reports.
    pub identity: String,
    /// The firmware version, or 0 if the device has none.
    pub firmware: u32,
    /// Whether its timeout can be set.
    pub can_set_timeout: bool,
    /// Whether closing the device cleanly disarms it.
    pub can_be_disabled: bool,
}

/// A watchdog operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WatchdogError(pub String);

/// A device that resets the machine unless it is fed with keepalives. At most one device is open.
///
/// The caller decides the timeout and when to feed it. A device that is not closed by [`Watchdog::close`] stays armed and fires after the
/// process dies.
#[async_trait]
pub trait Watchdog: Send + Sync + fmt::Debug {
    /// Opens the device that `settings` specify. From then on it must be fed.
    async fn open(&self, settings: &WatchdogSettings) -> Result<WatchdogInfo, WatchdogError>;

    /// Sets the timeout, in seconds.
    async fn set_timeout(&self, seconds: i64) -> Result<(), WatchdogError>;

    /// Returns the device's timeout, in seconds.
    async fn timeout(&self) -> Result<i64, WatchdogError>;

    /// Feeds the device, unless `not_after` has passed by then. Returns whether it was fed.
    async fn keepalive(&self, not_after: Moment) -> Result<bool, WatchdogError>;

    /// Disarms the device, if it supports that, and closes it.
    async fn close(&self) -> Result<(), WatchdogError>;

    /// Whether the device that `settings` specify exists and may be opened.
    async fn is_usable(&self, settings: &WatchdogSettings) -> bool;
}

/// The deadline that the lease guard enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// When PostgreSQL must be stopped, unless the hold is replaced first.
    pub until: Moment,
    /// The postmaster, if it is known: its pid, and its start time in seconds since the epoch.
    pub postmaster: Option<(i32, i64)>,
}

/// Stops PostgreSQL at a deadline, even if this process hangs or dies.
pub trait LeaseGuard: Send + Sync + fmt::Debug {
    /// Replaces the current hold; `None` disarms the guard. Called with every renewal, and never blocks. A failure is logged and retried
    /// with the next call.
    fn hold(&self, hold: Option<Hold>);

    /// Returns the stop deadline that a previous agent on this machine left armed, if any.
    fn left_by_former_agent(&self) -> Option<Moment>;

    /// Whether a hold would be enforced now. Never blocks. Used only for reporting.
    fn is_running(&self) -> bool {
        true
    }

    /// Stores this node's failsafe promises for its next agent, until the machine restarts. Returns `false` if that agent may find
    /// an earlier record instead, or if records are not supported. Never blocks.
    ///
    /// Without a record, an agent assumes for one `ttl` after its start that its predecessor has made a promise.
    fn record_promises(&self, _record: &[u8]) -> bool {
        false
    }

    /// Returns the record that an agent of this node last passed to [`LeaseGuard::record_promises`]. Never blocks.
    fn recorded_promises(&self) -> Option<Vec<u8>> {
        None
    }
}

/// Disables the lease guard. Only a watchdog device then stops the server if this process is frozen or killed.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoLeaseGuard;

impl LeaseGuard for NoLeaseGuard {
    fn hold(&self, _: Option<Hold>) {}

    fn left_by_former_agent(&self) -> Option<Moment> {
        None
    }

    fn is_running(&self) -> bool {
        false
    }
}

tokio::task_local! {
    /// How many calls of the default [`Peers::ask_for_word`] enclose the running code.
    static FORWARDING_DEPTH: u8;
}

/// Allows for wrappers, each of which can add one call.
const MAX_FORWARDING_DEPTH: u8 = 8;

/// Requests to other agents.
#[async_trait]
pub trait Peers: Send + Sync + fmt::Debug {
    /// Sends `GET <api_url>` to all targets concurrently, with a 2 s timeout and no retry. Returns one result per target, in order of
    /// arrival.
    async fn poll(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<(MemberName, PeerAnswer)>;

    /// Like [`poll`](Self::poll), with the [standing](crate::EngineHandle::standing) (election status) of each member that sends one. The
    /// default reads it from the tags, which carry neither the reason why a member is ineligible nor the point where its history forks.
    async fn reports(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<PeerReport> {
        self.poll(targets, deadline).await.into_iter().map(Into::into).collect()
    }

    /// Returns the current health levels of those `targets` that report one. A failed leader hands over only to a healthy member. The
    /// default returns `None`, for "unsupported": any eligible member then suffices.
    async fn health(&self, _targets: &[PeerTarget], _deadline: Deadline) -> Option<BTreeMap<MemberName, Level>> {
        None
    }

    /// Runs the failsafe check: sends `POST <api_url>/failsafe` to all targets concurrently. Succeeds only if all of them acknowledge, and
    /// returns the WAL positions that they reported. An unreachable target is retried once within the deadline. A rejection ends the call
    /// immediately.
    ///
    /// **Implement this method.** The default exists for implementations of its former name. Without either, every check fails.
    async fn check_failsafe(&self, targets: &[PeerTarget], call: &FailsafeCall, deadline: Deadline) -> Option<BTreeMap<MemberName, Lsn>> {
        self.ask_for_word(targets, call, deadline).await
    }

    /// The former name of [`check_failsafe`](Self::check_failsafe).
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    async fn ask_for_word(&self, targets: &[PeerTarget], call: &FailsafeCall, deadline: Deadline) -> Option<BTreeMap<MemberName, Lsn>> {
        // If neither method is implemented, the defaults call each other.
        let depth = FORWARDING_DEPTH.try_get().unwrap_or(0);
        if depth >= MAX_FORWARDING_DEPTH {
            tracing::error!("the failsafe check fails, because `Peers::check_failsafe` is not implemented");
            return None;
        }
        FORWARDING_DEPTH.scope(depth + 1, self.check_failsafe(targets, call, deadline)).await
    }

    /// Receives the members after each read of the store. An implementation can resolve their host names in the background, before a call
    /// needs them. It must not block.
    fn expect(&self, _members: &[dcs_core::model::Member]) {}

    /// Whether `GET /liveness` at `api_url` gets a response, with any status.
    async fn is_alive(&self, api_url: &str, deadline: Deadline) -> bool;

    /// Whether an agent with the name of `target`, in the cluster with this scope and system identifier, runs at the target's URL. This is
    /// the duplicate name check. Another program or member may have taken over that address. The default treats any response as a match.
    async fn is_running(&self, target: &PeerTarget, _scope: &str, _system_id: Option<&str>, deadline: Deadline) -> bool {
        self.is_alive(&target.api_url, deadline).await
    }
}
