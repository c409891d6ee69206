//! The events that the driver reports between decisions, and their effect on the state.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::model::{ClusterView, Lsn, MemberName, Role, Sites};
use dcs_core::{LeaderLease, Moment};
use serde_json::{Map, Value};

use super::divergence::rewind::{Verdict, verdict};
use super::election::stray;
use super::journal::{Record, Rule};
use super::state::action::{Rebuild, Task};
use super::state::failsafe::{EarlierPromise, Extension};
use super::state::memory::{Critical, RefusedRewind, RewindState, State};
use super::state::retry::RetryDelays;
use super::state::rollback::Marker;
use super::state::shared_timeline::ComparisonOutcome;
use super::state::sync::SyncMemory;
use super::state::task_result::TaskResult;
use super::state::walsenders::Waits;
use crate::health::{Health, Level};
use crate::settings::{EffectiveSettings, value};
use crate::types::exclusion::Term;
use crate::types::observation::Postmaster;
use crate::types::restart::ScheduledRestart;
use crate::types::server::{DivergenceFacts, ReplicationConnection, RewindOutcome};

#[derive(Debug)]
pub(crate) enum Event<'a> {
    Decided(Box<State>),
    TtlChanging(Duration),
    MarkerRead(Marker),
    /// A view was loaded. Holds the view, the sites that the store names, and whether the client has detected lost confirmed writes.
    ViewLoaded(&'a ClusterView, Sites, bool),
    /// The last failsafe promise of this node's earlier agents, from a complete record.
    PromisesRead(Option<Term>),
    StoreWasSlow,
    SettingsWithheld(Vec<String>),
    /// This primary has shut down, and has archived its WAL up to this position.
    ArchiverStopped(Lsn),
    /// A stop has disconnected the consumers of these slots, and the server starts again in the same role.
    ConsumersDisconnected(std::collections::BTreeSet<String>),
    LockAcquired,
    /// The lock was renewed. The flag is whether the previous lease was still valid.
    LockRenewed(LeaderLease, bool),
    LeaseDropped,
    /// A failed release was completed by a retry, before the lock could expire.
    ReleasedLate,
    ReclaimAttempted,
    /// All members have acknowledged a failsafe request that the driver sent outside a decision.
    FailsafeAcknowledged(Extension),
    /// `/failsafe` was written. The flag is whether the store has confirmed the write.
    FailsafeWritten(Map<String, Value>, bool),
    /// The health verdict, and the postmaster that the cycle has observed.
    Probed(Health, Postmaster),
    PeersProbed(Option<BTreeMap<MemberName, Level>>),
    CommitsWaited(Waits),
    ConnectionsRead(Vec<ReplicationConnection>),
    /// A comparison of histories with the named leader has ended.
    Compared(&'a str, Result<&'a DivergenceFacts, ComparisonOutcome>),
    FeedbackChangeFailed,
    RestartScheduled(Option<ScheduledRestart>),
    AbandonedPrimaryStopped,
    /// The cycle that began at this moment could not kill the server, and has kept the lock.
    KillFailed(Moment),
    RestartingAsStandby,
    CheckpointedAfterPromotion,
    TaskStarted(&'a Task),
    PrePromoteEnded(bool),
    WalAccountedFor(String),
    TaskEnded(&'a TaskResult),
    DataRemoved,
    DataReplaced,
    /// A cluster operation has installed other data, and rewritten the store.
    DataExchanged,
    /// A cluster operation no longer keeps the lock holder's server stopped.
    HoldEnded,
}

impl State {
    /// Applies `event` to the state. Returns a warning for the log and the journal, if there is one.
    pub(crate) fn apply(&mut self, event: Event<'_>, settings: &EffectiveSettings, now: Moment) -> Option<Record> {
        match event {
            Event::Decided(next) => *self = *next,
            // The next renewal may bind the lock to a shorter-lived handle, and its response may be lost.
            Event::TtlChanging(ttl) => self.lock.lease = self.lock.lease.map(|lease| lease.shortened_to(ttl)),
            Event::MarkerRead(marker) => {
                (self.rollback.witness, self.cluster.led_as) = (marker.witness, marker.led_as);
                (self.archive.progress, self.logical.known) = (marker.archive, marker.logical_slots);
                if marker.writer == settings.api_url {
                    (self.cluster.addresses, self.timelines.stray) = (marker.members, marker.stray);
                    self.rollback.keeps_wal = marker.keeps_wal;
                    self.timelines.manual = marker.manual;
                    self.timelines.is_follower = marker.follower.is_some();
                    // If the previous agent saw the manual promotion itself, its record is not needed.
                    self.timelines.inherited_follower = marker.follower.filter(|_| !marker.stray.is_manual);
                } else {
                    self.clear_own_archive_progress();
                }
            }
            Event::ViewLoaded(view, sites, rolled_back) => {
                self.sites.named = sites;
                return self.apply_view(view, rolled_back, settings, now);
            }
            Event::PromisesRead(term) => self.cluster.earlier_promise = EarlierPromise::Recorded(term),
            // Only a completed handover delays the next one.
            Event::KillFailed(cycle_started) => self.fitness.handovers.retain(|at| *at < cycle_started),
            Event::StoreWasSlow => self.cluster.cut_off_at = Some(now),
            Event::SettingsWithheld(names) => self.server.withheld_settings = names,
            Event::ArchiverStopped(next) => self.archive.note_stop(next),
            Event::ConsumersDisconnected(slots) => self.slot_inventory.set_exempt(slots),
            Event::LockAcquired => self.lock.is_verified = true,
            Event::LockRenewed(lease, is_unbroken) => {
                // The renewal may have recreated an expired lock, which other nodes have held since the election or the operator's choice.
                self.sync.appointed &= is_unbroken;
                self.lock.is_verified &= is_unbroken;
                if !is_unbroken && self.lock.lease.is_some() {
                    self.lock.revived_at = Some(now);
                }
                self.lock.extend(lease);
            }
            Event::LeaseDropped => (self.lock.lease, self.lock.is_verified) = (None, false),
            Event::ReleasedLate => self.lock.released_late_at = Some(now),
            Event::ReclaimAttempted => self.rollback.just_detected = false,
            Event::FailsafeAcknowledged(extension) => {
                self.lock.extend(extension.lease);
                self.failsafe.extension = Some(extension);
            }
            Event::FailsafeWritten(map, done) => self.failsafe = self.failsafe.clone().after_write(map, done),
            Event::Probed(health, postmaster) => self.fitness.observe(health, postmaster, now),
            Event::PeersProbed(verdicts) => self.fitness.peers.observe(verdicts, settings.global.health().hang_timeout, now),
            Event::CommitsWaited(waits) => self.stalls.waits = waits,
            Event::ConnectionsRead(connections) => self.receivers.connections = connections,
            Event::Compared(leader, facts) => {
                self.timelines.shared.last_comparison = facts.err().unwrap_or(ComparisonOutcome::Completed);
                if let Some(verdict) = facts.ok().map(verdict).filter(|verdict| *verdict != Verdict::Inconclusive) {
                    self.timelines.shared.diverged_from = (verdict != Verdict::NotNeed).then(|| leader.to_owned());
                }
            }
            Event::FeedbackChangeFailed => self.slots.enforces_feedback = !self.slots.enforces_feedback,
            Event::RestartScheduled(restart) => self.server.scheduled_restart = restart,
            Event::AbandonedPrimaryStopped => {
                (self.server.managed, self.repair.rewind) = (true, RewindState::Check);
                stray::note_abandoned_primary(self);
            }
            Event::RestartingAsStandby => self.server.recovering = true,
            Event::CheckpointedAfterPromotion => self.repair.rewind = RewindState::Checkpoint,
            Event::TaskStarted(Task::Restart { timeout }) => (self.server.recovering, self.server.start_timeout) = (true, Some(*timeout)),
            Event::TaskStarted(task @ (Task::Clone { source, .. } | Task::Reinitialize { source, .. })) => {
                if matches!(task, Task::Reinitialize { reason: Rebuild::Requested, .. }) {
                    self.repair.retry.reset();
                }
                self.repair.retry.begin(settings);
                // The clone will accept connections before the next cycle observes it.
                self.replication.sync_applies = false;
                let methods = if source.methods.is_empty() { &settings.postgresql.create_replica_methods } else { &source.methods };
                self.missing_wal.cloning_with.clone_from(methods);
            }
            Event::TaskStarted(Task::Rewind { source, .. }) => {
                self.repair.retry.begin(settings);
                self.repair.rewind_source = (!source.remote).then(|| source.name.as_str().into());
            }
            Event::TaskStarted(_) => {}
            Event::PrePromoteEnded(ok) => self.server.critical = Critical::Done(ok),
            Event::WalAccountedFor(source) => self.repair.wal_accounted_for = Some(source),
            Event::TaskEnded(result) => {
                // The primary may be starting again.
                if *result == TaskResult::SwitchoverAborted {
                    self.server.start_timeout = Some(settings.global.restart_timeout());
                }
                self.apply_task_result(result, now);
            }
            Event::DataExchanged => {
                // These slots must not be recreated, because their consumers would miss changes.
                let known_slots = std::mem::take(&mut self.logical.known);
                let earlier_promise = self.cluster.earlier_promise;
                // The new primary may lose the store before this node has seen it lead.
                let addresses = std::mem::take(&mut self.cluster.addresses);
                *self = Self { lock: self.lock.clone(), sites: self.sites.clone(), failsafe: self.failsafe.clone(), ..Self::default() };
                self.logical.known = known_slots;
                self.cluster.earlier_promise = earlier_promise;
                self.cluster.addresses = addresses;
            }
            Event::HoldEnded => self.server.was_held = true,
            Event::DataReplaced => self.forget_former_data(),
            Event::DataRemoved => self.repair.rewind = RewindState::Initial,
        }
        // A cycle can win the lock and then load a shorter `ttl`.
        self.lock.lease = self.lock.lease.map(|lease| lease.shortened_to(settings.global.ttl));
        None
    }

    fn apply_view(&mut self, view: &ClusterView, rolled_back: bool, settings: &EffectiveSettings, now: Moment) -> Option<Record> {
        let is_after_outage = self.cluster.store_reached_at.is_none();
        if is_after_outage && self.cluster.last_locked_at.is_some_and(|at| now >= at + settings.global.ttl) {
            self.cluster.has_missed_a_term = true;
        }
        let has_primary = view.leader_member().is_some_and(|leader| leader.record.role() == Some(Role::Primary));
        self.cluster.has_missed_a_term &= !has_primary;
        self.cluster.store_reached_at.get_or_insert(now);
        self.server.commits_locally = commits_locally(settings);
        self.failsafe.map.clone_from(&view.failsafe);
        if self.repair.retry.reset_if_changed(view.leader_name(), settings) {
            self.repair.refused_rewind = None;
        }
        self.lock.is_verified &= view.leader_name() == Some(&settings.name);
        let evidence = self.rollback.observe(view, self.cluster.last_locked_view.as_deref(), rolled_back, &settings.global, now)?;
        self.lock.is_verified = false;
        self.sync = SyncMemory { decides_names: self.sync.decides_names, ..SyncMemory::default() };
        if self.repair.rewind == RewindState::Need {
            self.repair.rewind = RewindState::Check;
        }
        Some(
            Record::new(Rule::StoreLost, format!("the store was restored, wiped or rebuilt: {evidence}")).fact("code", "store_rolled_back"),
        )
    }

    fn apply_task_result(&mut self, result: &TaskResult, now: Moment) {
        let Self { server, repair, .. } = self;
        server.managed = true;
        match result {
            TaskResult::Bootstrap(ok @ false) | TaskResult::PostBootstrap(ok) => server.critical = Critical::Done(*ok),
            TaskResult::StandbyBootstrap(ok) => (server.critical, repair.rewind) = (Critical::Done(*ok), RewindState::Initial),
            TaskResult::Clone(_) | TaskResult::Promote(_) => repair.rewind = RewindState::Initial,
            TaskResult::Unconfirmed => repair.rewind = RewindState::Check,
            TaskResult::Rewind(RewindOutcome::Done) => repair.rewind = RewindState::Success,
            TaskResult::Rewind(RewindOutcome::Failed) => repair.rewind = RewindState::Failed,
            TaskResult::Rewind(RewindOutcome::Refused(source)) => {
                repair.refused_rewind = Some(RefusedRewind::after(repair.refused_rewind.as_ref(), source, now));
            }
            TaskResult::Demote(_) => server.critical = Critical::Idle,
            TaskResult::CopySlots(names) => self.slots.copied(names, now),
            _ => {}
        }
        match result {
            TaskResult::Clone(false) => repair.retry.fail(RetryDelays::CLONE, now),
            TaskResult::Rewind(RewindOutcome::NotYet(_)) | TaskResult::Unconfirmed => repair.retry.fail(RetryDelays::REWIND, now),
            _ => {}
        }
        if self.missing_wal.claims_turn {
            match result {
                TaskResult::Clone(_) => self.missing_wal.reinitialized_at = Some(now),
                TaskResult::Rewind(RewindOutcome::NotYet(_)) => self.missing_wal.refused_at = Some(now),
                _ => {}
            }
        }
        if result.has_replaced_data() {
            repair.retry.reset();
            let missing = &mut self.missing_wal;
            (missing.reached, missing.segment) = (None, None);
            missing.cloned_with = match result {
                TaskResult::Clone(true) => Some(std::mem::take(&mut missing.cloning_with)),
                TaskResult::Rewind(RewindOutcome::Done) => Some(Vec::new()),
                _ => None,
            };
            self.forget_former_data();
        }
    }

    fn forget_former_data(&mut self) {
        (self.rollback, self.timelines.stray, self.timelines.fork) = Default::default();
        self.clear_own_archive_progress();
    }

    /// Clears this node's own archiving progress. The data are a copy of another node's, so their archive status describes that node.
    fn clear_own_archive_progress(&mut self) {
        self.archive.progress.iter_mut().for_each(|progress| (progress.own_since, progress.handed_over) = (None, false));
    }
}

fn commits_locally(settings: &EffectiveSettings) -> bool {
    let level = settings.postgresql.parameters.iter().find(|(name, _)| name.eq_ignore_ascii_case("synchronous_commit"));
    level.is_some_and(|(_, level)| value::bool_word(level) == Some(false) || level.eq_ignore_ascii_case("local"))
}
