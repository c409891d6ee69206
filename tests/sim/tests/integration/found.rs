//! Regression tests for bugs that the simulation has found, each as the shortest script that reproduces the bug.

mod elections;
mod interruptions;
mod leases;
mod operators;
mod switchovers;
mod timelines;

use std::time::Duration;

use ha_engine::decide::journal::Rule;
use simulation::{Event, Fault, FaultKind, Mode, Outcome, Rollback, Scenario, StoreKey, Tag, Target, Transition, Trigger};

use crate::script::{A, B, C, happened, play};

const fn fault(at: u64, lasts: u64, kind: FaultKind) -> Fault {
    Fault { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), kind }
}

/// Builds a fault that begins `delay` milliseconds after the first transition `on` from second `from`.
const fn trigger(from: u64, on: Transition, delay: u64, lasts: u64, kind: FaultKind) -> Trigger {
    Trigger { from: Duration::from_secs(from), on, delay: Duration::from_millis(delay), lasts: Duration::from_secs(lasts), kind }
}

/// Runs a race with several seeds, which vary the duration of each step. Every trigger must fire in at least one of the runs.
fn play_race(mode: Mode, faults: &[Fault], triggers: &[Trigger]) {
    let scenario = |seed| Scenario { seed, triggers: triggers.to_vec(), ..Scenario::with(mode, faults.to_vec()) };
    let unfired: Vec<_> = (1..=6).map(|seed| play(&scenario(seed)).unfired).collect();
    assert!(unfired.iter().any(Vec::is_empty), "missing transitions: {unfired:?}");
}

/// Whether `a` stayed out of an election because of its old timeline.
fn declined_the_lock(outcome: &Outcome) -> bool {
    happened(outcome, Event::Noted("a", Rule::RaceOldTimeline)) && !happened(outcome, Event::Did("a", Transition::LockTaken))
}

/// A standby with a stalled disk must not become the leader in `/sync` on the strength of received WAL, which it could still lose.
#[test]
fn standby_flushes_wal_before_becoming_sync_leader() {
    for mode in [Mode::On, Mode::Quorum] {
        play(&Scenario::with(mode, vec![fault(5, 40, FaultKind::DiskStalls(B)), fault(9, 1, FaultKind::Failover(B))]));
    }
}

/// An agent that starts during a store outage must not wait for the store before it stops the primary that its predecessor left.
#[test]
fn adopted_primary_is_stopped_during_store_outage() {
    let faults = vec![fault(5, 8, FaultKind::AgentDies(A)), fault(6, 120, FaultKind::CutFromStore(A))];
    let outcome = play(&Scenario::with(Mode::Async, faults));
    let stopped = outcome
        .events
        .iter()
        .any(|(at, event)| *event == Event::Did("a", Transition::StopBegun) && *at < outcome.complete_at + Duration::from_secs(40));
    assert!(stopped, "{}", outcome.history.join("\n"));
}

/// An isolated primary stays in maintenance mode throughout a failover. If it acquired the free lock in the next maintenance period, the
/// other nodes would be rewound to it.
/// Must hold: X21
#[test]
fn stale_primary_declines_lock_in_maintenance_mode() {
    let faults = vec![
        fault(5, 20, FaultKind::Paused),
        fault(20, 80, FaultKind::Isolated(A)),
        fault(80, 70, FaultKind::Paused),
        fault(90, 1, FaultKind::PostgresDies(Target::Leader)),
    ];
    let outcome = play(&Scenario::with(Mode::On, faults));
    assert!(declined_the_lock(&outcome));
}

/// A standby follows its upstream onto a timeline that is later abandoned. Without a rewind it would wait there forever.
#[test]
fn cascading_standby_is_rewound_after_its_upstream() {
    let mut scenario = Scenario::with(Mode::Async, vec![fault(5, 40, FaultKind::Paused), fault(20, 1, FaultKind::PromotedByHand(B))]);
    scenario.setup.tags.push(("c", Tag::ReplicateFrom("b")));
    play(&scenario);
}

