//! Only a node that can serve keeps the lock. Times are simulated, so the bounds are exact.

use std::time::Duration;

use simulation::{Fault, FaultKind, Mode, Scenario, Tag, Target};

use crate::script::{A, B, C, play};

const MODES: [Mode; 4] = [Mode::Async, Mode::On, Mode::Strict, Mode::Quorum];

const fn fault(at: u64, lasts: u64, kind: FaultKind) -> Fault {
    Fault { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), kind }
}

/// Builds a scenario in which `b` is preferred, and both standbys are synchronous in the modes `on` and strict.
fn scenario(mode: Mode, faults: &[Fault]) -> Scenario {
    let mut scenario = Scenario::with(mode, faults.to_vec());
    scenario.count = if matches!(mode, Mode::On | Mode::Strict) { 2 } else { 1 };
    scenario.setup.tags.push(("b", Tag::FailoverPriority(2)));
    scenario
}

/// Runs `scenario` and asserts that the `expected` nodes are promoted, the last of them within `limit` of second `from`.
fn assert_promotions(scenario: &Scenario, expected: &[&str], from: u64, limit: Duration) {
    let outcome = play(scenario);
    let begin = outcome.complete_at + Duration::from_secs(from);
    let promoted: Vec<&str> = outcome.promotions.iter().map(|(_, node, _)| *node).collect();
    let in_time = outcome.promotions.last().is_none_or(|(at, ..)| *at <= begin + limit);
    assert!(promoted == expected && in_time, "{}\n{scenario}\nfrom {begin:?}: {:?}", outcome.history.join("\n"), outcome.promotions);
}

/// Runs `scenario` and asserts that commits pause for at most `longest_gap` between seconds `from` and `to`.
fn assert_commit_gap(scenario: &Scenario, from: u64, to: u64, longest_gap: Duration) {
    let outcome = play(scenario);
    let [from, to] = [from, to].map(|second| outcome.complete_at + Duration::from_secs(second));
    let times: Vec<Duration> =
        [from].into_iter().chain(outcome.acknowledged.iter().copied().filter(|at| (from..to).contains(at))).chain([to]).collect();
    let gap = times.windows(2).map(|pair| pair[1] - pair[0]).max();
    assert!(gap <= Some(longest_gap), "{}\n{scenario}\nfrom {from:?}: {gap:?}", outcome.history.join("\n"));
}

/// Must hold: LIV11
#[test]
fn hung_primary_is_replaced_within_ttl() {
    for mode in MODES {
        for kind in [FaultKind::PostgresHangs(A), FaultKind::DiskStalls(A)] {
            let scenario = scenario(mode, &[fault(5, 90, kind)]);
            let outcome = play(&scenario);
            let replaced_at = outcome.promotions.first().map(|(at, ..)| *at - outcome.complete_at - Duration::from_secs(5));
            assert!(replaced_at.is_some_and(|at| at <= scenario.ttl()), "{}\n{scenario}\n{replaced_at:?}", outcome.history.join("\n"));
        }
    }
}

/// Covers overload, maintenance mode, short hangs, slow restarts, and hangs without a healthy successor.
#[test]
fn tolerable_primary_faults_cause_no_failover() {
    let hangs = fault(20, 80, FaultKind::PostgresHangs(A));
    for faults in [
        vec![fault(5, 200, FaultKind::Overloaded(A))],
        vec![fault(5, 90, FaultKind::PostmasterHangs(A))],
        vec![fault(1, 130, FaultKind::Overloaded(B)), fault(1, 130, FaultKind::Overloaded(C)), hangs],
        vec![fault(5, 40, FaultKind::DiskStalls(A)), fault(12, 28, FaultKind::DiskStalls(B)), fault(12, 28, FaultKind::DiskStalls(C))],
        vec![fault(1, 400, FaultKind::SlowCommand(A)), fault(5, 0, FaultKind::Restart(A))],
        vec![fault(5, 8, FaultKind::PostgresHangs(A))],
        vec![fault(1, 130, FaultKind::Paused), hangs],
        vec![fault(1, 130, FaultKind::PostgresHangs(B)), fault(1, 130, FaultKind::DiskStalls(C)), hangs],
        vec![fault(1, 100, FaultKind::SlowStop(A)), fault(1, 100, FaultKind::SlowStart(A)), fault(5, 0, FaultKind::Restart(A))],
    ] {
        assert_promotions(&scenario(Mode::Async, &faults), &[], 0, Duration::ZERO);
    }
}

/// Must hold: LIV11
#[test]
fn winner_hands_over_when_promotion_fails() {
    let ten_seconds = Duration::from_secs(10);
    for mode in MODES {
        let faults = [fault(1, 90, FaultKind::PromotionRejected(B)), fault(5, 90, FaultKind::AgentEnds(A))];
        // The shutdown of `a` takes up to two seconds.
        assert_promotions(&scenario(mode, &faults), &["c"], 7, ten_seconds);
    }
    for mode in [Mode::Strict, Mode::Quorum] {
        let faults = [fault(1, 90, FaultKind::FastCheckpoint(B)), fault(5, 90, FaultKind::AgentEnds(A))];
        // With a short period the deadline passes in the middle of an attempt.
        for timing in [[30, 10, 10], [20, 2, 5], [20, 1, 5]] {
            assert_promotions(&Scenario { timing, ..scenario(mode, &faults) }, &["c"], 7, ten_seconds - Duration::from_secs(3));
        }
    }
    for mode in [Mode::Async, Mode::Strict, Mode::Quorum] {
        let stalls = scenario(mode, &[fault(1, 90, FaultKind::PromotionStalls(B)), fault(5, 90, FaultKind::AgentEnds(A))]);
        assert_promotions(&stalls, &["c"], 7, stalls.ttl());
    }
}

