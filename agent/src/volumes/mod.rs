//! Protects a node against volumes that are missing or full.

pub(crate) mod member_file;
pub(crate) mod mounts;
pub(crate) mod reserve;

use std::path::{Path, PathBuf};

/// Returns `path` with `.extension` appended.
fn beside(path: &Path, extension: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(extension);
    name.into()
}
