//! Clones the data directory from another node.

use std::pin::pin;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};
use futures::future::{Either, select};
use serde_json::Value;

use crate::cancel::Cancel;
use crate::postgres::client::conninfo::ConnInfo;
use crate::postgres::client::conninfo::with_keepalives;
use crate::postgres::client::libpq_env::LibpqConnection;
use crate::postgres::client::walsender::{Readiness, probe};
use crate::postgres::config::files;
use crate::postgres::datadir::layout::{self, LABEL};
use crate::postgres::datadir::markers;
use crate::postgres::datadir::{data_dir, volumes};
use crate::postgres::process::options::{self, MethodContext};
use crate::postgres::process::runner::Program;
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking, path_text};
use crate::settings::{CommandLine, ReplicaMethod, values};
use crate::types::observation::Upstream;
use crate::types::server::{CloneSource, OperationFailed};

/// The number of base backup attempts. There is only one attempt if the previous clone failed too.
const ATTEMPTS: u32 = 2;

/// The pause between attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// The polling interval for `backup_label`.
const LABEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a base backup may go without reading or writing anything, in addition to its wait for the source's checkpoints.
const STALL_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// How long the source host may leave packets unacknowledged. By default, its WAL sender times out after half of that.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(120);

const BASE_BACKUP: &str = "basebackup";

const NOT_EMPTIED: &str = "the data directory could not be emptied";

/// The reason why a base backup failed.
enum Failure {
    /// This method failed, and the next one may be tried.
    Method(String),
    /// The data directory holds a cluster that no method may replace.
    OtherData,
}

/// The source's connection details and the checkpoint mode, shared by all replica methods.
struct Source {
    handover: LibpqConnection,
    fast_checkpoint: bool,
}

/// The settings of a custom replica method.
struct Custom<'a> {
    name: &'a str,
    command: &'a CommandLine,
    no_params: bool,
    keep_data: bool,
    parameters: &'a [(String, Value)],
}

impl LocalPostgres {
    pub(crate) async fn copy_from(&self, source: &CloneSource, cancel: &Cancel) -> Result<(), OperationFailed> {
        self.enter(ServerState::CreatingReplica);
        self.forget_version();
        // The first node of a standby cluster has no member as its source.
        if source.node.as_ref().is_none_or(|node| node.remote) {
            self.pause_after_failed_bootstrap(cancel).await;
        }
        let settings = self.settings();
        let conninfo = source
            .node
            .as_ref()
            .map(|node| ConnInfo::for_upstream(node, &settings.postgresql.authentication.replication, &settings.postgresql.database));
        let is_urgent = std::mem::take(&mut self.cached().is_clone_urgent);
        let prepared = match conninfo {
            Some(conninfo) => Source {
                handover: self.libpq_connection(conninfo, self.known_version().await.unwrap_or_default()).await,
                fast_checkpoint: source.fast_checkpoint || is_urgent,
            },
            None => Source { handover: LibpqConnection::default(), fast_checkpoint: false },
        };
        let mut failures = Vec::new();
        for method in &source.methods {
            if cancel.is_cancelled() {
                break;
            }
            let (name, copied) = match method {
                ReplicaMethod::BaseBackup(_) | ReplicaMethod::Custom { no_leader: false, .. } if source.node.is_none() => continue,
                ReplicaMethod::BaseBackup(_) | ReplicaMethod::Custom { no_leader: false, .. }
                    if !self.may_be_replaced(source.node.as_ref()).await =>
                {
                    let name = if let ReplicaMethod::Custom { name, .. } = method { name } else { BASE_BACKUP };
                    (name, Err("the source does not accept connections".to_owned()))
                }
                ReplicaMethod::BaseBackup(options) => match self.base_backup(source.node.as_ref(), &prepared, options, cancel).await {
                    Ok(()) => (BASE_BACKUP, Ok(())),
                    Err(Failure::Method(cause)) => (BASE_BACKUP, Err(cause)),
                    Err(Failure::OtherData) => {
                        failures.push(format!("{BASE_BACKUP}: another cluster appeared in the data directory, and was kept"));
                        break;
                    }
                },
                ReplicaMethod::Custom { name, command, no_params, keep_data, parameters, .. } => {
                    let method = Custom { name, command, no_params: *no_params, keep_data: *keep_data, parameters };
                    (name.as_str(), self.custom_copy(source.node.as_ref(), &prepared, &method, cancel).await)
                }
            };
            match copied {
                Ok(()) => {
                    tracing::info!("replica has been created using {name}");
                    self.cached().has_last_clone_failed = false;
                    self.enter(ServerState::Stopped);
                    self.note_copy().await;
                    self.after_restore().await;
                    return Ok(());
                }
                Err(cause) => failures.push(format!("{name}: {cause}")),
            }
        }
        if !cancel.is_cancelled() {
            self.cached().has_last_clone_failed = true;
            // Release the WAL only if no local data remains, because that data would still need it.
            if let Some(node) = &source.node
                && self.is_data_directory_empty().await
            {
                self.release_wal_on(node).await;
            }
        }
        self.enter(ServerState::Stopped);
        Err(OperationFailed(if cancel.is_cancelled() {
            "the clone was cancelled".to_owned()
        } else if failures.is_empty() {
            "no method in `create_replica_methods` works without a leader".to_owned()
        } else {
            failures.join("; ")
        }))
    }

