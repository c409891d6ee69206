//! The effects of failsafe mode: sending and acknowledging failsafe requests.

pub(super) mod promises;

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::{Acquisition, Deadline, Error, LeaderLease, Moment};
use futures::FutureExt as _;
use futures::future::maybe_done;
use serde_json::{Map, Value};
use tokio::time::timeout;

use super::fence::Fence;
use super::polling::PEER_TIMEOUT;
use super::renewal::Attempt;
use super::{Engine, STORE_ELECTION_TIME};
use crate::decide::events::Event;
use crate::decide::failsafe;
use crate::decide::state::action::Answer;
use crate::decide::state::failsafe::{Appeal, Extension};
use crate::types::exclusion::{Exclusion, FailsafeCall, Promise, Request, Settled, Wanted};

/// Time reserved at the end of a lease for the failsafe check if the store fails: two requests of two seconds each.
const FAILSAFE_CHECK_RESERVE: Duration = Duration::from_secs(4);

/// The part of `FAILSAFE_CHECK_RESERVE` that is reserved for a clean shutdown.
const SHUTDOWN_RESERVE: Duration = Duration::from_secs(2);

/// How long the members may take to acknowledge before the store is tried again. Running agents respond in milliseconds.
const PROMPT_ACK_TIMEOUT: Duration = Duration::from_millis(300);

/// Makes acknowledging a failsafe request and acquiring the leader lock mutually exclusive. The loop shares it with the request handlers,
/// which must respond while the loop waits for the store. The mutex is held only briefly.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedExclusion(Arc<Mutex<Exclusion>>);

impl SharedExclusion {
    pub(super) fn lock(&self) -> MutexGuard<'_, Exclusion> {
        // Every operation leaves the value consistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns how a finished lock acquisition affects failsafe requests.
pub(super) fn acquisition_outcome(outcome: &Result<Acquisition, Error>) -> Settled {
    match outcome {
        Ok(Acquisition::Won(lease)) => Settled::Ours(*lease),
        Ok(Acquisition::Lost(_)) => Settled::NotOurs,
        Err(_) => Settled::Unknown,
    }
}

impl Engine {
    /// Returns the promise that currently binds this node, made by acknowledging a failsafe request.
    pub(super) fn promise(&self) -> Option<Promise> {
        self.guards.exclusion.lock().promise(self.settings.global.ttl, self.clock.now()).cloned()
    }

    /// Obtains permission to request the lock from the store. Returns the promise that forbids it, if any.
    pub(super) fn begin_lock_request(&self, wanted: Wanted) -> Result<Request, Promise> {
        self.guards.exclusion.lock().begin(wanted, self.settings.global.ttl, self.clock.now())
    }

    /// Returns the leader's deadline for store calls. In failsafe mode it leaves time to contact all other members.
    pub(super) fn store_call_limit(&self) -> Option<Moment> {
        let stop_at = self.stop_at()?;
        // Time is reserved even if the failsafe map lists no other member, because member keys expire when the store is slow.
        if !self.settings.global.failsafe_mode || self.state.failsafe().targets(&self.me).is_none() {
            return Some(stop_at);
        }
        // With a short lease the store gets half of the remaining time, or up to two thirds so that it can elect its own leader.
        let left = stop_at.saturating_since(self.schedule.cycle_started);
        Some(stop_at.saturating_sub(FAILSAFE_CHECK_RESERVE.min(left.saturating_sub(STORE_ELECTION_TIME).clamp(left / 3, left / 2))))
    }

    /// Sends a failsafe request to all other members, waiting at most until this server must be stopped.
    ///
    /// The store's deadline was shortened to leave time for this request. If a member rejects it or is slow, the store gets the rest of
    /// `retry_timeout`: one failed host can both trigger an election in the store and make a member unreachable.
    pub(super) async fn run_failsafe_check(&mut self, appeal: &Appeal) -> Answer {
        self.send_failsafe_request(appeal, self.schedule.cycle_started + self.settings.global.retry_timeout).await
    }

