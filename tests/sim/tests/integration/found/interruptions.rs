//! Promotions, releases and elections that a second fault interrupts.

use ha_engine::decide::journal::Rule;
use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{Change, Exemption, Load, MODES, Mode, Profile, Rollback, Scenario, Tag, TestWrites};

use crate::script::{A, B, C, Script, assert_not_between, happened, play};

/// `c` still streams from `b` when that promotion completes, because its HA loop hangs.
/// Must hold: SAF7, SAF28
#[test]
fn promotion_that_completes_beside_the_next_leader_acknowledges_nothing() {
    let script = Script::new(Mode::Quorum)
        .with(|it| *it = Profile::Defaults.apply(it.clone()))
        .at(1, 45, MachineDies(A))
        .on(1, PromotionRequested, 70, MachineSleeps(B))
        .on(1, PromotionRequested, 110, Unstoppable(B))
        .after(1, PromotionRequested, 1_000, 110, LoopHangs(C));
    for script in [script.clone(), script.at(90, 45, Paused)] {
        let outcome = script.shows(&[Did("b", PromotionRequested), Commits("a"), Did("b", Promoted), Ended(Unstoppable(B))]);
        assert!(!happened(&outcome, Commits("b")) && outcome.lost.is_empty());
    }
}

/// Must hold: SAF7, SAF28
#[test]
fn promotion_that_outlasts_a_disk_stall_acknowledges_nothing() {
    let outcome = Script::new(Mode::Strict)
        .at(1, 45, MachineDies(A))
        .on(1, PromotionRequested, 80, DiskStalls(B))
        .on(1, PromotionRequested, 100, Unstoppable(B))
        .on(1, PromotionRequested, 100, Isolated(B))
        .shows(&[Did("b", PromotionRequested), Did("b", LockFreed), Commits("a"), Did("b", Promoted), Ended(Unstoppable(B))]);
    assert!(!happened(&outcome, Commits("b")) && outcome.lost.is_empty());
}

/// The store fails between the stop of a switchover and its release, for less than the lease.
fn failed_release(mode: Mode) -> Script {
    Script::new(mode).with(|it| it.timing = [40, 5, 3]).at(1, 0, SwitchoverTo(B)).on(1, StopBegun, 16, CutFromStore(A))
}

/// Must hold: SAF23, SAF27
#[test]
fn failed_release_is_completed_before_the_server_starts() {
    for mode in MODES {
        let outcome = failed_release(mode).shows(&[Ended(CutFromStore(A)), Did("a", LockFreed), Commits("b")]);
        assert_not_between(&outcome, Did("a", StartBegun), Did("a", StopBegun), Did("a", LockFreed));
        assert!(outcome.lost.is_empty());
    }
}

/// Must hold: SAF27
#[test]
fn primary_wins_the_lock_again_after_a_failed_release_without_a_successor() {
    for mode in MODES {
        let script =
            [B, C].into_iter().fold(failed_release(mode), |script, node| script.after(1, StopBegun, 9_000, 40, CutFromStore(node)));
        let outcome = script.shows(&[Ended(CutFromStore(A)), Did("a", LockFreed), Did("a", LockTaken), StartedAsPrimary("a")]);
        assert!(outcome.promotions.is_empty(), "{}", outcome.history.join("\n"));
    }
}

/// The successor fails in its promotion. `c` lacks rows, and the former primary needs a few seconds to exit.
/// Must hold: SAF23
#[test]
fn lagging_standby_waits_for_the_last_leader() {
    let outcome = Script::new(Mode::Async)
        .at(1, 14, CutReplication(C))
        .at(10, 0, SwitchoverTo(B))
        .on(10, PromotionRequested, 40, NoStart(B))
        .shows(&[Did("b", LockFreed), Noted("c", Rule::RaceBackoff), Did("a", Promoted)]);
    assert!(outcome.lost.is_empty());
}

