//! The bodies of the background tasks.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState, Timeline};
use futures::FutureExt as _;
use tokio::sync::oneshot;

use super::{TaskContext, TaskEvent, TaskResult};
use crate::cancel::Cancel;
use crate::decide::divergence::discard::Discard;
use crate::decide::operator::restart::unfinished_promotion;
use crate::decide::state::action::{Rebuild, Task};
use crate::decide::sync::handoff::Data;
use crate::decide::sync::promotion::names_for_restart;
use crate::driver::fence::Fence;
use crate::driver::step_down::{Cause, Order, StepDown};
use crate::settings::{BootstrapSettings, SyncMode};
use crate::types::observation::Monitor;
use crate::types::server::{
    CloneSource, FollowPlan, OperationFailed, PromoteOutcome, RewindOutcome, StartOutcome, StopOutcome, StopRequest,
};
use crate::types::sync_names::PLACEHOLDER;

/// How long a new standby waits for its slot on the upstream before it starts anyway.
const SLOT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a new standby checks for its slot.
const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a new primary may take to switch WAL segments for its logical consumers.
const WAL_SWITCH_TIMEOUT: Duration = Duration::from_secs(2);
/// A promotion timeout that is longer than any WAL replay. The health checks detect a replay that hangs.
const UNLIMITED_REPLAY: Duration = Duration::from_secs(365 * 86_400);
/// How long a restart waits for a slow reload.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(60);
/// If `pre_promote` takes longer than this, an asynchronous cluster polls its members again before the promotion.
const SLOW_PRE_PROMOTE: Duration = Duration::from_secs(1);

/// Like `SLOW_PRE_PROMOTE`, but measured from the start of the cycle that won the election, which a slow store can prolong. It allows for
/// a peer poll that times out.
const SLOW_ELECTION: Duration = Duration::from_secs(4);

impl TaskContext {
    /// Runs `task`, and treats a panic as an ordinary failure. In a host that unwinds, the engine would otherwise wait for it forever.
    pub(super) async fn run_to_end(&self, task: Task) -> TaskResult {
        let failure = failure_result(&task);
        if let Ok(result) = AssertUnwindSafe(self.run(task)).catch_unwind().await {
            return result;
        }
        self.report_outcome(Err(OperationFailed("the task panicked".to_owned()))).await;
        // Only the task would have cleared its transitional state. If the server is running, the next observation corrects `Stopped`.
        let state = self.postgres.local().state;
        if state != ServerState::Running && !state.is_starting() {
            self.postgres.set_state(ServerState::Stopped);
        }
        failure
    }

