//! Cached state of the server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use dcs_core::model::{Lsn, SystemId, Timeline};

use super::config::commit_waiting::CommitWaiting;
use super::config::parameters::{Parameters, Substitute};
use super::config::recovery::Recovery;
use super::datadir::control::Identity;
use super::datadir::markers::operation::Programs;
use super::datadir::wal::Segments;
use super::process::postmaster::Process;
use crate::types::observation::{DataDir, Upstream};
use crate::types::preflight::{Rebuild, Rejection};
use crate::types::server::CallbackEvent;

/// The callback to run when a start has finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PendingCallback {
    /// The cause of this start is unknown, so `on_start` runs.
    #[default]
    Unset,
    /// The callback for this event runs.
    Event(CallbackEvent),
    /// No callback runs: the server was already running, or the role change callback runs instead.
    Suppressed,
}

/// The bootstrap stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// No bootstrap is running.
    #[default]
    Normal,
    /// Bootstrap with `initdb`: callbacks are suppressed until it completes.
    Initdb,
    /// Custom bootstrap: in addition, `trust` authentication is used and the configuration is left unchanged until it completes.
    Custom {
        /// Whether the recovery settings that the method has written are kept.
        keep_existing_recovery_conf: bool,
    },
}

/// The end of the WAL after the last session of a postmaster has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastCommit {
    pub(super) postmaster: i32,
    pub(super) timeline: Timeline,
    pub(super) end: Lsn,
}

impl Stage {
    /// Whether a bootstrap is running.
    pub(super) fn is_bootstrap(self) -> bool {
        self != Self::Normal
    }

    /// Whether a custom bootstrap is running.
    pub(super) fn is_custom(self) -> bool {
        matches!(self, Self::Custom { .. })
    }
}

/// The addresses for the agent's own connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Addresses {
    /// The host for SQL connections. Empty means the default socket.
    pub(super) sql: String,
    /// The host for replication connections.
    pub(super) replication: String,
    /// The port for both kinds of connection.
    pub(super) port: u16,
}

/// Cached facts about a `postgres` binary, valid until the file changes.
#[derive(Debug)]
pub(super) struct Binary {
    /// The identity of the file, which detects a replaced binary.
    pub(super) file: Option<Identity>,
    /// The version, e.g. 150013.
    pub(super) version: Option<u32>,
    /// The parameter names that `--describe-config` lists, in lower case.
    pub(super) described: BTreeSet<String>,
    /// For each parameter that is not in the catalog: the value that was last tested, and whether the binary accepts it.
    pub(super) tested_values: Mutex<BTreeMap<String, (String, bool)>>,
}

/// The origin of the rules in `pg_hba.conf` and `pg_ident.conf`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum AccessFiles {
    /// The previous agent left the files.
    #[default]
    Found,
    OfRole(&'static str),
    /// A clone or a rewind copied the files from another member.
    Copied,
}

/// One database's dependencies on the operating system.
#[derive(Clone, Debug, Default)]
pub(super) struct DatabaseDependencies {
    pub(super) libraries: Vec<String>,
    /// The collations, each with the version that the operating system provides.
    pub(super) collations: Vec<(String, String)>,
    pub(super) locale_error: Option<String>,
    pub(super) rebuilds: Vec<Rebuild>,
}

