//! A fake PostgreSQL that implements only state and status reports.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, Timeline};
use dcs_core::{Clock, Deadline, Moment};
use ha_engine::Cancel;
use ha_engine::decide::observation::{Monitor, PrimaryMonitor, ServerObservation, SlotObservation, StandbyMonitor, Upstream};
use ha_engine::decide::slots::{LogicalReport, LogicalSlot, LogicalWork, SlotPlan};
use ha_engine::health::Probes;
use ha_engine::ports::CutoverMarker;
use ha_engine::ports::SyncSample;
use ha_engine::ports::postgres::{
    PostgresArchive, PostgresConfig, PostgresData, PostgresProcess, PostgresReplication, PostgresSlots, PostgresStatus,
};
use ha_engine::ports::{
    ArchiveReport, ArchiveWork, Backlog, Diagnosis, MissingSegment, Preflight, ProbeRound, Rejection, ReplicationConnection, ShutdownWork,
    TlsFiles, WalSender,
};
use ha_engine::ports::{
    CallbackEvent, CloneSource, ControlData, DivergenceFacts, FollowPlan, Inconclusive, KeptWal, LocalState, OperationFailed,
    PromoteOutcome, RecoveryDiff, RewindOutcome, ServerStatus, SlotState, StartOutcome, StatusReport, StopEvent, StopOutcome, StopRequest,
    WalToKeep,
};
use ha_engine::settings::{BootstrapSettings, EffectiveSettings};
use serde_json::json;
use tokio::sync::{mpsc, watch};

/// A server that returns the configured state and report.
#[derive(Debug)]
pub(crate) struct FakePostgres {
    local: watch::Sender<LocalState>,
    server: Mutex<Option<ServerStatus>>,
    hangs: AtomicBool,
    queries: AtomicU64,
    timeline_queries: AtomicU64,
    /// The duration of each query.
    query_duration: Mutex<Duration>,
    clock: Arc<dyn Clock>,
}

impl FakePostgres {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let local = LocalState {
            state: ServerState::Running,
            role: Role::Replica,
            since: Moment::ZERO,
            pending_restart: std::collections::BTreeMap::new(),
            conn_url: "postgres://127.0.0.1:5432/postgres".to_owned(),
            proxy_url: None,
        };
        Arc::new(Self {
            local: watch::Sender::new(local),
            server: Mutex::new(Some(standby(1000))),
            hangs: AtomicBool::new(false),
            queries: AtomicU64::new(0),
            timeline_queries: AtomicU64::new(0),
            query_duration: Mutex::new(Duration::from_millis(10)),
            clock,
        })
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut LocalState)) {
        self.local.send_modify(change);
    }

    pub(crate) fn set_status(&self, server: Option<ServerStatus>) {
        *self.server.lock().unwrap() = server;
    }

    /// Sets the duration of subsequent queries.
    pub(crate) fn set_query_duration(&self, span: Duration) {
        *self.query_duration.lock().unwrap() = span;
    }

    /// Makes subsequent queries hang until their deadline.
    pub(crate) fn hang(&self) {
        self.hangs.store(true, Ordering::SeqCst);
    }

    pub(crate) fn timeline_queries(&self) -> u64 {
        self.timeline_queries.load(Ordering::SeqCst)
    }

    pub(crate) fn queries(&self) -> u64 {
        self.queries.load(Ordering::SeqCst)
    }
}

/// Returns the status of a standby that has replayed up to `position` and is not streaming.
pub(crate) fn disconnected_standby(position: u64) -> ServerStatus {
    let monitor = StandbyMonitor { replayed: Lsn(position), ..StandbyMonitor::default() };
    ServerStatus { monitor: Monitor::Standby(monitor), ..standby(position) }
}

