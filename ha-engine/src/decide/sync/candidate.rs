//! Allows a switchover to a standby that `/sync` does not list.
//!
//! In mode `on`, the leader makes the candidate synchronous in addition to the current standbys, once it has caught up. If the switchover
//! is refused, the leader returns to those standbys. A candidate that does not stream from the leader is instead listed once it has
//! replayed the shutdown checkpoint.

use dcs_core::model::{Member, MemberName};

use super::eligible::{self, Choice};
use crate::decide::cycle::Cycle;
use crate::types::sync_names::{Names, StandbyNames};
use crate::types::sync_sample::SyncSample;

/// A standby that is synchronous only for a switchover.
#[derive(Clone, Debug)]
pub(crate) struct Extra {
    name: MemberName,
    /// Whether that switchover is still being prepared.
    is_wanted: bool,
}

/// Returns the reason why `name` must not be listed in `/sync`, as a phrase that follows the name.
pub(crate) fn obstacle(c: &Cycle<'_>, name: &MemberName) -> Option<&'static str> {
    if c.view.member(name).is_some_and(|member| member.record.tags.nosync()) {
        return Some("is tagged nosync");
    }
    match c.state.receivers.excluded.get(name).copied() {
        Some("site") => Some("is not in a second site, which quorate.sync_second_site requires of a synchronous standby"),
        Some("name_in_use") => Some("shares its name with another replication connection"),
        Some("name_unusable") => Some("has a name that PostgreSQL does not accept for a synchronous standby"),
        // A standby that has stalled only needs to catch up.
        _ => None,
    }
}

/// Returns the extra standby for this pass, if any.
pub(super) fn extra(c: &mut Cycle<'_>, sample: &SyncSample) -> Option<Extra> {
    let known = &mut c.state.replication.extra_standby;
    if let Some(name) = &c.obs.switchover_candidate {
        *known = Some(name.clone());
        return Some(Extra { name: name.clone(), is_wanted: true });
    }
    let named = StandbyNames::parse(&sample.names).unwrap_or_default().named();
    known.take_if(|name| !named.contains(name.as_str()));
    known.clone().map(|name| Extra { name, is_wanted: false })
}

/// Returns the standbys that should be synchronous. The `extra` standby displaces none of the others.
pub(super) fn active(sample: &SyncSample, choice: &Choice<'_>, extra: Option<&Extra>) -> Names {
    let Some(extra) = extra else { return eligible::active(sample, choice) };
    let others: Vec<Member> = choice.members.iter().filter(|member| member.name != extra.name).cloned().collect();
    let regular = eligible::active(sample, &Choice { members: &others, ..*choice });
    let is_eligible = eligible::active(sample, &Choice { count: usize::MAX, ..*choice }).contains(extra.name.as_str());
    let is_needed = extra.is_wanted || regular.len() < choice.count;
    if is_eligible && is_needed { regular.with(&extra.name) } else { regular }
}
