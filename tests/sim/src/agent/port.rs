//! The engine's port to the simulated PostgreSQL of its node: its status, its process, replication and its data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, SystemId, Timeline};
use ha_engine::Cancel;
use ha_engine::decide::observation::{DataDir, Monitor, Postmaster, ServerObservation, Upstream};
use ha_engine::health::Probes;
use ha_engine::ports::CutoverMarker;
use ha_engine::ports::postgres::{PostgresData, PostgresProcess, PostgresReplication, PostgresStatus};
use ha_engine::ports::{Backlog, MissingSegment, ProbeRound, ReplicationConnection, WalSender};
use ha_engine::ports::{
    CallbackEvent, CloneSource, ControlData, DivergenceFacts, FollowPlan, Inconclusive, KeptWal, LocalState, OperationFailed,
    PromoteOutcome, RecoveryDiff, RewindOutcome, ServerStatus, ShutdownWork, StartOutcome, StatusReport, StopEvent, StopHook, StopMode,
    StopOutcome, StopRequest, WalToKeep,
};
use ha_engine::ports::{CommitLevel, SyncSample};
use ha_engine::settings::BootstrapSettings;
use tokio::sync::{mpsc, watch};

use super::local::{FOREVER, LocalServer, QUERY, SESSION_POLL};
use super::provision::{compare, copy, query, remove, rewind};
use crate::event::Event;
use crate::model::archiver::number_of;
use crate::model::consumer::CONSUMER_PID;
use crate::model::data::{ControlState, Data};
use crate::model::server::{Phase, Process, RELOADED, Server};
use crate::model::status;
use crate::model::wal::Kind;
use crate::scenario::trigger::Transition;
use crate::world::provision::is_checkpointed;

/// The default start timeout (`pg_ctl_timeout`).
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the checkpoint before a planned stop takes on a small server.
const CHECKPOINT_BEFORE_STOP: Duration = Duration::from_millis(100);

#[async_trait]
impl PostgresStatus for LocalServer {
    fn local(&self) -> LocalState {
        self.local.get()
    }

    fn subscribe(&self) -> watch::Receiver<LocalState> {
        self.local.subscribe()
    }

    async fn postmaster_ended(&self) {
        self.until(FOREVER, &Cancel::never(), |server, _| server.process.is_none().then_some(())).await;
    }

    async fn observe(&self, with_slots: bool, _: Deadline) -> ServerObservation {
        tokio::time::sleep(QUERY).await;
        self.until(FOREVER, &Cancel::never(), |server, _| (!server.hangs).then_some(())).await;
        self.take_over_finished_start();
        let local = self.local();
        self.inspect(|server, now| {
            let data = server.data.as_ref();
            let both = data.zip(server.process.as_ref());
            let queried = both.filter(|_| !local.state.is_starting());
            ServerObservation {
                state: local.state,
                role: local.role,
                since: local.since,
                postmaster: match (&server.process, server.program) {
                    (Some(process), _) => {
                        Postmaster::Running { pid: i32::try_from(process.id).unwrap_or(i32::MAX), started_at: process.started_at }
                    }
                    // Only a program left by a previous agent is reported.
                    (None, Some(program)) if program.orphaned => Postmaster::SingleUser { pid: 1 },
                    (None, _) => Postmaster::None,
                },
                data_dir: match data {
                    None if server.half_copy => DataDir::HalfCopy,
                    None => DataDir::Empty,
                    Some(data) => {
                        DataDir::Present { recovery_file: data.standby, backup_label: data.label, half_rewound: data.half_rewound }
                    }
                },
                // No agent is killed before the initial cluster is complete.
                unfinished: false,
                copied: data.is_some_and(|data| data.copied),
                system_id: data.and_then(|data| SystemId::parse(&data.system_id.to_string())),
                monitor: queried.map_or(Monitor::NotAsked, |(data, process)| status::monitor(process, data, server.restores, now)),
                slots: queried.filter(|_| with_slots).map(|(data, process)| status::slots(data, process)),
                major_version: data.map(|_| 150_000),
                pending_restart: BTreeMap::new(),
            }
        })
    }

