//! Nodes whose file system is full.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use tests::cluster::Builder;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, StoreKind, skip};

/// A cluster whose first node has its own file system.
fn with_small_volume(store: StoreKind) -> Option<Builder> {
    if !nix::unistd::Uid::effective().is_root() {
        skip::report("a small file system, which only root can mount");
        return None;
    }
    Some(Cluster::builder().store(store).volume_of(0, "300m"))
}

/// The former primary rejoins as a standby once space has been freed.
/// Must hold: case 39
#[scenario(ci(etcd), extended(raft), safety)]
async fn primary_with_full_disk_is_replaced_and_rejoins(store: StoreKind) -> Result<()> {
    let Some(builder) = with_small_volume(store) else { return Ok(()) };
    let cluster = builder.start().await?;
    let first = cluster.node("pg1")?;
    let leader = cluster.leader().await?;
    if leader.name != first.name {
        let response = cluster.switchover(leader, &leader.name, Some(&first.name)).await?;
        ensure!(response.status == 200, "{response:?}");
        cluster.eventually_leads(first).await?;
        cluster.eventually_settled().await?;
    }

    let ballast = first.fill_volume()?;
    // Writes only WAL, because a table that cannot grow merely rejects rows. The preallocated segments have to be used up first.
    poll::until("another node leads", WAIT_TIMEOUT, async || {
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
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// The leader's host restarts within the lease. Its server has room to start in recovery, but none for the relation cache file that each
/// new session tries to write.
/// Covered in CI by `unpromoted_leader_that_rejects_sessions_hands_over`.
#[scenario(extended(etcd), safety)]
async fn leader_restarted_on_a_full_disk_is_replaced(store: StoreKind) -> Result<()> {
    const ROOM_TO_START: u64 = 64 * 1024;
    let Some(builder) = with_small_volume(store) else { return Ok(()) };
    let dynamic = json!({"ttl": 60, "quorate": {"hang_timeout": 6}});
    let mut cluster = builder.members(2).long_ttl().dynamic(&dynamic).start_with_first_as_leader().await?;
    cluster.begin_checking().await?;
    let first = cluster.node("pg1")?;
    first.kill().await?;
    // Starting PostgreSQL would delete these files and so free their space.
    for database in fs::read_dir(first.data_dir.join("base"))? {
        let cache = database?.path().join("pg_internal.init");
        if cache.exists() {
            fs::remove_file(cache)?;
        }
    }
    let ballast = first.fill_volume()?;
    fs::File::options().write(true).open(&ballast)?.set_len(ballast.metadata()?.len() - ROOM_TO_START)?;

    first.start()?;

    cluster.eventually_leads(cluster.node("pg2")?).await?;
    ensure!(first.read_log().contains("handing over the leader lock: PostgreSQL cannot be promoted"));
    fs::remove_file(ballast)?;
    cluster.eventually_returns(first).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// The old primary's WAL ends with the first part of a record, and the new timeline begins at the start of that record.
/// Covered in CI by `wal_segment_is_switched_for_incomplete_record`.
#[scenario(extended(etcd), safety)]
async fn standby_with_an_incomplete_record_rejoins_an_idle_primary(store: StoreKind) -> Result<()> {
    let Some(builder) = with_small_volume(store) else { return Ok(()) };
    let mut cluster =
        builder.members(2).long_ttl().dynamic(&json!({"maximum_lag_on_failover": 1 << 30})).start_with_first_as_leader().await?;
    let first = cluster.node("pg1")?;
    let second = cluster.node("pg2")?;
    first.execute("CREATE TABLE kept AS SELECT 1").await?;
    poll::until("pg2 has the table", WAIT_TIMEOUT, async || second.execute("TABLE kept").await).await?;
    let ballast = first.fill_volume()?;

    ensure!(first.execute("SELECT pg_logical_emit_message(false, 'filler', repeat('x', 100000000))").await.is_err());

    cluster.eventually_leads(second).await?;
    // With free space, crash recovery would end the incomplete record, and a rewind would follow.
    poll::until("the crash recovery has failed", WAIT_TIMEOUT, async || {
        ensure!(first.read_log().contains("Crash recovery finished with code=1"), "it has not ended");
        Ok(())
    })
    .await?;
    fs::remove_file(ballast)?;
    second.execute("CREATE TABLE later AS SELECT 1").await?;
    poll::until("pg1 has both tables", WAIT_TIMEOUT, async || first.execute("TABLE kept; TABLE later").await).await?;
    cluster.eventually_follows(first, second).await?;
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}
