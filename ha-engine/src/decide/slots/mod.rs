//! Replication slots: computes the desired slots, reconciles the existing ones, and publishes the leader's positions.
//!
//! ```text
//!   members, retain_slots, permanent slots ──► desired ──┬─► plan      drop, create, advance physical ones: in the cycle
//!                                     observed slots ────┼─► logical   create, advance, prove, copy: in the background
//!                                                        └─► status    publish their positions
//!   permanent logical slots, cascade ──► feedback        hot_standby_feedback
//!   logical slots that have existed ──► continuity       no consumer misses changes silently
//!   the primary's archiver ──► archive                   one more desired slot
//! ```
//!
//! Slots with `failover` (PostgreSQL 17 and later) are managed by PostgreSQL. Only those that a former primary has left are dropped here.

mod archive;
pub(crate) mod continuity;
mod desired;
mod feedback;
mod logical;
mod permanent;
mod plan;
mod status;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Role};

use super::cycle::Cycle;
use super::state::action::{Command, Task};
pub use super::state::memory::SlotMemory;
use super::state::slot_inventory::is_table_synchronization;
use super::upstream;
use crate::settings::GlobalConfig;
use crate::types::observation::Monitor;
pub use crate::types::observation::{LeaderSlots, LogicalReport};
use crate::types::severity::Severity;
pub use crate::types::slots::{LeaderLook, LogicalSlot, LogicalWork, SlotDrop, SlotPlan};
use crate::types::wal::ARCHIVE_SLOT;

/// Orders the status write that follows a renewal.
pub(super) fn publish_status(c: &mut Cycle<'_>) {
    let leads = match c.obs.server.monitor {
        Monitor::Primary(_) => true,
        Monitor::Standby(_) => c.role() == Role::StandbyLeader,
        Monitor::NotAsked | Monitor::Failed => false,
    };
    if !leads {
        return;
    }
    let (status, expired) = status::status(c.obs, c.cfg, &c.view, &mut c.state, c.now.moment);
    for line in expired {
        c.info(line);
    }
    c.push(Command::WriteStatus(status));
}

/// Returns the permanent logical slots that the leader has published as existing.
pub(crate) fn published_logical_slots<'a>(view: &'a ClusterView, cfg: &'a GlobalConfig) -> impl Iterator<Item = &'a String> {
    let published = view.status.slots.iter().flat_map(|slots| slots.keys());
    // The slot of a member may have the same name.
    published.filter(|name| !view.status.retain_slots.contains(name) && cfg.slots.get(*name).is_some_and(permanent::is_logical))
}

/// Returns the permanent logical slots in `cfg`.
pub(crate) fn configured_logical_slots(cfg: &GlobalConfig) -> impl Iterator<Item = &String> {
    cfg.slots.iter().filter(|(_, slot)| permanent::is_logical(slot)).map(|(name, _)| name)
}

/// Forces `hot_standby_feedback` on where needed. Keeps the last result while the store has no configuration.
pub(super) fn enforce_feedback(c: &mut Cycle<'_>) {
    if c.view.config.is_none() {
        return;
    }
    let configured = permanent::permanent(c.cfg);
    let holds_slots = c.state.logical.known.iter().any(|name| configured.is_unreadable || configured.is_ambiguous(name));
    let needed = feedback::is_needed(c.me(), &c.obs.tags, c.obs.use_slots, c.cfg, &c.view)
        || (holds_slots && (c.state.slots.enforces_feedback || !c.obs.tags.nofailover()));
    if c.state.slots.enforces_feedback != needed {
        c.state.slots.enforces_feedback = needed;
        c.push(Command::EnforceFeedback(needed));
    }
}

/// Reconciles this node's slots. Returns the logical slots to copy from the leader, which requires a restart.
pub(super) fn maintain(c: &mut Cycle<'_>) -> Vec<LogicalSlot> {
    let Some(seen) = &c.obs.server.slots else {
        return Vec::new();
    };
    // Drop no slot while the store has no configuration, because it may have been wiped.
    if c.view.config.is_none() {
        return Vec::new();
    }
    let mut wanted = desired::wanted_with(plan::slot_host(c.obs), c.cfg, &c.view, seen);
    archive::add(c, seen, &mut wanted);
    let mut plan = plan::plan(c.obs, c.cfg, &c.view, seen, &wanted);
    let inventory = &mut c.state.slot_inventory;
    inventory.observe(c.obs.server.postmaster, seen);
    let members = c.view.members.iter().map(|member| slot_name_from_member(member.name.as_str()));
    inventory.observe_members(members.chain(c.view.status.retain_slots.iter().cloned()), seen);
    let is_obsolete = |name: &str| inventory.may_drop(name) && (!wanted.is_incomplete || inventory.is_of_member(name));
    plan.drop.retain(|drop| wanted.slots.contains_key(&drop.name) || drop.name == ARCHIVE_SLOT || is_obsolete(&drop.name));
    inventory.keep(wanted.slots.keys().chain(plan.drop.iter().map(|drop| &drop.name)).cloned());
    // Until another member has taken over, this node may be promoted again and need its leftover failover slots.
    let leader_role = c.view.leader_member().and_then(|leader| leader.record.role());
    let is_replaced = !c.lock_is_mine() && matches!(leader_role, Some(Role::Primary | Role::StandbyLeader));
    for name in c.obs.leftover_slots.iter().filter(|name| is_replaced && !c.paused() && !is_table_synchronization(name)) {
        let reason = format!("Dropping the leftover failover slot '{name}', so that PostgreSQL can synchronize it from the primary");
        plan.drop.push(SlotDrop { name: name.clone(), severity: Severity::Info, reason });
    }
    continuity::record_primary_slots(c, seen, &plan);
    let (work, copy) = logical::plan_work(c, seen, &wanted);
    continuity::assess(c, seen, &wanted);
    // Creating the archive slot triggers no new inventory, because Patroni would take none.
    if plan.create.iter().any(|name| name != ARCHIVE_SLOT) || !work.create.is_empty() {
        c.state.slot_inventory.invalidate();
    }
    for error in wanted.errors {
        c.error(error);
    }
    if !plan.is_empty() {
        c.push(Command::MaintainSlots(plan));
    }
    if !work.is_empty() {
        c.push(Command::TendLogicalSlots(work));
    }
    copy
}

/// Starts copying `slots` from the leader. Returns a status line if it does.
pub(super) fn copy(c: &mut Cycle<'_>, slots: Vec<LogicalSlot>) -> Option<String> {
    // A copy restarts the server. Maintenance mode forbids that, and failsafe mode needs every member.
    if slots.is_empty() || c.task.is_some() || c.paused() || c.lock_is_mine() || c.promise.is_some() {
        return None;
    }
    let leader = c.view.leader_member().and_then(upstream::of_member)?;
    let names: Vec<String> = slots.iter().map(|slot| format!("'{}'", slot.name)).collect();
    c.task = Some(Task::CopyLogicalSlots { leader, slots });
    Some(format!("Copying logical slots [{}] from the primary", names.join(", ")))
}

/// Drops the logical slots that would skip changes after the promotion, and logs those that might be unsafe.
pub(super) fn prepare_promotion(c: &mut Cycle<'_>) {
    continuity::drop_overtaken(c);
    let names: Vec<String> = c.state.slots.unproven.keys().map(|name| format!("'{name}'")).collect();
    if !names.is_empty() {
        c.warn(format!("Logical replication slots that might be unsafe to use after promote: {{{}}}", names.join(", ")));
    }
}
