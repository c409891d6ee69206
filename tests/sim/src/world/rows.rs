//! Tracks the rows that were acknowledged to clients, and which of them must survive.
//!
//! A row is identified by a hash of all WAL up to it, so neither timeline IDs nor positions can make a fork look complete.

use std::time::Duration;

use serde_json::Value;

use super::Inner;
use super::exemption::Exemption;
use crate::Name;
use crate::event::Event;
use crate::model::server::Server;
use crate::model::wal::Wal;

/// A row that was acknowledged to a client.
#[derive(Clone, Copy, Debug)]
pub struct Acknowledged {
    pub row: u64,
    pub end: u64,
    pub hash: u64,
    pub node: Name,
    pub at: Duration,
    /// The row was acknowledged in a synchronous mode.
    pub synchronous: bool,
    /// The reason why the row may be lost even though it is synchronous.
    pub exemption: Option<Exemption>,
}

impl Acknowledged {
    /// Whether the row must survive every failover.
    pub(crate) fn is_protected(&self) -> bool {
        self.synchronous && self.exemption.is_none()
    }

    pub(crate) fn is_in(&self, wal: &Wal) -> bool {
        wal.hash_at(self.end) == Some(self.hash)
    }
}

impl Inner {
    pub(crate) fn wal_of(&self, node: Name) -> Option<&Wal> {
        Some(&self.servers.get(node)?.data.as_ref()?.wal)
    }

    /// Records and checks a row that `node` has acknowledged to a client.
    pub(crate) fn check_acknowledgement(&mut self, node: Name, row: u64, end: u64) {
        let Some(hash) = self.wal_of(node).and_then(|wal| wal.hash_at(end)) else { return };
        let synchronous = self.checker.synchronous && node != crate::REMOTE;
        let exemption = if synchronous { self.exemption_of_rows(node) } else { None };
        let acknowledged = Acknowledged { row, end, hash, node, at: self.now, synchronous, exemption };
        if self.checker.acknowledged.last().is_none_or(|last| last.node != node || last.at + Duration::from_secs(2) < self.now) {
            self.record(Event::Commits(node));
        }
        self.checker.acknowledged.push(acknowledged);
        if !self.checker.is_superseded && self.checker.last_leader == self.wal_of(node).map(|wal| (node, wal.timeline)) {
            self.checker.leaders_rows.push(acknowledged);
        }
        let process = self.servers[node].process.as_ref().map(|process| process.id);
        if process.is_some_and(|id| self.checker.promoted_late.get(node) == Some(&id)) {
            self.violation(format!("SAF28: {node} acknowledges row {row}, and its promotion has completed without the lock"));
        }
        if acknowledged.is_protected() {
            if let Some(lost) = self.checker.frontier.filter(|known| self.wal_of(node).is_some_and(|wal| !known.is_in(wal))) {
                self.violation(format!("SAF7/8: {node} acknowledges row {row} without row {} by {}", lost.row, lost.node));
            }
            self.check_copies(node, row, end);
            if self.checker.frontier.is_none_or(|known| known.end < end) {
                self.checker.frontier = Some(acknowledged);
            }
        }
    }

    /// Returns the reason why the current synchronous commits of `node` may be lost, if there is one.
    fn exemption_of_rows(&self, node: Name) -> Option<Exemption> {
        let Some(sync) = self.sync_key().filter(|sync| sync.get("leader").is_some_and(Value::is_string)) else {
            return Some(Exemption::NotSynchronous);
        };
        // A voter that has elected another node keeps acknowledging the WAL that a primary without the lock sends.
        // In maintenance mode another primary may have had the lock, and have a write of `/sync` in flight.
        let may_be_replaced = self.is_quorum_mode() || sync["leader"] != node || self.checker.paused;
        let may_be_outvoted = self.lock_owner().as_deref() != Some(node) && may_be_replaced;
        Exemption::BlindRollback
            .when(self.checker.blind)
            .or(Exemption::ManualPromotion.when(self.checker.manually_promoted.contains(node)))
            .or(self.fencing_exemption(node).filter(|_| may_be_outvoted))
            .or_else(|| self.colliding_timeline(node))
    }

