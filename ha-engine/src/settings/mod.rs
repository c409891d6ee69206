//! The configuration as typed values.
//!
//! The agent merges the defaults, the dynamic configuration and the local file (see `docs/reference/configuration.md`) into one
//! immutable [`EffectiveSettings`]. Every change produces a new value.

mod authentication;
mod backup;
mod bootstrap;
pub(crate) mod by_role;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod cluster_wide;
mod command;
mod drain;
mod global;
mod health;
mod ignored_slots;
mod in_code;
pub(crate) mod operation;
mod postgresql;
pub(crate) mod repository;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod shell_words;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod value;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod values;
mod wal;
mod watchdog;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::model::{MemberName, Tags};
use serde_json::{Map, Value};

pub use self::authentication::{Authentication, Credentials, Secret};
pub(crate) use self::backup::{BackupPolicy, Schedule};
pub use self::bootstrap::{BootstrapMethod, BootstrapSettings, BootstrapUser, CommandOption};
pub use self::command::{CommandLine, NotACommand};
pub(crate) use self::drain::DrainPolicy;
pub use self::global::{GlobalConfig, LeaseGuardMode, StandbyCluster, SyncMode, UnusableDocument};
pub(crate) use self::health::HealthPolicy;
pub(crate) use self::ignored_slots::is_ignored_slot;
pub use self::in_code::InCode;
pub use self::operation::{OperationSettings, RecoverySettings};
pub use self::postgresql::{BinaryNames, PostgresSettings, ReplicaMethod, ServerAddress};
pub use self::repository::Repository;
pub(crate) use self::wal::WalPolicy;
pub use self::watchdog::{WatchdogDriver, WatchdogMode, WatchdogSettings};

/// The complete configuration of this node, with the dynamic configuration applied.
#[derive(Clone, Debug)]
pub struct EffectiveSettings {
    /// The cluster-wide settings.
    pub global: GlobalConfig,
    /// The member name of this node.
    pub name: MemberName,
    /// The name of the cluster.
    pub scope: String,
    /// The tags of this node, as published: the predefined tags that are truthy, and custom tags unchanged.
    pub tags: Tags,
    /// The URL at which other members reach the REST API of this node: `http(s)://HOST:PORT/patroni`.
    pub api_url: String,
    /// The `bootstrap` section. A node without one never initializes a cluster.
    pub bootstrap: Option<BootstrapSettings>,
    /// How the local PostgreSQL is run.
    pub postgresql: PostgresSettings,
    /// How this node uses a watchdog.
    pub watchdog: WatchdogSettings,
}

impl EffectiveSettings {
    /// Whether `synchronized_standby_slots` follows `synchronous_standby_names`.
    pub(crate) fn manages_standby_slots(&self) -> bool {
        let wanted = self.global.document.get("manage_synchronized_standby_slots").and_then(values::bool_word) == Some(true);
        wanted && self.global.synchronous_mode != SyncMode::Off && self.postgresql.use_slots
    }
}

/// Whether PostgreSQL keeps the member name unchanged as an `application_name`. Otherwise the member cannot be a synchronous standby.
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub fn fits_application_name(name: &str) -> bool {
    name.len() <= 63 && name.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

/// Settings could not be applied; the former ones stay in effect.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct SettingsError {
    /// The error message, which names the file or key and the remedy.
    pub message: String,
}

/// The membership record that a node's host keeps outside the node's volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Membership {
    /// The node is new, or keeps no record.
    #[default]
    Unrecorded,
    /// This file shows that the node has been a member, so it never creates a cluster.
    Recorded(PathBuf),
    /// The node has been a member, and must not be cloned either. The text has the cause and the remedy.
    VolumeMissing(String),
}

/// The source of the settings. The agent implements it over its local configuration.
#[async_trait]
pub trait SettingsSource: Send + Sync + fmt::Debug {
    /// Returns the effective settings with `dynamic` as the dynamic configuration.
    ///
    /// # Errors
    ///
    /// The document cannot be used, e.g. `postgresql.parameters` is not an object.
    fn effective(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError>;

    /// Rereads and validates the local files (called on a blocking thread). Returns `true` if they changed. The change takes effect with
    /// [`SettingsSource::take_local`].
    ///
    /// # Errors
    ///
    /// The files cannot be read or parsed; the former local configuration stays in effect.
    fn reload_local(&self) -> Result<bool, SettingsError>;

    /// Applies the files as last reread, and returns the effective settings with `dynamic` as the dynamic configuration.
    ///
    /// # Errors
    ///
    /// The local files and `dynamic` are incompatible; the previous local configuration stays in effect.
    fn take_local(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        self.effective(dynamic)
    }

    /// Returns this node's site. The engine reads it once, at startup.
    fn site(&self) -> Option<String> {
        None
    }

    /// Describes the invalid values and the probable typos in `dynamic`. The engine logs and journals new ones.
    fn review(&self, _dynamic: &Map<String, Value>) -> Vec<String> {
        Vec::new()
    }

    /// Returns the initial dynamic configuration for a store that has none: the cached one, or else `bootstrap.dcs`.
    fn initial_dynamic(&self) -> Map<String, Value>;

    /// Whether a dynamic configuration was ever cached here, which means that this node belongs to a cluster.
    fn has_dynamic_cache(&self) -> bool;

    /// Returns whether this node has been a member. The engine checks this before it fills a data directory.
    async fn membership(&self) -> Membership {
        Membership::Unrecorded
    }

    /// Writes `dynamic` to the cache file beside the data directory (blocking; called on a blocking thread).
    ///
    /// # Errors
    ///
    /// The file could not be written. The engine retries in the next cycle.
    fn store_dynamic_cache(&self, dynamic: &Map<String, Value>) -> Result<(), SettingsError>;

    /// Whether the methods above can block. If not, the engine calls them in a task, and needs no thread.
    fn may_block(&self) -> bool {
        true
    }
}