    async fn report(&self, _: Duration, _: Deadline) -> Arc<StatusReport> {
        tokio::time::sleep(QUERY).await;
        let server = self.inspect(|server, now| {
            let (data, process) = (server.data.as_ref()?, server.process.as_ref()?);
            process.accepts_queries().then(|| ServerStatus {
                postmaster_start_time: process.started_at.to_string(),
                postmaster_start_epoch: 0.0,
                server_version: 150_020,
                monitor: status::monitor(process, data, server.restores, now),
                replayed_timestamp: None,
                latest_end_lsn: None,
                replication: Vec::new(),
            })
        });
        Arc::new(StatusReport { read_at: self.clock.now(), server })
    }

    async fn probe(&self, _: ProbeRound, _: Deadline) -> Option<Probes> {
        self.inspect(crate::world::health::probes)
    }

    async fn control_data(&self, _: Deadline) -> Result<ControlData, OperationFailed> {
        let none = || OperationFailed("there is no control file to read".to_owned());
        if self.local().state == ServerState::CreatingReplica {
            return Err(none());
        }
        let control = self.inspect(|server, _| server.data.as_ref().map(|data| data.control.clone())).ok_or_else(none)?;
        Ok(status::control_data(&control))
    }

    async fn history_file(&self, timeline: Timeline) -> Option<(Vec<HistoryLine>, jiff::ZonedDateTime)> {
        let lines = self.inspect(|server, _| {
            let data = server.data.as_ref()?;
            (data.wal.timeline == timeline.0 && timeline.0 > 1).then(|| status::history_lines(&data.wal))
        })?;
        Some((lines, self.clock.wall().to_zoned_datetime(jiff::tz::TimeZone::UTC)))
    }

    async fn own_timeline(&self, _: Deadline) -> Option<Timeline> {
        self.process(|process, data, _| process.accepts_queries().then_some(Timeline(data.wal.timeline)))?
    }

    async fn checkpoint_progress(&self) -> Option<u64> {
        self.inspect(Server::checkpoint_progress)
    }

    async fn backlog(&self, _: Deadline) -> Option<Backlog> {
        self.process(|process, data, _| {
            process.accepts_queries().then(|| Backlog {
                flushed: Lsn(data.wal.flushed),
                senders: status::wal_senders(process, data),
                unarchived: if process.phase == Phase::Production { data.archive_status.ready.len() as u64 } else { 0 },
                is_archiver_failing: process.is_archiver_failing,
            })
        })?
    }

    async fn shutdown_work(&self) -> Option<ShutdownWork> {
        let archives = self.archives();
        self.process(|process, data, _| {
            process.stopping.is_some_and(|stop| stop.announced || !process.hung).then(|| ShutdownWork {
                is_checkpointed: data.control.state == ControlState::ShutDown,
                unarchived: (archives && process.phase == Phase::Production).then_some(data.archive_status.ready.len()),
                archiver_output: 0,
                has_senders: process.consumer.is_some() || !process.walsenders.is_empty(),
                has_logical_senders: process.consumer.is_some(),
            })
        })?
    }
}

#[async_trait]
impl PostgresProcess for LocalServer {
    async fn adopt(&self, _: Deadline) -> bool {
        let found = self.inspect(|server, _| {
            let data = server.data.as_ref()?;
            Some((data.standby, server.process.as_ref().map(|process| (process.accepts_queries(), process.phase == Phase::Production))))
        });
        match found {
            None => {}
            Some((standby, None)) => {
                self.set_role(if standby { Role::Replica } else { Role::Demoted });
                // The next start writes the configuration, without the names that the previous agent had set.
                self.reload_names("");
            }
            Some((standby, Some((accepts_queries, primary)))) => {
                // Like the real port, derive the role from the files until the server accepts queries.
                let primary = if accepts_queries { primary } else { !standby };
                let promoting =
                    self.inspect(|server, _| Some(matches!(server.process.as_ref()?.phase, Phase::Promoting { .. }))) == Some(true);
                let standby = if promoting { Role::Promoted } else { Role::Replica };
                self.set_role(if primary { Role::Primary } else { standby });
                self.enter(if accepts_queries { ServerState::Running } else { ServerState::Starting });
            }
        }
        true
    }

    fn set_role(&self, role: Role) {
        if self.local().role != role {
            self.local.update(|local| local.role = role);
        }
    }

    fn set_state(&self, state: ServerState) {
        self.enter(state);
    }

