//! Chooses the `recovery_target_timeline` of a standby.
//!
//! `latest` follows a failover without a restart. But it selects the newest history file in the archive, which a restore test may have
//! left there. A standby therefore pins the cluster's timeline, but only while the archive is ahead of the cluster. The next promotion
//! gets a higher ID than that file, and the standby restarts with `latest`.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::Timeline;

use crate::cancel::Cancel;
use crate::postgres::config::recovery::{LATEST, TARGET_TIMELINE};
use crate::postgres::datadir::wal;
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::types::observation::Upstream;

/// The timeout for requests to the upstream.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of consecutive history files to look up. Only a broken `restore_command` returns more.
const MAX_HISTORY_FILES: u32 = 1024;

impl LocalPostgres {
    /// Sets the target before a standby starts, once its configuration is written. Returns whether the recovery settings have changed.
    pub(crate) async fn choose_target_timeline(&self, cancel: &Cancel) -> bool {
        let written = {
            let cached = self.cached();
            let recovery = cached.recovery.as_ref().filter(|recovery| recovery.standby && !cached.stage.is_bootstrap());
            recovery.and_then(|recovery| recovery.settings.get(TARGET_TIMELINE).cloned())
        };
        let Some(written) = written.filter(|target| target != "current") else { return false };
        let pinned = self.timeline_to_pin(cancel).await;
        let target = pinned.map_or_else(|| LATEST.to_owned(), |timeline| timeline.to_string());
        let mut cached = self.cached();
        cached.pinned_timeline = pinned;
        cached.recovery.iter_mut().for_each(|recovery| drop(recovery.settings.insert(TARGET_TIMELINE.to_owned(), target.clone())));
        target != written
    }

    async fn timeline_to_pin(&self, cancel: &Cancel) -> Option<Timeline> {
        let control = self.read_control_data(Deadline::after(PROGRAM_TIMEOUT)).await.ok()?;
        let own = control.checkpoint_timeline.max(control.minimum_recovery_timeline)?;
        let newest = self.newest_timeline(own, cancel).await;
        if newest == own {
            return None;
        }
        // Query the upstream after the archive, so that a promotion in between is not mistaken for a foreign timeline.
        let upstream = self.cached().upstream.clone();
        let theirs = match &upstream {
            Some(upstream) => self.fetch_history_files(upstream, newest).await,
            None => None,
        };
        let wanted = theirs.max(self.cached().cluster_timeline)?.max(own);
        if wanted >= newest {
            return None;
        }
        tracing::warn!(
            "the archive or pg_wal has {}, but the cluster is on timeline {wanted}: starting with {TARGET_TIMELINE} = {wanted}. This \
             standby restarts once after the next promotion",
            newest.history_file()
        );
        Some(wanted)
    }

    /// Returns the timeline that `latest` would choose. Like PostgreSQL, this keeps the history files that it restores.
    async fn newest_timeline(&self, own: Timeline, cancel: &Cancel) -> Timeline {
        let known = self.cached().recovery.as_ref().and_then(|recovery| recovery.settings.get("restore_command").cloned());
        let command = if known.is_some() { known } else { self.configured_value("restore_command").await };
        let mut newest = own;
        for next in (1..=MAX_HISTORY_FILES).filter_map(|step| own.0.checked_add(step)).map(Timeline) {
            if self.read_history_file(next).await.is_none() {
                let Some(command) = command.as_deref().filter(|command| !command.is_empty()) else { break };
                let Ok(Some(content)) = self.fetch_from_archive(command, &next.history_file(), cancel, PROGRAM_TIMEOUT).await else {
                    break;
                };
                self.save_history_file(next, content).await;
            }
            newest = next;
        }
        newest
    }

    /// Returns the timeline of `upstream`. Copies its history files after `newest`, which may not be archived yet: without them, `latest`
    /// would stop at a foreign timeline.
    async fn fetch_history_files(&self, upstream: &Upstream, newest: Timeline) -> Option<Timeline> {
        let deadline = Deadline::after(UPSTREAM_TIMEOUT);
        let (mut walsender, identity, _) = self.lineage_of(upstream, deadline).await.ok()?;
        if self.system_id(deadline).await.is_some_and(|own| own.as_str() != identity.system_id) {
            return None;
        }
        for timeline in (newest.0..identity.timeline.0).map(|id| Timeline(id + 1)) {
            let Ok(Some(text)) = walsender.history(timeline, deadline).await else { break };
            self.save_history_file(timeline, text.into_bytes()).await;
        }
        Some(identity.timeline)
    }

    async fn save_history_file(&self, timeline: Timeline, content: Vec<u8>) {
        let data_dir = self.data_dir();
        if let Err(error) = blocking(move || wal::install(&data_dir, &timeline.history_file(), &content)).await {
            tracing::warn!("cannot save a history file: {error}");
        }
    }

    /// Whether the cluster has left the timeline that this standby was started with, so that it must restart to follow `upstream`.
    pub(crate) async fn has_outdated_target(&self, upstream: Option<&Upstream>, deadline: Deadline) -> bool {
        let pinned = self.cached().pinned_timeline;
        // A standby that waits for an election stays up.
        if pinned.is_none() || (upstream.is_none() && !self.settings().tags.nostream()) {
            return false;
        }
        let remote = match upstream.filter(|upstream| upstream.remote) {
            Some(remote) => {
                self.lineage_of(remote, deadline.at_most(UPSTREAM_TIMEOUT)).await.ok().map(|(_, identity, _)| identity.timeline)
            }
            None => None,
        };
        remote.max(self.cached().cluster_timeline) > pinned
    }
}
