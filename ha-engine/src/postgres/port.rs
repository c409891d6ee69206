//! Maps the [`Postgres`](crate::ports::Postgres) port to the modules that implement it.

use std::sync::Arc;
use std::time::Duration;

use crate::ports::ProbeRound;
use crate::ports::postgres::{
    PostgresArchive, PostgresConfig, PostgresData, PostgresProcess, PostgresReplication, PostgresSlots, PostgresStatus,
};
use crate::types::operation::CutoverMarker;
use async_trait::async_trait;
use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, Timeline};
use tokio::sync::{mpsc, watch};

use super::client::walsender;
use super::datadir::markers::{self, Marker};
use super::server::start;
use super::{LocalPostgres, blocking, locked};
use crate::cancel::Cancel;
use crate::health::Probes;
use crate::settings::{BootstrapSettings, EffectiveSettings};
use crate::types::backlog::{Backlog, ShutdownWork};
use crate::types::diagnosis::Diagnosis;
use crate::types::observation::{LogicalReport, ServerObservation, SlotObservation, Upstream};
use crate::types::preflight::{Preflight, Rejection};
use crate::types::server::{
    CallbackEvent, CloneSource, ControlData, DivergenceFacts, FollowPlan, Inconclusive, KeptWal, LocalState, OperationFailed,
    PromoteOutcome, RecoveryDiff, ReplicationConnection, RewindOutcome, SlotState, StartOutcome, StatusReport, StopEvent, StopOutcome,
    StopRequest, WalSender, WalToKeep,
};
use crate::types::slots::{LogicalSlot, LogicalWork, SlotPlan};
use crate::types::sync_sample::SyncSample;
use crate::types::wal::{ArchiveReport, ArchiveWork, MissingSegment};

#[async_trait]
impl PostgresStatus for LocalPostgres {
    fn local(&self) -> LocalState {
        self.state.borrow().clone()
    }

    fn subscribe(&self) -> watch::Receiver<LocalState> {
        self.state.subscribe()
    }

    async fn postmaster_ended(&self) {
        if let Some(process) = self.postmaster().await {
            process.ended().await;
        }
    }

    async fn observe(&self, with_slots: bool, deadline: Deadline) -> ServerObservation {
        self.observe_server(with_slots, deadline).await
    }

    async fn report(&self, max_age: Duration, deadline: Deadline) -> Arc<StatusReport> {
        self.shared_report(max_age, deadline).await
    }

    async fn probe(&self, round: ProbeRound, deadline: Deadline) -> Option<Probes> {
        self.run_probes(round, deadline).await
    }

    async fn control_data(&self, deadline: Deadline) -> Result<ControlData, OperationFailed> {
        self.read_control_data(deadline).await
    }

    async fn history_file(&self, timeline: Timeline) -> Option<(Vec<HistoryLine>, jiff::ZonedDateTime)> {
        self.read_history_file(timeline).await
    }

    async fn own_timeline(&self, deadline: Deadline) -> Option<Timeline> {
        self.shared_own_timeline(deadline).await
    }

    async fn checkpoint_progress(&self) -> Option<u64> {
        self.read_checkpoint_progress().await
    }

    async fn backlog(&self, deadline: Deadline) -> Option<Backlog> {
        self.read_backlog(deadline).await
    }

    async fn shutdown_work(&self) -> Option<ShutdownWork> {
        self.read_shutdown_work().await
    }
}

#[async_trait]
impl PostgresConfig for LocalPostgres {
    async fn apply_settings(&self, settings: Arc<EffectiveSettings>, force_reload: bool) -> bool {
        self.cached().configured_bin_dir.clone_from(&settings.postgresql.bin_dir);
        self.adopt_settings(self.with_programs(settings), force_reload).await
    }

    fn rejected_settings(&self) -> Vec<Rejection> {
        self.cached().rejections()
    }

    async fn preflight(&self, deadline: Deadline) -> Preflight {
        self.run_preflight(deadline).await
    }

