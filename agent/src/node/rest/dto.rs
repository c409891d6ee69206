//! The JSON of `GET /patroni` and the health checks.
//!
//! Other agents and monitoring tools parse it. Fields are omitted rather than null or false, except `timeline`.

use std::sync::Arc;

use bytes::Bytes;
use dcs_core::model::{Lsn, MemberName, Role, ServerState, Timeline};
use ha_engine::Snapshot;
use ha_engine::decide::COMPATIBLE_VERSION;
use ha_engine::decide::observation::Monitor;
use ha_engine::health::Health;
use ha_engine::ports::{LocalState, ServerStatus, StatusReport};
use serde_json::{Map, Value, json};

use super::status::{Facts, SyncDuty, may_be_asked, received};
use crate::telemetry::QueueState;

/// Returns the status of this node as JSON.
pub(crate) fn status_json(node: &Status, me: &MemberName) -> Map<String, Value> {
    let Status { snapshot, local, facts, .. } = node;
    let mut status = Fields(Map::new());
    status.put("state", facts.state.map_or("unknown", ServerState::as_str));
    let server = node.server();
    if let Some(server) = server {
        status.put("postmaster_start_time", server.postmaster_start_time.as_str());
    }
    status.put("role", facts.role.as_str());
    if let Some(server) = server {
        put_server(&mut status, server, node);
    }
    status.flag("pause", facts.paused);
    status.flag("cluster_unlocked", facts.unlocked);
    status.flag("failsafe_mode_is_active", facts.failsafe);
    status.put("dcs_last_seen", snapshot.dcs_last_seen);
    let tags = snapshot.tags_for_peers(local.role, server.map(|server| &server.monitor));
    if !tags.0.is_empty() {
        status.put("tags", tags.0);
    }
    if let Some(system_id) = snapshot.server.as_ref().and_then(|server| server.system_id.as_ref()) {
        status.put("database_system_identifier", system_id.as_str());
    }
    status.flag("watchdog_failed", snapshot.watchdog_failed);
    if !local.pending_restart.is_empty() {
        status.flag("pending_restart", true);
        let reasons = local
            .pending_restart
            .iter()
            .map(|(parameter, change)| (parameter.clone(), json!({"old_value": change.old_value, "new_value": change.new_value})));
        status.put("pending_restart_reason", reasons.collect::<Map<_, _>>());
    }
    status.put("patroni", json!({"version": COMPATIBLE_VERSION, "scope": snapshot.settings.scope, "name": me.as_str()}));
    status.put("quorate", json!({"version": env!("CARGO_PKG_VERSION")}));
    if let Some(restart) = &snapshot.scheduled_restart {
        let mut scheduled = restart.filters.clone();
        scheduled.insert("schedule".to_owned(), restart.at.to_string().into());
        status.put("scheduled_restart", scheduled);
    }
    if let Some(queue) = node.log {
        status.put("logger_queue_size", queue.waiting);
        if queue.lost > 0 {
            status.put("logger_records_lost", queue.lost);
        }
    }
    status.0
}

/// Returns the health verdict as `GET /patroni` and `GET /journal` show it.
pub(super) fn health_json(health: &Health) -> Value {
    json!({"status": health.level().as_str(), "evidence": health.evidence()})
}

/// Adds the fields that are known only after a successful query to the server.
fn put_server(status: &mut Fields, server: &ServerStatus, node: &Status) {
    let facts = &node.facts;
    status.put("server_version", server.server_version);
    let (xlog, replication_state) = match &server.monitor {
        Monitor::Primary(primary) => (json!({"location": primary.lsn}), None),
        Monitor::Standby(standby) => {
            let replayed_timestamp = server.replayed_timestamp.as_ref().map(|(text, _)| text);
            let reported = |position| if node.snapshot.may_vote(standby) { position } else { Lsn::ZERO };
            let xlog = json!({
                "received_location": reported(received(standby)),
                "replayed_location": reported(standby.replayed),
                "replayed_timestamp": replayed_timestamp,
                "paused": standby.replay_paused,
            });
            (xlog, standby.replication_state.as_deref())
        }
        Monitor::NotAsked | Monitor::Failed => return,
    };
    status.put("xlog", xlog);
    if facts.role == Role::Replica {
        status.flag("sync_standby", facts.duty == Some(SyncDuty::Sync));
        status.flag("quorum_standby", facts.duty == Some(SyncDuty::Quorum));
    }
    status.put("timeline", json!(node.timeline));
    if let Some(state) = replication_state {
        status.put("replication_state", state);
    }
    if !server.replication.is_empty() {
        status.put("replication", server.replication.clone());
    }
}

struct Fields(Map<String, Value>);

impl Fields {
    fn put(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(key.to_owned(), value.into());
    }

    /// Adds `key` only if `value` is true.
    fn flag(&mut self, key: &str, value: bool) {
        if value {
            self.put(key, true);
        }
    }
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
