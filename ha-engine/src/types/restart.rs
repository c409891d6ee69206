//! Restart requests.

use std::time::Duration;

use dcs_core::model::ScheduledTime;
use serde_json::{Map, Value};

/// The conditions and the timeout of a restart.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RestartRequest {
    /// Restart only if the node has this role.
    pub role: Option<String>,
    /// Restart only if the running server is older than this version.
    pub postgres_version: Option<u32>,
    /// The timeout for the start. Defaults to `quorate.restart_timeout` or `primary_start_timeout`.
    pub timeout: Option<Duration>,
    /// Restart only if a restart is pending.
    pub restart_pending: bool,
}

/// A restart scheduled for later.
#[derive(Clone, Debug, PartialEq)]
pub struct ScheduledRestart {
    /// The scheduled time.
    pub at: ScheduledTime,
    /// The postmaster's start time when the restart was scheduled, in seconds since the epoch. Any earlier restart cancels this one.
    pub postmaster_started_at: Option<i64>,
    /// The conditions, as requested: `role`, `postgres_version`, `timeout`, `restart_pending`.
    pub filters: Map<String, Value>,
}

impl ScheduledRestart {
    /// Returns the conditions as a request. They were validated when the restart was scheduled.
    pub(crate) fn request(&self) -> RestartRequest {
        let filters = &self.filters;
        RestartRequest {
            role: filters.get("role").and_then(Value::as_str).map(str::to_owned),
            postgres_version: filters.get("postgres_version").and_then(Value::as_str).and_then(version_number),
            timeout: filters.get("timeout").and_then(Value::as_u64).map(Duration::from_secs),
            restart_pending: filters.contains_key("restart_pending"),
        }
    }
}

/// Parses a version into PostgreSQL's numeric form: `15.2` is 150002, `9.5.3` is 90503. It must accept every form that a request may use,
/// because a dropped condition would cause an unwanted restart.
pub fn version_number(text: &str) -> Option<u32> {
    let parts: Vec<u32> = text.split('.').map(|part| part.trim().parse().ok()).collect::<Option<_>>()?;
    match parts.as_slice() {
        [major, minor] if *major >= 10 => Some(major * 10_000 + minor),
        [first, second] => Some(first * 10_000 + second * 100),
        [first, second, third] => Some(first * 10_000 + second * 100 + third),
        _ => None,
    }
}
