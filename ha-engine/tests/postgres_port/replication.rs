//! Standbys: following, promoting, comparing histories, rewinding, slots.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::BootClock;
use dcs_core::model::{Lsn, Role, Timeline};
use ha_engine::Cancel;
use ha_engine::decide::observation::Monitor;
use ha_engine::decide::slots::{SlotDrop, SlotPlan};
use ha_engine::ports::Severity;
use ha_engine::ports::postgres::*;
use ha_engine::ports::{
    CloneSource, FollowPlan, PromoteOutcome, RecoveryDiff, RewindOutcome, StartOutcome, StopHook, StopMode, StopOutcome, StopRequest,
    TimelineCollision,
};
use ha_engine::postgres::LocalPostgres;
use ha_engine::settings::{Credentials, ReplicaMethod};

use crate::lab::{Lab, Node, WAIT_TIMEOUT, eventually, shell, soon, stop_request};

async fn promote(node: &Node) {
    assert_eq!(node.postgres.promote(WAIT_TIMEOUT, &Cancel::never()).await, PromoteOutcome::Promoted);
}

/// PostgreSQL can sleep through a promotion request that arrives while the WAL receiver exits. Without SIGHUP that affects about two of
/// three promotions, so two standbys are promoted at once.
///
/// Must hold: P22a-1
async fn promotion_after_primary_crash(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let standby = async |name: &str| {
        let mut settings = lab.settings(name);
        // The retry interval is so long that a missed request delays the promotion past the test's limit.
        settings.postgresql.parameters.insert("wal_retrieve_retry_interval".to_owned(), "1h".to_owned());
        let node = lab.node_with(settings);
        node.clone_from(&primary).await;
        node.follow(&primary).await;
        node.eventually_catches_up_with(&primary).await;
        node
    };
    let standbys = [standby("pg2").await, standby("pg3").await];
    primary.query("CREATE TABLE t AS SELECT 1").await;
    for standby in &standbys {
        standby.eventually_has("SELECT count(*) FROM t", "1").await;
    }
    primary.kill_postmaster();
    tokio::join!(promote(&standbys[0]), promote(&standbys[1]));
    for standby in standbys {
        assert_eq!(standby.postgres.local().role, Role::Primary);
        assert!(!standby.data_dir().join("promote").exists(), "the promote file was consumed, and no second one is left behind");
        standby.query("INSERT INTO t VALUES (2)").await;
        let (lines, _) = standby.postgres.history_file(Timeline(2)).await.expect("a history file");
        assert_eq!((lines.len(), lines[0].timeline), (1, 1));
    }
}

async fn adoption_during_promotion(lab: Lab) {
    use nix::sys::signal::{Signal, kill};

    let primary = lab.primary("pg1").await;
    let standby = lab.standby("pg2", &primary).await;
    let adopted_role = async || {
        let other = LocalPostgres::new(Arc::new(standby.settings.clone()), Arc::new(BootClock));
        other.adopt(soon()).await;
        other.local().role
    };
    assert_eq!(adopted_role().await, Role::Replica);
    let startup = standby.query("SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'").await;
    let startup = nix::unistd::Pid::from_raw(startup.parse().expect("a pid"));
    kill(startup, Signal::SIGSTOP).expect("the signal is sent");
    assert_eq!(standby.postgres.promote(Duration::ZERO, &Cancel::never()).await, PromoteOutcome::Requested);
    let during = adopted_role().await;
    kill(startup, Signal::SIGCONT).expect("the signal is sent");
    assert_eq!(during, Role::Promoted);
    promote(&standby).await;
    assert_eq!(adopted_role().await, Role::Primary);
}

async fn impossible_promotions(lab: Lab) {
    let mut primary = lab.primary("pg1").await;
    // Promoting a primary changes nothing.
    promote(&primary).await;
    primary.postgres.set_role(Role::Replica);
    promote(&primary).await;
    assert_eq!(primary.primary_timeline().await, Timeline(1));

    primary.reconfigure(|settings| settings.postgresql.pre_promote = Some(shell("exit 1"))).await;
    assert!(!primary.postgres.run_pre_promote(&Cancel::never()).await);
    primary.reconfigure(|settings| settings.postgresql.pre_promote = None).await;
    assert!(primary.postgres.run_pre_promote(&Cancel::never()).await);

    let source = ha_engine::CancelSource::new();
    source.cancel();
    primary.postgres.set_role(Role::Replica);
    assert_eq!(primary.postgres.promote(Duration::from_secs(1), &source.token()).await, PromoteOutcome::Cancelled);
    primary.postgres.stop(stop_request(StopMode::Fast), None).await;
    assert_eq!(primary.postgres.promote(Duration::from_secs(1), &Cancel::never()).await, PromoteOutcome::Failed);
}

