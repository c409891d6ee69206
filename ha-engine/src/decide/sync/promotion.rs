//! The synchronous state to write before a promotion.
//!
//! `/sync` names the winner as the leader, and in quorum mode the former leader takes its place among the voters. Commits wait for enough
//! voters to keep the quorums overlapping. From the first commit on, no other node can win without the vote of a node that has that commit.

use dcs_core::model::{MemberName, SyncRecord};

use super::quorum::{quorum_of, voters_with};
use crate::settings::SyncMode;
use crate::types::sync_names::{self, Names, PLACEHOLDER, StandbyNames};

/// The values that are written, in this order, before PostgreSQL is asked to promote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Preparation {
    /// `/sync`. It is written even if unchanged, to verify that the election is still valid. A refusal stops the promotion.
    pub(crate) record: SyncRecord,
    /// The `synchronous_standby_names` that applies to the first commit.
    pub(crate) names: String,
}

/// Returns the `synchronous_standby_names` to use while there is no synchronous standby.
pub(crate) fn names_without_standbys(mode: SyncMode, strict: bool) -> String {
    match mode {
        SyncMode::On if strict => PLACEHOLDER.to_owned(),
        SyncMode::Quorum if strict => sync_names::any_of(1, &Names::default()),
        _ => String::new(),
    }
}

/// Returns the values that `me` writes before its promotion in a synchronous mode. `stored` is the current `/sync` record.
pub(crate) fn prepare(me: &MemberName, stored: &SyncRecord, mode: SyncMode, strict: bool) -> Preparation {
    let without_standbys = names_without_standbys(mode, strict);
    // Strict mode keeps waiting for the former members of the key, which have every acknowledged commit.
    let former = stored.standbys.iter().chain(&stored.leader).cloned().collect::<Names>().without(me.as_str());
    // Standbys become synchronous as they connect.
    let alone = Preparation { record: SyncRecord { leader: Some(me.clone()), ..SyncRecord::default() }, names: without_standbys };
    // PostgreSQL would read a former leader's name `*` as any standby.
    if former.contains(sync_names::EVERYBODY) {
        return alone;
    }
    let was_listed = former.len() <= stored.standbys.len() && stored.quorum == 0;
    if mode == SyncMode::On && strict && was_listed && !former.is_empty() {
        let record = SyncRecord { leader: Some(me.clone()), standbys: former.sorted(), quorum: 0 };
        return Preparation { record, names: sync_names::all_of(&former) };
    }
    let (SyncMode::Quorum, Some(leader)) = (mode, &stored.leader) else { return alone };
    // The winning sets stay the same, and every new commit reaches each of them.
    let all = stored.standbys.iter().cloned().collect::<Names>().with(leader);
    let others = all.without(me.as_str());
    let number = others.len().saturating_sub(quorum_of(stored));
    let text = match number {
        0 if strict => sync_names::any_of(1, &others),
        number => sync_names::any_of(number, &others),
    };
    let record = if leader.same_as_standby(me.as_str()) {
        stored.clone()
    } else {
        SyncRecord { leader: Some(me.clone()), standbys: voters_with(me, leader, stored).sorted(), quorum: stored.quorum }
    };
    Preparation { record, names: text }
}

/// Returns the `synchronous_standby_names` to use during the promotion, if `names` is set afterwards.
///
/// The promotion may complete after the next leader has taken over, while a named standby still streams from this server. No standby has
/// the placeholder's name, so the server then acknowledges no commit. A node that starts without standbys does not wait.
pub(super) fn until_confirmed(names: String, mode: SyncMode) -> String {
    let starts_alone = names.is_empty();
    if starts_alone { names } else { names_without_standbys(mode, true) }
}

/// Whether no standby can acknowledge a commit under the `synchronous_standby_names` in `text`.
pub(super) fn holds_commits(text: &str) -> bool {
    StandbyNames::parse(text).is_ok_and(|names| names.names.contains(PLACEHOLDER) && names.named().is_empty())
}

