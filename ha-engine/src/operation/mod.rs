//! Cluster operations, which replace the cluster's data: a major upgrade, the way back from it, and a point-in-time restore.
//!
//! ```text
//!   preparing ─► ready ─► confirmed ─► stopping ─► converting ─► installing ─► committed ─► starting ─► finishing ─► done
//!   └──────────────────────────────── rolled back ◄────────────────────────┘
//! ```
//!
//! The agents coordinate through one record in the store. Each reads it, chooses its `next` step, carries that out and reports it. A client
//! only starts, confirms and watches. The HA rules know nothing of this: the engine is suspended from `stopping` until a node's data reflect
//! the outcome, and then starts, elects and clones as usual.
//!
//! The same record holds the state of the cluster's [`Backups`], which a second task takes on the primary.

mod attempts;
mod backup_task;
mod backup_tool;
mod catalogue;
mod catch_up;
mod checkpoint;
mod disk;
mod local;
mod next;
mod plan;
mod requests;
mod runner;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
mod steps;
#[cfg(test)]
mod tests;
mod transfer;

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

pub use self::backup_task::{BackupStatus, RecoveryState};
pub use self::catalogue::expiry::{Expiry, LastSound};
pub use self::catalogue::report::{BackupState, ListedBackup, RepositoryReport, Window};
use self::disk::{Disk, Work};
use self::local::Node;
use crate::cancel::{Cancel, CancelSource};
use crate::driver::handle::EngineHandle;
use crate::driver::operation::{Gate, change_gate};
use crate::postgres::LocalPostgres;
use crate::settings::{EffectiveSettings, GlobalConfig, Membership, OperationSettings};
pub use crate::types::backup::{Backup, BackupReason, Backups, Rehearsal};
pub use crate::types::operation::request::{Assessment, RecoveryTarget, Request};
use crate::types::operation::{Cutover, Record};
pub use crate::types::operation::{FORMER_DATA, Operation, Phase};
#[doc(hidden)]
pub use crate::types::zoned_time::{ZonedTime, in_utc_with_age};

/// What an [`Operator`] needs from its agent.
#[async_trait]
pub trait Host: Send + Sync + fmt::Debug {
    /// This node's settings, as last reloaded.
    fn settings(&self) -> OperationSettings;

    /// Sends `POST /operation/ROUTE` to the agent at `api_url`, and returns the status and the body of its response.
    async fn post(&self, api_url: &str, route: &str, body: &Value, limit: Duration) -> Result<(u16, Bytes), String>;

    /// This node's settings as they would be with the dynamic configuration `document`. Only a recovery from a backup needs them.
    ///
    /// # Errors
    ///
    /// The message for a document that cannot be used. The default always fails.
    fn preview(&self, _document: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, String> {
        Err("this program does not implement `Host::preview`".to_owned())
    }

    /// Whether this node has been a member. It then does not create a cluster from a backup again.
    async fn membership(&self) -> Membership {
        Membership::Unrecorded
    }
}

/// Why a request was not carried out.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The request is invalid, or the cluster is not fit for it.
    #[error("{0}")]
    Invalid(String),
    /// The state of the current operation forbids it.
    #[error("{0}")]
    Conflict(String),
    /// The request for files has no valid token.
    #[error("no standby of a running upgrade has this token")]
    Denied,
    /// The store or the disk has failed. A write may have happened.
    #[error("{0}")]
    Failed(String),
}

impl From<anyhow::Error> for Refusal {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(format!("{error:#}"))
    }
}

/// One node's part in cluster operations.
#[derive(Debug)]
pub struct Operator {
    engine: EngineHandle,
    disk: Arc<dyn Disk>,
    backups: Arc<dyn backup_tool::Tool>,
    /// The same, for pgBackRest's repositories. The simulation has none.
    node: Option<Arc<Node>>,
    recovery: Mutex<Option<RecoveryState>>,
    readings: backup_task::Readings,
    host: Arc<dyn Host>,
    hold: runner::Hold,
    wake: Notify,
    stop: CancelSource,
}

