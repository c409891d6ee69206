//! Running one scenario, and judging what came of it.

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
use crate::scenario::ambush::Ambush;
use crate::scenario::faults::{Fault, What};
use crate::scenario::{Mode, Scenario};
use crate::world::checker::Checker;
use crate::world::exemption::Exemption;
use crate::world::{World, provision};
use crate::{Name, REMOTE, STORE};

/// Agents and world take turns of this length; no message is faster.
pub const QUANTUM: Duration = Duration::from_millis(10);

/// How long a machine takes until its services run.
const BOOT: Duration = Duration::from_secs(12);

/// For so long the cluster must be whole without an interruption in the end.
const CALM: Duration = Duration::from_secs(5);

/// What came of a scenario.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// What must not have happened.
    pub violations: Vec<String>,
    /// The exemptions that suppressed a finding.
    pub exemptions: BTreeSet<Exemption>,
    /// What happened since the cluster was complete.
    pub events: Vec<(Duration, Event)>,
    /// The ambushes whose transition did not occur.
    pub unsprung: Vec<Ambush>,
    /// For each acknowledged row that the last leader lacks, the node that acknowledged it.
    pub lost: Vec<Name>,
    /// Stands for the whole history.
    pub hash: u64,
    /// The history, if it was to be kept.
    pub history: Vec<String>,
    /// How much virtual time passed.
    pub took: Duration,
    /// When clients were told that a row is safe.
    pub acknowledged: Vec<Duration>,
    /// Who was promoted when, to which timeline.
    pub promotions: Vec<(Duration, Name, u32)>,
    /// When the cluster was complete and faults could begin.
    pub complete_at: Duration,
    /// When it was whole again after the last of them.
    pub whole_at: Duration,
}

/// A simulation under way.
pub struct Simulation {
    /// The world outside the agents.
    pub world: World,
    scenario: Arc<Scenario>,
    hosts: Vec<Host>,
    unsprung: Vec<Ambush>,
    trace: SharedTrace,
    complete_at: Duration,
    whole_at: Duration,
}

