//! Which faults a seed draws.

use std::time::Duration;

use fastrand::Rng;
use ha_engine::operation::Phase;

use super::ambush::{Ambush, TRANSITIONS, Transition};
use super::changes::{Change, StoreKey};
use super::faults::{Fault, TestWrites, What, Whom, millis};
use super::setup::Tag;
use super::{Scenario, incidents};
use crate::Name;
use crate::model::network::PLANES;

/// Gives `scenario` its faults: the [incident](incidents) that its seed stands for, then faults at random times and in transitions.
pub(crate) fn schedule(rng: &mut Rng, scenario: &mut Scenario) {
    let begin = add_operation(rng, scenario).unwrap_or_else(|| incidents::add(rng, scenario));
    let begin = add_stray(rng, scenario, begin);
    let nodes = scenario.names();
    for fault in random_faults(rng, nodes, scenario.span) {
        let at = begin + fault.at;
        let on = TRANSITIONS[rng.usize(..TRANSITIONS.len())];
        scenario.ambushes.extend((0..rng.u8(0..3)).map(|_| ambush(rng, nodes, at, on)));
        scenario.faults.push(Fault { at, ..fault });
    }
    add_sickness(rng, scenario, begin);
    scenario.faults.sort_by_key(|fault| fault.at);
}

/// Three seeds in 32, which have no incident, begin with an upgrade or a restore and with faults in its phases. Returns when other faults
/// may begin.
fn add_operation(rng: &mut Rng, scenario: &mut Scenario) -> Option<Duration> {
    use Phase::{Committed, Confirmed, Converting, Finishing, Installing, Preparing, RolledBack, Starting, Stopping};

    let what = match scenario.seed % 32 {
        27 | 30 => What::Upgrade,
        31 => What::Restore,
        _ => return None,
    };
    // A standby cluster refuses operations, and the model has no hook that switches the archive.
    scenario.setup.standby = false;
    scenario.setup.tags.retain(|(_, tag)| !matches!(tag, Tag::NoStream));
    scenario.faults.push(Fault { at: millis(rng, 1_000..11_000), lasts: Duration::ZERO, what });
    for _ in 0..rng.u8(1..5) {
        let phase = rng.choice([Preparing, Confirmed, Stopping, Converting, Installing, Committed, Starting, Finishing, RolledBack])?;
        scenario.ambushes.push(ambush(rng, scenario.names(), Duration::ZERO, Transition::Operation(phase)));
    }
    Some(Duration::from_secs(180))
}

/// A standby may be promoted by mistake, and some time later the leader changes. Returns when other faults may begin.
fn add_stray(rng: &mut Rng, scenario: &mut Scenario, begin: Duration) -> Duration {
    // Such a standby matters most where nothing repairs it.
    let quarters = if scenario.use_pg_rewind || scenario.reinitializes { 1 } else { 3 };
    if rng.u8(0..4) >= quarters {
        return begin;
    }
    let comes_first = rng.bool();
    let [stray, candidate] = [(); 2].map(|()| Whom::Node(scenario.names()[rng.usize(..scenario.nodes)]));
    let mut at = begin + if comes_first { millis(rng, 1_000..20_000) } else { scenario.span.mul_f64(rng.f64() / 2.0) };
    if rng.bool() {
        scenario.faults.push(Fault { at, lasts: millis(rng, 15_000..30_000), what: What::Paused });
        at += Duration::from_secs(12);
    }
    let writes = [TestWrites::None, TestWrites::Few, TestWrites::Bulk][rng.usize(..3)];
    let what = What::PromotedByMistake(if rng.bool() { stray } else { Whom::Replica }, writes);
    scenario.faults.push(Fault { at, lasts: Duration::ZERO, what });
    let what = match rng.u8(0..8) {
        0..3 => What::Switchover,
        3 => What::SwitchoverTo(candidate),
        4 => What::Failover(candidate),
        5 => What::AgentEnds(Whom::Leader),
        _ => What::MachineDies(Whom::Leader),
    };
    at += millis(rng, 5_000..50_000);
    scenario.faults.push(Fault { at, lasts: millis(rng, 30_000..80_000), what });
    if comes_first { at + scenario.ttl() } else { begin }
}

/// Gives half of the histories servers that run and cannot serve.
fn add_sickness(rng: &mut Rng, scenario: &mut Scenario, begin: Duration) {
    let count = if rng.bool() { rng.u8(1..5) } else { 0 };
    for _ in 0..count {
        let (at, lasts) = (begin + scenario.span.mul_f64(rng.f64()), millis(rng, 5_000..70_000));
        let victim = whom(rng, scenario.names());
        let (on, what) = match rng.u8(0..7) {
            0 | 1 => (None, What::PostgresHangs(victim)),
            2 => (None, What::PostmasterHangs(victim)),
            3 => (None, What::Overloaded(victim)),
            4 => (Some(Transition::LockTaken), What::PromotionRejected(Whom::Actor)),
            5 => (Some(Transition::LockTaken), What::PromotionStalls(Whom::Actor)),
            _ => (Some(Transition::StopBegun), What::ShutdownStalls(Whom::Actor)),
        };
        match on {
            Some(on) => scenario.ambushes.push(Ambush { from: at, on, delay: Duration::ZERO, lasts, what }),
            None => scenario.faults.push(Fault { at, lasts, what }),
        }
    }
}

