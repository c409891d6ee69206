//! Chooses the upstream of a standby that cannot take the free lock.

use super::elect::Verdict;
use super::facts::{Election, Node};
use crate::decide::cycle::{Cycle, InterimUpstream};
use crate::decide::divergence::shared_timeline;
use crate::decide::state::reason::Reason;
use crate::decide::upstream;
use crate::settings::SyncMode;
use crate::types::observation::{Monitor, Upstream};

pub(super) fn interim_upstream(c: &Cycle<'_>, election: &Election<'_>, me: &Node, verdict: &Verdict) -> Option<InterimUpstream> {
    if !may_choose_upstream(c) {
        return None;
    }
    let (why, _) = verdict.refusal()?;
    // In the synchronous modes the standby disconnects, so that it acknowledges nothing after its vote.
    if c.cfg.synchronous_mode == SyncMode::Off && may_last_leader_commit(c, election, why) {
        return Some(InterimUpstream::Current);
    }
    if !matches!(why, Reason::MoreWal | Reason::CutOffAhead | Reason::NoQuorum | Reason::Lag | Reason::LacksFinalWal) {
        return None;
    }
    upstream_of(c, wal_source(election, me)?, me).map(InterimUpstream::Standby)
}

fn may_choose_upstream(c: &Cycle<'_>) -> bool {
    !c.paused() && c.cfg.standby_cluster.is_none() && !c.obs.tags.nostream() && !super::rollback::is_suspected(c)
}

/// Returns `source` as an upstream, if this node may stream from it.
pub(super) fn upstream_of(c: &Cycle<'_>, source: &Node, me: &Node) -> Option<Upstream> {
    if !may_choose_upstream(c) || shared_timeline::may_have_id_collision(c, &source.name, me.timeline) {
        return None;
    }
    let last_known = c.state.last_locked_view().and_then(|view| view.member(&source.name));
    let departed = c.state.cluster.departed.iter().find(|member| member.name == source.name);
    c.view.member(&source.name).or(last_known).or(departed).and_then(upstream::of_member)
}

/// Whether the last leader responds as a primary, or still sends WAL while the election is delayed.
fn may_last_leader_commit(c: &Cycle<'_>, election: &Election<'_>, why: Reason) -> bool {
    if election.nodes.iter().any(|node| election.former_leader.as_ref() == Some(&node.name) && node.has(Reason::Primary)) {
        return true;
    }
    election.delays.contains(&why) && matches!(&c.obs.server.monitor, Monitor::Standby(standby) if standby.is_streaming())
}

/// Returns the most advanced standby, if that standby will not take the lock. With its WAL, `me` can win without losing commits.
fn wal_source<'e>(election: &'e Election<'_>, me: &Node) -> Option<&'e Node> {
    let best = election.nodes.iter().max_by_key(|node| election.rank(node))?;
    if best.position <= me.position || !best.shares_timeline_with(me) || best.has(Reason::Primary) {
        return None;
    }
    let stays_out = best.lacks_store || election.bar(best).is_some() || best.withheld_settings > me.withheld_settings;
    stays_out.then_some(best)
}
