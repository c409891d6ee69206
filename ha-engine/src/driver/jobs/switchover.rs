//! The task of a switchover or a manual failover: a step-down, and then a start as a standby or as the primary.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{FailoverRequest, Role};
use dcs_core::{Deadline, Renewal};

use super::{TaskContext, TaskEvent, TaskResult};
use crate::decide::journal::{Record, Rule};
use crate::driver::Engine;
use crate::driver::step_down::{Cause, Order, StepDown};

/// The interval between attempts to reach the store.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl TaskContext {
    pub(super) async fn hand_over(&self, request: &FailoverRequest) -> TaskResult {
        let is_primary = self.settings.global.standby_cluster.is_none();
        let cause = if is_primary && request.leader.is_some() { Cause::Switchover } else { Cause::Failover };
        let outcome = self.step_down(Order { request: request.clone(), cancel: self.cancel.clone(), ..cause.into() }).await;
        let obstacle = outcome.obstacle.as_deref();
        match outcome.state {
            StepDown::Refused => {
                self.abort(request, obstacle.unwrap_or("the task was cancelled").to_owned()).await;
                TaskResult::SwitchoverAborted
            }
            StepDown::HoldingLock { .. } => self.resume(request, obstacle.unwrap_or("the primary did not shut down cleanly")).await,
            // The server may have WAL that its successor lacks. The next cycle compares their histories before it starts the server.
            StepDown::Released if cause == Cause::Switchover && !outcome.is_clean && !self.settings.global.pause => {
                TaskResult::Demote(true)
            }
            StepDown::Released => {
                // A start in recovery would empty the unlogged tables, and this node may have to lead again.
                if cause == Cause::Switchover && outcome.is_release_pending && self.wait_for_store().await {
                    return TaskResult::Demote(true);
                }
                if cause == Cause::Switchover {
                    self.yield_to_promotion().await;
                }
                self.follow_next_leader().await;
                TaskResult::Demote(true)
            }
            _ => {
                tracing::error!("PostgreSQL could not be stopped; keeping the leader key");
                TaskResult::Demote(false)
            }
        }
    }

    /// Waits for at most `ttl` until the store responds, and returns whether it did. Returns `false` immediately in maintenance mode, where
    /// no later cycle would start the server.
    async fn wait_for_store(&self) -> bool {
        let deadline = Deadline::after(self.settings.global.ttl);
        while !self.settings.global.pause && !deadline.has_passed() && !self.cancel.is_cancelled() {
            if self.dcs.load(deadline.at_most(self.settings.global.retry_timeout)).await.is_ok() {
                return true;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        false
    }

    /// Reports the aborted switchover to the loop. Returns whether this node may run as the primary.
    async fn abort(&self, request: &FailoverRequest, reason: String) -> bool {
        self.request(|reply| TaskEvent::AbortSwitchover(request.clone(), reason, reply)).await == Some(true)
    }

    /// Starts the stopped server as the primary again, on the same timeline.
    async fn resume(&self, request: &FailoverRequest, reason: &str) -> TaskResult {
        let may_resume = self.abort(request, format!("{reason}; {} stays the primary", self.me)).await;
        if !may_resume || !self.may_be_primary() || self.cancel.is_cancelled() {
            self.postgres.set_role(Role::Demoted);
            return TaskResult::Demote(true);
        }
        self.postgres.start(Role::Primary, None, &self.while_leading()).await;
        TaskResult::SwitchoverAborted
    }
}

impl Engine {
    /// Reports why a switchover was aborted and clears its request. Returns whether the lock is renewed and the watchdog is armed.
    pub(super) async fn abort_switchover(&mut self, request: &FailoverRequest, reason: &str) -> bool {
        let action = if request.leader.is_some() { "switchover" } else { "failover" };
        let message = format!("{action} is not possible: {reason}");
        tracing::warn!("{message}");
        self.note(Record::new(Rule::RequestImpossible, message).fact("reason", reason));
        let Ok(view) = self.load_view(self.clock.now()).await else { return self.is_paused() };
        if !self.lock_is_mine() || !matches!(self.renew(&view).await, Ok(Renewal::Renewed(_))) {
            return false;
        }
        let dcs = Arc::clone(&self.dcs);
        if let Some(key) = view.failover.as_ref().filter(|key| key.request == *request)
            && let Err(error) =
                self.write_while_renewing(dcs.set_failover(&FailoverRequest::default(), Some(&key.revision), self.short_write())).await
        {
            tracing::error!("could not clear the failover key: {}", error.chain());
        }
        // A standby leader accepts no writes, and runs without the watchdog.
        self.is_paused() || self.settings.global.standby_cluster.is_some() || self.guards.watchdog.activate(self.store_deadline()).await
    }
}
