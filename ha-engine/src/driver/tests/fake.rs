//! A fake PostgreSQL that the loop can start, stop, promote, clone and point at an upstream. It fails where a real server would.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::health::Probes;
use crate::ports::CutoverMarker;
use crate::ports::postgres::{
    PostgresArchive, PostgresConfig, PostgresData, PostgresProcess, PostgresReplication, PostgresSlots, PostgresStatus,
};
use crate::ports::{
    ArchiveReport, ArchiveWork, Diagnosis, MissingSegment, Preflight, ProbeRound, Rejection, ShutdownWork, TlsFiles, WalSender,
};
use async_trait::async_trait;
use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, SystemId, Timeline};
use dcs_core::{Clock, Deadline};
use tokio::sync::{mpsc, watch};

use super::world::{PrePromote, Server, World};
use crate::cancel::Cancel;
use crate::settings::{BootstrapSettings, EffectiveSettings};
use crate::types::observation::{
    DataDir, LeaderSlots, LogicalReport, Monitor, Postmaster, PrimaryMonitor, ServerObservation, SlotObservation, StandbyMonitor,
    TransactionId, Upstream,
};
use crate::types::server::{
    CallbackEvent, CloneSource, ControlData, DivergenceFacts, FollowPlan, Inconclusive, KeptWal, LocalState, OperationFailed,
    PromoteOutcome, RecoveryDiff, ReplicationConnection, RewindOutcome, ShutdownPosition, SlotState, StartOutcome, StatusReport, StopEvent,
    StopHook, StopMode, StopOutcome, StopRequest, WalToKeep,
};
use crate::types::slots::{LogicalSlot, LogicalWork, SlotPlan};
use crate::types::sync_names::{Kind, StandbyNames};
use crate::types::sync_sample::{SyncSample, SyncWord, Walsender};

/// Duration of a start, a stop or a promotion.
const OPERATION_TIME: Duration = Duration::from_millis(50);
pub(super) const SYSTEM_ID: &str = "7000000000000000001";

/// The `Postgres` port of one member. The server's state is kept in `World`.
#[derive(Debug)]
pub(super) struct FakePostgres {
    name: String,
    world: Arc<World>,
    clock: Arc<dyn Clock>,
    local: watch::Sender<LocalState>,
}

impl FakePostgres {
    pub(super) fn new(name: &str, world: &Arc<World>, clock: &Arc<dyn Clock>) -> Arc<Self> {
        let local = LocalState {
            state: ServerState::Stopped,
            role: Role::Uninitialized,
            since: clock.now(),
            pending_restart: BTreeMap::new(),
            conn_url: format!("postgres://{name}:5432/postgres"),
            proxy_url: None,
        };
        Arc::new(Self { name: name.to_owned(), world: Arc::clone(world), clock: Arc::clone(clock), local: watch::Sender::new(local) })
    }

    fn server(&self) -> Server {
        self.world.server(&self.name)
    }

    fn enter(&self, state: ServerState, role: Option<Role>) {
        let since = self.clock.now();
        self.local.send_modify(|local| {
            local.state = state;
            local.since = since;
            local.role = role.unwrap_or(local.role);
        });
    }

