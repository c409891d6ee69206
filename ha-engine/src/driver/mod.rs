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
mod answers;
mod chores;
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
mod rollback;
mod shutdown;
mod startup;
mod sync_handoff;
mod sync_monitor;
#[cfg(test)]
mod tests;
mod watchdog;

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, MemberName, Revision};
use dcs_core::{Clock, Dcs, Deadline, Interest, LeaderLease, MemberInterest, Moment};
use futures::FutureExt as _;
use serde_json::{Map, Value};
use tokio::sync::{mpsc, oneshot, watch};

use self::chores::Workers;
pub(crate) use self::failsafe::SharedExclusion;
pub(crate) use self::fence::Fence;
use self::handle::primary_work::PrimaryWork;
use self::handle::reload::ReloadError;
use self::handle::{Command, EngineHandle, Snapshot};
use self::jobs::{RunningJob, TaskEvent};
use self::prober::Prober;
use self::sync_monitor::SyncMonitor;
use self::watchdog::Keeper;
use crate::decide::events::Event;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::ExitReason;
use crate::decide::state::failsafe::FailsafeMemory;
use crate::decide::state::memory::State;
use crate::decide::state::rollback::Marker;
use crate::journal::Journal;
use crate::ports::{LeaseGuard, Peers, Postgres, Standing, Watchdog};
use crate::routers::Routers;
use crate::settings::{EffectiveSettings, SettingsError, SettingsSource};
use crate::timings::Timings;
use crate::types::diagnosis::Fencing;
use crate::types::observation::ServerObservation;
use crate::types::server::LocalState;
use crate::types::wal::WalStatus;

/// Capacity of the command mailbox: more than an operator and a few tools send at once.
const MAILBOX: usize = 64;
/// Capacity of the task event queue. The task blocks when it is full.
const TASK_EVENTS: usize = 16;
/// Timeout for a write that the next cycle retries.
const SHORT_WRITE: Duration = Duration::from_secs(2);
/// How long a store may need to replace its own leader and renew the lock. A short lease reserves this time first.
const STORE_ELECTION: Duration = Duration::from_secs(2);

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
    /// Where settings come from.
    pub source: Arc<dyn SettingsSource>,
    /// The initial settings.
    pub settings: Arc<EffectiveSettings>,
}

/// Why the engine ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It shut down gracefully on request.
    Shutdown,
    /// It cannot continue. Holds the message for the operator.
    Fatal(String),
}

