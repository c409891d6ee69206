//! Leaves the synchronous set before this node stops. Otherwise commits would block until it returns.

use std::time::Duration;

use dcs_core::model::MemberName;
use dcs_core::{Dcs, Deadline, Interest};

use super::Engine;
use super::jobs::{TaskContext, TaskEvent};
use crate::cancel::Cancel;
use crate::decide::sync::handoff::{self, Data};
use crate::settings::{GlobalConfig, SyncMode};

/// The longest wait before the view is loaded again, because a watch may miss a change.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum time that a leader gets to release a standby. With a short `loop_wait` it can easily be busy for two periods.
const MIN_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns how long the leader may take to release a standby from the synchronous set.
fn release_timeout(global: &GlobalConfig) -> Duration {
    (global.loop_wait * 2).max(MIN_RELEASE_TIMEOUT)
}

/// Waits at most `limit` until the leader no longer counts `me` as synchronous. A store error ends the wait.
async fn wait_for_release(dcs: &dyn Dcs, me: &MemberName, limit: Duration, cancel: &Cancel) {
    let deadline = Deadline::after(limit);
    let mut has_logged = false;
    while !deadline.has_passed() && !cancel.is_cancelled() {
        match dcs.load(deadline).await {
            Ok(view) if handoff::is_synchronous_standby(&view, me) => {}
            _ => return,
        }
        if !std::mem::replace(&mut has_logged, true) {
            tracing::info!("Waiting for primary to release us from synchronous standby");
        }
        let interest = Interest { sync: true, ..Interest::FOLLOWER };
        tokio::select! {
            biased;
            () = cancel.cancelled() => {}
            _ = dcs.wait(interest, deadline.remaining().min(POLL_INTERVAL)) => {}
        }
    }
}

fn log_publish_failure() {
    tracing::warn!("Updating member state failed, skipping synchronous standby disable");
}

impl TaskContext {
    /// Leaves the synchronous set before a task stops this standby: announces that in the member key, and waits for the leader.
    pub(super) async fn leave_sync_set(&self, data: Data) {
        let global = &self.settings.global;
        let should_announce = |view| handoff::should_announce(global, &self.settings.tags, view, &self.me);
        if !should_announce(None) {
            return;
        }
        let view = self.dcs.load(Deadline::after(global.retry_timeout)).await.ok();
        if !should_announce(view.as_ref()) {
            return;
        }
        if data == Data::Kept && view.as_ref().is_some_and(|view| handoff::stays_listed(global, view, &self.me)) {
            return;
        }
        if self.request(TaskEvent::LeaveSyncSet).await != Some(true) {
            return log_publish_failure();
        }
        wait_for_release(&*self.dcs, &self.me, release_timeout(global), &self.cancel).await;
    }

    /// Whether this node and the leader may hold the only copies of some commits. Also true if that is unknown.
    pub(super) async fn may_hold_only_copy(&self) -> bool {
        let global = &self.settings.global;
        let view = self.dcs.load(Deadline::after(global.retry_timeout));
        global.synchronous_mode != SyncMode::Off && view.await.ok().is_none_or(|view| handoff::may_be_needed(&view, &self.me))
    }
}

impl Engine {
    /// Leaves the synchronous set before the agent exits.
    pub(super) async fn leave_sync_set(&mut self) {
        let global = &self.settings.global;
        let limit = release_timeout(global);
        if !handoff::should_announce(global, &self.settings.tags, self.store.view.as_deref(), &self.me) {
            return;
        }
        // Another standby may have stopped since the last cycle.
        if global.synchronous_mode_strict
            && let Ok(view) = self.dcs.load(self.short_write()).await
            && handoff::stays_listed(global, &view, &self.me)
        {
            return;
        }
        self.is_leaving_sync_set = true;
        if !self.touch_member().await {
            return log_publish_failure();
        }
        wait_for_release(&*self.dcs, &self.me, limit, &Cancel::never()).await;
    }
}