/// Must hold: SAF6
#[test]
fn new_agent_polls_a_demoted_primary_that_has_lost_the_store() {
    let script = Script::new(Mode::Async).at(1, 100, CutReplication(A)).at(10, 90, CutFromStore(A)).at(10, 110, MachineDies(B)).at(
        10,
        45,
        AgentDies(C),
    );
    for script in [script.clone(), script.at(5, 0, SwitchoverScheduled(B, 20))] {
        let outcome =
            script.shows(&[Did("a", LockFreed), Ended(AgentDies(C)), Did("c", Polls), Ended(CutFromStore(A)), Did("a", Promoted)]);
        assert!(outcome.lost.is_empty());
    }

    // `b` was absent when `c` went down, and has led since.
    let outcome = Script::new(Mode::Async)
        .at(1, 50, AgentEnds(B))
        .at(45, 100, AgentEnds(C))
        .at(65, 0, SwitchoverTo(B))
        .at(100, 90, MachineDies(A))
        .at(100, 75, CutFromStore(B))
        .shows(&[
            Did("b", Promoted),
            Did("b", LockFreed),
            Ended(AgentEnds(C)),
            Did("c", Polls),
            Ended(CutFromStore(B)),
            Did("b", Promoted),
        ]);
    assert!(outcome.lost.is_empty());
}

/// The leader loses the store before its switchover is due, and is demoted with commits that no standby has.
/// Must hold: SAF6
#[test]
fn candidate_polls_a_leader_that_has_lost_the_store() {
    let outcome = Script::new(Mode::Async)
        .at(1, 100, CutReplication(A))
        .at(10, 80, CutFromStore(A))
        .at(5, 0, SwitchoverScheduled(B, 20))
        .shows(&[Did("a", LockFreed), Did("b", Polls), Ended(CutFromStore(A))]);
    assert!(outcome.lost.is_empty(), "{}", outcome.history.join("\n"));
}

/// The primary's machine is suspended during the election, and returns while the winner restarts.
/// Must hold: SAF6
#[test]
fn restarted_winner_yields_to_the_returned_primary_unless_it_was_promoted() {
    let script = Script::new(Mode::Async).at(1, 140, CutReplication(A)).at(1, 140, MachineDies(C)).at(10, 36, MachineSleeps(A));
    let restarts_at = |on| script.clone().on(10, on, 5, SlowStart(B)).on(10, on, 0, PostgresDies(B));
    restarts_at(PromotionRequested).shows(&[Began(PostgresDies(B)), Ended(MachineSleeps(A)), Did("b", LockFreed), Did("a", Promoted)]);
    // Its timeline may have commits of its own.
    let outcome = restarts_at(Promoted).shows(&[Did("b", Promoted), Ended(MachineSleeps(A)), Commits("b")]);
    assert!(!happened(&outcome, Did("a", Promoted)));
}

/// An operator fails over by hand while the lock request of `a` is delayed.
/// Must hold: SAF18
#[test]
fn outdated_primary_that_takes_the_lock_in_maintenance_mode_is_demoted() {
    Script::new(Mode::Strict)
        .with(|it| it.timing = [40, 2, 18])
        .at(1, 190, Paused)
        .at(100, 50, CutFromStore(A))
        .on(100, RequestsLock, 14, AgentStalls(A))
        .on(100, RequestsLock, 0, PromotedByHand(B))
        .after(100, RequestsLock, 7_000, 0, StoppedByHand(B))
        .shows(&[Did("b", LockTaken), Did("b", LockFreed), Did("a", LockTaken), Did("a", StopBegun), Ended(Paused)]);
}