#[test]
fn switchover_waits_for_slow_commands_on_either_node() {
    for slow in [FaultKind::SlowCommand(A), FaultKind::SlowCommand(B), FaultKind::SlowPrePromote(B)] {
        let faults = [fault(1, 400, slow), fault(5, 0, FaultKind::SwitchoverTo(B))];
        assert_promotions(&scenario(Mode::Async, &faults), &["b"], 401, Duration::from_secs(10));
    }
}

#[test]
fn stuck_checkpointers_lead_to_promotion_without_voters() {
    let faults =
        [fault(1, 90, FaultKind::FastCheckpoint(B)), fault(1, 90, FaultKind::FastCheckpoint(C)), fault(5, 90, FaultKind::AgentEnds(A))];
    assert_promotions(&scenario(Mode::Quorum, &faults), &["c"], 7, Duration::from_secs(20));
}

#[test]
fn stalled_synchronous_standby_is_replaced_within_five_seconds() {
    for mode in [Mode::On, Mode::Strict] {
        for kind in [
            FaultKind::PostgresHangs(Target::Synchronous),
            FaultKind::CutReplication(Target::Synchronous),
            FaultKind::DiskStalls(Target::Synchronous),
        ] {
            assert_commit_gap(&Scenario::with(mode, vec![fault(5, 50, kind)]), 5, 50, Duration::from_secs(5));
        }
    }
    let alone = Scenario::with(Mode::On, vec![fault(5, 55, FaultKind::PostgresHangs(B)), fault(5, 55, FaultKind::PostgresHangs(C))]);
    assert_commit_gap(&alone, 5, 55, alone.ttl());
}

#[test]
fn stalled_shutdown_is_aborted_without_failover() {
    for request in [FaultKind::Restart(A), FaultKind::Switchover] {
        let scenario = scenario(Mode::Async, &[fault(1, 120, FaultKind::ShutdownStalls(A)), fault(5, 0, request)]);
        assert_promotions(&scenario, &[], 0, Duration::ZERO);
        assert_commit_gap(&scenario, 5, 100, scenario.ttl());
    }
}

#[test]
fn manual_failover_completes_despite_a_stuck_leader() {
    for leader_faults in [
        vec![fault(9, 120, FaultKind::PostgresHangs(A))],
        vec![fault(1, 120, FaultKind::ShutdownStalls(A))],
        vec![fault(1, 120, FaultKind::SlowStart(A)), fault(8, 0, FaultKind::PostgresDies(A))],
        vec![fault(1, 120, FaultKind::Paused), fault(15, 100, FaultKind::PostgresHangs(A))],
    ] {
        let at = leader_faults.last().map_or(0, |fault| fault.at.as_secs()) + 1;
        let scenario = scenario(Mode::Async, &[leader_faults, vec![fault(at, 0, FaultKind::Failover(C))]].concat());
        assert_promotions(&scenario, &["c"], at, scenario.ttl());
    }
}

#[test]
fn manual_failover_waits_for_slow_but_healthy_shutdown() {
    let outcome = play(&scenario(Mode::Async, &[fault(1, 60, FaultKind::SlowCommand(A)), fault(5, 0, FaultKind::Failover(C))]));
    let finished = outcome.complete_at + Duration::from_secs(61);
    assert!(matches!(outcome.promotions[..], [(at, "c", ..)] if at >= finished), "{:?}", outcome.promotions);
}

/// The same node hangs twice as the leader.
#[test]
fn handover_delay_grows_with_each_handover() {
    let hang = |at| fault(at, 70, FaultKind::PostgresHangs(A));
    let outcome = play(&scenario(Mode::Async, &[hang(5), fault(100, 0, FaultKind::SwitchoverTo(A)), hang(120)]));
    let after = |index: usize, second| outcome.promotions[index].0 - outcome.complete_at - Duration::from_secs(second);
    assert!(after(2, 120) > after(0, 5) + Duration::from_secs(8), "{:?}", outcome.promotions);
}

#[test]
fn short_leases_and_outages_do_not_interrupt_commits() {
    // The limit is in force before `b` leads, as a server's `maxSessionTimeout` is.
    let short = [fault(1, 100, FaultKind::ShortLeases(B, 8)), fault(15, 0, FaultKind::SwitchoverTo(B))];
    for faults in [
        short,
        [fault(39, 3, FaultKind::StoreRefuses), fault(59, 41, FaultKind::Overloaded(B))],
        [fault(39, 3, FaultKind::StoreSilent), fault(59, 41, FaultKind::Overloaded(A))],
    ] {
        assert_commit_gap(&scenario(Mode::Async, &faults), 25, 100, Duration::from_secs(1));
    }
}