    fn call(&self, _: CallbackEvent) {}

    async fn start(&self, role: Role, timeout: Option<Duration>, cancel: &Cancel) -> StartOutcome {
        let is_standby = role != Role::Primary;
        if is_standby {
            self.act("starts as a standby");
            self.pin_timeline();
            self.world.lock().check_start_in_recovery(self.me);
        } else {
            self.act("starts as a primary");
            self.world.lock().record(Event::StartedAsPrimary(self.me));
        }
        let launched = self.change(|server, rng, now| server.launch(is_standby, now, rng));
        self.started(Some(role), launched, timeout.unwrap_or(START_TIMEOUT), cancel).await
    }

    async fn stop(&self, request: StopRequest, events: Option<mpsc::Sender<StopEvent>>) -> StopOutcome {
        let flushes = request.flush_commits;
        let mut stop = std::pin::pin!(self.stop_server(request, events));
        tokio::select! {
            biased;
            end = self.flush_last_commits(), if flushes => self.known().end_of_commits = end,
            outcome = &mut stop => return outcome,
        }
        stop.await
    }

    async fn end_of_commits(&self) -> Option<Lsn> {
        let (id, end) = self.known().end_of_commits?;
        self.process(|process, _, _| (process.id == id).then_some(end))?
    }

    async fn blocking_wal_senders(&self) -> Vec<WalSender> {
        let blocking = self.process(|process, data, now| {
            let mut senders = status::wal_senders(process, data);
            // A physical sender waits for the shutdown checkpoint, and only then holds up the shutdown.
            let is_checkpointed = data.control.state == ControlState::ShutDown;
            senders.retain(|sender| sender.is_logical || (is_checkpointed && sender.has_backlog));
            process.stopping.is_some_and(|stop| now >= stop.clients_gone_at).then_some(senders)
        });
        blocking.flatten().unwrap_or_default()
    }

    async fn end_wal_sender(&self, pid: i32) {
        let has_ended = self.change(|server, _, _| {
            let process = server.process.as_mut().filter(|process| !process.hung)?;
            process.walsenders.retain(|name, sender| status::sender_pid(name, sender) != pid);
            process.consumer.take_if(|_| pid == CONSUMER_PID)
        });
        if has_ended.is_some() {
            self.world.lock().record(Event::SenderEnded(self.me));
        }
    }

    /// An immediate shutdown also ends a hung server here, and takes as long as a kill.
    async fn fence(&self, deadline: Deadline) -> bool {
        self.stop(StopRequest::immediate(deadline.remaining()), None).await != StopOutcome::Failed
    }

    /// The simulation drops the engine also when it kills the agent, but a killed process would run no destructor.
    fn halt(&self) {
        self.change(|server, rng, _| {
            if server.is_engine_dropped && !server.unstoppable && !server.frozen {
                server.crash(rng);
                server.orphan = None;
            }
        });
    }

    async fn kill_orphans(&self, _: Deadline) -> bool {
        self.change(|server, _, _| {
            server.orphan = None;
            server.process.is_none()
        })
    }

    async fn restart(&self, checkpoint_first: bool, timeout: Duration, cancel: &Cancel) -> StartOutcome {
        let request = StopRequest {
            mode: StopMode::Fast,
            checkpoint_first,
            hook: StopHook::Run,
            timeout: None,
            part_of_restart: true,
            flush_commits: false,
        };
        self.enter(ServerState::Restarting);
        let was_standby = self.local().role == Role::Replica;
        let stopped = self.stop(request, None).await;
        let was_promoted = was_standby && matches!(stopped, StopOutcome::Stopped(Some(_)));
        if was_promoted {
            self.set_role(Role::Demoted);
        }
        // The real port refuses every start of such data. Here the other starts do not, so that SAF12 checks the rules that order them.
        let is_half_rewound = self.inspect(|server, _| server.data.as_ref().is_some_and(|data| data.half_rewound));
        if stopped == StopOutcome::Failed || was_promoted || is_half_rewound || cancel.is_cancelled() {
            self.enter(ServerState::RestartFailed);
            return StartOutcome::Failed;
        }
        let standby = self.inspect(|server, _| server.data.as_ref().is_some_and(|data| data.standby || data.label));
        if !standby {
            self.world.lock().record(Event::StartedAsPrimary(self.me));
        }
        let launched = self.change(|server, rng, now| server.launch(standby, now, rng));
        self.started(None, launched, timeout, cancel).await
    }

