//! Patroni's metrics. Names, types and help texts match, so that existing dashboards work.

use std::fmt::{self, Display, Write as _};

use dcs_core::model::{Lsn, MemberName, Role, ServerState};
use ha_engine::decide::COMPATIBLE_VERSION;
use ha_engine::decide::observation::Monitor;
use ha_engine::ports::ServerStatus;

use super::dto::Status;
use super::status::{Facts, SyncDuty, received, standby};

/// Patroni's names for the server states, ordered by state number.
const STATE_NAMES: [&str; 15] = [
    "initdb",
    "initdb_failed",
    "custom_bootstrap",
    "custom_bootstrap_failed",
    "creating_replica",
    "running",
    "starting",
    "bootstrap_starting",
    "start_failed",
    "restarting",
    "restart_failed",
    "stopping",
    "stopped",
    "stop_failed",
    "crashed",
];

/// Renders Patroni's metrics in the Prometheus text format.
pub(crate) fn metrics_text(node: &Status, me: &MemberName) -> String {
    let mut page = Page::new(&node.snapshot.settings.scope, me.as_str());
    add_server_metrics(&mut page, node.server(), &node.facts);
    add_wal_metrics(&mut page, node.server());
    add_cluster_metrics(&mut page, node);
    add_failover_metrics(&mut page, &node.snapshot, me);
    page.text
}

fn add_server_metrics(page: &mut Page, server: Option<&ServerStatus>, facts: &Facts) {
    let version: String = COMPATIBLE_VERSION.split('.').map(|part| format!("{part:0>2}")).collect();
    page.gauge("version", "Patroni semver without periods.", version);
    page.gauge("postgres_running", "Value is 1 if Postgres is running, 0 otherwise.", u8::from(facts.is_running()));
    page.gauge(
        "postmaster_start_time",
        "Epoch seconds since Postgres started.",
        Seconds(server.map(|server| server.postmaster_start_epoch)),
    );
    let role = |role| u8::from(facts.role == role);
    page.gauge("primary", "Value is 1 if this node is the leader, 0 otherwise.", role(Role::Primary));
    let location = match server.map(|server| &server.monitor) {
        Some(Monitor::Primary(primary)) => primary.lsn,
        _ => Lsn::ZERO,
    };
    page.counter("xlog_location", "Current location of the Postgres transaction log, 0 if this node is not the leader.", location.0);
    page.gauge("standby_leader", "Value is 1 if this node is the standby_leader, 0 otherwise.", role(Role::StandbyLeader));
    page.gauge("replica", "Value is 1 if this node is a replica, 0 otherwise.", role(Role::Replica));
    let has_sync_role = |sync_role| u8::from(server.is_some() && facts.duty == Some(sync_role));
    page.gauge("sync_standby", "Value is 1 if this node is a sync standby, 0 otherwise.", has_sync_role(SyncDuty::Sync));
    page.gauge("quorum_standby", "Value is 1 if this node is a quorum standby, 0 otherwise.", has_sync_role(SyncDuty::Quorum));
}

fn add_wal_metrics(page: &mut Page, server: Option<&ServerStatus>) {
    let monitor = server.and_then(standby);
    page.counter(
        "xlog_received_location",
        "Current location of the received Postgres transaction log, 0 if this node is not a replica.",
        monitor.map_or(0, |standby| received(standby).0),
    );
    page.counter(
        "xlog_replayed_location",
        "Current location of the replayed Postgres transaction log, 0 if this node is not a replica.",
        monitor.map_or(0, |standby| standby.replayed.0),
    );
    let replayed = monitor.and(server).and_then(|server| server.replayed_timestamp.as_ref());
    page.gauge(
        "xlog_replayed_timestamp",
        "Current timestamp of the replayed Postgres transaction log, 0 if null.",
        Seconds(replayed.map(|(_, epoch)| *epoch)),
    );
    let paused = monitor.is_some_and(|standby| standby.replay_paused);
    page.gauge("xlog_paused", "Value is 1 if the Postgres xlog is paused, 0 otherwise.", u8::from(paused));
    if server.is_some() {
        let state = monitor.and_then(|standby| standby.replication_state.as_deref());
        page.gauge("postgres_streaming", "Value is 1 if Postgres is streaming, 0 otherwise.", u8::from(state == Some("streaming")));
        page.gauge(
            "postgres_in_archive_recovery",
            "Value is 1 if Postgres is replicating from archive, 0 otherwise.",
            u8::from(state == Some("in archive recovery")),
        );
    }
}

