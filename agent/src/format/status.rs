//! The body of `GET /patroni` and of the health checks, from Quorate or Patroni.
//!
//! Other agents and monitoring tools parse it. Most fields are omitted rather than null or false.

use std::collections::BTreeMap;
use std::ops::Not;

use dcs_core::model::{ClusterView, Lsn, Role};
use ha_engine::decide::observation::STREAMING;
use ha_engine::health::Level;
use ha_engine::settings::GlobalConfig;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// The oldest release whose agents can share a cluster with this version, and the releases before it.
const OLDEST_SUPPORTED_RELEASE: &str = "0.1.3";
const UNSUPPORTED_RELEASES: [&str; 3] = ["0.1.0", "0.1.1", "0.1.2"];

/// The values of [`UnappliedConfig::reason`].
pub(crate) const REJECTED: &str = "rejected";
pub(crate) const DEFERRED: &str = "deferred";

/// A member's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Status {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) state: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) postmaster_start_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) role: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) server_version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "positions")]
    pub(crate) xlog: Option<Positions>,
    /// The name of `xlog` in some versions of Patroni.
    #[serde(skip_serializing, deserialize_with = "positions")]
    pub(crate) wal: Option<Positions>,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) sync_standby: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) quorum_standby: bool,
    /// Null if the server responds, and its timeline is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) timeline: Option<Option<u32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replication_state: Option<String>,
    /// The rows of `pg_stat_replication`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) replication: Vec<Value>,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) pause: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) cluster_unlocked: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) failsafe_mode_is_active: bool,
    /// When the agent last read the store, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dcs_last_seen: Option<i64>,
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub(crate) tags: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) database_system_identifier: Option<String>,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) watchdog_failed: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) pending_restart: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) pending_restart_reason: BTreeMap<String, Change>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) patroni: Option<Identity>,
    /// Patroni omits this section.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) quorate: Option<Agent>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scheduled_restart: Option<Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) logger_queue_size: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) logger_records_lost: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) site: Option<String>,
}

/// The WAL positions of a server. A primary has only `location`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Positions {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) location: Option<Position>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) received_location: Option<Position>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replayed_location: Option<Position>,
    /// Null on a standby that has not replayed a transaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replayed_timestamp: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) paused: Option<bool>,
}

/// An unreadable position is not a missing one: an election must not take it for zero.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(untagged)]
pub(crate) enum Position {
    Known(Lsn),
    Unreadable(Value),
}

/// The running and the configured value of a parameter that needs a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Change {
    pub(crate) old_value: Value,
    pub(crate) new_value: Value,
}

/// Old versions of Patroni report no name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Identity {
    pub(crate) version: Option<String>,
    pub(crate) scope: Option<String>,
    pub(crate) name: Option<String>,
}

/// The fields that only Quorate reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Agent {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) health: Option<Health>,
    /// The JSON form of [`Standing`](ha_engine::ports::Standing).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) standing: Option<Value>,
    /// The revision of the dynamic configuration that the agent has applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) config_revision: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unapplied_config: Option<UnappliedConfig>,
    /// The step that a slow planned stop is waiting for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) preparing_stop: Option<String>,
    /// When the agent started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) started: Option<String>,
    /// The running task. Null if there is none.
    #[serde(deserialize_with = "nullable")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) task: Option<Option<String>>,
}

/// The verdict on a server's health.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Health {
    pub(crate) status: String,
    pub(crate) evidence: Vec<String>,
}

/// A revision of the dynamic configuration that an agent has read, and has rejected or deferred.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct UnappliedConfig {
    pub(crate) revision: String,
    #[serde(default)]
    pub(crate) reason: String,
}

/// Distinguishes null from a missing field.
fn nullable<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(field).map(Some)
}

/// Accepts only an object. Serde would read the first number of a list as the position of a primary.
fn positions<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Positions>, D::Error> {
    Value::deserialize(field).map(super::lenient::read)
}

impl Position {
    pub(crate) const fn lsn(&self) -> Option<Lsn> {
        match self {
            Self::Known(lsn) => Some(*lsn),
            Self::Unreadable(_) => None,
        }
    }
}

impl From<&ha_engine::health::Health> for Health {
    fn from(health: &ha_engine::health::Health) -> Self {
        Self { status: health.level().as_str().to_owned(), evidence: health.evidence().to_vec() }
    }
}

impl Health {
    pub(crate) fn level(&self) -> Option<Level> {
        [Level::Healthy, Level::Degraded, Level::Failed].into_iter().find(|level| level.as_str() == self.status)
    }

