//! Starting and stopping the server, and detecting its exit.

use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use dcs_core::BootClock;
use dcs_core::model::{Role, ServerState};
use ha_engine::Cancel;
use ha_engine::decide::observation::{DataDir, Monitor, Postmaster};
use ha_engine::ports::postgres::*;
use ha_engine::ports::{RecoveryDiff, StartOutcome, StopEvent, StopHook, StopMode, StopOutcome, StopRequest};
use ha_engine::postgres::LocalPostgres;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::lab::{Lab, Node, eventually, soon, stop_request};

async fn empty_node(lab: Lab) {
    let node = lab.node("pg1");
    node.postgres.adopt(soon()).await;
    let seen = node.observe().await;
    assert_eq!((seen.state, seen.role), (ServerState::Stopped, Role::Uninitialized));
    assert_eq!((seen.postmaster, seen.data_dir, seen.monitor), (Postmaster::None, DataDir::Empty, Monitor::NotAsked));
    assert_eq!((seen.system_id, seen.major_version), (None, None));
    // Without a postmaster this returns immediately.
    node.postgres.postmaster_ended().await;
    assert_eq!(node.postgres.stop(stop_request(StopMode::Fast), None).await, StopOutcome::Stopped(None));
    assert_eq!(node.postgres.start(Role::Replica, None, &Cancel::never()).await, StartOutcome::Failed);
}

/// Must hold: P6-1, P6-5
async fn arguments_and_environment(lab: Lab) {
    let node = lab.primary("pg1").await;
    let pid = node.pid().expect("the server runs");
    let raw = std::fs::read(format!("/proc/{pid}/cmdline")).expect("our process");
    let arguments: Vec<String> = raw.split(|byte| *byte == 0).skip(1).map(|part| String::from_utf8_lossy(part).into_owned()).collect();
    let data = node.data_dir().display().to_string();
    let major: u32 = std::fs::read_to_string(node.data_dir().join("PG_VERSION")).expect("a cluster").trim().parse().expect("a version");
    let expected = [
        "-D".to_owned(),
        data.clone(),
        format!("--config-file={data}/postgresql.conf"),
        "--listen_addresses=127.0.0.1".to_owned(),
        format!("--port={}", node.port),
        "--cluster_name=batman".to_owned(),
        "--wal_level=replica".to_owned(),
        "--hot_standby=on".to_owned(),
        "--max_connections=40".to_owned(),
        "--max_wal_senders=10".to_owned(),
        "--max_prepared_transactions=0".to_owned(),
        format!("--max_locks_per_transaction={}", if major >= 19 { 128 } else { 64 }),
        "--track_commit_timestamp=off".to_owned(),
        "--max_replication_slots=10".to_owned(),
        "--max_worker_processes=8".to_owned(),
        "--wal_log_hints=on".to_owned(),
        String::new(),
    ];
    assert_eq!(arguments, expected);
    let environment = std::fs::read(format!("/proc/{pid}/environ")).expect("our process");
    let environment: Vec<_> = environment.split(|byte| *byte == 0).map(String::from_utf8_lossy).collect();
    let has = |prefix: &str| environment.iter().any(|variable| variable.starts_with(prefix));
    assert!(!has("PATRONI_") && !has("KUBERNETES_") && !has("PG_MALLOC_ARENA_MAX"), "{environment:?}");
    assert_eq!(has("MALLOC_ARENA_MAX=2"), std::env::var("PG_MALLOC_ARENA_MAX").is_ok(), "{environment:?}");
    // The postmaster has its own session, so it survives the agent and its terminal.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("our process");
    let fields: Vec<&str> = stat.rsplit(')').next().expect("fields").split_whitespace().collect();
    assert_eq!(fields[3], pid.to_string(), "the postmaster is a session leader: {stat}");
    assert_ne!(fields[1], std::process::id().to_string(), "the postmaster is not a child of the agent: {stat}");
}

