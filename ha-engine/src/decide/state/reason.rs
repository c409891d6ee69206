//! The reasons why a node does not take the leader lock. The codes appear in the journal and in `GET /patroni`, and never change.

use dcs_core::model::MemberName;

use crate::decide::journal::{Record, Rule};

/// Declares the reasons: the code, the journal rule, and a clause about the node in which `{}` stands for another member.
macro_rules! reasons {
    ($($reason:ident = $code:literal, $rule:ident, $text:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Reason {
            $($reason,)*
        }

        pub(crate) const REASONS: &[(Reason, &str, Rule, &str)] = &[$((Reason::$reason, $code, Rule::$rule, $text),)*];
    };
}

reasons! {
    // Can another node still write?
    PrimaryAlive = "primary_alive", RacePrimaryAlive, "{} answers that it is a primary";
    LeaderLease = "leader_lease", RacePrimaryAlive, "{} does not answer, and its lease has not expired";
    FormerLease = "former_lease", RacePromised, "the lease from before the store rollback may still be running";
    Promised = "promised", RacePromised, "it has acknowledged a leader's failsafe request";
    ForgottenPromise = "forgotten_promise", RacePromised, "it may have acknowledged a failsafe request before its agent restarted";
    NotInFailsafe = "not_in_failsafe", RaceNotInFailsafe, "the /failsafe key does not list it";

    // Does this node have the required history?
    ForeignData = "foreign_data", RaceForeign, "its data belong to another cluster";
    HalfRewound = "half_rewound", RaceHalfRewound, "its rewind was interrupted";
    NoPosition = "no_position", RaceNoPosition, "it does not report a WAL position yet";
    NoTimeline = "no_timeline", RaceNoTimeline, "it does not know its own timeline";
    NotFlushed = "not_flushed", RaceNotOnDisk, "received WAL is not flushed to disk";
    Forked = "forked", RaceOldTimeline, "its timeline has diverged from the leader's, and lacks the leader's later commits";
    OldTimeline = "old_timeline", RaceOldTimeline, "it is on an older timeline than the cluster";
    LaterLeader = "later_leader", RaceNotSynchronous, "the /sync key names {} as a later leader";
    ConfigMissing = "config_missing", RaceSyncDamaged,
        "the store has no dynamic configuration, and /sync contradicts this node's asynchronous copy of it";
    SyncDamaged = "sync_damaged", RaceSyncDamaged, "the /sync key is damaged, so the synchronous standbys are unknown";
    NotSynchronous = "not_synchronous", RaceNotSynchronous, "the /sync key does not list it, so it may lack commits that were acknowledged";
    Recloned = "recloned", RaceNotSynchronous,
        "its data were copied after the /sync key had listed it, and may lack commits that were acknowledged";
    NoQuorum = "no_quorum", RaceNoQuorum, "it does not have the required quorum votes";
    LacksFinalWal = "lacks_final_wal", RaceBehind, "it lacks the end of the WAL of the leader that is switching over";
    Lag = "lag", RaceLag, "it is further behind the last known position of the leader than maximum_lag_on_failover allows";
    UnpublishedTimeline = "unpublished_timeline", RaceOldTimeline, "{} is on a newer timeline that /history does not show";
    PositionPending = "position_pending", RaceBackoff, "synchronous mode was turned off, and {} does not report its WAL position yet";
    MembersPending = "members_pending", RaceBackoff, "this agent has just reached the store, and other members have not registered yet";
    LeaderPending = "leader_pending", RaceBackoff, "it lacks WAL of the last leader, which may be about to return";
    RollbackSilent = "rollback_silent", RaceNoQuorum, "{} does not report its WAL position";
    RollbackTimeline = "rollback_timeline", RaceOldTimeline, "{} is on a newer timeline";
    RollbackBehind = "rollback_behind", RaceBehind, "{} has more WAL";
    RollbackDiverged = "rollback_diverged", RaceOldTimeline, "it has diverged from the last leader, and each may have commits that the other lacks";

    // Can this node serve?
    Unreachable = "unreachable", RaceNoPosition, "its agent or its PostgreSQL does not respond";
    Primary = "primary", RacePrimaryAlive, "it is or is becoming a primary without the leader lock";
    Starting = "starting", RaceStarting, "PostgreSQL is still starting";
    Paused = "paused", RacePaused, "automatic failover is disabled in maintenance mode";
    NoCandidate = "no_candidate", RaceNoCandidate, "in maintenance mode a request must name its candidate";
    NotNamed = "not_named", RaceForCandidate, "the request names another candidate";
    NoFailover = "nofailover", RaceNoFailover, "the tag nofailover, or a failover_priority of 0, forbids it";
    Withdrawn = "withdrawn", RaceNoFailover, "its agent reports that it must not be promoted for now";
    Watchdog = "watchdog", RaceBackoff, "its watchdog is required but unusable";
    ServerFailed = "server_failed", RaceBackoff, "PostgreSQL has failed";
    PromotionFailed = "promotion_failed", RaceBackoff, "its pre_promote script failed less than one ttl ago";
    PromotionCrashed = "promotion_crashed", RaceBackoff, "PostgreSQL crashed when it was promoted";
    PromotionStalled = "promotion_stalled", RaceBackoff, "PostgreSQL could not be promoted";

    // Is another node preferred?
    Candidate = "candidate", RaceForCandidate, "the request names another candidate, which can take over";
    SteppedDown = "stepped_down", RaceSteppedDown, "it has stepped down, and others are able to take over";
    MoreWal = "more_wal", RaceBehind, "{} has more WAL";
    CutOffAhead = "cut_off_ahead", RaceBehind, "{} has more WAL and cannot reach the store";
    SettingsWithheld = "settings_withheld", RacePriority, "it runs without configured settings that {} has";
    Site = "site", RacePriority, "{} has as much WAL and is in the preferred site";
    Priority = "priority", RacePriority, "{} has as much WAL and a higher failover_priority";
    JustRecovered = "just_recovered", RaceBackoff, "PostgreSQL has just recovered, and other members get time to report their recovery";
    ReplayStalled = "replay_stalled", RaceBackoff, "WAL replay is stalled, so an equally advanced standby goes first";
    FetchingWal = "fetching_wal", RaceBackoff, "it first fetches the WAL of {}, which then needs no rewind";
    PrimaryBackoff = "primary_race_backoff", RaceBackoff, "primary_race_backoff gives the former leader time to take the lock back";
}

impl Reason {
    pub(crate) const fn code(self) -> &'static str {
        REASONS[self as usize].1
    }

    pub(crate) const fn rule(self) -> Rule {
        REASONS[self as usize].2
    }

    pub(crate) fn text(self, other: Option<&MemberName>) -> String {
        REASONS[self as usize].3.replace("{}", other.map_or("another member", MemberName::as_str))
    }

    /// Returns the journal record of a refusal to take the lock.
    pub(crate) fn record(self, other: Option<&MemberName>) -> Record {
        let after_rollback = matches!(self, Self::RollbackSilent | Self::RollbackTimeline | Self::RollbackBehind | Self::RollbackDiverged);
        let context = if after_rollback { "the store was rolled back, and " } else { "" };
        let remedy = self.remedy().map(|remedy| format!(". {remedy}")).unwrap_or_default();
        Record::new(self.rule(), format!("this node does not take the free leader lock: {context}{}{remedy}", self.text(other)))
            .fact("code", self.code())
    }

    /// Returns the operator's remedy for a refusal that does not resolve itself.
    const fn remedy(self) -> Option<&'static str> {
        Some(match self {
            Self::NotSynchronous | Self::Recloned | Self::NoQuorum => {
                "Start the members that /sync names, or accept a loss with `quoratectl failover`"
            }
            Self::Lag | Self::OldTimeline | Self::Forked | Self::SyncDamaged => {
                "Start the last leader, or accept a loss with `quoratectl failover`"
            }
            Self::NotInFailsafe => "Start a member that the key lists. If all of them are down, run `quoratectl failover`",
            Self::RollbackSilent => "Start that member, or accept a loss with `quoratectl failover`",
            Self::RollbackDiverged => "Choose a history with `quoratectl failover`",
            Self::CutOffAhead => "If this node cannot stream from it, restore its access, or accept a loss with `quoratectl failover`",
            Self::ConfigMissing => "Restore it with PUT /config",
            Self::HalfRewound => "Start another member as the leader",
            _ => return None,
        })
    }
}
