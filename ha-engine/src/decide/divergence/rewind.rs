//! Detects divergence from the leader's history, and chooses between rewind, reinitialization and staying stopped.

use std::cmp::Ordering;

use dcs_core::model::{Lsn, Role};

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::{Answer, Ask, Command, Rebuild, Reload, Task};
use crate::decide::state::memory::RewindState;
use crate::decide::upstream;
use crate::types::observation::Upstream;
use crate::types::server::{DivergenceFacts, RecoveryDiff, TimelineCollision};

/// The result of comparing two timeline histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The local history has diverged and must be rewound.
    Need,
    /// The local history is a prefix of the leader's.
    NotNeed,
    /// The histories have diverged with a timeline ID collision. `pg_rewind` would change nothing, so the node must be reinitialized.
    Rebuild,
    /// The histories cannot be compared at the moment.
    Inconclusive,
}

/// Compares two histories.
pub(crate) fn verdict(facts: &DivergenceFacts) -> Verdict {
    // `pg_rewind` compares only timeline IDs and switch points.
    match (facts.namesake, facts.local_timeline.cmp(&facts.leader_timeline)) {
        (Some(TimelineCollision::BeganOtherwise), _) | (Some(TimelineCollision::BeganElsewhere), Ordering::Equal) => {
            return Verdict::Rebuild;
        }
        (Some(TimelineCollision::BeganElsewhere), _) | (None, Ordering::Greater) => return Verdict::Need,
        (None, Ordering::Equal) => return Verdict::NotNeed,
        (None, Ordering::Less) => {}
    }
    // Without the leader's history the result is unknown.
    let Some(history) = &facts.leader_history else {
        return Verdict::Inconclusive;
    };
    let Some(switch) = history.iter().find(|line| line.timeline >= facts.local_timeline.0) else {
        return Verdict::Need;
    };
    if switch.timeline != facts.local_timeline.0 {
        return Verdict::Need;
    }
    let need = if facts.local_in_recovery {
        facts.local_lsn > switch.lsn
    } else {
        // A primary that stopped cleanly may end exactly where its successor began.
        facts.local_lsn >= switch.lsn || facts.checkpoint_end != Some(switch.lsn)
    };
    if need { Verdict::Need } else { Verdict::NotNeed }
}

/// Whether a former primary counts as diverged only because the end of its shutdown checkpoint could not be read.
pub(crate) fn end_is_unknown(facts: &DivergenceFacts) -> bool {
    facts.checkpoint_end.is_none() && checkpoint_precedes_switch(facts)
}

/// Whether the local position is a checkpoint from before the leader left the local timeline.
fn checkpoint_precedes_switch(facts: &DivergenceFacts) -> bool {
    let switch = facts.leader_history.iter().flatten().find(|line| line.timeline == facts.local_timeline.0);
    !facts.local_in_recovery && switch.is_some_and(|switch| facts.local_lsn < switch.lsn)
}

/// Whether the leader is or was on a timeline with the ID of the local one.
fn leader_used_local_timeline_id(facts: &DivergenceFacts) -> bool {
    let local = facts.local_timeline;
    local == facts.leader_timeline || facts.leader_history.iter().flatten().any(|line| line.timeline == local.0)
}

/// Returns the divergence point, if it can be determined.
pub(crate) fn divergence_point(facts: &DivergenceFacts) -> Option<Lsn> {
    let history = facts.leader_history.as_deref().unwrap_or_default();
    let switch = match facts.namesake {
        Some(_) if leader_used_local_timeline_id(facts) => history.iter().rfind(|line| line.timeline < facts.local_timeline.0),
        _ => history.iter().find(|line| line.timeline == facts.local_timeline.0),
    };
    Some(switch?.lsn.min(facts.local_lsn))
}

/// Returns the number of WAL bytes between the divergence point and the last known local position.
pub(crate) fn discarded_bytes(facts: &DivergenceFacts) -> Option<u64> {
    let end = facts.checkpoint_end.unwrap_or(facts.local_lsn).max(facts.local_lsn);
    Some(end.saturating_sub(divergence_point(facts)?))
}

fn with_facts(record: Record, facts: &DivergenceFacts) -> Record {
    record
        .fact("my_timeline", facts.local_timeline)
        .fact("my_position", facts.local_lsn)
        .fact("leader_timeline", facts.leader_timeline)
        .fact_if("histories_parted_at", divergence_point(facts))
        .fact_if("bytes_not_in_the_leaders_history", discarded_bytes(facts))
}

