//! Executes a decision.

use std::sync::Arc;

use dcs_core::Deadline;
use dcs_core::model::Role;

use super::Engine;
use super::step_down::{Cause, Order};
use crate::cancel::Cancel;
use crate::decide::events::Event;
use crate::decide::state::action::{Command, Decision, DemoteKind, Task};
use crate::decide::{Follower, plan_without_upstream};
use crate::types::observation::Observation;
use crate::types::server::StopHook;
use crate::types::severity::Severity;

impl Engine {
    pub(super) async fn act(&mut self, decision: Decision, obs: &Observation) {
        let Decision { state, commands, task, message, wake_at, watch_members, sync_watch, journal, chores } = decision;
        self.adopt_decided(state);
        let lease = self.state.lease();
        self.update_lease_guards();
        self.clean_up_fence(&obs.server).await;
        self.update_takeover_timings();
        if !journal.is_empty() {
            // Record the decision first: a stop may take long, and an operator may ask why meanwhile.
            self.published.journal.append(journal, self.clock.wall());
            self.publish();
        }
        self.postgres.set_cluster_timeline(self.state.cluster_timeline());
        self.schedule.wake_at = wake_at;
        self.schedule.watch_members = watch_members;
        self.sync_monitor.watch_for(sync_watch);
        let owner = self.store.view.as_ref().and_then(|view| view.leader_name().map(ToString::to_string));
        tracing::info!("Lock owner: {}; I am {}", owner.as_deref().unwrap_or("None"), self.me);
        // Start the task before publishing the member key, so that the key reports it. All other commands run before the task.
        let (first, last): (Vec<Command>, Vec<Command>) =
            commands.into_iter().partition(|command| !matches!(command, Command::TouchMember));
        let demotes = first.iter().any(|command| matches!(command, Command::Demote(_) | Command::Kill));
        let cancels_task = first.contains(&Command::CancelTask);
        let cancels_promotion = self.is_promoting() && cancels_task;
        if demotes && cancels_task {
            // The demotion may precede the wait for the task, which must not start the server again in between.
            self.interrupt_task();
        }
        for command in first {
            // After a stall, these unconditional writes would overwrite those of a successor.
            let needs_lease =
                matches!(command, Command::WriteStatus(_) | Command::WriteFailsafe(_) | Command::WriteHistory(_) | Command::WriteConfig);
            if needs_lease && lease.is_some_and(|lease| !lease.is_valid(self.clock.now())) {
                tracing::warn!("skipping a write to the store: the lease of this cycle has expired");
                continue;
            }
            self.execute_command(command, obs).await;
        }
        self.tasks.workers.begin(&self.postgres, chores);
        let became_primary = matches!(self.postgres.local().role, Role::Primary | Role::Promoted);
        if cancels_promotion && !demotes && became_primary && !self.is_paused() {
            // The promotion request reached the server before the task was cancelled.
            self.demote(DemoteKind::ImmediateNoLock, obs).await;
        }
        if let Some(task) = task {
            // The task may bring up a primary. A restarted agent that still finds `pause` in its cache would leave that running.
            self.save_dynamic().await;
            self.save_marker_before_task(&obs.server).await;
            self.start_task(task, None);
        }
        let pause = if self.is_paused() { "PAUSE: " } else { "" };
        tracing::info!("{pause}{message}");
        self.published.message = message;
        self.update_lease_guards();
        if !last.is_empty() {
            self.touch_member().await;
        }
        self.save_store_marker(&obs.server).await;
    }

    async fn execute_command(&mut self, command: Command, obs: &Observation) {
        let (dcs, postgres) = (Arc::clone(&self.dcs), Arc::clone(&self.postgres));
        match command {
            Command::Log(severity, text) => log(severity, &text),
            Command::SetRole(role) => self.postgres.set_role(role),
            Command::SetState(state) => {
                self.count_crash(state);
                self.postgres.set_state(state);
            }
            Command::TouchMember => {
                self.touch_member().await;
            }
            Command::ForceRestart => {
                // A step-down with this cause sends no requests to the loop, so one `next` completes it.
                let mut running = self.executor().begin(Cause::InterruptRestart.into());
                self.while_renewing(running.next()).await;
            }
            Command::StopImmediately => {
                self.step_down(Cause::Interrupt.into()).await;
            }
            Command::Kill => {
                let released = self.kill_and_release().await;
                if !released {
                    self.report(Event::KillFailed(obs.cycle_started));
                }
                self.demote(if released { DemoteKind::ImmediateNoLock } else { DemoteKind::Immediate }, obs).await;
            }
            Command::Demote(kind) => self.demote(kind, obs).await,
            Command::CancelTask => {
                self.cancel_task().await;
            }
            Command::ReleaseLock(last_lsn) => self.yield_lock(&obs.server, last_lsn).await,
            Command::WriteInitialize(how, system_id) => {
                let outcome = self.write_while_renewing(dcs.initialize(how, system_id.as_str(), self.short_write())).await;
                log_failure("write the system identifier to the store", outcome);
            }
            Command::CancelInitialize => {
                // A leftover initialize key would prevent every node from bootstrapping this cluster.
                let deadline = self.store_deadline();
                log_failure("remove the initialize key", self.dcs.cancel_initialization(deadline).await);
            }
            Command::WriteConfig => {
                let document = self.config.dynamic.clone();
                let outcome = self.write_while_renewing(dcs.set_config(&document, None, self.short_write())).await;
                log_failure("write the configuration to the store", outcome);
            }
            Command::WriteStatus(status) => {
                let legacy = self.has_legacy_member();
                log_failure(
                    "write the status to the store",
                    self.write_while_renewing(dcs.write_status(&status, legacy, self.short_write())).await,
                );
            }
            Command::WriteFailsafe(map) => self.write_failsafe(map).await,
            Command::WriteHistory(history) => {
                let outcome = self.write_while_renewing(dcs.set_history(&history, self.short_write())).await;
                log_failure("write the timeline history to the store", outcome);
            }
            Command::Call(event) => self.postgres.call(event),
            Command::ResumeReplay => self.postgres.resume_replay(self.short_write()).await,
            Command::FollowByReload(plan) => {
                // Abandon a slow attempt: the next cycle compares the settings again.
                let deadline = self.deadline_before_renewal(self.clock.now());
                if let Err(timed_out) =
                    deadline.bound("follow another node", self.postgres.follow(&plan, true, None, &Cancel::never())).await
                {
                    tracing::warn!("{timed_out}; trying again in the next cycle");
                }
            }
            Command::MaintainSlots(plan) => {
                self.while_renewing(postgres.apply_slots(&plan, self.short_write())).await;
            }
            Command::TendLogicalSlots(work) => self.tasks.workers.maintain_slots(&self.postgres, work),
            Command::EnforceFeedback(on) => self.enforce_feedback(on).await,
            Command::CheckpointAfterPromotion => self.checkpoint_after_promotion(),
            Command::WriteWalRecord => self.write_wal_record(false),
            Command::SwitchWalSegment => self.write_wal_record(true),
            Command::EndWalReceiver => self.postgres.end_wal_receiver().await,
            Command::Nudge => self.postgres.nudge().await,
            Command::MoveDataDirectoryAside => self.move_data_aside().await,
            Command::DisableWatchdog => self.disarm_watchdog(&obs.server).await,
            Command::Exit(reason) => self.exit = Some(reason),
        }
    }

