//! Rules for a node that follows another server.

use dcs_core::model::{MemberName, Role, ServerState, Timeline};

use super::{missing_wal, reconnect};
use crate::decide::cycle::{Cycle, InterimUpstream, Outcome};
use crate::decide::divergence::{rewind, shared_timeline};
use crate::decide::failsafe;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::{Answer, Ask, Command, DemoteKind, Reload, Task};
use crate::decide::state::memory::RewindState;
use crate::decide::upstream::{Follower, Node, awaits_promotion, plan, plan_nobody, plan_of_remote, recovery_diff};
use crate::settings::StandbyCluster;
use crate::types::observation::{DataDir, Monitor, RunningTask, TaskKind};
use crate::types::server::{CallbackEvent, FollowPlan, RecoveryDiff};

/// A standby that is still starting is compared with the leader once in this many cycles.
const STARTING_CHECK_CYCLES: u128 = 6;

/// Follows the upstream that the view calls for. Returns `demoted` as the status line if this node was a primary, otherwise `following`.
pub(crate) fn follow(c: &mut Cycle<'_>, demoted: &str, following: &str, reload: bool) -> Outcome {
    if reload {
        c.reload(Reload::BeforeFollowing)?;
        // The watch does not report what this load has already shown.
        if failsafe::note_stops(c) && c.watch_members {
            c.wake_at(c.now.moment);
        }
    }
    let primary = c.is_primary();
    // An operator has promoted a standby that was waiting for its rewind, so the result of its divergence check is outdated.
    if primary && c.state.repair.rewind == RewindState::Need {
        c.state.repair.rewind = RewindState::Initial;
    }
    let rewind_pending = c.state.repair.rewind == RewindState::Need && c.obs.rewind_policy.can_act();
    if c.paused() {
        // PostgreSQL cannot cancel a promotion. The role must outlast maintenance mode, so that the server is then stopped or elected.
        if !primary && c.state.server.promoting == Some(c.obs.server.postmaster) {
            return Ok("waiting to become primary after promote...".to_owned());
        }
        if c.view.is_unlocked() || !rewind_pending {
            if primary {
                c.set_role(Role::Primary);
                return Ok(c.noted(Rule::DemotePaused, "continue to run as primary without lock"));
            }
            // An operator has promoted this server, and may be stopping it.
            let has_primary_data = matches!(c.obs.server.data_dir, DataDir::Present { recovery_file: false, .. });
            if has_primary_data && !matches!(c.obs.server.monitor, Monitor::Standby(_)) {
                return Ok(format!("no action. I am ({})", c.me()));
            }
            if c.role() != Role::StandbyLeader {
                c.set_role(Role::Replica);
            }
            if matches!(Follower::in_cycle(c).node(&c.view), Node::Nobody) {
                return Ok(format!("no action. I am ({})", c.me()));
            }
        }
    } else if c.obs.server.is_or_becomes_primary() {
        if let Some(section) = &c.cfg.standby_cluster {
            demote_cluster(c, section);
            return Ok(demoted.to_owned());
        }
        // A server that has accepted a promotion request counts as a primary.
        c.arm_rewind_check();
        c.state.lock.lease = None;
        c.push(Command::Demote(DemoteKind::ImmediateNoLock));
        return Ok(c.noted(Rule::DemoteNoLock, demoted));
    }
    // The remote cluster may have moved to a timeline that the standby leader has not seen.
    if c.cfg.standby_cluster.is_some()
        && let Some(next) = c.state.timelines.leader.map(|timeline| Timeline(timeline.0.saturating_add(1)))
        && matches!(c.need(Ask::HistoryFile(next))?, Answer::HistoryFile(Some(_)))
    {
        c.arm_rewind_check();
    }
    if !c.paused() && is_check_due_while_starting(c) {
        c.arm_rewind_check();
    }
    // A standby that waits for WAL of an abandoned timeline would never finish starting.
    if let Some(line) = rewind::rewind_or_reinitialize(c)? {
        return Ok(line);
    }
    if !c.obs.server.state.is_starting() {
        let replay_paused = matches!(&c.obs.server.monitor, Monitor::Standby(standby) if standby.replay_paused);
        if !c.paused() && replay_paused && c.obs.server.major_version.is_some_and(|version| version >= 140_000) {
            c.info("Resuming paused WAL replay for PostgreSQL 14+");
            c.push(Command::ResumeReplay);
            c.note(Record::new(Rule::ReplayResumed, "resuming paused WAL replay"));
        }
    }
    let plan = match c.interim_upstream.take().filter(|_| c.view.is_unlocked()) {
        Some(InterimUpstream::Current) => return Ok(following.to_owned()),
        // That standby may have no slot for this node.
        Some(InterimUpstream::Standby(source)) => FollowPlan { upstream: Some(source), ..plan_nobody() },
        None => plan(c),
    };
    // The lock names an absent member. Keep the current upstream.
    if plan.role == Role::Replica && plan.upstream.is_none() && !c.obs.tags.nostream() {
        if c.cfg.standby_cluster.is_some() {
            return Ok("continue following the old known standby leader".to_owned());
        }
        if !c.view.is_unlocked() && !c.lock_is_mine() {
            return Ok(following.to_owned());
        }
    }
    let diff = recovery_diff(c, &plan)?;
    if diff != RecoveryDiff::None {
        if let Some(line) = compare_before_following(c, &plan)? {
            return Ok(line);
        }
        let upstream = plan.upstream.as_ref().map_or("nobody", |upstream| upstream.name.as_str());
        c.note(Record::new(Rule::Follow, format!("following {upstream} from now on")).fact("by", format!("{diff:?}").to_lowercase()));
    }
    match diff {
        RecoveryDiff::Restart => {
            c.arm_rewind_check();
            c.task = Some(Task::Follow { name: "changing primary_conninfo and restarting", plan });
        }
        RecoveryDiff::Reload => {
            c.arm_rewind_check();
            c.push(Command::FollowByReload(plan));
        }
        RecoveryDiff::None => {
            let leads = |role| role == Role::StandbyLeader;
            let is_role_change = leads(plan.role) != leads(c.role());
            c.set_role(plan.role);
            if is_role_change {
                c.push(Command::Call(CallbackEvent::RoleChange));
            }
            // The leader was promoted again after a crash, or this node followed the archive or its upstream to another timeline.
            if let (Some(own), Some(leader)) = (c.state.timelines.own, c.state.timelines.leader)
                && own != leader
                && !c.state.repair.rewind.is_open()
            {
                c.arm_rewind_check();
                if let Some(line) = rewind::rewind_or_reinitialize(c)? {
                    return Ok(line);
                }
            }
            if let Some(line) = missing_wal::decide(c, &plan) {
                return Ok(line);
            }
            reconnect::nudge_if_upstream_is_back(c, &plan);
        }
    }
    Ok(following.to_owned())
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
    let may_leave = !c.paused() && c.obs.rewind_policy.can_act() && !(c.role() == Role::StandbyLeader && c.lock_is_mine());
    if may_leave && recovery_diff(c, &plan_nobody())? == RecoveryDiff::Reload {
        c.push(Command::FollowByReload(plan_nobody()));
    }
    Ok(())
}

