//! Manual promotions, stored requests and maintenance mode.

use ha_engine::decide::journal::Rule;
use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{Exemption, Mode, StoreKey, Tag, TestWrites};

use crate::script::{A, B, C, Script, assert_not_between, happened, time_of};

/// The lock is free and the request is still stored, but its leader runs as a primary.
/// Must hold: SAF24
#[test]
fn switchover_candidate_defers_to_running_former_primary() {
    let outcome = Script::new(Mode::On)
        .tag("c", Tag::NoSync)
        .at(4, 10, LoopHangs(A))
        .at(5, 0, SwitchoverTo(B))
        .at(6, 8, CutFromStore(A))
        .at(7, 0, KeyDeleted(StoreKey::Leader))
        .shows(&[Began(SwitchoverTo(B)), Did("a", LockFreed), Noted("b", Rule::RacePrimaryAlive), Ended(LoopHangs(A))]);
    assert_not_between(&outcome, Did("b", LockTaken), Did("a", LockFreed), Ended(LoopHangs(A)));
}

/// A stopped node is due for a repair in maintenance mode, and the leader lock becomes free before it takes place.
/// Must hold: SAF18
#[test]
fn blocked_repair_starts_no_server_in_maintenance_mode() {
    let outcome = Script::new(Mode::Quorum)
        .at(1, 20, CutReplication(A))
        .at(5, 60, MachineDies(A))
        .at(50, 170, Paused)
        .at(60, 120, CutReplication(A))
        .at(175, 0, PostgresDies(B))
        .shows(&[Did("b", Promoted), Began(Paused), Ended(MachineDies(A)), Did("b", LockFreed), Ended(Paused), Rewound("a")]);
    assert_not_between(&outcome, Did("a", StartBegun), Began(Paused), Ended(Paused));
}

/// The only complete copy is on a `nofailover` node. The agents must neither promote it nor lose its commits, so the operator intervenes.
/// Must hold: LIV6
#[test]
fn operator_recovers_cluster_from_nofailover_node() {
    for mode in [Mode::Strict, Mode::Async] {
        let outcome = Script::new(mode)
            .with(|it| it.maximum_lag = 4_000)
            .tag("c", Tag::NoFailover)
            .at(1, 70, Paused)
            .at(15, 0, StoppedByHand(A))
            .at(19, 90, CutReplication(C))
            .at(20, 0, PromotedByHand(C))
            .at(68, 45, MachineDies(C))
            .shows(&[Did("c", Promoted), Did("c", LockTaken), Did("c", LockFreed), Healed, Did("c", Promoted), Commits("c")]);
        assert!(outcome.exemptions.contains(&Exemption::OperatorDecides) && outcome.lost.is_empty());
    }
}

/// Must hold: SAF9
#[test]
fn switchover_does_not_override_damaged_sync_key() {
    let damage = KeyDamaged(StoreKey::Sync);
    let outcome = Script::new(Mode::Quorum)
        .at(1, 70, CutReplication(C))
        .at(10, 0, SwitchoverTo(C))
        .at(12, 80, MachineDies(A))
        .at(13, 70, damage)
        .shows(&[Began(SwitchoverTo(C)), Began(damage), Did("a", LockFreed), Noted("c", Rule::LockFree), Ended(damage)]);
    assert_not_between(&outcome, Did("c", Promoted), Began(damage), Ended(damage));
}

/// The agent of `c` is waiting for a connection to the new leader when the operator promotes its server.
/// Must hold: SAF12
#[test]
fn manual_promotion_during_a_cycle_is_not_reverted() {
    Script::new(Mode::Async)
        .at(1, 60, Paused)
        .at(15, 0, SwitchoverTo(B))
        .on(15, LockTaken, 10, CutReplication(C))
        .after(15, Promoted, 500, 0, PromotedByHand(C))
        .shows(&[Did("b", Promoted), Did("c", Promoted), Commits("c"), Ended(Paused), Did("c", StopBegun)]);
}

