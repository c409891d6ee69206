//! Upgrades, restores and other planned stops of the primary.

use std::time::Duration;

use ha_engine::decide::journal::Rule;
use ha_engine::operation::Phase::*;
use simulation::Event::*;
use simulation::Transition::*;
use simulation::What::*;
use simulation::{MODES, Mode, Outcome};

use crate::script::{A, B, C, Script};

#[track_caller]
fn assert_no_promotion(outcome: &Outcome) {
    assert!(outcome.promotions.is_empty(), "{}", outcome.history.join("\n"));
}

/// Must hold: SAF25, SAF26, SAF27
#[test]
fn the_primary_resumes_after_an_agent_restart_in_an_upgrade() {
    for mode in MODES {
        for (phase, end) in [(Converting, RolledBack), (Committed, Done)] {
            let script = Script::new(mode).at(1, 0, Upgrade).on(1, Operation(phase), 2, AgentDies(A));
            assert_no_promotion(&script.shows(&[Began(AgentDies(A)), Did("a", Operation(end))]));
        }
    }
}

/// The outage is longer than `retry_timeout` and shorter than the lease.
///
/// Must hold: SAF27
#[test]
fn a_failed_store_read_in_the_hold_keeps_the_primary() {
    let script = Script::new(Mode::On).with(|scenario| scenario.timing = [40, 5, 3]);
    let script = script.at(1, 0, Upgrade).on(1, Operation(Converting), 12, CutFromStore(A));
    assert_no_promotion(&script.shows(&[Ended(CutFromStore(A)), StartedAsPrimary("a")]));
}

/// Must hold: SAF25, SAF26
#[test]
fn a_standby_takes_over_an_upgrade_without_losing_a_row() {
    for (phase, end) in [(Installing, RolledBack), (Committed, Done)] {
        let script = Script::new(Mode::Async).at(1, 0, Upgrade).on(1, Operation(phase), 90, MachineDies(A));
        let outcome = script.shows(&[Did("a", Operation(end)), Ended(MachineDies(A))]);
        assert!(outcome.lost.is_empty() && outcome.promotions.len() == 1, "{}", outcome.history.join("\n"));
    }
}

#[test]
fn a_restore_clones_the_standbys() {
    assert_no_promotion(&Script::new(Mode::Strict).at(1, 60, Restore).shows(&[Did("a", Operation(Committed)), Cloned("b")]));
}

/// Must hold: SAF27
#[test]
fn the_primary_resumes_after_an_agent_restart_in_a_restart() {
    for mode in MODES {
        let script = Script::new(mode).at(1, 0, Restart(A)).on(1, StopBegun, 4, AgentDies(A));
        assert_no_promotion(&script.shows(&[Ended(AgentDies(A)), StartedAsPrimary("a")]));
    }
}

/// Must hold: SAF27
#[test]
fn the_primary_resumes_if_its_new_agent_finds_it_stopping() {
    let script = Script::new(Mode::On).at(0, 70, SlowStop(A)).at(1, 0, Restart(A)).on(1, StopBegun, 2, AgentDies(A));
    assert_no_promotion(&script.shows(&[Ended(AgentDies(A)), StartedAsPrimary("a")]));
}

/// Must hold: SAF11
#[test]
fn a_primary_that_a_new_agent_restarts_stays_strict() {
    let script = Script::new(Mode::Strict).at(1, 70, Paused).at(15, 0, StoppedByHand(A)).at(25, 2, AgentDies(A));
    script.at(30, 30, CutReplication(A)).at(35, 0, Restart(A)).shows(&[Ended(AgentDies(A)), StartedAsPrimary("a")]);
}

#[test]
fn a_handover_after_failsafe_mode_causes_no_outage() {
    for (second, request, result) in
        [(18, SwitchoverTo(B), Noted("a", Rule::RequestImpossible)), (46, SwitchoverTo(B), Commits("b")), (18, Failover(B), Commits("b"))]
    {
        let script = Script::new(Mode::Async).with(|scenario| {
            scenario.setup.failsafe = true;
            scenario.timing = [40, 5, 3];
        });
        let outcome = script.at(1, 15, StoreRefuses).at(second, 60, request).shows(&[Did("a", FailsafeRequest), result]);
        let longest_gap = outcome.acknowledged.windows(2).map(|pair| pair[1] - pair[0]).max();
        assert!(longest_gap < Some(Duration::from_secs(5)), "{request:?} at {second}: {longest_gap:?}");
    }
}

/// `c` has missed rows, and returns two seconds after the successor has failed.
///
/// Must hold: SAF23
#[test]
fn the_former_primary_returns_at_once_if_its_successor_fails() {
    let script = Script::new(Mode::Async).at(1, 14, AgentEnds(C)).at(11, 0, SwitchoverTo(B));
    let outcome = script.after(11, LockTaken, 70, 30, NoStart(B)).shows(&[Did("b", LockFreed), Did("a", LockTaken), Ended(AgentEnds(C))]);
    assert!(outcome.lost.is_empty());
}

#[test]
fn a_promotion_that_stalls_through_a_pause_causes_no_split_brain() {
    for mode in MODES {
        let script = Script::new(mode).at(1, 120, MachineDies(A)).on(1, PromotionRequested, 100, DiskStalls(B));
        let script = script.after(1, PromotionRequested, 1000, 45, Paused);
        script.shows(&[Did("b", LockFreed), Ended(Paused), Did("b", StopBegun), Ended(DiskStalls(B))]);
    }
}
