//! Corrupt or unexpected content in the store and in a data directory.

use anyhow::{Context, Result, ensure};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, StoreKind, postgres, skip};

use crate::store::eventually_has_read_the_store_for;

/// Must hold: case 49, P11-3, H5, H7
#[scenario(ci(etcd), extended(raft), safety)]
async fn foreign_data_directory_is_refused_and_left_untouched(store: StoreKind) -> Result<()> {
    let mut cluster = Cluster::builder().store(store).long_ttl().assemble().await?;
    let [first, second, foreign] = cluster.nodes() else { anyhow::bail!("three nodes were asked for") };
    first.start()?;
    second.start()?;
    cluster.eventually_settled().await?;
    let initdb = foreign.program(&postgres::bin_dir()?.join("initdb")).arguments(["-D".as_ref(), foreign.data_dir.as_os_str()]);
    initdb.run().await?.success()?;
    let control = foreign.data_dir.join("global/pg_control");
    let before = std::fs::read(&control)?;

    foreign.start()?;
    let status = foreign.eventually_ended(WAIT_TIMEOUT).await?;

    ensure!(status == Some(1), "the agent ended with status {status:?}");
    let log = foreign.read_log();
    ensure!(log.contains("system ID mismatch, node pg3 belongs to a different cluster"), "{log}");
    ensure!(std::fs::read(&control)? == before, "its control file was changed");
    let identifier = cluster.leader().await?.ask("SELECT system_identifier FROM pg_control_system()").await?;
    ensure!(cluster.store.get(&cluster.key("initialize")).await? == Some(identifier), "the cluster's identifier was changed");
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

/// Must hold: case 13
#[scenario(ci(etcd), extended(raft), safety)]
async fn damaged_keys_cause_no_demotion(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).start().await?;
    let leader = cluster.leader().await?;
    let postmaster = leader.postmaster().context("a postmaster")?;
    let member = format!("members/{}", cluster.another(leader)?.name);

    for (key, value) in [
        ("config", "not json at all"),
        ("failover", "{{{"),
        ("sync", "{"),
        ("history", "[[\"a\"]]"),
        ("failsafe", "text"),
        ("status", "text"),
        (member.as_str(), "postgres without a scheme"),
    ] {
        cluster.store.put(&cluster.key(key), value).await?;
    }
    eventually_has_read_the_store_for(leader, 2 * cluster.times.ttl.as_secs()).await?;

    ensure!(cluster.leader().await?.name == leader.name);
    ensure!(leader.postmaster() == Some(postmaster), "PostgreSQL was restarted");
    ensure!(leader.timeline().await? == 1);
    cluster.finish(Loss::None).await
}

/// Covered in CI by `invalid_failover_request_is_absent_and_reported`.
/// Must hold: case 13
#[scenario(extended(etcd, raft), safety)]
async fn switchover_request_with_unparsable_time_is_ignored(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni cannot read a view with such a key, and steps down")? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let request = format!(r#"{{"leader": "{}", "scheduled_at": "the day after tomorrow"}}"#, leader.name);

    cluster.store.put(&cluster.key("failover"), &request).await?;

    poll::until("the leader has said what is wrong", WAIT_TIMEOUT, async || {
        ensure!(leader.read_log().contains("the day after tomorrow"), "its log does not mention it");
        Ok(())
    })
    .await?;
    ensure!(cluster.leader().await?.name == leader.name);
    cluster.finish(Loss::None).await
}

/// Covered in CI by `leader_restores_missing_config_key`.
/// Must hold: case 11
#[scenario(extended(etcd, raft), safety)]
async fn leader_repopulates_a_wiped_store(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let identifier = leader.ask("SELECT system_identifier FROM pg_control_system()").await?;

    cluster.store.delete_all(&cluster.key("")).await?;

    poll::until("the keys are back", WAIT_TIMEOUT, async || {
        for (key, expected) in [("initialize", identifier.as_str()), ("leader", leader.name.as_str())] {
            let found = cluster.store.get(&cluster.key(key)).await?;
            ensure!(found.as_deref() == Some(expected), "{key} is {found:?}");
        }
        let config = cluster.store.get(&cluster.key("config")).await?.context("there is no config")?;
        ensure!(config.contains("loop_wait"), "the config is {config}");
        for node in cluster.nodes() {
            let member = cluster.store.get(&cluster.key(&format!("members/{}", node.name))).await?;
            ensure!(member.is_some(), "{} is no member", node.name);
        }
        Ok(())
    })
    .await?;
    ensure!(cluster.leader().await?.name == leader.name);
    ensure!(leader.timeline().await? == 1);
    cluster.finish(Loss::None).await
}