    async fn preview_settings(&self, settings: Arc<EffectiveSettings>, deadline: Deadline) -> Preflight {
        self.run_preview(&self.with_programs(settings), deadline).await
    }

    async fn diagnose(&self, others: &[Upstream], deadline: Deadline) -> Diagnosis {
        self.run_diagnosis(others, deadline).await
    }

    async fn tls_files(&self, deadline: Deadline) -> Option<crate::ports::TlsFiles> {
        self.read_tls_files(deadline).await.ok()
    }
}

#[async_trait]
impl PostgresProcess for LocalPostgres {
    async fn adopt(&self, deadline: Deadline) -> bool {
        locked(&self.launcher).halted = false;
        self.adopt_server(deadline).await
    }

    fn set_role(&self, role: Role) {
        self.state.send_if_modified(|local| std::mem::replace(&mut local.role, role) != role);
    }

    fn set_state(&self, state: ServerState) {
        if self.server_state() != state {
            self.enter(state);
        }
    }

    fn call(&self, event: CallbackEvent) {
        self.notify(event);
    }

    async fn start(&self, role: Role, timeout: Option<Duration>, cancel: &Cancel) -> StartOutcome {
        self.start_server(start::Start { role: Some(role), timeout, callback: start::Callback::OnStart }, cancel).await
    }

    async fn stop(&self, request: StopRequest, events: Option<mpsc::Sender<StopEvent>>) -> StopOutcome {
        self.stop_server(request, events).await
    }

    async fn end_of_commits(&self) -> Option<Lsn> {
        self.verified_end_of_commits().await
    }

    async fn blocking_wal_senders(&self) -> Vec<WalSender> {
        self.find_blocking_wal_senders().await
    }

    async fn end_wal_sender(&self, pid: i32) {
        if let Some(postmaster) = self.postmaster().await {
            blocking(move || postmaster.end_wal_sender(pid)).await;
        }
    }

    async fn fence(&self, deadline: Deadline) -> bool {
        deadline.bound("kill PostgreSQL", self.kill_server(deadline)).await.unwrap_or(false)
    }

    fn halt(&self) {
        self.halt_server();
    }

    async fn kill_orphans(&self, deadline: Deadline) -> bool {
        self.kill_orphaned_backends(deadline).await
    }

    async fn restart(&self, checkpoint_first: bool, timeout: Duration, cancel: &Cancel) -> StartOutcome {
        self.restart_with(StopRequest { checkpoint_first, ..StopRequest::fast(None) }, self.start_in_same_role(timeout), cancel).await
    }

    async fn checkpoint(&self, cancel: &Cancel) -> bool {
        self.archive_placeholders();
        self.checkpoint_after_promotion(cancel).await
    }

    async fn flush_buffers(&self, limit: Option<Duration>) {
        self.checkpoint_before_stop(limit).await;
    }
}

#[async_trait]
impl PostgresReplication for LocalPostgres {
    async fn observe_divergence(&self, leader: &Upstream, deadline: Deadline) -> Result<DivergenceFacts, Inconclusive> {
        self.compare_histories(leader, deadline).await
    }

    async fn recovery_diff(&self, plan: &FollowPlan, deadline: Deadline) -> RecoveryDiff {
        self.compare_recovery(plan, deadline).await
    }

    async fn position_of(&self, leader: &Upstream, deadline: Deadline) -> Option<(Timeline, Lsn)> {
        self.query_leader_position(leader, deadline).await
    }

    async fn accepts_connections(&self, upstream: &Upstream, deadline: Deadline) -> bool {
        walsender::probe(&self.leader_target(upstream), deadline).await == walsender::Readiness::Accepting
    }

    async fn missing_segment(
        &self,
        upstream: &Upstream,
        position: Option<Lsn>,
        cancel: &Cancel,
    ) -> Result<Option<MissingSegment>, OperationFailed> {
        self.find_missing_segment(upstream, position, cancel).await
    }

