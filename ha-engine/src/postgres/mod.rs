//! The real PostgreSQL port. [`LocalPostgres`] owns the data directory and the postmaster.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `process` | the postmaster, its children, callbacks and external programs |
//! | `client` | SQL and replication connections, connection strings, TLS |
//! | `datadir` | the data directory, the control file and the marker files |
//! | `config` | parameters, recovery settings and configuration files |
//! | `state` | cached state of the server |
//! | `timeline` | timeline histories, divergence and `pg_rewind` |
//! | `monitor` | the monitoring query, status reports and health probes |
//! | `archive` | the WAL that an earlier primary has not archived, and the generated archive commands |
//! | `preflight` | trial starts, and the checks of programs and catalogs |
//! | `server` | start, stop, crash recovery and applying settings |
//! | `replication` | following, promotion, synchronous replication and slots |
//! | `provision` | bootstrap, cloning and roles |
//! | [`lease_guard`] | the separate process that stops a primary when its lease expires |
//!
//! The port makes no HA decisions, and publishes every change of state and role immediately. It holds no lock while it waits for the
//! server, so a second stop can overtake the first.

pub mod lease_guard;

mod archive;
mod archiver;
pub(crate) mod client;
pub(crate) mod config;
pub(crate) mod datadir;
pub(crate) mod monitor;
mod port;
pub(crate) mod preflight;
pub(crate) mod process;
pub(crate) mod provision;
mod replication;
pub(crate) mod server;
mod state;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod timeline;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use dcs_core::model::{Role, ServerState};
use dcs_core::{Clock, Deadline};
use tokio::sync::watch;

#[doc(hidden)]
pub use self::archive::{discard as discard_wal, transfer as transfer_wal};
use self::client::connection::{SqlError, Target};
#[doc(hidden)]
pub use self::client::pipeline;
use self::client::session::{SeparateConnection, Session, Work};
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use self::client::user_query;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use self::config::catalog;
use self::config::files;
use self::datadir::markers::operation::Programs;
#[doc(hidden)]
pub use self::datadir::markers::operation::bin_dir_in_use;
use self::datadir::wal::Segments;
use self::datadir::{control, data_dir, volumes};
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use self::monitor::inspect;
use self::monitor::{own_timeline, probes, status};
use self::process::callbacks::Callbacks;
use self::process::postmaster::Process;
#[doc(hidden)]
pub use self::process::processes::reap_inherited_children;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use self::process::umask;
use self::server::halt;
use self::state::{Addresses, CachedState};
use crate::ports::postgres::PostgresProcess as _;
use crate::settings::{Credentials, EffectiveSettings, PostgresSettings};
use crate::types::server::{CallbackEvent, LocalState, OperationFailed};

/// Timeout for a short read-only program when the caller has no deadline.
pub(crate) const PROGRAM_TIMEOUT: Duration = Duration::from_secs(10);

/// The programs that create or change a data directory.
const DATA_DIR_PROGRAMS: [&str; 3] = ["initdb", "pg_basebackup", "pg_rewind"];

/// The local PostgreSQL.
pub struct LocalPostgres {
    pub(crate) clock: Arc<dyn Clock>,
    state: watch::Sender<LocalState>,
    /// The configured settings, for all roles.
    configured: Mutex<Arc<EffectiveSettings>>,
    /// The settings in effect for the node's role.
    settings: Mutex<Arc<EffectiveSettings>>,
    cached: Mutex<CachedState>,
    heartbeat: Arc<Session>,
    restapi: Arc<Session>,
    callbacks: Callbacks,
    control: control::Cache,
    reports: status::Cache,
    timeline: own_timeline::Cache,
    probes: probes::InFlight,
    modes: files::Modes,
    /// Held while `postgresql.conf` is written, so that the latest settings are written last.
    conf_write_lock: tokio::sync::Mutex<()>,
    /// Held while the agent runs `archive_command`, which it does only while PostgreSQL has no archiver.
    archive_lock: tokio::sync::Mutex<()>,
    launcher: Arc<Mutex<halt::Launcher>>,
    /// See [`LocalPostgres::set_bootstrap_superuser`].
    bootstrap_superuser: OnceLock<Credentials>,
}

impl LocalPostgres {
    /// Creates the port without touching the server or its files, which
    /// [`PostgresProcess::adopt`](crate::ports::postgres::PostgresProcess::adopt) inspects.
    ///
    /// Configuration files outside the data directory get their permissions from the umask that the process started with.
    pub fn new(settings: Arc<EffectiveSettings>, clock: Arc<dyn Clock>) -> Arc<Self> {
        let state = LocalState {
            state: ServerState::Stopped,
            role: Role::Uninitialized,
            since: clock.now(),
            pending_restart: Default::default(),
            conn_url: String::new(),
            proxy_url: None,
        };
        let restapi = Arc::new(Session::new("restapi"));
        let postgres = Arc::new(Self {
            clock,
            state: watch::Sender::new(state),
            configured: Mutex::new(Arc::clone(&settings)),
            settings: Mutex::new(settings),
            cached: Mutex::default(),
            heartbeat: Arc::new(Session::new("heartbeat").with_spare(&restapi)),
            restapi,
            callbacks: Callbacks::default(),
            control: control::Cache::default(),
            reports: status::Cache::default(),
            timeline: own_timeline::Cache::default(),
            probes: probes::InFlight::default(),
            modes: files::Modes::from_umask(umask::inherited()),
            conf_write_lock: tokio::sync::Mutex::default(),
            archive_lock: tokio::sync::Mutex::default(),
            launcher: Arc::default(),
            bootstrap_superuser: OnceLock::new(),
        });
        postgres.assemble_parameters();
        postgres.resolve_addresses();
        postgres
    }

