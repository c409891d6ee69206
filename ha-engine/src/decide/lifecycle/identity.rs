//! Compares the system identifier of the data directory with `/initialize`, and restores that key.

use dcs_core::InitializeWrite;
use dcs_core::keys::slot_name_from_member;

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::rollback;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::{AtExit, Command, ExitReason};
use crate::types::observation::Monitor;

/// Checks that the data directory belongs to this cluster. Returns a status line if the cycle ends here.
pub(crate) fn check(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    let Some(own) = c.obs.server.system_id.clone() else {
        if c.obs.server.is_or_becomes_primary() && !c.paused() && !c.view.is_unlocked() && !c.lock_is_mine() {
            c.push(Command::StopImmediately);
            return Ok(Some(c.warn_status(Rule::DemoteNoLock, "stopping this primary because another node holds the leader lock")));
        }
        // No rule starts or promotes this server. A slow or briefly failing read of the control file is tolerated for `retry_timeout`.
        let is_overdue = c.state.fitness.not_serving.is_some_and(|(since, _)| c.now.moment >= since + c.cfg.retry_timeout);
        if is_overdue && !c.obs.server.is_or_becomes_primary() {
            c.release_lock();
            return Ok(Some(c.warn_status(Rule::ReleaseNoData, "released the leader lock because the control file cannot be read")));
        }
        let line = "data dir for the cluster is not empty, but system ID is invalid; consider doing reinitialize";
        return Ok(Some(c.note_status(Rule::UnreadableIdentity, line)));
    };
    match c.view.system_id() {
        Some(stored) if stored != own && c.paused() => {
            c.warn(format!(
                "system ID has changed while in paused mode. Patroni will exit when resuming unless system ID is reset: \
                 {stored} != {own}"
            ));
            if c.lock_is_mine() {
                c.release_lock();
                return Ok(Some(c.note_status(Rule::ReleaseForeign, "released leader key voluntarily due to the system ID mismatch")));
            }
            Ok(None)
        }
        Some(stored) if stored != own => {
            let message = format!("system ID mismatch, node {} belongs to a different cluster: {stored} != {own}", c.me());
            c.push(Command::Exit(ExitReason { message: message.clone(), postgres: AtExit::IsShutDown }));
            Ok(Some(c.note_status(Rule::ForeignData, message)))
        }
        None if c.view.is_unlocked() && !c.paused() => Ok(adopt(c)),
        _ => Ok(None),
    }
}

/// Writes the missing `/initialize`, if this node may. Returns a status line if the cycle ends here.
fn adopt(c: &mut Cycle<'_>) -> Option<String> {
    let is_standby = c.obs.server.postmaster.is_running() && matches!(c.obs.server.monitor, Monitor::Standby(_));
    if c.state.server.managed {
        // Restarted standbys wait for `/initialize`, and are unaware of the former leader's lease.
        if c.view.initialize.is_some() || rollback::former_lease_may_be_valid(c) {
            return None;
        }
    } else if is_standby && !was_member(c) {
        // The primary may be running with another store, so this node takes part in no election. An agent that has run here before
        // does not exit: the primary needs its Raft vote, or its WAL position, to recover from a wipe.
        if c.state.cluster.addresses.is_empty() && !c.state.rollback.is_open() {
            c.error("No initialize key in DCS and PostgreSQL is running as replica, aborting start");
            let message = "Please first start Patroni on the node running as primary".to_owned();
            c.push(Command::Exit(ExitReason { message: message.clone(), postgres: AtExit::GoesOn }));
            return Some(c.note_status(Rule::UnknownCluster, message));
        }
        if !c.failover().is_some_and(|key| key.request.leader.is_none() && key.request.candidate.as_ref() == Some(c.me())) {
            let line = "the store has no /initialize key: waiting for the agent of the primary, or for a manual failover";
            return Some(c.note_status(Rule::RaceBackoff, line));
        }
    }
    let how = if c.view.initialize.is_none() { InitializeWrite::CreateOnly } else { InitializeWrite::Overwrite };
    c.push(Command::WriteInitialize(how, c.obs.server.system_id.clone()?));
    c.note(Record::new(Rule::StoreRepaired, "adopting the existing data directory: writing its system identifier to the store"));
    None
}

/// Whether a key that only a leader writes names this node. The cluster is then not new to the store, even without `/initialize`.
fn was_member(c: &Cycle<'_>) -> bool {
    c.view.sync.lists_or_leads(c.me()) || c.view.status.retain_slots.contains(&slot_name_from_member(c.me().as_str()))
}
