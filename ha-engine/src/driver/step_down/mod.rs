//! The single code path that stops a primary. A standby uses it too for a restart, a requested stop, an exit or a cluster operation.
//!
//! The [`policy`] table defines how the server stops for each cause. The pure state [`machine`] sequences the stop, the watchdog, the fence
//! and the lock. The [`executor`] runs the machine's commands, and passes lease commands to the loop, which executes them in [`lease`].
//! Slow work is done beforehand in [`prepare`], and [`stalls`] terminates processes that block the shutdown without making progress.
//!
//! The fence, the lease guard and the dead man's switch stop a primary by themselves, because they must work without the loop.

mod consumers;
mod executor;
mod lease;
mod machine;
mod policy;
mod prepare;
mod stalls;
mod successor;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, MemberName, Timeline};
use dcs_core::{Clock, Dcs};
use tokio::sync::{oneshot, watch};

pub(crate) use self::consumers::{Consumers, Destination};
pub(crate) use self::executor::Progress;
pub(super) use self::lease::PendingRelease;
use self::machine::LeaseCommand;
pub(crate) use self::machine::{Event, StepDown};
pub(crate) use self::policy::Cause;
pub(crate) use self::prepare::{Preparer, Status};
use super::Engine;
use super::watchdog::WatchdogHandle;
use crate::cancel::Cancel;
use crate::ports::{Peers, Postgres};
use crate::routers::{Drained, Routers};
use crate::settings::EffectiveSettings;
use crate::types::server::StopHook;

/// The parameters of one step-down.
#[derive(Debug)]
pub(crate) struct Order {
    pub(crate) cause: Cause,
    pub(crate) holds_lock: bool,
    /// The stop hook, which applies only to a fast shutdown.
    pub(crate) hook: StopHook,
    /// The failover request, which restricts the choice of successors.
    pub(crate) request: FailoverRequest,
    /// Cancels the preparation and the wait for a successor, but not a shutdown that has begun.
    pub(crate) cancel: Cancel,
}

impl From<Cause> for Order {
    fn from(cause: Cause) -> Self {
        Self { cause, holds_lock: true, hook: StopHook::Run, request: FailoverRequest::default(), cancel: Cancel::never() }
    }
}

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) state: StepDown,
    /// Whether a primary has written its shutdown checkpoint.
    pub(crate) is_clean: bool,
    /// Whether the store may still have the lock. The loop then repeats the release.
    pub(crate) is_release_pending: bool,
    /// Why no successor could take over.
    pub(crate) obstacle: Option<String>,
    /// The routers hold their clients until this is dropped and a primary accepts writes.
    held: Option<Drained>,
}

/// A request from the executor to the loop.
#[derive(Debug)]
pub(crate) enum Request {
    /// The reply is `false` if the outcome of a release is unknown.
    Lease(LeaseCommand, oneshot::Sender<bool>),
    /// A line for the journal.
    Note(String),
    /// The primary has archived its WAL up to this position.
    ArchiverStopped(Lsn),
    /// The consumers of these slots will reconnect to this server.
    KeepSlots(BTreeSet<String>),
}

/// Runs step-downs, in the loop or in another task.
#[derive(Clone, Debug)]
pub(crate) struct Executor {
    me: MemberName,
    dcs: Arc<dyn Dcs>,
    postgres: Arc<dyn Postgres>,
    peers: Arc<dyn Peers>,
    clock: Arc<dyn Clock>,
    watchdog: WatchdogHandle,
    routers: Routers,
    settings: Arc<EffectiveSettings>,
    last_view: watch::Receiver<Option<Arc<ClusterView>>>,
    preparation: watch::Sender<Option<String>>,
    switchover_candidate: watch::Sender<Option<MemberName>>,
    /// See [`Engine::timeline_as_primary`].
    timeline: Option<Timeline>,
}

impl Executor {
    /// Returns the last view that the loop has loaded.
    pub(super) fn last_view(&self) -> Option<Arc<ClusterView>> {
        self.last_view.borrow().clone()
    }
}

impl Engine {
    pub(super) fn executor(&self) -> Executor {
        Executor {
            me: self.me.clone(),
            dcs: Arc::clone(&self.dcs),
            postgres: Arc::clone(&self.postgres),
            peers: Arc::clone(&self.peers),
            clock: Arc::clone(&self.clock),
            watchdog: self.guards.watchdog.clone(),
            routers: self.routers.clone(),
            settings: Arc::clone(&self.settings),
            last_view: self.published.last_view.subscribe(),
            preparation: self.published.preparation.clone(),
            switchover_candidate: self.published.switchover_candidate.clone(),
            timeline: self.timeline_as_primary(),
        }
    }
}
