//! The engine's interface to its host: commands go in through a mailbox, immutable snapshots come out.

pub(crate) mod fencing_token;
pub(crate) mod primary_work;
pub(crate) mod reload;
mod shutdown;
pub(crate) mod stop;

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, Lsn, MemberName, Role, ScheduledTime, ServerState, Tags};
use dcs_core::{Clock, Dcs, Deadline, LeaderLease, Moment};
use serde_json::{Map, Value};
use tokio::sync::{mpsc, oneshot, watch};

use self::primary_work::PrimaryWork;
use self::reload::{ReloadError, Supervisor};
use super::SharedExclusion;
use crate::decide::journal::Record;
use crate::decide::state::failsafe::FailsafeMemory;
use crate::decide::state::reason::Reason;
use crate::health::Health;
use crate::journal::Journal;
use crate::ports::{PeerReport, Postgres, Standing};
use crate::routers::Routers;
use crate::settings::{EffectiveSettings, SyncMode};
use crate::timings::Timings;
use crate::types::diagnosis::{Diagnosis, Fencing};
use crate::types::exclusion::{FailsafeCall, Term};
use crate::types::observation::{Monitor, PROMOTING, PeerAnswer, PeerStatus, PeerTarget, ServerObservation, StandbyMonitor};
use crate::types::reinitialize::ReinitializeRefusal;
use crate::types::restart::{RestartRequest, ScheduledRestart};
use crate::types::server::LocalState;
use crate::types::wal::WalStatus;

/// The engine's state at one point in time. Only the engine writes it.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The cluster as last loaded, or `None` after a failed load.
    pub view: Option<Arc<ClusterView>>,
    /// When that view was loaded. It is valid for `ttl`.
    pub view_loaded_at: Option<Moment>,
    /// Unix time of the last successful load; 0 if there was none.
    pub dcs_last_seen: i64,
    /// The settings in effect.
    pub settings: Arc<EffectiveSettings>,
    /// The lease during which this node may act as the leader.
    pub lease: Option<LeaderLease>,
    /// The failsafe state: the last known member map, and whether this node leads without the store.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub failsafe: FailsafeMemory,
    /// The last known local WAL position.
    pub last_wal_lsn: Option<Lsn>,
    /// The tags to report: the effective ones, plus `nofailover` while this node's position would prevent Patroni members on a newer
    /// timeline from promoting.
    pub tags: Tags,
    /// The last observation of the server.
    pub server: Option<Arc<ServerObservation>>,
    /// The name of the running task.
    pub task: Option<String>,
    /// The scheduled restart.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// When the next cycle is due.
    pub next_run: Moment,
    /// The log message of the last cycle.
    pub message: String,
    /// The last known local timeline.
    pub timeline: Option<dcs_core::model::Timeline>,
    /// Whether a watchdog is required and cannot be used. This node must then not be promoted.
    pub watchdog_failed: bool,
    /// Whether this node's entry in `/sync` refers to the data that it has now.
    pub sync_applies: bool,
    /// The decision journal.
    pub journal: Journal,
    /// Durations of cycles, renewals and takeovers.
    #[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
    pub timings: Timings,
}

impl Snapshot {
    /// Returns the view if it is still valid at `now`.
    pub fn fresh_view(&self, now: Moment) -> Option<&Arc<ClusterView>> {
        let loaded = self.view_loaded_at?;
        self.view.as_ref().filter(|_| now < loaded + self.settings.global.ttl)
    }

    /// Whether this node may act as the leader at `now`.
    pub fn is_leader(&self, now: Moment) -> bool {
        self.lease.is_some_and(|lease| lease.is_valid(now))
    }

    /// Whether the cluster is in maintenance mode.
    pub fn is_paused(&self) -> bool {
        self.settings.global.pause
    }

    /// Whether this standby may report its WAL position. In a synchronous mode, other members count that position as a vote: it asserts
    /// that this node has acknowledged no later WAL. The position is withheld while the server may have more WAL than it has replayed, or
    /// less than this node has acknowledged.
    pub fn may_vote(&self, standby: &StandbyMonitor) -> bool {
        self.settings.global.synchronous_mode == SyncMode::Off || (self.sync_applies && !standby.replays_own_log)
    }

