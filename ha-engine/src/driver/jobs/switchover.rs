//! Gathers the facts for the [steps of a switchover](crate::decide::operator::switchover), and executes them.

use dcs_core::model::{FailoverRequest, Role};
use dcs_core::{Deadline, Moment, Renewal};
use tokio::sync::mpsc;

use super::{TaskEvent, TaskResult, Tools};
use crate::decide::election::successors::Successors;
use crate::decide::journal::{Record, Rule};
use crate::decide::operator::switchover::{self, Phase, Progress, Step};
use crate::driver::Engine;
use crate::driver::fenced::Fenced;
use crate::driver::polling::{PEER, Polling};
use crate::types::observation::Monitor;
use crate::types::server::{ShutdownPosition, StopOutcome, StopRequest};

impl Tools {
    pub(super) async fn switch_over(&self, request: &FailoverRequest) -> TaskResult {
        let Ok(view) = self.dcs.load(self.budget()).await else {
            return self.call_off(request, "the store cannot be reached".to_owned()).await;
        };
        let successors = self.successors(&view, request);
        if let Some(site) = self.requested_site(request).filter(|_| successors.candidates.is_empty()) {
            return self.call_off(request, format!("no member of site {site} may take over")).await;
        }
        if let Err(reason) = self.probe(&successors).await {
            return self.call_off(request, reason).await;
        }
        if self.settings.global.standby_cluster.is_some() {
            return TaskResult::Demote(self.demote_gracefully(request).await);
        }
        tracing::info!("Demoting self (graceful)");
        let (stop, _held) = self.prepare_graceful_stop().await;
        match self.stop_and_hand_over(stop, &successors).await {
            None => {
                tracing::error!("PostgreSQL could not be stopped; keeping the leader key");
                TaskResult::Demote(false)
            }
            Some(Ok(())) => {
                self.yield_to_promotion().await;
                self.follow_next_leader().await;
                TaskResult::Demote(true)
            }
            Some(Err(reason)) => self.resume(request, reason).await,
        }
    }

    /// The phases in which the leader still runs.
    async fn probe(&self, successors: &Successors<'_>) -> Result<(), String> {
        let (global, began) = (&self.settings.global, self.clock.now());
        if global.standby_cluster.is_some() {
            // A standby leader that no longer streams from the remote cluster may have the only copy of its WAL.
            return match self.postgres.observe(false, self.budget()).await.monitor {
                Monitor::Standby(own) if !own.is_streaming() => {
                    self.pass(Phase::Receive(own.received.max(own.replayed)), successors, began).await
                }
                _ => Ok(()),
            };
        }
        let deadline = Deadline::after(switchover::time_limit(global));
        let marker = self.postgres.write_wal_marker(false, deadline).await.ok_or("the primary cannot write WAL")?;
        self.pass(Phase::Receive(marker), successors, began).await?;
        self.pass(Phase::Replay(marker), successors, began).await
    }

    /// Runs one phase. The error is the reason to abort.
    async fn pass(&self, phase: Phase, successors: &Successors<'_>, began: Moment) -> Result<(), String> {
        let (mut polling, mut has_switched) = (Polling::new(&*self.peers, &successors.targets), false);
        while !self.cancel.is_cancelled() {
            let mut progress = Progress { reports: polling.next().await, waited: self.clock.now().saturating_since(began), replay: None };
            if matches!(phase, Phase::Replay(_)) {
                let sample = self.postgres.synchronous_replication(self.budget()).await.unwrap_or_default();
                let is_direct = successors.candidates.iter().all(|name| sample.walsender(name.as_str()).is_some());
                progress.replay =
                    Some((sample, if is_direct { Default::default() } else { self.dcs.load(self.budget()).await.unwrap_or_default() }));
            }
            match switchover::next(phase, successors, &progress) {
                Step::SwitchSegment if !std::mem::replace(&mut has_switched, true) && self.postgres.archives_wal().await => {
                    self.postgres.write_wal_marker(true, self.budget()).await;
                }
                Step::Wait | Step::SwitchSegment => {}
                Step::Proceed => return Ok(()),
                Step::Certify(record) => {
                    // If the write fails, this node votes once it runs as a standby.
                    let _ = self.dcs.set_sync(&record, successors.election.view.sync.revision.as_ref(), Deadline::after(PEER)).await;
                    return Ok(());
                }
                Step::Abort(reason) => return Err(reason),
            }
        }
        Err("the task was cancelled".to_owned())
    }

