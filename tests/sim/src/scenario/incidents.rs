//! Incidents: combinations of three or four faults that independent random draws almost never produce.
//!
//! Seeds go through the list in turn, so a short range of seeds covers all of it. Times, victims and the rest of the
//! configuration still depend on the seed. An incident comes first in its history, while `a` leads.

use std::time::Duration;

use fastrand::Rng;
use ha_engine::settings::WatchdogMode;

use super::ambush::{Ambush, Transition};
use super::changes::{Change, StoreKey};
use super::faults::Whom::{self, Actor, Leader, Node, Synchronous};
use super::faults::{Fault, Rollback, STALE, What, millis};
use super::setup::{Setup, Tag};
use super::{Mode, Scenario};
use crate::Name;
use crate::model::network::Plane;

const A: Whom = Node("a");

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
    primary_promoted_by_hand_stays,
    primary_cannot_be_stopped,
    switchover_without_replication,
    failsafe_with_an_unreachable_member,
    election_is_overtaken,
    standby_cannot_flush,
    voter_restarts,
    synchronous_standby_is_copied_from_a_lagging_one,
    standby_returns_at_a_bad_moment,
    store_rollback,
    promotion_before_the_reload,
    new_primary_dies_unseen,
    leader_restarts_without_a_member,
];

/// The incident of a seed. A seed without one keeps its own number of nodes and its own tags.
fn of_seed(seed: u64) -> Option<Incident> {
    match seed % 64 {
        24 => Some(former_leader_overtakes_an_election),
        25 => Some(sync_key_is_damaged_in_an_election),
        26 => Some(switchover_long_after_replication_broke),
        28 => Some(lock_is_freed_while_a_standby_cannot_flush),
        29 => Some(timeline_collides_with_a_manual_promotion),
        turn => INCIDENTS.get(usize::try_from(turn % 32).ok()?).copied(),
    }
}

/// Adds the incident of the scenario's seed. Returns when other faults may begin.
pub(crate) fn add(rng: &mut Rng, scenario: &mut Scenario) -> Duration {
    let Some(incident) = of_seed(scenario.seed) else { return Duration::ZERO };
    (scenario.nodes, scenario.count) = (3, 1);
    // A profile keeps its lease guard.
    let lease_guard = scenario.setup.lease_guard && !scenario.reinitializes;
    scenario.setup = Setup { permanent_slot: scenario.setup.permanent_slot, lease_guard, ..Setup::default() };
    let (one, other) = if rng.bool() { ("b", "c") } else { ("c", "b") };
    let mut draft = Draft { rng, scenario, one, other, calm_until: None };
    incident(&mut draft);
    let end = draft.scenario.faults.iter().map(|fault| fault.at + fault.lasts).max();
    draft.calm_until.or(end).unwrap_or_default()
}

struct Draft<'a> {
    rng: &'a mut Rng,
    scenario: &'a mut Scenario,
    /// The two standbys, in random order.
    one: Name,
    other: Name,
    /// When other faults may begin, if not at the end of the incident.
    calm_until: Option<Duration>,
}

impl Draft<'_> {
    /// Faults that begin together within a second after `at`, and last about `lasts` seconds.
    fn at<const N: usize>(&mut self, at: u64, lasts: u64, faults: [What; N]) {
        let at = Duration::from_secs(at) + millis(self.rng, 0..1_000);
        for what in faults {
            self.scenario.faults.push(Fault { at, lasts: Duration::from_secs(lasts) + millis(self.rng, 0..1_000), what });
        }
    }

    /// A fault `delay` milliseconds after the first transition `on` that follows second `from`.
    fn on(&mut self, from: u64, on: Transition, delay: u64, lasts: u64, what: What) {
        let (from, delay, lasts) = (Duration::from_secs(from), Duration::from_millis(delay), Duration::from_secs(lasts));
        self.scenario.ambushes.push(Ambush { from, on, delay, lasts, what });
    }

    fn standbys(&self) -> (Whom, Whom) {
        (Node(self.one), Node(self.other))
    }

    fn either<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }
}

