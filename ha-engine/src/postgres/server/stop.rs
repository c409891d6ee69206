//! Stops the server.
//!
//! ```text
//!   [CHECKPOINT] ─► state `stopping` ─► before_stop ─► signal ─► clients gone ─► `shut down` ─► postmaster gone
//!                                                                    │               │
//!                                                               BackendsGone      ShutDown        (events, at most once each)
//! ```
//!
//! A stop holds no lock, so a second stop sends its signal immediately, even while the first is still waiting.

use std::time::Duration;

use dcs_core::model::{Lsn, Role, ServerState};
use dcs_core::{Deadline, chain};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::cancel::Cancel;
use crate::postgres::client::session::Work;
use crate::postgres::datadir::control::ClusterState;
use crate::postgres::process::postmaster::{PidFile, Process, Signalled};
use crate::postgres::process::runner::Program;
use crate::postgres::process::{polling, processes, server_processes};
use crate::postgres::timeline::waldump;
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::types::server::{CallbackEvent, ControlData, ShutdownPosition, StopEvent, StopHook, StopMode, StopOutcome, StopRequest};

/// How long a server that may be hung has to complete an immediate shutdown before it is killed.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// How the wait for a stopping postmaster ended.
enum WaitOutcome {
    Exited,
    TimedOut,
}

/// The events already reported for a stop.
struct Progress<'a> {
    events: Option<&'a mpsc::Sender<StopEvent>>,
    backends_gone: bool,
    /// The control file needs no further check: it shows `shut down`, or never will.
    control_file_checked: bool,
    position: Option<ShutdownPosition>,
}

impl Progress<'_> {
    async fn send_event(&mut self, event: StopEvent) {
        if let Some(events) = self.events {
            // The receiver may be gone.
            let _ = events.send(event).await;
        }
    }

    async fn report_backends_gone(&mut self) {
        if !std::mem::replace(&mut self.backends_gone, true) {
            self.send_event(StopEvent::BackendsGone).await;
        }
    }
}

impl LocalPostgres {
    pub(crate) async fn stop_server(&self, request: StopRequest, events: Option<mpsc::Sender<StopEvent>>) -> StopOutcome {
        // Any other stop cancels a concurrent start or restart.
        self.cached().stops += u64::from(!request.part_of_restart);
        // A switchover releases the lock, and changes the role, before the postmaster exits.
        let role = self.role();
        let mut progress = Progress { events: events.as_ref(), backends_gone: false, control_file_checked: false, position: None };
        let Some(process) = self.postmaster().await else {
            if !self.ensure_no_orphaned_backends().await {
                self.enter(ServerState::StopFailed);
                return StopOutcome::Failed;
            }
            progress.report_backends_gone().await;
            if !request.part_of_restart {
                self.enter(ServerState::Stopped);
            }
            return StopOutcome::Stopped(None);
        };
        if request.checkpoint_first && !self.server_state().is_starting() {
            self.checkpoint_before_stop(request.timeout).await;
        }
        if !request.part_of_restart {
            self.enter(ServerState::Stopping);
        }
        match request.hook {
            // Only a planned stop has time for the hook and for a query.
            StopHook::Run => {
                self.call_before_stop(None).await;
                self.list_wal_senders(&process).await;
            }
            StopHook::RunUntil(deadline) => self.call_before_stop(Some(deadline)).await,
            StopHook::Skip => {}
        }
        if request.flush_commits {
            // A session that does not end must not postpone the stop's own timeout for long.
            let _ = tokio::time::timeout(request.timeout.map_or(Duration::MAX, |_| GRACE_PERIOD), self.flush_commits(&process)).await;
        }
        let stopped = self.stop_postmaster(&process, &request, &mut progress).await;
        if stopped {
            self.close_connections().await;
            self.forget_ended_postmaster(&process);
            if !request.part_of_restart {
                self.enter(ServerState::Stopped);
                self.report_stop(&process, role);
            }
            StopOutcome::Stopped(progress.position)
        } else {
            tracing::warn!("pg_ctl stop failed");
            self.enter(ServerState::StopFailed);
            StopOutcome::Failed
        }
    }

    /// See [`PostgresProcess::fence`](crate::ports::postgres::PostgresProcess::fence).
    pub(crate) async fn kill_server(&self, deadline: Deadline) -> bool {
        self.cached().stops += 1;
        let role = self.role();
        let Some(process) = self.postmaster().await else { return self.kill_orphaned_backends(deadline).await };
        if process.signal_stop(StopMode::Immediate) == Signalled::No {
            return false;
        }
        self.enter(ServerState::Stopping);
        let survivor = tokio::time::timeout(GRACE_PERIOD, process.ended()).await.is_err().then(|| process.pid());
        if survivor.is_some() {
            tracing::warn!("Sending SIGKILL to Postmaster and its children");
        }
        let data_dir = self.data_dir();
        let killed = blocking(move || {
            let mut found = survivor.map(processes::kill_tree).unwrap_or_default();
            // This also finds a backend that was started while the tree was read.
            let others = server_processes::of(&data_dir);
            server_processes::kill_all(&others);
            found.extend(others);
            found.iter().all(processes::is_killed)
        });
        let killed = killed.await;
        if killed {
            self.forget_ended_postmaster(&process);
            self.report_stop(&process, role);
        }
        killed
    }

