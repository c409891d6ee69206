//! Starts and restarts the server.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};
use tokio::time::Instant;

use crate::cancel::Cancel;
use crate::ports::postgres::PostgresProcess as _;
use crate::postgres::client::walsender::{Readiness, probe};
use crate::postgres::config::{files, parameters};
use crate::postgres::datadir::data_dir;
use crate::postgres::process::lock_files;
use crate::postgres::process::postmaster::{Launch, PidFile, Process};
use crate::postgres::state::PendingCallback;
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking, locked};
use crate::types::server::{CallbackEvent, StartOutcome, StopMode, StopOutcome, StopRequest};

/// How often the pid file of a starting server is read.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How often a server is probed while its pid file does not report it ready. Every probe adds a line to its log.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a postmaster that was launched during a stop request may take to exit.
const CANCELLED_START_TIMEOUT: Duration = Duration::from_secs(5);

/// The callback to run when the server is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Callback {
    /// `on_start`
    OnStart,
    /// `on_restart`
    OnRestart,
    /// Keeps the callback that is already pending.
    KeepPending,
}

/// The options of a start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Start {
    /// The role to start in. If absent, the data directory determines it.
    pub(crate) role: Option<Role>,
    /// Overrides `pg_ctl_timeout`.
    pub(crate) timeout: Option<Duration>,
    /// The callback to run.
    pub(crate) callback: Callback,
}

/// The number of stop requests when a start began. A higher count later means that a concurrent stop has cancelled the start.
#[derive(Clone, Copy, Debug)]
struct StopCount {
    stops: u64,
}

/// The result of probing a starting server.
enum StartStatus {
    /// The server accepts connections.
    Running,
    /// The postmaster has exited.
    Failed,
    /// The postmaster is alive, but accepts no connections yet.
    Starting,
}

/// Marks a start as in progress until the guard is dropped, which also happens if the start's future is dropped.
struct StartGuard<'a>(&'a LocalPostgres);

impl<'a> StartGuard<'a> {
    fn begin(server: &'a LocalPostgres) -> Self {
        server.cached().start_in_progress = true;
        Self(server)
    }
}

impl Drop for StartGuard<'_> {
    fn drop(&mut self) {
        self.0.cached().start_in_progress = false;
    }
}

impl LocalPostgres {
    pub(crate) async fn start_server(&self, start: Start, cancel: &Cancel) -> StartOutcome {
        let stop_count = StopCount { stops: self.cached().stops };
        self.start_unless_stopped(start, stop_count, cancel).await
    }

    /// Whether there has been neither a stop request since `stop_count` was read nor a cancellation.
    fn is_still_wanted(&self, stop_count: StopCount, cancel: &Cancel) -> bool {
        !cancel.is_cancelled() && self.cached().stops == stop_count.stops
    }

