//! Bootstrap and cloning, with built-in and custom methods.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::model::{Role, ServerState};
use ha_engine::decide::observation::DataDir;
use ha_engine::ports::postgres::*;
use ha_engine::ports::{CloneSource, StartOutcome, StopMode, StopOutcome};
use ha_engine::settings::{BootstrapMethod, BootstrapSettings, BootstrapUser, Credentials, ReplicaMethod};
use ha_engine::{Cancel, CancelSource};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::lab::{Lab, Node, WAIT_TIMEOUT, bootstrap, eventually, shell, soon, stop_request};
use crate::timeouts::with_fake_program;

fn method(name: &str, script: &str) -> ReplicaMethod {
    ReplicaMethod::Custom {
        name: name.to_owned(),
        command: shell(script),
        no_params: false,
        no_leader: false,
        keep_data: false,
        parameters: vec![("foo".to_owned(), json!("bar"))],
    }
}

fn source(node: &Node, methods: Vec<ReplicaMethod>) -> CloneSource {
    CloneSource { node: Some(node.upstream()), methods, fast_checkpoint: true }
}

/// Must hold: P16-1, P9-5
async fn bootstrap_with_statement_logging(lab: Lab) {
    let mut settings = lab.settings("pg1");
    settings.postgresql.parameters.extend([
        ("log_statement".to_owned(), "all".to_owned()),
        ("logging_collector".to_owned(), "on".to_owned()),
        ("log_directory".to_owned(), lab.path().join("log").display().to_string()),
    ]);
    let node = lab.node_with(settings);
    node.bootstrap().await;
    let roles = "SELECT string_agg(format('%s:%s:%s:%s', rolname, rolsuper, rolreplication, rolcanlogin), ' ' ORDER BY rolname) \
                 FROM pg_roles WHERE rolname !~ '^pg_'";
    assert_eq!(node.query(roles).await, "postgres:t:t:t replicator:f:t:t rewinder:f:f:t");
    let grants = "SELECT count(*) FROM pg_proc WHERE proname IN ('pg_ls_dir', 'pg_stat_file', 'pg_read_binary_file') \
                  AND has_function_privilege('rewinder', oid, 'EXECUTE')";
    assert_eq!(node.query(grants).await, "4");
    let reserved = BootstrapUser { credentials: Credentials::new("pg_reserved", "refused-secret"), attributes: Vec::new() };
    let config = BootstrapSettings { users: vec![reserved], ..bootstrap() };
    let error = node.postgres.post_bootstrap(&config, &Cancel::never()).await.expect_err("PostgreSQL reserves the pg_ prefix");
    assert!(!dcs_core::chain(&error).contains("refused-secret"), "{error}");
    // The logging collector writes asynchronously. Once this statement is in the log, all earlier ones are too.
    node.query("SELECT 'the last statement'").await;
    let text = eventually("everything is logged", async || {
        let logs = std::fs::read_dir(lab.path().join("log")).expect("a log directory");
        let text: String = logs.flatten().map(|entry| std::fs::read_to_string(entry.path()).unwrap_or_default()).collect();
        if text.contains("the last statement") { Ok(text) } else { Err(text) }
    })
    .await;
    assert!(text.contains("SET log_statement"), "statements are logged: {text}");
    assert!(text.contains("pg_reserved"), "errors are logged: {text}");
    for secret in ["super-secret", "rewind-pass", "rep:pa", "refused-secret"] {
        assert!(!text.contains(secret), "`{secret}` appears in the log: {text}");
    }
}

/// Creates the users of `bootstrap.users`, as found in configuration files for Patroni 3.
async fn legacy_bootstrap_users(lab: Lab) {
    let user = |name: &str, attributes: &[&str]| BootstrapUser {
        credentials: Credentials::new(name, "app-secret"),
        attributes: attributes.iter().map(|attribute| (*attribute).to_owned()).collect(),
    };
    let users = vec![user("admin", &["createrole", "createdb"]), user("readers", &["nologin"]), user("replicator", &["superuser"])];
    let node = lab.node("pg1");
    let config = BootstrapSettings { users, ..bootstrap() };
    node.postgres.bootstrap(&config, &Cancel::never()).await.expect("a new cluster");
    node.postgres.set_role(Role::Primary);
    node.postgres.post_bootstrap(&config, &Cancel::never()).await.expect("the users are created");
    let roles = "SELECT string_agg(format('%s:%s:%s:%s:%s', rolname, rolsuper, rolcreaterole, rolcreatedb, rolcanlogin), ' ' ORDER BY rolname) \
                 FROM pg_roles WHERE rolname IN ('admin', 'readers', 'replicator')";
    assert_eq!(node.query(roles).await, "admin:f:t:t:t readers:f:f:f:f replicator:f:f:f:t");
}

