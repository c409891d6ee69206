//! Mode `on`: the order in which `/sync` and `synchronous_standby_names` change.
//!
//! A node listed in `/sync` may be promoted, so it must have every acknowledged commit:
//!
//! ```text
//!   adding:   synchronous_standby_names ─► proven ─► /sync
//!   removing: /sync ─► synchronous_standby_names
//! ```

use dcs_core::model::{MemberName, SyncRecord};

use crate::types::severity::Severity;
use crate::types::sync_names::{self, Kind, Names, PLACEHOLDER, StandbyNames};

/// The current state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct State<'a> {
    pub(crate) me: &'a MemberName,
    /// The contents of `/sync`.
    pub(crate) record: &'a SyncRecord,
    /// `synchronous_standby_names` in the server.
    pub(crate) names: &'a StandbyNames,
    /// The standbys that should be synchronous.
    pub(crate) active: &'a Names,
    /// The active standbys that are synchronous and hold every acknowledged commit.
    pub(crate) confirmed: &'a Names,
    /// Whether commits wait even if no standby is available.
    pub(crate) strict: bool,
}

/// The next step. The state is evaluated again after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// No change is needed.
    Done,
    /// These standbys must be proven first.
    Wait(Names),
    /// Write `/sync` with these standbys.
    Write {
        standbys: Names,
        /// The line to log before the write.
        before: Option<(Severity, String)>,
        /// The line to log after the write.
        after: Option<String>,
    },
    /// Set `synchronous_standby_names` to this text.
    SetNames {
        text: String,
        /// The lines to log before the change.
        before: Vec<(Severity, String)>,
    },
}

/// Returns the next step.
pub(crate) fn next(state: &State<'_>) -> Step {
    let State { me, record, names, active, confirmed, strict } = *state;
    let none = Names::default();
    match &record.leader {
        None => return Step::Write { standbys: none, before: None, after: Some("Enabled synchronous replication".to_owned()) },
        Some(leader) if !leader.same_as_standby(me.as_str()) => {
            let message = format!(
                "Inconsistent state of /sync key detected, leader = {leader} doesn't match {me}, updating synchronous replication key"
            );
            return Step::Write { standbys: none, before: Some((Severity::Warning, message)), after: None };
        }
        Some(_) => {}
    }
    let listed: Names = record.standbys.iter().cloned().collect();
    if *active == listed && listed != *confirmed {
        let message = format!(
            "Inconsistent state between synchronous_standby_names = {} and /sync = {} key detected, updating synchronous replication key...",
            names.named().as_list(),
            listed.as_list()
        );
        return Step::Write { standbys: confirmed.clone(), before: Some((Severity::Warning, message)), after: None };
    }
    // Remove unconfirmed standbys, and a quorum left by quorum mode.
    if !listed.is_subset(confirmed) || record.quorum != 0 {
        let standbys = listed.intersection(confirmed);
        let message = format!("Updating synchronous privilege temporarily from {} to {}", listed.as_list(), standbys.as_list());
        return Step::Write { standbys, before: Some((Severity::Info, message)), after: None };
    }
    let needs_placeholder = active.is_empty() && strict;
    let (wanted, text) = if needs_placeholder {
        (StandbyNames { kind: Kind::Priority, number: 1, names: none.with(&PLACEHOLDER.into()), everybody: false }, PLACEHOLDER.to_owned())
    } else if active.is_empty() {
        (StandbyNames::default(), String::new())
    } else {
        let wanted = StandbyNames { kind: Kind::Priority, number: active.len(), names: active.clone(), everybody: false };
        (wanted, sync_names::all_of(active))
    };
    if *names != wanted {
        let mut before = Vec::new();
        if needs_placeholder {
            before.push((Severity::Warning, "No standbys available!".to_owned()));
        }
        let name_list = wanted.names.as_list();
        before.push((Severity::Info, format!("Assigning synchronous standby status to {name_list}")));
        return Step::SetNames { text, before };
    }
    if !confirmed.is_empty() && *confirmed != listed {
        let message = format!("Synchronous standby status assigned to {}", confirmed.as_list());
        return Step::Write { standbys: confirmed.clone(), before: None, after: Some(message) };
    }
    if active == confirmed { Step::Done } else { Step::Wait(active.difference(confirmed)) }
}

#[cfg(test)]
mod tests {
    use super::super::testing::letters;
    use super::*;

    /// Formats the next step. `sync` is `/sync` as `leader/standbys`.
    fn step(sync: &str, text: &str, active: &str, confirmed: &str, strict: bool) -> String {
        let (leader, standbys) = sync.split_once('/').expect("leader/standbys");
        let record =
            SyncRecord { leader: (leader != "-").then(|| MemberName::from(leader)), standbys: letters(standbys).sorted(), quorum: 0 };
        format_step(&record, text, active, confirmed, strict)
    }

