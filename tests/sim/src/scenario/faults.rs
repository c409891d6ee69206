//! What goes wrong, and what operators do.

use std::fmt;
use std::time::Duration;

use fastrand::Rng;

use super::changes::{Change, StoreKey};
use crate::Name;
use crate::model::network::Plane;

/// Whom it hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whom {
    /// Whoever holds the lock when it begins.
    Leader,
    /// The first of those who do not.
    Replica,
    /// The first standby that `/sync` lists.
    Synchronous,
    /// The node whose transition has set off an [`Ambush`](crate::Ambush).
    Actor,
    Node(Name),
}

/// What goes wrong, or is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum What {
    // ---- the network and the store ------------------------------------------------------------------------------------
    /// The node and the store do not hear each other.
    CutFromStore(Whom),
    /// Only one direction: to the store, or from it.
    DeafToStore(Whom, bool),
    /// The node's agent and the others' do not hear each other.
    CutFromPeers(Whom),
    /// The node's PostgreSQL and the others' do not hear each other.
    CutReplication(Whom),
    /// All of it.
    Isolated(Whom),
    /// All of it but the store.
    OnlyStore(Whom),
    StoreSilent,
    StoreRefuses,
    /// The store is backed up when this begins, and restored when it ends.
    StoreRestored(Rollback),
    /// The store loses everything.
    StoreWiped(Rollback),
    /// The node's watch stays open and delivers nothing.
    SilentWatch(Whom),
    /// Messages to and from the node are lost, doubled and late; WAL is only late.
    BadWeather(Whom, Plane),

    // ---- processes and machines ---------------------------------------------------------------------------------------
    /// The agent is stopped (SIGSTOP).
    AgentStalls(Whom),
    /// The agent is told to end, which stops PostgreSQL, and started again in the end.
    AgentEnds(Whom),
    /// The agent is killed, and started again in the end.
    AgentDies(Whom),
    PostgresDies(Whom),
    /// Only the postmaster is killed. A backend can still commit for as long as this lasts.
    PostmasterKilled(Whom),
    /// The postmaster ignores every signal.
    Unstoppable(Whom),
    /// The agent's loop blocks on the data directory. Its other tasks keep running.
    LoopHangs(Whom),
    /// The `pre_promote` script takes until this ends.
    SlowPrePromote(Whom),
    /// A running standby's timeline is read before a timeline switch, and its position after it.
    TornReads(Whom),
    /// A new `synchronous_standby_names` takes effect late, or not before this ends.
    SlowReload(Whom),
    /// The checkpointer is in a fast checkpoint and does not read the configuration.
    FastCheckpoint(Whom),
    /// A standby that starts meanwhile accepts connections long before it has replayed its own WAL.
    SlowReplay(Whom),
    /// The node's writes of `/sync` reach the store only when this ends.
    LateSyncWrites(Whom),
    /// Power is lost; what was not on disk is gone.
    MachineDies(Whom),
    /// The whole machine sleeps.
    MachineSleeps(Whom),
    /// The node's disk is replaced by an empty one. Nothing happens if no other node leads: it may have the last copy.
    DataLost(Whom),
    /// The node gets the disk of another cluster, and an empty one in the end.
    ForeignData(Whom),
    /// Nothing reaches the disk.
    DiskStalls(Whom),
    /// PostgreSQL ends, and cannot be started: its disk is full.
    NoStart(Whom),
    /// PostgreSQL has much to recover when it is started.
    SlowStart(Whom),
    /// PostgreSQL's last checkpoint takes long when it is stopped in order.
    SlowStop(Whom),
    /// The wall clock is set forward or back by so many seconds.
    ClockJumps(Whom, i64),
    /// Every process of the running PostgreSQL is frozen. Only a kill ends that early.
    PostgresHangs(Whom),
    /// The running postmaster accepts no connections. Its backends go on.
    PostmasterHangs(Whom),
    /// The promotion request cannot be written.
    PromotionRejected(Whom),
    /// A requested promotion makes no progress.
    PromotionStalls(Whom),
    /// An orderly shutdown makes no progress.
    ShutdownStalls(Whom),
    /// A healthy server waits for an external command in each shutdown and promotion.
    SlowCommand(Whom),
    /// The CPU and the disk are saturated: every probe times out, and the server still commits.
    Overloaded(Whom),
    /// The next transaction writes more WAL than the default `maximum_lag_on_failover`.
    BulkLoad(Whom),
    /// The store grants the node leases of so many seconds at most.
    ShortLeases(Whom, u64),
    /// The watchdog device cannot be opened.
    NoWatchdog(Whom),

    // ---- what operators do --------------------------------------------------------------------------------------------
    /// Somebody asks for a switchover, to whoever is best.
    Switchover,
    /// Somebody asks for a switchover to this node.
    SwitchoverTo(Whom),
    /// Somebody asks for a failover to this node, whoever leads.
    Failover(Whom),
    /// Somebody restarts the node's PostgreSQL.
    Restart(Whom),
    /// Somebody builds the node anew.
    Reinitialize(Whom),
    /// A standby cluster becomes one of its own, and the primary that it followed is gone.
    ClusterPromoted,
    /// The operator starts a major upgrade, and confirms it when it is ready.
    Upgrade,
    /// The same for a restore to the present moment.
    Restore,
    /// Maintenance mode.
    Paused,
    /// In maintenance mode somebody promotes the node by hand.
    PromotedByHand(Whom),
    /// Somebody promotes a standby while another node leads, in or out of maintenance mode.
    PromotedByMistake(Whom, TestWrites),
    /// In maintenance mode somebody stops the node's PostgreSQL by hand.
    StoppedByHand(Whom),
    /// The dynamic configuration says something else.
    Configured(Change),
    /// Somebody deletes a key of the store.
    KeyDeleted(StoreKey),
    /// Somebody writes nonsense into a key of the store.
    KeyDamaged(StoreKey),
}