/// The candidate is a former primary that is cut off from replication, with a position beyond the leader's.
/// Must hold: SAF23
#[test]
fn switchover_ignores_abandoned_wal_without_published_timeline() {
    let outcome = Script::new(Mode::Async).at(1, 150, CutReplication(A)).at(60, 45, MachineDies(A)).at(112, 0, SwitchoverTo(A)).shows(&[
        Did("b", Promoted),
        Ended(MachineDies(A)),
        Began(SwitchoverTo(A)),
        Noted("b", Rule::RequestImpossible),
        Rewound("a"),
    ]);
    assert!(!happened(&outcome, Did("b", LockFreed)));
}

/// The agent has no store while its server is a standby, and `/sync` still names it as the leader.
/// Must hold: SAF9
#[test]
fn manually_promoted_former_leader_distrusts_old_sync_key() {
    Script::new(Mode::Quorum)
        .at(5, 0, Switchover)
        .on(5, StopBegun, 60, Paused)
        .after(5, LockFreed, 100, 45, CutFromStore(A))
        .at(45, 30, CutReplication(A))
        .at(48, 0, PromotedByHand(A))
        .shows(&[
            Began(Paused),
            Did("a", LockFreed),
            Did("a", Promoted),
            Did("a", LockTaken),
            Did("a", NamesSet),
            Ended(CutReplication(A)),
        ]);
}

/// `b` is promoted manually while a leader runs on an older timeline. Its agent restarts, and the leader fails before they can compare
/// histories.
/// Must hold: SAF9
#[test]
fn manually_promoted_node_loses_election_after_agent_restart() {
    let outcome = Script::new(Mode::Quorum)
        .at(1, 25, Paused)
        .at(15, 0, PromotedByHand(B))
        .at(15, 110, CutReplication(B))
        .at(45, 2, AgentDies(B))
        .at(50, 70, MachineDies(A))
        .shows(&[
            Did("b", Promoted),
            Did("b", StopBegun),
            Ended(AgentDies(B)),
            Did("a", LockFreed),
            Did("c", Polls),
            Ended(MachineDies(A)),
            Rewound("b"),
        ]);
    assert!(!happened(&outcome, Did("b", LockTaken)));
}

/// The manually promoted `b` was down while the leader committed, and the only voter is still on the first timeline.
/// Must hold: SAF9
#[test]
fn manually_promoted_unlisted_node_gets_no_votes() {
    let outcome = Script::new(Mode::Quorum)
        .at(1, 25, Paused)
        .at(14, 60, CutFromStore(B))
        .at(15, 0, PromotedByHand(B))
        .on(15, Promoted, 60, MachineDies(B))
        .at(60, 90, MachineDies(A))
        .shows(&[
            Did("b", Promoted),
            Did("a", SyncKeyWritten),
            Began(MachineDies(A)),
            Ended(MachineDies(B)),
            Did("a", LockFreed),
            Did("c", Promoted),
        ]);
    assert!(!happened(&outcome, Did("b", LockTaken)));
}

/// An isolated primary misses a failover, and its server hangs when it finds the lock free in maintenance mode.
/// Must hold: SAF9, X21
#[test]
fn hung_stale_primary_declines_lock_in_maintenance_mode() {
    let outcome = Script::new(Mode::Quorum)
        .at(5, 20, Paused)
        .at(20, 80, Isolated(A))
        .at(80, 70, Paused)
        .at(90, 0, PostgresDies(B))
        .at(95, 40, PostgresHangs(A))
        .shows(&[
            Did("b", Promoted),
            Commits("b"),
            Did("b", LockFreed),
            Ended(Isolated(A)),
            Noted("a", Rule::LockFree),
            Ended(PostgresHangs(A)),
        ]);
    assert!(!happened(&outcome, Did("a", LockTaken)));
}

