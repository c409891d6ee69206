//! Graceful demotion for a manual failover or in a standby cluster. A primary's switchover is in [`switchover`](super::switchover).

use std::time::Duration;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, Role};
use dcs_core::{Deadline, Interest, MemberInterest};
use tokio::sync::mpsc;

use super::{TaskEvent, Tools};
use crate::decide::election::facts::Election;
use crate::decide::election::successors::Successors;
use crate::decide::journal::{Record, Rule};
use crate::decide::sync::may_be_needed_for_commits;
use crate::decide::{Follower, Verdict, plan_nobody, verdict};
use crate::driver::fenced::Fenced;
use crate::driver::polling::Polling;
use crate::routers::Drained;
use crate::types::server::{FollowPlan, ShutdownPosition, StopEvent, StopOutcome, StopRequest};

/// How long the old primary waits for a new leader before it starts as a standby without an upstream.
const WAIT_FOR_LEADER: Duration = Duration::from_secs(5);
/// How long the old primary may postpone its start for the sake of a promotion.
const WAIT_FOR_PROMOTION: Duration = Duration::from_millis(500);

impl Tools {
    /// Stops with a checkpoint, releases the lock as soon as a candidate has flushed the shutdown checkpoint record, and follows the next
    /// leader. Returns whether PostgreSQL stopped.
    pub(super) async fn demote_gracefully(&self, request: &FailoverRequest) -> bool {
        tracing::info!("Demoting self (graceful)");
        let (stop, _held) = self.prepare_graceful_stop().await;
        let (events, heard) = mpsc::channel(4);
        let view = self.dcs.load(self.budget()).await.ok();
        let release = self.release_when_caught_up(heard, view.as_ref().map(|view| self.successors(view, request)), |end| end.final_lsn);
        let (outcome, released) = tokio::join!(self.postgres.stop(stop, Some(events)), release);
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

    /// The same for a task that may find a primary, whose stop must not wait.
    pub(super) async fn drain_standby(&self) -> Option<Drained> {
        if self.postgres.local().role == Role::Primary { None } else { self.drain_routers().await }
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
        let _held = if leads { self.drain_routers().await } else { None };
        let archives = self.postgres.archives_wal().await;
        let stop = StopRequest::fast(self.settings.global.stop_timeout().filter(|_| !archives));
        let (events, heard) = mpsc::channel(4);
        let view = if leads && !archives { self.dcs.load(self.budget()).await.ok() } else { None };
        let successors = view.as_ref().map(|view| self.successors(view, &FailoverRequest::default()));
        let release = self.release_when_caught_up(heard, successors, |end| end.checkpoint);
        let (outcome, released) = tokio::join!(self.postgres.stop(stop, Some(events)), release);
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
        let compared = async { self.postgres.observe_divergence(upstream, self.budget()).await.inspect_err(|why| tracing::info!("{why}")) };
        self.postgres.can_rewind().await && compared.await.is_ok_and(|facts| verdict(&facts) == Verdict::Need)
    }

    /// The members that may take over from this node under `request`.
    pub(super) fn successors<'a>(&'a self, view: &'a ClusterView, request: &FailoverRequest) -> Successors<'a> {
        let mut election = Election::new(view, &self.settings.global, &self.settings.scope);
        election.request = request.clone();
        Successors::of(election, &self.me, self.timeline, self.requested_site(request).as_deref())
    }

    /// The site that `request` asks for. A candidate overrides it.
    pub(super) fn requested_site(&self, request: &FailoverRequest) -> Option<String> {
        self.dcs.sites().requested.filter(|_| request.leader.is_some() && request.candidate.is_none())
    }

    pub(super) fn budget(&self) -> Deadline {
        Deadline::after(self.settings.global.retry_timeout)
    }

    /// Waits for the shutdown checkpoint, then polls the candidates until one has it. Returns whether the lock was released.
    /// `recorded` chooses the position for the store.
    async fn release_when_caught_up(
        &self,
        mut heard: mpsc::Receiver<StopEvent>,
        successors: Option<Successors<'_>>,
        recorded: fn(ShutdownPosition) -> Lsn,
    ) -> bool {
        let (Some((end, fenced)), Some(successors)) = (self.await_shutdown_checkpoint(&mut heard).await, successors) else { return false };
        let mut polling = Polling::new(&*self.peers, &successors.targets);
        loop {
            let reports = polling.next().await;
            if !successors.ready(reports, end.checkpoint_end).is_empty() {
                self.release(Some(recorded(end)), fenced).await;
                return true;
            }
            // The channel closes when the postmaster has gone.
            if heard.is_closed() && reports.len() == successors.targets.len() {
                return false;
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
        self.postgres.set_role(Role::Demoted);
        // No reply means that the engine is cancelling this task and handles the lock itself.
        self.request(|reply| TaskEvent::Release(final_lsn, fenced, reply)).await;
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
