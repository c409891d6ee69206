//! Whether a server would start, could be promoted, and would serve as another does.

use std::collections::{BTreeMap, BTreeSet};

use super::page_format::PageFormat;

/// The field of the member key that names the [withheld settings](crate::ports::Postgres::withheld_settings).
pub(crate) const WITHHELD_SETTINGS: &str = "withheld_settings";

/// The result of [`Postgres::preflight`](crate::ports::Postgres::preflight).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Preflight {
    /// What is wrong, in PostgreSQL's words if it has any.
    pub faults: Vec<(Fault, String)>,
    /// What could not be checked, and why.
    pub unchecked: Vec<String>,
    /// The configured values that are not installed.
    pub rejected: Vec<Rejection>,
    /// The configured parameters that the server accepts although [the catalog](crate::postgres::catalog) lacks them.
    pub uncatalogued: Vec<String>,
    /// What a successor should have in common with the primary; `None` unless the server was queried.
    pub service: Option<Service>,
    /// The indexes that were built under other rules than the server has now.
    pub rebuilds: Vec<Rebuild>,
}

/// One or more indexes that the operator should rebuild.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rebuild {
    /// What has changed the rules.
    pub kind: RebuildKind,
    /// Which indexes, and why.
    pub cause: String,
    /// The commands, and where to run them.
    pub remedy: String,
}

/// Why indexes need a [`Rebuild`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RebuildKind {
    /// A major upgrade has changed a rule of PostgreSQL.
    Upgrade,
    /// The system provides another version of a collation than the recorded one.
    Collation,
}

impl Preflight {
    pub(crate) fn unsupported() -> Self {
        Self { unchecked: vec!["its configuration, because its PostgreSQL port has no preflight".to_owned()], ..Self::default() }
    }
}

/// The effect of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fault {
    /// The server would not start.
    Start,
    /// It ignores reloads, or the agent cannot write its configuration.
    Reload,
    /// It could not be promoted.
    Promotion,
    /// As a standby, it would exit when it loses its upstream.
    Recovery,
    /// Another configured program cannot run.
    Program,
    /// A library, a locale or a user map that sessions need is unusable.
    Sessions,
    /// WAL waits for the archiver.
    Archive,
    /// Debian's tools take the node for a cluster of another version, and would delete its files with that.
    StaleCluster,
}

/// A configured value that the server does not accept. The last working one stays in effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rejection {
    /// A parameter, `pg_hba`, `pg_ident` or `custom_conf`.
    pub setting: String,
    /// The error.
    pub error: String,
    /// Whether the server would have failed with it. Otherwise the agent would have left it out.
    pub is_fatal: bool,
}

/// What clients get from a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Service {
    /// `None` if the rules depend on the role.
    pub hba: Option<Vec<HbaRule>>,
    /// The version that the system provides of each collation in use.
    pub collations: BTreeMap<String, String>,
    /// Each logical slot, and whether `ignore_slots` lists it.
    pub logical_slots: BTreeMap<String, bool>,
    /// The names in `shared_preload_libraries`.
    pub preloaded: BTreeSet<String>,
    /// Whether `archive_mode` is on.
    pub archives: bool,
    /// Whether it would have neither `archive_command` nor `archive_library` as a primary.
    pub lacks_archive_command: bool,
    /// Whether it would run with `default_transaction_read_only` as a primary.
    pub is_read_only: bool,
    /// Whether `ssl` is on.
    pub has_tls: bool,
    /// The format of its files.
    pub page_format: PageFormat,
}

/// One row of `pg_hba_file_rules`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HbaRule {
    /// Its line in the file.
    pub line: u32,
    /// The rule with only those options that restrict the user. Others may contain passwords.
    pub text: String,
    /// Its address, if that is one host.
    pub host: Option<String>,
    /// Whether it applies only to physical replication.
    pub is_for_replication: bool,
    /// Whether its method is `reject`.
    pub rejects: bool,
}
