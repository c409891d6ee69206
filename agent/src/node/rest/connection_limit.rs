//! Limits the number of open connections. At the limit, a new connection replaces the one that has been idle longest.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The maximum number of open connections.
pub(super) const MAX_CONNECTIONS: usize = 512;
/// How long a new connection waits for an evicted one to close.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    permits: Arc<Semaphore>,
    idle: Mutex<Idle>,
}

#[derive(Debug, Default)]
struct Idle {
    /// The idle connections by ticket number, so the first has been idle longest.
    connections: BTreeMap<u64, Arc<Eviction>>,
    next_ticket: u64,
    warned_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Eviction {
    is_due: AtomicBool,
    waker: AtomicWaker,
}

/// One connection's slot within the limit. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    limiter: Arc<ConnectionLimiter>,
    eviction: Arc<Eviction>,
    /// The connection's key in `Idle::connections`, or `None` while a request is in progress.
    ticket: Mutex<Option<u64>>,
    _permit: OwnedSemaphorePermit,
}

impl ConnectionLimiter {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)), idle: Mutex::default() })
    }

    /// Returns a slot for a new connection, or `None` if every connection has a request in progress.
    pub(super) async fn acquire(self: Arc<Self>) -> Option<Arc<ConnectionSlot>> {
        let permit = match Arc::clone(&self.permits).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => {
                self.evict()?;
                tokio::time::timeout(EVICTION_TIMEOUT, Arc::clone(&self.permits).acquire_owned()).await.ok()?.ok()?
            }
        };
        let slot = ConnectionSlot { limiter: self, eviction: Arc::default(), ticket: Mutex::default(), _permit: permit };
        slot.set_idle(true);
        Some(Arc::new(slot))
    }

    fn evict(&self) -> Option<()> {
        let mut idle = locked(&self.idle);
        let oldest = idle.connections.pop_first();
        if idle.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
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

impl ConnectionSlot {
    pub(super) fn set_idle(&self, is_idle: bool) {
        let (mut idle, mut ticket) = (locked(&self.limiter.idle), locked(&self.ticket));
        if let Some(former) = ticket.take() {
            idle.connections.remove(&former);
        }
        if is_idle {
            idle.next_ticket += 1;
            let next = *ticket.insert(idle.next_ticket);
            idle.connections.insert(next, Arc::clone(&self.eviction));
        }
    }

    /// Returns `Ready` once the connection has been evicted and must close.
    pub(super) fn poll_evicted(&self, cx: &Context<'_>) -> Poll<()> {
        self.eviction.waker.register(cx.waker());
        if self.eviction.is_due.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.set_idle(false);
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
