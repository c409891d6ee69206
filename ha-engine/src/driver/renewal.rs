//! Schedules renewals of the leader lock, including during a slow cycle.
//!
//! The loop renews concurrently with whatever it awaits, so one task owns the lease and a renewal can never race with a release. The
//! schedule follows the lease that the store granted, which can be shorter than `ttl`. In failsafe mode, a failsafe request follows
//! immediately if the store does not respond. Neither a renewal nor that request waits for another write to the store.

use std::pin::{Pin, pin};
use std::time::Duration;

use dcs_core::model::Leader;
use dcs_core::{Deadline, Error, ErrorKind, Fate, LeaderLease, Moment, Renewal};
use tokio::sync::watch;

use super::Engine;
use super::fence::Fence;
use crate::decide::events::Event;
use crate::decide::state::memory::State;
use crate::types::exclusion::{Settled, Wanted};

/// Limits renewals within one cycle, so that a permanently stuck loop loses a short lease at most this long after the cycle began. It is
/// the lowest `ttl` outside the fast profile. A longer lease needs no renewal within a cycle: the deadlines of a cycle's steps fit into it.
const STUCK_LOOP_LIMIT: Duration = Duration::from_secs(20);

/// A step that ends within this time starts no renewal. On a slow store a renewal is always due, and every step would wait for one.
const MIN_RENEWAL_DELAY: Duration = Duration::from_millis(50);

/// The result of a renewal that reads the lock itself instead of using the cycle's view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    Renewed,
    /// The store responded, but the lock was not renewed. Only a cycle's decision can act on that.
    Refused,
    StoreFailed,
}

/// Returns the time from sending the request for `lease` until the primary must be stopped.
fn usable_time(lease: LeaderLease) -> Duration {
    Fence::stop_at(lease).saturating_since(lease.sent_at())
}

impl Engine {
    /// Returns the time that should remain of `lease` when its renewal begins.
    fn renewal_reserve(&self, lease: LeaderLease) -> Duration {
        self.settings.global.retry_timeout.min(usable_time(lease) / 2)
    }

    /// Returns the latest moment at which the next renewal should begin, or `None` without a lease.
    pub(super) fn renewal_due(&self) -> Option<Moment> {
        Some(self.stop_at()?.saturating_sub(self.renewal_reserve(self.state.lease()?)))
    }

    /// Renews `leader` in the store, unless a failsafe promise forbids it.
    async fn request_renewal(&self, leader: &Leader, deadline: Deadline) -> Result<Renewal, Error> {
        let Ok(request) = self.begin_lock_request(Wanted::Again) else { return Ok(Renewal::Lost) };
        let outcome = self.dcs.renew_leader(leader, deadline).await;
        let settled = match &outcome {
            Ok(Renewal::Renewed(lease)) if lease.is_valid(self.clock.now()) => Settled::Ours(*lease),
            Ok(Renewal::Lost) => Settled::NotOurs,
            Ok(Renewal::Renewed(_)) | Err(_) => Settled::Unknown,
        };
        self.guards.exclusion.lock().settle(request, settled);
        outcome
    }

    /// Renews `leader` in the store and applies the new lease immediately. A late response carries an invalid lease.
    pub(super) async fn send_renewal(&mut self, leader: &Leader, deadline: Deadline) -> Result<Renewal, Error> {
        let sent_at = self.clock.now();
        let outcome = self.request_renewal(leader, deadline).await;
        let now = self.clock.now();
        if let Ok(Renewal::Renewed(lease)) = &outcome
            && lease.is_valid(now)
        {
            self.published.timings.renewals.add(now.saturating_since(sent_at));
            self.measure_margin(now);
            let is_unbroken = self.state.leads(now) || self.store.acquired.is_some_and(|known| known.is_valid(now));
            if !is_unbroken {
                // Replace the channel: a running task keeps the expired lease, so it neither promotes nor starts a primary.
                self.tasks.lease = watch::Sender::new(None);
                self.guards.work.cancel();
            }
            self.report(Event::LockRenewed(*lease, is_unbroken));
            self.update_lease_guards();
            self.publish();
        }
        outcome
    }

    /// Records how much of the previous lease was left when a renewal was confirmed.
    fn measure_margin(&mut self, now: Moment) {
        let Some(lease) = self.state.lease().filter(|_| !self.is_paused()) else { return };
        let margin = Fence::stop_at(lease).saturating_since(now);
        self.published.timings.add_margin(margin);
        if margin < self.renewal_reserve(lease) / 2 {
            let seconds = margin.as_secs_f64();
            tracing::warn!(
                "the leader lock was renewed only {seconds:.1} s before the primary would have been stopped; check the store and the load, or raise ttl"
            );
        }
    }

    /// Returns when `lease` must be renewed if no cycle begins by then.
    fn overdue_at(&self, lease: LeaderLease) -> Moment {
        let loop_wait = self.settings.global.loop_wait;
        Fence::stop_at(lease).saturating_sub(self.renewal_reserve(lease)).min(lease.sent_at() + loop_wait + loop_wait / 4)
    }

    /// Returns when a cycle that is still running must renew again, or `None` if it must not renew; see [`STUCK_LOOP_LIMIT`].
    fn next_renewal_in_cycle(&self) -> Option<Moment> {
        let lease = self.lease_to_keep()?;
        let due = self.overdue_at(lease);
        let is_stuck =
            due > self.schedule.cycle_started + STUCK_LOOP_LIMIT.saturating_sub(lease.valid_until().saturating_since(lease.sent_at()));
        (!is_stuck && !self.store.renewal_failed).then_some(due)
    }

    /// Like `next_renewal_in_cycle`, during a write to the store. Each write has a deadline, so the loop cannot be stuck.
    fn next_renewal_in_write(&self) -> Option<Moment> {
        self.lease_to_keep().filter(|_| !self.store.renewal_failed).map(|lease| self.overdue_at(lease))
    }

