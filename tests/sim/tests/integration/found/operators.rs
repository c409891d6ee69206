//! Manual promotions, stored requests and maintenance mode.

use ha_engine::decide::journal::Rule;
use simulation::Event::*;
use simulation::Transition::*;
use simulation::What::*;
use simulation::{Exemption, Mode, StoreKey, Tag};

use crate::script::{A, B, C, Script, assert_not_between, happened};

/// The lock is free and the request is still stored, but its leader runs as a primary.
/// Must hold: SAF24
#[test]
fn the_candidate_of_a_stored_switchover_request_asks_a_former_leader_that_is_a_primary() {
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
fn a_repair_that_cannot_take_place_starts_nothing_in_maintenance_mode() {
    let outcome = Script::new(Mode::Quorum)
        .at(1, 20, CutReplication(A))
        .at(5, 60, MachineDies(A))
        .at(50, 170, Paused)
        .at(60, 120, CutReplication(A))
        .at(175, 0, PostgresDies(B))
        .shows(&[Did("b", Promoted), Began(Paused), Ended(MachineDies(A)), Did("b", LockFreed), Ended(Paused), Rewound("a")]);
    assert_not_between(&outcome, Did("a", StartBegun), Began(Paused), Ended(Paused));
}

/// The agents must neither promote it nor lose its commits, so the operator follows the manual.
/// Must hold: LIV6
#[test]
fn an_operator_recovers_a_cluster_whose_only_copy_is_on_a_nofailover_node() {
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
fn a_switchover_does_not_override_a_damaged_sync_key() {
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
fn a_standby_that_is_promoted_manually_during_a_cycle_is_not_restarted_as_a_standby() {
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
fn a_switchover_counts_no_abandoned_wal_while_the_member_key_omits_the_timeline() {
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
fn a_manually_promoted_former_leader_does_not_rely_on_its_old_sync_key() {
    Script::new(Mode::Quorum)
        .at(5, 0, Switchover)
        .on(5, StopBegun, 60, Paused)
        .on(5, LockFreed, 45, CutFromStore(A))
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

/// Its agent restarts, and cannot compare histories with the leader before that fails.
/// Must hold: SAF9
#[test]
fn a_manually_promoted_node_that_has_seen_a_leader_on_an_older_timeline_does_not_win() {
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

/// It was down while the leader committed, and the only voter is still on the first timeline.
/// Must hold: SAF9
#[test]
fn a_manually_promoted_node_outside_the_sync_key_gets_no_votes_for_its_timeline() {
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

/// Must hold: SAF9, X21
#[test]
fn in_maintenance_mode_a_hung_primary_that_has_missed_a_failover_does_not_take_the_lock() {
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