    fn set_cluster_timeline(&self, timeline: Option<Timeline>) {
        self.cached().cluster_timeline = timeline;
    }

    async fn follow(&self, plan: &FollowPlan, reload_only: bool, timeout: Option<Duration>, cancel: &Cancel) -> StartOutcome {
        self.follow_plan(plan, reload_only, timeout, cancel).await
    }

    async fn run_pre_promote(&self, cancel: &Cancel) -> bool {
        self.call_pre_promote(cancel).await
    }

    async fn skip_timelines(&self, taken: Timeline, deadline: Deadline) {
        self.write_history_placeholders(taken, deadline).await;
    }

    async fn promote(&self, limit: Duration, cancel: &Cancel) -> PromoteOutcome {
        self.promote_server(limit, cancel).await
    }

    async fn resume_replay(&self, deadline: Deadline) {
        self.resume_wal_replay(deadline).await;
    }

    async fn end_replay_conflict(&self, deadline: Deadline) -> bool {
        let ended = self.end_conflicting_sessions(deadline).await;
        ended.inspect_err(|error| tracing::debug!("could not check for queries that hold up WAL replay: {error}")).unwrap_or(false)
    }

    async fn write_wal_record(&self, deadline: Deadline) {
        self.write_small_record(deadline).await;
    }

    async fn write_wal_marker(&self, switch_segment: bool, deadline: Deadline) -> Option<Lsn> {
        self.write_marker_record(switch_segment, deadline).await
    }

    async fn replication_connections(&self, deadline: Deadline) -> Option<Vec<ReplicationConnection>> {
        self.list_replication_connections(deadline).await
    }

    async fn synchronous_replication(&self, deadline: Deadline) -> Option<SyncSample> {
        self.sample_synchronous_replication(deadline).await
    }

    async fn set_synchronous_names(&self, text: Option<&str>, deadline: Deadline) -> Result<Option<SyncSample>, OperationFailed> {
        self.decide_synchronous_names(text, deadline).await
    }

    async fn preset_synchronous_names(&self, text: &str) {
        self.cache_synchronous_names(Some(text));
    }

    async fn nudge(&self) {
        self.signal_reload().await;
    }

    async fn end_wal_receiver(&self) {
        let host = self.cached().upstream.as_ref().map(|upstream| upstream.host.clone());
        // The WAL receiver resolves the host name itself. Its replacement would have to wait for a slow resolver again.
        let is_resolver_slow = host.is_some_and(|host| !dcs_core::names::delay(&host).is_zero());
        let min_age = if is_resolver_slow { dcs_core::names::SLOW_LOOKUP } else { Duration::ZERO };
        if let Some(process) = self.postmaster().await {
            blocking(move || process.end_wal_receiver(min_age)).await;
        }
    }
}

#[async_trait]
impl PostgresData for LocalPostgres {
    async fn note_bootstrap(&self, begins: bool) {
        if begins {
            self.mark_unfinished().await;
        } else if let Err(error) = self.unmark_unfinished().await {
            tracing::warn!("{error}");
        }
    }

