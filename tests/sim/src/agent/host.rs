//! One machine's agent: the real engine in a runtime of its own, whose clock moves only when the simulation says so.
//!
//! A runtime for each agent makes it a process: it can be stopped at any place and go on late, its clock can run fast or slow,
//! and when it is killed everything it was doing is gone, while what it had sent is still under way.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dcs_core::adapter::KeyValueDcs;
use dcs_core::keys::ClusterPath;
use dcs_core::model::MemberName;
use dcs_core::{Clock, Moment};
use ha_engine::EngineHandle;
use ha_engine::decide::journal::Rule;
use ha_engine::driver::{Ended, Engine, Parts};
use ha_engine::operation::{Operator, simulation};
use ha_engine::settings::SettingsSource;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::files::Files;
use super::gate::IdleGate;
use super::local::LocalServer;
use super::peers::{OtherAgents, answer_others};
use crate::Name;
use crate::event::Event;
use crate::model::trace;
use crate::scenario::Scenario;
use crate::world::World;
use crate::world::checker::Glimpse;
use crate::world::fencing::LocalFencing;
use crate::world::store::Client;

/// After this time a service manager starts an agent that has ended.
const RESTART: Duration = Duration::from_secs(2);
/// How long a shutdown waits for the cancelled step of an operation.
const LAST_STEP: Duration = Duration::from_secs(20);
/// Where wall clocks begin, in seconds since the epoch.
const WALL: i64 = 1_800_000_000;

/// The clock of one process: its runtime's, and what the machine slept meanwhile.
#[derive(Debug)]
struct HostClock {
    origin: Instant,
    started_at: Duration,
    slept_millis: AtomicU64,
    /// By how many seconds the machine's wall clock is wrong.
    wrong_by: Arc<AtomicI64>,
}

impl HostClock {
    fn elapsed(&self) -> Duration {
        self.started_at + self.origin.elapsed() + Duration::from_millis(self.slept_millis.load(Ordering::Relaxed))
    }
}

impl Clock for HostClock {
    fn now(&self) -> Moment {
        Moment::from_origin(self.elapsed())
    }

    fn wall(&self) -> jiff::Timestamp {
        let begin = jiff::Timestamp::from_second(WALL).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
        let wrong_by = jiff::SignedDuration::from_secs(self.wrong_by.load(Ordering::Relaxed));
        begin.checked_add(self.elapsed()).and_then(|wall| wall.checked_add(wrong_by)).unwrap_or(jiff::Timestamp::MAX)
    }
}

/// What the agent's tasks leave for the simulation to see.
#[derive(Debug, Default)]
struct Shown {
    handle: Option<EngineHandle>,
    /// Only in a scenario with a cluster operation.
    operator: Option<(Arc<Operator>, JoinHandle<()>)>,
    ended: Option<String>,
}

struct Agent {
    runtime: Runtime,
    clock: Arc<HostClock>,
    shown: Arc<Mutex<Shown>>,
    /// When it was started.
    born: Duration,
    /// How far its runtime has come, in its own milliseconds.
    reached: u64,
    /// The number of the first journal entry that is not yet an event.
    unread: u64,
    gate: IdleGate,
}

impl Drop for Agent {
    /// A runtime that is dropped waits for its blocking work.
    fn drop(&mut self) {
        self.gate.set(true);
    }
}

/// A machine and its agent.
pub struct Host {
    name: Name,
    world: World,
    scenario: Arc<Scenario>,
    /// How fast its clock runs.
    rate: f64,
    agent: Option<Agent>,
    /// It is not scheduled.
    stalled: bool,
    /// The whole machine sleeps.
    asleep: bool,
    start_at: Option<Duration>,
    /// Its service was stopped.
    stays_down: bool,
    /// By how many seconds its wall clock is wrong.
    wrong_by: Arc<AtomicI64>,
}

impl Host {
    /// A machine whose agent has not been started.
    pub fn new(name: Name, world: World, scenario: Arc<Scenario>, rate: f64) -> Self {
        let (stalled, asleep, stays_down) = (false, false, false);
        Self { name, world, scenario, rate, agent: None, stalled, asleep, start_at: None, stays_down, wrong_by: Arc::default() }
    }

    /// Starts the agent at `at`, if it does not run then.
    pub fn start_at(&mut self, at: Duration) {
        self.start_at = Some(at);
        self.stays_down = false;
    }

    /// The agent is gone, at once. A program that it had started goes on.
    pub fn kill(&mut self) {
        self.agent = None;
        self.start_at = None;
        self.stalled = false;
        let mut world = self.world.lock();
        if let Some(program) = world.servers.get_mut(self.name).and_then(|server| server.program.as_mut()) {
            program.left = true;
        }
    }

