//! After the faults, an operator does what the manual leaves to operators. Nobody helps otherwise, so a false alarm shows.

use std::cmp::Reverse;
use std::time::Duration;

use ha_engine::decide::journal::{Record, Rule};

use super::{Simulation, operators};
use crate::Name;
use crate::scenario::changes::StoreKey;
use crate::scenario::faults::{STALE, Whom};
use crate::world::exemption::Exemption;

/// How long an operator watches before overruling the agents.
const WATCHES: Duration = Duration::from_secs(60);
/// How often an operator looks for nodes that the settings cannot repair.
const LOOKS: Duration = Duration::from_secs(15);

/// Runs until `done`, and meanwhile reinitializes what the settings cannot repair. Returns `false` after `limit`.
pub(crate) fn attend(sim: &mut Simulation, limit: Duration, mut done: impl FnMut(&Simulation) -> bool) -> bool {
    let end = sim.now() + limit;
    while !sim.until(LOOKS.min(end.saturating_sub(sim.now())), &mut done) {
        if sim.now() >= end || sim.broken() {
            return false;
        }
        for node in sim.names() {
            if is_beyond_repair(sim, node) {
                reinitialize(sim, node, Exemption::OperatorReinitializes);
            }
        }
    }
    true
}

/// Whether the data of `node` cannot follow the leader.
fn has_diverged(sim: &Simulation, node: Name) -> bool {
    let Some(leader) = Whom::Leader.resolve(sim).filter(|leader| *leader != node) else { return false };
    let world = sim.world.lock();
    let source = if world.follows_another() { crate::REMOTE } else { leader };
    let (Some(own), Some(theirs)) = (&world.servers[node].data, world.wal_of(source)) else { return false };
    let is_ahead = theirs.left_at(own.control.minimum_timeline).is_some_and(|left| own.control.minimum > left);
    let differs = own.torn || is_ahead || !theirs.continues(&own.wal) || !own.wal.agrees_with(theirs);
    differs && world.servers[source].is_writable(world.now) && world.servers[node].program.is_none()
}

fn is_beyond_repair(sim: &Simulation, node: Name) -> bool {
    let Some(leader) = Whom::Leader.resolve(sim).filter(|_| !sim.scenario().reinitializes && has_diverged(sim, node)) else { return false };
    let world = sim.world.lock();
    // `pg_rewind` cannot tell two timelines with the same ID apart.
    let wals = world.wal_of(node).zip(world.wal_of(leader));
    !sim.scenario().use_pg_rewind || wals.is_some_and(|(own, theirs)| own.timeline == theirs.timeline || own.namesake_in(theirs).is_some())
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

/// Does what the journal of a stuck agent asks for: a failover to the most advanced node, or a reinitialization.
pub(crate) fn help(sim: &mut Simulation) {
    for _ in 0..3 {
        if !may_need_help(sim) || attend(sim, WATCHES, Simulation::is_whole) || sim.broken() {
            return;
        }
        if Whom::Leader.resolve(sim).is_some() {
            for node in sim.names() {
                if has_diverged(sim, node) && has_noted(sim, node, |record| record.rule == Rule::RewindForbidden) {
                    reinitialize(sim, node, Exemption::OperatorDecides);
                }
            }
        } else if let Some(node) = stranded_by_hand(sim) {
            sim.note(&format!("an operator promotes {node} again"));
            sim.world.lock().checker.used.note(Exemption::OperatorDecides);
            operators::pause(sim, true);
            sim.until(WATCHES, |_| false);
            operators::promote(sim, node);
            sim.until(WATCHES, |sim| sim.world.lock().lock_owner().is_some());
            operators::pause(sim, false);
        } else if let Some(best) = most_advanced(sim).filter(|best| reports_a_rollback(sim) || lags_behind_a_manual_promotion(sim, best)) {
            sim.note(&format!("an operator fails over to {best}"));
            sim.world.lock().checker.used.note(Exemption::OperatorDecides);
            operators::fail_over_to(sim, best);
        }
    }
}

/// A `nofailover` node that an operator has made the leader, if no other node has all of its WAL or `/sync` names no other. Only the
/// operator can promote it again.
fn stranded_by_hand(sim: &Simulation) -> Option<Name> {
    let best = most_advanced(sim)?;
    let world = sim.world.lock();
    let position = |node: Name| world.wal_of(node).map(|wal| (wal.timeline, wal.end()));
    let leads_alone = |node: Name| world.sync_key().is_some_and(|sync| sync["leader"] == node) && world.synchronous_standbys().is_empty();
    let (node, _) = world.checker.last_leader?;
    (world.checker.never_lead.contains(node) && (position(node) > position(best) || leads_alone(node))).then_some(node)
}

/// After a promotion by hand, the newest timeline may have branched off long before the last leader's position.
/// `maximum_lag_on_failover` then forbids every automatic promotion.
fn lags_behind_a_manual_promotion(sim: &mut Simulation, node: Name) -> bool {
    let by_hand = !sim.world.lock().checker.chosen.is_empty();
    by_hand && has_noted(sim, node, |record| record.rule == Rule::RaceLag)
}

/// Whether a member shows a rollback in its journal or, because a restart empties the journal, in its tags.
fn reports_a_rollback(sim: &mut Simulation) -> bool {
    sim.names().iter().any(|node| {
        let member = sim.world.lock().json(&format!("members/{node}"));
        member.is_some_and(|member| !member["tags"]["store_rollback"].is_null())
            || has_noted(sim, node, |record| record.facts.iter().any(|fact| fact.name == "code" && fact.value == "store_rolled_back"))
    })
}

fn has_noted(sim: &mut Simulation, node: Name, matches: impl Fn(&Record) -> bool) -> bool {
    sim.host(node).handle().is_some_and(|handle| handle.snapshot().journal.entries().any(|entry| matches(&entry.record)))
}

/// The node with the most synchronous rows, and then with the most WAL.
fn most_advanced(sim: &Simulation) -> Option<Name> {
    let world = sim.world.lock();
    let lacks = |node: Name| world.missing_on(node).filter(|row| row.is_protected()).count();
    let rank = |node: &Name| world.wal_of(node).map(|wal| (Reverse(lacks(node)), wal.timeline, wal.end()));
    let is_half_rewound = |node: Name| world.servers[node].data.as_ref().is_some_and(|data| data.torn);
    sim.names().iter().copied().filter(|node| !world.checker.never_lead.contains(node) && !is_half_rewound(node)).max_by_key(rank)
}
