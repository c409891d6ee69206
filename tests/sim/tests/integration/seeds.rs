//! Random histories for a fixed range of seeds, small enough for every test run. `make sim` runs any number.

use std::time::Duration;

use simulation::{Mode, Scenario, run, shrink};

/// The length of the window in which faults may begin in each history.
const SPAN: Duration = Duration::from_secs(180);

/// The number of seeds per mode.
const SEEDS: u64 = 24;

fn check_seeds(mode: Mode) {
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
fn asynchronous_clusters_keep_one_primary_and_recover() {
    check_seeds(Mode::Async);
}

/// Must hold: SAF1, SAF2, SAF7, SAF9, LIV5, LIV6
#[test]
fn synchronous_clusters_lose_no_acknowledged_commit() {
    check_seeds(Mode::On);
}

/// Must hold: SAF1, SAF2, SAF7, SAF9, SAF10, SAF11, LIV5, LIV6
#[test]
fn strict_synchronous_clusters_lose_no_acknowledged_commit() {
    check_seeds(Mode::Strict);
}

/// Must hold: SAF1, SAF2, SAF8, SAF9, SAF10, LIV5, LIV6, LIV7
#[test]
fn quorum_clusters_lose_no_acknowledged_commit() {
    check_seeds(Mode::Quorum);
}

/// Too slow for CI.
mod extended {
    use super::*;

    /// Must hold: SAF22
    #[test]
    fn same_seed_produces_the_same_history() {
        for (seed, mode) in [(1, Mode::Async), (2, Mode::On), (3, Mode::Quorum), (4, Mode::Strict)] {
            let scenario = Scenario::random(seed, mode, SPAN);
            // A second thread has different hash keys and random generators, and competes for the CPU.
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
