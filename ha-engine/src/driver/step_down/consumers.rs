//! Determines whether the receiver of a WAL sender would lose data when the server stops.

use std::sync::Arc;

use dcs_core::Deadline;
use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Member, MemberName};

use crate::decide::operator::catch_up::Exposure;
use crate::decide::slots::continuity;
use crate::decide::upstream;
use crate::driver::polling::PEER_TIMEOUT;
use crate::ports::Postgres;
use crate::settings::EffectiveSettings;
use crate::types::server::WalSender;

/// Where the consumers continue after a stop.
#[derive(Clone, Debug)]
pub(crate) enum Destination {
    /// On this server, which keeps the slots that were in use.
    Here,
    /// On one of these members.
    Successors(Vec<MemberName>),
    /// On a server whose slots are unknown.
    Unknown,
    /// The destination does not matter, because the caller verifies the consumers itself.
    Verified,
}

#[derive(Clone, Debug)]
pub(crate) struct Consumers {
    pub(crate) postgres: Arc<dyn Postgres>,
    pub(crate) settings: Arc<EffectiveSettings>,
    pub(crate) view: Option<Arc<ClusterView>>,
    pub(crate) destination: Destination,
}

impl Consumers {
    pub(super) async fn exposure(&self, sender: &WalSender) -> Exposure {
        if may_serve_member(sender, self.view.as_deref()) {
            return Exposure::Member;
        }
        // By setting `primary_stop_timeout`, the operator has chosen a prompt stop.
        if self.settings.global.stop_timeout().is_some() {
            return Exposure::Resumable;
        }
        let Some(slot) = &sender.slot else { return Exposure::Resumable };
        let survives = match &self.destination {
            Destination::Verified => true,
            // A base backup streams through a temporary physical slot. It fails with an error, so nothing is lost silently.
            _ if sender.is_temporary => !sender.is_logical,
            Destination::Here => true,
            Destination::Unknown => false,
            Destination::Successors(names) => self.exists_on_all(names, slot, sender).await,
        };
        if survives { Exposure::Resumable } else { Exposure::AtRisk }
    }

    async fn exists_on_all(&self, names: &[MemberName], slot: &str, sender: &WalSender) -> bool {
        let Some(view) = &self.view else { return false };
        let successors: Vec<&Member> = names.iter().filter_map(|name| view.member(name)).collect();
        if !sender.is_failover {
            return self.settings.postgresql.use_slots
                && continuity::is_kept_by(&successors, &self.settings.global, slot, sender.is_logical);
        }
        for successor in successors {
            let Some(standby) = upstream::of_member(successor) else { return false };
            if !self.postgres.has_synchronized_slot(&standby, slot, Deadline::after(PEER_TIMEOUT)).await {
                return false;
            }
        }
        true
    }
}

pub(super) fn may_serve_member(sender: &WalSender, view: Option<&ClusterView>) -> bool {
    if sender.is_logical {
        return false;
    }
    let Some(view) = view else { return true };
    if view.members.iter().any(|member| member.name.same_as_standby(&sender.application_name)) {
        return true;
    }
    // A member whose agent is down has no member key, but its slot is still retained.
    view.status.retain_slots.contains(&slot_name_from_member(&sender.application_name))
}
