//! The HA loop: the one task that owns the engine's state.
//!
//! ```text
//!   startup ─► ┌─ load the view; renew the lock if this node holds it (nothing slow in between)
//!              │  observe the server
//!              │  decide ◄─► serve the decision's requests
//!              │  execute the commands in order; start the background task
//!              │  publish the member key and the snapshot
//!              └─ sleep until loop_wait is over or an event arrives ─► shutdown
//! ```
//!
//! These events wake the loop: a store change, a postmaster exit, a finished task, a command, a timer, a local state change, and a
//! synchronous standby that connects or disconnects. Switchover and failover contain no fixed sleep.

mod act;
mod assembly;
mod commands;
mod dead_man;
mod failsafe;
mod fence;
mod fenced;
pub(crate) mod handle;
mod jobs;
mod observe;
pub(crate) mod operation;
mod polling;
mod prober;
mod publish;
mod reloads;
mod renewal;
mod requests;
mod rollback;
mod shutdown;
mod startup;
pub(crate) mod step_down;
mod sync_handoff;
mod sync_monitor;
#[cfg(test)]
mod tests;
mod watchdog;
mod workers;

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::MemberName;
use dcs_core::{Clock, Dcs, Deadline, Interest, MemberInterest};
use futures::FutureExt as _;
use tokio::sync::{mpsc, watch};

use self::assembly::{Configuration, Guards, Published, Schedule, StoreState, Suspension, Tasks};
pub(crate) use self::failsafe::SharedExclusion;
pub(crate) use self::failsafe::promises::Recorder;
pub(crate) use self::fence::Fence;
use self::handle::Command;
use self::handle::stop::StopReply;
use self::prober::Prober;
use self::sync_monitor::SyncMonitor;
use crate::decide::events::Event;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::ExitReason;
use crate::decide::state::memory::State;
use crate::ports::{LeaseGuard, Peers, Postgres, Watchdog};
use crate::routers::Routers;
use crate::settings::{EffectiveSettings, SettingsSource};
use crate::types::observation::ServerObservation;
use crate::types::server::LocalState;

/// Timeout for a write that the next cycle retries.
const SHORT_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a store may need to elect its own new leader and then renew the lock. With a short lease, this time is reserved first.
const STORE_ELECTION_TIME: Duration = Duration::from_secs(2);

/// The dependencies of an engine.
#[derive(Debug)]
pub struct Parts {
    /// The store.
    pub dcs: Arc<dyn Dcs>,
    /// The local PostgreSQL.
    pub postgres: Arc<dyn Postgres>,
    /// The other agents.
    pub peers: Arc<dyn Peers>,
    /// The watchdog device.
    pub watchdog: Arc<dyn Watchdog>,
    /// Stops the server when this process cannot.
    pub lease_guard: Arc<dyn LeaseGuard>,
    /// The clocks.
    pub clock: Arc<dyn Clock>,
    /// The source of the settings.
    pub source: Arc<dyn SettingsSource>,
    /// The initial settings.
    pub settings: Arc<EffectiveSettings>,
}

/// Why the engine ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It shut down gracefully on request.
    Shutdown,
    /// It cannot continue. Contains the message for the operator.
    Fatal(String),
}

/// The HA engine. The task that runs [`Engine::run`] owns it.
#[derive(Debug)]
pub struct Engine {
    me: MemberName,
    dcs: Arc<dyn Dcs>,
    postgres: Arc<dyn Postgres>,
    peers: Arc<dyn Peers>,
    clock: Arc<dyn Clock>,
    source: Arc<dyn SettingsSource>,
    settings: Arc<EffectiveSettings>,
    state: State,
    server: Option<Arc<ServerObservation>>,
    /// Changes of the server's state that have not been published yet.
    changes: watch::Receiver<LocalState>,
    sync_monitor: SyncMonitor,
    prober: Prober,
    routers: Routers,
    mailbox: mpsc::Receiver<Command>,
    /// Requests to stop PostgreSQL. They have their own channel, because a new variant of the public [`Command`] would break the API.
    stops: mpsc::Receiver<StopReply>,
    exit: Option<ExitReason>,
    shutting_down: bool,
    /// Whether this node is about to stop and must not be a synchronous standby.
    is_leaving_sync_set: bool,
    config: Configuration,
    store: StoreState,
    tasks: Tasks,
    guards: Guards,
    published: Published,
    schedule: Schedule,
    operation: Suspension,
}