    fn format_step(record: &SyncRecord, text: &str, active: &str, confirmed: &str, strict: bool) -> String {
        let state = State {
            me: &MemberName::from("a"),
            record,
            names: &StandbyNames::parse(text).expect("a valid setting"),
            active: &letters(active),
            confirmed: &letters(confirmed),
            strict,
        };
        match next(&state) {
            Step::Done => "done".to_owned(),
            Step::Wait(names) => format!("wait {names}"),
            Step::Write { standbys, .. } => format!("write {standbys}"),
            Step::SetNames { text, .. } => format!("set {text}"),
        }
    }

    /// Must hold: case 66, case 67, P17-3
    #[test]
    fn next_step_matches_table() {
        let cases = [
            ("not enabled yet", "-/-", "", "b", "-", "write "),
            ("/sync names another leader", "x/bc", "", "b", "-", "write "),
            ("no standby", "a/-", "", "-", "-", "done"),
            ("a standby has connected", "a/-", "", "b", "-", "set b"),
            ("the standby is not proven yet", "a/-", "b", "b", "-", "wait b"),
            ("the standby is proven", "a/-", "b", "b", "b", "write b"),
            ("steady state", "a/b", "b", "b", "b", "done"),
            ("a second standby has connected", "a/b", "b", "bc", "b", "set 2 (b,c)"),
            ("the second standby is not proven yet", "a/b", "2 (b,c)", "bc", "b", "wait c"),
            ("both standbys are proven", "a/b", "2 (b,c)", "bc", "bc", "write b, c"),
            ("one standby was lost: /sync first", "a/bc", "2 (b,c)", "c", "c", "write c"),
            ("one standby was lost: then the setting", "a/c", "2 (b,c)", "c", "c", "set c"),
            ("replaced: /sync first", "a/b", "b", "c", "-", "write "),
            ("replaced: then the setting", "a/-", "b", "c", "-", "set c"),
            ("the last standby was lost: /sync first", "a/b", "b", "-", "-", "write "),
            ("the last standby was lost: then the setting", "a/-", "b", "-", "-", "set "),
            ("the setting was reset manually", "a/b", "", "b", "-", "write "),
            ("/sync was edited manually", "a/bx", "b", "b", "b", "write b"),
            ("the setting names an unlisted, disconnected standby", "a/b", "2 (b,c)", "b", "b", "set b"),
            ("the setting has the quorum form", "a/-", "ANY 1 (b)", "b", "-", "set b"),
            ("two of three are proven", "a/-", "3 (b,c,d)", "bcd", "bc", "write b, c"),
            ("the third standby is not proven yet", "a/bc", "3 (b,c,d)", "bcd", "bc", "wait d"),
        ];
        for (case, sync, text, active, confirmed, expected) in cases {
            assert_eq!(step(sync, text, active, confirmed, false), expected, "{case}");
        }
    }

    #[test]
    fn strict_mode_without_standby_sets_placeholder() {
        assert_eq!(step("a/b", "b", "-", "-", true), "write ", "/sync first");
        assert_eq!(step("a/-", "b", "-", "-", true), format!("set {PLACEHOLDER}"));
        assert_eq!(step("a/-", PLACEHOLDER, "-", "-", true), "done");
        assert_eq!(step("a/-", "*", "-", "-", true), format!("set {PLACEHOLDER}"));
        assert_eq!(step("a/-", "*", "b", "-", true), "set b");
    }

    #[test]
    fn leftover_quorum_is_removed_from_sync_key_first() {
        let record = SyncRecord { leader: Some(MemberName::from("a")), standbys: letters("bc").sorted(), quorum: 1 };
        assert_eq!(format_step(&record, "ANY 1 (b,c)", "b", "-", false), "write ");
        assert_eq!(format_step(&record, "2 (b,c)", "bc", "bc", false), "write b, c");
    }

    #[test]
    fn shrinking_sync_key_logs_patroni_message() {
        let record = SyncRecord { leader: Some(MemberName::from("a")), standbys: letters("bc").sorted(), quorum: 0 };
        let me = MemberName::from("a");
        let names = StandbyNames::parse("2 (b,c)").expect("a valid setting");
        let (active, confirmed) = (letters("c"), letters("c"));
        let state = State { me: &me, record: &record, names: &names, active: &active, confirmed: &confirmed, strict: false };
        let Step::Write { before: Some((Severity::Info, message)), .. } = next(&state) else {
            panic!("expected a write that shrinks /sync")
        };
        assert_eq!(message, "Updating synchronous privilege temporarily from ['b', 'c'] to ['c']");
    }
}
