//! The engine's fields, grouped by concern, and their initial values.

use std::sync::Arc;

use dcs_core::model::{ClusterView, MemberName, Revision};
use dcs_core::{LeaderLease, Moment};
use serde_json::{Map, Value};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::handle::primary_work::PrimaryWork;
use super::handle::reload::ReloadError;
use super::handle::reload::UnappliedConfig;
use super::handle::stop::StopReply;
use super::handle::{Command, EngineHandle, Snapshot};
use super::jobs::{RunningJob, TaskEvent};
use super::operation::Gate;
use super::prober::Prober;
use super::step_down::{Executor, PendingRelease};
use super::sync_monitor::SyncMonitor;
use super::watchdog::WatchdogHandle;
use super::workers::Workers;
use super::{Engine, Fence, Parts, Recorder, SharedExclusion};
use crate::decide::state::failsafe::FailsafeMemory;
use crate::decide::state::memory::State;
use crate::decide::state::rollback::Marker;
use crate::journal::Journal;
use crate::ports::Standing;
use crate::routers::Routers;
use crate::settings::{EffectiveSettings, SettingsError};
use crate::timings::Timings;
use crate::types::diagnosis::Fencing;
use crate::types::wal::WalStatus;

/// Capacity of the command mailbox: more than an operator and a few tools send at once.
const MAILBOX_CAPACITY: usize = 64;
/// Capacity of the task event queue. The task blocks when it is full.
const TASK_EVENT_CAPACITY: usize = 16;

/// Tracks new settings from the store and the local files until they are applied to the server.
#[derive(Debug, Default)]
pub(super) struct Configuration {
    /// The dynamic configuration from which `Engine::settings` is derived. `revision` is its revision in the store.
    pub(super) dynamic: Map<String, Value>,
    pub(super) revision: Option<Revision>,
    /// Whether the document at `revision` could not be used.
    pub(super) is_rejected: bool,
    /// Whether settings have changed and are not yet applied to the server.
    pub(super) unapplied_settings: bool,
    /// Whether the dynamic configuration has changed and is not yet written to the cache file.
    pub(super) unsaved_dynamic: bool,
    /// The cache file write in progress.
    pub(super) saving: Option<JoinHandle<Result<(), SettingsError>>>,
    /// Whether the server must reload even if nothing changed.
    pub(super) forced_reload: bool,
    /// Pending reload requests.
    pub(super) reloads: Vec<oneshot::Sender<()>>,
    /// The read of the local files in progress.
    pub(super) reading: Option<JoinHandle<Result<bool, SettingsError>>>,
    /// The reload requests that wait for `reading`.
    pub(super) reloading: Vec<oneshot::Sender<()>>,
    /// Why the last reload failed.
    pub(super) last_reload: watch::Sender<Option<ReloadError>>,
    /// Settings that are being applied in the background.
    pub(super) applying: Option<JoinHandle<bool>>,
    /// Whether no new settings are being read or applied. A restart waits until this is true.
    pub(super) settled: watch::Sender<bool>,
    /// When the withheld settings are checked again.
    pub(super) next_settings_check: Option<Moment>,
    /// The role whose role-specific settings were last applied.
    pub(super) role_applied: Option<&'static str>,
}

/// The results of the last requests to the store.
#[derive(Debug, Default)]
pub(super) struct StoreState {
    pub(super) view: Option<Arc<ClusterView>>,
    pub(super) view_loaded_at: Option<Moment>,
    pub(super) last_seen: i64,
    /// Why the last request to the store failed.
    pub(super) error: Option<String>,
    /// Whether the store refused a request in this cycle.
    pub(super) refused: bool,
    /// Whether a renewal in the middle of this cycle has failed.
    pub(super) renewal_failed: bool,
    /// Whether a failsafe request in the middle of this cycle has extended the lease.
    pub(super) is_lease_extended: bool,
    /// The lease of a lock that was acquired in this cycle. `State` receives it only with the cycle's decision.
    pub(super) acquired: Option<LeaderLease>,
    pub(super) pending_release: Option<PendingRelease>,
    /// The store's rollback count at the last load.
    pub(super) rollbacks: u64,
    /// The content of the store marker in the data directory, if known.
    pub(super) saved_marker: Option<Marker>,
}

