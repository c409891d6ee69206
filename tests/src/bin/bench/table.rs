//! Formats the benchmark results as tables.

use std::fmt::Write;
use std::time::Duration;

use crate::requests::Rates;
use crate::{floor, measure, store};

/// One table row: the metric's name and unit, how to extract it from a result, and its target.
struct Line<M> {
    name: &'static str,
    unit: &'static str,
    value: fn(&M) -> f64,
    target: Target,
}

/// The results for one store: its own performance, and the resource usage of an idle agent on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreResult {
    /// The store's performance without agents.
    pub(crate) nodes: store::Measured,
    /// The resource usage of an idle agent on this store.
    pub(crate) idle: measure::Usage,
}

#[derive(Clone, Copy)]
enum Target {
    /// The ratio of Quorate's value to the reference must be at most this.
    RatioAtMost(f64),
    /// The ratio of Quorate's value to the reference must be at least this.
    RatioAtLeast(f64),
    /// Quorate's value must be below this, regardless of the reference.
    Below(f64),
    /// There is no target.
    Unset,
}

const GAP: &str = "switchover: no writes for";
const GAP_TO_PATRONI: Target = Target::RatioAtMost(1.0 / 3.0);
const GAP_TO_FLOOR: Target = Target::RatioAtMost(1.5);
const HOLD_TO_FLOOR: Target = Target::RatioAtMost(1.5);

const AGENTS: [Line<measure::Measured>; 4] = [
    Line { name: "empty machines to two streaming replicas", unit: "ms", value: |m| millis(m.start), target: Target::RatioAtMost(0.35) },
    Line {
        name: "idle leader, guard included: resident memory",
        unit: "MiB",
        value: |m| m.leader.memory,
        target: Target::RatioAtMost(0.35),
    },
    Line {
        name: "idle leader, guard included: processor",
        unit: "ms/min",
        value: |m| m.leader.processor * 60.0,
        target: Target::RatioAtMost(1.0),
    },
    Line { name: GAP, unit: "ms", value: |m| millis(m.switchover), target: GAP_TO_PATRONI },
];

const STRESS: [Line<measure::Stress>; 3] = [
    Line { name: "postmaster killed: no writes for", unit: "ms", value: |m| millis(m.postmaster), target: Target::RatioAtMost(0.25) },
    Line { name: "node died: writes again after its lock expired", unit: "ms", value: |m| millis(m.node), target: Target::Below(1000.0) },
    Line { name: "GET /primary", unit: "req/s", value: |m| m.requests, target: Target::RatioAtLeast(20.0) },
];

const STORES: [Line<StoreResult>; 6] = [
    Line { name: "put by one client, median", unit: "ms", value: |m| millis(m.nodes.median), target: Target::Unset },
    Line { name: "put by one client, 99 of 100", unit: "ms", value: |m| millis(m.nodes.p99), target: Target::Unset },
    Line { name: "puts by 16 clients", unit: "/s", value: |m| m.nodes.throughput, target: Target::Unset },
    Line { name: "leader killed: no puts for", unit: "ms", value: |m| millis(m.nodes.election), target: Target::Unset },
    Line { name: "our agent with it, idle: resident memory", unit: "MiB", value: |m| m.idle.memory, target: Target::Unset },
    Line { name: "our agent with it, idle: processor", unit: "ms/s", value: |m| m.idle.processor, target: Target::Unset },
];

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// Compares Quorate with Patroni and with the floor.
pub(crate) fn agents(ours: &measure::Measured, theirs: &measure::Measured, floor: &floor::Measured, version: &str) -> String {
    let stress = ours.stress.zip(theirs.stress).map(|(ours, theirs)| rows(&STRESS, [&ours, &theirs]));
    [
        header(["Quorate", version]),
        rows(&AGENTS, [ours, theirs]),
        stress.unwrap_or_default(),
        compare_with_floor(ours.switchover, &floor.switchover),
        times("empty machines to two replicas (floor: to one)", [ours.start, floor.first_replica], Target::Unset),
    ]
    .concat()
}

/// Compares the write gaps under load.
pub(crate) fn loaded(ours: Duration, theirs: Duration, floor: &floor::Switchover, version: &str) -> String {
    [header(["Quorate", version]), times(GAP, [ours, theirs], GAP_TO_PATRONI), compare_with_floor(ours, floor)].concat()
}

/// Compares the median hold in each replication mode with that of a manual switchover.
pub(crate) fn holds(modes: &[(&str, Duration)], loaded: Duration) -> String {
    let mut out = header(["Quorate", "floor"]);
    for (mode, hold) in modes {
        out += &times(&format!("{mode}: median hold to hold by hand"), [*hold, loaded], HOLD_TO_FLOOR);
    }
    out
}

fn compare_with_floor(gap: Duration, floor: &floor::Switchover) -> String {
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

/// Compares the embedded store with etcd.
pub(crate) fn stores(embedded: &StoreResult, etcd: &StoreResult) -> String {
    header(["embedded", "etcd"]) + &rows(&STORES, [embedded, etcd])
}

/// Compares the store request rates of idle agents. Quorate may send `allowed` more per minute and member, because its leader confirms the
/// lock with one read per loop.
pub(crate) fn requests(rates: &[Rates], version: &str, allowed: f64) -> String {
    let mut out = String::new();
    let _ = writeln!(out, "{:<24} {:>12} {:>14} {:>8}  aim", "requests/min and member", "Quorate", version, "more");
    for Rates { store, ours, theirs } in rates {
        let more = ours - theirs;
        let target = verdict(more <= allowed, &format!("≤ {allowed:.0} more"));
        let _ = writeln!(out, "{:<24} {ours:>12.1} {theirs:>14.1} {more:>8.1}  {target}", store.name());
    }
    out
}

fn header([first, second]: [&str; 2]) -> String {
    format!("{:<48} {:>6} {first:>12} {second:>14} {:>8}  aim\n", "", "", "ratio")
}

fn rows<M>(lines: &[Line<M>], measured: [&M; 2]) -> String {
    lines.iter().map(|line| row(line.name, line.unit, measured.map(line.value), line.target)).collect()
}

fn times(name: &str, measured: [Duration; 2], target: Target) -> String {
    row(name, "ms", measured.map(millis), target)
}

/// Formats one metric with the ratio of the first value to the second, and whether the target is met.
fn row(name: &str, unit: &str, [first, second]: [f64; 2], target: Target) -> String {
    let ratio = first / second;
    let target = match target {
        Target::RatioAtMost(limit) => verdict(ratio <= limit, &format!("ratio ≤ {limit:.2}")),
        Target::RatioAtLeast(limit) => verdict(ratio >= limit, &format!("ratio ≥ {limit:.0}")),
        Target::Below(limit) => verdict(first < limit, &format!("< {limit:.0} {unit}")),
        Target::Unset => String::new(),
    };
    let text = format!("{name:<48} {unit:>6} {first:>12.1} {second:>14.1} {ratio:>8.3}  {target}");
    format!("{}\n", text.trim_end())
}

pub(crate) fn verdict(reached: bool, target: &str) -> String {
    format!("{target}: {}", if reached { "reached" } else { "missed" })
}