    /// Kills the backends of a dead postmaster, and returns whether none is left. A new postmaster can start only if there are none.
    async fn ensure_no_orphaned_backends(&self) -> bool {
        self.kill_orphaned_backends(Deadline::after(PROGRAM_TIMEOUT)).await || self.postmaster().await.is_some()
    }

    /// Clears the cached state of `process`, unless a newer postmaster is running.
    fn forget_ended_postmaster(&self, process: &Process) {
        let mut cached = self.cached();
        // An observation may have seen the exit first.
        if cached.postmaster.as_ref().is_none_or(|known| known.pid() == process.pid()) {
            (cached.postmaster, cached.running_version, cached.current_recovery) = (None, None, None);
            cached.parameters_unread = false;
        }
    }

    /// Runs `on_stop`, once for each postmaster: several stops may wait for the same one.
    fn report_stop(&self, process: &Process, role: Role) {
        let identity = Some((process.pid(), process.started_at));
        let is_first = std::mem::replace(&mut self.cached().reported_stop, identity) != identity;
        if is_first {
            self.notify_as(CallbackEvent::Stop, role);
        }
    }

    /// Signals the postmaster and waits for its exit. Returns `false` if it could not be signalled or a backend survives.
    async fn stop_postmaster(&self, process: &Process, request: &StopRequest, progress: &mut Progress<'_>) -> bool {
        match process.signal_stop(request.mode) {
            Signalled::Yes | Signalled::Gone => {}
            Signalled::No => return false,
        }
        let limit = request.timeout.filter(|timeout| !timeout.is_zero());
        if let WaitOutcome::TimedOut = self.wait_for_exit(process, request.mode, limit, progress).await {
            tracing::warn!("Timeout during postmaster stop, aborting Postgres.");
            let aborted = request.mode == StopMode::Fast && {
                process.signal_stop(StopMode::Immediate);
                let wait = tokio::time::timeout(limit.unwrap_or_default(), process.ended());
                wait.await.is_ok()
            };
            if !aborted {
                process.kill().await;
            }
        }
        if !self.ensure_no_orphaned_backends().await {
            return false;
        }
        if request.mode == StopMode::Fast && !progress.control_file_checked {
            progress.position = self.shutdown_position_if_clean().await;
        }
        progress.report_backends_gone().await;
        true
    }

    /// Waits at most `limit` for the postmaster to exit, and reports progress.
    async fn wait_for_exit(&self, process: &Process, mode: StopMode, limit: Option<Duration>, progress: &mut Progress<'_>) -> WaitOutcome {
        let deadline = limit.map(Deadline::after);
        let data_dir = self.data_dir();
        let mut ended = std::pin::pin!(process.ended());
        let begin = Instant::now();
        let mut clients = Vec::new();
        loop {
            tokio::select! {
                biased;
                () = &mut ended => return WaitOutcome::Exited,
                () = tokio::time::sleep(polling::pause_after(begin.elapsed())) => {}
            }
            if !progress.backends_gone {
                let (process, data_dir) = (process.clone(), data_dir.clone());
                let seen = blocking(move || {
                    // Until the postmaster has handled the signal, it may still fork new backends.
                    let is_stopping = PidFile::read(&data_dir).and_then(|file| file.status).is_some_and(|status| status == "stopping");
                    // The backends of a dead postmaster are no longer its children.
                    is_stopping.then(|| process.client_backends()).filter(|_| process.is_alive())
                });
                match seen.await {
                    Some(backends) if backends.is_empty() => progress.report_backends_gone().await,
                    Some(backends) => clients = backends,
                    None => {}
                }
            }
            if mode == StopMode::Fast && !progress.control_file_checked {
                self.check_shutdown_checkpoint(progress).await;
            }
            if deadline.is_some_and(Deadline::has_passed) {
                if !progress.backends_gone && !clients.is_empty() {
                    let limit = limit.unwrap_or_default().as_secs();
                    tracing::warn!("Backends still alive after {limit}: {}", clients.join(", "));
                }
                return WaitOutcome::TimedOut;
            }
        }
    }

