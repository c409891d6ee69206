//! Rules for a node that follows another server.

use std::cmp::Ordering;

use dcs_core::model::{Member, MemberName, Role, ServerState, Timeline};

use super::{missing_wal, reconnect};
use crate::decide::cycle::{Cycle, InterimUpstream, Outcome};
use crate::decide::divergence::{rewind, shared_timeline};
use crate::decide::failsafe;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::{Answer, Ask, Command, DemoteKind, Reload, Task};
use crate::decide::state::memory::RewindState;
use crate::decide::upstream::{Follower, Node, awaits_promotion, plan, plan_of_remote, plan_without_upstream, recovery_diff};
use crate::settings::StandbyCluster;
use crate::types::observation::{DataDir, Monitor, RunningTask, TaskKind};
use crate::types::server::{CallbackEvent, FollowPlan, RecoveryDiff};

/// A standby that is still starting is compared with the leader once in this many cycles.
const STARTING_CHECK_CYCLES: u128 = 6;

/// Follows the upstream that the view calls for. Returns `demoted` as the status line if this node was a primary, otherwise `following`.
pub(crate) fn follow(c: &mut Cycle<'_>, demoted: &str, following: &str, reload: bool) -> Outcome {
    if reload {
        reload_view(c)?;
    }
    // An operator has promoted a standby that was waiting for its rewind, so the result of its divergence check is outdated.
    if c.is_primary() && c.state.repair.rewind == RewindState::Need {
        c.state.repair.rewind = RewindState::Initial;
    }
    if c.paused() {
        if let Some(line) = leave_unchanged_while_paused(c) {
            return Ok(line);
        }
    } else if c.obs.server.is_or_becomes_primary() {
        // A server that has accepted a promotion request counts as a primary.
        return Ok(demote_primary(c, demoted));
    }
    if has_remote_changed_timeline(c)? || is_check_due_while_starting(c) {
        c.arm_rewind_check();
    }
    // A standby that waits for WAL of an abandoned timeline would never finish starting.
    if let Some(line) = rewind::rewind_or_reinitialize(c)? {
        return Ok(line);
    }
    resume_paused_replay(c);
    let Some(plan) = choose_plan(c) else { return Ok(following.to_owned()) };
    // The lock names an absent member. Keep the current upstream.
    if lacks_upstream(c, &plan) {
        if c.cfg.standby_cluster.is_some() {
            return Ok("continue following the old known standby leader".to_owned());
        }
        if !c.view.is_unlocked() && !c.lock_is_mine() {
            return Ok(following.to_owned());
        }
    }
    let line = apply_plan(c, plan)?;
    Ok(line.unwrap_or_else(|| following.to_owned()))
}

fn reload_view(c: &mut Cycle<'_>) -> Outcome<()> {
    c.reload(Reload::BeforeFollowing)?;
    // The watch does not report the stops that this load has already shown.
    let has_new_stop = failsafe::note_stops(c);
    if has_new_stop && c.watch_members {
        c.wake_at(c.now.moment);
    }
    Ok(())
}

/// Records the server's role in maintenance mode. Returns a status line if the server must be left as it is.
fn leave_unchanged_while_paused(c: &mut Cycle<'_>) -> Option<String> {
    // PostgreSQL cannot cancel a promotion. The role must outlast maintenance mode, so that the server is then stopped or elected.
    if !c.is_primary() && c.state.server.promoting == Some(c.obs.server.postmaster) {
        return Some("waiting to become primary after promote...".to_owned());
    }
    // A pending rewind continues as long as there is a leader.
    let is_rewind_pending = c.state.repair.rewind == RewindState::Need && c.obs.rewind_policy.can_act();
    if is_rewind_pending && !c.view.is_unlocked() {
        return None;
    }
    if c.is_primary() {
        c.set_role(Role::Primary);
        return Some(c.note_status(Rule::DemotePaused, "continue to run as primary without lock"));
    }
    // An operator has promoted this server, and may be stopping it.
    let has_primary_data = matches!(c.obs.server.data_dir, DataDir::Present { recovery_file: false, .. });
    if has_primary_data && !matches!(c.obs.server.monitor, Monitor::Standby(_)) {
        return Some(format!("no action. I am ({})", c.me()));
    }
    if c.role() != Role::StandbyLeader {
        c.set_role(Role::Replica);
    }
    // Without a node to follow, the standby keeps its current upstream.
    if matches!(Follower::in_cycle(c).node(&c.view), Node::NoUpstream) {
        return Some(format!("no action. I am ({})", c.me()));
    }
    None
}

