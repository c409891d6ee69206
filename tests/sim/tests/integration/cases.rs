//! Known hard cases that are about whole clusters: each a short script of faults. `a` leads when they begin.

use std::time::Duration;

use ha_engine::decide::journal::Rule;
use simulation::{Event, Fault, Mode, Name, Outcome, Scenario, What, Whom};

use crate::script::{self, A, happened};

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn fault(at: u64, lasts: u64, what: What) -> Fault {
    Fault { at: seconds(at), lasts: seconds(lasts), what }
}

/// Runs a script; every invariant held.
fn play(mode: Mode, faults: Vec<Fault>) -> Outcome {
    script::play(&Scenario::with(mode, faults))
}

/// Who was promoted since the cluster was complete, and how long after that.
fn promotions(outcome: &Outcome) -> Vec<(Name, Duration)> {
    outcome.promotions.iter().map(|(at, who, _)| (*who, at.saturating_sub(outcome.complete_at))).collect()
}

fn noted(outcome: &Outcome, rule: Rule) -> bool {
    outcome.events.iter().any(|(_, event)| matches!(event, Event::Noted(_, other) if *other == rule))
}

/// Must hold: LIV9
#[test]
fn hard_case_1_a_store_that_is_silent_for_long_makes_the_cluster_read_only_until_it_is_back() {
    let outcome = play(Mode::Async, vec![fault(5, 60, What::StoreSilent)]);
    assert!(noted(&outcome, Rule::DemoteStoreLost));
    let promoted = promotions(&outcome);
    assert!(promoted.len() == 1 && promoted[0].1 >= seconds(65), "nobody before the store is back, then one: {promoted:?}");
    // LIV9: writable again within two periods.
    assert!(promoted[0].1 <= seconds(65 + 20 + 1), "{promoted:?}");
}

/// Must hold: LIV1
#[test]
fn hard_case_17_of_two_equal_standbys_of_a_dead_leader_exactly_one_wins() {
    let outcome = play(Mode::Async, vec![fault(5, 90, What::MachineDies(A))]);
    let promoted = promotions(&outcome);
    assert!(promoted.len() == 1 && promoted[0].0 != "a", "{promoted:?}");
    assert!(promoted[0].1 <= seconds(5 + 30 + 5), "within ttl and five seconds: {promoted:?}");
}

#[test]
fn hard_case_20_a_leader_whose_agent_is_stopped_is_replaced_and_steps_down_when_it_goes_on() {
    for mode in [Mode::Async, Mode::On, Mode::Quorum] {
        let outcome = play(mode, vec![fault(5, 60, What::AgentStalls(A))]);
        let promoted = promotions(&outcome);
        assert!(promoted.len() == 1 && promoted[0].0 != "a", "{mode}: {promoted:?}");
        assert!(noted(&outcome, Rule::DemoteLeaseEnded), "{mode}");
    }
}

#[test]
fn hard_case_37_a_primary_that_crashes_is_started_again_on_its_timeline() {
    let outcome = play(Mode::Async, vec![fault(5, 1, What::PostgresDies(A))]);
    assert_eq!(promotions(&outcome), []);
    assert!(happened(&outcome, Event::StartedAsPrimary("a")));
}

/// Must hold: LIV2, P7-4
#[test]
fn hard_case_50_a_primary_that_shut_down_in_order_follows_without_a_rewind() {
    for mode in [Mode::Async, Mode::On, Mode::Quorum] {
        let outcome = play(mode, vec![fault(5, 30, What::AgentEnds(A))]);
        let promoted = promotions(&outcome);
        assert!(promoted.len() == 1 && promoted[0].0 != "a", "{mode}: {promoted:?}");
        assert!(promoted[0].1 <= seconds(5 + 5), "{mode}: {promoted:?}");
        assert!(!noted(&outcome, Rule::Rewind) && outcome.lost.is_empty(), "{mode}: nothing was lost");
    }
}

#[test]
fn hard_case_70_without_leader_and_synchronous_standby_nobody_is_promoted() {
    let outcome = play(Mode::On, vec![fault(5, 120, What::MachineDies(A)), fault(5, 60, What::MachineDies(Whom::Synchronous))]);
    let other = if happened(&outcome, Event::Began(What::MachineDies(Whom::Node("b")))) { "b" } else { "c" };
    let promoted = promotions(&outcome);
    assert!(promoted.len() == 1 && promoted[0].0 == other, "the synchronous one, alone: {promoted:?}");
    assert!(promoted[0].1 >= seconds(65), "not before it is back: {promoted:?}");
}

