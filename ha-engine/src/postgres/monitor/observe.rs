//! Observes the server for each cycle, and adopts a running server at startup.

use std::path::PathBuf;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Role, ServerState, SystemId, Timeline};

use super::query;
use crate::cancel::Cancel;
use crate::postgres::client::connection::SqlError;
use crate::postgres::client::walsender::{Readiness, probe};
use crate::postgres::datadir::control::Identity;
use crate::postgres::datadir::markers;
use crate::postgres::datadir::{data_dir, volumes};
use crate::postgres::process::postmaster::Process;
use crate::postgres::process::runner::{Program, RunError};
use crate::postgres::state::PendingCallback;
use crate::postgres::timeline::history;
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::types::observation::{DataDir, Monitor, Postmaster, ServerObservation, SlotObservation};
use crate::types::server::{ControlData, OperationFailed};

/// Timeout for one monitoring query. The server itself cancels it after 2 s.
pub(crate) const MONITOR_TIMEOUT: Duration = Duration::from_secs(3);

impl LocalPostgres {
    pub(crate) async fn observe_server(&self, with_slots: bool, deadline: Deadline) -> ServerObservation {
        let process = self.postmaster().await;
        let on_disk = async {
            let data_dir = self.inspect_data_dir_state(process.as_ref().is_some_and(|process| !process.single_user), deadline).await;
            let major_version = self.major().await;
            let system_id = if matches!(data_dir, DataDir::Present { .. }) { self.system_id(deadline).await } else { None };
            let unfinished = self.has_interrupted_bootstrap(system_id.clone(), deadline).await;
            (data_dir, major_version, system_id, unfinished)
        };
        // Run both concurrently, so that neither uses up the other's time.
        let ((monitor, slots), (data_dir, major_version, system_id, unfinished)) =
            tokio::join!(self.query_server(process.as_ref(), with_slots, deadline), on_disk);
        let local = self.state.borrow().clone();
        ServerObservation {
            state: local.state,
            role: local.role,
            since: local.since,
            postmaster: match process {
                None => Postmaster::None,
                Some(process) if process.single_user => Postmaster::SingleUser { pid: process.pid() },
                Some(process) => Postmaster::Running { pid: process.pid(), started_at: process.started_at },
            },
            data_dir,
            unfinished,
            copied: self.cached().copied,
            system_id,
            monitor,
            slots,
            major_version,
            pending_restart: local.pending_restart,
        }
    }

    async fn query_server(
        &self,
        process: Option<&Process>,
        with_slots: bool,
        deadline: Deadline,
    ) -> (Monitor, Option<Vec<SlotObservation>>) {
        if self.server_state().is_starting() {
            self.check_startup(process, deadline).await;
        }
        if process.is_none_or(|process| process.single_user) || self.server_state().is_starting() {
            return (Monitor::NotAsked, None);
        }
        let (monitor, slots) = self.monitor_with_retry(with_slots, deadline).await;
        if matches!(monitor, Monitor::Primary(_) | Monitor::Standby(_)) {
            self.mark_responsive_server_running();
        }
        (monitor, slots)
    }

    /// Marks a responding server as running, whatever an earlier start or stop concluded. States of operations in progress are kept.
    fn mark_responsive_server_running(&self) {
        let now = self.clock.now();
        self.state.send_if_modified(|local| {
            let is_stale = matches!(
                local.state,
                ServerState::StartFailed
                    | ServerState::RestartFailed
                    | ServerState::StopFailed
                    | ServerState::Stopped
                    | ServerState::Crashed
            );
            if is_stale {
                tracing::info!("PostgreSQL accepts queries although its state was `{}`: treating it as running", local.state);
                (local.state, local.since) = (ServerState::Running, now);
            }
            is_stale
        });
    }

    /// Inspects the data directory. A timeout never yields a result that stops a running server or replaces its data.
    async fn inspect_data_dir_state(&self, is_running: bool, deadline: Deadline) -> DataDir {
        let path = self.data_dir();
        let read = blocking(move || {
            let tablespaces = std::fs::metadata(path.join("pg_tblspc")).and_then(|found| found.modified()).ok();
            (data_dir::observe(&path), Identity::of_control_file(&path), markers::is_copied(&path), tablespaces)
        });
        match deadline.bound("the data directory", read).await {
            Ok((seen, control_file, copied, tablespaces)) => {
                if self.server_state() == ServerState::Running
                    && std::mem::replace(&mut self.cached().tablespaces_changed, tablespaces) != tablespaces
                {
                    // Detached: a tablespace's volume may hang.
                    let path = self.data_dir();
                    drop(tokio::task::spawn_blocking(move || volumes::record(&path)));
                }
                let known = control_file.and_then(|now| self.cached().control_file.replace(now));
                if known.zip(control_file).is_some_and(|(known, now)| !known.is_same_file(now)) {
                    // The directory has been replaced, for example in maintenance mode.
                    self.forget_version();
                    self.note_copy().await;
                }
                let mut cached = self.cached();
                cached.copied |= copied;
                if seen == DataDir::Empty {
                    (cached.major, cached.system_id) = (None, None);
                }
                cached.data_dir = Some(seen.clone());
                seen
            }
            Err(late) => match self.cached().data_dir.clone() {
                Some(last @ DataDir::Present { half_rewound: false, .. }) => last,
                // Assuming a signal file would count as proof that the server accepts no writes.
                _ if is_running => DataDir::Present { recovery_file: false, backup_label: false, half_rewound: false },
                _ => DataDir::Inaccessible(late.to_string()),
            },
        }
    }

