//! Bootstrapping a cluster from empty data directories.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, StoreKind};

/// Must hold: P9-1
#[scenario(ci(etcd), extended(raft, other_stores), versions(raft), slow(etcd))]
async fn empty_nodes_bootstrap_a_leader_and_two_replicas(store: StoreKind) -> Result<()> {
    let mut cluster = Cluster::builder().store(store).long_ttl().assemble().await?;
    cluster.start_all()?;
    let leader = cluster.eventually_settled().await?;

    let identifier = leader.ask("SELECT system_identifier FROM pg_control_system()").await?;
    let published = cluster.store.get(&cluster.key("initialize")).await?;
    ensure!(published.as_deref() == Some(&identifier), "{published:?} was published for {identifier}");
    for node in cluster.others(leader) {
        let theirs = node.ask("SELECT system_identifier FROM pg_control_system()").await?;
        ensure!(theirs == identifier, "{} is {theirs}, the leader {identifier}", node.name);
    }
    let owner = cluster.store.get(&cluster.key("leader")).await?;
    ensure!(owner.as_deref() == Some(&leader.name), "{} leads, but the lock says {owner:?}", leader.name);

    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd, raft))]
async fn bootstrap_applies_configured_initdb_options_and_parameters(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder()
        .store(store)
        .members(1)
        .bootstrapped()
        .dynamic(&json!({"postgresql": {"parameters": {"work_mem": "7MB", "max_connections": 33}}}))
        .local(&json!({"postgresql": {"parameters": {"log_line_prefix": "here: "}}}))
        .start()
        .await?;
    let leader = cluster.leader().await?;

    for (setting, expected) in [
        ("data_checksums", "on"),
        ("server_encoding", "UTF8"),
        ("work_mem", "7MB"),
        ("max_connections", "33"),
        ("log_line_prefix", "here: "),
    ] {
        let found = leader.ask(&format!("SHOW {setting}")).await?;
        ensure!(found == expected, "{setting} is {found:?} and should be {expected:?}");
    }
    let config: Value = leader.get("/config").await?.json()?;
    ensure!(config["postgresql"]["parameters"]["work_mem"] == "7MB", "/config is {config}");
    cluster.finish(Loss::None).await
}

/// Callbacks run with umask 0077. The log file gets its mode from the umask that the agent inherited.
#[scenario(extended(etcd, raft))]
async fn scripts_get_private_umask_but_log_does_not(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder()
        .store(store)
        .members(1)
        .bootstrapped()
        .local(&json!({"log": {"dir": "."}, "postgresql": {"callbacks": {"on_start": "sh -c 'umask > umask.new; mv umask.new umask'"}}}))
        .start()
        .await?;
    let node = cluster.leader().await?;

    let umask = poll::until("the callback has run", WAIT_TIMEOUT, async || Ok(fs::read_to_string(node.directory.join("umask"))?)).await?;
    ensure!(umask.trim() == "0077", "scripts run with umask {umask}");
    let ours = node.directory.join("ours");
    File::create(&ours)?;
    let mode = |path: &Path| Ok::<_, std::io::Error>(fs::metadata(path)?.permissions().mode() & 0o777);
    let (log, ours) = (mode(&node.directory.join("patroni.log"))?, mode(&ours)?);
    ensure!(log == ours, "the log has mode {log:o}, and what the agent's parent makes {ours:o}");
    cluster.finish(Loss::None).await
}
