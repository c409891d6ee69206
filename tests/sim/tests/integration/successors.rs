//! Which standby takes over in a synchronous mode, and what that costs the others.

use std::time::Duration;

use ha_engine::decide::journal::Rule;
use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{Event, Mode, NODES, Outcome, Profile, Scenario, Tag, Target};

use crate::script::{A, B, C, Script, happened};

/// `b` is the synchronous standby.
fn synchronous(mode: Mode) -> Script {
    Script::new(mode).tag("b", Tag::SyncPriority(2))
}

fn from_init(mode: Mode, nodes: usize) -> Script {
    Script(Profile::Init.apply(Scenario { nodes, ..Scenario::with(mode, Vec::new()) }))
}

/// Asserts that no two commits after `from` are further apart than `seconds`.
#[track_caller]
fn assert_commits_resume(outcome: &Outcome, from: Event, seconds: u64) {
    let (began, _) = outcome.events.iter().find(|(_, event)| *event == from).expect("it has happened");
    let times = Vec::from_iter([*began].into_iter().chain(outcome.acknowledged.iter().copied().filter(|at| at > began)));
    let gap = times.windows(2).map(|pair| pair[1] - pair[0]).max();
    assert!(gap.is_some_and(|gap| gap <= Duration::from_secs(seconds)), "{}\n{gap:?}", outcome.history.join("\n"));
    assert!(outcome.lost.is_empty(), "{}", outcome.history.join("\n"));
}

/// `c` gets the last WAL of `a`, and `b` does not.
fn standby_is_ahead(mode: Mode) -> Script {
    synchronous(mode).tag("c", Tag::NoSync).tag("c", Tag::NoFailover).at(10, 6, CutReplication(B)).at(14, 90, MachineDies(A))
}

#[test]
fn winner_fetches_wal_so_that_no_standby_is_rewound() {
    for mode in [Mode::On, Mode::Strict, Mode::Quorum] {
        let outcome = standby_is_ahead(mode).shows(&[Noted("b", Rule::RaceBackoff), Did("b", Promoted)]);
        assert!(!happened(&outcome, Rewound("c")) && !happened(&outcome, Cloned("c")), "{}", outcome.history.join("\n"));
    }
}

#[test]
fn source_that_stops_sending_delays_the_promotion_briefly() {
    let script = standby_is_ahead(Mode::On).on(14, LockFreed, 40, CutReplication(C));
    let outcome = script.shows(&[Noted("b", Rule::RaceBackoff), Did("b", Promoted), Ended(CutReplication(C)), Rewound("c")]);
    assert_commits_resume(&outcome, Did("a", LockFreed), 8);
}

#[test]
fn stopping_leader_lists_the_survivor_of_its_standbys() {
    for mode in [Mode::On, Mode::Strict, Mode::Quorum] {
        for fault in [MachineDies(B), MachineSleeps(B)] {
            let script = synchronous(mode).at(10, 90, AgentEnds(A)).on(10, StopBegun, 90, fault);
            for outcome in script.always_shows(&[Did("c", Promoted), Ended(AgentEnds(A))]) {
                let time = |event| outcome.events.iter().find(|(_, other)| *other == event).expect("it has happened").0;
                let took = time(Did("c", Promoted)) - time(Did("a", StopBegun));
                assert!(took < Duration::from_secs(10), "{}\n{took:?}", outcome.history.join("\n"));
            }
        }
    }
}

#[test]
fn primary_that_cannot_restart_lists_the_survivor_of_its_standbys() {
    let script = synchronous(Mode::On).at(10, 0, Restart(A)).on(10, StopBegun, 120, AgentDies(B));
    script.on(10, StartBegun, 120, NoStart(A)).shows(&[Did("a", LockFreed), Did("c", Promoted), Ended(AgentDies(B))]);
}

/// Must hold: SAF23
#[test]
fn switchover_goes_to_a_standby_that_is_not_synchronous() {
    let cascading = |mode| synchronous(mode).tag("c", Tag::ReplicateFrom("b"));
    for script in [synchronous(Mode::On), synchronous(Mode::Strict), cascading(Mode::On), cascading(Mode::Quorum)] {
        for outcome in script.at(10, 30, SwitchoverTo(C)).always_shows(&[Did("a", SyncKeyWritten), Did("a", LockFreed), Commits("c")]) {
            assert!(outcome.promotions.len() == 1 && outcome.lost.is_empty(), "{}", outcome.history.join("\n"));
        }
    }
}

#[test]
fn candidate_that_fails_is_refused_without_an_outage() {
    let requested = || synchronous(Mode::On).at(10, 40, SwitchoverTo(C));
    for script in [
        requested().at(9, 40, CutReplication(C)),
        requested().on(10, NamesSet, 40, CutReplication(C)),
        requested().on(10, NamesSet, 40, MachineDies(C)),
        requested().tag("c", Tag::NoSync),
    ] {
        let outcome = script.shows(&[Noted("a", Rule::RequestImpossible)]);
        assert!(!happened(&outcome, Did("a", StopBegun)), "{}", outcome.history.join("\n"));
        assert_commits_resume(&outcome, Began(SwitchoverTo(C)), 5);
    }
}

#[test]
fn scheduled_switchover_reaches_its_candidate_despite_clock_skew() {
    for mode in [Mode::Async, Mode::On] {
        let script = synchronous(mode).at(1, 60, ClockJumps(A, 2)).at(5, 40, SwitchoverScheduled(C, 20));
        script.always_shows(&[Did("a", LockFreed), Commits("c")]);
    }
}

#[test]
fn cluster_from_init_survives_what_raft_survives() {
    let dies = |script: Script, node: usize| script.at(10, 60, MachineDies(Target::Node(NODES[node])));
    let singles = (0..3).map(|node| (node, dies(from_init(Mode::Quorum, 3), node)));
    let pairs = (0..5).flat_map(|first| (0..first).map(move |second| (first, dies(dies(from_init(Mode::Quorum, 5), first), second))));
    for (node, script) in singles.chain(pairs) {
        let began = Began(MachineDies(Target::Node(NODES[node])));
        assert_commits_resume(&script.shows(&[began]), began, 18);
    }
}

#[test]
fn long_crash_recovery_fails_over_and_a_long_restart_does_not() {
    let slow = || from_init(Mode::Quorum, 3).at(1, 100, SlowStart(A));
    let crashed = slow().at(10, 0, PostgresDies(A)).shows(&[Noted("a", Rule::DemoteTooSlow)]);
    assert_commits_resume(&crashed, Began(PostgresDies(A)), 27);
    let restarted = slow().at(10, 0, Restart(A)).shows(&[Began(Restart(A)), Commits("a")]);
    assert!(restarted.promotions.is_empty(), "{}", restarted.history.join("\n"));
}
