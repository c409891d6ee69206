//! Before it takes the lock, the winner of a synchronous election streams the WAL of a standby that is further ahead.
//!
//! In an automatic failover, no commit has waited for that WAL. Without it, however, the new timeline would begin behind that standby. The
//! standby would then need a rewind, and the new primary could be left without a synchronous standby in the meantime.
//!
//! The winner holds no lock while it fetches, so its failure delays no other node. After the fetch, it repeats the election.

use std::time::Duration;

use dcs_core::model::MemberName;

use super::catch_up;
use super::facts::{Election, Node};
use crate::decide::cycle::{Cycle, InterimUpstream};
use crate::decide::state::memory::{Fetch, Fetching};
use crate::decide::state::reason::Reason;
use crate::types::observation::Monitor;

/// The time limit for the whole fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for a fetch that makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most WAL that is fetched. The promotion must replay all of it, and no timeout can shorten that replay.
const MAX_FETCH_BYTES: u64 = 64 << 20;

/// Starts the fetch for `me`, which has won `election`. Returns the source, if there is one.
pub(super) fn begin(c: &mut Cycle<'_>, election: &Election<'_>, me: &Node) -> Option<MemberName> {
    if c.state.replication.fetch != Fetch::NotBegun || !is_wanted(election, me) {
        return None;
    }
    let sources = election.nodes.iter().filter(|other| has_wal_for(other, me));
    let reachable = sources.filter_map(|source| Some((source, catch_up::upstream_of(c, source, me)?)));
    let (source, upstream) = reachable.max_by_key(|(source, _)| source.position)?;
    let now = c.now.moment;
    let fetching = Fetching { source: upstream, goal: source.position, began_at: now, progress: progress(c), advanced_at: now };
    keep_streaming(c, fetching);
    Some(source.name.clone())
}

/// Whether the winner `me` should fetch WAL. An operator who names a candidate accepts that candidate's history. If the candidate is a
/// quorum standby, however, the operator expects to keep the commits that only other voters have acknowledged.
pub(super) fn is_wanted(election: &Election<'_>, me: &Node) -> bool {
    if election.electorate.is_none() {
        return false;
    }
    !election.is_appointed(me) || (election.quorum() > 0 && election.is_listed(me))
}

fn has_wal_for(source: &Node, me: &Node) -> bool {
    let lead = source.position.saturating_sub(me.position);
    (1..=MAX_FETCH_BYTES).contains(&lead) && source.shares_timeline_with(me) && !source.has(Reason::Primary)
}

/// Advances the fetch, and returns whether it is still in progress. It ends at its target position or on a timeout.
pub(crate) fn continues(c: &mut Cycle<'_>) -> bool {
    let Fetch::Running(mut fetching) = c.state.replication.fetch.clone() else { return false };
    // The observation was taken at the start of the cycle.
    let now = c.obs.cycle_started;
    if progress(c) > fetching.progress {
        (fetching.progress, fetching.advanced_at) = (progress(c), now);
    }
    let is_complete = c.obs.server.monitor.lsn() >= Some(fetching.goal);
    let is_overdue = now >= fetching.began_at + FETCH_TIMEOUT || now >= fetching.advanced_at + STALL_TIMEOUT;
    if is_overdue && !is_complete {
        c.warn(format!("could not fetch the WAL of {} in time: that member may need a rewind", fetching.source.name));
    }
    if is_complete || is_overdue || c.paused() || c.is_primary() {
        c.state.replication.fetch = Fetch::Ended;
        return false;
    }
    keep_streaming(c, fetching);
    true
}

fn keep_streaming(c: &mut Cycle<'_>, fetching: Fetching) {
    c.interim_upstream = Some(InterimUpstream::Standby(fetching.source.clone()));
    c.state.replication.fetch = Fetch::Running(fetching);
    c.wake_at(c.now.moment + POLL_INTERVAL);
}

/// Returns a measure of progress. It includes replay, because a standby connects to a new upstream only after replaying its own WAL.
fn progress(c: &Cycle<'_>) -> u64 {
    match &c.obs.server.monitor {
        Monitor::Standby(standby) => standby.received.max(standby.replayed).0.saturating_add(standby.replayed.0),
        _ => 0,
    }
}
