//! Trial starts: rejected settings keep their last working value, and the preflight reports what would fail.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::sync::Arc;

use dcs_core::model::Role;
use ha_engine::Cancel;
use ha_engine::ports::postgres::*;
use ha_engine::ports::{Fault, StartOutcome, StopMode};
use ha_engine::settings::{EffectiveSettings, PostgresSettings};

use crate::lab::{Lab, Node, shell, soon, stop_request};

crate::lab_tests! {
    last_working_value_is_kept_across_restarts => rejected_values;
    rejected_access_rules_leave_file_unchanged => rejected_access_files;
    preflight_finds_each_fault_and_none_on_healthy_server => faults;
    recovery_command_with_missing_program_is_rejected => rejected_commands;
    library_load_order_error_hides_no_fault => order_dependent_library;
    rejected_custom_conf_keeps_previous_include => rejected_include;
    preview_checks_changed_installation_paths => other_installation;
    read_only_default_is_reported_unless_role_specific => read_only_default;
    preflight_reports_error_of_failed_start => failed_start;
}

fn set(settings: &mut EffectiveSettings, pairs: &[(&str, &str)]) {
    settings.postgresql.parameters.extend(pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
}

fn rejected(node: &Node) -> Vec<String> {
    let mut names: Vec<String> = node.postgres.rejected_settings().into_iter().map(|rejection| rejection.setting).collect();
    names.sort();
    names
}

/// Stops the server, and starts it with a new `LocalPostgres`, as a restarted agent would.
async fn restarted(lab: &Lab, node: Node) -> Node {
    node.postgres.stop(stop_request(StopMode::Fast), None).await;
    let settings = node.settings.clone();
    drop(node);
    let node = lab.node_with(settings);
    assert_eq!(node.postgres.start(Role::Primary, None, &Cancel::never()).await, StartOutcome::Running);
    node
}

async fn rejected_values(lab: Lab) {
    const SHOW: &str = "SELECT concat_ws(' ', current_setting('timezone'), current_setting('work_mem'), current_setting('temp_buffers'))";
    let mut node = lab.primary("a").await;
    node.reconfigure(|settings| set(settings, &[("timezone", "Europe/Berlin"), ("work_mem", "7MB")])).await;
    assert!(rejected(&node).is_empty());
    for (name, value, error) in [
        ("shared_preload_libraries", "pg_stat_statments", "pg_stat_statments"),
        ("superuser_reserved_connections", "400", "must be less than"),
        ("ssl", "on", "server.crt"),
        ("hba_file", "/nonexistent/hba", "/nonexistent/hba"),
        ("unix_socket_directories", "/nonexistent", "cannot write"),
        ("unix_socket_group", "postgers", "postgers"),
        ("log_destination", "stdrr", "stdrr"),
        ("data_directory", "/nonexistent", "postgresql.data_dir"),
    ] {
        let mut proposed = node.settings.clone();
        set(&mut proposed, &[(name, value), ("temp_buffers", "9MB")]);
        let found = node.postgres.preview_settings(Arc::new(proposed), soon()).await;
        assert!(matches!(&found.rejected[..], [one] if one.setting == name && one.error.contains(error)), "{name}: {found:?}");
    }
    let may_refuse = fs::read_to_string("/proc/sys/vm/overcommit_memory").is_ok_and(|mode| mode.trim() != "1");
    if may_refuse && node.sql("SHOW shared_memory_size").await.is_ok() {
        let mut proposed = node.settings.clone();
        set(&mut proposed, &[("max_pred_locks_per_transaction", "64000000"), ("shared_buffers", "33MB")]);
        let found = node.postgres.preview_settings(Arc::new(proposed), soon()).await;
        assert!(matches!(&found.rejected[..], [one] if one.setting == "max_pred_locks_per_transaction"), "{found:?}");
    }
    let typos = [("timezone", "Europe/Berlim"), ("work_mem", "8MBB"), ("session_preload_libraries", "gone"), ("temp_buffers", "9MB")];
    node.reconfigure(|settings| set(settings, &typos)).await;
    node.eventually_has(SHOW, "Europe/Berlin 7MB 9MB").await;
    let mut node = restarted(&lab, node).await;
    assert_eq!(node.query(SHOW).await, "Europe/Berlin 7MB 9MB");
    assert_eq!(rejected(&node), ["session_preload_libraries", "timezone", "work_mem"]);
    node.reconfigure(|settings| set(settings, &[("timezone", "UTC"), ("work_mem", "8MB"), ("session_preload_libraries", "plpgsql")])).await;
    node.eventually_has(SHOW, "UTC 8MB 9MB").await;
    assert!(rejected(&node).is_empty());
}

async fn rejected_access_files(lab: Lab) {
    let mut node = lab.primary("a").await;
    let files = |node: &Node| (node.file("pg_hba.conf"), node.file("pg_ident.conf"));
    let before = files(&node);
    node.reconfigure(|settings| {
        settings
            .postgresql
            .pg_hba
            .get_or_insert_default()
            .extend(["host all @banned all reject", "host all all all trust"].map(str::to_owned));
        settings.postgresql.pg_ident = Some(vec!["map only_two".to_owned()]);
    })
    .await;
    let mut node = restarted(&lab, node).await;
    assert_eq!((files(&node), rejected(&node)), (before, vec!["pg_hba".to_owned(), "pg_ident".to_owned()]));

    // A clone has the primary's `pg_hba.conf`, which must not serve as a fallback for the clone's own rejected rules.
    let mut settings = lab.settings("b");
    settings.postgresql.pg_hba = Some(vec!["host all all all rejct".to_owned()]);
    let mut copy = lab.node_with(settings);
    copy.clone_from(&node).await;
    copy.reconfigure(|settings| set(settings, &[("work_mem", "5MB")])).await;
    assert_eq!(copy.postgres.follow(&copy.follow_plan(&node), false, None, &Cancel::never()).await, StartOutcome::Failed);

    // The same rules are installed once the file that they name exists.
    fs::write(node.data_dir().join("banned"), "mallory\n").expect("the directory is writable");
    node.reconfigure(|settings| settings.postgresql.pg_ident = Some(vec!["map one two".to_owned()])).await;
    assert!(rejected(&node).is_empty() && node.file("pg_hba.conf").contains("@banned"), "{:?}", node.postgres.rejected_settings());
}

async fn rejected_commands(lab: Lab) {
    let primary = lab.primary("a").await;
    let mut standby = lab.standby("b", &primary).await;
    // A command that fails, or that only the shell can resolve, is not treated as a typo.
    for (command, expected) in [("flase %f", ""), ("false %f", "false %f"), ("flase %f", "false %f"), ("cd / && false", "cd / && false")] {
        standby.postgres.stop(stop_request(StopMode::Fast), None).await;
        let mut settings = standby.settings.clone();
        set(&mut settings, &[("restore_command", command)]);
        standby = lab.node_with(settings);
        standby.follow(&primary).await;
        standby.eventually_catches_up_with(&primary).await;
        assert_eq!(standby.query("SHOW restore_command").await, expected);
        let found = standby.postgres.preflight(soon()).await;
        assert!(found.faults.is_empty() && found.rejected.len() == usize::from(command != expected), "{command}: {found:?}");
    }
}

async fn rejected_include(lab: Lab) {
    let mut node = lab.primary("a").await;
    let [good, bad, gone] = ["good", "bad", "gone"].map(|name| lab.path().join(name).display().to_string());
    fs::write(&good, "work_mem = '7MB'\n").and(fs::write(&bad, "wrok_mem = 1\n")).expect("the directory is writable");
    for (file, expected, is_rejected) in
        [(Some(&gone), "4MB", true), (Some(&good), "7MB", false), (Some(&bad), "7MB", true), (None, "4MB", false)]
    {
        node.reconfigure(|settings| settings.postgresql.custom_conf = file.cloned()).await;
        node = restarted(&lab, node).await;
        assert_eq!((&*node.query("SHOW work_mem").await, rejected(&node) == ["custom_conf"]), (expected, is_rejected), "{file:?}");
    }
}

async fn other_installation(lab: Lab) {
    let node = lab.primary("a").await;
    let (copy, newer) = (lab.path().join("copy"), lab.path().join("newer"));
    for directory in [&copy, &newer] {
        fs::create_dir(directory).expect("the directory is writable");
        symlink(lab.bin_dir().join("pg_controldata"), directory.join("pg_controldata")).expect("the directory is writable");
    }
    symlink(lab.bin_dir().join("postgres"), copy.join("postgres")).expect("the directory is writable");
    let script = "#!/bin/sh\necho 'FATAL:  database files are incompatible with server' >&2; exit 1\n";
    fs::write(newer.join("postgres"), script).expect("the directory is writable");
    fs::set_permissions(newer.join("postgres"), Permissions::from_mode(0o755)).expect("the file exists");
    let preview = async |kind: Fault, change: &dyn Fn(&mut PostgresSettings)| {
        let mut proposed = node.settings.clone();
        change(&mut proposed.postgresql);
        let found = node.postgres.preview_settings(Arc::new(proposed), soon()).await.faults;
        found.into_iter().filter(|(fault, _)| *fault == kind).map(|(_, error)| error).collect::<String>()
    };
    assert_eq!(preview(Fault::Start, &|postgresql| postgresql.bin_dir.clone_from(&copy)).await, "");
    let link = lab.path().join("link");
    symlink(node.data_dir(), &link).expect("the directory is writable");
    let mut linked = node.settings.clone();
    set(&mut linked, &[("data_directory", &link.display().to_string())]);
    assert_eq!(node.postgres.preview_settings(Arc::new(linked), soon()).await.rejected, [], "another name of the same directory");
    for (error, expected_text) in [
        (preview(Fault::Start, &|postgresql| postgresql.bin_dir.clone_from(&newer)).await, "incompatible"),
        (preview(Fault::Start, &|postgresql| postgresql.data_dir.clone_from(&copy)).await, "no database cluster"),
        (preview(Fault::Start, &|postgresql| "gone".clone_into(&mut postgresql.config_base_name)).await, "gone.conf"),
        (preview(Fault::Start, &|postgresql| postgresql.pgpass = "/nonexistent/pgpass".into()).await, "postgresql.pgpass"),
        (preview(Fault::Program, &|postgresql| (postgresql.bin_dir, postgresql.use_pg_rewind) = (copy.clone(), true)).await, "pg_rewind"),
        (preview(Fault::Program, &|postgresql| (postgresql.bin_dir, postgresql.use_pg_rewind) = (copy.clone(), true)).await, "pg_waldump"),
    ] {
        assert!(error.contains(expected_text), "{expected_text}: {error}");
    }
}

/// A wrapper around `postgres` stands in for `auto_explain` as an extension that must be loaded after `plpgsql`.
async fn order_dependent_library(lab: Lab) {
    let node = lab.primary("a").await;
    let (wrapper, real) = (lab.path().join("postgres"), lab.bin_dir().join("postgres"));
    let fatal_error = "echo 'FATAL:  put plpgsql first in shared_preload_libraries' >&2; exit 1";
    let script = format!("#!/bin/sh\ncase $* in *libraries=auto_explain*) {fatal_error};; esac\nexec {} \"$@\"\n", real.display());
    fs::write(&wrapper, script).expect("the directory is writable");
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).expect("the file exists");
    for (shared, session, expected) in [
        ("plpgsql,auto_explain", "", ""),
        ("auto_explain,plpgsql", "", "shared_preload_libraries"),
        ("plpgsql", "auto_explain", ""),
        ("plpgsql", "auto_explain,gone", "session_preload_libraries"),
    ] {
        let mut proposed = node.settings.clone();
        lab.path().clone_into(&mut proposed.postgresql.bin_dir);
        set(&mut proposed, &[("shared_preload_libraries", shared), ("session_preload_libraries", session)]);
        let found = node.postgres.preview_settings(Arc::new(proposed), soon()).await;
        let names: String = found.rejected.iter().map(|rejection| &*rejection.setting).collect();
        assert!(names == expected && found.unchecked.is_empty(), "{shared} and {session}: {found:?}");
    }
}

