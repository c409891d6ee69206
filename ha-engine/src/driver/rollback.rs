//! Detects a store rollback, maintains the store marker, and reclaims the lock for a healthy primary.
//!
//! The rules are in [`decide::rollback`](crate::decide::election::rollback).

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, Role};
use dcs_core::{Acquisition, Deadline};

use super::Engine;
use super::answers::PEER;
use crate::decide::election::rollback;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::{Answer, Ask};
use crate::decide::state::memory::RewindState;
use crate::decide::state::rollback::Marker;
use crate::decide::state::stray::Stray;
use crate::decide::state::sync::SyncMemory;
use crate::decide::target;
use crate::types::observation::{DataDir, ServerObservation, StoreFailed};

/// How long reading the store marker may take at startup.
const READ_MARKER: Duration = Duration::from_secs(10);

impl Engine {
    /// Whether the store has reported a rollback since the last load.
    pub(super) fn take_reported_rollback(&mut self) -> bool {
        let count = self.dcs.rollbacks();
        let reported = std::mem::replace(&mut self.rollbacks, count) != count;
        if reported {
            // The same revision may now denote another configuration.
            self.config_revision = None;
        }
        reported
    }

    /// Called with every loaded view, after its configuration was applied.
    pub(super) fn check_for_rollback(&mut self, view: &ClusterView, reported: bool) {
        if view.leader_name() != Some(&self.me) {
            self.context.owns_lock = false;
        }
        let before = self.memory.last_locked_view.as_deref();
        let Some(evidence) = self.context.rollback.see(view, before, reported, &self.settings.global, self.clock.now()) else { return };
        self.context.owns_lock = false;
        let mut memory = self.memory.clone();
        memory.sync = SyncMemory { decides_names: memory.sync.decides_names, ..SyncMemory::default() };
        if memory.rewind == RewindState::Need {
            memory.rewind = RewindState::Check;
        }
        self.remember(memory);
        let what = format!("the store was restored, wiped or rebuilt: {evidence}");
        tracing::warn!("{what}");
        self.note(Record::new(Rule::StoreLost, what));
    }

    /// After a rollback, a primary with an unexpired lease replaces the restored lock with its own. Returns the view to decide on.
    pub(super) async fn reclaim_lock(&mut self, view: Arc<ClusterView>) -> Result<Arc<ClusterView>, StoreFailed> {
        let may_reclaim = std::mem::take(&mut self.context.rollback.just_detected);
        let is_primary = self.postgres.local().role == Role::Primary;
        if !may_reclaim || !is_primary || self.stop_at().is_none() || view.leader_name() == Some(&self.me) {
            return Ok(view);
        }
        let holder: Vec<_> = view.leader_member().and_then(target).into_iter().collect();
        let answers = self.peers.poll(&holder, self.store_deadline().at_most(PEER)).await;
        let own = self.server.as_ref().and_then(|server| rollback::primary_timeline(&server.monitor));
        if !rollback::may_reclaim(own, &view, &answers) {
            return Ok(view);
        }
        if let Some(stale) = &view.leader {
            tracing::warn!("deleting the leader lock of {}, which the store rollback has brought back", stale.name);
            self.dcs.evict_leader(stale, self.store_deadline()).await.map_err(|error| self.store_failed(&error))?;
        }
        match self.answer(vec![Ask::AcquireLock]).await.pop() {
            Some((_, Answer::Acquisition(Ok(Acquisition::Won(_))))) => {
                self.note(Record::new(Rule::StoreRepaired, "this primary took its leader lock back after a store rollback"));
            }
            Some((_, Answer::Acquisition(Err(failed)))) => return Err(failed),
            _ => {}
        }
        self.load_view(self.clock.now()).await
    }

    pub(super) async fn load_store_marker(&mut self) {
        let read = Deadline::after(READ_MARKER).bound("read the store marker", self.postgres.read_store_marker()).await;
        let marker = match read.map(|text| text.map(|text| Marker::parse(&text))) {
            Ok(None) => Marker::default(),
            Ok(Some(Some(marker))) => marker,
            Ok(Some(None)) | Err(_) => {
                tracing::warn!("cannot read `quorate.store` in the data directory: a store rollback before this start may go unnoticed");
                return;
            }
        };
        self.context.rollback.witness = marker.witness;
        if marker.writer == self.settings.api_url {
            self.context.addresses.clone_from(&marker.members);
            self.context.stray = marker.stray;
        }
        self.saved_marker = Some(marker);
    }

    /// Saves a change of this node's eligibility before a task starts, because the marker is not written while one runs.
    pub(super) async fn save_stray_timeline(&mut self, server: &ServerObservation) {
        if self.saved_marker.as_ref().map(|marker| marker.stray).unwrap_or_default() != self.context.stray {
            self.save_store_marker(server).await;
        }
    }

    /// Writes the marker if it has changed. A failure is retried in the next cycle.
    pub(super) async fn save_store_marker(&mut self, server: &ServerObservation) {
        let (members, stray) = (self.context.addresses.clone(), self.context.stray);
        let writer = if members.is_empty() && stray == Stray::default() { String::new() } else { self.settings.api_url.clone() };
        let marker = Marker { witness: self.context.rollback.witness, writer, members, stray };
        let has_data = matches!(server.data_dir, DataDir::Present { half_rewound: false, .. }) && !self.memory.bootstrapping;
        if self.saved_marker.as_ref() == Some(&marker) || !has_data || self.job.is_some() {
            return;
        }
        let postgres = Arc::clone(&self.postgres);
        let write = async {
            // A single node on its first timeline needs no file.
            if marker == Marker::default() && postgres.read_store_marker().await.is_none() {
                return Ok(());
            }
            postgres.write_store_marker(marker.to_text()).await
        };
        let deadline = self.within_lease(self.short_write());
        match self.renewing(deadline.bound("write the store marker", write)).await {
            Ok(Ok(())) => self.saved_marker = Some(marker),
            Ok(Err(error)) => tracing::warn!("{error}"),
            Err(late) => tracing::warn!("{late}"),
        }
    }
}