/// Returns the status of a streaming standby that has received and replayed up to `position`.
pub(crate) fn standby(position: u64) -> ServerStatus {
    let monitor = StandbyMonitor {
        replayed: Lsn(position),
        received: Lsn(position),
        replication_state: Some("streaming".to_owned()),
        received_timeline: Some(Timeline(2)),
        ..StandbyMonitor::default()
    };
    ServerStatus {
        postmaster_start_time: "2030-01-01 00:00:00.123456+00:00".to_owned(),
        postmaster_start_epoch: 1_893_456_000.123_456,
        server_version: 150_020,
        monitor: Monitor::Standby(monitor),
        replayed_timestamp: Some(("2030-01-01 00:00:01+00:00".to_owned(), 1_893_456_001.0)),
        latest_end_lsn: None,
        replication: Vec::new(),
    }
}

/// Returns the status of a primary with one streaming standby.
pub(crate) fn primary(position: u64) -> ServerStatus {
    ServerStatus {
        monitor: Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(position) }),
        replayed_timestamp: None,
        replication: vec![json!({
            "usename": "replicator", "application_name": "b", "client_addr": "127.0.0.1", "state": "streaming",
            "sync_state": "async", "sync_priority": 0,
        })],
        ..standby(0)
    }
}

#[async_trait]
impl PostgresStatus for FakePostgres {
    fn local(&self) -> LocalState {
        self.local.borrow().clone()
    }

    fn subscribe(&self) -> watch::Receiver<LocalState> {
        self.local.subscribe()
    }

    async fn postmaster_ended(&self) {
        unexpected_call()
    }

    async fn observe(&self, _: bool, _: Deadline) -> ServerObservation {
        unexpected_call()
    }

    async fn report(&self, _: Duration, deadline: Deadline) -> Arc<StatusReport> {
        self.queries.fetch_add(1, Ordering::SeqCst);
        let read_at = self.clock.now();
        let query_duration = *self.query_duration.lock().unwrap();
        tokio::time::sleep(query_duration).await;
        let server = if self.hangs.load(Ordering::SeqCst) {
            tokio::time::sleep_until(deadline.instant()).await;
            None
        } else {
            self.server.lock().unwrap().clone()
        };
        Arc::new(StatusReport { read_at, server })
    }

    async fn probe(&self, _: ProbeRound, _: Deadline) -> Option<Probes> {
        unexpected_call()
    }

    async fn control_data(&self, _: Deadline) -> Result<ControlData, OperationFailed> {
        unexpected_call()
    }

    async fn history_file(&self, _: Timeline) -> Option<(Vec<HistoryLine>, jiff::ZonedDateTime)> {
        unexpected_call()
    }

    async fn own_timeline(&self, _: Deadline) -> Option<Timeline> {
        self.timeline_queries.fetch_add(1, Ordering::SeqCst);
        Some(Timeline(3))
    }

    async fn checkpoint_progress(&self) -> Option<u64> {
        unexpected_call()
    }

    async fn backlog(&self, _: Deadline) -> Option<Backlog> {
        unexpected_call()
    }

    async fn shutdown_work(&self) -> Option<ShutdownWork> {
        unexpected_call()
    }
}

#[async_trait]
impl PostgresConfig for FakePostgres {
    async fn apply_settings(&self, _: Arc<EffectiveSettings>, _: bool) -> bool {
        unexpected_call()
    }

    fn rejected_settings(&self) -> Vec<Rejection> {
        Vec::new()
    }

    async fn preflight(&self, _: Deadline) -> Preflight {
        Preflight::default()
    }

    async fn preview_settings(&self, _: Arc<EffectiveSettings>, _: Deadline) -> Preflight {
        Preflight::default()
    }

    async fn diagnose(&self, _: &[Upstream], _: Deadline) -> Diagnosis {
        Diagnosis::default()
    }

    async fn tls_files(&self, _: Deadline) -> Option<TlsFiles> {
        Some(TlsFiles::default())
    }
}

#[async_trait]
impl PostgresProcess for FakePostgres {
    async fn adopt(&self, _: Deadline) -> bool {
        unexpected_call()
    }

