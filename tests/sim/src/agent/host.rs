//! One machine's agent: the real engine in its own runtime, whose clock only the simulation advances.
//!
//! A runtime per agent behaves like a process. It can be frozen at any point and resumed later, and its clock can run fast or slow.
//! Killing it drops all of its tasks, while the messages that it has sent stay in flight.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dcs_core::adapter::KeyValueDcs;
use dcs_core::keys::ClusterPath;
use dcs_core::model::MemberName;
use dcs_core::{Clock, Moment};
use ha_engine::EngineHandle;
use ha_engine::admin::{Operator, simulation};
use ha_engine::decide::journal::Rule;
use ha_engine::driver::{Ended, Engine, Parts};
use ha_engine::settings::SettingsSource;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::files::Files;
use super::local::LocalServer;
use super::peers::{PeerClient, serve_peers};
use crate::Name;
use crate::event::Event;
use crate::model::trace;
use crate::scenario::Scenario;
use crate::world::World;
use crate::world::checker::AgentView;
use crate::world::fencing::LocalFencing;
use crate::world::store::Client;

/// The delay after which the service manager restarts an agent that has exited.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// How long a shutdown waits for the cancelled step of an operation.
const LAST_STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// An agent that reads its clock this often within one step is in a busy loop.
const MOST_CLOCK_READS: u64 = 20_000;

/// The clock of one process: its runtime's time plus the time that the machine was suspended.
#[derive(Debug)]
struct HostClock {
    origin: Instant,
    started_at: Duration,
    slept_millis: AtomicU64,
    /// The error of the machine's wall clock, in seconds.
    wall_offset: Arc<AtomicI64>,
    /// The reads in the current step.
    reads: AtomicU64,
}

impl HostClock {
    fn elapsed(&self) -> Duration {
        self.started_at + self.origin.elapsed() + Duration::from_millis(self.slept_millis.load(Ordering::Relaxed))
    }
}

impl Clock for HostClock {
    fn now(&self) -> Moment {
        // Virtual time passes only while every task waits, so the history would never end.
        if self.reads.fetch_add(1, Ordering::Relaxed) >= MOST_CLOCK_READS && !std::thread::panicking() {
            std::panic::resume_unwind(Box::new("a busy loop"));
        }
        Moment::from_origin(self.elapsed())
    }

    fn wall(&self) -> jiff::Timestamp {
        let begin = jiff::Timestamp::from_second(crate::WALL_EPOCH).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
        let wall_offset = jiff::SignedDuration::from_secs(self.wall_offset.load(Ordering::Relaxed));
        begin.checked_add(self.elapsed()).and_then(|wall| wall.checked_add(wall_offset)).unwrap_or(jiff::Timestamp::MAX)
    }
}

/// The state that the agent's tasks share with the simulation.
#[derive(Debug, Default)]
struct SharedState {
    handle: Option<EngineHandle>,
    /// Set only in a scenario with a cluster operation or backups.
    operator: Option<(Arc<Operator>, JoinHandle<()>)>,
    ended: Option<String>,
}

struct Agent {
    runtime: Runtime,
    clock: Arc<HostClock>,
    shared: Arc<Mutex<SharedState>>,
    /// The simulation time at which the agent started.
    started_at: Duration,
    /// How far the runtime has advanced, in milliseconds of its own clock.
    reached: u64,
    /// The number of the first journal entry that has not been recorded as an event.
    unread: u64,
}

/// A machine and its agent.
pub struct Host {
    name: Name,
    world: World,
    scenario: Arc<Scenario>,
    /// The speed of the machine's clock relative to simulation time.
    rate: f64,
    agent: Option<Agent>,
    /// The agent process is frozen (SIGSTOP).
    stalled: bool,
    /// The whole machine is suspended.
    asleep: bool,
    start_at: Option<Duration>,
    /// The agent's service was stopped, so the agent is not restarted automatically.
    stays_down: bool,
    /// The error of the wall clock, in seconds.
    wall_offset: Arc<AtomicI64>,
}

impl Host {
    /// Creates a machine whose agent has not been started.
    pub fn new(name: Name, world: World, scenario: Arc<Scenario>, rate: f64) -> Self {
        let (stalled, asleep, stays_down) = (false, false, false);
        Self { name, world, scenario, rate, agent: None, stalled, asleep, start_at: None, stays_down, wall_offset: Arc::default() }
    }

    /// Schedules the agent to start at `at`, unless it is running then.
    pub fn start_at(&mut self, at: Duration) {
        self.start_at = Some(at);
        self.stays_down = false;
    }

    /// Kills the agent immediately. A `pg_basebackup` or `pg_rewind` that it has started keeps running.
    pub fn kill(&mut self) {
        self.agent = None;
        self.start_at = None;
        self.stalled = false;
        let mut world = self.world.lock();
        world.checker.maintenance.restarting.remove(self.name);
        if let Some(program) = world.servers.get_mut(self.name).and_then(|server| server.program.as_mut()) {
            program.orphaned = true;
        }
    }

