//! Decides where `hot_standby_feedback` must be on.
//!
//! A logical slot on a standby is usable after a promotion only if the primary has kept the catalog rows that it needs. That
//! requires `hot_standby_feedback` on the standby and on every standby between it and the primary.

use std::collections::BTreeSet;

use dcs_core::model::{ClusterView, MemberName, Tags};

use super::desired::{SlotHost, slot_on_primary, wanted};
use super::permanent::Kind;
use crate::settings::GlobalConfig;

/// Whether `me` needs `hot_standby_feedback`: it would have logical slots as a replica, or a node downstream of it does.
pub(super) fn is_needed(me: &MemberName, tags: &Tags, use_slots: bool, cfg: &GlobalConfig, view: &ClusterView) -> bool {
    use_slots && cfg.standby_cluster.is_none() && is_needed_by(me, tags, cfg, view, &mut BTreeSet::new())
}

fn is_needed_by<'v>(
    me: &'v MemberName,
    tags: &Tags,
    cfg: &GlobalConfig,
    view: &'v ClusterView,
    seen: &mut BTreeSet<&'v MemberName>,
) -> bool {
    // A replication cycle never reaches the primary.
    if !seen.insert(me) || slot_on_primary(me, tags, view).is_none() {
        return false;
    }
    let as_replica = SlotHost { me, tags, use_slots: true, leads: false };
    let decodes = wanted(as_replica, cfg, view).slots.values().any(|slot| matches!(slot.kind, Kind::Logical { .. }));
    let feeds = |name: &MemberName, tags: &Tags| tags.replicatefrom() == Some(me.as_str()) && Some(name) != view.leader_name();
    decodes
        || view
            .members
            .iter()
            .filter(|member| feeds(&member.name, &member.record.tags))
            .any(|member| is_needed_by(&member.name, &member.record.tags, cfg, view, seen))
}
