//! Applies new settings without blocking the loop. A stuck disk or server can make that slow, and a leader that waited would lose its lock.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use tokio::task::JoinError;

use super::Engine;

/// The interval between checks of withheld settings, and the timeout of each check.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);

impl Engine {
    /// Rechecks withheld settings in the background, and applies them once the server accepts them. A missing file may have been added.
    pub(super) fn retry_withheld_settings(&mut self) {
        let is_accepted = self.tasks.workers.settings_check.take() == Some(true);
        let withheld = self.postgres.withheld_settings();
        // In maintenance mode an operator may be editing the files that a reload reads.
        if withheld.is_empty() || self.is_paused() || self.operation.suspended || self.tasks.job.is_some() {
            self.config.next_settings_check = None;
            return;
        }
        self.config.unapplied_settings |= is_accepted;
        let now = self.clock.now();
        if now < *self.config.next_settings_check.get_or_insert(now + RECHECK_INTERVAL) {
            return;
        }
        self.config.next_settings_check = Some(now + RECHECK_INTERVAL);
        let (postgres, settings) = (Arc::clone(&self.postgres), Arc::clone(&self.settings));
        self.tasks.workers.settings_check.begin(|_| async move {
            let rejected = postgres.preview_settings(settings, Deadline::after(RECHECK_INTERVAL)).await.rejected;
            let is_accepted = withheld.iter().any(|old| rejected.iter().all(|new| new.setting != old.setting));
            Some((is_accepted, is_accepted))
        });
    }

    /// Applies new settings to the server. A leader waits only as long as the next renewal allows, and the rest continues in the
    /// background. It is never cancelled, because the port would treat half-applied settings as applied.
    ///
    /// Returns `false` if an earlier attempt is still running (the loop wakes when it ends), or if the settings could not be applied to the
    /// server yet.
    pub(super) async fn apply_settings_in_time(&mut self, force_reload: bool) -> bool {
        if self.config.applying.as_ref().is_some_and(|previous| !previous.is_finished()) {
            tracing::info!("deferring new settings until the previous ones are applied");
            return false;
        }
        let (postgres, settings) = (Arc::clone(&self.postgres), Arc::clone(&self.settings));
        let deadline = self.deadline_before_renewal(self.clock.now());
        let mut applying = tokio::spawn(async move { postgres.apply_settings(settings, force_reload).await });
        match self.while_renewing(deadline.bound("new settings", &mut applying)).await {
            Ok(ended) => self.finish_applying_settings(ended),
            Err(_) => {
                tracing::warn!("applying new settings is slow; continuing in the background");
                self.config.applying = Some(applying);
                true
            }
        }
    }

    /// Records the result of applying settings. Returns `false` if it must be retried.
    pub(super) fn finish_applying_settings(&mut self, ended: Result<bool, JoinError>) -> bool {
        let applied = ended.unwrap_or_else(|error| {
            tracing::error!("the task that applies new settings ended unexpectedly: {error}");
            true
        });
        self.config.forced_reload |= !applied;
        applied
    }
}
