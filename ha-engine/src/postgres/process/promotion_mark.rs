//! The file `quorate.promoting`, which tells the next agent that a promotion was requested. All functions block.
//!
//! PostgreSQL removes its own request file when it begins the promotion, and can then take arbitrarily long to finish. The mark names the
//! postmaster, so it needs no sync and becomes meaningless when that process exits.

use std::fs;
use std::path::Path;

use super::postmaster::Process;

const FILE: &str = "quorate.promoting";

fn text(postmaster: &Process) -> String {
    format!("{} {}\n", postmaster.pid(), postmaster.start_ticks())
}

/// A full disk must not prevent the promotion, so a failure is only logged.
pub(crate) fn put(data_dir: &Path, postmaster: &Process) {
    if let Err(error) = fs::write(data_dir.join(FILE), text(postmaster)) {
        tracing::warn!("cannot write {FILE}: {error}; an agent that starts during this promotion will not know of it");
    }
}

pub(crate) fn remove(data_dir: &Path) {
    let _ = fs::remove_file(data_dir.join(FILE));
}

pub(crate) fn names(data_dir: &Path, postmaster: &Process) -> bool {
    fs::read_to_string(data_dir.join(FILE)).is_ok_and(|found| found == text(postmaster))
}
