//! Limits the number of open connections. At the limit, a new connection replaces the one that has been idle longest.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// How many connections may be open at once.
pub(super) const MAX_CONNECTIONS: usize = 512;
/// How long a new connection waits for an evicted one to close.
const EVICTION: Duration = Duration::from_secs(1);
/// The least time between two warnings.
const WARN_EVERY: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Room {
    seats: Arc<Semaphore>,
    idle: Mutex<Idle>,
}

#[derive(Debug, Default)]
struct Idle {
    /// By ticket, so the first has been idle longest.
    connections: BTreeMap<u64, Arc<Eviction>>,
    next_ticket: u64,
    warned_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Eviction {
    is_due: AtomicBool,
    waker: AtomicWaker,
}

/// The place of one connection, until it is dropped.
#[derive(Debug)]
pub(super) struct Seat {
    room: Arc<Room>,
    eviction: Arc<Eviction>,
    /// Nothing while a request is being answered.
    ticket: Mutex<Option<u64>>,
    _permit: OwnedSemaphorePermit,
}

impl Room {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { seats: Arc::new(Semaphore::new(MAX_CONNECTIONS)), idle: Mutex::default() })
    }

    /// A seat for a new connection; `None` if every connection is in the middle of a request.
    pub(super) async fn enter(self: Arc<Self>) -> Option<Arc<Seat>> {
        let permit = match Arc::clone(&self.seats).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => {
                self.evict()?;
                tokio::time::timeout(EVICTION, Arc::clone(&self.seats).acquire_owned()).await.ok()?.ok()?
            }
        };
        let seat = Seat { room: self, eviction: Arc::default(), ticket: Mutex::default(), _permit: permit };
        seat.set_idle(true);
        Some(Arc::new(seat))
    }

    fn evict(&self) -> Option<()> {
        let mut idle = locked(&self.idle);
        let oldest = idle.connections.pop_first();
        if idle.warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            idle.warned_at = Some(Instant::now());
            let action = if oldest.is_some() { "closing the longest idle ones" } else { "none is idle, so new ones are refused" };
            tracing::warn!("the REST API has reached its limit of {MAX_CONNECTIONS} connections: {action}");
        }
        let (_, eviction) = oldest?;
        eviction.is_due.store(true, Ordering::Release);
        eviction.waker.wake();
        Some(())
    }
}

impl Seat {
    pub(super) fn set_idle(&self, is_idle: bool) {
        let (mut idle, mut ticket) = (locked(&self.room.idle), locked(&self.ticket));
        if let Some(former) = ticket.take() {
            idle.connections.remove(&former);
        }
        if is_idle {
            idle.next_ticket += 1;
            let next = *ticket.insert(idle.next_ticket);
            idle.connections.insert(next, Arc::clone(&self.eviction));
        }
    }

    /// Ready once the connection must close.
    pub(super) fn poll_evicted(&self, cx: &Context<'_>) -> Poll<()> {
        self.eviction.waker.register(cx.waker());
        if self.eviction.is_due.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.set_idle(false);
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
