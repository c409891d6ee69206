//! Reads `PG_VERSION`.

use std::fs;
use std::path::Path;

/// The major version of the cluster in the directory, e.g. 150000; `None` without a readable `PG_VERSION`.
pub(crate) fn major_version(data_dir: &Path) -> Option<u32> {
    // A half-made directory has no version yet.
    let text = fs::read_to_string(data_dir.join("PG_VERSION")).ok()?;
    parse_major(text.trim())
}

pub(super) fn parse_major(text: &str) -> Option<u32> {
    match text.split_once('.') {
        None => text.parse::<u32>().ok().filter(|major| (10..1000).contains(major)).map(|major| major * 10_000),
        Some((nine, minor)) => {
            let (nine, minor): (u32, u32) = (nine.parse().ok()?, minor.parse().ok()?);
            (nine < 10 && minor < 10).then(|| nine * 10_000 + minor * 100)
        }
    }
}
