//! SAF23: a switchover whose former primary stays healthy loses no row, however long it takes.

use std::time::Duration;

use super::exemption::Exemption;
use super::{Inner, StoreMode};
use crate::model::data::ControlState;
use crate::model::network::Plane;
use crate::model::server::Process;
use crate::scenario::changes::StoreKey;
use crate::{Name, STORE};

/// How long an asynchronous election waits for the last leader.
const WAIT_FOR_LAST_LEADER: Duration = Duration::from_secs(10);
/// Allows for clock drift.
const SLACK: Duration = Duration::from_millis(200);

/// A switchover, from the release of the lock until a lock holder accepts writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Handover {
    former: Name,
    /// The time until which the other members wait even for a failed former primary, provided that it is still a member.
    awaited_until: Duration,
    has_failed: bool,
    /// Whether a node has taken the lock since.
    has_had_successor: bool,
    /// When the lock last became free.
    freed_at: Duration,
    /// The reason why the latest lock holder may lack rows.
    exemption: Option<Exemption>,
}

impl Inner {
    fn is_asked_to_switch_over(&self, node: Name) -> bool {
        self.json("failover").is_some_and(|request| request["leader"] == node)
    }

    /// Checks that a primary shutting down for a switchover releases the lock only when another node has its last row.
    pub(crate) fn lossy_release(&self, node: Name) -> Option<String> {
        let server = &self.servers[node];
        let shuts_down = server.process.is_some() && server.data.as_ref()?.control.state == ControlState::ShutDown;
        let last = self.checker.leaders_rows.last().filter(|row| row.node == node)?;
        let mut others = self.servers.keys().filter(|other| **other != node);
        let is_alone = others.all(|other| self.wal_of(other).is_some_and(|wal| !last.is_in(wal)));
        let exemption = Exemption::PrimaryFailed.when(self.checker.agents[node].ends).or(self.lock_waiver());
        (self.is_asked_to_switch_over(node) && shuts_down && is_alone && self.checker.used.unless(exemption))
            .then(|| format!("SAF23: {node} releases the lock in a switchover, and no other node has row {}", last.row))
    }

    /// Starts tracking a handover if `former` has lost the lock during a switchover.
    pub(crate) fn begin_handover(&mut self, former: Name) {
        let has_led = self.checker.last_leader.is_some_and(|(leader, _)| leader == former);
        let Some(data) = self.servers[former].data.as_ref().filter(|_| has_led && self.is_asked_to_switch_over(former)) else { return };
        let is_clean = data.control.state == ControlState::ShutDown;
        // The other members rely on the final position in `/status`.
        let has_published = is_clean && self.json("status").is_some_and(|status| status["optime"] == data.control.checkpoint);
        // A member key that has expired with the lock makes this a failover.
        let wait = if has_published && self.is_member(former) {
            self.checker.shortest_ttl.saturating_sub(Duration::from_secs(1))
        } else {
            Duration::ZERO
        };
        self.checker.handover = Some(Handover {
            former,
            awaited_until: self.now + wait,
            has_failed: !is_clean,
            has_had_successor: false,
            freed_at: self.now,
            exemption: None,
        });
    }

    /// Tracks a switchover through one step, in which `winner` acquired the lock and `leader` held it and accepted writes.
    pub(crate) fn check_handover(&mut self, winner: Option<Name>, leader: Option<Name>) -> Option<String> {
        let mut handover = self.checker.handover.take()?;
        let former = handover.former;
        handover.has_failed |= !self.could_lead_again(former);
        if let Some(winner) = winner {
            let is_awaited = self.now < handover.awaited_until && self.is_member(former) && self.is_asked_to_switch_over(former);
            let is_tampered = [StoreKey::Status, StoreKey::Members].iter().any(|key| self.checker.tampered.contains(key));
            let is_up = self.servers[former].process.as_ref().is_some_and(Process::accepts_queries);
            let has_waited = self.now + SLACK >= handover.freed_at + WAIT_FOR_LAST_LEADER.min(self.checker.shortest_ttl);
            handover.exemption = Exemption::PrimaryFailed
                .when(handover.has_failed && (!is_awaited || self.checker.paused))
                .or(Exemption::SuccessorFailed.when(handover.has_had_successor && !is_up && has_waited))
                .or(Exemption::NamedCandidate.when(self.is_failover_candidate(winner)))
                .or(Exemption::KeyTampered.when(is_tampered));
        }
        handover.has_had_successor |= winner.is_some();
        if self.lock_owner().is_some() {
            handover.freed_at = self.now;
        }
        let Some(leader) = leader else {
            self.checker.handover = Some(handover);
            return None;
        };
        let row = self.first_missing_row(leader)?.row;
        let exemption = handover.exemption.or(Exemption::ManualPromotion.when(self.is_operators_choice(leader)));
        self.checker.used.unless(exemption).then(|| format!("SAF23: {leader} takes over from {former} in a switchover without row {row}"))
    }

    /// Whether no fault prevents `node` from reacquiring the lock.
    fn could_lead_again(&self, node: Name) -> bool {
        let (server, agent) = (&self.servers[node], self.checker.agents[node]);
        let has_store = self.store_mode == StoreMode::Up && self.network.is_reliable(Plane::Store, node, STORE);
        let starts = !(server.fails_to_start || server.starts_slowly || server.replays_slowly) && server.data.is_some();
        let hangs = server.hangs || server.is_halted() || server.process.as_ref().is_some_and(|process| process.postmaster_hung);
        let is_impaired = self.now < server.disk_stalls_until || server.faults.any() || server.unstoppable || agent.view.watchdog_failed;
        agent.decides && !agent.ends && has_store && starts && !hangs && !is_impaired
    }
}
