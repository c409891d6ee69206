//! Logical slots: created on the primary, then copied to standbys and advanced there.
//!
//! ```text
//!   missing on the primary ──► create                                             (background)
//!   missing on a standby ────► copy: read from the leader, stop, write, start     (a task)
//!   behind on a standby ─────► advance, at most to where WAL is replayed          (background)
//!   cannot be advanced ──────► copy, with exponential backoff
//!   unproven on a standby ───► check that the leader's physical slot keeps the catalog rows
//! ```

use std::collections::BTreeMap;

use dcs_core::Moment;
use dcs_core::model::ClusterView;

use super::desired::{Wanted, slot_on_primary};
use super::permanent::Kind;
use super::plan::matching;
use crate::decide::state::action::Command;
use crate::decide::state::memory::SlotMemory;
use crate::decide::upstream;
use crate::types::observation::{LeaderSlots, Monitor, Observation, SlotObservation};
use crate::types::severity::Severity;
use crate::types::slots::{LeaderLook, LogicalSlot, LogicalWork};

/// The pending work on logical slots.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Wishes {
    /// What to log.
    pub(super) commands: Vec<Command>,
    /// Background work.
    pub(super) work: LogicalWork,
    /// Slots that should be copied from the leader.
    pub(super) copy: Vec<LogicalSlot>,
}

/// Plans the work on the logical slots among `seen`.
pub(super) fn look_after(
    obs: &Observation,
    view: &ClusterView,
    memory: &mut SlotMemory,
    seen: &[SlotObservation],
    wanted: &Wanted,
    now: Moment,
) -> Wishes {
    let mut wishes = Wishes::default();
    let configured = || {
        wanted.slots.iter().filter_map(|(name, desired)| match &desired.kind {
            Kind::Logical { database, plugin } => {
                Some((LogicalSlot { name: name.clone(), database: database.clone(), plugin: plugin.clone() }, desired.feedback))
            }
            Kind::Physical => None,
        })
    };
    let exists = |slot: &LogicalSlot| seen.iter().any(|found| found.name == slot.name);
    if obs.server.is_primary() {
        memory.unproven.clear();
        memory.copies.clear();
        memory.judged = Some(obs.server.postmaster);
        wishes.work.create = configured().map(|(slot, _)| slot).filter(|slot| !exists(slot)).collect();
        return wishes;
    }
    let Monitor::Standby(standby) = &obs.server.monitor else { return wishes };
    let found = matching(seen, wanted);
    prove(obs, view, memory, &found, &mut wishes);
    let report = obs.slot_report.as_ref();
    let is_broken = |name: &str| report.is_some_and(|report| report.broken.iter().any(|broken| broken == name));
    memory.copies.retain(|name, _| {
        let moves = report.is_some_and(|report| report.advanced.contains(name));
        wanted.slots.contains_key(name) && !moves
    });
    // The lock holder is about to be promoted, so leave its slots alone.
    if view.leader_name() == Some(&obs.me) {
        return wishes;
    }
    for (slot, feedback) in configured() {
        let Some(feedback) = feedback else { continue };
        let may_copy = memory.copies.get(&slot.name).is_none_or(|copied| copied.is_due(now));
        match found.get(slot.name.as_str()) {
            Some(here) if !is_broken(&slot.name) => {
                let target = feedback.min(standby.replayed);
                if !here.lost && here.confirmed_flush_lsn.is_some_and(|position| position < target) {
                    wishes.work.advance.push((slot, target));
                }
            }
            Some(_) if may_copy => wishes.copy.push(slot),
            None if may_copy && !exists(&slot) => wishes.copy.push(slot),
            _ => {}
        }
    }
    wishes
}

/// Checks whether this standby's logical slots would be safe after a promotion: the leader keeps the catalog rows that they need,
/// and has done so since before their position.
fn prove(obs: &Observation, view: &ClusterView, memory: &mut SlotMemory, found: &BTreeMap<&str, &SlotObservation>, wishes: &mut Wishes) {
    let logical = || found.values().filter(|slot| slot.logical);
    if memory.judged != Some(obs.server.postmaster) {
        // The slots were not monitored under this postmaster.
        memory.judged = Some(obs.server.postmaster);
        memory.unproven = logical().map(|slot| (slot.name.clone(), None)).collect();
    } else if let Some(leader) = obs.slot_report.as_ref().and_then(|report| report.leader.as_ref()) {
        compare(memory, found, leader, wishes);
    }
    memory.unproven.retain(|name, _| found.contains_key(name.as_str()));
    let leader = view.leader_member().filter(|leader| leader.name != obs.me).and_then(upstream::of_member);
    if let (Some(leader), Some(physical)) = (leader, slot_on_primary(&obs.me, &obs.tags, view))
        && !memory.unproven.is_empty()
    {
        let logical = memory.unproven.iter().filter(|(_, known)| known.is_none()).map(|(name, _)| name.clone()).collect();
        wishes.work.look = Some(LeaderLook { leader, physical, logical });
    }
}

fn compare(memory: &mut SlotMemory, found: &BTreeMap<&str, &SlotObservation>, leader: &LeaderSlots, wishes: &mut Wishes) {
    let mut say = |severity, text| wishes.commands.push(Command::Log(severity, text));
    let Some(physical) = leader.catalog_xmins.get(&leader.physical) else {
        return say(Severity::Warning, format!("Physical slot {} does not exist on the primary", leader.physical));
    };
    let Some(kept) = *physical else {
        if !leader.sends_feedback {
            let text = "Logical slot failover requires \"hot_standby_feedback\". Please check postgresql.auto.conf";
            say(Severity::Error, text.to_owned());
        }
        return;
    };
    for (name, known) in &mut memory.unproven {
        if known.is_none() {
            *known = leader.catalog_xmins.get(name).copied().flatten();
        }
    }
    memory.unproven.retain(|name, known| {
        let here = found.get(name.as_str()).and_then(|slot| slot.catalog_xmin);
        let (Some(there), Some(here)) = (*known, here) else { return true };
        let safe = there.is_at_most(kept) && kept.is_at_most(here);
        if safe {
            say(Severity::Info, format!("Logical slot {name} is safe to be used after a failover"));
        }
        !safe
    });
}