/// Must hold: P7-1
async fn fast_stop_events(lab: Lab) {
    let node = lab.primary("pg1").await;
    // A client in a transaction does not block a fast stop.
    let (client, _) = node.connect().await.expect("the server accepts connections");
    client.batch_execute("CREATE TABLE t (n int); BEGIN; INSERT INTO t VALUES (1)").await.expect("an open transaction");
    let (events, mut received) = mpsc::channel(8);
    let mut states = node.postgres.subscribe();
    let outcome = node.postgres.stop(StopRequest { checkpoint_first: true, ..stop_request(StopMode::Fast) }, Some(events)).await;
    let StopOutcome::Stopped(Some(position)) = outcome else { panic!("{outcome:?}") };
    assert_eq!(position.final_lsn, position.checkpoint, "there is no WAL switch without archiving");
    let mut seen = Vec::new();
    while let Some(event) = received.recv().await {
        seen.push(event);
    }
    assert_eq!(seen.first(), Some(&StopEvent::BackendsGone), "{seen:?}");
    if let Some(event) = seen.get(1) {
        assert_eq!(*event, StopEvent::ShutDown(position));
    }
    assert!(client.batch_execute("COMMIT").await.is_err(), "the transaction was ended");
    assert_eq!(states.borrow_and_update().state, ServerState::Stopped);
    assert_eq!(node.observe().await.postmaster, Postmaster::None);
    assert_eq!(node.postgres.control_data(soon()).await.expect("a control file").cluster_state, "shut down");
    client.batch_execute("COMMIT").await.expect_err("the client was disconnected");
}

/// A walsender whose receiver does not read keeps the postmaster running after the control file shows `shut down`.
/// Must hold: X13
async fn stop_while_shipping_wal(lab: Lab) {
    stop_with_a_frozen_standby(&lab, &lab.primary("pg1").await).await;
}

/// A read-only pid file never reports `stopping`, so the control file is the first evidence that the backends have exited.
async fn stop_with_read_only_pid_file(lab: Lab) {
    let node = lab.primary("pg1").await;
    std::fs::set_permissions(node.data_dir().join("postmaster.pid"), std::fs::Permissions::from_mode(0o400)).expect("our file");
    stop_with_a_frozen_standby(&lab, &node).await;
}

async fn stop_with_a_frozen_standby(lab: &Lab, node: &Node) {
    let standby = lab.standby("pg2", node).await;
    let receiver = eventually("a WAL receiver", async || {
        let children =
            std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", standby.pid().expect("the server runs"))).unwrap_or_default();
        let found = children.split_whitespace().find(|pid| {
            let title = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&title).contains("walreceiver")
        });
        found.map(|pid| pid.parse::<i32>().expect("a pid")).ok_or(children.clone())
    })
    .await;
    let receiver = nix::unistd::Pid::from_raw(receiver);
    nix::sys::signal::kill(receiver, nix::sys::signal::Signal::SIGSTOP).expect("the signal is sent");

    let (events, mut received) = mpsc::channel(8);
    let postgres = Arc::clone(&node.postgres);
    let stop = tokio::spawn(async move { postgres.stop(stop_request(StopMode::Fast), Some(events)).await });
    assert_eq!(received.recv().await, Some(StopEvent::BackendsGone));
    let Some(StopEvent::ShutDown(position)) = received.recv().await else { panic!("the shutdown checkpoint was not reported") };
    assert!(!stop.is_finished() && node.pid().is_some(), "the postmaster still ships WAL");
    nix::sys::signal::kill(receiver, nix::sys::signal::Signal::SIGCONT).expect("the signal is sent");
    assert_eq!(stop.await.expect("no panic"), StopOutcome::Stopped(Some(position)));
}

/// Must hold: X12
async fn concurrent_stops(lab: Lab) {
    let node = lab.primary("pg1").await;
    let postgres = Arc::clone(&node.postgres);
    // The hook blocks the fast stop before it sends its signal.
    let pid = node.pid();
    let mut slow = node.settings.clone();
    let released = lab.path().join("released");
    slow.postgresql.before_stop = Some(crate::lab::shell(&format!("until test -e {}; do sleep 0.01; done", released.display())));
    node.postgres.apply_settings(Arc::new(slow), false).await;
    let slow =
        tokio::spawn(
            async move { postgres.stop(StopRequest { hook: StopHook::RunUntil(soon()), ..stop_request(StopMode::Fast) }, None).await },
        );
    eventually("state stopping", async || match node.postgres.local().state {
        ServerState::Stopping => Ok(()),
        other => Err(other.to_string()),
    })
    .await;
    let immediate = StopRequest { hook: StopHook::Skip, ..stop_request(StopMode::Immediate) };
    assert_eq!(node.postgres.stop(immediate, None).await, StopOutcome::Stopped(None));
    assert!(!slow.is_finished(), "the fast stop is still blocked in its hook");
    std::fs::write(&released, "").expect("a file");
    assert!(matches!(slow.await.expect("no panic"), StopOutcome::Stopped(_)));
    assert_ne!(node.pid(), pid);
}

