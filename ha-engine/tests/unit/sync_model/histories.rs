//! Random histories, with all rules and with single rules disabled.

use super::*;

/// One history; how many moves led to the goal at its end, or what was lost.
fn live(seed: u64, rules: Rules) -> Result<usize, Lost> {
    let mut world = World::new(seed, rules);
    if world.dice.u8(0..4) != 0 {
        world.settle()?;
    }
    let events = world.dice.usize(30..200);
    for _ in 0..events {
        world.event()?;
        if rules == ALL {
            world.check_safety()?;
        }
    }
    let moves = world.settle()?;
    let primary = world.primary.as_ref().expect("somebody leads");
    let others = world.nodes.len() - 1;
    let wanted = usize::try_from(world.cfg.synchronous_node_count).expect("small").min(others);
    let (listed, quorum) = match world.cfg.synchronous_mode {
        SyncMode::Quorum => (others, others - wanted),
        _ => (wanted, 0),
    };
    assert_eq!((world.sync.standbys.len(), world.sync.quorum), (listed, u64::try_from(quorum).expect("small")), "seed {seed}");
    assert_eq!((primary.names.names.len(), primary.names.number), (listed, wanted), "seed {seed}");
    Ok(moves)
}

/// Tries `seeds` histories on all processors; the first loss, and the most moves that a goal took.
fn try_histories(seeds: u64, rules: Rules) -> Result<usize, (u64, Lost)> {
    let workers = std::thread::available_parallelism().map_or(1, |count| u64::try_from(count.get()).unwrap_or(1));
    let results: Vec<Result<usize, (u64, Lost)>> = std::thread::scope(|scope| {
        let work = |first: u64| {
            let mut most = 0;
            for seed in (first..seeds).step_by(usize::try_from(workers).unwrap_or(1)) {
                most = most.max(live(seed, rules).map_err(|lost| (seed, lost))?);
            }
            Ok(most)
        };
        let handles: Vec<_> = (0..workers).map(|first| scope.spawn(move || work(first))).collect();
        handles.into_iter().map(|handle| handle.join().expect("a history panicked")).collect()
    });
    results.into_iter().try_fold(0, |most, result| result.map(|moves| most.max(moves)))
}

/// Must hold: SAF7, SAF8, SAF9, LIV7
#[test]
fn ten_thousand_histories_lose_no_acknowledged_commit_and_reach_their_goal() {
    match try_histories(10_000, ALL) {
        Ok(moves) => assert!(moves <= 3, "{moves} moves to the goal"),
        Err((seed, lost)) => panic!("seed {seed}: {lost:?}"),
    }
}

/// Some history loses a commit under `rules`.
fn commits_are_lost(rules: Rules) {
    match try_histories(10_000, rules) {
        Err((_, Lost::Commit { .. })) => {}
        other => panic!("{other:?}"),
    }
}

/// Must hold: X2
#[test]
fn without_comparing_timelines_commits_are_lost() {
    commits_are_lost(Rules { lineage: false, ..ALL });
}

/// Must hold: X4
#[test]
fn without_a_fresh_proof_at_every_change_commits_are_lost() {
    commits_are_lost(Rules { fresh_proof: false, ..ALL });
}

/// Must hold: X5
#[test]
fn without_rewriting_the_key_before_a_promotion_commits_are_lost() {
    commits_are_lost(Rules { key_before_promotion: false, ..ALL });
}

/// Must hold: X21
#[test]
fn with_a_verdict_on_an_older_key_commits_are_lost() {
    commits_are_lost(Rules { bound_verdict: false, ..ALL });
}

/// Too slow for CI: each computes for more than a minute.
mod extended {
    use super::*;

    /// Must hold: X22
    #[test]
    fn with_a_key_that_is_built_on_while_a_write_is_under_way_commits_are_lost() {
        commits_are_lost(Rules { confirmed_key: false, ..ALL });
    }

    /// Must hold: X23
    #[test]
    fn with_a_proof_before_commits_wait_commits_are_lost() {
        commits_are_lost(Rules { text_in_force: false, ..ALL });
    }
}
