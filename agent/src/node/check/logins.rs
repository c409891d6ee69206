//! Chooses the members on which an agent tests its logins. A replication login takes a WAL sender, so the tests must leave enough senders
//! for the standbys. Does no I/O.
//!
//! The members form a ring, sorted by name, and each tests the next few. A member with N spare senders gets logins from at most N others.

use dcs_core::model::{ClusterView, Member, MemberName};
use ha_engine::settings::values;

use crate::format::status::Status;

/// In a cluster of up to this many members, each member tests all others.
const SMALL_CLUSTER: usize = 5;
/// The number of members that each member tests in a larger cluster.
const NEIGHBOURS: usize = 2;

/// Returns the members that `me` tests: its successors on the ring, nearest first.
pub(super) fn neighbours<'a>(view: &'a ClusterView, me: &MemberName) -> Vec<&'a Member> {
    let mut others: Vec<&Member> = view.members.iter().filter(|member| member.name != *me).collect();
    others.sort_by_key(|member| (member.name < *me, &member.name));
    others.truncate(if others.len() < SMALL_CLUSTER { SMALL_CLUSTER } else { NEIGHBOURS });
    others
}

/// Returns the number of WAL senders on `target` that are neither in use nor needed by a disconnected standby. `configured` is the
/// cluster's `max_wal_senders`.
pub(super) fn free_senders(view: &ClusterView, target: &MemberName, status: &Status, configured: usize) -> usize {
    let running = status.pending().find(|(name, ..)| *name == "max_wal_senders").and_then(|(_, old, _)| values::int(old, None));
    let senders = status.replication.iter().map(|sender| &sender["application_name"]);
    // The probes of other members do not count, because `may_try` limits them separately.
    let clients: Vec<_> = senders.filter(|name| *name != "Patroni").collect();
    let follows = |member: &&Member| {
        let upstream = member.record.tags.replicatefrom().and_then(|name| view.member(&name.into()));
        member.name != *target && upstream.map(|upstream| &upstream.name).or(view.leader_name()).is_none_or(|name| name == target)
    };
    let absent = view.members.iter().filter(follows).filter(|member| !clients.iter().any(|name| *name == member.name.as_str()));
    // A member that is not running may need a base backup, which takes two senders.
    let reserved: usize =
        absent.map(|member| if member.record.is_running() { usize::from(!member.record.tags.nostream()) } else { 2 }).sum();
    running.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(configured).saturating_sub(clients.len() + reserved)
}

/// Whether the agent may log in to the neighbour at `index`, which has `free` senders. One stays free for a standby that reconnects.
pub(super) fn may_try(index: usize, free: usize) -> bool {
    index + 1 < free
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ctl::testing::{DEMO, view};

    #[test]
    fn login_probes_scale_linearly_and_leave_senders_for_standbys() {
        // Each row has the cluster size, `max_wal_senders`, the connected standbys, and the expected logins (to the leader, in total).
        for (size, limit, connected, expected) in
            [(3, 10, 2, (2, 6)), (3, 4, 2, (1, 5)), (3, 3, 0, (0, 4)), (5, 10, 4, (4, 20)), (20, 30, 19, (2, 40)), (20, 20, 5, (0, 38))]
        {
            let mut view = view(&DEMO);
            view.members = (0..size).map(|number| Member { name: format!("pg{number}").into(), ..view.members[1].clone() }).collect();
            let senders: Vec<_> = (1..=connected).map(|number| json!({"application_name": format!("pg{number}")})).collect();
            let is_tried = |(index, target): &(usize, &Member)| {
                let status = if target.name == "pg0" { json!({"replication": senders}) } else { json!({}) };
                may_try(*index, free_senders(&view, &target.name, &serde_json::from_value(status).unwrap(), limit))
            };
            let tried: Vec<_> =
                view.members.iter().flat_map(|me| neighbours(&view, &me.name).into_iter().enumerate()).filter(is_tried).collect();
            assert_eq!((tried.iter().filter(|(_, target)| target.name == "pg0").count(), tried.len()), expected, "{size} {limit}");
        }
    }
}
