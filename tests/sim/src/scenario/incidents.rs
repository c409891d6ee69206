//! Incidents: combinations of three or four faults that independent random draws almost never produce.
//!
//! Consecutive seeds cycle through the list, so a short range of seeds covers all of it. Times, targets and the rest of the
//! configuration still depend on the seed. An incident comes first in its history, while `a` leads.

use std::time::Duration;

use fastrand::Rng;
use ha_engine::settings::WatchdogMode;

use super::changes::{Change, StoreKey};
use super::faults::Target::{self, Actor, Leader, Node, Synchronous};
use super::faults::{Fault, FaultKind, Rollback, STALE, millis};
use super::setup::{Setup, Tag};
use super::trigger::{Transition, Trigger};
use super::{Mode, Scenario};
use crate::Name;
use crate::model::network::Plane;

const A: Target = Node("a");

type Incident = fn(&mut Draft<'_>);

const INCIDENTS: [Incident; 24] = [
    store_rollback,
    loop_hangs,
    slow_store,
    promotion_outlasts_the_lease,
    restart_after_the_lease,
    orphaned_backend,
    only_a_lagging_standby_survives,
    up_to_date_standby_leaves,
    former_primary_has_a_long_tail,
    unfenced_primary_returns,
    store_rollback,
    manually_promoted_primary_keeps_running,
    primary_cannot_be_stopped,
    switchover_without_replication,
    failsafe_with_an_unreachable_member,
    election_is_overtaken,
    standby_cannot_flush,
    voter_restarts,
    synchronous_standby_is_copied_from_a_lagging_one,
    standby_returns_while_sync_changes_are_delayed,
    store_rollback,
    promotion_before_the_reload,
    new_primary_fails_before_publishing_its_timeline,
    leader_restarts_without_a_member,
];

/// Returns the incident for `seed`. A seed without an incident keeps its own number of nodes and its own tags.
fn of_seed(seed: u64) -> Option<Incident> {
    match seed % 64 {
        24 => Some(former_leader_overtakes_an_election),
        25 => Some(sync_key_is_damaged_in_an_election),
        26 => Some(switchover_long_after_replication_broke),
        28 => Some(lock_is_freed_while_a_standby_cannot_flush),
        29 => Some(timeline_collides_with_a_manual_promotion),
        slot => INCIDENTS.get(usize::try_from(slot % 32).ok()?).copied(),
    }
}

/// Adds the incident for the scenario's seed. Returns the time from which other faults may begin.
pub(crate) fn add(rng: &mut Rng, scenario: &mut Scenario) -> Duration {
    let Some(incident) = of_seed(scenario.seed) else { return Duration::ZERO };
    (scenario.nodes, scenario.count) = (3, 1);
    // A profile keeps its lease guard.
    let lease_guard = scenario.setup.lease_guard && !scenario.reinitializes;
    scenario.setup = Setup { permanent_slot: scenario.setup.permanent_slot, lease_guard, ..Setup::default() };
    let (one, other) = if rng.bool() { ("b", "c") } else { ("c", "b") };
    let mut draft = Draft { rng, scenario, one, other, quiet_until: None };
    incident(&mut draft);
    let end = draft.scenario.faults.iter().map(|fault| fault.at + fault.lasts).max();
    draft.quiet_until.or(end).unwrap_or_default()
}

struct Draft<'a> {
    rng: &'a mut Rng,
    scenario: &'a mut Scenario,
    /// The two standbys, in random order.
    one: Name,
    other: Name,
    /// When other faults may begin, if not at the end of the incident.
    quiet_until: Option<Duration>,
}

impl Draft<'_> {
    /// Adds faults that begin together within a second after `at`, and last about `lasts` seconds.
    fn at<const N: usize>(&mut self, at: u64, lasts: u64, faults: [FaultKind; N]) {
        let at = Duration::from_secs(at) + millis(self.rng, 0..1_000);
        for kind in faults {
            self.scenario.faults.push(Fault { at, lasts: Duration::from_secs(lasts) + millis(self.rng, 0..1_000), kind });
        }
    }

    /// Adds a fault that begins `delay` milliseconds after the first transition `on` that follows second `from`.
    fn on(&mut self, from: u64, on: Transition, delay: u64, lasts: u64, kind: FaultKind) {
        let (from, delay, lasts) = (Duration::from_secs(from), Duration::from_millis(delay), Duration::from_secs(lasts));
        self.scenario.triggers.push(Trigger { from, on, delay, lasts, kind });
    }

    fn standbys(&self) -> (Target, Target) {
        (Node(self.one), Node(self.other))
    }

    fn either<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }
}

