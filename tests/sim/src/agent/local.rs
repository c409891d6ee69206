//! An agent process's view of the simulated PostgreSQL on its node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::Clock;
use dcs_core::model::{Lsn, Role, ServerState};
use ha_engine::Cancel;
use ha_engine::ports::postgres::*;
use ha_engine::ports::{LocalState, StartOutcome, StopMode};

use crate::Name;
use crate::model::data::{ControlState, Data};
use crate::model::server::{Process, Server};
use crate::model::wal::Kind;
use crate::model::watch::Watched;
use crate::scenario::trigger::Transition;
use crate::world::{Inner, World};

/// An agent process's handle to the PostgreSQL on its node.
#[derive(Debug)]
pub struct LocalServer {
    pub(crate) me: Name,
    pub(crate) world: World,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) local: Watched<LocalState>,
    pub(crate) takes_backups: bool,
    known: Mutex<Known>,
}

/// What this agent process has learned about a server process, which is identified by its ID.
#[derive(Debug, Default)]
pub(crate) struct Known {
    /// Its checkpointer has loaded a non-empty `synchronous_standby_names`, and the value has not been empty since.
    pub(crate) commits_wait_in: Option<u64>,
    /// Its sessions have ended, and no commit follows this flushed position.
    pub(crate) end_of_commits: Option<(u64, Lsn)>,
}

impl LocalServer {
    /// Creates the handle with the initial state of a newly started agent.
    pub fn new(me: Name, world: World, clock: Arc<dyn Clock>, takes_backups: bool) -> Self {
        let local = LocalState {
            state: ServerState::Stopped,
            role: Role::Uninitialized,
            since: clock.now(),
            pending_restart: BTreeMap::new(),
            conn_url: format!("postgres://{me}:5432/postgres"),
            proxy_url: None,
        };
        Self { me, world, clock, local: Watched::new(local), takes_backups, known: Mutex::default() }
    }

    /// Whether the server archives to a repository.
    pub(crate) fn archives(&self) -> bool {
        self.world.lock().repository.is_some()
    }

    pub(crate) fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes `synchronous_standby_names` and reloads.
    pub(crate) fn reload_names(&self, text: &str) {
        self.known().commits_wait_in.take_if(|_| text.is_empty());
        self.change(|server, rng, now| server.set_names(text, now, rng));
    }

    /// Whether a query of `process` proves, now or earlier, that its checkpointer makes commits wait.
    pub(crate) fn knows_that_commits_wait(&self, process: &Process, now: Duration) -> bool {
        let has_names = !process.names_text.is_empty() && process.new_names.is_none();
        let is_confirmed = process.checkpointer.is_idle(now) || process.commits.iter().any(|commit| commit.waits);
        let mut known = self.known();
        if has_names && is_confirmed {
            known.commits_wait_in = Some(process.id);
        }
        known.commits_wait_in == Some(process.id)
    }

    /// Calls `inspect` with the server and the current time.
    pub(crate) fn inspect<T>(&self, inspect: impl FnOnce(&Server, Duration) -> T) -> T {
        let world = self.world.lock();
        let now = world.now;
        inspect(&world.servers[self.me], now)
    }

