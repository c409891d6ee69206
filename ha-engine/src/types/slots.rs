//! Work on replication slots, and its results.

use dcs_core::model::Lsn;

use super::observation::{SlotObservation, Upstream};
use super::severity::Severity;

/// A slot to drop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotDrop {
    /// Its name.
    pub name: String,
    /// The log level of the reason.
    pub severity: Severity,
    /// Why.
    pub reason: String,
}

/// Slot changes to apply within the cycle, in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotPlan {
    /// Slots to drop; active ones cannot be dropped and are tried again.
    pub drop: Vec<SlotDrop>,
    /// Physical slots to create, with WAL reserved at once; not those that could not be dropped before.
    pub create: Vec<String>,
    /// Physical slots to move forward.
    pub advance: Vec<(String, Lsn)>,
}

impl SlotPlan {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.drop.is_empty() && self.create.is_empty() && self.advance.is_empty()
    }

    pub(crate) fn drop(&mut self, slot: &SlotObservation, severity: Severity, reason: String) {
        self.drop.push(SlotDrop { name: slot.name.clone(), severity, reason });
    }
}

/// A logical slot as it is configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogicalSlot {
    /// Its name.
    pub name: String,
    /// The database whose changes it is about.
    pub database: String,
    /// The output plugin.
    pub plugin: String,
}

/// Work on logical slots that may take longer than a cycle.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogicalWork {
    /// Slots to create or replace, on a primary.
    pub create: Vec<LogicalSlot>,
    /// Slots to move forward, on a standby.
    pub advance: Vec<(LogicalSlot, Lsn)>,
    /// The slots to query on the leader.
    pub look: Option<LeaderLook>,
}

impl LogicalWork {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.create.is_empty() && self.advance.is_empty() && self.look.is_none()
    }
}

/// A query for slots on the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderLook {
    /// The leader.
    pub leader: Upstream,
    /// The physical slot that carries this node's feedback.
    pub physical: String,
    /// The logical slots whose state there is not known yet.
    pub logical: Vec<String>,
}