/// Must hold: P4-1, P4-6
async fn upstream_change(lab: Lab) {
    let first = lab.primary("pg1").await;
    let second = lab.standby("pg2", &first).await;
    let third = lab.standby("pg3", &first).await;
    let plan = third.follow_plan(&first);
    let unchanged = eventually("no difference", async || match third.postgres.recovery_diff(&plan, soon()).await {
        RecoveryDiff::None => Ok(()),
        other => Err(format!("{other:?}")),
    });
    unchanged.await;

    promote_after_stop(&first, &second).await;
    assert_eq!(third.postgres.own_timeline(soon()).await, Some(Timeline(1)));
    let plan = third.follow_plan(&second);
    // PostgreSQL 12 needs a restart for this; the test runs on a newer version.
    assert_eq!(third.postgres.recovery_diff(&plan, soon()).await, RecoveryDiff::Reload);
    let pid = third.pid();
    assert_eq!(third.postgres.follow(&plan, true, None, &Cancel::never()).await, StartOutcome::Running);
    second.query("CREATE TABLE t AS SELECT 1").await;
    third.eventually_has("SELECT count(*) FROM t", "1").await;
    assert_eq!((third.pid(), third.postgres.local().role), (pid, Role::Replica));
    third.eventually_streams().await;
    assert_eq!(third.postgres.recovery_diff(&plan, soon()).await, RecoveryDiff::None);
    assert_eq!(third.postgres.own_timeline(soon()).await, Some(Timeline(2)));
    assert_eq!(third.standby_monitor().await.received_timeline, Some(Timeline(2)));

    // P4-6: a manual edit is corrected.
    let conf = third.data_dir().join("postgresql.conf");
    let text = std::fs::read_to_string(&conf).expect("the file exists").replace("application_name=pg3", "application_name=other");
    std::fs::write(&conf, text).expect("the file is written");
    third.query("SELECT pg_reload_conf()").await;
    eventually("the edited setting", async || match third.sql("SHOW primary_conninfo").await {
        Ok(Some(value)) if value.contains("application_name=other") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert_eq!(third.postgres.recovery_diff(&plan, soon()).await, RecoveryDiff::Reload);

    std::fs::remove_file(third.data_dir().join("standby.signal")).expect("the signal file exists");
    assert_eq!(third.postgres.recovery_diff(&plan, soon()).await, RecoveryDiff::Restart);
}

async fn promote_after_stop(old: &Node, new: &Node) {
    let stopped = old.postgres.stop(stop_request(StopMode::Fast), None).await;
    let StopOutcome::Stopped(Some(position)) = stopped else { panic!("{stopped:?}") };
    eventually("the standby has all WAL", async || {
        let received = new.standby_monitor().await.received.max(new.standby_monitor().await.replayed);
        if received >= position.checkpoint_end { Ok(()) } else { Err(format!("{received} < {}", position.checkpoint_end)) }
    })
    .await;
    promote(new).await;
}

/// Must hold: case 50, P7-4, P13-2
async fn clean_switchover(lab: Lab) {
    let first = lab.primary("pg1").await;
    let second = lab.standby("pg2", &first).await;
    first.query("CREATE TABLE t AS SELECT 1").await;
    promote_after_stop(&first, &second).await;
    let facts = first.postgres.observe_divergence(&second.upstream(), soon()).await.expect("both servers can be compared");
    let switch = facts.leader_history.as_ref().expect("a history")[0].lsn;
    assert!(!facts.local_in_recovery && facts.local_lsn < switch, "{facts:?}");
    assert_eq!(facts.checkpoint_end, Some(switch), "the shutdown checkpoint is the last record of the timeline");
    first.follow(&second).await;
    first.eventually_catches_up_with(&second).await;
}

/// Two standbys with the same content are promoted independently. Both are then on a timeline 2 that starts at the same position.
///
/// Must hold: case 58
async fn timeline_id_collision(lab: Lab) {
    let first = lab.primary("pg1").await;
    let second = lab.standby("pg2", &first).await;
    let third = lab.standby("pg3", &first).await;
    promote_after_stop(&first, &second).await;
    promote(&third).await;
    assert_eq!((second.primary_timeline().await, third.primary_timeline().await), (Timeline(2), Timeline(2)));

    second.postgres.stop(stop_request(StopMode::Fast), None).await;
    let facts = second.postgres.observe_divergence(&third.upstream(), soon()).await.expect("both servers can be compared");
    assert!(facts.namesake.is_some() && facts.local_timeline == facts.leader_timeline, "{facts:?}");

    first.follow(&third).await;
    first.eventually_catches_up_with(&third).await;
    third.query("CREATE TABLE t AS SELECT 1").await;
    first.eventually_has("SELECT count(*) FROM t", "1").await;
    let facts = first.postgres.observe_divergence(&third.upstream(), soon()).await.expect("both servers can be compared");
    assert!(facts.namesake.is_none() && facts.local_timeline == Timeline(2), "{facts:?}");

    // The collision is also detected after the leader has moved on to the next timeline.
    promote_after_stop(&third, &first).await;
    for (node, collides) in [(&second, true), (&third, false)] {
        let facts = node.postgres.observe_divergence(&first.upstream(), soon()).await.expect("both servers can be compared");
        assert_eq!((facts.namesake.is_some(), facts.leader_timeline), (collides, Timeline(3)), "{facts:?}");
    }
}

/// `pg_rewind` would mistake timeline 2 for the common ancestor, and keep the rows that only the local timeline 2 has.
/// Must hold: X32
async fn ancestor_timeline_id_collision(lab: Lab) {
    let first = lab.primary("pg1").await;
    let second = lab.standby("pg2", &first).await;
    let third = lab.standby("pg3", &first).await;
    promote_after_stop(&first, &second).await;
    promote(&third).await;
    second.query("CREATE TABLE only_here ()").await;
    first.follow(&second).await;
    first.eventually_catches_up_with(&second).await;
    promote_after_stop(&second, &first).await;
    first.postgres.stop(stop_request(StopMode::Fast), None).await;

    let facts = first.postgres.observe_divergence(&third.upstream(), soon()).await.expect("both servers can be compared");
    assert_eq!((facts.local_timeline, facts.leader_timeline), (Timeline(3), Timeline(2)));
    assert_eq!(facts.namesake, Some(TimelineCollision::BeganOtherwise));

    // A promotion with archiving on renames the last segment of the parent timeline.
    for entry in std::fs::read_dir(first.data_dir().join("pg_wal")).expect("pg_wal").flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("00000002") && name.len() == 24 {
            std::fs::rename(entry.path(), entry.path().with_extension("partial")).expect("the segment is renamed");
        }
    }
    let facts = first.postgres.observe_divergence(&third.upstream(), soon()).await.expect("both servers can be compared");
    assert_eq!(facts.namesake, Some(TimelineCollision::BeganOtherwise));
}

/// Must hold: X28
async fn timeline_id_in_use(lab: Lab) {
    let first = lab.primary("pg1").await;
    let second = lab.standby("pg2", &first).await;
    let third = lab.standby("pg3", &first).await;
    // If no promotion follows, the skipped timelines do not prevent a restart.
    third.postgres.skip_timelines(Timeline(4), soon()).await;
    assert_eq!(third.postgres.restart(true, WAIT_TIMEOUT, &Cancel::never()).await, StartOutcome::Running);
    third.eventually_catches_up_with(&first).await;
    promote_after_stop(&first, &second).await;
    second.query("CREATE TABLE only_here ()").await;
    second.postgres.stop(stop_request(StopMode::Fast), None).await;

    third.postgres.skip_timelines(Timeline(2), soon()).await;
    promote(&third).await;

    assert_eq!(third.primary_timeline().await, Timeline(3));
    assert!(third.postgres.checkpoint(&Cancel::never()).await);
    assert_eq!(second.postgres.rewind(&third.upstream(), true, &Cancel::never()).await, RewindOutcome::Done);
    third.query("CREATE TABLE afterwards ()").await;
    for node in [&first, &second] {
        node.follow(&third).await;
        node.eventually_has("SELECT string_agg(tablename, ',') FROM pg_tables WHERE schemaname = 'public'", "afterwards").await;
        assert_eq!(node.postgres.restart(true, WAIT_TIMEOUT, &Cancel::never()).await, StartOutcome::Running);
        node.eventually_streams().await;
    }
}

/// The archive has another node's file for timeline 3, and none for timeline 2.
async fn skipping_with_an_archive(lab: Lab) {
    let archive = lab.path().join("archive");
    std::fs::create_dir(&archive).expect("a directory");
    std::fs::write(archive.join("00000003.history"), "theirs").expect("a file");
    let first = lab.primary("pg1").await;
    let mut settings = lab.settings("pg2");
    let command = format!("test ! -e {0}/%f && cp %p {0}/%f", archive.display());
    settings.postgresql.parameters.extend([("archive_mode".to_owned(), "on".to_owned()), ("archive_command".to_owned(), command)]);
    let second = lab.node_with(settings);
    second.clone_from(&first).await;
    second.follow(&first).await;
    second.eventually_catches_up_with(&first).await;

    second.postgres.skip_timelines(Timeline(3), soon()).await;
    promote(&second).await;
    assert!(second.postgres.checkpoint(&Cancel::never()).await);

    let segment = second.query("SELECT pg_walfile_name(pg_switch_wal())").await;
    for name in ["00000002.history", "00000004.history", &segment] {
        eventually(name, || async { std::fs::metadata(archive.join(name)).map_err(|error| error.to_string()) }).await;
    }
    assert_eq!(std::fs::read_to_string(archive.join("00000003.history")).expect("a file"), "theirs");
}

async fn histories_that_cannot_be_compared(lab: Lab) {
    let first = lab.primary("pg1").await;
    let second = lab.standby("pg2", &first).await;
    let third = lab.standby("pg3", &first).await;
    // A standby cannot be the target of a comparison.
    assert!(third.postgres.observe_divergence(&second.upstream(), soon()).await.is_err());
    let facts = third.postgres.observe_divergence(&first.upstream(), soon()).await.expect("both servers can be compared");
    assert!(facts.local_in_recovery && facts.leader_history.is_none(), "{facts:?}");
    assert_eq!((facts.local_timeline, facts.leader_timeline), (Timeline(1), Timeline(1)));
    // The leader's address may have been reassigned to a server of another cluster.
    let foreign = lab.primary("pg9").await;
    assert!(third.postgres.observe_divergence(&foreign.upstream(), soon()).await.is_err());
    first.postgres.stop(stop_request(StopMode::Immediate), None).await;
    assert!(third.postgres.observe_divergence(&first.upstream(), soon()).await.is_err());
    // A server that was not shut down cleanly has no known position.
    promote(&second).await;
    assert!(first.postgres.observe_divergence(&second.upstream(), soon()).await.is_err());
    // After single-user recovery it has one.
    first.postgres.single_user_recovery(&Cancel::never()).await.expect("crash recovery succeeds");
    let facts = first.postgres.observe_divergence(&second.upstream(), soon()).await.expect("the server is shut down cleanly");
    assert!(!facts.local_in_recovery && facts.checkpoint_end.is_some(), "{facts:?}");
}

/// Must hold: P13-1, P13-5, P13-6, P13-7, P13-8, P16-2, case 56
async fn rewind_after_crash(lab: Lab) {
    let archive = lab.path().join("archive");
    std::fs::create_dir(&archive).expect("a directory");
    let mut settings = lab.settings("pg1");
    let archiving = [
        ("archive_mode".to_owned(), "on".to_owned()),
        ("archive_command".to_owned(), format!("test ! -e {0}/closed && cp %p {0}/%f", archive.display())),
        ("restore_command".to_owned(), format!("cp {}/%f %p", archive.display())),
    ];
    settings.postgresql.parameters.extend(archiving.clone());
    let first = lab.node_with(settings);
    first.bootstrap().await;
    let mut settings = lab.settings("pg2");
    settings.postgresql.parameters.extend(archiving);
    let second = lab.node_with(settings);
    second.clone_from(&first).await;
    second.follow(&first).await;
    second.eventually_catches_up_with(&first).await;

    // Make archiving fail, so that a finished segment stays unarchived.
    std::fs::write(archive.join("closed"), "").expect("the marker is written");
    first.query("CREATE TABLE t (n int)").await;
    let segment = first.query("SELECT pg_walfile_name(pg_current_wal_lsn())").await;
    first.query("SELECT pg_switch_wal()").await;
    second.eventually_has("SELECT count(*) FROM t", "0").await;
    first.query("INSERT INTO t SELECT generate_series(1, 100)").await;
    first.postgres.stop(stop_request(StopMode::Immediate), None).await;
    promote(&second).await;
    second.query("INSERT INTO t VALUES (-1)").await;
    assert!(second.postgres.checkpoint(&Cancel::never()).await);
    std::fs::remove_file(archive.join("closed")).expect("the marker exists");

    first.postgres.single_user_recovery(&Cancel::never()).await.expect("crash recovery succeeds");
    assert!(archive.join(&segment).is_file(), "{segment} was archived before its .ready file was removed");
    // The leader's checkpoint is not confirmed, so the rewind is postponed.
    let early = first.postgres.rewind(&second.upstream(), false, &Cancel::never()).await;
    assert!(matches!(&early, RewindOutcome::NotYet(reason) if reason.contains("Waiting for checkpoint on pg2")), "{early:?}");
    // The rewind needs no superuser on the source: this agent does not know that password.
    let mut settings = first.settings.clone();
    settings.postgresql.authentication.superuser = Credentials::new("postgres", "unknown");
    let unprivileged = LocalPostgres::new(Arc::new(settings), Arc::new(BootClock));
    unprivileged.adopt(soon()).await;
    assert!(unprivileged.observe_divergence(&second.upstream(), soon()).await.is_ok());
    assert_eq!(unprivileged.slot_exists_on(&second.upstream(), "pg1", soon()).await, Some(false));
    assert_eq!(unprivileged.rewind(&second.upstream(), true, &Cancel::never()).await, RewindOutcome::Done);
    first.follow(&second).await;
    first.eventually_catches_up_with(&second).await;
    let rows = second.query("SELECT string_agg(n::text, ',') FROM t").await;
    first.eventually_has("SELECT string_agg(n::text, ',') FROM t", &rows).await;
}

/// With the configuration outside the data directory, `pg_rewind` before 15 cannot fetch WAL itself, so the agent fetches it.
async fn rewind_with_missing_wal(lab: Lab) {
    let (archive, configuration) = (lab.path().join("archive"), lab.path().join("configuration"));
    let first = lab.primary("pg1").await;
    let second = lab.node_with(lab.settings("pg2"));
    second.clone_from(&first).await;
    second.follow(&first).await;
    second.eventually_catches_up_with(&first).await;
    promote(&second).await;
    assert!(second.postgres.checkpoint(&Cancel::never()).await);
    first.query("CREATE TABLE only_here ()").await;
    let segment = first.query("SELECT pg_walfile_name(pg_current_wal_lsn())").await;
    first.query("SELECT pg_switch_wal()").await;
    first.postgres.stop(stop_request(StopMode::Fast), None).await;
    for directory in [&archive, &configuration] {
        std::fs::create_dir(directory).expect("a directory");
    }
    std::fs::rename(first.data_dir().join("pg_wal").join(&segment), archive.join(&segment)).expect("the segment exists");
    let refused = first.postgres.rewind(&second.upstream(), true, &Cancel::never()).await;
    assert_ne!(refused, RewindOutcome::Done, "the rewind needs {segment}");

    let restore = format!("restore_command = 'cp {}/%f %p'\n", archive.display());
    std::fs::write(configuration.join("postgresql.conf"), restore).expect("a file");
    let mut settings = first.settings.clone();
    settings.postgresql.config_dir = configuration;
    let restoring = LocalPostgres::new(Arc::new(settings), Arc::new(BootClock));
    assert_eq!(restoring.rewind(&second.upstream(), true, &Cancel::never()).await, RewindOutcome::Done);
    second.query("CREATE TABLE afterwards ()").await;
    first.follow(&second).await;
    first.eventually_has("SELECT string_agg(tablename, ',') FROM pg_tables WHERE schemaname = 'public'", "afterwards").await;
}

/// Must hold: P16-2
async fn local_only_superuser(lab: Lab) {
    let local_only_node = |name: &str| {
        let mut settings = lab.settings(name);
        (settings.postgresql.use_unix_socket, settings.postgresql.use_unix_socket_repl) = (true, true);
        let rules = ["local all all trust", "local replication all trust", "host all postgres 127.0.0.1/32 reject"];
        let others = settings.postgresql.pg_hba.take().unwrap_or_default();
        settings.postgresql.pg_hba = Some(rules.map(str::to_owned).into_iter().chain(others).collect());
        lab.node_with(settings)
    };
    let (first, second) = (local_only_node("pg1"), local_only_node("pg2"));
    first.bootstrap().await;
    assert!(first.connect().await.is_err(), "the superuser can connect only through the socket");
    second.clone_from(&first).await;
    second.follow(&first).await;
    second.eventually_streams().await;
    assert_eq!(second.postgres.slot_exists_on(&first.upstream(), "pg2", soon()).await, Some(false));
    first.postgres.stop(stop_request(StopMode::Immediate), None).await;
    promote(&second).await;
    assert!(second.postgres.checkpoint(&Cancel::never()).await);
    first.postgres.single_user_recovery(&Cancel::never()).await.expect("crash recovery succeeds");
    first.postgres.observe_divergence(&second.upstream(), soon()).await.expect("both servers can be compared");
    assert_eq!(first.postgres.rewind(&second.upstream(), true, &Cancel::never()).await, RewindOutcome::Done);
    first.follow(&second).await;
    first.eventually_streams().await;
}

/// Must hold: case 54
async fn rewind_without_source(lab: Lab) {
    let first = lab.primary("pg1").await;
    let second = lab.standby("pg2", &first).await;
    promote_after_stop(&first, &second).await;
    let upstream = second.upstream();
    second.postgres.stop(stop_request(StopMode::Immediate), None).await;
    let outcome = first.postgres.rewind(&upstream, true, &Cancel::never()).await;
    assert!(matches!(outcome, RewindOutcome::NotYet(_)), "{outcome:?}");
    assert!(first.postgres.can_rewind().await, "nothing was damaged");
}

/// The machine crashed during a rewind. The only evidence is the marker next to the data directory.
///
/// Must hold: case 54
async fn data_of_an_interrupted_rewind(lab: Lab) {
    let first = lab.primary("pg1").await;
    let second = lab.standby("pg2", &first).await;
    first.postgres.stop(stop_request(StopMode::Immediate), None).await;
    promote(&second).await;
    second.query("CREATE TABLE t AS SELECT 1 AS n").await;
    assert!(second.postgres.checkpoint(&Cancel::never()).await);
    first.postgres.single_user_recovery(&Cancel::never()).await.expect("crash recovery succeeds");
    let (history, _) = second.postgres.history_file(Timeline(2)).await.expect("a history file");
    let marker = first.data_dir().with_extension("rewinding");
    let write_marker = |source: &str| std::fs::write(&marker, format!("another time\n{source}\n")).expect("the file is written");
    write_marker("2 0/1");

    assert!(first.observe().await.is_half_rewound());
    let plan = first.follow_plan(&second);
    assert_eq!(first.postgres.follow(&plan, false, None, &Cancel::never()).await, StartOutcome::Failed);
    let rewind = async || first.postgres.rewind(&second.upstream(), true, &Cancel::never()).await;
    assert_eq!(rewind().await, RewindOutcome::Failed, "some pages belong to another history");
    write_marker(&format!("2 {}", history[0].lsn));
    second.query("REVOKE EXECUTE ON FUNCTION pg_read_binary_file(text) FROM rewinder").await;
    assert_eq!(rewind().await, RewindOutcome::Refused("pg2".to_owned()), "nothing was changed");
    assert!(marker.exists(), "a refused attempt keeps the marker");
    second.query("GRANT EXECUTE ON FUNCTION pg_read_binary_file(text) TO rewinder").await;
    assert_eq!(rewind().await, RewindOutcome::Done);
    assert!(!marker.exists());
    first.follow(&second).await;
    first.eventually_catches_up_with(&second).await;
}

/// `third` was being rewound to timeline 1 when the cluster moved on to a timeline with the same ID as the timeline of `third`.
///
/// Must hold: SAF12
async fn interrupted_rewind_with_reused_timeline(lab: Lab) {
    let first = lab.primary("pg1").await;
    let (second, third) = (lab.standby("pg2", &first).await, lab.standby("pg3", &first).await);
    promote(&third).await;
    third.query("CREATE TABLE diverged AS SELECT 1").await;
    third.postgres.stop(stop_request(StopMode::Fast), None).await;
    let marker = third.data_dir().with_extension("rewinding");
    std::fs::write(&marker, "another time\n1 0/0\n").expect("the file is written");
    promote_after_stop(&first, &second).await;
    assert!(second.postgres.checkpoint(&Cancel::never()).await);

    assert_eq!(third.postgres.rewind(&second.upstream(), true, &Cancel::never()).await, RewindOutcome::Failed);
    assert!(third.observe().await.is_half_rewound());
}

async fn clone_with_wrong_password(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let replication = &primary.settings.postgresql.authentication.replication;
    primary.query(&format!("ALTER ROLE {} PASSWORD 'changed'", replication.username.as_deref().expect("a user"))).await;
    let methods = vec![ReplicaMethod::BaseBackup(serde_json::Value::Null)];
    let source = CloneSource { node: Some(primary.upstream()), methods, fast_checkpoint: true };
    let error = lab.node("pg2").postgres.as_ref().clone_from(&source, &Cancel::never()).await.expect_err("a wrong password");
    assert!(error.0.starts_with("basebackup: ") && error.0.contains("password authentication failed"), "{error}");
}

async fn physical_slot_lifecycle(lab: Lab) {
    let node = lab.primary("pg1").await;
    let plan = SlotPlan { create: vec!["pg2".to_owned(), "pg3".to_owned()], ..SlotPlan::default() };
    let slots = node.postgres.apply_slots(&plan, soon()).await;
    let names: Vec<&str> = slots.iter().map(|slot| slot.name.as_str()).collect();
    assert_eq!(names, ["pg2", "pg3"]);
    let begin = slots[0].restart_lsn.expect("WAL is reserved at once");
    assert_eq!(node.postgres.apply_slots(&plan, soon()).await.len(), 2, "creating an existing slot is not an error");

    node.query("CREATE TABLE t AS SELECT generate_series(1, 1000)").await;
    let Monitor::Primary(primary) = node.observe().await.monitor else { panic!("not a primary") };
    let plan = SlotPlan { advance: vec![("pg2".to_owned(), primary.lsn)], ..SlotPlan::default() };
    let slots = node.postgres.apply_slots(&plan, soon()).await;
    assert_eq!(slots.iter().find(|slot| slot.name == "pg2").and_then(|slot| slot.restart_lsn), Some(primary.lsn));
    assert!(begin < primary.lsn);
    // A target beyond the end of WAL does not make the rest of the plan fail.
    let plan = SlotPlan { advance: vec![("pg3".to_owned(), Lsn(u64::MAX >> 1))], ..SlotPlan::default() };
    assert_eq!(node.postgres.apply_slots(&plan, soon()).await.len(), 2);

    // An active slot cannot be dropped.
    let standby = lab.node("pg2");
    standby.clone_from(&node).await;
    let plan = FollowPlan { slot: Some("pg2".to_owned()), ..standby.follow_plan(&node) };
    assert_eq!(standby.postgres.slot_exists_on(&node.upstream(), "pg2", soon()).await, Some(true));
    assert_eq!(standby.postgres.slot_exists_on(&node.upstream(), "pg9", soon()).await, Some(false));
    assert_eq!(standby.postgres.follow(&plan, false, None, &Cancel::never()).await, StartOutcome::Running);
    eventually("an active slot", async || match node.observe().await.slots {
        Some(slots) if slots.iter().any(|slot| slot.name == "pg2" && slot.active) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    let drop = |name: &str| SlotDrop {
        name: name.to_owned(),
        severity: Severity::Info,
        reason: format!("Trying to drop unknown replication slot '{name}'"),
    };
    let plan = SlotPlan { drop: vec![drop("pg2"), drop("pg3"), drop("pg9")], ..SlotPlan::default() };
    let slots = node.postgres.apply_slots(&plan, soon()).await;
    let names: Vec<&str> = slots.iter().map(|slot| slot.name.as_str()).collect();
    assert_eq!(names, ["pg2"]);
    assert!(slots[0].active && !slots[0].logical && !slots[0].lost, "{slots:?}");
}

async fn standby_restarts(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let standby = lab.standby("pg2", &primary).await;
    let pid = standby.pid();
    assert_eq!(standby.postgres.restart(true, Duration::from_secs(30), &Cancel::never()).await, StartOutcome::Running);
    assert_ne!(standby.pid(), pid);
    assert_eq!(standby.postgres.local().role, Role::Replica);
    standby.eventually_streams().await;
    // The server stays a standby even if crash recovery or a rewind has removed its signal file.
    std::fs::remove_file(standby.data_dir().join("standby.signal")).expect("the signal file exists");
    assert_eq!(standby.postgres.restart(true, Duration::from_secs(30), &Cancel::never()).await, StartOutcome::Running);
    standby.eventually_streams().await;
    // A read-only start: recovery from local WAL without an upstream, and later a promotion.
    standby.postgres.stop(stop_request(StopMode::Fast), None).await;
    let no_upstream = FollowPlan { upstream: None, slot: None, role: Role::Replica, overrides: Vec::new() };
    assert_eq!(standby.postgres.follow(&no_upstream, false, None, &Cancel::never()).await, StartOutcome::Running);
    assert_eq!(standby.query("SHOW primary_conninfo").await, "");
    promote(&standby).await;
    let stop = StopRequest { hook: StopHook::Skip, ..stop_request(StopMode::Immediate) };
    assert_eq!(standby.postgres.stop(stop, None).await, StopOutcome::Stopped(None));
}

/// The restart was decided for a standby. Starting the server now would start a primary that holds no lock.
async fn promotion_before_restart(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let standby = lab.standby("pg2", &primary).await;
    assert_eq!(standby.query("SELECT pg_promote()").await, "t");

    assert_eq!(standby.postgres.restart(true, Duration::from_secs(30), &Cancel::never()).await, StartOutcome::Failed);

    assert!(!standby.data_dir().join("postmaster.pid").exists());
    assert_eq!(standby.postgres.local().role, Role::Demoted);
}

/// Must hold: C13-9
async fn lowered_max_connections(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let mut standby = lab.standby("pg2", &primary).await;
    standby
        .reconfigure(|settings| {
            settings.postgresql.parameters.insert("max_connections".to_owned(), "30".to_owned());
        })
        .await;
    let pending = standby.postgres.local().pending_restart;
    assert_eq!(pending.keys().collect::<Vec<_>>(), ["max_connections"]);
    assert_eq!(standby.postgres.restart(true, Duration::from_secs(30), &Cancel::never()).await, StartOutcome::Running);
    assert_eq!(standby.query("SHOW max_connections").await, "40");
    let pending = standby.postgres.local().pending_restart;
    let change = pending.get("max_connections").expect("the restart is still pending");
    assert_eq!((change.old_value.as_str(), change.new_value.as_str()), ("40", "30"));
}

crate::lab_tests! {
    externally_promoted_standby_is_not_restarted_as_primary => promotion_before_restart;
    promotion_right_after_primary_crash_is_not_delayed => promotion_after_primary_crash;
    impossible_promotion_is_refused => impossible_promotions;
    promotion_in_progress_is_adopted => adoption_during_promotion;
    standby_changes_upstream_by_reload => upstream_change;
    clean_switchover_shows_no_divergence => clean_switchover;
    timeline_id_collision_is_detected => timeline_id_collision;
    timeline_id_collision_is_detected_in_ancestors => ancestor_timeline_id_collision;
    promotion_skips_used_timeline_and_all_nodes_follow => timeline_id_in_use;
    skipped_timelines_leave_no_gap_and_do_not_block_archiver => skipping_with_an_archive;
    impossible_history_comparison_is_inconclusive => histories_that_cannot_be_compared;
    rewind_user_makes_remote_superuser_access_unnecessary => local_only_superuser;
    crashed_primary_archives_its_wal_and_is_rewound => rewind_after_crash;
    rewind_fetches_missing_wal_from_archive => rewind_with_missing_wal;
    rewind_from_dead_source_is_postponed => rewind_without_source;
    interrupted_rewind_must_complete_before_start => data_of_an_interrupted_rewind;
    interrupted_rewind_is_not_resumed_on_reused_timeline_id => interrupted_rewind_with_reused_timeline;
    failed_clone_reports_its_cause => clone_with_wrong_password;
    slots_are_created_advanced_and_dropped => physical_slot_lifecycle;
    standby_keeps_role_and_recovery_settings_across_restart => standby_restarts;
    standby_starts_with_primarys_higher_max_connections => lowered_max_connections;
}