/// `c` has never received the timeline of `b`. If `c` reused that ID, only reinitialization could repair `b`.
/// Must hold: X28
#[test]
fn promotion_skips_the_id_of_a_missed_timeline() {
    let faults = vec![
        fault(1, 100, FaultKind::CutReplication(C)),
        fault(5, 120, FaultKind::MachineDies(A)),
        fault(50, 70, FaultKind::MachineDies(B)),
    ];
    let outcome = play(&Scenario::with(Mode::Async, faults));
    assert_eq!(outcome.promotions.iter().map(|(_, node, timeline)| (*node, *timeline)).collect::<Vec<_>>(), [("b", 2), ("c", 3)]);
}

/// The agent freezes during a restart of its primary, and resumes after a failover.
/// Must hold: SAF1, X1
#[test]
fn resumed_restart_does_not_start_primary_after_failover() {
    let frozen = trigger(4, Transition::StopBegun, 0, 60, FaultKind::AgentStalls(A));
    for seed in 1..=6 {
        let outcome =
            play(&Scenario { seed, triggers: vec![frozen], ..Scenario::with(Mode::Async, vec![fault(5, 70, FaultKind::Restart(A))]) });
        let thawed = outcome.history.iter().skip_while(|line| !line.contains("ends: AgentStalls"));
        let stops: Vec<_> = thawed.filter(|line| line.contains("postmaster has ended")).collect();
        assert!(stops.is_empty(), "a postmaster was launched without the lock: {stops:?}");
    }
}

/// The candidate's agent freezes after it has acquired the lock, and the lock expires meanwhile.
/// Must hold: SAF10
#[test]
fn candidate_with_expired_lock_does_not_write_sync_key() {
    let frozen = trigger(4, Transition::LockTaken, 0, 60, FaultKind::AgentStalls(Target::Actor));
    play_race(Mode::Strict, &[fault(5, 70, FaultKind::SwitchoverTo(B))], &[frozen]);
}

/// `b` fails before it can publish its timeline, and its reservation is lost. The agent of `c` is down meanwhile, so `c` uses the same ID.
/// `b` then cannot reach `c`.
/// Must hold: SAF12, X25
#[test]
fn former_primary_compares_histories_before_following() {
    let faults =
        vec![fault(4, 75, FaultKind::AgentDies(C)), fault(5, 200, FaultKind::MachineDies(A)), fault(100, 60, FaultKind::CutReplication(C))];
    for (on, kind) in [(Transition::PromotionRequested, FaultKind::Isolated(B)), (Transition::Promoted, FaultKind::MachineDies(B))] {
        let triggers = vec![trigger(4, on, 0, 80, kind), trigger(4, on, 0, 1, FaultKind::KeyDeleted(StoreKey::History))];
        let outcome = play(&Scenario { triggers, ..Scenario::with(Mode::Async, faults.clone()) });
        assert_eq!(outcome.promotions.iter().map(|(_, node, timeline)| (*node, *timeline)).collect::<Vec<_>>(), [("b", 2), ("c", 2)]);
        assert!(happened(&outcome, Event::Noted("b", Rule::FollowWaits)));
    }
}

/// The member keys expire in the outage, and the restarted agent of `c` has never seen them.
/// Must hold: SAF6
#[test]
fn restarted_agent_waits_for_members_after_store_outage() {
    for outage in 60..70 {
        let faults = vec![
            fault(1, 90, FaultKind::CutReplication(C)),
            fault(5, outage, FaultKind::StoreRefuses),
            fault(10, 5, FaultKind::AgentDies(C)),
        ];
        let outcome = play(&Scenario::with(Mode::Async, faults));
        assert!(outcome.promotions.iter().all(|(_, node, _)| *node != "c"), "{:?}", outcome.promotions);
    }
}

/// The reload that clears `synchronous_standby_names` is delayed, and the standby returns before it.
/// Must hold: SAF9
#[test]
fn standby_stays_unlisted_while_a_reload_is_pending() {
    play_race(Mode::On, &[fault(5, 30, FaultKind::SlowReload(A)), fault(22, 2, FaultKind::PostgresDies(A))], &[]);
}

/// A store restore returns the lock to a former leader while the isolated current primary still has a valid lease.
/// Must hold: SAF1, X30
#[test]
fn restored_lock_does_not_promote_during_another_lease() {
    play_race(
        Mode::Async,
        &[
            fault(5, 59, FaultKind::StoreRestored(Rollback::Witnessed)),
            fault(7, 59, FaultKind::Switchover),
            fault(62, 55, FaultKind::Isolated(Target::Leader)),
        ],
        &[],
    );
}

