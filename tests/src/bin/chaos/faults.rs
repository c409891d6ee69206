//! What goes wrong, and when: the seed says it.

use std::fmt;
use std::time::Duration;

use ::tests::StoreKind;
use fastrand::Rng;

/// Whom a fault hits. Who that is turns out when it begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Whom {
    /// The node that acknowledged the last row.
    Leader,
    /// One of the others, counted from zero.
    Follower(usize),
}

/// Whom a node does not hear, or who does not hear it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// The agents and servers of the other nodes.
    Peers,
    /// The store. If the agents are the store, what they say to each other as such.
    Store,
    /// Both.
    Everybody,
}

/// Which packets are lost, seen from the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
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
    /// One of PostgreSQL's own, by its title.
    Server(&'static str),
}

/// What becomes of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// `SIGKILL`. An agent and a server of the store are started again when the fault is over.
    Killed,
    /// `SIGSTOP`, and `SIGCONT` when the fault is over.
    Frozen,
}

/// What goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum What {
    /// Packets between a node and others are lost, so many of a hundred.
    Loss {
        whom: Whom,
        side: Side,
        way: Way,
        percent: u8,
    },
    /// Everything that a node says and hears takes this many milliseconds more.
    Delay {
        whom: Whom,
        millis: u64,
    },
    Process {
        whom: Whom,
        role: Role,
        fate: Fate,
    },
    /// Everything on a node is killed at once.
    PowerLoss {
        whom: Whom,
    },
    /// The file system of a node's data has no room.
    DiskFull {
        whom: Whom,
    },
    /// The node's open connections to the store go silent, its watch among them. New connections work.
    SilentConnections {
        whom: Whom,
    },
    /// The leader's postmaster is killed while a backend is busy with a transaction.
    OrphanedBackend,
    /// The agent is restarted after a step of the wall clock by this many seconds.
    ClockStep {
        whom: Whom,
        seconds: i64,
    },
    /// A switchover to this node. Its WAL receiver may be frozen first.
    Switchover {
        whom: Whom,
        stalled: bool,
    },
    /// The agent is frozen again and again for milliseconds, so that PostgreSQL changes between two of its reads.
    Stutter {
        whom: Whom,
    },
    /// The store is backed up, and restored when the fault is over.
    StoreRestored,
    StoreWiped,
    /// A server of the store, counted from zero.
    StoreServer {
        server: usize,
        fate: Fate,
    },
    /// A server of the store is heard by nobody, and hears nobody.
    StoreServerCut {
        server: usize,
    },
}

/// Something that goes wrong for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// After the beginning of the round.
    pub(crate) at: Duration,
    pub(crate) lasts: Duration,
    pub(crate) what: What,
}

/// The servers of an external store.
pub(crate) const STORE_SERVERS: u8 = 3;

/// Whether the links of the cluster are slowed down as well in the run of this seed. That takes proxies in front of all of them, which
/// keep connections open that a network would break: so every other run goes without.
pub(crate) const fn has_delays(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

/// PostgreSQL's processes that are worth hitting: those that replicate, the one that tells others of a changed configuration, and the one
/// that replays.
const SERVER_PROCESSES: [&str; 5] = ["walsender", "walreceiver", "checkpointer", "startup", "walwriter"];

/// The faults of one round, in the order in which they begin. After them the cluster is left alone until it has recovered.
pub(crate) fn round(seed: u64, number: u64, store: StoreKind) -> Vec<Fault> {
    // Neighbouring seeds and rounds have nothing in common.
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
        let what = what(&mut rng, store, has_delays(seed));
        // Without both nothing is left that could stop PostgreSQL in time, and no promise is given.
        if !faults.iter().any(|other| unguarded(other.what, what)) {
            faults.push(Fault { at, lasts, what });
        }
        at += Duration::from_millis(if rng.bool() { rng.u64(0..1_500) } else { rng.u64(1_500..12_000) });
    }
    faults
}

