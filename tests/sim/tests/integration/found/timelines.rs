//! Rewinds and timeline ID collisions.

use ha_engine::decide::journal::Rule;
use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{Mode, StoreKey, Tag, Target, TestWrites};

use crate::script::{A, B, C, Script, assert_not_between, happened};

/// The leader dies during a rewind, and returns on a timeline with the ID that the rewound node had taken.
/// Must hold: SAF12
#[test]
fn interrupted_rewind_is_abandoned_after_timeline_id_collision() {
    Script::new(Mode::Async)
        .at(1, 120, MachineDies(B))
        .at(5, 0, PromotedByMistake(C, TestWrites::Few))
        .on(5, RewindBegun, 40, MachineDies(A))
        .on(5, RewindBegun, 80, MachineDies(C))
        .shows(&[Timeline("c", 2), Did("c", RewindBegun), Timeline("a", 2), Ended(MachineDies(C)), Cloned("c")]);
}

/// The second leader fails before it publishes its timeline, while the agent of the first is down.
/// Must hold: SAF12
#[test]
fn former_primary_does_not_reuse_successor_timeline_id() {
    Script::new(Mode::Strict)
        .with(|it| it.count = 2)
        .at(1, 90, AgentDies(A))
        .at(1, 90, CutReplication(A))
        .on(1, PromotionRequested, 110, CutFromStore(C))
        .on(1, PromotionRequested, 110, Isolated(B))
        .shows(&[Timeline("b", 2), Did("b", LockFreed), Ended(AgentDies(A)), Timeline("a", 3)]);
}

/// A manual promotion during a store outage takes the timeline ID that the next leader also chooses.
/// Must hold: SAF9
#[test]
fn node_with_colliding_timeline_id_is_not_elected() {
    let outcome = Script::new(Mode::Quorum)
        .with(|it| it.reinitializes = false)
        .at(1, 40, StoreRefuses)
        .at(2, 70, Isolated(C))
        .at(3, 0, PromotedByMistake(C, TestWrites::Bulk))
        .at(100, 70, MachineDies(Target::Leader))
        .shows(&[Timeline("c", 2), Ended(StoreRefuses), Timeline("b", 2), Commits("b"), Noted("c", Rule::Diverged), Did("b", LockFreed)]);
    assert!(!happened(&outcome, Did("c", LockTaken)));
}

/// A rewound standby needs more WAL before it accepts connections. Its upstream leaves while a restart waits for that.
/// Must hold: LIV6
#[test]
fn pending_restart_does_not_block_following_new_leader() {
    Script::new(Mode::Async)
        .at(1, 10, CutReplication(A))
        .at(5, 50, MachineDies(A))
        .on(55, StartBegun, 8, CutReplication(A))
        .after(55, StartBegun, 1_000, 0, Restart(A))
        .after(55, StartBegun, 2_000, 80, AgentEnds(B))
        .shows(&[Rewound("a"), Began(Restart(A)), Did("c", Promoted), Noted("a", Rule::Follow), Ended(AgentEnds(B))]);
}

/// Single-user recovery would write WAL on the leader's timeline.
/// Must hold: SAF12
#[test]
fn old_checkpoint_does_not_mark_crashed_standby_diverged() {
    let outcome = Script::new(Mode::Quorum).at(5, 0, SwitchoverTo(B)).after(5, Promoted, 3_000, 0, PostgresDies(A)).shows(&[
        Did("b", Promoted),
        Began(PostgresDies(A)),
        Did("a", StartBegun),
    ]);
    assert!(!happened(&outcome, Noted("a", Rule::CrashRecovery)) && !happened(&outcome, Did("a", RewindBegun)));
}

/// The winner's agent dies, and its former upstream is then reinitialized.
/// Must hold: SAF12
#[test]
fn winner_detaches_from_upstream_while_promotion_is_delayed() {
    Script::new(Mode::Async)
        .at(1, 60, SlowPrePromote(B))
        .at(1, 20, CutReplication(C))
        .at(10, 90, MachineDies(A))
        .after(10, LockTaken, 1_000, 110, AgentDies(B))
        .at(10, 85, CutFromPeers(B))
        .with(|it| it.use_pg_rewind = false)
        .shows(&[Did("b", LockTaken), Began(AgentDies(B)), Did("c", Promoted), Cloned("a"), Ended(AgentDies(B))]);
}

/// The leader fails while `a` and the crashed `c` prepare to be rewound to it. `c` is then promoted, and must have no WAL of its own.
/// Must hold: SAF12
#[test]
fn rewind_preparation_writes_no_wal_on_crashed_standby() {
    Script::new(Mode::Async)
        .at(1, 60, CutReplication(B))
        .at(20, 60, MachineDies(A))
        .at(20, 60, MachineDies(C))
        .on(80, StartBegun, 90, MachineDies(B))
        .on(80, StartBegun, 70, CutFromStore(A))
        .on(80, StartBegun, 70, CutFromPeers(A))
        .shows(&[Did("b", Promoted), Noted("c", Rule::Diverged), Did("b", LockFreed), Did("c", Promoted)]);
}

