use std::os::unix::fs::{MetadataExt as _, symlink};

use tempfile::TempDir;

use super::*;
use crate::postgres::config::parameters::Parameters;
use crate::postgres::testing;

struct Node {
    _root: TempDir,
    paths: Paths,
    modes: Modes,
}

/// Creates a data directory as `initdb` leaves it, with the configuration files inside it or in a separate directory.
fn node(config_outside: bool) -> Node {
    let root = tempfile::tempdir().expect("a directory");
    let data_dir = root.path().join("data");
    let config_dir = if config_outside { root.path().join("etc") } else { data_dir.clone() };
    for directory in [&data_dir, &config_dir] {
        fs::create_dir_all(directory).expect("a directory");
    }
    fs::write(data_dir.join("PG_VERSION"), "15\n").expect("a file");
    fs::set_permissions(&data_dir, Permissions::from_mode(0o700)).expect("a mode");
    let paths = Paths::new(&PostgresSettings { data_dir, config_dir, ..testing::settings() });
    fs::write(&paths.postgresql_conf, "# original\n").expect("a file");
    Node { _root: root, paths, modes: Modes::from_umask(0o022) }
}

impl Node {
    fn write(&self, path: &Path, content: &str) {
        write(&self.paths, self.modes, path, content.as_bytes()).expect("written");
    }
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("a file").permissions().mode() & 0o777
}

fn text(path: &Path) -> String {
    fs::read_to_string(path).expect("a file")
}

/// Must hold: P3-1, P3-2
#[test]
fn original_configuration_is_renamed_only_once() {
    let node = node(false);
    let Paths { postgresql_conf, base_conf, .. } = &node.paths;
    keep_original_conf(&node.paths, node.modes).expect("renamed");
    assert_eq!(text(base_conf), "# original\n");
    assert!(!postgresql_conf.exists());

    node.write(postgresql_conf, "# edited by hand\n");
    keep_original_conf(&node.paths, node.modes).expect("nothing to do");
    assert_eq!(text(base_conf), "# original\n");
    assert_eq!(text(postgresql_conf), "# edited by hand\n");
}

#[test]
fn custom_conf_leaves_original_configuration_unchanged() {
    let node = node(false);
    let settings = PostgresSettings {
        data_dir: node.paths.data_dir.clone(),
        config_dir: node.paths.config_dir.clone(),
        custom_conf: Some("/my.conf".to_owned()),
        ..testing::settings()
    };
    let paths = Paths::new(&settings);
    assert_eq!(paths.include, "/my.conf");
    keep_original_conf(&paths, node.modes).expect("nothing to do");
    assert!(!paths.base_conf.exists() && paths.postgresql_conf.exists());
}

/// Renaming the generated `postgresql.conf` instead would make it include itself.
#[test]
fn missing_base_conf_is_restored_or_created_empty() {
    let node = node(false);
    node.write(&node.paths.postgresql_conf, render::HEADER);
    keep_original_conf(&node.paths, node.modes).expect("created");
    assert_eq!(text(&node.paths.base_conf), "");

    fs::remove_file(&node.paths.base_conf).expect("removed");
    fs::write(node.paths.data_dir.join("postgresql.base.conf.backup"), "# saved\n").expect("a file");
    keep_original_conf(&node.paths, node.modes).expect("restored");
    assert_eq!(text(&node.paths.base_conf), "# saved\n");
}

#[test]
fn missing_original_configuration_is_an_error() {
    let node = node(false);
    fs::remove_file(&node.paths.postgresql_conf).expect("removed");
    let error = keep_original_conf(&node.paths, node.modes).expect_err("nothing to rename").to_string();
    assert!(error.contains("postgresql.conf`"), "{error}");
}

/// Must hold: P3-7
#[test]
fn files_in_data_directory_follow_its_mode() {
    let node = node(false);
    let file = &node.paths.pg_hba;
    node.write(file, "a");
    assert_eq!(mode(file), 0o600);
    fs::set_permissions(&node.paths.data_dir, Permissions::from_mode(0o750)).expect("a mode");
    node.write(file, "b");
    assert_eq!((mode(file), text(file).as_str()), (0o640, "b"));
}

#[test]
fn files_outside_data_directory_follow_inherited_umask() {
    let node = node(true);
    node.write(&node.paths.pg_hba, "a");
    assert_eq!(mode(&node.paths.pg_hba), 0o644);
    write(&node.paths, Modes::from_umask(0o077), &node.paths.pg_hba, b"b").expect("written");
    assert_eq!(mode(&node.paths.pg_hba), 0o600);
}

#[test]
fn file_with_password_is_not_world_readable() {
    let node = node(true);
    for (content, expected) in [
        ("primary_conninfo = 'host=a sslpassword=x'", 0o640),
        ("host all all all ldap ldapbindpasswd=x", 0o640),
        ("host all all all radius radiussecrets=x", 0o640),
        ("host all all all password", 0o644),
    ] {
        node.write(&node.paths.pg_hba, content);
        assert_eq!(mode(&node.paths.pg_hba), expected, "{content}");
    }
}

