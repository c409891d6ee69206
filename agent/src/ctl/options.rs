//! The options that several commands share. Doc comments on their fields are the help texts.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::render::output::Format;

/// Options that every command has.
#[derive(Clone, Debug, Default)]
pub(super) struct Global {
    /// The configuration file or directory, if one was named.
    pub config_file: Option<PathBuf>,
    /// The store to use instead of the configured one.
    pub dcs_url: Option<String>,
    /// Skip verification of the agents' certificates.
    pub insecure: bool,
}

/// The cluster that a command works on.
#[derive(Clone, Debug, Default)]
pub(super) struct Target {
    /// The cluster name; the configured scope by default.
    pub cluster: Option<String>,
    /// The Citus group, if one is given.
    pub group: Option<u32>,
    /// Whether `group` defaults to the configured Citus group.
    pub group_from_configuration: bool,
}

/// Which members a command is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Role {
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
    pub(super) fn word(self) -> &'static str {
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

#[derive(Debug, Args)]
pub(crate) struct OptionalCluster {
    /// The cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME")]
    pub(crate) cluster: Option<String>,
    #[command(flatten)]
    pub(crate) group: Group,
}

#[derive(Debug, Args)]
pub(crate) struct RequiredCluster {
    /// The cluster
    #[arg(value_name = "CLUSTER_NAME")]
    pub(crate) cluster: String,
    #[command(flatten)]
    pub(crate) group: Group,
}

#[derive(Debug, Args)]
pub(crate) struct Group {
    /// Citus group
    #[arg(long, value_name = "INTEGER")]
    pub(crate) group: Option<u32>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum FormatArg {
    Pretty,
    Tsv,
    Json,
    Yaml,
    Yml,
}

#[derive(Debug, Args)]
pub(crate) struct OutputFormat {
    /// Output format
    #[arg(short, long, value_enum, default_value = "pretty")]
    pub(crate) format: FormatArg,
}

#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Auto update the screen every 2 seconds
    #[arg(short = 'W')]
    pub(crate) often: bool,
    /// Auto update the screen every X seconds
    #[arg(short, long, value_name = "FLOAT")]
    pub(crate) watch: Option<f64>,
}

impl From<FormatArg> for Format {
    fn from(format: FormatArg) -> Self {
        match format {
            FormatArg::Pretty => Self::Pretty,
            FormatArg::Tsv => Self::Tsv,
            FormatArg::Json => Self::Json,
            FormatArg::Yaml | FormatArg::Yml => Self::Yaml,
        }
    }
}

impl Watch {
    /// Returns the repeat interval. As in `patronictl`, zero disables repeating and a negative value repeats immediately.
    pub(crate) fn interval(&self) -> Option<Duration> {
        const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);
        let chosen = self.watch.filter(|seconds| *seconds != 0.0);
        match chosen {
            Some(seconds) => Some(Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)),
            None => self.often.then_some(DEFAULT_INTERVAL),
        }
    }
}

impl OptionalCluster {
    pub(crate) fn target(&self) -> Target {
        Target { cluster: self.cluster.clone(), group: self.group.group, group_from_configuration: false }
    }

    pub(crate) fn target_in_configured_group(&self) -> Target {
        Target { group_from_configuration: true, ..self.target() }
    }
}

impl RequiredCluster {
    pub(crate) fn target(&self) -> Target {
        Target { cluster: Some(self.cluster.clone()), group: self.group.group, group_from_configuration: false }
    }
}

impl OutputFormat {
    pub(crate) fn chosen(&self) -> Format {
        self.format.into()
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    /// Must hold: `list -W`, `topology -W`, `topology --watch`
    #[test]
    fn watch_interval_is_in_seconds_and_overrides_default() {
        for (line, expected) in [
            ("", None),
            ("-W", Some(2_000)),
            ("-W -w 0.5", Some(500)),
            ("--watch 3", Some(3_000)),
            ("-w 0", None),
            ("-w 0 -W", Some(2_000)),
        ] {
            let words = ["list"].into_iter().chain(line.split_whitespace());
            let matches = Watch::augment_args(clap::Command::new("list")).get_matches_from(words);
            assert_eq!(Watch::from_arg_matches(&matches).unwrap().interval(), expected.map(Duration::from_millis), "{line}");
        }
    }
}
