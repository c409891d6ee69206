//! Known hard cases that involve a whole cluster, each as a short fault script. `a` leads when a script begins.

use std::time::Duration;

use ha_engine::decide::journal::Rule;
use simulation::{Event, Fault, FaultKind, Mode, Name, Outcome, Scenario, StoreKey, Target};

use crate::script::{self, A, happened};

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn fault(at: u64, lasts: u64, kind: FaultKind) -> Fault {
    Fault { at: seconds(at), lasts: seconds(lasts), kind }
}

/// Runs a script and asserts that every invariant held.
fn play(mode: Mode, faults: Vec<Fault>) -> Outcome {
    script::play(&Scenario::with(mode, faults))
}

/// Returns each promoted node, with the time of its promotion measured from when the initial cluster was complete.
fn promotions(outcome: &Outcome) -> Vec<(Name, Duration)> {
    outcome.promotions.iter().map(|(at, node, _)| (*node, at.saturating_sub(outcome.complete_at))).collect()
}

fn has_journal_entry(outcome: &Outcome, rule: Rule) -> bool {
    outcome.events.iter().any(|(_, event)| matches!(event, Event::Noted(_, other) if *other == rule))
}

/// The store is unresponsive for longer than `ttl`. A node is promoted only after the store returns.
/// Must hold: LIV9, case 1
#[test]
fn long_store_outage_makes_cluster_read_only() {
    let outcome = play(Mode::Async, vec![fault(5, 60, FaultKind::StoreSilent)]);
    assert!(has_journal_entry(&outcome, Rule::DemoteStoreLost));
    let promoted = promotions(&outcome);
    assert!(promoted.len() == 1 && promoted[0].1 >= seconds(65), "nobody before the store is back, then one: {promoted:?}");
    // LIV9: the cluster is writable again within two loop periods.
    assert!(promoted[0].1 <= seconds(65 + 20 + 1), "{promoted:?}");
}

/// The leader's machine fails, and its two standbys are equal.
/// Must hold: LIV1, case 17
#[test]
fn exactly_one_of_two_equal_standbys_wins() {
    let outcome = play(Mode::Async, vec![fault(5, 90, FaultKind::MachineDies(A))]);
    let promoted = promotions(&outcome);
    assert!(promoted.len() == 1 && promoted[0].0 != "a", "{promoted:?}");
    assert!(promoted[0].1 <= seconds(5 + 30 + 5), "within ttl and five seconds: {promoted:?}");
}

/// Must hold: case 20
#[test]
fn frozen_leader_is_replaced_and_demotes_on_resume() {
    for mode in [Mode::Async, Mode::On, Mode::Quorum] {
        let outcome = play(mode, vec![fault(5, 60, FaultKind::AgentStalls(A))]);
        let promoted = promotions(&outcome);
        assert!(promoted.len() == 1 && promoted[0].0 != "a", "{mode}: {promoted:?}");
        assert!(has_journal_entry(&outcome, Rule::DemoteLeaseEnded), "{mode}");
    }
}

/// Must hold: case 37
#[test]
fn crashed_primary_restarts_on_the_same_timeline() {
    let outcome = play(Mode::Async, vec![fault(5, 1, FaultKind::PostgresDies(A))]);
    assert_eq!(promotions(&outcome), []);
    assert!(happened(&outcome, Event::StartedAsPrimary("a")));
}

/// Must hold: LIV2, P7-4, case 50
#[test]
fn cleanly_stopped_primary_rejoins_without_rewind() {
    for mode in [Mode::Async, Mode::On, Mode::Quorum] {
        let outcome = play(mode, vec![fault(5, 30, FaultKind::AgentEnds(A))]);
        let promoted = promotions(&outcome);
        assert!(promoted.len() == 1 && promoted[0].0 != "a", "{mode}: {promoted:?}");
        assert!(promoted[0].1 <= seconds(5 + 5), "{mode}: {promoted:?}");
        assert!(!has_journal_entry(&outcome, Rule::Rewind) && outcome.lost.is_empty(), "{mode}: nothing was lost");
    }
}

/// Must hold: case 70
#[test]
fn losing_leader_and_synchronous_standby_blocks_promotion() {
    let outcome = play(Mode::On, vec![fault(5, 120, FaultKind::MachineDies(A)), fault(5, 60, FaultKind::MachineDies(Target::Synchronous))]);
    let other = if happened(&outcome, Event::Began(FaultKind::MachineDies(Target::Node("b")))) { "b" } else { "c" };
    let promoted = promotions(&outcome);
    assert!(promoted.len() == 1 && promoted[0].0 == other, "the synchronous one, alone: {promoted:?}");
    assert!(promoted[0].1 >= seconds(65), "not before it is back: {promoted:?}");
}

/// The frozen leader resumes while its successor's agent is frozen too.
/// Must hold: case 21
#[test]
fn primary_on_old_timeline_does_not_reacquire_lock() {
    for mode in [Mode::On, Mode::Quorum] {
        let first = fault(5, 100, FaultKind::AgentStalls(A));
        let successor = promotions(&play(mode, vec![first]))[0].0;
        let third = if successor == "b" { "c" } else { "b" };
        let faults = vec![
            first,
            fault(55, 130, FaultKind::MachineDies(Target::Node(third))),
            fault(60, 90, FaultKind::AgentStalls(Target::Node(successor))),
        ];
        let promoted = promotions(&play(mode, faults));
        assert!(promoted.iter().all(|(node, _)| *node != "a"), "{mode}: {promoted:?}");
    }
}