/// Demotes a primary that lacks the lock, or whose cluster was made a standby cluster. Returns `line` as the status line.
fn demote_primary(c: &mut Cycle<'_>, line: &str) -> String {
    if let Some(section) = &c.cfg.standby_cluster {
        demote_cluster(c, section);
        return line.to_owned();
    }
    c.arm_rewind_check();
    c.state.lock.lease = None;
    c.push(Command::Demote(DemoteKind::ImmediateNoLock));
    c.note_status(Rule::DemoteNoLock, line)
}

/// Whether the remote cluster of a standby cluster has moved to a timeline that the standby leader has not seen. This node then has the
/// history file of that timeline.
fn has_remote_changed_timeline(c: &Cycle<'_>) -> Outcome<bool> {
    if c.cfg.standby_cluster.is_none() {
        return Ok(false);
    }
    let Some(leader_timeline) = c.state.timelines.leader else { return Ok(false) };
    let next_timeline = Timeline(leader_timeline.0.saturating_add(1));
    let response = c.need(Ask::HistoryFile(next_timeline))?;
    Ok(matches!(response, Answer::HistoryFile(Some(_))))
}

/// Resumes paused WAL replay on PostgreSQL 14 and later, except in maintenance mode.
fn resume_paused_replay(c: &mut Cycle<'_>) {
    if c.paused() || c.obs.server.state.is_starting() {
        return;
    }
    let Monitor::Standby(standby) = &c.obs.server.monitor else { return };
    let is_14_or_later = c.obs.server.major_version.is_some_and(|version| version >= 140_000);
    if standby.replay_paused && is_14_or_later {
        c.info("Resuming paused WAL replay for PostgreSQL 14+");
        c.push(Command::ResumeReplay);
        c.note(Record::new(Rule::ReplayResumed, "resuming paused WAL replay"));
    }
}

/// Returns the plan to follow, or `None` if the standby keeps its current upstream until there is a leader.
fn choose_plan(c: &mut Cycle<'_>) -> Option<FollowPlan> {
    let interim_upstream = c.interim_upstream.take();
    // A node may have taken the lock since the election chose that upstream.
    if !c.view.is_unlocked() {
        return Some(plan(c));
    }
    match interim_upstream {
        Some(InterimUpstream::Current) => None,
        // That standby may have no slot for this node.
        Some(InterimUpstream::Standby(source)) => Some(FollowPlan { upstream: Some(source), ..plan_without_upstream() }),
        None => Some(plan(c)),
    }
}

/// Whether `plan` leaves a replica without an upstream, although the replica is meant to stream.
fn lacks_upstream(c: &Cycle<'_>, plan: &FollowPlan) -> bool {
    let should_stream = plan.role == Role::Replica && !c.obs.tags.nostream();
    should_stream && plan.upstream.is_none()
}

/// Reconfigures the standby if `plan` is not in effect yet. Returns a status line if the standby waits or is repaired instead.
fn apply_plan(c: &mut Cycle<'_>, plan: FollowPlan) -> Outcome<Option<String>> {
    let diff = recovery_diff(c, &plan)?;
    if diff == RecoveryDiff::None {
        return continue_following(c, &plan);
    }
    if let Some(line) = compare_before_following(c, &plan)? {
        return Ok(Some(line));
    }
    let upstream = plan.upstream.as_ref().map_or("nobody", |upstream| upstream.name.as_str());
    c.note(Record::new(Rule::Follow, format!("following {upstream} from now on")).fact("by", format!("{diff:?}").to_lowercase()));
    c.arm_rewind_check();
    if diff == RecoveryDiff::Restart {
        c.task = Some(Task::Follow { name: "changing primary_conninfo and restarting", plan });
    } else {
        c.push(Command::FollowByReload(plan));
    }
    Ok(None)
}

