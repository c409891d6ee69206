//! The objections that each kind of election waives.

use crate::decide::state::reason::Reason::{self, *};

/// The rules that apply to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    /// An automatic failover, which waives nothing.
    Failover,
    /// The named candidate of a switchover, if it has the leader's final WAL and needs no votes.
    Switchover,
    /// The named candidate of a manual failover.
    Manual,
    /// A failover in a synchronous mode after a store rollback. The responses of all members replace the store's keys.
    Rollback,
}

impl Policy {
    /// Whether the node may take the lock despite `reason`. Maintenance mode also waives the reasons in the `pause` column.
    pub(crate) const fn waives(self, paused: bool, reason: Reason) -> bool {
        #[rustfmt::skip]
        let [switchover, manual, rollback, pause] = match reason {
            MoreWal | Site | Priority | NoQuorum | NoPosition               => [true,  true,  true,  false],
            CutOffAhead | SettingsWithheld                                  => [true,  true,  true,  false],
            LeaderLease | UnpublishedTimeline | PositionPending             => [true,  true,  true,  false],
            Lag | OldTimeline | NoTimeline                                  => [true,  true,  true,  true],
            MembersPending | JustRecovered | ReplayStalled | PrimaryBackoff => [true,  true,  false, true],
            LeaderPending                                                   => [true,  true,  true,  true],
            NotSynchronous | Recloned | Forked | SyncDamaged                => [false, true,  true,  false],
            LacksFinalWal | NotInFailsafe | ConfigMissing                   => [false, true,  true,  true],
            RollbackSilent | RollbackTimeline
            | RollbackBehind | RollbackDiverged                             => [false, true,  false, true],
            ForgottenPromise                                                => [true,  false, true,  true],
            FormerLease | Starting | ServerFailed | Watchdog                => [false, false, false, true],
            _                                                               => [false, false, false, false],
        };
        (paused && pause) || [false, switchover, manual, rollback][self as usize]
    }
}