    /// Starts the server, unless a stop has been requested since `stop_count` was read.
    async fn start_unless_stopped(&self, start: Start, stop_count: StopCount, cancel: &Cancel) -> StartOutcome {
        let _start_guard = StartGuard::begin(self);
        // After kill -9, a stale connection may hang or report outdated state.
        self.close_connections().await;
        let state = if self.cached().stage.is_custom() { ServerState::StartingAfterCustomBootstrap } else { ServerState::Starting };
        if self.postmaster().await.is_some() {
            tracing::error!("Cannot start PostgreSQL because one is already running.");
            self.enter(state);
            return StartOutcome::Running;
        }
        self.remove_unused_history_files().await;
        match start.callback {
            Callback::OnStart => self.cached().pending = PendingCallback::Event(CallbackEvent::Start),
            Callback::OnRestart => self.cached().pending = PendingCallback::Event(CallbackEvent::Restart),
            Callback::KeepPending => {}
        }
        let role = match start.role {
            Some(role) => role,
            None => self.role_from_data_directory().await,
        };
        let role = if role == Role::Primary && self.is_fresh_copy().await { Role::Replica } else { role };
        if !self.is_still_wanted(stop_count, cancel) {
            tracing::info!("PostgreSQL start cancelled.");
            self.enter(ServerState::Stopped);
            return StartOutcome::Failed;
        }
        let now = self.clock.now();
        self.state.send_modify(|local| {
            (local.state, local.since, local.role) = (state, now, role);
            local.pending_restart.clear();
        });
        let launch = match self.prepare_start(role, cancel).await {
            Ok(launch) => launch,
            Err(reason) => {
                tracing::error!("{reason}");
                self.cached().start_error = Some(reason);
                self.enter(ServerState::StartFailed);
                return StartOutcome::Failed;
            }
        };
        if !self.is_still_wanted(stop_count, cancel) {
            tracing::info!("PostgreSQL start cancelled.");
            self.enter(ServerState::Stopped);
            return StartOutcome::Failed;
        }
        let launcher = Arc::clone(&self.launcher);
        let process = match blocking(move || locked(&launcher).launch(&launch)).await {
            Ok(process) => process,
            Err(error) => {
                tracing::error!("Failed to start PostgreSQL: {error}");
                // The launch also fails if the postmaster exits before the agent has identified its process.
                self.explain_unless_cancelled(cancel).await;
                self.enter(ServerState::StartFailed);
                return StartOutcome::Failed;
            }
        };
        self.cached().postmaster = Some(process.clone());
        self.cached().parameters_unread = false;
        if !self.is_still_wanted(stop_count, cancel) {
            // The stop request arrived during the launch, so it could not find this postmaster.
            tracing::info!("PostgreSQL start cancelled.");
            self.stop_cancelled_postmaster(&process).await;
            return StartOutcome::Failed;
        }
        let timeout = start.timeout.unwrap_or_else(|| self.settings().postgresql.pg_ctl_timeout);
        self.wait_for_start(&process, timeout, cancel).await
    }

    /// Stops a postmaster that was launched during a stop request.
    async fn stop_cancelled_postmaster(&self, process: &Process) {
        process.signal_stop(StopMode::Immediate);
        if tokio::time::timeout(CANCELLED_START_TIMEOUT, process.ended()).await.is_err() {
            tracing::error!("a postmaster that was launched during a stop request is still running");
            return;
        }
        self.cached().postmaster = None;
        self.enter(ServerState::Stopped);
    }

    async fn remove_stale_lock_files(&self, parameters: &parameters::Parameters) {
        const DIRECTORIES: &str = "unix_socket_directories";
        let directories = match parameters.get(DIRECTORIES) {
            Some(directories) => directories.to_owned(),
            None => self.configured_value(DIRECTORIES).await.unwrap_or_default(),
        };
        let (data_dir, port) = (self.data_dir(), self.cached().addresses.port);
        blocking(move || lock_files::remove_stale(&data_dir, &lock_files::sockets(&data_dir, &directories, port))).await;
    }

    /// Prepares the parameters, directories and configuration files for the launch.
    async fn prepare_start(&self, role: Role, cancel: &Cancel) -> Result<Launch, String> {
        let Some(major) = self.major().await else {
            return Err("cannot start PostgreSQL: the version of the data directory is unknown".to_owned());
        };
        if self.is_half_rewound().await {
            let reason = "pg_rewind was interrupted; rewind the data directory again or replace it (`quoratectl reinit`)";
            return Err(format!("cannot start PostgreSQL: {reason}"));
        }
        if matches!(role, Role::Replica | Role::StandbyLeader) {
            self.ensure_recovery_signal().await?;
            self.remove_conflict_slot(major).await;
        }
        self.detect_external_clone().await?;
        self.record_volumes().await;
        self.switch_to_role_settings().await;
        let mut parameters = self.cached().parameters.clone();
        if role != Role::Primary {
            if let Ok(data) = self.read_control_data(Deadline::after(PROGRAM_TIMEOUT)).await {
                let raised = parameters::raise_to_control_data(&parameters, &data);
                raised.lines.iter().for_each(crate::postgres::config::report::Line::emit);
                parameters = raised.parameters;
                self.state.send_modify(|local| local.pending_restart = raised.pending);
            }
            self.disable_hot_standby_for_bootstrap(&mut parameters);
        }
        self.check_directories(&parameters).await?;
        self.write_configuration_for_start(&parameters).await?;
        if role != Role::Primary && self.choose_target_timeline(cancel).await {
            self.write_configuration_for_start(&parameters).await?;
        }
        // A standby that needs its upstream to become consistent stays in the starting state until it gets another upstream.
        self.remember_written(major).await;
        self.remove_stale_lock_files(&parameters).await;
        let paths = self.paths();
        Ok(Launch {
            program: self.program("postgres"),
            data_dir: self.data_dir(),
            config_file: paths.postgresql_conf.clone(),
            options: parameters::command_line(&parameters),
        })
    }

