//! Network partitions that isolate a single node.

use anyhow::{Result, ensure};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Link, Loss, Node, StoreKind};

async fn eventually_takes_no_writes(node: &Node) -> Result<()> {
    poll::until(&format!("{} takes no writes", node.name), WAIT_TIMEOUT, async || {
        // The server may be read-only, or temporarily stopped.
        let recovering = node.ask("SELECT pg_is_in_recovery()").await.unwrap_or_else(|_| "t".to_owned());
        ensure!(recovering == "t", "it is a primary");
        Ok(())
    })
    .await
}

/// Must hold: SAF1, SAF2
#[scenario(ci(etcd, other_stores), extended(raft), safety)]
async fn isolated_leader_steps_down_before_another_is_promoted(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).with_links().start().await?;
    let old = cluster.leader().await?;

    cluster.cut(old, Link::All)?;

    cluster.eventually_leader_other_than(old).await?;
    eventually_takes_no_writes(old).await?;
    cluster.heal(old)?;
    cluster.eventually_returns(old).await?;
    // Commits acknowledged between the partition and the demotion were not replicated.
    let unreplicated = Loss::UnreplicatedTail(cluster.times.ttl);
    cluster.finish(unreplicated).await
}

/// The leader loses only its link to the store, and still reaches the other members.
/// Covered in CI by `isolated_leader_steps_down_before_another_is_promoted`.
#[scenario(extended(etcd, raft), safety)]
async fn leader_without_store_steps_down_before_lock_expiry(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).with_links().start().await?;
    let old = cluster.leader().await?;

    cluster.cut(old, Link::Store)?;

    cluster.eventually_leader_other_than(old).await?;
    cluster.heal(old)?;
    cluster.eventually_returns(old).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Covered in CI by `standby_keeps_running_during_store_outage`.
#[scenario(extended(etcd, raft), safety)]
async fn isolated_replica_does_not_affect_the_leader(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).with_links().start().await?;
    let leader = cluster.leader().await?;
    let replica = cluster.another(leader)?;

    cluster.cut(replica, Link::All)?;
    let gone = cluster.key(&format!("members/{}", replica.name));
    poll::until("the store has forgotten the replica", WAIT_TIMEOUT, async || {
        ensure!(cluster.store.get(&gone).await?.is_none(), "it is still a member");
        Ok(())
    })
    .await?;
    cluster.eventually_writes().await?;
    ensure!(cluster.leader().await?.name == leader.name);

    cluster.heal(replica)?;
    cluster.eventually_follows(replica, leader).await?;
    ensure!(leader.timeline().await? == 1);
    cluster.finish(Loss::None).await
}
