//! Making the data directory a copy of another node.

use std::pin::pin;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};
use futures::future::{Either, select};
use serde_json::Value;

use super::conninfo::ConnInfo;
use super::handover::Handover;
use super::options::{self, MethodContext};
use super::runner::Program;
use super::walsender::{Readiness, knock};
use super::{LocalPostgres, PROGRAM, blocking, data_dir, files, rewind_mark, shown};
use crate::cancel::Cancel;
use crate::decide::observation::Upstream;
use crate::ports::{CloneSource, OperationFailed};
use crate::settings::{CommandLine, ReplicaMethod};

/// How often a base backup is tried.
const ATTEMPTS: u32 = 2;

/// The pause between attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// How often a base backup is looked at until it has its label.
const LOOK_FOR_LABEL: Duration = Duration::from_millis(100);

/// How long a copy may neither read nor write anything. A base backup waits for a checkpoint first, which takes as long as
/// the source's `checkpoint_timeout` says.
const PATIENCE: Duration = Duration::from_secs(60 * 60);

/// What every method works with.
struct Source {
    handover: Handover,
    fast_checkpoint: bool,
}

/// A custom method in detail.
struct Custom<'a> {
    name: &'a str,
    command: &'a CommandLine,
    no_params: bool,
    keep_data: bool,
    parameters: &'a [(String, Value)],
}

impl LocalPostgres {
    pub(super) async fn copy_from(&self, source: &CloneSource, cancel: &Cancel) -> Result<(), OperationFailed> {
        self.enter(ServerState::CreatingReplica);
        self.forget_version();
        let settings = self.settings();
        let conninfo = source
            .node
            .as_ref()
            .map(|node| ConnInfo::for_upstream(node, &settings.postgresql.authentication.replication, &settings.postgresql.database));
        let prepared = match conninfo {
            Some(conninfo) => Source {
                handover: self.hand_over(conninfo, self.known_version().await.unwrap_or_default()).await,
                fast_checkpoint: source.fast_checkpoint,
            },
            None => Source { handover: Handover::default(), fast_checkpoint: false },
        };
        let mut copied = false;
        for method in &source.methods {
            if cancel.is_cancelled() {
                break;
            }
            copied = match method {
                ReplicaMethod::BaseBackup(_) if source.node.is_none() => continue,
                ReplicaMethod::Custom { no_leader: false, .. } if source.node.is_none() => continue,
                ReplicaMethod::BaseBackup(options) => {
                    let copied = self.may_be_replaced(source.node.as_ref()).await && self.base_backup(&prepared, options, cancel).await;
                    if copied {
                        tracing::info!("replica has been created using basebackup");
                    }
                    copied
                }
                ReplicaMethod::Custom { name, command, no_params, keep_data, parameters, .. } => {
                    let method = Custom { name, command, no_params: *no_params, keep_data: *keep_data, parameters };
                    self.custom_copy(&prepared, &method, cancel).await
                }
            };
            if copied {
                break;
            }
        }
        self.enter(ServerState::Stopped);
        if !copied {
            return Err(OperationFailed(if cancel.is_cancelled() {
                "the copy was cancelled".to_owned()
            } else {
                "no method was able to make a copy".to_owned()
            }));
        }
        self.note_copy().await;
        self.after_restore().await;
        Ok(())
    }

    /// A data directory was made by somebody else: missing configuration is put back, and nothing must promote it.
    pub(super) async fn after_restore(&self) {
        self.forget_version();
        self.remove_rewind_mark().await;
        self.restore_backups().await;
        self.major().await;
        let (path, trigger) = (self.data_dir(), self.book().recovery_conf.get("promote_trigger_file").cloned());
        if let Err(error) = blocking(move || files::remove_trigger_file(&path, trigger.as_deref())).await {
            tracing::warn!("the promote trigger file could not be removed: {error}");
        }
    }

    /// Whether a copy of `node` may take the place of what is here, which may be the last copy of all: not if that node is gone.
    async fn may_be_replaced(&self, node: Option<&Upstream>) -> bool {
        let Some(node) = node else { return true };
        if self.is_data_directory_empty().await {
            return true;
        }
        let settings = self.settings();
        let target = self.upstream_target(node, &settings.postgresql.authentication.replication);
        let answers = knock(&target, Deadline::after(PROGRAM)).await == Readiness::Accepting;
        if !answers {
            tracing::error!("{} does not answer and cannot be copied: the data directory is left as it is", node.name);
        }
        answers
    }

