//! The settings of a client that come from its configuration.

use std::collections::BTreeMap;
use std::time::Duration;

use ha_engine::settings::values;
use serde_json::{Map, Value};

use crate::config::LocalConfig;
use crate::config::secrets::hide_in_urls;

/// The default timeout of a retried store operation.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings that commands use.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The default cluster.
    pub scope: Option<String>,
    /// Whether there is a complete `citus` section.
    pub citus: bool,
    /// The configured Citus group.
    pub citus_group: Option<u32>,
    /// The timeout of a retried store operation.
    pub retry_timeout: Duration,
    /// The configured store and its servers, for messages.
    pub servers: String,
    /// The addresses in `quorate.raft_names`. Unlike the store, it covers witnesses, new members and members whose key has expired.
    #[cfg_attr(not(feature = "raft"), allow(dead_code, reason = "only the `raft` commands read it"))]
    pub raft_names: BTreeMap<String, String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            scope: None,
            citus: false,
            citus_group: None,
            retry_timeout: RETRY_TIMEOUT,
            servers: String::new(),
            raft_names: BTreeMap::new(),
        }
    }
}

impl Settings {
    /// Reads these settings, ignoring errors elsewhere in the configuration.
    pub(crate) fn of(config: &LocalConfig) -> Self {
        let tree = config.tree();
        let text = |value: &Value| match value {
            Value::String(text) => Some(text.clone()),
            Value::Number(number) => Some(number.to_string()),
            _ => None,
        };
        let citus = config.citus();
        let raft_names = tree.get("quorate").and_then(|section| section.get("raft_names")?.as_object());
        let retry_timeout = tree.get("retry_timeout").and_then(|value| text(value)?.parse().ok());
        Self {
            scope: tree.get("scope").and_then(text).filter(|scope| !scope.is_empty()),
            citus: citus.is_some(),
            citus_group: citus.and_then(|citus| citus["group"].as_u64()?.try_into().ok()),
            retry_timeout: retry_timeout.map_or(RETRY_TIMEOUT, |seconds: u32| Duration::from_secs(seconds.max(1).into())),
            servers: servers(tree, &config.store_sections()),
            raft_names: raft_names.into_iter().flatten().map(|(name, address)| (name.clone(), values::text(address))).collect(),
        }
    }

    /// Returns the timeout of one store operation, which is twice `retry_timeout`.
    pub(crate) fn store_timeout(&self) -> Duration {
        self.retry_timeout * 2
    }
}

/// Describes the configured store and its servers, for messages.
pub(crate) fn servers(tree: &Map<String, Value>, sections: &[&str]) -> String {
    let Some((name, section)) = sections.iter().find_map(|&name| Some((name, tree.get(name)?))) else {
        return "no store is configured".to_owned();
    };
    let address = ["hosts", "host", "url", "proxy", "srv"].iter().find_map(|key| section.get(*key));
    match address {
        Some(Value::Array(hosts)) => {
            let hosts: Vec<_> = hosts.iter().filter_map(Value::as_str).collect();
            format!("{name} at {}", hide_in_urls(&hosts.join(", ")))
        }
        Some(Value::String(host)) => format!("{name} at {}", hide_in_urls(host)),
        _ => name.to_owned(),
    }
}
