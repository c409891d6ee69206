//! What the simulation has found, each as the shortest script that showed it.

mod elections;
mod leases;
mod operators;
mod switchovers;
mod timelines;

use std::time::Duration;

use ha_engine::decide::journal::Rule;
use simulation::{Ambush, Event, Fault, Mode, Outcome, Rollback, Scenario, StoreKey, Tag, Transition, What, Whom};

use crate::script::{A, B, C, happened, play};

const fn fault(at: u64, lasts: u64, what: What) -> Fault {
    Fault { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), what }
}

/// A fault that begins `delay` milliseconds after the first such transition from second `from` on.
const fn ambush(from: u64, on: Transition, delay: u64, lasts: u64, what: What) -> Ambush {
    Ambush { from: Duration::from_secs(from), on, delay: Duration::from_millis(delay), lasts: Duration::from_secs(lasts), what }
}

/// Plays a race with several seeds, which vary the time that each step takes. In one at least, every ambush must fire.
fn play_race(mode: Mode, faults: &[Fault], ambushes: &[Ambush]) {
    let scenario = |seed| Scenario { seed, ambushes: ambushes.to_vec(), ..Scenario::with(mode, faults.to_vec()) };
    let unsprung: Vec<_> = (1..=6).map(|seed| play(&scenario(seed)).unsprung).collect();
    assert!(unsprung.iter().any(Vec::is_empty), "missing transitions: {unsprung:?}");
}

/// Whether `a` stayed out of an election because of its old timeline.
fn declined_the_lock(outcome: &Outcome) -> bool {
    happened(outcome, Event::Noted("a", Rule::RaceOldTimeline)) && !happened(outcome, Event::Did("a", Transition::LockTaken))
}

/// A standby whose disk did not write any more was named in `/sync` for what it had received, and could have lost that.
#[test]
fn a_standby_is_named_as_the_leader_only_for_what_is_on_its_disk() {
    for mode in [Mode::On, Mode::Quorum] {
        play(&Scenario::with(mode, vec![fault(5, 40, What::DiskStalls(B)), fault(9, 1, What::Failover(B))]));
    }
}

/// An agent that was started while the store was away left the primary of its predecessor alone for as long as that took.
#[test]
fn a_primary_that_outlived_its_agent_is_stopped_while_the_store_is_away() {
    let faults = vec![fault(5, 8, What::AgentDies(A)), fault(6, 120, What::CutFromStore(A))];
    let outcome = play(&Scenario::with(Mode::Async, faults));
    let stopped = outcome
        .events
        .iter()
        .any(|(at, event)| *event == Event::Did("a", Transition::StopBegun) && *at < outcome.complete_at + Duration::from_secs(40));
    assert!(stopped, "{}", outcome.history.join("\n"));
}

/// A primary that was cut off believed in maintenance mode all through a failover. In the next one it took the free lock, and the others were
/// rewound to it.
/// Must hold: X21
#[test]
fn in_maintenance_mode_a_primary_that_has_missed_a_failover_does_not_take_the_lock() {
    let faults = vec![
        fault(5, 20, What::Paused),
        fault(20, 80, What::Isolated(A)),
        fault(80, 70, What::Paused),
        fault(90, 1, What::PostgresDies(Whom::Leader)),
    ];
    let outcome = play(&Scenario::with(Mode::On, faults));
    assert!(declined_the_lock(&outcome));
}

/// A standby went with its upstream to a timeline that was given up later, and waited there for ever.
#[test]
fn a_cascading_standby_is_rewound_when_its_upstream_was() {
    let mut scenario = Scenario::with(Mode::Async, vec![fault(5, 40, What::Paused), fault(20, 1, What::PromotedByHand(B))]);
    scenario.setup.tags.push(("c", Tag::ReplicateFrom("b")));
    play(&scenario);
}

