//! Settings for bootstrapping a new cluster.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::{CommandLine, Credentials};

/// One option of an external program, as configured in a list or a mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOption {
    /// `--name`
    Flag(String),
    /// `--name=value`
    Value(String, String),
}

/// The `bootstrap` section.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BootstrapSettings {
    /// The dynamic configuration of a new cluster, before `ttl`, `loop_wait` and `retry_timeout` are adjusted.
    pub dcs: Map<String, Value>,
    /// How the data directory is created.
    pub method: BootstrapMethod,
    /// Raw `initdb` options as configured (list or mapping); checked when they are used.
    pub initdb: Value,
    /// Lines appended to `pg_hba.conf`.
    pub pg_hba: Vec<String>,
    /// The command run in the new cluster (`post_bootstrap`, or `post_init`).
    pub post_bootstrap: Option<CommandLine>,
    /// Users to create in addition to the agent's own.
    pub users: Vec<BootstrapUser>,
}

/// A user of a new cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootstrapUser {
    /// The role name and password.
    pub credentials: Credentials,
    /// Role attributes in SQL syntax: `CREATEDB`, `NOLOGIN`, …
    pub attributes: Vec<String>,
}

/// How the data directory of a new cluster is created.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum BootstrapMethod {
    /// `initdb`.
    #[default]
    Initdb,
    /// A custom command that the operator provides.
    Custom {
        /// The method's name.
        name: String,
        /// Program and arguments.
        command: CommandLine,
        /// Whether `--scope` and `--datadir` are omitted.
        no_params: bool,
        /// Whether recovery settings that the command writes are kept.
        keep_existing_recovery_conf: bool,
        /// Recovery settings for the first start.
        recovery_conf: Option<BTreeMap<String, String>>,
        /// Further parameters, in configuration order.
        parameters: Vec<(String, String)>,
    },
}
