//! The file `quorate.store` in the data directory, in which the engine records the state that it last read from the store.

use std::fs;
use std::path::Path;

use super::{Marker, modified};
use crate::postgres::datadir::layout;

/// The prefixes with which PostgreSQL's history files describe the target of a point-in-time recovery.
const TARGETS: [&str; 4] = ["before ", "after ", "at restore point ", "reached consistency"];

/// Reads the marker. Returns `None` if it came with a backup or a copy, because it then describes another node or an earlier state.
pub(crate) fn read(data_dir: &Path) -> Option<String> {
    let written = modified(&Marker::Store.path(data_dir))?;
    // PostgreSQL never replaces the control file, and backup tools create it last or preserve modification times.
    let is_copied = fs::metadata(data_dir.join("global/pg_control")).and_then(|file| file.created()).is_ok_and(|at| at >= written);
    let is_later_recovery = |entry: fs::DirEntry| {
        entry.path().extension().is_some_and(|extension| extension == "history")
            && entry.metadata().and_then(|file| file.modified()).is_ok_and(|at| at > written)
            && fs::read_to_string(entry.path()).is_ok_and(|history| ends_at_target(&history))
    };
    // A file system snapshot preserves all timestamps. On a standby, a newer history file may just have been fetched from the archive.
    let is_recovered =
        !layout::has_recovery_file(data_dir) && fs::read_dir(data_dir.join("pg_wal")).is_ok_and(|wal| wal.flatten().any(is_later_recovery));
    let awaits_recovery = data_dir.join("recovery.signal").exists() && !data_dir.join("standby.signal").exists();
    if is_copied || is_recovered || awaits_recovery || layout::has_label_of_copy(data_dir) {
        tracing::info!("ignoring quorate.store: the data directory was restored or copied after that file was written");
        return None;
    }
    Marker::Store.read(data_dir).ok()
}

fn ends_at_target(history: &str) -> bool {
    let reason = history.lines().rev().find_map(|line| line.splitn(3, '\t').nth(2));
    reason.is_some_and(|reason| TARGETS.iter().any(|target| reason.starts_with(target)))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn marker_is_ignored_after_later_restore_or_copy() {
        const HISTORY: &str = "pg_wal/00000002.history";
        let (promoted, recovered) = ("1\t0/3000000\tno recovery target specified\n", "1\t0/3000000\tbefore 2030-01-01 00:00:00+00\n\n");
        // The control file is created in minute 1.
        for (case, marker_minute, other, is_valid) in [
            ("a promotion", 2, (HISTORY, promoted, 3), true),
            ("an earlier recovery", 3, (HISTORY, recovered, 2), true),
            ("a later recovery", 2, (HISTORY, recovered, 3), false),
            ("a pending recovery", 2, ("recovery.signal", "", 3), false),
            ("a copy", 0, (HISTORY, promoted, 0), false),
            ("a backup that was never started", 2, ("backup_label", "", 2), false),
        ] {
            let (root, origin) = (tempfile::tempdir().unwrap(), SystemTime::now() - Duration::from_secs(60));
            for (file, content, minute) in [("global/pg_control", "", 4), ("quorate.store", "text", marker_minute), other] {
                let path = root.path().join(file);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(&path, content).unwrap();
                fs::File::open(path).unwrap().set_modified(origin + Duration::from_secs(minute * 60)).unwrap();
            }
            assert_eq!(read(root.path()).is_some(), is_valid, "{case}");
        }
    }
}