    /// Returns the tags to report with the query result `monitor`: [`tags`](Self::tags), plus `promoting` on a standby that has accepted a
    /// promotion request. `role` is the current [`LocalState::role`], because a hung HA loop publishes no new snapshot.
    pub fn tags_for_peers(&self, role: Role, monitor: Option<&Monitor>) -> Tags {
        let mut tags = self.tags.clone();
        if role == Role::Promoted && matches!(monitor, Some(Monitor::Standby(_))) {
            tags.0.insert(PROMOTING.to_owned(), true.into());
        }
        tags
    }
}

/// Why this node rejects a failsafe request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailsafeRefusal {
    /// Failsafe mode is off, or the agent cannot record a promise.
    #[error("failsafe mode is off")]
    Off,
    /// This node is a primary, holds the leader lock, or may be about to acquire it.
    #[error("Running as a leader")]
    RunningAsLeader,
}

/// The result of a restart request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestartAnswer {
    /// `restarted successfully`
    Restarted,
    /// `restart conditions are not satisfied`
    ConditionsNotMet,
    /// `<task> already in progress`
    Busy(String),
    /// PostgreSQL must not be started on this data directory. Contains the reason and the remedy.
    StaysOut(&'static str),
    /// `postgres is still starting`
    StillStarting,
    /// `restart failed`
    Failed,
}

/// A request to the engine.
#[derive(Debug)]
pub enum Command {
    /// Run the next cycle now.
    Wake,
    /// Reload the local configuration (SIGHUP, `POST /reload`) and reply when done.
    Reload(oneshot::Sender<()>),
    /// Restart PostgreSQL now.
    Restart(RestartRequest, oneshot::Sender<RestartAnswer>),
    /// Schedule a restart. Replies `false` if one is already scheduled.
    ScheduleRestart {
        /// When to restart.
        at: ScheduledTime,
        /// The conditions, as requested.
        filters: Map<String, Value>,
        /// Whether it was accepted.
        reply: oneshot::Sender<bool>,
    },
    /// Cancel the scheduled restart. Replies `false` if there was none.
    DeleteScheduledRestart(oneshot::Sender<bool>),
    /// Reinitialize this node.
    Reinitialize {
        /// Cancel the running task first.
        force: bool,
        /// Copy the leader with `pg_basebackup`.
        from_leader: bool,
        /// `None` if it was started, otherwise the reason for the refusal.
        reply: oneshot::Sender<Option<ReinitializeRefusal>>,
    },
    /// Add a journal record, for example for a request that the host has refused.
    Note(Record),
    /// Shut down gracefully: stop PostgreSQL and release the lock, unless paused. A second `Shutdown` stops renewing the lock during a slow
    /// stop. [`EngineHandle::prepare_shutdown`] shortens the outage.
    Shutdown,
}

/// The engine has exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the agent is shutting down")]
pub struct EngineGone;

/// A handle to the engine that is cheap to clone.
///
/// The engine shuts down gracefully when its last handle is dropped. Dropping the future of a request does not withdraw a command that has
/// been sent.
#[derive(Clone, Debug)]
pub struct EngineHandle {
    /// The name of this node.
    pub me: MemberName,
    pub(crate) mailbox: mpsc::Sender<Command>,
    pub(crate) stops: mpsc::Sender<stop::StopReply>,
    pub(crate) snapshot: watch::Receiver<Arc<Snapshot>>,
    pub(crate) dcs: Arc<dyn Dcs>,
    pub(crate) postgres: Arc<dyn Postgres>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) exclusion: SharedExclusion,
    pub(crate) promises: super::Recorder,
    pub(crate) health: watch::Receiver<Health>,
    pub(crate) last_view: watch::Receiver<Option<Arc<ClusterView>>>,
    pub(crate) fencing: watch::Receiver<Fencing>,
    pub(crate) standing: watch::Receiver<Option<Standing>>,
    pub(crate) applied_config: watch::Receiver<Option<dcs_core::model::Revision>>,
    pub(crate) unapplied_config: watch::Receiver<Option<reload::UnappliedConfig>>,
    pub(crate) member_key_as_of: watch::Receiver<Option<Moment>>,
    pub(crate) wal_status: watch::Receiver<Arc<WalStatus>>,
    pub(crate) commits_alone: watch::Receiver<bool>,
    pub(crate) preparation: watch::Sender<Option<String>>,
    pub(crate) work: PrimaryWork,
    pub(crate) site: Option<String>,
    pub(crate) routers: Routers,
    pub(crate) last_reload: watch::Receiver<Option<ReloadError>>,
    pub(crate) supervisor: Option<Arc<dyn Supervisor>>,
    pub(crate) gate: watch::Sender<super::operation::Gate>,
    pub(crate) executor: watch::Receiver<Option<super::step_down::Executor>>,
}

