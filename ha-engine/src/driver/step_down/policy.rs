//! Defines how the server stops for each cause.

use std::time::Duration;

use crate::settings::GlobalConfig;

/// Why the server stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Switchover,
    /// A manual failover, or the switchover of a standby leader.
    Failover,
    /// A restart. Contains the timeout of the start.
    Restart(Duration),
    /// An operator stops the server in maintenance mode. The next cycle releases the lock.
    Stop,
    /// The agent exits.
    Shutdown,
    /// The cluster becomes a standby cluster.
    StandbyCluster,
    /// Like `StandbyCluster`, with WAL archiving. The remote cluster may depend on the archive alone, so the archiver must finish.
    ArchivedStandbyCluster,
    /// An upgrade or a restore. The operation holds the routers' clients itself, because the hold must outlast the stop.
    Operation,
    LostStore,
    /// A starting agent finds a primary, and cannot reach the store.
    Abandoned,
    LostLock,
    /// The lock holder must not lead, or takes too long to start.
    Unfit,
    Hang,
    /// The caller needs the sessions terminated, and decides about the lock afterwards.
    Interrupt,
    /// The shutdown phase of a restart hangs. The restart continues after this stop.
    InterruptRestart,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Preparation {
    Nothing,
    /// The server writes its buffers, the archiver and the consumers catch up, and the routers drain and hold their clients.
    CatchUp,
    /// Like `CatchUp`, and a successor must also be able to take over immediately.
    Handover,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// A checkpoint, then a fast shutdown.
    Graceful,
    Fast,
    Immediate,
    /// Does not wait for processes that are stuck in the kernel.
    Kill,
}

/// The timeout after which the shutdown escalates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    Never,
    /// `primary_stop_timeout`, where it applies.
    StopTimeout,
    RetryTimeout,
    Seconds(u64),
}

/// The condition, besides its [`Limit`], under which a fast shutdown becomes immediate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Abort {
    Never,
    /// Only a hung archiver is left. The shutdown checkpoint is already written.
    StalledArchiver,
    /// No part of the shutdown makes progress.
    StalledShutdown,
    /// Only the checkpoint is left, and a successor has been promoted. That checkpoint would fork the history, and remove WAL that
    /// `pg_rewind` needs.
    OnceReplaced,
}

/// Which WAL senders may be terminated if they block the shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Senders {
    Spared,
    /// Only logical senders. A physical one may feed the cluster that takes over.
    Logical,
    NonMembers,
}

/// What happens to the leader lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lock {
    /// The lock is released only for a successor that has all WAL, and the leader waits for one.
    HandOver,
    /// The lock is released if a successor has all WAL by the end of the shutdown.
    Offer,
    /// The lock is released once a successor has all WAL, or else at the end of the shutdown. An exiting agent may release it earlier.
    Release,
    /// The lock is lost or cannot be released, so the node only drops its lease.
    Forget,
    Keep,
}

/// The role of the server after the stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RoleAfterStop {
    Standby,
    /// The server keeps its role, and may resume as the primary while the lease is unbroken.
    MayResume,
    /// The server is expected to resume, so the watchdog stays armed. Some devices cannot be disarmed.
    Resumes,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    pub(super) preparation: Preparation,
    pub(super) mode: Mode,
    pub(super) timeout: Option<Duration>,
    pub(super) abort: Abort,
    pub(super) senders: Senders,
    pub(super) lock: Lock,
    pub(super) then: RoleAfterStop,
}

impl Policy {
    pub(super) fn of(cause: Cause, cfg: &GlobalConfig) -> Self {
        use self::Limit::*;
        use self::Lock::*;
        use self::Mode::*;
        use self::Preparation::*;
        use self::RoleAfterStop::*;
        use self::Senders::*;

        #[rustfmt::skip]
        let (preparation, mode, limit, senders, lock, then) = match cause {
            Cause::Switchover             => (Handover, Graceful,  StopTimeout,  NonMembers, HandOver, MayResume),
            Cause::Failover               => (Handover, Graceful,  StopTimeout,  NonMembers, Release,  Standby),
            Cause::Restart(_)             => (CatchUp,  Graceful,  Never,        NonMembers, Keep,     Resumes),
            Cause::Stop                   => (CatchUp,  Graceful,  Never,        NonMembers, Keep,     MayResume),
            Cause::Shutdown               => (Nothing,  Fast,      StopTimeout,  NonMembers, Release,  MayResume),
            Cause::StandbyCluster         => (CatchUp,  Fast,      StopTimeout,  Logical,    Offer,    Standby),
            Cause::ArchivedStandbyCluster => (CatchUp,  Fast,      Never,        Logical,    Keep,     Standby),
            Cause::Operation              => (Nothing,  Fast,      StopTimeout,  NonMembers, Keep,     Resumes),
            Cause::LostStore              => (Nothing,  Fast,      StopTimeout,  Spared,     Forget,   Standby),
            Cause::Abandoned              => (Nothing,  Fast,      Seconds(10),  Spared,     Keep,     Standby),
            Cause::LostLock               => (Nothing,  Immediate, RetryTimeout, Spared,     Forget,   Standby),
            Cause::Unfit                  => (Nothing,  Immediate, RetryTimeout, Spared,     Release,  Standby),
            Cause::Hang                   => (Nothing,  Kill,      Seconds(3),   Spared,     Release,  Standby),
            Cause::Interrupt              => (Nothing,  Immediate, RetryTimeout, Spared,     Keep,     MayResume),
            Cause::InterruptRestart       => (Nothing,  Immediate, RetryTimeout, Spared,     Keep,     Resumes),
        };
        let abort = match cause {
            Cause::Switchover | Cause::Failover | Cause::Restart(_) | Cause::Stop => Abort::StalledArchiver,
            Cause::Operation => Abort::StalledShutdown,
            Cause::Shutdown => Abort::OnceReplaced,
            _ => Abort::Never,
        };
        let timeout = match limit {
            Never => None,
            StopTimeout => cfg.stop_timeout(),
            RetryTimeout => Some(cfg.retry_timeout),
            Seconds(seconds) => Some(Duration::from_secs(seconds)),
        };
        Self { preparation, mode, timeout, abort, senders, lock, then }
    }

    /// Returns this policy for a node that does not hold the lock.
    pub(super) fn without_lock(self) -> Self {
        let lock = if self.lock == Lock::Keep { Lock::Keep } else { Lock::Forget };
        Self { preparation: Preparation::Nothing, lock, ..self }
    }
}