    /// Applies while another node is on the timeline ID that a manual promotion has given to `node`, with other WAL.
    fn colliding_timeline(&self, node: Name) -> Option<Exemption> {
        let timeline = |node: Name| self.wal_of(node).map(|wal| wal.timeline);
        self.servers.keys().filter(|other| timeline(other) == timeline(node)).find_map(|other| self.reused_timeline(node, other))
    }

    /// Exempts the rows that `node` lacks from the durability checks.
    pub(crate) fn exempt_rows_missing_on(&mut self, node: Name, exemption: Exemption) {
        if let Some(data) = &self.servers[node].data {
            self.checker.exempt_rows(exemption, |row| !row.is_in(&data.wal));
        }
    }

    /// Returns the acknowledged rows that `node` lacks.
    pub(crate) fn missing_on(&self, node: Name) -> impl Iterator<Item = Acknowledged> {
        let wal = self.wal_of(node);
        self.checker.acknowledged.iter().copied().filter(move |row| wal.is_some_and(|wal| !row.is_in(wal)))
    }

    /// Returns the rows that had to survive and that `node` lacks.
    pub(crate) fn lost_on(&self, node: Name) -> Vec<Acknowledged> {
        self.missing_on(node).filter(|row| row.synchronous && self.checker.used.unless(row.exemption)).collect()
    }

    /// Returns the oldest row in the last leader's history that `node` lacks.
    pub(crate) fn first_missing_row(&self, node: Name) -> Option<Acknowledged> {
        let wal = self.wal_of(node)?;
        self.checker.leaders_rows.iter().copied().find(|row| !row.is_in(wal))
    }

    /// Records that `node` holds the lock and accepts writes. A new leader's history becomes the reference for checking elections.
    pub(crate) fn note_leader(&mut self, node: Name) {
        let Some(Server { data: Some(data), process: Some(process), .. }) = self.servers.get_mut(node).map(Box::as_mut) else { return };
        let (checker, leader) = (&mut self.checker, (node, data.wal.timeline));
        checker.elected.take_if(|elected| *elected != node);
        let was_superseded = std::mem::take(&mut checker.is_superseded);
        if checker.last_leader.replace(leader) != Some(leader) || was_superseded {
            // Clients start writing to a primary that was promoted by mistake once it leads.
            process.next_write = process.next_write.min(self.now + Duration::from_secs(1));
            checker.leaders_rows = checker.acknowledged.iter().copied().filter(|row| row.is_in(&data.wal)).collect();
        }
    }

    /// SAF9: every node that `/sync` allows to win has all acknowledged rows, or must consult a node that has them.
    pub(crate) fn unsafe_sync_key(&mut self) -> Option<String> {
        let frontier = self.checker.frontier?;
        let inputs = (self.store.revision(), frontier.end);
        if std::mem::replace(&mut self.checker.sync_checked_at, inputs) == inputs {
            return None;
        }
        let sync = self.sync_key()?;
        let leader = crate::name_of(sync.get("leader")?.as_str()?)?;
        let voters = self.synchronous_standbys();
        // A node without data cannot win, and a node with an unclaimed clone counts as not listed.
        let lacks = |name: &Name| {
            let server = &self.servers[name];
            // A node reverses an uncommitted swap of its data directory before it stands in an election.
            let data = if self.has_uncommitted_data(name) { &server.operation.replaced } else { &server.data };
            let data = data.as_ref().filter(|data| !data.copied);
            data.is_some_and(|data| data.wal.flushed < frontier.end || !frontier.is_in(&data.wal))
        };
        let without: Vec<Name> = voters.iter().copied().filter(lacks).collect();
        let quorum = sync.get("quorum").and_then(Value::as_u64).unwrap_or(0);
        let row = frontier.row;
        let found = if lacks(&leader) {
            format!("SAF9: /sync says that {leader} may win alone, and it does not have row {row}")
        } else if without.len() as u64 > quorum {
            format!("SAF9: /sync says {voters:?} with quorum {quorum}, and {without:?} do not have row {row}")
        } else {
            return None;
        };
        self.checker.used.unless(self.stale_store()).then_some(found)
    }
}
