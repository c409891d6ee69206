//! The lock deadline: a primary is stopped before its lease can end, whatever else is stuck.
//!
//! The fence is a task of its own with its own deadline. Only a success (renewal, acquisition) moves the deadline; pause,
//! release and the stop of PostgreSQL disarm it. It looks at the clock ten times a second, so that a machine that was
//! asleep finds out at once that its lease has ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dcs_core::model::Role;
use dcs_core::{Clock, LeaderLease, Moment};
use tokio::sync::watch;

use super::fenced::Fenced;
use crate::decide::watchdog::drift_allowance;
use crate::ports::{Hold, LeaseGuard, Postgres, StopOutcome, StopRequest};

/// Time reserved to cut clients off.
pub(super) const GUARD: Duration = Duration::from_secs(1);
/// The lease guard is the second to act: this long before the end of the lease. It needs about half of it.
const LAST_MOMENT: Duration = Duration::from_millis(700);
/// How often the fence looks whether there is a primary, once its deadline has passed.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// The longest the fence sleeps without looking at the clock that counts suspend: timers stand still while the machine sleeps,
/// and what is left of the guard when it wakes up must be enough for the stop.
const LOOK: Duration = Duration::from_millis(100);

/// Holds the deadline. The task ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Fence {
    deadline: watch::Sender<Option<Moment>>,
    /// Holds the same, should this process be unable to do anything.
    guard: Arc<dyn LeaseGuard>,
    fired: Arc<AtomicBool>,
    /// True at the start as well: a former agent may have left its lease guard armed.
    may_be_armed: AtomicBool,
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
        Self { deadline, guard: lease_guard, fired, may_be_armed: AtomicBool::new(true) }
    }

    /// The moment by which a primary with this lease must be stopped.
    pub(crate) fn stop_at(lease: LeaderLease) -> Moment {
        earliest_expiry(lease).saturating_sub(GUARD)
    }

    /// Arms the fence for a primary that holds `lease`, and the lease guard if it is wanted.
    pub(super) fn arm(&self, lease: LeaderLease, guard: bool, postmaster: Option<(i32, i64)>) {
        self.deadline.send_replace(Some(Self::stop_at(lease)));
        self.may_be_armed.store(true, Ordering::Relaxed);
        let until = earliest_expiry(lease).saturating_sub(LAST_MOMENT);
        self.guard.hold(guard.then_some(Hold { until, postmaster }));
    }

    /// When a former agent wanted the server stopped, if it has left word of that.
    pub(super) fn left_by_former_agent(&self) -> Option<Moment> {
        self.guard.left_by_former_agent()
    }

    /// Whether it has stopped PostgreSQL since this was last asked.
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
            tokio::select! {
                biased;
                changed = deadline.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(left.min(LOOK)) => {}
            }
            continue;
        }
        if matches!(postgres.local().role, Role::Primary | Role::Promoted) {
            tracing::error!("the leader lock could not be renewed in time: stopping PostgreSQL before another node can be promoted");
            let request = StopRequest::immediate(GUARD);
            if postgres.stop(request, None).await == StopOutcome::Failed {
                // Try again: nothing matters more.
                tokio::time::sleep(LOOK_AGAIN).await;
                continue;
            }
            postgres.set_role(Role::Demoted);
            fired.store(true, Ordering::Relaxed);
        }
        // Go on looking: a promotion or a start that was under way may make it a primary yet.
        tokio::select! {
            biased;
            changed = deadline.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(LOOK_AGAIN) => {}
        }
    }
}
