//! The faults and operator actions that a scenario can inject.

use std::fmt;
use std::time::Duration;

use fastrand::Rng;

use super::changes::{Change, StoreKey};
use crate::Name;
use crate::model::checkpointer::Load;
use crate::model::network::Plane;

/// The node that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The lock holder at the time the fault begins.
    Leader,
    /// The first node that does not hold the lock.
    Replica,
    /// The first standby that `/sync` lists.
    Synchronous,
    /// The node whose transition fired the [`Trigger`](crate::Trigger).
    Actor,
    Node(Name),
}

/// A kind of fault or operator action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    // ---- the network and the store ------------------------------------------------------------------------------------
    /// The node is partitioned from the store.
    CutFromStore(Target),
    /// Only one direction is blocked: to the store if the flag is set, and from the store otherwise.
    OneWayStoreCut(Target, bool),
    /// The node's agent is partitioned from the other agents.
    CutFromPeers(Target),
    /// The node's PostgreSQL is partitioned from the other servers.
    CutReplication(Target),
    /// The node is partitioned on every plane.
    Isolated(Target),
    /// The node can reach only the store.
    OnlyStore(Target),
    StoreSilent,
    StoreRefuses,
    /// Each write to the store, including a renewal, waits for this many disk syncs of 0.3 to 1.8 s. The embedded store needs two.
    StoreSlow(u32),
    /// The store is backed up when the fault begins, and restored when it ends.
    StoreRestored(Rollback),
    /// The store loses all of its data.
    StoreWiped(Rollback),
    /// The node's watch stays open but delivers no events.
    SilentWatch(Target),
    /// Messages to and from the node are lost, duplicated and delayed. WAL is only delayed.
    FlakyNetwork(Target, Plane),

    // ---- processes and machines ---------------------------------------------------------------------------------------
    /// The agent is frozen (SIGSTOP).
    AgentStalls(Target),
    /// The agent shuts down gracefully, which stops PostgreSQL. It is restarted when the fault ends.
    AgentEnds(Target),
    /// The agent is killed. It is restarted when the fault ends.
    AgentDies(Target),
    PostgresDies(Target),
    /// Only the postmaster is killed. A backend can still commit until the fault ends.
    PostmasterKilled(Target),
    /// The postmaster ignores every signal.
    Unstoppable(Target),
    /// The agent's loop blocks on the data directory. Its other tasks keep running.
    LoopHangs(Target),
    /// The `pre_promote` script blocks until the fault ends.
    SlowPrePromote(Target),
    /// A running standby's timeline is read before a timeline switch, and its position after it.
    TornReads(Target),
    /// A new `synchronous_standby_names` does not take effect before the fault ends.
    SlowReload(Target),
    /// The checkpointer is in a fast checkpoint and does not read the configuration.
    FastCheckpoint(Target),
    /// A standby that starts during the fault accepts connections long before it has replayed its own WAL.
    SlowReplay(Target),
    /// The node's writes to `/sync` reach the store only when the fault ends.
    LateSyncWrites(Target),
    /// The machine loses power, and unflushed data is lost.
    MachineDies(Target),
    /// The whole machine is suspended.
    MachineSleeps(Target),
    /// The node's disk is replaced by an empty one. Skipped unless another node leads, because this node may have the last copy.
    DataLost(Target),
    /// The node gets another cluster's disk, and an empty disk when the fault ends.
    ForeignData(Target),
    /// No write reaches the disk.
    DiskStalls(Target),
    /// PostgreSQL crashes and cannot be started, as if its disk were full.
    NoStart(Target),
    /// PostgreSQL needs a long recovery when it starts.
    SlowStart(Target),
    /// PostgreSQL needs a long checkpoint in a clean shutdown.
    SlowStop(Target),
    /// The server is large, and all of its buffers are dirty. Each checkpoint makes steady progress, and takes up to 100 s.
    SlowCheckpoints(Target, Load),
    /// The wall clock jumps forward or backward by the given number of seconds.
    ClockJumps(Target, i64),
    /// Every process of the running PostgreSQL is frozen. Only a kill ends the fault early.
    PostgresHangs(Target),
    /// The running postmaster accepts no connections. Its backends keep running.
    PostmasterHangs(Target),
    /// The promotion request cannot be written.
    PromotionRejected(Target),
    /// A requested promotion makes no progress.
    PromotionStalls(Target),
    /// A clean shutdown makes no progress.
    ShutdownStalls(Target),
    /// A healthy server waits for an external command in each shutdown and promotion.
    SlowCommand(Target),
    /// The CPU and the disk are saturated: every probe times out, and the server still commits.
    Overloaded(Target),
    /// The next transaction writes more WAL than the default `maximum_lag_on_failover`.
    BulkLoad(Target),
    /// The store limits the node's leases to the given number of seconds.
    ShortLeases(Target, u64),
    /// The watchdog device cannot be opened.
    NoWatchdog(Target),
    /// The program that embeds the engine drops it without a shutdown. It starts another when the fault ends.
    EngineDropped(Target),
    /// The server rejects a configured value until the fault ends.
    SettingRejected(Target),
    /// A query on the standby blocks its replay, until the fault or the query ends.
    QueryBlocksReplay(Target),
    /// The server removes its WAL, whatever the slots need, as it does at `max_slot_wal_keep_size`.
    WalRemoved(Target),
    /// The logical consumer neither applies nor confirms changes, and does not reconnect.
    ConsumerStalls,
    /// The node cannot reach the repository.
    CutFromRepository(Target),
    /// The node's archiver is only three times as fast as the clients.
    SlowArchiver(Target),

    // ---- operator actions ---------------------------------------------------------------------------------------------
    /// The operator requests a switchover to the best candidate.
    Switchover,
    /// The operator requests a switchover to this node.
    SwitchoverTo(Target),
    /// The operator schedules a switchover to this node, for this many seconds later by the leader's clock.
    SwitchoverScheduled(Target, u64),
    /// The operator requests a failover to this node, regardless of the current leader.
    Failover(Target),
    /// The operator restarts the node's PostgreSQL.
    Restart(Target),
    /// The operator reinitializes the node.
    Reinitialize(Target),
    /// The remote primary fails, and the standby cluster is promoted to an independent cluster.
    ClusterPromoted,
    /// The operator starts a major upgrade, and confirms it when it is ready.
    Upgrade,
    /// The operator starts a restore to the current position, and confirms it when it is ready.
    Restore,
    /// Maintenance mode is on until the fault ends.
    Paused,
    /// The operator promotes the node manually in maintenance mode.
    PromotedByHand(Target),
    /// The operator promotes a standby while another node leads, in or out of maintenance mode.
    PromotedByMistake(Target, TestWrites),
    /// The operator stops the node's PostgreSQL manually in maintenance mode.
    StoppedByHand(Target),
    /// The dynamic configuration is changed until the fault ends.
    Configured(Change),
    /// The operator deletes a key from the store.
    KeyDeleted(StoreKey),
    /// The operator overwrites a key in the store with an invalid value.
    KeyDamaged(StoreKey),
}