#[test]
fn write_keeps_symlink_and_replaces_its_target() {
    let node = node(true);
    let link = node.paths.data_dir.join("link.conf");
    let middle = node.paths.data_dir.join("middle.conf");
    symlink("middle.conf", &link).expect("a link");
    symlink(node.paths.config_dir.join("real.conf"), &middle).expect("a link");
    for content in ["first", "second"] {
        node.write(&link, content);
        assert_eq!(text(&node.paths.config_dir.join("real.conf")), content);
    }
    assert_eq!(mode(&link), 0o644, "the mode depends on the location of the link's target");
    assert!(fs::symlink_metadata(&link).expect("a link").is_symlink());
    assert!(fs::symlink_metadata(&middle).expect("a link").is_symlink());

    symlink("loop.conf", node.paths.data_dir.join("loop.conf")).expect("a link");
    assert!(write(&node.paths, node.modes, &node.paths.data_dir.join("loop.conf"), b"x").is_err());
}

#[test]
fn write_leaves_no_temporary_file() {
    let node = node(true);
    node.write(&node.paths.pg_hba, "a");
    let names: Vec<_> =
        fs::read_dir(&node.paths.config_dir).expect("a directory").map(|entry| entry.expect("an entry").file_name()).collect();
    assert_eq!(names.len(), 2, "{names:?}");
}

#[test]
fn failed_write_keeps_previous_content() {
    let node = node(true);
    node.write(&node.paths.pg_hba, "former");
    // A directory at the path of the temporary file simulates any failure before the rename.
    fs::create_dir(node.paths.config_dir.join("pg_hba.conf.quorate.tmp")).expect("a directory");
    assert!(write(&node.paths, node.modes, &node.paths.pg_hba, b"new").is_err());
    assert_eq!(text(&node.paths.pg_hba), "former");
}

/// Must hold: P3-8
#[test]
fn missing_configuration_files_are_restored_from_backups() {
    let node = node(true);
    let paths = &node.paths;
    node.write(&paths.pg_hba, "hba");
    node.write(&paths.base_conf, "base");
    save_backups(paths, node.modes, false, false);
    let copy = paths.data_dir.join("pg_hba.conf.backup");
    assert_eq!((text(&copy).as_str(), mode(&copy)), ("hba", 0o600));

    for file in [&paths.pg_hba, &paths.base_conf] {
        fs::remove_file(file).expect("removed");
    }
    node.write(&paths.postgresql_conf, "newer");
    restore_backups(paths, node.modes, false, false);
    assert_eq!((text(&paths.pg_hba), text(&paths.base_conf)), ("hba".to_owned(), "base".to_owned()));
    assert_eq!(text(&paths.postgresql_conf), "newer", "an existing file is kept");
    assert_eq!(text(&paths.pg_ident), "", "pg_ident.conf is created empty");
    assert_eq!(mode(&paths.pg_hba), 0o644);
}

#[test]
fn redirected_files_are_neither_saved_nor_restored() {
    let node = node(true);
    let paths = &node.paths;
    node.write(&paths.pg_hba, "hba");
    save_backups(paths, node.modes, true, true);
    assert!(!paths.data_dir.join("pg_hba.conf.backup").exists());
    restore_backups(paths, node.modes, true, true);
    assert!(!paths.pg_ident.exists());
    assert!(paths.hba_redirected(Some("/elsewhere")) && !paths.hba_redirected(None));
    assert!(!paths.ident_redirected(paths.pg_ident.to_str()));
}

/// Must hold: P3-5
#[test]
fn standby_has_one_signal_file_and_primary_has_none() {
    let node = node(false);
    let paths = &node.paths;
    write_signal(paths, node.modes, true).expect("written");
    assert_eq!((text(&paths.standby_signal).as_str(), mode(&paths.standby_signal)), ("", 0o600));
    write_signal(paths, node.modes, false).expect("written");
    assert!(!paths.standby_signal.exists() && paths.recovery_signal.exists());
    // A backup tool can leave `recovery.signal` in a restored copy.
    write_signal(paths, node.modes, true).expect("written");
    assert!(paths.standby_signal.exists() && !paths.recovery_signal.exists());
    fs::write(paths.data_dir.join("recovery.conf"), "").expect("a file");
    remove_recovery_files(paths).expect("removed");
    remove_recovery_files(paths).expect("nothing to do");
    assert!(!data_dir::has_recovery_file(&paths.data_dir) && !paths.data_dir.join("recovery.conf").exists());
}

/// Covers the file handling of P3-6.
#[test]
fn auto_conf_is_rewritten_only_to_remove_settings() {
    let node = node(false);
    let file = &node.paths.auto_conf;
    clean_auto_conf(&node.paths, node.modes, None);
    assert!(!file.exists());
    fs::write(file, "work_mem = '1MB'\nprimary_conninfo = 'x'\n").expect("a file");
    clean_auto_conf(&node.paths, node.modes, None);
    assert_eq!(text(file), "work_mem = '1MB'\n");
    let before = fs::metadata(file).expect("a file").ino();
    clean_auto_conf(&node.paths, node.modes, None);
    assert_eq!(fs::metadata(file).expect("a file").ino(), before);
}

