//! Recognizes forks: timelines that a node began and the cluster did not adopt. This works whether or not rewinding is on.

use std::collections::BTreeMap;

use dcs_core::model::{ClusterView, MemberName, Role, Timeline};

use super::lineage::{History, Lineage};
use super::{history, rollback};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::state::action::{Answer, Ask};
use crate::decide::state::memory::{RewindState, Timelines};
use crate::decide::state::standing::Fork;
use crate::decide::sync::electorate::Electorate;
use crate::types::observation::{Monitor, STREAMING};

/// The timeline of another member that holds the lock as a primary.
fn leaders_timeline(c: &Cycle<'_>) -> Option<Timeline> {
    history::primarys_timeline(&c.view).filter(|_| !c.lock_is_mine())
}

/// The members that are on a higher timeline than the primary and do not stream. `None` without a primary. This also finds the forks of
/// Patroni members, which report none.
pub(crate) fn forked_members(view: &ClusterView) -> Option<BTreeMap<MemberName, Timeline>> {
    let leaders = history::primarys_timeline(view)?;
    let detached = view.members.iter().filter(|member| member.record.replication_state.as_deref() != Some(STREAMING));
    Some(detached.filter_map(|member| Some((member.name.clone(), member.record.timeline.filter(|theirs| *theirs > leaders)?))).collect())
}

/// Whether this node streams the leader's WAL. A cascading standby can also stream a fork.
fn follows_leader(c: &Cycle<'_>) -> bool {
    let Monitor::Standby(own) = &c.obs.server.monitor else { return false };
    own.is_streaming() && (c.obs.tags.replicatefrom().is_none() || own.received_timeline <= leaders_timeline(c))
}

/// Classifies this standby, which is on timeline `own`, and finds the branch point of a fork.
pub(crate) fn classify(c: &mut Cycle<'_>, own: Timeline) -> Outcome<()> {
    c.state.timelines.fork = None;
    if own == Timeline(1) || follows_leader(c) || c.lock_is_mine() || c.cfg.standby_cluster.is_some() || rollback::is_suspected(c) {
        return Ok(());
    }
    let file = if let Answer::HistoryFile(Some((lines, _))) = c.need(Ask::HistoryFile(own))? { lines.as_slice() } else { &[] };
    let (lineage, leaders) = (Lineage::of(&c.view, BTreeMap::new()), leaders_timeline(c));
    let by_id = lineage.classify(c.me(), Some(own), Default::default(), None);
    let is_leaders_history = leaders.is_some() && c.view.leader_name().and_then(|leader| history::published_by(c, leader)) == leaders;
    let collides = is_leaders_history && matches!(by_id, History::Shared { .. }) && lineage.contradicts(file);
    let (timelines, restores) = (&mut c.state.timelines, c.obs.tags.nostream() && c.state.repair.rewind != RewindState::Failed);
    // A standby that never streams can follow a manual promotion through the archive before the promoted node becomes the leader.
    timelines.stray.lacks_commits &= !(restores && is_leaders_history && leaders == Some(own) && !timelines.stray.is_manual);
    timelines.stray.lacks_commits |= collides || leaders.is_some_and(|leaders| leaders < own);
    let fork = timelines.stray.fork().or(matches!(by_id, History::Forked(_)).then(Fork::default));
    timelines.fork = fork.map(|fork| Fork { at: lineage.branch_point(file), ..fork });
    Ok(())
}

/// Notices that an operator has promoted this standby. That needs no store, so it also holds during an outage and after a rollback.
pub(crate) fn note_manual_promotion(c: &mut Cycle<'_>) {
    let (monitor, role, leads) = (&c.obs.server.monitor, c.role(), c.state.lock.lease.is_some());
    let Timelines { is_follower, stray, .. } = &mut c.state.timelines;
    *is_follower = !leads && (*is_follower || (matches!(monitor, Monitor::Standby(_)) && role == Role::Replica));
    stray.is_manual = !leads && (stray.is_manual || (*is_follower && matches!(monitor, Monitor::Primary(_))));
}

/// Tracks a timeline that this node began without becoming its published leader, usually by a manual promotion. If another node leads on
/// the same or a lower timeline ID, this node looks as advanced but lacks that leader's commits.
pub(crate) fn note_own_timeline(c: &mut Cycle<'_>) {
    let leaders = leaders_timeline(c);
    let published = history::published(&c.view);
    let has_other_leader = c.view.sync.record.leader.as_ref().is_some_and(|leader| !leader.same_as_standby(c.me().as_str()));
    let has_rejoined = c.state.repair.rewind == RewindState::Success || follows_leader(c);
    let unelected = match &c.obs.server.monitor {
        Monitor::Primary(own) if has_other_leader && own.timeline > published => Some(own.timeline),
        _ => c.state.timelines.stray.unelected_timeline.filter(|_| !has_rejoined),
    };
    // A lock holder may commit before it publishes its timeline.
    let may_be_promoted = !c.view.is_unlocked() && !c.paused();
    let is_bypassed = unelected.is_some_and(|own| published == own || leaders.map_or(may_be_promoted, |leaders| leaders <= own));
    let is_stray = match (&c.obs.server.monitor, leaders) {
        (Monitor::Primary(own), Some(leaders)) => leaders < own.timeline,
        _ => c.state.timelines.stray.lacks_commits && !has_rejoined,
    };
    // A lock holder that never wrote `/sync` has no synchronous commit. After a rollback the lock may name a leader of the past.
    let still_leads = c.view.is_unlocked() && Electorate::of(&c.view, c.cfg).is_some_and(|electorate| electorate.is_led_by(c.me()));
    let applies = !c.lock_is_mine() && !still_leads && !rollback::is_suspected(c);
    // A WAL receiver reports `streaming` for a moment before the leader rejects its timeline.
    let is_elsewhere = matches!(&c.obs.server.monitor, Monitor::Standby(own) if leaders.is_some() && own.received_timeline != leaders);
    c.state.timelines.stray.is_manual &= !has_rejoined || is_elsewhere;
    c.state.timelines.stray.unelected_timeline = unelected.filter(|_| applies);
    c.state.timelines.stray.lacks_commits = (is_stray || is_bypassed) && applies;
    c.state.timelines.fork.take_if(|_| has_rejoined || !applies);
    if let Some(forked) = forked_members(&c.view) {
        c.state.timelines.forked_members = forked;
    }
}
