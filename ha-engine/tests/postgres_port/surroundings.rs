//! What a cluster has outside its data directory, and what operators put into its configuration by themselves.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dcs_core::model::Timeline;
use ha_engine::Cancel;
use ha_engine::ports::{Postgres, StartOutcome, StopMode};
use ha_engine::settings::ReplicaMethod;
use serde_json::json;

use crate::lab::{Lab, Node, shell, stop_request};

fn parameter(node: &mut ha_engine::settings::EffectiveSettings, name: &str, value: &str) {
    node.postgresql.parameters.insert(name.to_owned(), value.to_owned());
}

/// What the node's only tablespace link points to.
fn tablespace(node: &Node) -> PathBuf {
    let mut links = fs::read_dir(node.data_dir().join("pg_tblspc")).expect("a directory of links");
    let link = links.next().expect("a tablespace").expect("a link");
    fs::read_link(link.path()).expect("a link")
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

/// Must hold: P10-6
async fn tablespaces_and_wal_elsewhere(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let original = lab.path().join("pg1/space");
    fs::create_dir(&original).expect("a directory");
    primary.must(&format!("CREATE TABLESPACE fast LOCATION '{}'", original.display())).await;
    primary.must("CREATE TABLE t TABLESPACE fast AS SELECT 1").await;

    // The directory for the WAL cannot be removed, only emptied: like a mount point.
    let (space, mount) = (lab.path().join("pg2-space"), lab.path().join("pg2-mount"));
    let wal = mount.join("wal");
    fs::create_dir_all(&wal).expect("a directory");
    fs::set_permissions(&mount, Permissions::from_mode(0o555)).expect("it is ours");
    let mut settings = lab.settings("pg2");
    let mapping = format!("{}={}", original.display(), space.display());
    settings.postgresql.create_replica_methods = vec![ReplicaMethod::BaseBackup(json!([{"tablespace-mapping": mapping}, {"waldir": wal}]))];
    let standby = lab.node_with(settings);
    for _copy in 0..2 {
        standby.clone_from(&primary).await;
        assert_eq!((tablespace(&standby), fs::read_link(standby.data_dir().join("pg_wal")).expect("a link")), (space.clone(), wal.clone()));
        assert!(!space.join("of the former copy").exists());
        standby.follow(&primary).await;
        standby.eventually_streams().await;
        standby.eventually_has("SELECT count(*) FROM t", "1").await;
        standby.postgres.stop(stop_request(StopMode::Fast), None).await;
        fs::write(space.join("of the former copy"), "").expect("a file");
    }
    standby.postgres.remove_data_directory().await.expect("everything can be removed");
    assert!(!standby.data_dir().exists() && !space.exists() && is_empty(&wal));
    assert!(original.exists(), "that of another node");
    fs::set_permissions(&mount, Permissions::from_mode(0o755)).expect("it is ours");
}

/// An included file instead of what `initdb` made, and settings for recovery.
/// Must hold: C5
async fn the_operators_files(lab: Lab) {
    let conf = lab.path().join("custom.conf");
    // What `initdb` had set is gone with its file: before 14 passwords were not made for SCRAM by default.
    fs::write(&conf, "work_mem = '7MB'\nmaintenance_work_mem = '9MB'\npassword_encryption = 'scram-sha-256'\n").expect("a file");
    let mut settings = lab.settings("pg1");
    settings.postgresql.custom_conf = Some(conf.display().to_string());
    parameter(&mut settings, "maintenance_work_mem", "11MB");
    let primary = lab.node_with(settings);
    primary.bootstrap().await;
    assert_eq!((primary.must("SHOW work_mem").await, primary.must("SHOW maintenance_work_mem").await), ("7MB".into(), "11MB".into()));
    assert!(primary.file("postgresql.conf").contains(&format!("include '{}'\n", conf.display())));
    assert!(!primary.data_dir().join("postgresql.base.conf").exists());

    let mut settings = lab.settings("pg2");
    let recovery = [("restore_command", "false"), ("archive_cleanup_command", "true"), ("recovery_target_name", "nowhere")];
    settings.postgresql.recovery_conf.extend(recovery.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let standby = lab.node_with(settings);
    standby.clone_from(&primary).await;
    standby.follow(&primary).await;
    standby.eventually_streams().await;
    let shown = [standby.must("SHOW restore_command").await, standby.must("SHOW archive_cleanup_command").await];
    assert_eq!(shown, ["false", "true"]);
    assert_eq!(standby.must("SHOW recovery_target_name").await, "", "a standby has no target");
}

/// Must hold: P7-5
async fn before_every_stop(lab: Lab) {
    let calls = lab.path().join("calls");
    let mut settings = lab.settings("pg1");
    // It still runs, and takes queries.
    let pid_file = settings.postgresql.data_dir.join("postmaster.pid");
    let script = format!("sed -n '8s/ *$//p' {} >> {}", pid_file.display(), calls.display());
    settings.postgresql.before_stop = Some(shell(&script));
    let node = lab.node_with(settings);
    node.bootstrap().await;
    assert_eq!(node.postgres.restart(Duration::from_secs(30), &Cancel::never()).await, StartOutcome::Running);
    assert_eq!(fs::read_to_string(&calls).expect("it was called"), "ready\n");
    node.postgres.stop(stop_request(StopMode::Fast), None).await;
    assert_eq!(fs::read_to_string(&calls).expect("it was called"), "ready\nready\n");
    node.postgres.stop(stop_request(StopMode::Fast), None).await;
    assert_eq!(fs::read_to_string(&calls).expect("it was called"), "ready\nready\n", "nothing ran any more");
}

/// As Patroni leaves it behind when a replica that pgBackRest has restored is promoted.
async fn a_leftover_signal(lab: Lab) {
    let primary = lab.primary("pg1").await;
    fs::write(primary.data_dir().join("recovery.signal"), "").expect("a file");
    assert_eq!(primary.postgres.restart(Duration::from_secs(30), &Cancel::never()).await, StartOutcome::Running);
    assert_eq!(primary.primary_timeline().await, Timeline(1));
}

crate::lab_tests! {
    tablespaces_and_wal_elsewhere_are_copied_to_their_places_and_removed_with_the_rest => tablespaces_and_wal_elsewhere;
    the_operators_files_and_recovery_settings_are_in_force => the_operators_files;
    before_stop_is_called_before_every_stop_of_a_running_server => before_every_stop;
    a_restarted_primary_does_not_recover_again => a_leftover_signal;
}
