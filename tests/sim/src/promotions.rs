//! Who may be promoted, and what must not be lost by it.

use std::time::Duration;

use serde_json::Value;

use crate::Name;
use crate::checker::{Acknowledged, COMES_TO};
use crate::network::{Plane, Weather};
use crate::operators::StoreKey;
use crate::world::Inner;

/// After this time without a change everybody knows what there is to know.
const SETTLED: Duration = Duration::from_secs(5);
/// How long a request for a node of somebody's choice may be the reason for a promotion.
const NAMED: Duration = Duration::from_secs(60);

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
        if !self.checker.synchronous && !named {
            self.check_winner(node);
        }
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
            let open = self.network.is_open_both_ways(Plane::Peers, node, other.name)
                && self.network.weather(Plane::Peers, node) == Weather::default()
                && self.network.weather(Plane::Peers, other.name) == Weather::default();
            let calm = settled(process.accepting_since) && process.receiver.connection.is_none();
            let may_lead = !self.checker.never_lead.contains(other.name);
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
        let frontier = self.checker.frontier?;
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
        let outdated = has_just_come_to && self.lock_owner().is_some_and(|owner| owner != node);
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
