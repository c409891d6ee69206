//! The names and meanings of the journal rules.

/// The kind of record that a rule leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The agent made a change.
    Changed,
    /// The agent declined an action.
    Refused,
    /// The agent observed an event.
    Noticed,
}

impl Outcome {
    /// Returns the value of the JSON field `outcome`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Changed => "changed",
            Self::Refused => "refused",
            Self::Noticed => "noticed",
        }
    }
}

/// Declares the rules: the meaning (as a doc comment), the name and the outcome.
macro_rules! rules {
    ($($(#[doc = $meaning:literal])+ $rule:ident = $name:literal, $outcome:ident;)*) => {
        /// A rule that leaves records in the journal.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Rule {
            $($(#[doc = $meaning])+ $rule,)*
        }

        impl Rule {
            /// All rules.
            pub const ALL: &'static [Self] = &[$(Self::$rule,)*];

            /// Returns the rule's name.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$rule => $name,)*
                }
            }

            /// Returns the kind of record that the rule leaves.
            pub const fn outcome(self) -> Outcome {
                match self {
                    $(Self::$rule => Outcome::$outcome,)*
                }
            }

            /// Returns the rule's meaning, in one sentence.
            pub const fn meaning(self) -> &'static str {
                match self {
                    $(Self::$rule => concat!($($meaning,)+),)*
                }
            }
        }
    };
}

