//! The result, for people.

use std::fmt::Write;
use std::time::Duration;

use crate::requests::Rates;
use crate::{floor, measure, store};

/// What is compared: its name, how to read it from a result, and the ratio we aim at.
struct Line<M> {
    name: &'static str,
    unit: &'static str,
    value: fn(&M) -> f64,
    aim: Aim,
}

/// A store as the two stores are compared: what it does by itself, and what an idle agent needs with it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreResult {
    /// What it does by itself.
    pub(crate) nodes: store::Measured,
    /// What an idle agent uses with it.
    pub(crate) idle: measure::Usage,
}

#[derive(Clone, Copy)]
enum Aim {
    /// Ours over theirs is at most this.
    RatioAtMost(f64),
    /// Ours over theirs is at least this.
    RatioAtLeast(f64),
    /// Ours is below this, whatever theirs is.
    Below(f64),
    /// None was set.
    Open,
}

const GAP: &str = "switchover: no writes for";
const GAP_TO_PATRONI: Aim = Aim::RatioAtMost(1.0 / 3.0);
const GAP_TO_FLOOR: Aim = Aim::RatioAtMost(1.5);
const HOLD_TO_FLOOR: Aim = Aim::RatioAtMost(1.5);

const AGENTS: [Line<measure::Measured>; 4] = [
    Line { name: "empty machines to two streaming replicas", unit: "ms", value: |m| millis(m.start), aim: Aim::RatioAtMost(0.35) },
    Line { name: "idle leader, guard included: resident memory", unit: "MiB", value: |m| m.leader.memory, aim: Aim::RatioAtMost(0.35) },
    Line {
        name: "idle leader, guard included: processor",
        unit: "ms/min",
        value: |m| m.leader.processor * 60.0,
        aim: Aim::RatioAtMost(1.0),
    },
    Line { name: GAP, unit: "ms", value: |m| millis(m.switchover), aim: GAP_TO_PATRONI },
];

const STRESS: [Line<measure::Stress>; 3] = [
    Line { name: "postmaster killed: no writes for", unit: "ms", value: |m| millis(m.postmaster), aim: Aim::RatioAtMost(0.25) },
    Line { name: "node died: writes again after its lock expired", unit: "ms", value: |m| millis(m.node), aim: Aim::Below(1000.0) },
    Line { name: "GET /primary", unit: "req/s", value: |m| m.requests, aim: Aim::RatioAtLeast(20.0) },
];

const STORES: [Line<StoreResult>; 6] = [
    Line { name: "put by one client, median", unit: "ms", value: |m| millis(m.nodes.median), aim: Aim::Open },
    Line { name: "put by one client, 99 of 100", unit: "ms", value: |m| millis(m.nodes.slowest), aim: Aim::Open },
    Line { name: "puts by 16 clients", unit: "/s", value: |m| m.nodes.throughput, aim: Aim::Open },
    Line { name: "leader killed: no puts for", unit: "ms", value: |m| millis(m.nodes.election), aim: Aim::Open },
    Line { name: "our agent with it, idle: resident memory", unit: "MiB", value: |m| m.idle.memory, aim: Aim::Open },
    Line { name: "our agent with it, idle: processor", unit: "ms/s", value: |m| m.idle.processor, aim: Aim::Open },
];

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// The agents beside each other, and ours beside the floor.
pub(crate) fn agents(ours: &measure::Measured, theirs: &measure::Measured, floor: &floor::Measured, version: &str) -> String {
    let stress = ours.stress.zip(theirs.stress).map(|(ours, theirs)| rows(&STRESS, [&ours, &theirs]));
    [
        header(["Quorate", version]),
        rows(&AGENTS, [ours, theirs]),
        stress.unwrap_or_default(),
        beside_floor(ours.switchover, &floor.switchover),
        times("empty machines to two replicas (floor: to one)", [ours.start, floor.first_replica], Aim::Open),
    ]
    .concat()
}

/// The write gaps under load.
pub(crate) fn loaded(ours: Duration, theirs: Duration, floor: &floor::Switchover, version: &str) -> String {
    [header(["Quorate", version]), times(GAP, [ours, theirs], GAP_TO_PATRONI), beside_floor(ours, floor)].concat()
}

/// The median hold in each replication mode, beside the hold by hand.
pub(crate) fn holds(modes: &[(&str, Duration)], loaded: Duration) -> String {
    let mut out = header(["Quorate", "floor"]);
    for (mode, hold) in modes {
        out += &times(&format!("{mode}: median hold to hold by hand"), [*hold, loaded], HOLD_TO_FLOOR);
    }
    out
}

fn beside_floor(gap: Duration, floor: &floor::Switchover) -> String {
    let phase = |name: &str, took: Duration| format!("{name:<48} {:>6} {:>12} {:>14.1}\n", "ms", "", millis(took));
    [
        "\n".to_owned(),
        header(["Quorate", "floor"]),
        times(GAP, [gap, floor.gap], GAP_TO_FLOOR),
        phase("  of which stop", floor.stop),
        phase("  of which promotion", floor.promotion),
    ]
    .concat()
}

/// The stores beside each other.
pub(crate) fn stores(embedded: &StoreResult, etcd: &StoreResult) -> String {
    header(["embedded", "etcd"]) + &rows(&STORES, [embedded, etcd])
}

/// What idle agents ask of their stores, beside each other. Ours may ask for `allowed` more in a minute and member: the leader looks once in each of its
/// loops whether the lock is really its own.
pub(crate) fn requests(rates: &[Rates], version: &str, allowed: f64) -> String {
    let mut out = String::new();
    let _ = writeln!(out, "{:<24} {:>12} {:>14} {:>8}  aim", "requests/min and member", "Quorate", version, "more");
    for Rates { store, ours, theirs } in rates {
        let more = ours - theirs;
        let aim = verdict(more <= allowed, &format!("≤ {allowed:.0} more"));
        let _ = writeln!(out, "{:<24} {ours:>12.1} {theirs:>14.1} {more:>8.1}  {aim}", store.name());
    }
    out
}

fn header([first, second]: [&str; 2]) -> String {
    format!("{:<48} {:>6} {first:>12} {second:>14} {:>8}  aim\n", "", "", "ratio")
}

fn rows<M>(lines: &[Line<M>], measured: [&M; 2]) -> String {
    lines.iter().map(|line| row(line.name, line.unit, measured.map(line.value), line.aim)).collect()
}

fn times(name: &str, measured: [Duration; 2], aim: Aim) -> String {
    row(name, "ms", measured.map(millis), aim)
}

/// One thing that was measured, with the ratio of the first to the second and whether it is what we aim at.
fn row(name: &str, unit: &str, [first, second]: [f64; 2], aim: Aim) -> String {
    let ratio = first / second;
    let aim = match aim {
        Aim::RatioAtMost(limit) => verdict(ratio <= limit, &format!("ratio ≤ {limit:.2}")),
        Aim::RatioAtLeast(limit) => verdict(ratio >= limit, &format!("ratio ≥ {limit:.0}")),
        Aim::Below(limit) => verdict(first < limit, &format!("< {limit:.0} {unit}")),
        Aim::Open => String::new(),
    };
    let text = format!("{name:<48} {unit:>6} {first:>12.1} {second:>14.1} {ratio:>8.3}  {aim}");
    format!("{}\n", text.trim_end())
}

pub(crate) fn verdict(reached: bool, aim: &str) -> String {
    format!("{aim}: {}", if reached { "reached" } else { "missed" })
}
