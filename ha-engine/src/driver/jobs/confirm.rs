//! The last check before a task discards data.
//!
//! A decision rests on observations of a running server, made at different times and possibly against an earlier leader. The task therefore
//! checks again with the server stopped.

use std::time::Duration;

use dcs_core::Deadline;

use super::{TaskResult, Tools};
use crate::decide::{Verdict, plan_nobody, verdict};
use crate::types::observation::{DataDir, Upstream};
use crate::types::server::RewindOutcome;

/// Timeout for inspecting the data directory.
const OBSERVE: Duration = Duration::from_secs(10);

impl Tools {
    /// Stops the server and compares its history with the leader's again. An error is the result with which the task must end.
    /// `repairs` are the verdicts that the task can repair: `pg_rewind` would leave another timeline of the same number as it is.
    pub(super) async fn confirm_divergence(&self, leader: Option<&Upstream>, repairs: &[Verdict]) -> Result<(), TaskResult> {
        let not_yet = |reason: String| {
            tracing::info!("{reason}");
            Err(TaskResult::Rewind(RewindOutcome::NotYet(reason)))
        };
        if !self.stop_cleanly().await {
            return not_yet("Can not run pg_rewind because postgres is still running".to_owned());
        }
        // The control file of an interrupted rewind describes neither history.
        if self.postgres.observe(false, Deadline::after(OBSERVE)).await.is_half_rewound() {
            return Ok(());
        }
        let Some(leader) = leader else { return not_yet("there is no leader to compare with".to_owned()) };
        let facts = match self.compare_with(leader).await {
            Ok(facts) => facts,
            Err(reason) => return not_yet(format!("cannot confirm the divergence from {}: {reason}", leader.name)),
        };
        if repairs.contains(&verdict(&facts)) && !self.witness.distrusts(&facts) {
            return Ok(());
        }
        tracing::warn!("keeping the data: a second comparison with {}, with the server stopped, does not allow discarding it", leader.name);
        // The control file can lag behind the WAL. The server replays its own WAL before the next comparison.
        if !self.cancel.is_cancelled() {
            self.postgres.follow(&plan_nobody(), false, None, &self.cancel).await;
        }
        Err(TaskResult::Unconfirmed)
    }

    /// Whether the data directory still holds no cluster. A volume may have been mounted since the decision.
    pub(super) async fn is_still_empty(&self) -> bool {
        let found = self.postgres.observe(false, Deadline::after(OBSERVE)).await.data_dir;
        let empty = matches!(found, DataDir::Empty | DataDir::HalfCopy);
        if !empty {
            tracing::warn!("not cloning: the data directory is no longer empty");
        }
        empty
    }
}
