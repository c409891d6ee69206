//! Operator actions: configuration changes, tampering with the store, and manual promotions and stops.

use std::time::Duration;

use dcs_core::codec::parse_schedule;
use dcs_core::model::{FailoverRequest, MemberName};
use dcs_core::{Deadline, Expect};
use ha_engine::ports::StopMode;
use serde_json::{Map, Value, json};

use super::Simulation;
use crate::model::server::Phase;
use crate::scenario::changes::{Change, StoreKey};
use crate::scenario::faults::{Target, TestWrites};
use crate::world::Inner;
use crate::world::exemption::Exemption;
use crate::{Name, REMOTE};

/// The invalid value that an operator writes to a key by mistake.
const GARBAGE: &[u8] = b"{\"oops";
/// How long agents may act on an outdated lock after an operator has tampered with it: the longest possible lease.
const LONGEST_LEASE: Duration = Duration::from_secs(65);
/// The size of [`TestWrites::Bulk`] in bytes: more than a leader writes in any history.
pub(super) const BULK_LOAD: u64 = 4 << 20;

impl Inner {
    /// Applies `patch` as `PATCH /config` does. A null value removes a setting.
    pub(crate) fn configure(&mut self, patch: Map<String, Value>) {
        for (name, value) in patch {
            match value {
                Value::Null => drop(self.wanted.remove(&name)),
                Value::Object(section) => {
                    section.into_iter().for_each(|(key, value)| self.wanted.entry(&name).or_insert(json!({}))[key] = value)
                }
                value => drop(self.wanted.insert(name, value)),
            }
        }
        self.write_config();
        let ttl = self.wanted.get("ttl").and_then(Value::as_u64).map_or(Duration::MAX, Duration::from_secs);
        self.checker.shortest_ttl = self.checker.shortest_ttl.min(ttl);
        self.checker.strict &= self.wanted.get("synchronous_mode_strict") == Some(&json!(true));
        let synchronous = self.wanted.get("synchronous_mode").is_some_and(|mode| *mode != json!(false));
        if std::mem::replace(&mut self.checker.synchronous, synchronous) != synchronous {
            // Once commits stop waiting for standbys, earlier synchronous commits may be lost too.
            self.checker.exempt_rows(Exemption::NotSynchronous, |_| true);
        }
    }

    /// Whether this is a standby cluster.
    pub(crate) fn is_standby_cluster(&self) -> bool {
        self.wanted.contains_key("standby_cluster")
    }

    /// Whether quorum mode is configured.
    pub(crate) fn is_quorum_mode(&self) -> bool {
        self.wanted.get("synchronous_mode").is_some_and(|mode| mode == "quorum")
    }

    fn write_config(&mut self) {
        let text = Value::Object(self.wanted.clone()).to_string();
        self.change_store(|state, _| drop(state.put(&crate::key("config"), text.as_bytes(), Expect::Any)));
    }

    /// Records that an operator tampered with `key`, and waives the invariants that the engine can no longer guarantee.
    fn note_tampering(&mut self, key: StoreKey) {
        self.checker.tamper_with(key, self.now);
        match key {
            StoreKey::Leader => self.checker.waive(Exemption::LockTampered, self.now, LONGEST_LEASE),
            StoreKey::Sync => self.checker.exempt_rows(Exemption::SyncKeyDeleted, |_| true),
            _ => {}
        }
    }

    fn delete_key(&mut self, key: StoreKey) {
        // An empty node would bootstrap a new cluster.
        if key == StoreKey::Initialize && self.servers.values().any(|server| server.data.is_none()) {
            return;
        }
        self.note_tampering(key);
        self.change_store(|state, _| state.delete_prefix(&crate::key(key.name())));
    }

    fn damage_key(&mut self, key: StoreKey) {
        // A damaged `/sync` must not elect any node. Only deleting the key waives the guarantee.
        if key != StoreKey::Sync {
            self.note_tampering(key);
        }
        self.change_store(|state, _| {
            let keys = state.entries(&crate::key(key.name())).into_iter().map(|entry| entry.key);
            for key in keys.collect::<Vec<_>>() {
                state.put(&key, GARBAGE, Expect::Any);
            }
        });
    }

    /// Repairs `key` as an operator would, if the agents have not repaired it.
    fn repair_key(&mut self, key: StoreKey) {
        let damaged = self.store.entries(&crate::key(key.name())).iter().any(|entry| entry.value == GARBAGE);
        if damaged {
            self.delete_key(key);
        }
        if key == StoreKey::Config {
            self.write_config();
        }
    }
}

/// Deletes a key when the fault begins, and repairs it when the fault ends.
pub(crate) fn delete(sim: &Simulation, key: StoreKey, begins: bool) {
    let mut world = sim.world.lock();
    if begins { world.delete_key(key) } else { world.repair_key(key) }
}

/// Corrupts a key when the fault begins, and repairs it when the fault ends.
pub(crate) fn damage(sim: &Simulation, key: StoreKey, begins: bool) {
    let mut world = sim.world.lock();
    world.checker.tampering = world.checker.tampering.saturating_add_signed(if begins { 1 } else { -1 });
    if begins { world.damage_key(key) } else { world.repair_key(key) }
}

