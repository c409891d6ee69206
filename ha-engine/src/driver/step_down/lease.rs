//! The loop's part of a step-down. No other code releases the lock or disarms the fence.

use dcs_core::model::{Lsn, Role};
use dcs_core::{Deadline, Error};

use super::executor::Progress;
use super::machine::{self, Command, Event, LeaseCommand, StepDown};
use super::policy::{Cause, Policy};
use super::{Order, Request};
use crate::decide::events;
use crate::decide::journal::{Record, Rule};
use crate::driver::Engine;
use crate::driver::fenced::Fenced;
use crate::types::observation::{Postmaster, ServerObservation, StoreFailed};

/// A release of the lock that the store has not confirmed.
#[derive(Clone, Copy, Debug)]
pub(in crate::driver) struct PendingRelease {
    /// The position for `/status`.
    last_lsn: Option<Lsn>,
}

impl Engine {
    /// Runs a step-down within the cycle. The loop renews nothing meanwhile.
    pub(in crate::driver) async fn step_down(&mut self, order: Order) -> StepDown {
        let mut running = self.executor().begin(order);
        loop {
            match running.next().await {
                Progress::Request(request) => self.serve_step_down(request).await,
                Progress::Ended(outcome) => return outcome.state,
            }
        }
    }

    pub(in crate::driver) async fn serve_step_down(&mut self, request: Request) {
        match request {
            Request::Note(message) => self.note(Record::new(Rule::Effect, message)),
            Request::ArchiverStopped(next) => self.report(events::Event::ArchiverStopped(next)),
            Request::KeepSlots(slots) => self.report(events::Event::ConsumersDisconnected(slots)),
            Request::Lease(command, reply) => {
                self.end_lease(command).await;
                // The task may have been cancelled.
                let _ = reply.send(self.store.pending_release.is_none());
            }
        }
    }

    /// Continues a step-down whose server has stopped and whose node has kept its lease.
    pub(in crate::driver) async fn continue_step_down(&mut self, state: StepDown, event: Event) -> StepDown {
        let StepDown::HoldingLock { proof } = state else { return state };
        let (state, commands) = machine::holding(proof, event);
        for command in commands {
            match command {
                Command::Lease(command) => self.end_lease(command).await,
                Command::DisarmWatchdog(proof) => self.guards.watchdog.disable(proof).await,
                other => tracing::error!("BUG: {other:?} was ordered for a stopped server"),
            }
        }
        state
    }

    /// Releases the lock, after an immediate shutdown unless the server is known to accept no writes.
    pub(in crate::driver) async fn yield_lock(&mut self, server: &ServerObservation, position: Option<Lsn>) {
        let state = match self.confirm_fenced(server).await {
            Some(proof) => StepDown::HoldingLock { proof },
            None => {
                tracing::warn!("PostgreSQL may still accept writes: stopping it before the leader lock is released");
                self.step_down(Cause::Interrupt.into()).await
            }
        };
        if server.postmaster == Postmaster::None && state.has_stopped() {
            self.executor().list_after_earlier_stop().await;
        }
        if self.continue_step_down(state, Event::Yield(position)).await != StepDown::Released {
            tracing::error!("PostgreSQL could not be stopped; keeping the leader key until it is");
        }
    }

    /// Kills a server that may be hung. Returns whether the lock was released.
    pub(in crate::driver) async fn kill_and_release(&mut self) -> bool {
        if self.interrupt_task() {
            // The task may be blocked on the server, or be launching a postmaster. Only a kill after the task has ended proves fencing.
            let limit = Policy::of(Cause::Hang, &self.settings.global).timeout.unwrap_or_default();
            self.postgres.fence(Deadline::after(limit)).await;
            self.cancel_task().await;
        }
        let is_released = self.step_down(Cause::Hang.into()).await == StepDown::Released;
        if is_released {
            self.touch_member().await;
        }
        is_released
    }

