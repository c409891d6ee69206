//! Quorum mode: the order in which `/sync` and `synchronous_standby_names` change.
//!
//! With `ANY n (S)`, a commit is acknowledged when n standbys of S have it. `/sync` holds the leader, the voters V and the quorum
//! q. A candidate must see q other nodes, among V and the leader, that are not ahead of it. A non-voter needs one more. Every such
//! winning set must contain a node that has every acknowledged commit.
//!
//! ```text
//!   q or n is raised before the other one is lowered; V shrinks and q falls only when enough of V are proven
//! ```

use dcs_core::model::{MemberName, SyncRecord};

use crate::types::sync_names::Names;

/// The current state.
#[derive(Clone, Debug)]
pub(crate) struct State<'a> {
    /// The number of votes that a winner needs from other nodes (`/sync`).
    pub(crate) quorum: usize,
    /// The voters other than the leader (`/sync`).
    pub(crate) voters: &'a Names,
    /// The number of standbys in `names` that a commit waits for.
    pub(crate) number: usize,
    /// The names in `synchronous_standby_names`.
    pub(crate) names: &'a Names,
    /// The standbys that should be synchronous.
    pub(crate) active: &'a Names,
    /// The configured number of synchronous standbys.
    pub(crate) count: usize,
    /// The standbys proven since the last change of `synchronous_standby_names`.
    pub(crate) proven: &'a Names,
}

/// The next change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Transition {
    /// No change is needed.
    Goal,
    /// More standbys must be proven first. Proving these is sufficient.
    Wait(Names),
    /// Set `synchronous_standby_names` to wait for `number` of `names`.
    Sync { number: usize, names: Names },
    /// Write `/sync`, with this node as the leader.
    Quorum { quorum: usize, voters: Names },
}

/// Whether every winning set of (q, V) overlaps every acknowledging set of (n, S).
pub(crate) fn is_safe(quorum: usize, voters: &Names, number: usize, names: &Names) -> bool {
    if voters.is_empty() || quorum >= voters.len() {
        return true;
    }
    let common = voters.intersection(names).len();
    let voting = (quorum + 1).saturating_sub(voters.difference(names).len());
    let acknowledging = number.saturating_sub(names.difference(voters).len());
    number > 0 && voting + acknowledging > common
}

/// Takes over a `/sync` that names another leader, because the write before the promotion failed or a Patroni agent led.
pub(crate) fn take_over(me: &MemberName, record: &SyncRecord, number: usize, names: &Names) -> Option<Transition> {
    let leader = record.leader.as_ref().filter(|leader| !leader.same_as_standby(me.as_str()))?;
    let (quorum, voters) = (quorum_of(record), voters_with(me, leader, record));
    Some(if is_safe(quorum, &voters, number, names) {
        Transition::Quorum { quorum, voters }
    } else {
        Transition::Sync { number: voters.len().saturating_sub(quorum), names: voters }
    })
}

/// Returns the quorum in `/sync`, capped at a value that no cluster can reach.
pub(crate) fn quorum_of(record: &SyncRecord) -> usize {
    const MAX_QUORUM: u64 = 1_000_000;
    usize::try_from(record.quorum.min(MAX_QUORUM)).unwrap_or_default()
}

/// Returns the voters after `me` replaces `leader`. They leave the winning sets unchanged.
pub(crate) fn voters_with(me: &MemberName, leader: &MemberName, record: &SyncRecord) -> Names {
    record.standbys.iter().cloned().collect::<Names>().without(me.as_str()).with(leader)
}

