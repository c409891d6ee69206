//! Allocates the sequence numbers of one client's proposals.
//!
//! Nodes treat a number that is [`ProposalId::WINDOW`] behind the latest as abandoned and never apply it. So while a proposal is being
//! retried, no number is allocated that would push it out of the window.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::identity::ProposalId;

#[derive(Debug, Default)]
pub(super) struct Numbers {
    allocated: Mutex<Allocated>,
    released: Notify,
}

#[derive(Debug, Default)]
struct Allocated {
    last: u64,
    /// The numbers of the proposals in flight.
    in_flight: BTreeSet<u64>,
}

/// A reserved proposal number. The proposal counts as in flight until this guard is dropped.
#[derive(Debug)]
pub(super) struct Number<'a> {
    numbers: &'a Numbers,
    pub(super) value: u64,
}

impl Numbers {
    /// Allocates the next number, waiting while it would push a proposal in flight out of the window.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub(super) async fn take(&self) -> Number<'_> {
        loop {
            // `notified` receives every `notify_waiters` call from its creation on, even before it is awaited.
            let released = self.released.notified();
            let taken = self.allocated().take();
            if let Some(value) = taken {
                return Number { numbers: self, value };
            }
            released.await;
        }
    }

    fn allocated(&self) -> MutexGuard<'_, Allocated> {
        self.allocated.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Allocated {
    fn take(&mut self) -> Option<u64> {
        let next = self.last + 1;
        if self.in_flight.first().is_some_and(|oldest| next - oldest >= ProposalId::WINDOW as u64) {
            return None;
        }
        self.last = next;
        self.in_flight.insert(next);
        Some(next)
    }
}

impl Drop for Number<'_> {
    fn drop(&mut self) {
        self.numbers.allocated().in_flight.remove(&self.value);
        self.numbers.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dcs_core::Deadline;

    use super::*;

    /// If later proposals pushed a slow one out of the window, the nodes would treat it as abandoned while its client still retries.
    #[tokio::test(start_paused = true)]
    async fn slow_proposal_stays_within_deduplication_window() {
        let numbers = Numbers::default();
        let (first, slow) = (numbers.take().await, numbers.take().await);
        drop(first);
        let mut last = slow.value;
        for _ in 1..ProposalId::WINDOW {
            last = numbers.take().await.value;
        }
        assert_eq!(last - slow.value, ProposalId::WINDOW as u64 - 1);
        let soon = Deadline::after(Duration::from_secs(1));
        assert!(soon.bound("the next number", numbers.take()).await.is_err());
        let end = async {
            tokio::task::yield_now().await;
            drop(slow);
        };
        let (next, ()) = tokio::join!(numbers.take(), end);
        assert_eq!(next.value, last + 1);
    }
}