    /// Returns the status and its evidence, or `None` if the server is healthy.
    pub(crate) fn problem(&self) -> Option<(&str, String)> {
        let has_problem = !self.status.is_empty() && self.level() != Some(Level::Healthy);
        has_problem.then(|| (self.status.as_str(), self.evidence.join("; ")))
    }
}

impl Status {
    pub(crate) fn state(&self) -> &str {
        self.state.as_deref().unwrap_or("unknown")
    }

    pub(crate) fn role(&self) -> Option<Role> {
        self.role.as_ref()?.parse().ok()
    }

    pub(crate) fn timeline(&self) -> Option<u32> {
        self.timeline.flatten()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state() == "running"
    }

    pub(crate) fn has_failed_to_start(&self) -> bool {
        matches!(self.state(), "start failed" | "restart failed")
    }

    pub(crate) fn is_primary(&self) -> bool {
        self.role() == Some(Role::Primary)
    }

    pub(crate) fn is_streaming(&self) -> bool {
        self.replication_state.as_deref() == Some(STREAMING)
    }

    pub(crate) fn patroni_version(&self) -> Option<&str> {
        self.patroni.as_ref()?.version.as_deref()
    }

    /// Returns the version of Quorate that the member runs. Patroni reports none.
    pub(crate) fn agent_version(&self) -> Option<&str> {
        self.quorate.as_ref()?.version.as_deref()
    }

    /// Returns the problem and its remedy if the member `name` runs a release of Quorate that this version cannot run beside.
    pub(crate) fn unsupported_release(&self, name: &str) -> Option<String> {
        let version = self.agent_version()?;
        UNSUPPORTED_RELEASES.contains(&version).then(|| {
            format!(
                "{name} runs Quorate {version}, which cannot run beside this version\n\n\
                 hint: first upgrade every member to {OLDEST_SUPPORTED_RELEASE}, with that release's programs"
            )
        })
    }

    pub(crate) fn agent_started(&self) -> Option<&str> {
        self.quorate.as_ref()?.started.as_deref()
    }

    pub(crate) fn config_revision(&self) -> Option<&str> {
        self.quorate.as_ref()?.config_revision.as_deref()
    }

    pub(crate) fn unapplied_config(&self) -> Option<&UnappliedConfig> {
        self.quorate.as_ref()?.unapplied_config.as_ref()
    }

    pub(crate) fn task(&self) -> Option<&str> {
        self.quorate.as_ref()?.task.as_ref()?.as_deref()
    }

    pub(crate) fn has_task(&self) -> bool {
        self.task().is_some()
    }

    /// Whether the agent reports that it runs no task. Patroni does not report tasks.
    pub(crate) fn has_no_task(&self) -> bool {
        self.quorate.as_ref().is_some_and(|agent| agent.task == Some(None))
    }

    pub(crate) fn preparing_stop(&self) -> Option<&str> {
        self.quorate.as_ref()?.preparing_stop.as_deref()
    }

    /// Returns the position of the end of the member's WAL.
    pub(crate) fn received(&self) -> u64 {
        self.position(|xlog| &xlog.received_location).max(self.replayed())
    }

    /// Returns the replay position of a standby, or the current WAL position of a primary.
    pub(crate) fn replayed(&self) -> u64 {
        self.position(|xlog| &xlog.location).max(self.position(|xlog| &xlog.replayed_location))
    }

    fn position(&self, field: impl Fn(&Positions) -> &Option<Position>) -> u64 {
        self.xlog.as_ref().and_then(|xlog| field(xlog).as_ref()?.lsn()).unwrap_or_default().0
    }

    /// Returns the parameters that are pending a restart, each with its running and its configured value.
    pub(crate) fn pending(&self) -> impl Iterator<Item = (&str, &Value, &Value)> {
        self.pending_restart_reason.iter().map(|(name, change)| (name.as_str(), &change.old_value, &change.new_value))
    }

    pub(crate) fn health(&self) -> Option<&Health> {
        self.quorate.as_ref()?.health.as_ref()
    }

    pub(crate) fn health_problem(&self) -> Option<(&str, String)> {
        self.health()?.problem()
    }
}

/// Returns the dynamic configuration of `view`. If its timings are invalid, returns the defaults with its modes.
pub(crate) fn config_of(view: &ClusterView) -> GlobalConfig {
    let defaults = || GlobalConfig::from_document(&Map::new()).expect("an empty document is valid").0;
    let Some(document) = view.config.as_ref().and_then(|config| config.data.as_ref()) else { return defaults() };
    GlobalConfig::from_document(document).map_or_else(|_| defaults().with_modes_of(document), |(config, _)| config)
}