fn add_cluster_metrics(page: &mut Page, node: &Status) {
    let Status { snapshot, local, facts, .. } = node;
    let server = node.server();
    page.gauge(
        "postgres_server_version",
        "Version of Postgres (if running), 0 otherwise.",
        server.map_or(0, |server| server.server_version),
    );
    page.gauge("cluster_unlocked", "Value is 1 if the cluster is unlocked, 0 if locked.", u8::from(facts.unlocked));
    page.gauge("failsafe_mode_is_active", "Value is 1 if failsafe mode is active, 0 if inactive.", u8::from(facts.failsafe));
    let timeline = server.and(node.timeline);
    page.gauge("postgres_timeline", "Postgres timeline of this node (if running), 0 otherwise.", timeline.map_or(0, |timeline| timeline.0));
    page.gauge("dcs_last_seen", "Epoch timestamp when DCS was last contacted successfully by Patroni.", snapshot.dcs_last_seen);
    page.gauge("pending_restart", "Value is 1 if the node needs a restart, 0 otherwise.", u8::from(!local.pending_restart.is_empty()));
    page.gauge("is_paused", "Value is 1 if auto failover is disabled, 0 otherwise.", u8::from(facts.paused));
    let names: Vec<String> = ServerState::ALL.iter().zip(STATE_NAMES).map(|(state, name)| format!("{}={name}", state.number())).collect();
    page.metric(
        "gauge",
        "postgres_state",
        &format!("Numeric representation of Postgres state.\n# Values: {}", names.join(", ")),
        facts.state.map_or(-1, |state| i16::from(state.number())),
    );
}

fn add_failover_metrics(page: &mut Page, snapshot: &ha_engine::Snapshot, me: &MemberName) {
    let (global, tags) = (&snapshot.settings.global, &snapshot.settings.tags);
    page.gauge("failsafe_mode_enabled", "Value is 1 if failsafe mode is enabled, 0 otherwise.", u8::from(global.failsafe_mode));
    let listed = snapshot.failsafe.map.as_ref().is_some_and(|map| map.get(me.as_str()).is_some());
    page.gauge("failsafe_member", "Value is 1 if this node is listed in the /failsafe key, 0 otherwise.", u8::from(listed));
    let priority = if tags.nofailover() { 0 } else { tags.failover_priority() };
    page.gauge("failover_priority", "Failover priority of this node, 0 if it is tagged nofailover.", priority);
}

/// Fractional seconds since the epoch. `None` is displayed as 0.
struct Seconds(Option<f64>);

impl Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            // `Debug` prints the shortest text that round-trips, with a fraction, as Python does.
            Some(seconds) => write!(f, "{seconds:?}"),
            None => f.write_str("0"),
        }
    }
}

/// A page in the Prometheus text format. Every sample has the labels `scope` and `name`.
pub(super) struct Page {
    labels: String,
    pub(super) text: String,
}

impl Page {
    pub(super) fn new(scope: &str, name: &str) -> Self {
        Self { labels: format!("scope=\"{}\",name=\"{}\"", escaped(scope), escaped(name)), text: String::new() }
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.metric("gauge", name, help, value);
    }

    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.metric("counter", name, help, value);
    }

    fn metric(&mut self, kind: &str, name: &str, help: &str, value: impl Display) {
        let name = format!("patroni_{name}");
        self.head(kind, &name, help);
        self.sample(&name, "", value);
    }

    /// Writes the `HELP` and `TYPE` lines of a metric.
    pub(super) fn head(&mut self, kind: &str, name: &str, help: &str) {
        // Writing to a string cannot fail.
        let _ = write!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    /// Writes one sample of a metric. `extra_labels` is empty or begins with a comma.
    pub(super) fn sample(&mut self, name: &str, extra_labels: &str, value: impl Display) {
        let labels = &self.labels;
        let _ = writeln!(self.text, "{name}{{{labels}{extra_labels}}} {value}");
    }
}

/// Escapes a label value for the Prometheus text format.
pub(super) fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}
