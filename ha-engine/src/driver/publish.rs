//! Publishes the member key to the store and the snapshot to the REST API.

use std::sync::Arc;

use dcs_core::model::{Role, Tags, Timeline};

use super::Engine;
use super::handle::Snapshot;
use crate::decide::election::rollback::primary_timeline;
use crate::decide::member::{self, Publication};
use crate::decide::role::handover;
use crate::decide::state::rollback::TAG;
use crate::decide::state::stray;
use crate::decide::sync::handoff;
use crate::types::diagnosis::Fencing;
use crate::types::observation::{Monitor, ServerObservation};

impl Engine {
    /// Publishes the member key and returns whether that succeeded. A failure is logged and retried in the next cycle.
    pub(super) async fn touch_member(&mut self) -> bool {
        let Some(server) = self.current_server() else {
            return false;
        };
        let local = self.postgres.local();
        let now = self.clock.now();
        let mut record = member::record(
            &server,
            &self.memory,
            &Publication {
                api_url: &self.settings.api_url,
                conn_url: &local.conn_url,
                proxy_url: local.proxy_url.as_deref(),
                tags: &self.tags_in_force(),
                task: self.job.as_ref().map(|job| job.describe().kind),
                leads: self.memory.lease.is_some_and(|lease| lease.is_valid(now)),
                paused: self.is_paused(),
            },
        );
        record.other.extend(self.context.sites.own.clone().map(|site| ("site".to_owned(), site.into())));
        if let Err(error) = self.dcs.touch_member(&record, self.short_write()).await {
            tracing::warn!("could not publish the member key: {}", error.chain());
            return false;
        }
        true
    }

    /// The configured tags, plus those that announce leaving the synchronous set or a store rollback.
    fn tags_in_force(&self) -> Tags {
        let mut tags = if self.off_duty { handoff::off_duty(&self.settings.tags) } else { self.settings.tags.clone() };
        if self.context.rollback.is_open() {
            tags.0.insert(TAG.to_owned(), true.into());
        }
        tags
    }

    /// The last observation with what has changed locally since.
    pub(super) fn current_server(&self) -> Option<ServerObservation> {
        let local = self.postgres.local();
        let mut server = self.server.as_deref()?.clone();
        server.state = local.state;
        server.role = local.role;
        server.since = local.since;
        server.pending_restart = local.pending_restart;
        Some(server)
    }

    /// The timeline of this node if it is a primary. Its member key omits the timeline while a task runs.
    pub(super) fn timeline_as_primary(&self) -> Option<Timeline> {
        let server = self.server.as_deref()?;
        let published = self.context.last_primary.as_ref().filter(|(name, _)| *name == self.me && server.role == Role::Primary);
        primary_timeline(&server.monitor).or(published.map(|(_, timeline)| *timeline))
    }

    /// The tags in `GET /patroni`. Patroni members must skip this node while its position is misleading or it has withdrawn. The member key
    /// does not report a misleading position, because members that compare timelines handle it correctly.
    fn tags_to_tell(&self) -> Tags {
        let mut tags = self.tags_in_force();
        let withdrawn = handover::is_withdrawn(&self.context.fitness.health, &self.memory, &self.settings.global, self.clock.now());
        if self.memory.misleads_by_position || withdrawn {
            tags.0.insert("nofailover".to_owned(), true.into());
        }
        if self.context.stray.lacks_commits {
            tags.0.insert(stray::TAG.to_owned(), true.into());
        }
        tags
    }

    pub(super) fn publish_fencing(&self) {
        self.fencing.send_replace(Fencing { lease_guard: self.fence.is_guarded(), watchdog: self.watchdog.is_running() });
    }

    /// Publishes the snapshot.
    pub(super) fn publish(&self) {
        self.publish_fencing();
        let server = self.current_server().map(Arc::new);
        let timeline = server.as_ref().and_then(|server| match &server.monitor {
            Monitor::Primary(primary) => Some(primary.timeline),
            Monitor::Standby(standby) => standby.received_timeline.or(standby.control_timeline).or(self.memory.cached_own_timeline),
            Monitor::NotAsked | Monitor::Failed => None,
        });
        self.snapshot.send_replace(Arc::new(Snapshot {
            view: self.view.clone(),
            view_loaded_at: self.view_loaded_at,
            dcs_last_seen: self.dcs_last_seen,
            settings: Arc::clone(&self.settings),
            lease: self.memory.lease,
            failsafe: self.memory.failsafe.clone(),
            last_wal_lsn: self.memory.last_wal_lsn,
            tags: self.tags_to_tell(),
            server,
            task: self.job.as_ref().map(|job| job.name().to_owned()),
            scheduled_restart: self.memory.scheduled_restart.clone(),
            next_run: self.next_run,
            message: self.last_message.clone(),
            timeline,
            watchdog_failed: self.watchdog_failed,
            sync_applies: self.memory.sync_applies && !self.context.stray.lacks_commits,
            journal: self.journal.clone(),
            timings: self.timings.clone(),
        }));
    }

    /// Hardening rule X17: a state or role that changes inside a task is published at once.
    pub(super) async fn publish_change(&mut self) {
        self.guard_lease();
        self.time_takeover();
        self.publish();
        self.touch_member().await;
    }

    /// Updates the timings of a takeover by this node.
    pub(super) fn time_takeover(&mut self) {
        let now = self.clock.now();
        let unlocked = self.view.as_ref().is_some_and(|view| view.is_unlocked());
        let leads = self.memory.lease.is_some_and(|lease| lease.is_valid(now));
        self.timings.see(now, unlocked, leads, self.postgres.local().role);
    }
}