    /// Restores missing configuration files and removes the promote trigger file, after a clone or a restore.
    pub(crate) async fn after_restore(&self) {
        self.forget_version();
        self.remove_rewind_marker().await;
        self.restore_backups().await;
        self.major().await;
        let (path, trigger) = (self.data_dir(), self.cached().recovery_conf.get("promote_trigger_file").cloned());
        if let Err(error) = blocking(move || files::remove_trigger_file(&path, trigger.as_deref())).await {
            tracing::warn!("the promote trigger file could not be removed: {error}");
        }
    }

    /// Whether the local data may be replaced by a clone of `node`. If that node is down, the local data may be the only copy.
    async fn may_be_replaced(&self, node: Option<&Upstream>) -> bool {
        let Some(node) = node else { return true };
        let path = self.data_dir();
        if self.is_data_directory_empty().await && blocking(move || volumes::leftovers(&path)).await.is_empty() {
            return true;
        }
        let settings = self.settings();
        let target = self.upstream_target(node, &settings.postgresql.authentication.replication);
        let is_accepting = probe(&target, Deadline::after(PROGRAM_TIMEOUT)).await == Readiness::Accepting;
        if !is_accepting {
            tracing::error!("cannot clone {}: it does not accept connections; keeping the data directory", node.name);
        }
        is_accepting
    }