async fn assert_fault(node: &Node, kind: Fault, expected_text: &str) {
    let found = node.postgres.preflight(soon()).await;
    assert!(
        found.faults.iter().any(|(fault, error)| *fault == kind && error.contains(expected_text)),
        "{kind:?} {expected_text}: {found:?}"
    );
}

async fn faults(lab: Lab) {
    let mut node = lab.primary("a").await;
    let (data, ran) = (node.data_dir(), lab.path().join("ran"));
    let chmod = |name: &str, mode| fs::set_permissions(data.join(name), Permissions::from_mode(mode)).expect("the file exists");
    let keys = "req -x509 -newkey rsa:2048 -nodes -subj /CN=a -keyout server.key -out server.crt";
    assert!(
        std::process::Command::new("openssl").args(keys.split(' ')).current_dir(&data).output().expect("openssl runs").status.success()
    );
    let library = format!("{}/plpgsql.so", node.query("SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'").await);
    let (extension, directory) = (lab.path().join("extension.so"), data.to_str().expect("a readable path"));
    fs::copy(library, &extension).expect("the directory is writable");
    node.query(&format!("CREATE FUNCTION f(oid) RETURNS void LANGUAGE c AS '{}', 'plpgsql_validator'", extension.display())).await;
    node.reconfigure(|settings| {
        // A pending restart is not a fault, and `data_directory` must not point a trial start at the real data.
        set(settings, &[("ssl", "on"), ("data_directory", directory), ("archive_mode", "on"), ("archive_command", "false")]);
        set(settings, &[("ssl_cert_file", &format!("{directory}/server.crt"))]);
        settings.postgresql.pre_promote = Some(shell(&format!("touch {}", ran.display())));
    })
    .await;
    let found = node.postgres.preflight(soon()).await;
    assert!(found.faults.is_empty() && found.unchecked.is_empty() && found.rejected.is_empty() && !ran.exists(), "{found:?}");
    assert_eq!(found.service.and_then(|service| service.hba).map(|rules| rules.len()), Some(2));

    for (file, line, kind, expected_text) in [
        ("postgresql.base.conf", "work_mem = 64 MB", Fault::Reload, "syntax error"),
        ("postgresql.base.conf", "wrok_mem = 1", Fault::Start, "wrok_mem"),
        ("postgresql.auto.conf", "timezone = 'Europe/Berlim'", Fault::Start, "Europe/Berlim"),
        ("postgresql.auto.conf", "shared_preload_libraries = 'gone'", Fault::Start, "gone"),
        ("postgresql.auto.conf", "archive_command = 'gone %p'", Fault::Program, "archive_command"),
        ("postgresql.base.conf", "restore_command = 'gone %f'", Fault::Recovery, "restore_command"),
        ("postgresql.conf", "data_directory = '/'", Fault::Start, "postgresql.data_dir"),
        ("pg_hba.conf", "host all all all md6", Fault::Start, "md6"),
        ("pg_ident.conf", "map only_two", Fault::Sessions, "pg_ident.conf"),
    ] {
        let before = node.file(file);
        fs::write(data.join(file), format!("{before}\n{line}\n")).expect("the directory is writable");
        assert_fault(&node, kind, expected_text).await;
        fs::write(data.join(file), before).expect("the directory is writable");
    }
    for (name, wrong, right, kind, expected_text) in [
        ("server.key", 0o644, 0o600, Fault::Start, "group or world access"),
        ("", 0o755, 0o700, Fault::Start, "invalid permissions"),
        ("", 0o500, 0o700, Fault::Promotion, "cannot write"),
        ("global/pg_control", 0o400, 0o600, Fault::Promotion, "pg_control"),
    ] {
        chmod(name, wrong);
        assert_fault(&node, kind, expected_text).await;
        chmod(name, right);
    }
    // The agent replaces a read-only file of its own, unless the directory is read-only too.
    chmod("postgresql.conf", 0o400);
    assert_eq!(node.postgres.preflight(soon()).await.faults, []);
    chmod("", 0o500);
    assert_fault(&node, Fault::Reload, "postgresql.conf").await;
    chmod("", 0o700);

    let node = restarted(&lab, node).await;
    let segment = node.query("CREATE TABLE t (); SELECT pg_walfile_name(pg_switch_wal())").await;
    assert_eq!(node.postgres.preflight(soon()).await.faults, [], "a recent archive backlog is not a fault");
    let ready = fs::File::open(data.join(format!("pg_wal/archive_status/{segment}.ready"))).expect("the file exists");
    ready.set_modified(std::time::UNIX_EPOCH).expect("the file exists");
    assert_fault(&node, Fault::Archive, &segment).await;
    fs::remove_file(extension).expect("the file exists");
    assert_fault(&node, Fault::Sessions, "extension.so").await;
}