/// A round that no random fault overlaps. A rollback can be survived without a loss only if some node notices it.
fn incident(rng: &mut Rng) -> Vec<Fault> {
    let fault = |at, lasts, what| Fault { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), what };
    let mut switchover = |at| fault(at, 0, What::Switchover { whom: Whom::Follower(rng.usize(0..2)), stalled: false });
    // Each former leader compares its history while its replay crosses the switch point.
    let back_to_back = [1, 5, 9, 13].map(&mut switchover);
    let stutters = [Whom::Leader, Whom::Follower(0), Whom::Follower(1)].map(|whom| fault(0, 18, What::Stutter { whom }));
    match rng.u8(0..4) {
        0 => vec![fault(0, 0, What::StoreWiped)],
        1 => stutters.into_iter().chain(back_to_back).collect(),
        _ => vec![fault(0, 12, What::StoreRestored), back_to_back[0]],
    }
}

/// Whether these two could take agent and lease guard from the same node.
fn unguarded(one: What, other: What) -> bool {
    let takes = |what, role| matches!(what, What::Process { role: taken, .. } if taken == role);
    let both = |one, other| (takes(one, Role::Agent) || matches!(one, What::ClockStep { .. })) && takes(other, Role::LeaseGuard);
    both(one, other) || both(other, one)
}

fn what(rng: &mut Rng, store: StoreKind, delays: bool) -> What {
    let whom = if rng.bool() { Whom::Leader } else { Whom::Follower(rng.usize(0..2)) };
    let side = [Side::Peers, Side::Store, Side::Everybody][rng.usize(0..3)];
    let fate = if rng.bool() { Fate::Killed } else { Fate::Frozen };
    let server = rng.usize(0..STORE_SERVERS.into());
    match rng.u8(0..40) {
        32..=33 => What::SilentConnections { whom },
        34..=35 => What::OrphanedBackend,
        36..=37 => What::ClockStep { whom, seconds: rng.i64(-7_200..=7_200) },
        38..=39 => What::Switchover { whom: Whom::Follower(rng.usize(0..2)), stalled: true },
        0..=4 => What::Loss { whom, side, way: Way::Both, percent: 100 },
        5..=8 => What::Loss { whom, side, way: if rng.bool() { Way::In } else { Way::Out }, percent: 100 },
        9..=11 => What::Loss { whom, side, way: Way::Both, percent: rng.u8(10..60) },
        12..=13 if delays => What::Delay { whom, millis: rng.u64(20..1_500) },
        12..=13 => What::Process { whom, role: Role::Postmaster, fate },
        14..=17 => What::Process { whom, role: Role::Agent, fate },
        18..=19 => What::Process { whom, role: Role::LeaseGuard, fate },
        20..=22 => What::Process { whom, role: Role::Postmaster, fate },
        23..=25 => What::Process { whom, role: Role::Server(SERVER_PROCESSES[rng.usize(0..SERVER_PROCESSES.len())]), fate },
        26 => What::PowerLoss { whom },
        27 => What::DiskFull { whom },
        // The embedded store has no servers but the agents.
        _ if store == StoreKind::Raft => What::Process { whom, role: Role::Agent, fate },
        28 => What::StoreServerCut { server },
        _ => What::StoreServer { server, fate },
    }
}

impl What {
    /// What it is counted as.
    pub(crate) const fn kind(self) -> &'static str {
        match self {
            Self::Loss { way: Way::Both, percent: 100, .. } => "partition, both ways",
            Self::Loss { percent: 100, .. } => "partition, one way",
            Self::Loss { .. } => "packet loss",
            Self::Delay { .. } => "delay",
            Self::Process { role: Role::Agent, fate: Fate::Killed, .. } => "agent killed",
            Self::Process { role: Role::Agent, fate: Fate::Frozen, .. } => "agent frozen",
            Self::Process { role: Role::LeaseGuard, fate: Fate::Killed, .. } => "lease guard killed",
            Self::Process { role: Role::LeaseGuard, fate: Fate::Frozen, .. } => "lease guard frozen",
            Self::Process { role: Role::Postmaster, fate: Fate::Killed, .. } => "postmaster killed",
            Self::Process { role: Role::Postmaster, fate: Fate::Frozen, .. } => "postmaster frozen",
            Self::Process { role: Role::Server(_), fate: Fate::Killed, .. } => "process of PostgreSQL killed",
            Self::Process { role: Role::Server(_), fate: Fate::Frozen, .. } => "process of PostgreSQL frozen",
            Self::PowerLoss { .. } => "node killed",
            Self::DiskFull { .. } => "disk full",
            Self::SilentConnections { .. } => "silent store connections",
            Self::OrphanedBackend => "orphaned backend",
            Self::ClockStep { .. } => "wall-clock step",
            Self::Switchover { stalled: false, .. } => "switchover",
            Self::Switchover { stalled: true, .. } => "switchover, candidate stalled",
            Self::Stutter { .. } => "agent stutters",
            Self::StoreRestored => "store restored",
            Self::StoreWiped => "store wiped",
            Self::StoreServer { fate: Fate::Killed, .. } => "store server killed",
            Self::StoreServer { fate: Fate::Frozen, .. } => "store server frozen",
            Self::StoreServerCut { .. } => "store server cut off",
        }
    }

    /// The node that it hits, if it hits one.
    pub(crate) const fn whom(self) -> Option<Whom> {
        match self {
            Self::Loss { whom, .. }
            | Self::Delay { whom, .. }
            | Self::Process { whom, .. }
            | Self::PowerLoss { whom }
            | Self::SilentConnections { whom }
            | Self::ClockStep { whom, .. }
            | Self::Switchover { whom, .. }
            | Self::Stutter { whom }
            | Self::DiskFull { whom } => Some(whom),
            Self::OrphanedBackend => Some(Whom::Leader),
            Self::StoreServer { .. } | Self::StoreServerCut { .. } | Self::StoreRestored | Self::StoreWiped => None,
        }
    }
}

