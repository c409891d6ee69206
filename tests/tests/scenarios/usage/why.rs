//! `quoratectl why`: the journal explains afterwards why a failover did or did not happen.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Link, Loss, StoreKind};

/// Returns the journal entries that `quoratectl why` prints.
async fn journal(cluster: &Cluster, arguments: &[&str]) -> Result<Vec<Value>> {
    let mut all = vec!["why", &cluster.scope, "-f", "json", "--since", "1h"];
    all.extend(arguments);
    let text = cluster.ctl(&all).await?.success()?;
    let entries: Value = serde_json::from_str(&text).with_context(|| format!("not JSON: {text}"))?;
    Ok(entries.as_array().context("a list")?.clone())
}

/// Returns the entries that `member` reported with `rule`, newest first.
fn by_rule<'s>(entries: &'s [Value], member: &str, rule: &str) -> Vec<&'s Value> {
    entries.iter().rev().filter(|entry| entry["reported_by"] == member && entry["rule"] == rule).collect()
}

fn reason<'e>(entry: &'e Value, member: &str) -> Option<&'e str> {
    entry["candidates"].as_array()?.iter().find(|candidate| candidate["member"] == member)?["reason"].as_str()
}

/// The journal names the lost leader, why the winner won, and why the other replica did not.
#[scenario(extended(etcd, raft))]
async fn why_explains_the_outcome_of_a_failover(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).start().await?;
    let old = cluster.leader().await?;

    old.kill().await?;

    let new = cluster.eventually_leader_other_than(old).await?;
    let other = cluster.others(old).find(|node| node.name != new.name).context("a third node")?;
    cluster.eventually_follows(other, new).await?;
    let entries = journal(&cluster, &[]).await?;
    let lost = by_rule(&entries, &new.name, "lock.free");
    ensure!(lost.iter().any(|entry| entry["facts"]["former_leader"] == old.name.as_str()), "the loss of {}: {entries:#?}", old.name);
    let won = *by_rule(&entries, &new.name, "race.won").first().context("who won says so")?;
    ensure!(reason(won, &old.name) == Some("did not answer"), "{won:#}");
    ensure!(reason(won, &other.name).is_some(), "{won:#}");
    ensure!(!by_rule(&entries, &new.name, "promote").is_empty(), "{entries:#?}");
    // The other replica either saw the free lock and recorded why it did not acquire it, or found the lock already taken.
    let kept_out = entries.iter().any(|entry| {
        let rule = entry["rule"].as_str().unwrap_or_default();
        let taken = rule == "lock.held" && entry["what"].as_str().is_some_and(|what| what.starts_with(&new.name));
        entry["reported_by"] == other.name.as_str() && (taken || (rule.starts_with("race.") && rule != "race.won"))
    });
    ensure!(kept_out, "{} does not say why it did not take over: {entries:#?}", other.name);

    let read = cluster.ctl(&["why", &cluster.scope, "--member", &new.name]).await?.success()?;
    ensure!(read.contains("this node took the free leader lock") && !read.contains(&format!("  {}  ", other.name)), "{read}");
    old.start()?;
    cluster.eventually_follows(old, new).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Every candidate lags too far behind, so none wins the election.
/// Must hold: case 18
#[scenario(extended)]
async fn every_ineligible_candidate_reports_its_reason() -> Result<()> {
    let dynamic = json!({"maximum_lag_on_failover": 100_000});
    let cluster = Cluster::builder().store(StoreKind::Etcd).times(Times::steady()).with_links().dynamic(&dynamic).start().await?;
    let old = cluster.leader().await?;
    cluster.cut(old, Link::Peers)?;
    old.execute("CREATE TABLE only_here AS SELECT generate_series(1, 100000) AS i").await?;
    let written: u64 = old.ask("SELECT pg_current_wal_lsn() - '0/0'::pg_lsn").await?.parse()?;
    poll::until("the leader has published how far it is", WAIT_TIMEOUT, async || {
        let status = cluster.store.get(&cluster.key("status")).await?.context("a status")?;
        let status: Value = serde_json::from_str(&status)?;
        ensure!(status["optime"].as_u64() >= Some(written), "{status}");
        Ok(())
    })
    .await?;
    old.kill().await?;

    let others: Vec<_> = cluster.others(old).collect();
    poll::until("both say that they are too far behind", WAIT_TIMEOUT, async || {
        let entries = journal(&cluster, &[]).await?;
        for node in &others {
            let lagging = by_rule(&entries, &node.name, "race.lag");
            let entry = *lagging.first().with_context(|| format!("{} says nothing of a lag: {entries:#?}", node.name))?;
            let behind: u64 = entry["facts"]["behind_bytes"].as_str().context("how far")?.parse()?;
            ensure!(behind > 100_000 && entry["facts"]["maximum_lag_on_failover"] == "100000", "{entry:#}");
            ensure!(entry["outcome"] == "refused" && reason(entry, &old.name) == Some("did not answer"), "{entry:#}");
            // On a busy machine a node may occasionally fail to respond, which starts a new journal entry.
            let rounds: u64 = lagging.iter().filter_map(|entry| entry["count"].as_u64()).sum();
            ensure!(rounds > u64::try_from(lagging.len())?, "idle rounds are counted: {lagging:#?}");
        }
        Ok(())
    })
    .await?;
    let entries = journal(&cluster, &[]).await?;
    for node in &others {
        ensure!(by_rule(&entries, &node.name, "race.won").is_empty() && node.ask("SELECT pg_is_in_recovery()").await? == "t");
    }

    cluster.heal(old)?;
    old.start()?;
    ensure!(cluster.eventually_settled().await?.name == old.name, "only {} has everything", old.name);
    cluster.finish(Loss::None).await
}