/// Returns the server to compare with: another member that leads and reports the primary role, or a standby cluster's remote member.
fn comparable_leader(c: &Cycle<'_>) -> Option<Upstream> {
    if let Some(section) = &c.cfg.standby_cluster {
        return upstream::remote_member(section);
    }
    let leader = c.view.leader_member().filter(|leader| leader.name != *c.me())?;
    (leader.record.role() == Some(Role::Primary)).then(|| upstream::of_member(leader))?
}

/// Returns the rewind source, and whether it has finished its checkpoint. For a remote member that is checked when the rewind starts.
fn rewind_source(c: &Cycle<'_>) -> Option<(Upstream, bool)> {
    if let Some(section) = &c.cfg.standby_cluster {
        return upstream::remote_member(section).map(|remote| (remote, false));
    }
    let leader = c.view.leader_member().filter(|leader| leader.name != *c.me())?;
    let checkpointed = leader.record.role() == Some(Role::Primary) && leader.record.checkpoint_after_promote != Some(false);
    Some((upstream::of_member(leader)?, checkpointed))
}

/// Completes a scheduled divergence check, if possible, and returns the verdict.
fn complete_check(c: &mut Cycle<'_>) -> Outcome<Option<Verdict>> {
    if c.state.repair.rewind != RewindState::Check || !c.obs.rewind_policy.can_act() {
        return Ok(None);
    }
    let Some(leader) = comparable_leader(c) else {
        // The leader may be about to publish that it is a primary.
        c.watch_members = true;
        return Ok(None);
    };
    let leader_name = leader.name.clone();
    let Answer::Divergence(Some(facts)) = c.need(Ask::Divergence(leader))? else {
        return Ok(None);
    };
    let verdict = match verdict(facts) {
        // `pg_rewind` compares the histories itself. Nothing is deleted merely because the end of the WAL could not be read.
        Verdict::Need if !c.obs.rewind_policy.can_rewind && end_is_unknown(facts) => Verdict::Inconclusive,
        // This crashed standby may have replayed far beyond its checkpoint, into the leader's timeline.
        Verdict::Need if checkpoint_precedes_switch(facts) && needs_single_user_recovery(c)? => Verdict::Inconclusive,
        verdict => verdict,
    };
    c.state.repair.uncompared &= verdict == Verdict::Inconclusive;
    // An election would mistake this node's timeline for the leader's, or for a later one.
    c.state.timelines.stray.lacks_commits |=
        matches!(verdict, Verdict::Need | Verdict::Rebuild) && facts.local_timeline >= facts.leader_timeline;
    match verdict {
        Verdict::Need => {
            c.state.repair.rewind = RewindState::Need;
            let what = match discarded_bytes(facts) {
                Some(bytes) => {
                    format!("this node has diverged from {leader_name}: {bytes} bytes of its WAL are not in the leader's history")
                }
                None => format!("this node has diverged from {leader_name}"),
            };
            c.note(with_facts(Record::new(Rule::Diverged, what), facts));
        }
        Verdict::NotNeed => {
            c.state.repair.rewind = RewindState::NotNeed;
            c.note(with_facts(Record::new(Rule::SameHistory, format!("this node has not diverged from {leader_name}")), facts));
        }
        Verdict::Rebuild => {
            c.state.repair.rewind = RewindState::Failed;
            let timeline = facts.local_timeline;
            let differs = match leader_used_local_timeline_id(facts) {
                true => format!("timeline {timeline} of this node is not timeline {timeline} of {leader_name}"),
                false => format!("an ancestor of timeline {timeline} of this node is not the timeline with that number on {leader_name}"),
            };
            let what = format!("{differs}: timeline ID collision after independent promotions");
            c.warn(what.clone());
            c.note(with_facts(Record::new(Rule::Diverged, what), facts));
        }
        Verdict::Inconclusive => {}
    }
    Ok(Some(verdict))
}

/// The status line of a node that must be reinitialized.
const AWAITS_REINITIALIZATION: &str = "this node stays out until it is reinitialized: it can neither be rewound nor follow the leader";