    async fn bootstrap(&self, settings: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed> {
        self.bootstrap_cluster(settings, cancel).await
    }

    async fn post_bootstrap(&self, settings: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed> {
        self.finish_cluster(settings, cancel).await
    }

    async fn clone_from(&self, source: &CloneSource, cancel: &Cancel) -> Result<(), OperationFailed> {
        let outcome = self.copy_from(source, cancel).await;
        self.note_copied_access_files();
        outcome
    }

    async fn claim_data(&self) -> Result<(), OperationFailed> {
        self.forget_copy().await
    }

    async fn can_rewind(&self) -> bool {
        self.rewind_possible().await
    }

    async fn rewind(&self, source: &Upstream, source_checkpointed: bool, cancel: &Cancel) -> RewindOutcome {
        let outcome = self.rewind_to(source, source_checkpointed, cancel).await;
        self.note_copied_access_files();
        outcome
    }

    async fn keep_wal(&self, wal: &WalToKeep, cancel: &Cancel) -> Result<KeptWal, OperationFailed> {
        self.copy_wal(wal, cancel).await
    }

    async fn single_user_recovery(&self, cancel: &Cancel) -> Result<(), OperationFailed> {
        self.recover_in_single_user_mode(cancel).await
    }

    async fn read_cutover_marker(&self) -> Result<CutoverMarker, OperationFailed> {
        let data_dir = self.data_dir();
        let ledger = blocking(move || markers::operation::Ledger::read(&data_dir)).await.map_err(OperationFailed)?;
        Ok(CutoverMarker { applied: ledger.applied, forbids_start: ledger.forbids_start() })
    }

    async fn read_store_marker(&self) -> Option<String> {
        let data_dir = self.data_dir();
        blocking(move || markers::store::read(&data_dir)).await
    }

    async fn write_store_marker(&self, text: String) -> Result<(), OperationFailed> {
        let data_dir = self.data_dir();
        blocking(move || Marker::Store.write(&data_dir, &text)).await.map_err(|error| OperationFailed(format!("cannot write {error}")))
    }

    async fn remove_data_directory(&self) -> Result<(), OperationFailed> {
        self.discard_data_directory().await
    }

    async fn move_data_directory_aside(&self) -> Result<(), OperationFailed> {
        self.set_data_directory_aside().await
    }
}

#[async_trait]
impl PostgresArchive for LocalPostgres {
    async fn archives_wal(&self) -> bool {
        self.archive_command().await.is_some()
    }

    async fn archive_shutdown_checkpoint(&self, cancel: &Cancel) -> Result<(), OperationFailed> {
        self.archive_checkpoint(cancel).await
    }

    async fn tend_archive(&self, work: &ArchiveWork, cancel: &Cancel) -> Result<Option<ArchiveReport>, OperationFailed> {
        self.work_on_archive(work, cancel).await
    }

    async fn first_unarchived(&self, checkpoint: Lsn) -> Option<Lsn> {
        self.find_first_unarchived(checkpoint).await
    }
}

#[async_trait]
impl PostgresSlots for LocalPostgres {
    async fn slot_exists_on(&self, upstream: &Upstream, slot: &str, deadline: Deadline) -> Option<bool> {
        self.find_slot_on(upstream, slot, "true", deadline).await
    }

    async fn has_synchronized_slot(&self, standby: &Upstream, slot: &str, deadline: Deadline) -> bool {
        let is_usable = "synced AND NOT temporary AND invalidation_reason IS NULL";
        self.find_slot_on(standby, slot, is_usable, deadline).await == Some(true)
    }

    async fn oldest_wal(&self, position: Lsn) -> Option<Lsn> {
        self.find_oldest_wal(position).await
    }

    async fn leftover_failover_slots(&self, deadline: Deadline) -> Vec<String> {
        self.find_leftover_failover_slots(deadline).await
    }

    async fn failover_slots(&self, deadline: Deadline) -> Vec<String> {
        self.find_failover_slots(deadline).await
    }

    async fn apply_slots(&self, plan: &SlotPlan, deadline: Deadline) -> Vec<SlotObservation> {
        self.maintain_slots(plan, deadline).await
    }

    async fn tend_logical_slots(&self, work: &LogicalWork, cancel: &Cancel) -> LogicalReport {
        self.work_on_logical_slots(work, cancel).await
    }

    async fn read_logical_slots(
        &self,
        leader: &Upstream,
        slots: &[LogicalSlot],
        deadline: Deadline,
    ) -> Result<Vec<SlotState>, OperationFailed> {
        self.read_slots_of(leader, slots, deadline).await
    }

    async fn write_logical_slots(&self, slots: Vec<SlotState>) -> Result<(), OperationFailed> {
        self.write_slot_states(slots).await
    }

    async fn enforce_feedback(&self, on: bool) -> Result<(), OperationFailed> {
        self.force_feedback(on).await
    }
}
