//! Adds a successor to `/sync`: the candidate of a switchover before the stop, and standbys with every commit after it.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Lsn, MemberName, SyncRecord};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::Search;
use crate::decide::operator::switchover::{self, Progress, Step};
use crate::decide::sync::sync_candidates;
use crate::decide::target;
use crate::driver::polling::{MAX_POLL_INTERVAL, Polling};
use crate::driver::step_down::prepare::Status;
use crate::driver::step_down::{Cause, Executor};
use crate::settings::SyncMode;

/// How long the release of the lock waits for standbys to be added to `/sync`.
const LISTING_TIMEOUT: Duration = Duration::from_millis(1500);

/// Makes the loop keep a candidate in the synchronous set until this value is dropped.
#[derive(Debug)]
pub(in crate::driver::step_down) struct ExtraStandby(watch::Sender<Option<MemberName>>);

impl Drop for ExtraStandby {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

impl Search {
    /// Waits until the loop has added a candidate to `/sync`. Applies only in synchronous mode `on`, if it streams from this primary.
    pub(super) async fn make_candidate_synchronous(&mut self, status: &mut Status) -> Result<Option<ExtraStandby>, String> {
        let Some(name) = self.successors().unlisted else { return Ok(None) };
        if self.node.settings.global.synchronous_mode != SyncMode::On {
            return Ok(None);
        }
        let sample = self.node.postgres.synchronous_replication(self.retry_deadline()).await;
        if sample.is_none_or(|sample| sample.walsender(name.as_str()).is_none()) {
            return Ok(None);
        }
        tracing::info!("switchover: making {name} a synchronous standby");
        let extra = ExtraStandby(self.node.switchover_candidate.clone());
        extra.0.send_replace(Some(name.clone()));
        self.node.dcs.wake();
        let limit = switchover::time_limit(&self.node.settings.global);
        let until = self.node.clock.now() + limit;
        while !self.view.sync.lists(&name) {
            if self.node.clock.now() >= until {
                return Err(format!("{name} has not become a synchronous standby within {} s; check its replication", limit.as_secs()));
            }
            status.show(format!("{name} is becoming a synchronous standby"));
            sleep(MAX_POLL_INTERVAL).await;
            self.reload().await?;
        }
        Ok(Some(extra))
    }

    /// Like [`Self::list_complete_standbys`], with a short timeout. After a failure, the election uses `/sync` unchanged.
    pub(in crate::driver::step_down) async fn list_before_release(self, end: Lsn) {
        let _ = timeout(LISTING_TIMEOUT, self.list_complete_standbys(end)).await;
    }

    /// Adds the standbys that have replayed up to `end` to `/sync`, if no other member would take the lock. Returns whether it attempted
    /// the write.
    pub(super) async fn list_complete_standbys(mut self, end: Lsn) -> bool {
        if self.node.settings.global.synchronous_mode == SyncMode::Off || self.reload().await.is_err() {
            return false;
        }
        let me = &self.node.me;
        let leads = self.view.leader_name() == Some(me) && self.view.sync.record.leader.as_ref() == Some(me);
        let targets: Vec<_> = sync_candidates(&self.view.members, me).filter_map(target).collect();
        if !leads || targets.is_empty() {
            return false;
        }
        let (successors, began) = (self.successors(), self.node.clock.now());
        let mut polling = Polling::new(&*self.node.peers, &targets);
        loop {
            let reports = polling.next().await;
            let progress = Progress { reports, waited: self.node.clock.now().saturating_since(began), ..Progress::default() };
            match switchover::before_release(&successors, end, &progress) {
                Step::Wait => {}
                Step::Certify(record) => {
                    tracing::info!("listing the standbys that have every commit in /sync: {}", record.standbys.join(", "));
                    self.write_listing(&record, self.retry_deadline()).await;
                    return true;
                }
                _ => return false,
            }
        }
    }

    /// Writes `/sync`, unless the loop has seen that the lock is gone. Another node may be about to be promoted then.
    pub(super) async fn write_listing(&self, record: &SyncRecord, deadline: Deadline) {
        if self.node.last_view().is_some_and(|view| view.leader_name() != Some(&self.node.me)) {
            tracing::warn!("not listing a successor in /sync: this node has lost the leader lock");
            return;
        }
        let _ = self.node.dcs.set_sync(record, self.view.sync.revision.as_ref(), deadline).await;
    }
}

impl Executor {
    /// Adds the standbys that have the shutdown checkpoint to `/sync`, before a node whose server had already stopped releases the lock.
    ///
    /// Does nothing in maintenance mode: an operator may start the primary again, and its commits would not wait for those standbys.
    pub(in crate::driver::step_down) async fn list_after_earlier_stop(mut self) {
        let global = &self.settings.global;
        if global.synchronous_mode == SyncMode::Off || global.pause {
            return;
        }
        let Some(view) = self.last_view() else { return };
        let Ok(control) = self.postgres.control_data(Deadline::after(LISTING_TIMEOUT)).await else { return };
        let Some(end) = switchover::end_of_stopped_primary(&control, &view) else { return };
        self.timeline = control.checkpoint_timeline;
        Search::new(self, &Cause::Shutdown.into()).list_before_release(end).await;
    }
}
