//! Rejoining of a former primary whose timeline has diverged.

use std::os::unix::fs::{MetadataExt, chown};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Link, Loss, Node, StoreKind};

use crate::store::eventually_has_read_the_store_for;

/// Only the rows written while replication was cut may be lost.
pub(crate) const UNREPLICATED: Loss = Loss::UnreplicatedTail(Duration::from_secs(20));

/// Makes the leader acknowledge rows that no replica receives, kills it, and waits for a successor. Returns the former leader.
pub(crate) async fn diverge(cluster: &Cluster) -> Result<&Node> {
    let old = cluster.leader().await?;
    cluster.cut(old, Link::Peers)?;
    let replicated = cluster.history()?.count();
    poll::until("rows are acknowledged that are not replicated", WAIT_TIMEOUT, async || {
        let rows = cluster.history()?.count() - replicated;
        ensure!(rows > 20, "{rows}");
        Ok(())
    })
    .await?;
    old.execute("CREATE TABLE only_here AS SELECT generate_series(1, 1000) AS i").await?;
    old.kill().await?;
    cluster.eventually_leader_other_than(old).await?;
    cluster.eventually_writes().await?;
    // WAL buffered in the link could still reach a replica that does not follow the new leader yet, and make that replica diverge too.
    cluster.eventually_settled().await?;
    cluster.heal(old)?;
    Ok(old)
}

async fn ensure_divergent_table_is_gone(node: &Node) -> Result<()> {
    let found = node.ask("SELECT to_regclass('only_here') IS NULL").await?;
    ensure!(found == "t", "{} still has what only it had", node.name);
    Ok(())
}

/// Must hold: P13-1, SAF12
#[scenario(ci(raft), extended(etcd), safety, versions(raft), slow(etcd))]
async fn diverged_primary_is_rewound_in_place(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).with_links().start().await?;
    let old = diverge(&cluster).await?;
    let created = old.data_created_at()?;

    old.start()?;

    cluster.eventually_returns(old).await?;
    ensure_divergent_table_is_gone(old).await?;
    ensure!(old.data_created_at()? == created, "{} was copied anew instead of rewound", old.name);
    cluster.finish(UNREPLICATED).await
}

/// The first rewind source has pages that its successor never receives.
#[scenario(extended(etcd))]
async fn interrupted_rewind_completes_from_the_next_leader(store: StoreKind) -> Result<()> {
    if tests::skip::unless_quorate("Patroni cannot repeat a rewind")? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).with_links().dynamic(&json!({"maximum_lag_on_failover": 1 << 30})).start().await?;
    let old = diverge(&cluster).await?;
    let (created, source) = (old.data_created_at()?, cluster.leader().await?);
    let last = cluster.others(old).find(|node| node.name != source.name).context("a third node")?;
    source.execute("CREATE TABLE later AS SELECT generate_series(1, 1000) AS i; CHECKPOINT").await?;
    poll::until("the table is replicated", WAIT_TIMEOUT, async || last.ask("SELECT count(*) FROM later").await).await?;
    last.stop().await?;
    source.execute("INSERT INTO later SELECT -i FROM later; DELETE FROM later WHERE i > 0").await?;
    source.execute("CHECKPOINT").await?;
    // `pg_rewind` stalls at its last directory.
    let stall = "ALTER FUNCTION pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean) RENAME TO read_file; \
        CREATE FUNCTION pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean) RETURNS bytea LANGUAGE sql AS \
        $$SELECT pg_sleep(CASE WHEN $1 LIKE 'pg_xact/%' THEN 600 END); SELECT pg_catalog.read_file($1, $2, $3, $4)$$";
    source.execute(stall).await?;
    old.start()?;
    poll::until("the rewind has stalled", WAIT_TIMEOUT, async || {
        ensure!(source.ask("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'").await? == "1");
        Ok(())
    })
    .await?;
    source.kill().await?;
    last.start()?;

    cluster.eventually_follows(old, last).await?;
    ensure_divergent_table_is_gone(old).await?;
    ensure!(old.ask("SELECT sum(i) FROM later").await? == "500500" && old.data_created_at()? == created);
    ensure!(!old.data_dir.with_extension("rewind-undo").exists());
    source.start()?;
    cluster.eventually_returns(source).await?;
    // The third node was down on purpose, so any number of rows may be lost.
    cluster.finish(Loss::UnreplicatedTail(WAIT_TIMEOUT)).await
}

/// `remove_data_directory_on_diverged_timelines` allows the new clone.
/// Must hold: P13-4
#[scenario(ci(etcd), extended(raft), safety, slow(raft))]
async fn diverged_primary_is_recloned_if_rewind_is_disabled(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder()
        .store(store)
        .with_links()
        .dynamic(&json!({"postgresql": {"use_pg_rewind": false}}))
        .local(&json!({"postgresql": {"remove_data_directory_on_diverged_timelines": true}}))
        // Without checksums or logged hint bits, `pg_rewind` is impossible as well as disabled.
        .local(&json!({"bootstrap": {"initdb": [{"encoding": "UTF8"}, {"locale": "C.UTF-8"}]}}))
        .start()
        .await?;
    let old = diverge(&cluster).await?;
    let created = old.data_created_at()?;

    old.start()?;

    cluster.eventually_returns(old).await?;
    ensure_divergent_table_is_gone(old).await?;
    ensure!(old.data_created_at()? != created, "{} follows without a new copy: how?", old.name);
    cluster.finish(UNREPLICATED).await
}