    /// Creates a missing signal file. Single-user crash recovery and a rewind remove it, and the server would then start as a primary.
    async fn ensure_recovery_signal(&self) -> Result<(), String> {
        let (path, paths, modes) = (self.data_dir(), self.paths(), self.modes);
        let ensured = blocking(move || if data_dir::has_recovery_file(&path) { Ok(()) } else { files::write_signal(&paths, modes, true) });
        ensured.await.map_err(|error| format!("cannot start PostgreSQL as a standby: {error}"))
    }

    async fn wait_for_start(&self, process: &Process, timeout: Duration, cancel: &Cancel) -> StartOutcome {
        let deadline = Deadline::after(timeout);
        let mut probed = Instant::now();
        let data_dir = self.data_dir();
        let mut ended = std::pin::pin!(process.ended());
        let mut port_open = false;
        loop {
            let status = pid_file_status(data_dir.clone(), process.pid()).await;
            port_open |= status.is_some();
            // `standby` means that the server accepts no connections until it is promoted.
            let ready = status.as_deref() == Some("ready");
            if ready || probed.elapsed() >= PROBE_INTERVAL {
                probed = Instant::now();
                match self.probe_start(process).await {
                    StartStatus::Running => return StartOutcome::Running,
                    StartStatus::Failed => break,
                    StartStatus::Starting => {}
                }
            }
            if deadline.has_passed() {
                if !port_open {
                    tracing::warn!("Timed out waiting for PostgreSQL to start");
                }
                return StartOutcome::StillStarting;
            }
            // The pid file reports `ready` a moment before the server accepts connections.
            let delay = if ready { POLL_INTERVAL * 2 } else { POLL_INTERVAL };
            tokio::select! {
                () = &mut ended => {
                    tracing::error!("postmaster is not running");
                    break;
                }
                () = cancel.cancelled() => return StartOutcome::StillStarting,
                () = tokio::time::sleep(delay) => {}
            }
        }
        if !port_open {
            self.explain_unless_cancelled(cancel).await;
        }
        self.leave_starting(ServerState::StartFailed);
        self.save_backups().await;
        StartOutcome::Failed
    }

    async fn explain_unless_cancelled(&self, cancel: &Cancel) {
        tokio::select! {
            () = self.explain_failed_start() => {}
            () = cancel.cancelled() => {}
        }
    }

    async fn probe_start(&self, process: &Process) -> StartStatus {
        match probe(&self.target(), Deadline::after(Duration::from_secs(3))).await {
            Readiness::Accepting => {
                self.became_ready().await;
                StartStatus::Running
            }
            Readiness::Rejecting => StartStatus::Starting,
            Readiness::NoResponse if process.is_alive() => StartStatus::Starting,
            Readiness::NoResponse => StartStatus::Failed,
        }
    }

    /// Checks whether a server in the starting state has finished starting.
    pub(crate) async fn check_startup(&self, process: Option<&Process>, deadline: Deadline) {
        if self.cached().start_in_progress {
            return;
        }
        match probe(&self.target(), deadline).await {
            Readiness::Accepting => self.became_ready().await,
            Readiness::NoResponse if process.is_none_or(|process| !process.is_alive()) => {
                self.leave_starting(ServerState::StartFailed);
                self.save_backups().await;
            }
            Readiness::Rejecting | Readiness::NoResponse => {}
        }
    }

