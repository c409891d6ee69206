//! Runs one scenario and checks its outcome.

pub(super) mod effects;
pub mod operators;
pub(super) mod recovery;
pub(super) mod rollback;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ha_engine::settings::WatchdogMode;

use crate::agent::host::Host;
use crate::event::Event;
use crate::model::network::{PLANES, Plane};
use crate::model::server::{Phase, Process, Server};
use crate::model::trace::{self, SharedTrace};
use crate::scenario::faults::{Fault, FaultKind, Target};
use crate::scenario::trigger::Trigger;
use crate::scenario::{Mode, Scenario};
use crate::world::checker::Checker;
use crate::world::exemption::Exemption;
use crate::world::{World, backups, provision};
use crate::{Name, REMOTE, STORE};

/// The length of one simulation step, which is also the minimum message latency.
pub const QUANTUM: Duration = Duration::from_millis(10);

/// The time from a machine's reset until its services run.
const BOOT_TIME: Duration = Duration::from_secs(12);

/// How long the cluster must stay continuously healthy at the end of a run.
const STABLE_PERIOD: Duration = Duration::from_secs(5);

/// The result of running a scenario.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The invariant violations that were found.
    pub violations: Vec<String>,
    /// The exemptions that suppressed a finding.
    pub exemptions: BTreeSet<Exemption>,
    /// The events since the initial cluster was complete.
    pub events: Vec<(Duration, Event)>,
    /// The triggers whose transition did not occur.
    pub unfired: Vec<Trigger>,
    /// For each acknowledged row that the last leader lacks, the node that acknowledged it.
    pub lost: Vec<Name>,
    /// The number of segments in the last leader's history that will never be archived.
    pub never_archived: usize,
    /// The hash of the whole history.
    pub hash: u64,
    /// The lines of the trace, if the caller asked to keep them.
    pub history: Vec<String>,
    /// How much virtual time passed.
    pub took: Duration,
    /// The times at which rows were acknowledged to clients.
    pub acknowledged: Vec<Duration>,
    /// The time, node and new timeline of each promotion.
    pub promotions: Vec<(Duration, Name, u32)>,
    /// When the initial cluster was complete and faults could begin.
    pub complete_at: Duration,
    /// When the cluster was healthy again after the last fault.
    pub recovered_at: Duration,
}

/// A running simulation.
pub struct Simulation {
    /// The world outside the agents.
    pub world: World,
    scenario: Arc<Scenario>,
    hosts: Vec<Host>,
    unfired: Vec<Trigger>,
    trace: SharedTrace,
    complete_at: Duration,
    recovered_at: Duration,
    /// The history ends at the first violation that contains this text.
    ends_at: Option<String>,
}

/// Runs a scenario to its end, also after a violation. If `keep` is set, the outcome includes the readable history.
pub fn run(scenario: &Scenario, keep: bool) -> Outcome {
    run_until(scenario, keep, None)
}

/// Like [`run`], but ends the history at the first violation that contains `ends_at`.
pub fn run_until(scenario: &Scenario, keep: bool, ends_at: Option<&str>) -> Outcome {
    fastrand::seed(scenario.seed);
    let trace = SharedTrace::new(keep);
    let _logs = tracing::subscriber::set_default(trace.clone());
    let mut sim = Simulation::new(scenario, trace.clone());
    sim.ends_at = ends_at.map(str::to_owned);
    sim.play();
    let now = sim.now();
    let world = sim.world.lock();
    let promotions = world.checker.promotions.clone();
    let (violations, acknowledged) = (world.checker.violations.clone(), world.checker.acknowledged.iter().map(|row| row.at).collect());
    let (exemptions, events) = (world.checker.used.all(), world.recorded.clone());
    let lost = world.checker.last_leader.iter().flat_map(|(leader, _)| world.missing_on(leader)).map(|row| row.node).collect();
    let never_archived = world.checker.last_leader.map_or(0, |(leader, _)| world.segments_never_archived(leader));
    drop(world);
    let (hash, history) = {
        let trace = trace.lock();
        (trace.hash(), trace.lines().to_vec())
    };
    let (complete_at, recovered_at) = (sim.complete_at, sim.recovered_at);
    Outcome {
        violations,
        exemptions,
        events,
        unfired: sim.unfired.clone(),
        lost,
        never_archived,
        hash,
        history,
        took: now,
        acknowledged,
        promotions,
        complete_at,
        recovered_at,
    }
}