fn store_rollback(d: &mut Draft<'_>) {
    d.scenario.setup.lease_guard = d.rng.bool();
    let kind = d.either(&[Rollback::Witnessed, Rollback::Witnessed, Rollback::Witnessed, Rollback::Blind]);
    let (backup, restore) = (30, d.rng.u64(75..120));
    let (at, lasts, what) = d.either(&[(restore, 0, What::StoreWiped(kind)), (backup, restore - backup, What::StoreRestored(kind))]);
    d.scenario.faults.push(Fault { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), what });
    if d.rng.bool() {
        d.at(1, 0, [What::Switchover]);
    }
    let change = d.either(&[What::Switchover, What::AgentEnds(Leader), What::MachineDies(Leader), What::CutReplication(Synchronous)]);
    d.at(backup + 1, restore - backup, [change]);
    let (blow, lasts) = (d.either(&[What::MachineDies(Leader), What::Isolated(Leader), What::SilentWatch(Leader)]), d.rng.u64(5..70));
    d.at(restore - 2, lasts, [blow]);
    let restore = Duration::from_secs(restore);
    d.calm_until = Some(if kind == Rollback::Blind { restore.saturating_sub(Duration::from_secs(10)) } else { restore + STALE });
}

fn loop_hangs(d: &mut Draft<'_>) {
    d.at(1, 60, [What::LoopHangs(A)]);
}

/// The answers to renewals are late, the agent freezes before it reads one, and the ttl shrinks.
fn slow_store(d: &mut Draft<'_>) {
    d.scenario.setup.watchdog = WatchdogMode::Automatic;
    let lasts = d.rng.u64(6..10);
    d.on(1, Transition::Renews, 0, lasts, What::AgentStalls(Actor));
    d.at(30, 30, [What::Configured(Change::Ttl(60))]);
    d.at(65, 40, [What::BadWeather(Leader, Plane::Store)]);
}

fn promotion_outlasts_the_lease(d: &mut Draft<'_>) {
    d.at(1, 90, [What::MachineDies(A)]);
    d.on(1, Transition::LockTaken, 0, 40, What::SlowPrePromote(Actor));
    d.on(1, Transition::LockTaken, 500, 60, What::CutFromStore(Actor));
}

fn restart_after_the_lease(d: &mut Draft<'_>) {
    d.at(1, 70, [What::CutFromStore(A), What::PostgresDies(A)]);
    d.at(55, 0, [What::Restart(A)]);
}

fn orphaned_backend(d: &mut Draft<'_>) {
    d.scenario.setup.lease_guard = d.rng.bool();
    d.at(1, 60, [What::PostmasterKilled(A)]);
    d.at(70, 50, [What::AgentDies(Leader), What::PostmasterKilled(Leader)]);
}

/// One standby lags, for so long that it may have left `/sync`. Then the others die.
fn only_a_lagging_standby_survives(d: &mut Draft<'_>) {
    let (lagging, other) = d.standbys();
    d.scenario.maximum_lag = d.either(&[4_000, 1 << 20, 1 << 20]);
    let at = d.either(&[20, 80, 80]);
    d.at(1, at + 60, [What::CutReplication(lagging)]);
    d.at(at, 60, [What::MachineDies(A)]);
    if d.rng.u8(0..4) > 0 {
        d.at(at, 60, [What::MachineDies(other)]);
    }
    if d.rng.u8(0..3) == 0 {
        d.at(at + 2, 70, [What::KeyDamaged(StoreKey::Sync)]);
    }
}

fn up_to_date_standby_leaves(d: &mut Draft<'_>) {
    // The first standby to connect, `b`, is usually the synchronous one.
    d.at(1, 45, [What::CutReplication(Node("c"))]);
    d.at(10, 35, [What::AgentEnds(Node("b"))]);
}

fn former_primary_has_a_long_tail(d: &mut Draft<'_>) {
    d.scenario.maximum_lag = 1 << 20;
    d.at(1, 130, [What::CutReplication(A)]);
    d.at(30, 45, [What::CutFromStore(A), What::CutFromPeers(A)]);
    let delay = d.rng.u64(2_000..8_000);
    d.on(30, Transition::Promoted, delay, 70, What::MachineDies(Actor));
}

/// Without a lease guard the primary outlives its agent. The successor fails before or after it has written `/history`.
fn unfenced_primary_returns(d: &mut Draft<'_>) {
    let (one, other) = d.standbys();
    d.scenario.setup.lease_guard = false;
    d.at(1, 90, [What::AgentDies(A), What::CutReplication(A)]);
    let delay = d.either(&[0, 3_000]);
    d.on(1, Transition::Promoted, delay, 90, What::AgentDies(Actor));
    d.at(45, 70, [What::CutFromStore(one), What::CutFromStore(other)]);
}

