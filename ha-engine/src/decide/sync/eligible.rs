//! Chooses the synchronous standbys.

use std::collections::BTreeSet;

use dcs_core::model::{Lsn, Member, MemberName};

use crate::decide::state::member_key::withheld_settings;
use crate::settings::{GlobalConfig, SyncMode};
use crate::types::sync_names::{EVERYBODY, Names};
use crate::types::sync_sample::{SyncSample, SyncWord};

/// The inputs for choosing the standbys, apart from the server sample.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Choice<'a> {
    pub(crate) members: &'a [Member],
    pub(crate) me: &'a MemberName,
    /// Named standbys or a quorum.
    pub(crate) mode: SyncMode,
    /// The configured number of synchronous standbys.
    pub(crate) count: usize,
    /// The lag limit in bytes. 0 or less disables it.
    pub(crate) maximum_lag: i64,
}

/// A standby that could be synchronous.
#[derive(Debug)]
struct Candidate<'a> {
    name: &'a MemberName,
    priority: i64,
    sync: SyncWord,
    position: Lsn,
    nofailover: bool,
    withheld_settings: usize,
}

/// Returns the members that may be synchronous: those other than `me` that are running and not tagged `nosync`.
pub(crate) fn sync_candidates<'a>(members: &'a [Member], me: &MemberName) -> impl Iterator<Item = &'a Member> {
    let me = me.clone();
    // PostgreSQL reads the name `*` as any standby, quoted or not.
    members
        .iter()
        .filter(|member| member.name != EVERYBODY)
        .filter(move |member| member.record.is_running() && !member.record.tags.nosync() && !me.same_as_standby(member.name.as_str()))
}

/// Whether the next leader may need the former primary `me` for its votes, or as a synchronous standby. No standby streams during a
/// switchover, so this relies on the member keys alone.
pub(crate) fn may_be_needed_for_commits(members: &[Member], global: &GlobalConfig, me: &MemberName) -> bool {
    let streams_directly = |member: &&Member| !member.record.tags.nostream() && member.record.tags.replicatefrom().is_none();
    match global.synchronous_mode {
        SyncMode::Off => false,
        // The count includes the next leader.
        SyncMode::On if !global.synchronous_mode_strict && !global.needs_second_site() => {
            sync_candidates(members, me).filter(streams_directly).count() <= global.synchronous_node_count as usize
        }
        SyncMode::On | SyncMode::Quorum => true,
    }
}

/// Whether `member` should stream from a cascade that starts at this primary. `false` if the `replicatefrom` tags form a cycle.
fn should_cascade(eligible: &[&Member], sample: &SyncSample, member: &Member) -> bool {
    let find = |name: &str| eligible.iter().copied().find(|member| member.name.same_as_standby(name));
    let mut seen = BTreeSet::new();
    let mut upstream = member.record.tags.replicatefrom().and_then(find);
    let mut top = None;
    while let Some(node) = upstream {
        if !seen.insert(node.name.clone()) {
            return false;
        }
        top = Some(node);
        let Some(above) = node.record.tags.replicatefrom() else { break };
        upstream = find(above);
        if upstream.is_none() {
            return false;
        }
    }
    top.is_some_and(|top| sample.walsender(top.name.as_str()).is_some_and(|sender| sender.position(sample.level).is_some()))
}

