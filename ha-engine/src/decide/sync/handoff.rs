//! Leaves the synchronous set before a planned stop.
//!
//! A synchronous standby tags itself `nosync`, and stops once `/sync` no longer lists it:
//!
//! ```text
//!   member key: nosync ─► the leader removes it from /sync ─► restart, reinitialize or exit
//! ```

use dcs_core::model::{ClusterView, Member, MemberName, Tags};

use super::eligible::sync_candidates;
use crate::settings::{GlobalConfig, SyncMode};

/// Whether a standby's data survives the stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Data {
    Kept,
    Discarded,
}

/// Whether a node with these tags should announce a planned stop.
pub(crate) fn should_announce(cfg: &GlobalConfig, tags: &Tags, view: Option<&ClusterView>, me: &MemberName) -> bool {
    let leads = view.is_some_and(|view| view.leader_name() == Some(me));
    cfg.synchronous_mode != SyncMode::Off && !tags.nosync() && !leads
}

/// Whether `me` stays listed during a stop that keeps its data. In strict mode without a replacement, commits wait either way. If they
/// wait for this node, it returns with every acknowledged commit and can take over if the primary has failed in the meantime.
pub(crate) fn stays_listed(cfg: &GlobalConfig, view: &ClusterView, me: &MemberName) -> bool {
    if !cfg.synchronous_mode_strict {
        return false;
    }
    let may_replace = |member: &Member| view.leader_name() != Some(&member.name) && !member.record.tags.nostream();
    !sync_candidates(&view.members, me).any(may_replace)
}

/// Whether commits still wait for `me`, because the current leader lists it in `/sync`.
pub(crate) fn is_synchronous_standby(view: &ClusterView, me: &MemberName) -> bool {
    let is_from_current_leader = match (view.leader_name(), &view.sync.record.leader) {
        (Some(leader), Some(listed)) => listed.same_as_standby(leader.as_str()),
        _ => false,
    };
    is_from_current_leader && view.sync.lists(me)
}

/// Whether `me` may have commits that exist elsewhere only on a leader. A failed leader does not remove its standbys from `/sync`.
pub(crate) fn may_be_needed(view: &ClusterView, me: &MemberName) -> bool {
    view.sync.damaged || view.sync.lists_or_leads(me)
}

/// Returns the tags of a node that is leaving the synchronous set.
pub(crate) fn with_nosync_tags(tags: &Tags) -> Tags {
    let mut tags = tags.clone();
    tags.0.insert("nosync".to_owned(), true.into());
    tags.0.insert("sync_priority".to_owned(), 0.into());
    tags
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{Leader, Revision, SyncRecord, SyncState};
    use serde_json::json;

    use super::*;
    use crate::decide::tests::global;

    fn view(leader: Option<&str>, sync_leader: Option<&str>, standbys: &[&str]) -> ClusterView {
        let record = SyncRecord {
            leader: sync_leader.map(MemberName::from),
            standbys: standbys.iter().map(|name| MemberName::from(*name)).collect(),
            quorum: 0,
        };
        ClusterView {
            leader: leader.map(|name| Leader { name: MemberName::from(name), revision: Revision::from(1_i64), handle: None }),
            sync: SyncState { record, ..SyncState::default() },
            ..ClusterView::default()
        }
    }

    /// Only a standby of the current leader waits to be removed from `/sync`, but every listed node may hold needed commits.
    #[test]
    fn sync_key_decides_whether_node_is_synchronous_or_needed() {
        let me = MemberName::from("b");
        let mut damaged = view(Some("a"), None, &[]);
        damaged.sync.damaged = true;
        for (case, view, waits, needed) in [
            ("listed", view(Some("a"), Some("a"), &["B"]), true, true),
            ("not listed", view(Some("a"), Some("a"), &["c"]), false, false),
            ("listed by a former leader", view(Some("c"), Some("a"), &["b"]), false, true),
            ("no leader", view(None, Some("a"), &["b"]), false, true),
            ("the former leader", view(Some("c"), Some("b"), &["c"]), false, true),
            ("/sync is not in use", view(Some("a"), None, &["b"]), false, false),
            ("damaged", damaged, false, true),
        ] {
            assert_eq!((is_synchronous_standby(&view, &me), may_be_needed(&view, &me)), (waits, needed), "{case}");
        }
    }

    /// Must hold: G4
    #[test]
    fn only_potential_sync_standbys_announce_planned_stop() {
        let (on, off) = (global(json!({"synchronous_mode": true})), global(json!({})));
        let (me, led) = (MemberName::from("b"), view(Some("a"), None, &[]));
        let nosync = Tags(json!({"nosync": true}).as_object().cloned().unwrap_or_default());
        assert!(should_announce(&on, &Tags::default(), Some(&led), &me));
        assert!(!should_announce(&off, &Tags::default(), Some(&led), &me));
        assert!(!should_announce(&on, &nosync, Some(&led), &me));
        assert!(!should_announce(&on, &Tags::default(), Some(&view(Some("b"), None, &[])), &me));
        let announced = with_nosync_tags(&Tags::default());
        assert!(announced.nosync() && announced.sync_priority() == 0);
    }
}
