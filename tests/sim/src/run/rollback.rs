//! Store rollbacks: a restore from a backup, or a wipe.

use super::Simulation;
use crate::scenario::changes::StoreKey;
use crate::scenario::faults::{Rollback, STALE};
use crate::world::exemption::Exemption;

pub(crate) fn back_up(sim: &Simulation) {
    let mut world = sim.world.lock();
    world.backup = Some(world.store.snapshot());
}

/// Restores the backup, or wipes the store if there is none.
pub(crate) fn roll_back(sim: &Simulation, kind: Rollback) {
    let mut world = sim.world.lock();
    let (backup, now) = (world.backup.take(), world.now);
    // An empty node would bootstrap a new cluster.
    if backup.is_none() && world.servers.values().any(|server| server.data.is_none()) {
        return;
    }
    world.change_store(|state, now| match &backup {
        Some(backup) => state.restore(backup, now),
        None => state.wipe(),
    });
    let checker = &mut world.checker;
    checker.stale_until = now + STALE;
    checker.tamper_with(StoreKey::Members, now);
    checker.tamper_with(StoreKey::Status, now);
    if kind == Rollback::Blind {
        (checker.blind, checker.strict) = (true, false);
        checker.waive(Exemption::BlindRollback, now, STALE);
        checker.exempt_rows(Exemption::BlindRollback, |_| true);
        // The operator reapplies the configuration changes that the rollback has undone.
        world.configure(serde_json::Map::new());
    }
}
