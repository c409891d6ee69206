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
pub(super) enum Pending {
    /// Nothing is known about this start: `on_start`.
    #[default]
    Unset,
    /// This event.
    Event(CallbackEvent),
    /// Nothing: it was found running, or a role change is called instead.
    Nothing,
}

/// The bootstrap stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// No bootstrap is running.
    #[default]
    Normal,
    /// Bootstrap with `initdb`: callbacks are suppressed until it completes.
    Initdb,
    /// Custom bootstrap: in addition, access is trusted and the configuration is left alone until it completes.
    Custom {
        /// Whether recovery settings left by the method stay.
        keep_existing_recovery_conf: bool,
    },
}

/// The end of the WAL when the last session of one postmaster had ended.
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

/// Where the agent's own connections go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Addresses {
    /// SQL: host, or nothing for the default socket.
    pub(super) sql: String,
    /// The replication protocol.
    pub(super) replication: String,
    /// The port of both.
    pub(super) port: u16,
}

/// Cached facts about a `postgres` binary, valid until the file changes.
#[derive(Debug)]
pub(super) struct Binary {
    /// The file.
    pub(super) file: Option<Identity>,
    /// Its version, e.g. 150013.
    pub(super) version: Option<u32>,
    /// Names that `--describe-config` knows, in lower case.
    pub(super) described: BTreeSet<String>,
    /// The last value that it was asked about for each uncatalogued parameter, and whether it accepts that.
    pub(super) asked: Mutex<BTreeMap<String, (String, bool)>>,
}

/// Whose rules `pg_hba.conf` and `pg_ident.conf` have.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum AccessFiles {
    /// They are as the previous agent left them.
    #[default]
    Found,
    OfRole(&'static str),
    /// A clone or a rewind has brought another member's.
    Copied,
}

/// What one database needs from the system.
#[derive(Clone, Debug, Default)]
pub(super) struct DatabaseNeeds {
    pub(super) libraries: Vec<String>,
    /// With the versions that the system provides.
    pub(super) collations: Vec<(String, String)>,
    pub(super) locale_error: Option<String>,
    pub(super) rebuilds: Vec<Rebuild>,
}

