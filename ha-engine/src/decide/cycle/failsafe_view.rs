//! The failsafe steps that apply to every lock operation and every view.

use std::sync::Arc;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Leader, Member, MemberRecord, Revision};
use serde_json::{Map, Value};

use super::Cycle;
use crate::decide::state::action::Command;
use crate::decide::state::failsafe::Usage;
use crate::settings::SyncMode;
use crate::types::exclusion::Promise;
use crate::types::observation::Observation;

/// Whether the last leader may rely on failsafe mode.
pub(crate) fn may_be_in_use(c: &Cycle<'_>) -> bool {
    c.cfg.failsafe_mode || c.state.cluster.failsafe_usage != Usage::Off
}

/// Orders the `/failsafe` write that follows a renewal.
pub(crate) fn publish(c: &mut Cycle<'_>) {
    if !may_be_in_use(c) || c.commands.iter().any(|command| matches!(command, Command::WriteFailsafe(_))) {
        return;
    }
    // In maintenance mode this primary may be about to learn that it has missed a failover. Its successor must stay listed.
    if c.paused() && c.is_primary() && c.state.lock.revived_at.is_some() {
        return;
    }
    // This standby may release the lock again. If it dropped the absent members in `/sync`, no node would be in both keys.
    let sync = &c.view.sync;
    let is_outside_sync_key = c.cfg.synchronous_mode != SyncMode::Off && !sync.is_empty() && !sync.lists_or_leads(c.me());
    if is_outside_sync_key && !c.obs.server.is_or_becomes_primary() {
        return;
    }
    let published = c.view.members.iter().filter_map(|member| Some((member.name.to_string(), member.record.api_url.clone()?)));
    let mut map: Map<String, Value> = published.filter(|(_, url)| !url.is_empty()).map(|(name, url)| (name, Value::String(url))).collect();
    map.entry(c.me().to_string()).or_insert_with(|| c.obs.api_url.clone().into());
    c.push(Command::WriteFailsafe(map));
}

/// Substitutes the holder of `promise` as the leader, if the lock is free or has come to this node despite the promise.
pub(crate) fn complete(view: &Arc<ClusterView>, obs: &Observation, promise: Option<&Promise>) -> Arc<ClusterView> {
    match promise {
        Some(promise) if view.is_unlocked() || view.leader_name() == Some(&obs.me) => Arc::new(led_by(view, promise)),
        _ => Arc::clone(view),
    }
}

/// Returns `view` with the holder of `promise` as the leader, and with the slot positions that this leader sent.
pub(crate) fn led_by(view: &ClusterView, promise: &Promise) -> ClusterView {
    let request = &promise.to;
    let mut view = view.clone();
    view.leader = Some(Leader { name: request.name.clone(), revision: Revision::from(0_i64), handle: None });
    let (conn_url, api_url) = (Some(request.conn_url.clone()), Some(request.api_url.clone()));
    match view.members.iter_mut().find(|member| member.name == request.name) {
        Some(member) => (member.record.conn_url, member.record.api_url) = (conn_url, api_url),
        None => {
            let record = MemberRecord { conn_url, api_url, ..MemberRecord::default() };
            view.members.push(Member { name: request.name.clone(), revision: Revision::from(0_i64), handle: None, record });
            view.members.sort_by(|one, other| one.name.cmp(&other.name));
        }
    }
    if let Some(slots) = &request.slots {
        for member in view.members.iter_mut().filter(|member| member.record.tags.replicatefrom().is_some()) {
            let sent_position = slots.get(&slot_name_from_member(member.name.as_str())).copied();
            member.record.xlog_location = sent_position.or(member.record.xlog_location);
        }
        view.status.slots = Some(slots.clone());
    }
    view
}