impl fmt::Display for What {
    /// What happens to it, as the end of a sentence that begins with the node.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Loss { side, way, percent, .. } => match (way, percent) {
                (Way::Both, 100) => write!(f, "is cut off from {side}"),
                (Way::In, 100) => write!(f, "does not hear {side}"),
                (Way::Out, 100) => write!(f, "is not heard by {side}"),
                (_, percent) => write!(f, "loses {percent} % of the packets to and from {side}"),
            },
            Self::Delay { millis, .. } => write!(f, "has links that take {millis} ms more"),
            Self::Process { role, fate, .. } => write!(f, "has its {role} {fate}"),
            Self::PowerLoss { .. } => write!(f, "has everything killed"),
            Self::DiskFull { .. } => write!(f, "has no room on its disk"),
            Self::SilentConnections { .. } => write!(f, "hears nothing on its open connections to the store"),
            Self::OrphanedBackend => write!(f, "has its postmaster killed while a backend is busy"),
            Self::ClockStep { seconds, .. } => write!(f, "has its agent restarted after a clock step of {seconds} s"),
            Self::Switchover { stalled: false, .. } => write!(f, "is the candidate of a switchover"),
            Self::Switchover { stalled: true, .. } => write!(f, "is the candidate of a switchover and receives no WAL"),
            Self::Stutter { .. } => write!(f, "has its agent frozen for milliseconds at a time"),
            Self::StoreRestored => write!(f, "a backup of the store waits to be restored"),
            Self::StoreWiped => write!(f, "the store is wiped"),
            Self::StoreServer { server, fate } => write!(f, "server {} of the store is {fate}", server + 1),
            Self::StoreServerCut { server } => write!(f, "server {} of the store is cut off from everybody", server + 1),
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Peers => "its peers",
            Self::Store => "the store",
            Self::Everybody => "peers and store",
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

impl fmt::Display for Fate {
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
    fn a_seed_always_has_the_same_faults_and_another_seed_has_others() {
        assert_eq!(round(7, 3, StoreKind::Etcd), round(7, 3, StoreKind::Etcd));
        assert_ne!(round(7, 3, StoreKind::Etcd), round(7, 4, StoreKind::Etcd));
        assert_ne!(round(7, 3, StoreKind::Etcd), round(8, 3, StoreKind::Etcd));
    }

    #[test]
    fn every_kind_of_fault_comes_and_agent_and_guard_are_never_out_in_one_round() {
        let rounds: Vec<_> = (0..500).map(|number| round(2, number, StoreKind::Etcd)).collect();
        let kinds: BTreeSet<&str> = rounds.iter().flatten().map(|fault| fault.what.kind()).collect();
        assert_eq!(kinds.len(), 25, "{kinds:?}");
        for faults in &rounds {
            assert!(!faults.is_empty());
            let hit = |role| faults.iter().any(|fault| matches!(fault.what, What::Process { role: taken, .. } if taken == role));
            assert!(!(hit(Role::Agent) && hit(Role::LeaseGuard)), "{faults:?}");
        }
    }
}
