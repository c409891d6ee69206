//! Finds a successor: gathers the facts for the [phases of a switchover](crate::decide::operator::switchover), and executes their steps.

use std::sync::Arc;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn};
use dcs_core::{Deadline, Moment};
use tokio::sync::watch;

use super::machine::StepDown;
use super::policy::Lock;
use super::{Executor, Order};
use crate::cancel::Cancel;
use crate::decide::election::facts::Election;
use crate::decide::election::successors::Successors;
use crate::decide::operator::switchover::{self, Phase, Progress, Step};
use crate::decide::sync::may_have_duty;
use crate::decide::target;
use crate::driver::polling::{PEER, Polling};
use crate::settings::SyncMode;
use crate::types::observation::Monitor;
use crate::types::server::ShutdownPosition;
use crate::types::sync_sample::SyncSample;

/// Each error is the reason why no member can take over.
#[derive(Clone)]
pub(super) struct Search {
    node: Executor,
    request: FailoverRequest,
    cancel: Cancel,
    view: Arc<ClusterView>,
    /// The position that a candidate had replayed before the stop.
    marker: Lsn,
}

impl Search {
    pub(super) fn new(node: Executor, order: &Order) -> Self {
        let view = node.last_view.borrow().clone().unwrap_or_default();
        Self { node, request: order.request.clone(), cancel: order.cancel.clone(), view, marker: Lsn::ZERO }
    }

    /// Waits until a candidate could take over at once, while the leader still serves.
    pub(super) async fn before_stop(&mut self) -> Result<(), String> {
        if self.view.failsafe.is_some() {
            self.await_promises().await?;
        }
        // A manual failover may lose commits.
        if self.request.leader.is_some() {
            self.probe().await?;
        }
        tracing::info!("Demoting self (graceful)");
        Ok(())
    }

    async fn reload(&mut self) -> Result<(), String> {
        self.view = Arc::new(self.node.dcs.load(self.budget()).await.map_err(|_| "the store cannot be reached")?);
        Ok(())
    }

    async fn await_promises(&mut self) -> Result<(), String> {
        let began = self.node.clock.now();
        self.pass(Phase::Promises, began).await?;
        if self.node.clock.now() < began + PEER {
            return Ok(());
        }
        // The decision to step down is outdated after a longer wait.
        self.reload().await?;
        if self.view.failover.as_ref().is_none_or(|key| key.request != self.request) {
            return Err("its request was withdrawn or replaced".to_owned());
        }
        let successors = self.successors();
        let reports = self.node.peers.reports(&successors.targets, Deadline::after(PEER)).await;
        if switchover::has_candidate_responded(&successors, &reports) { Ok(()) } else { Err("no candidate responds".to_owned()) }
    }

    async fn probe(&mut self) -> Result<(), String> {
        self.reload().await?;
        if let Some(site) = self.requested_site()
            && self.successors().candidates.is_empty()
        {
            return Err(format!("no member of site {site} may take over"));
        }
        let global = &self.node.settings.global;
        let began = self.node.clock.now();
        if global.standby_cluster.is_some() {
            // A standby leader that no longer streams from the remote cluster may have the only copy of its WAL.
            return match self.node.postgres.observe(false, self.budget()).await.monitor {
                Monitor::Standby(own) if !own.is_streaming() => self.pass(Phase::Receive(own.received.max(own.replayed)), began).await,
                _ => Ok(()),
            };
        }
        let deadline = Deadline::after(switchover::time_limit(global));
        self.marker = self.node.postgres.write_wal_marker(false, deadline).await.ok_or("the primary cannot write WAL")?;
        self.pass(Phase::Receive(self.marker), began).await?;
        self.pass(Phase::Replay(self.marker), began).await
    }

    /// Waits until a candidate has the WAL up to `end`, and would take the lock.
    pub(super) async fn after_stop(
        self,
        end: Option<ShutdownPosition>,
        lock: Lock,
        state: watch::Receiver<StepDown>,
    ) -> Result<(), String> {
        match end {
            None => self.pass(Phase::Terminated(self.marker), self.node.clock.now()).await,
            Some(end) if lock == Lock::HandOver => self.pass(Phase::Final(end), self.node.clock.now()).await,
            Some(end) => self.poll_until_exit(end, state).await,
        }
    }