/// `c` has never received the timeline of `b`, and gave its own the same number: `b` could only be built anew.
/// Must hold: X28
#[test]
fn a_node_that_has_missed_a_timeline_does_not_use_its_number() {
    let faults = vec![fault(1, 100, What::CutReplication(C)), fault(5, 120, What::MachineDies(A)), fault(50, 70, What::MachineDies(B))];
    let outcome = play(&Scenario::with(Mode::Async, faults));
    assert_eq!(outcome.promotions.iter().map(|(_, who, timeline)| (*who, *timeline)).collect::<Vec<_>>(), [("b", 2), ("c", 3)]);
}

/// Must hold: SAF1, X1
#[test]
fn an_agent_that_was_frozen_in_a_restart_does_not_start_its_primary_after_a_failover() {
    let frozen = ambush(4, Transition::StopBegun, 0, 60, What::AgentStalls(A));
    for seed in 1..=6 {
        let outcome = play(&Scenario { seed, ambushes: vec![frozen], ..Scenario::with(Mode::Async, vec![fault(5, 70, What::Restart(A))]) });
        let thawed = outcome.history.iter().skip_while(|line| !line.contains("ends: AgentStalls"));
        let stops: Vec<_> = thawed.filter(|line| line.contains("postmaster has ended")).collect();
        assert!(stops.is_empty(), "a postmaster was launched without the lock: {stops:?}");
    }
}

/// Must hold: SAF10
#[test]
fn a_candidate_whose_lock_expired_while_it_was_frozen_does_not_write_the_sync_key() {
    let frozen = ambush(4, Transition::LockTaken, 0, 60, What::AgentStalls(Whom::Actor));
    play_race(Mode::Strict, &[fault(5, 70, What::SwitchoverTo(B))], &[frozen]);
}

/// `b` fails before it can publish its timeline. The agent of `c` is down meanwhile, so `c` uses the same number.
/// Must hold: SAF12, X25
#[test]
fn a_former_primary_does_not_follow_a_leader_that_it_cannot_reach_for_the_comparison() {
    let faults = vec![fault(4, 75, What::AgentDies(C)), fault(5, 200, What::MachineDies(A)), fault(100, 60, What::CutReplication(C))];
    for (on, what) in [(Transition::PromotionRequested, What::Isolated(B)), (Transition::Promoted, What::MachineDies(B))] {
        let outcome = play(&Scenario { ambushes: vec![ambush(4, on, 0, 80, what)], ..Scenario::with(Mode::Async, faults.clone()) });
        assert_eq!(outcome.promotions.iter().map(|(_, who, timeline)| (*who, *timeline)).collect::<Vec<_>>(), [("b", 2), ("c", 2)]);
        assert!(happened(&outcome, Event::Noted("b", Rule::FollowWaits)));
    }
}

/// The member keys expire in the outage, and the restarted agent of `c` has never seen them.
/// Must hold: SAF6
#[test]
fn after_a_store_outage_a_restarted_agent_waits_for_the_other_members() {
    for outage in 60..70 {
        let faults = vec![fault(1, 90, What::CutReplication(C)), fault(5, outage, What::StoreRefuses), fault(10, 5, What::AgentDies(C))];
        let outcome = play(&Scenario::with(Mode::Async, faults));
        assert!(outcome.promotions.iter().all(|(_, who, _)| *who != "c"), "{:?}", outcome.promotions);
    }
}

/// The reload that empties the names is late, and the standby is back before it.
/// Must hold: SAF9
#[test]
fn a_standby_is_not_listed_while_the_server_may_still_load_other_names() {
    play_race(Mode::On, &[fault(5, 30, What::SlowReload(A)), fault(22, 2, What::PostgresDies(A))], &[]);
}

/// Must hold: SAF1, X30
#[test]
fn a_restored_lock_does_not_promote_while_an_isolated_primary_has_its_lease() {
    play_race(
        Mode::Async,
        &[
            fault(5, 59, What::StoreRestored(Rollback::Witnessed)),
            fault(7, 59, What::Switchover),
            fault(62, 55, What::Isolated(Whom::Leader)),
        ],
        &[],
    );
}

