//! One cycle of the loop: observe, decide and act within a time budget.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::ClusterView;
use dcs_core::{Deadline, Error, Moment, Renewal};

use super::fence::Fence;
use super::operation::LockStatus;
use super::{Engine, STORE_ELECTION_TIME};
use crate::decide::events::Event;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::{Answer, Answers, Ask};
use crate::decide::{self, Now};
use crate::settings::{EffectiveSettings, Membership, ReplicaMethod, SyncMode};
use crate::types::observation::{DataDir, Monitor, Observation, Postmaster, RewindPolicy, StoreFailed};

/// Timeout for observing the server: twice its statement timeout, plus a margin.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(6);
/// The minimum timeout for observing the server, however late the cycle is. A healthy server responds in milliseconds.
const MIN_OBSERVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay after the store refuses a request.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The store counts as slow if a load and a renewal take longer than this, which suggests packet loss.
const SLOW_STORE: Duration = Duration::from_secs(1);

/// The maximum number of request rounds per cycle. No cycle needs this many, so exceeding it indicates a bug in a rule.
const MAX_ROUNDS: usize = 32;

impl Engine {
    /// Makes and executes one HA decision.
    pub(super) async fn cycle(&mut self) {
        let started = self.clock.now();
        self.schedule.cycle_started = started;
        (self.store.refused, self.store.renewal_failed, self.store.is_lease_extended) = (false, false, false);
        if self.guards.fence.has_fired() {
            let message = "PostgreSQL was stopped: the leader lock could not be renewed before its lease was about to expire";
            self.note(Record::new(Rule::DemoteLeaseEnded, message));
        }
        let mut responses = Answers::default();
        let mut view = self.load_and_renew(started, &mut responses).await;
        // The store may have rolled back between the load and the renewal.
        if matches!(responses.get(&Ask::RenewLock), Some(Answer::Renewal(Ok(Renewal::Lost))))
            && self.dcs.rollbacks() != self.store.rollbacks
        {
            responses = Answers::default();
            view = self.load_and_renew(started, &mut responses).await;
        }
        if view.is_err() || self.clock.now() > started + SLOW_STORE {
            self.report(Event::StoreWasSlow);
        }
        if let Ok(view) = &view {
            self.guards
                .exclusion
                .lock()
                .end_unneeded_promise(started, |promise| decide::failsafe::is_promise_unneeded(promise, &self.state, view));
        }
        if self.schedule_retry_after_refusal() {
            return;
        }
        if self.is_suspended() {
            let is_renewed = matches!(responses.get(&Ask::RenewLock), Some(Answer::Renewal(Ok(Renewal::Renewed(_)))));
            let lock = match view {
                Err(StoreFailed) => LockStatus::Unknown,
                Ok(_) if is_renewed && self.lock_is_mine() => LockStatus::Renewed,
                Ok(_) => LockStatus::NotHeld,
            };
            return self.cycle_suspended(lock).await;
        }
        let mut obs = self.observe(view).await;
        for _ in 0..=MAX_ROUNDS {
            let now = Now { moment: self.clock.now(), wall: self.clock.wall() };
            obs.store_error.clone_from(&self.store.error);
            match decide::step(&obs, &self.settings.global, &self.state, now, &responses) {
                Ok(decision) => return self.act(decision, &obs).await,
                Err(requests) => {
                    let is_failsafe_check = requests.iter().any(|ask| matches!(ask, Ask::Word(_)));
                    let before = self.state.lease();
                    self.serve_requests(requests).await.into_iter().for_each(|(ask, answer)| responses.add(ask, answer));
                    // The lock was renewed during the failsafe check, so the observed store failure is outdated. Start a new cycle now.
                    if is_failsafe_check && self.state.lease().is_some_and(|lease| Some(lease) != before) {
                        tracing::info!("the store responds again, and the leader lock is renewed");
                        self.schedule.wake_at = Some(self.clock.now());
                        return;
                    }
                }
            }
        }
        tracing::error!("Unexpected exception raised, please report it as a BUG: no decision after {MAX_ROUNDS} rounds of requests");
        self.schedule.wake_at = None;
    }

    /// Loads the view and renews the lock if the view names this node. Nothing slow may run between the two.
    async fn load_and_renew(&mut self, started: Moment, responses: &mut Answers) -> Result<Arc<ClusterView>, StoreFailed> {
        self.complete_release().await?;
        let view = self.load_view(started).await;
        self.update_takeover_timings();
        let view = self.reclaim_lock(view?).await?;
        if view.leader_name() == Some(&self.me) && self.promise().is_none() {
            let before = self.state.lease();
            let renewal = self.renew(&view).await;
            responses.add(Ask::RenewLock, Answer::Renewal(renewal));
            // A store that cannot renew the lock counts as lost, even if the load has just succeeded.
            let is_renewed = matches!(renewal?, Renewal::Renewed(_));
            // Without an unbroken lease, other nodes may have led between the load and the renewal.
            if is_renewed && !before.is_some_and(|lease| lease.is_valid(self.clock.now())) {
                return self.load_view(self.clock.now()).await;
            }
        }
        Ok(view)
    }