/// Everything that changes without the settings changing. Guarded by one lock that is never held across an await.
#[derive(Debug, Default)]
pub(super) struct CachedState {
    /// The postmaster that was seen or launched last.
    pub(super) postmaster: Option<Process>,
    /// A start is in progress and determines its own result. Until the postmaster is launched, an unresponsive server is not a failure.
    pub(super) start_under_way: bool,
    /// The number of stop requests. A start that began before the last one must not bring the server up.
    pub(super) stops: u64,
    /// e.g. 150000; nothing while unknown.
    pub(super) major: Option<u32>,
    /// The number of the running server, e.g. 150013.
    pub(super) running_version: Option<u32>,
    /// Cached facts about the `postgres` binary.
    pub(super) binary: Option<Arc<Binary>>,
    /// The programs of the last major upgrade, and the value of `postgresql.bin_dir`, which they may replace.
    pub(super) programs: Option<Programs>,
    pub(super) configured_bin_dir: std::path::PathBuf,
    /// The next base backup follows a cutover, and asks for a fast checkpoint.
    pub(super) is_clone_urgent: bool,
    pub(super) has_last_clone_failed: bool,
    /// Server parameters in effect.
    pub(super) parameters: Parameters,
    /// A server was adopted, and its parameters have not been read yet.
    pub(super) unread: bool,
    /// `synchronous_standby_names` as last decided; nothing: the agent has not decided.
    pub(super) synchronous_names: Option<String>,
    pub(super) commit_waiting: CommitWaiting,
    /// The WAL senders just before the last fast shutdown, by the PID of their postmaster.
    pub(super) wal_senders: Option<(i32, Vec<crate::types::server::WalSender>)>,
    pub(super) last_commit: Option<LastCommit>,
    /// Whether `hot_standby_feedback` is on whatever is configured.
    pub(super) feedback_enforced: bool,
    /// Extra recovery settings of replicas.
    pub(super) recovery_conf: BTreeMap<String, String>,
    /// Recovery settings as last decided; stay after a promotion, where PostgreSQL ignores them.
    pub(super) recovery: Option<Recovery>,
    /// The server that this standby follows.
    pub(super) upstream: Option<Upstream>,
    /// Whether the hosts of `standby_cluster` that respond are all standbys, and the task that finds out.
    pub(super) lists_only_standbys: Option<bool>,
    pub(super) host_survey: Option<tokio::task::JoinHandle<Option<bool>>>,
    /// The cluster's timeline, as the store shows it.
    pub(super) cluster_timeline: Option<Timeline>,
    /// The standby's `recovery_target_timeline`, if that is a number.
    pub(super) pinned_timeline: Option<Timeline>,
    pub(super) segments: Option<Segments>,
    /// Where pgBackRest's archive worker acknowledges files.
    pub(super) archive_spool: Option<std::path::PathBuf>,
    /// Where the agent's connections go.
    pub(super) addresses: Addresses,
    /// The callback to run when the current start has finished.
    pub(super) pending: Pending,
    /// Whether a start, stop or role callback has been due.
    pub(super) callback_called: bool,
    /// The bootstrap stage.
    pub(super) stage: Stage,
    /// The last data directory that was seen, for the case that the disk does not answer.
    pub(super) data_dir: Option<DataDir>,
    /// The control file that was seen last.
    pub(super) control_file: Option<Identity>,
    /// Whether the data is a clone that has not been claimed yet.
    pub(super) copied: bool,
    /// The system identifier, once read.
    pub(super) system_id: Option<SystemId>,
    /// Set when a running standby was adopted: comparisons of recovery settings ask for a reload until `postgresql.conf` has come under
    /// control.
    pub(super) reload_after_adoption: bool,
    /// Recovery settings as the server has them, and what that was read under.
    pub(super) current_recovery: Option<super::config::recovery::CurrentRecovery>,
    /// The pid of a standby's postmaster that has no leftover failover slots.
    pub(super) without_leftover_slots: Option<i32>,
    /// The task that archives the history files of skipped timeline IDs.
    pub(super) archiving: Option<tokio::task::AbortHandle>,
    /// Cancels the `archive_command` that the agent runs on a standby.
    pub(super) archive_command: crate::cancel::CancelSource,
    /// How often `pg_rewind` has lost its connection to a healthy source since the data were last whole.
    pub(super) dropped_rewinds: u32,
    /// The modification time of `pg_tblspc` when the volumes were last listed.
    pub(super) tablespaces_changed: Option<std::time::SystemTime>,
    /// The pid and start time of the last postmaster for which `on_stop` was due.
    pub(super) reported_stop: Option<(i32, i64)>,
    /// Whether `pg_rewind` runs, once tried.
    pub(super) rewind_program: Option<bool>,
    /// The configured values that must not be installed.
    pub(super) substitutes: Vec<Substitute>,
    pub(super) access_files: AccessFiles,
    /// Why the last start failed, if that is known.
    pub(super) start_error: Option<String>,
    /// When a preflight last tried each database, and what it found.
    pub(super) databases: BTreeMap<String, (tokio::time::Instant, Option<DatabaseNeeds>)>,
}

impl CachedState {
    pub(super) fn rejections(&self) -> Vec<Rejection> {
        self.substitutes.iter().map(|substitute| substitute.rejection.clone()).collect()
    }

    /// What replaces the configured `text` of `setting`, if that must not be installed.
    pub(super) fn substitute_for(&self, setting: &str, text: &str) -> Option<&Substitute> {
        self.substitutes.iter().find(|substitute| substitute.rejection.setting == setting && substitute.rejected.as_deref() == Some(text))
    }
}
