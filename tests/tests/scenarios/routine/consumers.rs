//! A replication client that blocks a planned stop is disconnected, and the server shuts down cleanly.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Node, StoreKind, postgres, process};
use tokio::process::Child;

use super::{pair, restart};
use crate::sync::eventually_synchronous;

/// Starts `program` as a replication client of `leader`, and waits until it streams.
async fn connect(cluster: &Cluster, leader: &Node, name: &str, program: &str, arguments: &[&str]) -> Result<Child> {
    let address = leader.postgres.address;
    let login = match program {
        "pg_receivewal" => format!("host={} port={} user=replicator password=rep-secret", address.ip(), address.port()),
        _ => tests::outside::conninfo(&leader.postgres),
    };
    let source = format!("{login} application_name={name}");
    let program = leader.program(&postgres::bin_dir()?.join(program)).arguments(["--no-loop", "--dbname", &source]).arguments(arguments);
    let child = program.spawn(&cluster.sandbox().directory().join(format!("{name}.log")))?;
    let state = format!("SELECT state FROM pg_stat_replication WHERE application_name = '{name}'");
    poll::until(&format!("{name} streams"), WAIT_TIMEOUT, async || {
        (leader.ask(&state).await? == "streaming").then_some(()).context("it does not")
    })
    .await?;
    Ok(child)
}

async fn archiver(cluster: &Cluster, leader: &Node, name: &str) -> Result<Child> {
    let directory = cluster.sandbox().make(name)?;
    connect(cluster, leader, name, "pg_receivewal", &["--synchronous", "--directory", &directory.to_string_lossy()]).await
}

fn freeze(child: &Child) -> Result<()> {
    process::signal_all(&[Pid::from_raw(child.id().context("it has exited")?.try_into()?)], Signal::SIGSTOP);
    Ok(())
}

/// Writes more WAL than a socket buffer holds.
async fn fill_sockets(leader: &Node) -> Result<()> {
    leader.execute("SET synchronous_commit = local; CREATE TABLE bulk AS SELECT repeat('x', 1000) FROM generate_series(1, 40000)").await
}

fn terminated(node: &Node) -> Vec<String> {
    node.read_log().lines().filter(|line| line.contains("terminated the WAL sender")).map(str::to_owned).collect()
}

#[scenario(extended(etcd))]
async fn stalled_receivers_block_neither_restart_nor_switchover(store: StoreKind) -> Result<()> {
    let parameters = json!({"wal_level": "logical", "wal_sender_timeout": 0});
    let cluster = pair(store, json!({"ignore_slots": [{"name": "cdc"}], "postgresql": {"parameters": parameters}})).await?;
    let leader = cluster.leader().await?;
    leader.execute("CREATE UNLOGGED TABLE staging AS SELECT 1").await?;
    leader.execute("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')").await?;
    let mut logical = connect(&cluster, leader, "feed", "pg_recvlogical", &["--slot=cdc", "--start", "--file=-"]).await?;
    let mut physical = archiver(&cluster, leader, "full").await?;
    freeze(&logical)?;
    freeze(&physical)?;
    fill_sockets(leader).await?;
    let _healthy = archiver(&cluster, leader, "healthy").await?;

    restart(leader).await?;

    let named = terminated(leader);
    ensure!(named.len() == 2 && named[0].contains("slot cdc") && named[1].contains("full"), "{named:?}");
    ensure!(leader.ask("SELECT count(*) FROM staging").await? == "1");
    let unread = "SELECT count(*) FROM pg_logical_slot_peek_changes('cdc', NULL, NULL) WHERE data LIKE 'table public.bulk%'";
    ensure!(leader.ask(unread).await? == "40000");

    cluster.eventually_settled().await?;
    let mut idle = archiver(&cluster, leader, "idle").await?;
    freeze(&idle)?;
    let response = cluster.switchover(leader, &leader.name, None).await?;
    ensure!(response.status == 200, "{}", response.body);
    ensure!(cluster.eventually_settled().await?.name != leader.name && terminated(leader).len() == 3);

    for child in [&mut logical, &mut physical, &mut idle] {
        child.kill().await?;
    }
    cluster.finish(Loss::None).await
}

/// A session blocks the shutdown, so the healthy receiver must not be disconnected.
#[scenario(extended(etcd))]
async fn primary_stop_timeout_completes_a_switchover(store: StoreKind) -> Result<()> {
    let cluster = pair(store, json!({"synchronous_mode": true, "primary_stop_timeout": 3, "postgresql": {"use_pg_rewind": true}})).await?;
    let old = cluster.leader().await?;
    eventually_synchronous(&cluster, old, 1).await?;
    old.execute("CREATE TABLE acknowledged AS SELECT 1").await?;
    let _healthy = archiver(&cluster, old, "healthy").await?;
    old.busy_backend(std::time::Duration::from_secs(600)).await?;
    process::signal_all(&old.server_processes("COPY"), Signal::SIGSTOP);

    let response = cluster.switchover(old, &old.name, None).await?;

    ensure!(response.status == 200, "{}", response.body);
    let new = cluster.eventually_settled().await?;
    ensure!(new.name != old.name && new.ask("SELECT count(*) FROM acknowledged").await? == "1");
    ensure!(terminated(old).is_empty());
    cluster.finish(Loss::None).await
}
