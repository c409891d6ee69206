//! The file `quorate.promoting`, which records for the next agent that a promotion was requested. All functions block.
//!
//! PostgreSQL removes its own request file when it begins the promotion, and can then take arbitrarily long to finish. The marker names the
//! postmaster, so it becomes meaningless when that process exits.

use std::path::Path;

use super::Marker;
use crate::postgres::process::postmaster::Process;

fn text(postmaster: &Process) -> String {
    format!("{} {}\n", postmaster.pid(), postmaster.start_ticks())
}

/// Writes the marker. A full disk must not prevent the promotion, so a failure is only logged.
pub(crate) fn write(data_dir: &Path, postmaster: &Process) {
    if let Err(error) = Marker::Promotion.write(data_dir, &text(postmaster)) {
        tracing::warn!("cannot write {error}; an agent that starts during this promotion will not know of it");
    }
}

pub(crate) fn remove(data_dir: &Path) {
    let _ = Marker::Promotion.remove(data_dir);
}

pub(crate) fn belongs_to(data_dir: &Path, postmaster: &Process) -> bool {
    Marker::Promotion.read(data_dir).is_ok_and(|found| found == text(postmaster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_in_the_released_format_identifies_postmaster() {
        let data_dir = tempfile::tempdir().unwrap();
        let process = Process::of(std::process::id().cast_signed()).unwrap();
        for (ticks, expected) in [(process.start_ticks(), true), (process.start_ticks() + 1, false)] {
            std::fs::write(data_dir.path().join("quorate.promoting"), format!("{} {ticks}\n", process.pid())).unwrap();
            assert_eq!(belongs_to(data_dir.path(), &process), expected);
        }
    }
}
