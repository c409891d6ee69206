//! Standbys that wait for WAL or an upstream, and what ends the wait.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::BootClock;
use dcs_core::model::Role;
use dcs_core::model::{Lsn, ServerState};
use ha_engine::Cancel;
use ha_engine::decide::observation::{Monitor, Upstream};
use ha_engine::ports::postgres::*;
use ha_engine::ports::{FollowPlan, PromoteOutcome, RecoveryDiff, RewindOutcome, StartOutcome, StopMode};
use ha_engine::postgres::LocalPostgres;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::lab::{Lab, Node, WAIT_TIMEOUT, eventually, shell, soon, stop_request};

impl Lab {
    /// Creates a node with autovacuum off, so that it writes no WAL by itself.
    fn quiet_node(&self, name: &str) -> Node {
        let mut settings = self.settings(name);
        settings.postgresql.parameters.insert("autovacuum".to_owned(), "off".to_owned());
        self.node_with(settings)
    }
}

impl Node {
    async fn insert_position(&self) -> Lsn {
        self.query("SELECT pg_current_wal_insert_lsn()").await.parse().expect("a position")
    }
}

/// Suspends the background writer, so that no WAL is written unless requested. It resumes when the node is dropped.
async fn suspend_background_writer(node: &Node) {
    let pid = node.query("SELECT pid FROM pg_stat_activity WHERE backend_type = 'background writer'").await;
    kill(Pid::from_raw(pid.parse().expect("a pid")), Signal::SIGSTOP).expect("the signal is sent");
}

/// A rewound primary waits for WAL that an idle leader does not write.
///
/// Must hold: P22a-5, P6-4
async fn rewind_from_idle_leader(lab: Lab) {
    let first = lab.quiet_node("pg1");
    first.bootstrap().await;
    let second = lab.quiet_node("pg2");
    second.clone_from(&first).await;
    second.follow(&first).await;
    second.eventually_catches_up_with(&first).await;
    first.postgres.stop(stop_request(StopMode::Immediate), None).await;
    assert_eq!(second.postgres.promote(WAIT_TIMEOUT, &Cancel::never()).await, PromoteOutcome::Promoted);
    second.query("CREATE TABLE t AS SELECT 1 AS n").await;
    // The first read of a row may set a hint bit, and the first one after a checkpoint is WAL-logged. Set them all now.
    second.query("VACUUM").await;
    assert!(second.postgres.checkpoint(&Cancel::never()).await);
    suspend_background_writer(&second).await;
    // Right after a WAL switch, the insert position is just past a page header, where no record ends.
    second.query("SELECT pg_switch_wal()").await;

    first.postgres.single_user_recovery(&Cancel::never()).await.expect("crash recovery succeeds");
    assert_eq!(first.postgres.rewind(&second.upstream(), true, &Cancel::never()).await, RewindOutcome::Done);
    let needed = first.postgres.control_data(soon()).await.expect("a control file").minimum_recovery_end;
    let plan = first.follow_plan(&second);
    if second.query("SELECT current_setting('server_version_num')::int < 140000").await == "t" {
        // Before 14, `pg_rewind` creates a temporary table on its source, so the WAL that the node needs has always been written.
        first.follow(&second).await;
        first.eventually_catches_up_with(&second).await;
        assert_eq!(first.query("SELECT n FROM t").await, "1");
        return;
    }
    let outcome = first.postgres.follow(&plan, false, Some(Duration::from_secs(1)), &Cancel::never()).await;
    assert_eq!(outcome, StartOutcome::StillStarting, "the standby has all WAL, but is not consistent yet");
    assert_eq!((first.observe().await.monitor, needed), (Monitor::NotAsked, second.insert_position().await));
    // If the leader failed now, the standby would wait forever unless it could be pointed at the next leader.
    assert_eq!(first.postgres.recovery_diff(&plan, soon()).await, RecoveryDiff::None);
    let elsewhere = FollowPlan { upstream: Some(Upstream { port: Some(1), ..second.upstream() }), ..plan.clone() };
    assert_eq!(first.postgres.recovery_diff(&elsewhere, soon()).await, RecoveryDiff::Reload);
    // A new agent that adopts the server in this state can rely only on its files.
    let other = LocalPostgres::new(Arc::new(first.settings.clone()), Arc::new(BootClock));
    other.adopt(soon()).await;
    assert_eq!(other.local().state, ServerState::Starting);
    assert_eq!(other.recovery_diff(&plan, soon()).await, RecoveryDiff::None);
    assert_eq!(other.recovery_diff(&elsewhere, soon()).await, RecoveryDiff::Reload);

    second.postgres.write_wal_record(soon()).await;
    let written = second.insert_position().await;
    assert!(written > needed, "{written} is not beyond {needed}");
    eventually("the standby is consistent", async || match first.observe().await {
        seen if seen.state == ServerState::Running => Ok(()),
        seen => Err(format!("{seen:?}")),
    })
    .await;
    eventually("the record is replayed", async || match first.standby_monitor().await.replayed {
        replayed if replayed >= written => Ok(()),
        replayed => Err(format!("{replayed} of {written}")),
    })
    .await;
    assert_eq!(first.query("SELECT n FROM t").await, "1");
}

