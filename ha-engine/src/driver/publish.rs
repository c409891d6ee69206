//! Publishes the member key to the store and the snapshot to the REST API.

use std::sync::Arc;

use dcs_core::model::{Tags, Timeline};

use super::Engine;
use super::handle::Snapshot;
use super::handle::reload::UnappliedConfig;
use crate::decide::publication::{self, Publication};
use crate::decide::sync::handoff;
use crate::types::diagnosis::Fencing;
use crate::types::observation::ServerObservation;

impl Engine {
    /// Publishes the member key and returns whether that succeeded. A failure is logged and retried in the next cycle.
    pub(super) async fn touch_member(&mut self) -> bool {
        let Some(server) = self.current_server() else {
            return false;
        };
        let local = self.postgres.local();
        let now = self.clock.now();
        let mut record = publication::record(
            &server,
            &self.state,
            &Publication {
                api_url: &self.settings.api_url,
                conn_url: &local.conn_url,
                proxy_url: local.proxy_url.as_deref(),
                tags: &self.effective_tags(),
                task: self.tasks.job.as_ref().map(|job| job.describe().kind),
                leads: self.state.leads(now),
                paused: self.is_paused(),
            },
        );
        self.mark_if_parked(&mut record);
        self.publish_promise_record(&mut record);
        let dcs = Arc::clone(&self.dcs);
        if let Err(error) = self.write_while_renewing(dcs.touch_member(&record, self.short_write())).await {
            tracing::warn!("could not publish the member key: {}", error.chain());
            return false;
        }
        self.published.member_key_as_of.send_replace(Some(now));
        true
    }

    /// Returns the configured tags, plus those that announce that this node is leaving the synchronous set.
    fn effective_tags(&self) -> Tags {
        if self.is_leaving_sync_set { handoff::with_nosync_tags(&self.settings.tags) } else { self.settings.tags.clone() }
    }

    /// Returns the last observation of the server, updated with its current local state.
    pub(super) fn current_server(&self) -> Option<ServerObservation> {
        let local = self.postgres.local();
        let mut server = self.server.as_deref()?.clone();
        server.state = local.state;
        server.role = local.role;
        server.since = local.since;
        server.pending_restart = local.pending_restart;
        Some(server)
    }

    /// Returns the timeline of this node if it is a primary. Its member key omits the timeline while a task runs.
    pub(super) fn timeline_as_primary(&self) -> Option<Timeline> {
        self.state.timeline_as_primary(&self.me, self.server.as_deref()?)
    }

    pub(super) fn publish_fencing(&self) {
        self.published
            .fencing
            .send_replace(Fencing { lease_guard: self.guards.fence.is_guarded(), watchdog: self.guards.watchdog.is_running() });
    }

    /// Publishes whether the current configuration revision is applied. Call it only at the end of a cycle: within one, a leader publishes
    /// its snapshot between reading a revision and marking it unapplied.
    pub(super) fn publish_applied_config(&self) {
        let is_applying = self.config.unapplied_settings || self.config.applying.is_some();
        let is_rejected = self.config.is_rejected;
        // A standby that is kept back during an upgrade defers new settings for hours. Report that, so that a client does not wait.
        let is_deferred = is_applying && self.operation.suspended;
        let unapplied = self.config.revision.clone().filter(|_| is_rejected || is_deferred);
        self.published.unapplied_config.send_replace(unapplied.map(|revision| UnappliedConfig { revision, is_rejected }));
        if !is_applying && !is_rejected {
            self.published.applied_config.send_replace(self.config.revision.clone());
        }
    }

    /// Publishes the snapshot.
    pub(super) fn publish(&self) {
        self.publish_fencing();
        let server = self.current_server().map(Arc::new);
        let timeline = server.as_ref().and_then(|server| self.state.timeline(server));
        let standing = publication::standing(&self.state, server.as_deref(), &self.settings.tags, &self.settings.global, self.clock.now());
        self.published.standing.send_replace(Some(standing));
        self.published.wal_status.send_replace(Arc::new(publication::wal_status(&self.state, server.as_deref())));
        self.published.commits_alone.send_replace(self.state.commits_alone());
        self.published.snapshot.send_replace(Arc::new(Snapshot {
            view: self.store.view.clone(),
            view_loaded_at: self.store.view_loaded_at,
            dcs_last_seen: self.store.last_seen,
            settings: Arc::clone(&self.settings),
            lease: self.state.lease(),
            failsafe: self.state.failsafe().clone(),
            last_wal_lsn: self.state.last_wal_lsn(),
            tags: standing.to_tags(self.effective_tags(), self.state.misleads_by_position()),
            server,
            task: self
                .tasks
                .job
                .as_ref()
                .map(|job| job.name())
                .or((self.operation.suspended && !self.is_parked()).then_some(super::operation::TASK))
                .map(str::to_owned),
            scheduled_restart: self.state.scheduled_restart().cloned(),
            next_run: self.schedule.next_run,
            message: self.published.message.clone(),
            timeline,
            watchdog_failed: self.guards.watchdog_failed,
            sync_applies: self.state.may_vote(),
            journal: self.published.journal.clone(),
            timings: self.published.timings.clone(),
        }));
    }

    /// Publishes the snapshot and the member key immediately, for example after a task has changed the server's state or role.
    pub(super) async fn publish_change(&mut self) {
        self.update_lease_guards();
        self.update_takeover_timings();
        self.publish();
        self.touch_member().await;
    }

    /// Updates the timings of a takeover by this node.
    pub(super) fn update_takeover_timings(&mut self) {
        let now = self.clock.now();
        let unlocked = self.store.view.as_ref().is_some_and(|view| view.is_unlocked());
        let leads = self.state.leads(now);
        self.published.timings.observe(now, unlocked, leads, self.postgres.local().role);
    }
}