    /// Whether a start, stop or role change callback has been triggered, even if no command is configured for it.
    pub fn callback_called(&self) -> bool {
        self.cached().callback_called
    }

    /// Returns the settings in effect.
    pub(crate) fn settings(&self) -> Arc<EffectiveSettings> {
        Arc::clone(&locked(&self.settings))
    }

    /// Locks the cached state. Hold the guard only briefly.
    fn cached(&self) -> MutexGuard<'_, CachedState> {
        locked(&self.cached)
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.settings().postgresql.data_dir.clone()
    }

    /// Returns the paths of the server's files.
    pub(crate) fn paths(&self) -> files::Paths {
        files::Paths::new(&self.settings().postgresql)
    }

    /// Returns the path of the PostgreSQL program with the standard name `name`, applying `bin_dir` and `bin_name`.
    fn program(&self, name: &str) -> PathBuf {
        program_of(&self.settings().postgresql, name)
    }

    /// Overrides the configured `bin_dir` with `programs`. `None` restores the configured value.
    pub(crate) fn use_programs(&self, programs: Option<Programs>) {
        let directory = programs.as_ref().map_or_else(|| self.cached().configured_bin_dir.clone(), |programs| programs.directory.clone());
        for settings in [&self.configured, &self.settings] {
            Arc::make_mut(&mut *locked(settings)).postgresql.bin_dir.clone_from(&directory);
        }
        self.cached().programs = programs;
    }

    /// Returns `settings` with the programs of the last major upgrade, unless `bin_dir` has been changed since that upgrade.
    fn with_programs(&self, mut settings: Arc<EffectiveSettings>) -> Arc<EffectiveSettings> {
        if let Some(programs) = self.cached().programs.clone().filter(|programs| programs.configured == settings.postgresql.bin_dir) {
            Arc::make_mut(&mut settings).postgresql.bin_dir = programs.directory;
        }
        settings
    }

    /// Returns the target for superuser connections to the local server.
    pub(crate) fn target(&self) -> Target {
        let settings = self.settings();
        let Addresses { sql, port, .. } = self.cached().addresses.clone();
        Target::new(&sql, port, &settings.postgresql.authentication.superuser, &settings.postgresql.database)
    }

    /// Returns a separate connection to the local server for `work`. See [`Session::separate`].
    async fn separate_session(&self, work: Work, deadline: Deadline) -> Result<SeparateConnection, SqlError> {
        self.heartbeat.separate(&self.target(), work, deadline).await
    }

    /// Returns the target for replication connections to the local server.
    fn replication_target(&self) -> Target {
        let settings = self.settings();
        let Addresses { replication, port, .. } = self.cached().addresses.clone();
        Target::new(&replication, port, &settings.postgresql.authentication.replication, "replication")
    }

    /// Returns the cached role.
    fn role(&self) -> Role {
        self.state.borrow().role
    }

    /// Returns the cached server state.
    fn server_state(&self) -> ServerState {
        self.state.borrow().state
    }

    /// Enters `state` and resets its start time, even if the state is unchanged.
    fn enter(&self, state: ServerState) {
        let now = self.clock.now();
        self.state.send_modify(|local| (local.state, local.since) = (state, now));
    }

    /// Moves from a starting state to `state`. Returns `false` if a concurrent caller has already done so.
    fn leave_starting(&self, state: ServerState) -> bool {
        let now = self.clock.now();
        self.state.send_if_modified(|local| {
            let starting = local.state.is_starting();
            if starting {
                (local.state, local.since) = (state, now);
            }
            starting
        })
    }

    /// Returns the postmaster or other process that owns the data directory, if any.
    pub(crate) async fn postmaster(&self) -> Option<Process> {
        let cached_process = self.cached().postmaster.clone();
        if let Some(process) = cached_process
            && process.is_alive()
        {
            return Some(process);
        }
        let (data_dir, programs) = (self.data_dir(), DATA_DIR_PROGRAMS.map(|name| self.program(name)));
        let found = blocking(move || Process::owner_of(&data_dir).or_else(|| Process::left_on(&data_dir, &programs))).await;
        let mut cached = self.cached();
        // A postmaster that was launched during the search has no pid file yet, so keep the cached one if it is alive.
        if cached.postmaster.as_ref().is_none_or(|process| !process.is_alive()) {
            cached.postmaster.clone_from(&found);
            cached.running_version = None;
            return found;
        }
        cached.postmaster.clone()
    }

    /// Returns the major version, reading it from the data directory if it is not cached.
    async fn major(&self) -> Option<u32> {
        let known = self.cached().major;
        if known.is_some() {
            return known;
        }
        self.forget_version();
        let data_dir = self.data_dir();
        let major = blocking(move || data_dir::major_version(&data_dir)).await;
        if major.is_some() {
            self.cached().major = major;
            self.assemble_parameters();
        }
        major
    }

    /// Returns the WAL segment size, reading it from the control file if it is not cached.
    pub(crate) async fn segments(&self) -> Result<Segments, OperationFailed> {
        let known = self.cached().segments;
        if let Some(segments) = known {
            return Ok(segments);
        }
        let segments = Segments::of(&self.read_control_data(Deadline::after(PROGRAM_TIMEOUT)).await?);
        self.cached().segments = segments;
        segments.ok_or_else(|| OperationFailed("pg_controldata shows no WAL segment size".to_owned()))
    }

    /// Clears the cached version and identity after the data directory has been created or replaced.
    fn forget_version(&self) {
        let mut cached = self.cached();
        (cached.major, cached.running_version, cached.segments) = (None, None, None);
        (cached.system_id, cached.data_dir, cached.current_recovery) = (None, None, None);
    }

    /// Runs `work` with any empty `lost+found` temporarily removed from the data directory, its volumes and `others`.
    async fn without_lost_and_found<T>(&self, others: Vec<PathBuf>, work: impl Future<Output = T>) -> T {
        let data_dir = self.data_dir();
        let removed = blocking(move || volumes::remove_empty_lost_and_found(&[volumes::directories(&data_dir), others].concat())).await;
        let result = work.await;
        blocking(move || volumes::restore_lost_and_found(&removed)).await;
        result
    }

    /// Records the cluster's volumes in a file next to the data directory.
    async fn record_volumes(&self) {
        let data_dir = self.data_dir();
        blocking(move || volumes::record(&data_dir)).await;
    }

    /// Closes the agent's connections to the server.
    async fn close_connections(&self) {
        let (heartbeat, restapi) = (self.heartbeat.close().await, self.restapi.close().await);
        if heartbeat || restapi {
            tracing::info!("closed patroni connections to postgres");
        }
    }

    /// Records that `event` was triggered and runs its callback. Does nothing during a bootstrap.
    fn notify(&self, event: CallbackEvent) {
        self.notify_as(event, self.role());
    }

    /// Like [`Self::notify`], for an event that began in `role`.
    fn notify_as(&self, event: CallbackEvent, role: Role) {
        {
            let mut cached = self.cached();
            if cached.stage.is_bootstrap() {
                return;
            }
            cached.callback_called |= event != CallbackEvent::Reload;
        }
        let settings = self.settings();
        let Some(command) = settings.postgresql.callbacks.get(event.as_str()) else { return };
        let role = if role == Role::Promoted { Role::Primary } else { role };
        self.callbacks.call(command, event, role.as_str(), &settings.scope);
    }
}

