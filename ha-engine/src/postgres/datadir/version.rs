//! Reads `PG_VERSION`.

use std::fs;
use std::path::Path;

/// Returns the major version of the cluster in the directory, e.g. 150000, or `None` without a readable `PG_VERSION`.
pub(crate) fn major_version(data_dir: &Path) -> Option<u32> {
    // A partly created directory has no version yet.
    let text = fs::read_to_string(data_dir.join("PG_VERSION")).ok()?;
    parse_major(text.trim())
}

pub(super) fn parse_major(text: &str) -> Option<u32> {
    match text.split_once('.') {
        None => text.parse::<u32>().ok().filter(|major| (10..1000).contains(major)).map(|major| major * 10_000),
        Some((major, minor)) => {
            let (major, minor): (u32, u32) = (major.parse().ok()?, minor.parse().ok()?);
            (major < 10 && minor < 10).then(|| major * 10_000 + minor * 100)
        }
    }
}
