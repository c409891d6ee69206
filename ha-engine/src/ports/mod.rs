//! Traits for the engine's side effects. Implementations make no decisions; the tests use fakes.

pub mod postgres;

use std::collections::BTreeMap;
use std::fmt;

use async_trait::async_trait;
use dcs_core::model::{Lsn, MemberName};
use dcs_core::{Deadline, Moment};

pub use self::postgres::Postgres;
#[doc(inline)]
pub use crate::decide::state::standing::{PeerReport, Standing};
pub use crate::decide::state::walsenders::SYNC_EXCLUDED;
use crate::health::Level;
use crate::settings::WatchdogSettings;
pub use crate::types::backlog::{Backlog, ShutdownWork};
pub use crate::types::diagnosis::{Diagnosis, Fencing, PreparedTransaction, Space, TlsFiles};
pub use crate::types::exclusion::FailsafeCall;
pub use crate::types::observation::{
    DataDir, LeaderSlots, LogicalReport, Monitor, PeerAnswer, PeerStatus, PeerTarget, PendingRestarts, Postmaster, PrimaryMonitor,
    ServerObservation, SlotObservation, StandbyMonitor, TransactionId, Upstream,
};
pub use crate::types::operation::CutoverMarker;
pub use crate::types::page_format::PageFormat;
pub use crate::types::preflight::{Fault, HbaRule, Preflight, Rebuild, RebuildKind, Rejection, Service};
pub use crate::types::server::{
    CallbackEvent, CloneSource, ControlData, DivergenceFacts, FollowPlan, Inconclusive, KeptWal, LocalState, OperationFailed, ProbeRound,
    PromoteOutcome, RecoveryDiff, ReplicationConnection, RewindOutcome, SenderProgress, ServerStatus, ShutdownPosition, SlotState,
    StartOutcome, StatusReport, StopEvent, StopHook, StopMode, StopOutcome, StopRequest, TimelineCollision, WalSender, WalToKeep,
};
pub use crate::types::severity::Severity;
pub use crate::types::slots::{LeaderLook, LogicalSlot, LogicalWork, SlotDrop, SlotPlan};
pub use crate::types::sync_sample::{CommitLevel, SyncSample, SyncWord, Walsender};
pub use crate::types::wal::{ArchiveProgress, ArchiveReport, ArchiveWork, MISSING_WAL, MissingSegment, SlotCondition, WalStatus};

/// The identity and capabilities of a watchdog device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogInfo {
    /// The name that the driver reports.
    pub identity: String,
    /// The firmware version, or 0 if the device has none.
    pub firmware: u32,
    /// Whether its timeout can be set.
    pub can_set_timeout: bool,
    /// Whether closing the device cleanly disarms it.
    pub can_be_disabled: bool,
}

/// A watchdog operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WatchdogError(pub String);

/// A device that resets the machine unless it is fed with keepalives. At most one device is open.
///
/// The caller decides the timeout and when to feed it. A device that is not closed by [`Watchdog::close`] stays armed and fires after the
/// process dies.
#[async_trait]
pub trait Watchdog: Send + Sync + fmt::Debug {
    /// Opens the device that `settings` specify. From then on it must be fed.
    async fn open(&self, settings: &WatchdogSettings) -> Result<WatchdogInfo, WatchdogError>;

    /// Sets the timeout, in seconds.
    async fn set_timeout(&self, seconds: i64) -> Result<(), WatchdogError>;

    /// Returns the device's timeout, in seconds.
    async fn timeout(&self) -> Result<i64, WatchdogError>;

    /// Feeds the device, unless `not_after` has passed by then. Returns whether it was fed.
    async fn keepalive(&self, not_after: Moment) -> Result<bool, WatchdogError>;

    /// Disarms the device, if it supports that, and closes it.
    async fn close(&self) -> Result<(), WatchdogError>;

    /// Whether the device that `settings` specify exists and may be opened.
    async fn is_usable(&self, settings: &WatchdogSettings) -> bool;
}