    async fn run(&self, task: Task) -> TaskResult {
        match task {
            Task::Bootstrap => {
                TaskResult::Bootstrap(self.report_outcome(self.postgres.bootstrap(&self.bootstrap_settings(), &self.cancel).await).await)
            }
            Task::BootstrapStandbyLeader { source, follow } => {
                let name = match &source.node {
                    Some(remote) => format!("bootstrap clone from remote member {}", remote.name),
                    None => "bootstrap clone from the archive".to_owned(),
                };
                TaskResult::StandbyBootstrap(self.clone_node(&name, source, &follow).await)
            }
            Task::PostBootstrap => {
                let outcome = self.postgres.post_bootstrap(&self.bootstrap_settings(), &self.cancel).await;
                // The error quotes the arguments of `post_init`, which may be secrets, so it stays out of the journal.
                TaskResult::PostBootstrap(outcome.inspect_err(|error| tracing::error!("{error}")).is_ok())
            }
            Task::Clone { name, source, follow } => {
                TaskResult::Clone(self.is_still_empty().await && self.clone_node(&name, source, &follow).await)
            }
            Task::Reinitialize { reason, source, follow } => {
                if reason == Rebuild::Diverged
                    && let Err(result) = self.confirm_divergence(self.leader().await.as_ref(), Discard::Removal).await
                {
                    return result;
                }
                let held = self.drain_standby().await;
                if let Err(result) = self.confirm_data_is_redundant().await {
                    return result;
                }
                let request = StopRequest::immediate(self.settings.global.retry_timeout);
                if self.postgres.stop(request, None).await == StopOutcome::Failed {
                    tracing::error!("PostgreSQL could not be stopped; its data directory is left as it is");
                    return TaskResult::Clone(false);
                }
                drop(held);
                if !self.account_for_wal("reinitializing this node", None).await {
                    return TaskResult::Clone(false);
                }
                let from = source
                    .node
                    .as_ref()
                    .map_or_else(|| "bootstrap (without leader)".to_owned(), |node| format!("bootstrap from '{}'", node.name));
                TaskResult::Clone(self.clone_node(&from, source, &follow).await)
            }
            Task::StartPrimaryAfterFailure { .. } | Task::ResumePrimary if !self.may_be_primary() => {
                tracing::warn!("not starting as primary: the leader lock was not confirmed in time");
                TaskResult::Start(StartOutcome::Failed)
            }
            Task::StartPrimaryAfterFailure { timeout } => {
                TaskResult::Start(self.postgres.start(Role::Primary, timeout, &self.while_leading()).await)
            }
            Task::ResumePrimary => TaskResult::Start(self.postgres.start(Role::Primary, None, &self.while_leading()).await),
            Task::CrashRecovery => {
                TaskResult::CrashRecovery(self.report_outcome(self.postgres.single_user_recovery(&self.cancel).await).await)
            }
            Task::Rewind { source, checkpointed, accounted_for } => {
                if let Err(result) = self.confirm_divergence(Some(&source), Discard::Rewind).await {
                    return result;
                }
                if !accounted_for {
                    if !self.account_for_wal(&format!("rewinding to {}", source.name), Some(&source)).await {
                        return TaskResult::Rewind(RewindOutcome::NotYet("the divergent WAL could not be saved".to_owned()));
                    }
                    self.send_event(TaskEvent::WalAccountedFor(source.name.clone())).await;
                }
                let outcome = self.postgres.rewind(&source, checkpointed, &self.cancel).await;
                match &outcome {
                    RewindOutcome::NotYet(reason) => tracing::info!("{reason}"),
                    RewindOutcome::Refused(_) => return self.after_refused_rewind(&source).await,
                    RewindOutcome::Done | RewindOutcome::Failed => {}
                }
                TaskResult::Rewind(outcome)
            }
            Task::Follow { plan, .. } => TaskResult::Start(self.follow(&plan).await),
            Task::Promote { taken } => TaskResult::Promote(self.promote(taken).await),
            Task::Restart { .. } if self.would_start_primary_without_lock() => {
                tracing::warn!("not restarting: it would come up as a primary, and the leader lock was not confirmed in time");
                TaskResult::Start(StartOutcome::Failed)
            }
            Task::Restart { timeout } => TaskResult::Start(self.restart(timeout).await),
            Task::Stop => TaskResult::Stop(self.report_outcome(self.stop().await).await),
            Task::DemoteCluster { remote, leads } => TaskResult::Demote(self.demote_cluster(&remote, leads).await),
            Task::Demote { request, .. } => self.hand_over(&request).await,
            Task::CopyLogicalSlots { leader, slots } => TaskResult::CopySlots(self.copy_logical_slots(&leader, &slots).await),
        }
    }

    /// Sends an event to the loop. Returns `false` if the loop has exited.
    pub(in crate::driver) async fn send_event(&self, event: TaskEvent) -> bool {
        self.events.send((self.number, event)).await.is_ok()
    }