    /// Whether an agent was killed here during a bootstrap. Returns `false` if the disk does not respond in time.
    async fn has_interrupted_bootstrap(&self, system_id: Option<SystemId>, deadline: Deadline) -> bool {
        let path = self.data_dir();
        let read = blocking(move || markers::bootstrap::is_unfinished(&path, system_id.as_ref()));
        deadline.bound("the data directory", read).await.unwrap_or(false)
    }

    pub(crate) async fn system_id(&self, deadline: Deadline) -> Option<SystemId> {
        let known = self.cached().system_id.clone();
        if known.is_some() {
            return known;
        }
        let found = self.read_control_data(deadline).await.ok()?.system_id();
        // The system identifier may still change during a bootstrap, so it is not cached then.
        if found.is_some() && !self.cached().stage.is_bootstrap() {
            self.cached().system_id.clone_from(&found);
        }
        found
    }

    /// Runs the monitoring query, and retries it once if the server is running.
    async fn monitor_with_retry(&self, with_slots: bool, deadline: Deadline) -> (Monitor, Option<Vec<SlotObservation>>) {
        let mut failure = None;
        for _ in 0..2 {
            match self.query_monitor(with_slots, deadline).await {
                Ok(response) => return response,
                Err(error) => {
                    tracing::debug!("Retry got exception: {error}");
                    // A cancelled query would be cancelled again, and would add load to a busy server. A failure is expected while the
                    // agent stops or restarts the server.
                    let is_retry_useless = error.is_cancelled() || deadline.has_passed() || self.server_state() != ServerState::Running;
                    failure = Some(error);
                    if is_retry_useless {
                        break;
                    }
                }
            }
        }
        let Some(error) = failure else { return (Monitor::Failed, None) };
        match self.server_state() {
            state if state.is_starting() => return (Monitor::NotAsked, None),
            ServerState::Running => tracing::warn!("Retry got exception: {error}"),
            _ => return (Monitor::Failed, None),
        }
        if error.is_connection_problem() {
            match probe(&self.target(), deadline).await {
                Readiness::Rejecting if self.server_state() == ServerState::Running => {
                    self.enter(ServerState::Starting);
                    return (Monitor::NotAsked, None);
                }
                // The postmaster died during this observation. The next observation reports that.
                Readiness::NoResponse if self.cached().postmaster.as_ref().is_none_or(|process| !process.is_alive()) => {
                    return (Monitor::Failed, None);
                }
                _ => {}
            }
        }
        tracing::warn!("Failed to determine PostgreSQL state from the connection, falling back to cached role");
        (Monitor::Failed, None)
    }

    /// Runs the monitoring query once.
    pub(crate) async fn query_monitor(
        &self,
        with_slots: bool,
        deadline: Deadline,
    ) -> Result<(Monitor, Option<Vec<SlotObservation>>), SqlError> {
        let Some(major) = self.major().await else {
            return Err(SqlError::Lost("the version of the data directory is unknown".to_owned()));
        };
        let sql = query::monitor_sql(major, self.role() == Role::StandbyLeader, with_slots);
        let (rows, version) = self.heartbeat.query(&self.target(), &sql, deadline.at_most(MONITOR_TIMEOUT)).await?;
        self.cached().running_version = Some(version);
        let row = rows.first().ok_or_else(|| SqlError::Lost("the monitoring query returned no rows".to_owned()))?;
        Ok(query::read_monitor(row, with_slots))
    }

    /// Whether a clone or a bootstrap program is writing the data directory. Its control file is then missing, or not yet this node's.
    fn is_data_dir_being_written(&self) -> bool {
        match self.server_state() {
            // The first start reads the control file before it changes the state.
            ServerState::InitializingNewCluster | ServerState::RunningCustomBootstrap => !self.cached().start_in_progress,
            state => state == ServerState::CreatingReplica,
        }
    }

