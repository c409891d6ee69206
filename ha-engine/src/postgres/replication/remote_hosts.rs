//! A standby leader with several source hosts streams from the primary among them, or else from a standby. libpq has no such preference.

use std::time::Duration;

use dcs_core::Deadline;
use futures::FutureExt as _;

use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::Target;
use crate::postgres::client::walsender::Walsender;
use crate::postgres::config::recovery::{Current, Receiver};
use crate::types::server::FollowPlan;

/// The time limit for trying all hosts once.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(30);

impl LocalPostgres {
    /// Applies the result of the last host survey, and starts another unless the server streams from a primary. Does not wait.
    pub(super) fn survey_remote_hosts(&self, plan: &FollowPlan, current: Option<&Current>, receiver: Option<&Receiver>) {
        let Some(upstream) = plan.upstream.as_ref().filter(|upstream| upstream.remote && upstream.host.contains(',')) else { return };
        let target = self.upstream_target(upstream, &self.settings().postgresql.authentication.replication);
        let streams = receiver.and_then(|receiver| receiver.conninfo.as_ref()).is_some_and(|conninfo| !conninfo.is_empty());
        let mut cached = self.cached();
        let surveyed = cached.host_probe.take_if(|survey| survey.is_finished()).and_then(|survey| survey.now_or_never()?.ok()?);
        // A newly started agent does not interrupt streaming before its first survey has finished.
        let only_standbys = surveyed.or(cached.lists_only_standbys).unwrap_or(streams && current.is_some_and(Current::accepts_standbys));
        cached.lists_only_standbys = Some(only_standbys);
        if cached.host_probe.is_none() && (only_standbys || !streams) {
            cached.host_probe = Some(tokio::spawn(has_only_standbys(target)));
        }
    }
}

/// Whether all hosts of `target` that respond are standbys. Returns `None` if no host responds.
async fn has_only_standbys(target: Target) -> Option<bool> {
    if Walsender::open(&target.clone().writable(), Deadline::after(SURVEY_TIMEOUT)).await.is_ok() {
        return Some(false);
    }
    Walsender::open(&target, Deadline::after(SURVEY_TIMEOUT)).await.is_ok().then_some(true)
}
