//! The rewind marker: a file next to the data directory that exists from before `pg_rewind` changes anything until it succeeds. If the
//! marker exists and no rewind is running, the data mixes two histories.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use super::{Marker, modified};
use crate::postgres::datadir::control::ClusterState;
use crate::postgres::datadir::{layout, rewind_undo};

/// The kernel's boot ID.
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Longer than any rewind. A control file written this long after the marker means that the data is in use: Patroni, which ignores the
/// marker, may have rewound or replaced it.
const IN_USE_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// Durably writes the marker. `source` is the history that the data is rewound to.
///
/// # Errors
///
/// The parent of the data directory is not writable.
pub(crate) fn write(data_dir: &Path, source: &str) -> io::Result<()> {
    // Without the boot ID, a reboot cannot be ruled out later.
    let boot = fs::read_to_string(BOOT_ID_FILE).unwrap_or_default();
    let what = format!("pg_rewind has begun to change {} and has not ended.", data_dir.display());
    let remedy = "Remove this file if you have put other data there since. Otherwise PostgreSQL must not be started on them.";
    Marker::Rewind.write(data_dir, &format!("{}\n{source}\n{what}\n{remedy}\n", boot.trim()))
}

/// Removes the marker, and the undo data that was saved for a retry.
pub(crate) fn remove(data_dir: &Path) -> io::Result<()> {
    Marker::Rewind.remove(data_dir)?;
    clean_up(data_dir)
}

/// Removes the undo data that was saved for a retry, unless the marker exists.
pub(crate) fn clean_up(data_dir: &Path) -> io::Result<()> {
    if Marker::Rewind.path(data_dir).try_exists()? { Ok(()) } else { rewind_undo::remove(data_dir) }
}

/// Returns the history that the data was being rewound to.
pub(crate) fn source(data_dir: &Path) -> Option<String> {
    Marker::Rewind.read(data_dir).ok()?.lines().nth(1).map(str::to_owned)
}

/// Whether an interrupted rewind left this data. Valid only while no rewind is running.
pub(crate) fn is_half_rewound(data_dir: &Path) -> bool {
    match Marker::Rewind.read(data_dir) {
        Ok(text) => !has_finished_unattended(data_dir, &text) && !layout::is_base_backup(data_dir) && !is_in_use(data_dir),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Whether `pg_rewind` finished after the agent exited. It changes the control file last, so its other changes are present too, unless the
/// machine crashed before they were synced.
fn has_finished_unattended(data_dir: &Path, marker: &str) -> bool {
    let boot = fs::read_to_string(BOOT_ID_FILE).unwrap_or_default();
    let same_boot = !boot.trim().is_empty() && marker.lines().next() == Some(boot.trim());
    same_boot && ClusterState::peek(data_dir) == Some(ClusterState::InArchiveRecovery)
}

fn is_in_use(data_dir: &Path) -> bool {
    let (marker, control_file) = (modified(&Marker::Rewind.path(data_dir)), modified(&data_dir.join("global/pg_control")));
    marker.zip(control_file).is_some_and(|(marker, control_file)| control_file > marker + IN_USE_AFTER)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes the start of a control file with the numeric cluster `state`.
    fn write_control_file(data_dir: &Path, state: u32) {
        let words = [0, 0, 1300, 0, state];
        let bytes: Vec<u8> = words.into_iter().flat_map(u32::to_ne_bytes).collect();
        fs::write(data_dir.join("global/pg_control"), bytes).expect("written");
    }

    /// A base backup that has replaced the data, or a much later checkpoint, also voids the marker.
    #[test]
    fn marked_data_is_half_rewound_until_rewind_finishes() {
        const SHUT_DOWN: u32 = 1;
        const IN_ARCHIVE_RECOVERY: u32 = 5;
        let root = tempfile::tempdir().expect("a directory");
        let data_dir = root.path().join("data");
        fs::create_dir_all(data_dir.join("global")).expect("a directory");
        write_control_file(&data_dir, SHUT_DOWN);
        assert!(!is_half_rewound(&data_dir));
        Marker::Rewind.remove(&data_dir).expect("nothing to do");

        write(&data_dir, "2 0/3000148").expect("written");
        assert!(root.path().join("data.rewinding").is_file() && is_half_rewound(&data_dir));
        assert_eq!(source(&data_dir).as_deref(), Some("2 0/3000148"));
        write_control_file(&data_dir, IN_ARCHIVE_RECOVERY);
        assert!(!is_half_rewound(&data_dir), "pg_rewind updates the control file last");
        fs::write(Marker::Rewind.path(&data_dir), "another time\n").expect("written");
        assert!(is_half_rewound(&data_dir), "after a reboot, unsynced changes may be lost");

        let label = |method: &str| fs::write(data_dir.join("backup_label"), format!("BACKUP METHOD: {method}\n")).expect("written");
        label("streamed");
        assert!(!is_half_rewound(&data_dir), "a base backup has replaced the data");
        label("pg_rewind");
        assert!(is_half_rewound(&data_dir));
        let control = fs::File::options().write(true).open(data_dir.join("global/pg_control")).expect("a control file");
        control.set_modified(std::time::SystemTime::now() + IN_USE_AFTER + Duration::from_secs(60)).expect("a later checkpoint");
        assert!(!is_half_rewound(&data_dir), "the data is in use");
        write_control_file(&data_dir, SHUT_DOWN);
        assert!(is_half_rewound(&data_dir));
        Marker::Rewind.remove(&data_dir).expect("removed");
        assert!(!is_half_rewound(&data_dir));
    }

    #[test]
    fn marker_in_the_released_format_is_read() {
        let root = tempfile::tempdir().expect("a directory");
        let data_dir = root.path().join("data");
        let text = "another-boot-id\n2 0/3000148\npg_rewind has begun to change /data and has not ended.\n";
        fs::write(root.path().join("data.rewinding"), text).expect("written");
        assert!(is_half_rewound(&data_dir));
        assert_eq!(source(&data_dir).as_deref(), Some("2 0/3000148"));
    }
}
