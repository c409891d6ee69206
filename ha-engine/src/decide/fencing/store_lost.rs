//! Rules for a cycle in which the store is unreachable.

use super::watchdog;
use crate::decide::cycle::Cycle;
use crate::decide::failsafe;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::{Ask, Command, DemoteKind};
use crate::types::observation::TaskKind;

/// Demotes a primary, with or without the lock, so that it is down before the lock can expire. In failsafe mode the primary keeps running
/// if all members acknowledge. Returns the status line, or the failsafe request as `Err`.
pub(crate) fn decide(c: &mut Cycle<'_>) -> Result<String, Vec<Ask>> {
    if c.cfg.failsafe_mode {
        c.state.server.last_wal_lsn = c.obs.server.monitor.lsn().or(c.state.server.last_wal_lsn);
    }
    // A cluster being bootstrapped has no lock to lose yet.
    if c.paused() || c.state.server.bootstrapping || !c.obs.server.postmaster.is_running() {
        return Ok(note_outage(c));
    }
    // A promotion in progress counts as a primary.
    if !c.obs.server.is_or_becomes_primary() {
        watchdog::disarm_standby(c);
        failsafe::maintain_slots(c);
        return Ok(note_outage(c));
    }
    // A standby cluster must not have a primary.
    if c.cfg.standby_cluster.is_none() && failsafe::try_extend_lease(c)? {
        failsafe::maintain_slots(c);
        let line = "continue to run as a leader because failsafe mode is enabled and all members are accessible";
        return Ok(c.note_status(Rule::FailsafeGoesOn, line));
    }
    c.state.failsafe.extension = None;
    c.info("demoting self because DCS is not accessible and I was a leader");
    c.arm_rewind_check();
    match &c.obs.task {
        // Let a demotion in progress continue.
        Some(task) if task.kind == TaskKind::Demote => {}
        // The task must not restart the server after the demotion.
        Some(_) => {
            c.push(Command::CancelTask);
            c.push(Command::Demote(DemoteKind::Offline));
        }
        None => c.push(Command::Demote(DemoteKind::Offline)),
    }
    let line = "demoted self because DCS is not accessible and I was a leader";
    c.note(Record::new(Rule::DemoteStoreLost, line).fact_if("error", c.obs.store_error.clone()));
    Ok(line.to_owned())
}

/// Records an outage that requires no action on this node.
fn note_outage(c: &mut Cycle<'_>) -> String {
    let what = "the store cannot be reached: this node keeps its state and cannot take part in an election";
    c.note(Record::new(Rule::StoreLost, what).fact_if("error", c.obs.store_error.clone()));
    "DCS is not accessible".to_owned()
}
