//! Computes the replication slots that should exist on a node.

use std::collections::{BTreeMap, BTreeSet};

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Lsn, Member, MemberName, Tags};

use super::permanent::{Kind, is_valid_name, permanent};
use crate::settings::GlobalConfig;
use crate::types::observation::SlotObservation;
use crate::types::slots::LogicalSlot;

/// The properties of a node that determine its slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotHost<'a> {
    /// The node's name.
    pub(super) me: &'a MemberName,
    /// The node's tags.
    pub(super) tags: &'a Tags,
    /// Whether replication slots are used at all.
    pub(super) use_slots: bool,
    /// Whether the node leads, so that other members stream from it.
    pub(super) leads: bool,
}

/// A slot that should exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Desired {
    /// The slot's type, with the database and plugin of a logical slot.
    pub(super) kind: Kind,
    /// Whether a consumer is expected. `None` for slots of absent members.
    pub(super) active: Option<bool>,
    /// The consumer's last known position.
    pub(super) feedback: Option<Lsn>,
}

impl Desired {
    /// Whether `slot` is of this kind.
    pub(super) fn matches(&self, slot: &SlotObservation) -> bool {
        match &self.kind {
            Kind::Physical => !slot.logical,
            Kind::Logical { database, plugin } => {
                slot.logical && slot.database.as_ref() == Some(database) && slot.plugin.as_ref() == Some(plugin)
            }
        }
    }
}

/// The desired slots, and configuration errors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    /// The desired slots, by name.
    pub(super) slots: BTreeMap<String, Desired>,
    /// Errors to log.
    pub(super) errors: Vec<String>,
    /// The existing slots that are kept unchanged although the configuration does not describe them.
    pub(super) held: BTreeSet<String>,
    /// The new definitions of the held logical slots whose database or plugin has changed.
    pub(super) replacements: Vec<LogicalSlot>,
    /// Whether a configuration error makes it unclear which slots should exist.
    pub(super) is_incomplete: bool,
}

impl Wanted {
    /// Returns the logical slots, each with its consumer's position.
    pub(super) fn logical(&self) -> impl Iterator<Item = (LogicalSlot, Option<Lsn>)> {
        self.slots.iter().filter_map(|(name, desired)| Some((logical_slot(name, &desired.kind)?, desired.feedback)))
    }
}

fn logical_slot(name: &str, kind: &Kind) -> Option<LogicalSlot> {
    let Kind::Logical { database, plugin } = kind else { return None };
    Some(LogicalSlot { name: name.to_owned(), database: database.clone(), plugin: plugin.clone() })
}

/// Returns the slots that should exist on `site`, whose existing slots are `seen`. An existing slot is held, and managed as before, if:
///
/// - its entry is invalid, or the configuration is too damaged to show whether it has one;
/// - it is logical and so is its entry. A new database or plugin replaces it only once a slot of that kind could be created.
pub(super) fn wanted_with(site: SlotHost<'_>, cfg: &GlobalConfig, view: &ClusterView, seen: &[SlotObservation]) -> Wanted {
    let (mut wanted, configured) = (wanted(site, cfg, view), permanent(cfg));
    wanted.is_incomplete = configured.is_unreadable;
    let may_decode = site.leads || slot_on_primary(site.me, site.tags, view).is_some();
    for slot in seen.iter().filter(|slot| (site.leads || !site.tags.nofailover()) && (may_decode || !slot.logical)) {
        let (name, kind) = (&slot.name, Kind::of(slot));
        let entry = configured.slots.get(name).filter(|_| site.use_slots);
        let is_published = view.status.slots.as_ref().is_some_and(|slots| slots.contains_key(name));
        let is_in_doubt = configured.is_ambiguous(name) || (configured.is_unreadable && !site.use_slots);
        let stays_logical = slot.logical && matches!(entry, Some(Kind::Logical { .. }));
        let is_held = stays_logical || (is_in_doubt && (is_published || cfg.slots.contains_key(name)));
        if !is_held || wanted.slots.get(name).is_some_and(|desired| desired.matches(slot)) {
            continue;
        }
        wanted.replacements.extend(entry.filter(|entry| stays_logical && **entry != kind).and_then(|entry| logical_slot(name, entry)));
        wanted.slots.insert(
            name.clone(),
            Desired { kind, active: (!slot.logical).then_some(site.leads), feedback: published_position(view, name) },
        );
        wanted.held.insert(name.clone());
    }
    wanted
}

/// Returns the slots that should exist on `site`.
pub(super) fn wanted(site: SlotHost<'_>, cfg: &GlobalConfig, view: &ClusterView) -> Wanted {
    let mut wanted = Wanted::default();
    if !site.use_slots {
        return wanted;
    }
    add_members(&mut wanted, site, cfg, view);
    // A node that never leads needs neither retained nor permanent slots.
    if !site.tags.nofailover() {
        add_retained(&mut wanted, site, view);
        add_permanent(&mut wanted, site, cfg, view);
    }
    wanted
}

/// Whether `member` is expected to stream from `site`.
fn streams_from(site: SlotHost<'_>, member: &Member, view: &ClusterView) -> bool {
    let me = site.me.as_str();
    match member.record.tags.replicatefrom() {
        Some(name) if name == me => site.leads || view.leader_name() != Some(&member.name),
        Some(name) => site.leads && !view.members.iter().any(|known| known.name == name),
        None => site.leads,
    }
}