impl Simulation {
    fn new(scenario: &Scenario, trace: SharedTrace) -> Self {
        let checker = Checker {
            synchronous: scenario.mode != Mode::Async,
            strict: scenario.mode == Mode::Strict || !scenario.setup.sites.is_empty(),
            sites: scenario.setup.sites,
            maximum_lag: scenario.maximum_lag,
            never_lead: scenario.names().iter().copied().filter(|name| scenario.setup.tags_of(name).nofailover()).collect(),
            watchdog_required: scenario.setup.watchdog == WatchdogMode::Required,
            shortest_ttl: scenario.ttl(),
            unchecked_divergence: Exemption::DivergenceUnchecked.when(!scenario.use_pg_rewind && !scenario.reinitializes),
            ..Checker::default()
        };
        let world = World::new(scenario.seed, scenario.names(), QUANTUM, checker, trace.clone());
        {
            let mut world = world.lock();
            world.wanted = scenario.document();
            world.repository = scenario.setup.repository.then(Default::default);
            world.consumer.kind = scenario.setup.consumer;
            if scenario.setup.standby {
                let remote = Server::primary_of_another_cluster(&mut world.rng);
                world.servers.insert(REMOTE, Box::new(remote));
            }
            for server in world.servers.values_mut() {
                server.restores = scenario.setup.tags_of(server.name).nostream();
            }
        }
        let shared = Arc::new(scenario.clone());
        let mut rng = fastrand::Rng::with_seed(scenario.seed.rotate_left(17));
        // Clock rates differ by less than one percent.
        let rate = |rng: &mut fastrand::Rng| 1.0 + (rng.f64() - 0.5) / 125.0;
        let hosts = scenario.names().iter().map(|name| Host::new(name, world.clone(), Arc::clone(&shared), rate(&mut rng))).collect();
        Self {
            world,
            scenario: shared,
            hosts,
            unfired: Vec::new(),
            trace,
            complete_at: Duration::ZERO,
            recovered_at: Duration::ZERO,
            ends_at: None,
        }
    }

    /// Returns the simulation time.
    pub fn now(&self) -> Duration {
        self.world.lock().now
    }

    /// Returns the scenario being run.
    pub fn scenario(&self) -> &Scenario {
        &self.scenario
    }