/// Must hold: P7-2
async fn stop_of_hung_server(lab: Lab) {
    let node = lab.primary("pg1").await;
    let pid = nix::unistd::Pid::from_raw(node.pid().expect("the server runs"));
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGSTOP).expect("the signal is sent");
    let request = StopRequest { timeout: Some(Duration::from_secs(1)), ..stop_request(StopMode::Fast) };
    assert_eq!(node.postgres.stop(request, None).await, StopOutcome::Stopped(None));
    assert_eq!(node.observe().await.postmaster, Postmaster::None);
    assert_eq!(node.postgres.start(Role::Primary, None, &Cancel::never()).await, StartOutcome::Running);
}

/// Covers the part of P12-1 that the `Postgres` port implements.
/// Must hold: LIV3, P12-1, P22a-6
async fn postmaster_crash(lab: Lab) {
    let node = lab.primary("pg1").await;
    let mut took: Vec<Duration> = Vec::new();
    // A busy machine is late occasionally; a polling implementation is late repeatedly.
    while took.last().is_none_or(|last| *last > Duration::from_millis(500)) {
        assert!(took.len() < 3, "the crash was detected only after {took:?}");
        let postgres = Arc::clone(&node.postgres);
        let ended = tokio::spawn(async move {
            postgres.postmaster_ended().await;
            Instant::now()
        });
        node.observe().await;
        assert!(!ended.is_finished(), "the postmaster is still alive");
        let killed = Instant::now();
        node.kill_postmaster();
        took.push(ended.await.expect("no panic") - killed);
        // A zombie that init has not reaped yet counts as dead.
        assert_eq!(node.observe().await.postmaster, Postmaster::None);
        assert_eq!(node.postgres.start(Role::Primary, None, &Cancel::never()).await, StartOutcome::Running);
    }
    assert_eq!(node.primary_timeline().await, dcs_core::model::Timeline(1));
}

/// Must hold: P6-2, P11-1
async fn adoption(lab: Lab) {
    let node = lab.primary("pg1").await;
    let pid = node.pid();
    let other = LocalPostgres::new(Arc::new(node.settings.clone()), Arc::new(BootClock));
    other.adopt(soon()).await;
    let local = other.local();
    assert_eq!((local.state, local.role), (ServerState::Running, Role::Primary));
    assert!(local.pending_restart.is_empty(), "{local:?}");
    assert!(!other.callback_called(), "an adoption runs no callback");
    assert_eq!(local.conn_url, format!("postgres://127.0.0.1:{}/postgres", node.port));
    assert!(matches!(other.observe(false, soon()).await.monitor, Monitor::Primary(_)));
    assert_eq!(node.pid(), pid, "the server was not restarted");

    let standby = lab.standby("pg2", &node).await;
    let (pid, mut plan) = (standby.pid(), standby.follow_plan(&node));
    let other = LocalPostgres::new(Arc::new(standby.settings.clone()), Arc::new(BootClock));
    other.adopt(soon()).await;
    assert_eq!((other.local().state, other.local().role), (ServerState::Running, Role::Replica));
    let stalled = other.recovery_diff(&plan, dcs_core::Deadline::after(Duration::ZERO)).await;
    assert_ne!(stalled, RecoveryDiff::Restart, "a late response is no reason to restart");
    // The adopted standby needs a reload to bring its configuration under the agent's control, however often this is checked.
    assert_eq!(other.recovery_diff(&plan, soon()).await, RecoveryDiff::Reload);
    assert_eq!(other.recovery_diff(&plan, soon()).await, RecoveryDiff::Reload);
    // Until this point, the leader of a standby cluster is treated as a replica.
    plan.role = Role::StandbyLeader;
    assert_eq!(other.follow(&plan, true, None, &Cancel::never()).await, StartOutcome::Running);
    assert_eq!(other.local().role, Role::StandbyLeader);
    assert_eq!(other.recovery_diff(&plan, soon()).await, RecoveryDiff::None);
    assert_eq!(other.restart(true, Duration::from_secs(30), &Cancel::never()).await, StartOutcome::Running);
    assert!(standby.pid() != pid && standby.file("postgresql.conf").contains("primary_conninfo"), "a restart keeps its upstream");
    standby.eventually_streams().await;
}

