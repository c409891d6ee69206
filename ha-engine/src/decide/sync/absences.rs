//! Distinguishes standbys that are about to return from those that are gone.

use dcs_core::model::{MemberName, Role, ServerState, SyncRecord};

use crate::decide::cycle::Cycle;
use crate::decide::state::member_key::is_listed_as_stopped;
use crate::types::sync_sample::SyncSample;

/// Whether another node in `/sync` may connect soon after the promotion. If none will, waiting for one only delays the first commit.
pub(super) fn expects_voter(c: &Cycle<'_>) -> bool {
    // The former primary is restarting as a standby.
    if c.state.lock.in_switchover {
        return true;
    }
    let record = &c.view.sync.record;
    record.standbys.iter().chain(&record.leader).any(|name| name != c.me() && may_connect(c, name))
}

fn may_connect(c: &Cycle<'_>, name: &MemberName) -> bool {
    if c.answers.polled().any(|report| report.name == *name && report.status.is_some()) {
        return true;
    }
    let Some(member) = c.view.member(name) else {
        return false;
    };
    // The member key of a failed node can outlive the node.
    if c.answers.polled().any(|report| report.name == *name) {
        return member.record.state.as_deref() == Some(ServerState::Starting.as_str());
    }
    !is_listed_as_stopped(member) && member.record.role() != Some(Role::Primary)
}

/// Whether listed standbys lack only their member keys, which expire in a store outage. Commits do not wait while they register again.
pub(super) fn awaits_member_keys(c: &Cycle<'_>, record: &SyncRecord, sample: &SyncSample) -> bool {
    let Some(reached_at) = c.state.cluster.store_reached_at else {
        return false;
    };
    let has_led_throughout = c.state.sync.primary_since.is_some_and(|since| since + c.cfg.retry_timeout < reached_at);
    if !has_led_throughout || c.obs.cycle_started >= reached_at + c.cfg.loop_wait + c.cfg.retry_timeout {
        return false;
    }
    let acknowledges = |name: &MemberName| sample.walsender(name.as_str()).is_some() && !c.state.receivers.excluded.contains_key(name);
    record.standbys.iter().all(acknowledges) && record.standbys.iter().any(|name| c.view.member(name).is_none())
}
