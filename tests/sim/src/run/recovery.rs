//! Operator recovery after the faults. It is limited to the steps that the manual prescribes, so an agent's false alarm fails the run.

use std::cmp::Reverse;
use std::time::Duration;

use ha_engine::decide::journal::{Record, Rule};

use super::{Simulation, operators};
use crate::Name;
use crate::scenario::changes::StoreKey;
use crate::scenario::faults::{STALE, Target};
use crate::world::exemption::Exemption;

/// How long the operator waits before overruling the agents.
const OPERATOR_DELAY: Duration = Duration::from_secs(60);
/// How often the operator checks for nodes that the settings cannot repair.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Runs until `done`, reinitializing the nodes that the settings cannot repair. Returns `false` after `limit`.
pub(crate) fn run_with_repairs(sim: &mut Simulation, limit: Duration, mut done: impl FnMut(&Simulation) -> bool) -> bool {
    let end = sim.now() + limit;
    while !sim.until(REPAIR_POLL_INTERVAL.min(end.saturating_sub(sim.now())), &mut done) {
        if sim.now() >= end || sim.is_cut_short() {
            return false;
        }
        for node in sim.names() {
            if is_beyond_repair(sim, node) || cannot_become_consistent(sim, node) {
                reinitialize(sim, node, Exemption::OperatorReinitializes);
            }
        }
    }
    true
}

/// Whether the data of `node` cannot follow the leader.
fn has_diverged(sim: &Simulation, node: Name) -> bool {
    let Some(leader) = Target::Leader.resolve(sim).filter(|leader| *leader != node) else { return false };
    let world = sim.world.lock();
    let source = if world.is_standby_cluster() { crate::REMOTE } else { leader };
    let (Some(own), Some(theirs)) = (&world.servers[node].data, world.wal_of(source)) else { return false };
    let is_ahead = theirs.left_at(own.control.minimum_timeline).is_some_and(|left| own.control.minimum > left);
    let differs = own.half_rewound || is_ahead || !theirs.continues(&own.wal) || !own.wal.agrees_with(theirs);
    differs && world.servers[source].is_writable(world.now) && world.servers[node].program.is_none()
}

fn is_beyond_repair(sim: &Simulation, node: Name) -> bool {
    let Some(leader) = Target::Leader.resolve(sim).filter(|leader| *leader != node && !sim.scenario().reinitializes) else {
        return false;
    };
    let differs = has_diverged(sim, node);
    let world = sim.world.lock();
    let server = &world.servers[node];
    let (Some(own), Some(theirs)) = (&server.data, world.wal_of(leader)) else { return false };
    // `pg_rewind` cannot distinguish two timelines with the same ID. The collision may also have been with an earlier leader.
    let is_ambiguous = world.checker.promotions.iter().filter(|(.., timeline)| *timeline == own.wal.timeline).count() > 1;
    if is_ambiguous && server.process.is_none() && server.program.is_none() {
        return true;
    }
    let collides = own.wal.timeline == theirs.timeline || own.wal.timeline_collision_with(theirs).is_some();
    differs && (!sim.scenario().use_pg_rewind || collides)
}

/// Whether `node` does not accept connections, and its agent has rightly reported that the WAL is gone.
fn cannot_become_consistent(sim: &mut Simulation, node: Name) -> bool {
    let is_stuck = {
        let server = &sim.world.lock().servers[node];
        server.found_wal_missing && server.process.as_ref().is_some_and(|process| !process.accepts_queries())
    };
    is_stuck && journal_contains(sim, node, |record| record.facts.iter().any(|fact| fact.name == "code" && fact.value == "missing_wal"))
}

fn reinitialize(sim: &mut Simulation, node: Name, exemption: Exemption) {
    sim.note(&format!("an operator reinitializes {node}"));
    sim.world.lock().checker.used.note(exemption);
    operators::reinitialize(sim, node, true);
}

/// Whether agents have reason to suspect a rollback that they cannot resolve.
fn may_need_help(sim: &Simulation) -> bool {
    let checker = &sim.world.lock().checker;
    let promotions = &checker.promotions;
    let promoted_after_rollback =
        promotions.iter().any(|(at, ..)| checker.stale_until > Duration::ZERO && *at + STALE >= checker.stale_until);
    let collides = |(index, (.., timeline)): (usize, &(Duration, Name, u32))| promotions[..index].iter().any(|other| other.2 == *timeline);
    let forked = promoted_after_rollback || promotions.iter().enumerate().any(collides);
    forked || checker.blind || checker.ever_tampered.contains(&StoreKey::History) || !checker.chosen.is_empty()
}