    async fn base_backup(&self, node: Option<&Upstream>, source: &Source, options: &Value, cancel: &Cancel) -> Result<(), Failure> {
        let version = self.known_version().await.unwrap_or_default();
        let mut options = options::basebackup(options, version);
        let targets = self.plan_volumes(node, &mut options.arguments).await.map_err(Failure::Method)?;
        for error in &options.errors {
            tracing::error!("{error}");
        }
        let mut program = Program::new(self.program("pg_basebackup"))
            .arg(format!("--pgdata={}", path_text(&self.data_dir())))
            .args(["-X", "stream"])
            .arg(format!("--dbname={}", with_keepalives(&source.handover.connstring, NETWORK_TIMEOUT)))
            .arg(format!("--label={}", LABEL))
            .args(&options.arguments)
            .arg("--no-password")
            .with_stall_timeout(STALL_TIMEOUT + self.checkpoint_wait())
            .logging_output();
        // A spread checkpoint takes seconds on an idle cluster and minutes on a busy one. A new primary has no clients that
        // a fast one could disturb.
        if source.fast_checkpoint && !options.arguments.iter().any(|option| option.starts_with("--checkpoint")) {
            program = program.arg("--checkpoint=fast");
        }
        program = source.handover.apply_to(program);
        let mut cause = "cancelled".to_owned();
        if cancel.is_cancelled() {
            return Err(Failure::Method(cause));
        }
        let attempts = if self.cached().has_last_clone_failed { 1 } else { ATTEMPTS };
        for attempt in 1..=attempts {
            let slot_option = match node {
                Some(node) => self.slot_option(node, &options.arguments).await,
                None => None,
            };
            let program = program.clone().args(slot_option);
            if attempt > 1 && self.has_other_data().await {
                return Err(Failure::OtherData);
            }
            if !self.empty_data_directory().await {
                return Err(Failure::Method(NOT_EMPTIED.to_owned()));
            }
            let (path, expected) = (self.data_dir(), targets.clone());
            let claim = blocking(move || volumes::Claim::new(&path, &expected)).await;
            let run = async {
                match select(pin!(program.run(cancel, None)), pin!(self.sync_backup_label())).await {
                    Either::Left((done, _)) => done,
                    Either::Right(((), run)) => run.await,
                }
            };
            let done = self.without_lost_and_found(targets.iter().map(|(_, path)| path.clone()).collect(), run).await;
            cause = match done {
                Ok(done) if done.success() => return Ok(()),
                Ok(done) => {
                    tracing::error!("Error when fetching backup: pg_basebackup exited with code={}", done.code());
                    // The lines after the first error only report the cleanup.
                    let reason = done.stderr.lines().find(|line| line.contains("error:")).or(done.stderr.lines().last());
                    reason.map_or_else(|| format!("pg_basebackup exited with code {}", done.code()), str::to_owned)
                }
                Err(error) => {
                    tracing::error!("Error when fetching backup with pg_basebackup: {}", dcs_core::chain(&error));
                    dcs_core::chain(&error)
                }
            };
            let path = self.data_dir();
            if let Err(error) = blocking(move || claim.undo(&path)).await {
                tracing::warn!("cannot remove what the failed base backup has written: {error}");
            }
            if attempt < attempts && !cancel.is_cancelled() {
                tracing::warn!("Trying again in {} seconds", PAUSE.as_secs());
                tokio::select! {
                    () = tokio::time::sleep(PAUSE) => {}
                    () = cancel.cancelled() => {}
                }
            }
            if cancel.is_cancelled() {
                break;
            }
        }
        if self.has_other_data().await {
            return Err(Failure::OtherData);
        }
        // A partial copy must not be mistaken for a data directory.
        self.empty_data_directory().await;
        Err(Failure::Method(cause))
    }

    /// Returns how long a base backup may wait for checkpoints. It waits for a running checkpoint and then for its own, and each is spread
    /// over `checkpoint_timeout`.
    fn checkpoint_wait(&self) -> Duration {
        let configured = self.settings().postgresql.parameters.get("checkpoint_timeout").map(|text| Value::from(text.as_str()));
        let seconds = configured.and_then(|value| u32::try_from(values::int(&value, Some("s"))?).ok());
        Duration::from_secs(seconds.unwrap_or_default().into()) * 2
    }

    /// Whether a cluster has appeared that `pg_basebackup` did not write, for example because a volume was mounted meanwhile.
    async fn has_other_data(&self) -> bool {
        let path = self.data_dir();
        let found = blocking(move || path.join("global/pg_control").is_file() && !layout::is_base_backup(&path)).await;
        if found {
            tracing::error!("the data directory now contains a cluster that is not this base backup: leaving it as it is");
        }
        found
    }

    /// Syncs `backup_label` as soon as it appears, because `pg_basebackup` syncs nothing until it has finished.
    async fn sync_backup_label(&self) {
        loop {
            tokio::time::sleep(LABEL_POLL_INTERVAL).await;
            let path = self.data_dir();
            match blocking(move || data_dir::sync_label(&path)).await {
                Ok(false) => {}
                Ok(true) => return,
                Err(error) => {
                    tracing::warn!("cannot sync backup_label: {error}; a power failure during this base backup may go undetected");
                    return;
                }
            }
        }
    }

