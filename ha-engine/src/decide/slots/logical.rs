//! Logical slots: created on the primary, then copied to standbys and advanced there.
//!
//! ```text
//!   missing on the primary ──► create, unless a consumer would miss changes       (background)
//!   missing on a standby ────► copy: read from the leader, stop, write, start     (a task)
//!   behind on a standby ─────► advance, at most to where WAL is replayed          (background)
//!   cannot be advanced ──────► copy, with exponential backoff
//!   unproven on a standby ───► fetch its WAL; check that the leader's physical slot keeps the catalog rows
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use super::continuity::{has_wal, may_create};
use super::desired::{Wanted, slot_on_primary};
use super::plan::matching;
use crate::decide::cycle::Cycle;
use crate::decide::state::backoff::Backoff;
use crate::decide::upstream;
use crate::types::observation::{LeaderSlots, Monitor, SlotObservation};
use crate::types::slots::{LeaderLook, LogicalSlot, LogicalWork};

/// The maximum delay between two attempts to copy a slot whose definition has changed.
const MAX_REPLACEMENT_DELAY: Duration = Duration::from_secs(60);

/// Plans the work on the logical slots among `seen`. Returns the background work, and the slots to copy from the leader.
pub(super) fn plan_work(c: &mut Cycle<'_>, seen: &[SlotObservation], wanted: &Wanted) -> (LogicalWork, Vec<LogicalSlot>) {
    let (obs, now) = (c.obs, c.now.moment);
    let (mut work, mut copy) = (LogicalWork::default(), Vec::new());
    let existing = |slot: &LogicalSlot| seen.iter().find(|found| found.name == slot.name);
    if obs.server.is_primary() {
        let missing = wanted.logical().map(|(slot, _)| slot).filter(|slot| existing(slot).is_none() && may_create(c, &slot.name));
        let changed = wanted.replacements.iter().filter(|slot| existing(slot).is_some_and(|found| !found.active));
        work.create = missing.chain(changed.cloned()).collect();
        let memory = &mut c.state.slots;
        memory.unproven.clear();
        memory.copies.clear();
        memory.judged = Some(obs.server.postmaster);
        return (work, copy);
    }
    let Monitor::Standby(standby) = &obs.server.monitor else { return (work, copy) };
    let found = matching(seen, wanted);
    work.look = prove(c, &found);
    let report = obs.slot_report.as_ref();
    let is_broken = |name: &str| report.is_some_and(|report| report.broken.iter().any(|broken| broken == name));
    c.state.slots.copies.retain(|name, _| {
        let has_advanced = report.is_some_and(|report| report.advanced.contains(name));
        wanted.slots.contains_key(name) && !has_advanced
    });
    // The lock holder is about to be promoted, so leave its slots alone.
    if c.lock_is_mine() {
        return (work, copy);
    }
    for (slot, feedback) in wanted.logical() {
        let Some(feedback) = feedback else { continue };
        let may_copy = c.state.slots.copies.get(&slot.name).is_none_or(|copied| copied.is_due(now));
        match found.get(slot.name.as_str()) {
            Some(local) if !is_broken(&slot.name) => {
                let target = feedback.min(standby.replayed);
                if !local.lost && local.confirmed_flush_lsn.is_some_and(|position| position < target) {
                    work.advance.push((slot, target));
                }
            }
            Some(_) if may_copy => copy.push(slot),
            None if may_copy && existing(&slot).is_none() => copy.push(slot),
            _ => {}
        }
    }
    // The copy does nothing until the leader has the slot with its new definition.
    let next = &mut c.state.logical.next_replacement;
    next.take_if(|_| wanted.replacements.is_empty());
    if !wanted.replacements.is_empty() && next.is_none_or(|next| next.is_due(now)) {
        *next = Some(next.unwrap_or(Backoff::at(now)).after_attempt_capped(now, MAX_REPLACEMENT_DELAY));
        copy.extend(wanted.replacements.iter().cloned());
    }
    (work, copy)
}

/// Checks whether this standby's logical slots would be safe after a promotion: it has their WAL, and the leader keeps the catalog rows
/// that they need, and has done so since before their position. Returns the query to run on the leader.
fn prove(c: &mut Cycle<'_>, found: &BTreeMap<&str, &SlotObservation>) -> Option<LeaderLook> {
    let obs = c.obs;
    if c.state.slots.judged != Some(obs.server.postmaster) {
        // The slots were not monitored under this postmaster.
        c.state.slots.judged = Some(obs.server.postmaster);
        c.state.slots.unproven = found.values().filter(|slot| slot.logical).map(|slot| (slot.name.clone(), None)).collect();
    } else if let Some(leader) = obs.slot_report.as_ref().and_then(|report| report.leader.as_ref()) {
        compare(c, found, leader);
    }
    let unproven = &mut c.state.slots.unproven;
    unproven.retain(|name, _| found.contains_key(name.as_str()));
    let leader = c.view.leader_member().filter(|leader| leader.name != obs.me && !unproven.is_empty()).and_then(upstream::of_member)?;
    let logical = unproven.iter().filter(|(_, known)| known.is_none()).map(|(name, _)| name.clone()).collect();
    Some(LeaderLook { leader, physical: slot_on_primary(&obs.me, &obs.tags, &c.view)?, logical })
}

fn compare(c: &mut Cycle<'_>, found: &BTreeMap<&str, &SlotObservation>, leader: &LeaderSlots) {
    let Some(physical) = leader.catalog_xmins.get(&leader.physical) else {
        return c.warn(format!("Physical slot {} does not exist on the primary", leader.physical));
    };
    let Some(kept) = *physical else {
        if !leader.sends_feedback {
            c.error("Logical slot failover requires \"hot_standby_feedback\". Please check postgresql.auto.conf");
        }
        return;
    };
    for (name, known) in std::mem::take(&mut c.state.slots.unproven) {
        let leader_xmin = known.or_else(|| leader.catalog_xmins.get(&name).copied().flatten());
        let local_xmin = found.get(name.as_str()).filter(|slot| !slot.lost && has_wal(c, slot)).and_then(|slot| slot.catalog_xmin);
        if leader_xmin.zip(local_xmin).is_some_and(|(leader_xmin, local_xmin)| leader_xmin.is_at_most(kept) && kept.is_at_most(local_xmin))
        {
            c.info(format!("Logical slot {name} is safe to be used after a failover"));
        } else {
            c.state.slots.unproven.insert(name, leader_xmin);
        }
    }
}
