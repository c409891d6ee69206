//! The port of the local PostgreSQL, as one trait for each purpose.
//!
//! No method has a default, so that an implementation, the simulation above all, cannot silently lack one.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, Timeline};
use tokio::sync::{mpsc, watch};

use super::{
    ArchiveReport, ArchiveWork, Backlog, CallbackEvent, CloneSource, ControlData, CutoverMarker, Diagnosis, DivergenceFacts, FollowPlan,
    Inconclusive, KeptWal, LocalState, LogicalReport, LogicalSlot, LogicalWork, MissingSegment, OperationFailed, Preflight, ProbeRound,
    PromoteOutcome, RecoveryDiff, Rejection, ReplicationConnection, RewindOutcome, ServerObservation, ShutdownWork, SlotObservation,
    SlotPlan, SlotState, StartOutcome, StatusReport, StopEvent, StopOutcome, StopRequest, SyncSample, TlsFiles, Upstream, WalSender,
    WalToKeep,
};
use crate::cancel::Cancel;
use crate::health::Probes;
use crate::settings::{BootstrapSettings, EffectiveSettings};

/// The local PostgreSQL: the sole owner of the data directory and the postmaster.
///
/// The caller decides which operation to run. An operation that takes a [`Cancel`] returns soon after cancellation, once its child
/// processes have exited.
pub trait Postgres:
    PostgresStatus
    + PostgresConfig
    + PostgresProcess
    + PostgresReplication
    + PostgresData
    + PostgresArchive
    + PostgresSlots
    + Send
    + Sync
    + fmt::Debug
{
}

impl<T> Postgres for T where
    T: PostgresStatus
        + PostgresConfig
        + PostgresProcess
        + PostgresReplication
        + PostgresData
        + PostgresArchive
        + PostgresSlots
        + Send
        + Sync
        + fmt::Debug
{
}

impl dyn Postgres {
    /// Returns the rejected settings with which the server would fail.
    pub fn withheld_settings(&self) -> Vec<Rejection> {
        self.rejected_settings().into_iter().filter(|rejection| rejection.is_fatal).collect()
    }
}

/// The state of the server and its data directory. Nothing here changes either.
#[async_trait]
pub trait PostgresStatus {
    /// Returns the cached state and role.
    fn local(&self) -> LocalState;

    /// Subscribes to changes of state and role.
    fn subscribe(&self) -> watch::Receiver<LocalState>;

    /// Completes when the current postmaster exits, or immediately if none is running. It must complete promptly, because the HA loop
    /// relies on it to detect a crash.
    async fn postmaster_ended(&self);

    /// Observes the server for a decision, including replication slots if `with_slots` is set. Never fails: the observation records what
    /// could not be read. In the starting state it also detects a finished start, enters `running` and runs the pending callback.
    async fn observe(&self, with_slots: bool, deadline: Deadline) -> ServerObservation;

    /// Returns the status for REST responses, at most `max_age` old. Concurrent callers share one query.
    async fn report(&self, max_age: Duration, deadline: Deadline) -> Arc<StatusReport>;

    /// Runs one round of health probes. Returns `None` if no postmaster runs. A probe that has not ended by the deadline is reported as
    /// `Silent` (timed out), and must not be started a second time while it runs.
    async fn probe(&self, round: ProbeRound, deadline: Deadline) -> Option<Probes>;

    /// Reads the control file.
    async fn control_data(&self, deadline: Deadline) -> Result<ControlData, OperationFailed>;

    /// Returns the local history file of `timeline`, and the time at which it was written.
    async fn history_file(&self, timeline: Timeline) -> Option<(Vec<HistoryLine>, jiff::ZonedDateTime)>;

    /// Reads the local timeline over the replication protocol.
    async fn own_timeline(&self, deadline: Deadline) -> Option<Timeline>;

    /// Returns a counter that changes while the checkpointer works, including during a shutdown. It approximates the number of bytes that
    /// the process has written.
    async fn checkpoint_progress(&self) -> Option<u64>;

