//! Finds a successor: gathers the facts for the [phases of a switchover](crate::decide::operator::switchover), and executes their steps.

mod listing;

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, MemberName};
use dcs_core::{Deadline, Moment};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use self::listing::ExtraStandby;
use super::machine::{Event, StepDown};
use super::policy::Lock;
use super::prepare::{SLOW_THRESHOLD, Status, is_worth_repeating};
use super::{Executor, Order};
use crate::cancel::Cancel;
use crate::decide::election::facts::Election;
use crate::decide::election::successors::Successors;
use crate::decide::operator::switchover::{self, Phase, Progress, Step};
use crate::decide::role::handover;
use crate::driver::polling::{PEER_TIMEOUT, Polling};
use crate::ports::ProbeRound;
use crate::stall::Stall;
use crate::types::observation::Monitor;
use crate::types::server::ShutdownPosition;
use crate::types::sync_sample::SyncSample;

const WITHDRAWN: &str = "its request was withdrawn or replaced";
/// The head start of the standbys that `/sync` lists, after the sessions have ended.
const LISTED_HEAD_START: Duration = Duration::from_millis(500);

/// The search for a successor. Each error that its methods return is the reason why no member can take over.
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

    pub(super) fn candidates(&self) -> Vec<MemberName> {
        self.successors().candidates
    }

    /// Waits until a candidate could take over immediately, while the leader still serves clients. The caller must keep the result until
    /// the preparation ends.
    pub(super) async fn before_stop(&mut self, status: &mut Status) -> Result<Option<ExtraStandby>, String> {
        if self.view.failsafe.is_some() {
            self.await_promises().await?;
        }
        // A manual failover may lose commits, so only a switchover checks the candidate.
        let mut extra = None;
        if self.request.leader.is_some() {
            self.probe(status).await?;
            extra = self.make_candidate_synchronous(status).await?;
        }
        // Probe again: on an idle primary, a standby is listed without having received any new WAL.
        if extra.is_some() {
            self.probe(status).await?;
        }
        tracing::info!("Demoting self (graceful)");
        Ok(extra)
    }

    /// Checks the request and the candidate again, because the decision to step down is outdated after a long preparation.
    pub(super) async fn confirm(&mut self, status: &mut Status) -> Result<(), String> {
        self.check_request().await?;
        if self.view.failsafe.is_some() {
            self.await_promises().await?;
        }
        if self.request.leader.is_some() {
            self.probe(status).await?;
        }
        Ok(())
    }

    /// Completes when the operator has withdrawn or replaced the request.
    pub(super) async fn until_withdrawn(mut self) -> String {
        loop {
            sleep(SLOW_THRESHOLD).await;
            self.view = self.node.last_view.borrow().clone().unwrap_or_default();
            // The loop's view may predate the request's last change.
            if !self.is_requested() && self.reload().await.is_ok() && !self.is_requested() {
                return WITHDRAWN.to_owned();
            }
        }
    }

    fn is_requested(&self) -> bool {
        self.view.failover.as_ref().is_some_and(|key| key.request == self.request)
    }

    async fn reload(&mut self) -> Result<(), String> {
        self.view = Arc::new(self.node.dcs.load(self.retry_deadline()).await.map_err(|_| "the store cannot be reached")?);
        Ok(())
    }

    async fn await_promises(&mut self) -> Result<(), String> {
        let began = self.node.clock.now();
        self.run_phase(Phase::Promises, began, None).await?;
        if self.node.clock.now() < began + PEER_TIMEOUT {
            return Ok(());
        }
        // The decision to step down is outdated after a longer wait.
        self.check_request().await
    }

    async fn check_request(&mut self) -> Result<(), String> {
        self.reload().await?;
        if !self.is_requested() {
            return Err(WITHDRAWN.to_owned());
        }
        let successors = self.successors();
        let reports = self.node.peers.reports(&successors.targets, Deadline::after(PEER_TIMEOUT)).await;
        if switchover::has_candidate_responded(&successors, &reports) { Ok(()) } else { Err("no candidate responds".to_owned()) }
    }

    async fn probe(&mut self, status: &mut Status) -> Result<(), String> {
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
            return match self.node.postgres.observe(false, self.retry_deadline()).await.monitor {
                Monitor::Standby(own) if !own.is_streaming() => {
                    self.run_phase(Phase::Receive(own.received.max(own.replayed)), began, Some(status)).await
                }
                _ => Ok(()),
            };
        }
        let limit = switchover::time_limit(global);
        // Commits are about to wait for a candidate that is not synchronous yet, so it must be close behind.
        let acceptable = if self.successors().unlisted.is_some() { SLOW_THRESHOLD } else { limit };
        let mut previous = Duration::MAX;
        loop {
            let began = self.node.clock.now();
            let Some(marker) = self.node.postgres.write_wal_marker(false, Deadline::after(limit)).await else {
                return self.await_candidate_without_session(began, status).await;
            };
            self.marker = marker;
            self.run_phase(Phase::Receive(self.marker), began, Some(status)).await?;
            self.run_phase(Phase::Replay(self.marker), began, Some(status)).await?;
            // The candidate now lags by the duration of this round.
            let took = self.node.clock.now().saturating_since(began);
            if took <= acceptable && !is_worth_repeating(took, previous) {
                return Ok(());
            }
            if took >= previous {
                return Err(format!("the candidate stays {} s behind the primary", took.as_secs()));
            }
            previous = took;
        }
    }

    /// Waits for the candidate when no WAL marker can be written. If every login fails, the agent may have no session, and the last
    /// published position replaces the marker. The lock still goes only to a candidate that has the shutdown checkpoint.
    async fn await_candidate_without_session(&mut self, began: Moment, status: &mut Status) -> Result<(), String> {
        let probes = self.node.postgres.probe(ProbeRound::Full, self.retry_deadline()).await;
        if probes.is_none_or(|probes| probes.login_error.is_none()) {
            return Err("the primary cannot write WAL".to_owned());
        }
        self.marker = self.view.status.last_lsn;
        self.run_phase(Phase::Receive(self.marker), began, Some(status)).await
    }

    /// Waits until a candidate has the WAL up to `end`, and would take the lock.
    pub(super) async fn after_stop(
        self,
        end: Option<ShutdownPosition>,
        lock: Lock,
        state: watch::Receiver<StepDown>,
    ) -> Result<(), String> {
        match end {
            None => self.run_phase(Phase::Terminated(self.marker), self.node.clock.now(), None).await,
            Some(end) if lock == Lock::HandOver => self.await_candidate(end).await,
            Some(end) => self.await_successor(end.checkpoint_end, state).await,
        }
    }

    /// Waits until the candidate of a switchover has the shutdown checkpoint. A failed write of `/sync` is repeated once. The primary must
    /// not resume after that, because the write may still arrive.
    async fn await_candidate(mut self, end: ShutdownPosition) -> Result<(), String> {
        self.run_phase(Phase::Final(end), self.node.clock.now(), None).await?;
        if self.successors().unlisted.is_some() && self.reload().await.is_ok() && self.successors().unlisted.is_some() {
            let _ = self.run_phase(Phase::Final(end), self.node.clock.now(), None).await;
        }
        Ok(())
    }

    /// Sends [`Event::Yield`] once a successor has flushed every commit, if the shutdown of an exiting primary is slow.
    pub(super) async fn yield_before_checkpoint(self, mut state: watch::Receiver<StepDown>, signals: mpsc::Sender<Event>) {
        if state.wait_for(|state| matches!(state, StepDown::Stopping { proof: Some(_), .. })).await.is_err() {
            return;
        }
        let can_rewind = self.node.settings.postgresql.use_pg_rewind && self.node.postgres.can_rewind().await;
        sleep(handover::wait_for_clean_exit(&self.node.settings.global, can_rewind)).await;
        let Some(end) = self.node.postgres.end_of_commits().await else { return };
        if self.await_successor(end, state.clone()).await.is_err() || matches!(*state.borrow(), StepDown::Exiting(_)) {
            return;
        }
        tracing::info!("releasing the leader lock before the shutdown has ended: a successor has flushed every commit, up to {end}");
        // The step-down may have ended.
        let _ = signals.send(Event::Yield(None)).await;
    }

    /// Waits for a successor with the WAL up to `goal`. A dead standby can block the shutdown, so the other standbys are added to
    /// `/sync` meanwhile.
    async fn await_successor(mut self, goal: Lsn, state: watch::Receiver<StepDown>) -> Result<(), String> {
        let list_others = async {
            sleep(LISTED_HEAD_START).await;
            self.clone().list_complete_standbys(goal).await
        };
        tokio::select! {
            biased;
            found = self.poll_until_exit(goal, state.clone()) => return found,
            true = list_others => {}
        }
        // If the reload fails, the poll still waits for the standbys that were listed before.
        let _ = self.reload().await;
        self.poll_until_exit(goal, state).await
    }

    async fn poll_until_exit(&self, goal: Lsn, state: watch::Receiver<StepDown>) -> Result<(), String> {
        let successors = self.successors();
        let mut polling = Polling::new(&*self.node.peers, &successors.targets);
        loop {
            let reports = polling.next().await;
            let is_blocked = switchover::promised_candidate(&successors, reports).is_some();
            if !is_blocked && !successors.ready(reports, goal).is_empty() {
                return Ok(());
            }
            let has_exited = matches!(*state.borrow(), StepDown::AwaitingSuccessor { has_exited: true, .. });
            if has_exited && reports.len() == successors.targets.len() {
                return Err("no member can take over at once".to_owned());
            }
        }
    }

    /// Polls the members until `phase` is complete or the switchover is aborted.
    async fn run_phase(&self, phase: Phase, began: Moment, mut status: Option<&mut Status>) -> Result<(), String> {
        let successors = self.successors();
        let mut polling = Polling::new(&*self.node.peers, &successors.targets);
        let mut has_switched = false;
        let mut stall = Stall::default();
        while !self.cancel.is_cancelled() {
            let reports = polling.next().await;
            let waited = self.node.clock.now().saturating_since(began);
            let mut progress = Progress { reports, waited, stalled: waited, replay: None };
            if matches!(phase, Phase::Replay(_)) {
                progress.replay = Some(self.replay_positions(&successors).await);
            }
            if let Some(lag) = switchover::lag(phase, &successors, &progress) {
                progress.stalled = stall.not_shrunk_for(lag, waited);
                if let Some(status) = status.as_mut().filter(|_| waited >= SLOW_THRESHOLD / 2) {
                    status.show(format!("the candidate is {} behind", crate::size(lag)));
                }
            }
            match switchover::next(phase, &successors, &progress) {
                Step::SwitchSegment if !has_switched => {
                    has_switched = true;
                    if self.node.postgres.archives_wal().await {
                        self.node.postgres.write_wal_marker(true, self.retry_deadline()).await;
                    }
                }
                Step::Wait | Step::SwitchSegment => {}
                Step::Proceed => return Ok(()),
                Step::Certify(record) => {
                    // If the write fails, this node votes or takes the lock back once it runs as a standby.
                    self.write_listing(&record, Deadline::after(PEER_TIMEOUT)).await;
                    return Ok(());
                }
                Step::Abort(reason) => return Err(reason),
            }
        }
        Err("the task was cancelled".to_owned())
    }

    async fn replay_positions(&self, successors: &Successors<'_>) -> (SyncSample, ClusterView) {
        let sample = self.node.postgres.synchronous_replication(self.retry_deadline()).await.unwrap_or_default();
        if successors.candidates.iter().all(|name| sample.walsender(name.as_str()).is_some()) {
            return (sample, ClusterView::default());
        }
        (sample, self.node.dcs.load(self.retry_deadline()).await.unwrap_or_default())
    }

    fn successors(&self) -> Successors<'_> {
        let mut election = Election::new(&self.view, &self.node.settings.global, &self.node.settings.scope);
        election.request = self.request.clone();
        Successors::admitting(election, &self.node.me, self.node.timeline, self.requested_site().as_deref())
    }

    /// Returns the site that a switchover requests, or `None` if it names a candidate.
    fn requested_site(&self) -> Option<String> {
        if self.request.leader.is_none() || self.request.candidate.is_some() {
            return None;
        }
        self.node.dcs.sites().requested
    }

    fn retry_deadline(&self) -> Deadline {
        Deadline::after(self.node.settings.global.retry_timeout)
    }
}