    async fn checkpoint(&self, cancel: &Cancel) -> bool {
        let span = Duration::from_millis(self.world.lock().rng.u64(50..3_000));
        let is_current = || self.process(|process, data, _| process.stopping.is_none() && is_checkpointed(process, data)) == Some(true);
        if !is_current() {
            self.run_checkpoint(span, FOREVER, cancel).await;
        }
        is_current()
    }

    async fn flush_buffers(&self, limit: Option<Duration>) {
        self.run_checkpoint(CHECKPOINT_BEFORE_STOP, limit.unwrap_or(FOREVER), &Cancel::never()).await;
    }
}

#[async_trait]
impl PostgresReplication for LocalServer {
    async fn observe_divergence(&self, leader: &Upstream, deadline: Deadline) -> Result<DivergenceFacts, Inconclusive> {
        compare(self, leader, deadline).await
    }

    async fn recovery_diff(&self, plan: &FollowPlan, _: Deadline) -> RecoveryDiff {
        let wanted = plan.upstream.as_ref().map(|upstream| upstream.name.as_str());
        self.inspect(|server, _| match &server.data {
            Some(data) if !data.standby => RecoveryDiff::Restart,
            Some(data) if data.pinned_timeline.is_some() && server.cluster_timeline > data.pinned_timeline => RecoveryDiff::Restart,
            Some(data) if data.upstream == wanted && data.slot == plan.slot => RecoveryDiff::None,
            _ => RecoveryDiff::Reload,
        })
    }

    async fn position_of(&self, leader: &Upstream, deadline: Deadline) -> Option<(Timeline, Lsn)> {
        let position = |process: &Process, data: &Data| {
            (process.phase == Phase::Production).then_some((Timeline(data.wal.timeline), Lsn(data.wal.flushed)))
        };
        query(self, &leader.name, deadline, position).await.flatten()
    }

    async fn accepts_connections(&self, upstream: &Upstream, deadline: Deadline) -> bool {
        query(self, &upstream.name, deadline, |_, _| ()).await.is_some()
    }

    async fn missing_segment(&self, upstream: &Upstream, _: Option<Lsn>, _: &Cancel) -> Result<Option<MissingSegment>, OperationFailed> {
        let failed = || OperationFailed("a server does not respond".to_owned());
        let own = self.inspect(|server, _| server.data.clone()).ok_or_else(failed)?;
        // Other rules handle a standby that has diverged.
        let lacks_wal = |_: &Process, theirs: &Data| {
            theirs.system_id == own.system_id && theirs.wal.continues(&own.wal) && theirs.has_removed_wal_for(&own)
        };
        let is_removed = query(self, &upstream.name, Deadline::after(START_TIMEOUT), lacks_wal).await.ok_or_else(failed)?;
        let is_archived = self.inspect(|server, _| server.restores) && self.world.lock().archive.beyond(&own).is_some();
        let is_missing = is_removed && !is_archived;
        self.change(|server, _, _| server.found_wal_missing = is_missing);
        Ok(is_missing.then(|| MissingSegment { name: format!("{:X}", number_of(own.wal.end())), archive_is_silent: false }))
    }

    fn set_cluster_timeline(&self, timeline: Option<Timeline>) {
        self.change(|server, _, _| server.cluster_timeline = timeline.map(|timeline| timeline.0));
    }

    async fn follow(&self, plan: &FollowPlan, reload_only: bool, timeout: Option<Duration>, cancel: &Cancel) -> StartOutcome {
        let upstream = plan.upstream.as_ref().and_then(|upstream| crate::name_of(&upstream.name));
        self.note(&format!("follows {}", upstream.unwrap_or("nobody")));
        let exists = self.change(|server, _, now| {
            let Some(data) = &mut server.data else { return false };
            (data.upstream, data.slot) = (upstream, plan.slot.clone());
            if !reload_only {
                data.names.clear();
            }
            if let Some(process) = &mut server.process {
                process.receiver.next_attempt = now;
            }
            true
        });
        if !exists {
            return StartOutcome::Failed;
        }
        if reload_only {
            self.set_role(plan.role);
            return StartOutcome::Running;
        }
        if self.inspect(|server, _| server.process.is_some()) {
            let request = StopRequest {
                mode: StopMode::Fast,
                checkpoint_first: false,
                hook: StopHook::Run,
                timeout: None,
                part_of_restart: true,
                flush_commits: false,
            };
            self.enter(ServerState::Restarting);
            if self.stop(request, None).await == StopOutcome::Failed {
                return StartOutcome::Failed;
            }
        }
        if cancel.is_cancelled() {
            self.enter(ServerState::StartFailed);
            return StartOutcome::Failed;
        }
        self.start(plan.role, timeout, cancel).await
    }