/// Takes the action that a stuck agent's journal calls for: a failover to the most advanced node, or a reinitialization.
pub(crate) fn intervene(sim: &mut Simulation) {
    for _ in 0..3 {
        if !may_need_help(sim) || run_with_repairs(sim, OPERATOR_DELAY, Simulation::is_healthy) || sim.is_cut_short() {
            return;
        }
        if Target::Leader.resolve(sim).is_some() {
            for node in sim.names() {
                if has_diverged(sim, node) && journal_contains(sim, node, |record| record.rule == Rule::RewindForbidden) {
                    reinitialize(sim, node, Exemption::OperatorDecides);
                }
            }
        } else if let Some(node) = stranded_manual_leader(sim) {
            sim.note(&format!("an operator promotes {node} again"));
            sim.world.lock().checker.used.note(Exemption::OperatorDecides);
            operators::pause(sim, true);
            sim.until(OPERATOR_DELAY, |_| false);
            operators::promote(sim, node);
            sim.until(OPERATOR_DELAY, |sim| sim.world.lock().lock_owner().is_some());
            operators::pause(sim, false);
        } else if let Some(node) = manual_leader_of_stopped_nodes(sim) {
            sim.note(&format!("an operator fails over to {node}"));
            sim.world.lock().checker.used.note(Exemption::OperatorDecides);
            operators::fail_over_to(sim, node);
        } else if let Some(best) = most_advanced(sim).filter(|best| reports_a_rollback(sim) || is_barred_by_a_manual_promotion(sim, best)) {
            sim.note(&format!("an operator fails over to {best}"));
            sim.world.lock().checker.used.note(Exemption::OperatorDecides);
            operators::fail_over_to(sim, best);
        }
    }
}

/// Returns the `nofailover` node that an operator made the leader, if no other node has all of its WAL or `/sync` names no other.
/// Only the operator can promote that node again.
fn stranded_manual_leader(sim: &Simulation) -> Option<Name> {
    // A later holder of the lock may have failed before it could write `/sync`.
    let sole_candidate = sole_node_in_sync_key(sim);
    let best = most_advanced(sim);
    let world = sim.world.lock();
    if sole_candidate.is_some_and(|node| world.checker.never_lead.contains(node)) {
        return sole_candidate;
    }
    let position = |node: Name| world.wal_of(node).map(|wal| (wal.timeline, wal.end()));
    let (node, _) = world.checker.last_leader?;
    (world.checker.never_lead.contains(node) && position(node) > best.and_then(position)).then_some(node)
}

/// Returns the last leader, if an operator has promoted it and a node stays out because it could not follow.
fn manual_leader_of_stopped_nodes(sim: &mut Simulation) -> Option<Name> {
    let stays_out = sim.names().iter().any(|node| journal_contains(sim, node, |record| record.rule == Rule::RewindFailed));
    let world = sim.world.lock();
    let (node, _) = world.checker.last_leader?;
    (stays_out && world.checker.chosen.contains(node)).then_some(node)
}

/// After a manual promotion, the newest timeline may have branched off long before the last leader's position.
/// `maximum_lag_on_failover` then forbids every automatic promotion. That node may also have left the only eligible one out of `/failsafe`.
fn is_barred_by_a_manual_promotion(sim: &mut Simulation, best: Name) -> bool {
    let by_hand = !sim.world.lock().checker.chosen.is_empty();
    // If `/sync` names one node alone, no other can win.
    let mut favourites = [best].into_iter().chain(sole_node_in_sync_key(sim));
    by_hand && favourites.any(|node| journal_contains(sim, node, |record| matches!(record.rule, Rule::RaceLag | Rule::RaceNotInFailsafe)))
}

fn sole_node_in_sync_key(sim: &Simulation) -> Option<Name> {
    let world = sim.world.lock();
    let leader = crate::name_of(world.sync_key()?["leader"].as_str()?)?;
    world.synchronous_standbys().is_empty().then_some(leader)
}

/// Whether a member reports a rollback in its journal or, because a restart clears the journal, in its tags.
fn reports_a_rollback(sim: &mut Simulation) -> bool {
    sim.names().iter().any(|node| {
        let member = sim.world.lock().json(&format!("members/{node}"));
        member.is_some_and(|member| !member["tags"]["store_rollback"].is_null())
            || journal_contains(sim, node, |record| {
                record.facts.iter().any(|fact| fact.name == "code" && fact.value == "store_rolled_back")
            })
    })
}

fn journal_contains(sim: &mut Simulation, node: Name, matches: impl Fn(&Record) -> bool) -> bool {
    sim.host(node).handle().is_some_and(|handle| handle.snapshot().journal.entries().any(|entry| matches(&entry.record)))
}

/// Returns the node with the most synchronous rows, and among those the one with the most WAL.
fn most_advanced(sim: &Simulation) -> Option<Name> {
    let world = sim.world.lock();
    let lacks = |node: Name| world.missing_on(node).filter(|row| row.is_protected()).count();
    let rank = |node: &Name| world.wal_of(node).map(|wal| (Reverse(lacks(node)), wal.timeline, wal.end()));
    let is_half_rewound = |node: Name| world.servers[node].data.as_ref().is_some_and(|data| data.half_rewound);
    sim.names().iter().copied().filter(|node| !world.checker.never_lead.contains(node) && !is_half_rewound(node)).max_by_key(rank)
}