    /// Returns the time by which a primary that holds the lock must be stopped, or `None` without a lease.
    pub(super) fn stop_at(&self) -> Option<Moment> {
        let now = self.clock.now();
        // An expired lease sets no limit: the fence has acted, and the store must be queried again.
        self.state.lease().filter(|lease| now < Fence::stop_at(*lease)).map(Fence::stop_at)
    }

    /// Returns the deadline for a store call: `retry_timeout`, capped for a leader by the time that its lease leaves for store calls.
    pub(super) fn store_deadline(&self) -> Deadline {
        let retry_timeout = self.settings.global.retry_timeout;
        let budget = match self.store_call_limit() {
            Some(limit) => retry_timeout.min(limit.saturating_since(self.clock.now())),
            None => retry_timeout,
        };
        Deadline::after(budget)
    }

    /// Caps `deadline` for a leader at the time its server must be stopped. A busy loop can neither renew the lock nor demote cleanly.
    pub(super) fn within_lease(&self, deadline: Deadline) -> Deadline {
        match self.stop_at() {
            Some(stop_at) => deadline.at_most(stop_at.saturating_since(self.clock.now())),
            None => deadline,
        }
    }

    /// Returns the deadline for a leader's work before a renewal: `min(start + R, limit − min(R, (limit − start)/2))`, where `R` is
    /// `retry_timeout` and `limit` is the leader's deadline for store calls.
    pub(super) fn deadline_before_renewal(&self, started: Moment) -> Deadline {
        let retry_timeout = self.settings.global.retry_timeout;
        let budget = match self.store_call_limit() {
            Some(limit) => {
                let left = limit.saturating_since(started);
                retry_timeout.min(left.saturating_sub(retry_timeout.min(left / 2)))
            }
            None => retry_timeout,
        };
        Deadline::after(budget)
    }

    pub(super) async fn load_view(&mut self, started: Moment) -> Result<Arc<ClusterView>, StoreFailed> {
        let election = STORE_ELECTION_TIME.min(self.store_deadline().remaining()).mul_f64(0.9);
        let loaded = self.load(Deadline::after(self.deadline_before_renewal(started).remaining().max(election))).await;
        loaded.map_err(|error| self.store_failed(&error))
    }

    /// Schedules an early retry if the store has refused a request and the lease is valid for long enough. Returns whether it did; the
    /// cycle then changes nothing.
    ///
    /// Store clients retry transient errors themselves, but return a refusal immediately. A refusal can be temporary too: it may come from
    /// a proxy or a starting server, or a reload between two cycles may bring a new password.
    fn schedule_retry_after_refusal(&mut self) -> bool {
        let now = self.clock.now();
        let left = self.store_call_limit().map(|limit| limit.saturating_since(now)).unwrap_or_default();
        let should_retry = self.store.refused && left > self.settings.global.retry_timeout;
        if should_retry {
            tracing::info!("retrying the store request: the lease on the leader lock is still valid");
            self.schedule.wake_at = Some(now + REFUSAL_RETRY_DELAY);
        }
        should_retry
    }

    /// Adopts a freshly loaded view. Its configuration applies from this cycle on.
    pub(super) fn adopt_view(&mut self, view: ClusterView) -> Arc<ClusterView> {
        let view = Arc::new(view);
        self.report_damaged_keys(&view);
        self.peers.expect(&view.members);
        self.guards.work.record_token(self.dcs.announcement());
        self.store.view_loaded_at = Some(self.clock.now());
        self.store.last_seen = self.clock.wall().as_second();
        self.store.view = Some(Arc::clone(&view));
        self.published.last_view.send_replace(Some(Arc::clone(&view)));
        if self.operation.suspended {
            // Do not report the view: the rules would mistake keys that describe other data for a store rollback.
            self.adopt_config(&view);
            self.guards.exclusion.lock().see(view.leader_name() == Some(&self.me), self.settings.global.ttl, self.clock.now());
            return view;
        }
        let count = self.dcs.rollbacks();
        let rolled_back = std::mem::replace(&mut self.store.rollbacks, count) != count;
        // After a rollback the same revision may denote another configuration.
        self.config.revision.take_if(|_| rolled_back);
        self.adopt_config(&view);
        self.report(Event::ViewLoaded(&view, self.dcs.sites(), rolled_back));
        self.guards.exclusion.lock().see(view.leader_name() == Some(&self.me), self.settings.global.ttl, self.clock.now());
        view
    }

