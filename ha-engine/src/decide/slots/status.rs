//! Builds the leader's `/status`, and expires the slots of absent members.

use std::collections::{BTreeMap, BTreeSet};

use dcs_core::Moment;
use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Lsn, Status};

use super::desired::wanted_with;
use super::permanent::{Kind, permanent};
use super::plan::{matching, slot_host};
use crate::decide::state::memory::State;
use crate::settings::GlobalConfig;
use crate::types::observation::Observation;

/// Returns the status that a leader publishes, and the lines to log. The status has the leader's position, the positions of the slots that
/// it manages, and the slots that are retained for absent members.
pub(super) fn status(obs: &Observation, cfg: &GlobalConfig, view: &ClusterView, state: &mut State, now: Moment) -> (Status, Vec<String>) {
    let lsn = obs.server.monitor.lsn().unwrap_or(Lsn::ZERO);
    let mut status = Status { last_lsn: lsn, ..Status::default() };
    let Some(seen) = &obs.server.slots else {
        // The slots could not be read, so keep the published values.
        status.slots = view.status.slots.clone();
        status.retain_slots = view.status.retain_slots.clone();
        return (status, Vec::new());
    };
    let wanted = wanted_with(slot_host(obs), cfg, view, seen);
    let own_slot = slot_name_from_member(obs.me.as_str());
    let mut slots: BTreeMap<String, Lsn> = matching(seen, &wanted)
        .into_iter()
        .filter_map(|(name, slot)| {
            let position = if slot.logical { slot.confirmed_flush_lsn } else { slot.restart_lsn };
            Some((name.to_owned(), position.filter(|_| !(slot.logical && slot.lost))?))
        })
        .collect();
    // Position 0 shows the next leader that the slot has existed, and makes the standbys drop their copies.
    for name in state.logical.known.iter().filter(|_| obs.server.is_primary()) {
        let will_be_created = state.logical.seen_on_primary.1.contains(name);
        if seen.iter().find(|slot| slot.name == *name).map_or(!will_be_created, |slot| slot.lost || !slot.logical) {
            slots.entry(name.clone()).or_insert(Lsn::ZERO);
        }
    }
    slots.insert(own_slot.clone(), lsn);
    let permanent = permanent(cfg).slots;
    let members = || view.members.iter().filter(|member| !member.record.tags.nostream());
    let mut present: BTreeSet<String> = members().map(|member| slot_name_from_member(member.name.as_str())).collect();
    if !obs.tags.nostream() {
        present.insert(own_slot);
    }
    if cfg.member_slots_ttl.is_zero() {
        slots.retain(|name, _| match permanent.get(name) {
            Some(Kind::Physical) => true,
            Some(Kind::Logical { .. }) => !present.contains(name),
            None => wanted.held.contains(name) || state.logical.known.contains(name),
        });
    }
    // Slots that the former leader retained start a new retention period.
    for name in &view.status.retain_slots {
        state.retain_slots_seen.entry(name.clone()).or_insert(now);
    }
    for name in slots.keys().filter(|name| present.contains(*name) && permanent.get(*name) != Some(&Kind::Physical)) {
        state.retain_slots_seen.insert(name.clone(), now);
    }
    let mut expired = Vec::new();
    state.retain_slots_seen.retain(|name, last_seen| {
        let keep = now.saturating_since(*last_seen) < cfg.member_slots_ttl;
        if !keep {
            let limit = cfg.member_slots_ttl.as_secs();
            expired.push(format!("Replication slot '{name}' for absent cluster member is expired after {limit} sec."));
            slots.remove(name);
        }
        keep
    });
    status.retain_slots = state.retain_slots_seen.keys().cloned().collect();
    status.slots = (!slots.is_empty()).then_some(slots);
    (status, expired)
}