/// A primary that has missed a failover is shutting down when maintenance mode ends, so it cannot report its timeline.
/// Must hold: SAF24
#[test]
fn stopping_stale_primary_declines_lock_after_maintenance_mode() {
    let outcome = Script::new(Mode::Async)
        .at(5, 20, Paused)
        .at(20, 80, Isolated(A))
        .at(80, 42, Paused)
        .at(90, 0, PostgresDies(B))
        .at(118, 30, CutFromStore(B))
        .at(118, 30, CutFromStore(C))
        .at(105, 60, SlowStop(A))
        .at(110, 0, StoppedByHand(A))
        .shows(&[Did("b", Promoted), Commits("b"), Did("b", LockFreed), Ended(Isolated(A)), Began(StoppedByHand(A)), Ended(Paused)]);
    assert!(!happened(&outcome, Did("a", LockTaken)));
}

/// A manually promoted node takes the lock and loses the store before the response arrives. It has the only copy of its commits.
/// Must hold: SAF6
#[test]
fn manual_promotion_counts_after_lock_request_of_unknown_outcome() {
    let outcome = Script::new(Mode::Async)
        .at(1, 110, Paused)
        .at(15, 200, MachineDies(A))
        .at(55, 0, PromotedByHand(C))
        .at(50, 100, CutReplication(C))
        .on(55, LockTaken, 70, CutFromStore(C))
        .at(100, 5, StoppedByHand(C))
        .at(105, 45, CutFromStore(B))
        .shows(&[Did("c", Promoted), Did("c", LockTaken), Did("c", LockFreed), Ended(Paused), Ended(CutFromStore(C))]);
    assert!(!happened(&outcome, Did("b", Promoted)));
}

/// An operator promotes a standby while its agent polls the others. The election's result holds, because the node has the same WAL.
#[test]
fn manual_promotion_during_poll_reuses_timeline_id() {
    let outcome = Script::new(Mode::Async)
        .at(1, 140, CutReplication(C))
        .at(5, 0, SwitchoverTo(B))
        .at(30, 110, MachineDies(A))
        .at(35, 3, MachineDies(B))
        .after(60, Renews, 500, 80, MachineDies(B))
        .after(60, Renews, 29_900, 0, PromotedByMistake(C, TestWrites::Few))
        .shows(&[Did("b", Promoted), Did("b", Promoted), Did("b", LockFreed), Did("c", Promoted), Did("c", LockTaken)]);
    assert!(outcome.exemptions.contains(&Exemption::ReusedTimeline));
}

/// An operator promotes a voter and stops its agent before the next cycle. The new agent must know that no election began its timeline.
/// Must hold: SAF9
#[test]
fn manual_promotion_is_recognized_after_a_clean_stop() {
    let outcome = Script::new(Mode::Quorum)
        .after(5, Renews, 0, 100, AgentStalls(A))
        .after(5, Renews, 3_000, 0, PromotedByMistake(B, TestWrites::None))
        .after(5, Renews, 4_500, 35, AgentEnds(B))
        .shows(&[Did("b", Promoted), Began(AgentEnds(B)), Did("a", LockFreed), Ended(AgentEnds(B))]);
    assert!(outcome.lost.is_empty() && !happened(&outcome, Did("b", LockTaken)));
}

/// The successor of a switchover in maintenance mode loses its agent during its promotion, so `/history` has only its reservation. A standby that
/// was promoted by mistake is on a lower timeline.
/// Must hold: SAF9
#[test]
fn manual_primary_declines_lock_below_reserved_timeline() {
    let outcome = Script::new(Mode::On)
        .at(1, 190, Paused)
        .at(15, 0, PromotedByMistake(B, TestWrites::Few))
        .at(60, 0, SwitchoverTo(C))
        .after(60, PromotionRequested, 10, 80, AgentDies(C))
        .after(60, PromotionRequested, 10, 80, Isolated(A))
        .shows(&[Did("b", Promoted), Did("c", PromotionRequested), Did("c", LockFreed), Ended(AgentDies(C))]);
    assert!(!happened(&outcome, Did("b", LockTaken)));
}