/// `c` has missed two timelines. Its agent loses the store before it can publish the one that it begins.
#[test]
fn manual_promotion_to_a_reused_timeline_id_is_a_documented_limit() {
    let outcome = Script::new(Mode::Async)
        .with(|it| it.reinitializes = false)
        .at(1, 68, AgentEnds(C))
        .at(35, 0, SwitchoverTo(B))
        .at(50, 0, SwitchoverTo(A))
        .at(60, 200, CutReplication(C))
        .at(80, 35, Paused)
        .at(85, 0, StoppedByHand(A))
        .at(95, 0, PromotedByHand(C))
        .after(95, LockTaken, 60, 45, StoreRefuses)
        .on(95, LockTaken, 65, SlowPrePromote(A))
        .on(95, LockTaken, 65, SlowPrePromote(B))
        .after(95, LockTaken, 25_000, 0, PostgresDies(C))
        .shows(&[Timeline("a", 3), Timeline("c", 2), Did("c", LockTaken)]);
    assert!(outcome.exemptions.contains(&Exemption::ReusedTimeline), "{}", outcome.history.join("\n"));
}

/// The restart waits for a checkpoint, and would then start a primary beside the leader.
/// Must hold: SAF1
#[test]
fn standby_that_is_promoted_during_its_restart_is_demoted() {
    let outcome = Script::new(Mode::On)
        .at(1, 130, SlowCheckpoints(C, Load::Heavy))
        .at(2, 0, Restart(C))
        .at(5, 0, PromotedByMistake(C, TestWrites::Few))
        .shows(&[Did("c", Promoted), Noted("c", Rule::DemoteLockLost)]);
    assert!(!happened(&outcome, StartedAsPrimary("c")), "{}", outcome.history.join("\n"));
}

/// The agent of `a` returns to a free lock. Its successor is down, and has not published its timeline.
/// Must hold: SAF6
#[test]
fn primary_does_not_take_the_lock_past_a_reserved_timeline() {
    Script::new(Mode::Async).at(1, 90, AgentDies(A)).at(1, 150, MachineDies(C)).on(1, Promoted, 100, MachineDies(B)).shows(&[
        Timeline("b", 2),
        Ended(AgentDies(A)),
        Did("a", StopBegun),
        Timeline("a", 3),
        Ended(MachineDies(B)),
    ]);
}

/// The member key of the only voter has expired long before the leader fails.
/// Must hold: LIV12
#[test]
fn voter_without_the_store_is_polled() {
    Script::new(Mode::Quorum)
        .at(1, 130, CutFromStore(C))
        .at(1, 0, SwitchoverTo(B))
        .on(1, Promoted, 120, LateSyncWrites(B))
        .at(50, 70, MachineDies(B))
        .shows(&[Did("b", Promoted), Did("b", LockFreed), Did("a", Promoted), Ended(MachineDies(B))]);
}

/// `b` acknowledges commits on a timeline that `/history` never shows, and an operator promotes it. `a` lacks those commits.
/// Must hold: SAF9
#[test]
fn fork_of_an_unpublished_timeline_does_not_vote() {
    let outcome = Script::new(Mode::Quorum)
        .with(|it| (it.use_pg_rewind, it.reinitializes) = (false, false))
        .at(1, 0, SwitchoverTo(C))
        .after(1, Promoted, 120, 40, CutFromStore(C))
        .after(1, Promoted, 120, 110, CutReplication(A))
        .after(1, Promoted, 9_000, 120, MachineDies(C))
        .at(20, 26, Paused)
        .at(45, 0, PromotedByHand(B))
        .shows(&[Timeline("c", 2), Commits("c"), Timeline("b", 3), Did("b", StopBegun), Did("a", Polls), Ended(MachineDies(C))]);
    assert!(!happened(&outcome, Did("a", Promoted)));
}

/// The names of a postponed promotion take effect after synchronous mode was turned off.
/// Must hold: LIV5
#[test]
fn late_reload_does_not_block_commits_in_asynchronous_mode() {
    let strict = Configured(Change::Mode(Mode::Strict));
    Script::new(Mode::Async).at(1, 45, strict).at(15, 70, MachineDies(A)).at(25, 70, MachineDies(C)).at(30, 30, SlowReload(B)).shows(&[
        Did("b", LockTaken),
        Did("b", NamesSet),
        Ended(strict),
        Did("b", Promoted),
        Ended(SlowReload(B)),
    ]);
}