    /// Records once that the server accepts connections, and runs the pending callback.
    pub(crate) async fn became_ready(&self) {
        if !self.leave_starting(ServerState::Running) {
            return;
        }
        self.cached().start_error = None;
        let pending = std::mem::take(&mut self.cached().pending);
        match pending {
            PendingCallback::Unset => self.notify(CallbackEvent::Start),
            PendingCallback::Event(event) => self.notify(event),
            PendingCallback::Suppressed => {}
        }
        if !self.cached().stage.is_custom() {
            self.save_backups().await;
        }
    }

    /// Removes a leftover `recovery.signal` before a primary restarts as a primary. A backup tool's file can outlive a promotion under
    /// another agent, and would start recovery again.
    async fn remove_leftover_recovery_signal(&self) {
        let paths = self.paths();
        if let Err(error) = blocking(move || files::remove_recovery_signal(&paths)).await {
            tracing::warn!("could not remove a leftover recovery.signal: {error}");
        }
    }

    /// Returns the role that the contents of the data directory indicate.
    pub(crate) async fn role_from_data_directory(&self) -> Role {
        let path = self.data_dir();
        let (empty, recovery) = blocking(move || (data_dir::is_empty(&path).unwrap_or(true), data_dir::has_recovery_file(&path))).await;
        if empty || self.control_file_fails(|_| true).await {
            Role::Uninitialized
        } else if recovery {
            Role::Replica
        } else {
            Role::Primary
        }
    }

    /// Returns the options for the start phase of a requested restart.
    pub(crate) fn start_in_same_role(&self, timeout: Duration) -> Start {
        // For a stopped server, the data directory determines the role, not the state before the stop.
        let role = Some(self.role()).filter(|role| !matches!(role, Role::Demoted | Role::Uninitialized));
        Start { role, timeout: Some(timeout), callback: Callback::OnRestart }
    }

    pub(crate) async fn restart_server(&self, start: Start, cancel: &Cancel) -> StartOutcome {
        self.restart_with(StopRequest::graceful(None), start, cancel).await
    }

    pub(crate) async fn restart_with(&self, stop: StopRequest, start: Start, cancel: &Cancel) -> StartOutcome {
        self.enter(ServerState::Restarting);
        match start.callback {
            Callback::OnStart => self.cached().pending = PendingCallback::Event(CallbackEvent::Start),
            Callback::OnRestart => self.cached().pending = PendingCallback::Event(CallbackEvent::Restart),
            Callback::KeepPending => {}
        }
        let stop_count = StopCount { stops: self.cached().stops };
        let stop = StopRequest { part_of_restart: true, ..stop };
        let outcome = match self.stop_server(stop, None).await {
            StopOutcome::Stopped(_) if cancel.is_cancelled() => StartOutcome::Failed,
            StopOutcome::Stopped(Some(_)) if start.callback == Callback::OnRestart && start.role == Some(Role::Replica) => {
                tracing::warn!("not starting PostgreSQL: the standby was promoted during its restart, and would start as a primary");
                self.set_role(Role::Demoted);
                StartOutcome::Failed
            }
            StopOutcome::Stopped(ended_as_primary) => {
                if ended_as_primary.is_some() && start.role == Some(Role::Primary) {
                    self.remove_leftover_recovery_signal().await;
                }
                self.start_unless_stopped(Start { callback: Callback::KeepPending, ..start }, stop_count, cancel).await
            }
            StopOutcome::Failed => StartOutcome::Failed,
        };
        let state = self.server_state();
        if outcome == StartOutcome::Failed && !state.is_starting() {
            tracing::warn!("restart failed ('{state}')");
            self.enter(ServerState::RestartFailed);
        }
        outcome
    }
}

/// Returns the status that the postmaster `pid` writes to its pid file once its port is open.
async fn pid_file_status(data_dir: PathBuf, pid: i32) -> Option<String> {
    blocking(move || PidFile::read(&data_dir).filter(|file| file.pid == pid)?.status).await
}