/// The configuration allows neither a rewind nor the removal of the data directory, so the node cannot rejoin by itself.
/// Covered in CI by `unrewindable_replica_is_reinitialized_if_configured`.
/// Must hold: SAF14
#[scenario(extended(etcd, raft), safety)]
async fn diverged_primary_keeps_data_without_rewind_or_removal(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder()
        .store(store)
        .with_links()
        .dynamic(&json!({"postgresql": {"use_pg_rewind": false}}))
        .local(&json!({"bootstrap": {"initdb": [{"encoding": "UTF8"}, {"locale": "C.UTF-8"}]}}))
        .start()
        .await?;
    let old = diverge(&cluster).await?;
    let created = old.data_created_at()?;

    old.start()?;
    poll::until("the old primary has published a state", WAIT_TIMEOUT, async || {
        let status: Value = old.status().await?;
        ensure!(status["role"] == "replica" && status["dcs_last_seen"].as_u64() > Some(0), "{status}");
        Ok(())
    })
    .await?;
    eventually_has_read_the_store_for(old, 5 * cluster.times.loop_wait.as_secs()).await?;

    // The server may run and be rejected by the new primary, but its data must be intact.
    ensure!(old.data_created_at()? == created, "the only copy of acknowledged rows was removed");
    cluster.eventually_leader_other_than(old).await?;
    // The final checks need the node to rejoin. An operator would force a reinit, regardless of what the agent is about to try.
    let response = old.send("POST", "/reinitialize", &json!({"force": true})).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_returns(old).await?;
    cluster.finish(UNREPLICATED).await
}

#[scenario(ci(etcd), extended(raft), safety)]
async fn rewind_reports_and_saves_discarded_wal(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).with_links().start().await?;
    let kept = cluster.leader().await?.directory.join("kept");
    cluster.patch_config(&json!({"quorate": {"keep_divergent_wal": kept}})).await?;
    let old = diverge(&cluster).await?;

    old.start()?;

    cluster.eventually_returns(old).await?;
    ensure_divergent_table_is_gone(old).await?;
    let copies: Vec<_> = std::fs::read_dir(&kept)?.collect::<Result<_, _>>()?;
    ensure!(copies.len() == 1, "one copy and nothing unfinished: {copies:?}");
    let copy = copies[0].path();
    let note = std::fs::read_to_string(copy.join("README"))?;
    ensure!(note.contains("discards") && note.contains("bytes of WAL on timeline 1"), "{note}");
    let segments =
        std::fs::read_dir(&copy)?.flatten().filter(|file| file.file_name().to_string_lossy().starts_with("00000001000000")).count();
    ensure!(segments > 0, "no segment in {copy:?}");
    let journal: Value = serde_json::from_str(&cluster.ctl(&["why", &cluster.scope, "--since", "1h", "-f", "json"]).await?.success()?)?;
    let discarded = journal.as_array().into_iter().flatten().find(|entry| entry["rule"] == "rewind.wal_given_up");
    let discarded = discarded.with_context(|| format!("nothing of it in {journal:#}"))?;
    ensure!(
        discarded["reported_by"] == old.name.as_str() && discarded["facts"]["kept"] == copy.to_string_lossy().as_ref(),
        "{discarded:#}"
    );
    let bytes: u64 = discarded["facts"]["bytes"].as_str().context("how much")?.parse()?;
    ensure!(bytes > 10_000, "{discarded:#}");
    cluster.finish(UNREPLICATED).await
}

/// Embedded Raft would lose its majority with two nodes down.
/// Must hold: SAF12
#[scenario(ci, safety)]
async fn crashed_standby_is_rewound_without_writing_wal() -> Result<()> {
    let cluster = Cluster::builder().store(StoreKind::Etcd).dynamic(&json!({"maximum_lag_on_failover": 1 << 30})).start().await?;
    let old = cluster.leader().await?;
    let (behind, ahead) = (cluster.another(old)?, cluster.others(old).last().context("a third node")?);
    behind.stop().await?;
    old.execute("CREATE TABLE only_here AS SELECT generate_series(1, 1000) AS i").await?;
    old.execute("CHECKPOINT").await?;
    let checkpoint = old.ask("SELECT checkpoint_lsn FROM pg_control_checkpoint()").await?;
    poll::until("the standby's control file is past the divergence point", WAIT_TIMEOUT, async || {
        ahead.execute("CHECKPOINT").await?;
        ensure!(ahead.ask(&format!("SELECT checkpoint_lsn >= '{checkpoint}' FROM pg_control_checkpoint()")).await? == "t");
        Ok(())
    })
    .await?;
    ahead.kill().await?;
    old.kill().await?;
    behind.start()?;
    cluster.eventually_leads(behind).await?;
    cluster.eventually_writes().await?;
    let created = ahead.data_created_at()?;
    // An archive would provide this file. PostgreSQL refuses to start if it targets a timeline that has forked before its position.
    let history = format!("pg_wal/{:08X}.history", behind.timeline().await?);
    std::fs::write(ahead.data_dir.join(&history), std::fs::read(behind.data_dir.join(&history))?)?;
    let owner = ahead.data_dir.metadata()?;
    chown(ahead.data_dir.join(&history), Some(owner.uid()), Some(owner.gid()))?;

    ahead.start()?;

    cluster.eventually_returns(ahead).await?;
    ensure_divergent_table_is_gone(ahead).await?;
    ensure!(ahead.data_created_at()? == created, "{} was reinitialized instead of rewound", ahead.name);
    ensure!(!ahead.read_log().contains("single user mode"), "single-user recovery has written a checkpoint to the primary's timeline");
    old.start()?;
    cluster.eventually_returns(old).await?;
    cluster.finish(UNREPLICATED).await
}