/// One read of the store.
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
    /// Call it before the engine starts, and [`Operator::run`] afterwards.
    ///
    /// # Errors
    ///
    /// The message for a marker file that cannot be read. The agent must not start then.
    pub async fn open(engine: EngineHandle, postgres: Arc<LocalPostgres>, host: Arc<dyn Host>) -> Result<Self, String> {
        let settings = host.settings();
        let node = Arc::new(Node::open(postgres, &settings).await?);
        // PostgreSQL needs pgBackRest's configuration from its start on. The agent reports a failure, and tries again.
        if let Some(repository) = &settings.repository {
            let _ = node.pgbackrest(repository).await;
        }
        Ok(Self { node: Some(Arc::clone(&node)), ..Self::on(node, engine, host) })
    }

    fn on<D: Disk + backup_tool::Tool + 'static>(disk: Arc<D>, engine: EngineHandle, host: Arc<dyn Host>) -> Self {
        let backups = Arc::clone(&disk);
        change_gate(&engine.gate, |gate| show_ledger(&*disk, gate));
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

    /// Cancels the running step, after which [`Operator::run`] returns. The engine must run until then.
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

    fn tell_engine(&self, change: impl FnOnce(&mut Gate)) {
        if change_gate(&self.engine.gate, change) {
            self.engine.wake();
        }
    }

    /// Also ends a step's [suspension](Self::suspend), unless the files are in mid-exchange.
    fn publish_ledger(&self) {
        self.tell_engine(|gate| show_ledger(&*self.disk, gate));
    }

    /// Waits until the engine leaves the server to the running step.
    async fn suspend(&self, cancel: &Cancel) -> Result<()> {
        self.tell_engine(|gate| gate.is_wanted = true);
        let mut gate = self.engine.gate.subscribe();
        until_cancelled(cancel, async { drop(gate.wait_for(|gate| gate.is_granted).await) }).await
    }

    async fn load(&self) -> Result<Loaded> {
        let (view, key) = self.engine.dcs.load_with_operation(self.deadline()).await?;
        self.engine.wake_if_changed(&view);
        Ok(Loaded { record: Record::read(&key, &view).map_err(anyhow::Error::msg)?, view, revision: key.revision })
    }

    /// Writes the record of `loaded`. Returns `false` if the stored one has changed since the read.
    async fn store(&self, loaded: &Loaded) -> Result<bool> {
        let text = serde_json::to_string(&loaded.record)?;
        Ok(self.engine.dcs.set_operation(&text, loaded.revision.as_ref(), self.deadline()).await?.is_applied())
    }

    /// Applies `change` to the stored record. It tries once, and then until it is cancelled, so `change` must be idempotent.
    async fn write(&self, cancel: &Cancel, change: impl Fn(&mut Loaded) -> Result<()> + Sync) -> Result<Loaded> {
        loop {
            let written = match self.load().await {
                Ok(mut loaded) => {
                    change(&mut loaded)?;
                    self.store(&loaded).await.map(|is_applied| is_applied.then_some(loaded))
                }
                Err(error) => Err(error),
            };
            let pause = match written {
                Ok(Some(loaded)) => return Ok(loaded),
                Ok(None) => Duration::from_millis(fastrand::u64(2..20)),
                Err(error) => {
                    tracing::warn!("cluster operation: {error:#}");
                    Duration::from_secs(1)
                }
            };
            until_cancelled(cancel, tokio::time::sleep(pause)).await?;
        }
    }

    /// Applies `change` to the operation `id`, if that is the current one.
    async fn update(&self, id: u64, cancel: &Cancel, change: impl Fn(&mut Operation) + Sync) -> Result<Loaded> {
        self.write(cancel, |loaded| {
            loaded.record.change_operation(id, self.engine.clock.wall(), &change);
            Ok(())
        })
        .await
    }

    /// Moves `operation` to `phase` and applies `change`, unless it has left its phase meanwhile.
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

fn show_ledger(disk: &dyn Disk, gate: &mut Gate) {
    let ledger = disk.ledger();
    gate.applied = Some(ledger.applied);
    gate.is_wanted = ledger.bars_start();
    gate.is_parked = ledger.parked;
}

/// Runs `work`, which must be safe to drop.
async fn until_cancelled<T>(cancel: &Cancel, work: impl Future<Output = T>) -> Result<T> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => Err(anyhow!("cancelled")),
        done = work => Ok(done),
    }
}