    fn set_role(&self, _: Role) {
        unexpected_call()
    }

    fn set_state(&self, _: ServerState) {
        unexpected_call()
    }

    fn call(&self, _: CallbackEvent) {
        unexpected_call()
    }

    async fn start(&self, _: Role, _: Option<Duration>, _: &Cancel) -> StartOutcome {
        unexpected_call()
    }

    async fn stop(&self, _: StopRequest, _: Option<mpsc::Sender<StopEvent>>) -> StopOutcome {
        unexpected_call()
    }

    async fn end_of_commits(&self) -> Option<Lsn> {
        unexpected_call()
    }

    async fn blocking_wal_senders(&self) -> Vec<WalSender> {
        unexpected_call()
    }

    async fn end_wal_sender(&self, _: i32) {
        unexpected_call()
    }

    async fn fence(&self, _: Deadline) -> bool {
        unexpected_call()
    }

    fn halt(&self) {
        unexpected_call()
    }

    async fn kill_orphans(&self, _: Deadline) -> bool {
        unexpected_call()
    }

    async fn restart(&self, _: bool, _: Duration, _: &Cancel) -> StartOutcome {
        unexpected_call()
    }

    async fn checkpoint(&self, _: &Cancel) -> bool {
        unexpected_call()
    }

    async fn flush_buffers(&self, _: Option<Duration>) {
        unexpected_call()
    }
}

#[async_trait]
impl PostgresReplication for FakePostgres {
    async fn observe_divergence(&self, _: &Upstream, _: Deadline) -> Result<DivergenceFacts, Inconclusive> {
        unexpected_call()
    }

    async fn recovery_diff(&self, _: &FollowPlan, _: Deadline) -> RecoveryDiff {
        unexpected_call()
    }

    async fn position_of(&self, _: &Upstream, _: Deadline) -> Option<(Timeline, Lsn)> {
        unexpected_call()
    }

    async fn accepts_connections(&self, _: &Upstream, _: Deadline) -> bool {
        unexpected_call()
    }

    async fn missing_segment(&self, _: &Upstream, _: Option<Lsn>, _: &Cancel) -> Result<Option<MissingSegment>, OperationFailed> {
        unexpected_call()
    }

    fn set_cluster_timeline(&self, _: Option<Timeline>) {
        unexpected_call()
    }

    async fn follow(&self, _: &FollowPlan, _: bool, _: Option<Duration>, _: &Cancel) -> StartOutcome {
        unexpected_call()
    }

    async fn run_pre_promote(&self, _: &Cancel) -> bool {
        unexpected_call()
    }

    async fn skip_timelines(&self, _: Timeline, _: Deadline) {}

    async fn promote(&self, _: Duration, _: &Cancel) -> PromoteOutcome {
        unexpected_call()
    }

    async fn resume_replay(&self, _: Deadline) {
        unexpected_call()
    }

    async fn end_replay_conflict(&self, _: Deadline) -> bool {
        unexpected_call()
    }

    async fn write_wal_record(&self, _: Deadline) {
        unexpected_call()
    }

    async fn write_wal_marker(&self, _: bool, _: Deadline) -> Option<Lsn> {
        unexpected_call()
    }

    async fn replication_connections(&self, _: Deadline) -> Option<Vec<ReplicationConnection>> {
        unexpected_call()
    }

    async fn synchronous_replication(&self, _: Deadline) -> Option<SyncSample> {
        unexpected_call()
    }

    async fn set_synchronous_names(&self, _: Option<&str>, _: Deadline) -> Result<Option<SyncSample>, OperationFailed> {
        unexpected_call()
    }

    async fn preset_synchronous_names(&self, _: &str) {
        unexpected_call()
    }

    async fn nudge(&self) {
        unexpected_call()
    }

    async fn end_wal_receiver(&self) {
        unexpected_call()
    }
}

