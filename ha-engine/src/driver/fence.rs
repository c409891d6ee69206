//! Stops a primary before its lease can expire, even if the loop is stuck.
//!
//! The fence is a separate task with its own deadline. Only a successful renewal or acquisition moves the deadline. Pause, lock release and
//! a PostgreSQL stop disarm it. Its clock keeps counting during suspend, so a machine that resumes notices an expired lease immediately.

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
pub(super) const STOP_MARGIN: Duration = Duration::from_secs(1);
/// The lease guard is the backstop and acts this long before the lease expires. It needs about half of that time.
const LEASE_GUARD_MARGIN: Duration = Duration::from_millis(700);
/// How often the fence checks for a primary after its deadline has passed.
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest sleep between reads of a clock that has no alarm. Timers do not advance during suspend, and enough of the margin must remain
/// after a resume to stop the server.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The handle of the fence task, which sets its deadline. The task ends when the handle is dropped.
#[derive(Debug)]
pub(crate) struct Fence {
    deadline: watch::Sender<Option<Moment>>,
    /// Enforces the deadline if this process hangs or dies.
    guard: Arc<dyn LeaseGuard>,
    fired: Arc<AtomicBool>,
    /// Whether the fence or the lease guard may be armed. Initially true, because a previous agent may have left its lease guard armed.
    may_be_armed: AtomicBool,
    /// Whether the lease guard has a deadline.
    is_guard_armed: AtomicBool,
}

/// Returns the earliest moment at which the store can expire the lock, allowing for clock drift.
fn earliest_expiry(lease: LeaderLease) -> Moment {
    lease.valid_until().saturating_sub(drift_allowance(lease.valid_until().saturating_since(lease.sent_at())))
}

impl Fence {
    /// Starts the fence task, disarmed.
    pub(super) fn start(clock: Arc<dyn Clock>, postgres: Arc<dyn Postgres>, lease_guard: Arc<dyn LeaseGuard>) -> Self {
        let deadline = watch::Sender::new(None);
        let watched = deadline.subscribe();
        // The task is detached on purpose: it must run regardless of the loop, and ends when the sender is dropped.
        let fired = Arc::new(AtomicBool::new(false));
        drop(tokio::spawn(run_fence(clock, postgres, watched, Arc::clone(&fired))));
        Self { deadline, guard: lease_guard, fired, may_be_armed: AtomicBool::new(true), is_guard_armed: AtomicBool::new(false) }
    }

    /// Returns the time by which a primary with this lease must be stopped.
    pub(crate) fn stop_at(lease: LeaderLease) -> Moment {
        earliest_expiry(lease).saturating_sub(STOP_MARGIN)
    }

    /// Arms the fence for a primary that holds `lease`. Also arms the lease guard if `use_guard` is set.
    pub(super) fn arm(&self, lease: LeaderLease, use_guard: bool, postmaster: Option<(i32, i64)>) {
        self.deadline.send_replace(Some(Self::stop_at(lease)));
        self.may_be_armed.store(true, Ordering::Relaxed);
        let until = earliest_expiry(lease).saturating_sub(LEASE_GUARD_MARGIN);
        self.guard.hold(use_guard.then_some(Hold { until, postmaster }));
        self.is_guard_armed.store(use_guard, Ordering::Relaxed);
    }

    pub(super) fn lease_guard(&self) -> Arc<dyn LeaseGuard> {
        Arc::clone(&self.guard)
    }

    /// Whether the lease guard is running and armed.
    pub(super) fn is_guarded(&self) -> bool {
        self.is_guard_armed.load(Ordering::Relaxed) && self.guard.is_running()
    }

    /// Returns the stop deadline that a previous agent recorded, if any.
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
        self.is_guard_armed.store(false, Ordering::Relaxed);
    }
}

async fn run_fence(
    clock: Arc<dyn Clock>,
    postgres: Arc<dyn Postgres>,
    mut deadline: watch::Receiver<Option<Moment>>,
    fired: Arc<AtomicBool>,
) {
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
            let due = clock.alarm(stop_at).unwrap_or_else(|| Box::pin(tokio::time::sleep(left.min(CLOCK_POLL_INTERVAL))));
            tokio::select! {
                biased;
                changed = deadline.changed() => if changed.is_err() { return },
                () = due => {}
            }
            continue;
        }
        if matches!(postgres.local().role, Role::Primary | Role::Promoted) {
            tracing::error!("the leader lock could not be renewed in time: stopping PostgreSQL before another node can be promoted");
            let request = StopRequest::immediate(STOP_MARGIN);
            if postgres.stop(request, None).await == StopOutcome::Failed {
                // Retry: stopping the server has priority.
                tokio::time::sleep(ROLE_POLL_INTERVAL).await;
                continue;
            }
            postgres.set_role(Role::Demoted);
            fired.store(true, Ordering::Relaxed);
        }
        // Keep checking: a promotion or start in progress may still produce a primary.
        tokio::select! {
            biased;
            changed = deadline.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(ROLE_POLL_INTERVAL) => {}
        }
    }
}
