//! Graceful demotion for a manual failover or in a standby cluster. A primary's switchover is in [`switchover`](super::switchover).

use std::time::Duration;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, Role};
use dcs_core::{Deadline, Interest, MemberInterest};
use tokio::sync::{mpsc, oneshot};

use super::{TaskEvent, Tools};
use crate::decide::journal::{Record, Rule};
use crate::decide::sync::may_be_needed_for_commits;
use crate::decide::{CandidateRequirements, Follower, Successors, Verdict, disqualification, plan_nobody, verdict};
use crate::driver::fenced::Fenced;
use crate::ports::Peers;
use crate::routers::Drained;
use crate::types::server::{FollowPlan, ShutdownPosition, StopEvent, StopHook, StopMode, StopOutcome, StopRequest};

/// How often candidates are polled for their WAL position.
pub(super) const ASK_CANDIDATES: Duration = Duration::from_millis(50);
/// How long one candidate may take to answer.
pub(super) const PEER: Duration = Duration::from_secs(2);
/// How long the old primary waits for a new leader before it starts as a standby without an upstream.
const WAIT_FOR_LEADER: Duration = Duration::from_secs(5);
/// How long the old primary may postpone its start for the sake of a promotion.
const WAIT_FOR_PROMOTION: Duration = Duration::from_millis(500);

/// The members that may take the lock while the server stops.
struct SwitchoverCandidates<'a> {
    /// The cluster view. `None` means no candidates.
    view: Option<&'a ClusterView>,
    /// The request.
    request: Option<&'a FailoverRequest>,
    /// The position to record in the store.
    told: fn(ShutdownPosition) -> Lsn,
}

impl Tools {
    /// Stops with a checkpoint, releases the lock as soon as a candidate has flushed the shutdown checkpoint record, and follows the next
    /// leader. Returns whether PostgreSQL stopped.
    pub(super) async fn demote_gracefully(&self, request: &FailoverRequest) -> bool {
        tracing::info!("Demoting self (graceful)");
        let (stop, _held) = self.prepare_graceful_stop().await;
        let (events, heard) = mpsc::channel(4);
        let view = self.dcs.load(self.budget()).await.ok();
        let whom = SwitchoverCandidates { view: view.as_ref(), request: Some(request), told: |position| position.final_lsn };
        let (outcome, released) = tokio::join!(self.postgres.stop(stop, Some(events)), self.release_when_caught_up(heard, whom));
        let (StopOutcome::Stopped(position), Some(fenced)) = (outcome, Fenced::by_stop(outcome)) else {
            tracing::error!("PostgreSQL could not be stopped; keeping the leader key");
            return false;
        };
        self.watchdog.disable(fenced).await;
        self.postgres.set_role(Role::Demoted);
        if !released {
            // No candidate was seen to catch up during the stop. All remaining WAL is on disk now.
            self.release(position.map(|position| position.final_lsn), fenced).await;
        }
        self.follow_next_leader().await;
        true
    }

    /// Has the routers drain before a planned stop. They hold their clients until the result is dropped and a primary accepts writes.
    pub(super) async fn drain_routers(&self) -> Option<Drained> {
        let config = &self.settings.global;
        let drained = tokio::select! {
            biased;
            drained = self.routers.drain(&*self.postgres, config, config.stop_timeout()) => drained?,
            () = self.cancel.cancelled() => return None,
        };
        self.tell(TaskEvent::Note(Record::new(Rule::Effect, drained.to_string()))).await;
        Some(drained)
    }

    /// Drains the routers, and returns the stop request with their hold.
    pub(super) async fn prepare_graceful_stop(&self) -> (StopRequest, Option<Drained>) {
        let drained = self.drain_routers().await;
        let checkpoint_first = !drained.as_ref().is_some_and(|drained| drained.checkpointed);
        (StopRequest { checkpoint_first, ..StopRequest::graceful(self.settings.global.stop_timeout()) }, drained)
    }

    /// Stops the primary of a cluster that becomes a standby cluster, and restarts it as a standby. Returns whether PostgreSQL stopped.
    ///
    /// With WAL archiving, the remote cluster may depend on the archive alone. All WAL, including the shutdown checkpoint, is then archived
    /// without a time limit, and this node keeps the lock. Otherwise the lock goes to a member that has all WAL.
    pub(super) async fn demote_cluster(&self, remote: &FollowPlan, leads: bool) -> bool {
        tracing::info!("Demoting self (demote-cluster)");
        let archives = self.postgres.archives_wal().await;
        let stop = StopRequest {
            mode: StopMode::Fast,
            checkpoint_first: false,
            hook: StopHook::Run,
            timeout: self.settings.global.stop_timeout().filter(|_| !archives),
            part_of_restart: false,
        };
        let (events, heard) = mpsc::channel(4);
        let view = match leads && !archives {
            true => self.dcs.load(self.budget()).await.ok(),
            false => None,
        };
        let candidates = SwitchoverCandidates { view: view.as_ref(), request: None, told: |position| position.checkpoint };
        let (outcome, released) = tokio::join!(self.postgres.stop(stop, Some(events)), self.release_when_caught_up(heard, candidates));
        if !matches!(outcome, StopOutcome::Stopped(_)) {
            tracing::error!("PostgreSQL could not be stopped; keeping the leader key");
            return false;
        }
        self.postgres.set_role(Role::Demoted);
        if !archives {
            tracing::info!("Not archiving latest checkpoint WAL file. Archiving is not configured.");
        } else if let Err(error) = self.postgres.archive_shutdown_checkpoint(&self.cancel).await {
            tracing::error!("Failed to archive WAL file with the shutdown checkpoint: {error}");
        }
        if self.has_left(remote).await {
            // Do not start on a history that the remote cluster does not share: the next cycle rewinds it.
            return true;
        }
        if released || !leads {
            self.follow_next_leader().await;
        } else if !self.cancel.is_cancelled() {
            self.postgres.follow(remote, false, None, &self.cancel).await;
        }
        true
    }

