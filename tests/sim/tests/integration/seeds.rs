//! Seeds of the whole-engine simulation: enough of them for every run of the tests. `make sim` runs any number.

use std::time::Duration;

use simulation::{Mode, Scenario, run, shrink};

/// How long faults may begin in each history.
const SPAN: Duration = Duration::from_secs(180);

/// How many seeds each mode gets.
const SEEDS: u64 = 24;

fn judge(mode: Mode) {
    for seed in 0..SEEDS {
        let scenario = Scenario::random(seed, mode, SPAN);
        if run(&scenario, false).violations.is_empty() {
            continue;
        }
        let (smallest, outcome) = shrink(&scenario);
        panic!("{}\n\nwhat matters: {smallest}\n\n{}", outcome.history.join("\n"), outcome.violations.join("\n"));
    }
}

/// Must hold: SAF1, SAF2, SAF3, SAF5, SAF6, SAF12, SAF13, SAF14, SAF15, SAF17, SAF21, SAF23, SAF24, LIV6, LIV8, LIV10
#[test]
fn asynchronous_clusters_have_one_primary_and_become_whole_again() {
    judge(Mode::Async);
}

/// Must hold: SAF1, SAF2, SAF7, SAF9, LIV5, LIV6
#[test]
fn synchronous_clusters_lose_nothing_that_was_acknowledged() {
    judge(Mode::On);
}

/// Must hold: SAF1, SAF2, SAF7, SAF9, SAF10, SAF11, LIV5, LIV6
#[test]
fn strictly_synchronous_clusters_lose_nothing_that_was_acknowledged() {
    judge(Mode::Strict);
}

/// Must hold: SAF1, SAF2, SAF8, SAF9, SAF10, LIV5, LIV6, LIV7
#[test]
fn clusters_with_quorum_commit_lose_nothing_that_was_acknowledged() {
    judge(Mode::Quorum);
}

/// Too slow for CI.
mod extended {
    use super::*;

    /// Must hold: SAF22
    #[test]
    fn one_seed_is_one_history() {
        for (seed, mode) in [(1, Mode::Async), (2, Mode::On), (3, Mode::Quorum), (4, Mode::Strict)] {
            let scenario = Scenario::random(seed, mode, SPAN);
            // Another thread has other hash keys and generators, and competes for the processor.
            let (first, second) = std::thread::scope(|scope| {
                let second = scope.spawn(|| run(&scenario, true));
                (run(&scenario, true), second.join().expect("the history ends"))
            });
            let difference = first.history.iter().zip(&second.history).find(|(one, other)| one != other);
            assert_eq!(difference, None, "seed {seed}, mode {mode}");
            assert_eq!((first.hash, first.took), (second.hash, second.took));
            assert_eq!(first.events, second.events);
            assert!(!first.acknowledged.is_empty() && first.history.len() > 100, "something happened");
        }
    }
}
