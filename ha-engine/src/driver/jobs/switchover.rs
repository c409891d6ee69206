//! A primary's switchover, which never loses a commit.
//!
//! ```text
//!   WAL probe ──► fast shutdown ──► a candidate has the final WAL ──► release the lock, follow the new leader
//!       │                │
//!       └ refuse         └ no candidate in time: keep the lock, start as the primary again
//! ```

use std::time::Duration;

use dcs_core::model::{FailoverRequest, Lsn, MemberRecord, Role};
use dcs_core::{Deadline, Renewal};
use tokio::sync::{mpsc, oneshot};

use super::demote::{ASK_CANDIDATES, have_reached};
use super::{TaskEvent, TaskResult, Tools};
use crate::decide::Successors;
use crate::decide::journal::{Record, Rule};
use crate::driver::Engine;
use crate::driver::fenced::Fenced;
use crate::types::observation::Monitor;
use crate::types::server::{ShutdownPosition, StopOutcome, StopRequest};

/// The least time that a candidate gets to receive WAL. A standby retries its upstream and the archive every 5 s by default.
const CATCH_UP: Duration = Duration::from_secs(12);
/// After this time without progress, a candidate may be one that depends on the archive.
const STREAMING: Duration = Duration::from_secs(1);
const NO_STORE: &str = "the store cannot be reached";

impl Tools {
    pub(super) async fn switch_over(&self, request: &FailoverRequest) -> TaskResult {
        let Ok(view) = self.dcs.load(self.budget()).await else {
            return self.call_off(request, NO_STORE.to_owned()).await;
        };
        let successors = self.successors(&view, Some(request));
        if let Some(site) = self.requested_site(request).filter(|_| successors.targets.is_empty()) {
            return self.call_off(request, format!("no member of site {site} may take over")).await;
        }
        if let Err(reason) = self.probe(&successors).await {
            let reason = reason.map_or_else(|| format!("{}; check its replication", self.not_received(request, "new WAL")), str::to_owned);
            return self.call_off(request, reason).await;
        }
        tracing::info!("Demoting self (graceful)");
        let (stop, _held) = self.prepare_graceful_stop().await;
        match self.stop_and_hand_over(stop, &successors).await {
            None => {
                tracing::error!("PostgreSQL could not be stopped; keeping the leader key");
                TaskResult::Demote(false)
            }
            Some(HandOver::Released) => {
                self.yield_to_promotion().await;
                self.follow_next_leader().await;
                TaskResult::Demote(true)
            }
            Some(HandOver::Late) => self.resume(request, self.not_received(request, "the shutdown checkpoint")).await,
            Some(HandOver::Unclean) => self.resume(request, "the primary did not shut down cleanly".to_owned()).await,
        }
    }

    /// The next standby leader gets its WAL from the remote cluster. If this one no longer streams from there, it may have the only
    /// copy, and a candidate must receive that first.
    pub(super) async fn switch_over_standby_cluster(&self, request: &FailoverRequest) -> TaskResult {
        let monitor = self.postgres.observe(false, self.budget()).await.monitor;
        if let Some(end) = monitor.lsn().filter(|_| matches!(&monitor, Monitor::Standby(own) if !own.is_streaming())) {
            let Ok(view) = self.dcs.load(self.budget()).await else {
                return self.call_off(request, NO_STORE.to_owned()).await;
            };
            let (successors, deadline) = (self.successors(&view, Some(request)), Deadline::after(self.catch_up_limit()));
            while !have_reached(&*self.peers, &successors, end).await {
                if deadline.has_passed() || self.cancel.is_cancelled() {
                    return self.call_off(request, self.not_received(request, "the standby leader's WAL")).await;
                }
                tokio::time::sleep(ASK_CANDIDATES).await;
            }
        }
        TaskResult::Demote(self.demote_gracefully(request).await)
    }

    /// The reason for an abort after `catch_up_limit`.
    fn not_received(&self, request: &FailoverRequest, what: &str) -> String {
        let who = request.candidate.as_ref().map_or_else(|| "no candidate has".to_owned(), |name| format!("{name} has not"));
        format!("{who} received {what} within {} s", self.catch_up_limit().as_secs())
    }

    fn catch_up_limit(&self) -> Duration {
        CATCH_UP.max(self.settings.global.retry_timeout)
    }

