//! Suspends the HA rules while a [cluster operation](crate::operation) exchanges the data.
//!
//! A suspended engine renews its lock, publishes its member key and stops a primary without the lock. It starts and promotes nothing. The
//! operation's record arrives in the same read as the lock, so no node can hold an election between a shutdown and its commit or rollback.

use std::sync::Arc;

use dcs_core::model::{ClusterView, MemberRecord, OperationKey, Role, ServerState};
use dcs_core::{Deadline, Error};
use tokio::sync::watch;

use super::Engine;
use super::step_down::{self, Cause, StepDown};
use crate::decide::events::Event;
use crate::types::observation::TaskKind;
use crate::types::operation::{FORMER_DATA, Record};

/// What the status and the refusals call a suspension.
pub(super) const TASK: &str = "a cluster operation";

/// Why a parked node does not start.
pub(super) const PARKED: &str = "the data predate the last upgrade or restore: PostgreSQL stays stopped until `quoratectl reinit`";

/// What a cycle has learned about this node's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockStatus {
    Renewed,
    NotHeld,
    /// The store has not responded.
    Unknown,
}

/// What the engine and the operation's task tell each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gate {
    /// From the task: the last cutover that the data reflect. Without a task, the engine ignores operations.
    pub(crate) applied: Option<u64>,
    /// From the task: it needs the server to itself.
    pub(crate) is_wanted: bool,
    /// From the task: the data are not the cluster's.
    pub(crate) is_parked: bool,
    /// From the task: it cannot make the data startable.
    pub(crate) is_stuck: bool,
    /// From the task, until the engine resumes: how it has stopped the server.
    pub(crate) stopped: Option<StepDown>,
    /// From the task, until the engine resumes: what the engine remembers is about other data.
    pub(crate) has_new_data: bool,
    /// From the engine: it is suspended, and none of its work is running.
    pub(crate) is_granted: bool,
    /// From the engine: an operator has asked to reinitialize this parked node.
    pub(crate) reinitialize: bool,
    /// From the engine: the record as last loaded.
    pub(crate) record: Record,
}

impl Gate {
    fn suspends(&self) -> bool {
        self.is_wanted || self.applied.is_some_and(|applied| self.record.suspends(applied))
    }
}

/// Changes `gate`, and notifies the other side of a difference.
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
        self.take_record(&key, &view);
        Ok(self.take_view(view))
    }

    fn take_record(&mut self, key: &OperationKey, view: &ClusterView) {
        // No operation can advance on an unreadable record, so it must not stop failovers.
        change_gate(&self.operation.gate, |gate| gate.record = Record::read(key, view).unwrap_or_default());
        self.is_suspended();
    }

    /// Only [`Engine::cycle_suspended`] ends a suspension.
    pub(super) fn is_suspended(&mut self) -> bool {
        self.operation.suspended |= self.operation.gate.borrow().suspends();
        self.operation.suspended
    }

    pub(super) fn is_parked(&self) -> bool {
        self.operation.gate.borrow().is_parked
    }

    /// A parked member needs no replication slot, which would keep WAL forever.
    pub(super) fn mark_if_parked(&self, record: &mut MemberRecord) {
        if self.is_parked() {
            record.other.insert(FORMER_DATA.to_owned(), true.into());
            record.tags.0.insert("nostream".to_owned(), true.into());
        }
    }

    /// Hands a request to reinitialize a parked node to the operation's task. Returns the reason if it is refused.
    pub(super) fn reinitialize_suspended(&self) -> Option<String> {
        if !self.is_parked() || self.operation.gate.borrow().record.active().is_some() {
            return Some(format!("{TASK} already in progress"));
        }
        change_gate(&self.operation.gate, |gate| gate.reinitialize = true);
        None
    }

    /// Replaces a cycle's decision.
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
            self.give_up_role();
        }
    }

    fn give_up_role(&self) {
        if matches!(self.postgres.local().role, Role::Primary | Role::Promoted) {
            self.postgres.set_role(Role::Demoted);
        }
    }

    /// Returns the server to the rules, which start it in the next cycle.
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
            self.give_up_role();
        }
    }
}
