//! Handles a node that was re-cloned after `/sync` listed it.
//!
//! `/sync` lists names, but a listing applies to the data that a node had when it was listed. A re-cloned node has only its source's data.
//! The leader may fail before it removes the name, or never notice. The listing is therefore ignored until the node has flushed a
//! position that the leader reported after the clone:
//!
//! ```text
//!   cloned ─► read the leader's position ─► flush up to it ─► the listing applies to elections and votes
//! ```
//!
//! That position covers all earlier commits. Later commits wait for this node for as long as it is listed.

use std::time::Duration;

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::state::action::{Answer, Ask};
pub use crate::decide::state::sync::Goal;
use crate::decide::upstream;
use crate::settings::SyncMode;
use crate::types::observation::Monitor;

/// The interval at which a clone that is catching up is checked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Determines whether this node's listing in `/sync` applies to its data. Runs before every election.
pub(in crate::decide) fn check_listing(c: &mut Cycle<'_>) -> Outcome<()> {
    c.state.replication.sync_applies = !c.obs.server.copied || (has_all_commits(c)? && c.try_write(Ask::ClaimData)?);
    if c.state.replication.sync_applies {
        c.state.replication.copy_goal = None;
    }
    Ok(())
}

/// Marks the listing as applicable if the data is not a clone, which needs no store. A new agent that cannot reach the store would
/// otherwise withhold its position.
pub(in crate::decide) fn check_listing_without_store(c: &mut Cycle<'_>) {
    let is_running_standby = c.obs.task.is_none() && matches!(c.obs.server.monitor, Monitor::Standby(_));
    if is_running_standby && !c.obs.server.copied {
        c.state.replication.sync_applies = true;
    }
}

/// Whether the clone has every acknowledged commit.
fn has_all_commits(c: &mut Cycle<'_>) -> Outcome<bool> {
    // No node is listed, and any later listing is proven with the current data.
    if c.view.sync.is_empty() && !c.view.sync.damaged {
        return Ok(true);
    }
    let Monitor::Standby(standby) = &c.obs.server.monitor else {
        // The leader's data is authoritative.
        return Ok(c.is_primary() && c.lock_is_mine());
    };
    if c.cfg.synchronous_mode == SyncMode::Off {
        return Ok(false);
    }
    let Some(goal) = goal(c)? else { return Ok(false) };
    let has_caught_up = c.timeline_of(standby)? == Some(goal.timeline) && standby.flushed.max(standby.replayed) >= goal.position;
    if !has_caught_up && standby.is_streaming() {
        c.wake_at(c.now.moment + RECHECK_INTERVAL);
    }
    Ok(has_caught_up)
}

/// Returns the position that the clone must reach. It is read from the leader again after a restart or on a newer timeline.
fn goal(c: &mut Cycle<'_>) -> Outcome<Option<Goal>> {
    let (server, newest) = (c.obs.server.postmaster, c.state.timelines.leader);
    let known = c.state.replication.copy_goal.filter(|goal| goal.server == server && newest.is_none_or(|newest| newest <= goal.timeline));
    if known.is_some() {
        return Ok(known);
    }
    let Some(leader) = c.view.leader_member().filter(|leader| leader.name != *c.me()).and_then(upstream::of_member) else {
        return Ok(None);
    };
    let Answer::Position(Some((timeline, position))) = c.need(Ask::Position(leader))? else { return Ok(None) };
    let goal = Goal { server, timeline: *timeline, position: *position };
    c.state.replication.copy_goal = Some(goal);
    c.info(format!("this node was cloned: its listing in /sync applies once it reaches {position} on timeline {timeline}"));
    Ok(Some(goal))
}