/// Returns a `synchronous_standby_names` that upholds the guarantee of `stored`, a `/sync` record whose leader is `me`.
pub(crate) fn names_for_restart(me: &MemberName, stored: &SyncRecord, mode: SyncMode, strict: bool) -> String {
    if stored.standbys.is_empty() {
        return names_without_standbys(mode, strict);
    }
    if mode == SyncMode::Quorum {
        return prepare(me, stored, mode, strict).names;
    }
    sync_names::all_of(&stored.standbys.iter().cloned().collect())
}

#[cfg(test)]
mod tests {
    use super::super::quorum::is_safe;
    use super::super::testing::letters;
    use super::*;

    fn stored(leader: &str, quorum: u64, standbys: &str) -> SyncRecord {
        SyncRecord { leader: (leader != "-").then(|| MemberName::from(leader)), standbys: letters(standbys).sorted(), quorum }
    }

    /// Returns the prepared record as `leader/quorum/standbys`, and the prepared `synchronous_standby_names`.
    fn prepared(me: &str, record: &SyncRecord, mode: SyncMode, strict: bool) -> (String, String) {
        let Preparation { record, names } = prepare(&MemberName::from(me), record, mode, strict);
        let standbys: Vec<String> = record.standbys.iter().map(ToString::to_string).collect();
        (format!("{}/{}/{}", record.leader.expect("a leader"), record.quorum, standbys.join("")), names)
    }

    #[test]
    fn preparation_matches_table_for_every_mode() {
        use SyncMode::{On, Quorum};
        let cases = [
            ("on", "b", stored("a", 0, "bc"), On, false, "b/0/", ""),
            ("on, for the first time", "b", stored("-", 0, ""), On, false, "b/0/", ""),
            ("on, strict", "b", stored("a", 0, "b"), On, true, "b/0/a", "a"),
            ("on, strict, not listed", "c", stored("a", 0, "b"), On, true, "c/0/", PLACEHOLDER),
            ("on, strict, after a leader named *", "b", stored("*", 0, "b"), On, true, "b/0/", PLACEHOLDER),
            ("quorum, after a leader named *", "b", stored("*", 1, "bc"), Quorum, false, "b/0/", ""),
            ("quorum, for the first time", "b", stored("-", 0, ""), Quorum, false, "b/0/", ""),
            (
                "quorum, for the first time, strict",
                "b",
                stored("-", 0, ""),
                Quorum,
                true,
                "b/0/",
                "ANY 1 (__patroni_strict_sync_replica_placeholder__)",
            ),
            ("a voter wins", "b", stored("a", 1, "bc"), Quorum, false, "b/1/ac", "ANY 1 (a,c)"),
            ("all votes were needed", "b", stored("a", 2, "bc"), Quorum, false, "b/2/ac", ""),
            ("all votes were needed, strict", "b", stored("a", 2, "bc"), Quorum, true, "b/2/ac", "ANY 1 (a,c)"),
            ("the leader wins again", "a", stored("A", 1, "bc"), Quorum, false, "A/1/bc", "ANY 1 (b,c)"),
            ("a non-voter wins", "d", stored("a", 1, "bc"), Quorum, false, "d/1/abc", "ANY 2 (a,b,c)"),
            ("the former leader had no voters", "b", stored("a", 0, ""), Quorum, false, "b/0/a", "ANY 1 (a)"),
        ];
        for (case, me, record, mode, strict, expected, names) in cases {
            assert_eq!(prepared(me, &record, mode, strict), (expected.to_owned(), names.to_owned()), "{case}");
        }
    }

    #[test]
    fn prepared_quorums_overlap() {
        for (me, leader, voters) in [("b", "a", "bcd"), ("e", "a", "bcd"), ("a", "a", "bcd"), ("b", "a", "b"), ("b", "a", "")] {
            for quorum in 0..6 {
                let before = stored(leader, quorum, voters);
                let Preparation { record: after, names } = prepare(&MemberName::from(me), &before, SyncMode::Quorum, false);
                let names = StandbyNames::parse(&names).expect("a valid setting");
                let voters: Names = after.standbys.iter().cloned().collect();
                let quorum = usize::try_from(after.quorum).expect("the quorum fits in usize");
                assert!(is_safe(quorum, &voters, names.number_of_named(), &names.named()), "{after:?} {names:?}");
            }
        }
    }
}
