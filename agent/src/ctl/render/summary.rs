//! The data of the member table. It comes from the same rendering as `GET /cluster`, so the table and the API agree.

use dcs_core::model::ClusterView;
use ha_engine::settings::GlobalConfig;
use serde_json::{Map, Value};

use crate::format::cluster_json::{Modes, cluster_json};
use crate::format::python;
use crate::format::status_json::config_of;

/// The displayed state of one cluster, or of one group of a Citus cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    /// The members, sorted by name.
    pub members: Vec<MemberSummary>,
    /// Whether the cluster is in maintenance mode.
    pub paused: bool,
    /// The scheduled switchover.
    pub switchover: Option<PlannedSwitchover>,
}

/// A scheduled switchover.
#[derive(Clone, Debug)]
pub(crate) struct PlannedSwitchover {
    /// The scheduled time in ISO 8601.
    pub at: String,
    /// The node to step down, if named.
    pub from: Option<String>,
    /// The node to take over, if named.
    pub to: Option<String>,
}

/// A WAL position and its lag behind the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// The position in PostgreSQL's LSN format.
    pub lsn: String,
    /// The lag behind the leader's last known position, in bytes.
    pub lag: u64,
}

/// The displayed state of one member.
#[derive(Clone, Debug)]
pub(crate) struct MemberSummary {
    /// The member's name.
    pub name: String,
    /// The role: `leader`, `standby_leader`, `sync_standby`, `quorum_standby` or `replica`.
    pub role: String,
    /// The server state; empty if unknown.
    pub state: String,
    /// The host and port of PostgreSQL, if known.
    pub address: Option<(String, u64)>,
    /// The timeline; null if it is not published.
    pub timeline: Value,
    /// The WAL positions of a standby; `None` for the leader.
    pub positions: Option<Positions>,
    /// Whether a parameter change requires a restart.
    pub pending_restart: bool,
    /// The parameters with a pending restart.
    pub changes: Vec<Change>,
    /// The scheduled restart, as published.
    pub scheduled_restart: Map<String, Value>,
    /// The tags, as published.
    pub tags: Map<String, Value>,
}

/// A parameter change that requires a restart.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    /// The parameter's name.
    pub name: String,
    /// The current value.
    pub old: String,
    /// The configured value.
    pub new: String,
}

/// The WAL positions that a standby publishes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Positions {
    /// The received position.
    pub receive: Option<Place>,
    /// The replayed position.
    pub replay: Option<Place>,
    /// The single position that members of old versions publish.
    pub plain: Option<Place>,
}

impl Summary {
    /// Builds the summary of `view`.
    pub(crate) fn of(view: &ClusterView) -> Self {
        let cluster = cluster_json(view, Modes::of_view(view, Modes::default()));
        let members = cluster.get("members").and_then(Value::as_array);
        let switchover = cluster.get("scheduled_switchover").and_then(Value::as_object);
        Self {
            members: members.into_iter().flatten().filter_map(Value::as_object).map(MemberSummary::read).collect(),
            paused: cluster.contains_key("pause"),
            switchover: switchover.map(|planned| PlannedSwitchover {
                at: text(planned, "at").unwrap_or_default(),
                from: text(planned, "from"),
                to: text(planned, "to"),
            }),
        }
    }
}

impl MemberSummary {
    /// Whether the member holds the leader lock.
    pub(crate) fn leads(&self) -> bool {
        matches!(self.role.as_str(), "leader" | "standby_leader")
    }

    /// Returns the upstream member named by the `replicatefrom` tag.
    pub(crate) fn replicate_from(&self) -> Option<&str> {
        self.tags.get("replicatefrom").and_then(Value::as_str)
    }

    fn read(member: &Map<String, Value>) -> Self {
        let object = |key: &str| member.get(key).and_then(Value::as_object).cloned().unwrap_or_default();
        let change = |(name, change): (&String, &Value)| {
            let value = |key: &str| change.get(key).map(python::text).unwrap_or_default();
            Change { name: name.clone(), old: value("old_value"), new: value("new_value") }
        };
        let position = |prefix: &str| {
            let lag = member.get(&format!("{prefix}lag")).and_then(Value::as_u64)?;
            Some(Place { lsn: text(member, &format!("{prefix}lsn"))?, lag })
        };
        let positions = || Positions { receive: position("receive_"), replay: position("replay_"), plain: position("") };
        Self {
            name: text(member, "name").unwrap_or_default(),
            role: text(member, "role").unwrap_or_default(),
            state: text(member, "state").unwrap_or_default(),
            address: text(member, "host").zip(member.get("port").and_then(Value::as_u64)),
            timeline: member.get("timeline").cloned().unwrap_or_default(),
            positions: member.contains_key("lsn").then(positions),
            pending_restart: member.get("pending_restart").and_then(Value::as_bool).unwrap_or(false),
            changes: object("pending_restart_reason").iter().map(change).collect(),
            scheduled_restart: object("scheduled_restart"),
            tags: object("tags"),
        }
    }
}

fn text(object: &Map<String, Value>, key: &str) -> Option<String> {
    object.get(key).and_then(Value::as_str).map(str::to_owned)
}

/// Returns the cluster-wide settings. If the configuration's timings are invalid, returns the defaults with its modes.
pub(crate) fn modes(view: &ClusterView) -> GlobalConfig {
    config_of(view)
}
