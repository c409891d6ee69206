//! Work on replication slots, and its results.

use dcs_core::model::Lsn;

use super::observation::{SlotObservation, Upstream};
use super::severity::Severity;

/// A slot to drop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotDrop {
    /// The slot's name.
    pub name: String,
    /// The log level of the reason.
    pub severity: Severity,
    /// The reason for dropping the slot.
    pub reason: String,
}

/// Slot changes to apply within the cycle, in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotPlan {
    /// Slots to drop. An active slot cannot be dropped, and is retried later.
    pub drop: Vec<SlotDrop>,
    /// Physical slots to create, with WAL reserved immediately. A slot whose drop has just failed is skipped.
    pub create: Vec<String>,
    /// Physical slots to advance.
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
    /// The slot's name.
    pub name: String,
    /// The database whose changes the slot decodes.
    pub database: String,
    /// The output plugin.
    pub plugin: String,
}

/// Work on logical slots that may take longer than a cycle.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogicalWork {
    /// Slots to create or replace, on a primary.
    pub create: Vec<LogicalSlot>,
    /// Slots to advance, on a standby.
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
    /// The logical slots whose state on the leader is not known yet.
    pub logical: Vec<String>,
}