/// The engine. [`Engine::run`] is the task that owns it.
#[derive(Debug)]
pub struct Engine {
    me: MemberName,
    dcs: Arc<dyn Dcs>,
    postgres: Arc<dyn Postgres>,
    peers: Arc<dyn Peers>,
    clock: Arc<dyn Clock>,
    source: Arc<dyn SettingsSource>,
    settings: Arc<EffectiveSettings>,
    /// The dynamic configuration behind `settings`, and its revision.
    dynamic: Map<String, Value>,
    config_revision: Option<Revision>,
    /// Settings have changed and are not yet applied to the server.
    unapplied_settings: bool,
    /// The dynamic document changed and the cache file has not been written yet.
    unsaved_dynamic: bool,
    /// The cache file write in progress.
    saving: Option<tokio::task::JoinHandle<Result<(), SettingsError>>>,
    /// The server must reload even if nothing changed.
    forced_reload: bool,
    /// Pending reload requests.
    reloads: Vec<oneshot::Sender<()>>,
    /// The read of the local files in progress.
    reading: Option<tokio::task::JoinHandle<Result<bool, SettingsError>>>,
    /// The requests that wait for that read.
    reloading: Vec<oneshot::Sender<()>>,
    /// Why the last reload failed.
    last_reload: watch::Sender<Option<ReloadError>>,
    state: State,
    /// Why the last request to the store failed.
    store_error: Option<String>,
    /// The store's rollback count at the last load.
    rollbacks: u64,
    /// The content of the store marker in the data directory, if known.
    saved_marker: Option<Marker>,
    view: Option<Arc<ClusterView>>,
    view_loaded_at: Option<Moment>,
    dcs_last_seen: i64,
    /// The store refused a request in this cycle.
    refused: bool,
    /// A renewal in the middle of this cycle has failed.
    renewal_failed: bool,
    /// The lease of a lock that was acquired in this cycle. The state gets it only with the decision.
    acquired: Option<LeaderLease>,
    server: Option<Arc<ServerObservation>>,
    job: Option<RunningJob>,
    /// The next job ID, which identifies stale events of earlier jobs.
    next_job: u64,
    job_events: mpsc::Receiver<(u64, TaskEvent)>,
    job_sender: mpsc::Sender<(u64, TaskEvent)>,
    /// Changes of the server's state that have not been published yet.
    changes: watch::Receiver<LocalState>,
    /// The background CHECKPOINT after a promotion.
    checkpoint: Option<tokio::task::JoinHandle<bool>>,
    /// Settings that are being applied in the background.
    applying: Option<tokio::task::JoinHandle<bool>>,
    /// Whether no new settings are on their way to the server. A restart waits for this.
    settled: watch::Sender<bool>,
    /// The role whose own settings were last applied.
    role_applied: Option<&'static str>,
    workers: Workers,
    /// The background write of a WAL record for waiting members.
    wal_record: Option<tokio::task::JoinHandle<()>>,
    fence: Fence,
    exclusion: SharedExclusion,
    started_at: Moment,
    watchdog: Keeper,
    sync_monitor: SyncMonitor,
    prober: Prober,
    /// The last view that could be loaded.
    last_view: watch::Sender<Option<Arc<ClusterView>>>,
    fencing: watch::Sender<Fencing>,
    standing: watch::Sender<Option<Standing>>,
    wal_status: watch::Sender<Arc<WalStatus>>,
    lease: watch::Sender<Option<LeaderLease>>,
    routers: Routers,
    work: PrimaryWork,
    /// The end of the last lease, after which `work` is not waited for.
    work_until: Moment,
    mailbox: mpsc::Receiver<Command>,
    snapshot: watch::Sender<Arc<Snapshot>>,
    cycle_started: Moment,
    next_run: Moment,
    wake_at: Option<Moment>,
    watch_members: bool,
    last_message: String,
    /// The decision journal.
    journal: Journal,
    /// Durations of cycles, renewals and takeovers.
    timings: Timings,
    exit: Option<ExitReason>,
    shutting_down: bool,
    /// A watchdog is required and cannot be used.
    watchdog_failed: bool,
    /// This node is about to stop and must not be a synchronous standby.
    off_duty: bool,
    gate: watch::Sender<operation::Gate>,
    /// A cluster operation has suspended the rules.
    suspended: bool,
}

impl Engine {
    /// Creates an engine and its handle. Call [`Engine::start`], then [`Engine::run`].
    pub fn new(parts: Parts) -> (Self, EngineHandle) {
        let Parts { dcs, postgres, peers, watchdog, lease_guard, clock, source, settings } = parts;
        let (commands, mailbox) = mpsc::channel(MAILBOX);
        let (job_sender, job_events) = mpsc::channel(TASK_EVENTS);
        let now = clock.now();
        let initial = Snapshot {
            view: None,
            view_loaded_at: None,
            dcs_last_seen: 0,
            settings: Arc::clone(&settings),
            lease: None,
            failsafe: FailsafeMemory::default(),
            last_wal_lsn: None,
            tags: settings.tags.clone(),
            server: None,
            task: None,
            scheduled_restart: None,
            next_run: now,
            message: String::new(),
            timeline: None,
            watchdog_failed: false,
            sync_applies: false,
            journal: Journal::default(),
            timings: Timings::default(),
        };
        let snapshot = watch::Sender::new(Arc::new(initial));
        let exclusion = SharedExclusion::default();
        let prober = Prober::start(Arc::clone(&clock), Arc::clone(&postgres), snapshot.subscribe());
        let (last_view, fencing, standing) = (watch::Sender::default(), watch::Sender::default(), watch::Sender::default());
        let (work, last_reload, wal_status) = (PrimaryWork::default(), watch::Sender::default(), watch::Sender::default());
        let handle = EngineHandle {
            last_reload: last_reload.subscribe(),
            supervisor: None,
            gate: watch::Sender::default(),
            routers: Routers::default(),
            work: work.clone(),
            health: prober.subscribe(),
            last_view: last_view.subscribe(),
            fencing: fencing.subscribe(),
            standing: standing.subscribe(),
            wal_status: wal_status.subscribe(),
            site: source.site(),
            me: settings.name.clone(),
            mailbox: commands,
            snapshot: snapshot.subscribe(),
            dcs: Arc::clone(&dcs),
            postgres: Arc::clone(&postgres),
            clock: Arc::clone(&clock),
            exclusion: exclusion.clone(),
        };
        let site = source.site();
        site.iter().for_each(|site| dcs.set_site(site));
        let engine = Self {
            me: settings.name.clone(),
            fence: Fence::start(Arc::clone(&clock), Arc::clone(&postgres), lease_guard),
            exclusion,
            started_at: now,
            sync_monitor: SyncMonitor::start(Arc::clone(&clock), Arc::clone(&postgres)),
            watchdog: Keeper::start(Arc::clone(&clock), watchdog, &settings),
            watchdog_failed: false,
            prober,
            routers: handle.routers.clone(),
            work,
            work_until: now,
            last_view,
            fencing,
            standing,
            wal_status,
            dcs,
            peers,
            clock,
            source,
            dynamic: settings.global.document.clone(),
            settings,
            config_revision: None,
            unapplied_settings: false,
            forced_reload: false,
            unsaved_dynamic: true,
            saving: None,
            reloads: Vec::new(),
            reading: None,
            reloading: Vec::new(),
            last_reload,
            state: State::new(site),
            store_error: None,
            rollbacks: 0,
            saved_marker: None,
            view: None,
            view_loaded_at: None,
            dcs_last_seen: 0,
            refused: false,
            renewal_failed: false,
            acquired: None,
            server: None,
            job: None,
            next_job: 0,
            changes: postgres.subscribe(),
            postgres,
            job_events,
            job_sender,
            checkpoint: None,
            applying: None,
            settled: watch::Sender::new(true),
            role_applied: None,
            workers: Workers::default(),
            wal_record: None,
            lease: watch::Sender::new(None),
            mailbox,
            snapshot,
            cycle_started: now,
            next_run: now,
            wake_at: None,
            watch_members: false,
            last_message: String::new(),
            journal: Journal::default(),
            timings: Timings::default(),
            exit: None,
            shutting_down: false,
            off_duty: false,
            gate: handle.gate.clone(),
            suspended: false,
        };
        (engine, handle)
    }