/// The write load on a standby that was promoted by mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestWrites {
    None,
    /// The same write rate as on the leader.
    Few,
    /// Enough WAL to keep this node's position the highest.
    Bulk,
}

/// Whether agents are able to notice a store rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rollback {
    /// A member that saw the store before the rollback is running and reachable. There must be no split brain and no data loss.
    Witnessed,
    /// Other faults may hide the rollback. The cluster must still recover, with an operator's help.
    Blind,
}

/// A fault with a start time and a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The start time, measured from when the initial cluster was complete.
    pub at: Duration,
    pub lasts: Duration,
    pub kind: FaultKind,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {:>7.2} s for {:>6.2} s: {:?}", self.at.as_secs_f64(), self.lasts.as_secs_f64(), self.kind)
    }
}

impl FaultKind {
    pub(crate) fn target(&mut self) -> Option<&mut Target> {
        match self {
            Self::CutFromStore(target)
            | Self::OneWayStoreCut(target, _)
            | Self::CutFromPeers(target)
            | Self::CutReplication(target)
            | Self::Isolated(target)
            | Self::OnlyStore(target)
            | Self::FlakyNetwork(target, _)
            | Self::AgentStalls(target)
            | Self::AgentEnds(target)
            | Self::AgentDies(target)
            | Self::PostgresDies(target)
            | Self::PostmasterKilled(target)
            | Self::Unstoppable(target)
            | Self::LoopHangs(target)
            | Self::SlowPrePromote(target)
            | Self::TornReads(target)
            | Self::SlowReload(target)
            | Self::FastCheckpoint(target)
            | Self::SlowReplay(target)
            | Self::LateSyncWrites(target)
            | Self::SilentWatch(target)
            | Self::SwitchoverTo(target)
            | Self::SwitchoverScheduled(target, _)
            | Self::MachineDies(target)
            | Self::MachineSleeps(target)
            | Self::DataLost(target)
            | Self::ForeignData(target)
            | Self::DiskStalls(target)
            | Self::NoStart(target)
            | Self::SlowStart(target)
            | Self::SlowStop(target)
            | Self::SlowCheckpoints(target, _)
            | Self::ClockJumps(target, _)
            | Self::NoWatchdog(target)
            | Self::EngineDropped(target)
            | Self::SettingRejected(target)
            | Self::QueryBlocksReplay(target)
            | Self::WalRemoved(target)
            | Self::CutFromRepository(target)
            | Self::SlowArchiver(target)
            | Self::PostgresHangs(target)
            | Self::PostmasterHangs(target)
            | Self::PromotionRejected(target)
            | Self::PromotionStalls(target)
            | Self::SlowCommand(target)
            | Self::ShutdownStalls(target)
            | Self::Overloaded(target)
            | Self::BulkLoad(target)
            | Self::ShortLeases(target, _)
            | Self::Failover(target)
            | Self::Restart(target)
            | Self::Reinitialize(target)
            | Self::PromotedByHand(target)
            | Self::PromotedByMistake(target, _)
            | Self::StoppedByHand(target) => Some(target),
            Self::StoreSilent
            | Self::StoreRefuses
            | Self::StoreSlow(_)
            | Self::StoreRestored(_)
            | Self::StoreWiped(_)
            | Self::ConsumerStalls
            | Self::Switchover
            | Self::ClusterPromoted
            | Self::Upgrade
            | Self::Restore
            | Self::Paused
            | Self::Configured(_)
            | Self::KeyDeleted(_)
            | Self::KeyDamaged(_) => None,
        }
    }