    /// Waits until the server satisfies `condition`.
    async fn until(&self, condition: impl Fn(&Server) -> bool) {
        let mut changes = self.world.changed.subscribe();
        while !condition(&self.server()) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until files can be written.
    async fn until_writable(&self) {
        self.until(|server| !server.writes_block).await;
    }

    async fn launch(&self, primary: bool, role: Role) -> StartOutcome {
        self.enter(ServerState::Starting, Some(role));
        tokio::time::sleep(OPERATION_TIME).await;
        let started = self.world.change(&self.name, |server| {
            server.running = server.has_data && !server.start_fails && !server.orphan;
            server.primary = primary;
            server.starts += 1;
            server.running
        });
        if !started {
            self.enter(ServerState::StartFailed, None);
            return StartOutcome::Failed;
        }
        self.enter(ServerState::Running, None);
        StartOutcome::Running
    }
}

fn physical_slot(name: &str) -> SlotObservation {
    SlotObservation {
        name: name.to_owned(),
        logical: false,
        database: None,
        plugin: None,
        active: false,
        xmin: None,
        catalog_xmin: None,
        restart_lsn: Some(Lsn(1)),
        confirmed_flush_lsn: None,
        lost: false,
    }
}

fn logical_slot((name, position): (&String, &u64)) -> SlotObservation {
    SlotObservation {
        logical: true,
        database: Some("postgres".to_owned()),
        plugin: Some("pgoutput".to_owned()),
        catalog_xmin: Some(TransactionId(700)),
        confirmed_flush_lsn: Some(Lsn(*position)),
        ..physical_slot(name)
    }
}

impl Server {
    fn monitor(&self) -> Monitor {
        match (self.running, self.primary) {
            _ if self.query_hangs || self.stopping => Monitor::Failed,
            (false, _) => Monitor::NotAsked,
            (true, true) => Monitor::Primary(PrimaryMonitor { timeline: Timeline(self.timeline), lsn: Lsn(self.lsn) }),
            (true, false) => Monitor::Standby(StandbyMonitor {
                replayed: Lsn(self.lsn),
                received: Lsn(self.lsn),
                received_timeline: Timeline::known(self.timeline),
                replication_state: self.following.as_ref().filter(|_| !self.disconnected).map(|_| "streaming".to_owned()),
                ..StandbyMonitor::default()
            }),
        }
    }

    fn all_slots(&self) -> Vec<SlotObservation> {
        let physical = self.slots.iter().map(|name| physical_slot(name));
        physical.chain(self.logical_slots.iter().map(logical_slot)).collect()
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
        self.until(|server| !server.running).await;
    }

    async fn observe(&self, with_slots: bool, deadline: Deadline) -> ServerObservation {
        self.until(|server| !server.data_dir_hangs).await;
        let server = self.server();
        if server.query_hangs {
            tokio::time::sleep_until(deadline.instant()).await;
        }
        let local = self.local();
        ServerObservation {
            state: local.state,
            role: local.role,
            since: local.since,
            postmaster: if server.running { Postmaster::Running { pid: 1, started_at: 1 } } else { Postmaster::None },
            data_dir: match server.has_data {
                true => DataDir::Present { recovery_file: !server.primary, backup_label: false, half_rewound: false },
                false => DataDir::Empty,
            },
            unfinished: server.unfinished,
            copied: server.copied,
            system_id: SystemId::parse(SYSTEM_ID).filter(|_| server.has_data),
            monitor: server.monitor(),
            slots: (with_slots && server.running).then(|| server.all_slots()),
            major_version: Some(150_000),
            pending_restart: BTreeMap::new(),
        }
    }

    async fn report(&self, _: Duration, _: Deadline) -> Arc<StatusReport> {
        Arc::new(StatusReport { read_at: self.clock.now(), server: None })
    }

    async fn probe(&self, _: ProbeRound, _: Deadline) -> Option<Probes> {
        (self.local().state == ServerState::Running && self.local().role != Role::Promoted).then(Probes::default)
    }

    async fn control_data(&self, _: Deadline) -> Result<ControlData, OperationFailed> {
        let server = self.server();
        let state = if server.primary { "in production" } else { "shut down in recovery" };
        Ok(ControlData {
            lines: Vec::new(),
            cluster_state: state.to_owned(),
            checkpoint: Lsn(server.lsn),
            checkpoint_timeline: Timeline::known(server.timeline),
            minimum_recovery_end: Lsn(server.lsn),
            minimum_recovery_timeline: Timeline::known(server.timeline),
            rewindable: false,
        })
    }

    async fn history_file(&self, _: Timeline) -> Option<(Vec<HistoryLine>, jiff::ZonedDateTime)> {
        let history = self.server().history;
        (!history.is_empty()).then(|| (history, self.clock.wall().to_zoned_datetime(jiff::tz::TimeZone::UTC)))
    }

