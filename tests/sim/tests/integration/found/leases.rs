//! Agents that act after their lease has ended, and locks that a node did not win.

use std::time::Duration;

use ha_engine::decide::journal::Rule;
use ha_engine::settings::WatchdogMode;
use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{Change, Exemption, Load, Mode, StoreKey, Tag};

use crate::script::{A, B, C, Script, assert_not_between, happened, time_of};

/// The store is down, there is no lease guard, and PostgreSQL completes the promotion long after the agent has restarted.
/// Must hold: SAF2
#[test]
fn restarted_agent_stops_a_pending_promotion() {
    let outcome = Script::new(Mode::On)
        .tag("c", Tag::NoSync)
        .at(1, 60, PromotionStalls(B))
        .at(5, 0, SwitchoverTo(B))
        .on(5, PromotionRequested, 90, StoreRefuses)
        .on(5, PromotionRequested, 2, AgentDies(B))
        .shows(&[Did("b", PromotionRequested), Ended(AgentDies(B)), Did("b", StopBegun), Ended(PromotionStalls(B))]);
    assert_not_between(&outcome, Did("b", Promoted), Began(StoreRefuses), Ended(StoreRefuses));
}

/// The candidate's machine is suspended in mid-cycle. Another node leads before it resumes and finds the lock free.
/// Must hold: SAF9
#[test]
fn candidate_with_expired_lease_does_not_override_sync() {
    let outcome = Script::new(Mode::Strict)
        .with(|it| it.count = 2)
        .at(5, 0, SwitchoverTo(B))
        .on(5, LockTaken, 130, MachineSleeps(B))
        .at(20, 130, Configured(Change::Count(1)))
        .at(100, 60, CutFromStore(A))
        .at(100, 60, CutFromStore(C))
        .shows(&[
            Did("b", LockTaken),
            Did("b", LockFreed),
            Commits("c"),
            Did("c", LockFreed),
            Ended(MachineSleeps(B)),
            Ended(CutFromStore(C)),
        ]);
    assert_not_between(&outcome, Did("b", Promoted), Did("b", LockTaken), Healed);
}

/// Arming the watchdog renews the lock in the cycle that acquired it.
/// Must hold: LIV6
#[test]
fn winner_with_watchdog_keeps_its_new_lease() {
    let outcome = Script::new(Mode::Strict)
        .with(|it| it.setup.watchdog = WatchdogMode::Required)
        .at(5, 45, StoreRefuses)
        .at(5, 70, CutFromStore(B))
        .at(5, 70, CutFromStore(C))
        .shows(&[Did("a", LockFreed), Did("a", LockTaken), Did("a", Promoted), Ended(CutFromStore(B))]);
    assert_not_between(&outcome, Did("a", LockFreed), Did("a", LockTaken), Healed);
}

/// `b` requests the lock long after its election, and `a` has led again meanwhile.
/// Must hold: SAF5
#[test]
fn inherited_lock_does_not_promote_lagging_standby() {
    let outcome = Script::new(Mode::Async)
        .with(|it| it.maximum_lag = 4_000)
        .at(1, 130, CutReplication(B))
        .at(2, 45, AgentDies(A))
        .at(1, 130, MachineDies(C))
        .on(2, Polls, 70, AgentStalls(B))
        .at(90, 40, AgentEnds(A))
        .shows(&[
            Did("b", Polls),
            Did("a", LockTaken),
            Did("a", LockFreed),
            Ended(AgentStalls(B)),
            Did("b", LockTaken),
            Did("b", LockFreed),
            Ended(AgentEnds(A)),
        ]);
    assert!(!happened(&outcome, Did("b", Promoted)));
}

/// The request arrives after a later leader has turned synchronous mode off and deleted the key.
/// Must hold: X22
#[test]
fn delayed_sync_key_creation_names_no_node() {
    let off = Configured(Change::Mode(Mode::Async));
    Script::new(Mode::On)
        .at(1, 70, LateSyncWrites(A))
        .at(2, 0, KeyDeleted(StoreKey::Sync))
        .at(20, 55, off)
        .at(35, 70, AgentEnds(A))
        .shows(&[Did("a", SyncKeyWritten), Began(off), Did("b", Promoted), Ended(LateSyncWrites(A)), Ended(off), Did("b", SyncKeyWritten)]);
}

/// The winner's agent stalls until its lease has expired, and a new switchover request is stored meanwhile.
/// Must hold: SAF17
#[test]
fn winner_with_expired_lease_does_not_clear_failover_key() {
    Script::new(Mode::Async)
        .at(5, 0, SwitchoverTo(B))
        .on(5, LockTaken, 80, AgentStalls(B))
        .at(80, 20, CutReplication(B))
        .at(82, 0, SwitchoverTo(B))
        .shows(&[Did("b", LockTaken), Did("b", LockFreed), Began(SwitchoverTo(B)), Ended(AgentStalls(B)), Noted("b", Rule::LockHeld)]);
}

/// The leader stalls past its lease. Writing its position late would make the only eligible node exceed `maximum_lag_on_failover`.
/// Must hold: LIV6
#[test]
fn leader_with_expired_lease_does_not_publish_position() {
    Script::new(Mode::Async)
        .with(|it| it.maximum_lag = 4_000)
        .at(1, 150, MachineDies(C))
        .on(5, Renews, 140, CutReplication(A))
        .on(5, Renews, 70, AgentStalls(A))
        .at(70, 45, MachineDies(B))
        .at(95, 60, MachineDies(A))
        .shows(&[
            Did("b", Promoted),
            Began(MachineDies(B)),
            Ended(AgentStalls(A)),
            Did("b", LockFreed),
            Did("b", Promoted),
            Ended(MachineDies(A)),
        ]);
}

