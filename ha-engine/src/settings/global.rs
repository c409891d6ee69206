//! The cluster-wide settings from the dynamic configuration, with defaults.

mod parse;

use std::path::PathBuf;
use std::time::Duration;

use dcs_core::Timing;
use serde_json::{Map, Value};

pub use self::parse::UnusableDocument;
use super::drain::DrainPolicy;
use super::health::HealthPolicy;
use super::values;
use super::wal::WalPolicy;

const DEFAULT_MAXIMUM_LAG: i64 = 1_048_576;

/// Whether and how commits wait for standbys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncMode {
    /// Asynchronous replication.
    #[default]
    Off,
    /// Named synchronous standbys.
    On,
    /// Quorum commit.
    Quorum,
}

/// When the lease guard is armed on a primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LeaseGuardMode {
    /// Armed when another member could take over, except in pause.
    #[default]
    Automatic,
    /// Never armed.
    Off,
    /// Always armed, except in pause.
    On,
}

/// The remote cluster that a standby cluster follows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StandbyCluster {
    /// Remote host or hosts, comma separated.
    pub host: Option<String>,
    /// Remote port; 5432 by default.
    pub port: Option<u16>,
    /// Slot on the remote node.
    pub primary_slot_name: Option<String>,
    /// The methods for creating replicas.
    pub create_replica_methods: Vec<String>,
    /// `restore_command` of all members.
    pub restore_command: Option<String>,
    /// `archive_cleanup_command` of all members.
    pub archive_cleanup_command: Option<String>,
    /// `recovery_min_apply_delay` of the standby leader.
    pub recovery_min_apply_delay: Option<String>,
}

/// The dynamic configuration as the engine uses it.
#[derive(Clone, Debug, PartialEq)]
pub struct GlobalConfig {
    /// The document as stored, including keys that this version does not know.
    pub document: Map<String, Value>,
    /// How long the lock outlives its last renewal. 20 s or more; 5 s or more with `quorate.low_ttl`.
    pub ttl: Duration,
    /// The period of the engine's cycle. 1 s or more.
    pub loop_wait: Duration,
    /// The timeout for store operations. 3 s or more; 1 s or more with `quorate.low_ttl`.
    pub retry_timeout: Duration,
    /// The maximum lag, in bytes, at which a replica may be elected.
    pub maximum_lag_on_failover: i64,
    /// How many lines of timeline history are kept; 0 means all.
    pub max_timelines_history: usize,
    /// Whether nodes on an older timeline are excluded from elections.
    pub check_timeline: bool,
    /// How long a crashed primary may take to start; zero means failing over at once.
    pub primary_start_timeout: Duration,
    /// Timeout for a stop in synchronous mode; zero means none.
    pub primary_stop_timeout: Duration,
    /// Whether commits wait for standbys.
    pub synchronous_mode: SyncMode,
    /// Whether commits wait even if no standby is available.
    pub synchronous_mode_strict: bool,
    /// The desired number of synchronous standbys.
    pub synchronous_node_count: u32,
    /// The maximum lag, in bytes, at which a standby may be synchronous; 0 or less disables the check.
    pub maximum_lag_on_syncnode: i64,
    /// Whether the primary may keep running when only the store is unreachable.
    pub failsafe_mode: bool,
    /// Maintenance mode.
    pub pause: bool,
    /// How long the slot of an absent member is kept; zero means not at all.
    pub member_slots_ttl: Duration,
    /// Permanent slots, as configured.
    pub slots: Map<String, Value>,
    /// Slots that the agent does not manage, as configured.
    pub ignore_slots: Vec<Value>,
    /// The remote cluster, if this is a standby cluster.
    pub standby_cluster: Option<StandbyCluster>,
    /// When the lease guard is armed.
    pub lease_guard: LeaseGuardMode,
    /// Where to save the WAL that a rewind or reinitialization would discard. `None` discards it.
    pub keep_divergent_wal: Option<PathBuf>,
}

impl GlobalConfig {
    /// Returns how long a clean stop of a primary may take before it becomes an immediate one; `None` means no limit. A limit applies only
    /// when standbys have every acknowledged commit.
    pub fn stop_timeout(&self) -> Option<Duration> {
        Some(self.primary_stop_timeout).filter(|limit| self.synchronous_mode != SyncMode::Off && !limit.is_zero())
    }

    /// Returns how long a primary may take to start after a planned stop.
    pub(crate) fn restart_timeout(&self) -> Duration {
        self.health().restart_timeout.unwrap_or(self.primary_start_timeout)
    }

    /// Returns the timing settings for the store.
    pub fn timing(&self) -> Timing {
        Timing { ttl: self.ttl, loop_wait: self.loop_wait, retry_timeout: self.retry_timeout }
    }

    /// Whether the user has set `maximum_lag_on_failover`.
    pub(crate) fn has_lag_limit(&self) -> bool {
        let is_in_document = self.document.get("maximum_lag_on_failover").is_some_and(|limit| !limit.is_null());
        is_in_document || self.maximum_lag_on_failover != DEFAULT_MAXIMUM_LAG
    }

    /// Returns how long a standby that still receives WAL delays an election.
    pub(crate) fn primary_race_backoff(&self) -> Duration {
        let seconds = self.document.get("primary_race_backoff").and_then(|value| values::int(value, None));
        Duration::from_secs(seconds.and_then(|seconds| u64::try_from(seconds).ok()).unwrap_or_default())
    }

    /// Whether only members of another site may be synchronous standbys (`quorate.sync_second_site`).
    pub(crate) fn needs_second_site(&self) -> bool {
        self.document.get("quorate").and_then(|section| values::bool_word(section.get("sync_second_site")?)) == Some(true)
    }

    pub(crate) fn drain(&self) -> DrainPolicy {
        DrainPolicy::read(&self.document).0
    }

    pub(crate) fn backups(&self) -> super::BackupPolicy {
        super::BackupPolicy::read(&self.document).0
    }

    pub(crate) fn wal(&self) -> WalPolicy {
        WalPolicy::read(&self.document).0
    }

    pub(crate) fn health(&self) -> HealthPolicy {
        HealthPolicy::read(&self.document, self.ttl).0
    }
}
