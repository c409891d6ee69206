//! Every reason for which the checker accepts a broken invariant. `make sim` prints the number of histories in which each applied.
//!
//! Each exemption lists the invariants that it covers. "lock" stands for SAF1 to SAF3, SAF15 to SAF17, SAF19, SAF20, SAF27, LIV11, LIV12
//! and the release in SAF23.
//!
//! After a store rollback, SAF1, SAF7 and SAF8 stay in force only if no random fault comes within 150 s. Even then recovery need not be
//! automatic: the simulated operator may reinitialize a node, or fail over to the eligible node with the most synchronous rows. Rows that
//! this node lacks count under `NamedCandidate`.

use std::cell::RefCell;
use std::collections::BTreeSet;

macro_rules! exemptions {
    ($(#[doc = $condition:literal] $name:ident: $invariants:literal,)*) => {
        /// A reason not to report a violation.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Exemption {
            $(#[doc = concat!($condition, ". Invariants: ", $invariants, ".")] $name,)*
        }

        impl Exemption {
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

exemptions! {
    /// The agent is dead, frozen or has just resumed, and no lease guard or watchdog covers its server. A suspend disables both
    Unfenced: "SAF1 to SAF3, SAF7 to SAF9, SAF15, SAF20",
    /// The server ignores signals, and no watchdog is armed
    Unstoppable: "SAF1, SAF2, SAF7 to SAF9, SAF15, SAF20, LIV11",
    /// Maintenance mode is on, or an agent has not learned of its end. After it, agents get up to 65 s to restore order
    Maintenance: "lock, SAF7 to SAF9, SAF24",
    /// An operator deleted or damaged the leader key, and order is not restored yet. At most 65 s
    LockTampered: "lock",
    /// An operator deleted `/sync`. Applies to the rows that were acknowledged before
    SyncKeyDeleted: "SAF7 to SAF9",
    /// A key that the decision needs was deleted, damaged or rolled back. Ends when all members have been registered for 30 s
    KeyTampered: "SAF21, SAF23, SAF24, SAF27, LIV11, LIV12",
    /// Synchronous mode was turned off, or `/sync` names no leader yet
    NotSynchronous: "SAF7 to SAF9",
    /// The store was rolled back within the last 150 s, so its keys say nothing about the cluster
    StaleStore: "SAF2, SAF5, SAF6, SAF9, SAF15, SAF20, SAF27, LIV11",
    /// Other faults may have hidden a rollback from every agent. Rows count again once the cluster has recovered
    BlindRollback: "lock, SAF7 to SAF9, SAF11, SAF24",
    /// An operator promoted this server. Covers its own writes, and the rows that it lacks if it leads in maintenance mode
    ManualPromotion: "SAF1, SAF2, SAF4, SAF7 to SAF9, SAF11, SAF15, SAF19, SAF23",
    /// The stored request names the winner. Only a failover request waives synchronous rows, and only those that the winner lacks
    NamedCandidate: "SAF4 to SAF9, SAF23, SAF24",
    /// The former primary failed or lost the store during the switchover, and the others could not wait for it
    PrimaryFailed: "SAF23",
    /// The winner cannot reach the other node's agent, or that node has no member key
    Unreachable: "SAF6, SAF24",
    /// The network changed, or an agent or server started, within the last 5 s
    RecentChange: "SAF6, SAF24",
    /// The node with more rows has a stalled disk, a hung postmaster or a broken watchdog, replays its own WAL or just handed over
    RivalUnfit: "SAF6",
    /// A diverged standby connects to its upstream while divergence checks are off. The model refuses the connection
    DivergenceUnchecked: "SAF12",
    /// The control file of a crashed primary or an interrupted rewind does not show where the WAL ends
    UnknownWalEnd: "SAF14",
    /// The action may have begun before maintenance mode, or follows an operator's request. At most 90 s
    ActionUnderWay: "SAF18",
    /// A diverged standby is stopped and started for its repair
    RepairInMaintenance: "SAF18",
    /// After the faults, an operator reinitializes a node that has diverged and that the settings cannot repair
    OperatorReinitializes: "LIV6",
    /// After the faults, an operator resolves a store rollback, a timeline ID collision or a manual promotion as the manual says
    OperatorDecides: "LIV6, LIV12",
}

impl Exemption {
    /// Returns this exemption if `condition` holds.
    pub(crate) fn when(self, condition: bool) -> Option<Self> {
        condition.then_some(self)
    }
}

/// The exemptions that have suppressed a finding in one history.
#[derive(Debug, Default)]
pub(crate) struct Used(RefCell<BTreeSet<Exemption>>);

impl Used {
    /// Whether a finding must be reported. Call it only for an actual finding, because it counts the exemption as used.
    pub(crate) fn unless(&self, exemption: Option<Exemption>) -> bool {
        self.0.borrow_mut().extend(exemption);
        exemption.is_none()
    }

    pub(crate) fn note(&self, exemption: Exemption) {
        self.0.borrow_mut().insert(exemption);
    }

    pub(crate) fn all(&self) -> BTreeSet<Exemption> {
        self.0.borrow().clone()
    }
}