    /// Stops the server and releases the lock if a candidate receives all WAL. Returns `None` if the server could not be stopped.
    async fn stop_and_hand_over(&self, stop: StopRequest, successors: &Successors<'_>) -> Option<Result<(), String>> {
        let (events, mut heard) = mpsc::channel(4);
        let while_stopping = async {
            let (position, fenced) = self.await_shutdown_checkpoint(&mut heard).await?;
            let handed_over = self.hand_over(successors, position, fenced).await;
            if handed_over.is_err() {
                // The checkpoint is on disk. The postmaster may only be waiting for a stalled standby or the archiver.
                self.postgres.stop(StopRequest::immediate(self.settings.global.retry_timeout), None).await;
            }
            Some(handed_over)
        };
        let (outcome, handed_over) = tokio::join!(self.postgres.stop(stop, Some(events)), while_stopping);
        let fenced = Fenced::by_stop(outcome)?;
        self.watchdog.disable(fenced).await;
        Some(match (handed_over, outcome) {
            (Some(handed_over), _) => handed_over,
            (None, StopOutcome::Stopped(Some(position))) => self.hand_over(successors, position, fenced).await,
            // Without a shutdown checkpoint, the end of the WAL is unknown.
            (None, _) => Err("the primary did not shut down cleanly".to_owned()),
        })
    }

    async fn hand_over(&self, successors: &Successors<'_>, end: ShutdownPosition, fenced: Fenced) -> Result<(), String> {
        self.pass(Phase::Final(end), successors, self.clock.now()).await?;
        self.release(Some(end.final_lsn), fenced).await;
        Ok(())
    }

    /// Reports the aborted switchover to the loop. Returns whether this node may run as the primary.
    async fn abort(&self, request: &FailoverRequest, reason: String) -> bool {
        self.request(|reply| TaskEvent::AbortSwitchover(request.clone(), reason, reply)).await == Some(true)
    }

    async fn call_off(&self, request: &FailoverRequest, reason: String) -> TaskResult {
        self.abort(request, reason).await;
        TaskResult::SwitchoverAborted
    }

    /// Starts the stopped server as the primary again, on the same timeline.
    async fn resume(&self, request: &FailoverRequest, reason: String) -> TaskResult {
        let may_resume = self.abort(request, format!("{reason}; {} stays the primary", self.me)).await;
        if !may_resume || !self.may_be_primary() || self.cancel.is_cancelled() {
            self.postgres.set_role(Role::Demoted);
            return TaskResult::Demote(true);
        }
        self.postgres.start_as_primary(None, &self.while_leading()).await;
        TaskResult::SwitchoverAborted
    }
}

impl Engine {
    /// Reports why a switchover was aborted and clears its request. Returns whether the lock is renewed and the watchdog is armed.
    pub(super) async fn abort_switchover(&mut self, request: &FailoverRequest, reason: &str) -> bool {
        let what = format!("switchover is not possible: {reason}");
        tracing::warn!("{what}");
        self.note(Record::new(Rule::RequestImpossible, what).fact("reason", reason));
        let Ok(view) = self.load_view(self.clock.now()).await else { return self.is_paused() };
        if !self.lock_is_mine() || !matches!(self.renew(&view).await, Ok(Renewal::Renewed(_))) {
            return false;
        }
        if let Some(key) = view.failover.as_ref().filter(|key| key.request == *request)
            && let Err(error) = self.dcs.set_failover(&FailoverRequest::default(), Some(&key.revision), self.short_write()).await
        {
            tracing::error!("could not clear the failover key: {}", error.chain());
        }
        // A standby leader accepts no writes, and runs without the watchdog.
        self.is_paused() || self.settings.global.standby_cluster.is_some() || self.guards.watchdog.activate(self.store_deadline()).await
    }
}
