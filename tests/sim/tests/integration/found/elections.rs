//! Elections among nodes that are late, absent or restarted.

use ha_engine::decide::journal::Rule;
use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{Change, Mode, Rollback, StoreKey, Tag, TestWrites};

use crate::script::{A, B, C, Script, assert_not_between, happened};

/// The member key of a standby with more WAL expires in a store outage, during which the candidate's agent restarts.
/// Must hold: SAF6
#[test]
fn restarted_agent_polls_member_without_store_access() {
    let outcome = Script::new(Mode::Async)
        .at(1, 110, CutReplication(C))
        .at(10, 110, MachineDies(A))
        .at(10, 45, StoreRefuses)
        .at(10, 90, CutFromStore(B))
        .at(20, 5, AgentDies(C))
        .shows(&[Ended(AgentDies(C)), Ended(StoreRefuses), Did("c", Polls), Ended(CutFromStore(B)), Did("b", Promoted)]);
    assert!(!happened(&outcome, Did("c", Promoted)));
}

/// The leader's member key has expired, and the candidate's agent has restarted.
/// Must hold: SAF9
#[test]
fn election_after_rollback_waits_for_previously_known_members() {
    let deletion = KeyDeleted(StoreKey::History);
    let outcome = Script::new(Mode::On)
        .tag("c", Tag::NoSync)
        .at(1, 0, SwitchoverTo(B))
        .at(30, 130, CutReplication(C))
        .at(40, 110, MachineDies(A))
        .at(40, 110, MachineDies(B))
        .at(74, 2, AgentDies(C))
        .at(80, 0, deletion)
        .at(80, 0, KeyDeleted(StoreKey::Sync))
        .shows(&[
            Did("b", Promoted),
            Did("b", LockFreed),
            Ended(AgentDies(C)),
            Began(deletion),
            Noted("c", Rule::StoreLost),
            Did("c", Polls),
            Ended(MachineDies(B)),
        ]);
    assert!(!happened(&outcome, Did("c", Promoted)));
}

/// A node with more WAL becomes eligible during a slow `pre_promote`.
/// Must hold: SAF6
#[test]
fn delayed_promotion_yields_to_node_with_more_wal() {
    let outcome = Script::new(Mode::Async)
        .at(1, 80, CutReplication(B))
        .at(1, 65, SlowPrePromote(B))
        .at(10, 90, MachineDies(A))
        .at(10, 45, MachineDies(C))
        .shows(&[Did("b", LockTaken), Ended(MachineDies(C)), Ended(SlowPrePromote(B)), Did("b", LockFreed), Did("c", Promoted)]);
    assert!(!happened(&outcome, Did("b", Promoted)));
    // An outdated copy of a deleted `/config`, with asynchronous mode, does not promote `c` either.
    let deletion = KeyDeleted(StoreKey::Config);
    let outcome = Script::new(Mode::Quorum)
        .at(1, 15, Configured(Change::Mode(Mode::Async)))
        .at(14, 50, MachineDies(C))
        .at(35, 70, MachineDies(A))
        .at(35, 70, MachineDies(B))
        .at(40, 70, deletion)
        .shows(&[Began(deletion), Did("a", LockFreed), Ended(MachineDies(C)), Did("c", StartBegun), Ended(MachineDies(B))]);
    assert!(!happened(&outcome, Did("c", Promoted)));
}

/// The keys of the leader and the synchronous standby have expired when `/history` disappears.
/// Must hold: SAF9
#[test]
fn election_after_rollback_waits_for_sync_key_members() {
    let deletion = KeyDeleted(StoreKey::History);
    let outcome = Script::new(Mode::Strict)
        .tag("c", Tag::NoSync)
        .at(1, 0, SwitchoverTo(B))
        .at(30, 130, CutReplication(C))
        .at(40, 110, MachineDies(A))
        .at(40, 110, MachineDies(B))
        .at(80, 0, deletion)
        .shows(&[
            Did("b", Promoted),
            Did("b", LockFreed),
            Began(deletion),
            Noted("c", Rule::StoreLost),
            Did("c", Polls),
            Ended(MachineDies(B)),
        ]);
    assert!(!happened(&outcome, Did("c", Promoted)));
}