    /// Returns the remaining work of the running server's archiver and WAL senders.
    async fn backlog(&self, deadline: Deadline) -> Option<Backlog>;

    /// Returns the remaining work of the shutdown in progress. Returns `None` if there is no shutdown or its work is unknown.
    async fn shutdown_work(&self) -> Option<ShutdownWork>;
}

/// The server's settings, and the checks whether they work.
#[async_trait]
pub trait PostgresConfig {
    /// Applies new settings: rewrites files, reloads the server and determines which changes need a restart. `force_reload` reloads even if
    /// nothing changed (SIGHUP). Returns `false` as [`PostgresProcess::adopt`] does; nothing was written, and the next attempt must be forced.
    async fn apply_settings(&self, settings: Arc<EffectiveSettings>, force_reload: bool) -> bool;

    /// Returns the configured values that are not installed because the server rejects them. Never waits.
    fn rejected_settings(&self) -> Vec<Rejection>;

    /// Checks whether this server would start, could be promoted, and would serve its clients. Changes nothing, and runs no configured
    /// command.
    async fn preflight(&self, deadline: Deadline) -> Preflight;

    /// Runs a preflight check of `settings` that are not in effect. Reports the values that would be rejected, and missing programs.
    async fn preview_settings(&self, settings: Arc<EffectiveSettings>, deadline: Deadline) -> Preflight;

    /// Inspects this node and tries the logins to `others` that it would need after a failover. Changes nothing.
    async fn diagnose(&self, others: &[Upstream], deadline: Deadline) -> Diagnosis;

    /// Returns the TLS files that the running server is configured with, or `None` if it cannot be queried.
    async fn tls_files(&self, deadline: Deadline) -> Option<TlsFiles>;
}

/// Starts and stops the server.
#[async_trait]
pub trait PostgresProcess {
    /// At agent start: adopts a running postmaster, if any, and sets state and role accordingly. Returns `false` if the server's current
    /// parameters could not be read; the settings then still have to be applied.
    async fn adopt(&self, deadline: Deadline) -> bool;

    /// Records the role without touching the server.
    fn set_role(&self, role: Role);

    /// Records the state without touching the server.
    fn set_state(&self, state: ServerState);

    /// Runs the callback for `event` in the background.
    fn call(&self, event: CallbackEvent);

    /// Starts the server in `role` with its current recovery settings. `timeout` overrides `pg_ctl_timeout`.
    async fn start(&self, role: Role, timeout: Option<Duration>, cancel: &Cancel) -> StartOutcome;

    /// Stops the server and reports progress to `events`.
    async fn stop(&self, request: StopRequest, events: Option<mpsc::Sender<StopEvent>>) -> StopOutcome;

    /// Returns a flushed WAL position after which there is no commit. It is known during a stop that
    /// [flushes its commits](StopRequest::flush_commits), once the sessions have ended.
    async fn end_of_commits(&self) -> Option<Lsn>;

    /// Returns the WAL senders for which a fast shutdown is currently waiting.
    async fn blocking_wal_senders(&self) -> Vec<WalSender>;

    /// Terminates a WAL sender that blocks a fast shutdown.
    async fn end_wal_sender(&self, pid: i32);

    /// Kills a server that may be hung. Returns `true` once none of its processes can acknowledge a commit. A process that is
    /// stuck in the kernel may still exist then, so [`PostgresProcess::stop`] must follow before the data directory is used again.
    async fn fence(&self, deadline: Deadline) -> bool;

    /// Stops a primary whose engine has ended abruptly, and starts no server until the next [`PostgresProcess::adopt`]. Blocks until no session
    /// can commit, and must work without a runtime.
    fn halt(&self);

    /// Kills backends that have outlived their postmaster. Returns `true` if no server process of the data directory remains.
    /// Leaves a running postmaster alone and returns `false`.
    async fn kill_orphans(&self, deadline: Deadline) -> bool;

