//! Moves a cluster to another store while clients write, following `docs/how-to/migrate.md`.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Node, StoreKind, skip};
use tokio::time::Instant;

use crate::pause::eventually_pause_is;

/// The documented procedure.
const RECIPE: &str = include_str!("../../../../docs/how-to/migrate.md");

/// Checks that the recipe contains `command`, and returns its arguments.
fn step(command: &str) -> Result<Vec<&str>> {
    ensure!(RECIPE.contains(&format!("\nquoratectl {command}\n")), "the recipe does not say `quoratectl {command}`");
    Ok(command.split(' ').collect())
}

#[scenario(extended)]
async fn etcd_to_raft_move_keeps_writes_running() -> Result<()> {
    moves(StoreKind::Etcd, StoreKind::Raft).await
}

#[scenario(extended)]
async fn etcd_to_consul_move_keeps_writes_running() -> Result<()> {
    moves(StoreKind::Etcd, StoreKind::Consul).await
}

#[scenario(extended)]
async fn zookeeper_to_etcd_move_keeps_writes_running() -> Result<()> {
    moves(StoreKind::ZooKeeper, StoreKind::Etcd).await
}

#[scenario(extended)]
async fn kubernetes_to_raft_move_keeps_writes_running() -> Result<()> {
    moves(StoreKind::Kubernetes, StoreKind::Raft).await
}

/// The agent's log recommends this move, exactly once.
#[scenario(extended)]
async fn etcd_v2_to_v3_move_keeps_writes_running() -> Result<()> {
    moves(StoreKind::EtcdV2, StoreKind::Etcd).await
}

async fn moves(from: StoreKind, to: StoreKind) -> Result<()> {
    if skip::unless_store_available(from)? || skip::unless_store_available(to)? {
        return Ok(());
    }
    let mut cluster = Cluster::builder().store(from).long_ttl().start().await?;
    let primary = cluster.leader().await?.name.clone();
    let advice = cluster.node(&primary)?.read_log().matches("rename the section to `etcd3`").count();
    ensure!(advice == usize::from(from == StoreKind::EtcdV2), "the way to the new API of etcd is told {advice} times");
    cluster.patch_config(&json!({"postgresql": {"parameters": {"work_mem": "9MB"}}})).await?;
    let postmasters: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    let old_file = cluster.sandbox().directory().join("old.yml");
    std::fs::copy(cluster.nodes().first().context("a node")?.file(), &old_file)?;
    cluster.sandbox().account().own(&old_file)?;
    let began = Instant::now();

    // 1. Enter maintenance mode.
    cluster.ctl(&step("pause --wait")?).await?.success()?;
    eventually_pause_is(&cluster, true).await?;
    // 2. Write the new store into every configuration file.
    let former = cluster.configure_new_store(to).await?;
    // 3. Restart the agents, the primary's first.
    let leader = cluster.node(&primary)?;
    for node in std::iter::once(leader).chain(cluster.others(leader)) {
        let status = node.stop().await?;
        ensure!(status == Some(0), "the agent of {} ended with status {status:?}", node.name);
        node.start()?;
    }
    // 4. Check that the new store has all members and the configuration.
    poll::until("the new store knows the cluster", WAIT_TIMEOUT, async || {
        let listed = cluster.ctl(&step("list")?).await?.success()?;
        ensure!(listed.contains("Maintenance mode: on"), "{listed}");
        for node in cluster.nodes() {
            let line = listed.lines().find(|line| line.contains(&format!("| {} ", node.name))).context("not listed")?;
            let role = if node.name == primary { "Leader" } else { "Replica" };
            ensure!(line.contains(role) && (line.contains("running") || line.contains("streaming")), "{listed}");
        }
        Ok(())
    })
    .await?;
    let config = cluster.ctl(&step("show-config")?).await?.success()?;
    ensure!(config.contains("work_mem: 9MB"), "the configuration did not come along: {config}");
    // 5. Leave maintenance mode.
    cluster.ctl(&step("resume --wait")?).await?.success()?;
    // 6. Remove the cluster from the old store.
    let old_leader = former.get(&cluster.key("leader")).await?;
    let mut answers = vec![cluster.scope.as_str(), "Yes I am aware"];
    answers.extend(old_leader.as_deref());
    let mut arguments = step("-c old.yml remove main")?;
    // The file and the cluster's name are this test's own.
    arguments.drain(..2);
    arguments.pop();
    arguments.push(cluster.scope.as_str());
    cluster.ctl_with(&old_file, &arguments, &answers).await?.success()?;
    ensure!(former.get(&cluster.key("config")).await?.is_none(), "the old store still has a configuration");

    let after: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    ensure!(after == postmasters, "a PostgreSQL was restarted");
    ensure!(cluster.eventually_settled().await?.name == primary, "another node leads");
    ensure!(cluster.node(&primary)?.timeline().await? == 1, "somebody was promoted");
    let gap = cluster.history()?.longest_gap_since(began);
    ensure!(gap < cluster.times.ttl / 2, "no writes for {gap:?}");
    cluster.finish(Loss::None).await
}
