//! Removes the shared memory that killed PostgreSQL servers and agents leave behind.
//!
//! Each postmaster holds a small System V segment, which its successor uses to detect surviving backends. A killed postmaster cannot remove
//! its segment, and the kernel allows only a few thousand. The harness therefore removes it once all the server's processes have exited.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// The length of the record that an agent shares with its guard.
const RECORD_LEN: usize = 48;

/// Removes the segment that the data directory's `postmaster.pid` names, if there is one.
///
/// Call this only after all the server's processes have exited, because the segment prevents a second server from starting.
pub fn release(data_dir: &Path) {
    let Ok(file) = fs::read_to_string(data_dir.join("postmaster.pid")) else { return };
    // The seventh line holds the key and the identifier.
    let Some(identifier) = file.lines().nth(6).and_then(|line| line.split_whitespace().nth(1)) else { return };
    // Ignores failure, because the segment may already be gone.
    let _ = Command::new("ipcrm").args(["-m", identifier]).stdout(Stdio::null()).stderr(Stdio::null()).status();
}

/// Removes the lease guard and promise records in `/dev/shm` that belong to data directories below `directory`.
pub fn release_records_below(directory: &Path) {
    let Ok(entries) = fs::read_dir("/dev/shm") else { return };
    for entry in entries.flatten() {
        // The path of the data directory follows the record. A promise record begins with its length.
        let offset = match entry.file_name().to_string_lossy().split('.').next() {
            Some("quorate-lease-guard") => RECORD_LEN,
            Some("quorate-promises") => RECORD_LEN + 1,
            _ => continue,
        };
        let Ok(content) = fs::read(entry.path()) else { continue };
        let data_dir = content.get(offset..).unwrap_or_default();
        if Path::new(OsStr::from_bytes(data_dir)).starts_with(directory) {
            let _ = fs::remove_file(entry.path());
            let _ = fs::remove_file(format!("{}.owner", entry.path().display()));
        }
    }
}

/// Calls [`release`] for every data directory below `directory`, down to the depth at which the harness and agents create them.
pub fn release_below(directory: &Path) {
    descend(directory, 4);
}

fn descend(directory: &Path, levels: u32) {
    release(directory);
    if levels == 0 || directory.join("PG_VERSION").exists() {
        return;
    }
    let Ok(entries) = fs::read_dir(directory) else { return };
    for entry in entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        descend(&entry.path(), levels - 1);
    }
}
