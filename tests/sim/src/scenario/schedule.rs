//! Generates the fault schedule for a seed.

use std::time::Duration;

use fastrand::Rng;
use ha_engine::admin::Phase;

use super::changes::{Change, StoreKey};
use super::faults::{Fault, FaultKind, Target, TestWrites, millis};
use super::setup::Tag;
use super::trigger::{TRANSITIONS, Transition, Trigger};
use super::{Scenario, incidents};
use crate::Name;
use crate::model::checkpointer::Load;
use crate::model::consumer::ConsumerKind;
use crate::model::network::PLANES;

/// Adds the faults to `scenario`: its seed's [incident](incidents), then faults at random times and at transitions.
pub(crate) fn schedule(rng: &mut Rng, scenario: &mut Scenario) {
    let begin = add_operation(rng, scenario).unwrap_or_else(|| incidents::add(rng, scenario));
    let begin = add_stray(rng, scenario, begin);
    let nodes = scenario.names();
    for fault in random_faults(rng, nodes, scenario.span) {
        let at = begin + fault.at;
        let on = TRANSITIONS[rng.usize(..TRANSITIONS.len())];
        scenario.triggers.extend((0..rng.u8(0..3)).map(|_| trigger(rng, nodes, at, on)));
        scenario.faults.push(Fault { at, ..fault });
    }
    add_health_faults(rng, scenario, begin);
    add_slow_checkpoints(rng, scenario, begin);
    add_slow_store(rng, scenario, begin);
    scenario.faults.sort_by_key(|fault| fault.at);
}

/// Three seeds in 32, which have no incident, begin with an upgrade or a restore and with faults in its phases. Returns the time from
/// which other faults may begin.
fn add_operation(rng: &mut Rng, scenario: &mut Scenario) -> Option<Duration> {
    use Phase::{Committed, Confirmed, Converting, Finishing, Installing, Preparing, RolledBack, Starting, Stopping};

    let kind = match scenario.seed % 32 {
        27 | 30 => FaultKind::Upgrade,
        31 => FaultKind::Restore,
        _ => return None,
    };
    // A standby cluster refuses operations, and the model has no hook that switches the archive.
    scenario.setup.standby = false;
    scenario.setup.tags.retain(|(_, tag)| !matches!(tag, Tag::NoStream));
    scenario.faults.push(Fault { at: millis(rng, 1_000..11_000), lasts: Duration::ZERO, kind });
    for _ in 0..rng.u8(1..5) {
        let phase = rng.choice([Preparing, Confirmed, Stopping, Converting, Installing, Committed, Starting, Finishing, RolledBack])?;
        scenario.triggers.push(trigger(rng, scenario.names(), Duration::ZERO, Transition::Operation(phase)));
    }
    Some(Duration::from_secs(180))
}

/// Randomly adds a mistaken promotion of a standby, followed by a leader change. Returns the time from which other faults may begin.
fn add_stray(rng: &mut Rng, scenario: &mut Scenario, begin: Duration) -> Duration {
    // A stray standby matters most where no setting repairs it.
    let quarters = if scenario.use_pg_rewind || scenario.reinitializes { 1 } else { 3 };
    if rng.u8(0..4) >= quarters {
        return begin;
    }
    let comes_first = rng.bool();
    let [stray, candidate] = [(); 2].map(|()| Target::Node(scenario.names()[rng.usize(..scenario.nodes)]));
    let mut at = begin + if comes_first { millis(rng, 1_000..20_000) } else { scenario.span.mul_f64(rng.f64() / 2.0) };
    if rng.bool() {
        scenario.faults.push(Fault { at, lasts: millis(rng, 15_000..30_000), kind: FaultKind::Paused });
        at += Duration::from_secs(12);
    }
    let writes = [TestWrites::None, TestWrites::Few, TestWrites::Bulk][rng.usize(..3)];
    let kind = FaultKind::PromotedByMistake(if rng.bool() { stray } else { Target::Replica }, writes);
    scenario.faults.push(Fault { at, lasts: Duration::ZERO, kind });
    let kind = match rng.u8(0..8) {
        0..3 => FaultKind::Switchover,
        3 => FaultKind::SwitchoverTo(candidate),
        4 => FaultKind::Failover(candidate),
        5 => FaultKind::AgentEnds(Target::Leader),
        _ => FaultKind::MachineDies(Target::Leader),
    };
    at += millis(rng, 5_000..50_000);
    scenario.faults.push(Fault { at, lasts: millis(rng, 30_000..80_000), kind });
    if comes_first { at + scenario.ttl() } else { begin }
}

