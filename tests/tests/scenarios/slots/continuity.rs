//! The consumer of a permanent logical slot receives every change or gets an error.

use anyhow::{Result, ensure};
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind, skip};

use super::{consume, decoding, eventually_has, eventually_safe, rows, slot};
use crate::backup::archive::metric;
use crate::pause::eventually_pause_is;
use crate::store::eventually_has_read_the_store_for;
use crate::usage::check::{eventually_finds, eventually_no_findings};

const PATRONI: &str = "Patroni recreates the slot";

/// Covered in CI by `slot_is_recreated_after_operator_removes_it`.
/// Must hold: quorate_logical_slots_lost
#[scenario(extended(etcd), safety)]
async fn invalidated_slot_stays_until_operator_drops_it(store: StoreKind) -> Result<()> {
    if skip::unless_quorate(PATRONI)? {
        return Ok(());
    }
    let limited = json!({"postgresql": {"parameters": {"max_slot_wal_keep_size": "16MB", "wal_keep_size": "16MB"}}});
    let cluster = Cluster::builder().store(store).members(1).long_ttl().dynamic(&decoding()).dynamic(&limited).start().await?;
    let primary = cluster.leader().await?;
    eventually_has(primary, "ls").await?;
    for _ in 0..4 {
        primary.execute("SELECT pg_logical_emit_message(false, 'filler', ''), pg_switch_wal()").await?;
    }

    primary.execute("CHECKPOINT").await?;

    eventually_finds(&cluster, "slot.lost", Some(primary)).await?;
    primary.stop().await?;
    primary.start()?;
    cluster.eventually_leads(primary).await?;
    let report = eventually_finds(&cluster, "slot.lost", Some(primary)).await?;
    eventually_has_read_the_store_for(primary, 3).await?;
    ensure!(consume(primary).await.is_err() && metric(primary, "quorate_logical_slots_lost").await? == "1", "{report}");

    primary.execute("SELECT pg_drop_replication_slot('ls')").await?;
    poll::until("the new slot decodes", WAIT_TIMEOUT, async || consume(primary).await).await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `primary_creates_only_slots_that_never_existed`.
#[scenario(extended(etcd), safety)]
async fn new_primary_does_not_create_unreceived_slot(store: StoreKind) -> Result<()> {
    if skip::unless_quorate(PATRONI)? {
        return Ok(());
    }
    let without = json!({"slots": null, "maximum_lag_on_failover": 1 << 30});
    let cluster = Cluster::builder().store(store).members(2).long_ttl().dynamic(&decoding()).dynamic(&without).start().await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    new.stop().await?;
    old.send("PATCH", "/config", &decoding()).await?;
    eventually_has(old, "ls").await?;
    eventually_has_read_the_store_for(old, 2).await?;
    old.stop().await?;

    new.start()?;

    eventually_finds(&cluster, "slot.missing", Some(new)).await?;
    eventually_has_read_the_store_for(new, 3).await?;
    ensure!(slot(new, "ls").await?.is_none(), "its consumer would miss changes");
    new.execute("SELECT pg_create_logical_replication_slot('ls', 'test_decoding')").await?;
    old.start()?;
    eventually_no_findings(&cluster).await?;
    // The standby was down on purpose, so any number of rows may be lost.
    cluster.finish(Loss::UnreplicatedTail(WAIT_TIMEOUT)).await
}

/// The candidate is a new replica. After the switchover, the consumer still receives the changes that were pending.
/// Covered in CI by `switchover_without_usable_slots_is_refused_after_waiting`.
/// Must hold: quorate_logical_slots_unusable
#[scenario(extended(etcd), safety)]
async fn switchover_waits_for_candidates_logical_slot(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni's copy of the slot lacks its WAL")? {
        return Ok(());
    }
    let builder = Cluster::builder().store(store).members(2).times(Times::steady()).dynamic(&decoding());
    let mut cluster = builder.local_of(1, json!({"tags": {"nofailover": true}})).assemble().await?;
    cluster.nodes()[0].start()?;
    eventually_has(cluster.leader().await?, "ls").await?;
    cluster.begin_checking().await?;
    let (old, new) = (&cluster.nodes()[0], &cluster.nodes()[1]);
    cluster.eventually_writes().await?;
    new.start()?;
    cluster.eventually_follows(new, old).await?;
    // In maintenance mode the replica does not copy slots.
    cluster.patch_config(&json!({"pause": true})).await?;
    eventually_pause_is(&cluster, true).await?;
    new.change_file(|file| file["tags"] = json!({}))?;
    new.send("POST", "/reload", &json!({})).await?;
    eventually_finds(&cluster, "slot.unusable", Some(new)).await?;
    ensure!(metric(new, "quorate_logical_slots_unusable").await? == "1");

    let response = cluster.switchover(old, &old.name, Some(&new.name)).await?;
    ensure!(response.status == 412 && response.body.contains(&format!("the logical slot ls is missing on {}", new.name)), "{response:?}");

    cluster.patch_config(&json!({"pause": null})).await?;
    eventually_safe(new, 1).await?;
    let response = cluster.switchover(old, &old.name, None).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_leads(new).await?;
    let written = rows(new).await?;
    ensure!(written.is_subset(&consume(new).await?), "the consumer has lost rows");
    cluster.finish(Loss::None).await
}

