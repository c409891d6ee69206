//! Invariants on an agent's changes to store keys, data and slots, and on the work that must be finished at the end of a run.

use std::time::Duration;

use dcs_core::Expect;
use serde_json::Value;

use super::Inner;
use super::exemption::Exemption;
use crate::Name;
use crate::model::consumer::CONSUMER;
use crate::model::data::{ControlState, Data};
use crate::scenario::Scenario;
use crate::scenario::changes::StoreKey;
use crate::scenario::trigger::Transition;

/// Whether `value`, the content of the `failover` key, is a pending request.
fn is_a_request(value: &[u8]) -> bool {
    serde_json::from_slice::<Value>(value).is_ok_and(|request| request.get("leader").or(request.get("member")).is_some())
}

impl Inner {
    /// Checks an agent's write. An empty `value` is a deletion. `leads` means that the agent last saw itself holding the lock.
    pub(crate) fn check_write(&mut self, node: Name, leads: bool, key: &str, value: &[u8], expect: Expect<'_>) {
        if key == crate::key("sync") {
            self.transition(Transition::SyncKeyWritten, node);
            // Any node with the new data completes a committed operation whose coordinator is gone.
            if !leads && self.servers[node].operation.replaced.is_none() {
                let is_deleted = Exemption::LockTampered.when(self.checker.tampered.contains(&StoreKey::Leader));
                self.report(is_deleted, format!("SAF10: {node} writes /sync without the lock"));
            }
            if matches!(expect, Expect::Any) {
                self.violation(format!("SAF10: {node} writes /sync whatever is there"));
            }
        }
        let request = self.store.get(key).and_then(|entry| serde_json::from_slice::<Value>(&entry.value).ok());
        // Another node can take the lock while the candidate's write is in flight.
        let was_unlocked = self.lock_owner().is_none() || self.now <= self.checker.lock_taken_at + Duration::from_secs(1);
        let is_conditional = matches!(expect, Expect::Revision(_));
        let withdraws = was_unlocked && request.is_some_and(|request| request["member"] == node) && is_conditional;
        // The client repeats a write whose response was lost. A later request would have another revision.
        let is_already_cleared = is_conditional && self.store.get(key).is_some_and(|entry| !is_a_request(&entry.value));
        if key == crate::key("failover") && !is_a_request(value) && !leads && !withdraws && !is_already_cleared {
            let exemption = self.lock_waiver().filter(|_| self.servers[node].is_writable(self.now));
            self.report(exemption, format!("SAF17: {node} clears a request without the lock"));
        }
    }

    /// Checks that a synchronous row ending at `end`, which `node` acknowledged, has the copies that strict mode requires.
    pub(crate) fn check_copies(&mut self, node: Name, row: u64, end: u64) {
        let process = self.servers[node].process.as_ref();
        let is_alone = process.is_some_and(|process| process.walsenders.values().all(|sender| sender.flushed < end));
        let own_site = self.checker.sites.iter().find(|nodes| nodes.contains(&node));
        let stays_in_site = own_site
            .zip(process)
            .is_some_and(|(site, process)| process.walsenders.iter().all(|(name, sender)| site.contains(name) || sender.flushed < end));
        if self.checker.strict && stays_in_site {
            self.violation(format!("SAF11: {node} acknowledges row {row}, which no other site has"));
        }
        if self.checker.strict && is_alone {
            self.violation(format!("SAF11: in strict mode {node} acknowledges row {row}, which nobody else has"));
        }
    }

