//! Options that select the cluster and members of a command.

use std::path::PathBuf;

use clap::ValueEnum;

/// Options that every command has.
#[derive(Clone, Debug, Default)]
pub struct Global {
    /// The configuration file or directory, if one was named.
    pub config_file: Option<PathBuf>,
    /// The store to use instead of the configured one.
    pub dcs_url: Option<String>,
    /// Skip verification of the agents' certificates.
    pub insecure: bool,
}

/// The cluster that a command works on.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// The cluster name; the configured scope by default.
    pub cluster: Option<String>,
    /// The Citus group, if one is given.
    pub group: Option<u32>,
    /// Whether `group` defaults to the configured Citus group.
    pub group_from_configuration: bool,
}

/// Which members a command is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// The one that holds the lock.
    Leader,
    /// The leader, unless this is a standby cluster.
    Primary,
    /// The leader of a standby cluster.
    StandbyLeader,
    /// All others.
    Replica,
    /// All others.
    Standby,
    /// All.
    #[default]
    Any,
}

impl Role {
    /// Returns the role's name on the command line.
    pub fn word(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Primary => "primary",
            Self::StandbyLeader => "standby-leader",
            Self::Replica => "replica",
            Self::Standby => "standby",
            Self::Any => "any",
        }
    }
}