/// Adds faults to half of the histories that leave a server running but unable to serve.
fn add_health_faults(rng: &mut Rng, scenario: &mut Scenario, begin: Duration) {
    let count = if rng.bool() { rng.u8(1..5) } else { 0 };
    for _ in 0..count {
        let (at, lasts) = (begin + scenario.span.mul_f64(rng.f64()), millis(rng, 5_000..70_000));
        let victim = target(rng, scenario.names());
        let (on, kind) = match rng.u8(0..7) {
            0 | 1 => (None, FaultKind::PostgresHangs(victim)),
            2 => (None, FaultKind::PostmasterHangs(victim)),
            3 => (None, FaultKind::Overloaded(victim)),
            4 => (Some(Transition::LockTaken), FaultKind::PromotionRejected(Target::Actor)),
            5 => (Some(Transition::LockTaken), FaultKind::PromotionStalls(Target::Actor)),
            _ => (Some(Transition::StopBegun), FaultKind::ShutdownStalls(Target::Actor)),
        };
        match on {
            Some(on) => scenario.triggers.push(Trigger { from: at, on, delay: Duration::ZERO, lasts, kind }),
            None => scenario.faults.push(Fault { at, lasts, kind }),
        }
    }
}

/// Makes most servers large for some minutes in a third of the histories, and adds an event that needs a checkpoint.
fn add_slow_checkpoints(rng: &mut Rng, scenario: &mut Scenario, begin: Duration) {
    if rng.u8(0..3) > 0 {
        return;
    }
    // An upgrade or a restore comes first in its history.
    let at = if scenario.has_operation() { Duration::ZERO } else { begin + scenario.span.mul_f64(rng.f64() / 2.0) };
    let lasts = millis(rng, 90_000..240_000);
    for node in scenario.names() {
        if let Some(load) = rng.choice([None, Some(Load::Light), Some(Load::Light), Some(Load::Heavy)]).flatten() {
            scenario.faults.push(Fault { at, lasts, kind: FaultKind::SlowCheckpoints(Target::Node(node), load) });
        }
    }
    let kind = match rng.u8(0..5) {
        0 | 1 => FaultKind::AgentEnds(Target::Leader),
        2 => FaultKind::Switchover,
        3 => FaultKind::Restart(Target::Leader),
        _ => FaultKind::MachineDies(Target::Leader),
    };
    let at = at.max(begin) + millis(rng, 1_000..20_000);
    scenario.faults.push(Fault { at, lasts: millis(rng, 30_000..150_000), kind });
    // Another fault strikes during the shutdown checkpoint, or during the successor's first checkpoint.
    for on in [Transition::StopBegun, Transition::Promoted] {
        let delay = millis(rng, 0..20_000);
        scenario.triggers.push(Trigger { delay, ..trigger(rng, scenario.names(), at, on) });
    }
}

/// Delays the store's writes for a while in a quarter of the histories.
fn add_slow_store(rng: &mut Rng, scenario: &mut Scenario, begin: Duration) {
    if rng.u8(0..4) == 0 {
        let at = begin + scenario.span.mul_f64(rng.f64());
        scenario.faults.push(Fault { at, lasts: millis(rng, 20_000..120_000), kind: FaultKind::StoreSlow(rng.u32(1..=2)) });
    }
}

