//! Preflight results: whether a server would start, could be promoted, and would offer clients the same service as another.

use std::collections::{BTreeMap, BTreeSet};

use super::page_format::PageFormat;

/// The field of the member key that names the withheld settings.
pub(crate) const WITHHELD_SETTINGS: &str = "withheld_settings";

/// The result of [`PostgresConfig::preflight`](crate::ports::postgres::PostgresConfig::preflight).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Preflight {
    /// The problems found, with PostgreSQL's message if there is one.
    pub faults: Vec<(Fault, String)>,
    /// The checks that could not be run, each with the reason.
    pub unchecked: Vec<String>,
    /// The configured values that are not installed.
    pub rejected: Vec<Rejection>,
    /// The configured parameters that the server accepts although [the catalog](crate::postgres::catalog) lacks them.
    pub uncatalogued: Vec<String>,
    /// The properties that a successor should share with the primary. `None` unless the server was queried.
    pub service: Option<Service>,
    /// The indexes that were built under different rules than the server currently uses.
    pub rebuilds: Vec<Rebuild>,
}

/// One or more indexes that the operator should rebuild.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rebuild {
    /// The kind of change that requires the rebuild.
    pub kind: RebuildKind,
    /// A description of the affected indexes and the reason.
    pub cause: String,
    /// The commands, and where to run them.
    pub remedy: String,
}

/// Why indexes need a [`Rebuild`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RebuildKind {
    /// A major upgrade has changed one of PostgreSQL's rules.
    Upgrade,
    /// The system provides a different version of a collation than the recorded one.
    Collation,
}

/// The effect of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fault {
    /// The server would not start.
    Start,
    /// The server ignores reloads, or the agent cannot write its configuration.
    Reload,
    /// The server could not be promoted.
    Promotion,
    /// As a standby, the server would exit when it loses its upstream.
    Recovery,
    /// Another configured program cannot run.
    Program,
    /// A library, a locale or a user map that sessions need is unusable.
    Sessions,
    /// WAL waits for the archiver.
    Archive,
    /// Debian's tools mistake the node for a cluster of another version, and would delete its files together with that cluster.
    StaleCluster,
}

/// A configured value that the server does not accept. The last working value stays in effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// A parameter, `pg_hba`, `pg_ident` or `custom_conf`.
    pub setting: String,
    /// The error.
    pub error: String,
    /// Whether the server would have failed with this value. Otherwise the agent would have omitted it.
    pub is_fatal: bool,
}

/// The properties of a server that affect its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Service {
    /// The client authentication rules. `None` if they depend on the role.
    pub hba: Option<Vec<HbaRule>>,
    /// The version that the system provides of each collation in use.
    pub collations: BTreeMap<String, String>,
    /// Each logical slot, and whether `ignore_slots` lists it.
    pub logical_slots: BTreeMap<String, bool>,
    /// The names in `shared_preload_libraries`.
    pub preloaded: BTreeSet<String>,
    /// Whether `archive_mode` is on.
    pub archives: bool,
    /// Whether the server would have neither `archive_command` nor `archive_library` as a primary.
    pub lacks_archive_command: bool,
    /// Whether the server would run with `default_transaction_read_only` as a primary.
    pub is_read_only: bool,
    /// Whether `ssl` is on.
    pub has_tls: bool,
    /// The format of the server's files.
    pub page_format: PageFormat,
}

/// One row of `pg_hba_file_rules`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HbaRule {
    /// The rule's line number in the file.
    pub line: u32,
    /// The rule with only those options that restrict the user. Others may contain passwords.
    pub text: String,
    /// The rule's address, if it is a single host.
    pub host: Option<String>,
    /// Whether the rule applies only to physical replication.
    pub is_for_replication: bool,
    /// Whether the rule's method is `reject`.
    pub rejects: bool,
}
