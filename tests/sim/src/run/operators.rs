//! What people do: change the configuration, damage the store, take things into their own hands.

use std::time::Duration;

use dcs_core::model::{FailoverRequest, MemberName};
use dcs_core::{Deadline, Expect};
use fastrand::Rng;
use ha_engine::ports::StopMode;
use serde_json::{Map, Value, json};

use super::Simulation;
use crate::scenario::changes::{Change, StoreKey};
use crate::scenario::faults::Whom;
use crate::world::Inner;
use crate::{Name, REMOTE};

/// What somebody writes into a key by mistake.
const NONSENSE: &[u8] = b"{\"oops";
/// How long agents may go on believing what the lock was before somebody laid hands on it: the longest lease there is.
const LONGEST_LEASE: Duration = Duration::from_secs(65);

impl Inner {
    /// What `PATCH /config` does; null removes a setting.
    pub(crate) fn configure(&mut self, patch: Map<String, Value>) {
        for (name, value) in patch {
            match value {
                Value::Null => drop(self.wanted.remove(&name)),
                value => drop(self.wanted.insert(name, value)),
            }
        }
        self.write_config();
        self.checker.strict &= self.wanted.get("synchronous_mode_strict") == Some(&json!(true));
        let synchronous = self.wanted.get("synchronous_mode").is_some_and(|mode| *mode != json!(false));
        if std::mem::replace(&mut self.checker.synchronous, synchronous) != synchronous {
            // Where commits do not wait any more, what was waited for may be lost as well.
            self.checker.forget_what_is_protected();
        }
    }

    /// Whether this is a standby cluster.
    pub(crate) fn follows_another(&self) -> bool {
        self.wanted.contains_key("standby_cluster")
    }

    /// Whether this is quorum mode.
    pub(crate) fn counts_votes(&self) -> bool {
        self.wanted.get("synchronous_mode").is_some_and(|mode| mode == "quorum")
    }

    fn write_config(&mut self) {
        let text = Value::Object(self.wanted.clone()).to_string();
        self.change_store(|state, _| drop(state.put(&crate::key("config"), text.as_bytes(), Expect::Any)));
    }

    /// Somebody lays hands on a key: the engine cannot be blamed for everything that follows.
    fn lay_hands_on(&mut self, key: StoreKey) {
        self.checker.tampered.push(key);
        match key {
            StoreKey::Leader => self.checker.waived_until = self.checker.waived_until.max(self.now + LONGEST_LEASE),
            StoreKey::Sync => self.checker.forget_what_is_protected(),
            _ => {}
        }
    }

    fn delete_key(&mut self, key: StoreKey) {
        // An empty node would found another cluster.
        if key == StoreKey::Initialize && self.servers.values().any(|server| server.data.is_none()) {
            return;
        }
        self.lay_hands_on(key);
        self.change_store(|state, _| state.delete_prefix(&crate::key(key.name())));
    }

    fn damage_key(&mut self, key: StoreKey) {
        // A damaged `/sync` must elect nobody. Only its deletion gives up the guarantee.
        if key != StoreKey::Sync {
            self.lay_hands_on(key);
        }
        self.change_store(|state, _| {
            let keys = state.entries(&crate::key(key.name())).into_iter().map(|entry| entry.key);
            for key in keys.collect::<Vec<_>>() {
                state.put(&key, NONSENSE, Expect::Any);
            }
        });
    }

    /// Somebody has noticed: what the agents have not repaired is put right.
    fn repair_key(&mut self, key: StoreKey) {
        let damaged = self.store.entries(&crate::key(key.name())).iter().any(|entry| entry.value == NONSENSE);
        if damaged {
            self.delete_key(key);
        }
        if key == StoreKey::Config {
            self.write_config();
        }
    }
}

/// A key is deleted, or put right.
pub(crate) fn delete(sim: &Simulation, key: StoreKey, begins: bool) {
    let mut world = sim.world.lock();
    if begins { world.delete_key(key) } else { world.repair_key(key) }
}

/// A key is damaged, or put right.
pub(crate) fn damage(sim: &Simulation, key: StoreKey, begins: bool) {
    let mut world = sim.world.lock();
    if begins { world.damage_key(key) } else { world.repair_key(key) }
}

/// The configuration is changed, or is what it was.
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

/// What `quoratectl promote-cluster` does, once the remote primary is gone.
pub(crate) fn promote_cluster(sim: &Simulation) {
    let mut world = sim.world.lock();
    if world.follows_another() {
        let Inner { servers, rng, .. } = &mut *world;
        servers.get_mut(REMOTE).into_iter().for_each(|remote| remote.crash(rng));
        world.configure(Map::from_iter([("standby_cluster".to_owned(), Value::Null)]));
    }
}

/// Maintenance mode begins or ends.
pub(crate) fn pause(sim: &Simulation, begins: bool) {
    let mut world = sim.world.lock();
    let now = world.now;
    world.configure(Map::from_iter([("pause".to_owned(), if begins { json!(true) } else { Value::Null })]));
    world.checker.pause(begins, now, LONGEST_LEASE);
}

/// `pg_ctl promote`, in maintenance mode only.
pub(crate) fn promote(sim: &Simulation, node: Name) {
    // A standby cluster never reinitializes a node automatically: without `pg_rewind` only an operator could undo this.
    if sim.world.lock().follows_another() && !sim.scenario().use_pg_rewind {
        return;
    }
    by_hand(sim, node, |server, rng, now| {
        server.promote(now, rng);
    });
}

/// `pg_ctl stop`, in maintenance mode only.
pub(crate) fn stop(sim: &Simulation, node: Name) {
    by_hand(sim, node, |server, rng, now| server.stop(StopMode::Fast, now, rng));
}

fn by_hand(sim: &Simulation, node: Name, act: impl FnOnce(&mut crate::model::server::Server, &mut Rng, Duration)) {
    let mut world = sim.world.lock();
    let Inner { servers, rng, now, checker, .. } = &mut *world;
    if let Some(server) = servers.get_mut(node).filter(|_| checker.is_paused()) {
        act(server, rng, *now);
        checker.take_into_own_hands(node);
    }
}

/// What `POST /failover` does while nobody leads.
pub(crate) fn fail_over_to(sim: &Simulation, candidate: Name) {
    let mut world = sim.world.lock();
    let request = json!({"member": candidate}).to_string();
    world.change_store(|state, _| drop(state.put(&crate::key("failover"), request.as_bytes(), Expect::Any)));
    world.checker.requested_at = Some(world.now);
    world.checker.forget_what_is_protected();
}

/// What `POST /switchover` on the leader does, or `POST /failover` unless the request is `planned`.
pub(crate) fn switchover(sim: &mut Simulation, candidate: Option<Name>, planned: bool) {
    let Some(leader) = Whom::Leader.resolve(sim) else { return };
    let Some(handle) = sim.host(leader).handle() else { return };
    let from = Some(MemberName::from(leader)).filter(|_| planned);
    let request = FailoverRequest { leader: from, candidate: candidate.map(MemberName::from), scheduled_at: None };
    sim.host(leader).spawn(async move {
        let written = handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await;
        if written.is_ok() {
            handle.wake();
        }
    });
}
