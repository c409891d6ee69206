//! Copies logical slots from the leader. PostgreSQL reads slots only at startup, so all missing slots are copied in one restart.

use std::time::Duration;

use dcs_core::Deadline;

use super::TaskContext;
use crate::decide::sync::handoff::Data;
use crate::types::observation::Upstream;
use crate::types::server::{StopOutcome, StopRequest};
use crate::types::slots::LogicalSlot;

/// Timeout for reading the leader's slots.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

impl TaskContext {
    /// Copies `slots` and returns the names of those for which the server was restarted. The server is stopped only after the leader's
    /// slots have been read.
    pub(super) async fn copy_logical_slots(&self, leader: &Upstream, slots: &[LogicalSlot]) -> Vec<String> {
        let states = match self.postgres.read_logical_slots(leader, slots, Deadline::after(READ_TIMEOUT)).await {
            Ok(states) => states,
            Err(error) => {
                tracing::error!("Failed to copy logical slots from the {} via postgresql connection: {error}", leader.name);
                return Vec::new();
            }
        };
        if states.is_empty() || self.cancel.is_cancelled() {
            return Vec::new();
        }
        let _held = self.drain_standby().await;
        // Commits must not wait for a standby that restarts.
        self.leave_sync_set(Data::Kept).await;
        if self.cancel.is_cancelled() {
            return Vec::new();
        }
        let role = self.postgres.local().role;
        let request = StopRequest::graceful(None);
        if self.postgres.stop(request, None).await == StopOutcome::Failed {
            tracing::error!("PostgreSQL could not be stopped; no logical slots are copied");
            return Vec::new();
        }
        let names = states.iter().map(|state| state.name.clone()).collect();
        if let Err(error) = self.postgres.write_logical_slots(states).await {
            tracing::error!("logical slots could not be written: {error}");
        }
        if !self.cancel.is_cancelled() {
            self.postgres.start(role, None, &self.cancel).await;
        }
        names
    }
}