    async fn end_lease(&mut self, command: LeaseCommand) {
        match command {
            LeaseCommand::Release(proof, position) => self.release_lock(position, proof).await,
            LeaseCommand::Drop(proof) => {
                self.report(events::Event::LeaseDropped);
                self.guards.fence.disarm(proof);
            }
        }
    }

    /// Releases the lock and disarms the fence.
    async fn release_lock(&mut self, last_lsn: Option<Lsn>, fenced: Fenced) {
        // Another node can take the lock before the store's response arrives, so stop reporting the lease first.
        self.report(events::Event::LeaseDropped);
        self.publish();
        if self.guards.work.is_running() {
            // The wait may outlast the watchdog's timeout.
            self.guards.watchdog.disable(fenced).await;
            if !self.guards.work.ended(Deadline::after(self.guards.work_until.saturating_since(self.clock.now()))).await {
                tracing::error!("work in `while_primary` has not stopped by the end of the lease: it blocks its thread or is not polled");
            }
        }
        if let Err(error) = self.send_release(last_lsn).await {
            tracing::error!("could not release the leader key: {}", error.chain());
        }
        self.guards.fence.disarm(fenced);
        self.store.view = None;
        self.store.view_loaded_at = None;
        self.publish();
    }

    /// Sends the release to the store. The release stays pending until the store confirms it.
    async fn send_release(&mut self, last_lsn: Option<Lsn>) -> Result<(), Error> {
        self.store.pending_release = Some(PendingRelease { last_lsn });
        let was_held = self.dcs.release_leader(last_lsn, Deadline::after(self.settings.global.retry_timeout)).await?;
        self.store.pending_release = None;
        self.guards.exclusion.lock().let_go();
        tracing::info!("{}", if was_held { "Leader key released" } else { "not releasing the leader key: this node does not hold it" });
        Ok(())
    }

    /// Repeats a release whose outcome is unknown. A view that still names this node proves nothing, because the deletion may be in flight.
    pub(in crate::driver) async fn complete_release(&mut self) -> Result<(), StoreFailed> {
        let Some(PendingRelease { last_lsn }) = self.store.pending_release else { return Ok(()) };
        self.send_release(last_lsn).await.map_err(|error| self.store_failed(&error))?;
        if self.clock.now() < self.guards.work_until {
            self.report(events::Event::ReleasedLate);
        }
        Ok(())
    }

    // ---- without a stop ----------------------------------------------------------------------------------------------

    /// Kills orphaned backends, and disarms the fence of a node that has no lease and cannot commit. Runs before a decision takes effect.
    pub(in crate::driver) async fn clean_up_fence(&self, server: &ServerObservation) {
        let primary = matches!(self.postgres.local().role, Role::Primary | Role::Promoted);
        let disarm = self.guards.fence.may_be_armed() && self.state.lease().is_none() && !primary;
        let crashed = server.postmaster == Postmaster::None && self.tasks.job.is_none();
        if (disarm || crashed)
            && let Some(fenced) = self.confirm_fenced(server).await
            && disarm
        {
            self.guards.fence.disarm(fenced);
        }
    }

    pub(in crate::driver) fn disarm_fence_if_paused(&self) {
        if let Some(proof) = Fenced::by_pause(&self.settings.global) {
            self.guards.fence.disarm(proof);
        }
    }

    /// Disarms the watchdog unless `server` may commit.
    pub(in crate::driver) async fn disarm_watchdog(&self, server: &ServerObservation) {
        if let Some(proof) = self.confirm_fenced(server).await {
            self.guards.watchdog.disable(proof).await;
        }
    }

    /// Disarms the guards of an agent that exits without stopping the server. Outside maintenance mode, a server that may commit
    /// keeps its guards.
    pub(in crate::driver) async fn disarm_for_exit(&self) {
        let proof = match &self.server {
            Some(server) => self.confirm_fenced(server).await,
            None => Fenced::by_pause(&self.settings.global),
        };
        if let Some(proof) = proof {
            self.guards.watchdog.disable(proof).await;
            self.guards.fence.disarm(proof);
        }
    }
}