impl EngineHandle {
    /// Builds a handle without an engine, for tests of higher layers and for programs that make their own decisions. The holder of the
    /// other ends of `mailbox` and `snapshot` acts as the engine.
    pub fn assemble(
        me: MemberName,
        mailbox: mpsc::Sender<Command>,
        snapshot: watch::Receiver<Arc<Snapshot>>,
        dcs: Arc<dyn Dcs>,
        postgres: Arc<dyn Postgres>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            me,
            mailbox,
            stops: mpsc::channel(1).0,
            snapshot,
            dcs,
            postgres,
            clock,
            exclusion: SharedExclusion::default(),
            promises: super::Recorder::default(),
            health: watch::Sender::default().subscribe(),
            last_view: watch::Sender::default().subscribe(),
            fencing: watch::Sender::default().subscribe(),
            standing: watch::Sender::default().subscribe(),
            applied_config: watch::Sender::default().subscribe(),
            unapplied_config: watch::Sender::default().subscribe(),
            member_key_as_of: watch::Sender::default().subscribe(),
            wal_status: watch::Sender::default().subscribe(),
            commits_alone: watch::Sender::default().subscribe(),
            preparation: watch::Sender::default(),
            work: PrimaryWork::default(),
            site: None,
            routers: Routers::default(),
            last_reload: watch::Sender::default().subscribe(),
            supervisor: None,
            gate: watch::Sender::default(),
            executor: watch::Sender::default().subscribe(),
        }
    }

    /// Returns the routers that hold clients during a planned stop of this primary.
    #[doc(hidden)]
    pub fn routers(&self) -> &Routers {
        &self.routers
    }

    /// Returns the revision of the last dynamic configuration that the engine has finished applying. The local state shows any restart
    /// that this revision still needs.
    pub fn applied_config(&self) -> Option<dcs_core::model::Revision> {
        self.applied_config.borrow().clone()
    }

    /// Returns this node's site, if it has one.
    pub fn site(&self) -> Option<&str> {
        self.site.as_deref()
    }

    /// Returns the current health of the local PostgreSQL. It does not depend on the loop or on the store.
    pub fn health(&self) -> Health {
        self.health.borrow().clone()
    }

    /// Returns the members as last loaded, even while the store is down.
    pub fn known_members(&self) -> Vec<PeerTarget> {
        self.last_view().as_deref().map(crate::decide::forecast::targets).unwrap_or_default()
    }

    /// Returns the last loaded view of the cluster, regardless of its age.
    pub fn last_view(&self) -> Option<Arc<ClusterView>> {
        self.last_view.borrow().clone()
    }

    /// Returns the mechanisms that would stop this node's primary if the agent hung or died, as of the last cycle.
    pub fn fencing(&self) -> Fencing {
        *self.fencing.borrow()
    }

    /// Returns the state of the archive, of this standby's WAL supply and of the logical slots, as of the last cycle.
    pub fn wal_status(&self) -> Arc<WalStatus> {
        Arc::clone(&self.wal_status.borrow())
    }

    /// Whether this primary acknowledges commits without a standby although a synchronous mode is on, as of the last cycle.
    pub fn commits_alone(&self) -> bool {
        *self.commits_alone.borrow()
    }

    /// Inspects this node, and tries the logins to those `members` that were running in the last view. Each login briefly
    /// occupies one of that member's WAL senders.
    pub async fn diagnose(&self, members: &[MemberName], deadline: Deadline) -> Diagnosis {
        let view = self.last_view().unwrap_or_default();
        let others =
            view.members.iter().filter(|member| member.name != self.me && members.contains(&member.name) && member.record.is_running());
        self.postgres.diagnose(&others.filter_map(crate::decide::upstream::of_member).collect::<Vec<_>>(), deadline).await
    }

    /// Returns the current snapshot.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshot.borrow())
    }

    /// Returns a receiver that is notified when the snapshot changes.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.snapshot.clone()
    }

    /// Returns the store, for requests that need a fresh view or write a key.
    pub fn dcs(&self) -> &Arc<dyn Dcs> {
        &self.dcs
    }

    /// Reads the cluster from the store. Prefer this to a load through [`EngineHandle::dcs`], which can hide a change from the engine's
    /// watch until the next cycle.
    ///
    /// # Errors
    ///
    /// The store could not be read.
    pub async fn load_view(&self, deadline: Deadline) -> Result<ClusterView, dcs_core::Error> {
        self.dcs.load(deadline).await.inspect(|view| self.wake_if_changed(view))
    }

    /// Wakes the engine if `view` has a new leader, failover key or configuration. Call it after any other read of the engine's store.
    #[doc(hidden)]
    pub fn wake_if_changed(&self, view: &ClusterView) {
        let differs = |known: &ClusterView| {
            known.leader_name() != view.leader_name() || known.failover != view.failover || known.config != view.config
        };
        if self.snapshot().view.as_deref().is_some_and(differs) {
            self.wake();
        }
    }

    /// Returns the local PostgreSQL, for its live state and status reports. Use commands to change the server.
    pub fn postgres(&self) -> &Arc<dyn Postgres> {
        &self.postgres
    }

    /// Returns the clock against which leases are measured.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Returns the lease if the local PostgreSQL is currently the primary. Its end is an upper bound only: a switchover or a crash
    /// releases the lock earlier, and another node can then be the primary while this lease is still valid. Run work that must not
    /// overlap through [`EngineHandle::while_primary`].
    ///
    /// Returns `None` on every other node, while a promotion is in progress, and for a primary that runs without the lock in maintenance
    /// mode.
    pub fn primary_lease(&self) -> Option<LeaderLease> {
        let local = self.postgres.local();
        let lease = self.snapshot().lease.filter(|lease| lease.is_valid(self.clock.now()))?;
        (local.role == Role::Primary && local.state == ServerState::Running).then_some(lease)
    }

    /// Returns this node's response to a peer's state request (see [`Peers::reports`](crate::ports::Peers::reports)).
    pub async fn report_to_peer(&self, deadline: Deadline) -> PeerReport {
        let report = self.postgres.report(Duration::ZERO, deadline).await;
        let snapshot = self.snapshot();
        let monitor = report.server.as_ref().map(|server| &server.monitor);
        let tags = snapshot.tags_for_peers(self.postgres.local().role, monitor);
        let (in_recovery, position, timeline, replayed) = match monitor {
            Some(Monitor::Primary(primary)) => (false, Lsn::ZERO, Some(primary.timeline), None),
            Some(Monitor::Standby(standby)) => {
                let timeline = match standby.received_timeline {
                    Some(timeline) => Some(timeline),
                    None => self.postgres.own_timeline(deadline).await,
                };
                let position = if snapshot.may_vote(standby) { standby.received.max(standby.replayed) } else { Lsn::ZERO };
                (true, position, timeline, Some(standby.replayed))
            }
            _ => return PeerReport::new(self.me.clone(), PeerAnswer::Unreachable, None),
        };
        let (scope, system_id) =
            (Some(snapshot.settings.scope.clone()), snapshot.view.as_ref().and_then(|view| Some(view.system_id()?.to_string())));
        let status = PeerStatus { in_recovery, position, timeline, tags, watchdog_failed: snapshot.watchdog_failed, scope, system_id };
        PeerReport::new(self.me.clone(), PeerAnswer::Status(status), self.standing())
            .with_replayed(replayed)
            .with_failsafe(self.failsafe_is_active())
    }

    /// Returns the standing (election status) that this node reports to its peers, or `None` until the engine has started.
    pub fn standing(&self) -> Option<Standing> {
        // A promotion request cannot be withdrawn, and a hung HA loop publishes no new standing.
        let promoting = (self.postgres.local().role == Role::Promoted).then_some(Reason::Primary);
        self.standing.borrow().map(|standing| Standing { barred: promoting.or(standing.barred), ..standing })
    }

    /// Acknowledges a failsafe request from a leader that has lost the store. This node then stays out of the leader race for `ttl`.
    /// Returns its WAL position, if known. Never waits for the loop.
    ///
    /// # Errors
    ///
    /// This node rejects the request.
    pub fn acknowledge_failsafe(&self, call: FailsafeCall) -> Result<Option<Lsn>, FailsafeRefusal> {
        let snapshot = self.snapshot();
        let global = &snapshot.settings.global;
        if !global.failsafe_mode {
            return Err(FailsafeRefusal::Off);
        }
        let local = self.postgres.local();
        // A caller with this node's name cannot be its leader.
        if may_write(&local) || call.name == self.me {
            return Err(FailsafeRefusal::RunningAsLeader);
        }
        let now = self.clock.now();
        self.exclusion.lock().answer(call, global.ttl, now).map_err(|_| FailsafeRefusal::RunningAsLeader)?;
        if !self.promises.add(Term::new(now, global.ttl)) {
            tracing::error!("rejecting a failsafe request, because the promise cannot be recorded");
            return Err(FailsafeRefusal::Off);
        }
        Ok(snapshot.last_wal_lsn)
    }

    /// Whether failsafe mode is active: this node leads without the store, or has acknowledged a leader that does.
    pub fn failsafe_is_active(&self) -> bool {
        let (snapshot, now) = (self.snapshot(), self.clock.now());
        let ttl = snapshot.settings.global.ttl;
        snapshot.failsafe.is_active(ttl, now) || self.exclusion.lock().promise(ttl, now).is_some()
    }

    /// Sends a command.
    ///
    /// # Errors
    ///
    /// The engine has exited.
    pub async fn send(&self, command: Command) -> Result<(), EngineGone> {
        self.mailbox.send(command).await.map_err(|_| EngineGone)
    }

    /// Runs the next cycle now. Never waits; a full mailbox means that a cycle is due anyway.
    pub fn wake(&self) {
        self.dcs.wake();
        // A full mailbox already wakes the loop, and a closed one has nothing to wake.
        let _ = self.mailbox.try_send(Command::Wake);
    }

    /// Adds a journal record. Never waits: the record is dropped if the mailbox is full.
    pub fn note(&self, record: Record) {
        let _ = self.mailbox.try_send(Command::Note(record));
    }

    /// Restarts PostgreSQL and waits for the result.
    ///
    /// # Errors
    ///
    /// The engine has exited.
    pub async fn restart(&self, request: RestartRequest) -> Result<RestartAnswer, EngineGone> {
        let (reply, response) = oneshot::channel();
        self.send(Command::Restart(request, reply)).await?;
        response.await.map_err(|_| EngineGone)
    }

    /// Schedules a restart. Returns `false` if one is already scheduled.
    ///
    /// # Errors
    ///
    /// The engine has exited.
    pub async fn schedule_restart(&self, at: ScheduledTime, filters: Map<String, Value>) -> Result<bool, EngineGone> {
        let (reply, response) = oneshot::channel();
        self.send(Command::ScheduleRestart { at, filters, reply }).await?;
        response.await.map_err(|_| EngineGone)
    }

    /// Cancels the scheduled restart. Returns `false` if there was none.
    ///
    /// # Errors
    ///
    /// The engine has exited.
    pub async fn delete_scheduled_restart(&self) -> Result<bool, EngineGone> {
        let (reply, response) = oneshot::channel();
        self.send(Command::DeleteScheduledRestart(reply)).await?;
        response.await.map_err(|_| EngineGone)
    }

    /// Reloads the local configuration. Returns when the reload has finished or failed. [`EngineHandle::try_reload`] also reports failures.
    ///
    /// # Errors
    ///
    /// The engine has exited.
    pub async fn reload(&self) -> Result<(), EngineGone> {
        let (reply, response) = oneshot::channel();
        self.send(Command::Reload(reply)).await?;
        response.await.map_err(|_| EngineGone)
    }

    /// Reinitializes this node. Returns the reason if the request is refused.
    ///
    /// # Errors
    ///
    /// The engine has exited.
    pub async fn reinitialize(&self, force: bool, from_leader: bool) -> Result<Option<ReinitializeRefusal>, EngineGone> {
        let (reply, response) = oneshot::channel();
        self.send(Command::Reinitialize { force, from_leader, reply }).await?;
        response.await.map_err(|_| EngineGone)
    }
}

/// Whether the server accepts writes, or may be about to.
fn may_write(local: &LocalState) -> bool {
    let is_down =
        matches!(local.state, ServerState::Stopped | ServerState::Crashed | ServerState::StartFailed | ServerState::RestartFailed);
    matches!(local.role, Role::Primary | Role::Promoted) && !is_down
}
