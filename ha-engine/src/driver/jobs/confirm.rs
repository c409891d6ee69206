//! The last check before a task discards data.
//!
//! A decision is based on observations of a running server, made at different times and possibly against an earlier leader. The task
//! therefore checks again with the server stopped.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::ServerState;

use super::{TaskContext, TaskResult};
use crate::decide::divergence::discard::{Discard, removal_setting};
use crate::decide::plan_without_upstream;
use crate::decide::sync::handoff::Data;
use crate::types::observation::{DataDir, Upstream};
use crate::types::server::RewindOutcome;

/// Timeout for inspecting the data directory.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(10);

impl TaskContext {
    /// Stops the server and compares its history with the leader's again. On `Err`, the task must end with the contained result.
    pub(super) async fn confirm_divergence(&self, leader: Option<&Upstream>, repair: Discard) -> Result<(), TaskResult> {
        let not_yet = |reason: String| {
            tracing::info!("{reason}");
            Err(TaskResult::Rewind(RewindOutcome::NotYet(reason)))
        };
        let may_be_stopped_on_purpose = self.settings.global.pause && self.postgres.local().state == ServerState::Stopped;
        if !self.stop_cleanly().await {
            return not_yet("Can not run pg_rewind because postgres is still running".to_owned());
        }
        // The control file of an interrupted rewind describes neither history.
        if self.postgres.observe(false, Deadline::after(OBSERVE_TIMEOUT)).await.is_half_rewound() {
            return Ok(());
        }
        let Some(leader) = leader else { return not_yet("there is no leader to compare with".to_owned()) };
        let facts = match self.compare_with(leader).await {
            Ok(facts) => facts,
            Err(reason) => return not_yet(format!("cannot confirm the divergence from {}: {reason}", leader.name)),
        };
        if repair.is_justified_by(&facts, self.witness) {
            return Ok(());
        }
        tracing::warn!("keeping the data: a second comparison with {}, with the server stopped, does not allow discarding it", leader.name);
        // The control file can lag behind the WAL. The server replays its own WAL before the next comparison.
        if !self.cancel.is_cancelled() && !may_be_stopped_on_purpose {
            self.postgres.follow(&plan_without_upstream(), false, None, &self.cancel).await;
        }
        Err(TaskResult::Unconfirmed)
    }

    /// Leaves the synchronous set. Returns `Err`, which ends the task, if this node may hold the only copy of some commits.
    pub(super) async fn confirm_data_is_redundant(&self) -> Result<(), TaskResult> {
        self.leave_sync_set(Data::Discarded).await;
        // A leader that does not release this standby may be down. Then only this node can take over without data loss.
        if self.may_hold_only_copy().await {
            let reason = "not reinitializing: by the /sync key, only this node and the leader may have some commits";
            tracing::error!("{reason}");
            return Err(TaskResult::Rewind(RewindOutcome::NotYet(reason.to_owned())));
        }
        Ok(())
    }

    /// Returns the result of a rewind from `source` that changed nothing. It counts as failed, which removes the data directory, only if a
    /// setting requests that and the checks for a reinitialization pass. The rewind may have failed only because the leader failed.
    pub(super) async fn after_refused_rewind(&self, source: &Upstream) -> TaskResult {
        let retry = TaskResult::Rewind(RewindOutcome::Refused(source.name.clone()));
        if removal_setting(&self.settings.postgresql).is_none() || self.confirm_data_is_redundant().await.is_err() {
            return retry;
        }
        let leader = if source.remote { Some(source.clone()) } else { self.leader().await };
        match self.confirm_divergence(leader.as_ref(), Discard::Removal).await {
            Ok(()) => TaskResult::Rewind(RewindOutcome::Failed),
            Err(TaskResult::Unconfirmed) => TaskResult::Unconfirmed,
            Err(_) => retry,
        }
    }

    /// Whether the data directory still holds no cluster. A volume may have been mounted since the decision.
    pub(super) async fn is_still_empty(&self) -> bool {
        let found = self.postgres.observe(false, Deadline::after(OBSERVE_TIMEOUT)).await.data_dir;
        let empty = matches!(found, DataDir::Empty | DataDir::HalfCopy);
        if !empty {
            tracing::warn!("not cloning: the data directory is no longer empty");
        }
        empty
    }
}
