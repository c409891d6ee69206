//! Suspends the HA rules while an upgrade or a restore replaces the data.
//!
//! A suspended engine renews its lock, publishes its member key and stops a primary without the lock. It starts and promotes nothing. The
//! operation's record arrives in the same read as the lock, so no node can hold an election between a shutdown and its commit or rollback.

mod without_operator;

use std::sync::Arc;

use dcs_core::model::{ClusterView, MemberRecord, OperationKey, Role, ServerState};
use dcs_core::{Deadline, Error};
use tokio::sync::watch;

use super::Engine;
use super::step_down::{self, Cause, StepDown};
use crate::decide::events::Event;
use crate::types::observation::TaskKind;
use crate::types::operation::{FORMER_DATA, Record};
use crate::types::reinitialize::ReinitializeRefusal;

/// The task name that status output and refusal messages show during a suspension.
pub(super) const TASK: &str = "a cluster operation";

/// The reason why a parked node does not start PostgreSQL.
pub(super) const PARKED: &str = "the data predate the last upgrade or restore: PostgreSQL stays stopped until `quoratectl reinit`";

/// The status of this node's lock, as found by a cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockStatus {
    Renewed,
    NotHeld,
    /// The store has not responded.
    Unknown,
}

/// The state that the engine and the operation's task share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gate {
    /// Whether there is a task. Without one, the engine sets `applied`, `is_wanted` and `is_parked` itself.
    pub(crate) has_task: bool,
    /// Set by the task: the last cutover that the data reflect.
    pub(crate) applied: u64,
    /// Set by the task: whether it needs exclusive control of the server.
    pub(crate) is_wanted: bool,
    /// Set by the task: whether this node is parked, because its data are not the cluster's current data.
    pub(crate) is_parked: bool,
    /// Set by the task: whether it is unable to make the data startable.
    pub(crate) is_stuck: bool,
    /// Set by the task until the engine resumes: the state in which its step-down has left the server.
    pub(crate) stopped: Option<StepDown>,
    /// Set by the task until the engine resumes: whether the data were replaced, which makes the engine's state outdated.
    pub(crate) has_new_data: bool,
    /// Set by the engine: whether it is suspended and none of its work is running.
    pub(crate) is_granted: bool,
    /// Set by the engine: whether an operator has requested the reinitialization of this parked node.
    pub(crate) reinitialize: bool,
    /// Set by the engine: the operation record as last loaded.
    pub(crate) record: Record,
}

impl Gate {
    fn suspends(&self) -> bool {
        self.is_wanted || self.record.suspends(self.applied)
    }
}

/// Applies `change` to `gate`, and notifies the other side if the value has changed. Returns whether it has.
pub(crate) fn change_gate(gate: &watch::Sender<Gate>, change: impl FnOnce(&mut Gate)) -> bool {
    gate.send_if_modified(|gate| {
        let before = gate.clone();
        change(gate);
        *gate != before
    })
}

impl Engine {
    /// Reads the store, and adopts the view and the operation record.
    pub(super) async fn load(&mut self, deadline: Deadline) -> Result<Arc<ClusterView>, Error> {
        let (view, key) = self.dcs.load_with_operation(deadline).await?;
        self.adopt_record(&key, &view);
        Ok(self.adopt_view(view))
    }

    fn adopt_record(&mut self, key: &OperationKey, view: &ClusterView) {
        // No operation can advance on an unreadable record, so it must not stop failovers.
        change_gate(&self.operation.gate, |gate| gate.record = Record::read(key, view).unwrap_or_default());
        self.is_suspended();
    }

    /// Whether the HA rules are suspended. Starts a suspension if the gate requires one; only [`Engine::cycle_suspended`] ends it.
    pub(super) fn is_suspended(&mut self) -> bool {
        self.operation.suspended |= self.operation.gate.borrow().suspends();
        self.operation.suspended
    }

    pub(super) fn is_parked(&self) -> bool {
        self.operation.gate.borrow().is_parked
    }

    /// Marks a parked member in its member key, so that it gets no replication slot. Such a slot would retain WAL forever.
    pub(super) fn mark_if_parked(&self, record: &mut MemberRecord) {
        if self.is_parked() {
            record.other.insert(FORMER_DATA.to_owned(), true.into());
            record.tags.0.insert("nostream".to_owned(), true.into());
        }
    }