    async fn run_pre_promote(&self, cancel: &Cancel) -> bool {
        self.until(FOREVER, cancel, |server, _| (!server.pre_promote_hangs).then_some(())).await.is_some()
    }

    async fn skip_timelines(&self, taken: Timeline, _: Deadline) {
        self.change(|server, _, _| server.data.iter_mut().for_each(|data| data.known_timeline = data.known_timeline.max(taken.0)));
    }

    async fn promote(&self, limit: Duration, cancel: &Cancel) -> PromoteOutcome {
        if cancel.is_cancelled() {
            return PromoteOutcome::Cancelled;
        }
        self.act("requests its promotion");
        self.transition(Transition::PromotionRequested);
        self.world.lock().check_promotion_request(self.me);
        if !self.change(|server, rng, now| server.promote(now, rng)) {
            return PromoteOutcome::Failed;
        }
        self.set_role(Role::Promoted);
        let done = |server: &Server, _: Duration| match &server.process {
            None => Some(false),
            Some(process) => (process.phase == Phase::Production).then_some(true),
        };
        match self.until(limit, cancel, done).await {
            Some(true) => {
                self.set_role(Role::Primary);
                PromoteOutcome::Promoted
            }
            Some(false) => PromoteOutcome::Failed,
            None => PromoteOutcome::Requested,
        }
    }

    async fn resume_replay(&self, _: Deadline) {}

    async fn end_replay_conflict(&self, _: Deadline) -> bool {
        let has_conflict = self.process(|process, data, _| !process.hung && process.is_replay_blocked(data)) == Some(true);
        if has_conflict {
            self.change(|server, _, _| server.process.iter_mut().for_each(|process| process.has_blocking_query = false));
            self.note("ends the queries that block replay");
            self.world.lock().record(Event::ConflictEnded(self.me));
        }
        has_conflict
    }

    async fn write_wal_record(&self, _: Deadline) {
        self.change(|server, _, now| {
            if server.is_writable(now)
                && let Some(data) = &mut server.data
            {
                data.wal.append(Kind::Noop, 40);
            }
        });
    }

    async fn write_wal_marker(&self, switch_segment: bool, deadline: Deadline) -> Option<Lsn> {
        let flushed = self.process(|process, data, now| process.is_writable(now).then_some(data.wal.flushed))??;
        self.write_wal_record(deadline).await;
        if switch_segment {
            self.switch_segment();
        }
        Some(Lsn(flushed + 1))
    }

    async fn replication_connections(&self, _: Deadline) -> Option<Vec<ReplicationConnection>> {
        self.process(|process, data, _| process.accepts_queries().then(|| status::connections(process, data)))?
    }

    async fn synchronous_replication(&self, _: Deadline) -> Option<SyncSample> {
        tokio::time::sleep(QUERY).await;
        self.process(|process, data, now| {
            let accepts_queries = process.accepts_queries() && process.phase == Phase::Production;
            let loaded = now.saturating_sub(process.names_loaded_at) >= RELOADED && process.new_names.is_none();
            accepts_queries.then(|| SyncSample {
                level: CommitLevel::Flush,
                names: process.names_text.clone(),
                settled: loaded && (process.names_text.is_empty() || self.knows_that_commits_wait(process, now)),
                flushed: Lsn(data.wal.flushed),
                commits_wait: process.commits.iter().any(|commit| commit.waits),
                walsenders: status::walsenders(process),
            })
        })?
    }