#[async_trait]
impl PostgresData for FakePostgres {
    async fn note_bootstrap(&self, _: bool) {
        unexpected_call()
    }

    async fn bootstrap(&self, _: &BootstrapSettings, _: &Cancel) -> Result<(), OperationFailed> {
        unexpected_call()
    }

    async fn post_bootstrap(&self, _: &BootstrapSettings, _: &Cancel) -> Result<(), OperationFailed> {
        unexpected_call()
    }

    async fn clone_from(&self, _: &CloneSource, _: &Cancel) -> Result<(), OperationFailed> {
        unexpected_call()
    }

    async fn claim_data(&self) -> Result<(), OperationFailed> {
        unexpected_call()
    }

    async fn can_rewind(&self) -> bool {
        unexpected_call()
    }

    async fn rewind(&self, _: &Upstream, _: bool, _: &Cancel) -> RewindOutcome {
        unexpected_call()
    }

    async fn keep_wal(&self, _: &WalToKeep, _: &Cancel) -> Result<KeptWal, OperationFailed> {
        unexpected_call()
    }

    async fn single_user_recovery(&self, _: &Cancel) -> Result<(), OperationFailed> {
        unexpected_call()
    }

    async fn read_cutover_marker(&self) -> Result<CutoverMarker, OperationFailed> {
        unexpected_call()
    }

    async fn read_store_marker(&self) -> Option<String> {
        unexpected_call()
    }

    async fn write_store_marker(&self, _: String) -> Result<(), OperationFailed> {
        unexpected_call()
    }

    async fn remove_data_directory(&self) -> Result<(), OperationFailed> {
        unexpected_call()
    }

    async fn move_data_directory_aside(&self) -> Result<(), OperationFailed> {
        unexpected_call()
    }
}

#[async_trait]
impl PostgresArchive for FakePostgres {
    async fn archives_wal(&self) -> bool {
        unexpected_call()
    }

    async fn archive_shutdown_checkpoint(&self, _: &Cancel) -> Result<(), OperationFailed> {
        unexpected_call()
    }

    async fn tend_archive(&self, _: &ArchiveWork, _: &Cancel) -> Result<Option<ArchiveReport>, OperationFailed> {
        unexpected_call()
    }

    async fn first_unarchived(&self, _: Lsn) -> Option<Lsn> {
        unexpected_call()
    }
}

#[async_trait]
impl PostgresSlots for FakePostgres {
    async fn slot_exists_on(&self, _: &Upstream, _: &str, _: Deadline) -> Option<bool> {
        unexpected_call()
    }

    async fn has_synchronized_slot(&self, _: &Upstream, _: &str, _: Deadline) -> bool {
        unexpected_call()
    }

    async fn oldest_wal(&self, _: Lsn) -> Option<Lsn> {
        unexpected_call()
    }

    async fn leftover_failover_slots(&self, _: Deadline) -> Vec<String> {
        unexpected_call()
    }

    async fn failover_slots(&self, _: Deadline) -> Vec<String> {
        unexpected_call()
    }

    async fn apply_slots(&self, _: &SlotPlan, _: Deadline) -> Vec<SlotObservation> {
        unexpected_call()
    }

    async fn tend_logical_slots(&self, _: &LogicalWork, _: &Cancel) -> LogicalReport {
        unexpected_call()
    }

    async fn read_logical_slots(&self, _: &Upstream, _: &[LogicalSlot], _: Deadline) -> Result<Vec<SlotState>, OperationFailed> {
        unexpected_call()
    }

    async fn write_logical_slots(&self, _: Vec<SlotState>) -> Result<(), OperationFailed> {
        unexpected_call()
    }

    async fn enforce_feedback(&self, _: bool) -> Result<(), OperationFailed> {
        unexpected_call()
    }
}

/// Panics, because the REST API must only read from PostgreSQL.
fn unexpected_call() -> ! {
    panic!("the REST API must not call this method")
}