/// `a` kept writing alone on the first timeline, so its position is higher than the new primary's.
/// Must hold: SAF23, X31
#[test]
fn switchover_ignores_wal_of_another_timeline() {
    let faults = [
        fault(1, 131, FaultKind::CutReplication(A)),
        fault(30, 45, FaultKind::CutFromStore(A)),
        fault(30, 45, FaultKind::CutFromPeers(A)),
        fault(133, 40, FaultKind::Switchover),
    ];
    play_race(Mode::Async, &faults, &[trigger(30, Transition::Promoted, 7_000, 70, FaultKind::MachineDies(Target::Actor))]);
}

/// `b` decides to rewind. Before it can, `a` is promoted to a timeline with the same ID as that of `b`, which `pg_rewind` cannot repair.
/// Must hold: SAF12, X32
#[test]
fn rewind_is_cancelled_after_timeline_id_collision() {
    let faults =
        vec![fault(2, 90, FaultKind::AgentDies(A)), fault(46, 70, FaultKind::CutFromStore(B)), fault(117, 22, FaultKind::StoreRefuses)];
    let triggers = vec![
        trigger(1, Transition::Promoted, 0, 90, FaultKind::AgentDies(Target::Actor)),
        trigger(110, Transition::StopBegun, 0, 23, FaultKind::Restart(A)),
    ];
    for seed in 1..=6 {
        play(&Scenario { seed, triggers: triggers.clone(), ..Scenario::with(Mode::Async, faults.clone()) });
    }
}

/// The cycle that sees the end of maintenance mode promotes, and the agent dies before that cycle is over.
/// Must hold: SAF2
#[test]
fn promotion_leaves_no_stale_pause_in_config_cache() {
    let faults = [fault(5, 60, FaultKind::Paused), fault(10, 200, FaultKind::MachineDies(A))];
    let triggers = [
        trigger(60, Transition::PromotionRequested, 0, 90, FaultKind::Isolated(Target::Actor)),
        trigger(60, Transition::PromotionRequested, 10, 2, FaultKind::AgentDies(Target::Actor)),
    ];
    play_race(Mode::Async, &faults, &triggers);
}

/// The failover request outlasts maintenance mode, in which an operator promotes `b`.
/// Must hold: SAF24
#[test]
fn failover_candidate_declines_lock_while_a_primary_runs() {
    let faults = [fault(5, 90, FaultKind::Paused), fault(20, 1, FaultKind::Failover(C)), fault(60, 1, FaultKind::PromotedByHand(B))];
    let triggers = [trigger(20, Transition::StopBegun, 0, 1, FaultKind::PostgresDies(C))];
    play_race(Mode::On, &faults, &triggers);
}

/// An operator deletes the leader key of the isolated `a`. `c` misses the failover and keeps streaming from `a`, whose lease is still
/// valid when the partition heals.
/// Must hold: SAF9
#[test]
fn deleting_leader_key_loses_no_quorum_commit() {
    let at = |from: u64, lasts: u64, kind| Fault { at: Duration::from_millis(from), lasts: Duration::from_millis(lasts), kind };
    let faults = [
        at(41_870, 9_870, FaultKind::Isolated(A)),
        at(41_940, 1_000, FaultKind::KeyDeleted(StoreKey::Leader)),
        at(43_170, 32_530, FaultKind::CutFromStore(C)),
    ];
    play_race(Mode::Quorum, &faults, &[]);
}

/// A promotion crashes after removing `standby.signal` but before the timeline switch, so a plain start would continue the old timeline.
/// Must hold: SAF12
#[test]
fn restart_in_maintenance_does_not_complete_crashed_promotion() {
    let triggers = vec![
        trigger(10, Transition::PromotionRequested, 0, 60, FaultKind::Paused),
        trigger(10, Transition::PromotionRequested, 60, 1, FaultKind::PostgresDies(Target::Actor)),
        trigger(10, Transition::PromotionRequested, 15_000, 1, FaultKind::Restart(Target::Actor)),
    ];
    let outcome = play(&Scenario { triggers, ..Scenario::with(Mode::Async, vec![fault(10, 100, FaultKind::MachineDies(A))]) });
    assert!(outcome.unfired.is_empty());
    assert!(!outcome.events.iter().any(|(_, event)| matches!(event, Event::StartedAsPrimary(_))), "{}", outcome.history.join("\n"));
}