    /// Requests a graceful shutdown of the agent, which is not restarted automatically.
    pub fn end(&mut self) {
        self.stays_down = true;
        let (Some(handle), Some(agent)) = (self.handle(), &self.agent) else { return };
        let operator = agent.shared.lock().unwrap_or_else(PoisonError::into_inner).operator.take();
        self.spawn(async move {
            if let Some((operator, mut task)) = operator {
                operator.stop();
                if tokio::time::timeout(LAST_STEP_TIMEOUT, &mut task).await.is_err() {
                    task.abort();
                }
            }
            // No router holds clients here.
            drop(handle.prepare_shutdown().await);
            // An engine that has already exited needs no shutdown.
            handle.send(ha_engine::Command::Shutdown).await.unwrap_or_default();
        });
    }

    /// Returns the agent's executor of cluster operations, if one is running.
    pub fn operator(&self) -> Option<Arc<Operator>> {
        let shared = self.agent.as_ref()?.shared.lock().unwrap_or_else(PoisonError::into_inner);
        shared.operator.as_ref().map(|(operator, _)| Arc::clone(operator))
    }

    /// Freezes the agent (SIGSTOP) or resumes it.
    pub fn stall(&mut self, stalled: bool) {
        self.stalled = stalled;
    }

    /// Suspends or resumes the machine.
    pub fn sleep(&mut self, asleep: bool) {
        self.asleep = asleep;
    }

    /// Sets the error of the wall clock, in seconds.
    pub fn set_wall_clock(&mut self, wall_offset: i64) {
        self.wall_offset.store(wall_offset, Ordering::Relaxed);
    }

    /// Returns the engine's handle, if the engine is running.
    pub fn handle(&self) -> Option<EngineHandle> {
        let agent = self.agent.as_ref()?;
        agent.shared.lock().unwrap_or_else(PoisonError::into_inner).handle.clone()
    }

    /// Runs `work` inside the agent's process.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(agent) = &self.agent {
            drop(agent.runtime.spawn(work));
        }
    }

    fn start(&mut self, now: Duration) {
        let (name, world) = (self.name, self.world.clone());
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .on_thread_start(move || world.lock().violation(format!("SAF22: {name} starts a thread, whose timing no seed determines")))
            .build()
            .expect("a runtime without I/O always builds");
        let shared = Arc::new(Mutex::new(SharedState::default()));
        let wall_offset = Arc::clone(&self.wall_offset);
        // The clock belongs to the machine, so the next agent can use the times that this one records.
        let started_at = Duration::from_millis(millis_on_clock(now, self.rate));
        let origin = runtime.block_on(async { Instant::now() });
        let clock = Arc::new(HostClock { origin, started_at, slept_millis: AtomicU64::new(0), wall_offset, reads: AtomicU64::new(0) });
        let main = run_agent(self.name, self.world.clone(), Arc::clone(&self.scenario), clock.clone(), Arc::clone(&shared));
        drop(runtime.spawn(main));
        self.agent = Some(Agent { runtime, clock, shared, started_at: now, reached: 0, unread: 0 });
        let world = self.world.lock();
        world.trace.note(now, self.name, "agent starts");
    }

    /// Runs the agent from `now` to `until`.
    pub fn step(&mut self, now: Duration, until: Duration) {
        trace::enter(self.name, now);
        if self.agent.is_none() && !self.asleep && self.start_at.is_some_and(|at| at <= now) {
            self.start_at = None;
            self.start(now);
        }
        let runs = self.agent.is_some() && !self.stalled && !self.asleep;
        let mut view = AgentView::default();
        if let Some(agent) = &mut self.agent {
            let target = millis_on_clock(until.saturating_sub(agent.started_at), self.rate);
            if self.asleep {
                // The monotonic clock stops during a suspend, but the clock that measures leases keeps running.
                let slept = target.saturating_sub(agent.reached) - agent.clock.slept_millis.load(Ordering::Relaxed);
                agent.clock.slept_millis.fetch_add(slept, Ordering::Relaxed);
            } else if !self.stalled {
                let target = target - agent.clock.slept_millis.load(Ordering::Relaxed);
                let span = millis_on_clock(until.saturating_sub(now), self.rate) + 1;
                let missed = (target - agent.reached).saturating_sub(span);
                view = agent.run(target, missed, |rule| self.world.lock().record(Event::Noted(self.name, rule)));
                if agent.clock.reads.swap(0, Ordering::Relaxed) > MOST_CLOCK_READS {
                    self.world.lock().violation(format!("LIV10: the agent of {} is in a busy loop", self.name));
                    agent.shared.lock().unwrap_or_else(PoisonError::into_inner).ended = Some("killed in a busy loop".to_owned());
                }
            }
        }
        let has_begun = |agent: &Agent| agent.shared.lock().unwrap_or_else(PoisonError::into_inner).handle.is_some();
        let decides = runs && self.agent.as_ref().is_some_and(has_begun);
        {
            let mut world = self.world.lock();
            let state = world.checker.agents.entry(self.name).or_default();
            if runs && !state.runs {
                (state.since, state.responsible) = (now, false);
            }
            if decides && !state.decides {
                state.decides_since = now;
            }
            (state.runs, state.decides) = (runs, decides);
            state.ends = self.agent.is_some() && (state.ends || self.stays_down);
            state.update_view(view, now);
        }
        let ended = self.agent.as_ref().and_then(|agent| agent.shared.lock().unwrap_or_else(PoisonError::into_inner).ended.take());
        if let Some(ended) = ended {
            self.world.lock().trace.note(now, self.name, &format!("agent ended: {ended}"));
            self.kill();
            self.start_at = (!self.stays_down).then_some(until + RESTART_DELAY);
        }
    }
}