/// A manual failover waits for its candidate, which is down. Meanwhile an operator promotes another node, which then loses the store.
/// Must hold: SAF24
#[test]
fn late_candidate_polls_for_primary() {
    let outcome = Script::new(Mode::Async)
        .at(1, 130, Paused)
        .at(14, 0, Failover(C))
        .after(14, LockFreed, 0, 30, MachineDies(C))
        .at(14, 5, CutFromStore(C))
        .at(110, 0, PromotedByHand(B))
        .at(109, 60, CutFromStore(B))
        .shows(&[Did("a", LockFreed), Did("b", Promoted), Ended(Paused), Ended(CutFromStore(B))]);
    assert_not_between(&outcome, Did("c", LockTaken), Ended(Paused), Ended(CutFromStore(B)));
}

/// A standby that was promoted by mistake requests the free lock in maintenance mode, and crashes before the store grants it.
#[test]
fn manual_primary_remains_operators_choice_after_crash_during_lock_request() {
    let outcome = Script::new(Mode::Quorum)
        .at(1, 90, Paused)
        .at(15, 0, PromotedByMistake(B, TestWrites::None))
        .at(30, 40, StoreSlow(1))
        .at(35, 0, StoppedByHand(A))
        .on(35, RequestsLock, 0, PostgresDies(B))
        .shows(&[Did("b", Promoted), Did("a", LockFreed), Began(PostgresDies(B)), Did("b", LockTaken), Ended(Paused)]);
    assert!(outcome.exemptions.contains(&Exemption::ManualPromotion));
}

/// An operator promotes `b` while its agent is down. The leader commits without it, and fails before that agent is back.
fn unseen_manual_promotion(mode: Mode) -> Script {
    Script::new(mode).after(5, Renews, 2_000, 45, AgentDies(B)).after(5, Renews, 3_000, 0, PromotedByMistake(B, TestWrites::None)).after(
        5,
        Renews,
        8_000,
        150,
        MachineDies(A),
    )
}

/// Must hold: SAF6, SAF9
#[test]
fn new_agent_recognizes_manual_promotion() {
    // The election takes place after the agent of `b` has returned.
    let running = |mode| unseen_manual_promotion(mode).at(20, 60, CutFromStore(C));
    let crashed = |mode| running(mode).after(5, Renews, 6_000, 0, PostgresDies(B));
    // In asynchronous mode a running primary takes a free lock, as in Patroni.
    for script in [running(Mode::Quorum), crashed(Mode::Quorum), crashed(Mode::Async)] {
        let outcome = script.shows(&[Did("b", Promoted), Did("a", LockFreed), Ended(AgentDies(B)), Did("c", Promoted)]);
        assert!(!happened(&outcome, Did("b", LockTaken)), "{}", outcome.history.join("\n"));
    }
}

/// `b` leads on a timeline that the store never shows, and `c` follows it during the outage. An operator then promotes `c`, whose agent may
/// crash before it notices. `c` has the commits of `b`, and `a` lacks them.
/// Must hold: SAF6
#[test]
fn manual_promotion_counts_up_to_where_it_left_an_unpublished_timeline() {
    for (delay, crash) in [(100, MachineDies(C)), (100, AgentDies(C)), (15_000, AgentDies(C))] {
        Script::new(Mode::Async)
            .at(5, 0, SwitchoverTo(B))
            .on(5, LockFreed, 200, CutReplication(A))
            .after(5, PromotionRequested, 200, 80, StoreRefuses)
            .after(5, PromotionRequested, 200, 95, CutFromStore(A))
            .at(43, 4, Paused)
            .at(40, 200, MachineDies(B))
            .at(45, 0, PromotedByHand(C))
            .after(45, Promoted, delay, 10, crash)
            .always_shows(&[Did("b", Promoted), Commits("b"), Did("c", Promoted), Ended(crash), Did("c", Promoted), Ended(MachineDies(B))]);
    }
}

