//! Rebuilding a replica on request.

use anyhow::{Result, ensure};
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, StoreKind};

/// Must hold: E3
#[scenario(extended(etcd, raft), slow(raft))]
async fn reinit_reclones_the_replica(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let replica = cluster.another(leader)?;
    let created = replica.data_created_at()?;

    let output = cluster.ctl(&["reinit", &cluster.scope, &replica.name, "--force", "--wait"]).await?.success()?;

    ensure!(output.contains(&format!("Success: reinitialize for member {}", replica.name)), "{output}");
    poll::until("the copy is new", WAIT_TIMEOUT, async || {
        ensure!(replica.data_created_at()? != created, "the old data is still there");
        Ok(())
    })
    .await?;
    cluster.eventually_follows(replica, leader).await?;
    cluster.finish(Loss::None).await
}

/// Must hold: H6
#[scenario(extended(etcd, raft))]
async fn reinit_repairs_a_corrupt_replica(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let replica = cluster.another(leader)?;

    ensure!(replica.stop().await? == Some(0));
    std::fs::remove_dir_all(replica.data_dir.join("pg_xact"))?;
    std::fs::write(replica.data_dir.join("global/pg_control"), "nonsense")?;
    replica.start()?;
    poll::until("the agent is there", WAIT_TIMEOUT, async || replica.get("/patroni").await.map(drop)).await?;
    poll::until("the agent accepts the request", WAIT_TIMEOUT, async || {
        let response = replica.send("POST", "/reinitialize", &json!({"force": true})).await?;
        ensure!(response.status == 200, "{response:?}");
        Ok(())
    })
    .await?;

    cluster.eventually_follows(replica, leader).await?;
    cluster.finish(Loss::None).await
}

/// Must hold: E3
#[scenario(extended(etcd, raft))]
async fn leader_refuses_reinit(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(2).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let created = leader.data_created_at()?;

    let response = leader.send("POST", "/reinitialize", &json!({"force": true})).await?;

    ensure!((response.status, response.body.as_str()) == (503, "I am the leader, can not reinitialize"), "{response:?}");
    ensure!(leader.data_created_at()? == created);
    cluster.finish(Loss::None).await
}