/// Must hold: P9-3, P9-4, G3
async fn post_bootstrap_script(lab: Lab) {
    let seen = lab.path().join("seen");
    let script = format!(
        "echo $# \"$1\" > {0}; cat $PGPASSFILE >> {0}; echo $PGOPTIONS >> {0}; psql -XAtc 'SELECT 1' \"$1\" >> {0}",
        seen.display()
    );
    let node = lab.node("pg1");
    let config = BootstrapSettings { post_bootstrap: Some(shell(&script)), ..bootstrap() };
    for claimed in [false, true] {
        node.postgres.note_bootstrap(claimed).await;
        assert_eq!(node.observe().await.unfinished, claimed, "a new agent must know whether this node has claimed the bootstrap");
    }
    node.postgres.bootstrap(&config, &Cancel::never()).await.expect("a new cluster");
    assert!(node.observe().await.unfinished, "a new agent must know that the users are still missing");
    node.postgres.set_role(Role::Primary);
    node.postgres.post_bootstrap(&config, &Cancel::never()).await.expect("the users are created");
    assert!(!node.observe().await.unfinished);
    let expected = format!(
        "1 dbname=postgres user=postgres host=localhost port={0}\nlocalhost:{0}:*:postgres:super-secret\n\
         -c synchronous_commit=local -c statement_timeout=0\n1\n",
        node.port
    );
    assert_eq!(std::fs::read_to_string(&seen).expect("the script has run"), expected);

    let failing = BootstrapSettings { post_bootstrap: Some(shell("exit 1")), ..bootstrap() };
    let error = node.postgres.post_bootstrap(&failing, &Cancel::never()).await.expect_err("the script fails");
    assert!(error.to_string().contains("returned non-zero code 1"), "{error}");
    assert!(node.postgres.move_data_directory_aside().await.is_err(), "refused while the server runs");
    node.postgres.stop(stop_request(StopMode::Immediate), None).await;
    node.postgres.move_data_directory_aside().await.expect("the data directory is renamed");
    assert!(node.data_dir().with_extension("failed").is_dir() && !node.data_dir().exists());
}

async fn failing_initdb(lab: Lab) {
    let node = lab.node("pg1");
    let config = BootstrapSettings { initdb: json!([{"encoding": "NONSENSE"}]), ..bootstrap() };
    assert!(node.postgres.bootstrap(&config, &Cancel::never()).await.is_err());
    assert_eq!(node.postgres.local().state, ServerState::InitdbFailed);
    let config = BootstrapSettings { initdb: json!(["pwfile"]), ..bootstrap() };
    let error = node.postgres.bootstrap(&config, &Cancel::never()).await.expect_err("the option is forbidden");
    assert_eq!(error.to_string(), "pwfile option for initdb is not allowed");
}

fn custom(script: String, recovery_conf: Option<BTreeMap<String, String>>) -> BootstrapSettings {
    BootstrapSettings {
        method: BootstrapMethod::Custom {
            name: "restore".to_owned(),
            command: shell(&script),
            no_params: false,
            keep_existing_recovery_conf: false,
            recovery_conf,
            parameters: vec![("extra".to_owned(), "1".to_owned())],
        },
        ..BootstrapSettings::default()
    }
}

/// Must hold: P9-6, P9-7
async fn custom_bootstrap(lab: Lab) {
    // A cluster with different passwords is restored from a file copy, and recovers to the end of its WAL.
    let origin = lab.primary("origin").await;
    origin.query("CREATE TABLE t AS SELECT 1; ALTER ROLE postgres PASSWORD 'unknown'").await;
    let data = origin.data_dir();
    origin.postgres.stop(stop_request(StopMode::Fast), None).await;
    let archive = lab.path().join("archive");
    std::fs::create_dir(&archive).expect("a directory");
    let node = lab.node("pg1");
    let seen = lab.path().join("seen");
    let script = format!("echo $* > {}; cp -a {} {}", seen.display(), data.display(), node.data_dir().display());
    let recovery = BTreeMap::from([
        ("restore_command".to_owned(), format!("cp {}/%f %p", archive.display())),
        ("recovery_target_action".to_owned(), "promote".to_owned()),
    ]);
    let config = custom(script, Some(recovery));
    node.postgres.bootstrap(&config, &Cancel::never()).await.expect("a restored cluster");
    assert_eq!(
        std::fs::read_to_string(&seen).expect("the script has run"),
        format!("--scope=batman --datadir={} --extra=1\n", node.data_dir().display())
    );
    eventually("the end of recovery", async || match node.observe().await.monitor {
        ha_engine::decide::observation::Monitor::Primary(_) => Ok(()),
        other => Err(format!("{other:?} {}", node.postgres.local().state)),
    })
    .await;
    node.postgres.set_role(Role::Primary);
    node.postgres.post_bootstrap(&config, &Cancel::never()).await.expect("the users are created");
    assert_eq!(node.query("SELECT count(*) FROM t").await, "1", "the configured password works over TCP");
    assert!(!node.data_dir().join("recovery.signal").exists());
    let conf = node.file("postgresql.conf");
    assert!(conf.contains("hot_standby = 'on'") && !conf.contains("recovery_target_action"), "{conf}");
    assert!(!node.file("pg_hba.conf").contains("trust"), "the temporary trust rules are removed");
    assert!(node.postgres.local().pending_restart.is_empty());
}