fn store_rollback(d: &mut Draft<'_>) {
    d.scenario.setup.lease_guard = d.rng.bool();
    let rollback = d.either(&[Rollback::Witnessed, Rollback::Witnessed, Rollback::Witnessed, Rollback::Blind]);
    let (backup, restore) = (30, d.rng.u64(75..120));
    let (at, lasts, kind) =
        d.either(&[(restore, 0, FaultKind::StoreWiped(rollback)), (backup, restore - backup, FaultKind::StoreRestored(rollback))]);
    d.scenario.faults.push(Fault { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), kind });
    if d.rng.bool() {
        d.at(1, 0, [FaultKind::Switchover]);
    }
    let change = d.either(&[
        FaultKind::Switchover,
        FaultKind::AgentEnds(Leader),
        FaultKind::MachineDies(Leader),
        FaultKind::CutReplication(Synchronous),
    ]);
    d.at(backup + 1, restore - backup, [change]);
    let (failure, lasts) =
        (d.either(&[FaultKind::MachineDies(Leader), FaultKind::Isolated(Leader), FaultKind::SilentWatch(Leader)]), d.rng.u64(5..70));
    d.at(restore - 2, lasts, [failure]);
    let restore = Duration::from_secs(restore);
    d.quiet_until = Some(if rollback == Rollback::Blind { restore.saturating_sub(Duration::from_secs(10)) } else { restore + STALE });
}

fn loop_hangs(d: &mut Draft<'_>) {
    d.at(1, 60, [FaultKind::LoopHangs(A)]);
}

/// Responses to renewals are delayed, the agent freezes before it reads one, and the ttl shrinks.
fn slow_store(d: &mut Draft<'_>) {
    d.scenario.setup.watchdog = WatchdogMode::Automatic;
    let lasts = d.rng.u64(6..10);
    d.on(1, Transition::Renews, 0, lasts, FaultKind::AgentStalls(Actor));
    d.at(30, 30, [FaultKind::Configured(Change::Ttl(60))]);
    d.at(65, 40, [FaultKind::FlakyNetwork(Leader, Plane::Store)]);
}

fn promotion_outlasts_the_lease(d: &mut Draft<'_>) {
    d.at(1, 90, [FaultKind::MachineDies(A)]);
    d.on(1, Transition::LockTaken, 0, 40, FaultKind::SlowPrePromote(Actor));
    d.on(1, Transition::LockTaken, 500, 60, FaultKind::CutFromStore(Actor));
}

fn restart_after_the_lease(d: &mut Draft<'_>) {
    d.at(1, 70, [FaultKind::CutFromStore(A), FaultKind::PostgresDies(A)]);
    d.at(55, 0, [FaultKind::Restart(A)]);
}

fn orphaned_backend(d: &mut Draft<'_>) {
    d.scenario.setup.lease_guard = d.rng.bool();
    d.at(1, 60, [FaultKind::PostmasterKilled(A)]);
    d.at(70, 50, [FaultKind::AgentDies(Leader), FaultKind::PostmasterKilled(Leader)]);
}

/// One standby lags for so long that it may have left `/sync`. Then the other nodes fail.
fn only_a_lagging_standby_survives(d: &mut Draft<'_>) {
    let (lagging, other) = d.standbys();
    d.scenario.maximum_lag = d.either(&[4_000, 1 << 20, 1 << 20]);
    let at = d.either(&[20, 80, 80]);
    d.at(1, at + 60, [FaultKind::CutReplication(lagging)]);
    d.at(at, 60, [FaultKind::MachineDies(A)]);
    if d.rng.u8(0..4) > 0 {
        d.at(at, 60, [FaultKind::MachineDies(other)]);
    }
    if d.rng.u8(0..3) == 0 {
        d.at(at + 2, 70, [FaultKind::KeyDamaged(StoreKey::Sync)]);
    }
}

fn up_to_date_standby_leaves(d: &mut Draft<'_>) {
    // The first standby to connect, `b`, is usually the synchronous one.
    d.at(1, 45, [FaultKind::CutReplication(Node("c"))]);
    d.at(10, 35, [FaultKind::AgentEnds(Node("b"))]);
}

fn former_primary_has_a_long_tail(d: &mut Draft<'_>) {
    d.scenario.maximum_lag = 1 << 20;
    d.at(1, 130, [FaultKind::CutReplication(A)]);
    d.at(30, 45, [FaultKind::CutFromStore(A), FaultKind::CutFromPeers(A)]);
    let delay = d.rng.u64(2_000..8_000);
    d.on(30, Transition::Promoted, delay, 70, FaultKind::MachineDies(Actor));
}

/// Without a lease guard the primary outlives its agent. The successor fails before or after it has written `/history`.
fn unfenced_primary_returns(d: &mut Draft<'_>) {
    let (one, other) = d.standbys();
    d.scenario.setup.lease_guard = false;
    d.at(1, 90, [FaultKind::AgentDies(A), FaultKind::CutReplication(A)]);
    let delay = d.either(&[0, 3_000]);
    d.on(1, Transition::Promoted, delay, 90, FaultKind::AgentDies(Actor));
    d.at(45, 70, [FaultKind::CutFromStore(one), FaultKind::CutFromStore(other)]);
}

