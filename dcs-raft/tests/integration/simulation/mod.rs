//! Simulates whole clusters in one thread and in virtual time, injects seeded faults, and checks every response that clients received.
//!
//! Each seed produces one history. `QUORATE_SEED=17 cargo test -p dcs-raft --all-features simulation:: -- --nocapture` replays seed 17,
//! and `QUORATE_SEEDS=100000` runs more seeds. Each takes a few hundredths of a second of CPU time.
//!
//! The clients' history must be linearizable, and two candidates must never hold the lock at once. No term may have two leaders, all nodes
//! must have identical state after the same log entry, and the cluster must work again once the faults end.

mod campaign;
mod clients;
mod election_time;
mod linearizable;
mod liveness;
mod lockstep;
mod membership;
mod network;
mod world;

use world::{Report, World};

/// The default number of histories, across all tests in this file.
const SEEDS: u64 = 2_500;

/// The number of tests that share the seeds, so that the test runner can run them in parallel.
const PARTS: u64 = 4;

fn run(part: u64) {
    if let Some(seed) = number("QUORATE_SEED") {
        if part == 0 {
            let report = World::new(seed).run();
            println!("seed {seed}: {report:?}");
        }
        return;
    }
    let seeds = number("QUORATE_SEEDS").unwrap_or(SEEDS);
    let mut total = Report::default();
    for seed in (part..seeds).step_by(usize::try_from(PARTS).expect("a small number")) {
        let result = std::panic::catch_unwind(|| World::new(seed).run());
        match result {
            Ok(report) => total.add(&report),
            Err(_) => panic!("seed {seed} failed; QUORATE_SEED={seed} tells its history again"),
        }
    }
    println!("{total:?}");
    assert!(total.operations > 0 && total.crashes > 0 && total.leaders > total.histories, "the histories are full of events");
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().and_then(|text| text.parse().ok())
}

#[test]
fn histories_stay_linearizable_under_faults_part_1() {
    run(0);
}

#[test]
fn same_seed_reproduces_the_same_history() {
    for seed in 0..20 {
        let (one, other) = (World::new(seed).run(), World::new(seed).run());
        assert_eq!(one, other, "seed {seed}");
    }
}

/// Too slow for CI: each test takes more than a minute.
mod extended {
    use super::*;

    #[test]
    fn histories_stay_linearizable_under_faults_part_2() {
        run(1);
    }

    #[test]
    fn histories_stay_linearizable_under_faults_part_3() {
        run(2);
    }

    #[test]
    fn histories_stay_linearizable_under_faults_part_4() {
        run(3);
    }

    #[test]
    fn checks_detect_nodes_that_lose_their_votes() {
        let detected = (0..2_000).any(|seed| std::panic::catch_unwind(|| World::with_vote_loss(seed).run()).is_err());
        assert!(detected, "the checks find nothing");
    }
}
