//! Shrinks a failing scenario to a minimal one.

use crate::run::{Outcome, run, run_until};
use crate::scenario::Scenario;

/// Removes faults and settings while the scenario still violates the same invariant. Returns the smallest scenario and its outcome.
pub fn shrink(scenario: &Scenario) -> (Scenario, Outcome) {
    let broken = run_until(scenario, false, Some("")).violations.first().map(|violation| invariant(violation)).unwrap_or_default();
    let holds =
        |candidate: &Scenario| !run_until(candidate, false, Some(&broken)).violations.iter().any(|violation| violation.contains(&broken));
    let mut best = scenario.clone();
    let mut size = best.faults.len().div_ceil(2).max(1);
    loop {
        let mut from = 0;
        let mut smaller = false;
        while from < best.faults.len() {
            let mut candidate = best.clone();
            candidate.faults.drain(from..(from + size).min(candidate.faults.len()));
            if holds(&candidate) {
                from += size;
            } else {
                best = candidate;
                smaller = true;
            }
        }
        if size == 1 && !smaller {
            break;
        }
        size = (size / 2).max(1);
    }
    while let Some(simpler) = simpler(&best).into_iter().find(|candidate| !holds(candidate)) {
        best = simpler;
    }
    let outcome = run(&best, true);
    (best, outcome)
}

/// Extracts the invariant's name, with its delimiters, from a line such as `123.450: SAF2: the lock of a is gone`.
fn invariant(violation: &str) -> String {
    format!(" {}:", violation.split(": ").nth(1).unwrap_or_default())
}

fn simpler(scenario: &Scenario) -> Vec<Scenario> {
    let without_trigger = (0..scenario.triggers.len()).map(|index| {
        let mut fewer = scenario.clone();
        fewer.triggers.remove(index);
        fewer
    });
    without_trigger.chain(scenario.setup.simpler().into_iter().map(|setup| Scenario { setup, ..scenario.clone() })).collect()
}
