//! Waits that the engine may skip given a proof, tested with and without it. `make mutations` fakes each proof, and its script must fail.

use std::time::Duration;

use simulation::Event::{self, *};
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{MODES, Mode, Outcome, Tag};

use crate::script::{A, B, C, Script, assert_not_between};

const SYNCHRONOUS: [Mode; 3] = [Mode::On, Mode::Strict, Mode::Quorum];

fn two_nodes(mode: Mode) -> Script {
    Script::new(mode).with(|it| it.nodes = 2)
}

fn with_failsafe(mode: Mode) -> Script {
    two_nodes(mode).with(|it| it.setup.failsafe = true)
}

/// Asserts that `result` follows `cause` within `seconds`, and that no row is lost.
#[track_caller]
fn assert_prompt(script: &Script, cause: Event, result: Event, seconds: u64) {
    let outcome = script.shows(&[cause, result]);
    let mut events = outcome.events.iter();
    let [from, to] = [cause, result].map(|event| events.find(|(_, other)| *other == event).expect("it was shown").0);
    assert!(to - from <= Duration::from_secs(seconds), "{}\n{}\ntook {:?}", outcome.history.join("\n"), script.0, to - from);
    assert_no_loss(&outcome);
}

#[track_caller]
fn assert_no_loss(outcome: &Outcome) {
    assert!(outcome.lost.is_empty(), "{}\nSAF7/8: {} rows are lost", outcome.history.join("\n"), outcome.lost.len());
}

/// Must hold: LIV12
#[test]
fn planned_stop_in_failsafe_mode_hands_over_within_seconds() {
    for mode in MODES {
        for earlier in [AgentEnds(B), AgentDies(B)] {
            let rolling = with_failsafe(mode).at(1, 5, earlier).at(18, 40, AgentEnds(A));
            assert_prompt(&rolling, Did("a", LockFreed), Did("b", LockTaken), 3);
        }
        let cold = with_failsafe(mode).at(1, 90, AgentEnds(B)).at(8, 45, AgentEnds(A));
        assert_prompt(&cold, Ended(AgentEnds(A)), Did("a", LockTaken), 8);
    }
}

#[test]
fn planned_stop_ends_the_failsafe_promise() {
    let script = with_failsafe(Mode::On).with(|it| it.timing = [40, 5, 3]).at(1, 15, StoreRefuses).at(24, 40, AgentEnds(A));
    script.shows(&[Did("a", FailsafeRequest)]);
    assert_prompt(&script, Did("a", LockFreed), Did("b", LockTaken), 3);
}

/// The leader keeps running on the last failsafe promise, which the partitioned standby cannot observe.
///
/// Must hold: SAF1
#[test]
fn failsafe_promise_survives_partition_and_agent_restart() {
    let script = with_failsafe(Mode::Async).at(1, 100, CutFromStore(A)).after(45, FailsafeRequest, 200, 40, CutFromPeers(A));
    assert_no_loss(&script.shows(&[Did("a", StopBegun), Did("b", LockTaken)]));
    for restart in [AgentEnds(B), AgentDies(B), MachineDies(B)] {
        script.clone().after(45, FailsafeRequest, 200, 3, restart).shows(&[Ended(restart), Did("a", StopBegun), Did("b", LockTaken)]);
    }
}

/// Must hold: LIV12
#[test]
fn crash_of_an_agent_without_a_promise_delays_no_failover() {
    let script = with_failsafe(Mode::Async).with(|it| it.timing = [40, 5, 3]).at(1, 90, MachineDies(A));
    assert_prompt(&script.at(28, 1, AgentDies(B)), Did("a", LockFreed), Did("b", LockTaken), 8);
}

/// Replication resumes later than the store connection, as with TCP's backoff.
#[test]
fn isolated_primary_keeps_its_synchronous_standbys_listed() {
    for mode in SYNCHRONOUS {
        let script = Script::new(mode).after(1, Renews, 500, 13, CutFromStore(A)).after(1, Renews, 500, 25, CutReplication(A));
        let script = script.with(|it| it.timing = [40, 10, 14]).after(1, Renews, 24_500, 70, MachineDies(A));
        script.shows(&[Began(MachineDies(A)), Commits("b"), Ended(MachineDies(A))]);
    }
}