/// Adds what reads WAL and can fall behind: a repository to the backups of `init`'s settings and of half of the others, and in one of
/// eight histories each, a logical consumer, a query that blocks replay, and a standby whose WAL is removed.
pub(crate) fn add_wal_readers(rng: &mut Rng, scenario: &mut Scenario) {
    // The model of an upgrade or a restore has no stanza and no slots, and a standby cluster has no primary.
    if scenario.has_operation() || scenario.setup.standby {
        return;
    }
    let (nodes, span) = (scenario.names(), scenario.span);
    let begin = scenario.faults.last().map_or(Duration::ZERO, |last| last.at.saturating_sub(span));
    let node = |rng: &mut Rng| Target::Node(nodes[rng.usize(..nodes.len())]);
    let mut lagging = Vec::new();
    if scenario.setup.backups && (scenario.is_from_init || rng.bool()) {
        scenario.setup.repository = true;
        lagging.extend([FaultKind::CutFromRepository(Target::Leader), FaultKind::SlowArchiver(target(rng, nodes))]);
    }
    match rng.u8(0..8) {
        0 => {
            scenario.setup.consumer = rng.choice([ConsumerKind::Plain, ConsumerKind::Failover]);
            lagging.push(FaultKind::ConsumerStalls);
        }
        1 => lagging.extend([FaultKind::QueryBlocksReplay(Target::Replica), FaultKind::QueryBlocksReplay(node(rng))]),
        2 => {
            scenario.setup.replaces_stale_data = true;
            let at = begin + span.mul_f64(rng.f64());
            scenario.faults.push(Fault { at, lasts: millis(rng, 10_000..30_000), kind: FaultKind::CutReplication(node(rng)) });
            scenario.faults.push(Fault {
                at: at + millis(rng, 2_000..10_000),
                lasts: Duration::ZERO,
                kind: FaultKind::WalRemoved(Target::Leader),
            });
        }
        3 => lagging.extend([FaultKind::SettingRejected(node(rng)), FaultKind::EngineDropped(target(rng, nodes))]),
        _ => {}
    }
    for kind in lagging {
        let at = begin + span.mul_f64(rng.f64());
        scenario.faults.push(Fault { at, lasts: millis(rng, 10_000..80_000), kind });
        let change = rng.choice([FaultKind::Switchover, FaultKind::AgentEnds(Target::Leader), FaultKind::MachineDies(Target::Leader)]);
        scenario.faults.extend(change.map(|kind| Fault { at: at + millis(rng, 0..20_000), lasts: millis(rng, 5_000..50_000), kind }));
    }
    scenario.faults.sort_by_key(|fault| fault.at);
}

/// Draws a fault that the next transition `on` after `from` triggers.
fn trigger(rng: &mut Rng, nodes: &[Name], from: Duration, on: Transition) -> Trigger {
    let victim = if rng.u8(0..3) > 0 { Target::Actor } else { target(rng, nodes) };
    Trigger {
        from,
        on,
        delay: if rng.bool() { Duration::ZERO } else { millis(rng, 0..400) },
        lasts: if rng.bool() { millis(rng, 100..10_000) } else { millis(rng, 30_000..60_000) },
        kind: fault(rng, victim),
    }
}

/// Draws faults and operator actions at random times.
fn random_faults(rng: &mut Rng, nodes: &[Name], span: Duration) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut at = Duration::from_secs(1);
    while at < span {
        let lasts = match rng.u8(0..4) {
            0 => Duration::from_millis(rng.u64(100..3_000)),
            1 | 2 => Duration::from_millis(rng.u64(3_000..25_000)),
            _ => Duration::from_millis(rng.u64(25_000..70_000)),
        };
        let victim = target(rng, nodes);
        let kind = if rng.u8(0..10) < 7 { fault(rng, victim) } else { operator_action(rng, nodes) };
        if let FaultKind::SwitchoverTo(candidate) = kind
            && rng.bool()
        {
            // The candidate stops streaming shortly before, or during the switchover.
            let at = (at + millis(rng, 0..3_000)).saturating_sub(Duration::from_secs(2));
            faults.push(Fault { at, lasts, kind: FaultKind::CutReplication(candidate) });
        }
        if kind == FaultKind::Paused {
            // Actions begun before maintenance mode may continue for a while, so only a long pause exposes unrequested actions.
            let least = Duration::from_secs(if rng.bool() { 40 } else { 130 });
            maintenance(rng, nodes, at, lasts + least, &mut faults);
        } else {
            faults.push(Fault { at, lasts, kind });
        }
        // Some faults overlap, and others leave the cluster time to recover.
        at += match rng.u8(0..3) {
            0 => Duration::from_millis(rng.u64(0..1_500)),
            1 => Duration::from_millis(rng.u64(1_500..20_000)),
            _ => Duration::from_millis(rng.u64(20_000..60_000)),
        };
    }
    let lost = if rng.u8(0..6) == 0 { loss(rng, nodes, &faults) } else { None };
    faults.extend(lost);
    faults.sort_by_key(|fault| fault.at);
    faults
}