/// The new agent of `b` cannot reach the store, and restarts the manually promoted server as a standby before its first cycle.
/// Must hold: SAF9
#[test]
fn new_agent_without_the_store_recognizes_manual_promotion() {
    let outcome = unseen_manual_promotion(Mode::Quorum).at(20, 100, StoreRefuses).at(20, 115, CutFromStore(C)).shows(&[
        Did("b", Promoted),
        Ended(AgentDies(B)),
        Did("b", StopBegun),
        Ended(StoreRefuses),
        Did("c", Promoted),
    ]);
    assert!(!happened(&outcome, Did("b", LockTaken)), "{}", outcome.history.join("\n"));
}

/// The manual promotion was the operator's way to save the last node.
#[test]
fn manually_promoted_last_node_leads_with_a_new_agent() {
    for mode in [Mode::Async, Mode::On] {
        let running = Script::new(mode).at(1, 250, MachineDies(C)).at(60, 200, MachineDies(A)).at(60, 45, AgentDies(B)).at(
            62,
            0,
            PromotedByMistake(B, TestWrites::Few),
        );
        for script in [running.clone(), running.at(70, 0, PostgresDies(B))] {
            script.shows(&[Did("b", Promoted), Ended(AgentDies(B)), Did("b", LockTaken), Ended(MachineDies(C))]);
        }
    }
}

/// The winner fails as soon as it is promoted. Its next agent must not take that promotion for an operator's.
#[test]
fn new_agent_of_an_elected_primary_finds_no_manual_promotion() {
    let outcome = Script::new(Mode::Async)
        .at(5, 200, MachineDies(A))
        .after(5, Promoted, 1_000, 45, MachineDies(B))
        .on(5, LockTaken, 80, CutFromStore(C))
        .on(5, LockTaken, 80, CutReplication(C))
        .on(5, PromotionRequested, 40, CutFromStore(B))
        .shows(&[Did("b", Promoted), Commits("b"), Ended(MachineDies(B)), Did("b", LockTaken)]);
    assert!(!happened(&outcome, Did("c", Promoted)), "{}", outcome.history.join("\n"));
}

/// The machine of a manually promoted node dies as the store grants its lock. Its next agent cannot know that the node has led.
#[test]
fn manual_primary_that_crashes_as_it_takes_the_lock_remains_a_fork() {
    let outcome = Script::new(Mode::Async)
        .at(1, 45, Paused)
        .at(10, 0, PromotedByHand(C))
        .at(35, 0, StoppedByHand(A))
        .on(35, LockTaken, 35, MachineDies(C))
        .on(46, PromotionRequested, 60, MachineDies(B))
        .shows(&[Did("c", Promoted), Did("c", LockTaken), Began(MachineDies(C)), Ended(MachineDies(C)), Did("a", Promoted)]);
    assert!(outcome.exemptions.contains(&Exemption::ManualPromotion) && outcome.lost.contains(&"c"));
}

/// `b` has no lease, so its failsafe request must not wait long for the silent `c`.
/// Must hold: SAF2
#[test]
fn manual_primary_without_the_store_does_not_wait_for_a_silent_member() {
    let outcome = Script::new(Mode::On)
        .with(|it| it.setup.failsafe = true)
        .at(25, 45, StoreRefuses)
        .at(25, 0, PromotedByMistake(B, TestWrites::None))
        .at(25, 60, CutFromPeers(C))
        .at(25, 60, MachineDies(A))
        .shows(&[Did("b", Promoted), Did("b", FailsafeRequest), Did("b", StopBegun), Ended(StoreRefuses)]);
    let waited = time_of(&outcome, Did("b", StopBegun)) - time_of(&outcome, Did("b", FailsafeRequest));
    assert!(waited.as_secs() < 3, "{waited:?}");
}

