//! Backups, and the cluster operations that replace the data: a major upgrade, a return to the previous version, and a point-in-time restore.
//!
//! The agents coordinate through one record in the store, which also holds the state of the cluster's [`Backups`]. An [`Operator`] beside
//! each engine runs that node's share. An engine without one starts and promotes nothing while an operation forbids that.

mod archiver;
mod backup;
mod cutover;
mod disk;
mod local;
mod repository;
mod restore;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
mod upgrade;

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use async_trait::async_trait;
use bytes::Bytes;
use dcs_core::Deadline;
use dcs_core::model::{ClusterView, Revision};
use serde_json::{Map, Value};
use tokio::sync::Notify;

pub use self::backup::{BackupStatus, RecoveryState};
use self::cutover::runner;
use self::disk::Ledger;
use self::disk::{Disk, Work};
use self::local::progress::Progress;
pub use self::repository::catalogue::expiry::{Expiry, LastSound};
pub use self::repository::catalogue::report::{BackupState, ListedBackup, RepositoryReport, Window};
use self::repository::own_repository::RepositoryState;
use self::restore::source::Attempt;
use self::upgrade::Prepared;
use crate::cancel::{Cancel, CancelSource};
use crate::driver::handle::EngineHandle;
use crate::driver::operation::{Gate, change_gate};
use crate::postgres::LocalPostgres;
use crate::postgres::process::recent_lines::RecentLines;
use crate::settings::{EffectiveSettings, GlobalConfig, Membership, OperationSettings};
pub use crate::types::backup::{Backup, BackupReason, Backups, Rehearsal};
pub use crate::types::operation::request::{Assessment, RecoveryTarget, Request};
use crate::types::operation::{Cutover, Record};
pub use crate::types::operation::{FORMER_DATA, Operation, Phase};
#[doc(hidden)]
pub use crate::types::zoned_time::{ZonedTime, in_utc_with_age};

/// The services that an [`Operator`] needs from its agent.
#[async_trait]
pub trait Host: Send + Sync + fmt::Debug {
    /// Returns this node's settings, as last reloaded.
    fn settings(&self) -> OperationSettings;

    /// Sends `POST /operation/ROUTE` to the agent at `api_url`, and returns the status and the body of its response.
    async fn post(&self, api_url: &str, route: &str, body: &Value, limit: Duration) -> Result<(u16, Bytes), String>;

    /// Returns this node's settings as they would be with the dynamic configuration `document`. Only a recovery from a backup needs them.
    ///
    /// # Errors
    ///
    /// Returns a message if the document cannot be used. The default implementation always fails.
    fn preview(&self, _document: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, String> {
        Err("this program does not implement `Host::preview`".to_owned())
    }

    /// Returns whether this node has been a member of a cluster. If it has, it does not create a cluster from a backup again.
    async fn membership(&self) -> Membership {
        Membership::Unrecorded
    }
}

/// The reason why a request was not carried out.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The request is invalid, or the cluster's state does not allow it.
    #[error("{0}")]
    Invalid(String),
    /// The request conflicts with the state of the current operation.
    #[error("{0}")]
    Conflict(String),
    /// Another operation is in progress.
    #[error("{0}")]
    Busy(String),
    /// The request for files has no valid token.
    #[error("no standby of a running upgrade has this token")]
    Denied,
    /// The store or the disk has failed. A write may have been applied.
    #[error("{0}")]
    Failed(String),
}

impl From<anyhow::Error> for Refusal {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(format!("{error:#}"))
    }
}

/// Runs this node's share of cluster operations and backups.
#[derive(Debug)]
pub struct Operator {
    engine: EngineHandle,
    disk: Arc<dyn Disk>,
    backups: Arc<dyn repository::port::Tool>,
    /// The concrete type behind `disk`, which creates a lost cluster from its backup. The simulation never loses a whole cluster.
    node: Option<Arc<Node>>,
    recovery: Mutex<Option<RecoveryState>>,
    readings: backup::Readings,
    host: Arc<dyn Host>,
    hold: runner::Hold,
    wake: Notify,
    stop: CancelSource,
}

/// The local files that operations work on, and the ledger that records the changes.
#[derive(Debug)]
struct Node {
    postgres: Arc<LocalPostgres>,
    ledger: Mutex<Ledger>,
    /// Held while the upgrade rehearsal's directory is in use.
    rehearsal: tokio::sync::Mutex<()>,
    progress: Progress,
    prepared: tokio::sync::Mutex<Option<Prepared>>,
    /// The logical slots without a consumer that the last check has listed as losses. An upgrade may lose only these slots.
    expendable_slots: Mutex<Vec<String>>,
    backup_output: Arc<RecentLines>,
    own_repository: RepositoryState,
    last_recovery: Mutex<Option<Attempt>>,
}

/// The result of one read of the store.
#[derive(Debug)]
struct Loaded {
    view: ClusterView,
    record: Record,
    revision: Option<Revision>,
}

impl Loaded {
    fn operation(&self) -> Result<&Operation> {
        self.record.operation.as_ref().context("the store has lost the operation")
    }

    fn cutover(&self) -> Result<&Cutover> {
        self.record.cutover.as_ref().context("the record has no cutover")
    }
}