    /// Tells the agent to end in order; it is not started again by itself.
    pub fn end(&mut self) {
        self.stays_down = true;
        let (Some(handle), Some(agent)) = (self.handle(), &self.agent) else { return };
        let operator = agent.shown.lock().unwrap_or_else(PoisonError::into_inner).operator.take();
        self.spawn(async move {
            if let Some((operator, mut task)) = operator {
                operator.stop();
                if tokio::time::timeout(LAST_STEP, &mut task).await.is_err() {
                    task.abort();
                }
            }
            // An engine that has ended needs no shutdown.
            handle.send(ha_engine::Command::Shutdown).await.unwrap_or_default();
        });
    }

    /// The agent's part in cluster operations, if it runs.
    pub fn operator(&self) -> Option<Arc<Operator>> {
        let shown = self.agent.as_ref()?.shown.lock().unwrap_or_else(PoisonError::into_inner);
        shown.operator.as_ref().map(|(operator, _)| Arc::clone(operator))
    }

    /// Stops the agent (SIGSTOP), or lets it go on.
    pub fn stall(&mut self, stalled: bool) {
        self.stalled = stalled;
    }

    /// Suspends the machine, or resumes it.
    pub fn sleep(&mut self, asleep: bool) {
        self.asleep = asleep;
    }

    /// Sets the wall clock, which is then wrong by so many seconds.
    pub fn set_wall_clock(&mut self, wrong_by: i64) {
        self.wrong_by.store(wrong_by, Ordering::Relaxed);
    }

    /// The engine, if it runs.
    pub fn handle(&self) -> Option<EngineHandle> {
        let agent = self.agent.as_ref()?;
        agent.shown.lock().unwrap_or_else(PoisonError::into_inner).handle.clone()
    }

    /// Runs `work` inside the agent's process.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(agent) = &self.agent {
            drop(agent.runtime.spawn(work));
        }
    }

    fn start(&mut self, now: Duration) {
        let gate = IdleGate::closed();
        let (opens, closes) = (gate.clone(), gate.clone());
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .on_thread_park(move || opens.set(true))
            .on_thread_unpark(move || closes.set(false))
            .build()
            .expect("a runtime without I/O always builds");
        let shown = Arc::new(Mutex::new(Shown::default()));
        let wrong_by = Arc::clone(&self.wrong_by);
        let clock = runtime
            .block_on(async { Arc::new(HostClock { origin: Instant::now(), started_at: now, slept_millis: AtomicU64::new(0), wrong_by }) });
        let main = run_agent(self.name, self.world.clone(), Arc::clone(&self.scenario), clock.clone(), gate.clone(), Arc::clone(&shown));
        drop(runtime.spawn(main));
        self.agent = Some(Agent { runtime, clock, shown, born: now, reached: 0, unread: 0, gate });
        let world = self.world.lock();
        world.trace.note(now, self.name, "agent starts");
    }

    /// Lets the agent run from `now` until `until`.
    pub fn step(&mut self, now: Duration, until: Duration) {
        trace::enter(self.name, now);
        if self.agent.is_none() && !self.asleep && self.start_at.is_some_and(|at| at <= now) {
            self.start_at = None;
            self.start(now);
        }
        let runs = self.agent.is_some() && !self.stalled && !self.asleep;
        let mut glimpse = Glimpse::default();
        if let Some(agent) = &mut self.agent {
            let target = millis_on_clock(until.saturating_sub(agent.born), self.rate);
            if self.asleep {
                // The machine's monotonic clock stands; the one that judges leases goes on.
                let slept = target.saturating_sub(agent.reached) - agent.clock.slept_millis.load(Ordering::Relaxed);
                agent.clock.slept_millis.fetch_add(slept, Ordering::Relaxed);
            } else if !self.stalled {
                let target = target - agent.clock.slept_millis.load(Ordering::Relaxed);
                let span = millis_on_clock(until.saturating_sub(now), self.rate) + 1;
                let missed = (target - agent.reached).saturating_sub(span);
                glimpse = agent.run(target, missed, |rule| self.world.lock().record(Event::Noted(self.name, rule)));
            }
        }
        let has_begun = |agent: &Agent| agent.shown.lock().unwrap_or_else(PoisonError::into_inner).handle.is_some();
        let decides = runs && self.agent.as_ref().is_some_and(has_begun);
        {
            let mut world = self.world.lock();
            let state = world.checker.agents.entry(self.name).or_default();
            if runs && !state.runs {
                (state.since, state.responsible) = (now, false);
            }
            (state.runs, state.decides) = (runs, decides);
            state.ends = self.agent.is_some() && (state.ends || self.stays_down);
            state.see(glimpse, now);
        }
        let ended = self.agent.as_ref().and_then(|agent| agent.shown.lock().unwrap_or_else(PoisonError::into_inner).ended.take());
        if let Some(ended) = ended {
            self.world.lock().trace.note(now, self.name, &format!("agent ended: {ended}"));
            self.kill();
            self.start_at = Some(until + RESTART).filter(|_| !self.stays_down);
        }
    }
}