/// The leader that was stopped comes back while its successor is stopped too.
#[test]
fn hard_case_21_a_primary_of_an_old_timeline_does_not_take_the_lock_of_a_successor_that_stands_still() {
    for mode in [Mode::On, Mode::Quorum] {
        let first = fault(5, 100, What::AgentStalls(A));
        let successor = promotions(&play(mode, vec![first]))[0].0;
        let third = if successor == "b" { "c" } else { "b" };
        let faults =
            vec![first, fault(55, 130, What::MachineDies(Whom::Node(third))), fault(60, 90, What::AgentStalls(Whom::Node(successor)))];
        let promoted = promotions(&play(mode, faults));
        assert!(promoted.iter().all(|(who, _)| *who != "a"), "{mode}: {promoted:?}");
    }
}

/// `a` dies with a long tail that nobody else has; its successor dies as well; `a` is back before it.
#[test]
fn hard_case_23_whoever_has_the_newest_timeline_wins_over_a_longer_abandoned_one() {
    let first = [fault(5, 30, What::CutReplication(A)), fault(30, 80, What::MachineDies(A))];
    let successor = promotions(&play(Mode::Async, first.to_vec()))[0].0;
    let mut faults = first.to_vec();
    faults.push(fault(90, 120, What::MachineDies(Whom::Node(successor))));
    let promoted = promotions(&play(Mode::Async, faults));
    let third = if successor == "b" { "c" } else { "b" };
    assert_eq!(promoted.iter().map(|(who, _)| *who).collect::<Vec<_>>(), [successor, third]);
}

/// The successor of `a` dies as soon as it is promoted, before anybody knows of its timeline. The next one skips that number if its
/// agent has seen the successor's lock, and otherwise uses it too.
/// Must hold: X28
#[test]
fn hard_case_58_a_node_with_another_timeline_of_the_same_number_is_built_anew() {
    let first = fault(5, 200, What::MachineDies(A));
    let (successor, at) = promotions(&play(Mode::Async, vec![first]))[0];
    let dies = Fault { at: at + Duration::from_millis(20), lasts: seconds(100), what: What::MachineDies(Whom::Node(successor)) };
    let forgets = Fault { at: dies.at, lasts: seconds(40), what: What::AgentDies(Whom::Node(if successor == "b" { "c" } else { "b" })) };
    for (faults, expected) in [(vec![first, dies], [2, 3]), (vec![first, dies, forgets], [2, 2])] {
        let outcome = play(Mode::Async, faults);
        let timelines: Vec<u32> = outcome.promotions.iter().map(|(_, _, timeline)| *timeline).collect();
        assert_eq!(timelines, expected, "{:?}", outcome.promotions);
        assert_eq!(happened(&outcome, Event::Cloned(successor)), expected == [2, 2]);
    }
}

/// In strict mode the standbys are stopped one after the other, and then the leader dies.
#[test]
fn hard_case_71_only_the_standby_that_stopped_last_is_promoted() {
    let stops = |name, at| fault(at, 70 - at, What::AgentEnds(Whom::Node(name)));
    let outcome =
        play(Mode::Strict, vec![stops("b", 5), fault(20, 80, What::AgentEnds(Whom::Node("c"))), fault(40, 90, What::MachineDies(A))]);
    let promoted = promotions(&outcome);
    assert!(matches!(promoted[..], [("c", at)] if at < seconds(130)), "{promoted:?}");
    assert!(noted(&outcome, Rule::RaceNotSynchronous));
}

/// `c` receives, and nothing reaches its disk: it votes, and lacks what `b` has acknowledged.
#[test]
fn hard_case_73_a_voter_that_lacks_commits_does_not_win_when_the_others_die() {
    let faults = vec![
        fault(5, 60, What::DiskStalls(Whom::Node("c"))),
        fault(30, 120, What::MachineDies(Whom::Node("b"))),
        fault(40, 110, What::MachineDies(A)),
    ];
    let promoted = promotions(&play(Mode::Quorum, faults));
    assert!(promoted.iter().all(|(_, at)| *at >= seconds(150)), "nobody before another one is back: {promoted:?}");
}

/// Must hold: LIV8
#[test]
fn a_switchover_moves_the_leader_and_loses_nothing() {
    for mode in [Mode::Async, Mode::On, Mode::Strict, Mode::Quorum] {
        let outcome = play(mode, vec![fault(5, 1, What::Switchover)]);
        let promoted = promotions(&outcome);
        assert!(promoted.len() == 1 && promoted[0].0 != "a", "{mode}: {promoted:?}");
        assert!(promoted[0].1 <= seconds(5 + 6), "{mode}: {promoted:?}");
    }
}

/// Must hold: SAF16
#[test]
fn a_node_with_the_disk_of_another_cluster_stays_out_even_when_nobody_leads() {
    let outcome = play(Mode::Async, vec![fault(5, 70, What::ForeignData(Whom::Node("b"))), fault(10, 50, What::MachineDies(A))]);
    assert!(noted(&outcome, Rule::ForeignData));
    assert_eq!(promotions(&outcome).iter().map(|(who, _)| *who).collect::<Vec<_>>(), ["c"]);
}
