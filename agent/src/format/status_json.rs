//! Reads the JSON of `GET /patroni`, from Quorate or Patroni.

use dcs_core::model::ClusterView;
use ha_engine::decide::observation::STREAMING;
use ha_engine::settings::GlobalConfig;
use serde_json::{Map, Value};

/// A member's status. A missing field reads as zero, empty or false.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Status<'a>(pub(crate) &'a Value);

/// The reasons in `quorate.unapplied_config`.
pub(crate) const REJECTED: &str = "rejected";
pub(crate) const DEFERRED: &str = "deferred";

/// A revision of the dynamic configuration that an agent is not about to apply.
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

    pub(crate) fn server_version(self) -> Option<u64> {
        self.0["server_version"].as_u64()
    }

    /// The revision of the dynamic configuration that its agent has applied. Patroni and Quorate 0.1.1 report none.
    pub(crate) fn config_revision(self) -> Option<&'a str> {
        self.0["quorate"]["config_revision"].as_str()
    }

    /// The dynamic configuration that its agent has read, and has rejected or deferred.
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

    /// The task that its agent is running.
    pub(crate) fn task(self) -> Option<&'a str> {
        self.0["quorate"]["task"].as_str()
    }

    /// Whether its agent reports a running task.
    pub(crate) fn has_task(self) -> bool {
        self.0["quorate"]["task"].is_string()
    }

    /// Whether its agent reports that it runs no task. Patroni and older agents do not report tasks.
    pub(crate) fn has_no_task(self) -> bool {
        self.0["quorate"].get("task").is_some_and(Value::is_null)
    }

    /// What a slow planned stop is waiting for.
    pub(crate) fn preparing_stop(self) -> Option<&'a str> {
        self.0["quorate"]["preparing_stop"].as_str()
    }

    /// When its agent last read the store, in Unix seconds.
    pub(crate) fn last_store_read(self) -> Option<u64> {
        self.0["dcs_last_seen"].as_u64()
    }

    /// The end of its WAL.
    pub(crate) fn received(self) -> u64 {
        self.position("received_location").max(self.replayed())
    }

    /// The end of the WAL that its data reflects.
    pub(crate) fn replayed(self) -> u64 {
        self.position("location").max(self.position("replayed_location"))
    }

    fn position(self, name: &str) -> u64 {
        self.0["xlog"][name].as_u64().unwrap_or_default()
    }

    /// The parameters that wait for a restart, with their running and their configured value.
    pub(crate) fn pending(self) -> impl Iterator<Item = (&'a str, &'a Value, &'a Value)> {
        let reasons = self.0["pending_restart_reason"].as_object().into_iter().flatten();
        reasons.map(|(name, change)| (name.as_str(), &change["old_value"], &change["new_value"]))
    }

    /// The health verdict and its evidence, unless it is healthy.
    pub(crate) fn illness(self) -> Option<(&'a str, String)> {
        let health = &self.0["quorate"]["health"];
        let evidence: Vec<&str> = health["evidence"].as_array()?.iter().filter_map(Value::as_str).collect();
        Some((health["status"].as_str().filter(|level| *level != "healthy")?, evidence.join("; ")))
    }
}

/// The dynamic configuration of `view`, with the default timings in place of unusable ones.
pub(crate) fn config_of(view: &ClusterView) -> GlobalConfig {
    let defaults = || GlobalConfig::from_document(&Map::new()).expect("an empty document is valid").0;
    let Some(document) = view.config.as_ref().and_then(|config| config.data.as_ref()) else { return defaults() };
    GlobalConfig::from_document(document).map_or_else(|_| defaults().with_modes_of(document), |(config, _)| config)
}