/// Handles a data directory left by an interrupted rewind. It is rewound again or replaced, and never recovered or started.
pub(crate) fn finish_interrupted(c: &mut Cycle<'_>) -> Outcome {
    c.reload(Reload::BeforeStarting)?;
    if c.state.repair.rewind == RewindState::Failed {
        return Ok(await_reinitialization(c));
    }
    if let Some(line) = rewind_or_reinitialize(c)? {
        return Ok(line);
    }
    if c.lock_is_mine() {
        c.release_lock();
    }
    let line = "a rewind was interrupted: this node stays out until it is rewound to a leader or reinitialized";
    Ok(c.note_status(Rule::RewindInterrupted, line))
}

/// Returns a status line if the cycle ends here with a rewind, a crash recovery before it, or a reinitialization.
pub(crate) fn rewind_or_reinitialize(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    let half_rewound = c.obs.server.is_half_rewound();
    // A half-rewound directory cannot be compared.
    if half_rewound && !c.paused() && c.state.repair.rewind != RewindState::Failed {
        c.state.repair.rewind = RewindState::Need;
    }
    // Single-user recovery writes WAL and makes the standby diverge for certain, so repeat the check first.
    if c.state.repair.rewind == RewindState::Need && !half_rewound && needs_single_user_recovery(c)? {
        c.state.repair.rewind = RewindState::Check;
    }
    if let Some(line) = protect_from_stale_leader(c)? {
        return Ok(Some(line));
    }
    if complete_check(c)? == Some(Verdict::Rebuild) {
        // Change nothing in maintenance mode, and repeat the check afterwards.
        if c.paused() {
            c.state.repair.rewind = RewindState::Check;
            return Ok(Some(c.note_status(Rule::RewindFailed, AWAITS_REINITIALIZATION)));
        }
        let Some(line) = rebuild(c) else { return Ok(Some(await_reinitialization(c))) };
        // The task stops the server first, and may then postpone the base backup.
        c.state.repair.rewind = RewindState::Check;
        return Ok(Some(line));
    }
    if c.state.repair.rewind != RewindState::Need {
        return Ok(None);
    }
    let Some((source, checkpointed)) = rewind_source(c) else {
        return Ok(None);
    };
    if c.obs.rewind_policy.can_rewind {
        if !half_rewound && needs_single_user_recovery(c)? {
            return Ok(recover_standby(c));
        }
        if !checkpointed && !source.remote {
            let line = format!("Waiting for checkpoint on {} before rewind", source.name);
            c.watch_members = true;
            return Ok(Some(c.note_status(Rule::RewindWaits, line)));
        }
        let refused = c.state.repair.refused_rewind.as_ref().filter(|refused| refused.source == source.name);
        let again_at = refused.map(|refused| refused.again_at);
        if let Some(again_at) = again_at.filter(|again_at| c.now.moment < *again_at) {
            c.wake_at(again_at);
            let name = &source.name;
            let line = match half_rewound {
                true => {
                    format!("the data are partly rewound, and pg_rewind from {name} fails: correct its error, or run `quoratectl reinit`")
                }
                false => format!("pg_rewind from {name} has failed and changed nothing: retrying with backoff"),
            };
            return Ok(Some(c.note_status(Rule::RewindWaits, line)));
        }
        if let Some(line) = wait_for_retry(c) {
            return Ok(Some(line));
        }
        let accounted_for = half_rewound || c.state.repair.wal_accounted_for.as_deref() == Some(source.name.as_str());
        let line = c.start(Task::Rewind { source, checkpointed, accounted_for });
        return Ok(Some(c.note_status(Rule::Rewind, line)));
    }
    if let Some(line) = rebuild(c) {
        return Ok(Some(line));
    }
    let what = "this node has diverged, and the settings allow neither pg_rewind nor automatic reinitialization: run `quoratectl reinit`";
    c.note(Record::new(Rule::RewindForbidden, what));
    Ok(None)
}

/// Whether the data are those of a crashed standby, which `pg_rewind` refuses.
fn needs_single_user_recovery(c: &mut Cycle<'_>) -> Outcome<bool> {
    let is_down = !c.obs.server.postmaster.is_running() && c.state.server.crash_recovery_started.is_none();
    let is_in_recovery = |answer: &Answer| matches!(answer, Answer::ControlData(Some(data)) if data.cluster_state == "in archive recovery");
    Ok(is_down && c.obs.rewind_policy.can_rewind && is_in_recovery(c.need(Ask::ControlData)?))
}

