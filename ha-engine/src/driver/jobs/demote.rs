//! Runs a [step-down](crate::driver::step_down) as a task, and starts the former leader as a standby.

use std::time::Duration;

use dcs_core::model::Role;
use dcs_core::{Deadline, Interest, MemberInterest};

use super::{TaskContext, TaskEvent};
use crate::decide::journal::{Record, Rule};
use crate::decide::sync::may_be_needed_for_commits;
use crate::decide::{Follower, Verdict, plan_without_upstream, verdict};
use crate::driver::step_down::{Cause, Order, Outcome, Progress, StepDown};
use crate::routers::Drained;
use crate::types::server::FollowPlan;

/// How long the old primary waits for a new leader before it starts as a standby without an upstream.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the old primary may delay its start so that it does not slow down the successor's promotion.
const PROMOTION_TIMEOUT: Duration = Duration::from_millis(500);

impl TaskContext {
    /// Runs a step-down in this task. The loop continues to renew the lock meanwhile.
    pub(super) async fn step_down(&self, order: Order) -> Outcome {
        let mut running = self.executor.begin(order);
        loop {
            match running.next().await {
                Progress::Request(request) => self.send_event(TaskEvent::StepDown(request)).await,
                Progress::Ended(outcome) => return outcome,
            };
        }
    }

    /// Drains the routers before a planned stop. They hold their clients until the result is dropped and a primary accepts writes.
    pub(super) async fn drain_routers(&self) -> Option<Drained> {
        let drained = self.executor.drain(&self.cancel).await?;
        self.send_event(TaskEvent::Note(Record::new(Rule::Effect, drained.to_string()))).await;
        Some(drained)
    }

    /// Like `drain_routers`, but does nothing on a primary, whose stop must not be delayed.
    pub(super) async fn drain_standby(&self) -> Option<Drained> {
        if self.postgres.local().role == Role::Primary { None } else { self.drain_routers().await }
    }

    /// Stops the primary of a cluster that becomes a standby cluster, and restarts it as a standby. Returns whether PostgreSQL stopped.
    ///
    /// With WAL archiving, the remote cluster may depend on the archive alone. All WAL, including the shutdown checkpoint, is then archived
    /// without a time limit, and this node keeps the lock. Otherwise the lock goes to a member that has all WAL.
    pub(super) async fn demote_cluster(&self, remote: &FollowPlan, leads: bool) -> bool {
        tracing::info!("Demoting self (demote-cluster)");
        let archives = self.postgres.archives_wal().await;
        let cause = if archives { Cause::ArchivedStandbyCluster } else { Cause::StandbyCluster };
        let outcome = self.step_down(Order { holds_lock: leads, cancel: self.cancel.clone(), ..cause.into() }).await;
        if !outcome.state.has_stopped() {
            tracing::error!("PostgreSQL could not be stopped; keeping the leader key");
            return false;
        }
        if !archives {
            tracing::info!("Not archiving latest checkpoint WAL file. Archiving is not configured.");
        } else if let Err(error) = self.postgres.archive_shutdown_checkpoint(&self.cancel).await {
            tracing::error!("Failed to archive WAL file with the shutdown checkpoint: {error}");
        }
        if self.needs_rewind(remote).await {
            // Do not start on a history that the remote cluster does not share: the next cycle rewinds it.
            return true;
        }
        if outcome.state == StepDown::Released || !leads {
            self.follow_next_leader().await;
        } else if !self.cancel.is_cancelled() {
            self.postgres.follow(remote, false, None, &self.cancel).await;
        }
        true
    }

    /// Whether the local data is known to have diverged from the remote member, and can be rewound.
    async fn needs_rewind(&self, remote: &FollowPlan) -> bool {
        let Some(upstream) = remote.upstream.as_ref().filter(|_| self.settings.postgresql.use_pg_rewind) else { return false };
        let compared = async {
            self.postgres.observe_divergence(upstream, self.retry_deadline()).await.inspect_err(|reason| tracing::info!("{reason}"))
        };
        self.postgres.can_rewind().await && compared.await.is_ok_and(|facts| verdict(&facts) == Verdict::Need)
    }

    pub(super) fn retry_deadline(&self) -> Deadline {
        Deadline::after(self.settings.global.retry_timeout)
    }

    /// Waits briefly until the next leader is promoted and has run its checkpoint, unless its commits may need this node. A standby that
    /// connects earlier fetches the current WAL segment once per timeline, while clients wait for that server.
    pub(super) async fn yield_to_promotion(&self) {
        let (global, deadline) = (&self.settings.global, Deadline::after(PROMOTION_TIMEOUT));
        while !deadline.has_passed() && !self.cancel.is_cancelled() {
            let Ok(view) = self.dcs.load(self.retry_deadline()).await else { return };
            let leader = view.leader_member().filter(|leader| leader.name != self.me).map(|leader| &leader.record);
            let is_promoted =
                leader.is_some_and(|record| record.role() == Some(Role::Primary) && record.checkpoint_after_promote != Some(false));
            if is_promoted || may_be_needed_for_commits(&view.members, global, &self.me) {
                return;
            }
            self.dcs.wait(Interest { members: MemberInterest::Any, ..Interest::LOCK }, deadline.remaining()).await;
        }
    }

    /// Starts as a standby of the new leader, or without an upstream if no leader appears in time.
    pub(super) async fn follow_next_leader(&self) {
        let deadline = Deadline::after(NEW_LEADER_TIMEOUT);
        let mut plan = plan_without_upstream();
        while !self.cancel.is_cancelled() {
            if let Ok(view) = self.dcs.load(self.retry_deadline()).await {
                plan = Follower::of(&self.settings).plan(&view);
                // The successor has cleared the request and lost the lock again. This node must take part in the next election.
                let has_request = view.failover.as_ref().is_some_and(|key| !key.request.is_empty());
                if view.is_unlocked() && !has_request && self.settings.global.standby_cluster.is_none() {
                    break;
                }
                // Without a leader, members of a standby cluster would follow the remote cluster.
                if plan.upstream.as_ref().is_some_and(|upstream| !upstream.remote || !view.is_unlocked()) {
                    break;
                }
            }
            if deadline.has_passed() {
                break;
            }
            self.dcs.wait(Interest::FOLLOWER, deadline.remaining().min(Duration::from_secs(1))).await;
        }
        if !self.cancel.is_cancelled() {
            self.postgres.follow(&plan, false, None, &self.cancel).await;
        }
    }
}