/// The server of a `nofailover` node was promoted manually, and its agent has missed the end of maintenance mode.
fn manually_promoted_primary_keeps_running(d: &mut Draft<'_>) {
    let rogue = d.one;
    d.scenario.setup.tags.push((rogue, Tag::NoFailover));
    d.at(1, 30, [FaultKind::Paused]);
    d.at(20, 0, [FaultKind::PromotedByHand(Node(rogue))]);
    d.at(30, 25, [FaultKind::CutFromStore(Node(rogue))]);
    d.at(33, 30, [FaultKind::CutFromPeers(A)]);
    d.at(45, 20, [FaultKind::AgentEnds(A)]);
}

fn primary_cannot_be_stopped(d: &mut Draft<'_>) {
    d.scenario.setup.watchdog = WatchdogMode::Required;
    d.at(1, 10, [FaultKind::Unstoppable(A), FaultKind::Switchover]);
    d.at(40, 15, [FaultKind::Unstoppable(Leader), FaultKind::NoWatchdog(Leader)]);
    d.at(42, 0, [FaultKind::AgentDies(Leader)]);
}

/// Replication breaks before the switchover, or after its probe.
fn switchover_without_replication(d: &mut Draft<'_>) {
    let (candidate, _) = d.standbys();
    d.at(1, 30, [FaultKind::CutReplication(A)]);
    d.at(5, 0, [FaultKind::Switchover]);
    d.at(50, 0, [FaultKind::SwitchoverTo(candidate)]);
    d.on(50, Transition::StopBegun, 0, 30, FaultKind::CutReplication(Actor));
    d.at(100, 0, [FaultKind::Switchover]);
    d.at(95, 40, [FaultKind::TornReads(A), FaultKind::TornReads(Node("b")), FaultKind::TornReads(Node("c"))]);
}

/// The leader runs in failsafe mode. A member that it cannot reach has forgotten its failsafe promise, or never made one.
fn failsafe_with_an_unreachable_member(d: &mut Draft<'_>) {
    (d.scenario.setup.failsafe, d.scenario.maximum_lag) = (true, 1 << 20);
    let (member, _) = d.standbys();
    d.at(50, 120, [FaultKind::CutFromStore(A)]);
    d.at(100, 70, [FaultKind::CutFromPeers(member)]);
    let (at, lasts) = d.either(&[(101, 0), (1, 100)]);
    d.at(at, lasts, [FaultKind::AgentDies(member)]);
}

/// A standby freezes between its election and acquiring the lock. Meanwhile the other standby leads, commits and fails.
fn election_is_overtaken(d: &mut Draft<'_>) {
    d.scenario.count = 2;
    d.at(1, 130, [FaultKind::MachineDies(A)]);
    d.on(1, Transition::Polls, 0, 60, FaultKind::AgentStalls(Actor));
    d.on(1, Transition::Promoted, 5_000, 90, FaultKind::MachineDies(Actor));
}

fn standby_cannot_flush(d: &mut Draft<'_>) {
    let (stalled, _) = d.standbys();
    d.scenario.setup.tags.push((d.one, Tag::FailoverPriority(2)));
    d.at(1, 60, [FaultKind::DiskStalls(stalled)]);
    d.at(10, 60, [FaultKind::MachineDies(A)]);
}

/// The only standby with the last commits restarts, and reports an older position while it replays.
fn voter_restarts(d: &mut Draft<'_>) {
    let (lagging, restarted) = d.standbys();
    d.at(1, 80, [FaultKind::SlowReplay(restarted)]);
    let at = d.rng.u64(5..10);
    d.at(at, 70, [FaultKind::CutReplication(lagging)]);
    d.at(at + 2, 70, [FaultKind::MachineDies(A), FaultKind::PostgresDies(restarted)]);
}

fn synchronous_standby_is_copied_from_a_lagging_one(d: &mut Draft<'_>) {
    let (synchronous, source) = d.standbys();
    d.scenario.setup.tags.extend([(d.other, Tag::NoSync), (d.other, Tag::CloneFrom)]);
    d.scenario.maximum_lag = 1 << 20;
    d.at(1, 80, [FaultKind::DiskStalls(source)]);
    d.at(15, 70, [FaultKind::DataLost(synchronous), FaultKind::MachineDies(A), FaultKind::CutFromPeers(source)]);
}