/// Prepares a crashed standby for `pg_rewind`: it starts without an upstream, and the rewind shuts it down cleanly.
///
/// Single-user recovery is only for a server that does not start. It appends a checkpoint to the former primary's timeline, where other
/// nodes have other records. If this node were promoted before its rewind, no timeline history would show that divergence.
fn recover_standby(c: &mut Cycle<'_>) -> Option<String> {
    // An operator may have stopped the server.
    if c.paused() {
        return None;
    }
    if std::mem::replace(&mut c.state.repair.started_for_rewind, true) {
        return Some(single_user_recovery(c));
    }
    let mut plan = upstream::plan_without_upstream();
    // With `latest`, PostgreSQL finds the leader's timeline in the archive and refuses to start.
    plan.overrides.push(("recovery_target_timeline".to_owned(), "current".to_owned()));
    let line = c.start(Task::Follow { name: "starting without an upstream before the rewind", plan });
    Some(c.note_status(Rule::StartStandby, line))
}

/// Keeps diverged data if the leader may have been elected after a store rollback. The server then runs as a standby without an upstream,
/// so that the operator can inspect it or fail over to it. Returns the status line in that case.
fn protect_from_stale_leader(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    // Only a comparison resolves the conflict, even after an agent restart.
    if c.state.rollback.keeps_wal {
        c.arm_rewind_check();
    }
    let compares = c.state.repair.rewind == RewindState::Check && c.obs.rewind_policy.can_act();
    let facts = match comparable_leader(c).filter(|_| compares).map(|leader| c.need(Ask::Divergence(leader))).transpose()? {
        Some(Answer::Divergence(Some(facts))) if verdict(facts) != Verdict::Inconclusive => Some(facts),
        _ => None,
    };
    let rollback = &mut c.state.rollback;
    rollback.keeps_wal = match facts {
        Some(facts) => verdict(facts) != Verdict::NotNeed && rollback.witness.distrusts(facts),
        None => rollback.keeps_wal && compares,
    };
    if !rollback.keeps_wal {
        return Ok(None);
    }
    let plan = upstream::plan_without_upstream();
    let diff = match c.obs.server.postmaster.is_running() {
        true => upstream::recovery_diff(c, &plan)?,
        false => RecoveryDiff::Restart,
    };
    match diff {
        RecoveryDiff::Restart if !c.paused() => c.task = Some(Task::Follow { name: "starting without an upstream", plan }),
        RecoveryDiff::Reload => c.push(Command::FollowByReload(plan)),
        RecoveryDiff::Restart | RecoveryDiff::None => {}
    }
    let (Some(facts), Some(name)) = (facts, c.view.leader_name()) else {
        return Ok(Some("not following: this node keeps diverged WAL until it can be compared with a leader".to_owned()));
    };
    let line =
        format!("not rewinding to {name}: it may have been elected by a store that was rolled back, and this node has WAL that it lacks");
    c.error(format!("{line}. Fail over to this node, or discard its WAL with `quoratectl reinit`"));
    c.note(with_facts(Record::new(Rule::RewindForbidden, line.clone()), facts));
    Ok(Some(line))
}

/// Reinitializes the node, if a setting allows it.
fn rebuild(c: &mut Cycle<'_>) -> Option<String> {
    if !c.obs.rewind_policy.rebuild_diverged || c.cfg.standby_cluster.is_some() {
        return None;
    }
    if let Some(line) = wait_for_retry(c) {
        return Some(line);
    }
    let task = Task::Reinitialize { reason: Rebuild::Diverged, source: upstream::clone_source(c), follow: upstream::plan(c) };
    let line = c.start(task);
    Some(c.note_status(Rule::Rebuild, line))
}

/// Returns the status line during the backoff after an unsuccessful repair.
fn wait_for_retry(c: &mut Cycle<'_>) -> Option<String> {
    let due = c.state.repair.retry.delayed_until(c.now.moment)?;
    c.wake_at(due);
    Some(c.note_status(Rule::RewindWaits, "the last attempt to repair this diverged node did not succeed: retrying with backoff"))
}

