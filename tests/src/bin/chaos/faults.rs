//! Generates the fault schedule from a seed.
//!
//! The seed fixes the faults and their timing, but process scheduling differs between runs. A schedule never disables both the agent and
//! the lease guard of a running node, and never freezes a whole node. Only a watchdog covers those cases, and the test nodes have none.

use std::fmt;
use std::time::Duration;

use ::tests::StoreKind;
use fastrand::Rng;

/// The node that a fault targets. It is resolved when the fault starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The node that acknowledged the last row.
    Leader,
    /// One of the other nodes, by zero-based index.
    Follower(usize),
}

/// The hosts that a network fault separates a node from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// The agents and servers of the other nodes.
    Peers,
    /// The store. For the embedded store, this is the Raft traffic between the agents.
    Store,
    /// Both peers and store.
    PeersAndStore,
}

/// The direction of the dropped packets, relative to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Both,
    In,
    Out,
}

/// A process of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Agent,
    LeaseGuard,
    Postmaster,
    /// A PostgreSQL child process, identified by its title.
    Server(&'static str),
}

/// How a fault disrupts a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disruption {
    /// `SIGKILL`. Agents and store servers are restarted when the fault ends.
    Killed,
    /// `SIGSTOP`, followed by `SIGCONT` when the fault ends.
    Frozen,
}

/// The kind of fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// `percent` of the packets between a node and other hosts are dropped.
    Loss {
        victim: Target,
        side: Side,
        direction: Direction,
        percent: u8,
    },
    /// All traffic to and from a node is delayed by `millis` milliseconds.
    Delay {
        victim: Target,
        millis: u64,
    },
    Process {
        victim: Target,
        role: Role,
        disruption: Disruption,
    },
    /// All processes of a node are killed at once.
    PowerLoss {
        victim: Target,
    },
    /// The file system that holds a node's data is full.
    DiskFull {
        victim: Target,
    },
    /// The node's open connections to the store, including its watch, drop all packets. New connections work.
    SilentConnections {
        victim: Target,
    },
    /// The leader's postmaster is killed while a backend is busy with a transaction.
    OrphanedBackend,
    /// The agent is restarted after a step of the wall clock by this many seconds.
    ClockStep {
        victim: Target,
        seconds: i64,
    },
    /// A switchover to this node. Its WAL receiver may be frozen first.
    Switchover {
        victim: Target,
        stalled: bool,
    },
    /// The agent is repeatedly frozen for milliseconds, so that PostgreSQL's state changes between two of its reads.
    Stutter {
        victim: Target,
    },
    /// The node gets dirty buffers, and needs several `ttl` to write them.
    SlowCheckpoints {
        victim: Target,
    },
    /// Each message to an external store, or each flush of the embedded one, takes up to `millis` milliseconds longer.
    JitteryStore {
        millis: u64,
    },
    /// The store is backed up, and restored when the fault ends.
    StoreRestored,
    StoreWiped,
    /// A store server, by zero-based index, is killed or frozen.
    StoreServer {
        server: usize,
        disruption: Disruption,
    },
    /// A store server is partitioned from all other hosts in both directions.
    StoreServerCut {
        server: usize,
    },
}

/// A scheduled fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// The start time, relative to the start of the round.
    pub(crate) at: Duration,
    pub(crate) lasts: Duration,
    pub(crate) what: FaultKind,
}

/// The number of servers of an external store.
pub(crate) const STORE_SERVERS: u8 = 3;