/// The primary has no standbys. One returns while the checkpointer is busy, or while writes to `/sync` are delayed.
fn standby_returns_while_sync_changes_are_delayed(d: &mut Draft<'_>) {
    let (returning, other) = d.standbys();
    d.at(1, 30, [FaultKind::AgentEnds(returning)]);
    d.at(1, 110, [FaultKind::AgentEnds(other)]);
    let fault = d.either(&[FaultKind::FastCheckpoint(A), FaultKind::LateSyncWrites(A)]);
    d.at(28, 70, [fault]);
    d.at(65, 45, [FaultKind::NoStart(returning)]);
}

fn promotion_before_the_reload(d: &mut Draft<'_>) {
    let (one, other) = d.standbys();
    d.at(1, 30, [FaultKind::SlowReload(one), FaultKind::SlowReload(other)]);
    d.at(3, 0, [FaultKind::Switchover]);
}

/// The new timeline is never published in the store, so the next promotion reuses its ID.
fn new_primary_fails_before_publishing_its_timeline(d: &mut Draft<'_>) {
    d.at(1, 130, [FaultKind::MachineDies(A)]);
    d.on(1, Transition::PromotionRequested, 0, 45, FaultKind::Isolated(Actor));
    let delay = d.rng.u64(0..2_000);
    d.on(1, Transition::Promoted, delay, 0, FaultKind::PostgresDies(Actor));
}

fn leader_restarts_without_a_member(d: &mut Draft<'_>) {
    let (absent, _) = d.standbys();
    d.at(1, 70, [FaultKind::MachineDies(absent)]);
    d.at(50, 2, [FaultKind::AgentDies(A)]);
}

/// The only candidate freezes between its election and the lock. Meanwhile the primary, which has outlived its agent, reacquires
/// the lock on the same timeline, commits without the candidate and dies.
fn former_leader_overtakes_an_election(d: &mut Draft<'_>) {
    d.scenario.setup.tags.extend([(d.other, Tag::NoFailover), (d.other, Tag::NoSync)]);
    d.scenario.maximum_lag = if d.scenario.mode == Mode::Async { 4_000 } else { 1 << 20 };
    d.scenario.setup.lease_guard = false;
    let ttl = d.scenario.ttl().as_secs();
    d.at(1, ttl + 6, [FaultKind::AgentDies(A)]);
    d.on(1, Transition::Polls, 0, ttl + 60, FaultKind::AgentStalls(Actor));
    d.on(1, Transition::Polls, 0, ttl + 70, FaultKind::CutReplication(Actor));
    d.at(ttl + 40, ttl + 40, [FaultKind::MachineDies(A)]);
}

/// Only a standby that has left `/sync` survives, and the corrupted key no longer shows that.
fn sync_key_is_damaged_in_an_election(d: &mut Draft<'_>) {
    let (lagging, other) = d.standbys();
    d.scenario.maximum_lag = 1 << 20;
    d.at(1, 80, [FaultKind::CutReplication(lagging)]);
    d.at(25, 55, [FaultKind::MachineDies(A), FaultKind::MachineDies(other)]);
    d.at(27, 70, [FaultKind::KeyDamaged(StoreKey::Sync)]);
}

/// The WAL senders have timed out, so the leader learns about its standbys only from their agents.
fn switchover_long_after_replication_broke(d: &mut Draft<'_>) {
    d.scenario.maximum_lag = 1 << 20;
    d.at(1, 100, [FaultKind::CutReplication(A)]);
    d.at(70, 0, [FaultKind::Switchover]);
}

/// The lock becomes free before health probes exclude the preferred standby, whose last WAL is only in memory.
fn lock_is_freed_while_a_standby_cannot_flush(d: &mut Draft<'_>) {
    let (stalled, _) = d.standbys();
    d.scenario.setup.tags.push((d.one, Tag::FailoverPriority(2)));
    d.at(1, 60, [FaultKind::Configured(Change::StartTimeout(0))]);
    d.at(20, 40, [FaultKind::DiskStalls(stalled)]);
    let failure = d.either(&[FaultKind::PostgresDies(A), FaultKind::Failover(stalled)]);
    d.at(23, 0, [failure]);
}

/// An agent misses the manual promotion of another standby, and later gives its own timeline the same ID.
fn timeline_collides_with_a_manual_promotion(d: &mut Draft<'_>) {
    let (promoted, unaware) = d.standbys();
    d.scenario.maximum_lag = 1 << 20;
    d.at(1, 100, [FaultKind::AgentDies(unaware)]);
    d.at(5, 30, [FaultKind::Paused]);
    d.at(20, 150, [FaultKind::CutReplication(promoted)]);
    d.at(22, 0, [FaultKind::PromotedByHand(promoted)]);
    d.at(55, 120, [FaultKind::CutFromStore(promoted), FaultKind::CutFromPeers(promoted)]);
    d.at(130, 0, [FaultKind::SwitchoverTo(unaware)]);
}
