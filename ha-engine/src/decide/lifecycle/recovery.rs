//! Starts a stopped PostgreSQL, and checks the result of the last start.

use std::time::Duration;

use dcs_core::model::{Role, ServerState};

use super::resume;
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::divergence::{rewind, shared_timeline};
use crate::decide::election::stray;
use crate::decide::election::successors::failover_is_possible;
use crate::decide::fencing::watchdog;
use crate::decide::journal::{Record, Rule};
use crate::decide::limits::PROMOTION_ATTEMPTS;
use crate::decide::state::action::{Answer, Ask, Command, DemoteKind, Reload, Task};
use crate::decide::state::memory::RewindState;
use crate::decide::upstream;
use crate::types::observation::DataDir;
use crate::types::server::CallbackEvent;

/// Checks the result of the last start. Returns a status line if the cycle ends here.
pub(crate) fn check_last_start(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    c.state.server.recovering = false;
    let running = c.obs.server.postmaster.is_running();
    if !c.state.repair.rewind.is_open() && !running {
        watchdog::disarm(c);
        if c.lock_is_mine() {
            if matches!(c.role(), Role::Primary | Role::StandbyLeader) {
                c.set_role(Role::Demoted);
                c.push(Command::Call(CallbackEvent::RoleChange));
            }
            c.release_lock();
            return Ok(Some(c.note_status(Rule::ReleaseStartFailed, "removed leader key after trying and failing to start postgres")));
        }
        // The leader may have changed since the rewind, to a timeline that lacks the rewound state. In maintenance mode this
        // ends the repair, because an operator may have stopped the server.
        if c.state.repair.rewind == RewindState::Success {
            c.arm_rewind_check();
        }
        return Ok(Some(c.note_status(Rule::StartFailed, "failed to start postgres")));
    }
    if running {
        c.state.server.crash_recovery_started = None;
        if c.state.repair.rewind == RewindState::Success {
            c.state.repair.rewind = RewindState::Initial;
        }
    }
    Ok(None)
}

