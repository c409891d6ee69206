//! The store is restored or wiped, and an operator cleans up where the agents refuse to decide.

use std::time::Duration;

use ha_engine::decide::journal::Rule;
use ha_engine::journal::Entry;

use super::{Simulation, operators};
use crate::Name;
use crate::scenario::changes::StoreKey;
use crate::scenario::faults::{Rollback, STALE, What, Whom};

/// How long an operator watches before stepping in.
const WATCHES: Duration = Duration::from_secs(60);

pub(crate) fn back_up(sim: &Simulation) {
    let mut world = sim.world.lock();
    world.backup = Some(world.store.snapshot());
}

/// Restores the backup, or wipes the store if there is none.
pub(crate) fn roll_back(sim: &Simulation, kind: Rollback) {
    let mut world = sim.world.lock();
    let (backup, now) = (world.backup.take(), world.now);
    // An empty node would found another cluster.
    if backup.is_none() && world.servers.values().any(|server| server.data.is_none()) {
        return;
    }
    world.change_store(|state, now| match &backup {
        Some(backup) => state.restore(backup, now),
        None => state.wipe(),
    });
    let checker = &mut world.checker;
    checker.stale_until = now + STALE;
    checker.tampered.extend([StoreKey::Members, StoreKey::Status]);
    if kind == Rollback::Blind {
        (checker.blind, checker.strict, checker.waived_until) = (true, false, checker.waived_until.max(now + STALE));
        checker.forget_what_is_protected();
        // The operator repeats the changes of the configuration that the rollback has undone.
        world.configure(serde_json::Map::new());
    }
}

/// Whether agents have reason to suspect a rollback that they cannot resolve. Nobody helps otherwise, so a false alarm shows.
fn may_need_help(sim: &Simulation) -> bool {
    let checker = &sim.world.lock().checker;
    let promotions = &checker.promotions;
    let promoted_after_rollback =
        promotions.iter().any(|(at, ..)| checker.stale_until > Duration::ZERO && *at + STALE >= checker.stale_until);
    let collides = |(index, (.., timeline)): (usize, &(Duration, Name, u32))| promotions[..index].iter().any(|other| other.2 == *timeline);
    let forked = promoted_after_rollback || promotions.iter().enumerate().any(collides);
    forked || checker.blind || checker.tampered.contains(&StoreKey::History) || !checker.chosen.is_empty()
}

/// Does what the log of a stuck agent asks for: a failover to the most advanced node, or a reinitialization.
pub(crate) fn help(sim: &mut Simulation) {
    for _ in 0..3 {
        if !may_need_help(sim) || sim.until(WATCHES, Simulation::is_whole) {
            return;
        }
        let stuck: Vec<Name> = sim.names().iter().copied().filter(|node| blames_a_rollback(sim, node)).collect();
        if Whom::Leader.resolve(sim).is_some() {
            stuck.into_iter().for_each(|node| What::Reinitialize(Whom::Node(node)).apply(sim, true, Duration::ZERO));
        } else if let Some(best) = most_advanced(sim).filter(|_| !stuck.is_empty() || lag_behind_a_manual_promotion(sim)) {
            operators::fail_over_to(sim, best);
        } else if let Some(node) = stranded_by_hand(sim) {
            operators::pause(sim, true);
            sim.until(WATCHES, |_| false);
            operators::promote(sim, node);
            sim.until(WATCHES, |sim| sim.world.lock().lock_owner().is_some());
            operators::pause(sim, false);
        }
    }
}

/// A `nofailover` node that an operator has promoted, if no other node has all of its WAL or `/sync` names no other. Only the operator
/// can promote it again.
fn stranded_by_hand(sim: &Simulation) -> Option<Name> {
    let best = most_advanced(sim)?;
    let world = sim.world.lock();
    let position = |node: Name| world.servers[node].data.as_ref().map(|data| (data.wal.timeline, data.wal.end()));
    let leads_alone = |node: Name| world.sync_key().is_some_and(|sync| sync["leader"] == node) && world.synchronous_standbys().is_empty();
    let is_irreplaceable = |node: Name| position(node) > position(best) || leads_alone(node);
    world.checker.chosen.iter().copied().find(|node| world.checker.never_lead.contains(node) && is_irreplaceable(node))
}

/// After a promotion by hand, the newest timeline may have branched off long before the last leader's position.
/// `maximum_lag_on_failover` then forbids every automatic promotion.
fn lag_behind_a_manual_promotion(sim: &mut Simulation) -> bool {
    let by_hand = !sim.world.lock().checker.chosen.is_empty();
    let handle = most_advanced(sim).and_then(|node| sim.host(node).handle());
    by_hand && handle.is_some_and(|handle| handle.snapshot().journal.entries().any(|entry| entry.record.rule == Rule::RaceLag))
}

fn blames_a_rollback(sim: &mut Simulation, node: Name) -> bool {
    let Some(handle) = sim.host(node).handle() else { return false };
    let blames = |entry: &Entry| entry.record.rule != Rule::StoreLost && entry.record.what.contains("rolled back");
    handle.snapshot().journal.entries().any(blames)
}

fn most_advanced(sim: &Simulation) -> Option<Name> {
    let world = sim.world.lock();
    let position = |node: &Name| world.servers[node].data.as_ref().map(|data| (data.wal.timeline, data.wal.end()));
    sim.names().iter().copied().filter(|node| !world.checker.never_lead.contains(node)).max_by_key(position)
}