/// The agent of a node that may not lead still believes in maintenance mode, and its server was promoted by hand.
fn primary_promoted_by_hand_stays(d: &mut Draft<'_>) {
    let rogue = d.one;
    d.scenario.setup.tags.push((rogue, Tag::NoFailover));
    d.at(1, 30, [What::Paused]);
    d.at(20, 0, [What::PromotedByHand(Node(rogue))]);
    d.at(30, 25, [What::CutFromStore(Node(rogue))]);
    d.at(33, 30, [What::CutFromPeers(A)]);
    d.at(45, 20, [What::AgentEnds(A)]);
}

fn primary_cannot_be_stopped(d: &mut Draft<'_>) {
    d.scenario.setup.watchdog = WatchdogMode::Required;
    d.at(1, 10, [What::Unstoppable(A), What::Switchover]);
    d.at(40, 15, [What::Unstoppable(Leader), What::NoWatchdog(Leader)]);
    d.at(42, 0, [What::AgentDies(Leader)]);
}

/// Replication breaks before the switchover, or after its probe.
fn switchover_without_replication(d: &mut Draft<'_>) {
    let (candidate, _) = d.standbys();
    d.at(1, 30, [What::CutReplication(A)]);
    d.at(5, 0, [What::Switchover]);
    d.at(50, 0, [What::SwitchoverTo(candidate)]);
    d.on(50, Transition::StopBegun, 0, 30, What::CutReplication(Actor));
    d.at(100, 0, [What::Switchover]);
    d.at(95, 40, [What::TornReads(A), What::TornReads(Node("b")), What::TornReads(Node("c"))]);
}

/// The leader runs without the store. A member that it cannot reach has forgotten its promise, or never gave one.
fn failsafe_with_an_unreachable_member(d: &mut Draft<'_>) {
    (d.scenario.setup.failsafe, d.scenario.maximum_lag) = (true, 1 << 20);
    let (member, _) = d.standbys();
    d.at(50, 120, [What::CutFromStore(A)]);
    d.at(100, 70, [What::CutFromPeers(member)]);
    let (at, lasts) = d.either(&[(101, 0), (1, 100)]);
    d.at(at, lasts, [What::AgentDies(member)]);
}

/// A standby freezes between its verdict and the lock. Meanwhile the other one leads, commits and dies.
fn election_is_overtaken(d: &mut Draft<'_>) {
    d.scenario.count = 2;
    d.at(1, 130, [What::MachineDies(A)]);
    d.on(1, Transition::Polls, 0, 60, What::AgentStalls(Actor));
    d.on(1, Transition::Promoted, 5_000, 90, What::MachineDies(Actor));
}

fn standby_cannot_flush(d: &mut Draft<'_>) {
    let (stalled, _) = d.standbys();
    d.scenario.setup.tags.push((d.one, Tag::FailoverPriority(2)));
    d.at(1, 60, [What::DiskStalls(stalled)]);
    d.at(10, 60, [What::MachineDies(A)]);
}

/// The only standby with the last commits restarts, and reports an older position while it replays.
fn voter_restarts(d: &mut Draft<'_>) {
    let (lagging, restarted) = d.standbys();
    d.at(1, 80, [What::SlowReplay(restarted)]);
    let at = d.rng.u64(5..10);
    d.at(at, 70, [What::CutReplication(lagging)]);
    d.at(at + 2, 70, [What::MachineDies(A), What::PostgresDies(restarted)]);
}

fn synchronous_standby_is_copied_from_a_lagging_one(d: &mut Draft<'_>) {
    let (synchronous, source) = d.standbys();
    d.scenario.setup.tags.extend([(d.other, Tag::NoSync), (d.other, Tag::CloneFrom)]);
    d.scenario.maximum_lag = 1 << 20;
    d.at(1, 80, [What::DiskStalls(source)]);
    d.at(15, 70, [What::DataLost(synchronous), What::MachineDies(A), What::CutFromPeers(source)]);
}

