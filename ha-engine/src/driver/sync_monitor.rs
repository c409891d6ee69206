//! Polls the standbys between the cycles of a leader in synchronous mode.
//!
//! The polls are cheap and frequent, so they run in a separate task. It wakes the loop only for changes that the last decision asked it to
//! watch.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::{Clock, Deadline};
use tokio::sync::{mpsc, watch};

use crate::decide::state::sync_watch::SyncWatch;
use crate::decide::state::walsenders::Waits;
use crate::ports::Postgres;

/// Timeout for one poll.
const LOOK: Duration = Duration::from_secs(1);

/// The task's handle. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct SyncMonitor {
    orders: watch::Sender<Option<SyncWatch>>,
    wakes: mpsc::Receiver<()>,
    waits: watch::Receiver<Waits>,
}

impl SyncMonitor {
    /// Starts the task with nothing to watch.
    pub(super) fn start(clock: Arc<dyn Clock>, postgres: Arc<dyn Postgres>) -> Self {
        let orders = watch::Sender::new(None);
        let (sender, wakes) = mpsc::channel(1);
        let (seen, waits) = watch::channel(Waits::default());
        // Detached: the task ends when its sender is dropped.
        drop(tokio::spawn(look_out(clock, postgres, orders.subscribe(), sender, seen)));
        Self { orders, wakes, waits }
    }

    /// How long commits have waited for each standby, if there was a poll since the last decision.
    pub(super) fn take_waits(&mut self) -> Option<Waits> {
        let waits = self.waits.borrow_and_update();
        waits.has_changed().then(|| waits.clone())
    }

    /// Sets what to watch for, and discards observations from before the decision.
    pub(super) fn watch_for(&mut self, order: Option<SyncWatch>) {
        while self.wakes.try_recv().is_ok() {}
        self.waits.mark_unchanged();
        self.orders.send_if_modified(|current| {
            let changes = order.is_some() || current.is_some();
            *current = order;
            changes
        });
    }

    /// Completes after an observation that a cycle would act on.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost by dropping it.
    pub(super) async fn has_seen_something(&mut self) {
        if self.wakes.recv().await.is_none() {
            std::future::pending().await
        }
    }
}

async fn look_out(
    clock: Arc<dyn Clock>,
    postgres: Arc<dyn Postgres>,
    mut orders: watch::Receiver<Option<SyncWatch>>,
    wakes: mpsc::Sender<()>,
    waits: watch::Sender<Waits>,
) {
    while orders.changed().await.is_ok() {
        let Some(mut order) = orders.borrow_and_update().clone() else { continue };
        // A new order ends the pause. It stays unseen for the outer loop.
        while tokio::time::timeout(order.pause(clock.now()), orders.clone().changed()).await.is_err() {
            // Never interrupted: dropping a statement closes its connection.
            let Some(sample) = postgres.synchronous_replication(Deadline::after(LOOK)).await else { continue };
            let is_news = order.look(&sample, clock.now());
            waits.send_replace(order.waits.clone());
            if is_news {
                // One observation triggers one decision. If the channel is full, the previous notification is still pending.
                let _ = wakes.try_send(());
                break;
            }
        }
    }
}