/// The former leader has no member key, and another node has briefly held the lock since.
/// Must hold: SAF6
#[test]
fn unregistered_member_is_polled_after_short_lived_leader() {
    let outcome = Script::new(Mode::Async)
        .at(1, 130, CutReplication(A))
        .at(10, 110, CutFromStore(A))
        .at(10, 45, CutFromPeers(A))
        .at(10, 70, SlowPrePromote(B))
        .at(65, 70, AgentEnds(B))
        .shows(&[
            Did("a", LockFreed),
            Did("b", LockTaken),
            Ended(CutFromPeers(A)),
            Did("b", LockFreed),
            Did("c", Polls),
            Ended(CutFromStore(A)),
            Did("a", Promoted),
        ]);
    assert!(outcome.lost.is_empty());
}

/// The disks of two standbys stall and recover at the same time.
/// Must hold: SAF6
#[test]
fn more_advanced_standby_wins_after_storage_recovers() {
    let outcome = Script::new(Mode::Async)
        .at(1, 80, CutReplication(B))
        .at(8, 52, DiskStalls(B))
        .at(8, 52, DiskStalls(C))
        .at(10, 80, MachineDies(A))
        .shows(&[Did("a", LockFreed), Ended(DiskStalls(C)), Did("c", Promoted)]);
    assert!(!happened(&outcome, Did("b", Promoted)));
}

/// Failsafe mode is turned off while the leader runs on failsafe promises without the store.
/// Must hold: SAF1
#[test]
fn disabling_failsafe_mode_elects_no_second_leader() {
    let off = Configured(Change::Failsafe(false));
    let outcome = Script::new(Mode::Async)
        .with(|it| it.setup.failsafe = true)
        .at(1, 100, MachineDies(C))
        .at(50, 120, CutFromStore(A))
        .at(95, 70, CutFromPeers(C))
        .at(110, 60, off)
        .shows(&[Did("a", FailsafeRequest), Did("a", LockFreed), Ended(MachineDies(C)), Began(off), Did("a", FailsafeRequest)]);
    assert!(!happened(&outcome, Did("c", Promoted)));
}

/// The agent of `b` starts only after the change. `/sync` still lists it, `/failsafe` does not, and the leader has no member key.
/// Must hold: SAF1
#[test]
fn new_agent_polls_the_failsafe_members_after_the_mode_was_turned_off() {
    let off = Configured(Change::Failsafe(false));
    let outcome = Script::new(Mode::Strict)
        .with(|it| (it.nodes, it.setup.failsafe) = (2, true))
        .at(1, 120, MachineDies(B))
        .at(60, 120, CutFromStore(A))
        .at(100, 80, off)
        .shows(&[Began(off), Ended(MachineDies(B)), Did("b", Polls), Ended(CutFromStore(A))]);
    assert!(!happened(&outcome, Did("b", Promoted)));
}

/// Only `b` has the last commits. It loses the store while its server starts, so it never reads that synchronous mode is off.
/// Must hold: SAF6
#[test]
fn election_after_synchronous_mode_counts_a_new_agent_without_the_store() {
    for turned_off_at in [62, 90] {
        let off = Configured(Change::Mode(Mode::Async));
        Script::new(Mode::Strict)
            .at(1, 200, CutReplication(C))
            .at(20, 200, MachineDies(A))
            .at(20, 40, MachineDies(B))
            .on(55, StartBegun, 70, CutFromStore(B))
            .at(turned_off_at, 150, off)
            .always_shows(&[Ended(MachineDies(B)), Began(off), Ended(CutFromStore(B)), Did("b", Promoted), Ended(CutReplication(C))]);
    }
}

/// `c` wins while synchronous mode is briefly off, and releases the lock. `/sync` names only the absent nodes, which must stay in `/failsafe`.
/// Must hold: LIV6
#[test]
fn lock_holder_outside_the_sync_key_leaves_the_failsafe_key_alone() {
    let off = Configured(Change::Mode(Mode::Async));
    Script::new(Mode::Strict)
        .with(|it| it.setup.failsafe = true)
        .at(20, 120, MachineDies(A))
        .at(20, 120, MachineDies(B))
        .at(90, 1, off)
        .shows(&[Began(off), Did("c", LockTaken), Did("c", LockFreed), Ended(MachineDies(B)), Did("a", Promoted)]);
}

/// The former leader returns with more WAL before the winner has read the store's response.
/// Must hold: SAF6
#[test]
fn slow_election_winner_polls_members_again() {
    let outcome = Script::new(Mode::Async)
        .at(1, 90, CutReplication(A))
        .at(1, 90, MachineDies(C))
        .at(10, 35, MachineDies(A))
        .on(10, LockTaken, 17, AgentStalls(B))
        .shows(&[Did("b", LockTaken), Ended(MachineDies(A)), Ended(AgentStalls(B)), Did("b", LockFreed), Did("a", Promoted)]);
    assert!(outcome.lost.is_empty());
}