    /// Logs each damaged store value when it first appears, not in every cycle.
    fn report_damaged_keys(&self, view: &ClusterView) {
        let known = self.store.view.as_ref().map(|view| view.damages.as_slice()).unwrap_or_default();
        for damage in view.damages.iter().filter(|damage| !known.contains(damage)) {
            tracing::warn!("the value of `{}` in the store is damaged: {}", damage.key, damage.problem);
        }
    }

    pub(super) fn store_failed(&mut self, error: &Error) -> StoreFailed {
        tracing::error!("Error communicating with DCS: {}", error.chain());
        self.store.refused = error.is_permanent();
        self.store.error = Some(error.chain().to_string());
        self.store.view = None;
        self.store.view_loaded_at = None;
        StoreFailed
    }

    /// Renews the lock that this node holds according to the view, and applies the new lease immediately.
    pub(super) async fn renew(&mut self, view: &ClusterView) -> Result<Renewal, StoreFailed> {
        let Some(leader) = &view.leader else {
            return Ok(Renewal::Lost);
        };
        match self.send_renewal(leader, self.store_deadline()).await {
            Ok(Renewal::Renewed(lease)) if !lease.is_valid(self.clock.now()) => {
                // A response that arrives after its lease has expired proves nothing.
                tracing::error!("renewing the leader lock took longer than its ttl");
                Err(StoreFailed)
            }
            Ok(renewal) => Ok(renewal),
            Err(error) => Err(self.store_failed(&error)),
        }
    }

    /// Arms the fence for the current lease, or disarms it in maintenance mode, and feeds the watchdog for a new lease.
    pub(super) fn update_lease_guards(&mut self) {
        use dcs_core::model::Role;

        let primary = matches!(self.postgres.local().role, Role::Primary | Role::Promoted);
        match self.state.lease() {
            // Arm the fence regardless of the role: a promotion or a start may produce a primary while the loop is busy.
            Some(lease) if !self.is_paused() => {
                let view = self.store.view.as_deref().or(self.state.last_locked_view());
                let after_outage = self.state.was_recently_cut_off(&self.settings.global, self.clock.now());
                let guard = decide::fencing::lease_guard::is_wanted(&self.settings.global, view, &self.me, primary, after_outage);
                let postmaster = match self.server.as_ref().map(|server| server.postmaster) {
                    Some(Postmaster::Running { pid, started_at }) => Some((pid, started_at)),
                    _ => None,
                };
                self.guards.fence.arm(lease, guard, postmaster);
                self.guards.watchdog.feed(lease);
            }
            // Outside maintenance mode the last deadline stays until the server is proven to accept no writes.
            _ => self.disarm_fence_if_paused(),
        }
        self.publish_fencing();
    }

