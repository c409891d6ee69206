//! Recognizes forks: timelines that a node began and the cluster did not adopt. This works whether or not rewinding is on.

use std::collections::BTreeMap;

use dcs_core::Acquisition;
use dcs_core::model::{ClusterView, HistoryLine, Lsn, MemberName, Role, Timeline};

use super::lineage::{History, Lineage};
use super::{history, rollback};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::state::action::{Answer, Ask};
use crate::decide::state::history_line::reservation;
use crate::decide::state::memory::{RewindState, State};
use crate::decide::state::standing::Fork;
use crate::decide::state::stray::ManualPromotion;
use crate::decide::sync::electorate::Electorate;
use crate::settings::SyncMode;
use crate::types::observation::{DataDir, Monitor, STREAMING, ServerObservation};
use crate::types::server::ControlData;

/// Returns the timeline of another member that holds the lock as a primary.
fn other_leader_timeline(c: &Cycle<'_>) -> Option<Timeline> {
    if c.lock_is_mine() { None } else { history::published_primary_timeline(&c.view) }
}

/// Returns the members that are on a higher timeline than the primary and are not streaming, or `None` if there is no primary. This also
/// finds the forks of Patroni members, which do not report them.
pub(crate) fn forked_members(view: &ClusterView) -> Option<BTreeMap<MemberName, Timeline>> {
    let leader_timeline = history::published_primary_timeline(view)?;
    let mut forked = BTreeMap::new();
    for member in &view.members {
        let Some(timeline) = member.record.timeline else { continue };
        if timeline > leader_timeline && member.record.replication_state.as_deref() != Some(STREAMING) {
            forked.insert(member.name.clone(), timeline);
        }
    }
    Some(forked)
}

/// Whether this node streams the leader's WAL. A cascading standby can also stream a fork.
fn follows_leader(c: &Cycle<'_>) -> bool {
    let Monitor::Standby(own) = &c.obs.server.monitor else { return false };
    let may_stream_fork = c.obs.tags.replicatefrom().is_some() && own.received_timeline > other_leader_timeline(c);
    own.is_streaming() && !may_stream_fork
}

/// Classifies this standby, which is on timeline `own`, and finds the branch point of a fork.
pub(crate) fn classify(c: &mut Cycle<'_>, own: Timeline) -> Outcome<()> {
    c.state.timelines.fork = None;
    c.state.timelines.has_no_successor = false;
    c.state.timelines.is_superseded = false;
    if own == Timeline(1) || follows_leader(c) || c.cfg.standby_cluster.is_some() {
        return Ok(());
    }
    if c.state.timelines.stray.is_manual {
        c.state.timelines.manual.timeline.get_or_insert(own);
    }
    // After a rollback the store does not show the leader's history.
    if rollback::is_suspected(c) {
        if let Some(fork) = c.state.timelines.stray.fork().filter(|fork| fork.is_manual) {
            c.state.timelines.fork = Some(Fork { origin: origin(c, history_file(c, own)?), ..fork });
        }
        return Ok(());
    }
    c.state.timelines.is_superseded = own < history::published(&c.view);
    let file = history_file(c, own)?;
    // This node must report every fork that it detects in itself. Otherwise it and a node that knows less would defer to each other.
    let lineage = Lineage::of(&c.view, c.state.timelines.forked_members.clone());
    let by_id = lineage.classify(c.me(), Some(own), Default::default(), None);
    if let Some(leader_timeline) = other_leader_timeline(c) {
        let is_published = c.view.leader_name().and_then(|leader| history::published_by(c, leader)) == Some(leader_timeline);
        let is_on_leader_timeline = is_published && own == leader_timeline;
        if is_on_leader_timeline && follows_through_archive(c) {
            c.state.timelines.stray.lacks_commits = false;
        }
        let shares_id = is_published && matches!(by_id, History::Shared { .. });
        let collides = shares_id && lineage.contradicts(file);
        if collides || leader_timeline < own {
            c.state.timelines.stray.lacks_commits = true;
        }
    }
    let fork = match (c.state.timelines.stray.fork(), by_id) {
        (Some(fork), _) => fork,
        (None, History::Forked(_)) => Fork::default(),
        (None, _) => return Ok(()),
    };
    let mut at = lineage.branch_point(file);
    // No vote depends on the position in asynchronous mode, so a lower bound is better than none.
    if c.cfg.synchronous_mode == SyncMode::Off {
        at = at.or(lineage.end_of_published_timeline(file));
    }
    c.state.timelines.fork = Some(Fork { at, origin: origin(c, file), ..fork });
    c.state.timelines.has_no_successor = at.is_some() && has_no_published_successor(c, own, file);
    Ok(())
}