    /// Checks that an agent removes or rewinds its data directory only on request, after divergence, or if the WAL that it needs is gone.
    pub(crate) fn check_removal(&mut self, node: Name) {
        // The control file of a crashed primary does not show where its WAL ends, so the primary counts as diverged.
        // An upgraded standby has a copy of the primary's control file until its first start.
        let has_an_end = |data: &Data| (data.control.state == ControlState::ShutDown && !data.standby) || data.control.minimum > 0;
        let server = &self.servers[node];
        let is_intact = server.data.as_ref().is_some_and(|data| !data.half_rewound && has_an_end(data));
        let is_stale = server.found_wal_missing && self.wanted["quorate"]["reinit_on_missing_wal"] == true;
        if server.data.is_some() && !server.found_diverged && !is_stale && !self.checker.reinitialized.contains_key(node) {
            self.report(
                Exemption::UnknownWalEnd.when(!is_intact),
                format!("SAF14: {node} discards its data unasked, and they have not diverged"),
            );
        }
    }

    /// Checks that the server that an agent starts or promotes has the cluster's system identifier.
    pub(crate) fn check_identity(&mut self, node: Name) {
        let stored = self.store.get(&crate::key("initialize")).and_then(|entry| String::from_utf8_lossy(&entry.value).parse::<u64>().ok());
        let own = self.servers[node].data.as_ref().map(|data| data.system_id);
        if own.zip(stored).is_some_and(|(own, stored)| own != stored) {
            self.report(self.lock_waiver(), format!("SAF16: {node} takes part with the data of another cluster"));
        }
    }

    /// Checks a slot drop. No history outlasts `member_slots_ttl`, so a node that may lead must keep the slots of all streaming members.
    pub(crate) fn check_slot_dropped(&mut self, node: Name, slot: &str) {
        let restores = self.servers.get(slot).is_some_and(|server| server.restores);
        let is_needed = slot != CONSUMER && slot != node && !restores && !self.checker.parked.contains(slot);
        // `/status` is where the cluster records absent members.
        let is_recorded =
            self.json("status").is_some_and(|status| status["retain_slots"].as_array().is_some_and(|names| names.contains(&slot.into())));
        let has_lost_record = self.checker.ever_tampered.contains(&StoreKey::Status) && !is_recorded;
        let exemption = Exemption::KeyTampered.when(self.checker.tampered.contains(&StoreKey::Status) || has_lost_record);
        if !self.checker.never_lead.contains(node) && is_needed {
            self.report(exemption, format!("SAF21: {node} drops the slot {slot}"));
        }
    }

    /// LIV7, LIV8: describes the work that is still pending in a healthy cluster, if there is any.
    pub(crate) fn pending_work(&self, scenario: &Scenario) -> Option<String> {
        if self.store.get(&crate::key("failover")).is_some_and(|entry| is_a_request(&entry.value)) {
            return Some("LIV8: a request is neither fulfilled nor cleared".to_owned());
        }
        if self.has_unfinished_operation() {
            return Some("LIV8: an operation is neither done nor rolled back".to_owned());
        }
        if !self.checker.synchronous || self.is_standby_cluster() {
            return None;
        }
        let leader = self.lock_owner()?;
        let is_eligible = |name: Name| {
            let is_direct = scenario.setup.upstream_of(name, &leader).is_some_and(|upstream| upstream == leader);
            let is_near = scenario.setup.site_of(name).is_some_and(|site| Some(site) == scenario.setup.site_of(&leader));
            name != leader && is_direct && !is_near && !scenario.setup.tags_of(name).nosync()
        };
        let eligible = || scenario.names().iter().filter(|name| is_eligible(name));
        let waited_for = (eligible().count() as u64).min(scenario.count.into());
        // A `nofailover` node is a voter only if there are too few other nodes.
        let voters = (eligible().filter(|name| !self.checker.never_lead.contains(*name)).count() as u64).max(waited_for);
        let goal = if self.is_quorum_mode() { (voters, voters - waited_for) } else { (waited_for, 0) };
        let sync = self.sync_key().unwrap_or_default();
        let state = (self.synchronous_standbys().len() as u64, sync.get("quorum").and_then(Value::as_u64).unwrap_or(0));
        (state != goal).then(|| format!("LIV7: /sync stays {sync}, and should have {} standbys and the quorum {}", goal.0, goal.1))
    }
}
