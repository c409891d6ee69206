//! Tests of slow mode itself: each kind of work takes several `ttl`, and is fast again once it is switched off.

use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::cutovers::{self, Extras, back_up, eventually_logs};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Node, Slow, StoreKind, postgres, process, slow};
use tokio::time::{Instant, timeout};
use tokio_postgres::config::TargetSessionAttrs;

use crate::rejoin::{UNREPLICATED, diverge};

/// Fails unless `work` takes at least twice the `ttl`.
async fn ensure_slow<T>(cluster: &Cluster, what: &str, work: impl Future<Output = Result<T>>) -> Result<()> {
    let began = Instant::now();
    work.await?;
    let took = began.elapsed();
    println!("{what}: {took:.1?}");
    ensure!(took >= cluster.times.ttl * 2, "{what} took only {took:?}");
    Ok(())
}

/// Waits until the number that `query` returns has reached `target`. Fails if it stays the same for a whole `ttl`.
async fn steadily_reaches(cluster: &Cluster, node: &Node, query: &str, target: u64) -> Result<()> {
    let mut reached = 0;
    while reached < target {
        reached = poll::until(&format!("`{query}` exceeds {reached}"), cluster.times.ttl, async || {
            let now: u64 = node.ask(query).await?.parse()?;
            ensure!(now > reached, "{now}");
            Ok(now)
        })
        .await?;
    }
    Ok(())
}

async fn checkpoint(node: &Node, limit: Duration) -> Result<()> {
    let client = postgres::connect(&node.postgres, TargetSessionAttrs::Any, limit).await?;
    Ok(timeout(limit, client.batch_execute("CHECKPOINT")).await??)
}

/// PostgreSQL's system calls differ between its versions.
#[scenario(extended, versions)]
async fn checkpoints_replay_and_archiving_take_several_ttl() -> Result<()> {
    let cluster = Cluster::builder().members(2).slow_mode().start().await?;
    let primary = cluster.leader().await?;
    let standby = cluster.another(primary)?;
    let end: u64 = primary.ask("SELECT pg_current_wal_flush_lsn() - '0/0'").await?.parse()?;
    let archived = "SELECT archived_count FROM pg_stat_archiver";
    let ready = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
    let segments: u64 = primary.ask(&format!("SELECT ({archived}) + ({ready})")).await?.parse()?;

    tokio::try_join!(
        ensure_slow(&cluster, "checkpoint", checkpoint(primary, WAIT_TIMEOUT)),
        ensure_slow(&cluster, "replay", steadily_reaches(&cluster, standby, "SELECT pg_last_wal_replay_lsn() - '0/0'", end)),
        ensure_slow(&cluster, "archiving", steadily_reaches(&cluster, primary, archived, segments - 1)),
    )?;

    primary.full_speed(Slow::Checkpoints)?;
    primary.dirty_buffers().await?;
    checkpoint(primary, cluster.times.ttl).await?;
    let end: u64 = primary.ask("SELECT pg_current_wal_flush_lsn() - '0/0'").await?.parse()?;
    steadily_reaches(&cluster, standby, "SELECT pg_last_wal_replay_lsn() - '0/0'", end).await?;
    ensure_slow(&cluster, "restartpoint", checkpoint(standby, WAIT_TIMEOUT)).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended, versions)]
async fn crash_recovery_and_clones_take_several_ttl() -> Result<()> {
    let cluster = Cluster::builder().members(2).slow_mode().start().await?;
    let primary = cluster.leader().await?;
    let standby = cluster.another(primary)?;
    only(&cluster, &[Slow::CrashRecovery, Slow::BaseBackups])?;
    let logged = primary.read_log().len();

    // The postmaster survives the crash of a child, and runs crash recovery itself.
    process::signal_all(&primary.server_processes("walwriter"), Signal::SIGKILL);
    eventually_logs(primary, logged, "redo starts at").await?;
    ensure_slow(&cluster, "crash recovery", eventually_logs(primary, logged, "redo done at")).await?;
    ensure!(cluster.eventually_settled().await?.name == primary.name);

    let logged = standby.read_log().len();
    ensure!(standby.send("POST", "/reinitialize", &json!({"force": true})).await?.status == 200);
    ensure_slow(&cluster, "clone", eventually_logs(standby, logged, "replica has been created")).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended, versions)]
async fn rewind_takes_several_ttl() -> Result<()> {
    let cluster = Cluster::builder().with_links().slow_mode().start().await?;
    only(&cluster, &[Slow::Rewinds])?;
    let old = diverge(&cluster).await?;
    // Since PostgreSQL 19, a rewind copies only the WAL after the divergence.
    cluster.leader().await?.write_wal_backlog().await?;

    old.start()?;

    eventually_logs(old, 0, "running pg_rewind").await?;
    ensure_slow(&cluster, "rewind", eventually_logs(old, 0, "pg_rewind exit code")).await?;
    cluster.finish(UNREPLICATED).await
}

/// Also shows that [`slow::scope`], which the label `slow` uses, puts an ordinary cluster in slow mode.
#[scenario(extended)]
async fn backup_takes_several_ttl() -> Result<()> {
    if crate::backup::lacks_pgbackrest() {
        return Ok(());
    }
    slow::scope(async {
        let cluster =
            cutovers::start(Cluster::builder().members(1).long_ttl(), Extras { volumes: false, archive: true, old_history: false }).await?;
        only(&cluster, &[])?;
        ensure!(cluster.is_in_slow_mode());
        cluster.leader().await?.slow(Slow::BaseBackups)?;

        ensure_slow(&cluster, "backup", back_up(&cluster)).await?;
        cluster.finish_unchecked();
        Ok(())
    })
    .await
}

#[scenario(extended(etcd, raft))]
async fn store_responds_with_jitter(store: StoreKind) -> Result<()> {
    const WRITES: u32 = 9;
    let cluster = Cluster::builder().store(store).long_ttl().with_slowness().start().await?;
    let leader = cluster.leader().await?;
    let step = Duration::from_millis(300);
    cluster.nodes().iter().try_for_each(|node| node.slow_by(Slow::Store, step))?;

    let mut times = Vec::new();
    for number in 0..WRITES {
        let began = Instant::now();
        ensure!(leader.send("PATCH", "/config", &json!({"number": number})).await?.status == 200);
        times.push(began.elapsed());
    }

    times.sort();
    println!("{times:.1?}");
    ensure!(times[times.len() / 2] > step / 2, "the store is fast: {times:?}");
    ensure!(times[times.len() - 1] - times[0] > step / 4, "the delay is constant: {times:?}");
    cluster.finish_unchecked();
    Ok(())
}

/// Returns all other kinds of work to full speed on every node.
fn only(cluster: &Cluster, kinds: &[Slow]) -> Result<()> {
    for kind in Slow::ALL.into_iter().filter(|kind| !kinds.contains(kind)) {
        cluster.nodes().iter().try_for_each(|node| node.full_speed(kind))?;
    }
    Ok(())
}
