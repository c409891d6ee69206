//! The programs of a major upgrade, a backup and a restore. They come only from a node's own configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;

use dcs_core::model::Timeline;
use serde_json::{Map, Value};

use super::{CommandLine, Repository};

/// The settings of cluster operations on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OperationSettings {
    /// The directory of PostgreSQL's programs, by major version.
    pub bin_dirs: BTreeMap<u32, PathBuf>,
    /// The command that switches the archive to the data directory's version. It runs on the primary while PostgreSQL is stopped.
    pub upgrade_hook: Option<CommandLine>,
    /// The command that restores a backup into `{datadir}`.
    pub restore_method: Option<CommandLine>,
    /// The command that takes a backup of the running primary.
    pub backup_command: Option<CommandLine>,
    /// The recovery with which this node creates the cluster from a backup, if neither the node nor the store has a cluster.
    pub recovery: Option<RecoverySettings>,
    /// The repository in which the agent takes, verifies, restores and expires backups. Each command above overrides its part.
    pub repository: Option<Repository>,
}

impl OperationSettings {
    pub(crate) fn takes_backups(&self) -> bool {
        self.backup_command.is_some() || self.repository.is_some()
    }

    pub(crate) fn switches_archive(&self) -> bool {
        self.upgrade_hook.is_some() || self.repository.is_some()
    }
}

/// How a cluster is created from the backup of a lost one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoverySettings {
    /// The command that restores the backup into `{datadir}`, and writes a `restore_command` to its `postgresql.auto.conf`.
    pub method: CommandLine,
    /// The recovery target in UTC, as in `2026-12-18 14:04:05+00`. Without one, the recovery continues to the end of the archive.
    pub target_time: Option<String>,
    /// The timeline to follow, instead of the archive's latest one.
    pub timeline: Option<Timeline>,
    /// A command that must succeed before anything is restored.
    pub precondition: Option<CommandLine>,
    /// The dynamic configuration, if the backup has none.
    pub defaults: Map<String, Value>,
    /// The lines of `pg_hba` that the new cluster needs, besides those of the backup's configuration.
    pub access_rules: Vec<String>,
    /// The lost cluster's repository. With it, the agent chooses the timeline and the backup, and does not run `method`.
    pub source: Option<Repository>,
    /// Whether the new cluster's own repository may have its stanza already. It applies only with `source`.
    pub may_reuse_repository: bool,
}

impl RecoverySettings {
    /// Creates the settings for a recovery to the end of the archive.
    pub fn new(method: CommandLine) -> Self {
        Self {
            method,
            target_time: None,
            timeline: None,
            precondition: None,
            defaults: Map::new(),
            access_rules: Vec::new(),
            source: None,
            may_reuse_repository: false,
        }
    }

    /// Creates the settings for a recovery to the end of the archive in `source`.
    pub fn from_repository(source: Repository) -> Self {
        let method = source.restore_method();
        Self { source: Some(source), ..Self::new(method) }
    }
}

/// Returns the arguments of `command`, with each placeholder replaced once. A value is never searched for further placeholders.
pub(crate) fn fill(command: &CommandLine, values: &[(&str, &str)]) -> Vec<String> {
    let filled = |argument: &String| {
        let mut pieces = argument.split('{');
        let mut text = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let known = values.iter().find_map(|(name, value)| Some([value, piece.strip_prefix(name)?.strip_prefix('}')?]));
            text.extend(known.unwrap_or(["{", piece]));
        }
        text
    };
    command.arguments.iter().map(filled).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_value_is_neither_split_nor_expanded() {
        let command = CommandLine::split("tool --to={type}:{target} {datadir} ${HOME} {").unwrap();
        let arguments = fill(&command, &[("target", "a b {datadir}"), ("type", "name"), ("datadir", "/d")]);
        assert_eq!(arguments, ["--to=name:a b {datadir}", "/d", "${HOME}", "{"]);
    }
}