/// What is written to a standby that was promoted by mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestWrites {
    None,
    /// As much as to the leader.
    Few,
    /// So much that its position stays the highest.
    Bulk,
}

/// Whether agents are able to notice a store rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rollback {
    /// Some member that saw the store before is running and reachable: there must be no split brain and no loss.
    Witnessed,
    /// Other faults may hide it. The cluster must still recover, with an operator's help.
    Blind,
}

/// Something that goes wrong for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// After the cluster was complete.
    pub at: Duration,
    pub lasts: Duration,
    pub what: What,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {:>7.2} s for {:>6.2} s: {:?}", self.at.as_secs_f64(), self.lasts.as_secs_f64(), self.what)
    }
}

impl What {
    pub(crate) fn whom(&mut self) -> Option<&mut Whom> {
        match self {
            Self::CutFromStore(whom)
            | Self::DeafToStore(whom, _)
            | Self::CutFromPeers(whom)
            | Self::CutReplication(whom)
            | Self::Isolated(whom)
            | Self::OnlyStore(whom)
            | Self::BadWeather(whom, _)
            | Self::AgentStalls(whom)
            | Self::AgentEnds(whom)
            | Self::AgentDies(whom)
            | Self::PostgresDies(whom)
            | Self::PostmasterKilled(whom)
            | Self::Unstoppable(whom)
            | Self::LoopHangs(whom)
            | Self::SlowPrePromote(whom)
            | Self::TornReads(whom)
            | Self::SlowReload(whom)
            | Self::FastCheckpoint(whom)
            | Self::SlowReplay(whom)
            | Self::LateSyncWrites(whom)
            | Self::SilentWatch(whom)
            | Self::SwitchoverTo(whom)
            | Self::MachineDies(whom)
            | Self::MachineSleeps(whom)
            | Self::DataLost(whom)
            | Self::ForeignData(whom)
            | Self::DiskStalls(whom)
            | Self::NoStart(whom)
            | Self::SlowStart(whom)
            | Self::SlowStop(whom)
            | Self::ClockJumps(whom, _)
            | Self::NoWatchdog(whom)
            | Self::PostgresHangs(whom)
            | Self::PostmasterHangs(whom)
            | Self::PromotionRejected(whom)
            | Self::PromotionStalls(whom)
            | Self::SlowCommand(whom)
            | Self::ShutdownStalls(whom)
            | Self::Overloaded(whom)
            | Self::BulkLoad(whom)
            | Self::ShortLeases(whom, _)
            | Self::Failover(whom)
            | Self::Restart(whom)
            | Self::Reinitialize(whom)
            | Self::PromotedByHand(whom)
            | Self::PromotedByMistake(whom, _)
            | Self::StoppedByHand(whom) => Some(whom),
            Self::StoreSilent
            | Self::StoreRefuses
            | Self::StoreRestored(_)
            | Self::StoreWiped(_)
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

    /// The same with `actor` in the place of [`Whom::Actor`].
    pub(crate) fn aimed_at(mut self, actor: Name) -> Self {
        if let Some(whom @ Whom::Actor) = self.whom() {
            *whom = Whom::Node(actor);
        }
        self
    }

    /// Whether both cannot go on at once: they are the same, or about the life of one process, or of the one store.
    pub fn excludes(self, other: Self) -> bool {
        let victim = |what| match what {
            Self::AgentStalls(whom)
            | Self::AgentDies(whom)
            | Self::AgentEnds(whom)
            | Self::MachineDies(whom)
            | Self::MachineSleeps(whom) => Some(Some(whom)),
            Self::StoreSilent | Self::StoreRefuses => Some(None),
            _ => None,
        };
        self == other || (victim(self).is_some() && victim(self) == victim(other)) || self.changes_what(other)
    }

    /// Whether both change the same setting or key, which each sets back in the end.
    fn changes_what(self, other: Self) -> bool {
        match (self, other) {
            (Self::Configured(one), Self::Configured(other)) => one.setting() == other.setting(),
            (Self::KeyDamaged(one) | Self::KeyDeleted(one), Self::KeyDamaged(other) | Self::KeyDeleted(other)) => one == other,
            _ => false,
        }
    }
}

/// For so long after a rollback the store's content says nothing about the cluster.
pub(crate) const STALE: Duration = Duration::from_secs(150);

pub(crate) fn millis(rng: &mut Rng, range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(rng.u64(range))
}