fn history_file<'a>(c: &Cycle<'a>, timeline: Timeline) -> Outcome<&'a [HistoryLine]> {
    Ok(if let Answer::HistoryFile(Some((lines, _))) = c.need(Ask::HistoryFile(timeline))? { lines } else { &[] })
}

/// Returns [`Fork::origin`]. Only the history file shows it, because the standby may have switched timelines since an agent last saw it.
fn origin(c: &Cycle<'_>, file: &[HistoryLine]) -> Option<(Timeline, Lsn)> {
    let manual = c.state.timelines.manual;
    if !c.state.timelines.stray.is_manual || manual.has_left_fork {
        return None;
    }
    let first_manual = manual.timeline?;
    let parent = file.iter().rfind(|line| line.timeline < first_manual.0)?;
    Some((Timeline(parent.timeline), parent.lsn))
}

/// Whether `/sync` lists this node, and its timeline `own` continues the last one that any leader has published. That is the state of
/// a winner that failed just after its promotion, if the next winner failed before its own.
fn has_no_published_successor(c: &Cycle<'_>, own: Timeline, file: &[HistoryLine]) -> bool {
    let stray = c.state.timelines.stray;
    if stray.is_manual || stray.unelected_timeline != Some(own) || !c.view.is_unlocked() {
        return false;
    }
    let published = history::published(&c.view);
    let continues_history = file.last().is_some_and(|line| line.timeline == published.0);
    continues_history && c.view.sync.lists(c.me())
}

/// A standby that never streams can follow a manual promotion through the archive before the promoted node becomes the leader.
fn follows_through_archive(c: &Cycle<'_>) -> bool {
    if c.state.timelines.stray.is_manual || c.state.repair.rewind == RewindState::Failed {
        return false;
    }
    c.obs.tags.nostream()
}

/// Discards the previous agent's record that this node was a standby, if the store shows that it was elected last. The record is stale if
/// Patroni has run the node since, or if the agent could not remove it before a promotion.
pub(crate) fn check_follower_record(c: &mut Cycle<'_>) {
    if c.state.timelines.inherited_follower.is_none() {
        return;
    }
    // A restored store can show an election from before the record.
    if is_last_elected(c) && !rollback::is_suspected(c) {
        c.state.timelines.is_follower = false;
        c.state.timelines.stray.is_manual = false;
    }
    if !c.state.timelines.is_follower || matches!(c.obs.server.monitor, Monitor::Standby(_)) {
        c.state.timelines.inherited_follower = None;
    }
}

fn is_last_elected(c: &Cycle<'_>) -> bool {
    if !c.view.is_unlocked() {
        return c.lock_is_mine();
    }
    if let Some(electorate) = Electorate::of(&c.view, c.cfg) {
        return electorate.is_led_by(c.me());
    }
    match reservation(c.view.history.as_ref()) {
        Some((_, node)) => *c.me() == node,
        None => history::published_by(c, c.me()).is_some(),
    }
}

/// Detects that an operator has promoted this standby. This needs no store, so it also works during an outage and after a rollback.
pub(crate) fn note_manual_promotion(c: &mut Cycle<'_>) {
    if c.state.lock.lease.is_some() {
        c.state.timelines.is_follower = false;
        if lock_adopts_timeline(c) {
            c.state.timelines.stray.is_manual = false;
        }
        return;
    }
    match &c.obs.server.monitor {
        // A former primary keeps the role `Demoted` until it follows a leader.
        Monitor::Standby(_) if matches!(c.role(), Role::Replica | Role::Demoted) => c.state.timelines.is_follower = true,
        Monitor::Primary(own) if c.state.timelines.is_follower => {
            // A standby can keep this timeline after this node has been rewound.
            c.state.timelines.highest_seen = c.state.timelines.highest_seen.max(Some(own.timeline));
            mark_as_manual(&mut c.state, Some(own.timeline));
        }
        _ => {}
    }
}

/// Handles a store failure after this primary requested the free lock. The request may have succeeded, so in asynchronous mode the
/// primary's commits must count in the next election.
pub(crate) fn note_unconfirmed_lock_request(c: &mut Cycle<'_>) {
    let may_have_won = matches!(c.response(&Ask::AcquireLock), Some(Answer::Acquisition(Ok(Acquisition::Won(_)) | Err(_))));
    if may_have_won && c.is_primary() && c.cfg.synchronous_mode == SyncMode::Off {
        c.state.timelines.is_follower = false;
        c.state.timelines.stray.is_manual = false;
    }
}

/// Whether holding the lock makes this node's timeline the cluster's. In a synchronous mode `/sync` is about to name the node, which must
/// then remain eligible. In asynchronous mode a fork that gives up the lock before its promotion remains a fork.
pub(crate) fn lock_adopts_timeline(c: &Cycle<'_>) -> bool {
    c.cfg.synchronous_mode != SyncMode::Off || c.cfg.standby_cluster.is_some() || c.obs.server.is_or_becomes_primary()
}