/// The new agent renews its lock, and loses the store before it starts the crashed server. Nothing would fence that server.
/// Must hold: SAF2
#[test]
fn restart_does_not_start_a_demoted_primary() {
    let outcome = Script::new(Mode::Async)
        .at(5, 5, MachineDies(A))
        .after(10, Renews, 30, 60, CutFromStore(A))
        .after(10, Renews, 5_000, 0, Restart(A))
        .shows(&[Ended(MachineDies(A)), Began(Restart(A)), Noted("a", Rule::StoreLost), Did("a", LockFreed), Ended(CutFromStore(A))]);
    assert!(happened(&outcome, Noted("a", Rule::RestartRefused)), "{}", outcome.history.join("\n"));
}

/// A standby that was promoted by mistake takes the lock in maintenance mode, loses the store and crashes. An operator restarts it.
#[test]
fn restarted_manual_primary_is_still_outside_the_sync_key() {
    let outcome = Script::new(Mode::On)
        .at(1, 120, Paused)
        .at(15, 0, PromotedByMistake(B, TestWrites::Bulk))
        .at(35, 0, StoppedByHand(A))
        .on(35, LockTaken, 40, CutFromStore(B))
        .after(35, LockTaken, 100, 0, PostgresDies(B))
        .after(35, LockTaken, 5_000, 0, Restart(B))
        .shows(&[Did("b", LockTaken), Began(PostgresDies(B)), Began(Restart(B)), Commits("b"), Ended(CutFromStore(B))]);
    assert!(outcome.exemptions.contains(&Exemption::ManualPromotion));
}

/// An operator stops a standby that was promoted by mistake, and then the leader. The first shutdown is still in progress.
/// Must hold: SAF6
#[test]
fn stopping_manual_primary_leaves_the_free_lock_alone() {
    let outcome = Script::new(Mode::Async)
        .at(1, 100, Paused)
        .at(2, 90, SlowStop(B))
        .at(15, 0, PromotedByMistake(B, TestWrites::Few))
        .at(30, 0, StoppedByHand(B))
        .at(35, 0, StoppedByHand(A))
        .shows(&[Did("b", Promoted), Began(StoppedByHand(B)), Did("a", LockFreed), Noted("b", Rule::RaceNoTimeline), Ended(Paused)]);
    assert_not_between(&outcome, Did("b", LockTaken), Did("a", LockFreed), Ended(Paused));
}

/// The leader hangs, and an operator reinitializes its only synchronous standby. That node is no successor until it has refused.
#[test]
fn hung_leader_hands_over_after_a_refused_reinitialization() {
    let outcome = Script::new(Mode::Strict).tag("c", Tag::NoSync).at(20, 120, PostgresHangs(A)).at(35, 0, Reinitialize(B)).shows(&[
        Began(Reinitialize(B)),
        Did("a", LockFreed),
        Did("b", Promoted),
        Ended(PostgresHangs(A)),
    ]);
    assert!(outcome.lost.is_empty());
}

/// An operator promotes a `nofailover` standby, which then names only itself in `/sync`, and fails. The operator promotes a diverged
/// standby next, which holds the lock briefly and fails before it can write `/sync`. No node is eligible afterwards.
/// Must hold: LIV6
#[test]
fn operator_resolves_two_failed_manual_promotions() {
    let outcome = Script::new(Mode::Strict)
        .with(|it| (it.use_pg_rewind, it.reinitializes) = (false, false))
        .tag("b", Tag::NoFailover)
        .at(5, 0, PromotedByMistake(C, TestWrites::Bulk))
        .at(40, 55, MachineDies(A))
        .at(50, 200, Paused)
        .at(120, 0, PromotedByHand(B))
        .after(100, Promoted, 13_000, 35, MachineDies(B))
        .at(136, 0, PromotedByHand(C))
        .on(136, LockTaken, 35, CutFromStore(C))
        .after(136, LockTaken, 300, 9, NoStart(C))
        .shows(&[Did("b", SyncKeyWritten), Began(MachineDies(B)), Did("c", LockTaken), Did("c", LockFreed), Healed]);
    assert!(outcome.exemptions.contains(&Exemption::OperatorDecides));
}
