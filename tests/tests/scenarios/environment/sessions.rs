//! A server that serves its open sessions, but admits no new one.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::incidents::eventually_has_status;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind, postgres, skip};
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, NoTls};

use crate::rejoin::{UNREPLICATED, diverge};
use crate::store::eventually_has_read_the_store_for;

const HANG_TIMEOUT: u64 = 4;

async fn cluster_of_two(store: StoreKind) -> Result<Option<Cluster>> {
    if skip::unless_quorate("Patroni has no health checks")? {
        return Ok(None);
    }
    let dynamic = json!({"quorate": {"hang_timeout": HANG_TIMEOUT}});
    let builder = Cluster::builder().store(store).members(2).times(Times::steady()).dynamic(&dynamic);
    builder.start_with_first_as_leader().await.map(Some)
}

/// Opens sessions as `user` until the server refuses the next one.
async fn take_every_connection(node: &Node, user: &str) -> Result<Vec<Client>> {
    let mut config = tokio_postgres::Config::new();
    config.host_path(&node.postgres.sockets).port(node.postgres.address.port()).user(user).dbname("postgres");
    let mut sessions = Vec::new();
    loop {
        match config.connect(NoTls).await {
            Ok((session, connection)) => {
                tokio::spawn(connection);
                sessions.push(session);
            }
            Err(error) if error.code() == Some(&tokio_postgres::error::SqlState::TOO_MANY_CONNECTIONS) => return Ok(sessions),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Makes every new session fail with the SQLSTATE of a missing shared memory file, on all versions of PostgreSQL.
async fn break_logins(node: &Node) -> Result<()> {
    fs::write(node.data_dir.join("postgresql.auto.conf"), "session_preload_libraries = 'missing'\n")?;
    node.signal_postmaster(Signal::SIGHUP)?;
    poll::until(&format!("{} reports failing logins", node.name), WAIT_TIMEOUT, async || {
        ensure!(node.read_log().contains("new sessions fail"), "not yet");
        Ok(())
    })
    .await
}

async fn repair_logins(node: &Node) -> Result<()> {
    fs::write(node.data_dir.join("postgresql.auto.conf"), "")?;
    poll::until(&format!("{} admits sessions", node.name), WAIT_TIMEOUT, async || {
        node.signal_postmaster(Signal::SIGHUP)?;
        node.ask("SELECT 1").await.map(drop)
    })
    .await
}

/// The agent's login probe meets the limit for longer than `hang_timeout`, which must cause nothing.
/// Covered in CI by `only_internal_errors_are_reported_and_retried_at_once`.
#[scenario(extended(etcd), versions)]
async fn primary_without_free_connections_stays_until_a_switchover(store: StoreKind) -> Result<()> {
    let Some(mut cluster) = cluster_of_two(store).await? else { return Ok(()) };
    let (old, new) = (cluster.node("pg1")?, cluster.node("pg2")?);
    let mut sessions = take_every_connection(old, "postgres").await?;
    eventually_has_read_the_store_for(old, HANG_TIMEOUT * 3).await?;
    eventually_has_status(old, "/primary", 200).await?;
    // The check borrows the open sessions, and must return them.
    let report = old.get("/diagnostics").await?.body;
    ensure!(report.contains("login.local"), "{report}");
    // A probe may have held a connection during the first round.
    sessions.extend(take_every_connection(old, "postgres").await?);

    let response = cluster.switchover(old, "pg1", Some("pg2")).await?;

    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_leads(new).await?;
    let log = old.read_log();
    ensure!(!log.contains("requesting a switchover") && !log.contains("Exception during CHECKPOINT"), "{log}");
    cluster.eventually_returns(old).await?;
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd), versions)]
async fn former_primary_is_rewound_through_a_reserved_connection(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni rewinds only as the rewind user")? {
        return Ok(());
    }
    let dynamic = json!({"postgresql": {"parameters": {"superuser_reserved_connections": 10}}});
    let cluster = Cluster::builder().store(store).with_links().dynamic(&dynamic).start().await?;
    let old = diverge(&cluster).await?;
    let (created, leader) = (old.data_created_at()?, cluster.leader().await?);
    leader.execute("CREATE ROLE app LOGIN").await?;
    let mut sessions = Vec::new();
    // Other sessions come and go.
    for _ in 0..3 {
        sessions.extend(take_every_connection(leader, "app").await?);
        eventually_has_read_the_store_for(leader, 1).await?;
    }

    old.start()?;

    cluster.eventually_returns(old).await?;
    ensure!(old.data_created_at()? == created, "{} was cloned instead of rewound", old.name);
    ensure!(old.read_log().contains("user=postgres"), "the rewind user had a free connection");
    let report = cluster.ctl(&["check"]).await?.stdout;
    ensure!(!report.contains("pg_hba"), "{report}");
    drop(sessions);
    cluster.finish(UNREPLICATED).await
}

/// Covered in CI by `login_failures_request_switchover_to_healthy_standby`.
#[scenario(extended(etcd), safety, versions)]
async fn primary_that_fails_logins_switches_over_once_a_standby_admits_them(store: StoreKind) -> Result<()> {
    let Some(mut cluster) = cluster_of_two(store).await? else { return Ok(()) };
    let (old, new) = (cluster.node("pg1")?, cluster.node("pg2")?);
    let session = postgres::connect(&old.postgres, TargetSessionAttrs::Any, Duration::from_secs(30)).await?;
    break_logins(new).await?;
    break_logins(old).await?;
    poll::until("the leader finds no successor", WAIT_TIMEOUT, async || {
        ensure!(old.get("/journal").await?.body.contains("no eligible node is known to be healthy"), "not yet");
        Ok(())
    })
    .await?;
    eventually_has_status(old, "/primary", 200).await?;
    eventually_has_status(new, "/replica", 503).await?;
    session.batch_execute("CREATE TABLE kept AS SELECT 1").await?;

    repair_logins(new).await?;

    cluster.eventually_leads(new).await?;
    new.ask("SELECT * FROM kept").await?;
    repair_logins(old).await?;
    cluster.eventually_returns(old).await?;
    ensure!(!old.read_log().contains("running pg_rewind"), "the shutdown was not clean");
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd), safety)]
async fn primary_that_fails_logins_switches_over_without_a_session_of_the_agent(store: StoreKind) -> Result<()> {
    let Some(mut cluster) = cluster_of_two(store).await? else { return Ok(()) };
    let (old, new) = (cluster.node("pg1")?, cluster.node("pg2")?);
    let session = postgres::connect(&old.postgres, TargetSessionAttrs::Any, Duration::from_secs(30)).await?;
    session.batch_execute("CREATE TABLE kept AS SELECT 1").await?;
    break_logins(old).await?;

    session.batch_execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'Patroni %'").await?;

    cluster.eventually_leads(new).await?;
    new.ask("SELECT * FROM kept").await?;
    repair_logins(old).await?;
    cluster.eventually_returns(old).await?;
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}
