//! Random histories, with all rules and with single rules disabled.

use super::*;

/// Runs one history. Returns the number of steps needed to reach the goal at its end, or the violation.
fn run_history(seed: u64, rules: Rules) -> Result<usize, Violation> {
    let mut world = World::new(seed, rules);
    if world.rng.u8(0..4) != 0 {
        world.settle()?;
    }
    let events = world.rng.usize(30..200);
    for _ in 0..events {
        world.event()?;
        if rules == ALL {
            world.check_safety()?;
        }
    }
    let moves = world.settle()?;
    let primary = world.primary.as_ref().expect("there is a primary");
    let others = world.nodes.len() - 1;
    let wanted = usize::try_from(world.cfg.synchronous_node_count).expect("the count fits in usize").min(others);
    let (listed, quorum) = match world.cfg.synchronous_mode {
        SyncMode::Quorum => (others, others - wanted),
        _ => (wanted, 0),
    };
    assert_eq!((world.sync.standbys.len(), world.sync.quorum), (listed, u64::try_from(quorum).expect("fits in u64")), "seed {seed}");
    assert_eq!((primary.names.names.len(), primary.names.number), (listed, wanted), "seed {seed}");
    Ok(moves)
}

/// Runs `seeds` histories on all processors. Returns the highest number of steps needed to reach the goal, or the first violation.
fn try_histories(seeds: u64, rules: Rules) -> Result<usize, (u64, Violation)> {
    let workers = std::thread::available_parallelism().map_or(1, |count| u64::try_from(count.get()).unwrap_or(1));
    let results: Vec<Result<usize, (u64, Violation)>> = std::thread::scope(|scope| {
        let work = |first: u64| {
            let mut max_moves = 0;
            for seed in (first..seeds).step_by(usize::try_from(workers).unwrap_or(1)) {
                max_moves = max_moves.max(run_history(seed, rules).map_err(|lost| (seed, lost))?);
            }
            Ok(max_moves)
        };
        let handles: Vec<_> = (0..workers).map(|first| scope.spawn(move || work(first))).collect();
        handles.into_iter().map(|handle| handle.join().expect("a history panicked")).collect()
    });
    results.into_iter().try_fold(0, |max_moves, result| result.map(|moves| max_moves.max(moves)))
}

/// Must hold: SAF7, SAF8, SAF9, LIV7
#[test]
fn random_histories_keep_acknowledged_commits_and_converge() {
    match try_histories(10_000, ALL) {
        Ok(moves) => assert!(moves <= 3, "{moves} moves to the goal"),
        Err((seed, lost)) => panic!("seed {seed}: {lost:?}"),
    }
}

/// Asserts that some history loses a commit under `rules`.
fn assert_commits_are_lost(rules: Rules) {
    match try_histories(10_000, rules) {
        Err((_, Violation::Commit { .. })) => {}
        other => panic!("{other:?}"),
    }
}

/// Must hold: X2
#[test]
fn commits_are_lost_without_timeline_comparison() {
    assert_commits_are_lost(Rules { lineage: false, ..ALL });
}

/// Must hold: X4
#[test]
fn commits_are_lost_without_fresh_proof_per_change() {
    assert_commits_are_lost(Rules { fresh_proof: false, ..ALL });
}

/// Must hold: X5
#[test]
fn commits_are_lost_without_sync_write_before_promotion() {
    assert_commits_are_lost(Rules { key_before_promotion: false, ..ALL });
}

/// Must hold: X21
#[test]
fn commits_are_lost_if_elected_on_stale_sync_key() {
    assert_commits_are_lost(Rules { bound_verdict: false, ..ALL });
}

/// Too slow for CI: each test runs for more than a minute.
mod extended {
    use super::*;

    /// Must hold: X22
    #[test]
    fn commits_are_lost_if_in_flight_sync_write_is_ignored() {
        assert_commits_are_lost(Rules { confirmed_key: false, ..ALL });
    }

    /// Must hold: X23
    #[test]
    fn commits_are_lost_if_proof_precedes_setting_taking_effect() {
        assert_commits_are_lost(Rules { text_in_force: false, ..ALL });
    }
}