/// A fault for the next transition `on` after `from`.
fn ambush(rng: &mut Rng, nodes: &[Name], from: Duration, on: Transition) -> Ambush {
    let victim = if rng.u8(0..3) > 0 { Whom::Actor } else { whom(rng, nodes) };
    Ambush {
        from,
        on,
        delay: if rng.bool() { Duration::ZERO } else { millis(rng, 0..400) },
        lasts: if rng.bool() { millis(rng, 100..10_000) } else { millis(rng, 30_000..60_000) },
        what: fault(rng, victim),
    }
}

/// Faults and operators' acts at random times.
fn random_faults(rng: &mut Rng, nodes: &[Name], span: Duration) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut at = Duration::from_secs(1);
    while at < span {
        let lasts = match rng.u8(0..4) {
            0 => Duration::from_millis(rng.u64(100..3_000)),
            1 | 2 => Duration::from_millis(rng.u64(3_000..25_000)),
            _ => Duration::from_millis(rng.u64(25_000..70_000)),
        };
        let victim = whom(rng, nodes);
        let what = if rng.u8(0..10) < 7 { fault(rng, victim) } else { act(rng, nodes) };
        if let What::SwitchoverTo(candidate) = what
            && rng.bool()
        {
            // The candidate stops streaming shortly before, or during the switchover.
            let at = (at + millis(rng, 0..3_000)).saturating_sub(Duration::from_secs(2));
            faults.push(Fault { at, lasts, what: What::CutReplication(candidate) });
        }
        if what == What::Paused {
            // What was begun before it may go on for a while: only a long one shows what agents do unasked.
            let least = Duration::from_secs(if rng.bool() { 40 } else { 130 });
            maintenance(rng, nodes, at, lasts + least, &mut faults);
        } else {
            faults.push(Fault { at, lasts, what });
        }
        // Some come together, others leave the cluster time to recover.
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

/// A node loses its data, and a moment later something else goes wrong.
fn loss(rng: &mut Rng, nodes: &[Name], faults: &[Fault]) -> Option<Fault> {
    let next = rng.choice(faults)?.at;
    let whom = if rng.bool() { Whom::Synchronous } else { Whom::Node(nodes[rng.usize(..nodes.len())]) };
    let at = next.saturating_sub(Duration::from_millis(rng.u64(0..12_000)));
    Some(Fault { at, lasts: Duration::from_millis(100), what: What::DataLost(whom) })
}

fn whom(rng: &mut Rng, nodes: &[Name]) -> Whom {
    if rng.bool() { Whom::Leader } else { Whom::Node(nodes[rng.usize(..nodes.len())]) }
}

/// Something goes wrong.
fn fault(rng: &mut Rng, whom: Whom) -> What {
    match rng.u8(0..37) {
        34 => What::FastCheckpoint(whom),
        35 => What::SlowReplay(whom),
        36 => What::LateSyncWrites(whom),
        26 => What::SilentWatch(whom),
        27 | 28 => What::PostmasterKilled(whom),
        29 => What::Unstoppable(whom),
        30 => What::LoopHangs(whom),
        31 => What::SlowPrePromote(whom),
        32 => What::TornReads(whom),
        33 => What::SlowReload(whom),
        0 | 1 => What::CutFromStore(whom),
        2 => What::DeafToStore(whom, rng.bool()),
        3 => What::CutFromPeers(whom),
        4 | 5 => What::CutReplication(whom),
        6 | 7 => What::Isolated(whom),
        8 => What::OnlyStore(whom),
        9 => What::StoreSilent,
        10 => What::StoreRefuses,
        11 => What::BadWeather(whom, PLANES[rng.usize(..PLANES.len())]),
        12 | 13 => What::AgentStalls(whom),
        14 => What::AgentDies(whom),
        15 => What::AgentEnds(whom),
        16 => What::PostgresDies(whom),
        17 | 18 => What::MachineDies(whom),
        19 => What::MachineSleeps(whom),
        20 => What::DiskStalls(whom),
        21 => What::SlowStart(whom),
        22 => What::SlowStop(whom),
        23 => What::NoStart(whom),
        24 => What::ClockJumps(whom, rng.i64(-7_200..=7_200)),
        _ => What::NoWatchdog(whom),
    }
}

/// An operator does something.
fn act(rng: &mut Rng, nodes: &[Name]) -> What {
    let whom = whom(rng, nodes);
    match rng.u8(0..15) {
        13 | 14 => What::SwitchoverTo(Whom::Node(nodes[rng.usize(..nodes.len())])),
        12 => What::ClusterPromoted,
        0 | 1 => What::Switchover,
        2 => What::Restart(whom),
        3 | 4 => What::Reinitialize(whom),
        5 | 6 => What::Paused,
        7 | 8 => What::Configured(Change::random(rng)),
        9 => What::KeyDamaged(StoreKey::random(rng)),
        10 => What::KeyDeleted(StoreKey::random(rng)),
        _ => What::Restart(Whom::Leader),
    }
}

/// Maintenance mode, and what people do by hand meanwhile.
fn maintenance(rng: &mut Rng, nodes: &[Name], at: Duration, lasts: Duration, faults: &mut Vec<Fault>) {
    faults.push(Fault { at, lasts, what: What::Paused });
    let length = u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX);
    for _ in 0..rng.u8(0..3) {
        let what = if rng.bool() { What::PromotedByHand(whom(rng, nodes)) } else { What::StoppedByHand(whom(rng, nodes)) };
        let after = Duration::from_millis(rng.u64(length / 4..length));
        faults.push(Fault { at: at + after, lasts: Duration::from_millis(100), what });
    }
}