/// Covered in CI by `invalid_config_keeps_slots_and_advances_them`.
#[scenario(extended(etcd), safety)]
async fn only_valid_entries_change_an_existing_slot(store: StoreKind) -> Result<()> {
    if skip::unless_quorate(PATRONI)? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).members(2).long_ttl().dynamic(&decoding()).start().await?;
    let leader = cluster.leader().await?;
    let standby = cluster.another(leader)?;
    eventually_safe(standby, 1).await?;
    let (skipped, postmaster) = (rows(leader).await?, standby.postmaster());
    let mut decoded = consume(leader).await?;
    let entry = |key: &str, value: &str| json!({"ls": {"type": "logical", "database": "postgres", "plugin": "test_decoding", key: value}});

    for slots in [entry("type", "logcal"), entry("plugin", "test_decodnig"), entry("database", "postgers"), json!(["ls"])] {
        cluster.patch_config(&json!({"slots": slots})).await?;
        eventually_has_read_the_store_for(standby, 2).await?;
        let written = rows(leader).await?;
        decoded.extend(consume(leader).await?);
        ensure!(written.iter().all(|row| skipped.contains(row) || decoded.contains(row)), "{slots}: the consumer has lost rows");
        let position = slot(leader, "ls").await?;
        poll::until("the standby's copy advances", WAIT_TIMEOUT, async || {
            ensure!(slot(standby, "ls").await? == position && standby.ask("SHOW hot_standby_feedback").await? == "on", "{slots}");
            Ok(())
        })
        .await?;
    }
    ensure!(standby.postmaster() == postmaster, "the standby has restarted");

    cluster.patch_config(&json!({"slots": entry("plugin", "pgoutput")})).await?;
    let has_new_plugin = async |node: &Node| {
        ensure!(node.ask("SELECT string_agg(slot_name || plugin, ',') FROM pg_replication_slots").await? == "lspgoutput");
        Ok(())
    };
    for node in cluster.nodes() {
        poll::until(&format!("{} has replaced the slot", node.name), WAIT_TIMEOUT, async || has_new_plugin(node).await).await?;
    }
    cluster.finish(Loss::None).await
}

/// A consumer may be ahead of the new primary after a failover, so the WAL positions that it has seen must not be reused.
#[scenario(ci(etcd), safety)]
async fn only_failover_skips_a_wal_segment(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni reuses the positions")? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).members(2).times(Times::steady()).dynamic(&decoding()).start().await?;
    let first = cluster.leader().await?;
    let second = cluster.another(first)?;
    let has_skipped_a_segment = async |node: &Node| {
        let history = format!("pg_read_file('pg_wal/{:08X}.history')", node.timeline().await?);
        let branch = format!("substring({history} FROM '([0-9A-F]+/[0-9A-F]+)[^/]*$')::pg_lsn");
        anyhow::Ok(node.ask(&format!("SELECT pg_current_wal_lsn() - {branch} >= 16777216")).await? == "t")
    };
    eventually_safe(second, 1).await?;

    let response = cluster.switchover(first, &first.name, Some(&second.name)).await?;

    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_follows(first, second).await?;
    eventually_has_read_the_store_for(first, 3).await?;
    ensure!(!has_skipped_a_segment(second).await?, "a switchover has wasted WAL");

    second.kill().await?;

    cluster.eventually_leads(first).await?;
    poll::until("the new primary has skipped a segment", WAIT_TIMEOUT, async || {
        ensure!(has_skipped_a_segment(first).await?);
        Ok(())
    })
    .await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}
