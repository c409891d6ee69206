//! Large servers, whose checkpoints take several `ttl`, and a store with slow writes.

use std::time::Duration;

use ha_engine::admin::Phase::{Done, Stopping};
use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{Load, MODES, Mode, Outcome, Target};

use crate::script::{A, B, C, Script, assert_not_between, happened, time_of};

const SYNCHRONOUS: [Mode; 3] = [Mode::On, Mode::Strict, Mode::Quorum];

/// Asserts that no two consecutive commits are more than `seconds` apart.
#[track_caller]
fn assert_longest_gap(outcome: &Outcome, seconds: u64) {
    let gap = outcome.acknowledged.windows(2).map(|pair| pair[1] - pair[0]).max();
    assert!(gap.is_some_and(|gap| gap <= Duration::from_secs(seconds)), "{}\nthe longest gap is {gap:?}", outcome.history.join("\n"));
}

#[track_caller]
fn assert_no_row_lost(outcome: &Outcome) {
    assert!(outcome.lost.is_empty(), "{}\nlost rows of {:?}", outcome.history.join("\n"), outcome.lost);
}

/// The standbys connect a few seconds after the promotion.
///
/// Must hold: SAF7, SAF8, SAF9
#[test]
fn new_primary_is_replaced_during_its_first_checkpoint() {
    for mode in SYNCHRONOUS {
        let script = Script::new(mode).with(|scenario| scenario.count = 2).at(1, 130, SlowCheckpoints(B, Load::Heavy));
        let script = script.at(5, 0, SwitchoverTo(B)).on(5, LockTaken, 2, CutReplication(B)).after(5, Promoted, 30_000, 70, MachineDies(B));
        for outcome in script.always_shows(&[Commits("b"), Began(MachineDies(B))]) {
            assert_not_between(&outcome, Checkpointed("b"), Did("b", Promoted), Began(MachineDies(B)));
            assert_longest_gap(&outcome, 40);
            assert_no_row_lost(&outcome);
        }
    }
}

/// The checkpointer loaded a non-empty value before the checkpoint began, so commits already wait.
///
/// Must hold: SAF7, SAF9
#[test]
fn synchronous_standby_is_replaced_during_a_backups_checkpoint() {
    let script = Script::new(Mode::On).at(1, 120, FastCheckpoint(A)).at(5, 110, MachineDies(Target::Synchronous));
    for outcome in script.at(35, 80, MachineDies(A)).always_shows(&[Began(MachineDies(A))]) {
        assert_longest_gap(&outcome, 40);
        assert_no_row_lost(&outcome);
    }
}

/// Commits do not wait until the checkpointer has loaded the name of the standby that returns.
///
/// Must hold: SAF7, SAF9
#[test]
fn standby_is_not_listed_while_checkpointer_has_an_empty_value() {
    let script = Script::new(Mode::On).at(1, 30, AgentEnds(B)).at(1, 140, AgentEnds(C)).at(25, 100, FastCheckpoint(A));
    for outcome in script.at(60, 60, CutReplication(B)).at(70, 50, MachineDies(A)).always_shows(&[Ended(AgentEnds(B))]) {
        assert_not_between(&outcome, Did("b", Promoted), Began(MachineDies(A)), Ended(MachineDies(A)));
        assert_no_row_lost(&outcome);
    }
}

/// The shutdown would take minutes. The former primary rejoins when its agent returns.
///
/// Must hold: SAF1, SAF2, SAF7, SAF8
#[test]
fn stopping_agent_releases_the_lock_during_the_shutdown_checkpoint() {
    for (mode, failsafe) in MODES.into_iter().zip([true, false, true, false]) {
        let script = Script::new(mode).with(|scenario| scenario.setup.failsafe = failsafe);
        let script = script.at(1, 120, SlowCheckpoints(A, Load::Heavy)).at(5, 120, AgentEnds(A));
        for outcome in script.always_shows(&[Did("a", StopBegun), Did("a", LockFreed), Ended(SlowCheckpoints(A, Load::Heavy))]) {
            let prepared_for = time_of(&outcome, Did("a", StopBegun)) - time_of(&outcome, Began(AgentEnds(A)));
            assert!(prepared_for <= script.0.ttl() + Duration::from_secs(1), "{prepared_for:?}");
            assert_longest_gap(&outcome, 25);
            assert_no_row_lost(&outcome);
        }
    }
}

/// The standbys miss the last commits.
#[test]
fn stopping_agent_keeps_the_lock_while_no_standby_has_every_commit() {
    let script = Script::new(Mode::Async).with(|scenario| scenario.maximum_lag = 1 << 30).at(1, 150, SlowCheckpoints(A, Load::Heavy));
    let script = script.at(3, 150, CutReplication(A)).at(5, 180, AgentEnds(A));
    script.always_shows(&[Did("a", StopBegun), Ended(SlowCheckpoints(A, Load::Heavy)), Did("a", LockFreed)]);
}

/// Must hold: SAF23
#[test]
fn switchover_flushes_buffers_while_the_primary_serves() {
    for mode in [Mode::Async, Mode::Quorum] {
        let script = Script::new(mode).at(1, 150, SlowCheckpoints(A, Load::Light)).at(5, 0, SwitchoverTo(B));
        for outcome in script.always_shows(&[Checkpointed("a"), Did("a", StopBegun), Commits("b")]) {
            assert_longest_gap(&outcome, 6);
            assert_no_row_lost(&outcome);
        }
    }
}

/// Must hold: SAF27
#[test]
fn restart_with_slow_checkpoints_causes_no_failover() {
    for (load, longest_gap) in [(Load::Light, 6), (Load::Heavy, 105)] {
        let script = Script::new(Mode::On).at(1, 430, SlowCheckpoints(A, load)).at(5, 0, Restart(A));
        for outcome in script.always_shows(&[Did("a", StopBegun), StartedAsPrimary("a"), Ended(SlowCheckpoints(A, load))]) {
            assert!(outcome.promotions.is_empty(), "{}", outcome.history.join("\n"));
            assert_longest_gap(&outcome, longest_gap);
        }
    }
}

/// The conversion takes up to 15 s.
///
/// Must hold: SAF25, SAF26
#[test]
fn upgrade_flushes_a_standbys_buffers_before_the_cutover() {
    let script = Script::new(Mode::On).at(0, 200, SlowCheckpoints(B, Load::Light)).at(1, 0, Upgrade);
    for outcome in script.always_shows(&[Checkpointed("b"), Did("a", Operation(Stopping)), Did("a", Operation(Done))]) {
        assert_longest_gap(&outcome, 30);
    }
}

/// The timings are those of `quorate init`.
#[test]
fn slow_store_does_not_stop_a_primary_in_failsafe_mode() {
    for syncs in [1, 2] {
        let script = Script::new(Mode::On).at(5, 300, StoreSlow(syncs)).with(|scenario| {
            scenario.setup.failsafe = true;
            scenario.timing = [10, 2, 4];
        });
        for outcome in script.always_shows(&[Began(StoreSlow(syncs))]) {
            assert!(!happened(&outcome, Did("a", StopBegun)) && outcome.promotions.is_empty(), "{}", outcome.history.join("\n"));
            assert_longest_gap(&outcome, 2);
        }
    }
}