    /// Checks whether the shutdown checkpoint is written. The postmaster may keep shipping WAL long afterwards.
    async fn check_shutdown_checkpoint(&self, progress: &mut Progress<'_>) {
        let data_dir = self.data_dir();
        match blocking(move || ClusterState::peek(&data_dir)).await {
            Some(ClusterState::ShutDown) | None => {
                let Ok(data) = self.read_control_data(Deadline::after(PROGRAM_TIMEOUT)).await else { return };
                match ClusterState::parse(&data.cluster_state) {
                    ClusterState::ShutDown => {
                        progress.control_file_checked = true;
                        // The shutdown checkpoint follows the exit of the last backend, even if no poll has seen that exit.
                        progress.report_backends_gone().await;
                        let position = self.shutdown_position(&data).await;
                        progress.position = Some(position);
                        progress.send_event(StopEvent::ShutDown(position)).await;
                    }
                    ClusterState::ShutDownInRecovery => progress.control_file_checked = true,
                    _ => {}
                }
            }
            Some(ClusterState::ShutDownInRecovery) => progress.control_file_checked = true,
            Some(_) => {}
        }
    }

    /// Returns the final WAL position of a primary, if it shut down cleanly.
    pub(crate) async fn shutdown_position_if_clean(&self) -> Option<ShutdownPosition> {
        let data = self.read_control_data(Deadline::after(PROGRAM_TIMEOUT)).await.ok()?;
        if ClusterState::parse(&data.cluster_state) != ClusterState::ShutDown {
            return None;
        }
        Some(self.shutdown_position(&data).await)
    }

    /// Determines the final WAL position of a cleanly stopped primary with `pg_waldump`.
    async fn shutdown_position(&self, data: &ControlData) -> ShutdownPosition {
        let checkpoint = data.checkpoint;
        let Some(timeline) = data.checkpoint_timeline else {
            return waldump::shutdown_position(checkpoint, None, None, None);
        };
        // Of the two requested records, the first is the checkpoint. The error about the second gives its end.
        let (stdout, stderr) = self.dump_wal(timeline, checkpoint, 2).await.unwrap_or_default();
        let record = waldump::parse_record(&stdout);
        let end = waldump::checkpoint_end(&stdout, &stderr, checkpoint);
        let previous = match record.as_ref().and_then(|record| waldump::previous_to_read(checkpoint, record)) {
            Some(lsn) => self.wal_record(timeline, lsn).await,
            None => None,
        };
        waldump::shutdown_position(checkpoint, record.as_ref(), previous.as_ref(), end)
    }

    async fn wal_record(&self, timeline: dcs_core::model::Timeline, lsn: Lsn) -> Option<waldump::Record> {
        let (stdout, stderr) = self.dump_wal(timeline, lsn, 1).await?;
        stderr.trim().is_empty().then(|| waldump::parse_record(&stdout))?
    }

    /// Runs `pg_waldump` for `count` records starting at `lsn`, and returns its stdout and stderr.
    pub(crate) async fn dump_wal(&self, timeline: dcs_core::model::Timeline, lsn: Lsn, count: u8) -> Option<(String, String)> {
        let program = Program::new(self.program("pg_waldump"))
            .args(["-t", &timeline.to_string(), "-s", &lsn.to_string(), "-n", &count.to_string()])
            .env("PGDATA", self.data_dir())
            .in_english();
        let mut done = program.run(&Cancel::never(), Some(Deadline::after(PROGRAM_TIMEOUT))).await;
        // Unless it is given file names, `pg_waldump` reads the segment size from any file in `pg_wal`, even one that is still empty.
        if done.as_ref().is_ok_and(|done| done.stderr.contains("WAL segment size"))
            && let Ok(segments) = self.segments().await
        {
            let names = [0, 1].map(|later| segments.name(timeline.0, segments.number(lsn) + later));
            let directory = self.paths().wal_dir;
            let files =
                blocking(move || names.map(|name| directory.join(name)).into_iter().take_while(|file| file.exists()).collect::<Vec<_>>());
            done = program.clone().args(files.await).run(&Cancel::never(), Some(Deadline::after(PROGRAM_TIMEOUT))).await;
        }
        match done {
            Ok(done) => Some((done.stdout, done.stderr)),
            Err(error) => {
                tracing::error!("Failed to execute `{program}`: {}", chain(&error));
                None
            }
        }
    }

    /// Runs a checkpoint to shorten the shutdown checkpoint. A failure does not prevent the stop.
    pub(crate) async fn checkpoint_before_stop(&self, timeout: Option<Duration>) {
        let deadline = Deadline::after(timeout.unwrap_or(Duration::from_secs(365 * 86_400)));
        let checkpoint = async {
            let mut connection = self.separate_session(Work::Long, deadline).await?;
            connection.checkpoint(deadline).await
        };
        if let Err(error) = checkpoint.await {
            tracing::error!("Exception during CHECKPOINT: {error}");
        }
    }

    pub(crate) async fn call_before_stop(&self, deadline: Option<Deadline>) {
        let settings = self.settings();
        let Some(command) = &settings.postgresql.before_stop else { return };
        let program = Program::new(&command.program).args(&command.arguments).logging_output();
        match program.run(&Cancel::never(), deadline).await {
            Ok(done) => tracing::info!("before_stop script `{program}` exited with {}", done.code()),
            Err(error) => tracing::error!("Exception when calling `{program}`: {}", chain(&error)),
        }
    }
}
