//! Leader changes while a standby is diverged or unreachable, with the default settings.

use std::time::Duration;

use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{FaultKind, Mode, Outcome, Profile, Scenario, TestWrites};

use crate::script::{A, B, C, Script};

/// The second at which the leader is asked to step down, or fails.
const CHANGE: u64 = 60;

fn defaults() -> Script {
    Script(Profile::Defaults.apply(Scenario::with(Mode::Async, Vec::new())))
}

fn after_a_mistake() -> Script {
    defaults().at(15, 0, PromotedByMistake(C, TestWrites::None))
}

/// The test writes give `c` the highest position, so `maximum_lag_on_failover` does not exclude it.
fn after_a_drill() -> Script {
    defaults().at(1, 25, Paused).at(15, 0, PromotedByMistake(C, TestWrites::Bulk))
}

/// Asserts that `b` takes over. When `change` begins, `c` is a standby again, on its own timeline.
fn current_standby_takes_over(script: Script, change: FaultKind) -> Outcome {
    let outcome = script.at(CHANGE, 90, change).shows(&[Timeline("c", 2), Did("c", StartBegun), Began(change), Did("a", LockFreed)]);
    assert!(matches!(outcome.promotions[..], [(_, "c", _), (_, "b", _)]), "{}", outcome.history.join("\n"));
    outcome
}

/// Returns the time from the shutdown of `a` until `b` accepts writes. Measuring commits would add the clients' random pauses.
fn write_gap(outcome: &Outcome) -> Duration {
    let time = |event| outcome.events.iter().find(|(_, other)| *other == event).expect("the switchover took place").0;
    time(Did("b", Promoted)) - time(Did("a", StopBegun))
}

/// Must hold: SAF23
#[test]
fn switchover_with_diverged_standby_is_fast_and_lossless() {
    let outcome = current_standby_takes_over(after_a_mistake(), Switchover);
    assert!(outcome.lost.is_empty());
    assert!(write_gap(&outcome) < Duration::from_secs(5), "{}", outcome.history.join("\n"));
}

/// Must hold: SAF23
#[test]
fn switchover_after_promotion_drill_loses_only_test_writes() {
    let lost = current_standby_takes_over(after_a_drill(), Switchover).lost;
    assert!(lost.contains(&"c") && !lost.contains(&"a"), "{lost:?}");
}

/// Must hold: SAF6
#[test]
fn failover_prefers_current_standby_over_diverged_one() {
    current_standby_takes_over(after_a_mistake(), MachineDies(A));
}

/// Must hold: SAF6
#[test]
fn failover_after_promotion_drill_elects_current_standby() {
    assert!(current_standby_takes_over(after_a_drill(), MachineDies(A)).lost.contains(&"c"));
}

/// Compares averages, because the shutdown checkpoint and the promotion take a random time. `c` still has its member key.
fn assert_unreachable_member_adds_less_than_a_second(request: FaultKind) {
    let average = |script: Script| {
        let gap = |second| write_gap(&script.clone().at(second, 0, request).shows(&[Did("a", LockFreed), Did("b", Promoted)]));
        (3..9).map(gap).sum::<Duration>() / 6
    };
    let script = Script(Profile::Defaults.apply(Script::new(Mode::Async).0));
    let (usual, partitioned) = (average(script.clone()), average(script.at(1, 40, Isolated(C))));
    assert!(partitioned < usual + Duration::from_secs(1), "the write gap grows from {usual:?} to {partitioned:?}");
}

#[test]
fn unreachable_member_does_not_delay_switchover() {
    assert_unreachable_member_adds_less_than_a_second(Switchover);
}

#[test]
fn unreachable_member_does_not_delay_targeted_switchover() {
    assert_unreachable_member_adds_less_than_a_second(SwitchoverTo(B));
}
