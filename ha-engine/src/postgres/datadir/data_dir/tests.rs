use proptest::prelude::*;
use tempfile::TempDir;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use super::*;
use crate::postgres::datadir::version::parse_major;
use crate::postgres::datadir::volumes::Kind;

fn cluster() -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().expect("a directory");
    let data_dir = directory.path().join("data");
    fs::create_dir_all(data_dir.join("global")).expect("a directory");
    fs::create_dir_all(data_dir.join("pg_tblspc")).expect("a directory");
    fs::write(data_dir.join("PG_VERSION"), "15\n").expect("a file");
    fs::write(data_dir.join("global/pg_control"), "x").expect("a file");
    (directory, data_dir)
}

fn present(recovery_file: bool, backup_label: bool) -> DataDir {
    DataDir::Present { recovery_file, backup_label, half_rewound: false }
}

/// Creates a directory next to the data directory, and a link to it inside the data directory.
fn linked(root: &Path, data_dir: &Path, link: &str, name: &str) -> PathBuf {
    let target = root.join(name);
    fs::create_dir(&target).expect("a directory");
    fs::write(target.join("file"), "x").expect("a file");
    symlink(&target, data_dir.join(link)).expect("a link");
    target
}

#[test]
fn only_dot_files_and_lost_and_found_count_as_empty() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    assert_eq!(observe(&path.join("missing")), DataDir::Empty);
    assert_eq!(observe(path), DataDir::Empty);
    fs::write(path.join(".hidden"), "").expect("a file");
    fs::create_dir(path.join("lost+found")).expect("a directory");
    assert_eq!(observe(path), DataDir::Empty);
    fs::write(path.join("file"), "").expect("a file");
    assert_eq!(observe(path), present(false, false));
}

#[test]
fn signal_files_and_backup_label_are_detected() {
    let (_root, data_dir) = cluster();
    assert_eq!(observe(&data_dir), present(false, false));
    fs::write(data_dir.join("recovery.signal"), "").expect("a file");
    fs::write(data_dir.join("backup_label"), "").expect("a file");
    assert_eq!(observe(&data_dir), present(true, true));
    fs::write(data_dir.join("backup_label"), "BACKUP METHOD: pg_start_backup\nBACKUP FROM: primary\n").expect("a file");
    assert_eq!(observe(&data_dir), present(true, false), "the label belongs to a running backup of this server");
    fs::rename(data_dir.join("recovery.signal"), data_dir.join("standby.signal")).expect("renamed");
    assert!(has_recovery_file(&data_dir));
}

/// An incomplete base backup must not be started, and must not keep its node down until an operator reinitializes it.
///
/// Must hold: SAF14
#[test]
fn only_own_incomplete_backup_counts_as_half_copy() {
    let (_root, data_dir) = cluster();
    let label = |text: &str| fs::write(data_dir.join("backup_label"), format!("START TIMELINE: 1\nLABEL: {text}\n")).expect("a file");
    let (control, manifest) = (data_dir.join("global/pg_control"), data_dir.join("backup_manifest.tmp"));
    let complete = DataDir::Present { recovery_file: false, backup_label: true, half_rewound: false };
    assert!(!sync_label(&data_dir).expect("nothing to do"));
    label(LABEL);
    assert!(sync_label(&data_dir).expect("synced"));
    assert_eq!(observe(&data_dir), complete);
    fs::write(&manifest, "").expect("a file");
    assert_eq!(observe(&data_dir), DataDir::HalfCopy, "the backup is not fully synced");
    fs::remove_file(&manifest).expect("removed");
    fs::write(&control, "").expect("a file");
    assert_eq!(observe(&data_dir), DataDir::HalfCopy, "the control file is empty");
    fs::remove_file(&control).expect("removed");
    assert_eq!(observe(&data_dir), DataDir::HalfCopy);
    label("pg_basebackup base backup");
    assert_eq!(observe(&data_dir), complete, "the backup belongs to another tool");
}