/// `c` has diverged, and waits for the first checkpoint of `b` when an operator promotes it.
/// Must hold: SAF12, SAF18
#[test]
fn standby_that_is_promoted_before_its_rewind_is_compared_again() {
    let script = Script::new(Mode::Async)
        .tag("c", Tag::NoFailover)
        .at(1, 120, SlowCheckpoints(B, Load::Heavy))
        .at(1, 43, CutReplication(B))
        .at(10, 200, MachineDies(A))
        .at(10, 34, CutFromPeers(C))
        .at(62, 0, PromotedByMistake(C, TestWrites::Few));
    script.shows(&[Did("b", Promoted), Noted("c", Rule::RewindWaits), Did("c", Promoted), Did("c", StopBegun)]);

    let outcome = script.at(55, 140, Paused).shows(&[Noted("c", Rule::RewindWaits), Did("c", Promoted), Checkpointed("b"), Ended(Paused)]);
    assert_not_between(&outcome, Did("c", StopBegun), Did("c", Promoted), Ended(Paused));
}

/// `c` needs the vote of `b`, so the leader would list it alone.
/// Must hold: SAF10
#[test]
fn switchover_lists_no_successor_after_the_lock_has_expired() {
    Script::new(Mode::Quorum)
        .at(10, 0, SwitchoverTo(C))
        .on(10, StopBegun, 150, Isolated(B))
        .on(10, StopBegun, 60, AgentStalls(A))
        .shows(&[Did("a", StopBegun), Did("a", LockFreed), Ended(AgentStalls(A))]);
}

/// `c` wins while no other node can be reached, but loses the lock before its promotion.
/// Must hold: SAF6
#[test]
fn fork_that_has_held_the_lock_without_a_promotion_remains_a_fork() {
    let outcome = Script::new(Mode::Async)
        .with(|it| (it.use_pg_rewind, it.reinitializes) = (false, false))
        .at(1, 25, Paused)
        .at(15, 0, PromotedByMistake(C, TestWrites::Bulk))
        .at(50, 300, MachineDies(A))
        .at(50, 100, Isolated(B))
        .on(50, LockTaken, 3, AgentDies(C))
        .on(50, LockTaken, 120, Paused)
        .shows(&[Did("c", LockTaken), Did("c", LockFreed), Ended(Isolated(B)), Ended(Paused), Did("b", Promoted)]);
    assert_eq!(outcome.promotions.iter().filter(|(_, node, _)| *node == "c").count(), 1, "{}", outcome.history.join("\n"));
}

/// Both standbys are forks, and `c` has branched off later.
/// Must hold: SAF6
#[test]
fn fork_that_was_promoted_twice_counts_up_to_its_first_branch_point() {
    Script::new(Mode::Async)
        .with(|it| (it.use_pg_rewind, it.reinitializes) = (false, false))
        .at(10, 0, PromotedByMistake(B, TestWrites::None))
        .at(40, 0, PromotedByMistake(C, TestWrites::None))
        .at(70, 0, PromotedByMistake(C, TestWrites::None))
        .at(100, 200, MachineDies(A))
        .shows(&[Did("b", Promoted), Did("c", Promoted), Did("c", Promoted), Did("a", LockFreed), Did("c", LockTaken)]);
}

/// `c` has lost the store and still follows `a`, which is promoted by mistake and rewound. Then the leader `b` fails.
fn manual_promotion_with_a_follower(store_outage: u64) -> Script {
    Script::new(Mode::Async)
        .with(|it| it.reinitializes = false)
        .at(5, store_outage, CutFromStore(C))
        .at(10, 0, SwitchoverTo(B))
        .at(40, 0, PromotedByMistake(A, TestWrites::Few))
        .at(70, 200, MachineDies(B))
}

