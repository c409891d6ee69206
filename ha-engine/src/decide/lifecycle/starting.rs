//! Rules for a server that is starting.

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::successors::failover_is_possible;
use crate::decide::journal::Rule;
use crate::decide::operator::requests;
use crate::decide::state::action::{Command, DemoteKind};

/// Returns a status line if the cycle ends here.
pub(crate) fn decide(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    if !c.obs.server.state.is_starting() {
        c.state.server.start_timeout = None;
        return Ok(None);
    }
    if c.paused() {
        use dcs_core::model::ServerState;

        c.state.server.start_timeout = None;
        let running = c.obs.server.postmaster.is_running();
        c.push(Command::SetState(if running { ServerState::Running } else { ServerState::Stopped }));
        return Ok(None);
    }
    if !c.lock_is_mine() {
        c.info("Still starting up as a standby.");
        return Ok(None);
    }
    if !c.renew()? {
        c.info("Lost lock while starting up. Demoting self.");
        c.demote(DemoteKind::ImmediateNoLock);
        return Ok(Some(c.note_status(Rule::DemoteLockLost, "stopped PostgreSQL while starting up because leader key was lost")));
    }
    let timeout = c.state.server.start_timeout.unwrap_or(c.cfg.primary_start_timeout);
    let elapsed = c.now.moment.saturating_since(c.obs.server.since);
    if elapsed >= timeout {
        let request = c.failover().map(|key| key.request.clone());
        if failover_is_possible(c, request.as_ref())? {
            c.info("Demoting self because primary startup is taking too long");
            c.demote(DemoteKind::Immediate);
            return Ok(Some(c.note_status(Rule::DemoteTooSlow, "stopped PostgreSQL because of startup timeout")));
        }
        let line = "primary start has timed out, but continuing to wait because failover is not possible";
        return Ok(Some(c.note_status(Rule::DemoteNobodyElse, line)));
    }
    if let Some(line) = requests::process(c)? {
        return Ok(Some(line));
    }
    let left = timeout.saturating_sub(elapsed).as_secs();
    Ok(Some(format!("PostgreSQL is still starting up, {left} seconds until timeout")))
}