/// Makes this node's timeline the cluster's.
pub(crate) fn adopt_timeline(c: &mut Cycle<'_>) {
    (c.state.timelines.stray, c.state.timelines.fork, c.state.timelines.is_follower) = Default::default();
}

/// Records a manual promotion. `timeline` is the one that the promotion began, if the server has reported it.
fn mark_as_manual(state: &mut State, timeline: Option<Timeline>) {
    if state.timelines.stray.is_manual {
        return;
    }
    state.timelines.manual = ManualPromotion { timeline, has_left_fork: state.last_seen_as_standby().is_fork };
    state.timelines.stray.is_manual = true;
}

/// Detects the manual promotion of a server that a new agent has stopped before its first cycle.
pub(crate) fn note_abandoned_primary(state: &mut State) {
    if state.timelines.is_follower {
        mark_as_manual(state, None);
    }
}

/// Detects the manual promotion of a server that no cycle saw as a primary, because it crashed or was stopped.
pub(crate) fn note_unseen_manual_promotion(state: &mut State, server: &ServerObservation, control: &ControlData) {
    // A copied data directory has the control file of its source.
    let is_own_control_file =
        matches!(server.data_dir, DataDir::Present { recovery_file: false, backup_label: false, half_rewound: false });
    if !is_own_control_file || server.copied {
        return;
    }
    let has_run_as_primary = match control.cluster_state.as_str() {
        "in production" => true,
        // Single-user recovery and `pg_upgrade` leave these states too, but begin no later timeline.
        "shutting down" | "shut down" => {
            let has_later_timeline = state.last_seen_as_standby().timeline.is_some_and(|own| control.checkpoint_timeline > Some(own));
            state.server.crash_recovery_started.is_none() && has_later_timeline
        }
        _ => false,
    };
    if state.timelines.is_follower && has_run_as_primary {
        mark_as_manual(state, None);
    }
}

/// Tracks a timeline that this node began without becoming its published leader, usually by a manual promotion. If another node leads on
/// the same or a lower timeline ID, this node appears equally advanced but lacks that leader's commits.
pub(crate) fn note_own_timeline(c: &mut Cycle<'_>) {
    if let Some(forked) = forked_members(&c.view) {
        c.state.timelines.forked_members = forked;
    }
    c.state.timelines.has_no_successor &= c.view.is_unlocked();
    if c.state.repair.rewind == RewindState::Success || follows_leader(c) {
        forget_own_timeline(c);
        // A WAL receiver reports `streaming` for a moment before the leader rejects its timeline.
        if !receives_other_timeline(c) {
            c.state.timelines.stray.is_manual = false;
        }
    }
    // After a rollback the lock may name an earlier leader.
    if is_last_leader(c) || rollback::is_suspected(c) {
        return forget_own_timeline(c);
    }
    if let Monitor::Primary(own) = &c.obs.server.monitor {
        c.state.timelines.is_superseded = false;
        if history::other_sync_leader(c).is_some() && own.timeline > history::published(&c.view) {
            c.state.timelines.stray.unelected_timeline = Some(own.timeline);
        }
        if let Some(leader_timeline) = other_leader_timeline(c) {
            c.state.timelines.stray.lacks_commits = leader_timeline < own.timeline;
        }
    }
    if let Some(own) = c.state.timelines.stray.unelected_timeline
        && is_bypassed(c, own)
    {
        c.state.timelines.stray.lacks_commits = true;
    }
}

fn forget_own_timeline(c: &mut Cycle<'_>) {
    c.state.timelines.stray.unelected_timeline = None;
    c.state.timelines.stray.lacks_commits = false;
    c.state.timelines.fork = None;
}

fn receives_other_timeline(c: &Cycle<'_>) -> bool {
    match (&c.obs.server.monitor, other_leader_timeline(c)) {
        (Monitor::Standby(own), Some(leader_timeline)) => own.received_timeline != Some(leader_timeline),
        _ => false,
    }
}

/// Whether this node is the current or the last leader. A later lock holder that never wrote `/sync` has no synchronous commit.
fn is_last_leader(c: &Cycle<'_>) -> bool {
    if !c.view.is_unlocked() {
        return c.lock_is_mine() && lock_adopts_timeline(c);
    }
    Electorate::of(&c.view, c.cfg).is_some_and(|electorate| electorate.is_led_by(c.me()))
}

/// Whether another leader may have committed on a timeline ID up to `own`.
fn is_bypassed(c: &Cycle<'_>, own: Timeline) -> bool {
    if history::published(&c.view) == own {
        return true;
    }
    match other_leader_timeline(c) {
        Some(leader_timeline) => leader_timeline <= own,
        // A lock holder may commit before it publishes its timeline.
        None => !c.view.is_unlocked() && !c.paused(),
    }
}