    /// Returns the lease that the loop extends while it waits.
    fn lease_to_keep(&self) -> Option<LeaderLease> {
        let leads_without_store = self.store.view.is_none() && self.state.failsafe().extension.is_some();
        let held = self.state.lease().filter(|_| self.lock_is_mine() || leads_without_store || self.store.acquired.is_some());
        held.into_iter().chain(self.store.acquired).find(|lease| self.clock.now() < Fence::stop_at(*lease))
    }

    /// Waits for `work`, which must not write to the store, and keeps the lease meanwhile.
    pub(super) async fn while_renewing<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        match self.keep_lease_during(work.as_mut(), Self::next_renewal_in_cycle).await {
            Some(done) => done,
            None => work.await,
        }
    }

    /// Waits for a write to any key but the lock, and keeps the lease meanwhile. If the renewal fails, abandons the write, because the next
    /// cycle needs the rest of the lease.
    pub(super) async fn write_while_renewing<T>(&mut self, write: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        // A shutdown renews the lock itself, and may have stopped doing so on purpose.
        if self.shutting_down {
            return write.await;
        }
        let mut write = pin!(write);
        if let Some(done) = self.keep_lease_during(write.as_mut(), Self::next_renewal_in_write).await {
            return done;
        }
        if self.lease_to_keep().is_none() {
            return write.await;
        }
        let error = Error::new(self.dcs.store_name(), "write a key", ErrorKind::Unavailable, Fate::Unknown);
        Err(error.because("the leader lock must be renewed first"))
    }

    /// Returns the result of `work`, or `None` as soon as no further renewal is scheduled.
    async fn keep_lease_during<F: Future>(&mut self, mut work: Pin<&mut F>, next: fn(&Self) -> Option<Moment>) -> Option<F::Output> {
        while let Some(due) = next(self) {
            if let Ok(done) = tokio::time::timeout(due.saturating_since(self.clock.now()).max(MIN_RENEWAL_DELAY), &mut work).await {
                return Some(done);
            }
            // The renewal is never cancelled, because its outcome must be recorded in the failsafe exclusion.
            let mut renewal = pin!(self.keep_lease());
            tokio::select! {
                biased;
                () = &mut renewal => {}
                done = &mut work => {
                    renewal.await;
                    return Some(done);
                }
            }
        }
        None
    }

    /// Renews or extends the lease. Only a success takes effect here; after a failure the next cycle starts immediately and decides.
    async fn keep_lease(&mut self) {
        if let Some(acquired) = self.store.acquired.filter(|_| self.stop_at().is_none()) {
            self.store.renewal_failed = !self.renew_acquired(acquired).await;
            return;
        }
        let load_deadline = self.deadline_before_renewal(self.clock.now());
        self.store.renewal_failed = match self.try_to_renew(load_deadline, Self::store_deadline).await {
            Attempt::Renewed => false,
            Attempt::Refused => true,
            Attempt::StoreFailed => !self.extend_without_store().await,
        };
    }

    /// Renews a lock that this cycle has acquired. The decision may still release it, so the new lease is not reported yet.
    async fn renew_acquired(&mut self, acquired: LeaderLease) -> bool {
        let left = Fence::stop_at(acquired).saturating_since(self.clock.now());
        let deadline = Deadline::after(left.min(self.settings.global.retry_timeout));
        let Ok(Some(leader)) = self.read_own_lock(deadline).await else { return false };
        let Ok(Renewal::Renewed(lease)) = self.request_renewal(&leader, deadline).await else { return false };
        let is_unbroken = acquired.is_valid(self.clock.now());
        if is_unbroken {
            self.store.acquired = Some(lease);
        }
        is_unbroken
    }

    /// Adopts the state of a decision. A decision that has won the lock knows only the lease of its acquire request, so the newest known
    /// lease replaces it. The lock may have been renewed since, and after a lost response the last failsafe request has a newer lease.
    pub(super) fn adopt_decided(&mut self, state: State) {
        let known = self.state.lease();
        let acquired = self.store.acquired.take();
        let keeps_new_lock = acquired.is_some() && state.lease().is_some() && state.lease() != known;
        self.report(Event::Decided(Box::new(state)));
        if keeps_new_lock && let Some(latest) = known.into_iter().chain(acquired).max_by_key(|lease| lease.sent_at()) {
            self.report(Event::LockRenewed(latest, true));
        }
    }

    /// Reads the lock and renews it, without using or changing the cycle's view.
    pub(super) async fn try_to_renew(&mut self, load_deadline: Deadline, renewal_deadline: impl FnOnce(&Self) -> Deadline) -> Attempt {
        let leader = match self.read_own_lock(load_deadline).await {
            // The fence may have acted during the load.
            Ok(Some(leader)) if self.stop_at().is_some() => leader,
            Ok(_) => return Attempt::Refused,
            Err(_) => return Attempt::StoreFailed,
        };
        let before = self.state.lease();
        match self.send_renewal(&leader, renewal_deadline(self)).await {
            Ok(_) if self.state.lease() != before => Attempt::Renewed,
            Ok(_) => Attempt::Refused,
            Err(error) => {
                tracing::warn!("could not renew the leader lock: {}", error.chain());
                Attempt::StoreFailed
            }
        }
    }

    /// Returns the lock if it names this node and the store has not been rolled back.
    async fn read_own_lock(&self, deadline: Deadline) -> Result<Option<Leader>, Error> {
        let leader = self.dcs.load(deadline).await?.leader;
        Ok(leader.filter(|leader| leader.name == self.me && self.dcs.rollbacks() == self.store.rollbacks))
    }
}