/// `a` went on alone on the first timeline, so its position is higher than the new primary's.
/// Must hold: SAF23, X31
#[test]
fn a_switchover_does_not_count_wal_of_another_timeline() {
    let faults = [
        fault(1, 131, What::CutReplication(A)),
        fault(30, 45, What::CutFromStore(A)),
        fault(30, 45, What::CutFromPeers(A)),
        fault(133, 40, What::Switchover),
    ];
    play_race(Mode::Async, &faults, &[ambush(30, Transition::Promoted, 7_000, 70, What::MachineDies(Whom::Actor))]);
}

/// `b` decides to rewind. Before it can, `a` is promoted to a timeline with the number of its own, which `pg_rewind` cannot repair.
/// Must hold: SAF12, X32
#[test]
fn a_rewind_is_called_off_if_the_leader_has_taken_the_same_timeline_number_since() {
    let faults = vec![fault(2, 90, What::AgentDies(A)), fault(46, 70, What::CutFromStore(B)), fault(117, 22, What::StoreRefuses)];
    let ambushes = vec![
        ambush(1, Transition::Promoted, 0, 90, What::AgentDies(Whom::Actor)),
        ambush(110, Transition::StopBegun, 0, 23, What::Restart(A)),
    ];
    for seed in 1..=6 {
        play(&Scenario { seed, ambushes: ambushes.clone(), ..Scenario::with(Mode::Async, faults.clone()) });
    }
}

/// The cycle that sees the end of maintenance mode promotes, and the agent dies before that cycle is over.
/// Must hold: SAF2
#[test]
fn a_promotion_does_not_leave_maintenance_mode_in_the_configuration_cache() {
    let faults = [fault(5, 60, What::Paused), fault(10, 200, What::MachineDies(A))];
    let ambushes = [
        ambush(60, Transition::PromotionRequested, 0, 90, What::Isolated(Whom::Actor)),
        ambush(60, Transition::PromotionRequested, 10, 2, What::AgentDies(Whom::Actor)),
    ];
    play_race(Mode::Async, &faults, &ambushes);
}

/// The failover request outlasts maintenance mode, in which an operator promotes `b`.
/// Must hold: SAF24
#[test]
fn the_candidate_of_a_stored_failover_request_does_not_take_the_lock_beside_a_primary() {
    let faults = [fault(5, 90, What::Paused), fault(20, 1, What::Failover(C)), fault(60, 1, What::PromotedByHand(B))];
    let ambushes = [ambush(20, Transition::StopBegun, 0, 1, What::PostgresDies(C))];
    play_race(Mode::On, &faults, &ambushes);
}

/// `c` sees nothing of the failover and keeps streaming from `a`, whose lease is still valid when the partition heals.
/// Must hold: SAF9
#[test]
fn deleting_the_leader_key_of_an_isolated_primary_loses_no_quorum_commit() {
    let at = |from: u64, lasts: u64, what| Fault { at: Duration::from_millis(from), lasts: Duration::from_millis(lasts), what };
    let faults = [
        at(41_870, 9_870, What::Isolated(A)),
        at(41_940, 1_000, What::KeyDeleted(StoreKey::Leader)),
        at(43_170, 32_530, What::CutFromStore(C)),
    ];
    play_race(Mode::Quorum, &faults, &[]);
}

/// PostgreSQL has removed `standby.signal` and not yet switched timelines, so a plain start would continue the old one.
/// Must hold: SAF12
#[test]
fn a_restart_in_maintenance_mode_does_not_complete_a_crashed_promotion() {
    let ambushes = vec![
        ambush(10, Transition::PromotionRequested, 0, 60, What::Paused),
        ambush(10, Transition::PromotionRequested, 60, 1, What::PostgresDies(Whom::Actor)),
        ambush(10, Transition::PromotionRequested, 15_000, 1, What::Restart(Whom::Actor)),
    ];
    let outcome = play(&Scenario { ambushes, ..Scenario::with(Mode::Async, vec![fault(10, 100, What::MachineDies(A))]) });
    assert!(outcome.unsprung.is_empty());
    assert!(!outcome.events.iter().any(|(_, event)| matches!(event, Event::StartedAsPrimary(_))), "{}", outcome.history.join("\n"));
}