#[test]
fn trigger_file_is_removed_by_configured_name() {
    let node = node(false);
    let data_dir = &node.paths.data_dir;
    for (name, configured) in [("promote", None), ("promote", Some("")), ("go", Some("go"))] {
        fs::write(data_dir.join(name), "").expect("a file");
        remove_trigger_file(data_dir, configured).expect("removed");
        assert!(!data_dir.join(name).exists());
    }
    remove_trigger_file(data_dir, None).expect("nothing to do");
}

#[test]
fn required_directories_are_created_or_reported_unusable() {
    let node = node(false);
    let (data_dir, root) = (&node.paths.data_dir, node.paths.data_dir.parent().expect("a parent"));
    let sockets = root.join("run/pg");
    let list = format!("{}, relative,@abstract,", sockets.display());
    let parameters: Parameters = [("unix_socket_directories", list.as_str())].into_iter().collect();
    ensure_directories(data_dir, &parameters, Some(&root.join("home/pgpass"))).expect("created");
    assert!(sockets.is_dir() && root.join("home").is_dir());
    assert_eq!(mode(&data_dir.join("relative")), 0o700);

    let file = root.join("file");
    fs::write(&file, "").expect("a file");
    let error = ensure_directories(data_dir, &Parameters::default(), Some(&file.join("pgpass")));
    assert_eq!(
        error.map_err(|error| error.to_string()),
        Err(format!("'{}' is defined in `postgresql.pgpass`, is not a directory", file.display()))
    );
    let below = file.join("below");
    let text = below.display().to_string();
    let parameters: Parameters = [("stats_temp_directory", text.as_str())].into_iter().collect();
    let error = ensure_directories(data_dir, &parameters, None);
    assert_eq!(
        error.map_err(|error| error.to_string()),
        Err(format!("'{text}' is defined in stats_temp_directory, couldn't create the directory"))
    );
}

#[test]
fn nothing_is_created_in_empty_data_directory() {
    let node = node(false);
    for name in ["PG_VERSION", "postgresql.conf"] {
        fs::remove_file(node.paths.data_dir.join(name)).expect("removed");
    }
    let parameters: Parameters = [("unix_socket_directories", "sockets")].into_iter().collect();
    ensure_directories(&node.paths.data_dir, &parameters, None).expect("skipped");
    assert!(!node.paths.data_dir.join("sockets").exists());
}

#[test]
fn standby_gets_included_settings_without_source_paths() {
    let source = node(true);
    let etc = &source.paths.config_dir;
    let data = source.paths.data_dir.display();
    let original = format!("Data_Directory '{data}' # here\ninclude_dir = 'conf.d'\ninclude_dir empty\ninclude '/nonexistent.conf'\n");
    source.write(&source.paths.postgresql_conf, &original);
    fs::create_dir(etc.join("conf.d")).unwrap();
    for (name, content) in [("a.conf", "include 'it''s'\n"), ("it's", "work_mem = 7MB\n"), ("own.conf", "theirs"), ("removed.conf", "")] {
        source.write(&etc.join("conf.d").join(name), content);
    }
    save_backups(&source.paths, source.modes, false, false);
    fs::remove_file(etc.join("conf.d/removed.conf")).unwrap();
    save_backups(&source.paths, source.modes, false, false);
    assert!(!names_other_data(&source.paths, original.as_bytes()));
    assert_eq!(text(&source.paths.postgresql_conf), original);

    let (data_dir, config_dir) = (etc.with_file_name("clone"), etc.with_file_name("etc2"));
    fs::rename(&source.paths.data_dir, &data_dir).unwrap();
    let standby = Paths::new(&PostgresSettings { data_dir, config_dir: config_dir.clone(), ..testing::settings() });
    fs::create_dir_all(config_dir.join("conf.d")).unwrap();
    fs::write(config_dir.join("conf.d/own.conf"), "ours").unwrap();
    restore_backups(&standby, source.modes, false, false);
    let restored = text(&standby.postgresql_conf);
    assert_eq!(restored.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(), ["include_dir = 'conf.d'", "include_dir empty"]);
    let included = ["a.conf", "it's", "own.conf"].map(|name| text(&config_dir.join("conf.d").join(name)));
    assert_eq!(included, ["include 'it''s'\n", "work_mem = 7MB\n", "ours"]);
    assert!(config_dir.join("empty").is_dir() && !config_dir.join("conf.d/removed.conf").exists());
}

#[test]
fn foreign_data_directory_is_found_in_nested_includes() {
    let node = node(false);
    node.write(&node.paths.base_conf, "include_if_exists 'more'\ninclude 'postgresql.base.conf'\n");
    for (line, expected) in [("data_directory='/other'\r\n", true), ("#data_directory = '/other'", false), ("data_directory_mode 1", false)]
    {
        node.write(&node.paths.config_dir.join("more"), line);
        assert_eq!(names_other_data(&node.paths, b"include 'postgresql.base.conf'"), expected, "{line}");
    }
}
