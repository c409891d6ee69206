//! Tests the process-wide umask, and therefore runs in its own process.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use ha_engine::postgres::umask;

#[test]
fn umask_follows_data_directory_and_original_is_remembered() {
    let home = tempfile::tempdir().expect("a directory");
    let mode_of_new_file = |name: &str| {
        let file = File::create(home.path().join(name)).expect("writable");
        file.metadata().expect("the file exists").permissions().mode() & 0o777
    };
    let before = mode_of_new_file("before");
    let data_dir = home.path().join("data");

    umask::restrict(&data_dir);
    assert_eq!(mode_of_new_file("without a data directory"), 0o600);
    fs::create_dir(&data_dir).expect("writable");
    assert_eq!(fs::metadata(&data_dir).expect("the directory exists").permissions().mode() & 0o777, 0o700);
    umask::restrict(&data_dir);
    assert_eq!(mode_of_new_file("with a closed one"), 0o600);
    fs::set_permissions(&data_dir, Permissions::from_mode(0o750)).expect("the mode is set");
    umask::restrict(&data_dir);
    assert_eq!(mode_of_new_file("with one for the group"), 0o640);

    assert_eq!(0o666 & !umask::inherited(), before);
}
