//! Ensures that the consumer of a permanent logical slot either receives every change or gets an error.
//!
//! A new slot starts at the current position, so a consumer that attaches to a recreated one misses changes without noticing. The agents
//! therefore remember which slots have existed, and recreate one only after an operator has dropped it. The leader publishes position 0
//! for a slot that is invalid or missing.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::model::{FailoverRequest, Member, MemberName};

use super::desired::{Wanted, is_withdrawn, published_position};
use super::permanent::{is_logical, permanent};
use crate::decide::cycle::Cycle;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::Command;
use crate::decide::state::backoff::Backoff;
use crate::decide::state::wal::LOGICAL_SLOTS;
use crate::settings::GlobalConfig;
use crate::types::observation::{Monitor, SlotObservation};
use crate::types::severity::Severity;
use crate::types::slots::SlotPlan;
use crate::types::wal::SlotCondition;

/// How long a switchover waits for a candidate that is still copying a slot or its WAL.
const SLOT_WAIT_TIMEOUT: Duration = Duration::from_secs(12);
/// The polling interval during that wait.
const SLOT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Updates the set of slots that are known to have existed. A slot leaves the set when its entry is removed from the configuration.
pub(crate) fn remember(c: &mut Cycle<'_>) {
    if c.view.config.is_none() {
        return;
    }
    let (configured, known) = (permanent(c.cfg), &mut c.state.logical.known);
    let is_logical = |name: &String| c.cfg.slots.get(name).is_some_and(is_logical);
    known.retain(|name| is_logical(name) || configured.is_ambiguous(name));
    let published = super::published_logical_slots(&c.view, c.cfg);
    // A slot has no position while it is being created, and the creation may still fail.
    let local = c.obs.server.slots.iter().flatten().filter(|slot| slot.logical && slot.confirmed_flush_lsn.is_some());
    known.extend(published.chain(local.map(|slot| &slot.name).filter(|name| is_logical(name))).cloned());
    known.retain(|name| !c.obs.failover_slots.contains(name));
}

/// Records the slots of this primary, except the logical ones that `plan` drops.
pub(super) fn record_primary_slots(c: &mut Cycle<'_>, seen: &[SlotObservation], plan: &SlotPlan) {
    let server = c.is_primary().then_some(c.obs.server.postmaster);
    let (known_server, names) = &mut c.state.logical.seen_on_primary;
    if std::mem::replace(known_server, server) != server || server.is_none() {
        names.clear();
    }
    for slot in seen.iter().filter(|slot| server.is_some() && c.cfg.slots.contains_key(&slot.name)) {
        match slot.logical && plan.drop.iter().any(|drop| drop.name == slot.name) {
            true => names.remove(&slot.name),
            false => names.insert(slot.name.clone()),
        };
    }
}

/// Whether this primary may create the slot: it is new, or an operator has dropped it here.
pub(super) fn may_create(c: &Cycle<'_>, name: &str) -> bool {
    !c.state.logical.known.contains(name) || c.state.logical.seen_on_primary.1.contains(name)
}

/// Whether this node has the WAL that `slot` needs.
pub(super) fn has_wal(c: &Cycle<'_>, slot: &SlotObservation) -> bool {
    slot.restart_lsn.zip(c.obs.oldest_wal).is_none_or(|(needed, oldest)| needed >= oldest)
}

/// Determines the condition of each slot, and reports those that are broken on a primary.
pub(super) fn assess(c: &mut Cycle<'_>, seen: &[SlotObservation], wanted: &Wanted) {
    let is_primary = c.is_primary();
    let needs_slots = c.obs.use_slots && c.cfg.standby_cluster.is_none() && (is_primary || !c.obs.tags.nofailover());
    let configured = wanted.logical().map(|(slot, _)| slot.name);
    // A primary's slot keeps its WAL. A checkpoint between the two observations would only make the slot appear incomplete.
    let stays_usable = |name: &str| is_primary && c.state.logical.conditions.get(name) == Some(&SlotCondition::Usable);
    let condition = |name: &str| match seen.iter().find(|slot| slot.logical && slot.name == name) {
        None if is_primary && may_create(c, name) => None,
        None => Some(SlotCondition::Missing),
        Some(slot) if slot.lost => Some(SlotCondition::Lost),
        Some(slot) if !has_wal(c, slot) && !stays_usable(name) => Some(SlotCondition::MissingWal),
        Some(_) if c.state.slots.unproven.contains_key(name) => Some(SlotCondition::Unproven),
        Some(_) => Some(SlotCondition::Usable),
    };
    let names = configured.chain(c.state.logical.known.iter().cloned()).filter(|_| needs_slots);
    let conditions: BTreeMap<_, _> = names.filter_map(|name| Some((condition(&name)?, name))).map(|(found, name)| (name, found)).collect();
    for (name, condition) in conditions.iter().filter(|(_, condition)| is_primary && condition.is_broken()) {
        let what = format!("the logical slot {name} {}, and is not recreated: its consumer would miss changes", condition.description());
        let remedy = if *condition == SlotCondition::Missing { "create the slot" } else { "drop the slot" };
        c.error(format!("{what}. Stop the consumer, {remedy}, and give the consumer a new copy of the data"));
        c.note(
            Record::new(Rule::Effect, what).fact("code", if *condition == SlotCondition::Missing { "slot_missing" } else { "slot_lost" }),
        );
    }
    // A switchover may be waiting for this standby.
    let (now, lacks_wal) = (c.now.moment, !is_primary && conditions.values().any(|condition| *condition == SlotCondition::MissingWal));
    let check = lacks_wal.then(|| c.state.logical.next_wal_check.unwrap_or(Backoff::at(now)));
    let check = check.map(|check| if check.is_due(now) { check.after_attempt(now) } else { check });
    check.inspect(|check| c.wake_at(check.due()));
    (c.state.logical.next_wal_check, c.state.logical.conditions) = (check, conditions);
}