/// The work that runs concurrently with the loop.
#[derive(Debug)]
pub(super) struct Tasks {
    pub(super) job: Option<RunningJob>,
    /// The next job ID, which identifies stale events of earlier jobs.
    pub(super) next_job: u64,
    pub(super) events: mpsc::Receiver<(u64, TaskEvent)>,
    pub(super) sender: mpsc::Sender<(u64, TaskEvent)>,
    pub(super) lease: watch::Sender<Option<LeaderLease>>,
    /// The background CHECKPOINT after a promotion.
    pub(super) checkpoint: Option<JoinHandle<bool>>,
    /// The background write of a WAL record for waiting members.
    pub(super) wal_record: Option<JoinHandle<()>>,
    pub(super) workers: Workers,
}

/// The mechanisms that stop a primary, and the host's work on it, before the lease expires.
#[derive(Debug)]
pub(super) struct Guards {
    pub(super) fence: Fence,
    pub(super) watchdog: WatchdogHandle,
    /// Whether a watchdog is required and cannot be used.
    pub(super) watchdog_failed: bool,
    pub(super) exclusion: SharedExclusion,
    pub(super) promises: Recorder,
    pub(super) work: PrimaryWork,
    /// The end of the last lease. A lock release waits for `work` only until then.
    pub(super) work_until: Moment,
}

/// The state that the engine publishes to its handles.
#[derive(Debug)]
pub(super) struct Published {
    pub(super) snapshot: watch::Sender<Arc<Snapshot>>,
    /// The last view that could be loaded.
    pub(super) last_view: watch::Sender<Option<Arc<ClusterView>>>,
    pub(super) fencing: watch::Sender<Fencing>,
    pub(super) standing: watch::Sender<Option<Standing>>,
    pub(super) applied_config: watch::Sender<Option<Revision>>,
    pub(super) unapplied_config: watch::Sender<Option<UnappliedConfig>>,
    /// When the content of the last successful member key write was collected.
    pub(super) member_key_as_of: watch::Sender<Option<Moment>>,
    pub(super) wal_status: watch::Sender<Arc<WalStatus>>,
    /// A description of the work that a planned stop is waiting for.
    pub(super) preparation: watch::Sender<Option<String>>,
    /// The candidate that a switchover needs as a synchronous standby.
    pub(super) switchover_candidate: watch::Sender<Option<MemberName>>,
    pub(super) commits_alone: watch::Sender<bool>,
    pub(super) message: String,
    /// The decision journal.
    pub(super) journal: Journal,
    /// Durations of cycles, renewals and takeovers.
    pub(super) timings: Timings,
}

/// The timing of the loop's cycles.
#[derive(Debug)]
pub(super) struct Schedule {
    pub(super) started_at: Moment,
    pub(super) cycle_started: Moment,
    pub(super) next_run: Moment,
    pub(super) wake_at: Option<Moment>,
    pub(super) watch_members: bool,
}

/// The state shared with the task that runs cluster operations.
#[derive(Debug, Default)]
pub(super) struct Suspension {
    pub(super) gate: watch::Sender<Gate>,
    /// Whether a cluster operation has suspended the HA rules.
    pub(super) suspended: bool,
    /// The executor with which the operation's task may stop the server during a suspension.
    pub(super) executor: watch::Sender<Option<Executor>>,
}

