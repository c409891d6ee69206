//! Loads the configuration and converts it to settings.
//!
//! ```text
//!   files, directory ─┐
//!   PATRONI_* ────────┴─► LocalConfig ─┬─► typed views: REST API, quoratectl, log, store
//!                                      │
//!   dynamic document (store, cache) ───┴─► AgentSettings ─► EffectiveSettings, for the engine
//! ```
//!
//! Every key and value records its source, so errors can name the file, line and column. This module never changes the process environment.

mod blanks;
mod cache;
mod cluster_wide;
mod commands;
mod env;
mod error;
mod files;
mod generate;
mod keys;
mod local;
mod merge;
mod node;
mod overlay;
mod overrides;
#[cfg(test)]
#[path = "../../tests/unit/config_parity.rs"]
mod parity;
mod reload;
pub(crate) mod review;
mod schema;
pub(crate) mod secrets;
mod section;
mod sections;
mod security;
mod source;
mod spelling;
pub(crate) mod stores;
mod tree;
pub mod typed;
mod validate;
pub(crate) mod yaml;

pub(crate) use self::commands::{generate_config, generate_sample_config, validate_config};
pub use self::env::Environment;
pub use self::error::{ConfigError, KeyError, KeyPlace};
pub(crate) use self::keys::STANDARD_MIN_TTL;
pub(crate) use ha_engine::settings::shell_words::quote as quoted;

pub(crate) use self::files::HERE_PLACEHOLDER;
pub(crate) use self::generate::running::{LOCAL_PARAMETERS, RunningServer};
pub use self::local::LocalConfig;
pub(crate) use self::overrides::Override;
pub(crate) use self::reload::AgentSettings;
pub(crate) use self::sections::archiving::WRAPPER;
pub(crate) use self::sections::ctl::CtlSettings;
pub(crate) use self::sections::log::{DEFAULT_FORMAT, LogField, LogFile, LogFormat, LogLevel, LogSettings, control_tool_level};
pub(crate) use self::sections::operation::time_target;
pub(crate) use self::sections::rest_api::RestTimeouts;
#[cfg(test)]
pub(crate) use self::sections::rest_api::RestTls;
pub(crate) use self::sections::rest_api::{BasicAuth, RestApiSettings, RestListen, ServerTokens, VerifyClient};
pub(crate) use self::sections::router::{Database, RouterSettings};
pub(crate) use self::sections::store::{STORES, StoreSettings};
pub(crate) use self::sections::volumes::VolumeSettings;
pub(crate) use self::source::Origin;
pub(crate) use self::source::unknown_keys_in;
pub(crate) use self::tree::deep_equal;
pub use self::tree::{Place, Source};
pub use self::validate::{ValidateOptions, validate};