    /// Stops and starts the server, keeping role and recovery settings. A caller that has just flushed the buffers needs no checkpoint.
    async fn restart(&self, checkpoint_first: bool, timeout: Duration, cancel: &Cancel) -> StartOutcome;

    /// Runs CHECKPOINT. Returns whether the control file shows the current timeline afterwards.
    async fn checkpoint(&self, cancel: &Cancel) -> bool;

    /// Runs the checkpoint that precedes a planned stop, for at most `limit`, and logs a failure.
    async fn flush_buffers(&self, limit: Option<Duration>);
}

/// Following, promotion and synchronous replication.
#[async_trait]
pub trait PostgresReplication {
    /// Compares the local timeline history with that of `leader`.
    async fn observe_divergence(&self, leader: &Upstream, deadline: Deadline) -> Result<DivergenceFacts, Inconclusive>;

    /// Returns the changes that are needed for the server to follow `plan`.
    async fn recovery_diff(&self, plan: &FollowPlan, deadline: Deadline) -> RecoveryDiff;

    /// Returns the timeline and WAL position of `leader`, or `None` if it does not respond or accepts no writes.
    async fn position_of(&self, leader: &Upstream, deadline: Deadline) -> Option<(Timeline, Lsn)>;

    /// Whether `upstream` accepts connections, as `pg_isready` reports it. A standby that could not compare its history with the
    /// leader's follows that leader only if this is `true`.
    async fn accepts_connections(&self, upstream: &Upstream, deadline: Deadline) -> bool;

    /// Returns the segment with the WAL after `position`, if neither `upstream` nor the archive has it and this standby has not diverged.
    /// `position` is `None` for a clone that is not consistent yet.
    async fn missing_segment(
        &self,
        upstream: &Upstream,
        position: Option<Lsn>,
        cancel: &Cancel,
    ) -> Result<Option<MissingSegment>, OperationFailed>;

    /// Records the timeline that the store shows for the cluster. A standby does not follow the archive beyond it.
    fn set_cluster_timeline(&self, timeline: Option<Timeline>);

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

    /// Terminates the sessions that currently block WAL replay, and returns whether there were any.
    async fn end_replay_conflict(&self, deadline: Deadline) -> bool;

    /// Writes a small WAL record, so that a standby that waits for its minimum recovery point can accept connections. A failure is logged,
    /// and retried while a standby still waits.
    async fn write_wal_record(&self, deadline: Deadline);

    /// Writes a WAL record on a primary, and returns a position that a standby reaches only by receiving new WAL. `switch_segment` also
    /// completes the segment, so that it is archived.
    async fn write_wal_marker(&self, switch_segment: bool, deadline: Deadline) -> Option<Lsn>;

    /// Returns the streaming replication connections of this primary, or `None` if they cannot be read.
    async fn replication_connections(&self, deadline: Deadline) -> Option<Vec<ReplicationConnection>>;

    /// Returns the state of this primary's standbys and synchronous replication, or `None` if the server does not respond.
    async fn synchronous_replication(&self, deadline: Deadline) -> Option<SyncSample>;

    /// Sets `synchronous_standby_names` to `text`, or restores the configured value. Returns once the server has reloaded it. On a primary
    /// it also returns the replication state, sampled after every process has had time to reload.
    async fn set_synchronous_names(&self, text: Option<&str>, deadline: Deadline) -> Result<Option<SyncSample>, OperationFailed>;

    /// Sets `synchronous_standby_names` for the next start of a stopped primary.
    async fn preset_synchronous_names(&self, text: &str);

    /// Wakes the startup process of a standby (SIGHUP to the postmaster, without `on_reload`).
    async fn nudge(&self);

    /// Terminates the WAL receiver of a standby, if there is one. PostgreSQL starts another when it needs WAL.
    async fn end_wal_receiver(&self);
}