impl Engine {
    /// Creates an engine and its handle. Call [`Engine::start`], then [`Engine::run`].
    pub fn new(parts: Parts) -> (Self, EngineHandle) {
        let Parts { dcs, postgres, peers, watchdog, lease_guard, clock, source, settings } = parts;
        let (commands, mailbox) = mpsc::channel(MAILBOX_CAPACITY);
        let (stop_sender, stops) = mpsc::channel(MAILBOX_CAPACITY);
        let now = clock.now();
        let published = Published::new(&settings, now);
        let site = source.site();
        if let Some(site) = &site {
            dcs.set_site(site);
        }
        let engine = Self {
            me: settings.name.clone(),
            prober: Prober::start(Arc::clone(&clock), Arc::clone(&postgres), published.snapshot.subscribe()),
            guards: Guards {
                fence: Fence::start(Arc::clone(&clock), Arc::clone(&postgres), lease_guard),
                watchdog: WatchdogHandle::start(Arc::clone(&clock), watchdog, &settings),
                watchdog_failed: false,
                exclusion: SharedExclusion::default(),
                promises: Recorder::default(),
                work: PrimaryWork::default(),
                work_until: now,
            },
            sync_monitor: SyncMonitor::start(Arc::clone(&clock), Arc::clone(&postgres)),
            config: Configuration {
                dynamic: settings.global.document.clone(),
                unsaved_dynamic: true,
                settled: watch::Sender::new(true),
                ..Configuration::default()
            },
            store: StoreState::default(),
            tasks: Tasks::new(),
            schedule: Schedule { started_at: now, cycle_started: now, next_run: now, wake_at: None, watch_members: false },
            operation: Suspension::default(),
            routers: Routers::default(),
            state: State::new(site),
            server: None,
            changes: postgres.subscribe(),
            exit: None,
            shutting_down: false,
            is_leaving_sync_set: false,
            published,
            mailbox,
            stops,
            dcs,
            postgres,
            peers,
            clock,
            source,
            settings,
        };
        let handle = engine.handle(commands, stop_sender);
        (engine, handle)
    }

    fn handle(&self, mailbox: mpsc::Sender<Command>, stops: mpsc::Sender<StopReply>) -> EngineHandle {
        EngineHandle {
            me: self.me.clone(),
            mailbox,
            stops,
            dcs: Arc::clone(&self.dcs),
            postgres: Arc::clone(&self.postgres),
            clock: Arc::clone(&self.clock),
            site: self.source.site(),
            snapshot: self.published.snapshot.subscribe(),
            last_view: self.published.last_view.subscribe(),
            fencing: self.published.fencing.subscribe(),
            standing: self.published.standing.subscribe(),
            applied_config: self.published.applied_config.subscribe(),
            unapplied_config: self.published.unapplied_config.subscribe(),
            member_key_as_of: self.published.member_key_as_of.subscribe(),
            wal_status: self.published.wal_status.subscribe(),
            commits_alone: self.published.commits_alone.subscribe(),
            preparation: self.published.preparation.clone(),
            health: self.prober.subscribe(),
            last_reload: self.config.last_reload.subscribe(),
            exclusion: self.guards.exclusion.clone(),
            promises: self.guards.promises.clone(),
            work: self.guards.work.clone(),
            routers: self.routers.clone(),
            gate: self.operation.gate.clone(),
            executor: self.operation.executor.subscribe(),
            supervisor: None,
        }
    }
}

impl Tasks {
    fn new() -> Self {
        let (sender, events) = mpsc::channel(TASK_EVENT_CAPACITY);
        Self {
            job: None,
            next_job: 0,
            events,
            sender,
            lease: watch::Sender::new(None),
            checkpoint: None,
            wal_record: None,
            workers: Workers::default(),
        }
    }
}

impl Published {
    fn new(settings: &Arc<EffectiveSettings>, now: Moment) -> Self {
        let initial = Snapshot {
            view: None,
            view_loaded_at: None,
            dcs_last_seen: 0,
            settings: Arc::clone(settings),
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
        Self {
            snapshot: watch::Sender::new(Arc::new(initial)),
            last_view: watch::Sender::default(),
            fencing: watch::Sender::default(),
            standing: watch::Sender::default(),
            applied_config: watch::Sender::default(),
            unapplied_config: watch::Sender::default(),
            member_key_as_of: watch::Sender::default(),
            wal_status: watch::Sender::default(),
            preparation: watch::Sender::default(),
            switchover_candidate: watch::Sender::default(),
            commits_alone: watch::Sender::default(),
            message: String::new(),
            journal: Journal::default(),
            timings: Timings::default(),
        }
    }
}
