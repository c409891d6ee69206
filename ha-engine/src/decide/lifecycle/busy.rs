//! Rules for a cycle in which a long task is running.

use std::time::Duration;

use dcs_core::model::{Role, ServerState};

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::successors::failover_is_possible;
use crate::decide::election::{history, inherited, rollback};
use crate::decide::fencing::watchdog;
use crate::decide::journal::Rule;
use crate::decide::limits::PREPARE_RETRY_INTERVAL;
use crate::decide::role::{leader, replica};
use crate::decide::state::action::{Command, DemoteKind};
use crate::decide::{slots, sync};
use crate::types::observation::{DataDir, RunningTask, TaskKind};

/// An upper bound for the duration of an election that waits for no node.
const MAX_ELECTION_TIME: Duration = Duration::from_secs(5);

pub(crate) fn decide(c: &mut Cycle<'_>, task: &RunningTask) -> Outcome {
    let name = &task.name;
    if c.lock_is_mine() && c.renew()? {
        if task.kind == TaskKind::CrashRecovery
            && c.now.moment.saturating_since(task.since) >= c.cfg.primary_start_timeout
            && failover_is_possible(c, None)?
        {
            c.info("Demoting self because crash recovery is taking too long");
            c.arm_rewind_check();
            c.push(Command::CancelTask);
            c.push(Command::Demote(DemoteKind::Immediate));
            return Ok(c.note_status(Rule::DemoteTooSlow, "terminated crash recovery because of startup timeout"));
        }
        if c.obs.promotion_waits
            && task.kind == (TaskKind::Promote { pre_promote_pending: true })
            && let Some(line) = leader::yield_to_more_wal(c)?
        {
            return Ok(line);
        }
        // Maintenance mode disarms the watchdog, and can end while the task runs.
        if is_serving(c) && !c.paused() && !c.state.server.bootstrapping && !watchdog::is_armed(c)? {
            c.demote(DemoteKind::Immediate);
            c.push(Command::CancelTask);
            return Ok("Demoting self because watchdog could not be activated".to_owned());
        }
        if c.obs.stop_is_being_prepared || c.obs.switchover_candidate.is_some() {
            keep_serving(c)?;
        }
        return Ok(format!("updated leader lock during {name}"));
    }
    if !c.state.server.bootstrapping && !c.paused() {
        // An operator may promote a standby during a task. A rewind runs with the server stopped, and cancelling it would leave the data
        // unusable.
        let is_or_becomes_primary = c.is_primary() || matches!(c.obs.server.role, Role::Primary | Role::Promoted);
        let primary = (is_or_becomes_primary && task.kind != TaskKind::Rewind) || restarts_former_primary(c, task);
        if !primary && (task.kind == TaskKind::Promote { pre_promote_pending: true }) {
            c.push(Command::CancelTask);
            return Ok(c.note_status(Rule::PromoteCancelled, "lost leader before promote"));
        }
        // A requested promotion counts as done.
        if primary && task.kind == TaskKind::Demote {
            // The lock is lost, and the shutdown in progress may be waiting for a checkpoint or a hook.
            c.info(format!("Demoting primary during {name}"));
            c.push(Command::StopImmediately);
            return Ok(c.note_status(Rule::DemoteLockLost, format!("lost leader lock during {name}")));
        }
        if primary {
            c.info(format!("Demoting primary during {name}"));
            if c.is_primary() {
                // The restart task checks the role to determine whether it needs the lock.
                c.set_role(Role::Primary);
            }
            c.arm_rewind_check();
            // Disconnect clients first: a task may be slow to end.
            c.push(Command::Demote(DemoteKind::ImmediateNoLock));
            c.push(Command::CancelTask);
            return Ok(c.note_status(Rule::DemoteLockLost, format!("lost leader lock during {name}")));
        }
    }
    if task.kind == TaskKind::Rewind && has_source_been_replaced(c) {
        c.push(Command::CancelTask);
        c.wake_at(c.now.moment + PREPARE_RETRY_INTERVAL);
        return Ok(c.warn_status(Rule::RewindInterrupted, format!("cancelling the task `{name}`: its source no longer leads")));
    }
    if is_restart_preparing_during_election(c, task) {
        if c.lock_free_for() >= MAX_ELECTION_TIME {
            c.push(Command::CancelTask);
            c.wake_at(c.now.moment + PREPARE_RETRY_INTERVAL);
            return Ok(
                c.warn_status(Rule::RestartDropped, "cancelling the restart before the stop: the election may be waiting for this node")
            );
        }
        c.wake_at(c.now.moment + MAX_ELECTION_TIME.saturating_sub(c.lock_free_for()));
    }
    replica::while_task_waits_for_start(c, task)?;
    if c.view.is_unlocked() {
        c.info("not healthy enough for leader race");
    }
    Ok(format!("{name} in progress"))
}

/// Whether a restart is still being prepared during an election. A standby's restartpoint can take minutes, in which the standby does not
/// take the lock although the others defer to its WAL. A restart that was requested when the cluster already had no leader does not count.
fn is_restart_preparing_during_election(c: &Cycle<'_>, task: &RunningTask) -> bool {
    if task.kind != TaskKind::Restart || !c.obs.stop_is_being_prepared {
        return false;
    }
    if !c.view.is_unlocked() || c.paused() || c.obs.tags.nofailover() {
        return false;
    }
    c.lock_free_for() <= c.now.moment.saturating_since(task.since) + MAX_ELECTION_TIME
}

/// Whether `task` restarts a former primary. Only maintenance mode allows that without the lock, and the start can outlast that mode.
fn restarts_former_primary(c: &Cycle<'_>, task: &RunningTask) -> bool {
    let has_primary_data = matches!(c.obs.server.data_dir, DataDir::Present { recovery_file: false, .. });
    task.kind == TaskKind::Restart && c.obs.server.role == Role::Demoted && has_primary_data
}

fn is_serving(c: &Cycle<'_>) -> bool {
    c.is_primary() && c.obs.server.state == ServerState::Running && c.cfg.standby_cluster.is_none()
}

/// Continues the leader's duties while a planned stop is prepared, which can take minutes. A failed synchronous standby must be replaced,
/// the standbys need the positions of the slots, and a store rollback must be repaired before the election.
fn keep_serving(c: &mut Cycle<'_>) -> Outcome<()> {
    if !is_serving(c) {
        return Ok(());
    }
    if !sync::is_unannounced(c) {
        slots::publish_status(c);
    }
    sync::maintain(c)?;
    if rollback::is_suspected(c) && !sync::is_unannounced(c) && inherited::successor_before_rollback(c)?.is_none() {
        history::maintain(c)?;
        rollback::update_witness_as_leader(c);
    }
    Ok(())
}

/// Whether a member other than the rewind source has become the primary. A free lock does not count: the source may take it back.
fn has_source_been_replaced(c: &Cycle<'_>) -> bool {
    let (Some(source), Some(leader)) = (&c.state.repair.rewind_source, c.view.leader_member()) else {
        return false;
    };
    if c.paused() || rollback::is_suspected(c) {
        return false;
    }
    leader.name != *source && leader.record.role() == Some(Role::Primary)
}