/// The primary is alone. A standby returns while the checkpointer is busy, or while writes of `/sync` are late.
fn standby_returns_at_a_bad_moment(d: &mut Draft<'_>) {
    let (returning, other) = d.standbys();
    d.at(1, 30, [What::AgentEnds(returning)]);
    d.at(1, 110, [What::AgentEnds(other)]);
    let trouble = d.either(&[What::FastCheckpoint(A), What::LateSyncWrites(A)]);
    d.at(28, 70, [trouble]);
    d.at(65, 45, [What::NoStart(returning)]);
}

fn promotion_before_the_reload(d: &mut Draft<'_>) {
    let (one, other) = d.standbys();
    d.at(1, 30, [What::SlowReload(one), What::SlowReload(other)]);
    d.at(3, 0, [What::Switchover]);
}

/// The store never learns of the new timeline, so the next promotion uses its number again.
fn new_primary_dies_unseen(d: &mut Draft<'_>) {
    d.at(1, 130, [What::MachineDies(A)]);
    d.on(1, Transition::PromotionRequested, 0, 45, What::Isolated(Actor));
    let delay = d.rng.u64(0..2_000);
    d.on(1, Transition::Promoted, delay, 0, What::PostgresDies(Actor));
}

fn leader_restarts_without_a_member(d: &mut Draft<'_>) {
    let (absent, _) = d.standbys();
    d.at(1, 70, [What::MachineDies(absent)]);
    d.at(50, 2, [What::AgentDies(A)]);
}

/// The only candidate freezes between its election and the lock. Meanwhile the primary, which has outlived its agent, reacquires
/// the lock on the same timeline, commits without the candidate and dies.
fn former_leader_overtakes_an_election(d: &mut Draft<'_>) {
    d.scenario.setup.tags.extend([(d.other, Tag::NoFailover), (d.other, Tag::NoSync)]);
    d.scenario.maximum_lag = if d.scenario.mode == Mode::Async { 4_000 } else { 1 << 20 };
    d.scenario.setup.lease_guard = false;
    let ttl = d.scenario.ttl().as_secs();
    d.at(1, ttl + 6, [What::AgentDies(A)]);
    d.on(1, Transition::Polls, 0, ttl + 60, What::AgentStalls(Actor));
    d.on(1, Transition::Polls, 0, ttl + 70, What::CutReplication(Actor));
    d.at(ttl + 40, ttl + 40, [What::MachineDies(A)]);
}

/// Only a standby that has left `/sync` survives, and the key no longer says so.
fn sync_key_is_damaged_in_an_election(d: &mut Draft<'_>) {
    let (lagging, other) = d.standbys();
    d.scenario.maximum_lag = 1 << 20;
    d.at(1, 80, [What::CutReplication(lagging)]);
    d.at(25, 55, [What::MachineDies(A), What::MachineDies(other)]);
    d.at(27, 70, [What::KeyDamaged(StoreKey::Sync)]);
}

/// The WAL senders have timed out, so the primary knows its standbys only from their agents.
fn switchover_long_after_replication_broke(d: &mut Draft<'_>) {
    d.scenario.maximum_lag = 1 << 20;
    d.at(1, 100, [What::CutReplication(A)]);
    d.at(70, 0, [What::Switchover]);
}

/// The lock becomes free before health probes exclude the preferred standby, whose last WAL is only in memory.
fn lock_is_freed_while_a_standby_cannot_flush(d: &mut Draft<'_>) {
    let (stalled, _) = d.standbys();
    d.scenario.setup.tags.push((d.one, Tag::FailoverPriority(2)));
    d.at(1, 60, [What::Configured(Change::StartTimeout(0))]);
    d.at(20, 40, [What::DiskStalls(stalled)]);
    let blow = d.either(&[What::PostgresDies(A), What::Failover(stalled)]);
    d.at(23, 0, [blow]);
}

/// An agent misses the manual promotion of another standby, and later gives its own timeline the same ID.
fn timeline_collides_with_a_manual_promotion(d: &mut Draft<'_>) {
    let (promoted, unaware) = d.standbys();
    d.scenario.maximum_lag = 1 << 20;
    d.at(1, 100, [What::AgentDies(unaware)]);
    d.at(5, 30, [What::Paused]);
    d.at(20, 150, [What::CutReplication(promoted)]);
    d.at(22, 0, [What::PromotedByHand(promoted)]);
    d.at(55, 120, [What::CutFromStore(promoted), What::CutFromPeers(promoted)]);
    d.at(130, 0, [What::SwitchoverTo(unaware)]);
}
