//! Combines three sources into the facts about this node.
//!
//! ```text
//!   Snapshot      (the engine: view, lease, settings)   ─┐
//!   LocalState    (PostgreSQL port: state and role)     ─┼─► Facts ──► status codes, JSON, metrics
//!   StatusReport  (PostgreSQL port: server query result) ┘
//! ```
//!
//! Leadership is not part of `Facts`: a lease can expire at any time, so it is evaluated when the response is sent.

use dcs_core::model::{Lsn, Role, ServerState};
use ha_engine::Snapshot;
use ha_engine::decide::observation::{Monitor, StandbyMonitor};
use ha_engine::ports::{LocalState, ServerStatus, StatusReport};
use ha_engine::settings::SyncMode;

/// The synchronous role of this node, as listed in the sync key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncDuty {
    /// A synchronous standby: commits wait for this node.
    Sync,
    /// A quorum standby: commits wait for some number of the listed nodes, which include this one.
    Quorum,
}

/// The inputs of status responses.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Facts {
    /// The PostgreSQL state; `None` if it should be running but cannot be queried.
    pub state: Option<ServerState>,
    /// The role that the server reported, or else the last known one.
    pub role: Role,
    /// Whether maintenance mode is on, according to the last known configuration.
    pub paused: bool,
    /// Whether this is a standby cluster.
    pub standby_cluster: bool,
    /// Whether the view of the cluster is still valid.
    pub has_view: bool,
    /// Whether the leader lock has no known holder.
    pub unlocked: bool,
    /// The synchronous role of this replica, if commits wait for it.
    pub duty: Option<SyncDuty>,
    /// The leader's last known WAL position; 0 if unknown.
    pub leader_position: Lsn,
    /// The end of the leader's WAL, as last reported to the WAL receiver.
    pub latest_end: Lsn,
    /// The replay position; 0 if unknown, or if the node is not a standby.
    pub replayed: Lsn,
    /// The receive position; 0 if unknown, or if the node is not a standby.
    pub received: Lsn,
    /// Whether the standby is streaming.
    pub streaming: bool,
    /// Whether failsafe mode is active on this node.
    pub failsafe: bool,
}

/// Whether the server can be queried in this state. After a failed stop it may still accept writes, which the other members must learn.
pub(crate) fn may_be_asked(state: ServerState) -> bool {
    matches!(state, ServerState::Running | ServerState::Restarting | ServerState::Starting | ServerState::StopFailed)
}

/// Returns the standby part of a server report.
pub(crate) fn standby(server: &ServerStatus) -> Option<&StandbyMonitor> {
    match &server.monitor {
        Monitor::Standby(standby) => Some(standby),
        Monitor::Primary(_) | Monitor::NotAsked | Monitor::Failed => None,
    }
}

/// Returns the receive position that a standby reports, which is its replay position if it has never received WAL.
pub(crate) fn received(standby: &StandbyMonitor) -> Lsn {
    if standby.received.is_zero() { standby.replayed } else { standby.received }
}

impl Facts {
    /// Derives the facts from the three sources. `view_is_fresh` is whether the snapshot's view is still valid, and `failsafe` is whether
    /// failsafe mode is active on this node.
    pub(crate) fn gather(
        snapshot: &Snapshot,
        me: &dcs_core::model::MemberName,
        local: &LocalState,
        report: Option<&StatusReport>,
        view_is_fresh: bool,
        failsafe: bool,
    ) -> Self {
        let global = &snapshot.settings.global;
        let view = snapshot.view.as_deref().filter(|_| view_is_fresh);
        let server = report.and_then(|report| report.server.as_ref()).filter(|_| may_be_asked(local.state));
        let standby_cluster = global.standby_cluster.is_some();
        let role = match server.map(|server| &server.monitor) {
            Some(Monitor::Primary(_)) => Role::Primary,
            Some(Monitor::Standby(_)) if standby_cluster => local.role,
            Some(Monitor::Standby(_)) => Role::Replica,
            Some(Monitor::NotAsked | Monitor::Failed) | None => local.role,
        };
        let listed = role == Role::Replica && view.is_some_and(|view| view.sync.lists(me));
        let duty = match global.synchronous_mode {
            SyncMode::On if listed => Some(SyncDuty::Sync),
            SyncMode::Quorum if listed => Some(SyncDuty::Quorum),
            SyncMode::Off | SyncMode::On | SyncMode::Quorum => None,
        };
        let latest_end = server.and_then(|server| server.latest_end_lsn).unwrap_or_default();
        let published = view.map_or(Lsn::ZERO, |view| view.status.last_lsn);
        let monitor = server.and_then(standby);
        Self {
            state: Some(local.state).filter(|state| *state != ServerState::Running || server.is_some()),
            role,
            paused: global.pause,
            standby_cluster,
            has_view: view.is_some(),
            unlocked: view.is_none_or(dcs_core::model::ClusterView::is_unlocked),
            duty,
            leader_position: published.max(latest_end),
            latest_end,
            replayed: monitor.map_or(Lsn::ZERO, |standby| standby.replayed),
            received: monitor.map_or(Lsn::ZERO, received),
            streaming: monitor.is_some_and(|standby| standby.replication_state.as_deref() == Some("streaming")),
            failsafe,
        }
    }

    /// Whether PostgreSQL is running and could be queried.
    pub(crate) fn is_running(&self) -> bool {
        self.state == Some(ServerState::Running)
    }
}