    /// Waits for the store, checks that no running member has this node's name, and adopts a running PostgreSQL. Start the REST API
    /// afterwards, or it would answer the duplicate name check itself.
    ///
    /// # Errors
    ///
    /// The agent must not run. The error is the message for the operator.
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
    /// Outside maintenance mode, dropping the future or exiting the process [halts](Postgres::halt) a primary. That blocks the thread until
    /// its sessions have ended, at most five seconds. The lock then expires. A standby keeps running.
    pub fn run(mut self) -> impl Future<Output = Ended> + Send {
        // Armed at once, because a runtime that shuts down may never poll the future.
        let switch = dead_man::Switch::arm(&self);
        async move {
            let (ended, is_in_order) = self.run_cycles().await;
            // A runtime that shuts down can cancel the stop and still poll this future to its end.
            if is_in_order {
                switch.release();
            }
            ended
        }
    }

    /// Also returns `false` if PostgreSQL had to be stopped and was not.
    async fn run_cycles(&mut self) -> (Ended, bool) {
        while !self.shutting_down {
            self.cycle().await;
            self.timings.cycles.add(self.clock.now().saturating_since(self.cycle_started));
            if let Some(exit) = self.exit.take() {
                tracing::error!(critical = true, "{}", exit.message);
                let is_in_order = self.leave(&exit).await;
                return (Ended::Fatal(exit.message), is_in_order);
            }
            self.confirm_election();
            self.apply_changed_settings().await;
            self.sleep().await;
        }
        self.workers.archive.stop();
        let has_stopped = self.shut_down().await;
        self.workers.finish().await;
        (Ended::Shutdown, has_stopped)
    }

    fn is_paused(&self) -> bool {
        self.settings.global.pause
    }