/// How many milliseconds a clock that runs at `rate` counts in `span`.
fn millis_on_clock(span: Duration, rate: f64) -> u64 {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "simulated times are small and positive")]
    let millis = (span.as_secs_f64() * rate * 1000.0).round() as u64;
    millis
}

impl Agent {
    /// Runs until its own clock says `target`, after having missed `missed`. What it then believes.
    fn run(&mut self, target: u64, missed: u64, mut noted: impl FnMut(Rule)) -> Glimpse {
        let end = self.clock.origin + Duration::from_millis(target);
        self.reached = target;
        let (shown, clock) = (Arc::clone(&self.shown), Arc::clone(&self.clock));
        let unread = &mut self.unread;
        self.runtime.block_on(async move {
            if missed > 0 {
                tokio::time::advance(Duration::from_millis(missed)).await;
            }
            tokio::time::sleep_until(end).await;
            let shown = shown.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(snapshot) = shown.handle.as_ref().map(EngineHandle::snapshot) else { return Glimpse::default() };
            if let Some(last) = snapshot.journal.entries().next_back().filter(|last| last.number >= *unread) {
                snapshot.journal.entries().filter(|entry| entry.number >= *unread).for_each(|entry| noted(entry.record.rule));
                *unread = last.number + 1;
            }
            let (now, ttl) = (clock.now(), snapshot.settings.global.ttl);
            Glimpse {
                lease_left: snapshot.lease.map_or(Duration::ZERO, |lease| lease.remaining(now)),
                by_word: snapshot.failsafe.is_active(ttl, now),
                paused: snapshot.is_paused(),
                withdrawn: snapshot.tags.nofailover(),
                watchdog_failed: snapshot.watchdog_failed,
            }
        })
    }
}

/// What the agent's `main` does, as far as the engine is concerned.
async fn run_agent(me: Name, world: World, scenario: Arc<Scenario>, clock: Arc<HostClock>, gate: IdleGate, shown: Arc<Mutex<Shown>>) {
    let ended = match engine(me, world, &scenario, clock, gate, &shown).await {
        Ok(Ended::Shutdown) => "shut down".to_owned(),
        Ok(Ended::Fatal(reason)) | Err(reason) => reason,
    };
    shown.lock().unwrap_or_else(PoisonError::into_inner).ended = Some(ended);
}

async fn engine(
    me: Name,
    world: World,
    scenario: &Scenario,
    clock: Arc<HostClock>,
    gate: IdleGate,
    shown: &Mutex<Shown>,
) -> Result<Ended, String> {
    let clock: Arc<dyn Clock> = clock;
    let source = Files::new(me, world.clone(), scenario.settings(me)?, gate);
    let settings = source.effective(&source.initial_dynamic()).map_err(|error| error.message)?;
    let timing = settings.global.timing();
    let store = Arc::new(Client::new(world.clone(), me, Arc::clone(&clock), timing));
    let path = ClusterPath::new(None, crate::SCOPE);
    let chance = world.lock().rng.u64(..);
    let dcs = KeyValueDcs::new(store, Arc::clone(&clock), path, MemberName::from(me), timing).with_seed(chance);
    let fencing = Arc::new(LocalFencing::new(me, world.clone(), Arc::clone(&clock)));
    let server = Arc::new(LocalServer::new(me, world.clone(), Arc::clone(&clock)));
    let (mut engine, handle) = Engine::new(Parts {
        dcs: Arc::new(dcs),
        postgres: Arc::clone(&server) as _,
        peers: Arc::new(OtherAgents::new(me, world.clone())),
        watchdog: Arc::clone(&fencing) as _,
        lease_guard: fencing,
        clock,
        source: Arc::new(source),
        settings,
    });
    let operator = scenario.has_operation().then(|| Arc::new(simulation::operator(handle.clone(), Arc::clone(&server) as _, server)));
    engine.start().await?;
    // The REST API comes up after the start.
    drop(tokio::spawn(answer_others(me, world, handle.clone(), operator.clone())));
    let running = operator.map(|operator| (Arc::clone(&operator), tokio::spawn(async move { operator.run().await })));
    shown.lock().unwrap_or_else(PoisonError::into_inner).operator = running;
    shown.lock().unwrap_or_else(PoisonError::into_inner).handle = Some(handle);
    Ok(engine.run().await)
}