/// Whether this seed's run includes link delays. Delays need a proxy on every link, and proxies keep connections open that a real network
/// would break, so every other seed runs without them.
pub(crate) const fn has_delays(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

/// The PostgreSQL processes that faults target: those for replication, WAL writing and replay, and the checkpointer, which publishes
/// configuration changes to the others.
const SERVER_PROCESSES: [&str; 5] = ["walsender", "walreceiver", "checkpointer", "startup", "walwriter"];

/// Returns the faults of one round, ordered by start time. No further fault is injected until the cluster has recovered.
pub(crate) fn round(seed: u64, number: u64, store: StoreKind) -> Vec<Fault> {
    // Mixes the inputs, so that adjacent seeds and rounds are uncorrelated.
    let mut rng = Rng::with_seed(Rng::with_seed(seed).u64(..) ^ number.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    if rng.u8(0..5) == 0 {
        return incident(&mut rng);
    }
    let mut faults: Vec<Fault> = Vec::new();
    let mut at = Duration::ZERO;
    for _ in 0..rng.u8(1..=4) {
        let lasts = match rng.u8(0..4) {
            0 => Duration::from_millis(rng.u64(200..3_000)),
            1 | 2 => Duration::from_millis(rng.u64(3_000..15_000)),
            _ => Duration::from_millis(rng.u64(15_000..30_000)),
        };
        let what = random_fault_kind(&mut rng, store, has_delays(seed));
        // With both agent and lease guard disabled, nothing can fence PostgreSQL in time, so no guarantee applies.
        if !faults.iter().any(|other| unguarded(other.what, what)) {
            faults.push(Fault { at, lasts, what });
        }
        at += Duration::from_millis(if rng.bool() { rng.u64(0..1_500) } else { rng.u64(1_500..12_000) });
    }
    faults
}

/// Returns a scripted round with no overlapping random faults. A store rollback is lossless only if some node detects it.
fn incident(rng: &mut Rng) -> Vec<Fault> {
    let fault = |at, lasts, what| Fault { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), what };
    let mut switchover = |at| fault(at, 0, FaultKind::Switchover { victim: Target::Follower(rng.usize(0..2)), stalled: false });
    // Each former leader compares its history while its replay crosses the switch point.
    let back_to_back = [1, 5, 9, 13].map(&mut switchover);
    let everyone = [Target::Leader, Target::Follower(0), Target::Follower(1)];
    let stutters = everyone.map(|victim| fault(0, 18, FaultKind::Stutter { victim }));
    let slow_checkpoints = everyone.map(|victim| fault(0, 45, FaultKind::SlowCheckpoints { victim }));
    match rng.u8(0..5) {
        0 => vec![fault(0, 0, FaultKind::StoreWiped)],
        4 => slow_checkpoints.into_iter().chain([back_to_back[0]]).collect(),
        1 => stutters.into_iter().chain(back_to_back).collect(),
        _ => vec![fault(0, 12, FaultKind::StoreRestored), back_to_back[0]],
    }
}

/// Whether these two faults could disable both the agent and the lease guard of one node.
fn unguarded(one: FaultKind, other: FaultKind) -> bool {
    let targets = |what, role| matches!(what, FaultKind::Process { role: targeted, .. } if targeted == role);
    let both = |one, other| (targets(one, Role::Agent) || matches!(one, FaultKind::ClockStep { .. })) && targets(other, Role::LeaseGuard);
    both(one, other) || both(other, one)
}

fn random_fault_kind(rng: &mut Rng, store: StoreKind, delays: bool) -> FaultKind {
    let victim = if rng.bool() { Target::Leader } else { Target::Follower(rng.usize(0..2)) };
    let side = [Side::Peers, Side::Store, Side::PeersAndStore][rng.usize(0..3)];
    let disruption = if rng.bool() { Disruption::Killed } else { Disruption::Frozen };
    let server = rng.usize(0..STORE_SERVERS.into());
    match rng.u8(0..46) {
        // Jitter on the way to an external store needs the proxies.
        40..=42 if delays || store == StoreKind::Raft => FaultKind::JitteryStore { millis: rng.u64(100..2_000) },
        40..=45 => FaultKind::SlowCheckpoints { victim },
        32..=33 => FaultKind::SilentConnections { victim },
        34..=35 => FaultKind::OrphanedBackend,
        36..=37 => FaultKind::ClockStep { victim, seconds: rng.i64(-7_200..=7_200) },
        38..=39 => FaultKind::Switchover { victim: Target::Follower(rng.usize(0..2)), stalled: true },
        0..=4 => FaultKind::Loss { victim, side, direction: Direction::Both, percent: 100 },
        5..=8 => FaultKind::Loss { victim, side, direction: if rng.bool() { Direction::In } else { Direction::Out }, percent: 100 },
        9..=11 => FaultKind::Loss { victim, side, direction: Direction::Both, percent: rng.u8(10..60) },
        12..=13 if delays => FaultKind::Delay { victim, millis: rng.u64(20..1_500) },
        12..=13 => FaultKind::Process { victim, role: Role::Postmaster, disruption },
        14..=17 => FaultKind::Process { victim, role: Role::Agent, disruption },
        18..=19 => FaultKind::Process { victim, role: Role::LeaseGuard, disruption },
        20..=22 => FaultKind::Process { victim, role: Role::Postmaster, disruption },
        23..=25 => FaultKind::Process { victim, role: Role::Server(SERVER_PROCESSES[rng.usize(0..SERVER_PROCESSES.len())]), disruption },
        26 => FaultKind::PowerLoss { victim },
        27 => FaultKind::DiskFull { victim },
        // The embedded store has no servers other than the agents.
        _ if store == StoreKind::Raft => FaultKind::Process { victim, role: Role::Agent, disruption },
        28 => FaultKind::StoreServerCut { server },
        _ => FaultKind::StoreServer { server, disruption },
    }
}

impl FaultKind {
    /// Returns the label under which the report counts this fault.
    pub(crate) const fn kind(self) -> &'static str {
        match self {
            Self::Loss { direction: Direction::Both, percent: 100, .. } => "partition, both ways",
            Self::Loss { percent: 100, .. } => "partition, one way",
            Self::Loss { .. } => "packet loss",
            Self::Delay { .. } => "delay",
            Self::Process { role: Role::Agent, disruption: Disruption::Killed, .. } => "agent killed",
            Self::Process { role: Role::Agent, disruption: Disruption::Frozen, .. } => "agent frozen",
            Self::Process { role: Role::LeaseGuard, disruption: Disruption::Killed, .. } => "lease guard killed",
            Self::Process { role: Role::LeaseGuard, disruption: Disruption::Frozen, .. } => "lease guard frozen",
            Self::Process { role: Role::Postmaster, disruption: Disruption::Killed, .. } => "postmaster killed",
            Self::Process { role: Role::Postmaster, disruption: Disruption::Frozen, .. } => "postmaster frozen",
            Self::Process { role: Role::Server(_), disruption: Disruption::Killed, .. } => "process of PostgreSQL killed",
            Self::Process { role: Role::Server(_), disruption: Disruption::Frozen, .. } => "process of PostgreSQL frozen",
            Self::PowerLoss { .. } => "node killed",
            Self::DiskFull { .. } => "disk full",
            Self::SilentConnections { .. } => "silent store connections",
            Self::OrphanedBackend => "orphaned backend",
            Self::ClockStep { .. } => "wall-clock step",
            Self::Switchover { stalled: false, .. } => "switchover",
            Self::Switchover { stalled: true, .. } => "switchover, candidate stalled",
            Self::Stutter { .. } => "agent stutters",
            Self::SlowCheckpoints { .. } => "slow checkpoints",
            Self::JitteryStore { .. } => "jittery store",
            Self::StoreRestored => "store restored",
            Self::StoreWiped => "store wiped",
            Self::StoreServer { disruption: Disruption::Killed, .. } => "store server killed",
            Self::StoreServer { disruption: Disruption::Frozen, .. } => "store server frozen",
            Self::StoreServerCut { .. } => "store server cut off",
        }
    }

    /// Returns the targeted node, if the fault targets one.
    pub(crate) const fn victim(self) -> Option<Target> {
        match self {
            Self::Loss { victim, .. }
            | Self::Delay { victim, .. }
            | Self::Process { victim, .. }
            | Self::PowerLoss { victim }
            | Self::SilentConnections { victim }
            | Self::ClockStep { victim, .. }
            | Self::Switchover { victim, .. }
            | Self::Stutter { victim }
            | Self::SlowCheckpoints { victim }
            | Self::DiskFull { victim } => Some(victim),
            Self::OrphanedBackend => Some(Target::Leader),
            Self::StoreServer { .. } | Self::StoreServerCut { .. } | Self::JitteryStore { .. } | Self::StoreRestored | Self::StoreWiped => {
                None
            }
        }
    }
}

