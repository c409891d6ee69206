//! The invariants for upgrades, restores and other planned stops.
//!
//! The simulation does not model `pg_upgrade`, `--keep` or `--go-back`.

use ha_engine::admin::{Operation, Phase, Request};

use super::Inner;
use super::exemption::Exemption;
use crate::Name;
use crate::model::data::{ControlState, OLD_MAJOR};
use crate::scenario::trigger::Transition;

impl Inner {
    fn phase(&self) -> Option<Phase> {
        self.checker.operation.as_ref().map(|operation| operation.phase)
    }

    pub(crate) fn ready_operation(&self) -> Option<u64> {
        self.checker.operation.as_ref().filter(|operation| operation.phase == Phase::Ready).map(|operation| operation.id)
    }

    pub(crate) fn has_unfinished_operation(&self) -> bool {
        self.phase().is_some_and(|phase| !phase.has_ended())
    }

    /// Whether an operation has suspended the elections.
    pub(crate) fn is_cutting_over(&self) -> bool {
        self.phase().is_some_and(|phase| (Phase::Stopping..=Phase::Committed).contains(&phase))
    }

    /// Whether the data directory of `node` holds the result of an operation that has not been committed.
    pub(crate) fn has_uncommitted_data(&self, node: Name) -> bool {
        let is_committed = self.phase().is_some_and(|phase| (Phase::Committed..=Phase::Done).contains(&phase));
        self.servers[node].operation.replaced.is_some() && !is_committed
    }

    /// Updates the checker when the stored operation enters a new phase.
    pub(crate) fn follow_operation(&mut self) {
        let revision = self.store.revision();
        if std::mem::replace(&mut self.checker.operation_read_at, revision) == revision {
            return;
        }
        let Some(mut record) = self.json("operation").filter(|record| !record["operation"].is_null()) else { return };
        let operation: Operation = serde_json::from_value(record["operation"].take()).expect("only agents write this key");
        if self.phase() == Some(operation.phase) {
            return;
        }
        let coordinator = crate::name_of(&operation.coordinator).expect("the coordinator is a member");
        self.trace.note(self.now, "store", &operation.to_string());
        self.transition(Transition::Operation(operation.phase), coordinator);
        if operation.phase == Phase::Committed {
            self.checker.parked = self.servers.keys().copied().filter(|name| record["cutover"]["fates"][name] != "installed").collect();
        }
        match (operation.phase, &operation.request) {
            (Phase::Committed, Request::Restore { .. }) => self.discard_rows_missing_on(coordinator),
            (Phase::Committed, _) => self.checker.upgraded_row = self.checker.leaders_rows.last().copied(),
            _ => {}
        }
        self.checker.operation = Some(operation);
    }

    /// Forgets the rows that `node` lacks, because a restore deliberately discards the rows after its target.
    fn discard_rows_missing_on(&mut self, node: Name) {
        let Some(data) = &self.servers[node].data else { return };
        self.checker.acknowledged.retain(|row| row.is_in(&data.wal));
        self.checker.leaders_rows.retain(|row| row.is_in(&data.wal));
        self.checker.frontier = self.checker.acknowledged.iter().copied().rfind(|row| row.is_protected());
    }

    /// Checks SAF25 and SAF26 after an agent has launched its server.
    pub(crate) fn check_start(&mut self, node: Name) {
        let awaits_outcome = self.is_cutting_over() && self.phase() != Some(Phase::Stopping);
        if awaits_outcome || self.has_uncommitted_data(node) {
            self.violation(format!("SAF25: {node} starts between the stop and the outcome of an operation"));
        }
        let upgraded = self.servers[node].data.as_ref().filter(|data| data.major > OLD_MAJOR);
        if let (Some(data), Some(last)) = (upgraded, self.checker.upgraded_row)
            && !last.is_in(&data.wal)
        {
            self.violation(format!("SAF26: {node} starts on the new version without row {}", last.row));
        }
        self.checker.stopped_leader.take_if(|leader| *leader == node);
        self.checker.parked.remove(node);
    }

    /// Records that an agent begins a planned stop of its server.
    pub(crate) fn note_planned_stop(&mut self, node: Name) {
        if self.lock_owner().as_deref() == Some(node) && self.servers[node].is_writable(self.now) && !self.is_standby_cluster() {
            self.checker.stopped_leader = Some(node);
        }
    }

    /// Otherwise a new agent cannot tell that its node was the last primary.
    fn is_on_last_published_timeline(&self, node: Name) -> bool {
        let timeline = |name: Name| self.wal_of(name).map(|wal| wal.timeline);
        let last_line = self.json("history").and_then(|history| history.as_array()?.last().cloned());
        let parent = self.wal_of(node).and_then(|wal| wal.history.last()).map(|(parent, _)| u64::from(*parent));
        let is_published = last_line.and_then(|line| line[0].as_u64()).filter(|parent| *parent > 0) == parent;
        is_published && self.checker.agents.keys().all(|other| timeline(other) <= timeline(node))
    }

    fn is_rollback_announced(&self) -> bool {
        let is_in_key = |node: Name| self.json(&format!("members/{node}")).is_some_and(|key| key["tags"]["store_rollback"] == true);
        self.checker.agents.iter().any(|(node, agent)| agent.view.announces_rollback || is_in_key(node))
    }

    /// Checks SAF27 before an agent starts its server in recovery, which empties the unlogged tables of a primary.
    pub(crate) fn check_start_in_recovery(&mut self, node: Name) {
        let is_clean = self.servers[node].data.as_ref().is_some_and(|data| data.control.state == ControlState::ShutDown);
        let has_lease = !self.checker.agents[node].view.lease_left.is_zero();
        if self.checker.stopped_leader != Some(node) || !is_clean || !has_lease || !self.is_on_last_published_timeline(node) {
            return;
        }
        // SAF20 forbids a start as the primary.
        if self.checker.watchdog_required && self.fencing.get(node).is_some_and(|fencing| fencing.device.broken) {
            return;
        }
        let exemption = self
            .lock_waiver()
            .or(self.stale_store())
            .or(Exemption::OpenRollback.when(self.is_rollback_announced()))
            .or(Exemption::KeyTampered.when(!self.checker.tampered.is_empty()));
        self.report(exemption, format!("SAF27: {node} starts in recovery, although it stopped cleanly and has kept its lease"));
    }
}