rules! {
    /// The leader lock is free: its holder released it or did not renew it in time.
    LockFree = "lock.free", Noticed;
    /// The leader lock has a new holder.
    LockHeld = "lock.held", Noticed;

    /// This node took the free leader lock.
    RaceWon = "race.won", Changed;
    /// Another node took the free lock first.
    RaceLost = "race.lost", Refused;
    /// The node skips the election: after a failed pre_promote script or promotion, while unhealthy, until members register and report their positions or /initialize exists, or for primary_race_backoff.
    RaceBackoff = "race.backoff", Refused;
    /// PostgreSQL is still starting.
    RaceStarting = "race.starting", Refused;
    /// In maintenance mode a primary of another cluster does not take the lock.
    RaceForeign = "race.foreign", Refused;
    /// Automatic failover is disabled in maintenance mode.
    RacePaused = "race.paused", Refused;
    /// The node's tags forbid a promotion.
    RaceNoFailover = "race.nofailover", Refused;
    /// The /sync key is damaged, so the synchronous standbys are unknown.
    RaceSyncDamaged = "race.sync_damaged", Refused;
    /// An interrupted rewind has left the node's data inconsistent.
    RaceHalfRewound = "race.half_rewound", Refused;
    /// In synchronous mode only nodes listed in the /sync key may take over.
    RaceNotSynchronous = "race.not_synchronous", Refused;
    /// The node does not know its own WAL position.
    RaceNoPosition = "race.no_position", Refused;
    /// In a synchronous mode, the node has not yet flushed all WAL that it has received.
    RaceNotOnDisk = "race.not_on_disk", Refused;
    /// The node is further behind the last known position of the leader than maximum_lag_on_failover allows.
    RaceLag = "race.lag", Refused;
    /// check_timeline is on, and the node does not know its own timeline.
    RaceNoTimeline = "race.no_timeline", Refused;
    /// The node is on an older timeline than the cluster, or was promoted manually beside the leader.
    RaceOldTimeline = "race.old_timeline", Refused;
    /// Another node reports that it is a primary, or the quorum leader's lease may still be valid.
    RacePrimaryAlive = "race.primary_alive", Refused;
    /// Another node that could take over has more WAL.
    RaceBehind = "race.behind", Refused;
    /// Another node has as much WAL, and is in the preferred site or has a higher failover_priority.
    RacePriority = "race.priority", Refused;
    /// In quorum mode too few voters were seen to have no more WAL than this node; after a store rollback, a member did not answer.
    RaceNoQuorum = "race.no_quorum", Refused;
    /// In failsafe mode, the node is not listed in the /failsafe key.
    RaceNotInFailsafe = "race.not_in_failsafe", Refused;
    /// A leader without a lock may still be running, in failsafe mode or on a lease that a store rollback erased.
    RacePromised = "race.promised", Refused;
    /// A request names another candidate.
    RaceForCandidate = "race.for_candidate", Refused;
    /// In maintenance mode a request must name a candidate.
    RaceNoCandidate = "race.no_candidate", Refused;
    /// This node has stepped down on request, and another node can take over.
    RaceSteppedDown = "race.stepped_down", Refused;

    /// The leader is promoted to primary.
    Promote = "promote", Changed;
    /// The promotion waits for the synchronous state, for a timeline reservation, or because this agent did not win the lock.
    PromotePostponed = "promote.postponed", Refused;
    /// The pre_promote script failed, and the node released the lock.
    PrePromoteFailed = "promote.script_failed", Changed;
    /// Before the promotion began, the lock was lost, or the store became unreachable while a watchdog was armed.
    PromoteCancelled = "promote.cancelled", Changed;
    /// The store refused to renew the lock before this node became a primary.
    PromoteWithoutLock = "promote.lock_lost", Refused;

    /// A primary stops because the store reports that it has lost the lock.
    DemoteLockLost = "demote.lock_lost", Changed;
    /// In maintenance mode a primary keeps running without the lock.
    DemotePaused = "demote.paused", Refused;
    /// A primary stops because it does not hold the lock.
    DemoteNoLock = "demote.no_lock", Changed;
    /// A primary stops because it cannot reach the store to renew its lock.
    DemoteStoreLost = "demote.store_lost", Changed;
    /// The store is unreachable, all members acknowledged the failsafe request, and the primary keeps running.
    FailsafeGoesOn = "failsafe.goes_on", Refused;
    /// PostgreSQL was stopped because the lease on the lock was about to end.
    DemoteLeaseEnded = "demote.lease_ended", Changed;
    /// PostgreSQL has failed, or its start, recovery, promotion or shutdown has missed its deadline.
    DemoteTooSlow = "demote.too_slow", Changed;
    /// The leader cannot serve and keeps the lock: no other node can take over, or it has handed over recently.
    DemoteNobodyElse = "demote.nobody_else", Refused;
    /// The primary has crashed, primary_start_timeout is 0 or quorate.max_crashes is reached, and another node can take over.
    DemoteCrashed = "demote.crashed", Changed;

    /// In maintenance mode the node releases the lock because PostgreSQL is not a running primary.
    ReleaseNotPrimary = "release.not_primary", Changed;
    /// The node releases the lock because PostgreSQL failed to start, or keeps crashing during promotion.
    ReleaseStartFailed = "release.start_failed", Changed;
    /// The node releases the lock because its data directory is empty or unreadable.
    ReleaseNoData = "release.no_data", Changed;
    /// The node releases the lock because it has acknowledged another leader's failsafe request.
    ReleasePromised = "release.promised", Changed;
    /// The node releases the lock because its data belongs to another cluster.
    ReleaseForeign = "release.foreign", Changed;

    /// The leader steps down for a requested switchover or failover.
    RequestAccepted = "request.accepted", Changed;
    /// A scheduled switchover is long overdue, or a request may predate a store rollback.
    RequestStale = "request.stale", Refused;
    /// A request names a node that is not the leader.
    RequestWrongLeader = "request.wrong_leader", Refused;
    /// A request names the leader as the candidate.
    RequestAlreadyLeader = "request.already_leader", Refused;
    /// In maintenance mode a request needs a candidate.
    RequestPaused = "request.paused", Refused;
    /// No candidate can take over, or a switchover would lose commits.
    RequestImpossible = "request.impossible", Refused;
    /// A request is dropped because its candidate is absent or may lack commits.
    RequestDropped = "request.dropped", Refused;
    /// A REST request for a switchover or failover was refused before it reached the leader, or the dynamic configuration has a mistake.
    RequestRefused = "request.refused", Refused;

    /// The node changes its upstream or its recovery settings.
    Follow = "follow", Changed;
    /// The node must compare timeline histories with the leader before it follows.
    FollowWaits = "follow.waits", Refused;
    /// PostgreSQL is stopped, and the agent starts it as a standby.
    StartStandby = "start.standby", Changed;
    /// PostgreSQL is stopped on the lock holder, and the agent starts it read-only first.
    StartReadOnly = "start.read_only", Changed;
    /// The primary has crashed or was stopped under its lease, and the agent starts it as a primary.
    StartPrimary = "start.primary", Changed;
    /// PostgreSQL was not stopped cleanly and recovers in single-user mode first.
    CrashRecovery = "start.crash_recovery", Changed;
    /// PostgreSQL could not be started.
    StartFailed = "start.failed", Noticed;

    /// The node's history has diverged from the leader's.
    Diverged = "rewind.diverged", Noticed;
    /// The node's history has not diverged from the leader's.
    SameHistory = "rewind.same_history", Noticed;
    /// The node is rewound, which discards its WAL after the divergence point.
    Rewind = "rewind.run", Changed;
    /// A rewind waits for the leader's checkpoint after promotion, or for a retry after an attempt that changed nothing.
    RewindWaits = "rewind.waits", Refused;
    /// The node is reinitialized because it has diverged and cannot be rewound.
    Rebuild = "rewind.rebuild", Changed;
    /// The node has diverged and keeps its data: no setting allows discarding it, or the leader may stem from a store rollback.
    RewindForbidden = "rewind.forbidden", Refused;
    /// A rewind or reinitialization discards WAL that the leader does not have.
    WalGivenUp = "rewind.wal_given_up", Changed;
    /// Diverged WAL could not be saved as configured, so nothing is discarded.
    WalNotKept = "rewind.wal_not_kept", Refused;
    /// A rewind failed or cannot help, and no setting allows reinitialization. The node stays out until it is reinitialized.
    RewindFailed = "rewind.failed", Refused;
    /// A rewind was interrupted. The node stays stopped until it is rewound or reinitialized.
    RewindInterrupted = "rewind.interrupted", Refused;
    /// The data directory is removed after a failed rewind, as configured.
    RewindRemoved = "rewind.data_removed", Changed;

    /// This node bootstraps a new cluster.
    Bootstrap = "bootstrap", Changed;
    /// Another node is bootstrapping the cluster.
    BootstrapElsewhere = "bootstrap.elsewhere", Refused;
    /// The bootstrap is complete, and this node is the leader.
    BootstrapDone = "bootstrap.done", Changed;
    /// The bootstrap failed.
    BootstrapFailed = "bootstrap.failed", Changed;
    /// The node has no data and creates a replica.
    Clone = "clone", Changed;
    /// The node has no data and no source to clone yet.
    CloneWaits = "clone.waits", Refused;

    /// The data belongs to another cluster, so the agent exits.
    ForeignData = "identity.foreign", Changed;
    /// The system identifier of the data cannot be read.
    UnreadableIdentity = "identity.unreadable", Refused;
    /// The store has no record of the cluster and this node is a replica, so the agent exits.
    UnknownCluster = "identity.unknown_cluster", Changed;

    /// The /sync key, which lists the failover candidates in synchronous mode, is changed.
    SyncKey = "sync.key", Changed;
    /// synchronous_standby_names, which lists the standbys that commits wait for, is changed.
    SyncNames = "sync.names", Changed;
    /// A write of the /sync key failed, a standby has stalled or has an unusable name, or commits cannot reach a second site.
    SyncRefused = "sync.refused", Refused;
    /// The timeline history in the store is updated.
    HistoryKey = "history.key", Changed;

    /// The store is unreachable and this node needs no action, or the store was rolled back.
    StoreLost = "store.lost", Noticed;
    /// The node writes a missing key to the store: the system identifier, the configuration or the leader lock.
    StoreRepaired = "store.repaired", Changed;
    /// Paused WAL replay is resumed.
    ReplayResumed = "follow.replay_resumed", Changed;

    /// A scheduled restart begins.
    RestartDue = "restart.due", Changed;
    /// A requested restart begins.
    RestartAsked = "restart.asked", Changed;
    /// A restart is refused: its conditions are not met, another task is running, or a rewind has left unusable data.
    RestartRefused = "restart.refused", Refused;
    /// A restart is dropped because PostgreSQL has restarted since it was scheduled, it is long overdue, or it delays an election.
    RestartDropped = "restart.dropped", Refused;
    /// A restart was scheduled.
    RestartScheduled = "restart.scheduled", Changed;
    /// A scheduled restart was cancelled on request.
    RestartCancelled = "restart.cancelled", Changed;
    /// The node is reinitialized on request.
    Reinitialize = "reinitialize", Changed;
    /// A request to reinitialize is refused.
    ReinitializeRefused = "reinitialize.refused", Refused;

    /// A long task has ended.
    TaskEnded = "task.ended", Noticed;
    /// The agent started. The journal has no earlier entries.
    AgentStarted = "agent.started", Noticed;
    /// A task started for which no other rule left a record.
    Task = "task", Changed;
    /// The health verdict changed, or the agent made a change for which no other rule left a record.
    Effect = "effect", Changed;
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Rule;

    #[test]
    fn every_rule_has_unique_name_and_meaning() {
        let names: BTreeSet<&str> = Rule::ALL.iter().map(|rule| rule.name()).collect();
        assert_eq!(names.len(), Rule::ALL.len());
        for rule in Rule::ALL {
            assert!(rule.meaning().trim().ends_with('.'), "the meaning of {rule:?} is not a complete sentence");
        }
    }

    #[test]
    fn every_rule_is_used_in_sources() {
        let mut sources = String::new();
        let mut directories =
            vec![concat!(env!("CARGO_MANIFEST_DIR"), "/src").into(), concat!(env!("CARGO_MANIFEST_DIR"), "/../agent/src").into()];
        while let Some(directory) = directories.pop() {
            let directory: std::path::PathBuf = directory;
            for entry in std::fs::read_dir(directory).expect("the source directory is readable").flatten() {
                let (path, name) = (entry.path(), entry.file_name());
                if path.is_dir() && name != "tests" {
                    directories.push(path);
                } else if path.extension().is_some_and(|extension| extension == "rs") && name != "rule.rs" {
                    sources.push_str(&std::fs::read_to_string(path).expect("the source file is readable"));
                }
            }
        }
        sources.extend(crate::decide::state::reason::REASONS.iter().map(|row| format!("Rule::{:?} ", row.2)));
        let unused: Vec<&Rule> = Rule::ALL.iter().filter(|rule| !sources.contains(&format!("Rule::{rule:?}"))).collect();
        assert!(unused.is_empty(), "no code leaves a record for {unused:?}");
    }
}
