//! Who may be promoted, and what must not be lost by it.

use std::time::Duration;

use serde_json::Value;

use super::Inner;
use super::checker::{Acknowledged, COMES_TO};
use crate::Name;
use crate::model::data::{ControlState, Data};
use crate::model::network::{Plane, Weather};
use crate::scenario::changes::StoreKey;

/// After this time without a change everybody knows what there is to know.
const SETTLED: Duration = Duration::from_secs(5);
/// How long a request for a node of somebody's choice may be the reason for a promotion.
const NAMED: Duration = Duration::from_secs(60);
/// Just under the shortest `ttl` of any history. After a `ttl`, a switchover counts as a failover.
const SHORTEST_TTL: Duration = Duration::from_secs(19);

impl Inner {
    /// A client was told that its row is safe.
    pub fn check_acknowledgement(&mut self, node: Name, row: u64, end: u64) {
        let Some(data) = self.servers.get(node).and_then(|server| server.data.as_ref()) else { return };
        let Some(hash) = data.wal.hash_at(end) else { return };
        let sync = self.sync_key().filter(|sync| sync.get("leader").is_some_and(Value::is_string));
        let protected = self.checker.protects(node) && sync.is_some_and(|sync| !self.is_outvoted(node, &sync));
        let acknowledged = Acknowledged { row, end, hash, node, at: self.now, protected };
        self.checker.acknowledged.push(acknowledged);
        if protected {
            self.check_copies(node, row, end);
        }
        if protected && self.checker.frontier.is_none_or(|known| known.end < end) {
            self.checker.frontier = Some(acknowledged);
        }
    }

    /// Whether another node may have been elected already: the lock of `node` is gone, and nobody sees to it that its server stops
    /// taking writes. A voter that goes on acknowledging what such a primary writes cannot know.
    fn is_outvoted(&self, node: Name, sync: &Value) -> bool {
        let agent = self.checker.agents.get(node).copied().unwrap_or_default();
        let answered_for = (agent.runs && agent.responsible) || self.is_fenced(node) || self.lock_owner().as_deref() == Some(node);
        let answered_for = answered_for && (!self.checker.was_unstoppable.contains(node) || self.lock_owner().as_deref() == Some(node));
        !answered_for && (self.counts_votes() || sync.get("leader").is_none_or(|leader| leader != node))
    }

    /// An agent asks its server to become a primary.
    pub fn check_promotion_request(&mut self, node: Name) {
        self.check_identity(node);
        let owner = self.lock_owner();
        let agent = self.checker.agents.get(node).copied().unwrap_or_default();
        // One that was stopped between the answer of the store and this moment could not know better.
        let awake = agent.runs && self.now.saturating_sub(agent.since) > COMES_TO;
        if owner.as_deref() != Some(node) && awake && !self.checker.is_waived(self.now) {
            self.violation(format!("SAF3: {node} promotes although the lock is with {owner:?}"));
        }
        if self.checker.never_lead.contains(node) && !self.checker.chosen.contains(node) {
            self.violation(format!("SAF4: {node} promotes, and must never lead"));
        }
        // Whom an operator names need not be the best.
        let named = self.checker.requested_at.is_some_and(|at| self.now.saturating_sub(at) < NAMED);
        // The request fails if the server has crashed since the election.
        let runs = self.servers[node].process.is_some();
        if runs && !self.checker.synchronous && !named && self.now >= self.checker.stale_until {
            self.check_winner(node);
        }
    }

    /// SAF23: a primary that is shutting down for a switchover releases the lock only when another node has its last row.
    pub(crate) fn lossy_release(&self, node: Name) -> Option<String> {
        let request: Value = serde_json::from_slice(&self.store.get(&crate::key("failover"))?.value).ok()?;
        let (server, agent) = (&self.servers[node], self.checker.agents[node]);
        let shuts_down = server.process.is_some() && server.data.as_ref()?.control.state == ControlState::ShutDown;
        let last = self.checker.acknowledged.last().filter(|row| row.node == node)?;
        let has_it = |data: &Data| data.wal.hash_at(last.end) == Some(last.hash);
        let is_alone =
            self.servers.values().filter(|other| other.name != node).all(|other| other.data.as_ref().is_some_and(|data| !has_it(data)));
        let steps_down = request["leader"] == node && shuts_down && !agent.ends && !self.checker.is_waived(self.now);
        (steps_down && is_alone).then(|| format!("SAF23: {node} releases the lock in a switchover, and no other node has row {}", last.row))
    }

