//! Switches over from a leader that fails new sessions with an internal error, as it does after systemd's `RemoveIPC` has deleted its
//! shared memory files.
//!
//! The open sessions still commit, so the leader is not killed. It writes the same switchover request as an operator would, and the
//! switchover loses no commit. The leader's restart as a standby recreates the files.

use std::time::Duration;

use dcs_core::model::FailoverRequest;

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::successors;
use crate::decide::journal::Rule;
use crate::decide::operator::requests;
use crate::decide::state::action::Ask;

/// The delay after a request that has not led to a switchover.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Requests a switchover if new sessions fail on this server. Runs on the lock holder, after the renewal.
pub(super) fn request_switchover(c: &mut Cycle<'_>) -> Outcome<()> {
    if !c.state.fitness.health.fails_logins || c.paused() {
        return Ok(());
    }
    // A scheduled switchover does not count: this switchover would invalidate it anyway.
    let has_request = c.failover().is_some_and(|key| key.request.scheduled_at.is_none());
    if has_request || has_requested_recently(c) {
        return Ok(());
    }
    let why = c.state.fitness.health.summary();
    let mut request = FailoverRequest { leader: Some(c.me().clone()), ..FailoverRequest::default() };
    let eligible = successors::eligible(c, Some(&request), None)?;
    let healthy: Vec<_> = eligible.iter().filter(|name| c.state.fitness.peers.is_healthy(name)).cloned().collect();
    if healthy.is_empty() {
        c.note_status(Rule::DemoteNobodyElse, format!("keeping the leader lock because no eligible node is known to be healthy: {why}"));
        return Ok(());
    }
    // If the request names no candidate, the switchover also considers the logical slots when it chooses one.
    if healthy.len() < eligible.len() {
        request.candidate = requests::best_candidate(c, &healthy);
    }
    let expected_revision = c.stored_request().map(|key| key.revision.clone());
    if c.try_write(Ask::WriteFailover(request, expected_revision))? {
        c.state.fitness.switchover_requested_at = Some(c.obs.cycle_started);
        c.warn_status(Rule::DemoteTooSlow, format!("requesting a switchover: {why}"));
        c.wake_at(c.now.moment);
    }
    Ok(())
}

fn has_requested_recently(c: &Cycle<'_>) -> bool {
    let Some(requested_at) = c.state.fitness.switchover_requested_at else { return false };
    c.obs.cycle_started < requested_at + RETRY_INTERVAL
}
