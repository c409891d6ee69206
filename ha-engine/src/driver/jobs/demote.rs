//! Stepping down for a manual failover or in a standby cluster. A primary's switchover is in [`switchover`](super::switchover).

use std::time::Duration;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, Role};
use dcs_core::{Deadline, Interest};
use tokio::sync::{mpsc, oneshot};

use super::{TaskEvent, Tools};
use crate::decide::{Bar, Follower, Successors, Verdict, disqualification, plan_nobody, verdict};
use crate::driver::fenced::Fenced;
use crate::ports::{FollowPlan, Peers, ShutdownPosition, StopEvent, StopHook, StopMode, StopOutcome, StopRequest};

/// How often candidates are asked whether they have everything.
pub(super) const ASK_CANDIDATES: Duration = Duration::from_millis(50);
/// How long one candidate may take to answer.
pub(super) const PEER: Duration = Duration::from_secs(2);
/// How long the old primary waits for the new one before it starts as a standby of nobody.
const WAIT_FOR_LEADER: Duration = Duration::from_secs(5);

/// To whom the lock may go while the server stops.
struct Heirs<'a> {
    /// The cluster; nothing: to nobody.
    view: Option<&'a ClusterView>,
    /// What was asked for.
    request: Option<&'a FailoverRequest>,
    /// The position that is left behind in the store.
    told: fn(ShutdownPosition) -> Lsn,
}

impl Tools {
    /// Stops with a checkpoint, lets go of the lock as soon as a candidate has flushed the end of the shutdown checkpoint
    /// record, and follows whoever leads next. Whether PostgreSQL stopped.
    pub(super) async fn demote_gracefully(&self, request: &FailoverRequest) -> bool {
        tracing::info!("Demoting self (graceful)");
        let stop = StopRequest::graceful(self.settings.global.stop_timeout());
        let (events, heard) = mpsc::channel(4);
        let view = self.dcs.load(self.budget()).await.ok();
        let whom = Heirs { view: view.as_ref(), request: Some(request), told: |position| position.final_lsn };
        let (outcome, released) = tokio::join!(self.postgres.stop(stop, Some(events)), self.release_when_caught_up(heard, whom));
        let (StopOutcome::Stopped(position), Some(fenced)) = (outcome, Fenced::by_stop(outcome)) else {
            tracing::error!("PostgreSQL could not be stopped; keeping the leader key");
            return false;
        };
        self.watchdog.disable(fenced).await;
        self.postgres.set_role(Role::Demoted);
        if !released {
            // Nobody was seen to have everything while the server stopped: what is left to give is on disk now.
            self.release(position.map(|position| position.final_lsn), fenced).await;
        }
        self.follow_next_leader().await;
        true
    }

    /// Stops a primary whose cluster follows another one from now on, and goes on as a standby. Whether PostgreSQL stopped.
    ///
    /// Where WAL is archived, the remote cluster may have nothing but the archive: then everything goes there, the end of the
    /// shutdown checkpoint included, however long that takes, and the lock stays here. Otherwise a member that has everything
    /// gets it.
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
        let heirs = Heirs { view: view.as_ref(), request: None, told: |position| position.checkpoint };
        let (outcome, released) = tokio::join!(self.postgres.stop(stop, Some(events)), self.release_when_caught_up(heard, heirs));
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
            // Nothing is started on a history that the remote cluster does not share: the next cycle rewinds it.
            return true;
        }
        if released || !leads {
            self.follow_next_leader().await;
        } else if !self.cancel.is_cancelled() {
            self.postgres.follow(remote, false, None, &self.cancel).await;
        }
        true
    }

    /// Whether the data here is known to have left the history of the remote member, and can be rewound.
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

    pub(super) fn budget(&self) -> Deadline {
        Deadline::after(self.settings.global.retry_timeout)
    }

    /// Follows the events of a stop; once the server has written its shutdown checkpoint, asks the candidates until one of
    /// them has it. Whether the lock was released.
    async fn release_when_caught_up(&self, mut heard: mpsc::Receiver<StopEvent>, heirs: Heirs<'_>) -> bool {
        let Some((position, fenced)) = self.await_shutdown_checkpoint(&mut heard).await else { return false };
        let Some(view) = heirs.view else { return false };
        let successors = Successors::of(view, &self.settings.global, &self.me, heirs.request, false);
        loop {
            if ask_whether_somebody_has_everything(&*self.peers, &successors, &position).await {
                self.postgres.set_role(Role::Demoted);
                self.release(Some((heirs.told)(position)), fenced).await;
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

    /// Follows the events of a stop up to the shutdown checkpoint. Nothing if the stop ends without reporting one.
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
            // Dropped without an answer: the engine is cancelling this task, and sees to the lock itself.
            let _ = done.await;
        }
    }

    /// Starts as a standby of the new leader; of nobody, if there is none for a while.
    pub(super) async fn follow_next_leader(&self) {
        let deadline = Deadline::after(WAIT_FOR_LEADER);
        let mut plan = plan_nobody();
        while !self.cancel.is_cancelled() {
            if let Ok(view) = self.dcs.load(self.budget()).await {
                plan = Follower::of(&self.settings).plan(&view);
                // While nobody leads, members of a standby cluster would follow the remote one.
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
pub(super) async fn have_reached(peers: &dyn Peers, successors: &Successors, lsn: Lsn) -> bool {
    if successors.targets.is_empty() {
        return false;
    }
    let bar = Bar { at_least: Some(lsn), last_lsn: lsn, ..Bar::default() };
    let answers = peers.poll(&successors.targets, Deadline::after(PEER)).await;
    let comparable = answers.iter().filter(|(_, answer)| !successors.is_on_another_timeline(answer));
    successors.are_enough(comparable.filter(|(name, answer)| disqualification(name, answer, &bar).is_none()).count())
}
