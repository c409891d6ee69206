//! The work that precedes the hold of an upgrade.

use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use tests::{Slow, StoreKind};

use super::{PLAIN, UPGRADE, builder, eventually_all_have, eventually_logs, refused, start};

/// The standby's restartpoint takes longer than any wait without progress.
#[scenario(extended(etcd))]
async fn slow_restartpoint_precedes_the_hold_and_can_be_aborted(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2).with_slowness(), PLAIN).await?;
    let primary = cluster.leader().await?;
    let standby = cluster.another(primary)?;
    let postmaster = primary.postmaster();
    primary.dirty_buffers().await?;
    standby.slow_by(Slow::Checkpoints, Duration::from_millis(130))?;

    let abort = async {
        eventually_logs(standby, 0, "writing this standby's buffers").await?;
        cluster.ctl(&["upgrade-postgres", "demo", "--abort"]).await?.success()
    };
    let (upgrade, aborted) = tokio::join!(cluster.ctl(&UPGRADE), abort);
    aborted?;
    refused(&upgrade?, "it was aborted")?;
    ensure!(primary.postmaster() == postmaster, "the primary was stopped");

    let output = cluster.ctl(&UPGRADE).await?.success()?;

    let before_hold = output.split("holding clients").next().unwrap_or_default();
    ensure!(before_hold.contains(&format!("waiting for {} (writing buffers", standby.name)) && !output.contains("is cloned"), "{output}");
    eventually_all_have(&cluster, 18, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn stuck_restartpoint_ends_the_upgrade_without_an_outage(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2), PLAIN).await?;
    let primary = cluster.leader().await?;
    let postmaster = primary.postmaster();
    let checkpointers = cluster.another(primary)?.server_processes("checkpointer");
    checkpointers.iter().try_for_each(|pid| kill(*pid, Signal::SIGSTOP))?;

    let upgrade = cluster.ctl(&UPGRADE).await;

    checkpointers.iter().try_for_each(|pid| kill(*pid, Signal::SIGCONT))?;
    refused(&upgrade?, "its checkpoint makes no progress")?;
    ensure!(primary.postmaster() == postmaster, "the primary was stopped");
    eventually_all_have(&cluster, 15, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}