/// The timeline of `c` looks like that of a leader which has failed at once.
/// Must hold: SAF6
#[test]
fn standby_that_follows_a_manual_promotion_wins_only_if_it_has_seen_no_leader_since() {
    let outcome = manual_promotion_with_a_follower(105).at(70, 40, CutFromStore(A)).shows(&[Did("b", LockFreed), Did("c", Promoted)]);
    assert!(outcome.exemptions.contains(&Exemption::UnseenFork), "{}", outcome.history.join("\n"));

    let outcome = manual_promotion_with_a_follower(50).shows(&[Ended(CutFromStore(C)), Did("b", LockFreed), Did("a", Promoted)]);
    assert!(!outcome.exemptions.contains(&Exemption::UnseenFork), "{}", outcome.history.join("\n"));
}

/// Must hold: SAF12
#[test]
fn rewound_node_skips_the_timeline_id_of_its_manual_promotion() {
    manual_promotion_with_a_follower(120).shows(&[Timeline("a", 3), Did("b", LockFreed), Timeline("a", 4)]);
}

/// Only `b` has the leader's last commits, and its restart waits for a slow restartpoint.
/// Must hold: LIV12
#[test]
fn standby_abandons_the_preparation_of_its_restart_only_if_the_election_waits() {
    let restart = || Script::new(Mode::Async).at(1, 200, SlowCheckpoints(B, Load::Heavy)).at(50, 200, MachineDies(A)).at(65, 0, Restart(B));
    let outcome =
        restart().at(45, 60, CutReplication(C)).shows(&[Did("a", LockFreed), Noted("b", Rule::RestartDropped), Did("b", Promoted)]);
    assert!(!happened(&outcome, Did("c", LockTaken)), "{}", outcome.history.join("\n"));

    let outcome = restart().tag("c", Tag::FailoverPriority(3)).shows(&[Did("a", LockFreed), Did("c", Promoted), Did("b", StopBegun)]);
    assert!(!happened(&outcome, Noted("b", Rule::RestartDropped)), "{}", outcome.history.join("\n"));
}

/// `b` fails after it has written `/sync`. The former leader `a` has unacknowledged WAL, and `b` cannot stream from it.
/// Must hold: LIV12
#[test]
fn leader_in_the_sync_key_does_not_wait_for_unacknowledged_wal() {
    Script::new(Mode::Quorum)
        .at(10, 200, CutFromStore(A))
        .at(12, 200, CutReplication(A))
        .at(20, 200, LoopHangs(C))
        .on(20, SyncKeyWritten, 2, MachineDies(B))
        .shows(&[Did("b", LockTaken), Ended(MachineDies(B)), Did("b", LockFreed), Did("b", Promoted), Ended(CutFromStore(A))]);
}

/// The storage of `b` recovers a few seconds after the lock has expired.
/// Must hold: SAF6
#[test]
fn fork_waits_for_a_failed_standby_that_has_the_leaders_commits() {
    let script = Script::new(Mode::Async)
        .with(|it| (it.use_pg_rewind, it.reinitializes) = (false, false))
        .at(1, 25, Paused)
        .at(15, 0, PromotedByMistake(C, TestWrites::Bulk))
        .at(80, 200, MachineDies(A));
    let outcome = script.clone().at(50, 65, DiskStalls(B)).shows(&[Did("a", LockFreed), Ended(DiskStalls(B)), Did("b", Promoted)]);
    assert!(!happened(&outcome, Did("c", LockTaken)), "{}", outcome.history.join("\n"));

    script.at(50, 200, DiskStalls(B)).shows(&[Did("a", LockFreed), Did("c", LockTaken), Ended(DiskStalls(B))]);
}