impl Operator {
    /// Reads this node's marker file and creates the operator. Call it before the engine starts, and [`Operator::run`] afterwards.
    ///
    /// # Errors
    ///
    /// Returns a message if the marker file cannot be read. The agent must not start in that case.
    pub async fn open(engine: EngineHandle, postgres: Arc<LocalPostgres>, host: Arc<dyn Host>) -> Result<Self, String> {
        let settings = host.settings();
        let node = Arc::new(Node::open(postgres, &settings).await?);
        // PostgreSQL needs pgBackRest's configuration as soon as it starts. The agent reports a failure later, and retries.
        if let Some(repository) = &settings.repository {
            let _ = node.pgbackrest(repository).await;
        }
        Ok(Self { node: Some(Arc::clone(&node)), ..Self::with_disk(node, engine, host) })
    }

    fn with_disk<D: Disk + repository::port::Tool + 'static>(disk: Arc<D>, engine: EngineHandle, host: Arc<dyn Host>) -> Self {
        let backups = Arc::clone(&disk);
        change_gate(&engine.gate, |gate| copy_ledger_to_gate(&*disk, gate));
        let hold = runner::Hold::default();
        Self {
            engine,
            disk,
            backups,
            node: None,
            recovery: Mutex::default(),
            readings: Default::default(),
            host,
            hold,
            wake: Notify::new(),
            stop: CancelSource::new(),
        }
    }

    /// Cancels the running step, after which [`Operator::run`] returns. The engine must keep running until then.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    fn me(&self) -> &str {
        self.engine.me.as_str()
    }

    fn config(&self) -> GlobalConfig {
        self.engine.snapshot().settings.global.clone()
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(self.engine.snapshot().settings.global.retry_timeout)
    }

    fn update_gate(&self, change: impl FnOnce(&mut Gate)) {
        if change_gate(&self.engine.gate, change) {
            self.engine.wake();
        }
    }

    /// Passes the ledger to the engine. This also ends a step's [suspension](Self::suspend), unless the ledger forbids a start.
    fn publish_ledger(&self) {
        self.update_gate(|gate| copy_ledger_to_gate(&*self.disk, gate));
    }

    /// Asks the engine to suspend itself, and waits until the running step has exclusive control of the server.
    async fn suspend(&self, cancel: &Cancel) -> Result<()> {
        self.update_gate(|gate| gate.is_wanted = true);
        let mut gate = self.engine.gate.subscribe();
        until_cancelled(cancel, async { drop(gate.wait_for(|gate| gate.is_granted).await) }).await
    }

    async fn load(&self) -> Result<Loaded> {
        let (view, key) = self.engine.dcs.load_with_operation(self.deadline()).await?;
        self.engine.wake_if_changed(&view);
        Ok(Loaded { record: Record::read(&key, &view).map_err(anyhow::Error::msg)?, view, revision: key.revision })
    }

    /// Writes the record of `loaded`. Returns `false` if the stored record has changed since it was read.
    async fn store(&self, loaded: &Loaded) -> Result<bool> {
        let text = serde_json::to_string(&loaded.record)?;
        Ok(self.engine.dcs.set_operation(&text, loaded.revision.as_ref(), self.deadline()).await?.is_applied())
    }

    /// Applies `change` to the stored record. Tries at least once and retries until cancelled, so `change` must be idempotent.
    async fn write(&self, cancel: &Cancel, change: impl Fn(&mut Loaded) -> Result<()> + Sync) -> Result<Loaded> {
        loop {
            let written = match self.load().await {
                Ok(mut loaded) => {
                    change(&mut loaded)?;
                    self.store(&loaded).await.map(|is_applied| is_applied.then_some(loaded))
                }
                Err(error) => Err(error),
            };
            let delay = match written {
                Ok(Some(loaded)) => return Ok(loaded),
                Ok(None) => Duration::from_millis(fastrand::u64(2..20)),
                Err(error) => {
                    tracing::warn!("cluster operation: {error:#}");
                    Duration::from_secs(1)
                }
            };
            until_cancelled(cancel, tokio::time::sleep(delay)).await?;
        }
    }

    /// Applies `change` to the operation `id`, if that is the current operation.
    async fn update(&self, id: u64, cancel: &Cancel, change: impl Fn(&mut Operation) + Sync) -> Result<Loaded> {
        self.write(cancel, |loaded| {
            loaded.record.change_operation(id, self.engine.clock.wall(), &change);
            Ok(())
        })
        .await
    }

    /// Moves `operation` to `phase` and applies `change`, unless the stored phase has changed in the meantime.
    async fn advance(&self, operation: &Operation, phase: Phase, work: Work<'_>, change: impl Fn(&mut Operation) + Sync) -> Result<()> {
        let advance = |stored: &mut Operation| {
            if stored.phase == operation.phase {
                stored.phase = phase;
                change(stored);
            }
        };
        self.update(operation.id, work.cancel, advance).await.map(drop)
    }
}

fn copy_ledger_to_gate(disk: &dyn Disk, gate: &mut Gate) {
    let ledger = disk.ledger();
    gate.has_task = true;
    gate.applied = ledger.applied;
    gate.is_wanted = ledger.forbids_start();
    gate.is_parked = ledger.parked;
}

/// Runs `work` until it completes or `cancel` fires. `work` must be safe to drop.
async fn until_cancelled<T>(cancel: &Cancel, work: impl Future<Output = T>) -> Result<T> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => Err(anyhow!("cancelled")),
        done = work => Ok(done),
    }
}
