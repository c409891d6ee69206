//! Faults as they happen to the world.

use std::time::Duration;

use ha_engine::RestartRequest;
use ha_engine::operation::{RecoveryTarget, Request};

use super::{Simulation, operators, rollback};
use crate::model::data::{Data, OLD_MAJOR};
use crate::model::network::{PLANES, Plane, Weather};
use crate::scenario::faults::{What, Whom};
use crate::world::{Inner, StoreMode};
use crate::{Name, STORE};

impl What {
    /// Whom it hits, decided when it begins; nothing if there is nobody.
    pub fn resolved(mut self, sim: &Simulation) -> Option<Self> {
        if let Some(whom) = self.whom() {
            *whom = Whom::Node(whom.resolve(sim)?);
        }
        Some(self)
    }

    /// It begins (`begins`), or it ends. Whom it hits has been resolved.
    pub fn apply(self, sim: &mut Simulation, begins: bool, lasts: Duration) {
        match self {
            Self::CutFromStore(Whom::Node(node)) => sim.cut(Plane::Store, node, begins),
            Self::DeafToStore(Whom::Node(node), to_store) => {
                let (from, to) = if to_store { (node, STORE) } else { (STORE, node) };
                sim.cut_way(Plane::Store, from, to, begins);
            }
            Self::CutFromPeers(Whom::Node(node)) => sim.cut(Plane::Peers, node, begins),
            Self::CutReplication(Whom::Node(node)) => sim.cut(Plane::Postgres, node, begins),
            Self::Isolated(Whom::Node(node)) => PLANES.iter().for_each(|plane| sim.cut(*plane, node, begins)),
            Self::OnlyStore(Whom::Node(node)) => {
                sim.cut(Plane::Peers, node, begins);
                sim.cut(Plane::Postgres, node, begins);
            }
            Self::StoreSilent => sim.world.lock().store_mode = if begins { StoreMode::Silent } else { StoreMode::Up },
            Self::StoreRefuses => sim.world.lock().store_mode = if begins { StoreMode::Refusing } else { StoreMode::Up },
            Self::StoreRestored(_) if begins => rollback::back_up(sim),
            Self::StoreRestored(kind) => rollback::roll_back(sim, kind),
            Self::StoreWiped(kind) if begins => rollback::roll_back(sim, kind),
            Self::SilentWatch(Whom::Node(node)) if begins => drop(sim.world.lock().silent_watches.insert(node)),
            Self::SilentWatch(Whom::Node(node)) => drop(sim.world.lock().silent_watches.remove(node)),
            Self::PostmasterKilled(Whom::Node(node)) if begins => {
                let mut world = sim.world.lock();
                let Inner { servers, rng, now, .. } = &mut *world;
                servers.get_mut(node).into_iter().for_each(|server| server.kill_postmaster(*now, *now + lasts, rng));
            }
            Self::Unstoppable(Whom::Node(node)) => sim.with_server(node, |server| server.unstoppable = begins),
            Self::LoopHangs(Whom::Node(node)) => sim.with_server(node, |server| {
                server.hangs = begins;
                server.changed();
            }),
            Self::SlowPrePromote(Whom::Node(node)) => sim.with_server(node, |server| {
                server.pre_promote_hangs = begins;
                server.changed();
            }),
            Self::FastCheckpoint(Whom::Node(node)) if begins => {
                let until = sim.now() + lasts;
                sim.with_server(node, |server| server.process.iter_mut().for_each(|process| process.hurries_until = until));
            }
            Self::SlowReplay(Whom::Node(node)) => sim.with_server(node, |server| server.replays_slowly = begins),
            Self::LateSyncWrites(Whom::Node(node)) if begins => {
                let until = sim.now() + lasts;
                sim.world.lock().sync_writes_held.insert(node, until);
            }
            Self::TornReads(Whom::Node(node)) => sim.with_server(node, |server| server.torn_reads = begins),
            Self::SlowReload(Whom::Node(node)) if begins => {
                let until = sim.now() + lasts;
                sim.with_server(node, |server| server.reloads_at = until);
            }
            Self::BadWeather(Whom::Node(node), plane) => {
                let bad = Weather { lost: 0.15, doubled: 0.1, delay: Duration::from_millis(1_500) };
                let mut world = sim.world.lock();
                world.network.changed_at = world.now;
                world.network.set_weather(plane, node, if begins { bad } else { Weather::default() });
            }
            Self::AgentStalls(Whom::Node(node)) => sim.host(node).stall(begins),
            Self::AgentEnds(Whom::Node(node)) if begins => sim.host(node).end(),
            Self::AgentDies(Whom::Node(node)) if begins => sim.host(node).kill(),
            Self::AgentEnds(Whom::Node(node)) | Self::AgentDies(Whom::Node(node)) => sim.start_agent(node),
            Self::PostgresDies(Whom::Node(node)) if begins => sim.crash_server(node),
            Self::MachineDies(Whom::Node(node)) => {
                if begins {
                    sim.reset(node);
                    sim.isolate(node, true);
                } else {
                    sim.isolate(node, false);
                    sim.start_agent(node);
                }
            }
            Self::MachineSleeps(Whom::Node(node)) => {
                sim.host(node).sleep(begins);
                sim.world.lock().sleep(node, begins);
            }
            Self::DataLost(Whom::Node(node)) if begins => sim.lose_data(node),
            Self::ForeignData(Whom::Node(node)) => {
                sim.crash_server(node);
                sim.with_server(node, |server| server.data = begins.then(Data::of_another_cluster));
            }
            Self::DiskStalls(Whom::Node(node)) => {
                let until = if begins { sim.now() + lasts } else { Duration::ZERO };
                sim.with_server(node, |server| server.disk_stalls_until = until);
            }
            Self::NoStart(Whom::Node(node)) => {
                sim.with_server(node, |server| server.fails_to_start = begins);
                if begins {
                    sim.crash_server(node);
                }
            }
            Self::PostgresHangs(Whom::Node(node)) => {
                sim.with_server(node, |server| server.process.iter_mut().for_each(|it| it.hung = begins))
            }
            Self::PostmasterHangs(Whom::Node(node)) => {
                sim.with_server(node, |server| server.process.iter_mut().for_each(|it| it.deaf = begins))
            }
            Self::PromotionRejected(Whom::Node(node)) => sim.with_server(node, |server| server.ailments.rejects_promotion = begins),
            Self::PromotionStalls(Whom::Node(node)) => sim.with_server(node, |server| server.ailments.promotion_stalls = begins),
            Self::SlowCommand(Whom::Node(node)) => sim.with_server(node, |server| server.ailments.slow_command = begins),
            Self::ShutdownStalls(Whom::Node(node)) => sim.with_server(node, |server| server.ailments.shutdown_stalls = begins),
            Self::Overloaded(Whom::Node(node)) => sim.with_server(node, |server| server.ailments.overloaded = begins),
            Self::BulkLoad(Whom::Node(node)) if begins => {
                sim.with_server(node, |server| server.process.iter_mut().for_each(|process| process.bulk_load = operators::BULK_LOAD));
            }
            Self::ShortLeases(Whom::Node(node), seconds) => {
                sim.with_server(node, |server| server.ailments.longest_lease = begins.then(|| Duration::from_secs(seconds)))
            }
            Self::SlowStart(Whom::Node(node)) => sim.with_server(node, |server| server.starts_slowly = begins),
            Self::SlowStop(Whom::Node(node)) => sim.with_server(node, |server| server.stops_slowly = begins),
            Self::ClockJumps(Whom::Node(node), seconds) => sim.host(node).set_wall_clock(if begins { seconds } else { 0 }),
            Self::NoWatchdog(Whom::Node(node)) => sim.world.lock().fencing.entry(node).or_default().device.broken = begins,
            Self::Switchover if begins => operators::switchover(sim, None, true),
            Self::SwitchoverTo(Whom::Node(node)) if begins => operators::switchover(sim, Some(node), true),
            Self::Failover(Whom::Node(node)) if begins => operators::switchover(sim, Some(node), false),
            Self::Restart(Whom::Node(node)) if begins => restart(sim, node),
            Self::Reinitialize(Whom::Node(node)) if begins => operators::reinitialize(sim, node, false),
            Self::ClusterPromoted if begins => operators::promote_cluster(sim),
            Self::Upgrade if begins => start_operation(sim, Request::upgrade(OLD_MAJOR + 1, None)),
            Self::Restore if begins => start_operation(sim, Request::restore(RecoveryTarget::Name("now".to_owned()))),
            Self::Paused => operators::pause(sim, begins),
            Self::PromotedByHand(Whom::Node(node)) if begins => operators::promote(sim, node),
            Self::PromotedByMistake(Whom::Node(node), writes) if begins => operators::promote_by_mistake(sim, node, writes),
            Self::StoppedByHand(Whom::Node(node)) if begins => operators::stop(sim, node),
            Self::Configured(change) => operators::configure(sim, change, begins),
            Self::KeyDeleted(key) => operators::delete(sim, key, begins),
            Self::KeyDamaged(key) => operators::damage(sim, key, begins),
            _ => {}
        }
        if begins && self.is_a_request() {
            let mut world = sim.world.lock();
            world.checker.requested_at = Some(world.now);
        }
    }

