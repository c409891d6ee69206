//! Only a node that can serve keeps the lock. Times are simulated, so the bounds are exact.

use std::time::Duration;

use simulation::{Fault, Mode, Scenario, Tag, What, Whom};

use crate::script::{A, B, C, play};

const MODES: [Mode; 4] = [Mode::Async, Mode::On, Mode::Strict, Mode::Quorum];

const fn fault(at: u64, lasts: u64, what: What) -> Fault {
    Fault { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), what }
}

/// Both standbys are synchronous in the modes `on` and strict, and `b` is preferred.
fn scenario(mode: Mode, faults: &[Fault]) -> Scenario {
    let mut scenario = Scenario::with(mode, faults.to_vec());
    scenario.count = if matches!(mode, Mode::On | Mode::Strict) { 2 } else { 1 };
    scenario.setup.tags.push(("b", Tag::FailoverPriority(2)));
    scenario
}

/// Plays `scenario` and checks who is promoted, the last of them within `limit` of second `from`.
fn promotes(scenario: &Scenario, expected: &[&str], from: u64, limit: Duration) {
    let outcome = play(scenario);
    let begin = outcome.complete_at + Duration::from_secs(from);
    let promoted: Vec<&str> = outcome.promotions.iter().map(|(_, who, _)| *who).collect();
    let in_time = outcome.promotions.last().is_none_or(|(at, ..)| *at <= begin + limit);
    assert!(promoted == expected && in_time, "{}\n{scenario}\nfrom {begin:?}: {:?}", outcome.history.join("\n"), outcome.promotions);
}

/// Plays `scenario` and checks the longest time without a commit between two seconds.
fn commits(scenario: &Scenario, from: u64, to: u64, longest_gap: Duration) {
    let outcome = play(scenario);
    let [from, to] = [from, to].map(|second| outcome.complete_at + Duration::from_secs(second));
    let times: Vec<Duration> =
        [from].into_iter().chain(outcome.acknowledged.iter().copied().filter(|at| (from..to).contains(at))).chain([to]).collect();
    let gap = times.windows(2).map(|pair| pair[1] - pair[0]).max();
    assert!(gap <= Some(longest_gap), "{}\n{scenario}\nfrom {from:?}: {gap:?}", outcome.history.join("\n"));
}

/// Must hold: LIV11
#[test]
fn a_hung_primary_is_replaced_within_ttl() {
    for mode in MODES {
        for what in [What::PostgresHangs(A), What::DiskStalls(A)] {
            let scenario = scenario(mode, &[fault(5, 90, what)]);
            let outcome = play(&scenario);
            let replaced_at = outcome.promotions.first().map(|(at, ..)| *at - outcome.complete_at - Duration::from_secs(5));
            assert!(replaced_at.is_some_and(|at| at <= scenario.ttl()), "{}\n{scenario}\n{replaced_at:?}", outcome.history.join("\n"));
        }
    }
}

#[test]
fn overload_pause_a_short_hang_and_a_missing_successor_cause_no_failover() {
    let hangs = fault(20, 80, What::PostgresHangs(A));
    for faults in [
        vec![fault(5, 200, What::Overloaded(A))],
        vec![fault(5, 90, What::PostmasterHangs(A))],
        vec![fault(1, 130, What::Overloaded(B)), fault(1, 130, What::Overloaded(C)), hangs],
        vec![fault(5, 40, What::DiskStalls(A)), fault(12, 28, What::DiskStalls(B)), fault(12, 28, What::DiskStalls(C))],
        vec![fault(1, 400, What::SlowCommand(A)), fault(5, 0, What::Restart(A))],
        vec![fault(5, 8, What::PostgresHangs(A))],
        vec![fault(1, 130, What::Paused), hangs],
        vec![fault(1, 130, What::PostgresHangs(B)), fault(1, 130, What::DiskStalls(C)), hangs],
        vec![fault(1, 100, What::SlowStop(A)), fault(1, 100, What::SlowStart(A)), fault(5, 0, What::Restart(A))],
    ] {
        promotes(&scenario(Mode::Async, &faults), &[], 0, Duration::ZERO);
    }
}

/// Must hold: LIV11
#[test]
fn a_winner_that_cannot_be_promoted_hands_over() {
    let ten_seconds = Duration::from_secs(10);
    for mode in MODES {
        let faults = [fault(1, 90, What::PromotionRejected(B)), fault(5, 90, What::AgentEnds(A))];
        // The shutdown of `a` takes up to two seconds.
        promotes(&scenario(mode, &faults), &["c"], 7, ten_seconds);
    }
    for mode in [Mode::Strict, Mode::Quorum] {
        let faults = [fault(1, 90, What::FastCheckpoint(B)), fault(5, 90, What::AgentEnds(A))];
        // With a short period the deadline passes in the middle of an attempt.
        for timing in [[30, 10, 10], [20, 2, 5], [20, 1, 5]] {
            promotes(&Scenario { timing, ..scenario(mode, &faults) }, &["c"], 7, ten_seconds - Duration::from_secs(3));
        }
    }
    for mode in [Mode::Async, Mode::Strict, Mode::Quorum] {
        let stalls = scenario(mode, &[fault(1, 90, What::PromotionStalls(B)), fault(5, 90, What::AgentEnds(A))]);
        promotes(&stalls, &["c"], 7, stalls.ttl());
    }
}

