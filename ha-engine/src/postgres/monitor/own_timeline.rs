//! The timeline of the local server, which a standby reports only over a replication connection.
//!
//! During an election the HA loop and every peer request the timeline, and each login delays the promotion. A standby changes its timeline
//! only by replaying WAL, so a result stays valid while the same postmaster is in recovery at the same position.

use std::sync::Arc;

use dcs_core::Deadline;
use dcs_core::model::Timeline;
use tokio::sync::Mutex;

use crate::postgres::LocalPostgres;
use crate::postgres::client::walsender::Walsender;
use crate::settings::EffectiveSettings;

/// Identifies the postmaster and its replay position. Returns no row outside recovery.
const REPLAY_POINT: &str = "SELECT pg_catalog.concat(pg_catalog.pg_postmaster_start_time(), ' ', pg_catalog.pg_last_wal_replay_lsn()) \
    WHERE pg_catalog.pg_is_in_recovery()";

/// The most recent timeline reading.
#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<Option<Reading>>);

#[derive(Debug)]
struct Reading {
    /// The result of [`REPLAY_POINT`] before the login.
    point: String,
    /// The settings used for the login. A reload may change the credentials, and a login that then fails must appear in the log.
    settings: Arc<EffectiveSettings>,
    timeline: Timeline,
}

impl LocalPostgres {
    /// Returns the current timeline. Concurrent callers share one login.
    pub(crate) async fn shared_own_timeline(&self, deadline: Deadline) -> Option<Timeline> {
        // Use at most half of the time, so that a stuck caller or session leaves time for the login.
        let early = deadline.at_most(deadline.remaining() / 2);
        let Ok(mut known) = early.bound("a concurrent request", self.timeline.0.lock()).await else {
            return self.identify_own_timeline(deadline).await;
        };
        let response = self.restapi.query(&self.target(), REPLAY_POINT, early).await;
        let point = response.ok().and_then(|(rows, _)| Some(rows.first()?.text(0)?.to_owned()));
        let settings = self.settings();
        if let Some(last) = known.as_ref().filter(|last| point.as_ref() == Some(&last.point) && Arc::ptr_eq(&last.settings, &settings)) {
            return Some(last.timeline);
        }
        let timeline = self.identify_own_timeline(deadline).await;
        *known = point.zip(timeline).map(|(point, timeline)| Reading { point, settings, timeline });
        timeline
    }

    pub(crate) async fn identify_own_timeline(&self, deadline: Deadline) -> Option<Timeline> {
        let request = async { Walsender::open(&self.replication_target(), deadline).await?.identify(deadline).await };
        match request.await {
            Ok(identity) => Some(identity.timeline),
            Err(error) => {
                tracing::error!("Can not fetch local timeline and lsn from replication connection: {}", dcs_core::chain(&error));
                None
            }
        }
    }
}
