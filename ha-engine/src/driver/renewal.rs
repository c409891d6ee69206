//! Schedules renewals of the leader lock, including during a slow cycle.
//!
//! The loop renews concurrently with whatever it awaits, so one task owns the lease and a renewal can never race with a release. The
//! schedule follows the lease that the store granted, which can be shorter than `ttl`.

use std::time::Duration;

use dcs_core::model::Leader;
use dcs_core::{Deadline, Error, LeaderLease, Moment, Renewal};
use tokio::sync::watch;

use super::Engine;
use super::fence::Fence;
use crate::decide::events::Event;
use crate::types::exclusion::{Settled, Wanted};

/// A permanently stuck loop loses a short lease no later than it would lose this one, the lowest `ttl` outside the fast profile. A longer
/// lease needs no renewal within a cycle: the deadlines of a cycle's steps fit into it.
const STUCK_LOOP: Duration = Duration::from_secs(20);

/// The time from the proof of `lease` until the primary must be stopped.
fn usable(lease: LeaderLease) -> Duration {
    Fence::stop_at(lease).saturating_since(lease.sent_at())
}

impl Engine {
    /// The time that a renewal should have left when it begins.
    fn reserve(&self, lease: LeaderLease) -> Duration {
        self.settings.global.retry_timeout.min(usable(lease) / 2)
    }

    /// The latest moment at which the next renewal should begin; `None` without a lease.
    pub(super) fn renewal_due(&self) -> Option<Moment> {
        Some(self.stop_at()?.saturating_sub(self.reserve(self.state.lease()?)))
    }

    /// Renews `leader` in the store and applies the new lease immediately. A late response carries an invalid lease.
    pub(super) async fn send_renewal(&mut self, leader: &Leader, deadline: Deadline) -> Result<Renewal, Error> {
        let Ok(request) = self.begin(Wanted::Again) else { return Ok(Renewal::Lost) };
        let asked = self.clock.now();
        let outcome = self.dcs.renew_leader(leader, deadline).await;
        let now = self.clock.now();
        let settled = match &outcome {
            Ok(Renewal::Renewed(lease)) if lease.is_valid(now) => Settled::Ours(*lease),
            Ok(Renewal::Lost) => Settled::NotOurs,
            Ok(Renewal::Renewed(_)) | Err(_) => Settled::Unknown,
        };
        self.guards.exclusion.lock().settle(request, settled);
        if let Ok(Renewal::Renewed(lease)) = &outcome
            && lease.is_valid(now)
        {
            self.published.timings.renewals.add(now.saturating_since(asked));
            self.measure_margin(now);
            let is_unbroken = self.state.leads(now) || self.store.acquired.is_some_and(|known| known.is_valid(now));
            if !is_unbroken {
                // A running task keeps the lapsed lease, so it neither promotes nor starts a primary.
                self.tasks.lease = watch::Sender::new(None);
                self.guards.work.cancel();
            }
            self.report(Event::LockRenewed(*lease, is_unbroken));
            self.guard_lease();
            self.publish();
        }
        outcome
    }

    /// Records how much of the previous lease was left when a renewal was confirmed.
    fn measure_margin(&mut self, now: Moment) {
        let Some(lease) = self.state.lease().filter(|_| !self.is_paused()) else { return };
        let margin = Fence::stop_at(lease).saturating_since(now);
        self.published.timings.add_margin(margin);
        if margin < self.reserve(lease) / 2 {
            let seconds = margin.as_secs_f64();
            tracing::warn!(
                "the leader lock was renewed only {seconds:.1} s before the primary would have been stopped; check the store and the load, or raise ttl"
            );
        }
    }

    /// When a cycle that is still running must renew again. `None` if it must not; see [`STUCK_LOOP`].
    fn next_renewal_in_cycle(&self) -> Option<Moment> {
        let (global, lease) = (&self.settings.global, self.state.lease()?);
        let due = self.renewal_due()?.min(lease.sent_at() + global.loop_wait + global.loop_wait / 4);
        let is_stuck = due > self.schedule.cycle_started + STUCK_LOOP.saturating_sub(lease.valid_until().saturating_since(lease.sent_at()));
        (self.lock_is_mine() && !is_stuck && !self.store.renewal_failed).then_some(due)
    }

    /// Renews now if the cycle has taken so long that it is due.
    pub(super) async fn renew_if_due(&mut self) {
        if self.next_renewal_in_cycle().is_some_and(|due| due <= self.clock.now()) {
            self.renew_in_cycle().await;
        }
    }

    /// Waits for `work`, which must not write to the store, and renews the lock meanwhile.
    pub(super) async fn renewing<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        while let Some(due) = self.next_renewal_in_cycle() {
            if let Ok(done) = tokio::time::timeout(due.saturating_since(self.clock.now()), &mut work).await {
                return done;
            }
            let mut renewal = std::pin::pin!(self.renew_in_cycle());
            tokio::select! {
                biased;
                () = &mut renewal => {}
                done = &mut work => {
                    renewal.await;
                    return done;
                }
            }
        }
        work.await
    }

    /// Only a success has an effect. After anything else the next cycle starts at once and decides.
    async fn renew_in_cycle(&mut self) {
        let for_load = self.deadline_before_renewal(self.clock.now());
        self.store.renewal_failed = !self.try_to_renew(for_load, Self::store_deadline).await;
    }

    /// Reads the lock and renews it, apart from the cycle's view. Returns whether the lease has changed.
    pub(super) async fn try_to_renew(&mut self, for_load: Deadline, for_renewal: impl FnOnce(&Self) -> Deadline) -> bool {
        let before = self.state.lease();
        let view = self.dcs.load(for_load).await.ok().filter(|_| self.dcs.rollbacks() == self.store.rollbacks);
        // The fence may have acted during the load.
        if let Some(leader) = view.and_then(|view| view.leader).filter(|leader| leader.name == self.me && self.stop_at().is_some())
            && let Err(error) = self.send_renewal(&leader, for_renewal(self)).await
        {
            tracing::warn!("could not renew the leader lock: {}", error.chain());
        }
        self.state.lease() != before
    }
}