    /// Sends an event to the loop and waits for its reply.
    pub(in crate::driver) async fn request<T>(&self, event: impl FnOnce(oneshot::Sender<T>) -> TaskEvent) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.send_event(event(reply)).await;
        response.await.ok()
    }

    /// Whether the lease on the lock is valid for long enough to act on it. In maintenance mode no lease is needed.
    pub(super) fn may_be_primary(&self) -> bool {
        let lease = *self.lease.borrow();
        self.settings.global.pause || lease.is_some_and(|lease| self.clock.now() < Fence::stop_at(lease))
    }

    /// Returns a token that cancels a start as the primary, or a promotion, if the lease ends before the operation takes effect.
    pub(super) fn while_leading(&self) -> Cancel {
        let tools = self.clone();
        self.cancel.or_when(move || !tools.may_be_primary())
    }

    /// Whether starting the server would bring up a primary without the lock, typically after the fence has stopped it.
    fn would_start_primary_without_lock(&self) -> bool {
        matches!(self.postgres.local().role, Role::Primary | Role::Promoted | Role::Demoted) && !self.may_be_primary()
    }

    /// Presets `synchronous_standby_names` for a former primary that is restarted in maintenance mode. A new agent does not know the value.
    async fn preset_names_of_former_primary(&self) {
        let global = &self.settings.global;
        if global.synchronous_mode == SyncMode::Off {
            return;
        }
        if global.synchronous_mode_strict {
            self.postgres.preset_synchronous_names(PLACEHOLDER).await;
            return;
        }
        let Some(view) = self.executor.last_view() else { return };
        if view.sync.record.leader.as_ref() == Some(&self.me) {
            self.postgres.preset_synchronous_names(&names_for_restart(&self.me, &view.sync.record, global.synchronous_mode, false)).await;
        }
    }

    async fn restart(&self, timeout: Duration) -> StartOutcome {
        self.wait_for_settings().await;
        let local = self.postgres.local();
        if local.role == Role::Replica && local.state == ServerState::Running {
            self.executor.flush_standby(&self.cancel).await;
        }
        let _held = self.drain_standby().await;
        if self.cancel.is_cancelled() {
            return StartOutcome::Failed;
        }
        if let Some(reason) = self.obstacle_to_restart().await {
            tracing::warn!("not restarting: {reason}");
            return StartOutcome::Failed;
        }
        self.leave_sync_set(Data::Kept).await;
        if self.postgres.local().role == Role::Demoted {
            self.preset_names_of_former_primary().await;
        }
        let tools = self.clone();
        let cancel = self.cancel.or_when(move || tools.would_start_primary_without_lock());
        let holds_lock = self.postgres.local().role == Role::Primary;
        match self.step_down(Order { holds_lock, cancel, ..Cause::Restart(timeout).into() }).await.state {
            StepDown::Restarted(outcome) => outcome,
            _ => StartOutcome::Failed,
        }
    }

    /// Stops the server on request. A standby stays in the synchronous set, because `/sync` must still list the members with every commit.
    async fn stop(&self) -> Result<(), OperationFailed> {
        let local = self.postgres.local();
        let is_running_primary = local.role == Role::Primary && local.state == ServerState::Running;
        let _held = if is_running_primary { None } else { self.drain_standby().await };
        let outcome = self.step_down(Order { holds_lock: is_running_primary, cancel: self.cancel.clone(), ..Cause::Stop.into() }).await;
        if !outcome.state.has_stopped() {
            return Err(OperationFailed("PostgreSQL could not be stopped".to_owned()));
        }
        if is_running_primary && !outcome.is_clean {
            return Err(OperationFailed("PostgreSQL stopped without a shutdown checkpoint, and will empty its unlogged tables".to_owned()));
        }
        Ok(())
    }

    /// Returns why a former leader must not be restarted, based on its data directory. A restart would start it as a primary.
    async fn obstacle_to_restart(&self) -> Option<&'static str> {
        if !matches!(self.postgres.local().role, Role::Promoted | Role::Demoted) {
            return None;
        }
        let deadline = Deadline::after(self.settings.global.retry_timeout);
        let data_dir = self.postgres.observe(false, deadline).await.data_dir;
        let control = self.postgres.control_data(deadline).await.ok();
        unfinished_promotion(&data_dir, control.as_ref().map(|control| control.cluster_state.as_str()))
    }

    /// Waits until pending settings are applied, because a restart is usually requested to activate them.
    async fn wait_for_settings(&self) {
        let mut settled = self.settled.clone();
        tokio::select! {
            biased;
            _ = settled.wait_for(|settled| *settled) => {}
            () = self.cancel.cancelled() => {}
            () = tokio::time::sleep(SETTINGS_TIMEOUT) => tracing::warn!("restarting although new settings are still being applied"),
        }
    }

    fn bootstrap_settings(&self) -> BootstrapSettings {
        self.settings.bootstrap.clone().unwrap_or_default()
    }

    /// Reports a failure to the log and the journal. Returns whether `outcome` is a success.
    async fn report_outcome(&self, outcome: Result<(), OperationFailed>) -> bool {
        let Err(error) = outcome else { return true };
        tracing::error!("{error}");
        self.send_event(TaskEvent::Failing(error.to_string())).await;
        false
    }

    async fn clone_node(&self, name: &str, mut source: CloneSource, follow: &FollowPlan) -> bool {
        if source.methods.is_empty() {
            source.methods = self.settings.postgresql.create_replica_methods.clone();
        }
        let from = name.strip_prefix("bootstrap ").unwrap_or(name);
        if let Err(error) = self.postgres.as_ref().clone_from(&source, &self.cancel).await {
            tracing::error!("failed to bootstrap {from}: {error}");
            self.send_event(TaskEvent::Failing(error.to_string())).await;
            return false;
        }
        tracing::info!("bootstrapped {from}");
        self.send_event(TaskEvent::Cloned).await;
        self.wait_for_slot(follow).await;
        self.postgres.follow(follow, false, None, &self.cancel).await != StartOutcome::Failed
    }

    /// Waits until this node's slot exists on the upstream. Without it, the standby's first connection fails and it waits five seconds.
    async fn wait_for_slot(&self, plan: &FollowPlan) {
        let (Some(upstream), Some(slot)) = (&plan.upstream, &plan.slot) else {
            return;
        };
        let deadline = Deadline::after(SLOT_TIMEOUT);
        let mut has_logged = false;
        while !deadline.has_passed() && !self.cancel.is_cancelled() {
            if self.postgres.slot_exists_on(upstream, slot, deadline).await != Some(false) {
                return;
            }
            if !has_logged {
                has_logged = true;
                tracing::info!("waiting for replication slot {slot} on {}", upstream.name);
            }
            tokio::time::sleep(SLOT_POLL_INTERVAL).await;
        }
    }

    /// Starts or restarts the server as a standby. Fails if it was promoted since the decision, because its timeline was never compared.
    async fn follow(&self, plan: &FollowPlan) -> StartOutcome {
        let monitor = async || match self.postgres.local().state {
            ServerState::Running => self.postgres.observe(false, self.retry_deadline()).await.monitor,
            _ => Monitor::NotAsked,
        };
        // A standby that has lost its upstream does not wait for its readers: commits may be waiting for it.
        let (_held, seen) = match monitor().await {
            Monitor::Standby(own) if own.is_streaming() => (self.drain_routers().await, monitor().await),
            other => (None, other),
        };
        if matches!(seen, Monitor::Primary(_)) {
            self.report_outcome(Err(OperationFailed("not restarting as a standby: the server has been promoted".to_owned()))).await;
            return StartOutcome::Failed;
        }
        self.postgres.follow(plan, false, None, &self.cancel).await
    }

    async fn is_election_confirmed(&self) -> bool {
        tokio::select! {
            biased;
            confirmed = self.request(TaskEvent::ConfirmElection) => confirmed.is_some(),
            () = self.cancel.cancelled() => false,
        }
    }

    async fn promote(&self, taken: Option<Timeline>) -> PromoteOutcome {
        let began = self.clock.now();
        let mut ready = self.postgres.run_pre_promote(&self.cancel).await;
        let is_late = self.clock.now() > (began + SLOW_PRE_PROMOTE).min(self.cycle_started + SLOW_ELECTION);
        if ready && self.settings.global.synchronous_mode == SyncMode::Off && is_late {
            ready = self.is_election_confirmed().await;
        }
        let ready = ready && !self.cancel.is_cancelled();
        if !self.send_event(TaskEvent::PrePromote(ready)).await || !ready {
            return PromoteOutcome::Cancelled;
        }
        if let Some(taken) = taken {
            self.postgres.skip_timelines(taken, Deadline::after(self.settings.global.retry_timeout)).await;
        }
        if !self.may_be_primary() {
            tracing::warn!("not promoting: the leader lock was not confirmed in time");
            return PromoteOutcome::Cancelled;
        }
        // The loop can finish a slow promotion, but only this task skips WAL afterwards.
        let limit = if self.may_trail_consumers { UNLIMITED_REPLAY } else { self.settings.global.loop_wait };
        let outcome = self.postgres.promote(limit, &self.while_leading()).await;
        if outcome == PromoteOutcome::Promoted && self.may_trail_consumers {
            // A logical consumer skips the commits before the position that it reached on the old timeline. Leave a whole segment of
            // positions unused, to cover the WAL that the consumer received after the last published position.
            let deadline = Deadline::after(WAL_SWITCH_TIMEOUT);
            for _ in 0..2 {
                self.postgres.write_wal_marker(true, deadline).await;
            }
        }
        outcome
    }
}

fn failure_result(task: &Task) -> TaskResult {
    match task {
        Task::Bootstrap => TaskResult::Bootstrap(false),
        Task::BootstrapStandbyLeader { .. } => TaskResult::StandbyBootstrap(false),
        Task::PostBootstrap => TaskResult::PostBootstrap(false),
        Task::Clone { .. } | Task::Reinitialize { .. } => TaskResult::Clone(false),
        Task::StartPrimaryAfterFailure { .. } | Task::ResumePrimary | Task::Follow { .. } | Task::Restart { .. } => {
            TaskResult::Start(StartOutcome::Failed)
        }
        Task::Stop => TaskResult::Stop(false),
        Task::CrashRecovery => TaskResult::CrashRecovery(false),
        // Not `RewindOutcome::Failed`, which may cause the data directory to be removed.
        Task::Rewind { .. } => TaskResult::Rewind(RewindOutcome::NotYet("it did not finish".to_owned())),
        Task::Promote { .. } => TaskResult::Promote(PromoteOutcome::Failed),
        Task::Demote { .. } | Task::DemoteCluster { .. } => TaskResult::Demote(false),
        Task::CopyLogicalSlots { .. } => TaskResult::CopySlots(Vec::new()),
    }
}
