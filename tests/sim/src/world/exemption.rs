//! Every reason for which the checker accepts a broken invariant. `make sim` prints the number of histories in which each applied.
//!
//! An exemption is a limit that no agent could avoid, and quotes the words with which `docs/explanation/guarantees.md` states it. Add none for a
//! fault that can be fixed.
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
    ($(#[doc = $condition:literal] $name:ident: $invariants:literal => $limit:literal,)*) => {
        /// A reason not to report a violation.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Exemption {
            $(#[doc = concat!($condition, ". Invariants: ", $invariants, ".")] $name,)*
        }

        impl Exemption {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The words with which the manual states the limit.
            pub fn limit(self) -> &'static str {
                match self {
                    $(Self::$name => $limit,)*
                }
            }
        }
    };
}

exemptions! {
    /// The agent is dead, frozen or has just resumed, and no lease guard or watchdog covers its server. A suspend disables both
    Unfenced: "SAF1 to SAF3, SAF6 to SAF9, SAF15, SAF20" => "a primary can accept writes after its lock has expired",
    /// The server ignores signals, and no watchdog is armed
    Unstoppable: "SAF1, SAF2, SAF6 to SAF9, SAF15, SAF20, LIV11" => "A security policy denies the agent's signals",
    /// Maintenance mode is on, or an agent has not learned of its end. After it, agents get up to 65 s to restore order
    Maintenance: "lock, SAF7 to SAF9, SAF24" => "suspends the split-brain guarantee",
    /// An operator deleted or damaged the leader key, and order is not restored yet. At most 65 s
    LockTampered: "lock, SAF10, SAF24" => "If you delete or edit the leader key",
    /// An operator deleted `/sync`. Applies to the rows that were acknowledged before
    SyncKeyDeleted: "SAF7 to SAF9" => "You deleted `/sync`",
    /// A key that the decision needs was deleted, damaged or rolled back. Ends when all members have been registered for 30 s, and the leader has rewritten it
    KeyTampered: "SAF21, SAF23, SAF24, SAF27, LIV11, LIV12" => "Agents cannot use what a deleted or damaged key contained",
    /// Synchronous mode was turned off, or `/sync` names no leader yet
    NotSynchronous: "SAF7 to SAF9" => "The mode has just been turned on, or was turned off",
    /// The store was rolled back within the last 150 s, so its keys say nothing about the cluster
    StaleStore: "SAF2, SAF5, SAF6, SAF9, SAF15, SAF20, SAF27, LIV11" => "Until the repair, the store describes the past",
    /// A member announces a rollback. A new agent cannot tell whether that rollback has restored its lock
    OpenRollback: "SAF27" => "while a member reports an unresolved store rollback",
    /// Other faults may have hidden a rollback from every agent. Rows count again once the cluster has recovered on one history
    BlindRollback: "lock, SAF6 to SAF9, SAF11, SAF24" => "If no reachable node saw the store before the rollback",
    /// An operator promoted this server. Covers its own writes, and the rows that it lacks if it leads in maintenance mode
    ManualPromotion: "SAF1, SAF2, SAF4, SAF6 to SAF9, SAF11, SAF15, SAF19, SAF23" => "It accepts writes before `/sync` names it",
    /// An operator promoted a standby to a timeline ID that is used twice or had been passed, and only one of the two nodes has that timeline. For SAF24, within the last 5 s
    ReusedTimeline: "SAF6 to SAF9, SAF24" => "Two nodes can get the same timeline ID if one is promoted manually",
    /// The winner has followed a manually promoted standby, and its agent has not seen a leader since
    UnseenFork: "SAF6" => "a standby that follows it while its own agent cannot reach the store",
    /// The last leader came from an abandoned timeline, and failed before it could publish its own
    UnpublishedLeader: "SAF6" => "fails before it has published its timeline",
    /// The stored request names the winner. Only a failover request waives synchronous rows, and only those that the winner lacks
    NamedCandidate: "SAF4 to SAF9, SAF23, SAF24" => "Lost if the chosen node had not received them",
    /// The former primary failed or lost the store during the switchover, and the others could not wait for it
    PrimaryFailed: "SAF23" => "If the primary fails during a switchover",
    /// The successor of a switchover failed too, and the former primary did not come up while the election waited for it
    SuccessorFailed: "SAF23" => "or its successor does",
    /// The winner cannot reach the other node's agent, or that node has no member key. A standby without a key counts if the winner can stream from it
    Unreachable: "SAF6, SAF24" => "An election cannot count a node that it cannot reach",
    /// The network changed, or an agent or server started, within the last 5 s
    RecentChange: "SAF6, SAF24" => "one that returns after its last poll",
    /// The node with more rows has a stalled disk, a hung postmaster or a broken watchdog, replays its own WAL or just handed over
    RivalUnfit: "SAF6" => "WAL that only a failed or ineligible standby has",
    /// The stuck leader is also overloaded, or its checkpointer works during a stalled promotion. The limit of a start still applies
    Busy: "LIV11" => "A hung leader looks like a slow one while its storage or its checkpointer makes progress",
    /// A diverged standby connects to its upstream while divergence checks are off. The model refuses the connection
    DivergenceUnchecked: "SAF12" => "enable `use_pg_rewind`, so that a standby compares",
    /// The control file of a crashed primary, an interrupted rewind or a standby that was just upgraded does not show where the WAL ends
    UnknownWalEnd: "SAF14" => "data whose WAL has no known end",
    /// The action may have begun before maintenance mode, or follows an operator's request. At most 90 s
    ActionUnderWay: "SAF18" => "It finishes what it began before the pause",
    /// The primary stopped leading between the end of a backup and the write that records it
    BackupUnrecorded: "SAF29" => "before the store has recorded its success",
    /// After the faults, an operator reinitializes a node that has diverged or lacks WAL, and that the settings cannot repair
    OperatorReinitializes: "LIV6" => "A diverged node that no setting can repair",
    /// After the faults, an operator resolves a store rollback, a timeline ID collision or a manual promotion as the manual says
    OperatorDecides: "LIV6, LIV12" => "If no node wins, run a manual failover",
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_exemption_is_a_documented_limit() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/explanation/guarantees.md")).unwrap();
        let text = page.split_whitespace().collect::<Vec<_>>().join(" ");
        let undocumented: Vec<_> = Exemption::ALL.iter().filter(|exemption| !text.contains(exemption.limit())).collect();
        assert!(undocumented.is_empty(), "{undocumented:?}");
    }
}