    /// SAF24: `node` has taken the lock. It is not a primary of an abandoned timeline, and no primary was there for it to see.
    pub(crate) fn check_acquisition(&self, node: Name) -> Option<String> {
        let named = self.checker.requested_at.is_some_and(|at| self.now.saturating_sub(at) < NAMED);
        let agent = self.checker.agents.get(node).filter(|agent| agent.runs && !agent.sees.paused && !self.checker.paused)?;
        // An agent that was frozen, or whose request was delayed, acts on what it saw earlier.
        let settled = |at: Duration| self.now.saturating_sub(at) > SETTLED;
        let calm = |plane, node| self.network.weather(plane, node) == Weather::default();
        if named || !settled(agent.since) || !settled(self.network.changed_at) || !calm(Plane::Store, node) || self.checker.blind {
            return None;
        }
        let server = &self.servers[node];
        if server.is_writable(self.now) {
            let history: Value = serde_json::from_slice(&self.store.get(&crate::key("history"))?.value).ok()?;
            let ended = history.as_array()?.last()?[0].as_u64()?;
            let abandoned = u64::from(server.data.as_ref()?.wal.timeline) <= ended;
            return abandoned.then(|| format!("SAF24: {node} takes the lock as the primary of an abandoned timeline"));
        }
        let primary = self.servers.values().find(|other| {
            let agent = self.checker.agents.get(other.name).copied().unwrap_or_default();
            let answers = other.process.as_ref().is_some_and(|process| process.answers() && settled(process.accepting_since));
            let reachable = self.network.is_open_both_ways(Plane::Peers, node, other.name)
                && calm(Plane::Peers, node)
                && calm(Plane::Peers, other.name);
            let is_member = self.store.get(&crate::key(&format!("members/{}", other.name))).is_some()
                && !self.checker.tampered.contains(&StoreKey::Members);
            other.is_writable(self.now) && answers && agent.decides && settled(agent.since) && reachable && is_member
        })?;
        Some(format!("SAF24: {node} takes the lock although {} answers as a primary", primary.name))
    }

    /// SAF23: the node that takes the lock from a leader that has shut down for a switchover has all of that leader's rows.
    pub(crate) fn check_handover(&mut self, former: Option<Name>, next: Option<Name>) -> Option<String> {
        let stored = |name: &str| self.store.get(&crate::key(name)).and_then(|entry| serde_json::from_slice::<Value>(&entry.value).ok());
        let (request, status) = (stored("failover"), stored("status"));
        if let Some(former) = former {
            // The others go by the final position in `/status`.
            let told = |data: &Data| status.as_ref().is_some_and(|status| status["optime"] == data.control.checkpoint);
            let clean = self.servers[former].data.as_ref().is_some_and(|data| data.control.state == ControlState::ShutDown && told(data));
            self.checker.stepped_down = clean.then_some((former, self.now));
        }
        let (next, (former, at)) = (next?, self.checker.stepped_down.take()?);
        let is_member = self.store.get(&crate::key(&format!("members/{former}"))).is_some();
        let switches_over = is_member && request.is_some_and(|request| request["leader"] == former);
        let excused = self.checker.is_waived(self.now) || self.checker.tampered.contains(&StoreKey::Status);
        if excused || !switches_over || self.now.saturating_sub(at) > SHORTEST_TTL {
            return None;
        }
        let last = self.checker.acknowledged.last().filter(|row| row.node == former)?;
        let has_it = self.servers[next].data.as_ref().is_none_or(|data| data.wal.hash_at(last.end) == Some(last.hash));
        (!has_it).then(|| format!("SAF23: {next} takes over from {former} in a switchover without row {}", last.row))
    }