/// A standby waits for its retry interval after the upstream restarts. The interval is so long that only SIGHUP can end the wait within the
/// test.
///
/// Must hold: P22a-4
async fn restarted_upstream(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let mut settings = lab.settings("pg2");
    settings.postgresql.parameters.insert("wal_retrieve_retry_interval".to_owned(), "1h".to_owned());
    let reloads = lab.path().join("reloads");
    settings.postgresql.callbacks.insert("on_reload".to_owned(), shell(&format!("echo reload >> {}", reloads.display())));
    let standby = lab.node_with(settings);
    standby.clone_from(&primary).await;
    standby.follow(&primary).await;
    standby.eventually_catches_up_with(&primary).await;

    let sleeps = async || match standby.sql("SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'").await {
        Ok(Some(event)) if event == "RecoveryRetrieveRetryInterval" => Ok(()),
        other => Err(format!("{other:?}")),
    };
    primary.postgres.stop(stop_request(StopMode::Fast), None).await;
    eventually("the startup process sleeps after a failed attempt", sleeps).await;
    assert_eq!(primary.postgres.start(Role::Primary, None, &Cancel::never()).await, StartOutcome::Running);
    assert_eq!(sleeps().await, Ok(()), "the standby has not noticed that its upstream is back");
    assert!(!standby.standby_monitor().await.is_streaming());

    standby.postgres.nudge().await;
    standby.eventually_streams().await;
    primary.query("CREATE TABLE t AS SELECT 1").await;
    standby.eventually_has("SELECT count(*) FROM t", "1").await;
    assert!(!reloads.exists(), "`nudge` runs no callback");
}

/// A WAL receiver that gets no response waits for as long as the connection is open.
async fn unresponsive_upstream(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let standby = lab.node("pg2");
    standby.clone_from(&primary).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let upstream = Upstream { port: Some(silent.local_addr().expect("an address").port()), ..primary.upstream() };
    let plan = FollowPlan { upstream: Some(upstream), ..standby.follow_plan(&primary) };
    assert_eq!(standby.postgres.follow(&plan, false, None, &Cancel::never()).await, StartOutcome::Running);
    let (first, _) = timeout(WAIT_TIMEOUT, silent.accept()).await.expect("the receiver connects").expect("a connection");

    standby.postgres.end_wal_receiver().await;
    standby.postgres.nudge().await;

    let (_second, _) = timeout(WAIT_TIMEOUT, silent.accept()).await.expect("another receiver").expect("a connection");
    drop(first);
}

crate::lab_tests! {
    wal_receiver_without_response_is_replaced => unresponsive_upstream;
    nudge_resumes_streaming_after_upstream_restart => restarted_upstream;
    wal_record_on_idle_leader_makes_rewound_node_consistent => rewind_from_idle_leader;
}