/// Runs a scenario. `keep` its history for people to read.
pub fn run(scenario: &Scenario, keep: bool) -> Outcome {
    fastrand::seed(scenario.seed);
    let trace = SharedTrace::new(keep);
    let _logs = tracing::subscriber::set_default(trace.clone());
    let mut sim = Simulation::new(scenario, trace.clone());
    sim.play();
    let now = sim.now();
    let world = sim.world.lock();
    let promotions = world.checker.promotions.clone();
    let (violations, acknowledged) = (world.checker.violations.clone(), world.checker.acknowledged.iter().map(|row| row.at).collect());
    let (exemptions, events) = (world.checker.used.all(), world.recorded.clone());
    let lost = world.checker.last_leader.iter().flat_map(|(leader, _)| world.missing_on(leader)).map(|row| row.node).collect();
    drop(world);
    let (hash, history) = {
        let trace = trace.lock();
        (trace.hash(), trace.lines().to_vec())
    };
    let (complete_at, whole_at) = (sim.complete_at, sim.whole_at);
    Outcome {
        violations,
        exemptions,
        events,
        unsprung: sim.unsprung.clone(),
        lost,
        hash,
        history,
        took: now,
        acknowledged,
        promotions,
        complete_at,
        whole_at,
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
        // Rates differ by less than one percent.
        let rate = |rng: &mut fastrand::Rng| 1.0 + (rng.f64() - 0.5) / 125.0;
        let hosts = scenario.names().iter().map(|name| Host::new(name, world.clone(), Arc::clone(&shared), rate(&mut rng))).collect();
        Self { world, scenario: shared, hosts, unsprung: Vec::new(), trace, complete_at: Duration::ZERO, whole_at: Duration::ZERO }
    }

    /// The time.
    pub fn now(&self) -> Duration {
        self.world.lock().now
    }

    /// What is simulated.
    pub fn scenario(&self) -> &Scenario {
        &self.scenario
    }

    /// The names of the machines.
    pub fn names(&self) -> &'static [Name] {
        self.scenario.names()
    }

    /// The machine called `name`.
    pub fn host(&mut self, name: Name) -> &mut Host {
        let index = self.scenario.names().iter().position(|node| *node == name).expect("a node of this scenario");
        &mut self.hosts[index]
    }

    /// Changes the PostgreSQL on `node`.
    pub fn with_server(&mut self, node: Name, change: impl FnOnce(&mut Server)) {
        if let Some(server) = self.world.lock().servers.get_mut(node) {
            change(server);
        }
    }

    /// The PostgreSQL on `node` ends without a word.
    pub fn crash_server(&mut self, node: Name) {
        let mut world = self.world.lock();
        let crate::world::Inner { servers, rng, .. } = &mut *world;
        if let Some(server) = servers.get_mut(node) {
            server.crash(rng);
        }
    }

    /// The machine `node` is switched off at once.
    pub fn reset(&mut self, node: Name) {
        self.host(node).kill();
        self.crash_server(node);
        let mut world = self.world.lock();
        let Some(server) = world.servers.get_mut(node) else { return };
        server.orphan = None;
        if provision::break_off(server).is_some_and(|program| !program.rewinds) {
            server.half_copy = true;
        }
    }

    /// The data of `node` are gone, if another node leads and has everything.
    pub fn lose_data(&mut self, node: Name) {
        let is_safe = {
            let world = self.world.lock();
            let leader = world.lock_owner().and_then(|owner| crate::name_of(&owner)).filter(|leader| *leader != node);
            // Without the key an empty node founds another cluster as soon as nobody leads.
            let is_known = world.store.get(&crate::key("initialize")).is_some();
            is_known && leader.is_some_and(|leader| world.servers[leader].is_writable(world.now))
        };
        if !is_safe {
            return;
        }
        self.crash_server(node);
        self.with_server(node, |server| {
            provision::break_off(server);
            (server.data, server.half_copy) = (None, false);
            server.changed();
        });
        self.trace.note(self.now(), node, "its data are gone");
    }

    /// Starts the agent on `node`, if it does not run.
    pub fn start_agent(&mut self, node: Name) {
        let now = self.now();
        self.host(node).start_at(now);
    }

    /// Closes or opens one direction.
    pub fn cut_way(&mut self, plane: Plane, from: Name, to: Name, close: bool) {
        let mut world = self.world.lock();
        let now = world.now;
        let network = &mut world.network;
        network.changed_at = now;
        if close { network.close(plane, from, to) } else { network.open(plane, from, to) }
    }

    /// Closes or opens a plane between `node` and everybody else.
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

    /// Closes or opens everything.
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
            self.host(node).start_at(now + BOOT);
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

    fn broken(&self) -> bool {
        !self.world.lock().checker.violations.is_empty()
    }

    /// Runs until `done`; `false` if `limit` passed before, or something is wrong.
    pub(crate) fn until(&mut self, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> bool {
        let end = self.now() + limit;
        while !done(self) {
            if self.now() >= end || self.broken() {
                return false;
            }
            self.step();
        }
        true
    }

    fn note(&self, what: &str) {
        self.trace.note(self.now(), "--", what);
    }

    fn fails(&self, what: &str) {
        let state = self.state();
        self.world.lock().violation(format!("{what}; {state}"));
    }

    /// Everybody's state, in one line.
    fn state(&self) -> String {
        let world = self.world.lock();
        let server = |server: &Server| {
            let what = match &server.process {
                None => "down".to_owned(),
                Some(process) => format!("{:?} from {:?}", process.phase, process.receiver.connection.map(|(from, _)| from)),
            };
            let wal = server.data.as_ref().map(|data| (data.wal.timeline, data.wal.end()));
            format!("{}: {what} {wal:?}", server.name)
        };
        let servers: Vec<String> = world.servers.values().map(|each| server(each)).collect();
        format!("lock: {:?}; {}", world.lock_owner(), servers.join("; "))
    }

    /// Whether there is one primary, with the lock, and everybody else follows it as it should.
    pub(crate) fn is_whole(&self) -> bool {
        let world = self.world.lock();
        let Some(leader) = world.lock_owner() else { return false };
        world.servers.values().filter(|server| server.name != REMOTE).all(|server| {
            let Some(process) = &server.process else { return false };
            if server.name == leader && !world.follows_another() {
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
        if !self.until(Duration::from_secs(60), |sim| sim.has_begun("a")) {
            return self.fails("the first node does not bootstrap the cluster");
        }
        for name in &scenario.names()[1..] {
            let now = self.now();
            self.host(name).start_at(now);
        }
        if !self.until(Duration::from_secs(120), Self::is_whole) {
            return self.fails("the cluster does not become complete");
        }
        self.until(scenario.loop_wait() * 2, |_| false);
        if self.broken() {
            return;
        }
        self.note("the cluster is complete");
        self.complete_at = self.now();
        self.run_faults();
        if self.broken() {
            return;
        }
        self.note("everything is healed");
        self.world.lock().record(Event::Healed);
        recovery::help(self);
        // LIV6, with what building everybody anew takes.
        let bound = scenario.ttl() + scenario.loop_wait() * 6 + Duration::from_secs(90);
        if !recovery::attend(self, bound, Self::is_whole) && !self.broken() {
            return self.fails("LIV6: the cluster does not become whole again");
        }
        self.whole_at = self.now();
        let before = self.world.lock().checker.acknowledged.len();
        let bound = scenario.loop_wait() * 3 + Duration::from_secs(10);
        if !self.until(bound, |sim| sim.world.lock().checker.acknowledged.len() > before) && !self.broken() {
            return self.fails("LIV5: nothing is acknowledged any more");
        }
        self.world.lock().busy = false;
        // A lock that was there may have run out just then: what counts is what lasts.
        let (mut whole_since, bound) = (self.now(), scenario.ttl() + scenario.loop_wait() * 6 + Duration::from_secs(90));
        let lasts = recovery::attend(self, bound, |sim| {
            if !sim.is_whole() {
                whole_since = sim.now();
            }
            sim.now().saturating_sub(whole_since) >= CALM
        });
        if !lasts && !self.broken() {
            return self.fails("LIV6: the cluster does not stay whole");
        }
        let undone = |sim: &Self| sim.world.lock().left_undone(&scenario);
        self.until(scenario.loop_wait() * 3, |sim| undone(sim).is_none() && sim.is_whole());
        if self.broken() {
            return;
        }
        if let Some(what) = undone(self) {
            return self.fails(&what);
        }
        // Whoever proves a standby writes a record, which must arrive everywhere.
        self.until(Duration::from_secs(1), |_| false);
        self.judge_the_end();
    }

    /// Whether the first node leads.
    fn has_begun(&self, node: Name) -> bool {
        let world = self.world.lock();
        let server = &world.servers[node];
        let runs = server.process.as_ref().is_some_and(Process::answers) && world.lock_owner().as_deref() == Some(node);
        runs && (world.follows_another() || server.is_writable(world.now))
    }

    fn run_faults(&mut self) {
        let begin = self.now();
        let scenario = Arc::clone(&self.scenario);
        let mut waiting: Vec<Fault> = scenario.faults.iter().rev().copied().collect();
        waiting.sort_by_key(|fault| std::cmp::Reverse(fault.at));
        let mut ambushes = scenario.ambushes.clone();
        self.world.lock().transitions.clear();
        self.world.lock().recorded.clear();
        let mut active: Vec<(Duration, What)> = Vec::new();
        loop {
            let now = self.now();
            let mut index = 0;
            while index < active.len() {
                if active[index].0 <= now {
                    let (_, what) = active.remove(index);
                    self.note(&format!("ends: {what:?}"));
                    self.world.lock().record(Event::Ended(what));
                    what.apply(self, false, Duration::ZERO);
                } else {
                    index += 1;
                }
            }
            let (at, transitions) = (now.saturating_sub(begin), std::mem::take(&mut self.world.lock().transitions));
            ambushes.retain(|ambush| {
                let Some(actor) = ambush.set_off_by(&transitions, at) else {
                    let waits = at < ambush.from + Ambush::PATIENCE;
                    self.unsprung.extend((!waits).then_some(*ambush));
                    return waits;
                };
                let fault = Fault { at: at + ambush.delay, lasts: ambush.lasts, what: ambush.what.aimed_at(actor) };
                waiting.insert(waiting.partition_point(|later| later.at > fault.at), fault);
                false
            });
            while waiting.last().is_some_and(|fault| begin + fault.at <= now) {
                let Some(fault) = waiting.pop() else { break };
                let Some(what) = fault.what.resolved(self) else { continue };
                // Two of a kind at once would end together.
                if active.iter().any(|(_, other)| what.excludes(*other)) {
                    continue;
                }
                self.note(&format!("begins, for {:.2} s: {what:?}", fault.lasts.as_secs_f64()));
                self.world.lock().record(Event::Began(what));
                what.apply(self, true, fault.lasts);
                active.push((now + fault.lasts, what));
            }
            if (waiting.is_empty() && active.is_empty() && ambushes.is_empty()) || self.broken() {
                return;
            }
            self.step();
        }
    }

    fn judge_the_end(&mut self) {
        let world = self.world.lock();
        let mut found = Vec::new();
        let leader = world.lock_owner().and_then(|owner| crate::name_of(&owner));
        let Some(leader) = leader else {
            drop(world);
            return self.fails("LIV6: nobody leads in the end");
        };
        let lost = world.lost_on(leader);
        if !lost.is_empty() {
            found.push(format!("SAF7/8: {} acknowledged rows are gone in the end, first {:?}", lost.len(), lost.first()));
        }
        let reference = world.servers[leader].data.as_ref();
        for server in world.servers.values().filter(|server| server.name != REMOTE) {
            let same = match (reference, server.data.as_ref()) {
                // The last of it may not be in the archive yet.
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
        for what in found {
            self.fails(&what);
        }
    }
}