    async fn base_backup(&self, source: &Source, options: &Value, cancel: &Cancel) -> bool {
        let version = self.known_version().await.unwrap_or_default();
        let options = options::basebackup(options, version);
        for error in &options.errors {
            tracing::error!("{error}");
        }
        let mut program = Program::new(self.program("pg_basebackup"))
            .arg(format!("--pgdata={}", shown(&self.data_dir())))
            .args(["-X", "stream"])
            .arg(format!("--dbname={}", source.handover.connstring))
            .arg(format!("--label={}", data_dir::LABEL))
            .args(&options.arguments)
            .patience(PATIENCE)
            .loud();
        // A spread checkpoint takes seconds on an idle cluster and minutes on a busy one. A brand new primary has nobody
        // whom a fast one could disturb.
        if source.fast_checkpoint && !options.arguments.iter().any(|option| option.starts_with("--checkpoint")) {
            program = program.arg("--checkpoint=fast");
        }
        program = source.handover.give_to(program);
        if cancel.is_cancelled() {
            return false;
        }
        for attempt in 1..=ATTEMPTS {
            if (attempt > 1 && self.has_other_data().await) || !self.empty_data_directory().await {
                return false;
            }
            let done = match select(pin!(program.run(cancel, None)), pin!(self.secure_label())).await {
                Either::Left((done, _)) => done,
                Either::Right(((), run)) => run.await,
            };
            match done {
                Ok(done) if done.success() => return true,
                Ok(done) => tracing::error!("Error when fetching backup: pg_basebackup exited with code={}", done.code()),
                Err(error) => tracing::error!("Error when fetching backup with pg_basebackup: {}", dcs_core::chain(&error)),
            }
            if attempt < ATTEMPTS && !cancel.is_cancelled() {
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
        // Half a copy must not be taken for a data directory.
        if !self.has_other_data().await {
            self.empty_data_directory().await;
        }
        false
    }

    /// Whether a cluster has appeared that `pg_basebackup` did not write, for example because a volume was mounted meanwhile.
    async fn has_other_data(&self) -> bool {
        let path = self.data_dir();
        let found = blocking(move || path.join("global/pg_control").is_file() && !data_dir::is_base_backup(&path)).await;
        if found {
            tracing::error!("the data directory now contains a cluster that is not this base backup: leaving it as it is");
        }
        found
    }

    /// Beside `pg_basebackup`, which brings nothing to disk before it has everything: sees to the label as soon as there is one.
    async fn secure_label(&self) {
        loop {
            tokio::time::sleep(LOOK_FOR_LABEL).await;
            let path = self.data_dir();
            match blocking(move || data_dir::secure_label(&path)).await {
                Ok(false) => {}
                Ok(true) => return,
                Err(error) => {
                    tracing::warn!("if the power is lost now, nobody may know that the copy is half made: {error}");
                    return;
                }
            }
        }
    }

    async fn custom_copy(&self, source: &Source, method: &Custom<'_>, cancel: &Cancel) -> bool {
        // What it runs may go on without the agent, unseen.
        if let Err(error) = self.take_word_back().await {
            tracing::error!("{error}");
            return false;
        }
        if method.keep_data {
            if !self.is_data_directory_empty().await {
                tracing::info!("Leaving data directory uncleaned");
            }
        } else if !self.empty_data_directory().await {
            return false;
        }
        let settings = self.settings();
        let data_dir = shown(&settings.postgresql.data_dir);
        let context = MethodContext { scope: &settings.scope, data_dir: &data_dir, connstring: &source.handover.connstring };
        let arguments = options::replica_method(method.command, method.parameters, method.no_params, context);
        let program = source.handover.give_to(Program::new(&method.command.program).args(arguments).patience(PATIENCE).loud());
        match program.run(cancel, None).await {
            Ok(done) if done.success() => {
                tracing::info!("replica has been created using {}", method.name);
                return true;
            }
            Ok(done) => tracing::error!(
                "Error creating replica using method {}: {} exited with code={}",
                method.name,
                method.command.program,
                done.code()
            ),
            Err(error) => {
                tracing::error!("Error creating replica using method {}: {}", method.name, dcs_core::chain(&error));
            }
        }
        if !method.keep_data {
            self.empty_data_directory().await;
        }
        false
    }

    async fn is_data_directory_empty(&self) -> bool {
        let path = self.data_dir();
        blocking(move || data_dir::is_empty(&path)).await.unwrap_or(false)
    }

    /// Removes what is in the way; false if it could not be removed.
    async fn empty_data_directory(&self) -> bool {
        if !self.is_data_directory_empty().await {
            return self.discard_data_directory().await.is_ok();
        }
        // There are no data any more that it could be about.
        self.remove_rewind_mark().await;
        true
    }

    pub(super) async fn discard_data_directory(&self) -> Result<(), OperationFailed> {
        if self.postmaster().await.is_some() {
            return Err(OperationFailed("the data directory of a running server is not removed".to_owned()));
        }
        self.state.send_modify(|local| local.role = Role::Uninitialized);
        let path = self.data_dir();
        let removed = blocking(move || data_dir::remove(&path).and_then(|()| rewind_mark::remove(&path))).await;
        self.after_removal();
        removed.map_err(|error| OperationFailed(format!("the data directory could not be removed: {error}")))
    }

    pub(super) async fn set_data_directory_aside(&self) -> Result<(), OperationFailed> {
        if self.postmaster().await.is_some() {
            return Err(OperationFailed("the data directory of a running server is not renamed".to_owned()));
        }
        let path = self.data_dir();
        let moved = blocking(move || data_dir::move_aside(&path).and_then(|()| rewind_mark::remove(&path))).await;
        self.after_removal();
        moved.map_err(|error| OperationFailed(format!("the data directory could not be renamed: {error}")))?;
        self.take_word_back().await
    }

    fn after_removal(&self) {
        self.forget_version();
        let mut book = self.book();
        book.stage = super::book::Stage::Normal;
        book.recovery = None;
    }
}