    /// Returns the names of the machines.
    pub fn names(&self) -> &'static [Name] {
        self.scenario.names()
    }

    /// Returns the machine named `name`.
    pub fn host(&mut self, name: Name) -> &mut Host {
        let index = self.scenario.names().iter().position(|node| *node == name).expect("a node of this scenario");
        &mut self.hosts[index]
    }

    /// Applies `change` to the PostgreSQL server on `node`.
    pub fn with_server(&mut self, node: Name, change: impl FnOnce(&mut Server)) {
        if let Some(server) = self.world.lock().servers.get_mut(node) {
            change(server);
        }
    }

    /// Crashes the PostgreSQL server on `node`.
    pub fn crash_server(&mut self, node: Name) {
        let mut world = self.world.lock();
        let crate::world::Inner { servers, rng, .. } = &mut *world;
        if let Some(server) = servers.get_mut(node) {
            server.crash(rng);
        }
    }

    /// Powers off the machine `node` abruptly.
    pub fn reset(&mut self, node: Name) {
        self.host(node).kill();
        self.crash_server(node);
        let mut world = self.world.lock();
        world.fencing.entry(node).or_default().promises = None;
        let Some(server) = world.servers.get_mut(node) else { return };
        server.orphan = None;
        if provision::abort_program(server).is_some_and(|program| !program.rewinds) {
            server.half_copy = true;
        }
    }

    /// Deletes the data directory of `node`, provided that another node is a writable leader.
    pub fn lose_data(&mut self, node: Name) {
        let is_safe = {
            let world = self.world.lock();
            let leader = world.lock_owner().and_then(|owner| crate::name_of(&owner)).filter(|leader| *leader != node);
            // Without `/initialize`, an empty node bootstraps a new cluster as soon as there is no leader.
            let is_known = world.store.get(&crate::key("initialize")).is_some();
            is_known && leader.is_some_and(|leader| world.servers[leader].is_writable(world.now))
        };
        if !is_safe {
            return;
        }
        self.crash_server(node);
        self.with_server(node, |server| {
            provision::abort_program(server);
            (server.data, server.half_copy) = (None, false);
            server.changed();
        });
        self.trace.note(self.now(), node, "its data are gone");
    }

    /// Starts the agent on `node`, unless it is running.
    pub fn start_agent(&mut self, node: Name) {
        let now = self.now();
        self.host(node).start_at(now);
    }

    /// Blocks or unblocks one direction of a link.
    pub fn cut_way(&mut self, plane: Plane, from: Name, to: Name, close: bool) {
        let mut world = self.world.lock();
        let now = world.now;
        let network = &mut world.network;
        network.changed_at = now;
        if close { network.close(plane, from, to) } else { network.open(plane, from, to) }
    }

    /// Blocks or unblocks one plane between `node` and all other endpoints.
    pub fn cut(&mut self, plane: Plane, node: Name, close: bool) {
        let others: Vec<Name> = match plane {
            Plane::Store => vec![STORE],
            _ => self.scenario.names().iter().copied().chain([REMOTE]).filter(|other| *other != node).collect(),
        };
        for other in others {
            self.cut_way(plane, node, other, close);
            self.cut_way(plane, other, node, close);
        }
    }

    /// Blocks or unblocks all traffic to and from `node`.
    pub fn isolate(&mut self, node: Name, close: bool) {
        for plane in PLANES {
            self.cut(plane, node, close);
        }
    }

    fn step(&mut self) {
        let now = self.now();
        if now.subsec_nanos() == 0 {
            self.confirm_operation();
        }
        for host in &mut self.hosts {
            host.step(now, now + QUANTUM);
        }
        trace::enter("", now);
        let reset = {
            let mut world = self.world.lock();
            world.advance(QUANTUM);
            std::mem::take(&mut world.reset)
        };
        for node in reset {
            self.reset(node);
            self.host(node).start_at(now + BOOT_TIME);
        }
    }

    /// Confirms an operation that is ready, through any agent that can.
    fn confirm_operation(&self) {
        let Some(id) = self.world.lock().ready_operation() else { return };
        for host in &self.hosts {
            if let Some(operator) = host.operator() {
                host.spawn(async move { drop(operator.confirm(id).await) });
            }
        }
    }

    fn is_cut_short(&self) -> bool {
        self.ends_at.as_ref().is_some_and(|text| self.world.lock().checker.violations.iter().any(|violation| violation.contains(text)))
    }

    /// Runs until `done` returns true. Returns `false` if `limit` passes first or the history is cut short.
    pub(crate) fn until(&mut self, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> bool {
        let end = self.now() + limit;
        while !done(self) {
            if self.now() >= end || self.is_cut_short() {
                return false;
            }
            self.step();
        }
        true
    }

    fn note(&self, message: &str) {
        self.trace.note(self.now(), "--", message);
    }

    fn fail(&self, message: &str) {
        if self.is_cut_short() {
            return;
        }
        let state = self.state();
        self.world.lock().violation(format!("{message}; {state}"));
    }

    /// Formats the lock holder and the state of every server as one line.
    fn state(&self) -> String {
        let world = self.world.lock();
        let server = |server: &Server| {
            let state = match &server.process {
                None => "down".to_owned(),
                Some(process) => format!("{:?} from {:?}", process.phase, process.receiver.connection.map(|(from, _)| from)),
            };
            let wal = server.data.as_ref().map(|data| (data.wal.timeline, data.wal.end()));
            format!("{}: {state} {wal:?}", server.name)
        };
        let servers: Vec<String> = world.servers.values().map(|each| server(each)).collect();
        format!("lock: {:?}; {}", world.lock_owner(), servers.join("; "))
    }

    /// Whether the lock holder is the only primary and every other node follows its expected upstream.
    pub(crate) fn is_healthy(&self) -> bool {
        let world = self.world.lock();
        let Some(leader) = world.lock_owner() else { return false };
        world.servers.values().filter(|server| server.name != REMOTE).all(|server| {
            let Some(process) = &server.process else { return false };
            if server.name == leader && !world.is_standby_cluster() {
                return process.is_writable(world.now);
            }
            let upstream = self.scenario.setup.upstream_of(server.name, &leader);
            let upstream = if server.name == leader { upstream.map(|_| REMOTE) } else { upstream };
            let timeline = |server: &Server| server.data.as_ref().map(|data| data.wal.timeline);
            matches!(process.phase, Phase::Recovery { accepting: true, .. })
                && timeline(server) == world.servers.get(leader.as_str()).and_then(|leader| timeline(leader))
                && process.receiver.connection.map(|(from, _)| from) == upstream
                && world.checker.agents.get(server.name).is_some_and(|agent| agent.runs)
        })
    }

    fn play(&mut self) {
        let scenario = Arc::clone(&self.scenario);
        self.host(scenario.names()[0]).start_at(Duration::ZERO);
        if !self.until(Duration::from_secs(60), |sim| sim.has_bootstrapped("a")) {
            return self.fail("the first node does not bootstrap the cluster");
        }
        for name in &scenario.names()[1..] {
            let now = self.now();
            self.host(name).start_at(now);
        }
        if !self.until(Duration::from_secs(120), Self::is_healthy) {
            return self.fail("the cluster does not become complete");
        }
        self.until(scenario.loop_wait() * 2, |_| false);
        self.note("the cluster is complete");
        self.complete_at = self.now();
        self.world.lock().has_faults = true;
        self.run_faults();
        self.world.lock().has_faults = false;
        self.note("everything is healed");
        self.world.lock().record(Event::Healed);
        let healed_at = self.now();
        recovery::intervene(self);
        // The bound for LIV6 includes the time to reinitialize every node.
        let bound = scenario.ttl() + scenario.loop_wait() * 6 + Duration::from_secs(90);
        if !recovery::run_with_repairs(self, bound, Self::is_healthy) {
            self.fail("LIV6: the cluster does not become whole again");
        }
        self.recovered_at = self.now();
        let before = self.world.lock().checker.acknowledged.len();
        if !self.until(scenario.loop_wait() * 3 + Duration::from_secs(10), |sim| sim.world.lock().checker.acknowledged.len() > before) {
            self.fail("LIV5: nothing is acknowledged any more");
        }
        if scenario.setup.backups && !self.until(backups::CATCH_UP, |sim| sim.world.lock().has_backup_for(healed_at)) {
            self.fail("LIV13: the backup that was due when the faults ended has not been taken");
        }
        let is_restorable = |sim: &Self| Target::Leader.resolve(sim).is_some_and(|leader| sim.world.lock().is_restorable(leader));
        if scenario.setup.repository && !self.until(backups::CATCH_UP, is_restorable) {
            self.fail("LIV13: no backup reaches the end of the archive");
        }
        self.world.lock().busy = false;
        // The lock may be just about to expire, so the cluster must stay healthy for a while.
        let mut healthy_since = self.now();
        let lasts = recovery::run_with_repairs(self, bound, |sim| {
            if !sim.is_healthy() {
                healthy_since = sim.now();
            }
            sim.now().saturating_sub(healthy_since) >= STABLE_PERIOD
        });
        if !lasts {
            self.fail("LIV6: the cluster does not stay whole");
        }
        let pending = |sim: &Self| sim.world.lock().pending_work(&scenario);
        self.until(scenario.loop_wait() * 3, |sim| pending(sim).is_none() && sim.is_healthy());
        if let Some(message) = pending(self) {
            self.fail(&message);
        }
        // Proving a standby writes a WAL record, which needs time to reach every node.
        self.until(Duration::from_secs(1), |_| false);
        self.check_final_state();
    }

    /// Whether `node` holds the lock and its server is up, which ends the bootstrap.
    fn has_bootstrapped(&self, node: Name) -> bool {
        let world = self.world.lock();
        let server = &world.servers[node];
        let runs = server.process.as_ref().is_some_and(Process::accepts_queries) && world.lock_owner().as_deref() == Some(node);
        runs && (world.is_standby_cluster() || server.is_writable(world.now))
    }

    fn run_faults(&mut self) {
        let begin = self.now();
        let scenario = Arc::clone(&self.scenario);
        let mut waiting: Vec<Fault> = scenario.faults.iter().rev().copied().collect();
        waiting.sort_by_key(|fault| std::cmp::Reverse(fault.at));
        let mut triggers = scenario.triggers.clone();
        self.world.lock().transitions.clear();
        self.world.lock().recorded.clear();
        let mut active: Vec<(Duration, FaultKind)> = Vec::new();
        loop {
            let now = self.now();
            let mut index = 0;
            while index < active.len() {
                if active[index].0 <= now {
                    let (_, kind) = active.remove(index);
                    self.note(&format!("ends: {kind:?}"));
                    self.world.lock().record(Event::Ended(kind));
                    kind.apply(self, false, Duration::ZERO);
                } else {
                    index += 1;
                }
            }
            let (at, transitions) = (now.saturating_sub(begin), std::mem::take(&mut self.world.lock().transitions));
            triggers.retain(|trigger| {
                let Some(actor) = trigger.fired_by(&transitions, at) else {
                    let waits = at < trigger.from + Trigger::TIMEOUT;
                    self.unfired.extend((!waits).then_some(*trigger));
                    return waits;
                };
                let fault = Fault { at: at + trigger.delay, lasts: trigger.lasts, kind: trigger.kind.with_actor(actor) };
                waiting.insert(waiting.partition_point(|later| later.at > fault.at), fault);
                false
            });
            while waiting.last().is_some_and(|fault| begin + fault.at <= now) {
                let Some(fault) = waiting.pop() else { break };
                let Some(kind) = fault.kind.resolved(self) else { continue };
                // Two overlapping faults of the same kind would end together.
                if active.iter().any(|(_, other)| kind.excludes(*other)) {
                    continue;
                }
                self.note(&format!("begins, for {:.2} s: {kind:?}", fault.lasts.as_secs_f64()));
                self.world.lock().record(Event::Began(kind));
                kind.apply(self, true, fault.lasts);
                active.push((now + fault.lasts, kind));
            }
            if (waiting.is_empty() && active.is_empty() && triggers.is_empty()) || self.is_cut_short() {
                return;
            }
            self.step();
        }
    }

    fn check_final_state(&mut self) {
        let world = self.world.lock();
        let mut found = Vec::new();
        let leader = world.lock_owner().and_then(|owner| crate::name_of(&owner));
        let Some(leader) = leader else {
            drop(world);
            return self.fail("LIV6: nobody leads in the end");
        };
        let lost = world.lost_on(leader);
        if !lost.is_empty() {
            found.push(format!("SAF7/8: {} acknowledged rows are gone in the end, first {:?}", lost.len(), lost.first()));
        }
        let reference = world.servers[leader].data.as_ref();
        for server in world.servers.values().filter(|server| server.name != REMOTE) {
            let same = match (reference, server.data.as_ref()) {
                // The newest WAL may not be archived yet.
                (Some(reference), Some(data)) => {
                    (data.wal.end() == reference.wal.end() || server.restores) && data.wal.agrees_with(&reference.wal)
                }
                _ => false,
            };
            if !same {
                found.push(format!("LIV6: {} has other content than the leader {leader} in the end", server.name));
            }
        }
        drop(world);
        for message in found {
            self.fail(&message);
        }
    }
}
