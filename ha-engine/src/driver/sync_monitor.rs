//! Polls the standbys between the cycles of a leader in synchronous mode.
//!
//! The polls are cheap and frequent, so they run in a separate task. The task wakes the loop only for the changes that the last decision
//! selected.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::{Clock, Deadline};
use tokio::sync::{mpsc, watch};

use crate::decide::state::sync_watch::SyncWatch;
use crate::decide::state::walsenders::Waits;
use crate::ports::Postgres;

/// Timeout for one poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// The handle of the polling task. The task ends when the handle is dropped.
#[derive(Debug)]
pub(super) struct SyncMonitor {
    requests: watch::Sender<Option<SyncWatch>>,
    wakes: mpsc::Receiver<()>,
    waits: watch::Receiver<Waits>,
}

impl SyncMonitor {
    /// Starts the task with nothing to watch.
    pub(super) fn start(clock: Arc<dyn Clock>, postgres: Arc<dyn Postgres>) -> Self {
        let requests = watch::Sender::new(None);
        let (sender, wakes) = mpsc::channel(1);
        let (waits_sender, waits) = watch::channel(Waits::default());
        // Detached: the task ends when its sender is dropped.
        drop(tokio::spawn(poll_standbys(clock, postgres, requests.subscribe(), sender, waits_sender)));
        Self { requests, wakes, waits }
    }

    /// Returns how long commits have waited for each standby, if there was a poll since the last decision.
    pub(super) fn take_waits(&mut self) -> Option<Waits> {
        let waits = self.waits.borrow_and_update();
        waits.has_changed().then(|| waits.clone())
    }

    /// Sets the changes to watch for, and discards observations from before the decision.
    pub(super) fn watch_for(&mut self, request: Option<SyncWatch>) {
        while self.wakes.try_recv().is_ok() {}
        self.waits.mark_unchanged();
        self.requests.send_if_modified(|current| {
            let changes = request.is_some() || current.is_some();
            *current = request;
            changes
        });
    }

    /// Completes after an observation that a cycle would act on.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no notification.
    pub(super) async fn changed(&mut self) {
        if self.wakes.recv().await.is_none() {
            std::future::pending().await
        }
    }
}

async fn poll_standbys(
    clock: Arc<dyn Clock>,
    postgres: Arc<dyn Postgres>,
    mut requests: watch::Receiver<Option<SyncWatch>>,
    wakes: mpsc::Sender<()>,
    waits: watch::Sender<Waits>,
) {
    while requests.changed().await.is_ok() {
        let Some(mut request) = requests.borrow_and_update().clone() else { continue };
        // A new request ends the pause. It is awaited on a clone of the receiver, so the outer loop still sees it as new.
        while tokio::time::timeout(request.pause(clock.now()), requests.clone().changed()).await.is_err() {
            // The query is never interrupted, because dropping a statement closes its connection.
            let Some(sample) = postgres.synchronous_replication(Deadline::after(POLL_TIMEOUT)).await else { continue };
            let should_wake = request.look(&sample, clock.now());
            waits.send_replace(request.waits.clone());
            if should_wake {
                // One observation triggers one decision. If the channel is full, the previous notification is still pending.
                let _ = wakes.try_send(());
                break;
            }
        }
    }
}