/// Returns the next change towards the goal, in which every active standby is in `synchronous_standby_names` and votes.
pub(crate) fn next(state: &State<'_>) -> Transition {
    let State { quorum, voters, names, active, count, proven, .. } = *state;
    let number = state.number.min(names.len());
    let wanted_number = count.min(active.len());
    let wanted_quorum = active.len() - wanted_number;
    let none = || Transition::Quorum { quorum: 0, voters: Names::default() };
    if number != wanted_number || names != active {
        if is_safe(quorum, voters, wanted_number, active) {
            return Transition::Sync { number: wanted_number, names: active.clone() };
        }
        if active.is_empty() {
            return none();
        }
        // Raising the quorum creates no new winner, so it needs no proof.
        let all = voters.union(names).union(active);
        let raised = (all.len() - number.min(wanted_number)).max(quorum + all.difference(voters).len());
        return Transition::Quorum { quorum: raised, voters: all };
    }
    if quorum == wanted_quorum && voters == active {
        return Transition::Goal;
    }
    if active.is_empty() {
        return none();
    }
    let unproven = active.difference(proven);
    if unproven.len() <= wanted_quorum {
        return Transition::Quorum { quorum: wanted_quorum, voters: active.clone() };
    }
    Transition::Wait(unproven)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::testing::letters;
    use super::*;

    /// Formats a transition for the test table.
    fn short(transition: &Transition) -> String {
        let set = |names: &Names| if names.is_empty() { "-".to_owned() } else { names.to_string().replace(", ", "") };
        match transition {
            Transition::Goal => "goal".to_owned(),
            Transition::Wait(_) => "wait".to_owned(),
            Transition::Sync { number, names } => format!("Y({number},{})", set(names)),
            Transition::Quorum { quorum, voters } => format!("Q({quorum},{})", set(voters)),
        }
    }

    fn pair(text: &str) -> (usize, Names) {
        let (number, names) = text.split_once(',').expect("number,names");
        (number.parse().expect("a number"), letters(names))
    }

    #[test]
    fn next_transition_matches_table() {
        // quorum,voters | number,names | active | count | proven | next
        let cases = [
            ("0,-", "0,-", "b", 1, "-", "Y(1,b)"),
            ("0,-", "1,b", "b", 1, "-", "wait"),
            ("0,-", "1,b", "b", 1, "b", "Q(0,b)"),
            ("0,-", "2,bcd", "bcd", 2, "b", "wait"),
            ("0,-", "2,bcd", "bcd", 2, "bc", "Q(1,bcd)"),
            ("1,bc", "1,bc", "bcd", 1, "bc", "Q(2,bcd)"),
            ("2,bcd", "1,bc", "bcd", 1, "bc", "Y(1,bcd)"),
            ("2,bcd", "1,bcd", "bcd", 1, "-", "goal"),
            ("1,bc", "1,bc", "bcd", 3, "bc", "Y(3,bcd)"),
            ("1,bc", "3,bcd", "bcd", 3, "bc", "wait"),
            ("1,bc", "3,bcd", "bcd", 3, "bcd", "Q(0,bcd)"),
            ("1,bcd", "3,bcd", "bcd", 1, "b", "Q(2,bcd)"),
            ("2,bcd", "3,bcd", "bcd", 1, "b", "Y(1,bcd)"),
            ("1,bc", "1,bc", "c", 1, "-", "Y(1,c)"),
            ("1,bc", "1,c", "c", 1, "-", "wait"),
            ("1,bc", "1,c", "c", 1, "c", "Q(0,c)"),
            ("1,bcd", "2,bcd", "b", 2, "b", "Q(2,bcd)"),
            ("1,bcd", "1,b", "b", 2, "-", "wait"),
            ("1,bc", "1,bc", "-", 1, "-", "Q(0,-)"),
            ("0,-", "1,bc", "-", 1, "-", "Y(0,-)"),
            ("0,b", "1,b", "c", 1, "-", "Q(1,bc)"),
            ("1,bc", "1,b", "c", 1, "-", "Y(1,c)"),
            ("1,bc", "1,c", "c", 1, "c", "Q(0,c)"),
            ("0,bc", "2,bc", "bc", 2, "bc", "goal"),
        ];
        for (index, (sync, text, active, count, proven, expected)) in cases.into_iter().enumerate() {
            let ((quorum, voters), (number, names)) = (pair(sync), pair(text));
            let (active, proven) = (letters(active), letters(proven));
            let state = State { quorum, voters: &voters, number, names: &names, active: &active, count, proven: &proven };
            assert_eq!(short(&next(&state)), expected, "vector {}: {state:?}", index + 1);
        }
    }

    #[test]
    fn takeover_of_sync_key_keeps_winning_sets() {
        let record = |leader: &str, quorum, voters: &str| SyncRecord {
            leader: Some(MemberName::from(leader)),
            standbys: letters(voters).sorted(),
            quorum,
        };
        let me = MemberName::from("b");
        let taken = |record: &SyncRecord, text: &str| {
            let (number, names) = pair(text);
            take_over(&me, record, number, &names).as_ref().map(short)
        };
        assert_eq!(taken(&record("a", 1, "bc"), "1,ac").as_deref(), Some("Q(1,ac)"));
        assert_eq!(taken(&record("a", 1, "bc"), "0,-").as_deref(), Some("Y(1,ac)"), "commits waited for no standby");
        assert_eq!(taken(&record("B", 1, "ac"), "0,-"), None, "the key already names this node");
        assert_eq!(taken(&record("a", 0, "-"), "0,-").as_deref(), Some("Y(1,a)"), "only a could have won");
        assert_eq!(taken(&record("a", 9, "bc"), "0,-").as_deref(), Some("Q(9,ac)"), "no node can reach the quorum");
    }

    fn subset() -> impl Strategy<Value = Names> {
        (0_u8..32).prop_map(|bits| {
            "bcdef"
                .chars()
                .enumerate()
                .filter(|(index, _)| bits & (1 << index) != 0)
                .map(|(_, name)| MemberName::from(name.to_string()))
                .collect()
        })
    }

    /// Returns all subsets of `names` with `size` members.
    fn subsets(names: &Names, size: usize) -> Vec<Names> {
        let all: Vec<&MemberName> = names.iter().collect();
        (0_u32..1 << all.len())
            .filter(|bits| bits.count_ones() as usize == size)
            .map(|bits| all.iter().enumerate().filter(|(index, _)| bits & (1 << index) != 0).map(|(_, name)| (*name).clone()).collect())
            .collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8 * ProptestConfig::default().cases))]

        /// Must hold: SAF8
        #[test]
        fn safe_state_has_overlapping_winning_and_acknowledging_sets(
            quorum in 0_usize..4, voters in subset(), number in 0_usize..4, names in subset(),
        ) {
            let number = number.min(names.len());
            if is_safe(quorum, &voters, number, &names) && !voters.is_empty() && number > 0 {
                // The former leader has every commit, so only sets without it can be unsafe.
                for winning in subsets(&voters, quorum + 1) {
                    for acknowledging in subsets(&names, number) {
                        prop_assert!(!winning.intersection(&acknowledging).is_empty(), "{winning} and {acknowledging}");
                    }
                }
            }
        }

        /// Must hold: LIV7, X4, case 77
        #[test]
        fn every_state_safely_reaches_goal_in_three_changes(
            quorum in 0_usize..6, voters in subset(), number in 0_usize..5, names in subset(), active in subset(), count in 1_usize..4,
            up_to_date in subset(),
        ) {
            let (mut quorum, mut voters, mut number, mut names) = (quorum, voters, number.min(names.len()), names);
            let mut was_safe = is_safe(quorum, &voters, number, &names);
            let mut proven = Names::default();
            let mut changes = 0;
            // Some standbys have every commit already. The others catch up when the leader waits for them.
            let mut known = up_to_date;
            loop {
                let state = State { quorum, voters: &voters, number, names: &names, active: &active, count, proven: &proven };
                match next(&state) {
                    Transition::Goal => break,
                    Transition::Wait(awaited) => {
                        prop_assert!(!awaited.is_empty());
                        known = known.union(&awaited);
                        proven = names.intersection(&known);
                        continue;
                    }
                    Transition::Sync { number: n, names: s } => {
                        prop_assert!((number, &names) != (n, &s), "the transition has no effect");
                        proven = s.intersection(&known);
                        (number, names) = (n, s);
                    }
                    Transition::Quorum { quorum: q, voters: v } => {
                        prop_assert!((quorum, &voters) != (q, &v), "the transition has no effect");
                        // The change allows a new winner if it needs fewer votes or adds voters.
                        let lowers = q < quorum + v.difference(&voters).len();
                        let unproven = v.difference(&proven).len();
                        prop_assert!(v.is_empty() || !lowers || unproven <= q, "{unproven} of {v} may lack a commit, and q={q}");
                        (quorum, voters) = (q, v);
                    }
                }
                changes += 1;
                let safe = is_safe(quorum, &voters, number, &names);
                prop_assert!(safe || !was_safe, "a safe state became unsafe: q={quorum} V={voters} n={number} S={names}");
                was_safe = safe;
                prop_assert!(changes <= 3, "{changes} changes");
            }
            prop_assert_eq!((&voters, &names), (&active, &active));
        }
    }
}