/// Draws the loss of a node's data shortly before one of `faults`.
fn loss(rng: &mut Rng, nodes: &[Name], faults: &[Fault]) -> Option<Fault> {
    let next = rng.choice(faults)?.at;
    let target = if rng.bool() { Target::Synchronous } else { Target::Node(nodes[rng.usize(..nodes.len())]) };
    let at = next.saturating_sub(Duration::from_millis(rng.u64(0..12_000)));
    Some(Fault { at, lasts: Duration::from_millis(100), kind: FaultKind::DataLost(target) })
}

fn target(rng: &mut Rng, nodes: &[Name]) -> Target {
    if rng.bool() { Target::Leader } else { Target::Node(nodes[rng.usize(..nodes.len())]) }
}

/// Draws a random fault.
fn fault(rng: &mut Rng, target: Target) -> FaultKind {
    match rng.u8(0..37) {
        34 => FaultKind::FastCheckpoint(target),
        35 => FaultKind::SlowReplay(target),
        36 => FaultKind::LateSyncWrites(target),
        26 => FaultKind::SilentWatch(target),
        27 | 28 => FaultKind::PostmasterKilled(target),
        29 => FaultKind::Unstoppable(target),
        30 => FaultKind::LoopHangs(target),
        31 => FaultKind::SlowPrePromote(target),
        32 => FaultKind::TornReads(target),
        33 => FaultKind::SlowReload(target),
        0 | 1 => FaultKind::CutFromStore(target),
        2 => FaultKind::OneWayStoreCut(target, rng.bool()),
        3 => FaultKind::CutFromPeers(target),
        4 | 5 => FaultKind::CutReplication(target),
        6 | 7 => FaultKind::Isolated(target),
        8 => FaultKind::OnlyStore(target),
        9 => FaultKind::StoreSilent,
        10 => FaultKind::StoreRefuses,
        11 => FaultKind::FlakyNetwork(target, PLANES[rng.usize(..PLANES.len())]),
        12 | 13 => FaultKind::AgentStalls(target),
        14 => FaultKind::AgentDies(target),
        15 => FaultKind::AgentEnds(target),
        16 => FaultKind::PostgresDies(target),
        17 | 18 => FaultKind::MachineDies(target),
        19 => FaultKind::MachineSleeps(target),
        20 => FaultKind::DiskStalls(target),
        21 => FaultKind::SlowStart(target),
        22 => FaultKind::SlowStop(target),
        23 => FaultKind::NoStart(target),
        24 => FaultKind::ClockJumps(target, rng.i64(-7_200..=7_200)),
        _ => FaultKind::NoWatchdog(target),
    }
}

/// Draws a random operator action.
fn operator_action(rng: &mut Rng, nodes: &[Name]) -> FaultKind {
    let target = target(rng, nodes);
    match rng.u8(0..15) {
        13 | 14 => FaultKind::SwitchoverTo(Target::Node(nodes[rng.usize(..nodes.len())])),
        12 => FaultKind::ClusterPromoted,
        0 | 1 => FaultKind::Switchover,
        2 => FaultKind::Restart(target),
        3 | 4 => FaultKind::Reinitialize(target),
        5 | 6 => FaultKind::Paused,
        7 | 8 => FaultKind::Configured(Change::random(rng)),
        9 => FaultKind::KeyDamaged(StoreKey::random(rng)),
        10 => FaultKind::KeyDeleted(StoreKey::random(rng)),
        _ => FaultKind::Restart(Target::Leader),
    }
}

/// Adds a period of maintenance mode, with random manual promotions and stops in it.
fn maintenance(rng: &mut Rng, nodes: &[Name], at: Duration, lasts: Duration, faults: &mut Vec<Fault>) {
    faults.push(Fault { at, lasts, kind: FaultKind::Paused });
    let length = u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX);
    for _ in 0..rng.u8(0..3) {
        let kind = if rng.bool() { FaultKind::PromotedByHand(target(rng, nodes)) } else { FaultKind::StoppedByHand(target(rng, nodes)) };
        let after = Duration::from_millis(rng.u64(length / 4..length));
        faults.push(Fault { at: at + after, lasts: Duration::from_millis(100), kind });
    }
}
