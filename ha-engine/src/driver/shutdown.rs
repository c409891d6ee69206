//! Graceful shutdown of the agent.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::Role;
use dcs_core::{Deadline, Renewal};
use tokio::sync::mpsc;

use super::Engine;
use super::fenced::Fenced;
use super::handle::Command;
use super::polling::{INTERVAL, PEER, Polling};
use crate::decide::election::facts::Election;
use crate::decide::election::successors::Successors;
use crate::decide::role::handover::{self, SlowExit};
use crate::decide::state::action::{AtExit, ExitReason};
use crate::types::server::{ShutdownPosition, StopEvent, StopOutcome, StopRequest};

impl Engine {
    /// Exits, and first stops PostgreSQL if the reason requires it. Returns `false` if that stop has failed.
    pub(super) async fn leave(&mut self, exit: &ExitReason) -> bool {
        let fenced = match exit.postgres {
            AtExit::GoesOn => match self.server.clone() {
                Some(server) => self.confirm_fenced(&server).await,
                None => None,
            },
            AtExit::IsShutDown => return self.shut_down().await,
            AtExit::IsStopped => Fenced::by_stop(self.stop_immediately().await),
        };
        // A server that may still commit keeps its guards.
        if let Some(fenced) = fenced {
            self.guards.watchdog.disable(fenced).await;
            self.guards.fence.disarm(fenced);
        }
        fenced.is_some() || matches!(exit.postgres, AtExit::GoesOn)
    }

    /// Shuts down in this order: background work, PostgreSQL, the lock, the member key. Returns `false` if the stop has failed.
    pub(super) async fn shut_down(&mut self) -> bool {
        self.cancel_task().await;
        if let Some(paused) = Fenced::by_pause(&self.settings.global) {
            tracing::info!("Leader key is not deleted and Postgresql is not stopped due paused state");
            self.guards.watchdog.disable(paused).await;
            self.guards.fence.disarm(paused);
            return true;
        }
        if self.state.is_bootstrapping() {
            return self.abandon_bootstrap().await;
        }
        let view = self.store.view.clone();
        // After a failed load there is no view, but this node may still hold the lock.
        let leads = self.lock_is_mine() || self.state.lease().is_some();
        if !leads {
            self.leave_sync_duty().await;
        }
        let request = StopRequest::fast(self.settings.global.stop_timeout());
        let (events, mut heard) = mpsc::channel(4);
        let postgres = Arc::clone(&self.postgres);
        let mut stop = tokio::spawn(async move { postgres.stop(request, Some(events)).await });
        let mut released = false;
        let (mut shut_down_at, mut sessions_gone) = (None, None);
        let mut listening = true;
        let mut renewing = true;
        let (known, settings, peers) = (view.clone().unwrap_or_default(), Arc::clone(&self.settings), Arc::clone(&self.peers));
        let successors =
            Successors::of(Election::new(&known, &settings.global, &settings.scope), &self.me, self.timeline_as_primary(), None);
        let mut polling = Polling::new(&*peers, &successors.targets);
        let granted = self.state.lease().map_or(Duration::MAX, |lease| lease.valid_until().saturating_since(lease.sent_at()));
        let mut renewals = tokio::time::interval(self.settings.global.loop_wait.min(granted / 3).max(INTERVAL));
        let (mut health, mut stalled, began) = (self.prober.subscribe(), false, self.clock.now());
        let outcome = loop {
            tokio::select! {
                // Renewals and commands take priority over polls.
                biased;
                outcome = &mut stop => break outcome.unwrap_or(StopOutcome::Failed),
                event = heard.recv(), if listening => match event {
                    Some(event @ StopEvent::ShutDown(position)) => shut_down_at = Some((position, Fenced::by_event(event))),
                    Some(event @ StopEvent::BackendsGone) => self.guards.watchdog.disable(*sessions_gone.insert(Fenced::by_event(event))).await,
                    None => listening = false,
                },
                // Keep the lock during a stop that takes longer than `ttl`.
                _ = renewals.tick(), if leads && !released && renewing => {
                    if let Some(view) = &view && self.renew(view).await == Ok(Renewal::Lost) {
                        // Another member may lead now, so this server must acknowledge no more commits.
                        released = true;
                        self.stop_immediately().await;
                    }
                }
                // Other requesters get `EngineGone`.
                Some(command) = self.mailbox.recv() => {
                    if matches!(command, Command::Shutdown) && renewing {
                        tracing::warn!("received a second shutdown request: no longer renewing the leader lock");
                        renewing = false;
                    }
                }
                Ok(()) = health.changed(), if !stalled && !released => {
                    let (health, waited) = (self.report_health(), self.clock.now().saturating_since(began));
                    self.poll_peer_health().await;
                    let step = handover::slow_exit(&health, shut_down_at.is_some(), waited, settings.global.ttl);
                    let kills = step == SlowExit::Kill || (step == SlowExit::Replace && self.has_healthy_successor(&successors).await);
                    let fenced = sessions_gone.or(shut_down_at.map(|(_, fenced)| fenced)).filter(|_| leads && step == SlowExit::Release);
                    stalled = kills || fenced.is_some();
                    released = stalled && self.stop_waiting(leads, fenced, shut_down_at.map(|(end, _)| end)).await;
                }
                reports = polling.next(), if leads && !released && shut_down_at.is_some() => {
                    if let Some((end, fenced)) = shut_down_at.filter(|(end, _)| !successors.ready(reports, end.checkpoint_end).is_empty()) {
                        self.postgres.set_role(Role::Demoted);
                        self.release_lock(Some(end.final_lsn), fenced).await;
                        released = true;
                    }
                }
            }
        };
        match (outcome, Fenced::by_stop(outcome)) {
            (StopOutcome::Stopped(position), Some(fenced)) => {
                self.guards.watchdog.disable(fenced).await;
                self.guards.fence.disarm(fenced);
                if leads && !released {
                    self.release_lock(position.map(|position| position.final_lsn), fenced).await;
                }
                self.touch_stopped_member().await;
                true
            }
            _ => {
                let watchdog = if self.guards.watchdog.is_running() { " Leaving watchdog running." } else { "" };
                tracing::error!("PostgreSQL shutdown failed, leader key not removed.{watchdog}");
                false
            }
        }
    }