/// Creates, repairs and removes the data directory.
#[async_trait]
pub trait PostgresData {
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

    /// Whether `pg_rewind` can work here: the program exists, and the control file shows `wal_log_hints` or checksums. Cached by file
    /// identity. Ignores `use_pg_rewind`.
    async fn can_rewind(&self) -> bool;

    /// Stops the server if it is running and rewinds it to `source`. Once data is being changed, only an [outright](Cancel::outright)
    /// cancellation stops it, because an interrupted rewind leaves unusable data.
    async fn rewind(&self, source: &Upstream, source_checkpointed: bool, cancel: &Cancel) -> RewindOutcome;

    /// Saves the WAL that the next operation discards to a location outside the data directory. The copy is complete and durable on return.
    async fn keep_wal(&self, wal: &WalToKeep, cancel: &Cancel) -> Result<KeptWal, OperationFailed>;

    /// Runs crash recovery in single-user mode.
    async fn single_user_recovery(&self, cancel: &Cancel) -> Result<(), OperationFailed>;

    /// Returns the text that [`PostgresData::write_store_marker`] last wrote for this data directory.
    async fn read_store_marker(&self) -> Option<String>;

    /// Durably writes the store marker to the data directory, so that the next agent can detect a store rollback.
    async fn write_store_marker(&self, text: String) -> Result<(), OperationFailed>;

    /// Reads what this node has recorded about upgrades and restores. A node that has taken part in none has the default marker.
    async fn read_cutover_marker(&self) -> Result<CutoverMarker, OperationFailed>;

    /// Removes the data directory. Used only to reinitialize or clone, or when a setting requires it.
    async fn remove_data_directory(&self) -> Result<(), OperationFailed>;

    /// Renames the data directory to `….failed`.
    async fn move_data_directory_aside(&self) -> Result<(), OperationFailed>;
}

/// WAL archiving.
#[async_trait]
pub trait PostgresArchive {
    /// Whether WAL is archived: `archive_mode` is on and there is an `archive_command`.
    async fn archives_wal(&self) -> bool;

    /// Runs `archive_command` for the WAL file with the shutdown checkpoint of a stopped server. The archiver skips incomplete files.
    async fn archive_shutdown_checkpoint(&self, cancel: &Cancel) -> Result<(), OperationFailed>;

    /// Reports how far WAL is archived. If `work` allows it, a primary also archives the WAL that earlier primaries left unarchived, and a
    /// standby clears its inherited archive status. `None` means that the running postmaster needs no archive maintenance.
    async fn tend_archive(&self, work: &ArchiveWork, cancel: &Cancel) -> Result<Option<ArchiveReport>, OperationFailed>;

    /// Returns the start of the oldest unarchived segment of a primary that has shut down with this `checkpoint`.
    async fn first_unarchived(&self, checkpoint: Lsn) -> Option<Lsn>;
}

/// Replication slots.
#[async_trait]
pub trait PostgresSlots {
    /// Whether this member's slot exists on `upstream`, so that a standby does not start too early.
    async fn slot_exists_on(&self, upstream: &Upstream, slot: &str, deadline: Deadline) -> Option<bool>;

    /// Whether `standby` is known to have a usable copy of this failover slot (PostgreSQL 17 and later).
    async fn has_synchronized_slot(&self, standby: &Upstream, slot: &str, deadline: Deadline) -> bool;

    /// Returns the start of the local WAL that is contiguous up to `position`.
    async fn oldest_wal(&self, position: Lsn) -> Option<Lsn>;

    /// Returns the slots of this standby that have `failover` set but are not synchronized from the primary (PostgreSQL 17 and later).
    async fn leftover_failover_slots(&self, deadline: Deadline) -> Vec<String>;

    /// Returns the slots that have `failover` set (PostgreSQL 17 and later). Observations do not include them.
    async fn failover_slots(&self, deadline: Deadline) -> Vec<String>;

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
