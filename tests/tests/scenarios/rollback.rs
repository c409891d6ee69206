//! A store that is restored from a backup, or wiped.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind};

use crate::sync::eventually_synchronous;

/// Must hold: X30
#[scenario(ci(raft), extended(etcd), safety)]
async fn restored_lock_does_not_promote_former_leader(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&json!({"synchronous_mode": true})).start().await?;
    let old = cluster.leader().await?;
    eventually_synchronous(&cluster, old, 1).await?;
    cluster.back_up_store().await?;
    old.stop().await?;
    let new = cluster.eventually_leader_other_than(old).await?;
    eventually_synchronous(&cluster, new, 1).await?;
    new.execute("CREATE TABLE kept AS SELECT generate_series(1, 1000)").await?;
    // Restoring the embedded store restarts the agents, which then know only the state that they saved to disk.
    if store == StoreKind::Raft {
        poll::until("the new leader has recorded its timeline", WAIT_TIMEOUT, async || {
            let marker: Value = serde_json::from_str(&std::fs::read_to_string(new.data_dir.join("quorate.store"))?)?;
            ensure!(marker["timeline"] == 2, "{marker}");
            Ok(())
        })
        .await?;
    }

    cluster.restore_store().await?;
    old.start()?;

    cluster.eventually_settled().await?;
    cluster.eventually_writes().await?;
    for node in cluster.nodes() {
        poll::until(&format!("{} has the rows", node.name), WAIT_TIMEOUT, async || {
            ensure!(node.ask("SELECT count(*) FROM kept").await? == "1000");
            Ok(())
        })
        .await?;
    }
    ensure!(cluster.nodes().iter().any(|node| node.read_log().contains("the store was restored, wiped or rebuilt")));
    cluster.finish(Loss::None).await
}

/// Must hold: X30
#[scenario(ci(etcd), extended(raft), safety)]
async fn failover_works_after_the_store_was_wiped(store: StoreKind) -> Result<()> {
    // A cycle that fails while the store is down would discard the cached view by itself, so the wipe must fit between two cycles.
    let cluster = Cluster::builder().store(store).times(Times::patroni_defaults()).start().await?;
    // The new store must stay below this revision until the leader dies.
    for count in 0..300 {
        cluster.store.put("/other", &count.to_string()).await?;
    }

    cluster.wipe_store().await?;

    let leader = cluster.eventually_settled().await?;
    cluster.eventually_writes().await?;
    leader.kill().await?;
    cluster.eventually_leader_other_than(leader).await?;
    cluster.eventually_writes().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Wipes the embedded store, and restarts only the agents of the standbys. Returns the former primary, which its guard has stopped.
async fn wipe_and_start_the_standbys(cluster: &Cluster) -> Result<&Node> {
    // The node with the lowest address bootstraps the new store.
    let (first, primary) = (cluster.node("pg1")?, cluster.node("pg3")?);
    ensure!(cluster.switchover(first, &first.name, Some(&primary.name)).await?.status == 200);
    cluster.eventually_leads(primary).await?;
    cluster.eventually_settled().await?;
    for node in cluster.nodes() {
        node.kill_agent().await?;
    }
    for node in cluster.nodes() {
        std::fs::remove_dir_all(node.directory.join("raft"))?;
    }
    cluster.others(primary).try_for_each(Node::start)?;
    poll::until("the standbys wait, and the primary has stopped", WAIT_TIMEOUT, async || {
        for standby in cluster.others(primary) {
            ensure!(standby.read_log().contains("waiting for the agent of the primary"), "{} does not wait", standby.name);
        }
        ensure!(primary.postmaster().is_none(), "it runs");
        Ok(())
    })
    .await?;
    ensure!(cluster.store.get(&cluster.key("leader")).await?.is_none(), "a standby has taken the lock");
    Ok(primary)
}

/// The standbys alone form the majority of the wiped store, and must not take the leader lock.
/// Must hold: X30
#[scenario(ci(raft), safety)]
async fn standbys_wait_for_primary_after_store_wipe(store: StoreKind) -> Result<()> {
    let mut cluster = Cluster::builder().store(store).times(Times::steady()).start_with_first_as_leader().await?;
    cluster.begin_checking().await?;

    wipe_and_start_the_standbys(&cluster).await?.start()?;

    cluster.eventually_settled().await?;
    cluster.eventually_writes().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Covered in CI by `restarted_standby_waits_for_manual_failover_after_store_wipe`.
#[scenario(extended(raft), safety)]
async fn manual_failover_recovers_wiped_store_without_primary(store: StoreKind) -> Result<()> {
    let mut cluster = Cluster::builder().store(store).times(Times::steady()).start_with_first_as_leader().await?;
    cluster.begin_checking().await?;
    let former = wipe_and_start_the_standbys(&cluster).await?;

    cluster.ctl(&["failover", "--candidate", "pg2", "--force"]).await?.success()?;

    cluster.eventually_leads(cluster.node("pg2")?).await?;
    former.start()?;
    cluster.eventually_settled().await?;
    cluster.eventually_writes().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}
