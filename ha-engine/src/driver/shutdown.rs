//! Graceful shutdown of the agent.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::Role;
use dcs_core::{Deadline, Renewal};

use super::Engine;
use super::handle::Command;
use super::polling::{MAX_POLL_INTERVAL, PEER_TIMEOUT};
use super::step_down::{Cause, Event, Order, Progress, Request, StepDown};
use crate::decide::election::facts::Election;
use crate::decide::election::successors::Successors;
use crate::decide::role::handover::{self, SlowExit};
use crate::decide::state::action::{AtExit, ExitReason};

impl Engine {
    /// Prepares the exit after a fatal error, and stops PostgreSQL if the reason requires it. Returns `false` if that stop has failed.
    pub(super) async fn prepare_fatal_exit(&mut self, exit: &ExitReason) -> bool {
        match exit.postgres {
            AtExit::GoesOn => {
                self.disarm_for_exit().await;
                true
            }
            AtExit::IsShutDown => self.shut_down().await,
            AtExit::IsStopped => {
                let state = self.step_down(Cause::Interrupt.into()).await;
                self.continue_step_down(state, Event::LockLost).await.has_stopped()
            }
        }
    }

    /// Shuts down in this order: background work, PostgreSQL, the lock, the member key. Returns `false` if the stop has failed.
    pub(super) async fn shut_down(&mut self) -> bool {
        self.cancel_task().await;
        // After a failed load there is no view, but this node may still hold the lock.
        let holds_lock = self.lock_is_mine() || self.state.lease().is_some();
        if self.is_paused() {
            tracing::info!("Leader key is not deleted and Postgresql is not stopped due paused state");
            self.disarm_for_exit().await;
            return true;
        }
        if self.state.is_bootstrapping() {
            return self.abandon_bootstrap().await;
        }
        if !holds_lock {
            self.leave_sync_set().await;
        }
        if !self.stop_for_exit(holds_lock).await.has_stopped() {
            let watchdog = if self.guards.watchdog.is_running() { " Leaving watchdog running." } else { "" };
            tracing::error!("PostgreSQL shutdown failed, leader key not removed.{watchdog}");
            return false;
        }
        self.touch_stopped_member().await;
        true
    }

    /// Stops the server before the agent exits. No more cycles run, so this renews the lock and monitors the server's health meanwhile.
    async fn stop_for_exit(&mut self, holds_lock: bool) -> StepDown {
        let mut running = self.executor().begin(Order { holds_lock, ..Cause::Shutdown.into() });
        let view = self.store.view.clone();
        let granted = self.state.lease().map_or(Duration::MAX, |lease| lease.valid_until().saturating_since(lease.sent_at()));
        let mut renewals = tokio::time::interval(self.settings.global.loop_wait.min(granted / 3).max(MAX_POLL_INTERVAL));
        let mut renews = holds_lock;
        let mut health = self.prober.subscribe();
        let began = self.clock.now();
        let mut retry_at = began;
        loop {
            tokio::select! {
                biased;
                progress = running.next() => match progress {
                    Progress::Request(request) => {
                        let is_release = matches!(request, Request::Lease(..));
                        self.serve_step_down(request).await;
                        // A quorum election waits while the member key shows a primary, and the shutdown may continue for minutes.
                        if is_release && matches!(running.state(), StepDown::Exiting(_)) {
                            self.touch_member().await;
                        }
                    }
                    Progress::Ended(outcome) => return outcome.state,
                },
                // Keep the lock during a stop that takes longer than `ttl`.
                _ = renewals.tick(), if renews => {
                    let is_undecided = matches!(running.state(), StepDown::Stopping { .. } | StepDown::AwaitingSuccessor { .. });
                    if is_undecided && let Some(view) = &view && self.renew(view).await == Ok(Renewal::Lost) {
                        renews = false;
                        running.signal(Event::LockLost).await;
                    }
                }
                // Other commands are dropped, so their senders get `EngineGone`.
                Some(command) = self.mailbox.recv() => {
                    if matches!(command, Command::Shutdown) && renews {
                        tracing::warn!("received a second shutdown request: no longer renewing the leader lock");
                        renews = false;
                    }
                }
                Ok(()) = health.changed() => {
                    if self.clock.now() < retry_at {
                        continue;
                    }
                    let waited = self.clock.now().saturating_since(began);
                    let Some(event) = self.escalate(running.state(), holds_lock, waited).await else { continue };
                    let needs_kill = holds_lock && matches!(event, Event::LockLost);
                    if needs_kill && !self.kill_and_release().await {
                        // The failed kill itself triggers the next health verdict, so delay the retry.
                        retry_at = self.clock.now() + self.settings.global.loop_wait;
                        continue;
                    }
                    renews = false;
                    running.signal(event).await;
                }
            }
        }
    }

    /// Returns the event that ends a stalled shutdown, if one is due. Before [`Event::LockLost`], a lock holder must kill its server.
    async fn escalate(&mut self, state: StepDown, holds_lock: bool, waited: Duration) -> Option<Event> {
        let (StepDown::Stopping { end, .. } | StepDown::AwaitingSuccessor { end, .. }) = state else { return None };
        let has_sessions = matches!(state, StepDown::Stopping { proof: None, .. });
        let health = self.report_health();
        self.poll_peer_health().await;
        let step = handover::slow_exit(&health, end.is_some(), waited, self.settings.global.ttl);
        let is_due = match step {
            SlowExit::Wait => false,
            SlowExit::Release => holds_lock && !has_sessions,
            SlowExit::Replace => self.has_healthy_successor().await,
            SlowExit::Kill => true,
        };
        if !is_due {
            return None;
        }
        tracing::warn!("PostgreSQL does not shut down: {}", health.summary());
        Some(if step == SlowExit::Release { Event::Yield(None) } else { Event::LockLost })
    }

    async fn has_healthy_successor(&self) -> bool {
        let Some(view) = &self.store.view else { return false };
        let election = Election::new(view, &self.settings.global, &self.settings.scope);
        let successors = Successors::of(election, &self.me, self.timeline_as_primary(), None);
        let reports = self.peers.reports(&successors.targets, Deadline::after(PEER_TIMEOUT)).await;
        successors.ready(&reports, successors.election.last_lsn).iter().any(|name| self.state.is_peer_healthy(name))
    }

    /// Undoes an unfinished bootstrap, so that another node can create the cluster. Returns whether the server has stopped.
    async fn abandon_bootstrap(&mut self) -> bool {
        tracing::info!("removing initialize key after failed attempt to bootstrap the cluster");
        let stopped = self.step_down(Cause::Interrupt.into()).await;
        let deadline = Deadline::after(self.settings.global.retry_timeout);
        if let Err(error) = self.dcs.cancel_initialization(deadline).await {
            tracing::error!("could not remove the initialize key: {}", error.chain());
        }
        self.move_data_aside().await;
        stopped.has_stopped()
    }

    /// Moves the data directory aside and publishes that this node is empty, because no node bootstraps while another member has data.
    pub(super) async fn move_data_aside(&mut self) {
        if let Err(error) = self.postgres.move_data_directory_aside().await {
            tracing::error!("could not move the data directory aside: {error}");
        }
        self.postgres.set_role(Role::Uninitialized);
        self.touch_member().await;
    }

    async fn touch_stopped_member(&mut self) {
        let deadline = Deadline::after(self.settings.global.retry_timeout);
        let server = self.postgres.observe(false, deadline).await;
        self.server = Some(Arc::new(server));
        self.is_leaving_sync_set = false;
        self.touch_member().await;
    }
}
