//! The requests to an election's task: campaigns, and the stop signal.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use super::term::Leadership;
use crate::Error;

/// A request to lead.
pub(super) struct Campaign {
    pub(super) margin: Duration,
    /// A single attempt, which ends with `None` instead of waiting.
    pub(super) once: bool,
    pub(super) reply: oneshot::Sender<Result<Option<Leadership>, Error>>,
}

/// The campaigns of one election, served in order. All methods are cancel safe.
pub(super) struct Inbox {
    current: Option<Campaign>,
    queue: Queue,
}

struct Queue {
    waiting: VecDeque<Campaign>,
    arriving: mpsc::Receiver<Campaign>,
}

impl Queue {
    async fn defer(&mut self) -> Infallible {
        while let Some(campaign) = self.arriving.recv().await {
            self.waiting.retain(|waiting| !waiting.reply.is_closed());
            if campaign.once {
                let _ = campaign.reply.send(Ok(None));
            } else {
                self.waiting.push_back(campaign);
            }
        }
        pending().await
    }
}

impl Inbox {
    pub(super) fn new(arriving: mpsc::Receiver<Campaign>) -> Self {
        Self { current: None, queue: Queue { waiting: VecDeque::new(), arriving } }
    }

    pub(super) fn current(&self) -> Option<&Campaign> {
        self.current.as_ref()
    }

    /// Ends the current campaign. A leadership that is not delivered is resigned.
    pub(super) fn respond(&mut self, outcome: Result<Option<Leadership>, Error>) {
        if let Some(campaign) = self.current.take() {
            let _ = campaign.reply.send(outcome);
        }
    }

    /// Ends a single attempt because the lock is held.
    pub(super) fn lost(&mut self) {
        if self.current().is_some_and(|campaign| campaign.once) {
            self.respond(Ok(None));
        }
    }

    /// Queues new campaigns and rejects single attempts. Runs while no campaign can be served.
    pub(super) async fn defer(&mut self) -> Infallible {
        self.queue.defer().await
    }

    /// Waits until the current campaign is cancelled or the next one begins. Returns `false` if no further campaign can arrive.
    pub(super) async fn changed(&mut self) -> bool {
        let Some(current) = &mut self.current else {
            self.queue.waiting.retain(|waiting| !waiting.reply.is_closed());
            self.current = match self.queue.waiting.pop_front() {
                None => self.queue.arriving.recv().await,
                waiting => waiting,
            };
            return self.current.is_some();
        };
        tokio::select! {
            biased;
            () = current.reply.closed() => self.current = None,
            never = self.queue.defer() => match never {},
        }
        true
    }

    /// Drops all present and future campaigns.
    pub(super) fn close(&mut self) {
        *self = Self::new(mpsc::channel(1).1);
    }
}

/// The two signals that end an election: `Election::leave` and `Store::close`.
pub(super) struct Stop {
    pub(super) left: watch::Receiver<bool>,
    /// `Store::close` waits until this is dropped.
    pub(super) closed: Option<watch::Receiver<bool>>,
}

impl Stop {
    pub(super) async fn requested(&mut self) {
        tokio::select! {
            biased;
            Some(()) = is_set(Some(&mut self.left)) => {}
            Some(()) = is_set(self.closed.as_mut()) => {}
            () = pending() => {}
        }
    }

    /// The result of `work`, or `None` if the election is stopped first.
    pub(super) async fn or<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.requested() => None,
            done = work => Some(done),
        }
    }
}

/// Waits until `flag` is set. Returns `None` if it never will be.
async fn is_set(flag: Option<&mut watch::Receiver<bool>>) -> Option<()> {
    flag?.wait_for(|is_set| *is_set).await.ok().map(drop)
}