/// Drops, before a promotion, the slots whose consumers have confirmed WAL that this standby lacks. The new timeline reuses those
/// positions, and the consumers would skip the changes there. A slot that the last leader lacked may be such a slot.
pub(super) fn drop_overtaken(c: &mut Cycle<'_>) {
    let (Monitor::Standby(standby), Some(end)) = (&c.obs.server.monitor, c.obs.server.monitor.lsn()) else { return };
    let mut plan = SlotPlan::default();
    for slot in c.obs.server.slots.iter().flatten().filter(|slot| slot.logical && c.state.logical.known.contains(&slot.name)) {
        let why = match published_position(&c.view, &slot.name).max(slot.confirmed_flush_lsn) {
            _ if is_withdrawn(&c.view, &slot.name) && !slot.lost => "the last leader had no valid slot".to_owned(),
            Some(confirmed) if confirmed > end && !standby.replays_own_log => {
                format!("its consumer has received changes up to {confirmed}, and this node's WAL ends at {end}")
            }
            _ => continue,
        };
        plan.drop(slot, Severity::Warning, format!("Dropping the logical slot '{}': {why}", slot.name));
    }
    if !plan.is_empty() {
        c.push(Command::MaintainSlots(plan));
    }
}

/// Whether the consumer of `slot` can continue on whichever of the `successors` takes over. For a logical slot, only a usable copy proves
/// that.
pub(crate) fn is_kept_by(successors: &[&Member], cfg: &GlobalConfig, slot: &str, is_logical: bool) -> bool {
    if !permanent(cfg).slots.contains_key(slot) {
        return false;
    }
    !is_logical || successors.iter().all(|member| published_condition(member, slot) == SlotCondition::Usable)
}

/// Returns the condition of `slot` that `member` publishes. Patroni publishes none, which counts as unproven.
fn published_condition(member: &Member, slot: &str) -> SlotCondition {
    let published = member.record.other.get(LOGICAL_SLOTS).and_then(|slots| slots[slot].as_str());
    SlotCondition::ALL.into_iter().find(|condition| published == Some(condition.as_str())).unwrap_or(SlotCondition::Unproven)
}

/// The constraint that the logical slots put on the choice of a switchover candidate.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Preference {
    /// Any eligible member may take over.
    Any,
    /// One of these members must take over.
    Among(Vec<MemberName>),
    Wait,
    /// No candidate has usable slots, for this reason.
    Refuse(String),
}

/// Ranks the `eligible` successors by the slots that are usable on this leader. A manual failover only logs the problem.
pub(crate) fn prefer(c: &mut Cycle<'_>, request: &FailoverRequest, eligible: &[MemberName]) -> Preference {
    let site = c.state.sites.named.requested.as_deref().filter(|_| request.candidate.is_none());
    let members = eligible.iter().filter_map(|name| c.view.member(name)).filter(|member| site.is_none() || member.record.site() == site);
    let usable = || c.state.logical.conditions.iter().filter(|(_, condition)| **condition == SlotCondition::Usable).map(|(name, _)| name);
    let ranked: Vec<(SlotCondition, &String, &MemberName)> = members
        .filter_map(|member| {
            let (worst, slot) = usable().map(|name| (published_condition(member, name), name)).max()?;
            Some((worst, slot, &member.name))
        })
        .collect();
    let Some(best) = ranked.iter().map(|(condition, ..)| *condition).min() else { return Preference::Any };
    let reasons = ranked.iter().map(|(condition, slot, member)| format!("the logical slot {slot} {} on {member}", condition.description()));
    let reason = reasons.collect::<Vec<_>>().join("; ");
    let preferred: Vec<MemberName> = ranked.iter().filter(|(condition, ..)| *condition == best).map(|(.., name)| (*name).clone()).collect();
    let preference = if preferred.len() < ranked.len() { Preference::Among(preferred) } else { Preference::Any };
    if best.is_broken() && request.leader.is_some() {
        return if keeps_waiting(c, request) { Preference::Wait } else { Preference::Refuse(reason) };
    }
    if best != SlotCondition::Usable {
        c.warn_status(Rule::Effect, format!("logical consumers may get an error from the new leader: {reason}"));
    }
    preference
}

/// Whether the request keeps waiting for usable slots. A scheduled request does not wait, because it would become stale.
fn keeps_waiting(c: &mut Cycle<'_>, request: &FailoverRequest) -> bool {
    let Some(revision) = c.failover().filter(|_| request.scheduled_at.is_none()).map(|key| key.revision.clone()) else { return false };
    if c.state.logical.waiting_switchover.as_ref().is_none_or(|(known, _)| *known != revision) {
        c.info("switchover: waiting for a candidate whose logical slots are usable");
        c.state.logical.waiting_switchover = None;
    }
    let until = c.state.logical.waiting_switchover.get_or_insert((revision, c.now.moment)).1 + SLOT_WAIT_TIMEOUT;
    let keeps_waiting = c.now.moment < until;
    if keeps_waiting {
        c.wake_at(until.min(c.now.moment + SLOT_POLL_INTERVAL));
    }
    keeps_waiting
}

#[cfg(test)]
mod tests;