/// `a` fails with a long WAL tail that no other node has. Its successor fails too, and `a` returns first.
/// Must hold: case 23
#[test]
fn newest_timeline_beats_longer_abandoned_timeline() {
    let first = [fault(5, 30, FaultKind::CutReplication(A)), fault(30, 80, FaultKind::MachineDies(A))];
    let successor = promotions(&play(Mode::Async, first.to_vec()))[0].0;
    let mut faults = first.to_vec();
    faults.push(fault(90, 120, FaultKind::MachineDies(Target::Node(successor))));
    let promoted = promotions(&play(Mode::Async, faults));
    let third = if successor == "b" { "c" } else { "b" };
    assert_eq!(promoted.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [successor, third]);
}

/// The successor of `a` fails as soon as it is promoted, before it publishes its timeline. The next leader skips that timeline ID if
/// its agent has seen the successor's lock or `/history` has its reservation, and otherwise reuses it.
/// Must hold: X28, case 58
#[test]
fn node_with_colliding_timeline_id_is_reinitialized() {
    let first = fault(5, 200, FaultKind::MachineDies(A));
    let (successor, at) = promotions(&play(Mode::Async, vec![first]))[0];
    let dies = Fault { at: at + Duration::from_millis(20), lasts: seconds(100), kind: FaultKind::MachineDies(Target::Node(successor)) };
    let other = Target::Node(if successor == "b" { "c" } else { "b" });
    let forgets = Fault { at: dies.at, lasts: seconds(40), kind: FaultKind::AgentDies(other) };
    let is_cut_off = Fault { at: at - seconds(1), lasts: seconds(2), kind: FaultKind::CutReplication(other) };
    let loses_reservation = Fault { at: dies.at, lasts: seconds(1), kind: FaultKind::KeyDeleted(StoreKey::History) };
    for (faults, expected) in [
        (vec![first, dies], [2, 3]),
        (vec![first, dies, forgets], [2, 3]),
        (vec![first, dies, loses_reservation], [2, 3]),
        (vec![first, dies, forgets, loses_reservation], [2, 2]),
    ] {
        let outcome = play(Mode::Async, [faults, vec![is_cut_off]].concat());
        let timelines: Vec<u32> = outcome.promotions.iter().map(|(_, _, timeline)| *timeline).collect();
        assert_eq!(timelines, expected, "{}", outcome.history.join("\n"));
        assert_eq!(happened(&outcome, Event::Cloned(successor)), expected == [2, 2]);
    }
}

/// In strict mode the standbys are stopped one after the other, and then the leader fails.
/// Must hold: case 71
#[test]
fn only_the_last_stopped_standby_is_promoted() {
    let stops = |name, at| fault(at, 70 - at, FaultKind::AgentEnds(Target::Node(name)));
    let outcome = play(
        Mode::Strict,
        vec![stops("b", 5), fault(20, 80, FaultKind::AgentEnds(Target::Node("c"))), fault(40, 90, FaultKind::MachineDies(A))],
    );
    let promoted = promotions(&outcome);
    assert!(matches!(promoted[..], [("c", at)] if at < seconds(130)), "{promoted:?}");
    assert!(has_journal_entry(&outcome, Rule::RaceNotSynchronous));
}

/// `c` receives WAL but cannot flush it, so it is a voter that lacks the commits that `b` has acknowledged. Then `a` and `b` fail.
/// Must hold: case 73
#[test]
fn voter_with_missing_commits_is_not_promoted() {
    let faults = vec![
        fault(5, 60, FaultKind::DiskStalls(Target::Node("c"))),
        fault(30, 120, FaultKind::MachineDies(Target::Node("b"))),
        fault(40, 110, FaultKind::MachineDies(A)),
    ];
    let promoted = promotions(&play(Mode::Quorum, faults));
    assert!(promoted.iter().all(|(_, at)| *at >= seconds(150)), "nobody before another one is back: {promoted:?}");
}

/// Must hold: LIV8
#[test]
fn switchover_changes_the_leader_without_data_loss() {
    for mode in [Mode::Async, Mode::On, Mode::Strict, Mode::Quorum] {
        let outcome = play(mode, vec![fault(5, 1, FaultKind::Switchover)]);
        let promoted = promotions(&outcome);
        assert!(promoted.len() == 1 && promoted[0].0 != "a", "{mode}: {promoted:?}");
        assert!(promoted[0].1 <= seconds(5 + 6), "{mode}: {promoted:?}");
    }
}

/// `b` has another cluster's data directory when the leader fails.
/// Must hold: SAF16
#[test]
fn node_with_foreign_data_is_never_promoted() {
    let outcome =
        play(Mode::Async, vec![fault(5, 70, FaultKind::ForeignData(Target::Node("b"))), fault(10, 50, FaultKind::MachineDies(A))]);
    assert!(has_journal_entry(&outcome, Rule::ForeignData));
    assert_eq!(promotions(&outcome).iter().map(|(node, _)| *node).collect::<Vec<_>>(), ["c"]);
}
