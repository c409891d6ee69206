//! Reads and writes the store marker, and takes the lock back after a store rollback.
//!
//! The rules are in [`decide::rollback`](crate::decide::election::rollback).

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::ClusterView;
use dcs_core::{Acquisition, Deadline};

use super::Engine;
use super::polling::PEER_TIMEOUT;
use crate::decide::election::rollback;
use crate::decide::events::Event;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::{Answer, Ask};
use crate::decide::state::rollback::Marker;
use crate::decide::target;
use crate::types::observation::{ServerObservation, StoreFailed};

/// Timeout for reading the store marker at startup.
const READ_MARKER_TIMEOUT: Duration = Duration::from_secs(10);

impl Engine {
    /// Replaces the restored lock after a store rollback, if this node is a primary with an unexpired lease. Returns the view to decide on.
    pub(super) async fn reclaim_lock(&mut self, view: Arc<ClusterView>) -> Result<Arc<ClusterView>, StoreFailed> {
        let is_lost = rollback::has_lost_lock(&self.state, self.postgres.local().role, &view, &self.me);
        self.report(Event::ReclaimAttempted);
        if !is_lost || self.stop_at().is_none() {
            return Ok(view);
        }
        let holder: Vec<_> = view.leader_member().and_then(target).into_iter().collect();
        let reports = self.peers.reports(&holder, self.store_deadline().at_most(PEER_TIMEOUT)).await;
        let own = self.server.as_ref().and_then(|server| rollback::primary_timeline(&server.monitor));
        if !rollback::may_reclaim(own, &view, &reports) {
            return Ok(view);
        }
        if let Some(stale) = &view.leader {
            tracing::warn!("deleting the leader lock of {}, which the store rollback has brought back", stale.name);
            self.dcs.evict_leader(stale, self.store_deadline()).await.map_err(|error| self.store_failed(&error))?;
        }
        match self.serve_requests(vec![Ask::AcquireLock]).await.pop() {
            Some((_, Answer::Acquisition(Ok(Acquisition::Won(_))))) => {
                self.note(Record::new(Rule::StoreRepaired, "this primary took its leader lock back after a store rollback"));
            }
            Some((_, Answer::Acquisition(Err(failed)))) => return Err(failed),
            _ => {}
        }
        self.load_view(self.clock.now()).await
    }

    pub(super) async fn load_store_marker(&mut self) {
        let read = Deadline::after(READ_MARKER_TIMEOUT).bound("read the store marker", self.postgres.read_store_marker()).await;
        let marker = match read.map(|text| text.map(|text| Marker::parse(&text))) {
            Ok(None) => Marker::default(),
            Ok(Some(Some(marker))) => marker,
            Ok(Some(None)) | Err(_) => {
                tracing::warn!("cannot read `quorate.store` in the data directory: a store rollback before this start may go unnoticed");
                return;
            }
        };
        self.report(Event::MarkerRead(marker.clone()));
        self.store.saved_marker = Some(marker);
    }

    /// Saves a change of this node's eligibility before a task can start the server. New addresses do not delay the task.
    pub(super) async fn save_marker_before_task(&mut self, server: &ServerObservation) {
        let (saved, current) = (self.store.saved_marker.clone().unwrap_or_default(), self.state.marker(&self.settings.api_url));
        let is_changed = saved.stray != current.stray
            || saved.witness.rolled_back != current.witness.rolled_back
            || saved.keeps_wal != current.keeps_wal;
        // With a stale follower entry, the next agent would mistake this node's promotion for a manual one.
        let has_stale_follower = saved.follower.is_some() && current.follower.is_none();
        if is_changed || has_stale_follower {
            self.save_store_marker(server).await;
        }
    }

    /// Writes the marker if it has changed. A failure is retried in the next cycle.
    pub(super) async fn save_store_marker(&mut self, server: &ServerObservation) {
        let marker = self.state.marker(&self.settings.api_url);
        if self.store.saved_marker.as_ref() == Some(&marker) || !self.state.has_complete_data(server) || self.is_replacing_data() {
            return;
        }
        self.write_store_marker(marker).await;
    }

    async fn write_store_marker(&mut self, marker: Marker) {
        let postgres = Arc::clone(&self.postgres);
        let write = async {
            // A single node on its first timeline needs no file.
            if marker == Marker::default() && postgres.read_store_marker().await.is_none() {
                return Ok(());
            }
            postgres.write_store_marker(marker.to_text()).await
        };
        let deadline = self.within_lease(self.short_write());
        match self.while_renewing(deadline.bound("write the store marker", write)).await {
            Ok(Ok(())) => self.store.saved_marker = Some(marker),
            Ok(Err(error)) => tracing::warn!("{error}"),
            Err(timed_out) => tracing::warn!("{timed_out}"),
        }
    }
}
