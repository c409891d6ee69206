//! Opens the configured store with a client that only reads and writes single keys.

use std::sync::Arc;

use dcs_core::registry::Purpose;
use dcs_core::{BootClock, Timing};

use super::error::{Error, ErrorKind};
use super::settings::Settings;
use crate::config::stores::{self, Opened};
use crate::config::{ConfigError, LocalConfig};

/// Opens the cluster `scope`, or one Citus group of it.
pub(crate) async fn store(config: &LocalConfig, scope: &str, group: Option<u32>) -> Result<Opened, Error> {
    let timing = Timing { retry_timeout: Settings::of(config).retry_timeout, ..Timing::default() };
    let store = config.clone().with_setting(&["scope"], scope).store_for_control_tool().map_err(|error| unusable(&error))?;
    stores::open_for(Purpose::Tool, &store, group, timing, Arc::new(BootClock)).await.map_err(|error| unusable(&error.into()))
}

/// Converts a configuration error. The two-line message for a missing store is passed on without a key or a location.
pub(crate) fn unusable(error: &ConfigError) -> Error {
    match error {
        ConfigError::Key(error) if error.key.is_empty() => Error::new(ErrorKind::Settings, &error.problem),
        error => Error::new(ErrorKind::Settings, error.to_string()),
    }
}