/// Checks that a standby whose `plan` is in effect can replicate. Returns a status line if the standby is repaired.
fn continue_following(c: &mut Cycle<'_>, plan: &FollowPlan) -> Outcome<Option<String>> {
    let was_standby_leader = c.role() == Role::StandbyLeader;
    let is_standby_leader = plan.role == Role::StandbyLeader;
    c.set_role(plan.role);
    if is_standby_leader != was_standby_leader {
        c.push(Command::Call(CallbackEvent::RoleChange));
    }
    // The leader was promoted again after a crash, or this node followed the archive or its upstream to another timeline.
    if is_on_other_timeline_than_leader(c) && !c.state.repair.rewind.is_open() {
        c.arm_rewind_check();
        if let Some(line) = rewind::rewind_or_reinitialize(c)? {
            return Ok(Some(line));
        }
    }
    if let Some(line) = missing_wal::decide(c, plan) {
        return Ok(Some(line));
    }
    reconnect::nudge_if_upstream_is_back(c, plan);
    Ok(None)
}

fn is_on_other_timeline_than_leader(c: &Cycle<'_>) -> bool {
    let Some(own_timeline) = c.state.timelines.own else { return false };
    c.state.timelines.leader.is_some_and(|leader_timeline| leader_timeline != own_timeline)
}

/// Records which postmaster is being promoted. In maintenance mode an operator may replace it with an ordinary standby.
pub(crate) fn note_promoting_postmaster(c: &mut Cycle<'_>) {
    if c.role() == Role::Promoted {
        c.state.server.promoting.get_or_insert(c.obs.server.postmaster);
    } else {
        c.state.server.promoting = None;
    }
}

/// Disconnects a standby that can neither follow nor be promoted yet from its former upstream. That upstream may be
/// reinitialized meanwhile, and would then send WAL of an unchecked history.
pub(super) fn leave_former_upstream(c: &mut Cycle<'_>) -> Outcome<()> {
    if c.paused() || !c.obs.rewind_policy.can_act() {
        return Ok(());
    }
    // A standby leader stays connected to its remote cluster.
    if c.role() == Role::StandbyLeader && c.lock_is_mine() {
        return Ok(());
    }
    // Disconnecting is not worth a restart.
    if recovery_diff(c, &plan_without_upstream())? == RecoveryDiff::Reload {
        c.push(Command::FollowByReload(plan_without_upstream()));
    }
    Ok(())
}

/// Runs while `task` waits for the standby that it has started, which can take `pg_ctl_timeout` if the upstream is gone. A restart would
/// wait for `primary_start_timeout`, so it is cancelled after `ttl` to let the standby follow the new upstream.
pub(crate) fn while_task_waits_for_start(c: &mut Cycle<'_>, task: &RunningTask) -> Outcome<()> {
    let server = &c.obs.server;
    let is_starting = server.state == ServerState::Starting && server.postmaster.is_running();
    let was_started_by_task = server.since >= task.since;
    if !is_starting || !was_started_by_task {
        return Ok(());
    }
    if server.role != Role::Replica || c.cfg.standby_cluster.is_some() {
        return Ok(());
    }
    // The standby is left alone unless it has a new upstream to follow.
    let plan = plan(c);
    if plan.upstream.is_none() || recovery_diff(c, &plan)? == RecoveryDiff::None {
        return Ok(());
    }
    let is_overdue_restart = task.kind == TaskKind::Restart && c.now.moment >= server.since + c.cfg.ttl;
    if is_overdue_restart && !c.paused() {
        c.push(Command::CancelTask);
    }
    leave_former_upstream(c)
}

/// Whether a standby that is still starting is due for a divergence check. Its timeline cannot be queried, so a repeated promotion
/// of the leader would otherwise go unnoticed. No check is due in maintenance mode.
fn is_check_due_while_starting(c: &Cycle<'_>) -> bool {
    if c.paused() || !c.obs.server.state.is_starting() {
        return false;
    }
    let starting_for = c.now.moment.saturating_since(c.obs.server.since);
    let cycles = starting_for.as_millis() / c.cfg.loop_wait.as_millis().max(1);
    cycles > 0 && cycles.is_multiple_of(STARTING_CHECK_CYCLES)
}

