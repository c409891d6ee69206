//! Chooses the members that an agent logs in to. A replication login takes a WAL sender, so it must leave those that standbys need. Pure.
//!
//! The members form a ring by name, and each tries its next few. A member with N spare senders gets logins from at most N others.

use dcs_core::model::{ClusterView, Member, MemberName};
use ha_engine::settings::values;

use crate::format::status_json::Status;

/// Up to this many members, each tries all others.
const SMALL: usize = 5;
/// How many each tries in a larger cluster.
const NEIGHBOURS: usize = 2;

/// The members after `me` on the ring, nearest first.
pub(super) fn neighbours<'a>(view: &'a ClusterView, me: &MemberName) -> Vec<&'a Member> {
    let mut others: Vec<&Member> = view.members.iter().filter(|member| member.name != *me).collect();
    others.sort_by_key(|member| (member.name < *me, &member.name));
    others.truncate(if others.len() < SMALL { SMALL } else { NEIGHBOURS });
    others
}

/// How many WAL senders of `target` no client uses and no standby waits for. `configured` is the cluster's `max_wal_senders`.
pub(super) fn free_senders(view: &ClusterView, target: &MemberName, status: Status<'_>, configured: usize) -> usize {
    let running = status.pending().find(|(name, ..)| *name == "max_wal_senders").and_then(|(_, old, _)| values::int(old, None));
    let senders = status.0["replication"].as_array().into_iter().flatten().map(|sender| &sender["application_name"]);
    // The other probes have their own share.
    let clients: Vec<_> = senders.filter(|name| *name != "Patroni").collect();
    let follows = |member: &&Member| {
        let upstream = member.record.tags.replicatefrom().and_then(|name| view.member(&name.into()));
        member.name != *target && upstream.map(|upstream| &upstream.name).or(view.leader_name()).is_none_or(|name| name == target)
    };
    let absent = view.members.iter().filter(follows).filter(|member| !clients.iter().any(|name| *name == member.name.as_str()));
    // A base backup takes two.
    let awaited: usize =
        absent.map(|member| if member.record.is_running() { usize::from(!member.record.tags.nostream()) } else { 2 }).sum();
    running.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(configured).saturating_sub(clients.len() + awaited)
}

/// Whether the neighbour at `index` may be tried. One sender stays free for a standby that reconnects.
pub(super) fn may_try(index: usize, free: usize) -> bool {
    index + 1 < free
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ctl::testing::{DEMO, view};

    #[test]
    fn probes_grow_with_the_cluster_and_never_take_a_standbys_sender() {
        // Members, `max_wal_senders`, connected standbys, and the logins to the leader and to all.
        for (size, limit, connected, expected) in
            [(3, 10, 2, (2, 6)), (3, 4, 2, (1, 5)), (3, 3, 0, (0, 4)), (5, 10, 4, (4, 20)), (20, 30, 19, (2, 40)), (20, 20, 5, (0, 38))]
        {
            let mut view = view(&DEMO);
            view.members = (0..size).map(|number| Member { name: format!("pg{number}").into(), ..view.members[1].clone() }).collect();
            let senders: Vec<_> = (1..=connected).map(|number| json!({"application_name": format!("pg{number}")})).collect();
            let is_tried = |(index, target): &(usize, &Member)| {
                let status = if target.name == "pg0" { json!({"replication": senders}) } else { json!({}) };
                may_try(*index, free_senders(&view, &target.name, Status(&status), limit))
            };
            let tried: Vec<_> =
                view.members.iter().flat_map(|me| neighbours(&view, &me.name).into_iter().enumerate()).filter(is_tried).collect();
            assert_eq!((tried.iter().filter(|(_, target)| target.name == "pg0").count(), tried.len()), expected, "{size} {limit}");
        }
    }
}