impl Engine {
    /// Waits for the store, checks that no running member has this node's name, and adopts a running PostgreSQL. Start the REST API
    /// afterwards, or the duplicate name check would find this agent itself.
    ///
    /// # Errors
    ///
    /// Returns a message for the operator if the agent must not run.
    pub async fn start(&mut self) -> Result<(), String> {
        match self.start_up().await {
            Some(fatal) => Err(fatal),
            None => {
                let state = self.postgres.local().state;
                self.note(Record::new(Rule::AgentStarted, "the agent started").fact("postgresql", state));
                Ok(())
            }
        }
    }

    /// Runs the HA loop until a shutdown request or a fatal error. Call [`Engine::start`] first.
    ///
    /// # Cancel safety
    ///
    /// Outside maintenance mode, dropping the future or exiting the process [halts](crate::ports::postgres::PostgresProcess::halt)
    /// a primary. That blocks the thread until its sessions have ended, at most five seconds. The lock then expires. A standby keeps running.
    pub fn run(mut self) -> impl Future<Output = Ended> + Send {
        // Arm the switch immediately, because a runtime that shuts down may never poll the future.
        let switch = dead_man::Switch::arm(&self);
        async move {
            let (ended, is_clean_exit) = self.run_cycles().await;
            // A runtime that shuts down can cancel the stop and still poll this future to its end.
            if is_clean_exit {
                switch.release();
            }
            ended
        }
    }

    /// Runs cycles until the engine ends. Returns the reason, and `false` if PostgreSQL had to be stopped and was not.
    async fn run_cycles(&mut self) -> (Ended, bool) {
        while !self.shutting_down {
            self.cycle().await;
            self.store.acquired = None;
            self.published.timings.cycles.add(self.clock.now().saturating_since(self.schedule.cycle_started));
            if let Some(exit) = self.exit.take() {
                tracing::error!(critical = true, "{}", exit.message);
                let is_clean_exit = self.prepare_fatal_exit(&exit).await;
                return (Ended::Fatal(exit.message), is_clean_exit);
            }
            self.confirm_election();
            self.apply_changed_settings().await;
            self.publish_applied_config();
            self.sleep().await;
        }
        self.tasks.workers.archive.stop();
        let has_stopped = self.shut_down().await;
        self.record_stopped_server().await;
        self.tasks.workers.finish().await;
        (Ended::Shutdown, has_stopped)
    }

    fn is_paused(&self) -> bool {
        self.settings.global.pause
    }

    /// Whether this node holds the lock according to the last view.
    fn lock_is_mine(&self) -> bool {
        self.store.view.as_ref().is_some_and(|view| view.leader_name() == Some(&self.me))
    }

    /// Adds a journal record between cycles.
    fn note(&mut self, record: Record) {
        self.published.journal.append(vec![record], self.clock.wall());
        self.publish();
    }

    fn short_write(&self) -> Deadline {
        Deadline::after(SHORT_WRITE_TIMEOUT.min(self.settings.global.retry_timeout))
    }

    /// Reports `event` to the rules, and passes a changed lease to running work immediately.
    fn report(&mut self, event: Event<'_>) {
        if let Some(warning) = self.state.apply(event, &self.settings, self.clock.now()) {
            tracing::warn!("{}", warning.what);
            self.note(warning);
        }
        self.tasks.lease.send_replace(self.state.lease());
        match self.state.lease() {
            Some(lease) => self.guards.work_until = lease.valid_until(),
            None => self.guards.work.cancel(),
        }
    }

    /// Publishes the cycle's result, then sleeps until the next cycle is due or an event arrives.
    async fn sleep(&mut self) {
        let period = self.settings.global.loop_wait;
        let now = self.clock.now();
        self.schedule.next_run = self.schedule.next_run + period;
        let is_late = self.schedule.next_run <= now;
        self.schedule.next_run = self.schedule.next_run.max(now);
        self.publish();
        if is_late {
            tracing::warn!("Loop time exceeded, rescheduling immediately.");
            // Slow cycles must not starve queued commands and events.
            self.drain_pending_events().await;
            return;
        }
        self.update_lease_guards();
        let mut changes = self.changes.clone();
        loop {
            match self.wait_once(&mut changes).await {
                Next::Run => {
                    self.schedule.next_run = self.clock.now();
                    break;
                }
                Next::PeriodOver => break,
                Next::KeepSleeping => {}
            }
        }
        self.changes = changes;
    }

