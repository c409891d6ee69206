//! `quorate.sync_second_site`: only members of another site acknowledge commits, so losing one site loses no commit.

use dcs_core::model::MemberName;

use super::eligible::sync_candidates;
use super::promotion::names_without_standbys;
use crate::decide::cycle::Cycle;
use crate::decide::journal::Rule;
use crate::settings::SyncMode;
use crate::types::sync_names::{self, Names, StandbyNames};

/// Whether a member of another site streams from this primary and may be synchronous.
fn has_remote_standby(c: &Cycle<'_>) -> bool {
    let streams = |name: &str| c.obs.synchronous.as_ref().is_some_and(|sample| sample.walsender(name).is_some());
    let is_barred = |name: &str| c.state.stalls.bars(name) || c.state.receivers.distrusted.contains(name);
    sync_candidates(&c.view.members, c.me())
        .any(|member| c.state.sites.is_remote(&member.name) && streams(member.name.as_str()) && !is_barred(member.name.as_str()))
}

/// Returns the members and listed standbys that must not be synchronous: those in this node's site or in an unknown one. Outside strict
/// mode they may replace a missing second site, because the alternative is no synchronous standby at all.
pub(super) fn barred(c: &Cycle<'_>) -> Names {
    let applies = c.cfg.needs_second_site() && (c.cfg.synchronous_mode_strict || has_remote_standby(c));
    let known = c.view.members.iter().map(|member| &member.name).chain(&c.view.sync.record.standbys);
    known.filter(|name| applies && *name != c.me() && !c.state.sites.is_remote(name)).cloned().collect()
}

/// Reports, once, why the topology cannot satisfy `quorate.sync_second_site`.
pub(super) fn report(c: &mut Cycle<'_>) {
    let is_remote = |name: &MemberName| c.state.sites.is_remote(name);
    let problem = match c.cfg.synchronous_mode {
        _ if !c.cfg.needs_second_site() => None,
        SyncMode::Off => Some("synchronous_mode is off"),
        _ if c.state.sites.own.is_none() => Some("the leader has no `site`"),
        _ if !c.view.members.iter().any(|member| is_remote(&member.name) && !member.record.tags.nosync()) => {
            Some("no other site has a member without the tag nosync")
        }
        // Standbys need time to connect to a new primary.
        _ if has_remote_standby(c) || c.state.sync.primary_since.is_none_or(|since| c.now.moment < since + c.cfg.loop_wait) => None,
        _ => Some("no standby of another site streams from the leader"),
    };
    if let Some(problem) = problem.filter(|_| c.state.sites.reported != problem) {
        let waits = c.cfg.synchronous_mode != SyncMode::Off && c.cfg.synchronous_mode_strict;
        let effect = if waits { "commits wait" } else { "commits are acknowledged without a second site" };
        let message = format!("quorate.sync_second_site cannot be satisfied: {problem}; {effect}");
        c.warn_status(Rule::SyncRefused, message);
    }
    c.state.sites.reported = problem;
}

/// Adjusts the `synchronous_standby_names` of a promotion, which keeps the former voters, so that this site alone cannot acknowledge a
/// commit. Waiting for more standbys is always safe.
pub(super) fn for_promotion(c: &Cycle<'_>, text: String) -> String {
    let names = StandbyNames::parse(&text).unwrap_or_default();
    let named = names.named();
    let local = named.iter().filter(|name| !c.state.sites.is_remote(name)).count();
    match names.number_of_named() {
        number if !c.cfg.needs_second_site() || number == 0 || number > local => text,
        _ if local < named.len() => sync_names::any_of(local + 1, &named),
        _ if c.cfg.synchronous_mode_strict => names_without_standbys(c.cfg.synchronous_mode, true),
        _ => text,
    }
}