/// Must hold: P10-1, P10-2, P10-4
async fn custom_clone(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let node = lab.node("pg2");
    let seen = lab.path().join("seen");
    let failing = method("first", &format!("mkdir {}; echo x > {0}/x; exit 3", node.data_dir().display()));
    let copying = format!(
        "echo \"$@\" > {0}; for a in \"$@\"; do case \"$a\" in --connstring=*) c=${{a#--connstring=}};; --datadir=*) d=${{a#--datadir=}};; esac; done; \
         test ! -e $d/x && {1}/pg_basebackup -D $d -X stream --checkpoint=fast -d \"$c\"",
        seen.display(),
        node.settings.postgresql.bin_dir.display()
    );
    let source = source(&primary, vec![failing, method("second", &copying)]);
    node.postgres.as_ref().clone_from(&source, &Cancel::never()).await.expect("the second method works");
    let arguments = std::fs::read_to_string(&seen).expect("the script has run");
    assert_eq!(
        arguments,
        format!(
            "--foo=bar --scope=batman --role=replica --datadir={} --connstring=dbname=postgres user=replicator host=127.0.0.1 port={}\n",
            node.data_dir().display(),
            primary.port
        )
    );
    node.follow(&primary).await;
    node.eventually_catches_up_with(&primary).await;

    // Without a source, only methods that need none are tried.
    let without_source = CloneSource { node: None, ..source };
    node.postgres.stop(stop_request(StopMode::Fast), None).await;
    assert!(node.postgres.as_ref().clone_from(&without_source, &Cancel::never()).await.is_err());
    assert!(node.data_dir().is_dir(), "nothing was touched");
}

async fn clone_over_only_copy(lab: Lab) {
    let primary = lab.primary("pg1").await;
    primary.postgres.stop(stop_request(StopMode::Fast), None).await;
    let mut node = lab.node("pg2");
    let methods = source(&primary, vec![ReplicaMethod::BaseBackup(json!([])), method("script", "exit 1")]);

    // A volume with another cluster is mounted during the base backup.
    let program = lab.path().join("pg_basebackup");
    std::fs::write(&program, format!("#!/bin/sh\ncp -a {} {}\nexit 1\n", primary.data_dir().display(), node.data_dir().display()))
        .expect("a script");
    std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("the script is made executable");
    node.reconfigure(|settings| drop(settings.postgresql.bin_name.0.insert("pg_basebackup".to_owned(), program.display().to_string())))
        .await;
    let error = node.postgres.as_ref().clone_from(&methods, &Cancel::never()).await.expect_err("the base backup fails");
    assert!(error.to_string().ends_with("was kept") && node.data_dir().join("global/pg_control").is_file(), "{error}");

    // The source is down, so these data may be the only copy.
    let error = node.postgres.as_ref().clone_from(&methods, &Cancel::never()).await.expect_err("there is no source");
    assert!(error.to_string().ends_with("script: the source does not accept connections"), "{error}");
    assert!(node.data_dir().join("global/pg_control").is_file());
}

