//! Reads the JSON of `GET /patroni`, from Quorate or Patroni.

use dcs_core::model::ClusterView;
use ha_engine::decide::observation::STREAMING;
use ha_engine::settings::GlobalConfig;
use serde_json::{Map, Value};

/// A member's status. A missing field reads as zero, empty or false.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Status<'a>(pub(crate) &'a Value);

/// The oldest release whose agents can share a cluster with this version, and the releases before it.
const OLDEST_SUPPORTED_RELEASE: &str = "0.1.3";
const UNSUPPORTED_RELEASES: [&str; 3] = ["0.1.0", "0.1.1", "0.1.2"];

/// The values of `reason` in `quorate.unapplied_config`.
pub(crate) const REJECTED: &str = "rejected";
pub(crate) const DEFERRED: &str = "deferred";

/// A revision of the dynamic configuration that an agent has rejected or deferred.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnappliedConfig<'a> {
    pub(crate) revision: &'a str,
    pub(crate) is_rejected: bool,
}

impl<'a> Status<'a> {
    pub(crate) fn state(self) -> &'a str {
        self.0["state"].as_str().unwrap_or("unknown")
    }

    pub(crate) fn is_running(self) -> bool {
        self.state() == "running"
    }

    pub(crate) fn has_failed_to_start(self) -> bool {
        matches!(self.state(), "start failed" | "restart failed")
    }

    pub(crate) fn is_primary(self) -> bool {
        matches!(self.0["role"].as_str(), Some("primary" | "master"))
    }

    pub(crate) fn is_streaming(self) -> bool {
        self.0["replication_state"] == STREAMING
    }

    pub(crate) fn flag(self, name: &str) -> bool {
        self.0[name] == true
    }

    /// Returns the version of Quorate that the member runs. Patroni reports none.
    pub(crate) fn agent_version(self) -> Option<&'a str> {
        self.0["quorate"]["version"].as_str()
    }

    /// Returns the problem and its remedy if the member `name` runs a release of Quorate that this version cannot run beside.
    pub(crate) fn unsupported_release(self, name: &str) -> Option<String> {
        let version = self.agent_version()?;
        UNSUPPORTED_RELEASES.contains(&version).then(|| {
            format!(
                "{name} runs Quorate {version}, which cannot run beside this version\n\n\
                 hint: first upgrade every member to {OLDEST_SUPPORTED_RELEASE}, with that release's programs"
            )
        })
    }

    pub(crate) fn server_version(self) -> Option<u64> {
        self.0["server_version"].as_u64()
    }

    /// Returns the revision of the dynamic configuration that the agent has applied. Patroni reports none.
    pub(crate) fn config_revision(self) -> Option<&'a str> {
        self.0["quorate"]["config_revision"].as_str()
    }

    /// Returns the revision of the dynamic configuration that the agent has read, and has rejected or deferred.
    pub(crate) fn unapplied_config(self) -> Option<UnappliedConfig<'a>> {
        let unapplied = &self.0["quorate"]["unapplied_config"];
        Some(UnappliedConfig { revision: unapplied["revision"].as_str()?, is_rejected: unapplied["reason"] == REJECTED })
    }

    pub(crate) fn timeline(self) -> Option<u64> {
        self.0["timeline"].as_u64()
    }

    pub(crate) fn system_id(self) -> Option<&'a str> {
        self.0["database_system_identifier"].as_str()
    }

    /// Returns the task that the agent is running.
    pub(crate) fn task(self) -> Option<&'a str> {
        self.0["quorate"]["task"].as_str()
    }

    /// Whether the agent reports a running task.
    pub(crate) fn has_task(self) -> bool {
        self.0["quorate"]["task"].is_string()
    }

    /// Whether the agent reports that it runs no task. Patroni does not report tasks.
    pub(crate) fn has_no_task(self) -> bool {
        self.0["quorate"].get("task").is_some_and(Value::is_null)
    }

    /// Returns the step that a slow planned stop is waiting for.
    pub(crate) fn preparing_stop(self) -> Option<&'a str> {
        self.0["quorate"]["preparing_stop"].as_str()
    }

    /// Returns when the agent last read the store, in Unix seconds.
    pub(crate) fn last_store_read(self) -> Option<u64> {
        self.0["dcs_last_seen"].as_u64()
    }

    /// Returns the position of the end of the member's WAL.
    pub(crate) fn received(self) -> u64 {
        self.position("received_location").max(self.replayed())
    }

    /// Returns the replay position of a standby, or the current WAL position of a primary.
    pub(crate) fn replayed(self) -> u64 {
        self.position("location").max(self.position("replayed_location"))
    }

    fn position(self, name: &str) -> u64 {
        self.0["xlog"][name].as_u64().unwrap_or_default()
    }

    /// Returns the parameters that are pending a restart, each with its running and its configured value.
    pub(crate) fn pending(self) -> impl Iterator<Item = (&'a str, &'a Value, &'a Value)> {
        let reasons = self.0["pending_restart_reason"].as_object().into_iter().flatten();
        reasons.map(|(name, change)| (name.as_str(), &change["old_value"], &change["new_value"]))
    }

    /// Returns the health status and its evidence, or `None` if the member is healthy.
    pub(crate) fn health_problem(self) -> Option<(&'a str, String)> {
        let health = &self.0["quorate"]["health"];
        let evidence: Vec<&str> = health["evidence"].as_array()?.iter().filter_map(Value::as_str).collect();
        Some((health["status"].as_str().filter(|level| *level != "healthy")?, evidence.join("; ")))
    }
}

/// Returns the dynamic configuration of `view`. If its timings are invalid, returns the defaults with its modes.
pub(crate) fn config_of(view: &ClusterView) -> GlobalConfig {
    let defaults = || GlobalConfig::from_document(&Map::new()).expect("an empty document is valid").0;
    let Some(document) = view.config.as_ref().and_then(|config| config.data.as_ref()) else { return defaults() };
    GlobalConfig::from_document(document).map_or_else(|_| defaults().with_modes_of(document), |(config, _)| config)
}