    /// Whether the local data is known to have diverged from the remote member, and can be rewound.
    async fn has_left(&self, remote: &FollowPlan) -> bool {
        let Some(upstream) = remote.upstream.as_ref().filter(|_| self.settings.postgresql.use_pg_rewind) else { return false };
        if !self.postgres.can_rewind().await {
            return false;
        }
        match self.postgres.observe_divergence(upstream, self.budget()).await {
            Ok(facts) => verdict(&facts) == Verdict::Need,
            Err(reason) => {
                tracing::info!("{reason}");
                false
            }
        }
    }

    /// The members that may take over from this node under `request`.
    pub(super) fn successors(&self, view: &ClusterView, request: Option<&FailoverRequest>) -> Successors {
        let site = request.and_then(|request| self.requested_site(request));
        Successors::of(view, &self.settings.global, &self.me, request, false).in_site(view, site.as_deref()).on_timeline(self.timeline)
    }

    /// The site that `request` asks for. A candidate overrides it.
    pub(super) fn requested_site(&self, request: &FailoverRequest) -> Option<String> {
        self.dcs.sites().requested.filter(|_| request.candidate.is_none())
    }

    pub(super) fn budget(&self) -> Deadline {
        Deadline::after(self.settings.global.retry_timeout)
    }

    /// Waits for the shutdown checkpoint, then polls the candidates until one has it. Returns whether the lock was released.
    async fn release_when_caught_up(&self, mut heard: mpsc::Receiver<StopEvent>, candidates: SwitchoverCandidates<'_>) -> bool {
        let Some((position, fenced)) = self.await_shutdown_checkpoint(&mut heard).await else { return false };
        let Some(view) = candidates.view else { return false };
        let successors = self.successors(view, candidates.request);
        loop {
            if ask_whether_somebody_has_everything(&*self.peers, &successors, &position).await {
                self.postgres.set_role(Role::Demoted);
                self.release(Some((candidates.told)(position)), fenced).await;
                return true;
            }
            tokio::select! {
                biased;
                // The channel closes when the postmaster has gone.
                event = heard.recv() => if event.is_none() { return false },
                () = tokio::time::sleep(ASK_CANDIDATES) => {}
            }
        }
    }

    /// Waits for the shutdown checkpoint event. Returns `None` if the stop ends without one.
    pub(super) async fn await_shutdown_checkpoint(&self, heard: &mut mpsc::Receiver<StopEvent>) -> Option<(ShutdownPosition, Fenced)> {
        loop {
            match heard.recv().await? {
                event @ StopEvent::BackendsGone => self.watchdog.disable(Fenced::by_event(event)).await,
                event @ StopEvent::ShutDown(position) => return Some((position, Fenced::by_event(event))),
            }
        }
    }

    pub(super) async fn release(&self, final_lsn: Option<Lsn>, fenced: Fenced) {
        let (reply, done) = oneshot::channel();
        if self.tell(TaskEvent::Release(final_lsn, fenced, reply)).await {
            // No reply means that the engine is cancelling this task and handles the lock itself.
            let _ = done.await;
        }
    }

    /// Waits briefly until the next leader is promoted and has run its checkpoint, unless its commits may need this node. A standby that
    /// connects earlier fetches the current WAL segment once per timeline, while clients wait for that server.
    pub(super) async fn yield_to_promotion(&self) {
        let (global, deadline) = (&self.settings.global, Deadline::after(WAIT_FOR_PROMOTION));
        while !deadline.has_passed() && !self.cancel.is_cancelled() {
            let Ok(view) = self.dcs.load(self.budget()).await else { return };
            let leader = view.leader_member().filter(|leader| leader.name != self.me).map(|leader| &leader.record);
            let is_promoted = leader.is_some_and(|it| it.role() == Some(Role::Primary) && it.checkpoint_after_promote != Some(false));
            if is_promoted || may_be_needed_for_commits(&view.members, global, &self.me) {
                return;
            }
            self.dcs.wait(Interest { members: MemberInterest::Any, ..Interest::LOCK }, deadline.remaining()).await;
        }
    }

    /// Starts as a standby of the new leader, or without an upstream if no leader appears in time.
    pub(super) async fn follow_next_leader(&self) {
        let deadline = Deadline::after(WAIT_FOR_LEADER);
        let mut plan = plan_nobody();
        while !self.cancel.is_cancelled() {
            if let Ok(view) = self.dcs.load(self.budget()).await {
                plan = Follower::of(&self.settings).plan(&view);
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

/// Whether a node that may take over has flushed the end of the shutdown checkpoint record (hardening rule X13); where votes
/// are counted, as many as must vote for it.
pub(in crate::driver) async fn ask_whether_somebody_has_everything(
    peers: &dyn Peers,
    successors: &Successors,
    position: &ShutdownPosition,
) -> bool {
    have_reached(peers, successors, position.checkpoint_end).await
}

/// Whether enough of `successors` have received WAL up to `lsn`.
pub(in crate::driver) async fn have_reached(peers: &dyn Peers, successors: &Successors, lsn: Lsn) -> bool {
    if successors.targets.is_empty() {
        return false;
    }
    let bar = CandidateRequirements { at_least: Some(lsn), last_lsn: lsn, ..CandidateRequirements::default() };
    let answers = peers.poll(&successors.targets, Deadline::after(PEER)).await;
    let comparable = answers.iter().filter(|(_, answer)| !successors.is_on_another_timeline(answer));
    successors.are_enough(comparable.filter(|(name, answer)| disqualification(name, answer, &bar).is_none()).count())
}