    async fn set_synchronous_names(&self, text: Option<&str>, deadline: Deadline) -> Result<Option<SyncSample>, OperationFailed> {
        let wanted = text.unwrap_or_default().to_owned();
        let runs = self.local().state == ServerState::Running;
        self.note(&format!("synchronous_standby_names = '{wanted}'"));
        self.transition(Transition::NamesSet);
        if !runs {
            self.change(|server, _, _| {
                if let Some(data) = &mut server.data {
                    data.names.clone_from(&wanted);
                }
            });
            return Err(OperationFailed("PostgreSQL is not running".to_owned()));
        }
        if self.process(|process, _, _| process.names_text == wanted && process.new_names.is_none()) == Some(true) {
            self.change(|server, _, _| server.data.iter_mut().for_each(|data| data.names.clone_from(&wanted)));
        } else {
            self.reload_names(&wanted);
        }
        let primary = self.local().role == Role::Primary;
        while !deadline.has_passed() {
            if primary {
                if let Some(sample) = self.synchronous_replication(deadline).await.filter(|sample| sample.settled && sample.names == wanted)
                {
                    return Ok(Some(sample));
                }
            } else if self.process(|process, _, now| {
                process.names_text == wanted && (wanted.is_empty() || self.knows_that_commits_wait(process, now))
            }) == Some(true)
            {
                return Ok(None);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Err(OperationFailed("the server does not have it yet".to_owned()))
    }

    async fn preset_synchronous_names(&self, text: &str) {
        self.reload_names(text);
    }

    async fn nudge(&self) {
        self.change(|server, _, now| {
            if let Some(process) = &mut server.process {
                process.receiver.next_attempt = now;
            }
        });
    }

    /// Does nothing: simulated WAL receivers time out on their own.
    async fn end_wal_receiver(&self) {}
}

#[async_trait]
impl PostgresData for LocalServer {
    /// Does nothing: no agent is killed before the initial cluster is complete.
    async fn note_bootstrap(&self, _: bool) {}

    async fn bootstrap(&self, _: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed> {
        self.enter(ServerState::InitializingNewCluster);
        tokio::time::sleep(Duration::from_millis(700)).await;
        self.change(|server, rng, _| {
            if server.process.is_none() {
                server.data = Some(Data::new(7_000_000_000_000_000_000 + rng.u64(0..1_000_000)));
            }
        });
        match self.start(Role::Primary, None, cancel).await {
            StartOutcome::Running => Ok(()),
            _ => Err(OperationFailed("the new server did not start".to_owned())),
        }
    }

    async fn post_bootstrap(&self, _: &BootstrapSettings, _: &Cancel) -> Result<(), OperationFailed> {
        tokio::time::sleep(Duration::from_millis(100)).await;
        Ok(())
    }

    async fn clone_from(&self, source: &CloneSource, cancel: &Cancel) -> Result<(), OperationFailed> {
        copy(self, source, cancel).await
    }

    async fn claim_data(&self) -> Result<(), OperationFailed> {
        self.change(|server, _, _| server.data.iter_mut().for_each(|data| data.copied = false));
        Ok(())
    }

    async fn can_rewind(&self) -> bool {
        self.inspect(|server, _| server.data.is_some())
    }

    async fn rewind(&self, source: &Upstream, checkpointed: bool, cancel: &Cancel) -> RewindOutcome {
        rewind(self, source, checkpointed, cancel).await
    }

    async fn keep_wal(&self, _: &WalToKeep, _: &Cancel) -> Result<KeptWal, OperationFailed> {
        Err(OperationFailed("there is no place to keep it".to_owned()))
    }

    async fn single_user_recovery(&self, _: &Cancel) -> Result<(), OperationFailed> {
        self.note("single-user recovery");
        self.world.lock().checker.stopped_leader.take_if(|leader| *leader == self.me);
        tokio::time::sleep(Duration::from_millis(900)).await;
        self.change(|server, _, _| match (&server.process, &mut server.data) {
            (None, Some(data)) if !server.fails_to_start => {
                data.wal.flush();
                data.standby = false;
                data.shutdown_checkpoint();
                Ok(())
            }
            _ => Err(OperationFailed("the data directory is in use".to_owned())),
        })
    }

    async fn read_cutover_marker(&self) -> Result<CutoverMarker, OperationFailed> {
        // Only an agent without an operator reads it, and a scenario with an operation gives every agent one.
        Ok(CutoverMarker::default())
    }

    async fn read_store_marker(&self) -> Option<String> {
        self.inspect(|server, _| server.data.as_ref()?.store_marker.clone())
    }

    async fn write_store_marker(&self, text: String) -> Result<(), OperationFailed> {
        self.change(|server, _, _| server.data.iter_mut().for_each(|data| data.store_marker = Some(text.clone())));
        Ok(())
    }

    async fn remove_data_directory(&self) -> Result<(), OperationFailed> {
        remove(self)
    }

    async fn move_data_directory_aside(&self) -> Result<(), OperationFailed> {
        remove(self)
    }
}

impl LocalServer {
    /// Keeps a standby that restores from the archive on the cluster's timeline, if the archive has a later one.
    fn pin_timeline(&self) {
        let newest = self.world.lock().archive.newest_timeline();
        self.change(|server, _, _| {
            let Some(data) = server.data.as_mut().filter(|_| server.restores) else { return };
            data.pinned_timeline = server.cluster_timeline.map(|cluster| cluster.max(data.wal.timeline)).filter(|wanted| *wanted < newest);
        });
    }

    async fn stop_server(&self, request: StopRequest, events: Option<mpsc::Sender<StopEvent>>) -> StopOutcome {
        // A leader that has lost the store gives up its lease.
        if matches!(request.hook, StopHook::RunUntil(_)) {
            self.world.lock().checker.stopped_leader.take_if(|leader| *leader == self.me);
        }
        let id = self.inspect(|server, _| server.process.as_ref().map(|process| process.id));
        let Some(id) = id else {
            self.change(|server, _, _| server.orphan = None);
            self.enter(ServerState::Stopped);
            return StopOutcome::Stopped(None);
        };
        if request.checkpoint_first {
            self.flush_buffers(request.timeout).await;
        }
        if !request.part_of_restart {
            self.enter(ServerState::Stopping);
        }
        self.act(&format!("stops ({:?})", request.mode));
        self.transition(Transition::StopBegun);
        if self.inspect(|server, _| server.unstoppable) {
            self.enter(ServerState::StopFailed);
            return StopOutcome::Failed;
        }
        if request.hook == StopHook::Run {
            self.world.lock().note_planned_stop(self.me);
        }
        self.change(|server, rng, now| server.stop(request.mode, now, rng));
        let gone = |server: &Server| server.process.as_ref().is_none_or(|process| process.id != id);
        let clean = |server: &Server| {
            server
                .data
                .as_ref()
                .filter(|data| data.control.state == ControlState::ShutDown)
                .map(|data| status::shutdown_position(&data.control))
        };
        let end = async {
            if let Some(events) = &events {
                let cut_off = |server: &Server, now: Duration| {
                    let clients_gone =
                        server.process.as_ref().and_then(|process| process.stopping).is_none_or(|stop| now >= stop.clients_gone_at);
                    clients_gone.then_some(())
                };
                while self.inspect(cut_off).is_none() {
                    tokio::time::sleep(SESSION_POLL).await;
                }
                self.change(|server, _, _| server.orphan = None);
                // A send error only means that the receiver needs no more events.
                let _ = events.send(StopEvent::BackendsGone).await;
                let final_position = |server: &Server, _: Duration| if gone(server) { Some(None) } else { clean(server).map(Some) };
                if let Some(Some(position)) = self.until(FOREVER, &Cancel::never(), final_position).await {
                    let _ = events.send(StopEvent::ShutDown(position)).await;
                }
            }
            self.until(FOREVER, &Cancel::never(), |server, _| gone(server).then_some(())).await;
        };
        if tokio::time::timeout(request.timeout.filter(|limit| !limit.is_zero()).unwrap_or(FOREVER), end).await.is_err() {
            self.note("the stop takes too long: aborting");
            self.change(|server, rng, now| server.stop(StopMode::Immediate, now, rng));
            self.until(FOREVER, &Cancel::never(), |server, _| gone(server).then_some(())).await;
        }
        self.change(|server, _, _| server.orphan = None);
        if !request.part_of_restart {
            self.enter(ServerState::Stopped);
        }
        let position = self.inspect(|server, _| if server.process.is_none() { clean(server) } else { None });
        StopOutcome::Stopped(position.filter(|_| request.mode == StopMode::Fast))
    }
}