    async fn own_timeline(&self, _: Deadline) -> Option<Timeline> {
        Timeline::known(self.server().timeline)
    }

    async fn checkpoint_progress(&self) -> Option<u64> {
        Some(self.clock.now().saturating_since(self.local().since).as_secs())
    }

    async fn backlog(&self, _: Deadline) -> Option<crate::ports::Backlog> {
        self.server().backlog
    }

    async fn shutdown_work(&self) -> Option<ShutdownWork> {
        None
    }
}

#[async_trait]
impl PostgresConfig for FakePostgres {
    async fn apply_settings(&self, settings: Arc<EffectiveSettings>, _: bool) -> bool {
        self.until_writable().await;
        self.world.change(&self.name, |server| {
            if !server.parameters_unreadable {
                server.applied.push(settings.global.maximum_lag_on_failover);
            }
            !server.parameters_unreadable
        })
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
        let server = self.server();
        if server.running {
            self.enter(ServerState::Running, Some(if server.primary { Role::Primary } else { Role::Replica }));
        }
        !server.parameters_unreadable
    }

    fn set_role(&self, role: Role) {
        self.local.send_if_modified(|local| std::mem::replace(&mut local.role, role) != role);
    }

    fn set_state(&self, state: ServerState) {
        self.enter(state, None);
    }

    fn call(&self, _: CallbackEvent) {}

    async fn start(&self, role: Role, _: Option<Duration>, _: &Cancel) -> StartOutcome {
        self.launch(role == Role::Primary, role).await
    }

    async fn stop(&self, request: StopRequest, events: Option<mpsc::Sender<StopEvent>>) -> StopOutcome {
        let mut before = self.server();
        if let Some(lsn) = before.late_lsn {
            before.lsn = lsn;
            self.world.change(&self.name, |server| (server.lsn, server.late_lsn) = (lsn, None));
        }
        if request.mode == StopMode::Immediate {
            assert_eq!(request.hook, StopHook::Skip, "an immediate stop must skip the `before_stop` hook");
        }
        if !before.running {
            self.world.change(&self.name, |server| server.orphan = false);
            return StopOutcome::Stopped(None);
        }
        self.enter(ServerState::Stopping, None);
        if before.unstoppable {
            self.enter(ServerState::StopFailed, None);
            return StopOutcome::Failed;
        }
        let position = ShutdownPosition {
            checkpoint: Lsn(before.lsn.saturating_sub(120)),
            checkpoint_end: Lsn(before.lsn),
            final_lsn: Lsn(before.lsn),
        };
        let clean = before.primary && request.mode == StopMode::Fast;
        if clean {
            self.until(|server| !server.clients_keep_writing || !server.running).await;
            if !self.server().running {
                return StopOutcome::Stopped(None);
            }
        }
        self.world.change(&self.name, |server| {
            server.stopping = true;
            server.immediate_stops += u32::from(server.primary && request.mode == StopMode::Immediate);
        });
        if clean && let Some(events) = events {
            let _ = events.send(StopEvent::BackendsGone).await;
            tokio::time::sleep(before.stop_takes).await;
            let _ = events.send(StopEvent::ShutDown(position)).await;
            // The archiver is still busy.
            let aborted = self.until(|server| !server.running);
            if tokio::time::timeout(before.archiver_takes.max(OPERATION_TIME * 10), aborted).await.is_ok() {
                return StopOutcome::Stopped(Some(position));
            }
        }
        if !clean {
            tokio::time::sleep(OPERATION_TIME).await;
        }
        self.world.change(&self.name, |server| (server.running, server.stopping) = (false, false));
        self.enter(ServerState::Stopped, None);
        StopOutcome::Stopped(clean.then_some(position))
    }

    async fn end_of_commits(&self) -> Option<Lsn> {
        let server = self.server();
        server.flushes_commits.then_some(Lsn(server.lsn))
    }

