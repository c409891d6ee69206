//! Decides when a [stream of changes](super::Changes) reads the store again. It relies on the watch, and polls frequently only where the
//! watch can miss a change.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::ClusterView;
use dcs_core::{Deadline, Interest, MemberInterest, WatchScope};
use ha_engine::{EngineGone, EngineHandle, Snapshot};
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::control::client::Client;
use crate::control::error::Error;

/// The interval between two reads while the watch may miss a change.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between two reads at all other times. These reads detect an outage or a broken watch.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum pause between two reads, so that a large cluster's updates cause few reads.
const MIN_PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Pacer<'a> {
    client: &'a Client,
    /// The snapshots of the agent that the client belongs to. Only its engine may wait on the `Dcs`.
    snapshots: Option<watch::Receiver<Arc<Snapshot>>>,
    other_loads: watch::Receiver<ClusterView>,
    /// The end of the period after a change in which further changes are likely.
    active_until: Deadline,
}

impl<'a> Pacer<'a> {
    pub(super) fn new(client: &'a Client) -> Self {
        Self {
            client,
            snapshots: client.engine.as_ref().map(EngineHandle::subscribe),
            other_loads: client.last_view.subscribe(),
            active_until: Deadline::after(Duration::ZERO),
        }
    }

    /// Loads the view, and passes it to the client's other streams.
    pub(super) async fn load(&mut self) -> Result<ClusterView, Error> {
        self.other_loads.mark_unchanged();
        let view = self.client.view_unpublished(self.client.deadline()).await?;
        // A concurrent load may have returned a newer view. It must stay, so that it ends the next wait.
        if !self.other_loads.has_changed().unwrap_or(false) {
            self.client.last_view.send_replace(view.clone());
        }
        Ok(view)
    }

    /// Records that the topology has changed.
    pub(super) fn note_change(&mut self) {
        self.active_until = Deadline::after(IDLE_INTERVAL);
    }

    /// Waits until the store may differ from `view`, which is `None` after a failed read.
    pub(super) async fn wait(&mut self, view: Option<&ClusterView>) -> Result<(), EngineGone> {
        let polls = view.is_none_or(|view| self.must_poll(view));
        let limit = if polls { POLL_INTERVAL } else { IDLE_INTERVAL };
        // Some stores lengthen a wait for `status`, and a poll finds its changes anyway.
        let interest = Interest { status: !polls, sync: true, members: MemberInterest::Any };
        match (&mut self.snapshots, view) {
            (Some(snapshots), _) => {
                if let Ok(Err(_)) = timeout(limit, snapshots.changed()).await {
                    return Err(EngineGone);
                }
            }
            (None, None) => sleep(limit).await,
            (None, Some(view)) => tokio::select! {
                _ = self.client.dcs.wait(interest, limit) => {}
                _ = self.other_loads.wait_for(|other| other != view) => {}
            },
        }
        sleep(MIN_PAUSE).await;
        Ok(())
    }

    fn must_poll(&self, view: &ClusterView) -> bool {
        // A scheduled request becomes due without a write.
        let scheduled_at = view.failover.as_ref().and_then(|key| key.request.scheduled_at);
        if scheduled_at.is_some_and(|at| at.instant().duration_since(Timestamp::now()).unsigned_abs() <= IDLE_INTERVAL * 2) {
            return true;
        }
        if self.snapshots.is_some() {
            // An engine does not wake up for every change of a member key or of `sync`.
            return !self.active_until.has_passed();
        }
        !self.watches_every_key()
    }

    /// Whether the store is known to report every change. `Dcs::wait` does not require that for member keys.
    fn watches_every_key(&self) -> bool {
        match self.client.dcs.key_value_store() {
            Some(store) => store.capabilities().watch == WatchScope::Prefix,
            None => self.client.dcs.store_name() == "kubernetes",
        }
    }
}
