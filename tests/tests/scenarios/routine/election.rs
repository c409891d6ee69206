//! Elections after an operator's mistake or routine work.

use anyhow::{Result, ensure};
use serde_json::json;
use tests::incidents::eventually_has_status;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, StoreKind};

/// Covered in CI by `switchover_after_promotion_drill_loses_only_test_writes`.
/// Must hold: SAF23
#[scenario(extended(etcd), safety)]
async fn switchover_after_promotion_drill_loses_nothing(store: StoreKind) -> Result<()> {
    let no_repair = json!({"postgresql": {"use_pg_rewind": false}});
    let cluster = Cluster::builder().store(store).long_ttl().dynamic(&no_repair).local(&no_repair).assemble().await?;
    cluster.start_all()?;
    let old = cluster.eventually_settled().await?;
    let stray = cluster.another(old)?;
    cluster.ctl(&["pause", "--wait"]).await?.success()?;
    stray.execute("SELECT pg_promote()").await?;
    stray.execute("CREATE TABLE drill AS SELECT generate_series(1, 100000)").await?;
    cluster.ctl(&["resume", "--wait"]).await?.success()?;
    poll::until("the standby reports its branch point", WAIT_TIMEOUT, async || {
        let status = stray.status().await?;
        ensure!(status["quorate"]["standing"]["branch_point"].is_u64(), "{status}");
        Ok(())
    })
    .await?;
    old.execute("CREATE TABLE later AS SELECT generate_series(1, 1000)").await?;

    cluster.switchover(old, &old.name, None).await?;

    let new = cluster.eventually_leader_other_than(old).await?;
    ensure!(new.ask("SELECT count(*) FROM later").await? == "1000");
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(ci(etcd), safety)]
async fn leader_renamed_in_pause_keeps_running(store: StoreKind) -> Result<()> {
    let builder = Cluster::builder().store(store).members(2).times(Times::steady());
    let mut cluster = builder.dynamic(&json!({"synchronous_mode": true})).assemble().await?;
    cluster.start_all()?;
    let old = cluster.eventually_settled().await?;
    eventually_has_status(cluster.another(old)?, "/sync", 200).await?;
    let (name, postmaster) = (old.name.clone(), old.postmaster());
    cluster.ctl(&["pause", "--wait"]).await?.success()?;
    old.stop().await?;

    cluster.rename(&name, "renamed")?.start()?;

    let renamed = cluster.node("renamed")?;
    eventually_has_status(renamed, "/leader", 200).await?;
    cluster.ctl(&["resume", "--wait"]).await?.success()?;
    ensure!(cluster.eventually_settled().await?.postmaster() == postmaster);
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}