    async fn blocking_wal_senders(&self) -> Vec<WalSender> {
        Vec::new()
    }

    async fn end_wal_sender(&self, _: i32) {}

    async fn fence(&self, deadline: Deadline) -> bool {
        self.stop(StopRequest::immediate(deadline.remaining()), None).await != StopOutcome::Failed
    }

    fn halt(&self) {
        self.world.change(&self.name, |server| server.halted = true);
    }

    async fn kill_orphans(&self, _: Deadline) -> bool {
        if self.server().orphan {
            self.world.change(&self.name, |server| server.orphan = false);
        }
        !self.server().running
    }

    async fn restart(&self, _: bool, _: Duration, _: &Cancel) -> StartOutcome {
        let primary = self.server().primary;
        self.launch(primary, self.local().role).await
    }

    async fn checkpoint(&self, _: &Cancel) -> bool {
        true
    }

    async fn flush_buffers(&self, _: Option<Duration>) {
        tokio::time::sleep(self.server().flush_takes).await;
        self.world.change(&self.name, |server| server.flush_takes = Duration::ZERO);
    }
}

#[async_trait]
impl PostgresReplication for FakePostgres {
    async fn observe_divergence(&self, _: &Upstream, _: Deadline) -> Result<DivergenceFacts, Inconclusive> {
        let server = self.server();
        server
            .divergence_when_stopped
            .filter(|_| !server.running)
            .or(server.divergence)
            .ok_or_else(|| Inconclusive("not compared here".to_owned()))
    }

    async fn recovery_diff(&self, plan: &FollowPlan, _: Deadline) -> RecoveryDiff {
        let wanted = plan.upstream.as_ref().map(|upstream| upstream.name.clone());
        if self.server().following == wanted { RecoveryDiff::None } else { RecoveryDiff::Reload }
    }

    async fn position_of(&self, leader: &Upstream, _: Deadline) -> Option<(Timeline, Lsn)> {
        let leader = self.world.server(&leader.name);
        (leader.running && leader.primary).then_some((Timeline(leader.timeline), Lsn(leader.lsn)))
    }

    async fn accepts_connections(&self, _: &Upstream, _: Deadline) -> bool {
        true
    }

    async fn missing_segment(&self, _: &Upstream, _: Option<Lsn>, _: &Cancel) -> Result<Option<MissingSegment>, OperationFailed> {
        Ok(None)
    }

    fn set_cluster_timeline(&self, _: Option<Timeline>) {}

    async fn follow(&self, plan: &FollowPlan, reload_only: bool, _: Option<Duration>, _: &Cancel) -> StartOutcome {
        self.until_writable().await;
        let upstream = plan.upstream.as_ref().map(|upstream| upstream.name.clone());
        let source = upstream.as_deref().map(|name| self.world.server(name));
        self.world.change(&self.name, |server| {
            server.following = upstream;
            if let Some(source) = source.filter(|source| source.running) {
                server.lsn = server.lsn.max(source.lsn);
                server.timeline = server.timeline.max(source.timeline);
            }
        });
        if reload_only {
            return StartOutcome::Running;
        }
        self.launch(false, plan.role).await
    }

    async fn run_pre_promote(&self, cancel: &Cancel) -> bool {
        match self.server().pre_promote {
            PrePromote::Works => true,
            PrePromote::Takes(time) => {
                tokio::time::sleep(time).await;
                true
            }
            PrePromote::Panics => panic!("a bug in the host's port"),
            PrePromote::Fails => false,
            PrePromote::Hangs => {
                cancel.cancelled().await;
                false
            }
        }
    }

    async fn skip_timelines(&self, _: Timeline, _: Deadline) {}