/// Decides how to start a stopped server.
pub(crate) fn decide(c: &mut Cycle<'_>) -> Outcome {
    if let Some(line) = resume::decide(c)? {
        return Ok(line);
    }
    c.warn("Postgresql is not running.");
    let holds_lock = c.lock_is_mine();
    if c.paused() {
        if holds_lock {
            c.push(Command::SetState(ServerState::Stopped));
            c.release_lock();
            return Ok(c.note_status(Rule::ReleaseNotPrimary, "removed leader lock because postgres is not running"));
        }
        let rewinding =
            c.state.repair.rewind == RewindState::Success || (c.state.repair.rewind == RewindState::Need && c.obs.rewind_policy.can_act());
        if c.state.repair.rewind == RewindState::Failed || !rewinding {
            c.push(Command::SetState(ServerState::Stopped));
            return Ok("postgres is not running".to_owned());
        }
    }
    let crashed = matches!(c.obs.server.state, ServerState::Running | ServerState::Starting | ServerState::Crashed);
    if crashed {
        c.push(Command::SetState(ServerState::Crashed));
    }
    // With `primary_start_timeout: 0` and no failover candidate, restart the primary.
    let mut limit: Option<Option<Duration>> = None;
    if holds_lock && c.renew()? {
        limit = Some(Some(c.cfg.primary_start_timeout));
        if c.cfg.primary_start_timeout.is_zero() {
            if failover_is_possible(c, None)? {
                c.info("Primary crashed. Failing over.");
                c.demote(DemoteKind::Immediate);
                return Ok(c.note_status(Rule::DemoteCrashed, "stopped PostgreSQL to fail over after a crash"));
            }
            limit = Some(None);
        }
    }
    let Answer::ControlData(control) = c.need(Ask::ControlData)? else {
        return Ok("pg_controldata could not be read".to_owned());
    };
    if let Some(control) = control {
        let lines: String = control.lines.iter().map(|(label, value)| format!("\n  {label}: {value}")).collect();
        c.info(format!("pg_controldata:{lines}"));
        stray::note_unseen_manual_promotion(&mut c.state, &c.obs.server, control);
    }
    if c.obs.server.is_half_rewound() {
        watchdog::disarm(c);
        return rewind::finish_interrupted(c);
    }
    let state = control.as_ref().map(|control| control.cluster_state.as_str()).unwrap_or_default();
    let (recovery_file, backup_label) = match c.obs.server.data_dir {
        DataDir::Present { recovery_file, backup_label, .. } => (recovery_file, backup_label),
        _ => (false, false),
    };
    if let Some(timeout) = limit
        && c.state.may_restart_primary(c.cfg)
        && matches!(state, "in production" | "in crash recovery" | "shutting down" | "shut down")
        && crashed
        && c.role() == Role::Primary
        && !recovery_file
    {
        c.state.server.recovering = true;
        c.state.server.start_timeout = timeout;
        let line = c.start(Task::StartPrimaryAfterFailure { timeout });
        c.note(Record::new(Rule::StartPrimary, line.clone()).fact("control_state", state));
        return Ok(line);
    }
    watchdog::disarm(c);
    if matches!(state, "in production" | "shutting down" | "in crash recovery") {
        // Single-user recovery would fork a base backup's timeline, and it could never follow the leader.
        if backup_label {
            c.info(
                "Skipping single-user crash recovery because backup_label exists; PostgreSQL will handle it during \
                 normal startup",
            );
        } else if c.state.server.crash_recovery_started.is_none() && (c.view.is_unlocked() || c.obs.rewind_policy.can_act()) {
            // The end of the local WAL is unknown until recovery has run, so it cannot be compared with the leader's history.
            return Ok(rewind::single_user_recovery(c));
        }
    }
    if let Some(line) = abandon_promotion(c) {
        return Ok(line);
    }
    c.reload(Reload::BeforeStarting)?;
    c.state.server.recovering = true;
    let standby_cluster = c.cfg.standby_cluster.is_some();
    if c.lock_is_mine() && !standby_cluster {
        c.state.repair.rewind = RewindState::Initial;
        // The start may take a long time, so the members are polled again before the promotion.
        c.state.lock.is_verified = false;
        c.task = Some(Task::Follow { name: "restarting after failure", plan: upstream::plan_without_upstream() });
        c.note(Record::new(Rule::StartReadOnly, "starting as readonly because i had the session lock").fact("control_state", state));
        return Ok("starting as readonly because i had the session lock".to_owned());
    }
    // Do not start after a failed rewind: the data may mix both histories.
    if c.state.repair.rewind == RewindState::Failed {
        c.state.server.recovering = false;
        return Ok(rewind::await_reinitialization(c));
    }
    if !c.state.repair.rewind.is_executed() {
        c.arm_rewind_check();
    }
    if let Some(line) = rewind::rewind_or_reinitialize(c)? {
        c.state.server.recovering = false;
        return Ok(line);
    }
    // In maintenance mode the server starts only to complete a repair. Without a leader, for example, no repair has taken place.
    if c.paused() && c.state.repair.rewind != RewindState::Success {
        c.state.server.recovering = false;
        c.push(Command::SetState(ServerState::Stopped));
        return Ok("postgres is not running".to_owned());
    }
    c.state.repair.uncompared = c.state.repair.rewind == RewindState::Check;
    let plan = upstream::plan(c);
    // A base backup may need WAL from its upstream to start at all.
    let waits = upstream::awaits_promotion(c) || (!backup_label && shared_timeline::starts_without_upstream(c, &plan));
    let plan = if waits { upstream::plan_without_upstream() } else { plan };
    c.task = Some(Task::Follow { name: "restarting after failure", plan });
    let line = match standby_cluster {
        true if c.lock_is_mine() => "starting as a standby leader because i had the session lock",
        true if c.view.is_unlocked() => "trying to follow a remote member because standby cluster is unhealthy",
        _ => "starting as a secondary",
    };
    c.note(Record::new(Rule::StartStandby, line).fact("control_state", state));
    Ok(line.to_owned())
}

/// Releases the lock if PostgreSQL keeps crashing during promotion. With a full disk it still starts as a standby, so no start fails.
fn abandon_promotion(c: &mut Cycle<'_>) -> Option<String> {
    if !c.lock_is_mine() || c.role() != Role::Promoted {
        return None;
    }
    c.state.fitness.crashed_promotions = c.state.fitness.crashed_promotions.saturating_add(1);
    if c.state.fitness.crashed_promotions < PROMOTION_ATTEMPTS {
        return None;
    }
    c.set_role(Role::Demoted);
    c.push(Command::Call(CallbackEvent::RoleChange));
    c.state.lock.released_at = Some(c.now.moment);
    c.release_lock();
    let line = "released the leader lock because PostgreSQL crashes when it is promoted";
    c.error(format!("{line}. Check its log and the free disk space"));
    Some(c.note_status(Rule::ReleaseStartFailed, line))
}
