//! Delays the checkpoint after a promotion until commits wait for a standby.
//!
//! Only the checkpointer turns the waiting of commits on or off, and it does not reload the configuration during an immediate checkpoint.
//! A checkpoint that is requested too early leaves the cluster without a synchronous standby until it ends, or makes commits wait for
//! voters that never connect. Rewinds need that checkpoint, so the delay lasts only while a standby is expected.

use std::time::Duration;

use dcs_core::model::{Member, Role, ServerState};

use crate::decide::cycle::Cycle;
use crate::decide::state::sync_watch::SyncWatch;
use crate::settings::SyncMode;
use crate::types::sync_names::StandbyNames;

/// The time a standby may need to connect, on top of one cycle of its agent. PostgreSQL retries every 5 s by default, regardless of `ttl`.
const RECONNECT_TIME: Duration = Duration::from_secs(10);

/// Whether the checkpoint must wait. Runs after this cycle's changes to the synchronous standbys.
pub(crate) fn is_delayed(c: &mut Cycle<'_>) -> bool {
    // Strict mode has loaded a value before the promotion and never clears it. Its commits may wait for a node that needs a rewind.
    if c.cfg.synchronous_mode == SyncMode::Off || c.cfg.synchronous_mode_strict {
        return false;
    }
    if c.sync_watch.as_ref().is_some_and(is_protected) {
        return false;
    }
    let expected: Vec<&Member> = c.view.members.iter().filter(|member| is_expected(c, member)).collect();
    let has_no_names = c.sync_watch.as_ref().is_some_and(|watch| watch.text.is_empty());
    if expected.is_empty() && has_no_names {
        return false;
    }
    // A standby connects only after it has replayed its backlog, so its replay progress restarts the timeout.
    let is_connected = |member: &Member| c.sync_watch.as_ref().is_some_and(|watch| watch.streaming.contains(member.name.as_str()));
    let positions = expected.into_iter().filter(|member| !is_connected(member)).filter_map(|member| member.record.replay_lsn);
    let replayed = positions.fold(0_u64, |sum, position| sum.saturating_add(position.0));
    let (furthest, since) = c.state.replication.checkpoint_delay.get_or_insert((replayed, c.now.moment));
    if replayed > *furthest {
        (*furthest, *since) = (replayed, c.now.moment);
    }
    let until = *since + c.cfg.loop_wait + c.cfg.retry_timeout + RECONNECT_TIME;
    if c.now.moment >= until {
        return false;
    }
    c.wake_at(until);
    true
}

/// Whether a named standby streams, and the checkpointer has loaded the names.
fn is_protected(watch: &SyncWatch) -> bool {
    let named = StandbyNames::parse(&watch.text).unwrap_or_default().named();
    watch.proof.is_in_force(&watch.text) && !named.intersection(&watch.streaming).is_empty()
}

/// Whether `member` should stream from this primary soon, without a rewind, and could then be synchronous.
fn is_expected(c: &Cycle<'_>, member: &Member) -> bool {
    let record = &member.record;
    if member.name == *c.me() || record.tags.nosync() || record.tags.nostream() {
        return false;
    }
    // The leader of a switchover restarts as a standby.
    if c.state.replication.switched_over_from.as_ref() == Some(&member.name) {
        return true;
    }
    let is_up = record.is_running() || record.state.as_deref() == Some(ServerState::Starting.as_str());
    is_up && record.role() == Some(Role::Replica) && !has_diverged(c, member)
}

/// Whether `member` has published a position after the end of its timeline.
fn has_diverged(c: &Cycle<'_>, member: &Member) -> bool {
    let (Some(timeline), Some(position)) = (member.record.timeline, member.record.replay_lsn) else {
        return false;
    };
    c.view.history.iter().flat_map(|history| &history.lines).any(|line| line.timeline == timeline.0 && position > line.lsn)
}