    /// Whether any member is older than Patroni 2.1.0. Such members read the leader's position from a separate key.
    fn has_legacy_member(&self) -> bool {
        let Some(view) = &self.store.view else { return false };
        view.members.iter().filter_map(|member| member.record.version_parts()).any(|version| version.as_slice() < [2, 1, 0].as_slice())
    }

    /// Demotes this node within the cycle. A graceful demotion runs as a background task instead.
    async fn demote(&mut self, kind: DemoteKind, obs: &Observation) {
        tracing::info!("Demoting self ({})", kind.as_str());
        let order = match kind {
            DemoteKind::Offline => Order { hook: StopHook::RunUntil(self.store_deadline()), ..Cause::LostStore.into() },
            DemoteKind::Immediate => Cause::Unfit.into(),
            DemoteKind::ImmediateNoLock => Cause::LostLock.into(),
        };
        if !self.step_down(order).await.has_stopped() {
            tracing::error!("PostgreSQL could not be stopped; keeping the leader key until it is");
            return;
        }
        // Reload the view, because the one used for the decision may not show the current leader. Without the store, the leader is unknown.
        let view = match kind {
            DemoteKind::Offline => None,
            _ => self.dcs.load(Deadline::after(self.settings.global.retry_timeout)).await.ok(),
        };
        if view.is_some() && self.state.must_compare(obs.rewind_policy) {
            // The data may have diverged: the next cycle compares the histories before it starts the server.
            self.schedule.next_run = self.clock.now();
            self.dcs.wake();
            return;
        }
        let plan = view.map_or_else(plan_without_upstream, |view| Follower::of(&self.settings).plan(&view));
        // If a cancelled task is still running, a later cycle finds the server stopped and starts it.
        if self.start_task(Task::Follow { name: "starting after demotion", plan }, None) {
            self.report(Event::RestartingAsStandby);
        }
    }

    /// Runs CHECKPOINT in the background. Other members can rewind from this node afterwards.
    fn checkpoint_after_promotion(&mut self) {
        if self.tasks.checkpoint.is_some() {
            return;
        }
        let postgres = Arc::clone(&self.postgres);
        self.tasks.checkpoint = Some(tokio::spawn(async move { postgres.checkpoint(&Cancel::never()).await }));
    }

    /// Writes a WAL record in the background, with a deadline and at most one at a time.
    fn write_wal_record(&mut self, in_new_segment: bool) {
        if self.tasks.wal_record.as_ref().is_some_and(|record| !record.is_finished()) {
            return;
        }
        let (postgres, deadline) = (Arc::clone(&self.postgres), self.within_lease(self.short_write()));
        self.tasks.wal_record = Some(tokio::spawn(async move {
            if in_new_segment {
                postgres.write_wal_marker(true, deadline).await;
            }
            postgres.write_wal_record(deadline).await;
        }));
    }

    pub(super) fn on_checkpoint(&mut self, done: bool) {
        if done && self.postgres.local().role == Role::Primary {
            self.report(Event::CheckpointedAfterPromotion);
        }
    }
}

fn log(severity: Severity, text: &str) {
    match severity {
        Severity::Debug => tracing::debug!("{text}"),
        Severity::Info => tracing::info!("{text}"),
        Severity::Warning => tracing::warn!("{text}"),
        Severity::Error => tracing::error!("{text}"),
    }
}

/// Logs a failed write, which the next cycle retries.
fn log_failure<T, E: std::error::Error>(action: &str, outcome: Result<T, E>) {
    if let Err(error) = outcome {
        tracing::error!("could not {action}: {}", dcs_core::chain(&error));
    }
}