    async fn observe(&mut self, view: Result<Arc<ClusterView>, StoreFailed>) -> Observation {
        // Slots are not managed while the store is unreachable, unless failsafe mode lets the primary continue.
        let with_slots = view.is_ok() || self.settings.global.failsafe_mode;
        let mut deadline = self.within_lease(Deadline::after(OBSERVE_TIMEOUT));
        if let Some(limit) = self.store_call_limit() {
            // An unhealthy server must not use up the time for the failsafe check.
            deadline = deadline.at_most(limit.saturating_since(self.clock.now()).max(MIN_OBSERVE_TIMEOUT));
        }
        if self.prober.health().stuck >= MIN_OBSERVE_TIMEOUT * 2 {
            // Waiting for a hung server would only delay the handover.
            deadline = deadline.at_most(MIN_OBSERVE_TIMEOUT);
        }
        let postgres = Arc::clone(&self.postgres);
        let mut server = self.while_renewing(postgres.observe(with_slots, deadline)).await;
        let member_file = self.apply_membership(&mut server.data_dir, deadline).await;
        self.server = Some(Arc::new(server.clone()));
        self.report(Event::SettingsWithheld(postgres.withheld_settings().into_iter().map(|rejection| rejection.setting).collect()));
        self.poll_peer_health().await;
        let health = self.report_health();
        self.report(Event::Probed(health, server.postmaster));
        if let Some(waits) = self.sync_monitor.take_waits() {
            self.report(Event::CommitsWaited(waits));
        }
        let needs_sample = self.settings.global.synchronous_mode != SyncMode::Off && self.lock_is_mine();
        let synchronous = match &server.monitor {
            Monitor::Primary(_) if needs_sample => self.while_renewing(postgres.synchronous_replication(deadline)).await,
            _ => None,
        };
        if synchronous.is_some()
            && let Some(connections) = self.while_renewing(postgres.replication_connections(deadline)).await
        {
            self.report(Event::ConnectionsRead(connections));
        }
        let has_no_cluster =
            view.as_ref().is_ok_and(|view| view.initialize.is_none() && view.is_unlocked()) && !server.postmaster.is_running();
        // If the store does not respond, assume that any number of members may be about to register.
        let store_hosts = if has_no_cluster { self.dcs.hosts(self.short_write()).await.unwrap_or(usize::MAX) } else { 0 };
        let settings_pending = !*self.config.settled.borrow();
        let leftover_slots = match &server.monitor {
            Monitor::Standby(_) if with_slots => self.while_renewing(postgres.leftover_failover_slots(deadline)).await,
            _ => Vec::new(),
        };
        let is_absent = |name: &String| server.slots.as_ref().is_some_and(|seen| seen.iter().all(|slot| slot.name != *name));
        let lacks_slot = self.settings.global.slots.iter().any(|(name, entry)| entry.get("plugin").is_some() && is_absent(name));
        let failover_slots = match &server.monitor {
            Monitor::Primary(_) if lacks_slot => self.while_renewing(postgres.failover_slots(deadline)).await,
            _ => Vec::new(),
        };
        let position = match &server.monitor {
            Monitor::Standby(standby) => Some(standby.replayed),
            monitor => monitor.lsn(),
        };
        let oldest_wal = match position.filter(|_| server.slots.iter().flatten().any(|slot| slot.logical)) {
            Some(position) => self.while_renewing(deadline.bound("pg_wal", postgres.oldest_wal(position))).await.ok().flatten(),
            None => None,
        };
        let watchdog = self.guards.watchdog.observe().await;
        self.guards.watchdog_failed = !watchdog.usable;
        let settings = Arc::clone(&self.settings);
        Observation {
            me: self.me.clone(),
            scope: settings.scope.clone(),
            cycle_started: self.schedule.cycle_started,
            tags: settings.tags.clone(),
            api_url: settings.api_url.clone(),
            view,
            started_at: self.schedule.started_at,
            promise: self.promise(),
            rewind_policy: self.rewind_policy(&settings).await,
            server,
            task: self.tasks.job.as_ref().map(|job| job.describe()),
            watchdog,
            synchronous,
            slot_report: self.tasks.workers.slots.take(),
            server_version: match self.state.scheduled_restart() {
                Some(_) => self.server_version().await,
                None => None,
            },
            may_bootstrap: settings.bootstrap.is_some(),
            use_slots: settings.postgresql.use_slots,
            has_leaderless_method: settings
                .postgresql
                .create_replica_methods
                .iter()
                .any(|method| matches!(method, ReplicaMethod::Custom { no_leader: true, .. })),
            store_hosts,
            member_file,
            store_error: None,
            promotion_waits: self.awaits_confirmation(),
            stop_is_being_prepared: self.published.preparation.borrow().is_some(),
            switchover_candidate: self.published.switchover_candidate.borrow().clone(),
            settings_pending,
            leftover_slots,
            failover_slots,
            oldest_wal,
            archive_report: self.tasks.workers.archive.take(),
            archive_is_busy: self.tasks.workers.archive.is_busy(),
            missing_segment: self.tasks.workers.wal_probe.take(),
        }
    }

    /// Marks an empty data directory as inaccessible if its volume is missing. Otherwise returns the member file of a node without data.
    async fn apply_membership(&mut self, data_dir: &mut DataDir, deadline: Deadline) -> Option<PathBuf> {
        if !matches!(data_dir, DataDir::Empty | DataDir::HalfCopy) {
            return None;
        }
        let source = Arc::clone(&self.source);
        let reason = match self.while_renewing(deadline.bound("the member file", source.membership())).await {
            Ok(Membership::Unrecorded) => return None,
            Ok(Membership::Recorded(file)) => return Some(file),
            Ok(Membership::VolumeMissing(reason)) => reason,
            Err(timed_out) => timed_out.to_string(),
        };
        *data_dir = DataDir::Inaccessible(reason);
        None
    }

    async fn rewind_policy(&mut self, settings: &EffectiveSettings) -> RewindPolicy {
        let (postgresql, postgres) = (&settings.postgresql, Arc::clone(&self.postgres));
        RewindPolicy {
            can_rewind: postgresql.use_pg_rewind && self.while_renewing(postgres.can_rewind()).await,
            rebuild_diverged: postgresql.remove_data_directory_on_diverged_timelines,
        }
    }
}