    /// Checks that a candidate receives and replays new WAL while the primary still serves clients. An error without a reason is a timeout.
    async fn probe(&self, successors: &Successors) -> Result<(), Option<&'static str>> {
        let deadline = Deadline::after(self.catch_up_limit());
        let marker = self.postgres.write_wal_marker(false, deadline).await.ok_or("the primary cannot write WAL")?;
        let mut switch_at = Some(Deadline::after(STREAMING));
        while !have_reached(&*self.peers, successors, marker).await {
            if switch_at.take_if(|at| at.has_passed()).is_some() && self.postgres.archives_wal().await {
                self.postgres.write_wal_marker(true, deadline).await;
            }
            if deadline.has_passed() || self.cancel.is_cancelled() {
                return Err(None);
            }
            tokio::time::sleep(ASK_CANDIDATES).await;
        }
        while !self.replays(successors, marker).await {
            if deadline.has_passed() || self.cancel.is_cancelled() {
                return Err(Some("WAL replay on the candidate is stalled or far behind"));
            }
            tokio::time::sleep(ASK_CANDIDATES).await;
        }
        Ok(())
    }

    /// Whether a candidate has replayed WAL up to `marker`. Its promotion would otherwise begin with that, while no primary runs.
    async fn replays(&self, successors: &Successors, marker: Lsn) -> bool {
        let sample = self.postgres.synchronous_replication(self.budget()).await.unwrap_or_default();
        let mut indirect = Vec::new();
        for target in &successors.targets {
            match sample.walsender(target.name.as_str()) {
                Some(sender) if sender.replayed >= Some(marker) => return true,
                Some(_) => {}
                None => indirect.push(&target.name),
            }
        }
        if indirect.is_empty() {
            return false;
        }
        // A cascading or archive-fed standby reports only through its member key, which is up to `loop_wait` old.
        let Ok(view) = self.dcs.load(self.budget()).await else { return false };
        let allowed = u64::try_from(self.settings.global.maximum_lag_on_failover).unwrap_or_default();
        let keeps_up = |record: &MemberRecord| {
            record.replay_lsn.is_none_or(|replayed| record.receive_lsn.unwrap_or_default().saturating_sub(replayed) <= allowed)
        };
        indirect.into_iter().filter_map(|name| view.member(name)).any(|member| keeps_up(&member.record))
    }

    /// Stops the server and releases the lock if a candidate receives all WAL. Returns `None` if the server could not be stopped.
    async fn stop_and_hand_over(&self, stop: StopRequest, successors: &Successors) -> Option<HandOver> {
        let (events, mut heard) = mpsc::channel(4);
        let while_stopping = async {
            let (position, fenced) = self.await_shutdown_checkpoint(&mut heard).await?;
            let handed_over = self.release_when_received(successors, position, fenced).await;
            if handed_over == HandOver::Late {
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
            (None, StopOutcome::Stopped(Some(position))) => self.release_when_received(successors, position, fenced).await,
            (None, _) => HandOver::Unclean,
        })
    }

    async fn release_when_received(&self, successors: &Successors, position: ShutdownPosition, fenced: Fenced) -> HandOver {
        let (deadline, streaming) = (Deadline::after(self.catch_up_limit()), Deadline::after(STREAMING));
        loop {
            // The archive ends with the segment switch that precedes the checkpoint. Every commit lies before it.
            let archived = position.final_lsn < position.checkpoint && streaming.has_passed();
            let needed = if archived { position.final_lsn } else { position.checkpoint_end };
            if have_reached(&*self.peers, successors, needed).await {
                self.postgres.set_role(Role::Demoted);
                self.release(Some(position.final_lsn), fenced).await;
                return HandOver::Released;
            }
            if deadline.has_passed() || self.cancel.is_cancelled() {
                return HandOver::Late;
            }
            tokio::time::sleep(ASK_CANDIDATES).await;
        }
    }

    /// Reports the aborted switchover to the loop. Returns whether this node may run as the primary.
    async fn abort(&self, request: &FailoverRequest, reason: String) -> bool {
        let (reply, answer) = oneshot::channel();
        self.tell(TaskEvent::AbortSwitchover(request.clone(), reason, reply)).await && answer.await == Ok(true)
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

/// What became of the lock after the primary stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HandOver {
    Released,
    /// No candidate received the final WAL in time.
    Late,
    /// There is no shutdown checkpoint, so the end of the WAL is unknown.
    Unclean,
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
        self.is_paused() || self.settings.global.standby_cluster.is_some() || self.watchdog.activate(self.store_deadline()).await
    }
}