    async fn poll_until_exit(&self, end: ShutdownPosition, state: watch::Receiver<StepDown>) -> Result<(), String> {
        let successors = self.successors();
        let mut polling = Polling::new(&*self.node.peers, &successors.targets);
        loop {
            let reports = polling.next().await;
            let is_blocked = switchover::promised_candidate(&successors, reports).is_some();
            if !is_blocked && !successors.ready(reports, end.checkpoint_end).is_empty() {
                return Ok(());
            }
            let has_exited = matches!(*state.borrow(), StepDown::AwaitingSuccessor { has_exited: true, .. });
            if has_exited && reports.len() == successors.targets.len() {
                return Err("no member can take over at once".to_owned());
            }
        }
    }

    /// Lists the standbys with all WAL in `/sync`, if no other member would take the lock. After a failure the election uses the key as it is.
    pub(super) async fn certify(mut self, end: ShutdownPosition) {
        if self.node.settings.global.synchronous_mode == SyncMode::Off || self.reload().await.is_err() {
            return;
        }
        let me = &self.node.me;
        let leads = self.view.leader_name() == Some(me) && self.view.sync.record.leader.as_ref() == Some(me);
        let targets: Vec<_> = may_have_duty(&self.view.members, me).filter_map(target).collect();
        if !leads || targets.is_empty() {
            return;
        }
        let (successors, began) = (self.successors(), self.node.clock.now());
        let mut polling = Polling::new(&*self.node.peers, &targets);
        loop {
            let progress = Progress { reports: polling.next().await, waited: self.node.clock.now().saturating_since(began), replay: None };
            match switchover::before_exit(&successors, end, &progress) {
                Step::Wait => {}
                Step::Certify(record) => {
                    tracing::info!("listing the standbys that have every commit in /sync: {}", record.standbys.join(", "));
                    let _ = self.node.dcs.set_sync(&record, self.view.sync.revision.as_ref(), self.budget()).await;
                    return;
                }
                _ => return,
            }
        }
    }

    /// Runs one phase.
    async fn pass(&self, phase: Phase, began: Moment) -> Result<(), String> {
        let successors = self.successors();
        let mut polling = Polling::new(&*self.node.peers, &successors.targets);
        let mut has_switched = false;
        while !self.cancel.is_cancelled() {
            let mut progress =
                Progress { reports: polling.next().await, waited: self.node.clock.now().saturating_since(began), replay: None };
            if matches!(phase, Phase::Replay(_)) {
                progress.replay = Some(self.replay_positions(&successors).await);
            }
            match switchover::next(phase, &successors, &progress) {
                Step::SwitchSegment if !has_switched => {
                    has_switched = true;
                    if self.node.postgres.archives_wal().await {
                        self.node.postgres.write_wal_marker(true, self.budget()).await;
                    }
                }
                Step::Wait | Step::SwitchSegment => {}
                Step::Proceed => return Ok(()),
                Step::Certify(record) => {
                    // If the write fails, this node votes once it runs as a standby.
                    let _ = self.node.dcs.set_sync(&record, self.view.sync.revision.as_ref(), Deadline::after(PEER)).await;
                    return Ok(());
                }
                Step::Abort(reason) => return Err(reason),
            }
        }
        Err("the task was cancelled".to_owned())
    }

    async fn replay_positions(&self, successors: &Successors<'_>) -> (SyncSample, ClusterView) {
        let sample = self.node.postgres.synchronous_replication(self.budget()).await.unwrap_or_default();
        if successors.candidates.iter().all(|name| sample.walsender(name.as_str()).is_some()) {
            return (sample, ClusterView::default());
        }
        (sample, self.node.dcs.load(self.budget()).await.unwrap_or_default())
    }

    fn successors(&self) -> Successors<'_> {
        let mut election = Election::new(&self.view, &self.node.settings.global, &self.node.settings.scope);
        election.request = self.request.clone();
        Successors::of(election, &self.node.me, self.node.timeline, self.requested_site().as_deref())
    }

    /// The site that a switchover asks for. A candidate overrides it.
    fn requested_site(&self) -> Option<String> {
        if self.request.leader.is_none() || self.request.candidate.is_some() {
            return None;
        }
        self.node.dcs.sites().requested
    }

    fn budget(&self) -> Deadline {
        Deadline::after(self.node.settings.global.retry_timeout)
    }
}
