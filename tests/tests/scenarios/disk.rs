//! A file system without room.

use std::fs;

use anyhow::{Result, ensure};
use tests::poll::{self, PATIENCE};
use tests::{Cluster, Loss, StoreKind, skip};

/// Must hold: case 39
#[scenario(ci(etcd), extended(raft), safety)]
async fn a_primary_whose_disk_is_full_is_replaced_and_returns_when_there_is_room(store: StoreKind) -> Result<()> {
    if !nix::unistd::Uid::effective().is_root() {
        skip::report("a small file system, which only root can mount");
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).volume_of(0, "300m").start().await?;
    let first = cluster.node("pg1")?;
    let leader = cluster.leader().await?;
    if leader.name != first.name {
        let answer = cluster.switchover(leader, &leader.name, Some(&first.name)).await?;
        ensure!(answer.status == 200, "{answer:?}");
        cluster.eventually_leads(first).await?;
        cluster.eventually_settled().await?;
    }

    let ballast = first.fill_volume()?;
    // Only WAL is written: a table that cannot grow would merely refuse rows. What is preallocated is used up first.
    poll::until("another node leads", PATIENCE, async || {
        let _ = first.execute("SELECT pg_logical_emit_message(false, 'filler', repeat('x', 1000000)) FROM generate_series(1, 64)").await;
        let owner = cluster.store.get(&cluster.key("leader")).await?;
        ensure!(owner.as_ref().is_some_and(|owner| owner != &first.name), "the lock says {owner:?}");
        Ok(())
    })
    .await?;
    cluster.eventually_leader_other_than(first).await?;
    cluster.eventually_writes().await?;

    fs::remove_file(ballast)?;
    cluster.eventually_returns(first).await?;
    cluster.finish(Loss::SUDDEN_DEATH).await
}