impl fmt::Debug for LocalPostgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalPostgres").field("state", &*self.state.borrow()).finish_non_exhaustive()
    }
}

fn program_of(settings: &PostgresSettings, name: &str) -> PathBuf {
    settings.bin_dir.join(settings.bin_name.0.get(name).map_or(name, String::as_str))
}

/// Locks `mutex`, ignoring poisoning.
pub(crate) fn locked<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `work`, which reads or writes files, on the blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down and will drop the caller.
        Err(_) => std::future::pending().await,
    }
}

/// Returns `path` as text, for use inside a longer argument.
pub(crate) fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Access to the cached state for a [cluster operation](crate::admin).
impl LocalPostgres {
    /// Returns the configured `postgresql.bin_dir`, even while an upgrade's programs override it.
    pub(crate) fn configured_bin_dir(&self) -> PathBuf {
        self.cached().configured_bin_dir.clone()
    }

    pub(crate) fn set_configured_bin_dir(&self, directory: PathBuf) {
        self.cached().configured_bin_dir = directory;
    }

    /// Replaces the values that the server has rejected with the installed ones.
    pub(crate) fn substitute_rejected(&self, parameters: &mut config::parameters::Parameters) {
        parameters.substitute(&self.cached().substitutes);
    }

    /// Makes the next base backup request a fast checkpoint, because the cluster may have no standby until the backup ends.
    pub(crate) fn set_clone_urgent(&self, is_urgent: bool) {
        self.cached().is_clone_urgent = is_urgent;
    }

    /// Clears the cached state of the data directory. A primary keeps its role, and therefore its synchronous standbys.
    pub(crate) async fn forget_data(&self) {
        self.forget_version();
        {
            let mut cached = self.cached();
            cached.control_file = None;
            cached.recovery = None;
            cached.rewind_program = None;
            cached.postmaster = None;
            cached.cluster_timeline = None;
            cached.pinned_timeline = None;
            cached.copied = false;
            cached.parameters_unread = false;
            cached.databases.clear();
        }
        self.set_state(ServerState::Stopped);
        match self.role_from_data_directory().await {
            Role::Primary if self.role() != Role::Primary => self.set_role(Role::Demoted),
            role => self.set_role(role),
        }
    }
}
