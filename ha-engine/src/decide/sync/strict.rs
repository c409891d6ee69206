//! Strict mode while no standby is eligible.
//!
//! `/sync` stays as it is, and commits keep waiting for the standbys that it lists. No commit can be acknowledged without
//! them, so they may still be promoted if the primary fails before they reconnect.

use super::quorum::quorum_of;
use super::{Next, StepInput};
use crate::decide::state::sync_proof::waits_for_each;
use crate::settings::SyncMode;
use crate::types::severity::Severity;
use crate::types::sync_names::{self, Names, PLACEHOLDER, StandbyNames};

/// Returns the next step if the listed standbys are kept, or `None` if the usual transitions apply.
pub(super) fn keep_listed(scene: &StepInput<'_>, names: &StandbyNames, active: &Names) -> Option<Next> {
    let StepInput { me, members, wanted, record, .. } = *scene;
    let listed = record.standbys.iter().cloned().collect::<Names>().without(me.as_str());
    let leads = record.leader.as_ref().is_some_and(|leader| leader.same_as_standby(me.as_str()));
    // A standby that has tagged itself `nosync`, for example before a reinitialization, must leave `/sync`.
    let leaves = members.iter().any(|member| member.record.tags.nosync() && listed.contains(member.name.as_str()));
    if !wanted.strict || !active.is_empty() || !leads || listed.is_empty() || leaves {
        return None;
    }
    let text = match wanted.mode {
        SyncMode::Quorum => sync_names::any_of(listed.len().saturating_sub(quorum_of(record)).max(1), &listed),
        SyncMode::On | SyncMode::Off => {
            let were_waited_for = names.names.contains(PLACEHOLDER) || (waits_for_each(names) && listed.is_subset(&names.named()));
            (record.quorum == 0 && were_waited_for).then(|| sync_names::all_of(&listed))?
        }
    };
    if StandbyNames::parse(&text).as_ref() == Ok(names) {
        return Some(Next::Stop(Names::default()));
    }
    Some(Next::Set(text, vec![(Severity::Info, format!("Assigning synchronous standby status to {}", listed.as_list()))]))
}
