//! The storage probe. Everything here blocks.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// The block device that the probe is writing to.
#[derive(Debug, Default)]
pub(super) struct Device(AtomicU64);

impl Device {
    /// Returns the number of completed writes, or 0 if the kernel does not report it, as for a network file system.
    pub(super) fn completed_writes(&self) -> u64 {
        let device = self.0.load(Ordering::Relaxed);
        let path = format!("/sys/dev/block/{}:{}/stat", nix::sys::stat::major(device), nix::sys::stat::minor(device));
        fs::read_to_string(path).ok().and_then(|stat| stat.split_ascii_whitespace().nth(4)?.parse().ok()).unwrap_or_default()
    }
}

/// Writes and syncs one block on the data volume, and on the WAL volume if it is a different one. The file has no name, so backups do not
/// see it and a crash leaves nothing behind.
pub(super) fn write(data_dir: &Path, probed: &Device) -> io::Result<()> {
    let mut done = None;
    for directory in [data_dir.to_owned(), data_dir.join("pg_wal")] {
        let mut probe = || {
            let device = fs::metadata(&directory)?.dev();
            if done.replace(device) == Some(device) {
                return Ok(());
            }
            probed.0.store(device, Ordering::Relaxed);
            let mut file = tempfile::tempfile_in(&directory)?;
            file.write_all(&[1; 4096])?;
            file.sync_data()
        };
        // Report only the error kind: the full error names a random file, and the message must stay the same between rounds.
        probe().map_err(|error: io::Error| io::Error::new(error.kind(), format!("{}: {}", directory.display(), error.kind())))?;
    }
    Ok(())
}
