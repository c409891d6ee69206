//! Reads the state of other members from their member keys.

use dcs_core::model::{ClusterView, Member, MemberName, Role, ServerState};

use crate::types::preflight::WITHHELD_SETTINGS;

/// Whether the member key of `name` proves, while the lock is free, that it runs no primary.
///
/// A key that shares the lock's session would have expired with it, so the member has released any lock and still reaches the store. A key
/// without a session can be stale, and must show that the member has given up the primary role too.
pub(crate) fn has_stopped(view: &ClusterView, name: &MemberName) -> bool {
    let Some(member) = view.member(name) else {
        return false;
    };
    if !view.is_unlocked() || !is_listed_as_stopped(member) {
        return false;
    }
    member.handle.is_some() || matches!(member.record.role(), Some(Role::Demoted | Role::Replica))
}

pub(crate) fn is_listed_as_stopped(member: &Member) -> bool {
    member.record.state.as_deref() == Some(ServerState::Stopped.as_str())
}

/// Returns the number of configured settings that the member runs without.
pub(crate) fn withheld_settings(member: &Member) -> usize {
    member.record.other.get(WITHHELD_SETTINGS).and_then(|names| names.as_array()).map_or(0, Vec::len)
}