/// The leader in the backup returns before any member has published that the store was restored.
/// Must hold: X30, SAF7
#[test]
fn former_leader_is_not_elected_after_store_restore() {
    let restore = StoreRestored(Rollback::Witnessed);
    let outcome = Script::new(Mode::On)
        .with(|it| it.count = 2)
        .at(5, 80, restore)
        .at(6, 79, MachineDies(A))
        .at(83, 50, SilentWatch(B))
        .at(83, 50, SilentWatch(C))
        .shows(&[Did("b", Promoted), Commits("b"), Ended(restore), Did("a", StartBegun), Noted("b", Rule::StoreLost)]);
    assert!(!happened(&outcome, Commits("a")) && outcome.lost.is_empty());
}

/// The former leader has more rows and becomes reachable while the winner is frozen, but it still has no store.
/// Must hold: SAF6
#[test]
fn slow_election_winner_also_polls_unregistered_members() {
    let outcome = Script::new(Mode::Async)
        .at(1, 80, CutReplication(A))
        .at(1, 90, MachineDies(C))
        .at(10, 70, CutFromStore(A))
        .at(10, 35, CutFromPeers(A))
        .on(10, Polls, 25, AgentStalls(B))
        .shows(&[Did("b", Polls), Ended(CutFromPeers(A)), Ended(AgentStalls(B)), Did("b", LockTaken), Did("b", LockFreed)]);
    assert_not_between(&outcome, Did("b", Promoted), Did("b", Polls), Ended(CutFromStore(A)));
}

/// A standby keeps streaming without the store, so its member key has expired when the leader fails. The candidate lacks some of its WAL.
/// Must hold: SAF6
#[test]
fn winner_fetches_wal_from_standby_whose_key_has_expired() {
    Script::new(Mode::Async).at(1, 170, CutFromStore(C)).at(50, 12, CutReplication(B)).at(60, 120, MachineDies(A)).always_shows(&[
        Did("a", LockFreed),
        Did("b", Promoted),
        Ended(CutFromStore(C)),
    ]);
}

/// The same member is down instead, or its WAL cannot be fetched. The failover takes place without it.
#[test]
fn absent_standby_delays_failover_for_a_limited_time() {
    let down = Script::new(Mode::Async).at(1, 170, MachineDies(C)).at(60, 120, MachineDies(A));
    for outcome in down.always_shows(&[Did("a", LockFreed), Did("b", Promoted), Ended(MachineDies(C))]) {
        assert!(!happened(&outcome, Noted("b", Rule::RaceBehind)));
    }
    let cut_off = Script::new(Mode::Async).at(1, 170, CutFromStore(C)).at(50, 120, CutReplication(B)).at(60, 120, MachineDies(A));
    cut_off.always_shows(&[Did("a", LockFreed), Did("b", Promoted), Ended(CutReplication(B))]);
}

/// `b` and `c` are both forks, and `c` has more of the leader's WAL. Without the store, its new agent cannot find its branch point.
/// Must hold: SAF6
#[test]
fn fork_waits_for_a_cut_off_fork_that_may_be_ahead() {
    let outcome = Script::new(Mode::Async)
        .with(|it| (it.use_pg_rewind, it.reinitializes) = (false, false))
        .at(5, 0, PromotedByMistake(B, TestWrites::Few))
        .at(25, 45, MachineDies(A))
        .at(65, 40, AgentEnds(C))
        .on(104, StartBegun, 90, AgentEnds(A))
        .on(104, StartBegun, 70, CutFromStore(C))
        .shows(&[Did("c", Promoted), Did("a", Promoted), Did("a", LockFreed), Ended(CutFromStore(C)), Did("c", LockTaken)]);
    assert!(!happened(&outcome, Did("b", LockTaken)));
}

/// `c` has more of the dead leader's WAL than `b`, and is promoted by mistake. The lock expires while its first cycle as a standby
/// still waits for a comparison with that leader.
#[test]
fn standby_waits_for_the_branch_point_of_a_manual_fork() {
    let outcome = Script::new(Mode::Async)
        .at(5, 30, CutReplication(B))
        .after(10, Renews, 2_400, 90, MachineDies(A))
        .after(10, Renews, 19_000, 0, PromotedByMistake(C, TestWrites::Few))
        .shows(&[Did("c", Promoted), Did("c", StartBegun), Did("a", LockFreed), Ended(MachineDies(A))]);
    assert!(!happened(&outcome, Did("b", LockTaken)), "{}", outcome.history.join("\n"));
}
