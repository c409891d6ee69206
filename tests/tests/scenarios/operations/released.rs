//! The current agent continues from the `operation` key and the cutover markers written by the last release.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::{Agent, Cluster, StoreKind};

use super::restore::mark;
use super::{ARCHIVE, UPGRADE, VOLUMES, amcheck, back_up, builder, eventually_all_have, eventually_logs, eventually_parked, major, start};
use crate::releases::Release;

/// Records the `operation` key and each node's marker files in the fixture `name`.
async fn record(cluster: &Cluster, release: &Release, name: &str) -> Result<()> {
    let key = cluster.store.get(&cluster.key("operation")).await?.context("there is no `operation` key")?;
    release.record_text(&format!("{name}/operation"), &key)?;
    for node in cluster.nodes() {
        for marker in ["data.cutover", "data.volumes", "data/quorate.store", "data/quorate.indexes"] {
            if let Ok(text) = std::fs::read_to_string(node.data_dir.with_file_name(marker)) {
                release.record_text(&format!("{name}/{}/{marker}", node.name), &text)?;
            }
        }
    }
    Ok(())
}

/// Reads the `operation` key and each node's cutover marker.
async fn stored(cluster: &Cluster) -> Result<Vec<Value>> {
    let mut texts = vec![cluster.store.get(&cluster.key("operation")).await?.context("there is no `operation` key")?];
    for node in cluster.nodes() {
        texts.push(std::fs::read_to_string(node.data_dir.with_extension("cutover"))?);
    }
    texts.iter().map(|text| Ok(serde_json::from_str(text)?)).collect()
}

/// Replaces all released agents with the current build, on the same files. Checks that the key and the markers are unchanged.
async fn replace_agents(cluster: &Cluster) -> Result<()> {
    let before = stored(cluster).await?;
    let leader = cluster.leader().await?;
    cluster.ctl(&["pause", "--wait"]).await?.success()?;
    for node in cluster.nodes() {
        node.stop().await?;
        cluster.switch_agent(node, Agent::Quorate)?;
    }
    cluster.start_all()?;
    cluster.eventually_leads(leader).await?;
    cluster.eventually_all_vote().await?;
    cluster.ctl(&["resume", "--wait"]).await?.success()?;
    let after = stored(cluster).await?;
    ensure!(after == before, "{before:#?} became {after:#?}");
    Ok(())
}

/// The markers name the new binaries and keep the retained standby parked. The key has the state that `--go-back` needs.
#[scenario(extended)]
async fn upgrade_by_older_release_can_be_rolled_back() -> Result<()> {
    let Some((builder, release)) = builder(StoreKind::Raft).zip(Release::built()) else { return Ok(()) };
    let cluster = start(builder.daemon(&release.agent), VOLUMES).await?;
    let primary = cluster.node("pg1")?;
    let kept = cluster.node("pg3")?;
    cluster.ctl(&[&UPGRADE[..], &["--keep", &kept.name]].concat()).await?.success()?;
    record(&cluster, &release, "upgrade").await?;

    replace_agents(&cluster).await?;

    eventually_parked(&cluster, kept).await?;
    eventually_logs(kept, kept.read_log().len(), "stays stopped until").await?;
    // The primary's configuration file still names the binaries of version 15.
    cluster.ctl(&["restart", "demo", &primary.name, "--force"]).await?.success()?;
    ensure!(major(primary).await? == 18);
    primary.execute("INSERT INTO notes VALUES ('lost')").await?;
    cluster.ctl(&["upgrade-postgres", "demo", "--go-back", "--force"]).await?.success()?;
    eventually_all_have(&cluster, 15, "first").await?;
    amcheck(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

/// Only the `operation` key records which timeline the cluster was on before the older release's restore.
#[scenario(extended)]
async fn commits_discarded_by_older_release_can_be_restored() -> Result<()> {
    let Some((builder, release)) = builder(StoreKind::Raft).zip(Release::built()) else { return Ok(()) };
    let cluster = start(builder.daemon(&release.agent), ARCHIVE).await?;
    let primary = back_up(&cluster).await?;
    let before_second = mark(primary, "SELECT now()", "second").await?;
    let before_third = mark(primary, "SELECT now()", "third").await?;
    cluster.ctl(&["restore", "demo", "--to-time", &before_second, "--force"]).await?.success()?;
    eventually_all_have(&cluster, 15, "first").await?;
    record(&cluster, &release, "restore").await?;

    replace_agents(&cluster).await?;

    cluster.eventually_settled().await?;
    cluster.ctl(&["restore", "demo", "--to-time", &before_third, "--force"]).await?.success()?;
    eventually_all_have(&cluster, 15, "first second").await?;
    amcheck(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}
