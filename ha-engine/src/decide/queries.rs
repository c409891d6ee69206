//! The driver's read access to the state.

use dcs_core::model::{ClusterView, Lsn, MemberName, Role, Timeline};
use dcs_core::{LeaderLease, Moment};

use super::election::rollback::primary_timeline;
use super::state::failsafe::FailsafeMemory;
use super::state::memory::{Protection, RewindState, State};
use super::state::rollback::Marker;
use super::state::shared_timeline::ComparisonOutcome;
use super::state::sites::SiteState;
use super::state::stray::{FollowerRecord, ManualPromotion, Stray};
use crate::settings::{GlobalConfig, SyncMode};
use crate::types::observation::{DataDir, Monitor, RewindPolicy, ServerObservation};
use crate::types::restart::ScheduledRestart;

impl State {
    pub(crate) fn new(site: Option<String>) -> Self {
        Self { sites: SiteState::of(site), ..Self::default() }
    }

    pub(crate) fn lease(&self) -> Option<LeaderLease> {
        self.lock.lease
    }

    pub(crate) fn leads(&self, now: Moment) -> bool {
        self.lock.lease.is_some_and(|lease| lease.is_valid(now))
    }

    /// Whether a stopped primary may start as a primary. An agent that has not set `synchronous_standby_names` yet must start read-only and
    /// prepare a promotion instead. So must an agent whose lease has lapsed, because another node may have led since.
    pub(crate) fn may_restart_primary(&self, cfg: &GlobalConfig) -> bool {
        self.lock.is_verified && (cfg.synchronous_mode == SyncMode::Off || self.sync.decides_names)
    }

    pub(crate) fn failsafe(&self) -> &FailsafeMemory {
        &self.failsafe
    }

    pub(crate) fn was_recently_cut_off(&self, cfg: &GlobalConfig, now: Moment) -> bool {
        self.cluster.cut_off_at.is_some_and(|at| now < at + cfg.ttl)
    }

    pub(crate) fn last_locked_view(&self) -> Option<&ClusterView> {
        self.cluster.last_locked_view.as_deref()
    }

    /// Whether a logical consumer may have received WAL that this standby lacks. In a switchover the standby receives all WAL.
    pub(crate) fn may_trail_consumers(&self) -> bool {
        !self.logical.known.is_empty() && !self.lock.in_switchover
    }

    pub(crate) fn cluster_timeline(&self) -> Option<Timeline> {
        self.timelines.cluster
    }

    pub(crate) fn last_wal_lsn(&self) -> Option<Lsn> {
        self.server.last_wal_lsn
    }

    pub(crate) fn scheduled_restart(&self) -> Option<&ScheduledRestart> {
        self.server.scheduled_restart.as_ref()
    }

    pub(crate) fn is_bootstrapping(&self) -> bool {
        self.server.bootstrapping
    }

    /// Whether this node's position counts as a vote in the synchronous modes.
    pub(crate) fn may_vote(&self) -> bool {
        let appears_advanced = self.timelines.stray.lacks_commits && !self.timelines.is_superseded;
        self.replication.sync_applies && !appears_advanced
    }

    pub(crate) fn commits_alone(&self) -> bool {
        matches!(self.replication.protection, Protection::Alone { .. })
    }

    pub(crate) fn was_comparison_refused(&self) -> bool {
        self.timelines.shared.last_comparison == ComparisonOutcome::Refused
    }

    /// Whether the data of a demoted primary must be compared with the leader's before the server starts.
    pub(crate) fn must_compare(&self, policy: RewindPolicy) -> bool {
        self.repair.rewind == RewindState::Check && policy.can_act()
    }

    pub(crate) fn timeline(&self, server: &ServerObservation) -> Option<Timeline> {
        match &server.monitor {
            Monitor::Standby(standby) => standby.received_timeline.or(standby.control_timeline).or(self.timelines.cached_own),
            other => primary_timeline(other),
        }
    }

    /// Returns the timeline of this node if it is a primary, even while the server does not respond.
    pub(crate) fn timeline_as_primary(&self, me: &MemberName, server: &ServerObservation) -> Option<Timeline> {
        let published = self.timelines.last_primary.as_ref().filter(|(name, _)| name == me && server.role == Role::Primary);
        primary_timeline(&server.monitor).or(published.map(|(_, timeline)| *timeline))
    }

    /// Returns the content that the store marker should have.
    pub(crate) fn marker(&self, api_url: &str) -> Marker {
        let (mut members, stray) = (self.cluster.absent_addresses.clone(), self.timelines.stray);
        members.extend(self.cluster.addresses.clone());
        let (archive, logical_slots) = (self.archive.progress.clone(), self.logical.known.clone());
        let keeps_wal = self.rollback.keeps_wal;
        let follower = self.timelines.is_follower.then(|| self.last_seen_as_standby());
        let describes_this_node = !members.is_empty() || stray != Stray::default() || follower.is_some() || archive.is_some() || keeps_wal;
        let writer = if describes_this_node { api_url } else { "" }.to_owned();
        Marker {
            witness: self.rollback.witness,
            writer,
            members,
            stray,
            manual: if stray.is_manual { self.timelines.manual } else { ManualPromotion::default() },
            follower,
            keeps_wal,
            led_as: self.cluster.led_as.clone(),
            archive,
            logical_slots,
            has_legacy_promise_flag: false,
        }
    }

    pub(crate) fn has_complete_data(&self, server: &ServerObservation) -> bool {
        matches!(server.data_dir, DataDir::Present { half_rewound: false, .. }) && !self.server.bootstrapping
    }

    /// Returns the server's last state as a standby, as observed by this agent or else by the previous one.
    pub(crate) fn last_seen_as_standby(&self) -> FollowerRecord {
        match self.timelines.inherited_follower {
            Some(record) => record,
            None => FollowerRecord { timeline: self.timelines.own, is_fork: self.timelines.fork.is_some() },
        }
    }

    pub(crate) fn is_peer_healthy(&self, name: &MemberName) -> bool {
        self.fitness.peers.is_healthy(name)
    }

    pub(crate) fn misleads_by_position(&self) -> bool {
        self.timelines.misleads_by_position
    }
}