    async fn promote(&self, _: Duration, _: &Cancel) -> PromoteOutcome {
        self.set_role(Role::Promoted);
        tokio::time::sleep(self.server().promotion_takes.max(OPERATION_TIME)).await;
        self.until(|server| !server.blocks_replay).await;
        if self.server().promotion_crashes {
            self.world.change(&self.name, |server| server.running = false);
            return PromoteOutcome::Failed;
        }
        self.world.change(&self.name, |server| {
            if server.keeps_history {
                let (timeline, lsn) = (server.timeline, Lsn(server.lsn));
                server.history.push(HistoryLine { timeline, lsn, reason: String::new(), timestamp: None, new_leader: None });
            }
            server.primary = true;
            server.timeline += 1;
            server.following = None;
        });
        self.set_role(Role::Primary);
        PromoteOutcome::Promoted
    }

    async fn resume_replay(&self, _: Deadline) {}

    async fn end_replay_conflict(&self, _: Deadline) -> bool {
        self.server().blocks_replay && self.world.change(&self.name, |server| std::mem::take(&mut server.blocks_replay))
    }

    async fn write_wal_record(&self, _: Deadline) {
        self.world.change(&self.name, |server| server.wal_records += 1);
    }

    async fn write_wal_marker(&self, _: bool, deadline: Deadline) -> Option<Lsn> {
        self.observe(false, deadline).await.monitor.lsn()
    }

    async fn replication_connections(&self, _: Deadline) -> Option<Vec<ReplicationConnection>> {
        Some(self.server().connections)
    }

    async fn synchronous_replication(&self, _: Deadline) -> Option<SyncSample> {
        let server = self.server();
        if !server.running || !server.primary || server.query_hangs {
            return None;
        }
        let names = StandbyNames::parse(&server.synchronous_names).expect("the agent sets a valid value");
        let sync_state = if names.kind == Kind::Quorum { SyncWord::Quorum } else { SyncWord::Sync };
        let streams =
            |other: &Server| other.running && !other.primary && !other.disconnected && other.following.as_deref() == Some(&self.name);
        let walsender = |name: &str, other: &Server| {
            let position = Some(Lsn(other.lsn));
            Walsender {
                application_name: name.to_owned(),
                sync: if names.everybody || names.names.contains(name) { sync_state } else { SyncWord::Async },
                written: position,
                flushed: position,
                replayed: position,
            }
        };
        let others = self.world.servers().clone();
        let walsenders = others.iter().filter(|(_, other)| streams(other)).map(|(name, other)| walsender(name, other));
        let walsenders = walsenders.chain(server.outside_receivers.iter().map(|name| walsender(name, &server)));
        Some(SyncSample {
            names: server.synchronous_names.clone(),
            settled: true,
            flushed: Lsn(server.lsn),
            commits_wait: server.commits_wait,
            walsenders: walsenders.collect(),
            ..SyncSample::default()
        })
    }

    async fn set_synchronous_names(&self, text: Option<&str>, deadline: Deadline) -> Result<Option<SyncSample>, OperationFailed> {
        tokio::time::sleep(OPERATION_TIME).await;
        self.world.change(&self.name, |server| {
            let former = std::mem::replace(&mut server.synchronous_names, text.unwrap_or_default().to_owned());
            server.former_synchronous_names.push(former);
        });
        Ok(self.synchronous_replication(deadline).await)
    }

    async fn preset_synchronous_names(&self, _: &str) {}

    async fn nudge(&self) {
        self.world.change(&self.name, |server| server.nudges += 1);
    }

    async fn end_wal_receiver(&self) {}
}

#[async_trait]
impl PostgresData for FakePostgres {
    async fn note_bootstrap(&self, begins: bool) {
        self.world.change(&self.name, |server| server.unfinished = begins);
    }

    async fn bootstrap(&self, _: &BootstrapSettings, _: &Cancel) -> Result<(), OperationFailed> {
        self.world.change(&self.name, |server| {
            *server = Server { has_data: true, unfinished: true, timeline: 1, lsn: 1000, ..Server::default() };
        });
        self.launch(true, Role::Primary).await;
        Ok(())
    }