/// In maintenance mode an operator may replace the data directory.
/// Must hold: case 49
async fn replaced_data_directory(lab: Lab) {
    let (node, other) = (lab.primary("pg1").await, lab.primary("pg2").await);
    for server in [&node, &other] {
        assert!(matches!(server.postgres.stop(stop_request(StopMode::Fast), None).await, StopOutcome::Stopped(_)));
    }
    let (own, theirs) = (node.observe().await.system_id, other.observe().await.system_id);
    assert!(own.is_some() && theirs.is_some() && own != theirs, "{own:?} {theirs:?}");
    std::fs::rename(node.data_dir(), lab.path().join("former")).expect("the directory is moved");
    std::fs::rename(other.data_dir(), node.data_dir()).expect("the directory is moved");
    assert_eq!(node.observe().await.system_id, theirs);
}

/// Must hold: P6-3
async fn stale_pid_file(lab: Lab) {
    let node = lab.primary("pg1").await;
    assert!(matches!(node.postgres.stop(stop_request(StopMode::Fast), None).await, StopOutcome::Stopped(_)));
    let mut unrelated = Command::new("sleep").arg("600").stdin(Stdio::null()).spawn().expect("sleep");
    // As after a reboot, the PID belongs to another process with a different start time.
    let text = format!("{}\n{}\n1600000000\n{}\n\n127.0.0.1\n", unrelated.id(), node.data_dir().display(), node.port);
    std::fs::write(node.data_dir().join("postmaster.pid"), text).expect("a pid file");
    assert_eq!(node.observe().await.postmaster, Postmaster::None);
    let outcome = node.postgres.start(Role::Primary, None, &Cancel::never()).await;
    let alive = unrelated.try_wait().expect("our child").is_none();
    unrelated.kill().and_then(|()| unrelated.wait().map(drop)).expect("our child");
    assert_eq!(outcome, StartOutcome::Running);
    assert!(alive, "the unrelated process was left alone");
}

async fn failing_starts(lab: Lab) {
    let mut node = lab.primary("pg1").await;
    node.postgres.stop(stop_request(StopMode::Fast), None).await;
    let listener = std::net::TcpListener::bind(("127.0.0.1", node.port)).expect("the port is free now");
    assert_eq!(node.postgres.start(Role::Primary, None, &Cancel::never()).await, StartOutcome::Failed);
    assert_eq!(node.postgres.local().state, ServerState::StartFailed);
    drop(listener);
    assert_eq!(node.postgres.start(Role::Primary, None, &Cancel::never()).await, StartOutcome::Running);
    // A server that survived a stop and still responds counts as running again.
    node.postgres.set_state(ServerState::StopFailed);
    assert!(node.postgres.report(Duration::ZERO, soon()).await.server.is_some(), "other members must see the primary");
    node.observe().await;
    assert_eq!(node.postgres.local().state, ServerState::Running);
    // A start fails if the socket directory cannot be created.
    let sockets = lab.path().join("file").join("sockets").display().to_string();
    node.reconfigure(|settings| {
        settings.postgresql.parameters.insert("unix_socket_directories".to_owned(), sockets);
    })
    .await;
    node.postgres.stop(stop_request(StopMode::Fast), None).await;
    std::fs::write(lab.path().join("file"), "").expect("a file");
    assert_eq!(node.postgres.start(Role::Primary, None, &Cancel::never()).await, StartOutcome::Failed);
}

