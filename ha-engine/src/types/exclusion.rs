//! Mutual exclusion between making a failsafe promise and taking the leader lock (rule X20).
//!
//! A leader that cannot reach the store continues if every other member promises to stay out of elections for one lease. Its request can
//! arrive at any time, even while this node waits for the store, and needs an immediate response. One value therefore holds both
//! states, and each operation on it is atomic. Failsafe requests are refused from before a lock request is sent until this node
//! certainly does not hold the lock. No lock request is sent while a promise is in force.
//!
//! ```text
//!            answer ── refused while a claim stands ──► promise, for ttl
//!             begin ── refused while a promise holds ─► request in flight ── settle ─► ours until … / not ours / unknown
//!               see ── what a view shows ends a claim, or begins one
//! ```
//!
//! Failsafe mode relies on the result: while a promise is in force, this node has no lease and cannot get one. A delayed lock request
//! that succeeds at the store does not make this node the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{Lsn, MemberName};
use dcs_core::{LeaderLease, Moment};

/// The period of the last promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Term {
    pub(crate) made_at: Moment,
    /// The end of the promise, according to the `ttl` that was known when it was made.
    pub(crate) until: Moment,
}

impl Term {
    pub(crate) fn new(made_at: Moment, ttl: Duration) -> Self {
        Self { made_at, until: made_at + ttl }
    }

    /// A larger `ttl` extends a promise, because the leader may have known that value already. A smaller one does not shorten it, because
    /// the leader may not know of the change.
    pub(crate) fn is_in_force(self, ttl: Duration, now: Moment) -> bool {
        now < self.until.max(self.made_at + ttl)
    }

    /// Returns a term that lasts until both `self` and `earlier` have ended. `self` must be the one that began last.
    pub(crate) fn covering(self, earlier: Option<Self>) -> Self {
        Self { until: earlier.map_or(self.until, |earlier| earlier.until.max(self.until)), ..self }
    }
}

/// The body of a failsafe request from a leader that cannot reach the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailsafeCall {
    /// The leader's name.
    pub name: MemberName,
    /// The connection URL of the leader's server.
    pub conn_url: String,
    /// The REST URL of the leader's agent.
    pub api_url: String,
    /// The positions of the leader's slots, and its own position under its slot name. `None` if it could not read them.
    pub slots: Option<BTreeMap<String, Lsn>>,
}

/// A promise that this node stays out of elections, made to a leader that cannot reach the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promise {
    /// The request that was acknowledged.
    pub to: Arc<FailsafeCall>,
    term: Term,
}

impl Promise {
    /// Whether the promise binds this node at `now`. A larger `ttl` extends it, because the leader may have known that value already. A
    /// smaller one does not shorten it, because the leader may not know of the change.
    pub fn is_in_force(&self, ttl: Duration, now: Moment) -> bool {
        self.term.is_in_force(ttl, now)
    }
}

/// The kind of a lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// Acquire a free lock.
    New,
    /// Renew the lock that this node held in the last view.
    Again,
}

/// A lock request in flight, from [`Exclusion::begin`] to [`Exclusion::settle`]. If dropped, it stays in flight permanently.
#[derive(Debug)]
#[must_use = "as long as it is not settled, every other leader is refused"]
pub struct Request(Wanted);

/// The outcome of a lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settled {
    /// This node holds the lock.
    Ours(LeaderLease),
    /// This node does not hold the lock.
    NotOurs,
    /// The outcome is unknown.
    Unknown,
}

/// This node claims the lock, so it cannot make a failsafe promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claimed;

/// This node's claim to the lock, or its failsafe promise.
#[derive(Clone, Debug, Default)]
pub struct Exclusion {
    /// Whether a lock request is in flight.
    request_in_flight: bool,
    /// Whether a request for a new lock has an unknown outcome. Only a later view resolves it.
    unsettled: bool,
    /// The time until which this node assumes that it holds the lock, unless a view shows otherwise.
    ours_until: Option<Moment>,
    promise: Option<Promise>,
}

impl Exclusion {
    /// Whether this node has, or may be about to get, the lock.
    pub fn claims(&self, now: Moment) -> bool {
        self.request_in_flight || self.unsettled || self.ours_until.is_some_and(|until| now < until)
    }

    /// Returns the promise that binds this node at `now`, if any.
    pub fn promise(&self, ttl: Duration, now: Moment) -> Option<&Promise> {
        self.promise.as_ref().filter(|promise| promise.is_in_force(ttl, now))
    }

    /// Responds to a failsafe request by making a promise.
    ///
    /// # Errors
    ///
    /// This node claims the lock itself. No promise was made.
    pub fn answer(&mut self, call: FailsafeCall, ttl: Duration, now: Moment) -> Result<(), Claimed> {
        if self.claims(now) {
            return Err(Claimed);
        }
        let earlier = self.promise.take().map(|earlier| earlier.term);
        self.promise = Some(Promise { to: Arc::new(call), term: Term::new(now, ttl).covering(earlier) });
        Ok(())
    }

    /// Starts a lock request. Nothing may be sent to the store without the returned [`Request`].
    ///
    /// # Errors
    ///
    /// A promise is in force. Nothing has changed.
    pub fn begin(&mut self, wanted: Wanted, ttl: Duration, now: Moment) -> Result<Request, Promise> {
        if let Some(promise) = self.promise(ttl, now) {
            return Err(promise.clone());
        }
        self.request_in_flight = true;
        Ok(Request(wanted))
    }

    /// Ends a lock request. A lease may be used only after it was passed here.
    pub fn settle(&mut self, request: Request, outcome: Settled) {
        self.request_in_flight = false;
        match outcome {
            Settled::Ours(lease) => (self.unsettled, self.ours_until, self.promise) = (false, Some(lease.valid_until()), None),
            Settled::NotOurs => (self.unsettled, self.ours_until) = (false, None),
            // After a renewal the claim ends with the last lease. After an acquisition it ends when a view refutes it.
            Settled::Unknown => self.unsettled |= request.0 == Wanted::New,
        }
    }

    /// Records whether a view, loaded after all earlier requests, shows this node as the lock holder.
    pub fn see(&mut self, is_ours: bool, ttl: Duration, now: Moment) {
        self.unsettled = false;
        self.ours_until = is_ours.then(|| self.ours_until.filter(|until| now < *until).unwrap_or(now + ttl));
    }

    /// Ends a promise that was made before `before`, if its leader no longer needs it.
    pub(crate) fn end_unneeded_promise(&mut self, before: Moment, is_unneeded: impl FnOnce(&Promise) -> bool) {
        self.promise.take_if(|promise| promise.term.made_at < before && is_unneeded(promise));
    }

    /// Records that the lock was released.
    pub fn let_go(&mut self) {
        (self.unsettled, self.ours_until) = (false, None);
    }
}

#[cfg(test)]
mod tests;