fn dies_in_a_bulk_load(script: Script) -> Script {
    script.with(|it| it.timing = [30, 5, 5]).at(1, 10, CutReplication(A)).at(1, 0, BulkLoad(A)).at(9, 80, MachineDies(A))
}

/// Must hold: LIV12
#[test]
fn synchronous_standby_takes_over_during_bulk_load() {
    for mode in SYNCHRONOUS {
        for script in [two_nodes(mode), Script::new(mode).with(|it| it.count = if mode == Mode::Quorum { 1 } else { 2 })] {
            assert_prompt(&dies_in_a_bulk_load(script), Did("a", LockFreed), Did("b", Promoted), 6);
        }
    }
}

/// Must hold: SAF5
#[test]
fn lag_limit_applies_when_asynchronous_or_configured() {
    for script in [two_nodes(Mode::Async), two_nodes(Mode::On).with(|it| it.maximum_lag = 2 << 20)] {
        assert_no_loss(&dies_in_a_bulk_load(script).shows(&[Ended(MachineDies(A)), Did("a", LockTaken)]));
    }
}

/// Must hold: SAF6
#[test]
fn standby_fetches_wal_from_member_without_store_access() {
    for (mode, count) in [(Mode::Async, 1), (Mode::On, 2), (Mode::Quorum, 1)] {
        let script = Script::new(mode).with(|it| it.count = count).after(1, Renews, 6000, 100, CutFromStore(C));
        let script = script.after(1, Renews, 100, 5, CutReplication(B)).after(1, Renews, 1900, 100, MachineDies(A));
        assert_prompt(&script, Did("a", LockFreed), Did("b", Promoted), 15);
        // Without a connection to `c`, `b` is promoted early only if every commit has waited for it.
        let script = script.after(1, Renews, 6000, 60, CutReplication(C));
        let order = [Ended(CutReplication(C)), Did("b", Promoted)];
        assert_no_loss(&script.shows(&if mode == Mode::On { [order[1], order[0]] } else { order }));
    }
}

/// Must hold: SAF7
#[test]
fn ineligible_standby_still_votes_with_its_position() {
    let script =
        Script::new(Mode::Quorum).with(|it| it.setup.watchdog = ha_engine::settings::WatchdogMode::Required).at(0, 110, NoWatchdog(C));
    let script = script.after(1, Renews, 100, 5, CutReplication(B)).after(1, Renews, 1900, 100, MachineDies(A));
    assert_prompt(&script, Did("a", LockFreed), Did("b", Promoted), 15);
    // Only the missing vote stops `b` while it cannot fetch the commits of `c`.
    let script = script.after(1, Renews, 6000, 60, CutReplication(C));
    assert_no_loss(&script.shows(&[Did("a", LockFreed), Ended(CutReplication(C)), Did("b", Promoted)]));
}

/// Must hold: SAF11
#[test]
fn last_strict_standby_takes_over_after_reboot() {
    let script = two_nodes(Mode::Strict).at(1, 60, AgentEnds(B)).at(20, 80, MachineDies(A));
    assert_prompt(&script, Ended(AgentEnds(B)), Did("b", Promoted), 10);
}

/// Must hold: SAF9
#[test]
fn new_primary_does_not_wait_for_absent_voters() {
    for failure in [MachineDies(A), AgentEnds(A)] {
        let script = two_nodes(Mode::Quorum).at(1, 60, failure);
        // The former primary returns alone, without the new commits.
        let script = script.after(1, Promoted, 4000, 110, MachineDies(B));
        assert_prompt(&script, Did("b", Promoted), Commits("b"), 2);
    }
}

/// `/sync` lists `c` only if it has the shutdown checkpoint.
///
/// Must hold: SAF9
#[test]
fn clean_shutdown_makes_asynchronous_standby_eligible() {
    for mode in SYNCHRONOUS {
        let script = Script::new(mode).tag("b", Tag::SyncPriority(2)).at(70, 40, AgentEnds(A)).on(70, StopBegun, 40, AgentDies(B));
        assert_prompt(&script, Did("a", LockFreed), Did("c", Promoted), 6);
        // The walsender must time out first, or it blocks the shutdown.
        let outcome = script.at(1, 110, CutReplication(C)).shows(&[Did("a", LockFreed), Ended(AgentEnds(A))]);
        assert_not_between(&outcome, Did("c", LockTaken), Did("a", LockFreed), Ended(AgentEnds(A)));
    }
}