/// Must hold: P4-3, R3-4
async fn reports_are_shared(lab: Lab) {
    let node = lab.primary("pg1").await;
    let standby = lab.standby("pg2", &node).await;
    node.eventually_has("SELECT state FROM pg_stat_replication", "streaming").await;
    let first = node.postgres.report(Duration::from_secs(1), soon()).await;
    let status = first.server.as_ref().expect("the server runs");
    assert!(matches!(status.monitor, Monitor::Primary(_)), "{status:?}");
    assert!(status.server_version >= 120_000 && status.postmaster_start_epoch > 1.6e9, "{status:?}");
    assert!(status.postmaster_start_time.ends_with("+00:00") || status.postmaster_start_time.contains(':'), "{status:?}");
    let [follower] = status.replication.as_slice() else { panic!("{status:?}") };
    let text = |key: &str| follower.get(key).and_then(serde_json::Value::as_str).unwrap_or_default().to_owned();
    assert_eq!((text("usename"), text("application_name"), text("state")), ("replicator".into(), "pg2".into(), "streaming".into()));
    let second = node.postgres.report(Duration::from_secs(60), soon()).await;
    assert!(Arc::ptr_eq(&first, &second), "the second report reuses the first query");
    node.query("CREATE TABLE t AS SELECT 1").await;
    eventually("a replayed transaction", async || {
        let report = standby.postgres.report(Duration::ZERO, soon()).await;
        report.server.as_ref().and_then(|status| status.replayed_timestamp.clone()).ok_or("none".to_owned())
    })
    .await;
    node.postgres.set_role(Role::Demoted);
    let third = node.postgres.report(Duration::from_secs(60), soon()).await;
    assert!(!Arc::ptr_eq(&second, &third), "a report does not outlive a role change");
    node.postgres.stop(stop_request(StopMode::Fast), None).await;
    assert_eq!(node.postgres.report(Duration::from_secs(60), soon()).await.server, None, "a report does not outlive its server");
}

/// Must hold: R3-4
async fn exhausted_connections(lab: Lab) {
    let node = lab.primary("pg1").await;
    assert!(matches!(node.observe().await.monitor, Monitor::Primary(_)), "the loop has its connection");
    let mut clients = Vec::new();
    while let Ok(client) = node.connect().await {
        clients.push(client);
        assert!(clients.len() < 1000, "the connection limit was never reached");
    }
    let report = node.postgres.report(Duration::ZERO, soon()).await;
    let status = report.server.as_ref().expect("the status is read on the loop's connection");
    assert!(matches!(status.monitor, Monitor::Primary(_)), "{status:?}");
}

/// Must hold: P4-4, P4-5
async fn password_file(lab: Lab) {
    let node = lab.primary("pg1").await;
    let standby = lab.standby("pg2", &node).await;
    let path = &standby.settings.postgresql.pgpass;
    let mode = std::fs::metadata(path).expect("the password file exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let text = std::fs::read_to_string(path).expect("the password file exists");
    assert_eq!(text, format!("127.0.0.1:{}:*:replicator:rep\\:pa\\\\ss\n", node.port));
    let conf = standby.file("postgresql.conf");
    assert!(conf.contains("passfile=") && !conf.contains("pa\\\\ss"), "{conf}");
}

crate::lab_tests! {
    empty_node_reports_no_server_and_no_data => empty_node;
    postmaster_is_detached_and_has_expected_arguments => arguments_and_environment;
    fast_stop_reports_backends_gone_and_final_position => fast_stop_events;
    shutdown_position_is_reported_while_wal_is_shipped => stop_while_shipping_wal;
    backends_gone_precedes_shut_down_whichever_is_observed_first => stop_with_read_only_pid_file;
    immediate_stop_does_not_wait_for_fast_stop => concurrent_stops;
    hung_server_is_killed_after_twice_the_timeout => stop_of_hung_server;
    postmaster_death_is_detected_immediately => postmaster_crash;
    running_server_is_adopted_without_restart => adoption;
    replaced_data_directory_is_detected => replaced_data_directory;
    stale_pid_file_with_reused_pid_does_not_block_start => stale_pid_file;
    failed_start_is_reported_and_next_start_succeeds => failing_starts;
    status_requests_share_one_query => reports_are_shared;
    status_is_reported_when_connections_are_exhausted => exhausted_connections;
    password_file_has_replication_password_and_mode_0600 => password_file;
}
