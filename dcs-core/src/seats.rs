//! Allows one election per name on a store. Two would share a lease, and both would consider the lock theirs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::model::MemberName;

/// The names that are in use, by election and candidate.
#[derive(Default)]
pub(crate) struct Seats(Mutex<HashMap<(String, MemberName), Occupant>>);

#[derive(Default)]
struct Occupant {
    claim: Weak<()>,
    task_lock: Weak<tokio::sync::Mutex<()>>,
}

/// The exclusive reservation of one candidate name in one election.
pub(crate) struct Seat {
    /// Held by the `Election`. The name is refused while it exists.
    pub(crate) claim: Arc<()>,
    /// Locked by the election's task, which outlives a dropped `Election` until it has released the leader lock.
    pub(crate) task_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Seats {
    /// Reserves the names. Returns `None` if an `Election` with these names exists.
    pub(crate) fn take(&self, election: &str, candidate: &MemberName) -> Option<Seat> {
        let election = election.split('/').filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/");
        let mut seats = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seats.retain(|_, occupant| occupant.task_lock.strong_count() > 0);
        let occupant = seats.entry((election, candidate.clone())).or_default();
        if occupant.claim.strong_count() > 0 {
            return None;
        }
        let seat = Seat { claim: Arc::new(()), task_lock: occupant.task_lock.upgrade().unwrap_or_default() };
        *occupant = Occupant { claim: Arc::downgrade(&seat.claim), task_lock: Arc::downgrade(&seat.task_lock) };
        Some(seat)
    }
}
