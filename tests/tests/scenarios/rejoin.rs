//! The return of a primary whose history went another way.

use std::os::unix::fs::{MetadataExt, chown};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, PATIENCE};
use tests::{Cluster, Link, Loss, Node, StoreKind};

use crate::store::eventually_has_read_the_store_for;

/// Rows of the time in which nothing was replicated may be lost, and no others.
pub(crate) const UNREPLICATED: Loss = Loss::UnreplicatedTail(Duration::from_secs(20));

/// Lets the leader acknowledge rows that nobody else gets, kills it, and returns it when it has a successor.
pub(crate) async fn diverge(cluster: &Cluster) -> Result<&Node> {
    let old = cluster.leader().await?;
    cluster.cut(old, Link::Peers)?;
    let replicated = cluster.history()?.count();
    poll::until("rows are acknowledged that are not replicated", PATIENCE, async || {
        let rows = cluster.history()?.count() - replicated;
        ensure!(rows > 20, "{rows}");
        Ok(())
    })
    .await?;
    old.execute("CREATE TABLE only_here AS SELECT generate_series(1, 1000) AS i").await?;
    old.kill().await?;
    cluster.eventually_leader_other_than(old).await?;
    cluster.eventually_writes().await?;
    // WAL that hangs in the link would still reach a replica that has not turned to the new leader, and make it diverge too.
    cluster.eventually_settled().await?;
    cluster.heal(old)?;
    Ok(old)
}

async fn has_forgotten(node: &Node) -> Result<()> {
    let found = node.ask("SELECT to_regclass('only_here') IS NULL").await?;
    ensure!(found == "t", "{} still has what only it had", node.name);
    Ok(())
}

/// Must hold: P13-1, SAF12
#[scenario(ci(raft), extended(etcd), safety, versions(raft))]
async fn a_diverged_primary_is_rewound_and_keeps_its_data_directory(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).with_links().start().await?;
    let old = diverge(&cluster).await?;
    let born = old.data_born()?;

    old.start()?;

    cluster.eventually_returns(old).await?;
    has_forgotten(old).await?;
    ensure!(old.data_born()? == born, "{} was copied anew instead of rewound", old.name);
    cluster.finish(UNREPLICATED).await
}

/// The first source has pages that its successor never gets.
#[scenario(extended(etcd))]
async fn an_interrupted_rewind_is_completed_from_the_next_leader(store: StoreKind) -> Result<()> {
    if tests::skip::unless_quorate("Patroni cannot repeat a rewind")? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).with_links().dynamic(&json!({"maximum_lag_on_failover": 1 << 30})).start().await?;
    let old = diverge(&cluster).await?;
    let (born, source) = (old.data_born()?, cluster.leader().await?);
    let last = cluster.others(old).find(|node| node.name != source.name).context("a third node")?;
    source.execute("CREATE TABLE later AS SELECT generate_series(1, 1000) AS i; CHECKPOINT").await?;
    poll::until("the table is replicated", PATIENCE, async || last.ask("SELECT count(*) FROM later").await).await?;
    last.stop().await?;
    source.execute("INSERT INTO later SELECT -i FROM later; DELETE FROM later WHERE i > 0").await?;
    source.execute("CHECKPOINT").await?;
    // `pg_rewind` stalls at its last directory.
    let stall = "ALTER FUNCTION pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean) RENAME TO read_file; \
        CREATE FUNCTION pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean) RETURNS bytea LANGUAGE sql AS \
        $$SELECT pg_sleep(CASE WHEN $1 LIKE 'pg_xact/%' THEN 600 END); SELECT pg_catalog.read_file($1, $2, $3, $4)$$";
    source.execute(stall).await?;
    old.start()?;
    poll::until("the rewind has stalled", PATIENCE, async || {
        ensure!(source.ask("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'").await? == "1");
        Ok(())
    })
    .await?;
    source.kill().await?;
    last.start()?;

    cluster.eventually_follows(old, last).await?;
    has_forgotten(old).await?;
    ensure!(old.ask("SELECT sum(i) FROM later").await? == "500500" && old.data_born()? == born);
    ensure!(!old.data_dir.with_extension("rewind-undo").exists());
    source.start()?;
    cluster.eventually_returns(source).await?;
    // The third node was down on purpose, so any number of rows may be lost.
    cluster.finish(Loss::UnreplicatedTail(PATIENCE)).await
}

/// Must hold: P13-4
#[scenario(ci(etcd), extended(raft), safety)]
async fn a_diverged_primary_that_may_not_be_rewound_is_copied_anew_where_that_is_allowed(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder()
        .store(store)
        .with_links()
        .dynamic(&json!({"postgresql": {"use_pg_rewind": false}}))
        .local(&json!({"postgresql": {"remove_data_directory_on_diverged_timelines": true}}))
        // Without checksums and hint bits logged, pg_rewind is impossible as well as forbidden.
        .local(&json!({"bootstrap": {"initdb": [{"encoding": "UTF8"}, {"locale": "C.UTF-8"}]}}))
        .start()
        .await?;
    let old = diverge(&cluster).await?;
    let born = old.data_born()?;

    old.start()?;

    cluster.eventually_returns(old).await?;
    has_forgotten(old).await?;
    ensure!(old.data_born()? != born, "{} follows without a new copy: how?", old.name);
    cluster.finish(UNREPLICATED).await
}

