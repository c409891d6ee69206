//! Checks that a volume has room for more data. All functions block.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::postgres::datadir::volumes;
use crate::types::diagnosis::Space;

const MIB: u64 = 1 << 20;

/// Returns the free space that an operation must leave for the running server.
fn reserve(space: &Space) -> u64 {
    (space.used.saturating_add(space.available) / 20).clamp(64 * MIB, 1024 * MIB)
}

pub(in crate::admin) fn ensure_room(directory: &Path, bytes: u64) -> Result<()> {
    let Some(space) = volumes::space(directory) else { return Ok(()) };
    let (free, needed) = (space.available / MIB, (bytes + reserve(&space)) / MIB);
    ensure!(free > needed, "too little space: {} has {free} MiB free, and needs {needed} MiB; enlarge the volume", directory.display());
    Ok(())
}