/// `b` acknowledges commits and is stopped before it can publish its timeline. `a` has been a primary without an agent all along.
/// Must hold: X21
#[test]
fn in_maintenance_mode_a_primary_does_not_take_the_lock_after_an_unpublished_promotion() {
    let faults = [fault(10, 70, What::AgentDies(A)), fault(55, 100, What::Paused)];
    play_race(Mode::On, &faults, &[ambush(10, Transition::PromotionRequested, 100, 60, What::Isolated(Whom::Actor))]);
}

/// `b` is on the newest timeline, but the leader has acknowledged commits since `b` was promoted.
/// Must hold: SAF9
#[test]
fn a_standby_that_was_promoted_beside_the_leader_does_not_win_on_its_timeline() {
    let faults = vec![
        fault(5, 40, What::Paused),
        fault(20, 1, What::PromotedByHand(B)),
        fault(40, 60, What::CutReplication(B)),
        fault(50, 60, What::MachineDies(A)),
    ];
    play_race(Mode::Quorum, &faults, &[]);
}

/// Every member key has expired, and `c` starts before the others have registered again.
/// Must hold: SAF6
#[test]
fn an_agent_that_starts_just_after_a_store_outage_waits_for_the_other_members() {
    let at = |from: u64, lasts: u64, what| Fault { at: Duration::from_millis(from), lasts: Duration::from_millis(lasts), what };
    play_race(Mode::Async, &[at(10_000, 65_100, What::AgentEnds(C)), at(15_000, 60_000, What::StoreRefuses)], &[]);
}

/// The new agent finds a primary that is still in crash recovery.
/// Must hold: SAF1
#[test]
fn an_adopted_primary_that_is_still_starting_is_stopped_when_the_store_is_lost() {
    let faults = [
        fault(5, 100, What::DiskStalls(A)),
        fault(6, 1, What::PostmasterKilled(A)),
        fault(20, 1, What::AgentDies(A)),
        fault(30, 90, What::Isolated(A)),
    ];
    play_race(Mode::Async, &faults, &[]);
}

/// Must hold: LIV11
#[test]
fn a_hang_does_not_extend_the_deadline_of_a_stalled_shutdown() {
    let faults = vec![fault(4, 60, What::ShutdownStalls(A)), fault(5, 0, What::Restart(A)), fault(19, 60, What::PostgresHangs(A))];
    play(&Scenario::with(Mode::Async, faults));
}

/// The winner's lock expires while its promotion stalls, and its server cannot be signalled.
/// Must hold: X10, SAF7
#[test]
fn no_node_is_elected_beside_a_promotion_that_cannot_be_stopped() {
    let ambushes = [
        ambush(4, Transition::LockTaken, 0, 70, What::PromotionStalls(Whom::Actor)),
        ambush(4, Transition::LockTaken, 0, 80, What::Unstoppable(Whom::Actor)),
        ambush(4, Transition::PromotionRequested, 0, 80, What::CutFromStore(Whom::Actor)),
    ];
    let outcome = play(&Scenario { ambushes: ambushes.to_vec(), ..Scenario::with(Mode::Quorum, vec![fault(5, 45, What::MachineDies(A))]) });
    assert!(
        outcome.events.iter().any(|(_, event)| matches!(event, Event::Noted(_, Rule::RacePrimaryAlive))),
        "{}",
        outcome.history.join("\n")
    );
}

/// Must hold: X21, LIV6
#[test]
fn in_maintenance_mode_an_asynchronous_primary_that_has_missed_a_failover_does_not_take_the_lock() {
    let faults = vec![
        fault(5, 20, What::Paused),
        fault(20, 80, What::Isolated(A)),
        fault(80, 70, What::Paused),
        fault(90, 1, What::PostgresDies(Whom::Leader)),
    ];
    let outcome = play(&Scenario::with(Mode::Async, faults));
    assert!(declined_the_lock(&outcome));
}
