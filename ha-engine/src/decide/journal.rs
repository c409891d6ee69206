//! Journal records: the rule behind a decision, its inputs and its result. `quoratectl why` shows them.
//!
//! Rules add records with `Cycle::note`. A change for which no rule left a record gets a generic one at the end of the cycle.

mod rule;

use dcs_core::model::{Lsn, MemberName, Timeline};

pub use self::rule::{Outcome, Rule};

/// The maximum number of candidates in a record. If there are more, a fact gives the full count.
const MAX_CANDIDATES: usize = 64;
/// The maximum length of any text in a record, in characters. Names and error messages are external input.
const MAX_TEXT_CHARS: usize = 400;

/// The inputs and the result of one rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The rule that left the record.
    pub rule: Rule,
    /// The result as a sentence. It must not change while the situation lasts, so changing numbers belong in `facts`.
    pub what: String,
    /// The rule's inputs.
    pub facts: Vec<Fact>,
    /// The polled members, sorted by name.
    pub candidates: Vec<Candidate>,
}

/// A named input of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fact {
    /// The name of the input.
    pub name: &'static str,
    /// The value, as text.
    pub value: String,
}

/// A polled member, as evaluated by this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The member's name.
    pub member: MemberName,
    /// The reason why the member is or is not eligible. It must not change while the situation lasts.
    pub reason: String,
    /// The member's WAL position, if reported.
    pub position: Option<Lsn>,
    /// The member's timeline, if reported.
    pub timeline: Option<Timeline>,
}

impl Record {
    /// Creates a record without facts.
    pub fn new(rule: Rule, what: impl Into<String>) -> Self {
        Self { rule, what: what.into(), facts: Vec::new(), candidates: Vec::new() }
    }

    /// Adds a fact.
    #[must_use]
    pub fn fact(mut self, name: &'static str, value: impl ToString) -> Self {
        self.facts.push(Fact { name, value: value.to_string() });
        self
    }

    /// Adds a fact, if its value is known.
    #[must_use]
    pub fn fact_if(self, name: &'static str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.fact(name, value),
            None => self,
        }
    }

    /// Sets the polled members.
    #[must_use]
    pub fn with_candidates(mut self, mut candidates: Vec<Candidate>) -> Self {
        candidates.sort_by(|one, other| one.member.cmp(&other.member));
        self.candidates = candidates;
        self
    }

    /// Whether this record repeats `other`, ignoring facts and positions.
    pub fn says_the_same_as(&self, other: &Self) -> bool {
        let reasons = |record: &Self| -> Vec<(MemberName, String)> {
            record.candidates.iter().map(|candidate| (candidate.member.clone(), candidate.reason.clone())).collect()
        };
        self.rule == other.rule && self.what == other.what && reasons(self) == reasons(other)
    }

    /// Truncates long texts and candidate lists.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        let all = self.candidates.len();
        if all > MAX_CANDIDATES {
            self.candidates.truncate(MAX_CANDIDATES);
            self = self.fact("candidates", all);
        }
        let facts = self.facts.iter_mut().map(|fact| &mut fact.value);
        let reasons = self.candidates.iter_mut().map(|candidate| &mut candidate.reason);
        facts.chain(reasons).chain([&mut self.what]).for_each(truncate_text);
        self
    }
}

fn truncate_text(text: &mut String) {
    if let Some((end, _)) = text.char_indices().nth(MAX_TEXT_CHARS) {
        text.truncate(end);
        text.push('…');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(name: &str, reason: &str, position: u64) -> Candidate {
        Candidate { member: name.into(), reason: reason.to_owned(), position: Some(Lsn(position)), timeline: None }
    }

    #[test]
    fn record_comparison_ignores_positions_but_not_reasons() {
        let record = |position, reason| {
            Record::new(Rule::RaceBehind, "b is ahead")
                .fact("my_position", position)
                .with_candidates(vec![candidate("b", reason, position)])
        };
        assert!(record(1, "ahead").says_the_same_as(&record(2, "ahead")));
        assert!(!record(1, "ahead").says_the_same_as(&record(1, "did not answer")));
    }

    #[test]
    fn candidate_order_is_independent_of_response_order() {
        let (b, c) = (candidate("b", "x", 1), candidate("c", "y", 1));
        let one = Record::new(Rule::RaceWon, "won").with_candidates(vec![b.clone(), c.clone()]);
        assert!(one.says_the_same_as(&Record::new(Rule::RaceWon, "won").with_candidates(vec![c, b])));
    }

    #[test]
    fn long_texts_and_candidate_lists_are_truncated() {
        let many = (0..1000).map(|number| candidate(&format!("n{number}"), &"ä".repeat(10_000), 1)).collect();
        let record = Record::new(Rule::RaceWon, "x".repeat(10_000)).fact("error", "y".repeat(10_000)).with_candidates(many).bounded();
        assert_eq!(record.candidates.len(), MAX_CANDIDATES);
        let longest = record.candidates.iter().map(|candidate| candidate.reason.chars().count()).max();
        assert_eq!(longest, Some(MAX_TEXT_CHARS + 1));
        assert!(record.what.len() < 1000 && record.facts.iter().all(|fact| fact.value.len() < 1000));
        assert!(record.facts.contains(&Fact { name: "candidates", value: "1000".to_owned() }));
    }
}