/// The deadline that the lease guard enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// When PostgreSQL must be stopped, unless the hold is replaced first.
    pub until: Moment,
    /// The postmaster, if it is known: its pid, and its start time in seconds since the epoch.
    pub postmaster: Option<(i32, i64)>,
}

/// Stops PostgreSQL at a deadline, even if this process hangs or dies.
pub trait LeaseGuard: Send + Sync + fmt::Debug {
    /// Replaces the current hold; `None` disarms the guard. Called with every renewal, and never blocks. A failure is logged and retried
    /// with the next call.
    fn hold(&self, hold: Option<Hold>);

    /// Returns the stop deadline that a previous agent on this machine left armed, if any.
    fn left_by_former_agent(&self) -> Option<Moment>;

    /// Whether a hold would be enforced now. Never blocks. Used only for reporting.
    fn is_running(&self) -> bool {
        true
    }

    /// Stores this node's failsafe promises for its next agent, until the machine restarts. Returns `false` if that agent may find
    /// an earlier record instead, or if records are not supported. Never blocks.
    ///
    /// Without a record, an agent assumes for one `ttl` after its start that its predecessor has made a promise.
    fn record_promises(&self, _record: &[u8]) -> bool {
        false
    }

    /// Returns the record that an agent of this node last passed to [`LeaseGuard::record_promises`]. Never blocks.
    fn recorded_promises(&self) -> Option<Vec<u8>> {
        None
    }
}

/// Disables the lease guard. Only a watchdog device then stops the server if this process is frozen or killed.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoLeaseGuard;

impl LeaseGuard for NoLeaseGuard {
    fn hold(&self, _: Option<Hold>) {}

    fn left_by_former_agent(&self) -> Option<Moment> {
        None
    }

    fn is_running(&self) -> bool {
        false
    }
}

/// Requests to other agents.
#[async_trait]
pub trait Peers: Send + Sync + fmt::Debug {
    /// Sends `GET <api_url>` to all targets concurrently, with a 2 s timeout and no retry. Returns one result per target, in order of
    /// arrival.
    async fn poll(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<(MemberName, PeerAnswer)>;

    /// Like [`poll`](Self::poll), with the [standing](crate::EngineHandle::standing) (election status) of each member that sends one. The
    /// default reads it from the tags, which carry neither the reason why a member is ineligible nor the point where its history forks.
    async fn reports(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<PeerReport> {
        self.poll(targets, deadline).await.into_iter().map(Into::into).collect()
    }

    /// Returns the current health levels of those `targets` that report one. A failed leader hands over only to a healthy member. The
    /// default returns `None`, for "unsupported": any eligible member then suffices.
    async fn health(&self, _targets: &[PeerTarget], _deadline: Deadline) -> Option<BTreeMap<MemberName, Level>> {
        None
    }

    /// Runs the failsafe check: sends `POST <api_url>/failsafe` to all targets concurrently. Succeeds only if all of them acknowledge, and
    /// returns the WAL positions that they reported. An unreachable target is retried once within the deadline. A rejection ends the call
    /// immediately.
    async fn check_failsafe(&self, targets: &[PeerTarget], call: &FailsafeCall, deadline: Deadline) -> Option<BTreeMap<MemberName, Lsn>>;

    /// Receives the members after each read of the store. An implementation can resolve their host names in the background, before a call
    /// needs them. It must not block.
    fn expect(&self, _members: &[dcs_core::model::Member]) {}

    /// Whether `GET /liveness` at `api_url` gets a response, with any status.
    async fn is_alive(&self, api_url: &str, deadline: Deadline) -> bool;

    /// Whether an agent with the name of `target`, in the cluster with this scope and system identifier, runs at the target's URL. This is
    /// the duplicate name check. Another program or member may have taken over that address. The default treats any response as a match.
    async fn is_running(&self, target: &PeerTarget, _scope: &str, _system_id: Option<&str>, deadline: Deadline) -> bool {
        self.is_alive(&target.api_url, deadline).await
    }
}