    async fn custom_copy(&self, node: Option<&Upstream>, source: &Source, method: &Custom<'_>, cancel: &Cancel) -> Result<(), String> {
        // The command may outlive the agent, so its files must not be mistaken for an unfinished bootstrap.
        self.unmark_unfinished().await.map_err(|error| error.to_string())?;
        if method.keep_data {
            if !self.is_data_directory_empty().await {
                tracing::info!("Leaving data directory uncleaned");
            }
        } else if !self.empty_data_directory().await {
            return Err(NOT_EMPTIED.to_owned());
        }
        let settings = self.settings();
        let data_dir = path_text(&settings.postgresql.data_dir);
        let context = MethodContext { scope: &settings.scope, data_dir: &data_dir, connstring: &source.handover.connstring };
        let arguments = options::replica_method(method.command, method.parameters, method.no_params, context);
        let program = source.handover.apply_to(Program::new(&method.command.program).args(arguments).logging_output());
        let mut keeps_data = method.keep_data;
        // A script may print secrets, so its output stays out of the journal.
        let cause = match program.run(cancel, None).await {
            Ok(done) if done.success() => {
                let Some(node) = node else { return Ok(()) };
                let Some(obstacle) = self.why_cannot_follow(node, cancel).await else { return Ok(()) };
                // If the restored backup were kept, the agent would start it as this node's data.
                let path = self.data_dir();
                keeps_data &= !blocking(move || data_dir::has_label_of_copy(&path)).await;
                obstacle
            }
            Ok(done) => format!("{} exited with code={}", method.command.program, done.code()),
            Err(error) => dcs_core::chain(&error),
        };
        tracing::error!("Error creating replica using method {}: {cause}", method.name);
        if !keeps_data {
            self.empty_data_directory().await;
        }
        Err(cause)
    }

    async fn is_data_directory_empty(&self) -> bool {
        let path = self.data_dir();
        blocking(move || data_dir::is_empty(&path)).await.unwrap_or(false)
    }

    /// Empties the data directory and clears what a previous cluster left on its volumes. Returns `false` if that fails.
    async fn empty_data_directory(&self) -> bool {
        if !self.is_data_directory_empty().await {
            return self.discard_data_directory().await.is_ok();
        }
        // The data that the rewind marker referred to is gone.
        self.remove_rewind_marker().await;
        let path = self.data_dir();
        let cleared = blocking(move || volumes::clear(&path, None)).await;
        cleared.inspect_err(|error| tracing::error!("cannot remove what the former cluster has left: {error}")).is_ok()
    }

    pub(crate) async fn discard_data_directory(&self) -> Result<(), OperationFailed> {
        if self.postmaster().await.is_some() {
            return Err(OperationFailed("the data directory of a running server is not removed".to_owned()));
        }
        self.stop_archive_worker().await;
        self.state.send_modify(|local| local.role = Role::Uninitialized);
        let path = self.data_dir();
        let removed = blocking(move || data_dir::remove(&path).and_then(|()| markers::rewind::remove(&path))).await;
        self.after_removal();
        removed.map_err(|error| OperationFailed(format!("the data directory could not be removed: {error}")))
    }

    /// Renames the data directory after a failed bootstrap, and records the failure.
    pub(crate) async fn set_data_directory_aside(&self) -> Result<(), OperationFailed> {
        self.note_failed_bootstrap().await;
        if self.postmaster().await.is_some() {
            return Err(OperationFailed("the data directory of a running server is not renamed".to_owned()));
        }
        self.stop_archive_worker().await;
        let path = self.data_dir();
        let moved = blocking(move || data_dir::move_aside(&path).and_then(|()| markers::rewind::remove(&path))).await;
        self.after_removal();
        moved.map_err(|error| OperationFailed(format!("the data directory could not be renamed: {error}")))?;
        self.unmark_unfinished().await
    }

    fn after_removal(&self) {
        self.forget_version();
        let mut cached = self.cached();
        cached.stage = crate::postgres::state::Stage::Normal;
        cached.recovery = None;
    }
}