/// Runs a divergence check before a standby follows a leader whose timeline is not newer than its own, or whose history may contain
/// [another timeline with the same ID](shared_timeline). Returns a status line if the cycle ends here.
fn compare_before_following(c: &mut Cycle<'_>, plan: &FollowPlan) -> Outcome<Option<String>> {
    if c.cfg.standby_cluster.is_some() || !c.obs.rewind_policy.can_act() {
        return Ok(None);
    }
    let Some(leader) = c.view.leader_member().cloned() else { return wait_for_leader(c, plan) };
    if leader.name == *c.me() {
        return Ok(None);
    }
    if awaits_promotion(c) {
        return wait_for_comparison(c, &leader.name, "the timelines cannot be compared until it is a primary");
    }
    let own_timeline = c.own_timeline()?;
    let order = compare_timeline(&leader, own_timeline);
    let is_leader_older = order == Some(Ordering::Less);
    // A leader that is still a standby has yet to begin its own timeline, so an equal ID matters only on a primary.
    let is_primary_on_same_id = order == Some(Ordering::Equal) && leader.record.role() == Some(Role::Primary);
    let is_leader_not_newer = is_leader_older || is_primary_on_same_id;
    let may_collide = plan.upstream.is_some() && shared_timeline::may_have_id_collision(c, &leader.name, own_timeline);
    if !is_leader_not_newer && !may_collide {
        return Ok(None);
    }
    c.arm_rewind_check();
    if let Some(line) = rewind::rewind_or_reinitialize(c)? {
        return Ok(Some(line));
    }
    // The standby waits only while the check has no result.
    if c.state.repair.rewind != RewindState::Check {
        return Ok(None);
    }
    if is_leader_older {
        return wait_for_comparison(c, &leader.name, "it is on an older timeline, and the timelines cannot be compared now");
    }
    if may_collide && shared_timeline::awaits_comparison(c, &leader, plan)? {
        return wait_for_comparison(c, &leader.name, "the timelines must be compared first, and it is not reachable as a primary");
    }
    Ok(None)
}

/// Returns the order of the leader's published timeline relative to `own_timeline`, if both are known.
fn compare_timeline(leader: &Member, own_timeline: Option<Timeline>) -> Option<Ordering> {
    let theirs = leader.record.timeline?;
    let own = own_timeline?;
    Some(theirs.cmp(&own))
}

/// Keeps a cascading standby from connecting to an upstream whose timeline ID may collide with its own. Without a leader, the histories
/// cannot be compared.
fn wait_for_leader(c: &mut Cycle<'_>, plan: &FollowPlan) -> Outcome<Option<String>> {
    if c.paused() {
        return Ok(None);
    }
    let Some(upstream) = &plan.upstream else { return Ok(None) };
    let upstream = MemberName::from(upstream.name.as_str());
    if !shared_timeline::may_have_id_collision(c, &upstream, c.own_timeline()?) {
        return Ok(None);
    }
    wait_for_comparison(c, &upstream, "the timelines cannot be compared until the cluster has a leader")
}

fn wait_for_comparison(c: &mut Cycle<'_>, leader: &MemberName, reason: &str) -> Outcome<Option<String>> {
    leave_former_upstream(c)?;
    Ok(Some(c.note_status(Rule::FollowWaits, format!("not following {leader} yet: {reason}"))))
}

/// Follows the leader. Runs while another node holds the lock.
pub(crate) fn follow_leader(c: &mut Cycle<'_>) -> Outcome {
    let leader = c.view.leader_name().map(ToString::to_string).unwrap_or_default();
    let line = format!("no action. I am ({}), a secondary, and following a leader ({leader})", c.me());
    follow(c, "demoting self because I do not have the lock and I was a leader", &line, false)
}

/// Demotes a primary after its cluster was made a standby cluster.
pub(crate) fn demote_cluster(c: &mut Cycle<'_>, section: &StandbyCluster) {
    c.arm_rewind_check();
    let mine = c.lock_is_mine();
    let role = if mine { Role::StandbyLeader } else { Role::Replica };
    c.task = Some(Task::DemoteCluster { remote: plan_of_remote(section, role, c.obs.use_slots), leads: mine });
}
