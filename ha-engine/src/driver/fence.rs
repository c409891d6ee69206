//! Stops a primary before its lease can expire, even if the loop is stuck.
//!
//! The fence is a separate task with its own deadline. Only a successful renewal or acquisition moves the deadline. Pause, lock release and
//! a PostgreSQL stop disarm it. Its clock includes suspend, so a machine that resumes notices an expired lease immediately.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dcs_core::model::Role;
use dcs_core::{Clock, LeaderLease, Moment};
use tokio::sync::watch;

use super::fenced::Fenced;
use crate::decide::fencing::watchdog::drift_allowance;
use crate::ports::{Hold, LeaseGuard, Postgres};
use crate::types::server::{StopOutcome, StopRequest};

/// Time reserved for disconnecting clients.
pub(super) const GUARD: Duration = Duration::from_secs(1);
/// The lease guard is the backstop and acts this long before the lease expires. It needs about half of that time.
const LAST_MOMENT: Duration = Duration::from_millis(700);
/// How often the fence checks for a primary after its deadline has passed.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// The longest sleep between reads of a clock that has no alarm. Timers do not advance during suspend, and enough of the margin must remain
/// after a resume to stop the server.
const LOOK: Duration = Duration::from_millis(100);

/// Holds the deadline. The task ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Fence {
    deadline: watch::Sender<Option<Moment>>,
    /// Enforces the deadline if this process hangs or dies.
    guard: Arc<dyn LeaseGuard>,
    fired: Arc<AtomicBool>,
    /// True at the start as well: a former agent may have left its lease guard armed.
    may_be_armed: AtomicBool,
    /// Whether the lease guard has a deadline.
    guard_holds: AtomicBool,
}

/// The earliest moment at which the store can expire the lock, allowing for clock drift.
fn earliest_expiry(lease: LeaderLease) -> Moment {
    lease.valid_until().saturating_sub(drift_allowance(lease.valid_until().saturating_since(lease.sent_at())))
}

impl Fence {
    /// Starts the task, not armed.
    pub(super) fn start(clock: Arc<dyn Clock>, postgres: Arc<dyn Postgres>, lease_guard: Arc<dyn LeaseGuard>) -> Self {
        let deadline = watch::Sender::new(None);
        let watched = deadline.subscribe();
        // Detached on purpose: it must outlive whatever the loop is doing, and ends with the sender.
        let fired = Arc::new(AtomicBool::new(false));
        drop(tokio::spawn(guard(clock, postgres, watched, Arc::clone(&fired))));
        Self { deadline, guard: lease_guard, fired, may_be_armed: AtomicBool::new(true), guard_holds: AtomicBool::new(false) }
    }

    /// The time by which a primary with this lease must be stopped.
    pub(crate) fn stop_at(lease: LeaderLease) -> Moment {
        earliest_expiry(lease).saturating_sub(GUARD)
    }

    /// Arms the fence for a primary that holds `lease`, and the lease guard if it is wanted.
    pub(super) fn arm(&self, lease: LeaderLease, guard: bool, postmaster: Option<(i32, i64)>) {
        self.deadline.send_replace(Some(Self::stop_at(lease)));
        self.may_be_armed.store(true, Ordering::Relaxed);
        let until = earliest_expiry(lease).saturating_sub(LAST_MOMENT);
        self.guard.hold(guard.then_some(Hold { until, postmaster }));
        self.guard_holds.store(guard, Ordering::Relaxed);
    }

    pub(super) fn lease_guard(&self) -> Arc<dyn LeaseGuard> {
        Arc::clone(&self.guard)
    }

    /// Whether the lease guard is running and armed.
    pub(super) fn is_guarded(&self) -> bool {
        self.guard_holds.load(Ordering::Relaxed) && self.guard.is_running()
    }

    /// The stop deadline that a previous agent recorded, if any.
    pub(super) fn left_by_former_agent(&self) -> Option<Moment> {
        self.guard.left_by_former_agent()
    }

    /// Whether the fence has stopped PostgreSQL since the last call.
    pub(super) fn has_fired(&self) -> bool {
        self.fired.swap(false, Ordering::Relaxed)
    }

    pub(super) fn may_be_armed(&self) -> bool {
        self.may_be_armed.load(Ordering::Relaxed)
    }

    /// Disarms the fence and the lease guard.
    pub(super) fn disarm(&self, _: Fenced) {
        self.may_be_armed.store(false, Ordering::Relaxed);
        self.deadline.send_replace(None);
        self.guard.hold(None);
        self.guard_holds.store(false, Ordering::Relaxed);
    }
}

async fn guard(clock: Arc<dyn Clock>, postgres: Arc<dyn Postgres>, mut deadline: watch::Receiver<Option<Moment>>, fired: Arc<AtomicBool>) {
    loop {
        let armed = *deadline.borrow_and_update();
        let Some(stop_at) = armed else {
            if deadline.changed().await.is_err() {
                return;
            }
            continue;
        };
        let left = stop_at.saturating_since(clock.now());
        if !left.is_zero() {
            let due = clock.alarm(stop_at).unwrap_or_else(|| Box::pin(tokio::time::sleep(left.min(LOOK))));
            tokio::select! {
                biased;
                changed = deadline.changed() => if changed.is_err() { return },
                () = due => {}
            }
            continue;
        }
        if matches!(postgres.local().role, Role::Primary | Role::Promoted) {
            tracing::error!("the leader lock could not be renewed in time: stopping PostgreSQL before another node can be promoted");
            let request = StopRequest::immediate(GUARD);
            if postgres.stop(request, None).await == StopOutcome::Failed {
                // Retry: stopping the server has priority.
                tokio::time::sleep(LOOK_AGAIN).await;
                continue;
            }
            postgres.set_role(Role::Demoted);
            fired.store(true, Ordering::Relaxed);
        }
        // Keep checking: a promotion or start in progress may still produce a primary.
        tokio::select! {
            biased;
            changed = deadline.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(LOOK_AGAIN) => {}
        }
    }
}
