//! The status of this node, and its body for `GET /patroni` and the health checks.

use std::sync::Arc;

use bytes::Bytes;
use dcs_core::model::{Lsn, MemberName, Role, ServerState, Timeline};
use ha_engine::Snapshot;
use ha_engine::decide::COMPATIBLE_VERSION;
use ha_engine::decide::observation::Monitor;
use ha_engine::ports::{LocalState, ServerStatus, StatusReport};

use super::status::{Facts, SyncDuty, may_be_asked, received};
use crate::format::status::{self as body, Agent, Change, Identity, Position, Positions};
use crate::telemetry::QueueState;

/// Returns the body for this `node`, with the section `quorate`.
pub(super) fn status_body(node: &Status, me: &MemberName, agent: Agent) -> body::Status {
    let Status { snapshot, local, facts, .. } = node;
    let server = node.server();
    let changes = local.pending_restart.iter().map(|(parameter, change)| {
        (parameter.clone(), Change { old_value: change.old_value.clone().into(), new_value: change.new_value.clone().into() })
    });
    let scheduled_restart = snapshot.scheduled_restart.as_ref().map(|restart| {
        let mut scheduled = restart.filters.clone();
        scheduled.insert("schedule".to_owned(), restart.at.to_string().into());
        scheduled
    });
    let mut status = body::Status {
        state: Some(facts.state.map_or("unknown", ServerState::as_str).to_owned()),
        role: Some(facts.role.as_str().to_owned()),
        pause: facts.paused,
        cluster_unlocked: facts.unlocked,
        failsafe_mode_is_active: facts.failsafe,
        dcs_last_seen: Some(snapshot.dcs_last_seen),
        tags: snapshot.tags_for_peers(local.role, server.map(|server| &server.monitor)).0,
        database_system_identifier: snapshot.server.as_ref().and_then(|server| server.system_id.as_ref()).map(ToString::to_string),
        watchdog_failed: snapshot.watchdog_failed,
        pending_restart: !local.pending_restart.is_empty(),
        pending_restart_reason: changes.collect(),
        patroni: Some(Identity {
            version: Some(COMPATIBLE_VERSION.to_owned()),
            scope: Some(snapshot.settings.scope.clone()),
            name: Some(me.to_string()),
        }),
        quorate: Some(agent),
        scheduled_restart,
        logger_queue_size: node.log.map(|queue| queue.waiting),
        logger_records_lost: node.log.map(|queue| queue.lost).filter(|lost| *lost > 0),
        ..body::Status::default()
    };
    if let Some(server) = server {
        add_server(&mut status, server, node);
    }
    status
}

/// Adds the fields that are known only after a successful query to the server.
fn add_server(status: &mut body::Status, server: &ServerStatus, node: &Status) {
    status.postmaster_start_time = Some(server.postmaster_start_time.clone());
    status.server_version = Some(server.server_version.into());
    match &server.monitor {
        Monitor::Primary(primary) => status.xlog = Some(Positions { location: Some(Position::Known(primary.lsn)), ..Positions::default() }),
        Monitor::Standby(standby) => {
            let reported = |position| Some(Position::Known(if node.snapshot.may_vote(standby) { position } else { Lsn::ZERO }));
            status.xlog = Some(Positions {
                location: None,
                received_location: reported(received(standby)),
                replayed_location: reported(standby.replayed),
                replayed_timestamp: Some(server.replayed_timestamp.as_ref().map(|(text, _)| text.clone())),
                paused: Some(standby.replay_paused),
            });
            status.replication_state.clone_from(&standby.replication_state);
        }
        Monitor::NotAsked | Monitor::Failed => return,
    }
    let duty = node.facts.duty.filter(|_| node.facts.role == Role::Replica);
    status.sync_standby = duty == Some(SyncDuty::Sync);
    status.quorum_standby = duty == Some(SyncDuty::Quorum);
    status.timeline = Some(node.timeline.map(|timeline| timeline.0));
    status.replication.clone_from(&server.replication);
}

/// The status of this node at one moment.
#[derive(Debug)]
pub(crate) struct Status {
    /// The engine's snapshot.
    pub snapshot: Arc<Snapshot>,
    /// The local PostgreSQL state.
    pub local: LocalState,
    /// The server's report, if it was queried.
    pub report: Option<Arc<StatusReport>>,
    /// The timeline, if it is known.
    pub timeline: Option<Timeline>,
    /// Facts derived from the fields above.
    pub facts: Facts,
    /// The state of the log queue, if it is longer than usual.
    pub log: Option<QueueState>,
    /// The status rendered as JSON.
    pub body: Bytes,
}

impl Status {
    /// Returns the server's report, if the query succeeded.
    pub(crate) fn server(&self) -> Option<&ServerStatus> {
        self.report.as_ref().and_then(|report| report.server.as_ref()).filter(|_| may_be_asked(self.local.state))
    }
}