/// Returns the standbys that should be synchronous, in order of preference.
pub(crate) fn active(sample: &SyncSample, choice: &Choice<'_>) -> Names {
    let eligible: Vec<&Member> = sync_candidates(choice.members, choice.me).collect();
    let mut candidates: Vec<Candidate<'_>> = eligible
        .iter()
        .copied()
        .filter_map(|member| {
            let sender = sample.walsender(member.name.as_str())?;
            let position = sender.position(sample.level)?;
            (!should_cascade(&eligible, sample, member)).then(|| Candidate {
                name: &member.name,
                priority: member.record.tags.sync_priority(),
                sync: sender.sync,
                position,
                nofailover: member.record.tags.nofailover(),
                withheld_settings: withheld_settings(member),
            })
        })
        .collect();
    candidates.sort_by(|a, b| (b.priority, b.sync, b.position).cmp(&(a.priority, a.sync, a.position)).then_with(|| a.name.cmp(b.name)));
    candidates.sort_by_key(|candidate| (candidate.nofailover, candidate.withheld_settings));
    let furthest = match candidates.as_slice() {
        [_, _, ..] => candidates.iter().map(|candidate| candidate.position).max(),
        _ => None,
    };
    let reference = furthest.unwrap_or(sample.flushed);
    let is_within_lag_limit = |candidate: &Candidate<'_>| {
        let lag = i64::try_from(reference.saturating_sub(candidate.position)).unwrap_or(i64::MAX);
        choice.maximum_lag <= 0 || lag <= choice.maximum_lag
    };
    let mut chosen = Names::default();
    for candidate in candidates.iter().filter(|candidate| is_within_lag_limit(candidate)) {
        let wanted = match choice.mode {
            SyncMode::Quorum => choice.count > 0 && (!candidate.nofailover || chosen.len() < choice.count),
            SyncMode::On | SyncMode::Off => chosen.len() < choice.count,
        };
        if wanted {
            chosen.insert(candidate.name.clone());
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::testing::{member, names, sender};
    use super::*;
    use crate::types::sync_sample::CommitLevel;

    fn tagged(name: &str, tags: Value) -> Member {
        let mut member = member(name);
        member.record.tags.0.extend(tags.as_object().cloned().unwrap_or_default());
        member
    }

    fn choose(members: &[Member], sample: &SyncSample, mode: SyncMode, count: usize, maximum_lag: i64) -> String {
        let me = MemberName::from("a");
        active(sample, &Choice { members, me: &me, mode, count, maximum_lag }).to_string()
    }

    fn streaming(list: &[(&str, SyncWord, u64)]) -> SyncSample {
        SyncSample {
            flushed: Lsn(1000),
            walsenders: list.iter().map(|(name, sync, position)| sender(name, *sync, *position)).collect(),
            ..SyncSample::default()
        }
    }

    use SyncWord::{Async, Sync};

    /// It is not needed if another standby can be synchronous.
    #[test]
    fn former_primary_is_needed_without_spare_sync_standby() {
        let on = json!({"synchronous_mode": true});
        for (document, tags, needed) in [
            (&json!({}), json!({"nosync": true}), false),
            (&on, json!({}), false),
            (&on, json!({"nosync": true}), true),
            (&on, json!({"nostream": true}), true),
            (&on, json!({"replicatefrom": "a"}), true),
            (&json!({"synchronous_mode": true, "synchronous_node_count": 2}), json!({}), true),
            (&json!({"synchronous_mode": true, "synchronous_mode_strict": true}), json!({}), true),
            (&json!({"synchronous_mode": "quorum"}), json!({}), true),
        ] {
            let mut document = document.as_object().cloned().expect("an object");
            document.insert("ttl".to_owned(), 30.into());
            let (global, _) = GlobalConfig::from_document(&document).expect("a usable document");
            let members = [member("a"), member("b"), tagged("c", tags.clone())];
            assert_eq!(may_be_needed_for_commits(&members, &global, &"a".into()), needed, "{document:?} with tags {tags}");
        }
    }

    #[test]
    fn current_sync_standby_is_kept_if_another_is_ahead() {
        let members = [member("a"), member("b"), member("c")];
        let sample = streaming(&[("b", Sync, 900), ("c", Async, 950)]);
        assert_eq!(choose(&members, &sample, SyncMode::On, 1, -1), "b");
        let sample = streaming(&[("b", Async, 900), ("c", Async, 950)]);
        assert_eq!(choose(&members, &sample, SyncMode::On, 1, -1), "c", "without a current synchronous standby, the position decides");
        assert_eq!(choose(&members, &sample, SyncMode::On, 2, -1), "b, c");
        assert_eq!(choose(&members, &sample, SyncMode::On, 0, -1), "");
    }

    /// Must hold: P17-4
    #[test]
    fn sync_priority_ranks_first_and_nofailover_last() {
        let sample = streaming(&[("b", Sync, 900), ("c", Async, 100)]);
        let members = [member("b"), tagged("c", json!({"sync_priority": 2}))];
        assert_eq!(choose(&members, &sample, SyncMode::On, 1, -1), "c");
        let members = [member("b"), tagged("c", json!({"sync_priority": 2, "nofailover": true}))];
        assert_eq!(choose(&members, &sample, SyncMode::On, 1, -1), "b");
    }

    #[test]
    fn ineligible_members_are_not_chosen() {
        let sample = streaming(&[("a", Async, 900), ("b", Async, 900), ("stranger", Async, 900)]);
        for (case, b) in [
            ("nosync", tagged("b", json!({"nosync": true}))),
            ("sync_priority 0", tagged("b", json!({"sync_priority": 0}))),
            ("not running", {
                let mut b = member("b");
                b.record.state = Some("starting".to_owned());
                b
            }),
        ] {
            assert_eq!(choose(&[member("a"), b], &sample, SyncMode::On, 2, -1), "", "{case}");
        }
        let mut unreported = sample.clone();
        unreported.walsenders[1].flushed = None;
        assert_eq!(choose(&[member("b")], &unreported, SyncMode::On, 1, -1), "", "the standby has not reported a position yet");
        assert_eq!(choose(&[member("B")], &sample, SyncMode::On, 1, -1), "B", "names are compared case-insensitively");
        assert_eq!(choose(&[member("A")], &sample, SyncMode::On, 1, -1), "", "a walsender with the primary's own name is not chosen");
    }

    /// Quorum mode chooses every other eligible standby.
    /// Must hold: P17-2
    #[test]
    fn quorum_adds_nofailover_standbys_only_to_reach_count() {
        let sample = streaming(&[("b", Async, 900), ("c", Async, 800), ("d", Async, 700)]);
        let members = [member("b"), member("c"), tagged("d", json!({"nofailover": true}))];
        assert_eq!(choose(&members, &sample, SyncMode::Quorum, 1, -1), "b, c");
        assert_eq!(choose(&members, &sample, SyncMode::Quorum, 3, -1), "b, c, d");
        assert_eq!(choose(&members, &sample, SyncMode::Quorum, 0, -1), "");
    }

    /// Must hold: P17-5
    #[test]
    fn standby_over_lag_limit_is_not_chosen() {
        let members = [member("b"), member("c")];
        let sample = streaming(&[("b", Sync, 100), ("c", Async, 900)]);
        assert_eq!(choose(&members, &sample, SyncMode::On, 1, 500), "c");
        assert_eq!(choose(&members, &sample, SyncMode::On, 1, 800), "b", "the lag equals the limit");
        assert_eq!(choose(&members, &sample, SyncMode::On, 1, 0), "b", "0 disables the limit");
        let alone = streaming(&[("b", Sync, 100)]);
        assert_eq!(choose(&members, &alone, SyncMode::On, 1, 500), "", "a single standby is compared with the primary");
    }

    #[test]
    fn commit_level_selects_compared_position() {
        let members = [member("b"), member("c")];
        let mut sample = streaming(&[("b", Async, 900), ("c", Async, 800)]);
        (sample.walsenders[0].written, sample.walsenders[0].replayed) = (Some(Lsn(900)), Some(Lsn(10)));
        (sample.walsenders[1].written, sample.walsenders[1].replayed) = (Some(Lsn(950)), Some(Lsn(20)));
        for (level, first) in [(CommitLevel::Flush, "b"), (CommitLevel::Write, "c"), (CommitLevel::Apply, "c")] {
            sample.level = level;
            assert_eq!(choose(&members, &sample, SyncMode::On, 1, -1), first, "{level:?}");
        }
    }

    #[test]
    fn cascading_standby_is_not_chosen() {
        let sample = streaming(&[("b", Async, 900), ("c", Async, 950)]);
        let cascading = |from: &str| [member("b"), tagged("c", json!({"replicatefrom": from}))];
        assert_eq!(choose(&cascading("b"), &sample, SyncMode::On, 2, -1), "b");
        assert_eq!(choose(&cascading("nobody"), &sample, SyncMode::On, 2, -1), "b, c", "the upstream of c is not a member");
        let lone = streaming(&[("c", Async, 950)]);
        assert_eq!(choose(&cascading("b"), &lone, SyncMode::On, 2, -1), "c", "the upstream of c does not stream from the primary");
        let cycle = [tagged("b", json!({"replicatefrom": "c"})), tagged("c", json!({"replicatefrom": "b"}))];
        assert_eq!(choose(&cycle, &sample, SyncMode::On, 2, -1), "b, c", "a cycle of replicatefrom tags is ignored");
        let chain = [member("b"), tagged("c", json!({"replicatefrom": "b"})), tagged("d", json!({"replicatefrom": "c"}))];
        let all = streaming(&[("b", Async, 900), ("d", Async, 950)]);
        assert_eq!(choose(&chain, &all, SyncMode::On, 3, -1), "b");
    }

    #[test]
    fn better_of_two_connections_with_same_name_is_used() {
        let sample = streaming(&[("b", Async, 100), ("b", Sync, 900), ("c", Async, 950)]);
        assert_eq!(choose(&[member("b"), member("c")], &sample, SyncMode::On, 1, 500), "b");
        assert_eq!(
            active(
                &sample,
                &Choice { members: &[member("b")], me: &MemberName::from("a"), mode: SyncMode::Quorum, count: 1, maximum_lag: -1 }
            ),
            names("b")
        );
    }
}