impl fmt::Display for FaultKind {
    /// Describes the fault. For a fault on a node, the text follows the node's name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Loss { side, direction, percent, .. } => match (direction, percent) {
                (Direction::Both, 100) => write!(f, "is cut off from {side}"),
                (Direction::In, 100) => write!(f, "does not hear {side}"),
                (Direction::Out, 100) => write!(f, "is not heard by {side}"),
                (_, percent) => write!(f, "loses {percent} % of the packets to and from {side}"),
            },
            Self::Delay { millis, .. } => write!(f, "has links that take {millis} ms more"),
            Self::Process { role, disruption, .. } => write!(f, "has its {role} {disruption}"),
            Self::PowerLoss { .. } => write!(f, "has everything killed"),
            Self::DiskFull { .. } => write!(f, "has no room on its disk"),
            Self::SilentConnections { .. } => write!(f, "hears nothing on its open connections to the store"),
            Self::OrphanedBackend => write!(f, "has its postmaster killed while a backend is busy"),
            Self::ClockStep { seconds, .. } => write!(f, "has its agent restarted after a clock step of {seconds} s"),
            Self::Switchover { stalled: false, .. } => write!(f, "is the candidate of a switchover"),
            Self::Switchover { stalled: true, .. } => write!(f, "is the candidate of a switchover and receives no WAL"),
            Self::Stutter { .. } => write!(f, "has its agent frozen for milliseconds at a time"),
            Self::SlowCheckpoints { .. } => write!(f, "has dirty buffers and slow checkpoints"),
            Self::JitteryStore { millis } => write!(f, "the store has a jitter of {millis} ms"),
            Self::StoreRestored => write!(f, "a backup of the store waits to be restored"),
            Self::StoreWiped => write!(f, "the store is wiped"),
            Self::StoreServer { server, disruption } => write!(f, "server {} of the store is {disruption}", server + 1),
            Self::StoreServerCut { server } => write!(f, "server {} of the store is cut off from everybody", server + 1),
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Peers => "its peers",
            Self::Store => "the store",
            Self::PeersAndStore => "peers and store",
        })
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Agent => "agent",
            Self::LeaseGuard => "lease guard",
            Self::Postmaster => "postmaster",
            Self::Server(title) => title,
        })
    }
}

impl fmt::Display for Disruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Killed => "killed",
            Self::Frozen => "frozen",
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn seed_and_round_determine_the_faults() {
        assert_eq!(round(7, 3, StoreKind::Etcd), round(7, 3, StoreKind::Etcd));
        assert_ne!(round(7, 3, StoreKind::Etcd), round(7, 4, StoreKind::Etcd));
        assert_ne!(round(7, 3, StoreKind::Etcd), round(8, 3, StoreKind::Etcd));
    }

    #[test]
    fn rounds_cover_all_faults_without_disabling_agent_and_guard() {
        let rounds: Vec<_> = (0..500).map(|number| round(2, number, StoreKind::Etcd)).collect();
        let kinds: BTreeSet<&str> = rounds.iter().flatten().map(|fault| fault.what.kind()).collect();
        assert_eq!(kinds.len(), 27, "{kinds:?}");
        for faults in &rounds {
            assert!(!faults.is_empty());
            let hit = |role| faults.iter().any(|fault| matches!(fault.what, FaultKind::Process { role: targeted, .. } if targeted == role));
            assert!(!(hit(Role::Agent) && hit(Role::LeaseGuard)), "{faults:?}");
        }
    }
}