    pub(crate) async fn read_control_data(&self, deadline: Deadline) -> Result<ControlData, OperationFailed> {
        if self.is_data_dir_being_written() || self.major().await.is_none() {
            return Err(OperationFailed("there is no control file to read".to_owned()));
        }
        let read = self.control.read(self.program("pg_controldata"), &self.data_dir(), deadline).await;
        read.map_err(|error| OperationFailed(error.to_string()))
    }

    /// Whether the control file is unreadable or fails `test`. Returns `false` after a timeout, which proves neither.
    pub(crate) async fn control_file_fails(&self, test: impl FnOnce(ControlData) -> bool) -> bool {
        let deadline = Deadline::after(PROGRAM_TIMEOUT);
        self.read_control_data(deadline).await.map_or_else(|_| !deadline.has_passed(), |data| !test(data))
    }

    pub(crate) async fn read_history_file(&self, timeline: Timeline) -> Option<(Vec<HistoryLine>, jiff::ZonedDateTime)> {
        let path: PathBuf = self.data_dir().join("pg_wal").join(timeline.history_file());
        let (text, written) = blocking(move || {
            let written = std::fs::metadata(&path).ok()?.modified().ok()?;
            Some((std::fs::read_to_string(&path).ok()?, written))
        })
        .await?;
        let written = jiff::Timestamp::try_from(written).ok()?.to_zoned_datetime(jiff::tz::TimeZone::system());
        Some((history::parse(&text), written))
    }

    /// Whether `pg_rewind` can run and the cluster supports it. A timeout counts as `true`, because the alternative to a rewind may be to
    /// remove the data directory.
    pub(crate) async fn rewind_possible(&self) -> bool {
        let known = self.cached().rewind_program;
        let program = match known {
            Some(works) => works,
            None => {
                let help = Program::new(self.program("pg_rewind")).arg("--help");
                let ended = help.run(&Cancel::never(), Some(Deadline::after(PROGRAM_TIMEOUT))).await;
                let works = ended.map_or_else(|error| matches!(error, RunError::TimedOut(_)), |done| done.success());
                self.cached().rewind_program = Some(works);
                works
            }
        };
        program && !self.control_file_fails(|data| data.rewindable).await
    }

    /// Adopts a running postmaster, and sets state and role. Returns `false` if the settings still have to be applied.
    pub(crate) async fn adopt_server(&self, deadline: Deadline) -> bool {
        self.major().await;
        let role = self.role_from_data_directory().await;
        let process = self.postmaster().await;
        let Some(process) = process.filter(|process| !process.single_user) else {
            let role = if role == Role::Primary { Role::Demoted } else { role };
            self.state.send_modify(|local| local.role = role);
            return true;
        };
        let (path, postmaster) = (self.data_dir(), process.clone());
        let is_promoting = role != Role::Primary && blocking(move || markers::promotion::belongs_to(&path, &postmaster)).await;
        self.state.send_modify(|local| local.role = if is_promoting { Role::Promoted } else { role });
        {
            let mut cached = self.cached();
            // Adopting a server is not a start: no callback runs or is counted.
            cached.pending = PendingCallback::Suppressed;
            cached.reload_after_adoption = true;
        }
        self.enter(ServerState::Starting);
        self.check_startup(Some(&process), deadline).await;
        if self.server_state() == ServerState::Running {
            return self.take_over_running_server(deadline).await;
        }
        // A primary that is slow or recovering must keep its `synchronous_standby_names`. A standby may need new settings to start.
        let unread = role == Role::Primary && self.server_state().is_starting();
        self.cached().parameters_unread = unread;
        !unread
    }

    /// Adopts the parameter values of a running server. Returns `false` if they cannot be read.
    async fn take_over_running_server(&self, deadline: Deadline) -> bool {
        self.cached().parameters_unread = true;
        let role = match self.query_monitor(false, deadline).await {
            Ok((Monitor::Primary(_), _)) => Role::Primary,
            Ok(_) if self.role() == Role::Promoted => Role::Promoted,
            Ok(_) => Role::Replica,
            Err(error) => {
                tracing::warn!("could not query the PostgreSQL server that was already running: {error}");
                return false;
            }
        };
        self.state.send_modify(|local| local.role = role);
        let configured = self.switch_to_role_settings().await;
        if let Err(error) = self.load_running_parameters(role, deadline).await {
            // Writing the configuration files now would lose the server's current values.
            tracing::warn!("could not read the parameters of the already running server: {error}");
            return false;
        }
        let written = self.write_access_files().await;
        if role == Role::Primary {
            return self.adopt_settings(configured, written).await;
        }
        if written {
            self.reload_server(true).await;
        }
        true
    }
}