#[test]
fn non_directory_path_is_inaccessible() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("file");
    fs::write(&path, "").expect("a file");
    assert!(matches!(observe(&path), DataDir::Inaccessible(_)));
    assert!(matches!(observe(&path.join("below")), DataDir::Inaccessible(_)));
}

#[test]
fn major_version_is_read_from_pg_version() {
    let (_root, data_dir) = cluster();
    assert_eq!(major_version(&data_dir), Some(150_000));
    fs::remove_file(data_dir.join("PG_VERSION")).expect("removed");
    assert_eq!(major_version(&data_dir), None);
    for (text, expected) in [("18", Some(180_000)), ("9.6", Some(90_600)), ("", None), ("x", None), ("15.x", None)] {
        assert_eq!(parse_major(text), expected, "{text}");
    }
}

fn names(directory: &Path) -> String {
    let mut names: Vec<_> = fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").file_name()).collect();
    names.sort();
    names.join(" ".as_ref()).into_string().expect("text")
}

/// Creates a WAL directory and a tablespace, each with the cluster's files and one unrelated file.
fn volumes(root: &Path, data_dir: &Path) -> (PathBuf, PathBuf) {
    let (wal, space) = (linked(root, data_dir, "pg_wal", "wal"), linked(root, data_dir, "pg_tblspc/16384", "space"));
    for directory in [wal.join("archive_status"), space.join("PG_15_202209061/5")] {
        fs::create_dir_all(directory).expect("a directory");
    }
    for name in ["000000010000000000000003", "000000010000000000000002.partial", "00000002.history"] {
        fs::write(wal.join(name), "").expect("a file");
    }
    (wal, space)
}

/// Must hold: P10-6
#[test]
fn remove_deletes_only_own_wal_and_tablespace_files() {
    let (root, data_dir) = cluster();
    let (wal, space) = volumes(root.path(), &data_dir);
    let other = linked(root.path(), &data_dir, "pg_tblspc/other", "other");
    for directory in [space.join("PG_14_202107181"), space.join("lost+found"), other.join("PG_15_202209061")] {
        fs::create_dir(directory).expect("a directory");
    }
    remove(&data_dir).expect("removed");
    assert!(!data_dir.exists());
    assert_eq!((names(&wal), names(&space)), ("file".into(), "PG_14_202107181 file lost+found".into()));
    assert_eq!(names(&other), "PG_15_202209061 file", "only numeric links are tablespaces");
    assert_eq!(volumes::wal_directory(&data_dir), Some(wal));
    remove(&data_dir).expect("nothing to do");
}

#[test]
fn data_directory_symlink_survives_remove_and_move_aside() {
    for aside in [false, true] {
        let (root, data_dir) = cluster();
        let link = root.path().join("link");
        symlink(&data_dir, &link).expect("a link");
        fs::create_dir(data_dir.join("lost+found")).expect("a directory");
        if aside { move_aside(&link) } else { remove(&link) }.expect("done");
        assert!(link.is_symlink());
        assert_eq!(names(&link), if aside { "" } else { "lost+found" });
        assert_eq!(root.path().join("data.failed/PG_VERSION").exists(), aside);
    }
}

#[test]
fn moved_data_directory_keeps_wal_and_tablespaces() {
    let (root, data_dir) = cluster();
    let (wal, space) = volumes(root.path(), &data_dir);
    let before = (names(&wal), names(&space));
    volumes::record(&data_dir);
    fs::create_dir(root.path().join("attic")).expect("a directory");
    fs::rename(&data_dir, root.path().join("attic/data")).expect("moved");
    volumes::clear(&data_dir, None).expect("cleared");
    assert_eq!((names(&wal), names(&space)), before);
}