    /// Returns this fault with [`Target::Actor`] replaced by `actor`.
    pub(crate) fn with_actor(mut self, actor: Name) -> Self {
        if let Some(target @ Target::Actor) = self.target() {
            *target = Target::Node(actor);
        }
        self
    }

    /// Whether two faults must not overlap: they are equal, or affect the same agent's lifecycle, the store's mode, a setting or a key.
    pub fn excludes(self, other: Self) -> bool {
        let victim = |kind| match kind {
            Self::AgentStalls(target)
            | Self::AgentDies(target)
            | Self::AgentEnds(target)
            | Self::EngineDropped(target)
            | Self::MachineDies(target)
            | Self::MachineSleeps(target) => Some(Some(target)),
            Self::StoreSilent | Self::StoreRefuses | Self::StoreSlow(_) => Some(None),
            _ => None,
        };
        self == other || (victim(self).is_some() && victim(self) == victim(other)) || self.changes_same_item(other)
    }

    /// Whether both faults change the same setting or key, which each restores when it ends.
    fn changes_same_item(self, other: Self) -> bool {
        match (self, other) {
            (Self::Configured(one), Self::Configured(other)) => one.setting() == other.setting(),
            (Self::SlowCheckpoints(one, _), Self::SlowCheckpoints(other, _)) => one == other,
            (Self::KeyDamaged(one) | Self::KeyDeleted(one), Self::KeyDamaged(other) | Self::KeyDeleted(other)) => one == other,
            _ => false,
        }
    }
}

/// How long after a rollback the store's content may not reflect the state of the cluster.
pub(crate) const STALE: Duration = Duration::from_secs(150);

pub(crate) fn millis(rng: &mut Rng, range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(rng.u64(range))
}