/// A primary that was fenced in a store outage wins the next election, but its server rejects the promotion.
/// Must hold: LIV11
#[test]
fn reelected_primary_hands_over_when_promotion_fails() {
    Script::new(Mode::Strict)
        .tag("c", Tag::NoSync)
        .tag("a", Tag::FailoverPriority(3))
        .at(5, 40, StoreRefuses)
        .on(5, LockTaken, 90, PromotionRejected(A))
        .shows(&[
            Did("a", StopBegun),
            Did("a", LockTaken),
            Did("a", PromotionRequested),
            Did("a", LockFreed),
            Did("b", Promoted),
            Ended(PromotionRejected(A)),
        ]);
}

/// The checkpoint before a restart outlasts maintenance mode. A leader that cannot arm its watchdog then hands over.
/// Must hold: SAF20
#[test]
fn watchdog_is_armed_when_maintenance_mode_ends_during_a_restart() {
    let script = Script::new(Mode::On)
        .with(|it| it.setup.watchdog = WatchdogMode::Required)
        .at(1, 40, Paused)
        .at(1, 200, SlowCheckpoints(A, Load::Heavy))
        .at(35, 0, Restart(A));
    let outcome = script.shows(&[Ended(Paused), Did("a", StopBegun), StartedAsPrimary("a")]);
    assert!(outcome.promotions.is_empty());
    script.at(20, 150, NoWatchdog(A)).shows(&[Ended(Paused), Did("a", LockFreed), Commits("b"), Ended(NoWatchdog(A))]);
}

/// The watchdog device of the winner is missing for a moment. The other standby has less WAL, and polls only after the device is back.
/// Must hold: SAF6
#[test]
fn winner_is_eligible_again_as_soon_as_its_watchdog_device_is_back() {
    let outcome = Script::new(Mode::Async)
        .with(|it| it.setup.watchdog = WatchdogMode::Required)
        .at(5, 100, CutReplication(C))
        .at(15, 150, MachineDies(A))
        .on(15, LockTaken, 3, NoWatchdog(B))
        .on(15, LockTaken, 15, AgentStalls(C))
        .shows(&[Did("b", LockTaken), Did("b", LockFreed), Ended(NoWatchdog(B)), Did("b", Promoted)]);
    assert!(!happened(&outcome, Did("c", Promoted)), "{}", outcome.history.join("\n"));
}

/// `hang_timeout` is half of `ttl`, which an operator lowers while the leader hangs. The agent needs a round of probes to react.
#[test]
fn lowered_ttl_shortens_the_wait_for_a_hung_leader() {
    Script::new(Mode::Async)
        .with(|it| it.timing = [20, 5, 5])
        .at(20, 90, PostgresHangs(A))
        .at(22, 28, Configured(Change::Ttl(60)))
        .shows(&[Began(PostgresHangs(A)), Ended(Configured(Change::Ttl(60))), Did("a", LockFreed), Ended(PostgresHangs(A))]);
}

/// The machine is suspended while the leader restarts. The start completes 50 ms after the resume, before the fence has read its clock.
/// Must hold: SAF1
#[test]
fn start_that_completes_on_resume_is_stopped_at_once() {
    let outcome = Script::new(Mode::Async)
        .at(5, 2, Restart(A))
        .on(5, StartBegun, 60, MachineSleeps(A))
        .after(5, StartBegun, 50, 60, DiskStalls(A))
        .shows(&[Did("a", StartBegun), Ended(MachineSleeps(A)), Ended(DiskStalls(A)), Did("a", StopBegun)]);
    assert!(outcome.exemptions.contains(&Exemption::Unfenced), "the start did not complete before the stop");
    let mut events = outcome.events.iter();
    let mut next_time_of = |wanted| events.find(|(_, event)| *event == wanted).expect("the script shows it").0;
    let resumed_at = next_time_of(Ended(MachineSleeps(A)));
    let reaction = next_time_of(Did("a", StopBegun)) - resumed_at;
    assert!(reaction <= Duration::from_millis(110), "the agent stopped its server {reaction:?} after the resume");
}

/// The leader stops during a store outage, releases the lock afterwards, and hangs before it can update its member key. To the standbys,
/// that looks like the deleted lock of an unreachable primary. They wait until its lease has expired, but not until the hang ends.
/// Must hold: LIV12
#[test]
fn quorum_election_awaits_only_the_lease_of_a_hung_former_leader() {
    let outcome = Script::new(Mode::Quorum)
        .with(|it| it.nodes = 4)
        .after(5, Renews, 1_400, 12, StoreSilent)
        .after(5, Renews, 8_000, 120, AgentEnds(A))
        .after(5, StopBegun, 1_800, 100, MachineDies(C))
        .on(5, SyncKeyWritten, 100, LoopHangs(A))
        .shows(&[Began(LoopHangs(A)), Did("a", LockFreed), Noted("b", Rule::RacePrimaryAlive), Did("b", Promoted), Ended(LoopHangs(A))]);
    let waited = time_of(&outcome, Did("b", Promoted)) - time_of(&outcome, Did("a", LockFreed));
    assert!((Duration::from_secs(20)..Duration::from_secs(35)).contains(&waited), "{waited:?}");
}