#[test]
fn failed_backup_cleanup_spares_previously_used_directories() {
    let (root, data_dir) = cluster();
    let (empty, used) = (root.path().join("empty"), root.path().join("used"));
    fs::create_dir_all(used.join("PG_15_1")).expect("another cluster's directory");
    let targets = [(Kind::Tablespace, empty.clone()), (Kind::Tablespace, used.clone())];
    assert_eq!(volumes::blocking_entry(&data_dir, &targets), Some(used.join("PG_15_1")));
    for is_interrupted in [true, false] {
        let claim = volumes::Claim::new(&data_dir, &targets);
        fs::create_dir_all(empty.join("PG_15_1")).expect("a partial backup");
        assert_eq!(volumes::blocking_entry(&data_dir, &targets[..1]), None);
        if is_interrupted { volumes::clear(&data_dir, None) } else { claim.undo(&data_dir) }.expect("cleared");
        assert_eq!((names(&empty), names(&used)), (String::new(), "PG_15_1".into()));
    }
    fs::create_dir_all(empty.join("lost+found/#12")).expect("a recovered file");
    assert_eq!(volumes::blocking_entry(&data_dir, &targets[..1]), Some(empty.join("lost+found")));
}

/// Also covers a data directory whose file system is unmounted, so that its device differs from the recorded one.
#[test]
fn volumes_of_renamed_data_directory_are_not_leftovers() {
    let (root, data_dir) = cluster();
    volumes::Claim::new(&data_dir, &[(Kind::Wal, root.path().join("wal")), (Kind::Tablespace, root.path().join("space"))]);
    volumes(root.path(), &data_dir);
    let kept = root.path().join("data.kept");
    fs::rename(&data_dir, &kept).expect("renamed");
    assert_eq!(volumes::leftovers(&data_dir), Vec::<PathBuf>::new());
    fs::remove_dir_all(&kept).expect("removed");
    assert_eq!(volumes::leftovers(&data_dir).len(), 5);
    symlink("/proc", &data_dir).expect("another device");
    assert_eq!(volumes::leftovers(&data_dir), Vec::<PathBuf>::new());
}

#[test]
fn move_aside_renames_directories_with_failed_suffix() {
    let (root, data_dir) = cluster();
    let (wal, space) = volumes(root.path(), &data_dir);
    fs::remove_file(wal.join("file"))
        .and_then(|()| fs::rename(space.join("file"), space.join("PG_15_202209061/file")))
        .expect("unrelated files removed");
    let shared = linked(root.path(), &data_dir, "pg_tblspc/16385", "shared");
    fs::create_dir(root.path().join("data.failed")).expect("an earlier failed directory");
    fs::write(root.path().join("data.failed/old"), "").expect("a file");

    let with_slash = PathBuf::from(format!("{}/", data_dir.display()));
    move_aside(&with_slash).expect("moved");

    let failed = root.path().join("data.failed");
    assert!(!data_dir.exists() && !wal.exists() && !space.exists());
    assert!(!failed.join("old").exists(), "the earlier failed directory is replaced");
    assert_eq!(fs::read_link(failed.join("pg_wal")).expect("a link"), root.path().join("wal.failed"));
    assert_eq!(fs::read_to_string(failed.join("pg_tblspc/16384/PG_15_202209061/file")).expect("a file"), "x");
    assert_eq!(names(&shared), "file");
    move_aside(&data_dir).expect("nothing to do");
}

#[test]
fn file_mode_follows_data_directory_mode() {
    let (_root, data_dir) = cluster();
    for (mode, file) in [(0o700, 0o600), (0o750, 0o640), (0o740, 0o600)] {
        fs::set_permissions(&data_dir, Permissions::from_mode(mode)).expect("a mode");
        assert_eq!(file_mode(&data_dir).mode(), file, "{mode:o}");
    }
}

proptest! {
    #[test]
    fn garbage_never_panics(text in any::<String>(), number in "[0-9]{0,12}(\\.[0-9]{0,12})?") {
        let _ = parse_major(&text);
        let _ = parse_major(&number);
    }
}
