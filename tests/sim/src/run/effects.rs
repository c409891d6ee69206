//! Applies faults to the simulated world.

use std::time::Duration;

use ha_engine::RestartRequest;
use ha_engine::admin::{RecoveryTarget, Request};

use super::{Simulation, operators, rollback};
use crate::model::data::{Data, OLD_MAJOR};
use crate::model::network::{LinkQuality, PLANES, Plane};
use crate::model::server::Phase;
use crate::scenario::faults::{FaultKind, Target};
use crate::world::{Inner, StoreMode};
use crate::{Name, STORE};

impl FaultKind {
    /// Resolves the fault's target to a node when the fault begins. Returns `None` if no node matches.
    pub fn resolved(mut self, sim: &Simulation) -> Option<Self> {
        if let Some(target) = self.target() {
            *target = Target::Node(target.resolve(sim)?);
        }
        Some(self)
    }

    /// Starts the fault if `begins` is set, and ends it otherwise. The target must already be resolved.
    pub fn apply(self, sim: &mut Simulation, begins: bool, lasts: Duration) {
        match self {
            Self::CutFromStore(Target::Node(node)) => sim.cut(Plane::Store, node, begins),
            Self::OneWayStoreCut(Target::Node(node), to_store) => {
                let (from, to) = if to_store { (node, STORE) } else { (STORE, node) };
                sim.cut_way(Plane::Store, from, to, begins);
            }
            Self::CutFromPeers(Target::Node(node)) => sim.cut(Plane::Peers, node, begins),
            Self::CutReplication(Target::Node(node)) => sim.cut(Plane::Postgres, node, begins),
            Self::Isolated(Target::Node(node)) => PLANES.iter().for_each(|plane| sim.cut(*plane, node, begins)),
            Self::OnlyStore(Target::Node(node)) => {
                sim.cut(Plane::Peers, node, begins);
                sim.cut(Plane::Postgres, node, begins);
            }
            Self::StoreSilent => sim.world.lock().store_mode = if begins { StoreMode::Silent } else { StoreMode::Up },
            Self::StoreRefuses => sim.world.lock().store_mode = if begins { StoreMode::Refusing } else { StoreMode::Up },
            Self::StoreSlow(syncs) => sim.world.lock().store_mode = if begins { StoreMode::Slow(syncs) } else { StoreMode::Up },
            Self::StoreRestored(_) if begins => rollback::back_up(sim),
            Self::StoreRestored(kind) => rollback::roll_back(sim, kind),
            Self::StoreWiped(kind) if begins => rollback::roll_back(sim, kind),
            Self::SilentWatch(Target::Node(node)) if begins => drop(sim.world.lock().silent_watches.insert(node)),
            Self::SilentWatch(Target::Node(node)) => drop(sim.world.lock().silent_watches.remove(node)),
            Self::PostmasterKilled(Target::Node(node)) if begins => {
                let mut world = sim.world.lock();
                let Inner { servers, rng, now, .. } = &mut *world;
                servers.get_mut(node).into_iter().for_each(|server| server.kill_postmaster(*now, *now + lasts, rng));
            }
            Self::Unstoppable(Target::Node(node)) => sim.with_server(node, |server| server.unstoppable = begins),
            Self::LoopHangs(Target::Node(node)) => sim.with_server(node, |server| {
                server.hangs = begins;
                server.changed();
            }),
            Self::SlowPrePromote(Target::Node(node)) => sim.with_server(node, |server| {
                server.pre_promote_hangs = begins;
                server.changed();
            }),
            Self::FastCheckpoint(Target::Node(node)) if begins => {
                let until = sim.now() + lasts;
                sim.with_server(node, |server| server.process.iter_mut().for_each(|process| process.checkpointer.busy_until = until));
            }
            Self::SlowReplay(Target::Node(node)) => sim.with_server(node, |server| server.replays_slowly = begins),
            Self::LateSyncWrites(Target::Node(node)) if begins => {
                let until = sim.now() + lasts;
                sim.world.lock().sync_writes_held.insert(node, until);
            }
            Self::TornReads(Target::Node(node)) => sim.with_server(node, |server| server.torn_reads = begins),
            Self::SlowReload(Target::Node(node)) if begins => {
                let until = sim.now() + lasts;
                sim.with_server(node, |server| server.reloads_at = until);
            }
            Self::FlakyNetwork(Target::Node(node), plane) => {
                let bad = LinkQuality { lost: 0.15, doubled: 0.1, delay: Duration::from_millis(1_500) };
                let mut world = sim.world.lock();
                world.network.changed_at = world.now;
                world.network.set_link_quality(plane, node, if begins { bad } else { LinkQuality::default() });
            }
            Self::AgentStalls(Target::Node(node)) => sim.host(node).stall(begins),
            Self::AgentEnds(Target::Node(node)) if begins => sim.host(node).end(),
            Self::AgentDies(Target::Node(node)) if begins => sim.host(node).kill(),
            Self::EngineDropped(Target::Node(node)) if begins => {
                sim.with_server(node, |server| server.is_engine_dropped = true);
                sim.host(node).kill();
                sim.with_server(node, |server| server.is_engine_dropped = false);
            }
            Self::AgentEnds(Target::Node(node)) | Self::AgentDies(Target::Node(node)) | Self::EngineDropped(Target::Node(node)) => {
                sim.start_agent(node)
            }
            Self::PostgresDies(Target::Node(node)) if begins => sim.crash_server(node),
            Self::MachineDies(Target::Node(node)) => {
                if begins {
                    sim.reset(node);
                    sim.isolate(node, true);
                } else {
                    sim.isolate(node, false);
                    sim.start_agent(node);
                }
            }
            Self::MachineSleeps(Target::Node(node)) => {
                sim.host(node).sleep(begins);
                sim.world.lock().sleep(node, begins);
            }
            Self::DataLost(Target::Node(node)) if begins => sim.lose_data(node),
            Self::ForeignData(Target::Node(node)) => {
                sim.crash_server(node);
                sim.with_server(node, |server| server.data = begins.then(Data::of_another_cluster));
            }
            Self::DiskStalls(Target::Node(node)) => {
                let until = if begins { sim.now() + lasts } else { Duration::ZERO };
                sim.with_server(node, |server| server.disk_stalls_until = until);
            }
            Self::NoStart(Target::Node(node)) => {
                sim.with_server(node, |server| server.fails_to_start = begins);
                if begins {
                    sim.crash_server(node);
                }
            }
            Self::PostgresHangs(Target::Node(node)) => {
                sim.with_server(node, |server| server.process.iter_mut().for_each(|it| it.hung = begins))
            }
            Self::PostmasterHangs(Target::Node(node)) => {
                sim.with_server(node, |server| server.process.iter_mut().for_each(|it| it.postmaster_hung = begins))
            }
            Self::PromotionRejected(Target::Node(node)) => sim.with_server(node, |server| server.faults.rejects_promotion = begins),
            Self::PromotionStalls(Target::Node(node)) => sim.with_server(node, |server| server.faults.promotion_stalls = begins),
            Self::SlowCommand(Target::Node(node)) => sim.with_server(node, |server| server.faults.slow_command = begins),
            Self::ShutdownStalls(Target::Node(node)) => sim.with_server(node, |server| server.faults.shutdown_stalls = begins),
            Self::Overloaded(Target::Node(node)) => sim.with_server(node, |server| server.faults.overloaded = begins),
            Self::BulkLoad(Target::Node(node)) if begins => {
                sim.with_server(node, |server| server.process.iter_mut().for_each(|process| process.bulk_load = operators::BULK_LOAD));
            }
            Self::ShortLeases(Target::Node(node), seconds) => {
                sim.with_server(node, |server| server.faults.longest_lease = begins.then(|| Duration::from_secs(seconds)))
            }
            Self::SlowStart(Target::Node(node)) => sim.with_server(node, |server| server.starts_slowly = begins),
            Self::SlowStop(Target::Node(node)) => sim.with_server(node, |server| server.stops_slowly = begins),
            Self::SlowCheckpoints(Target::Node(node), load) => sim.with_server(node, |server| {
                server.faults.slow_checkpoints = begins.then_some(load);
                server.process.iter_mut().for_each(|process| process.checkpointer.last_begun_at = None);
            }),
            Self::ClockJumps(Target::Node(node), seconds) => sim.host(node).set_wall_clock(if begins { seconds } else { 0 }),
            Self::NoWatchdog(Target::Node(node)) => sim.world.lock().fencing.entry(node).or_default().device.broken = begins,
            Self::SettingRejected(Target::Node(node)) => sim.with_server(node, |server| {
                server.faults.rejects_setting = begins;
                server.has_withheld_setting |= begins;
            }),
            Self::QueryBlocksReplay(Target::Node(node)) => sim.with_server(node, |server| {
                if let Some(process) = &mut server.process {
                    process.has_blocking_query = begins && process.accepts_queries() && matches!(process.phase, Phase::Recovery { .. });
                }
            }),
            Self::WalRemoved(Target::Node(node)) if begins => {
                sim.with_server(node, |server| server.data.iter_mut().for_each(|data| data.oldest_wal = data.wal.replayed));
            }
            Self::ConsumerStalls => sim.world.lock().consumer.is_stalled = begins,
            Self::CutFromRepository(Target::Node(node)) => sim.with_server(node, |server| server.faults.cut_from_repository = begins),
            Self::SlowArchiver(Target::Node(node)) => sim.with_server(node, |server| server.faults.slow_archiver = begins),
            Self::Switchover if begins => operators::switchover(sim, None, true),
            Self::SwitchoverTo(Target::Node(node)) if begins => operators::switchover(sim, Some(node), true),
            Self::SwitchoverScheduled(Target::Node(node), seconds) if begins => operators::schedule_switchover(sim, node, seconds),
            Self::Failover(Target::Node(node)) if begins => operators::switchover(sim, Some(node), false),
            Self::Restart(Target::Node(node)) if begins => restart(sim, node),
            Self::Reinitialize(Target::Node(node)) if begins => operators::reinitialize(sim, node, false),
            Self::ClusterPromoted if begins => operators::promote_cluster(sim),
            Self::Upgrade if begins => start_operation(sim, Request::upgrade(OLD_MAJOR + 1, None)),
            Self::Restore if begins => start_operation(sim, Request::restore(RecoveryTarget::Name("now".to_owned()))),
            Self::Paused => operators::pause(sim, begins),
            Self::PromotedByHand(Target::Node(node)) if begins => operators::promote(sim, node),
            Self::PromotedByMistake(Target::Node(node), writes) if begins => operators::promote_by_mistake(sim, node, writes),
            Self::StoppedByHand(Target::Node(node)) if begins => operators::stop(sim, node),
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

    /// Whether this is an operator's request, which lets agents act even in maintenance mode.
    const fn is_a_request(self) -> bool {
        matches!(
            self,
            Self::Switchover | Self::SwitchoverTo(_) | Self::Failover(_) | Self::Restart(_) | Self::Reinitialize(_) | Self::ClusterPromoted
        )
    }
}

fn restart(sim: &mut Simulation, node: Name) {
    if let Some(handle) = sim.host(node).handle() {
        let world = sim.world.clone();
        sim.host(node).spawn(async move {
            // A second request is refused at once, while the first goes on.
            let is_first = world.lock().checker.maintenance.restarting.insert(node);
            drop(handle.restart(RestartRequest::default()).await);
            if is_first {
                world.lock().checker.maintenance.restarting.remove(node);
            }
        });
    }
}

fn start_operation(sim: &mut Simulation, request: Request) {
    let Some(leader) = Target::Leader.resolve(sim) else { return };
    if let Some(operator) = sim.host(leader).operator() {
        sim.host(leader).spawn(async move { drop(operator.start(request).await) });
    }
}

impl Target {
    /// Returns the node that the target currently refers to.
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
