//! Stray timelines: those that a node began and the cluster did not adopt. Their IDs outrank the timeline that has the latest commits.

use dcs_core::model::{Role, Timeline};
use serde_json::Value;

use super::eligibility::{is_in_first_ttl, lags};
use super::{history, rollback};
use crate::decide::cycle::Cycle;
use crate::decide::state::memory::RewindState;
use crate::decide::state::stray::TAG;
use crate::settings::SyncMode;
use crate::types::observation::{Monitor, PeerStatus};

/// The timeline of another member that holds the lock as a primary.
fn leaders_timeline(c: &Cycle<'_>) -> Option<Timeline> {
    c.view.leader_member().filter(|leader| leader.name != *c.me() && leader.record.role() == Some(Role::Primary))?.record.timeline
}

/// A standby on timeline `own` lacks the commits of a leader on a lower one, even if this agent never saw it diverge.
pub(crate) fn note_leader_on_older_timeline(c: &mut Cycle<'_>, own: Timeline) {
    c.state.timelines.stray.lacks_commits |= leaders_timeline(c).is_some_and(|leaders| leaders < own) && !rollback::is_suspected(c);
}

/// Tracks a timeline that this node began without becoming its published leader, usually by a manual promotion. If another node leads on
/// the same or a lower timeline ID, this node looks as advanced but lacks that leader's commits, so it must neither win nor vote.
pub(crate) fn note_own_timeline(c: &mut Cycle<'_>) {
    let leaders = leaders_timeline(c);
    let published = history::published(c);
    let has_other_leader = c.view.sync.record.leader.as_ref().is_some_and(|leader| !leader.same_as_standby(c.me().as_str()));
    let has_rejoined =
        c.state.repair.rewind == RewindState::Success || matches!(&c.obs.server.monitor, Monitor::Standby(own) if own.is_streaming());
    let unelected = match &c.obs.server.monitor {
        Monitor::Primary(own) if has_other_leader && own.timeline > published => Some(own.timeline),
        _ => c.state.timelines.stray.unelected_timeline.filter(|_| !has_rejoined),
    };
    // A lock holder may commit before it publishes its timeline.
    let may_be_promoted = !c.view.is_unlocked() && !c.paused();
    let is_bypassed = unelected.is_some_and(|own| published == own || leaders.map_or(may_be_promoted, |leaders| leaders <= own));
    let is_stray = match (&c.obs.server.monitor, leaders) {
        (Monitor::Primary(own), Some(leaders)) if c.paused() => leaders < own.timeline,
        _ => c.state.timelines.stray.lacks_commits && !has_rejoined,
    };
    // After a rollback the lock may name a leader of the past.
    let applies = !c.lock_is_mine() && !rollback::is_suspected(c);
    c.state.timelines.stray.unelected_timeline = unelected.filter(|_| applies);
    c.state.timelines.stray.lacks_commits = (is_stray || is_bypassed) && applies;
}

/// Whether an election on timeline `own` disregards the standby that has answered `status`. It is on a higher timeline that no leader
/// has published, and it will not take the lock, so deferring to it would leave the cluster without a leader.
pub(super) fn is_disregarded(c: &Cycle<'_>, status: &PeerStatus, own: Timeline) -> bool {
    let is_stray = status.tags.0.get(TAG) == Some(&Value::Bool(true));
    let stays_out = match c.cfg.synchronous_mode {
        // The last leader also lags while it replays its own WAL, so it gets one `ttl`.
        SyncMode::Off => lags(c, status.position) && (is_stray || !is_in_first_ttl(c)),
        // Lag does not prove that the member has no acknowledged commit.
        SyncMode::On | SyncMode::Quorum => is_stray,
    };
    !status.is_or_becomes_primary() && stays_out && status.timeline > Some(own.max(history::published(c))) && !rollback::is_suspected(c)
}