    /// Calls `change` with mutable access to the server.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Server, &mut fastrand::Rng, Duration) -> T) -> T {
        let mut world = self.world.lock();
        let Inner { servers, rng, now, .. } = &mut *world;
        let server = servers.get_mut(self.me).expect("every node has a machine");
        change(server, rng, *now)
    }

    pub(crate) fn process<T>(&self, inspect: impl FnOnce(&Process, &Data, Duration) -> T) -> Option<T> {
        self.inspect(|server, now| Some(inspect(server.process.as_ref()?, server.data.as_ref()?, now)))
    }

    pub(crate) fn enter(&self, state: ServerState) {
        let since = self.clock.now();
        self.local.update(|local| (local.state, local.since) = (state, since));
    }

    pub(crate) fn note(&self, message: &str) {
        let world = self.world.lock();
        world.trace.note(world.now, self.me, message);
    }

    pub(crate) fn transition(&self, transition: Transition) {
        self.world.lock().transition(transition, self.me);
    }

    /// Traces an action of the agent on its server, and checks that maintenance mode allows it.
    pub(crate) fn act(&self, message: &str) {
        self.note(message);
        self.world.lock().check_act(self.me, message);
    }

    /// Waits until `done` returns a value. Returns `None` after `limit` or on cancellation.
    pub(crate) async fn until<T>(&self, limit: Duration, cancel: &Cancel, done: impl Fn(&Server, Duration) -> Option<T>) -> Option<T> {
        let mut changes = self.inspect(|server, _| server.changes.subscribe());
        let deadline = tokio::time::Instant::now() + limit;
        loop {
            if let Some(outcome) = self.inspect(&done) {
                return Some(outcome);
            }
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = cancel.cancelled() => return None,
                () = tokio::time::sleep_until(deadline) => return None,
            }
        }
    }

    /// Runs `CHECKPOINT`, which takes at least `span`. The server finishes it even if the agent stops waiting.
    pub(crate) async fn run_checkpoint(&self, span: Duration, limit: Duration, cancel: &Cancel) {
        let request = self.change(|server, _, _| {
            let process = server.process.as_mut().filter(|process| process.accepts_queries() && !process.postmaster_hung)?;
            Some((process.id, process.checkpointer.request(span)))
        });
        let Some((id, number)) = request else { return };
        self.note("requests a checkpoint");
        // A shutdown ends the session.
        let is_waiting = |process: &Process| process.id == id && process.stopping.is_none() && !process.checkpointer.has_completed(number);
        self.until(limit, cancel, |server, _| (!server.process.as_ref().is_some_and(is_waiting)).then_some(())).await;
    }

    /// Waits until a shutdown has ended the sessions, and then flushes a record that follows their commits.
    pub(crate) async fn flush_last_commits(&self) -> Option<(u64, Lsn)> {
        let id = self.process(|process, _, now| (process.accepts_queries() && process.is_writable(now)).then_some(process.id))??;
        while self.process(|process, _, now| process.is_writable(now))? {
            tokio::time::sleep(SESSION_POLL).await;
        }
        self.change(|server, _, now| {
            let (data, process) = (server.data.as_mut()?, server.process.as_ref()?);
            let is_fast = process.stopping.is_some_and(|stop| stop.mode == StopMode::Fast);
            let responds = process.id == id && is_fast && !process.hung && now >= server.disk_stalls_until;
            if !responds || data.control.state != ControlState::InProduction {
                return None;
            }
            let end = data.wal.append(Kind::Noop, 40);
            data.wal.flush();
            Some((id, Lsn(end)))
        })
    }

    pub(crate) async fn started(&self, role: Option<Role>, launched: bool, limit: Duration, cancel: &Cancel) -> StartOutcome {
        if let Some(role) = role {
            self.set_role(role);
        }
        if !launched {
            self.enter(ServerState::StartFailed);
            return StartOutcome::Failed;
        }
        self.world.lock().check_identity(self.me);
        self.world.lock().check_start(self.me);
        self.enter(ServerState::Starting);
        self.transition(Transition::StartBegun);
        let ready = |server: &Server, _| match &server.process {
            None => Some(StartOutcome::Failed),
            Some(process) => process.accepts_queries().then_some(StartOutcome::Running),
        };
        match self.until(limit, cancel, ready).await {
            Some(StartOutcome::Running) => {
                self.enter(ServerState::Running);
                StartOutcome::Running
            }
            Some(outcome) => {
                self.enter(ServerState::StartFailed);
                outcome
            }
            None => StartOutcome::StillStarting,
        }
    }

    pub(crate) fn take_over_finished_start(&self) {
        let accepts_queries = self.process(|process, _, _| process.accepts_queries()).unwrap_or(false);
        if accepts_queries && self.local().state.is_starting() {
            self.enter(ServerState::Running);
        }
        if self.local().state.is_starting() && self.inspect(|server, _| server.process.is_none()) {
            self.enter(ServerState::StartFailed);
        }
        let rejects = self.process(|process, _, _| !process.accepts_queries() && process.stopping.is_none()).unwrap_or(false);
        if rejects && self.local().state == ServerState::Running {
            self.enter(ServerState::Starting);
        }
        let settled = matches!(
            self.local().state,
            ServerState::StartFailed | ServerState::RestartFailed | ServerState::StopFailed | ServerState::Stopped | ServerState::Crashed
        );
        if accepts_queries && settled {
            self.enter(ServerState::Running);
        }
    }
}

/// The timeout used for waits that have no limit.
pub(crate) const FOREVER: Duration = Duration::from_secs(86_400);
/// How often a shutdown checks whether the sessions have ended.
pub(crate) const SESSION_POLL: Duration = Duration::from_millis(20);
/// The duration of a query over a local socket.
pub(crate) const QUERY: Duration = Duration::from_millis(2);