    async fn has_healthy_successor(&self, successors: &Successors<'_>) -> bool {
        let reports = self.peers.reports(&successors.targets, Deadline::after(PEER)).await;
        successors.ready(&reports, successors.election.last_lsn).iter().any(|name| self.state.is_peer_healthy(name))
    }

    /// Acts on a shutdown that makes no progress, and kills the server unless it is `fenced`. Returns whether the lock was released.
    async fn stop_waiting(&mut self, leads: bool, fenced: Option<Fenced>, end: Option<ShutdownPosition>) -> bool {
        tracing::warn!("PostgreSQL does not shut down: {}", self.prober.health().summary());
        match (fenced, leads) {
            (Some(fenced), _) => {
                self.postgres.set_role(Role::Demoted);
                self.release_lock(end.map(|end| end.final_lsn), fenced).await;
                true
            }
            (None, true) => self.kill_and_release().await,
            (None, false) => {
                self.stop_immediately().await;
                false
            }
        }
    }

    /// Undoes an unfinished bootstrap, so that another node can create the cluster. Returns whether the server has stopped.
    async fn abandon_bootstrap(&mut self) -> bool {
        tracing::info!("removing initialize key after failed attempt to bootstrap the cluster");
        let stopped = self.stop_immediately().await;
        let deadline = Deadline::after(self.settings.global.retry_timeout);
        if let Err(error) = self.dcs.cancel_initialization(deadline).await {
            tracing::error!("could not remove the initialize key: {}", error.chain());
        }
        self.move_data_aside().await;
        Fenced::by_stop(stopped).is_some()
    }

    /// Also publishes that this node is empty, because no other node bootstraps beside a member with data.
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
        self.off_duty = false;
        self.touch_member().await;
    }
}