    /// Whether this node holds the lock according to the last view.
    fn lock_is_mine(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.leader_name() == Some(&self.me))
    }

    /// Adds a journal record between cycles.
    fn note(&mut self, record: Record) {
        self.journal.take(vec![record], self.clock.wall());
        self.publish();
    }

    fn short_write(&self) -> Deadline {
        Deadline::after(SHORT_WRITE.min(self.settings.global.retry_timeout))
    }

    /// Reports `event` to the rules, and passes a changed lease to running work immediately.
    fn report(&mut self, event: Event<'_>) {
        if let Some(warning) = self.state.apply(event, &self.settings, self.clock.now()) {
            tracing::warn!("{}", warning.what);
            self.note(warning);
        }
        self.lease.send_replace(self.state.lease());
        match self.state.lease() {
            Some(lease) => self.work_until = lease.valid_until(),
            None => self.work.cancel(),
        }
    }

    /// Publishes the cycle's result, then sleeps until the next cycle is due or an event arrives.
    async fn sleep(&mut self) {
        let period = self.settings.global.loop_wait;
        let now = self.clock.now();
        self.next_run = self.next_run + period;
        let is_late = self.next_run <= now;
        self.next_run = self.next_run.max(now);
        self.publish();
        if is_late {
            tracing::warn!("Loop time exceeded, rescheduling immediately.");
            // Slow cycles must not starve queued commands and events.
            self.hear_what_waits().await;
            return;
        }
        self.guard_lease();
        let mut changes = self.changes.clone();
        loop {
            match self.wait_once(&mut changes).await {
                Next::Run => {
                    self.next_run = self.clock.now();
                    break;
                }
                Next::PeriodOver => break,
                Next::SleepOn => {}
            }
        }
        self.changes = changes;
    }

    /// Handles everything that is already queued, without waiting.
    async fn hear_what_waits(&mut self) {
        if let Some(ended) = self.checkpoint.as_mut().and_then(|checkpoint| checkpoint.now_or_never()) {
            self.checkpoint = None;
            self.on_checkpoint(ended.unwrap_or(false));
        }
        if let Some(ended) = self.applying.as_mut().and_then(|applying| applying.now_or_never()) {
            self.applying = None;
            self.settings_are_applied(ended);
        }
        while let Ok((job, event)) = self.job_events.try_recv() {
            self.on_task_event(job, event).await;
        }
        while !self.shutting_down
            && let Ok(command) = self.mailbox.try_recv()
        {
            self.obey(command).await;
        }
    }

    async fn wait_once(&mut self, changes: &mut watch::Receiver<LocalState>) -> Next {
        let now = self.clock.now();
        let leads = self.lock_is_mine();
        if self.next_run <= now {
            return Next::PeriodOver;
        }
        // A short grant, or the drift allowance of a long one, can take up the time that `loop_wait` leaves for a renewal.
        let renew_at = if self.renewal_failed { Some(now) } else { self.renewal_due() };
        let timer = self.wake_at.into_iter().chain(renew_at.filter(|at| *at > self.cycle_started)).min().filter(|at| *at <= self.next_run);
        let remaining = timer.unwrap_or(self.next_run).saturating_since(now);
        let mut interest = if leads { Interest::LEADER } else { Interest::FOLLOWER };
        if self.watch_members {
            interest.members = MemberInterest::Any;
        }
        let server_runs = self.server.as_ref().is_some_and(|server| server.postmaster.is_running());
        // After a store refusal or in a suspension the server was not observed, so its exit would wake the loop repeatedly.
        let watch_postmaster = server_runs && self.job.is_none() && !self.refused && !self.suspended;
        let dcs = Arc::clone(&self.dcs);
        let postgres = Arc::clone(&self.postgres);
        tokio::select! {
            biased;
            // Task events come first: a decision made without them would rest on stale state.
            Some((job, event)) = self.job_events.recv() => self.on_task_event(job, event).await,
            command = self.mailbox.recv() => match command {
                Some(command) => self.obey(command).await,
                None => { self.shutting_down = true; Next::Run }
            },
            ended = joined(self.checkpoint.as_mut()) => {
                let finished = ended.unwrap_or(false);
                self.checkpoint = None;
                self.on_checkpoint(finished);
                // The next cycle retries after a failure.
                if finished { Next::Run } else { Next::SleepOn }
            }
            ended = joined(self.applying.as_mut()) => {
                self.applying = None;
                self.settings_are_applied(ended);
                // Newer settings may be waiting.
                Next::Run
            }
            is_news = self.workers.ended() => if is_news { Next::Run } else { Next::SleepOn },
            () = postgres.postmaster_ended(), if watch_postmaster => Next::Run,
            () = self.sync_monitor.has_seen_something() => Next::Run,
            () = self.prober.has_failed(), if !self.refused => Next::Run,
            Ok(()) = changes.changed() => {
                self.publish_change().await;
                Next::SleepOn
            }
            wake = dcs.wait(interest, remaining) => match wake {
                dcs_core::Wake::Changed => Next::Run,
                dcs_core::Wake::TimedOut if timer.is_some() => Next::Run,
                dcs_core::Wake::TimedOut => Next::PeriodOver,
            },
        }
    }
}

/// What follows a wake-up.
enum Next {
    /// Run a cycle now.
    Run,
    /// `loop_wait` is over: run a cycle on the regular schedule.
    PeriodOver,
    /// Keep sleeping.
    SleepOn,
}

/// Waits for background work, if any. Safe to cancel.
async fn joined<T>(work: Option<&mut tokio::task::JoinHandle<T>>) -> Result<T, tokio::task::JoinError> {
    if let Some(work) = work { work.await } else { std::future::pending().await }
}
