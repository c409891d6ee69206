//! Decides whether an engine that takes no part in upgrades and restores may use its data. It changes no file.

use dcs_core::model::Timeline;

use super::change_gate;
use crate::driver::Engine;
use crate::types::observation::DataDir;
use crate::types::operation::Cutover;
use crate::types::server::OperationFailed;

impl Engine {
    /// Suspends the HA rules for good if an earlier agent has left data that must not be started.
    pub(in crate::driver) async fn read_cutover_marker_without_task(&self) -> Result<(), OperationFailed> {
        if self.operation.gate.borrow().has_task {
            return Ok(());
        }
        let marker = self.postgres.read_cutover_marker().await?;
        change_gate(&self.operation.gate, |gate| {
            gate.applied = marker.applied;
            gate.is_wanted = marker.forbids_start;
            gate.is_parked = marker.forbids_start;
        });
        Ok(())
    }

    /// Ends the suspension after a cutover if the data directory is empty or has the new data, and parks the node otherwise.
    pub(super) async fn classify_data_without_task(&self) {
        let gate = self.operation.gate.borrow().clone();
        if gate.has_task || gate.is_wanted {
            return;
        }
        let cutover = gate.record.cutover_after(gate.applied).filter(|_| !gate.record.is_exchanging_data());
        let is_usable = match cutover {
            Some(cutover) => self.has_no_former_data(cutover).await,
            None => true,
        };
        change_gate(&self.operation.gate, |gate| {
            gate.is_parked = !is_usable;
            if is_usable && let Some(cutover) = cutover {
                gate.applied = cutover.id;
            }
        });
    }

    /// Returns `false` also if the data directory cannot be read.
    async fn has_no_former_data(&self, cutover: &Cutover) -> bool {
        let server = self.postgres.observe(false, self.short_write()).await;
        if matches!(server.data_dir, DataDir::Empty | DataDir::HalfCopy) {
            return true;
        }
        let Some(system_id) = &server.system_id else { return false };
        if let Some(is_current) = cutover.has_installed(system_id.as_str()) {
            return is_current;
        }
        let Ok(control) = self.postgres.control_data(self.short_write()).await else { return false };
        let Some(Timeline(timeline)) = control.checkpoint_timeline.max(control.minimum_recovery_timeline) else { return false };
        let history = self.postgres.history_file(Timeline(timeline)).await;
        let switch_points = history.map(|(lines, _)| lines.iter().map(|line| line.lsn.0).collect::<Vec<_>>());
        cutover.is_continued_by(timeline, switch_points.as_deref())
    }
}
