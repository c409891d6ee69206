//! Tracks which undeclared replication slots the agent may drop.
//!
//! Like Patroni, the agent takes an inventory only at a few events. A slot that a tool creates in between is left alone until the next one.

use std::collections::BTreeSet;

use crate::types::observation::{Postmaster, SlotObservation};

#[derive(Clone, Debug, Default)]
pub(crate) struct SlotInventory {
    /// The postmaster that `names` applies to. `None` if a new inventory is due.
    server: Option<Postmaster>,
    names: BTreeSet<String>,
    /// The existing slots that belong or belonged to members.
    of_members: BTreeSet<String>,
    /// The slots that the next inventory leaves out.
    exempt: BTreeSet<String>,
}

impl SlotInventory {
    /// Takes the inventory if it is due or PostgreSQL has restarted.
    pub(crate) fn observe(&mut self, server: Postmaster, seen: &[SlotObservation]) {
        if self.server.replace(server) != Some(server) {
            let exempt = std::mem::take(&mut self.exempt);
            self.names = seen.iter().map(|slot| slot.name.clone()).filter(|name| !exempt.contains(name)).collect();
        }
    }

    /// Exempts the slots whose consumers a restart has disconnected. These slots are inactive until their consumers reconnect.
    pub(crate) fn set_exempt(&mut self, names: BTreeSet<String>) {
        self.exempt = names;
    }

    /// Records which physical slots in `seen` belong to members. `names` are the members' slot names.
    pub(crate) fn observe_members(&mut self, names: impl Iterator<Item = String>, seen: &[SlotObservation]) {
        self.of_members.extend(names);
        self.of_members.retain(|name| seen.iter().any(|slot| !slot.logical && slot.name == *name));
    }

    pub(crate) fn is_of_member(&self, name: &str) -> bool {
        self.of_members.contains(name)
    }

    /// Keeps only `names`: the slots that are managed or still to be dropped.
    pub(crate) fn keep(&mut self, names: impl Iterator<Item = String>) {
        self.names = names.collect();
    }

    pub(crate) fn invalidate(&mut self) {
        self.server = None;
    }

    pub(crate) fn may_drop(&self, name: &str) -> bool {
        self.names.contains(name) && !is_table_synchronization(name)
    }
}

/// Whether this is the name of the slot with which a subscription copies one table. PostgreSQL leaves it inactive during the copy.
pub(crate) fn is_table_synchronization(name: &str) -> bool {
    let parts: Vec<&str> = name.split('_').collect();
    let are_numbers = |parts: [&str; 3]| parts.iter().all(|part| part.parse::<u64>().is_ok());
    matches!(parts[..], ["pg", subscription, "sync", table, system] if are_numbers([subscription, table, system]))
}
