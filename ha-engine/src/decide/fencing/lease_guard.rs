//! Decides when to arm the lease guard, a separate process that stops PostgreSQL if the agent cannot.

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Member, MemberName};

use crate::settings::{GlobalConfig, LeaseGuardMode};

/// Whether the guard is armed while `me` has a lease. `view` is the last one loaded. `primary` is whether the server accepts writes
/// or is about to. `after_outage` is whether member keys may have expired in a recent store outage.
///
/// Stopping a primary that no node could replace would only cost availability. Members that are cloning or lagging count as
/// replacements, because they may be ready in time. A standby leader needs no guard unless it is still a primary.
pub(crate) fn is_wanted(cfg: &GlobalConfig, view: Option<&ClusterView>, me: &MemberName, primary: bool, after_outage: bool) -> bool {
    if cfg.pause || (cfg.standby_cluster.is_some() && !primary) {
        return false;
    }
    match cfg.lease_guard {
        LeaseGuardMode::Off => false,
        LeaseGuardMode::On => true,
        LeaseGuardMode::Automatic => view.is_some_and(|view| {
            view.members.iter().any(|member| may_take_over(member, me)) || has_absent_successor(view, me, after_outage)
        }),
    }
}

/// Whether a node without a member key may take over: `/sync` names it, or `/status` shows that it was a member before the outage.
fn has_absent_successor(view: &ClusterView, me: &MemberName, after_outage: bool) -> bool {
    let sync = &view.sync.record;
    if sync.standbys.iter().chain(&sync.leader).any(|name| name != me && view.member(name).is_none()) {
        return true;
    }
    let present = view.members.iter().map(|member| &member.name).chain([me]);
    let their_slots: Vec<String> = present.map(|name| slot_name_from_member(name.as_str())).collect();
    after_outage && view.status.retain_slots.iter().any(|slot| !their_slots.contains(slot))
}

fn may_take_over(member: &Member, me: &MemberName) -> bool {
    member.name != *me && !member.record.tags.nofailover()
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{ClusterView, MemberName};
    use serde_json::json;

    use super::is_wanted;
    use crate::decide::tests::{global, member};

    /// This is the default, which the setting `lease_guard` can override. Maintenance mode always disarms the guard.
    #[test]
    fn guard_is_armed_when_another_member_can_take_over() {
        let nofailover = |name: &str| {
            let mut member = member(name);
            member.record.tags.0.insert("nofailover".to_owned(), true.into());
            member
        };
        let alone = || Some(ClusterView { members: vec![member("a")], ..ClusterView::default() });
        let two = || Some(ClusterView { members: vec![member("a"), member("b")], ..ClusterView::default() });
        let standby_is_nofailover = || Some(ClusterView { members: vec![member("a"), nofailover("b")], ..ClusterView::default() });
        let leader_is_nofailover = || Some(ClusterView { members: vec![nofailover("a"), member("b")], ..ClusterView::default() });
        for (document, view, wanted) in [
            (json!({}), two(), true),
            (json!({}), leader_is_nofailover(), true),
            (json!({}), alone(), false),
            (json!({}), standby_is_nofailover(), false),
            (json!({}), None, false),
            (json!({"pause": true}), two(), false),
            (json!({"quorate": {"lease_guard": "off"}}), two(), false),
            (json!({"quorate": {"lease_guard": false}}), two(), false),
            (json!({"quorate": {"lease_guard": "on"}}), alone(), true),
            (json!({"quorate": {"lease_guard": "on"}}), None, true),
            (json!({"quorate": {"lease_guard": true}, "pause": true}), two(), false),
            (json!({"standby_cluster": {"host": "elsewhere"}}), two(), false),
        ] {
            let decided = is_wanted(&global(document.clone()), view.as_ref(), &MemberName::from("a"), false, false);
            assert_eq!(decided, wanted, "{document} {view:?}");
        }
        let still_a_primary = global(json!({"standby_cluster": {"host": "elsewhere"}}));
        assert!(is_wanted(&still_a_primary, two().as_ref(), &MemberName::from("a"), true, false));
    }

    #[test]
    fn absent_member_arms_guard_if_synchronous_or_after_outage() {
        for (standbys, slots, after_outage, wanted) in
            [("b", "", false, true), ("", "ab", true, true), ("", "ab", false, false), ("", "a", true, false)]
        {
            let mut view = ClusterView::default();
            view.sync.record.standbys = standbys.chars().map(|name| name.to_string().as_str().into()).collect();
            view.status.retain_slots = slots.chars().map(String::from).collect();
            assert_eq!(is_wanted(&global(json!({})), Some(&view), &"a".into(), true, after_outage), wanted, "{standbys} {slots}");
        }
    }
}