    /// Hands a request to reinitialize a parked node to the operation's task. Returns the reason if it is refused.
    pub(super) fn reinitialize_suspended(&self) -> Option<ReinitializeRefusal> {
        if self.is_parked() && !self.operation.gate.borrow().has_task {
            return Some(ReinitializeRefusal::Other(
                "this program cannot set former data aside: stop it, and move the data directory and its `.cutover` file away".into(),
            ));
        }
        if !self.is_parked() || self.operation.gate.borrow().record.active().is_some() {
            return Some(ReinitializeRefusal::Busy(TASK.to_owned()));
        }
        change_gate(&self.operation.gate, |gate| gate.reinitialize = true);
        None
    }

    /// Runs in place of a cycle's decision during a suspension.
    pub(super) async fn cycle_suspended(&mut self, lock: LockStatus) {
        self.schedule.wake_at = None;
        self.sync_monitor.watch_for(None);
        self.tasks.workers.abandon();
        self.report_health();
        // An interrupted rewind would leave unusable data.
        if self.tasks.job.as_ref().is_some_and(|job| job.describe().kind != TaskKind::Rewind) {
            self.cancel_task().await;
        }
        if self.server.is_none() {
            self.server = Some(Arc::new(self.postgres.observe(false, self.short_write()).await));
        }
        self.fence_suspended(lock).await;
        self.classify_data_without_task().await;
        self.operation.executor.send_replace(Some(self.executor()));
        let is_idle = self.tasks.job.is_none() && self.config.applying.is_none();
        let mut has_new_data = false;
        change_gate(&self.operation.gate, |gate| {
            self.operation.suspended = gate.suspends();
            gate.is_granted = self.operation.suspended && is_idle;
            if !self.operation.suspended {
                has_new_data = std::mem::take(&mut gate.has_new_data);
                gate.stopped = None;
            }
        });
        if !self.operation.suspended {
            return self.resume(has_new_data);
        }
        self.published.message = if self.is_parked() { PARKED.to_owned() } else { format!("{TASK} in progress") };
        tracing::info!("{}", self.published.message);
        if lock != LockStatus::Unknown {
            self.touch_member().await;
        }
    }

    async fn fence_suspended(&mut self, lock: LockStatus) {
        let local = self.postgres.local();
        let may_write = matches!(local.role, Role::Primary | Role::Promoted) && local.state != ServerState::Stopped;
        if lock == LockStatus::NotHeld && may_write {
            tracing::warn!("stopping this primary, because it does not hold the leader lock");
            self.step_down(Cause::LostLock.into()).await;
            return;
        }
        let Some(stopped) = self.operation.gate.borrow().stopped else { return };
        let cannot_start = self.is_parked() || self.operation.gate.borrow().is_stuck;
        let event = match lock {
            LockStatus::Renewed if cannot_start => step_down::Event::Yield(None),
            LockStatus::Renewed => return,
            LockStatus::Unknown if self.stop_at().is_some() => step_down::Event::StoreUnreachable,
            LockStatus::Unknown | LockStatus::NotHeld => step_down::Event::LockLost,
        };
        if self.continue_step_down(stopped, event).await == StepDown::Released {
            self.mark_demoted();
        }
    }

    fn mark_demoted(&self) {
        if matches!(self.postgres.local().role, Role::Primary | Role::Promoted) {
            self.postgres.set_role(Role::Demoted);
        }
    }

    /// Returns control of the server to the HA rules, which start it in the next cycle.
    fn resume(&mut self, has_new_data: bool) {
        self.operation.executor.send_replace(None);
        if has_new_data {
            self.report(Event::DataExchanged);
            self.store.saved_marker = None;
            self.config.unsaved_dynamic = true;
        }
        self.schedule.wake_at = Some(self.clock.now());
        if self.postgres.local().state != ServerState::Stopped {
            return;
        }
        if self.stop_at().is_some() {
            self.report(Event::HoldEnded);
        } else {
            self.mark_demoted();
        }
    }
}
