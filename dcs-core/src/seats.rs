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
    turn: Weak<tokio::sync::Mutex<()>>,
}

/// The right to one name.
pub(crate) struct Seat {
    /// Held by the `Election`. The name is refused while it exists.
    pub(crate) claim: Arc<()>,
    /// Locked by the task, which outlives a dropped `Election` until it has released the lock.
    pub(crate) turn: Arc<tokio::sync::Mutex<()>>,
}

impl Seats {
    /// `None` if an `Election` with these names exists.
    pub(crate) fn take(&self, election: &str, candidate: &MemberName) -> Option<Seat> {
        let election = election.split('/').filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/");
        let mut seats = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seats.retain(|_, occupant| occupant.turn.strong_count() > 0);
        let occupant = seats.entry((election, candidate.clone())).or_default();
        if occupant.claim.strong_count() > 0 {
            return None;
        }
        let seat = Seat { claim: Arc::new(()), turn: occupant.turn.upgrade().unwrap_or_default() };
        *occupant = Occupant { claim: Arc::downgrade(&seat.claim), turn: Arc::downgrade(&seat.turn) };
        Some(seat)
    }
}