/// Returns the milliseconds that a clock running at `rate` counts during `span`.
fn millis_on_clock(span: Duration, rate: f64) -> u64 {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "simulated times are small and positive")]
    let millis = (span.as_secs_f64() * rate * 1000.0).round() as u64;
    millis
}

impl Agent {
    /// Skips `missed` milliseconds, runs until the agent's clock reaches `target`, and returns the agent's view at that point.
    fn run(&mut self, target: u64, missed: u64, mut on_journal_entry: impl FnMut(Rule)) -> AgentView {
        let end = self.clock.origin + Duration::from_millis(target);
        self.reached = target;
        let (shared, clock) = (Arc::clone(&self.shared), Arc::clone(&self.clock));
        let unread = &mut self.unread;
        self.runtime.block_on(async move {
            if missed > 0 {
                tokio::time::advance(Duration::from_millis(missed)).await;
            }
            tokio::time::sleep_until(end).await;
            let shared = shared.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(snapshot) = shared.handle.as_ref().map(EngineHandle::snapshot) else { return AgentView::default() };
            if let Some(last) = snapshot.journal.entries().next_back().filter(|last| last.number >= *unread) {
                snapshot.journal.entries().filter(|entry| entry.number >= *unread).for_each(|entry| on_journal_entry(entry.record.rule));
                *unread = last.number + 1;
            }
            let (now, ttl) = (Moment::from_origin(clock.elapsed()), snapshot.settings.global.ttl);
            AgentView {
                lease_left: snapshot.lease.map_or(Duration::ZERO, |lease| lease.remaining(now)),
                failsafe_active: snapshot.failsafe.is_active(ttl, now),
                paused: snapshot.is_paused(),
                withdrawn: snapshot.tags.nofailover(),
                watchdog_failed: snapshot.watchdog_failed,
                announces_rollback: snapshot.tags.0.contains_key("store_rollback"),
            }
        })
    }
}

/// Runs the part of the agent's `main` that concerns the engine, and records why it exited.
async fn run_agent(me: Name, world: World, scenario: Arc<Scenario>, clock: Arc<HostClock>, shared: Arc<Mutex<SharedState>>) {
    let ended = match engine(me, world, &scenario, clock, &shared).await {
        Ok(Ended::Shutdown) => "shut down".to_owned(),
        Ok(Ended::Fatal(reason)) | Err(reason) => reason,
    };
    shared.lock().unwrap_or_else(PoisonError::into_inner).ended = Some(ended);
}

async fn engine(me: Name, world: World, scenario: &Scenario, clock: Arc<HostClock>, shared: &Mutex<SharedState>) -> Result<Ended, String> {
    let clock: Arc<dyn Clock> = clock;
    let source = Files::new(me, world.clone(), scenario.settings(me)?);
    let settings = source.effective(&source.initial_dynamic()).map_err(|error| error.message)?;
    let timing = settings.global.timing();
    let store = Arc::new(Client::new(world.clone(), me, Arc::clone(&clock), timing));
    let path = ClusterPath::new(None, crate::SCOPE);
    let seed = world.lock().rng.u64(..);
    let dcs = KeyValueDcs::new(store, Arc::clone(&clock), path, MemberName::from(me), timing).with_seed(seed);
    let fencing = Arc::new(LocalFencing::new(me, world.clone(), Arc::clone(&clock)));
    let server = Arc::new(LocalServer::new(me, world.clone(), Arc::clone(&clock), scenario.setup.backups));
    let (mut engine, handle) = Engine::new(Parts {
        dcs: Arc::new(dcs),
        postgres: Arc::clone(&server) as _,
        peers: Arc::new(PeerClient::new(me, world.clone())),
        watchdog: Arc::clone(&fencing) as _,
        lease_guard: fencing,
        clock,
        source: Arc::new(source),
        settings,
    });
    let needs_operator = scenario.has_operation() || scenario.setup.backups;
    let operator = needs_operator.then(|| Arc::new(simulation::operator(handle.clone(), Arc::clone(&server) as _, server)));
    engine.start().await?;
    // The REST API starts only after the engine has started.
    drop(tokio::spawn(serve_peers(me, world, handle.clone(), operator.clone())));
    let running = operator.map(|operator| (Arc::clone(&operator), tokio::spawn(async move { operator.run().await })));
    shared.lock().unwrap_or_else(PoisonError::into_inner).operator = running;
    shared.lock().unwrap_or_else(PoisonError::into_inner).handle = Some(handle);
    Ok(engine.run().await)
}
