//! The numbers of one client's proposals.
//!
//! Nodes treat a number that is [`ProposalId::WINDOW`] behind the latest as abandoned and never apply it. So while a proposal is being
//! retried, no number is allocated that would push it out of the window.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::identity::ProposalId;

#[derive(Debug, Default)]
pub(super) struct Numbers {
    given: Mutex<Given>,
    ended: Notify,
}

#[derive(Debug, Default)]
struct Given {
    last: u64,
    /// Those of the proposals that are under way.
    open: BTreeSet<u64>,
}

/// The number of a proposal that is under way until this is dropped.
#[derive(Debug)]
pub(super) struct Number<'a> {
    numbers: &'a Numbers,
    pub(super) value: u64,
}

impl Numbers {
    /// The next number, once it may be given out.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub(super) async fn take(&self) -> Number<'_> {
        loop {
            // It hears of every end from here on, not only once it is awaited.
            let ended = self.ended.notified();
            let taken = self.given().take();
            if let Some(value) = taken {
                return Number { numbers: self, value };
            }
            ended.await;
        }
    }

    fn given(&self) -> MutexGuard<'_, Given> {
        self.given.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Given {
    fn take(&mut self) -> Option<u64> {
        let next = self.last + 1;
        if self.open.first().is_some_and(|oldest| next - oldest >= ProposalId::WINDOW as u64) {
            return None;
        }
        self.last = next;
        self.open.insert(next);
        Some(next)
    }
}

impl Drop for Number<'_> {
    fn drop(&mut self) {
        self.numbers.given().open.remove(&self.value);
        self.numbers.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dcs_core::Deadline;

    use super::*;

    /// Later proposals overtook it, and it was taken for given up while it was still repeated.
    #[tokio::test(start_paused = true)]
    async fn a_slow_proposal_never_falls_behind_what_nodes_remember() {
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