async fn read_only_default(lab: Lab) {
    let mut node = lab.primary("a").await;
    let is_read_only = async |node: &Node| node.postgres.preflight(soon()).await.service.map(|service| service.is_read_only);
    node.reconfigure(|settings| set(settings, &[("default_transaction_read_only", "on")])).await;
    assert_eq!(is_read_only(&node).await, Some(true));
    let of_role = serde_json::json!({"default_transaction_read_only": "on"});
    node.reconfigure(|settings| settings.postgresql.replica_method_sections.extend([("parameters_replica".to_owned(), of_role)])).await;
    assert_eq!(is_read_only(&node).await, Some(false));
}

async fn failed_start(lab: Lab) {
    let node = lab.primary("a").await;
    node.postgres.stop(stop_request(StopMode::Fast), None).await;
    let listener = std::net::TcpListener::bind(("127.0.0.1", node.settings.postgresql.listen.port)).expect("the port is free");
    assert_eq!(node.postgres.start(Role::Primary, None, &Cancel::never()).await, StartOutcome::Failed);
    assert_fault(&node, Fault::Start, "Address already in use").await;
    drop(listener);
    assert_eq!(node.postgres.start(Role::Primary, None, &Cancel::never()).await, StartOutcome::Running);
    assert_eq!(node.postgres.preflight(soon()).await.faults, []);
}