    /// SAF5, SAF6: of those who could be promoted as well, nobody is further; and it is not too far behind.
    fn check_winner(&mut self, node: Name) {
        let Some(winner) = self.servers.get(node).and_then(|server| server.data.as_ref()).map(|data| data.wal.clone()) else { return };
        let status = self.store.get(&crate::key("status")).map(|entry| entry.value).unwrap_or_default();
        let status = serde_json::from_slice::<Value>(&status).unwrap_or_default();
        let last = status.get("optime").and_then(Value::as_u64).unwrap_or(0);
        if last.saturating_sub(winner.end()) > self.checker.maximum_lag {
            self.violation(format!("SAF5: {node} is promoted at {}, and the leader was at {last}", winner.end()));
        }
        let settled = |at: Duration| self.now.saturating_sub(at) > SETTLED;
        if !settled(self.network.changed_at) || !settled(self.checker.last_writable) {
            return;
        }
        let ahead = self.servers.values().find(|other| {
            let (Some(data), Some(process)) = (&other.data, &other.process) else { return false };
            let agent = self.checker.agents.get(other.name).copied().unwrap_or_default();
            let here = agent.runs && agent.decides && settled(agent.since) && process.answers() && !other.frozen;
            // A hanging HA loop renews no member key, so the others cannot know the node.
            let here = here && (!other.hangs || self.store.get(&crate::key(&format!("members/{}", other.name))).is_some());
            let open = self.network.is_open_both_ways(Plane::Peers, node, other.name)
                && self.network.weather(Plane::Peers, node) == Weather::default()
                && self.network.weather(Plane::Peers, other.name) == Weather::default();
            let calm = settled(process.accepting_since)
                && !process.replays_own_log
                && !other.replays_slowly
                && self.now >= other.disk_stalls_until
                && process.receiver.connection.is_none();
            let failsafe = self.store.get(&crate::key("failsafe")).and_then(|entry| serde_json::from_slice::<Value>(&entry.value).ok());
            let may_lead = !self.checker.never_lead.contains(other.name) && failsafe.is_none_or(|map| map.get(other.name).is_some());
            let may_lead = may_lead && !(agent.sees.withdrawn && self.checker.liveness.has_led(other.name, self.now));
            // It accepts no connections, so LIV11 would require it to hand the lock over.
            let may_lead = may_lead && !(agent.sees.withdrawn && process.deaf);
            // SAF20 forbids it to lead.
            let may_lead = may_lead && !(agent.sees.watchdog_failed && self.fencing.get(other.name).is_some_and(|it| it.device.broken));
            // Nobody can ask a node whose address somebody has taken out of the store.
            let is_known = !self.checker.tampered.contains(&StoreKey::Members)
                || self.store.get(&crate::key(&format!("members/{}", other.name))).is_some();
            may_lead && is_known && here && open && calm && data.wal.timeline == winner.timeline && data.wal.end() > winner.end()
        });
        if let Some(other) = ahead {
            let what = format!("SAF6: {node} is promoted at {}, and {} is reachable and has more", winner.end(), other.name);
            self.violation(what);
        }
    }

    /// SAF9: whoever may win by what `/sync` says now has every row that was acknowledged, or somebody it must ask has.
    pub(crate) fn unsafe_sync_key(&mut self) -> Option<String> {
        let frontier = self.checker.frontier.filter(|_| self.now >= self.checker.stale_until)?;
        let look = (self.store.revision(), frontier.end);
        if std::mem::replace(&mut self.checker.looked, look) == look {
            return None;
        }
        let sync = self.sync_key()?;
        let leader = crate::name_of(sync.get("leader")?.as_str()?)?;
        let voters = self.synchronous_standbys();
        // Without data there is nothing to win with, and with a marked copy a node counts as not listed.
        let lacks = |name: &Name| {
            let data = self.servers.get(name).and_then(|server| server.data.as_ref()).filter(|data| !data.copied);
            data.is_some_and(|data| data.wal.flushed < frontier.end || data.wal.hash_at(frontier.end) != Some(frontier.hash))
        };
        let without: Vec<Name> = voters.iter().copied().filter(lacks).collect();
        let quorum = sync.get("quorum").and_then(Value::as_u64).unwrap_or(0);
        let row = frontier.row;
        if lacks(&leader) {
            return Some(format!("SAF9: /sync says that {leader} may win alone, and it does not have row {row}"));
        }
        (without.len() as u64 > quorum)
            .then(|| format!("SAF9: /sync says {voters:?} with quorum {quorum}, and {without:?} do not have row {row}"))
    }

    /// A server has become a primary.
    pub fn check_promotion(&mut self, node: Name, timeline: u32) {
        self.checker.promotions.push((self.now, node, timeline));
        // People may promote whom they like, and what they asked for may be done late. A machine that went to sleep in the middle of its own
        // promotion ends it when it wakes, with the lock long gone: whether anybody is misled by that, SAF1 and SAF2 say.
        let agent = self.checker.agents.get(node).copied().unwrap_or_default();
        let has_just_come_to = self.now.saturating_sub(agent.since) <= COMES_TO;
        // Nor can anything stop a requested promotion on a node without an agent, a guard or a watchdog.
        let is_unattended = !agent.runs && !self.is_fenced(node);
        let outdated = (has_just_come_to || is_unattended) && self.lock_owner().is_none_or(|owner| owner != node);
        let lost = if self.checker.made_by_hand.contains(node) || outdated { Vec::new() } else { self.lost_on(node) };
        if let Some(first) = lost.first() {
            self.violation(format!(
                "SAF7/8: {node} was promoted without {} rows that were acknowledged in synchronous mode, first row {} by {} at {:.3}",
                lost.len(),
                first.row,
                first.node,
                first.at.as_secs_f64()
            ));
        }
    }

    /// The rows that must have survived and are not in the log of `node`.
    pub fn lost_on(&self, node: Name) -> Vec<Acknowledged> {
        let Some(data) = self.servers.get(node).and_then(|server| server.data.as_ref()) else { return Vec::new() };
        let protected = self.checker.acknowledged.iter().filter(|row| row.protected);
        protected.filter(|row| data.wal.hash_at(row.end) != Some(row.hash)).copied().collect()
    }
}