/// The storage of `b` recovers shortly before the lock expires, and `b` reports its failure until its next cycle.
/// Must hold: SAF6
#[test]
fn winner_polls_a_failed_standby_with_more_wal_again() {
    let script = Script::new(Mode::Async).at(45, 60, CutReplication(C)).at(50, 200, MachineDies(A));
    for stall in 16..=19 {
        script.clone().at(50, stall, DiskStalls(B)).always_shows(&[Ended(DiskStalls(B)), Did("a", LockFreed), Did("b", Promoted)]);
    }

    script.at(50, 100, DiskStalls(B)).always_shows(&[Did("a", LockFreed), Did("c", Promoted), Ended(DiskStalls(B))]);
}

/// The agent of `c` sees no primary, because its server is stopped within a cycle.
/// Must hold: SAF6
#[test]
fn standby_that_was_promoted_and_stopped_between_two_cycles_is_a_fork() {
    let outcome = Script::new(Mode::Async)
        .with(|it| (it.use_pg_rewind, it.reinitializes) = (false, false))
        .at(1, 40, Paused)
        .at(12, 12, AgentStalls(C))
        .at(13, 0, PromotedByHand(C))
        .at(17, 0, StoppedByHand(C))
        .at(30, 60, CutFromStore(C))
        .at(50, 100, MachineDies(A))
        .at(50, 45, CutFromStore(B))
        .shows(&[Did("c", Promoted), Ended(Paused), Did("a", LockFreed), Did("b", Promoted)]);
    assert!(!happened(&outcome, Did("c", LockTaken)), "{}", outcome.history.join("\n"));
}

/// The crash removes `standby.signal` in some histories. The restart must not bring up a primary on the old timeline.
/// Must hold: SAF12
#[test]
fn restart_does_not_complete_an_interrupted_promotion() {
    let script = Script::new(Mode::On)
        .tag("c", Tag::NoSync)
        .at(1, 110, MachineDies(A))
        .on(1, PromotionRequested, 50, AgentStalls(B))
        .on(1, PromotionRequested, 1, PostgresDies(B))
        .at(50, 90, Paused)
        .at(100, 0, Restart(B));
    for seed in 1..=4 {
        let outcome = play(&Scenario { seed, ..script.0.clone() });
        assert!(
            happened(&outcome, Did("b", PromotionRequested)) && !happened(&outcome, StartedAsPrimary("b")),
            "{}",
            outcome.history.join("\n")
        );
    }
}

/// `a` returns to a wiped store while the others are isolated, leads, and fails. `b` has a newer timeline, and none of those commits.
/// Must hold: SAF7
#[test]
fn node_that_keeps_its_wal_from_a_stale_leader_does_not_replace_it() {
    for mode in [Mode::On, Mode::Async] {
        let outcome = Script::new(mode)
            .at(1, 90, MachineDies(A))
            .at(50, 0, SwitchoverTo(C))
            .at(65, 0, SwitchoverTo(B))
            .at(80, 60, Isolated(B))
            .at(80, 60, Isolated(C))
            .at(85, 0, StoreWiped(Rollback::Blind))
            .at(180, 45, MachineDies(A))
            .at(290, 1, SlowStop(A))
            .shows(&[Did("a", Promoted), Commits("a"), Noted("b", Rule::RewindForbidden), Did("a", LockFreed), Healed]);
        for node in ["b", "c"] {
            assert_not_between(&outcome, Did(node, LockTaken), Did("a", Promoted), Healed);
        }
    }
}

/// Maintenance mode begins while `pre_promote` runs, and the former primary returns with more WAL.
/// Must hold: SAF6
#[test]
fn delayed_promotion_yields_to_more_wal_in_maintenance_mode() {
    let outcome = Script::new(Mode::Async)
        .at(1, 20, CutReplication(A))
        .at(1, 90, SlowPrePromote(B))
        .at(1, 150, MachineDies(C))
        .at(10, 45, MachineDies(A))
        .at(10, 120, CutReplication(B))
        .at(75, 50, Paused)
        .shows(&[Did("b", LockTaken), Ended(MachineDies(A)), Began(Paused), Did("b", LockFreed), Ended(Paused)]);
    assert!(outcome.lost.is_empty(), "{}", outcome.history.join("\n"));
}