/// `b` acknowledges commits and is stopped before it can publish its timeline. `a` has been a primary without an agent throughout.
/// Its agent returns in maintenance mode.
/// Must hold: X21
#[test]
fn stale_primary_declines_lock_after_unpublished_promotion() {
    let faults = [fault(10, 70, FaultKind::AgentDies(A)), fault(55, 100, FaultKind::Paused)];
    play_race(Mode::On, &faults, &[trigger(10, Transition::PromotionRequested, 100, 60, FaultKind::Isolated(Target::Actor))]);
}

/// `b` is on the newest timeline, but the leader has acknowledged commits since `b` was promoted.
/// Must hold: SAF9
#[test]
fn manually_promoted_standby_does_not_win_by_timeline() {
    let faults = vec![
        fault(5, 40, FaultKind::Paused),
        fault(20, 1, FaultKind::PromotedByHand(B)),
        fault(40, 60, FaultKind::CutReplication(B)),
        fault(50, 60, FaultKind::MachineDies(A)),
    ];
    play_race(Mode::Quorum, &faults, &[]);
}

/// Every member key has expired, and `c` starts before the others have registered again.
/// Must hold: SAF6
#[test]
fn agent_started_after_store_outage_waits_for_members() {
    let at = |from: u64, lasts: u64, kind| Fault { at: Duration::from_millis(from), lasts: Duration::from_millis(lasts), kind };
    play_race(Mode::Async, &[at(10_000, 65_100, FaultKind::AgentEnds(C)), at(15_000, 60_000, FaultKind::StoreRefuses)], &[]);
}

/// The new agent finds a primary that is still in crash recovery.
/// Must hold: SAF1
#[test]
fn adopted_starting_primary_is_stopped_on_store_loss() {
    let faults = [
        fault(5, 100, FaultKind::DiskStalls(A)),
        fault(6, 1, FaultKind::PostmasterKilled(A)),
        fault(20, 1, FaultKind::AgentDies(A)),
        fault(30, 90, FaultKind::Isolated(A)),
    ];
    play_race(Mode::Async, &faults, &[]);
}

/// Must hold: LIV11
#[test]
fn hang_does_not_extend_stalled_shutdown_deadline() {
    let faults =
        vec![fault(4, 60, FaultKind::ShutdownStalls(A)), fault(5, 0, FaultKind::Restart(A)), fault(19, 60, FaultKind::PostgresHangs(A))];
    play(&Scenario::with(Mode::Async, faults));
}

/// The winner's lock expires while its promotion stalls, and its server cannot be signalled.
/// Must hold: X10, SAF7
#[test]
fn unstoppable_promotion_blocks_the_election() {
    let triggers = [
        trigger(4, Transition::LockTaken, 0, 70, FaultKind::PromotionStalls(Target::Actor)),
        trigger(4, Transition::LockTaken, 0, 80, FaultKind::Unstoppable(Target::Actor)),
        trigger(4, Transition::PromotionRequested, 0, 80, FaultKind::CutFromStore(Target::Actor)),
    ];
    let outcome =
        play(&Scenario { triggers: triggers.to_vec(), ..Scenario::with(Mode::Quorum, vec![fault(5, 45, FaultKind::MachineDies(A))]) });
    assert!(
        outcome.events.iter().any(|(_, event)| matches!(event, Event::Noted(_, Rule::RacePrimaryAlive))),
        "{}",
        outcome.history.join("\n")
    );
}

/// In asynchronous mode, an isolated primary misses a failover and finds the lock free in maintenance mode.
/// Must hold: X21, LIV6
#[test]
fn stale_async_primary_declines_lock_in_maintenance_mode() {
    let faults = vec![
        fault(5, 20, FaultKind::Paused),
        fault(20, 80, FaultKind::Isolated(A)),
        fault(80, 70, FaultKind::Paused),
        fault(90, 1, FaultKind::PostgresDies(Target::Leader)),
    ];
    let outcome = play(&Scenario::with(Mode::Async, faults));
    assert!(declined_the_lock(&outcome));
}
