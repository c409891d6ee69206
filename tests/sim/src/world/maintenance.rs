//! SAF18: what an agent may do in maintenance mode.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Inner;
use super::exemption::Exemption;
use crate::Name;

/// How long an action may continue if it was started or requested before maintenance mode.
const IN_FLIGHT_LIMIT: Duration = Duration::from_secs(90);

const FAST_STOP: &str = "stops (Fast)";
const IMMEDIATE_STOP: &str = "stops (Immediate)";
const START: &str = "starts as a standby";

/// The nodes whose agents are meant to act, in maintenance mode too.
#[derive(Debug, Default)]
pub(crate) struct Maintenance {
    /// A requested restart is under way.
    pub(crate) restarting: BTreeSet<Name>,
    /// Primaries that took the lock although a later leader had been promoted, until they start as standbys.
    pub(crate) outdated_leaders: BTreeSet<Name>,
    /// Diverged standbys that their agents have stopped, until they start again.
    repairing: BTreeSet<Name>,
}

impl Inner {
    /// Checks that maintenance mode allows an agent to start, stop or promote its server, or to drop slots.
    pub(crate) fn check_act(&mut self, node: Name, action: &str) {
        let is_intended = self.follow_repair(node, action) | self.follow_demotion(node, action);
        let Some(since) = self.checker.agents.get(node).and_then(|agent| agent.paused_since).filter(|_| self.checker.paused) else {
            return;
        };
        let request = self.json("failover").unwrap_or_default();
        if is_intended || (request["member"] == node && action == "requests its promotion") {
            return;
        }
        // The preparation of a planned stop has no time limit.
        if action == FAST_STOP && (self.checker.maintenance.restarting.contains(node) || request["leader"] == node) {
            self.checker.requested_at = Some(self.now);
            return;
        }
        let is_recent = |at: Duration| self.now.saturating_sub(at) <= IN_FLIGHT_LIMIT;
        let is_in_flight = is_recent(since.max(self.checker.paused_at)) || self.checker.requested_at.is_some_and(is_recent);
        self.report(Exemption::ActionUnderWay.when(is_in_flight), format!("SAF18: in maintenance mode, and unasked, {node} {action}"));
    }

    /// Whether `action` is part of the repair of a diverged standby, which goes on in maintenance mode as under Patroni.
    fn follow_repair(&mut self, node: Name, action: &str) -> bool {
        let server = &self.servers[node];
        if action == START {
            let is_rewound = server.found_diverged && server.built;
            return self.checker.maintenance.repairing.remove(node) || is_rewound;
        }
        let Some(data) = server.data.as_ref().filter(|data| data.standby && action == FAST_STOP) else { return false };
        let leaders = self.lock_owner().and_then(|owner| self.wal_of(crate::name_of(&owner)?));
        // A torn read looks like a divergence until the agent has stopped the server and compared again.
        let has_diverged = server.found_diverged || server.had_torn_read || leaders.is_some_and(|leaders| !data.wal.agrees_with(leaders));
        if has_diverged {
            self.checker.maintenance.repairing.insert(node);
        }
        has_diverged
    }

    /// Whether `action` demotes a primary that has taken the lock after it missed a failover.
    fn follow_demotion(&mut self, node: Name, action: &str) -> bool {
        match action {
            IMMEDIATE_STOP => self.checker.maintenance.outdated_leaders.contains(node),
            START => self.checker.maintenance.outdated_leaders.remove(node),
            _ => false,
        }
    }
}