    async fn post_bootstrap(&self, _: &BootstrapSettings, _: &Cancel) -> Result<(), OperationFailed> {
        self.world.change(&self.name, |server| server.unfinished = false);
        Ok(())
    }

    async fn clone_from(&self, source: &CloneSource, cancel: &Cancel) -> Result<(), OperationFailed> {
        let from = source.node.as_ref().map(|node| self.world.server(&node.name)).filter(|server| server.running);
        let Some(from) = from else { return Err(OperationFailed("the source is down".to_owned())) };
        if let Some(cause) = self.server().copy_fails {
            self.world.change(&self.name, |server| server.failed_copies += 1);
            return Err(OperationFailed(cause.to_owned()));
        }
        tokio::select! {
            biased;
            () = cancel.cancelled() => return Err(OperationFailed("cancelled".to_owned())),
            () = tokio::time::sleep(self.server().copy_takes.max(OPERATION_TIME)) => {}
        }
        self.world.change(&self.name, |server| {
            *server = Server {
                rebuilt: server.rebuilt + 1,
                copied: true,
                kept_wal: server.kept_wal.clone(),
                running: false,
                primary: false,
                following: None,
                slots: BTreeSet::new(),
                logical_slots: BTreeMap::new(),
                applied: Vec::new(),
                ..from
            }
        });
        Ok(())
    }

    async fn claim_data(&self) -> Result<(), OperationFailed> {
        self.world.change(&self.name, |server| server.copied = false);
        Ok(())
    }

    async fn can_rewind(&self) -> bool {
        self.server().divergence.is_some()
    }

    async fn rewind(&self, source: &Upstream, _: bool, cancel: &Cancel) -> RewindOutcome {
        let outright = cancel.outright();
        tokio::select! {
            biased;
            () = outright.cancelled() => return RewindOutcome::NotYet("cancelled".to_owned()),
            () = tokio::time::sleep(self.server().rewind_takes) => {}
        }
        if self.server().rewind_is_refused {
            return RewindOutcome::Refused(source.name.clone());
        }
        self.world.change(&self.name, |server| {
            server.rebuilt += 1;
            server.divergence = None;
        });
        RewindOutcome::Failed
    }

    async fn keep_wal(&self, wal: &WalToKeep, _: &Cancel) -> Result<KeptWal, OperationFailed> {
        self.world.change(&self.name, |server| {
            if server.disk_full {
                return Err(OperationFailed("no space left on device".to_owned()));
            }
            server.kept_wal.push(wal.since);
            Ok(KeptWal { directory: wal.directory.join("copy"), segments: 1 })
        })
    }

    async fn single_user_recovery(&self, _: &Cancel) -> Result<(), OperationFailed> {
        Ok(())
    }

    async fn read_cutover_marker(&self) -> Result<CutoverMarker, OperationFailed> {
        Ok(self.server().cutover_marker)
    }

    async fn read_store_marker(&self) -> Option<String> {
        self.server().store_marker
    }

    async fn write_store_marker(&self, text: String) -> Result<(), OperationFailed> {
        self.world.change(&self.name, |server| server.store_marker = Some(text));
        Ok(())
    }

    async fn remove_data_directory(&self) -> Result<(), OperationFailed> {
        self.world.change(&self.name, |server| *server = Server::default());
        Ok(())
    }

    async fn move_data_directory_aside(&self) -> Result<(), OperationFailed> {
        self.remove_data_directory().await
    }
}

#[async_trait]
impl PostgresArchive for FakePostgres {
    async fn archives_wal(&self) -> bool {
        self.server().archives
    }

    async fn archive_shutdown_checkpoint(&self, _: &Cancel) -> Result<(), OperationFailed> {
        self.world.change(&self.name, |server| {
            assert!(!server.running, "the last WAL segment is complete only after the shutdown");
            server.archived += 1;
        });
        Ok(())
    }

