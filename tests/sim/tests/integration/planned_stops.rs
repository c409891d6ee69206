//! Upgrades, restores and other planned stops of the primary.

use std::time::Duration;

use ha_engine::admin::Phase::*;
use ha_engine::decide::journal::Rule;
use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{Change, MODES, Mode, Outcome};

use crate::script::{A, B, C, Script};

#[track_caller]
fn assert_no_promotion(outcome: &Outcome) {
    assert!(outcome.promotions.is_empty(), "{}", outcome.history.join("\n"));
}

/// Must hold: SAF25, SAF26, SAF27
#[test]
fn primary_resumes_after_agent_crash_during_upgrade() {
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
fn store_outage_during_upgrade_causes_no_failover() {
    let script = Script::new(Mode::On).with(|scenario| scenario.timing = [40, 5, 3]);
    let script = script.at(1, 0, Upgrade).on(1, Operation(Converting), 12, CutFromStore(A));
    assert_no_promotion(&script.shows(&[Ended(CutFromStore(A)), StartedAsPrimary("a")]));
}

/// Must hold: SAF25, SAF26
#[test]
fn standby_takes_over_upgrade_without_data_loss() {
    for (phase, end) in [(Installing, RolledBack), (Committed, Done)] {
        let script = Script::new(Mode::Async).at(1, 0, Upgrade).on(1, Operation(phase), 90, MachineDies(A));
        let outcome = script.shows(&[Did("a", Operation(end)), Ended(MachineDies(A))]);
        assert!(outcome.lost.is_empty() && outcome.promotions.len() == 1, "{}", outcome.history.join("\n"));
    }
}

/// Must hold: SAF27
#[test]
fn primary_resumes_after_a_change_of_the_mode_during_upgrade() {
    for (before, after) in [(Mode::Async, Mode::Strict), (Mode::Quorum, Mode::Async)] {
        let change = Configured(Change::Mode(after));
        let script = Script::new(before).at(1, 0, Upgrade).on(1, Operation(Converting), 60, change);
        assert_no_promotion(&script.shows(&[Began(change), StartedAsPrimary("a"), Ended(change)]));
    }
}

#[test]
fn restore_reinitializes_the_standbys() {
    assert_no_promotion(&Script::new(Mode::Strict).at(1, 60, Restore).shows(&[Did("a", Operation(Committed)), Cloned("b")]));
}

/// Must hold: SAF27
#[test]
fn primary_resumes_after_agent_crash_during_restart() {
    for mode in MODES {
        let script = Script::new(mode).at(1, 0, Restart(A)).on(1, StopBegun, 4, AgentDies(A));
        assert_no_promotion(&script.shows(&[Ended(AgentDies(A)), StartedAsPrimary("a")]));
    }
}

/// Must hold: SAF27
#[test]
fn primary_resumes_when_adopted_during_shutdown() {
    let script = Script::new(Mode::On).at(0, 70, SlowStop(A)).at(1, 0, Restart(A)).on(1, StopBegun, 2, AgentDies(A));
    assert_no_promotion(&script.shows(&[Ended(AgentDies(A)), StartedAsPrimary("a")]));
}

/// Must hold: SAF11
#[test]
fn primary_restarted_by_new_agent_keeps_its_synchronous_standbys() {
    for mode in [Mode::On, Mode::Strict, Mode::Quorum] {
        let script = Script::new(mode).at(1, 70, Paused).at(15, 0, StoppedByHand(A)).at(25, 2, AgentDies(A));
        // Without the store, the agent cannot correct the names after the start.
        let script = script.at(30, 30, CutReplication(A)).at(35, 0, Restart(A)).on(35, StartBegun, 10, CutFromStore(A));
        script.shows(&[Ended(AgentDies(A)), StartedAsPrimary("a")]);
    }
}

#[test]
fn handover_after_failsafe_mode_causes_no_outage() {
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
fn former_primary_reacquires_lock_promptly_if_successor_fails() {
    let script = Script::new(Mode::Async).at(1, 14, AgentEnds(C)).at(11, 0, SwitchoverTo(B));
    let outcome = script.after(11, LockTaken, 70, 30, NoStart(B)).shows(&[Did("b", LockFreed), Did("a", LockTaken), Ended(AgentEnds(C))]);
    assert!(outcome.lost.is_empty());
}

#[test]
fn promotion_stalled_across_maintenance_causes_no_split_brain() {
    for mode in MODES {
        let script = Script::new(mode).at(1, 120, MachineDies(A)).on(1, PromotionRequested, 100, DiskStalls(B));
        let script = script.after(1, PromotionRequested, 1000, 45, Paused);
        script.shows(&[Did("b", LockFreed), Ended(Paused), Did("b", StopBegun), Ended(DiskStalls(B))]);
    }
}

/// The standbys have not seen the upgraded primary lead when it loses the store.
/// Must hold: SAF6
#[test]
fn election_after_an_upgrade_polls_the_primary_that_has_lost_the_store() {
    let script = Script::new(Mode::Async).at(1, 0, Upgrade).after(1, StartBegun, 20, 70, CutFromStore(A));
    let outcome = script.shows(&[StartedAsPrimary("a"), Commits("a"), Did("a", LockFreed), Did("b", Polls), Ended(CutFromStore(A))]);
    assert!(outcome.lost.is_empty(), "{}", outcome.history.join("\n"));
}

/// A store outage disarms the required watchdog of the stopped primary, and its device disappears. Another node must lead.
#[test]
fn upgraded_primary_without_its_watchdog_hands_over() {
    let outcome = Script::new(Mode::On)
        .with(|it| it.setup.watchdog = ha_engine::settings::WatchdogMode::Required)
        .with(|it| it.timing = [40, 5, 3])
        .at(1, 0, Upgrade)
        .on(1, Operation(Converting), 12, CutFromStore(A))
        .on(1, Operation(Converting), 90, NoWatchdog(A))
        .shows(&[Began(NoWatchdog(A)), Did("a", LockFreed), Did("b", Promoted), Ended(NoWatchdog(A))]);
    assert!(outcome.lost.is_empty());
}