/// All state that changes independently of the settings. Guarded by one lock that is never held across an await.
#[derive(Debug, Default)]
pub(super) struct CachedState {
    /// The postmaster that was seen or launched last.
    pub(super) postmaster: Option<Process>,
    /// Whether a start is in progress. It determines its own result: an unresponsive server is not a failure before the launch.
    pub(super) start_in_progress: bool,
    /// The number of stop requests. A start that began before the last one must not bring the server up.
    pub(super) stops: u64,
    /// The major version, e.g. 150000. `None` while it is unknown.
    pub(super) major: Option<u32>,
    /// The version of the running server, e.g. 150013.
    pub(super) running_version: Option<u32>,
    /// Cached facts about the `postgres` binary.
    pub(super) binary: Option<Arc<Binary>>,
    /// The programs of the last major upgrade, which may override `configured_bin_dir`, the value of `postgresql.bin_dir`.
    pub(super) programs: Option<Programs>,
    pub(super) configured_bin_dir: std::path::PathBuf,
    /// Whether the next base backup follows a cutover and therefore requests a fast checkpoint.
    pub(super) is_clone_urgent: bool,
    pub(super) has_last_clone_failed: bool,
    /// Server parameters in effect.
    pub(super) parameters: Parameters,
    /// Whether a server was adopted and its parameters have not been read yet.
    pub(super) parameters_unread: bool,
    /// The last `synchronous_standby_names` that the agent chose. `None` if it has not chosen one yet.
    pub(super) synchronous_names: Option<String>,
    pub(super) commit_waiting: CommitWaiting,
    /// The postmaster's PID and its WAL senders just before the last fast shutdown.
    pub(super) wal_senders: Option<(i32, Vec<crate::types::server::WalSender>)>,
    pub(super) last_commit: Option<LastCommit>,
    /// Whether `hot_standby_feedback` is forced on, regardless of the configuration.
    pub(super) feedback_enforced: bool,
    /// Extra recovery settings of replicas.
    pub(super) recovery_conf: BTreeMap<String, String>,
    /// The last recovery settings that the agent chose. They remain after a promotion, because a primary ignores them.
    pub(super) recovery: Option<Recovery>,
    /// The server that this standby follows.
    pub(super) upstream: Option<Upstream>,
    /// Whether all responding hosts of `standby_cluster` are standbys. The task in `host_probe` determines this.
    pub(super) lists_only_standbys: Option<bool>,
    pub(super) host_probe: Option<tokio::task::JoinHandle<Option<bool>>>,
    /// The cluster's timeline according to the store.
    pub(super) cluster_timeline: Option<Timeline>,
    /// The standby's `recovery_target_timeline`, if that is a number.
    pub(super) pinned_timeline: Option<Timeline>,
    pub(super) segments: Option<Segments>,
    /// The spool directory in which pgBackRest's archive worker acknowledges files.
    pub(super) archive_spool: Option<std::path::PathBuf>,
    /// The addresses for the agent's own connections.
    pub(super) addresses: Addresses,
    /// The callback to run when the current start has finished.
    pub(super) pending: PendingCallback,
    /// Whether a start, stop or role change callback has been triggered.
    pub(super) callback_called: bool,
    /// The bootstrap stage.
    pub(super) stage: Stage,
    /// The last observation of the data directory, used when the disk does not respond.
    pub(super) data_dir: Option<DataDir>,
    /// The control file that was seen last.
    pub(super) control_file: Option<Identity>,
    /// Whether the data is a clone that has not been claimed yet.
    pub(super) copied: bool,
    /// The system identifier, once read.
    pub(super) system_id: Option<SystemId>,
    /// Set when a running standby was adopted. The comparison of recovery settings then requests a reload until the agent manages
    /// `postgresql.conf`.
    pub(super) reload_after_adoption: bool,
    /// The server's current recovery settings, and the conditions under which they were read.
    pub(super) current_recovery: Option<super::config::recovery::CurrentRecovery>,
    /// The pid of a standby's postmaster that has no leftover failover slots.
    pub(super) without_leftover_slots: Option<i32>,
    /// The task that archives the history files of skipped timeline IDs.
    pub(super) archiving: Option<tokio::task::AbortHandle>,
    /// Cancels the `archive_command` that the agent runs on a standby.
    pub(super) archive_command: crate::cancel::CancelSource,
    /// The number of times `pg_rewind` has lost its connection to a healthy source since the data was last consistent.
    pub(super) rewind_disconnects: u32,
    /// The modification time of `pg_tblspc` when the volumes were last listed.
    pub(super) tablespaces_changed: Option<std::time::SystemTime>,
    /// The pid and start time of the last postmaster for which `on_stop` was triggered.
    pub(super) reported_stop: Option<(i32, i64)>,
    /// Whether `pg_rewind` can be executed. `None` until that has been tested.
    pub(super) rewind_program: Option<bool>,
    /// The configured values that must not be installed.
    pub(super) substitutes: Vec<Substitute>,
    pub(super) access_files: AccessFiles,
    /// Why the last start failed, if that is known.
    pub(super) start_error: Option<String>,
    /// For each database: the time of the last preflight attempt, and its result.
    pub(super) databases: BTreeMap<String, (tokio::time::Instant, Option<DatabaseDependencies>)>,
}

impl CachedState {
    pub(super) fn rejections(&self) -> Vec<Rejection> {
        self.substitutes.iter().map(|substitute| substitute.rejection.clone()).collect()
    }

    /// Returns the substitute for the configured value `text` of `setting`, if that value must not be installed.
    pub(super) fn substitute_for(&self, setting: &str, text: &str) -> Option<&Substitute> {
        self.substitutes.iter().find(|substitute| substitute.rejection.setting == setting && substitute.rejected.as_deref() == Some(text))
    }
}