fn add_members(wanted: &mut Wanted, site: SlotHost<'_>, cfg: &GlobalConfig, view: &ClusterView) {
    let keep_all = !cfg.member_slots_ttl.is_zero();
    // Patroni before 4.0 does not publish the positions of member slots.
    let leader_is_old = view
        .leader_member()
        .and_then(|leader| leader.record.version_parts())
        .is_some_and(|version| version.first().is_some_and(|major| *major < 4));
    let mut owners: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for member in view.members.iter().filter(|member| member.name != *site.me && !member.record.tags.nostream()) {
        let active = streams_from(site, member, view);
        let upstream = member.record.tags.replicatefrom();
        // A `nofailover` node can still lead after a manual failover.
        let is_needed = active || (keep_all && (!site.tags.nofailover() || upstream == Some(site.me.as_str())));
        if !is_needed {
            continue;
        }
        let name = slot_name_from_member(member.name.as_str());
        owners.entry(name.clone()).or_default().push(member.name.as_str());
        // The slot on the leader does not advance while its consumer streams from another node.
        let member_position = member.record.xlog_location.filter(|_| upstream.is_some() || leader_is_old);
        let desired =
            Desired { kind: Kind::Physical, active: Some(active), feedback: published_position(view, &name).max(member_position) };
        wanted
            .slots
            .entry(name)
            .and_modify(|known| {
                // Members that share a slot name need the oldest position.
                (known.active, known.feedback) = (known.active.max(desired.active), known.feedback.min(desired.feedback));
            })
            .or_insert(desired);
    }
    let conflicts: Vec<String> = owners
        .iter()
        .filter(|(_, members)| members.len() > 1)
        .map(|(slot, members)| format!("{} map to {slot}", members.join(", ")))
        .collect();
    if !conflicts.is_empty() {
        wanted.errors.push(format!("Following cluster members share a replication slot name: {}", conflicts.join("; ")));
    }
}

/// Whether the leader has published position 0, which means that its logical slot `name` is invalid or missing.
pub(super) fn is_withdrawn(view: &ClusterView, name: &str) -> bool {
    view.status.slots.as_ref().and_then(|slots| slots.get(name)).is_some_and(|lsn| lsn.is_zero())
}

/// Returns the position that the leader has published for the slot `name`.
pub(super) fn published_position(view: &ClusterView, name: &str) -> Option<Lsn> {
    view.status.slots.as_ref()?.get(name).copied().filter(|lsn| !lsn.is_zero())
}

fn add_retained(wanted: &mut Wanted, site: SlotHost<'_>, view: &ClusterView) {
    let own_slot = slot_name_from_member(site.me.as_str());
    for name in view.status.retain_slots.iter().filter(|name| **name != own_slot && is_valid_name(name)) {
        wanted.slots.entry(name.clone()).or_insert(Desired { kind: Kind::Physical, active: None, feedback: None });
    }
}

fn add_permanent(wanted: &mut Wanted, site: SlotHost<'_>, cfg: &GlobalConfig, view: &ClusterView) {
    let own_slot = slot_name_from_member(site.me.as_str());
    let cascading: BTreeMap<String, Option<Lsn>> = view
        .members
        .iter()
        .filter(|member| member.record.tags.replicatefrom().is_some())
        .map(|member| (slot_name_from_member(member.name.as_str()), member.record.xlog_location))
        .collect();
    // A standby that gives no feedback to the primary cannot keep the catalog rows that decoding needs.
    let may_decode = site.leads || slot_on_primary(site.me, site.tags, view).is_some();
    let configured = permanent(cfg);
    wanted.errors.extend(configured.errors);
    for (name, kind) in configured.slots {
        match kind {
            Kind::Physical => {
                if name == own_slot {
                    continue;
                }
                let cascade = cascading.get(&name);
                let active = Some(site.leads && cascade.is_none());
                let feedback = published_position(view, &name).max(cascade.copied().flatten());
                wanted.slots.entry(name).or_insert(Desired { kind, active, feedback });
            }
            Kind::Logical { .. } if !may_decode => {}
            Kind::Logical { .. } if wanted.slots.contains_key(&name) => wanted.errors.push(format!(
                "Permanent logical replication slot {{'{name}': {}}} is conflicting with physical replication slot for cluster member",
                kind.log_text()
            )),
            Kind::Logical { .. } => {
                let feedback = published_position(view, &name);
                wanted.slots.insert(name, Desired { kind, active: None, feedback });
            }
        }
    }
}

/// Returns the slot on the primary that carries the feedback of `me`: its own, or that of the top of its cascade. Returns `None` if a node
/// in the cascade does not stream, or the cascade is a cycle.
pub(super) fn slot_on_primary(me: &MemberName, tags: &Tags, view: &ClusterView) -> Option<String> {
    let (mut name, mut tags) = (me, tags);
    let mut seen = BTreeSet::new();
    while seen.insert(name) {
        if tags.nostream() {
            return None;
        }
        let upstream = tags.replicatefrom().filter(|upstream| name != upstream);
        match upstream.and_then(|upstream| view.members.iter().find(|member| member.name == upstream)) {
            Some(member) => (name, tags) = (&member.name, &member.record.tags),
            None => return Some(slot_name_from_member(name.as_str())),
        }
    }
    None
}