/// Covered in CI by `what_cannot_be_rewound_is_rebuilt_if_a_setting_says_so`.
/// Must hold: SAF14
#[scenario(extended(etcd, raft), safety)]
async fn a_diverged_primary_that_may_be_neither_rewound_nor_removed_stays_out_and_keeps_its_data(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder()
        .store(store)
        .with_links()
        .dynamic(&json!({"postgresql": {"use_pg_rewind": false}}))
        .local(&json!({"bootstrap": {"initdb": [{"encoding": "UTF8"}, {"locale": "C.UTF-8"}]}}))
        .start()
        .await?;
    let old = diverge(&cluster).await?;
    let born = old.data_born()?;

    old.start()?;
    poll::until("the old primary has published a state", PATIENCE, async || {
        let status: Value = old.status().await?;
        ensure!(status["role"] == "replica" && status["dcs_last_seen"].as_u64() > Some(0), "{status}");
        Ok(())
    })
    .await?;
    eventually_has_read_the_store_for(old, 5 * cluster.times.loop_wait.as_secs()).await?;

    // It may run and be refused by the new primary, but it must not have thrown anything away.
    ensure!(old.data_born()? == born, "the only copy of acknowledged rows was removed");
    cluster.eventually_leader_other_than(old).await?;
    // For the general checks it has to be a member again. This is what an operator would do, whatever the agent is about to try.
    let answer = old.send("POST", "/reinitialize", &json!({"force": true})).await?;
    ensure!(answer.status == 200, "{answer:?}");
    cluster.eventually_returns(old).await?;
    cluster.finish(UNREPLICATED).await
}

#[scenario(ci(etcd), extended(raft), safety)]
async fn what_a_rewind_gives_up_is_told_and_kept_where_the_operator_wants_it(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).with_links().start().await?;
    let kept = cluster.leader().await?.directory.join("kept");
    cluster.patch_config(&json!({"quorate": {"keep_divergent_wal": kept}})).await?;
    let old = diverge(&cluster).await?;

    old.start()?;

    cluster.eventually_returns(old).await?;
    has_forgotten(old).await?;
    let copies: Vec<_> = std::fs::read_dir(&kept)?.collect::<Result<_, _>>()?;
    ensure!(copies.len() == 1, "one copy and nothing unfinished: {copies:?}");
    let copy = copies[0].path();
    let note = std::fs::read_to_string(copy.join("README"))?;
    ensure!(note.contains("discards") && note.contains("bytes of WAL on timeline 1"), "{note}");
    let segments =
        std::fs::read_dir(&copy)?.flatten().filter(|file| file.file_name().to_string_lossy().starts_with("00000001000000")).count();
    ensure!(segments > 0, "no segment in {copy:?}");
    let told: Value = serde_json::from_str(&cluster.ctl(&["why", &cluster.scope, "--since", "1h", "-f", "json"]).await?.success()?)?;
    let given_up = told.as_array().into_iter().flatten().find(|entry| entry["rule"] == "rewind.wal_given_up");
    let given_up = given_up.with_context(|| format!("nothing of it in {told:#}"))?;
    ensure!(given_up["reported_by"] == old.name.as_str() && given_up["facts"]["kept"] == copy.to_string_lossy().as_ref(), "{given_up:#}");
    let bytes: u64 = given_up["facts"]["bytes"].as_str().context("how much")?.parse()?;
    ensure!(bytes > 10_000, "{given_up:#}");
    cluster.finish(UNREPLICATED).await
}

/// Embedded Raft would lose its majority with two nodes down.
/// Must hold: SAF12
#[scenario(ci, safety)]
async fn a_crashed_standby_is_rewound_without_writing_wal_of_its_own() -> Result<()> {
    let cluster = Cluster::builder().store(StoreKind::Etcd).dynamic(&json!({"maximum_lag_on_failover": 1 << 30})).start().await?;
    let old = cluster.leader().await?;
    let (behind, ahead) = (cluster.another(old)?, cluster.others(old).last().context("a third node")?);
    behind.stop().await?;
    old.execute("CREATE TABLE only_here AS SELECT generate_series(1, 1000) AS i").await?;
    old.execute("CHECKPOINT").await?;
    let checkpoint = old.ask("SELECT checkpoint_lsn FROM pg_control_checkpoint()").await?;
    poll::until("the standby's control file is past the divergence point", PATIENCE, async || {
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
    let born = ahead.data_born()?;
    // An archive would provide this file. PostgreSQL refuses to start if it targets a timeline that has forked before its position.
    let history = format!("pg_wal/{:08X}.history", behind.timeline().await?);
    std::fs::write(ahead.data_dir.join(&history), std::fs::read(behind.data_dir.join(&history))?)?;
    let owner = ahead.data_dir.metadata()?;
    chown(ahead.data_dir.join(&history), Some(owner.uid()), Some(owner.gid()))?;

    ahead.start()?;

    cluster.eventually_returns(ahead).await?;
    has_forgotten(ahead).await?;
    ensure!(ahead.data_born()? == born, "{} was reinitialized instead of rewound", ahead.name);
    ensure!(!ahead.read_log().contains("single user mode"), "single-user recovery has written a checkpoint to the primary's timeline");
    old.start()?;
    cluster.eventually_returns(old).await?;
    cluster.finish(UNREPLICATED).await
}
