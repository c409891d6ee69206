//! The keys of `quorate` that protect a node against missing and full volumes.

use std::path::PathBuf;

use crate::config::error::KeyError;
use crate::config::section::Section;

/// The keys that only the local configuration can set.
pub(crate) const KEYS: [&str; 2] = ["member_file", "reserve_file"];

/// The directories and files in which a node or a witness keeps its state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct VolumeSettings {
    /// The data directory and the Raft directory, if configured.
    pub(crate) directories: Vec<PathBuf>,
    pub(crate) member_file: Option<PathBuf>,
    pub(crate) reserve_file: Option<PathBuf>,
}

pub(crate) fn read(root: &Section<'_>) -> Result<VolumeSettings, KeyError> {
    let directories = [path(root, "postgresql", "data_dir")?, path(root, "raft", "data_dir")?];
    Ok(VolumeSettings {
        directories: directories.into_iter().flatten().collect(),
        member_file: path(root, "quorate", "member_file")?,
        reserve_file: path(root, "quorate", "reserve_file")?,
    })
}

/// Validates only [`KEYS`]. The other sections report their own errors.
pub(crate) fn check(root: &Section<'_>) -> Result<(), KeyError> {
    let Ok(Some(section)) = root.section("quorate") else { return Ok(()) };
    KEYS.into_iter().try_for_each(|key| section.path(key).map(drop))
}

fn path(root: &Section<'_>, section: &str, key: &str) -> Result<Option<PathBuf>, KeyError> {
    let Some(section) = root.section(section)? else { return Ok(None) };
    Ok(section.path(key)?.map(|path| std::path::absolute(&path).unwrap_or(path).components().collect()))
}