/// The primary is suspended in maintenance mode, which then ends. A renewal from before the suspension later recreates its lock.
fn suspension_that_outlasts_maintenance_mode() -> Script {
    Script::new(Mode::On).with(|it| it.timing = [5, 1, 2]).at(1, 12, Paused).on(10, Renews, 50, MachineSleeps(A))
}

/// The successor fails before it can publish its timeline.
#[track_caller]
fn assert_revived_primary_is_demoted(script: Script) {
    let outcome = script.tag("c", Tag::NoSync).after(12, Promoted, 1_500, 90, MachineDies(B)).shows(&[
        Commits("b"),
        Ended(MachineSleeps(A)),
        Did("a", LockTaken),
        Did("a", StopBegun),
    ]);
    assert!(!outcome.lost.contains(&"b"), "{}", outcome.history.join("\n"));
}

/// Must hold: SAF9
#[test]
fn suspended_primary_that_revives_its_lock_in_maintenance_mode_is_demoted() {
    assert_revived_primary_is_demoted(suspension_that_outlasts_maintenance_mode().at(40, 40, Paused));
}

/// Must hold: SAF9
#[test]
fn suspended_primary_that_revives_its_lock_after_maintenance_mode_is_demoted() {
    assert_revived_primary_is_demoted(suspension_that_outlasts_maintenance_mode());
}

/// No other node has led, because both were down.
#[test]
fn suspended_primary_without_a_successor_keeps_its_revived_lock() {
    let outcome = suspension_that_outlasts_maintenance_mode().at(12, 70, MachineDies(B)).at(12, 70, MachineDies(C)).shows(&[
        Did("a", LockFreed),
        Ended(MachineSleeps(A)),
        Did("a", LockTaken),
        Commits("a"),
    ]);
    assert!(!happened(&outcome, Did("a", StopBegun)), "{}", outcome.history.join("\n"));
}

/// The restart is accepted with the configuration from before the suspension. The demotion ends its checkpoint, so its stop comes second.
/// Must hold: SAF1
#[test]
fn restart_from_maintenance_mode_does_not_undo_a_demotion() {
    let script = Script::new(Mode::Async).at(1, 40, Paused).at(20, 70, MachineSleeps(A)).at(30, 70, Restart(A));
    for seed in 1..=8 {
        let outcome = play(&Scenario { seed, ..script.0.clone() });
        assert!(happened(&outcome, Did("a", StopBegun)) && !happened(&outcome, StartedAsPrimary("a")), "{}", outcome.history.join("\n"));
    }
}

/// A hung primary ignores signals for a while. The failed attempts to kill it must not count as flapping.
/// Must hold: LIV11
#[test]
fn failed_kill_does_not_delay_the_next_handover() {
    Script::new(Mode::On).at(5, 200, PostgresHangs(A)).at(5, 70, Unstoppable(A)).always_shows(&[
        Ended(Unstoppable(A)),
        Did("a", LockFreed),
        Ended(PostgresHangs(A)),
    ]);
}

/// Each failed kill changes the server's state, which causes a new health verdict.
/// Must hold: LIV10
#[test]
fn exiting_agent_waits_before_it_repeats_a_failed_kill() {
    let outcome = Script::new(Mode::Async)
        .at(5, 150, AgentEnds(A))
        .on(5, StopBegun, 120, PostgresHangs(A))
        .on(5, StopBegun, 90, Unstoppable(A))
        .shows(&[Did("a", StopBegun), Did("a", StopBegun), Ended(Unstoppable(A)), Did("a", LockFreed), Ended(PostgresHangs(A))]);
    let stops = outcome.events.iter().filter(|(_, event)| *event == Did("a", StopBegun)).count();
    assert!(stops <= 90, "{stops} stops within 90 s");
}