    /// Handles everything that is already queued, without waiting.
    async fn drain_pending_events(&mut self) {
        if let Some(ended) = self.tasks.checkpoint.as_mut().and_then(|checkpoint| checkpoint.now_or_never()) {
            self.tasks.checkpoint = None;
            self.on_checkpoint(ended.unwrap_or(false));
        }
        if let Some(ended) = self.config.applying.as_mut().and_then(|applying| applying.now_or_never()) {
            self.config.applying = None;
            self.finish_applying_settings(ended);
        }
        while let Ok((job, event)) = self.tasks.events.try_recv() {
            self.on_task_event(job, event).await;
        }
        while !self.shutting_down
            && let Ok(command) = self.mailbox.try_recv()
        {
            self.handle_command(command).await;
        }
        while !self.shutting_down
            && let Ok(reply) = self.stops.try_recv()
        {
            self.request_stop(reply);
        }
    }

    async fn wait_once(&mut self, changes: &mut watch::Receiver<LocalState>) -> Next {
        let now = self.clock.now();
        let leads = self.lock_is_mine();
        if self.schedule.next_run <= now {
            return Next::PeriodOver;
        }
        // With a short lease, or the drift allowance of a long one, the renewal can be due before `loop_wait` has passed.
        let renew_at = if self.store.renewal_failed { Some(now) } else { self.renewal_due() };
        let timer = self
            .schedule
            .wake_at
            .into_iter()
            .chain(renew_at.filter(|at| *at > self.schedule.cycle_started))
            .min()
            .filter(|at| *at <= self.schedule.next_run);
        let remaining = timer.unwrap_or(self.schedule.next_run).saturating_since(now);
        let mut interest = if leads { Interest::LEADER } else { Interest::FOLLOWER };
        if self.schedule.watch_members {
            interest.members = MemberInterest::Any;
        }
        let server_runs = self.server.as_ref().is_some_and(|server| server.postmaster.is_running());
        // After a store refusal or during a suspension the server was not observed, so its exit would wake the loop repeatedly.
        let watch_postmaster = server_runs && self.tasks.job.is_none() && !self.store.refused && !self.operation.suspended;
        let dcs = Arc::clone(&self.dcs);
        let postgres = Arc::clone(&self.postgres);
        tokio::select! {
            biased;
            // Task events come first: a decision made without them would be based on stale state.
            Some((job, event)) = self.tasks.events.recv() => self.on_task_event(job, event).await,
            command = self.mailbox.recv() => match command {
                Some(command) => self.handle_command(command).await,
                None => { self.shutting_down = true; Next::Run }
            },
            Some(reply) = self.stops.recv() => self.request_stop(reply),
            ended = joined(self.tasks.checkpoint.as_mut()) => {
                let finished = ended.unwrap_or(false);
                self.tasks.checkpoint = None;
                self.on_checkpoint(finished);
                // The next cycle retries after a failure.
                if finished { Next::Run } else { Next::KeepSleeping }
            }
            ended = joined(self.config.applying.as_mut()) => {
                self.config.applying = None;
                self.finish_applying_settings(ended);
                // Newer settings may be waiting.
                Next::Run
            }
            should_wake = self.tasks.workers.ended() => if should_wake { Next::Run } else { Next::KeepSleeping },
            () = postgres.postmaster_ended(), if watch_postmaster => Next::Run,
            () = self.sync_monitor.changed() => Next::Run,
            () = self.prober.has_failed(), if !self.store.refused => Next::Run,
            Ok(()) = changes.changed() => {
                self.publish_change().await;
                Next::KeepSleeping
            }
            wake = dcs.wait(interest, remaining) => match wake {
                dcs_core::Wake::Changed => Next::Run,
                dcs_core::Wake::TimedOut if timer.is_some() => Next::Run,
                dcs_core::Wake::TimedOut => Next::PeriodOver,
            },
        }
    }
}

/// The loop's next step after a wake-up.
enum Next {
    /// Run a cycle now.
    Run,
    /// `loop_wait` is over: run a cycle on the regular schedule.
    PeriodOver,
    /// Keep sleeping.
    KeepSleeping,
}

/// Waits for the result of `work`. Never completes if `work` is `None`. Cancel safe.
async fn joined<T>(work: Option<&mut tokio::task::JoinHandle<T>>) -> Result<T, tokio::task::JoinError> {
    if let Some(work) = work { work.await } else { std::future::pending().await }
}