    /// Sends a failsafe request after a renewal has failed in the middle of other work. Returns whether the lease was extended.
    pub(super) async fn extend_without_store(&mut self) -> bool {
        let server = self.current_server().filter(|_| !self.operation.suspended && self.stop_at().is_some());
        let Some(appeal) =
            server.and_then(|server| failsafe::request_between_decisions(&self.state, &self.settings.global, &self.me, &server))
        else {
            return false;
        };
        let before = self.state.lease();
        if let Answer::Word(Some(extension)) =
            self.send_failsafe_request(&appeal, self.clock.now() + self.settings.global.retry_timeout).await
        {
            tracing::warn!("the store is slow: continuing as the leader because failsafe mode is enabled and all members are accessible");
            self.store.is_lease_extended = true;
            self.report(Event::FailsafeAcknowledged(extension));
            self.update_lease_guards();
            self.publish();
        }
        self.state.lease() != before
    }

    /// Sends a failsafe request. If a member does not acknowledge promptly, also retries the store until `store_until`.
    async fn send_failsafe_request(&mut self, appeal: &Appeal, store_until: Moment) -> Answer {
        let known = self.state.lease();
        let started = self.clock.now();
        // A primary without a lease, such as a manually promoted one, may be a second primary while it waits.
        let budget = known.map_or(PEER_TIMEOUT.min(self.settings.global.retry_timeout), |lease| {
            let left = Fence::stop_at(lease).saturating_since(started);
            // After a rejection, leave time for a clean shutdown that ships all WAL to the standbys.
            left.saturating_sub(SHUTDOWN_RESERVE.min(left / 4))
        });
        let call = FailsafeCall {
            name: self.me.clone(),
            conn_url: self.postgres.local().conn_url,
            api_url: self.settings.api_url.clone(),
            slots: appeal.slots.clone(),
        };
        let deadline = Deadline::after(budget);
        let peers = Arc::clone(&self.peers);
        let request = deadline.bound("the failsafe check", peers.check_failsafe(&appeal.targets, &call, deadline));
        let mut request = pin!(maybe_done(request.map(|result| result.ok().flatten())));
        let _ = timeout(PROMPT_ACK_TIMEOUT, request.as_mut()).await;

        let is_acknowledged = request.as_mut().output_mut().is_some_and(|positions| positions.is_some());
        if !is_acknowledged && self.renew_concurrently(request.as_mut(), store_until, deadline).await {
            return Answer::Word(None);
        }
        request.as_mut().await;
        let Some(positions) = request.take_output().flatten() else { return Answer::Word(None) };
        // The fence may have stopped the server meanwhile, and then this node no longer leads.
        if known.is_some_and(|lease| self.clock.now() >= Fence::stop_at(lease)) {
            return Answer::Word(None);
        }
        Answer::Word(Some(Extension { lease: LeaderLease::granted(started, self.settings.global.ttl), positions }))
    }

    /// Tries to renew the lock by `until`, while `request` continues. Returns whether the lock was renewed.
    async fn renew_concurrently(&mut self, request: impl Future<Output = ()>, until: Moment, deadline: Deadline) -> bool {
        let left = until.saturating_since(self.clock.now());
        if left.is_zero() || self.stop_at().is_none() {
            return false;
        }
        let deadline = deadline.at_most(left);
        let mut renewal = pin!(self.try_to_renew(deadline, |_| deadline));
        // The renewal is never cancelled, because its outcome must be recorded in the failsafe exclusion.
        let attempt = tokio::select! {
            biased;
            attempt = &mut renewal => attempt,
            () = request => renewal.await,
        };
        attempt == Attempt::Renewed
    }

    /// Writes the map of members that receive failsafe requests.
    pub(super) async fn write_failsafe(&mut self, map: Map<String, Value>) {
        // The extended lease may outlast the lock. A new member has made no promise, so it must not be admitted to elections.
        if self.store.is_lease_extended {
            return;
        }
        // A failsafe request during the write must reach the new members too.
        self.report(Event::FailsafeWritten(map.clone(), false));
        let dcs = Arc::clone(&self.dcs);
        let outcome = self.write_while_renewing(dcs.write_failsafe(&map, self.short_write())).await;
        if let Err(error) = &outcome {
            tracing::error!("could not write the failsafe member list to the store: {}", error.chain());
        }
        self.report(Event::FailsafeWritten(map, outcome.is_ok()));
    }
}