/// Must hold: P10-3
async fn base_backups_with_options(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let node = lab.node("pg2");
    let options = json!(["verbose", {"max-rate": "100M"}, {"checkpoint": "fast"}, {"format": "t"}]);
    let plain = CloneSource { fast_checkpoint: false, ..source(&primary, vec![ReplicaMethod::BaseBackup(options)]) };
    node.postgres.as_ref().clone_from(&plain, &Cancel::never()).await.expect("the clone succeeds");
    assert_eq!(node.postgres.local().state, ServerState::Stopped);
    assert!(node.data_dir().join("backup_label").exists());
    // Simulate a machine crash during the clone: the control file is written last.
    let (control, moved) = (node.data_dir().join("global/pg_control"), lab.path().join("pg_control"));
    std::fs::rename(&control, &moved).expect("the control file exists");
    assert_eq!(node.observe().await.data_dir, DataDir::HalfCopy);
    std::fs::rename(&moved, &control).expect("the control file is moved back");
    assert_eq!(node.observe().await.data_dir, DataDir::Present { recovery_file: false, backup_label: true, half_rewound: false });
    // Without a source, the existing data may be the last copy and is kept.
    primary.postgres.stop(stop_request(StopMode::Fast), None).await;
    assert!(node.postgres.as_ref().clone_from(&plain, &Cancel::never()).await.is_err());
    assert!(node.data_dir().join("backup_label").exists());
    // Without existing data there are two attempts, and they leave nothing behind.
    node.postgres.remove_data_directory().await.expect("the data directory is removed");
    assert!(node.postgres.as_ref().clone_from(&plain, &Cancel::never()).await.is_err());
    assert!(!node.data_dir().exists());
    assert_eq!(node.postgres.local().role, Role::Uninitialized);
}

/// In maintenance mode an operator may restart a clone that no agent has started yet. It must not come up as a second primary.
async fn restart_of_fresh_clone(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let copy = lab.node("pg2");
    // The first node of a standby cluster also claims the bootstrap before it clones.
    copy.postgres.note_bootstrap(true).await;
    copy.clone_from(&primary).await;
    let next = lab.node_with(copy.settings.clone());
    next.postgres.adopt(soon()).await;
    assert_eq!(next.postgres.restart(true, WAIT_TIMEOUT, &Cancel::never()).await, StartOutcome::Running);
    next.standby_monitor().await;
    assert_eq!(next.postgres.local().role, Role::Replica);
    assert!(!copy.data_dir().with_extension("unfinished").exists(), "a clone that was started is complete");
}

/// Must hold: P10-5, case 99
async fn cancelled_clone(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let node = lab.node("pg2");
    let slow = json!([{"max-rate": "32k"}, {"checkpoint": "fast"}]);
    let source = source(&primary, vec![ReplicaMethod::BaseBackup(slow), ReplicaMethod::BaseBackup(Value::Null)]);
    let cancel = CancelSource::new();
    let (postgres, token) = (std::sync::Arc::clone(&node.postgres), cancel.token());
    let copy = tokio::spawn(async move { postgres.as_ref().clone_from(&source, &token).await });
    eventually("a running base backup", async || {
        let running = primary.query("SELECT count(*) FROM pg_stat_progress_basebackup").await;
        if running == "1" { Ok(()) } else { Err(running) }
    })
    .await;
    let begin = Instant::now();
    cancel.cancel();
    assert!(copy.await.expect("no panic").is_err());
    assert!(begin.elapsed() < Duration::from_secs(9), "the clone ends promptly when cancelled: {:?}", begin.elapsed());
    assert_eq!(node.postgres.local().state, ServerState::Stopped);
    let left = std::fs::read_dir(node.data_dir()).map_or(0, Iterator::count);
    assert_eq!(left, 0, "a partial clone is removed");
    let marker = format!("--pgdata={}", node.data_dir().display());
    for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
        let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&line).contains(&marker), "pg_basebackup still runs");
    }
}

async fn data_directory_removal(lab: Lab) {
    let node = lab.primary("pg1").await;
    assert!(node.postgres.remove_data_directory().await.is_err(), "refused while the server runs");
    assert!(matches!(node.postgres.stop(stop_request(StopMode::Fast), None).await, StopOutcome::Stopped(_)));
    node.postgres.remove_data_directory().await.expect("the data directory is removed");
    let seen = node.observe().await;
    assert!(!node.data_dir().exists() && seen.system_id.is_none() && seen.major_version.is_none(), "{seen:?}");
    assert!(node.postgres.control_data(soon()).await.is_err());
    node.bootstrap().await;
    node.primary_timeline().await;
}

