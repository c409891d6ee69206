//! A linearizability checker for the history of one key: it searches for a sequential order in which each operation takes effect
//! between its start and its end. The algorithm is Wing and Gong's, with Lowe's memoization.

use std::collections::HashSet;

/// An operation that a client requested. Values are unique in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Write(u64),
    Delete,
    /// Writes only if the key is absent.
    Create(u64),
    /// Writes only if the key has the expected value.
    Swap {
        expected: u64,
        value: u64,
    },
    Read,
}

/// The result that the client received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The write was applied.
    Done,
    /// The condition failed, and the write was not applied.
    Refused,
    /// The value that a read returned.
    Found(Option<u64>),
    /// The write may have been applied, or may still be.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation {
    pub(crate) action: Action,
    pub(crate) outcome: Outcome,
    pub(crate) began: u64,
    /// The time of the response. `u64::MAX` if the outcome is unknown.
    pub(crate) ended: u64,
}

/// The value after `operation`. `None` if the operation's outcome is inconsistent with the previous `value`.
fn after(value: Option<u64>, operation: &Operation) -> Option<Option<u64>> {
    let (next, done) = match operation.action {
        Action::Write(new) => (Some(new), true),
        Action::Delete => (None, true),
        Action::Create(new) if value.is_none() => (Some(new), true),
        Action::Swap { expected, value: new } if value == Some(expected) => (Some(new), true),
        Action::Create(_) | Action::Swap { .. } => (value, false),
        Action::Read => {
            let fits = matches!(operation.outcome, Outcome::Unknown) || operation.outcome == Outcome::Found(value);
            return fits.then_some(value);
        }
    };
    let fits = match operation.outcome {
        Outcome::Done => done,
        Outcome::Refused => !done,
        Outcome::Unknown => true,
        Outcome::Found(_) => false,
    };
    fits.then_some(next)
}

/// Whether a sequential order explains the history, which may have at most 128 operations.
pub(crate) fn is_linearizable(history: &[Operation]) -> bool {
    assert!(history.len() <= 128, "the search is meant for short histories");
    let wanted: u128 = history
        .iter()
        .enumerate()
        .filter(|(_, operation)| operation.outcome != Outcome::Unknown)
        .fold(0, |set, (position, _)| set | (1 << position));
    let mut tried: HashSet<(u128, Option<u64>)> = HashSet::new();
    let mut open = vec![(0_u128, None)];
    while let Some((done, value)) = open.pop() {
        if done & wanted == wanted {
            return true;
        }
        if !tried.insert((done, value)) {
            continue;
        }
        let left = || history.iter().enumerate().filter(|(position, _)| done & (1 << position) == 0);
        // The next operation must have started before the earliest end of any remaining operation.
        let first_end = left().map(|(_, operation)| operation.ended).min().unwrap_or(u64::MAX);
        for (position, operation) in left().filter(|(_, operation)| operation.began <= first_end) {
            if let Some(next) = after(value, operation) {
                open.push((done | (1 << position), next));
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(action: Action, outcome: Outcome, began: u64, ended: u64) -> Operation {
        Operation { action, outcome, began, ended }
    }

    #[test]
    fn read_must_see_a_completed_write() {
        let write = operation(Action::Write(1), Outcome::Done, 0, 10);
        assert!(is_linearizable(&[write, operation(Action::Read, Outcome::Found(Some(1)), 11, 12)]));
        assert!(!is_linearizable(&[write, operation(Action::Read, Outcome::Found(None), 11, 12)]), "a stale read");
    }

    #[test]
    fn concurrent_write_must_stay_visible_once_read() {
        let write = operation(Action::Write(1), Outcome::Done, 0, 100);
        let seen = operation(Action::Read, Outcome::Found(Some(1)), 10, 20);
        let not_seen = operation(Action::Read, Outcome::Found(None), 10, 20);
        assert!(is_linearizable(&[write, seen]));
        assert!(is_linearizable(&[write, not_seen]));
        assert!(!is_linearizable(&[write, seen, operation(Action::Read, Outcome::Found(None), 30, 40)]));
    }

    #[test]
    fn only_one_of_two_creates_may_succeed() {
        let one = operation(Action::Create(1), Outcome::Done, 0, 10);
        assert!(!is_linearizable(&[one, operation(Action::Create(2), Outcome::Done, 0, 10)]));
        assert!(is_linearizable(&[one, operation(Action::Create(2), Outcome::Refused, 0, 10)]));
    }

    #[test]
    fn unknown_write_may_apply_late_or_never() {
        let lost = operation(Action::Write(1), Outcome::Unknown, 0, u64::MAX);
        assert!(is_linearizable(&[lost, operation(Action::Read, Outcome::Found(None), 5, 6)]));
        assert!(is_linearizable(&[
            lost,
            operation(Action::Read, Outcome::Found(None), 5, 6),
            operation(Action::Read, Outcome::Found(Some(1)), 7, 8)
        ]));
        assert!(!is_linearizable(&[operation(Action::Read, Outcome::Found(Some(1)), 0, 1), Operation { began: 5, ..lost }]));
    }
}
