//! The file `<data_dir>.cutover`, which records this node's state in upgrades and restores. It is written before the changes that it lists.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Marker;
use crate::postgres::datadir::version::major_version;

const FORMAT: u32 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Ledger {
    /// The last cutover that the data directory reflects.
    pub(crate) applied: u64,
    /// Whether the data predates a cutover. This flag survives a loss of the store.
    pub(crate) parked: bool,
    pub(crate) programs: Option<Programs>,
    pub(crate) stage: Option<Stage>,
    /// The previous data directory, which is kept only until this node's clone is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) superseded: Option<PathBuf>,
}

/// The programs that override `postgresql.bin_dir` for as long as that setting equals `configured`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Programs {
    pub(crate) configured: PathBuf,
    pub(crate) major: u32,
    pub(crate) directory: PathBuf,
}

/// The changes that one operation has made to this node's files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Stage {
    pub(crate) id: u64,
    pub(crate) outcome: Outcome,
    /// The planned renames, in order. Any prefix of them may have been carried out.
    pub(crate) moves: Vec<Move>,
    /// The WAL directory and the tablespaces, in which the operation may have created directories.
    pub(crate) volumes: Vec<PathBuf>,
    /// The old and the new major version, once the tablespaces may have files of the new one.
    pub(crate) versions: Option<(u32, u32)>,
    pub(crate) hook_ran: bool,
    /// The path at which the previous data is kept. The remains of an upgrade in link mode are not kept.
    pub(crate) former: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    #[default]
    Open,
    Committed,
    Undone,
}

/// A rename. The inode shows whether it has happened.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Move {
    pub(crate) from: PathBuf,
    pub(crate) to: PathBuf,
    pub(crate) inode: u64,
}

#[derive(Deserialize, Serialize)]
struct Stored {
    format: u32,
    #[serde(flatten)]
    ledger: Ledger,
}

impl Ledger {
    pub(crate) fn read(data_dir: &Path) -> Result<Self, String> {
        let path = Marker::Cutover.path(data_dir);
        if !path.exists() {
            return Ok(Self::default());
        }
        let text = Marker::Cutover.read(data_dir).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        match serde_json::from_str(text.trim_start_matches('\u{feff}')) {
            Ok(Stored { format: FORMAT, ledger }) => Ok(ledger),
            Ok(Stored { format, .. }) => Err(format!("{} has format {format}; upgrade Quorate", path.display())),
            Err(error) => Err(format!("{} is damaged ({error}); remove it if no upgrade or restore is in progress", path.display())),
        }
    }

    pub(crate) fn write(&self, data_dir: &Path) -> io::Result<()> {
        if *self == Self::default() {
            return Marker::Cutover.remove(data_dir);
        }
        Marker::Cutover.write(data_dir, &(serde_json::to_string(&Stored { format: FORMAT, ledger: self.clone() })? + "\n"))
    }

    /// Whether PostgreSQL must not be started on the data directory.
    pub(crate) fn forbids_start(&self) -> bool {
        self.parked || self.stage.as_ref().is_some_and(|stage| !stage.moves.is_empty())
    }

    /// Returns the override programs, unless the operator has since changed `bin_dir` or installed data of another version.
    pub(crate) fn programs_for(&self, data_dir: &Path, configured: &Path) -> Option<Programs> {
        let matches_version =
            |programs: &Programs| self.stage.is_some() || major_version(data_dir).is_none_or(|own| own / 10_000 == programs.major);
        self.programs.clone().filter(|programs| programs.configured == configured && matches_version(programs))
    }
}

/// Returns the directory of PostgreSQL's programs on a node whose `postgresql.bin_dir` is `configured`. After a major upgrade, this is the
/// new version's directory. Blocks.
///
/// # Errors
///
/// The file `<data_dir>.cutover` is unreadable or damaged. The message includes its path.
pub fn bin_dir_in_use(data_dir: &Path, configured: &Path) -> io::Result<PathBuf> {
    let programs = Ledger::read(data_dir).map_err(io::Error::other)?.programs_for(data_dir, configured);
    Ok(programs.map_or_else(|| configured.to_owned(), |programs| programs.directory))
}