/// During a store outage, `c` is promoted by mistake while its agent is down.
fn second_primary_in_store_outage() -> Script {
    Script::new(Mode::Async)
        .tag("b", Tag::ReplicateFrom("c"))
        .at(1, 120, AgentDies(C))
        .at(2, 45, StoreRefuses)
        .at(2, 80, CutFromStore(B))
        .at(2, 80, CutFromPeers(B))
        .at(8, 0, PromotedByMistake(C, TestWrites::Few))
}

/// Must hold: X28
#[test]
fn promotion_after_long_store_outage_skips_the_timeline_of_a_silent_member() {
    second_primary_in_store_outage().shows(&[Timeline("c", 2), Timeline("a", 3)]);
}

/// `b` streams from `c` while `a` holds the lock on another timeline 2. That does not show that `a` and `b` share a timeline. The new
/// agent of `a` does not know how long the outage was.
/// Must hold: SAF12, X25
#[test]
fn streaming_from_second_primary_does_not_skip_divergence_check() {
    second_primary_in_store_outage().at(40, 1, AgentDies(A)).shows(&[
        Timeline("c", 2),
        Timeline("a", 2),
        Ended(CutFromStore(B)),
        Cloned("b"),
    ]);
}

/// `/sync` and `/history` both name `b` already, so neither shows that it has begun another timeline.
/// Must hold: SAF9
#[test]
fn leader_that_is_promoted_again_reserves_its_timeline_id() {
    Script::new(Mode::Strict)
        .tag("c", Tag::NoFailover)
        .at(1, 0, SwitchoverTo(B))
        .at(19, 50, AgentDies(A))
        .at(20, 3, MachineDies(B))
        .on(20, PromotionRequested, 90, Isolated(B))
        .shows(&[Timeline("b", 2), Ended(MachineDies(B)), Timeline("b", 3), Ended(AgentDies(A)), Timeline("a", 4)]);
}

/// The store fails during a promotion, so the winner cannot publish its timeline. It wins again in its first cycle after the outage.
/// Must hold: SAF12
#[test]
fn winner_reserves_its_timeline_id_after_an_unpublished_promotion() {
    Script::new(Mode::Strict)
        .tag("c", Tag::NoFailover)
        .at(1, 0, SwitchoverTo(B))
        .at(30, 0, SwitchoverTo(A))
        .on(30, PromotionRequested, 45, StoreRefuses)
        .on(30, PromotionRequested, 90, MachineDies(B))
        .on(30, PromotionRequested, 90, CutReplication(C))
        .on(60, PromotionRequested, 150, Isolated(A))
        .shows(&[Timeline("a", 3), Ended(StoreRefuses), Timeline("a", 4), Ended(MachineDies(B)), Timeline("b", 5)]);
}

/// `c` has found a timeline ID collision and stays out. A change of the lock holder makes it compare again, but the damaged key names no member.
/// Must hold: SAF12
#[test]
fn cascading_standby_with_a_collision_does_not_stream_under_an_unknown_leader() {
    let outcome = Script::new(Mode::Async)
        .with(|it| it.reinitializes = false)
        .tag("c", Tag::ReplicateFrom("a"))
        .at(1, 50, AgentDies(C))
        .at(2, 0, PromotedByMistake(C, TestWrites::Few))
        .at(10, 0, SwitchoverTo(B))
        .at(90, 20, KeyDamaged(StoreKey::Leader))
        .shows(&[Timeline("c", 2), Timeline("b", 2), Noted("c", Rule::RewindFailed), Began(KeyDamaged(StoreKey::Leader))]);
    assert!(!happened(&outcome, Did("c", LockTaken)));
}

/// The source of a rewind dies, and an operator restarts the node before its agent has observed the data directory again.
/// Must hold: SAF12
#[test]
fn restart_does_not_start_a_half_rewound_node() {
    let outcome = Script::new(Mode::Async)
        .at(4, 30, CutReplication(C))
        .at(5, 0, PromotedByMistake(C, TestWrites::Few))
        .after(5, RewindBegun, 250, 60, MachineDies(A))
        .after(5, RewindBegun, 1_000, 0, Restart(C))
        .shows(&[Did("c", StartBegun), Did("c", RewindBegun), Began(MachineDies(A)), Began(Restart(C)), Did("a", LockFreed)]);
    assert_not_between(&outcome, Did("c", StartBegun), Began(Restart(C)), Did("a", LockFreed));
}