#[test]
fn a_switchover_waits_for_slow_commands_on_either_node() {
    for slow in [What::SlowCommand(A), What::SlowCommand(B), What::SlowPrePromote(B)] {
        let faults = [fault(1, 400, slow), fault(5, 0, What::SwitchoverTo(B))];
        promotes(&scenario(Mode::Async, &faults), &["b"], 401, Duration::from_secs(10));
    }
}

#[test]
fn if_every_checkpointer_is_stuck_a_node_is_promoted_without_voters() {
    let faults = [fault(1, 90, What::FastCheckpoint(B)), fault(1, 90, What::FastCheckpoint(C)), fault(5, 90, What::AgentEnds(A))];
    promotes(&scenario(Mode::Quorum, &faults), &["c"], 7, Duration::from_secs(20));
}

#[test]
fn a_stalled_synchronous_standby_is_replaced_within_five_seconds() {
    for mode in [Mode::On, Mode::Strict] {
        for what in [What::PostgresHangs(Whom::Synchronous), What::CutReplication(Whom::Synchronous), What::DiskStalls(Whom::Synchronous)] {
            commits(&Scenario::with(mode, vec![fault(5, 50, what)]), 5, 50, Duration::from_secs(5));
        }
    }
    let alone = Scenario::with(Mode::On, vec![fault(5, 55, What::PostgresHangs(B)), fault(5, 55, What::PostgresHangs(C))]);
    commits(&alone, 5, 55, alone.ttl());
}

#[test]
fn a_stalled_shutdown_is_aborted_and_the_primary_stays() {
    for request in [What::Restart(A), What::Switchover] {
        let scenario = scenario(Mode::Async, &[fault(1, 120, What::ShutdownStalls(A)), fault(5, 0, request)]);
        promotes(&scenario, &[], 0, Duration::ZERO);
        commits(&scenario, 5, 100, scenario.ttl());
    }
}

#[test]
fn an_operators_failover_completes_whatever_the_leader_is_doing() {
    for trouble in [
        vec![fault(9, 120, What::PostgresHangs(A))],
        vec![fault(1, 120, What::ShutdownStalls(A))],
        vec![fault(1, 120, What::SlowStart(A)), fault(8, 0, What::PostgresDies(A))],
        vec![fault(1, 120, What::Paused), fault(15, 100, What::PostgresHangs(A))],
    ] {
        let at = trouble.last().map_or(0, |fault| fault.at.as_secs()) + 1;
        let scenario = scenario(Mode::Async, &[trouble, vec![fault(at, 0, What::Failover(C))]].concat());
        promotes(&scenario, &["c"], at, scenario.ttl());
    }
}

#[test]
fn an_operators_failover_lets_a_healthy_leader_finish_a_slow_shutdown() {
    let outcome = play(&scenario(Mode::Async, &[fault(1, 60, What::SlowCommand(A)), fault(5, 0, What::Failover(C))]));
    let finished = outcome.complete_at + Duration::from_secs(61);
    assert!(matches!(outcome.promotions[..], [(at, "c", ..)] if at >= finished), "{:?}", outcome.promotions);
}

#[test]
fn a_node_waits_longer_before_each_further_hand_over() {
    let hang = |at| fault(at, 70, What::PostgresHangs(A));
    let outcome = play(&scenario(Mode::Async, &[hang(5), fault(100, 0, What::SwitchoverTo(A)), hang(120)]));
    let after = |index: usize, second| outcome.promotions[index].0 - outcome.complete_at - Duration::from_secs(second);
    assert!(after(2, 120) > after(0, 5) + Duration::from_secs(8), "{:?}", outcome.promotions);
}

#[test]
fn a_short_lease_and_a_short_store_outage_do_not_interrupt_commits() {
    // The limit is in force before `b` leads, as a server's `maxSessionTimeout` is.
    let short = [fault(1, 100, What::ShortLeases(B, 8)), fault(15, 0, What::SwitchoverTo(B))];
    for faults in [
        short,
        [fault(39, 3, What::StoreRefuses), fault(59, 41, What::Overloaded(B))],
        [fault(39, 3, What::StoreSilent), fault(59, 41, What::Overloaded(A))],
    ] {
        commits(&scenario(Mode::Async, &faults), 25, 100, Duration::from_secs(1));
    }
}
