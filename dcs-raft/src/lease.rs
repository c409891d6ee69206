//! The handle (lease) to which this client's member key and leader key are bound.
//!
//! ```text
//!            granted          refreshed, alone or in one transaction with the lock
//!   none ───────────────► held ────────────────────────────────────► held, counted from before the request was sent
//!    ▲                     │ expired or revoked
//!    └─────────────────────┘ (a changed ttl replaces the handle; the old one expires)
//! ```
//!
//! This module only holds the state; `store.rs` sends the requests.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::model::HandleId;
use dcs_core::{Clock, Handle, LeaderLease, Moment, Timing};

use crate::command::Operation;

/// Tracks the current handle and the time of its last confirmed refresh.
#[derive(Debug)]
pub(crate) struct LeaseTracker {
    clock: Arc<dyn Clock>,
    slot: Mutex<Slot>,
}

#[derive(Debug)]
struct Slot {
    timing: Timing,
    held: Option<Held>,
}

/// A handle that the cluster granted, with its last confirmed lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) id: u64,
    /// The time to live without a refresh, as this client counts it.
    ttl: Duration,
    /// The period during which the handle is guaranteed not to expire.
    pub(crate) lease: LeaderLease,
}

impl Held {
    pub(crate) fn handle(&self) -> Handle {
        Handle { id: handle_id(self.id), lease: self.lease }
    }
}

/// Converts a handle number to the id type of `dcs-core`.
pub(crate) fn handle_id(handle: u64) -> HandleId {
    HandleId::new(handle.to_string())
}

/// Builds the operation that creates a handle for leases of `ttl`.
///
/// The log clock truncates the time of the grant to whole milliseconds. The handle gets one extra millisecond, so that it never
/// expires before the client's lease, which is counted from before the request was sent.
pub(crate) fn grant(ttl: Duration) -> Operation {
    let milliseconds = ttl.as_nanos().div_ceil(1_000_000).saturating_add(1);
    Operation::Grant { ttl_ms: u64::try_from(milliseconds).unwrap_or(u64::MAX) }
}

impl LeaseTracker {
    pub(crate) fn new(timing: Timing, clock: Arc<dyn Clock>) -> Self {
        Self { clock, slot: Mutex::new(Slot { timing, held: None }) }
    }

    fn slot(&self) -> MutexGuard<'_, Slot> {
        // No code panics while holding this lock.
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The clock on which leases are measured.
    pub(crate) fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.clock)
    }

    pub(crate) fn now(&self) -> Moment {
        self.clock.now()
    }

    pub(crate) fn timing(&self) -> Timing {
        self.slot().timing
    }

    pub(crate) fn set_timing(&self, timing: Timing) {
        self.slot().timing = timing;
    }

    /// The current handle, as last confirmed. Its ttl may differ from the configured ttl.
    pub(crate) fn held(&self) -> Option<Held> {
        self.slot().held
    }

    /// The current handle, if its ttl matches the configured ttl.
    pub(crate) fn usable(&self) -> Option<Held> {
        let slot = self.slot();
        slot.held.filter(|held| held.ttl == slot.timing.ttl)
    }

    /// The current handle, if it is usable and was confirmed less than `loop_wait` ago.
    pub(crate) fn fresh(&self) -> Option<Held> {
        let loop_wait = self.timing().loop_wait;
        self.usable().filter(|held| self.now() - held.lease.sent_at() < loop_wait)
    }

    /// Records that a request sent at `sent_at` created handle `id` with `ttl`, replacing `before`. Returns the handle to use.
    pub(crate) fn granted(&self, before: Option<Held>, id: u64, ttl: Duration, sent_at: Moment) -> Held {
        let new = Held { id, ttl, lease: LeaderLease::granted(sent_at, ttl) };
        let mut slot = self.slot();
        match slot.held {
            // Another task got a handle first. All keys must share one handle, so the new one expires unused.
            Some(other) if Some(other.id) != before.map(|held| held.id) && other.ttl == ttl => other,
            _ => {
                slot.held = Some(new);
                tracing::debug!(handle = id, ?ttl, "the Raft cluster granted a lease");
                new
            }
        }
    }

    /// Records that a request sent at `sent_at` refreshed `held`.
    pub(crate) fn refreshed(&self, held: Held, sent_at: Moment) -> Held {
        let refreshed = Held { lease: LeaderLease::granted(sent_at, held.ttl), ..held };
        let mut slot = self.slot();
        // Responses may arrive out of order.
        if let Some(current) = &mut slot.held
            && current.id == held.id
            && current.lease.sent_at() <= sent_at
        {
            *current = refreshed;
        }
        refreshed
    }

    /// Discards handle `id`, which no longer exists in the cluster.
    pub(crate) fn forget(&self, id: u64) {
        let mut slot = self.slot();
        if slot.held.is_some_and(|held| held.id == id) {
            tracing::info!(handle = id, "the Raft lease expired or was revoked");
            slot.held = None;
        }
    }
}