/// Applies a configuration change when the fault begins, and reverts it when the fault ends.
pub(crate) fn configure(sim: &Simulation, change: Change, begins: bool) {
    let mut patch = change.patch();
    if !begins {
        let before = sim.scenario().document();
        for (name, value) in &mut patch {
            *value = before.get(name).cloned().unwrap_or_default();
        }
    }
    sim.world.lock().configure(patch);
}

/// Crashes the remote primary, then promotes the standby cluster as `quoratectl promote-cluster` does.
pub(crate) fn promote_cluster(sim: &Simulation) {
    let mut world = sim.world.lock();
    if world.is_standby_cluster() {
        let Inner { servers, rng, .. } = &mut *world;
        servers.get_mut(REMOTE).into_iter().for_each(|remote| remote.crash(rng));
        world.configure(Map::from_iter([("standby_cluster".to_owned(), Value::Null)]));
    }
}

/// Turns maintenance mode on or off.
pub(crate) fn pause(sim: &Simulation, begins: bool) {
    let mut world = sim.world.lock();
    let now = world.now;
    world.configure(Map::from_iter([("pause".to_owned(), if begins { json!(true) } else { Value::Null })]));
    world.checker.pause(begins, now, LONGEST_LEASE);
}

/// Simulates `pg_ctl promote`, in maintenance mode only.
pub(crate) fn promote(sim: &Simulation, node: Name) {
    if sim.world.lock().checker.is_paused() {
        promote_standby(sim, node, TestWrites::Few);
    }
}

/// Simulates `pg_ctl promote` on a standby while another node leads, in or out of maintenance mode.
pub(crate) fn promote_by_mistake(sim: &Simulation, node: Name, writes: TestWrites) {
    if Target::Leader.resolve(sim).is_some_and(|leader| leader != node) {
        promote_standby(sim, node, writes);
    }
}

fn promote_standby(sim: &Simulation, node: Name, writes: TestWrites) {
    let mut world = sim.world.lock();
    // A standby cluster never reinitializes a node automatically: without `pg_rewind` only an operator could undo this.
    if world.is_standby_cluster() && !sim.scenario().use_pg_rewind {
        return;
    }
    let Inner { servers, rng, now, checker, .. } = &mut *world;
    let Some(server) = servers.get_mut(node) else { return };
    let is_standby = server.process.as_ref().is_some_and(|process| matches!(process.phase, Phase::Recovery { .. }));
    if is_standby
        && server.promote(*now, rng)
        && let Some(process) = &mut server.process
    {
        match writes {
            TestWrites::None => process.next_write = Duration::MAX,
            TestWrites::Few => {}
            TestWrites::Bulk => process.bulk_load = BULK_LOAD,
        }
        checker.manually_promoted.insert(node);
        checker.chosen.insert(node);
    }
}

/// Simulates `pg_ctl stop`, in maintenance mode only.
pub(crate) fn stop(sim: &Simulation, node: Name) {
    let Inner { servers, rng, now, checker, .. } = &mut *sim.world.lock();
    if let Some(server) = servers.get_mut(node).filter(|_| checker.is_paused()) {
        server.stop(StopMode::Fast, *now, rng);
    }
}

/// Simulates `quoratectl reinit`. `force` adds `--force --from-leader`.
pub(crate) fn reinitialize(sim: &mut Simulation, node: Name, force: bool) {
    let now = sim.world.lock().now;
    sim.world.lock().checker.reinitialized.insert(node, now);
    if let Some(handle) = sim.host(node).handle() {
        sim.host(node).spawn(async move { drop(handle.reinitialize(force, force).await) });
    }
}

/// Simulates `POST /failover` while there is no leader.
pub(crate) fn fail_over_to(sim: &Simulation, candidate: Name) {
    let mut world = sim.world.lock();
    let request = json!({"member": candidate}).to_string();
    world.change_store(|state, _| drop(state.put(&crate::key("failover"), request.as_bytes(), Expect::Any)));
    world.checker.requested_at = Some(world.now);
}

/// Simulates `POST /switchover` on the leader if `planned` is set, and `POST /failover` otherwise.
pub(crate) fn switchover(sim: &mut Simulation, candidate: Option<Name>, planned: bool) {
    request_handover(sim, candidate, planned, None);
}

/// Simulates `POST /switchover` with a time that is `seconds` away.
pub(crate) fn schedule_switchover(sim: &mut Simulation, candidate: Name, seconds: u64) {
    request_handover(sim, Some(candidate), true, Some(Duration::from_secs(seconds)));
}

fn request_handover(sim: &mut Simulation, candidate: Option<Name>, planned: bool, delay: Option<Duration>) {
    let Some(leader) = Target::Leader.resolve(sim) else { return };
    let Some(handle) = sim.host(leader).handle() else { return };
    let from = planned.then(|| MemberName::from(leader));
    let scheduled_at = delay.and_then(|delay| parse_schedule(&(handle.clock().wall() + delay).to_string()).ok());
    let request = FailoverRequest { leader: from, candidate: candidate.map(MemberName::from), scheduled_at };
    sim.host(leader).spawn(async move {
        let written = handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await;
        if written.is_ok() {
            handle.wake();
        }
    });
}
