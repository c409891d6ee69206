//! Plans the slot changes that run within the cycle.

use std::collections::{BTreeMap, BTreeSet};

use dcs_core::model::{ClusterView, Lsn, Role};

use super::desired::{Desired, SlotHost, Wanted, is_withdrawn};
use super::permanent::Kind;
use crate::settings::{GlobalConfig, is_ignored_slot};
use crate::types::observation::{Monitor, Observation, SlotObservation};
use crate::types::severity::Severity;
use crate::types::slots::SlotPlan;
use crate::types::wal::ARCHIVE_SLOT;

/// Returns the properties of this node that determine its slots.
pub(super) fn slot_host(obs: &Observation) -> SlotHost<'_> {
    // A lock holder that is not being promoted yet serves only its own cascade.
    let leads = obs.server.is_primary() || matches!(obs.server.role, Role::Promoted | Role::StandbyLeader);
    SlotHost { me: &obs.me, tags: &obs.tags, use_slots: obs.use_slots, leads }
}

/// Plans changes to the physical slots among `seen`, and drops unwanted slots.
pub(super) fn plan(obs: &Observation, cfg: &GlobalConfig, view: &ClusterView, seen: &[SlotObservation], wanted: &Wanted) -> SlotPlan {
    let mut plan = SlotPlan::default();
    // During a failover, the owner of a slot with `xmin` may still reconnect to it.
    let may_touch_xmin = !view.is_unlocked() && (view.leader_name() != Some(&obs.me) || obs.server.is_primary());
    let follows = !obs.server.is_primary() && view.leader_name().is_some_and(|leader| *leader != obs.me);
    let reached = match &obs.server.monitor {
        Monitor::Primary(primary) => primary.lsn,
        Monitor::Standby(standby) => standby.replayed,
        Monitor::NotAsked | Monitor::Failed => Lsn::ZERO,
    };
    for slot in seen {
        let is_archive_slot = slot.name == ARCHIVE_SLOT && !slot.logical;
        let is_ignored = is_ignored_slot(&cfg.ignore_slots, &slot.name, slot.logical, slot.database.as_deref(), slot.plugin.as_deref());
        let may_drop = is_archive_slot || (!cfg.pause && !is_ignored);
        match wanted.slots.get(&slot.name) {
            None if is_archive_slot => {
                plan.drop(slot, Severity::Info, format!("Dropping the slot '{ARCHIVE_SLOT}', which keeps WAL for the archive"))
            }
            None if may_drop => {
                plan.drop(slot, Severity::Info, format!("Trying to drop unknown replication slot '{}'", slot.name));
            }
            None => {}
            // This copy would never advance, and its consumer may be ahead of the cluster's history.
            Some(desired) if slot.logical && desired.matches(slot) && follows && may_drop && is_withdrawn(view, &slot.name) => {
                plan.drop(slot, Severity::Warning, format!("Dropping the logical slot '{}': the leader has no valid slot", slot.name));
            }
            // An invalid slot gives its consumer an error. Only a standby replaces it, with a copy of the leader's valid one.
            Some(desired) if slot.lost && slot.logical && desired.matches(slot) && !(follows && desired.feedback.is_some()) => {}
            Some(desired) if slot.lost && may_drop => {
                plan.drop(slot, Severity::Info, format!("Trying to drop replication slot '{}' with wal_status=lost", slot.name));
                plan.create_physical(&slot.name, desired);
            }
            Some(_) if slot.lost => {}
            Some(desired) if !desired.matches(slot) => {
                let (from, to) = (Kind::of(slot).log_text(), desired.kind.log_text());
                let reason = format!("Trying to drop replication slot '{}' because value is changing from {from} to {to}", slot.name);
                plan.drop(slot, Severity::Info, reason);
                plan.create_physical(&slot.name, desired);
            }
            Some(desired) if desired.kind == Kind::Physical => plan.keep_physical(slot, desired, may_touch_xmin, reached),
            Some(_) => {}
        }
    }
    let existing: BTreeSet<&str> = seen.iter().map(|slot| slot.name.as_str()).collect();
    for (name, desired) in wanted.slots.iter().filter(|(name, _)| !existing.contains(name.as_str())) {
        plan.create_physical(name, desired);
    }
    // A cycle may not have time to advance all slots, so those that retain the most WAL come first.
    let restart: BTreeMap<&str, Option<Lsn>> = seen.iter().map(|slot| (slot.name.as_str(), slot.restart_lsn)).collect();
    plan.advance.sort_by_key(|(name, _)| restart.get(name.as_str()).copied());
    plan
}

/// Returns the slots among `seen` that match their desired definition, by name.
pub(super) fn matching<'s>(seen: &'s [SlotObservation], wanted: &Wanted) -> BTreeMap<&'s str, &'s SlotObservation> {
    seen.iter()
        .filter(|slot| wanted.slots.get(&slot.name).is_some_and(|desired| desired.matches(slot)))
        .map(|slot| (slot.name.as_str(), slot))
        .collect()
}

impl SlotPlan {
    fn create_physical(&mut self, name: &str, desired: &Desired) {
        if desired.kind == Kind::Physical {
            self.create.push(name.to_owned());
        }
    }

    fn keep_physical(&mut self, slot: &SlotObservation, desired: &Desired, may_touch_xmin: bool, reached: Lsn) {
        let name = &slot.name;
        if let Some(xmin) = slot.xmin {
            // An unused slot's `xmin` never advances and would hold back vacuum indefinitely.
            if desired.active == Some(false) && may_touch_xmin {
                self.drop(slot, Severity::Warning, format!("Dropping physical replication slot {name} because of its xmin value {xmin}"));
                self.create.push(name.clone());
            }
            return;
        }
        if desired.active == Some(true) {
            return;
        }
        let Some(restart) = slot.restart_lsn else {
            let reason = format!(
                "Dropping physical replication slot {name} because it has no restart_lsn. This slot was probably not created by Patroni, \
                 but by an external agent."
            );
            return self.drop(slot, Severity::Warning, reason);
        };
        // A slot cannot advance beyond the local WAL.
        let target = desired.feedback.map(|feedback| feedback.min(reached));
        if let Some(target) = target.filter(|target| *target > restart && !slot.active) {
            self.advance.push((name.clone(), target));
        }
    }
}