/// Runs while `task` waits for the standby that it has started, which can take `pg_ctl_timeout` if the upstream is gone. A restart would
/// wait for `primary_start_timeout`, so it is cancelled after `ttl` to let the standby follow the new upstream.
pub(crate) fn while_task_waits_for_start(c: &mut Cycle<'_>, task: &RunningTask) -> Outcome<()> {
    let server = &c.obs.server;
    let waits = server.state == ServerState::Starting && server.postmaster.is_running() && server.since >= task.since;
    if !waits || server.role != Role::Replica || c.cfg.standby_cluster.is_some() {
        return Ok(());
    }
    let plan = plan(c);
    if plan.upstream.is_none() || recovery_diff(c, &plan)? == RecoveryDiff::None {
        return Ok(());
    }
    if task.kind == TaskKind::Restart && !c.paused() && c.now.moment >= server.since + c.cfg.ttl {
        c.push(Command::CancelTask);
    }
    leave_former_upstream(c)
}

/// Whether a standby that is still starting is due for a divergence check. Its timeline cannot be queried, so a repeated promotion
/// of the leader would otherwise go unnoticed.
fn is_check_due_while_starting(c: &Cycle<'_>) -> bool {
    let periods = c.now.moment.saturating_since(c.obs.server.since).as_millis() / c.cfg.loop_wait.as_millis().max(1);
    c.obs.server.state.is_starting() && periods > 0 && periods.is_multiple_of(STARTING_CHECK_CYCLES)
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
    let own = c.own_timeline()?;
    let timelines = leader.record.timeline.zip(own);
    let older = timelines.is_some_and(|(theirs, own)| theirs < own);
    let same = leader.record.role() == Some(Role::Primary) && timelines.is_some_and(|(theirs, own)| theirs == own);
    let may_collide = plan.upstream.is_some() && shared_timeline::is_in_doubt(c, &leader.name, own);
    if !older && !same && !may_collide {
        return Ok(None);
    }
    c.arm_rewind_check();
    if let Some(line) = rewind::rewind_or_reinitialize(c)? {
        return Ok(Some(line));
    }
    let reason = match c.state.repair.rewind {
        RewindState::Check if older => "it is on an older timeline, and the timelines cannot be compared now",
        RewindState::Check if may_collide && shared_timeline::awaits_comparison(c, &leader, plan)? => {
            "the timelines must be compared first, and it is not reachable as a primary"
        }
        _ => return Ok(None),
    };
    wait_for_comparison(c, &leader.name, reason)
}

/// Keeps a cascading standby from connecting to an upstream whose timeline ID may collide with its own. Without a leader, the histories
/// cannot be compared.
fn wait_for_leader(c: &mut Cycle<'_>, plan: &FollowPlan) -> Outcome<Option<String>> {
    let Some(upstream) = plan.upstream.as_ref().filter(|_| !c.paused()) else { return Ok(None) };
    let upstream = MemberName::from(upstream.name.as_str());
    if !shared_timeline::is_in_doubt(c, &upstream, c.own_timeline()?) {
        return Ok(None);
    }
    wait_for_comparison(c, &upstream, "the timelines cannot be compared until the cluster has a leader")
}

fn wait_for_comparison(c: &mut Cycle<'_>, leader: &MemberName, reason: &str) -> Outcome<Option<String>> {
    leave_former_upstream(c)?;
    Ok(Some(c.noted(Rule::FollowWaits, format!("not following {leader} yet: {reason}"))))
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
