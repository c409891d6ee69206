//! The programs of a major upgrade and of a restore. They come only from a node's own configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::CommandLine;

/// The settings of cluster operations on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OperationSettings {
    /// The directory of PostgreSQL's programs, by major version.
    pub bin_dirs: BTreeMap<u32, PathBuf>,
    /// Switches the archive to the version in the data directory. It runs on the primary while PostgreSQL is stopped.
    pub upgrade_hook: Option<CommandLine>,
    /// Restores a backup into `{datadir}`.
    pub restore_method: Option<CommandLine>,
}

/// The arguments of `command`, with each placeholder replaced once. A value is never searched for further placeholders.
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
    fn a_value_stays_one_argument_and_is_not_expanded() {
        let command = CommandLine::split("tool --to={type}:{target} {datadir} ${HOME} {").unwrap();
        let arguments = fill(&command, &[("target", "a b {datadir}"), ("type", "name"), ("datadir", "/d")]);
        assert_eq!(arguments, ["--to=name:a b {datadir}", "/d", "${HOME}", "{"]);
    }
}
