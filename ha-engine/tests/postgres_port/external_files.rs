//! Files outside the data directory, and configuration that operators add themselves.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::Timeline;
use ha_engine::Cancel;
use ha_engine::decide::slots::SlotPlan;
use ha_engine::ports::postgres::*;
use ha_engine::ports::{CloneSource, RewindOutcome, StartOutcome, StopMode};
use ha_engine::settings::ReplicaMethod;
use serde_json::json;

use crate::lab::{Lab, Node, shell, stop_request};

fn set_parameter(settings: &mut ha_engine::settings::EffectiveSettings, name: &str, value: &str) {
    settings.postgresql.parameters.insert(name.to_owned(), value.to_owned());
}

/// Returns the target of the node's only tablespace link.
fn tablespace(node: &Node) -> PathBuf {
    let mut links = fs::read_dir(node.data_dir().join("pg_tblspc")).expect("a directory of links");
    let link = links.next().expect("a tablespace").expect("a link");
    fs::read_link(link.path()).expect("a link")
}

fn version_directory(tablespace: &Path) -> PathBuf {
    let mut entries = fs::read_dir(tablespace).expect("a tablespace").map(|entry| entry.expect("an entry").path());
    entries.find(|path| path.to_string_lossy().contains("/PG_")).expect("the cluster's directory")
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

/// Must hold: P10-6
async fn tablespaces_and_wal_elsewhere(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let original = lab.path().join("pg1/space");
    fs::create_dir(&original).expect("a directory");
    primary.query(&format!("CREATE TABLESPACE fast LOCATION '{}'", original.display())).await;
    primary.query("CREATE TABLE t TABLESPACE fast AS SELECT 1").await;

    // Like a mount point, the WAL directory can be emptied but not removed.
    let (space, mount) = (lab.path().join("pg2-space"), lab.path().join("pg2-mount"));
    let wal = mount.join("wal");
    fs::create_dir_all(&wal).expect("a directory");
    fs::set_permissions(&mount, Permissions::from_mode(0o555)).expect("the mode is set");
    let mut settings = lab.settings("pg2");
    let mapping = format!("{}={}", original.display(), space.display());
    settings.postgresql.create_replica_methods = vec![ReplicaMethod::BaseBackup(json!([{"tablespace-mapping": mapping}, {"waldir": wal}]))];
    let standby = lab.node_with(settings);
    for _copy in 0..2 {
        standby.clone_from(&primary).await;
        assert_eq!((tablespace(&standby), fs::read_link(standby.data_dir().join("pg_wal")).expect("a link")), (space.clone(), wal.clone()));
        assert!(!version_directory(&space).join("of the former copy").exists());
        standby.follow(&primary).await;
        standby.eventually_catches_up_with(&primary).await;
        standby.eventually_has("SELECT count(*) FROM t", "1").await;
        standby.postgres.stop(stop_request(StopMode::Fast), None).await;
        fs::write(version_directory(&space).join("of the former copy"), "").expect("a file");
    }
    standby.postgres.remove_data_directory().await.expect("everything can be removed");
    assert!(!standby.data_dir().exists() && is_empty(&space) && is_empty(&wal));
    assert!(original.exists(), "the primary's tablespace is kept");
    fs::set_permissions(&mount, Permissions::from_mode(0o755)).expect("the mode is set");
}

/// Creates a directory that resembles the root of a file system, with an unreadable `lost+found`.
fn mount_point(lab: &Lab, name: &str) -> PathBuf {
    let path = lab.path().join(name);
    fs::create_dir_all(&path).expect("a directory");
    fs::set_permissions(&path, Permissions::from_mode(0o700)).expect("the mode is set");
    lock_lost_and_found(&path);
    path
}

fn lock_lost_and_found(volume: &Path) {
    fs::create_dir_all(volume.join("lost+found")).expect("a directory");
    fs::set_permissions(volume.join("lost+found"), Permissions::from_mode(0o000)).expect("the mode is set");
}

async fn every_directory_on_its_own_volume(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let original = lab.path().join("pg1/space");
    fs::create_dir(&original).expect("a directory");
    primary.query(&format!("CREATE TABLESPACE fast LOCATION '{}'", original.display())).await;
    primary.query("CREATE TABLE t TABLESPACE fast AS SELECT 1").await;
    let volumes = ["data-volume", "wal-volume", "space-volume"].map(|name| mount_point(&lab, name));
    let [data, wal, space] = &volumes;
    let mapping = json!({"tablespace-mapping": format!("{}={}", original.display(), space.display())});
    let mut settings = lab.settings("pg2");
    settings.postgresql.create_replica_methods = vec![ReplicaMethod::BaseBackup(json!([mapping, {"waldir": wal}]))];
    std::os::unix::fs::symlink(data, &settings.postgresql.data_dir).expect("a link");
    let mut standby = lab.node_with(settings);
    let check = async |standby: &Node, what: &str| {
        standby.follow(&primary).await;
        standby.eventually_catches_up_with(&primary).await;
        standby.eventually_has("SELECT count(*) FROM t", "1").await;
        assert!(standby.data_dir().is_symlink() && standby.data_dir().join("pg_wal").is_symlink(), "{what}");
        assert!(volumes.iter().all(|volume| volume.join("lost+found").is_dir() || what == "rewind"), "{what}");
    };
    for what in ["clone", "reinit", "lost data volume"] {
        standby.clone_from(&primary).await;
        check(&standby, what).await;
        standby.postgres.stop(stop_request(StopMode::Fast), None).await;
        if what == "reinit" {
            fs::remove_dir_all(data).expect("removed");
            mount_point(&lab, "data-volume");
            // Only the operator knows that the data directory was lost and not moved.
            for (volume, name) in [(wal, "wal-volume"), (space, "space-volume")] {
                fs::remove_dir_all(volume).expect("the volume is removed");
                mount_point(&lab, name);
            }
        }
        // From now on, only the `pg_wal` link records the location of the WAL.
        standby.reconfigure(|node| node.postgresql.create_replica_methods = vec![ReplicaMethod::BaseBackup(json!([mapping]))]).await;
    }

    fs::write(space.join("notes"), "").expect("a file");
    let source = CloneSource {
        node: Some(primary.upstream()),
        methods: standby.settings.postgresql.create_replica_methods.clone(),
        fast_checkpoint: true,
    };
    let refused =
        PostgresData::clone_from(&*standby.postgres, &source, &Cancel::never()).await.expect_err("the foreign file blocks the clone");
    assert!(refused.to_string().contains("space-volume/notes"), "{refused}");
    fs::remove_file(space.join("notes")).expect("the foreign file was kept");
    check(&standby, "nothing was deleted").await;

    standby.postgres.promote(Duration::from_secs(60), &Cancel::never()).await;
    standby.query("INSERT INTO t VALUES (2)").await;
    standby.postgres.stop(stop_request(StopMode::Fast), None).await;
    volumes.iter().for_each(|volume| lock_lost_and_found(volume));
    let options = json!(["progress", "dry", {"source-pgdata": "/nowhere"}]);
    standby.reconfigure(|node| drop(node.postgresql.replica_method_sections.insert("rewind".to_owned(), options))).await;
    assert_eq!(standby.postgres.rewind(&primary.upstream(), true, &Cancel::never()).await, RewindOutcome::Done);
    primary.query("CHECKPOINT").await;
    check(&standby, "rewind").await;
}

async fn rewind_user_without_grants(lab: Lab) {
    let first = lab.primary("pg1").await;
    let second = lab.standby("pg2", &first).await;
    second.postgres.promote(Duration::from_secs(60), &Cancel::never()).await;
    second.query("CREATE TABLE only_here ()").await;
    second.postgres.stop(stop_request(StopMode::Fast), None).await;
    let functions = ["pg_read_binary_file(text, bigint, bigint, boolean)", "pg_ls_dir(text, boolean, boolean)"];
    let all = format!("{}, pg_read_binary_file(text), pg_stat_file(text, boolean)", functions.join(", "));
    for function in functions {
        first.query(&format!("REVOKE EXECUTE ON FUNCTION {all} FROM rewinder; GRANT EXECUTE ON FUNCTION {all} TO rewinder")).await;
        first.query(&format!("REVOKE EXECUTE ON FUNCTION {function} FROM rewinder")).await;
        let outcome = second.postgres.rewind(&first.upstream(), true, &Cancel::never()).await;
        assert_eq!(outcome, RewindOutcome::Refused("pg1".to_owned()), "{function}");
    }
    first.query(&format!("GRANT EXECUTE ON FUNCTION {all} TO rewinder")).await;
    assert_eq!(second.postgres.rewind(&first.upstream(), true, &Cancel::never()).await, RewindOutcome::Done);
}

async fn more_slots_than_fit_into_a_cycle(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let plan = SlotPlan { create: vec!["kept".to_owned(); 1_000_000], ..SlotPlan::default() };
    let slots = primary.postgres.apply_slots(&plan, Deadline::after(Duration::from_secs(6))).await;
    assert_eq!(slots.len(), 1, "there was time left to read the slots");
}

/// Uses `custom_conf` in place of the file that `initdb` created, and `recovery_conf` on a standby.
/// Must hold: C5
async fn custom_conf_and_recovery_conf(lab: Lab) {
    let conf = lab.path().join("custom.conf");
    // The settings of `initdb` are lost with its file, and before PostgreSQL 14 `password_encryption` does not default to SCRAM.
    fs::write(&conf, "work_mem = '7MB'\nmaintenance_work_mem = '9MB'\npassword_encryption = 'scram-sha-256'\n").expect("a file");
    let mut settings = lab.settings("pg1");
    settings.postgresql.custom_conf = Some(conf.display().to_string());
    set_parameter(&mut settings, "maintenance_work_mem", "11MB");
    let primary = lab.node_with(settings);
    primary.bootstrap().await;
    assert_eq!((primary.query("SHOW work_mem").await, primary.query("SHOW maintenance_work_mem").await), ("7MB".into(), "11MB".into()));
    assert!(primary.file("postgresql.conf").contains(&format!("include '{}'\n", conf.display())));
    assert!(!primary.data_dir().join("postgresql.base.conf").exists());

    let mut settings = lab.settings("pg2");
    let recovery = [("restore_command", "false"), ("archive_cleanup_command", "true"), ("recovery_target_name", "nowhere")];
    settings.postgresql.recovery_conf.extend(recovery.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let standby = lab.node_with(settings);
    standby.clone_from(&primary).await;
    standby.follow(&primary).await;
    standby.eventually_catches_up_with(&primary).await;
    let shown = [standby.query("SHOW restore_command").await, standby.query("SHOW archive_cleanup_command").await];
    assert_eq!(shown, ["false", "true"]);
    assert_eq!(standby.query("SHOW recovery_target_name").await, "", "a standby has no target");
}

/// Must hold: P7-5
async fn before_every_stop(lab: Lab) {
    let calls = lab.path().join("calls");
    let mut settings = lab.settings("pg1");
    // The hook records the server's status, which must still be `ready`.
    let pid_file = settings.postgresql.data_dir.join("postmaster.pid");
    let script = format!("sed -n '8s/ *$//p' {} >> {}", pid_file.display(), calls.display());
    settings.postgresql.before_stop = Some(shell(&script));
    let node = lab.node_with(settings);
    node.bootstrap().await;
    assert_eq!(node.postgres.restart(true, Duration::from_secs(30), &Cancel::never()).await, StartOutcome::Running);
    assert_eq!(fs::read_to_string(&calls).expect("the hook has run"), "ready\n");
    node.postgres.stop(stop_request(StopMode::Fast), None).await;
    assert_eq!(fs::read_to_string(&calls).expect("the hook has run"), "ready\nready\n");
    node.postgres.stop(stop_request(StopMode::Fast), None).await;
    assert_eq!(fs::read_to_string(&calls).expect("the hook has run"), "ready\nready\n", "the hook does not run for a stopped server");
}

/// Patroni leaves `recovery.signal` behind when it promotes a replica that pgBackRest has restored.
async fn leftover_recovery_signal(lab: Lab) {
    let primary = lab.primary("pg1").await;
    fs::write(primary.data_dir().join("recovery.signal"), "").expect("a file");
    assert_eq!(primary.postgres.restart(true, Duration::from_secs(30), &Cancel::never()).await, StartOutcome::Running);
    assert_eq!(primary.primary_timeline().await, Timeline(1));
}

crate::lab_tests! {
    external_tablespaces_and_wal_are_cloned_and_removed => tablespaces_and_wal_elsewhere;
    clone_reinit_and_rewind_keep_every_volume_in_use => every_directory_on_its_own_volume;
    rewind_without_grant_changes_nothing_and_succeeds_later => rewind_user_without_grants;
    slot_changes_stop_before_the_deadline => more_slots_than_fit_into_a_cycle;
    custom_conf_and_recovery_settings_take_effect => custom_conf_and_recovery_conf;
    before_stop_runs_on_every_stop_of_running_server => before_every_stop;
    restarted_primary_ignores_leftover_recovery_signal => leftover_recovery_signal;
}