/// Stops a server that must be reinitialized, because the leader's WAL does not apply to its data.
pub(crate) fn await_reinitialization(c: &mut Cycle<'_>) -> String {
    if c.obs.server.postmaster.is_running() {
        c.push(Command::StopImmediately);
    }
    // Let another node lead a standby cluster.
    if c.lock_is_mine() {
        c.release_lock();
    }
    c.note_status(Rule::RewindFailed, AWAITS_REINITIALIZATION)
}

/// Starts crash recovery in single-user mode.
pub(crate) fn single_user_recovery(c: &mut Cycle<'_>) -> String {
    c.state.server.crash_recovery_started = Some(c.now.moment);
    let line = c.start(Task::CrashRecovery);
    c.note_status(Rule::CrashRecovery, line)
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{HistoryLine, Lsn, Timeline};

    use super::*;

    fn facts(local: u32, lsn: u64, in_recovery: bool, leader: u32) -> DivergenceFacts {
        let line = |timeline, lsn| HistoryLine { timeline, lsn: Lsn(lsn), reason: String::new(), timestamp: None, new_leader: None };
        DivergenceFacts {
            local_timeline: Timeline(local),
            local_lsn: Lsn(lsn),
            local_in_recovery: in_recovery,
            checkpoint_end: None,
            leader_timeline: Timeline(leader),
            leader_history: Some(vec![line(1, 100), line(2, 200)]),
            namesake: None,
        }
    }

    #[test]
    fn node_on_newer_timeline_than_leader_has_diverged() {
        assert_eq!(verdict(&facts(4, 1, true, 3)), Verdict::Need);
    }

    #[test]
    fn same_timeline_needs_no_rewind() {
        assert_eq!(verdict(&facts(3, 999, true, 3)), Verdict::NotNeed);
    }

    /// Must hold: case 58
    #[test]
    fn timeline_id_collision_requires_reinitialization() {
        let collision = DivergenceFacts { namesake: Some(TimelineCollision::BeganOtherwise), ..facts(3, 999, true, 3) };
        assert_eq!(verdict(&collision), Verdict::Rebuild);
        assert_eq!((divergence_point(&collision), discarded_bytes(&collision)), (Some(Lsn(200)), Some(799)));
        let ancestor = DivergenceFacts { local_timeline: Timeline(4), ..collision };
        assert_eq!((verdict(&ancestor), divergence_point(&ancestor)), (Verdict::Rebuild, None));
    }

    /// Must hold: case 58
    #[test]
    fn id_collision_with_leaders_earlier_timeline_is_divergence() {
        let with = |namesake| verdict(&DivergenceFacts { namesake, ..facts(2, 150, true, 3) });
        assert_eq!(
            [None, Some(TimelineCollision::BeganElsewhere), Some(TimelineCollision::BeganOtherwise)].map(with),
            [Verdict::NotNeed, Verdict::Need, Verdict::Rebuild]
        );
    }

    /// Must hold: P13-3
    #[test]
    fn standby_past_switch_point_has_diverged() {
        assert_eq!(verdict(&facts(2, 201, true, 3)), Verdict::Need);
        assert_eq!(verdict(&facts(2, 200, true, 3)), Verdict::NotNeed);
    }

    /// Must hold: P13-2
    #[test]
    fn former_primary_diverges_unless_wal_ends_at_switch_point() {
        assert_eq!(verdict(&facts(2, 200, false, 3)), Verdict::Need);
        assert_eq!(verdict(&facts(2, 150, false, 3)), Verdict::Need, "the end of the shutdown checkpoint is unknown");
        let clean = DivergenceFacts { checkpoint_end: Some(Lsn(200)), ..facts(2, 150, false, 3) };
        assert_eq!(verdict(&clean), Verdict::NotNeed);
    }

    /// Must hold: case 52
    #[test]
    fn timeline_missing_from_leader_history_has_diverged() {
        let mut unknown = facts(1, 50, true, 3);
        unknown.leader_history =
            Some(vec![HistoryLine { timeline: 2, lsn: Lsn(200), reason: String::new(), timestamp: None, new_leader: None }]);
        assert_eq!(verdict(&unknown), Verdict::Need);
    }

    /// Must hold: X14
    #[test]
    fn missing_leader_history_is_inconclusive() {
        let unreadable = DivergenceFacts { leader_history: None, ..facts(2, 150, true, 3) };
        assert_eq!(verdict(&unreadable), Verdict::Inconclusive);
    }
}