    /// Whether agents may do something because of it that they would not do by themselves in maintenance mode.
    const fn is_a_request(self) -> bool {
        matches!(
            self,
            Self::Switchover | Self::SwitchoverTo(_) | Self::Failover(_) | Self::Restart(_) | Self::Reinitialize(_) | Self::ClusterPromoted
        )
    }
}

fn restart(sim: &mut Simulation, node: Name) {
    if let Some(handle) = sim.host(node).handle() {
        sim.host(node).spawn(async move { drop(handle.restart(RestartRequest::default()).await) });
    }
}

fn start_operation(sim: &mut Simulation, request: Request) {
    let Some(leader) = Whom::Leader.resolve(sim) else { return };
    if let Some(operator) = sim.host(leader).operator() {
        sim.host(leader).spawn(async move { drop(operator.start(request).await) });
    }
}

impl Whom {
    /// The node it is now.
    pub fn resolve(self, sim: &Simulation) -> Option<Name> {
        let leader = || sim.world.lock().lock_owner().and_then(|owner| crate::name_of(&owner));
        match self {
            Self::Node(name) => Some(name),
            Self::Actor => None,
            Self::Leader => leader(),
            Self::Replica => {
                let leader = leader()?;
                sim.names().iter().copied().find(|name| *name != leader)
            }
            Self::Synchronous => sim.world.lock().synchronous_standbys().first().copied(),
        }
    }
}