/// `pg_controldata` would fail, and a healthy first start would log an error.
async fn slow_bootstrap(lab: Lab) {
    for (name, is_custom) in [("initdb", false), ("custom", true)] {
        let mut node = lab.node(&format!("by_{name}"));
        let (data, called) = (node.data_dir(), lab.path().join("called"));
        let slow = format!("mkdir -p {0}; echo 15 > {0}/version; mv {0}/version {0}/PG_VERSION; exec sleep 600", data.display());
        node.settings = with_fake_program(&lab, &node, "initdb", &slow);
        let node = lab.node_with(with_fake_program(&lab, &node, "pg_controldata", &format!("touch {}; exit 1", called.display())));
        let (config, source) = (if is_custom { custom(slow, None) } else { bootstrap() }, CancelSource::new());
        let observe = async {
            eventually("PG_VERSION exists", async || data.join("PG_VERSION").metadata().map_err(|error| error.to_string())).await;
            node.observe().await;
            assert!(!node.postgres.can_rewind().await && node.postgres.control_data(soon()).await.is_err());
            source.cancel();
        };
        let cancel = source.token();
        assert!(tokio::join!(node.postgres.bootstrap(&config, &cancel), observe).0.is_err());
        assert!(!called.exists(), "pg_controldata ran during the {name} bootstrap");
    }
}

/// The first path cannot be written, and the second is in the directory that a clone empties.
async fn clone_without_a_password_file(lab: Lab) {
    let primary = lab.primary("pg1").await;
    for (name, pgpass) in [("pg2", "/dev/null/pgpass"), ("pg3", "pgpass")] {
        let mut settings = lab.settings(name);
        settings.postgresql.pgpass = settings.postgresql.data_dir.join(pgpass);
        let node = lab.node_with(settings);
        node.clone_from(&primary).await;
        assert_eq!(node.file("PG_VERSION"), primary.file("PG_VERSION"), "{pgpass}");
    }
}

async fn clone_with_all_slots_in_use(lab: Lab) {
    let primary = lab.primary("pg1").await;
    primary.query("SELECT pg_create_physical_replication_slot('pg2', true)").await;
    let fill = "SELECT count(pg_create_physical_replication_slot('other' || n)) \
                FROM generate_series(2, current_setting('max_replication_slots')::int) n";
    primary.query(fill).await;
    // Only `pg2` has a slot of its own.
    for name in ["pg2", "pg3"] {
        let node = lab.node(name);
        node.clone_from(&primary).await;
        assert_eq!(node.file("PG_VERSION"), primary.file("PG_VERSION"));
    }
}

async fn failed_clone_with_member_slot(lab: Lab) {
    const POSITION: &str = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'pg2'";
    let primary = lab.primary("pg1").await;
    let node = lab.node("pg2");
    node.clone_from(&primary).await;
    primary.query("SELECT pg_create_physical_replication_slot('pg2', true)").await;
    let first = primary.query(POSITION).await;
    primary.query("SELECT pg_switch_wal()").await;
    primary.query("CHECKPOINT").await;

    let keeping = ReplicaMethod::Custom {
        name: "delta".to_owned(),
        command: shell("exit 1"),
        no_params: true,
        no_leader: false,
        keep_data: true,
        parameters: Vec::new(),
    };
    assert!(node.postgres.as_ref().clone_from(&source(&primary, vec![keeping]), &Cancel::never()).await.is_err());
    assert_eq!(primary.query(POSITION).await, first, "the data were kept, and need their WAL");

    assert!(node.postgres.as_ref().clone_from(&source(&primary, vec![method("script", "exit 1")]), &Cancel::never()).await.is_err());
    assert_eq!(primary.query(POSITION).await, primary.query("SELECT redo_lsn FROM pg_control_checkpoint()").await);
}

crate::lab_tests! {
    clone_needs_no_free_slot => clone_with_all_slots_in_use;
    failed_clone_advances_slot_only_if_no_data_remain => failed_clone_with_member_slot;
    clone_logs_in_without_a_usable_password_file => clone_without_a_password_file;
    control_file_is_not_read_during_bootstrap => slow_bootstrap;
    users_are_created_without_logging_passwords => bootstrap_with_statement_logging;
    patroni_3_bootstrap_users_are_created => legacy_bootstrap_users;
    post_bootstrap_gets_connection_string_and_password_file => post_bootstrap_script;
    failed_initdb_is_reported => failing_initdb;
    custom_bootstrap_method_restores_cluster => custom_bootstrap;
    custom_replica_methods_are_tried_in_order => custom_clone;
    clone_keeps_data_that_may_be_the_only_copy => clone_over_only_copy;
    base_backup_takes_options_and_cleans_up_on_failure => base_backups_with_options;
    never_started_clone_restarts_as_standby => restart_of_fresh_clone;
    cancelled_clone_leaves_no_process => cancelled_clone;
    data_directory_of_running_server_is_not_removed => data_directory_removal;
}
