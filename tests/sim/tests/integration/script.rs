//! Short fault scripts that fail unless the expected events occur. `a` leads when a script begins, and times are in seconds.

use std::time::Duration;

use simulation::{Event, Fault, FaultKind, Mode, Name, Outcome, Scenario, Tag, Target, Transition, Trigger, run};

pub(crate) const A: Target = Target::Node("a");
pub(crate) const B: Target = Target::Node("b");
pub(crate) const C: Target = Target::Node("c");

/// The number of seeds that a script tries before its expected events count as unreachable.
const TIMINGS: u64 = 8;
/// The number of seeds with which [`Script::always_shows`] runs a script.
const REPETITIONS: u64 = 2;

#[derive(Clone)]
pub(crate) struct Script(pub(crate) Scenario);

impl Script {
    /// Creates a script for three nodes, of which `b` wins a tie.
    pub(crate) fn new(mode: Mode) -> Self {
        Self(Scenario::with(mode, Vec::new())).tag("b", Tag::FailoverPriority(2))
    }

    pub(crate) fn with(mut self, change: impl FnOnce(&mut Scenario)) -> Self {
        change(&mut self.0);
        self
    }

    pub(crate) fn tag(self, node: Name, tag: Tag) -> Self {
        self.with(|scenario| scenario.setup.tags.push((node, tag)))
    }

    pub(crate) fn at(self, at: u64, lasts: u64, kind: FaultKind) -> Self {
        self.with(|scenario| scenario.faults.push(Fault { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), kind }))
    }

    /// Adds a fault that begins at the first transition `on` from second `from`.
    pub(crate) fn on(self, from: u64, on: Transition, lasts: u64, kind: FaultKind) -> Self {
        self.after(from, on, 0, lasts, kind)
    }

    /// Like [`Self::on`], but the fault begins `delay` milliseconds after the transition.
    pub(crate) fn after(self, from: u64, on: Transition, delay: u64, lasts: u64, kind: FaultKind) -> Self {
        let (from, delay, lasts) = (Duration::from_secs(from), Duration::from_millis(delay), Duration::from_secs(lasts));
        self.with(|scenario| scenario.triggers.push(Trigger { from, on, delay, lasts, kind }))
    }

    /// Returns the first history in which every trigger fired and `events` occurred in order. No history may violate an invariant.
    ///
    /// The seed only varies how long each step takes, which decides races.
    #[track_caller]
    pub(crate) fn shows(&self, events: &[Event]) -> Outcome {
        let mut report = String::new();
        for seed in 1..=TIMINGS {
            let outcome = play(&Scenario { seed, ..self.0.clone() });
            let Some(missing) = describe_missing(&outcome, events) else { return outcome };
            report = missing;
        }
        panic!("the situation did not arise:\n{report}");
    }

    /// Like [`Self::shows`], for a result that must not depend on a race. Returns the histories of several seeds, which all have `events`.
    #[track_caller]
    pub(crate) fn always_shows(&self, events: &[Event]) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        for seed in 1..=REPETITIONS {
            let outcome = play(&Scenario { seed, ..self.0.clone() });
            if let Some(report) = describe_missing(&outcome, events) {
                panic!("seed {seed}, mode {}:\n{report}", self.0.mode);
            }
            outcomes.push(outcome);
        }
        outcomes
    }
}

/// Returns a report unless every trigger fired and `events` occurred in order.
fn describe_missing(outcome: &Outcome, events: &[Event]) -> Option<String> {
    let mut rest = outcome.events.iter();
    let missing = events.iter().position(|expected| !rest.any(|(_, event)| event == expected));
    if missing.is_none() && outcome.unfired.is_empty() {
        return None;
    }
    let missing = missing.map(|index| &events[index..]);
    Some(format!("{}\nmissing: {missing:?}; not fired: {:?}", outcome.history.join("\n"), outcome.unfired))
}

/// Runs a scenario and asserts that every invariant held.
#[track_caller]
pub(crate) fn play(scenario: &Scenario) -> Outcome {
    let outcome = run(scenario, true);
    assert!(outcome.violations.is_empty(), "{}\n{scenario}\n{}", outcome.history.join("\n"), outcome.violations.join("\n"));
    outcome
}

pub(crate) fn happened(outcome: &Outcome, event: Event) -> bool {
    outcome.events.iter().any(|(_, other)| *other == event)
}

/// Returns the time of the first `event`.
#[track_caller]
pub(crate) fn time_of(outcome: &Outcome, event: Event) -> Duration {
    outcome.events.iter().find(|(_, other)| *other == event).expect("the event has happened").0
}

/// Asserts that `event` does not happen between the first `from` and the next `until`.
#[track_caller]
pub(crate) fn assert_not_between(outcome: &Outcome, event: Event, from: Event, until: Event) {
    let mut window = outcome.events.iter().skip_while(|(_, other)| *other != from).take_while(|(_, other)| *other != until);
    let holds = happened(outcome, from) && window.all(|(_, other)| *other != event);
    assert!(holds, "{}\nunexpected: {event:?} between {from:?} and {until:?}", outcome.history.join("\n"));
}