    async fn tend_archive(&self, _: &ArchiveWork, _: &Cancel) -> Result<Option<ArchiveReport>, OperationFailed> {
        Ok(None)
    }

    async fn first_unarchived(&self, _: Lsn) -> Option<Lsn> {
        None
    }
}

#[async_trait]
impl PostgresSlots for FakePostgres {
    async fn slot_exists_on(&self, upstream: &Upstream, slot: &str, _: Deadline) -> Option<bool> {
        let upstream = self.world.server(&upstream.name);
        upstream.running.then(|| upstream.slots.contains(slot))
    }

    async fn has_synchronized_slot(&self, _: &Upstream, _: &str, _: Deadline) -> bool {
        false
    }

    async fn oldest_wal(&self, _: Lsn) -> Option<Lsn> {
        None
    }

    async fn leftover_failover_slots(&self, _: Deadline) -> Vec<String> {
        Vec::new()
    }

    async fn failover_slots(&self, _: Deadline) -> Vec<String> {
        Vec::new()
    }

    async fn apply_slots(&self, plan: &SlotPlan, _: Deadline) -> Vec<SlotObservation> {
        self.world.change(&self.name, |server| {
            server.slots.retain(|name| plan.drop.iter().all(|drop| drop.name != *name));
            server.logical_slots.retain(|name, _| plan.drop.iter().all(|drop| drop.name != *name));
            server.slots.extend(plan.create.iter().cloned());
            server.all_slots()
        })
    }

    async fn tend_logical_slots(&self, work: &LogicalWork, _: &Cancel) -> LogicalReport {
        tokio::time::sleep(OPERATION_TIME).await;
        let leader = work.look.as_ref().and_then(|look| {
            let leader = self.world.server(&look.leader.name);
            let kept = |_: &String| (look.physical.clone(), self.server().forces_feedback.then_some(TransactionId(700)));
            leader.running.then(|| LeaderSlots {
                physical: look.physical.clone(),
                catalog_xmins: leader
                    .slots
                    .get(&look.physical)
                    .map(kept)
                    .into_iter()
                    .chain(leader.logical_slots.keys().map(|name| (name.clone(), Some(TransactionId(700)))))
                    .collect(),
                sends_feedback: self.server().forces_feedback,
            })
        });
        self.world.change(&self.name, |server| {
            let mut report = LogicalReport { leader, ..LogicalReport::default() };
            for slot in &work.create {
                server.logical_slots.insert(slot.name.clone(), server.lsn);
                report.created.push(slot.name.clone());
            }
            for (slot, target) in &work.advance {
                if server.slots_are_broken {
                    report.broken.push(slot.name.clone());
                } else {
                    server.logical_slots.insert(slot.name.clone(), target.0);
                    report.advanced.push(slot.name.clone());
                }
            }
            report
        })
    }

    async fn read_logical_slots(&self, leader: &Upstream, slots: &[LogicalSlot], _: Deadline) -> Result<Vec<SlotState>, OperationFailed> {
        let leader = self.world.server(&leader.name);
        if !leader.running {
            return Err(OperationFailed("the leader is down".to_owned()));
        }
        let state = |slot: &LogicalSlot| {
            let position = leader.logical_slots.get(&slot.name)?;
            Some(SlotState { name: slot.name.clone(), content: position.to_be_bytes().to_vec() })
        };
        Ok(slots.iter().filter_map(state).collect())
    }

    async fn write_logical_slots(&self, slots: Vec<SlotState>) -> Result<(), OperationFailed> {
        self.world.change(&self.name, |server| {
            assert!(!server.running, "a running server would ignore the slot files and overwrite them");
            for slot in slots {
                let position = slot.content.try_into().map(u64::from_be_bytes).expect("eight bytes");
                server.logical_slots.insert(slot.name, position);
            }
        });
        Ok(())
    }

    async fn enforce_feedback(&self, on: bool) -> Result<(), OperationFailed> {
        self.world.change(&self.name, |server| server.forces_feedback = on);
        Ok(())
    }
}
